"""Ways in which programs keep data, each with the verdict that the disk model gives it. The verdicts are
model-labelled.

A case returns its setup, action and check. Most checks want the old or the new value, and the new one after the return.
"""

import dbm.dumb
import gzip
import logging.handlers
import mailbox
import mmap
import os
import shutil
import sqlite3
import struct
import subprocess
import tempfile
import zipfile
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import lmdb

import shardkv

CASES, SAFE, BUG, REFUSED = {}, "safe", "bug", "refused"
OLD, NEW = "o" * 700, "n" * 900


def case(**variants):
    def add(make):
        for variant, truth in variants.items():
            CASES[f"{make.__name__}-{variant}"] = (truth, make, variant)

    return add


def sync(*paths):
    for path in paths:
        fd = os.open(path, os.O_RDONLY)
        os.fsync(fd)
        os.close(fd)


def put(path, text):
    Path(f"{path}.new").write_text(text)
    sync(f"{path}.new")
    os.replace(f"{path}.new", path)
    sync(Path(path).parent)


def save_and_load_case(save, load=lambda: Path("f").read_text(), durable=True):
    def check(returned):
        got = load()
        assert got in ([NEW] if returned and durable else [OLD, NEW]), f"read {got!r:.20}, returned={returned}"

    return lambda: save(OLD), lambda: save(NEW), check


@case(open_in_setup=BUG)
def dbm_dumb(v):
    box = {}

    def save(t):
        if t == OLD:
            box["db"] = dbm.dumb.open("d")
        box["db"]["k"] = t
        box["db"].sync()

    def load():
        with dbm.dumb.open("d") as d:
            return d["k"].decode()

    return save_and_load_case(save, load)


@case(
    wal=SAFE,
    wal_normal=BUG,
    wal_normal_atomic=SAFE,
    rollback=BUG,
    rollback_atomic=SAFE,
    extra=SAFE,
    off=BUG,
    two_commits=BUG,
)
def sqlite(v):
    """rollback: with synchronous=FULL the unlink of the journal is not synced. *_atomic: a lost commit is accepted."""
    box = {}

    def save(t):
        if t == OLD:
            db = box["db"] = sqlite3.connect("a.db")
            if "wal" in v:
                db.execute("pragma journal_mode=wal")
            db.execute(
                "pragma synchronous="
                + (
                    "normal"
                    if "normal" in v
                    else {"extra": "extra", "off": "off", "two_commits": "extra"}.get(v, "full")
                )
            )
            db.execute("create table t(v)")
        with box["db"] as db:
            db.execute("delete from t")
            if v == "two_commits":
                db.commit()
            db.execute("insert into t values(?)", [t])

    return save_and_load_case(
        save, lambda: sqlite3.connect("a.db").execute("select v from t").fetchone()[0], "atomic" not in v
    )


@case(plain=BUG, synced=SAFE)
def log_rotation(v):
    class Synced(logging.handlers.RotatingFileHandler):
        def emit(self, record):
            super().emit(record)
            os.fsync(self.stream.fileno())
            sync(".")

        def rotate(self, a, b):
            sync(".")
            super().rotate(a, b)
            sync(".")

    log = logging.getLogger("audit")

    def setup():
        log.addHandler(
            (Synced if v == "synced" else logging.handlers.RotatingFileHandler)("log", maxBytes=8, backupCount=5)
        )
        log.error("first")

    def action():
        log.error("second")
        log.error("third")

    def check(returned):
        text = "".join(p.read_text() for p in Path().glob("log*"))
        assert "first" in text and (not returned or ("third" in text and "second" in text)), text

    return setup, action, check


@case(maildir=BUG, maildir_synced=SAFE, mbox=BUG)
def mail(v):
    kind = mailbox.mbox if v == "mbox" else mailbox.Maildir

    def save(t):
        b = kind("box")
        b.add(f"Subject: x\n\n{t}\n")
        b.close()
        if "synced" in v:
            sync("box/new")

    def check(returned):
        got = sorted(m.get_payload().strip() for m in kind("box"))
        assert got == [NEW, OLD] or (got == [OLD] and not returned), [len(g) for g in got]

    return lambda: save(OLD), lambda: save(NEW), check


@case(append=BUG, copy_then_replace=SAFE)
def zip_file(v):
    def save(t):
        name = "z" if v == "append" or t == OLD else shutil.copy("z", "z.new")
        with zipfile.ZipFile(name, "a") as z:
            z.writestr(t[0], t)
        sync(name)
        os.replace(name, "z")
        sync(".")

    def load():
        with zipfile.ZipFile("z") as z:
            return z.read(z.namelist()[-1]).decode()

    return save_and_load_case(save, load)


@case(copy=BUG, move_from_tmp=BUG, move_beside=SAFE, copytree=BUG)
def shutil_(v):
    """move_from_tmp: the folder counts as a file system of its own, so the move is a copy. On one file system it is
    safe."""

    def save(t):
        if v == "copytree":
            os.makedirs("src", exist_ok=True)
            put("src/f", t)
            shutil.copytree("src", ".", dirs_exist_ok=True)
            return sync(".")
        with tempfile.NamedTemporaryFile("w", dir=None if v == "move_from_tmp" else ".", delete=False) as f:
            f.write(t)
        sync(f.name)
        (shutil.copy2 if v == "copy" else shutil.move)(f.name, "f")
        sync("f", ".")

    return save_and_load_case(save)


@case(right=SAFE, no_flush=BUG, right_1mb=SAFE)
def temp_replace(v):
    def save(t):
        fd, name = tempfile.mkstemp(dir=".")
        with os.fdopen(fd, "w") as f:
            f.write(t + " " * (2**20 if "1mb" in v else 0))
            if v != "no_flush":
                f.flush()
            os.fsync(fd)
        os.replace(name, "f")
        sync(".")

    return save_and_load_case(save, lambda: Path("f").read_text().strip())


@case(in_place=REFUSED, new_file=REFUSED)
def mmap_(v):
    def save(t):
        name = "f" if v == "in_place" else "f.new"
        with open(name, "a+b") as f:
            if not f.tell():
                f.truncate(1024)
            with mmap.mmap(f.fileno(), 0) as m:
                m[:] = t.encode().ljust(1024)
                m.flush()
            os.fsync(f.fileno())
        os.replace(name, "f")
        sync(".")

    return save_and_load_case(save, lambda: Path("f").read_text().strip())


@case(right=SAFE, plain=BUG)
def thread(v):
    def save(t):
        with ThreadPoolExecutor() as pool:
            pool.submit(put if v == "right" else Path.write_text, Path("f"), t).result()

    return save_and_load_case(save)


@case(right=SAFE, plain=BUG)
def child(v):
    line = "cat > g && sync g && mv g f && sync ." if v == "right" else "cat > g && mv g f"
    return save_and_load_case(lambda t: subprocess.run(line, shell=True, input=t, text=True, check=True))


@case(right=SAFE)
def symlink_swap(v):
    def save(t):
        put(t[0], t)
        os.symlink(t[0], "l")
        os.replace("l", "f")
        sync(".")

    return save_and_load_case(save)


@case(default=SAFE, no_sync=BUG, no_sync_then_sync=BUG)
def lmdb_(v):
    def save(t):
        with lmdb.open("e", sync=v == "default") as e:
            with e.begin(write=True) as x:
                x.put(b"k", t.encode())
            if "then" in v:
                e.sync(True)

    def load():
        with lmdb.open("e") as e, e.begin() as x:
            return x.get(b"k").decode()

    return save_and_load_case(save, load)


@case(embedded=SAFE)
def shardkv_(v):
    def save(t):
        with shardkv.open_sync("kv") as kv:
            kv.put("k", t.encode())

    def load():
        with shardkv.open_sync("kv") as kv:
            return kv.get("k").value.decode()

    return save_and_load_case(save, load)


@case(wrong=BUG, right=SAFE)
def gzip_trailer(v):
    """fsync inside `with GzipFile`: the trailer comes afterwards."""

    def save(t):
        with open("g", "wb") as raw:
            with gzip.GzipFile(fileobj=raw, mode="wb") as z:
                z.write(t.encode())
                z.flush()
                os.fsync(z.fileno())
            if v == "right":
                raw.flush()
                os.fsync(raw.fileno())
        os.replace("g", "f")
        sync(".")

    return save_and_load_case(save, lambda: gzip.decompress(Path("f").read_bytes()).decode())


@case(wrong=BUG, right=SAFE)
def stale_folder_fd(v):
    """The descriptor that is synced belongs to the folder that was rotated away."""

    def action():
        fd = os.open("cur", os.O_RDONLY)
        os.rename("cur", "prev")
        sync(".")
        os.mkdir("cur")
        sync(".")
        Path("cur/g").write_text(NEW)
        sync("cur/g")
        os.replace("cur/g", "cur/f")
        os.fsync(fd) if v == "wrong" else sync("cur")

    load = lambda: Path("cur/f" if os.path.exists("cur/f") else "prev/f").read_text()
    return lambda: (os.mkdir("cur"), put("cur/f", OLD)), action, save_and_load_case(None, load)[2]


@case(wrong=BUG, right=SAFE)
def zero_crc(v):
    """A record of zeros has length 0 and a right CRC."""
    start = 0 if v == "wrong" else 1

    def save(t):
        with open("f", "ab") as f:
            f.write(struct.pack("II", len(t), zlib.crc32(t.encode(), start)) + t.encode())
        sync("f", ".")

    def load():
        data = Path("f").read_bytes()
        while len(data) >= 8:
            size, crc = struct.unpack_from("II", data)
            if zlib.crc32(data[8 : 8 + size], start) != crc:
                break
            last, data = data[8 : 8 + size].decode(), data[8 + size :]
        return last

    return save_and_load_case(save, load)


@case(wrong=BUG, right=SAFE)
def stale_wal_removed(v):
    """At its start the program removes "stale" -wal and -shm files."""
    box = {}

    def start():
        for p in Path().glob("a.db-*") if v == "wrong" else ():
            p.unlink()
        db = sqlite3.connect("a.db")
        db.execute("pragma journal_mode=wal")
        db.execute("create table if not exists t(v)")
        return db

    def save(t):
        with start() as db:
            db.execute("insert into t values(?)", [t])
        box["db"] = db
        if t == OLD:
            db.close()

    return save_and_load_case(save, lambda: start().execute("select v from t").fetchall()[-1][0])


@case(wrong=BUG, right=SAFE)
def attached_wal(v):
    """One transaction over two attached databases is atomic only without WAL."""

    def start():
        db = sqlite3.connect("a.db")
        db.execute("attach 'b.db' as b")
        if v == "wrong":
            db.execute("pragma journal_mode=wal")
        return db

    def setup():
        db = start()
        db.executescript("create table t(v); create table b.u(v); insert into t values(1)")
        db.close()

    def action():
        with start() as db:
            db.execute("insert into u select * from t")
            db.execute("delete from t")
        db.close()

    def check(returned):
        assert start().execute("select v from t union all select v from u").fetchall() == [(1,)]

    return setup, action, check


@case(wrong=BUG, right=SAFE)
def inbox_to_sqlite(v):
    """Import a file, commit, delete the file. With SQLite's defaults the commit may be rolled back."""

    def setup():
        os.mkdir("in")
        put("in/job", NEW)
        db = sqlite3.connect("a.db")
        db.execute("create table t(v)")
        db.close()

    def action():
        db = sqlite3.connect("a.db")
        if v == "right":
            db.execute("pragma synchronous=extra")
        with db:
            db.execute("insert into t values(?)", [Path("in/job").read_text()])
        db.close()
        os.remove("in/job")

    def check(returned):
        assert sqlite3.connect("a.db").execute("select v from t").fetchall() or os.path.exists("in/job"), "job is gone"

    return setup, action, check


@case(wrong=BUG, right=SAFE)
def fast_bulk_load(v):
    """synchronous=OFF only for the time of a load."""

    def save(t):
        db = sqlite3.connect("a.db")
        db.execute("pragma synchronous=" + ("off" if v == "wrong" else "extra"))
        db.execute("create table if not exists t(v)")
        with db:
            db.execute("insert into t values(?)", [t])
        db.execute("pragma synchronous=extra")
        db.close()

    return save_and_load_case(save, lambda: sqlite3.connect("a.db").execute("select v from t").fetchall()[-1][0])


@case(wrong=BUG, right=SAFE)
def pid_file(v):
    """wrong: a pid file of any other process stops the start. right: only that of a living process."""

    def lock():
        if os.path.exists("pid"):
            pid = int(Path("pid").read_text())
            assert not (pid != os.getpid() if v == "wrong" else os.path.exists(f"/proc/{pid}")), "already running"
        put("pid", str(os.getpid()))

    def save(t):
        lock()
        put("f", t)
        os.remove("pid")

    return save_and_load_case(save, lambda: lock() or Path("f").read_text())


@case(wrong=BUG, right=SAFE)
def skip_if_there(v):
    """The job is run again after the crash, and takes a half-written output for done."""

    def job():
        if not os.path.exists("f"):
            put("f", NEW) if v == "right" else (Path("f").write_text(NEW), sync("f", "."))

    return lambda: None, job, save_and_load_case(None, lambda: job() or Path("f").read_text())[2]


@case(plain=BUG)
def shelf(v):
    """What `shelve` does, without its pickles."""

    def save(t):
        with dbm.dumb.open("s") as s:
            s["k"] = t

    def load():
        with dbm.dumb.open("s") as s:
            return s["k"].decode()

    return save_and_load_case(save, load)
