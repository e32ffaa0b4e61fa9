"""Writes that the disk model does not see: commits that SQLite does not sync, and files that are opened by a class."""

from __future__ import annotations

import io
import os
import sqlite3
import tempfile
import threading
from contextlib import closing, nullcontext, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from queue import SimpleQueue

import pytest
import trio

from shardkv.testing import NotSimulated
from tests.support.hosts import run_world

STATEMENTS = {
    "off": "PRAGMA synchronous = OFF",
    "normal": "PRAGMA synchronous = NORMAL",
    "full": "PRAGMA synchronous = FULL",
    "wal": "PRAGMA journal_mode = WAL",
    "checkpoint": "PRAGMA wal_checkpoint",
    "truncate": "PRAGMA wal_checkpoint(TRUNCATE)",
    "insert": "INSERT INTO t VALUES (1)",
    "nothing": "UPDATE t SET a = 1",
    "index": "CREATE INDEX i ON t (a)",
    "begin": "BEGIN",
    "commit": "COMMIT",
}
# strace shows which files SQLite syncs in these steps.
AT_RISK = [
    "off insert full",
    "off begin insert commit full reopen",
    "off insert full nothing",
    "off insert reopen off index",
    "insert off index full",
    "off insert fsync insert",
    "off insert full reopen rename",
    "off insert full insert off insert full",
    "wal off insert full",
    "wal normal insert full",
    "wal normal insert checkpoint insert",
    "wal off insert checkpoint full insert",
    "wal off insert reopen insert",
    "wal off insert full fsync",
    "off insert rename",
    "off insert rename reopen",
    "off insert reopen rename reopen index",
    "off insert link unlink",
    "off insert fsync unlink reopen off insert",
]
DURABLE = [
    "off full insert",
    "insert off",
    "off insert full insert",
    "off insert full insert off",
    "off insert normal index",
    "off insert reopen insert",
    "off insert full fsync",
    "off insert fsync",
    "off insert sync",
    "off insert reopen fsync rename",
    "wal off insert sync",
    "off insert full insert reopen rename",
    "off insert full wal",
    "wal off insert full insert",
    "wal off insert normal checkpoint",
    "wal off insert full reopen",
    "wal normal insert checkpoint full",
    "wal normal insert truncate",
    "wal normal insert reopen",
    "wal off insert checkpoint full insert checkpoint",
    "off insert reopen unlink",
    "off insert unlink",
    "off insert reopen unlink reopen insert",
    "wal off insert full unlink",
    "off insert fsync link unlink",
    "off insert rename sync",
]


def crash_and_start(program, *args) -> None:
    async def main(world):
        host = world.host("a", program, *args)
        await trio.sleep(1)
        host.crash()
        host.start()
        host.kill()  # before its program runs again

    run_world(main)


@pytest.mark.parametrize("as_script", [False, True])
@pytest.mark.parametrize("steps", AT_RISK + DURABLE)
def test_commits_of_sqlite_count_as_unsynced_until_their_file_is_synced(steps, as_script) -> None:
    async def program():
        create = "CREATE TABLE IF NOT EXISTS t (a)"
        db, script = sqlite3.connect("db", autocommit=True), [create]
        for step in (*steps.split(), "end"):
            if step in STATEMENTS:
                script.append(STATEMENTS[step])
                continue
            if as_script:
                db.executescript(";".join(script))
            else:
                for statement in script:
                    db.execute(statement).fetchall()
            script.clear()
            if step == "reopen":
                db.close()
                is_new, db = not Path("db").exists(), sqlite3.connect("db", autocommit=True)
                script += [create] if is_new else []
            elif step == "fsync":
                with Path("db").open("rb") as file:
                    os.fsync(file)
            elif step == "sync":
                os.sync()
            elif step == "rename":
                Path("db").rename("new")
            elif step == "link":
                os.link("db", "new")
            elif step == "unlink":
                Path("db").unlink()
        await trio.sleep_forever()

    name = "db" if {"rename", "link"}.isdisjoint(steps.split()) else "new"
    with pytest.raises(NotSimulated, match=f"database {name} with synchronous") if steps in AT_RISK else nullcontext():
        crash_and_start(program)


def load_unsynced(path):
    db = sqlite3.connect(path)
    db.executescript("PRAGMA synchronous = OFF; CREATE TABLE t (a); INSERT INTO t VALUES (1)")
    return db


def test_unsynced_commits_move_with_their_directory_and_the_test_must_not_read_them() -> None:
    async def program():
        Path("old").mkdir()
        with closing(load_unsynced("old/db")):
            Path("old").rename("new")
        os.sync()
        Path("old").mkdir()
        with closing(load_unsynced("old/db")):
            Path("old").rename("newer")
        fd = os.open(".", os.O_RDONLY)
        os.fsync(fd)
        os.close(fd)

    async def main(world):
        host = world.host("a", program)
        await trio.sleep(1)
        host.crash()
        sqlite3.connect(host.folder / "newer/db").close()

    with pytest.raises(NotSimulated, match="database newer/db with synchronous = OFF:"):
        run_world(main)


@pytest.mark.parametrize("is_synced", [False, True])
@pytest.mark.parametrize("names", ["old new", "old between new", "new away new"])
def test_an_open_connection_follows_its_renamed_directory(names, is_synced) -> None:
    async def program():
        first = names.split()[0]
        Path(first).mkdir()
        db = sqlite3.connect(f"{first}/db", autocommit=True)
        db.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; CREATE TABLE t (a)")
        for old, new in pairwise(names.split()):
            Path(old).rename(new)
        os.sync()
        db.execute("INSERT INTO t VALUES (1)")
        if is_synced:
            os.sync()
        await trio.sleep_forever()

    with nullcontext() if is_synced else pytest.raises(NotSimulated, match="database new/db with synchronous = NORMAL"):
        crash_and_start(program)


@pytest.mark.parametrize("put_away", [Path.unlink, partial(Path.rename, target="loaded")])
def test_an_open_connection_is_not_blamed_for_a_new_file_of_its_name(put_away) -> None:
    async def program():
        with closing(load_unsynced("db")):
            put_away(Path("db"))
            os.sync()
            with closing(sqlite3.connect("db")) as new:
                new.execute("CREATE TABLE other (a)")
            await trio.sleep_forever()

    crash_and_start(program)


def test_an_open_connection_is_not_blamed_for_a_file_that_replaces_its_own() -> None:
    async def program():
        with closing(load_unsynced("db")), closing(sqlite3.connect("new")) as new:
            new.execute("CREATE TABLE other (a)")
            Path("new").replace("db")
            os.fsync(folder := os.open(".", os.O_RDONLY))
            os.close(folder)
        await trio.sleep_forever()

    crash_and_start(program)


def test_an_attached_database_is_followed_through_a_rename() -> None:
    async def program():
        Path("old").mkdir()
        sqlite3.connect("old/part").close()
        db = sqlite3.connect("old/db", autocommit=True)
        db.executescript("ATTACH 'old/part' AS part; PRAGMA part.journal_mode = WAL; PRAGMA part.synchronous = NORMAL")
        db.execute("CREATE TABLE part.t (a)")
        Path("old").rename("new")
        os.sync()
        db.execute("INSERT INTO part.t VALUES (1)")
        await trio.sleep_forever()

    with pytest.raises(NotSimulated, match="database new/part with synchronous = NORMAL"):
        crash_and_start(program)


def test_a_database_that_is_attached_under_a_used_name_is_checked() -> None:
    async def program():
        sqlite3.connect("part").close()
        db = sqlite3.connect("db", autocommit=True)
        db.execute("ATTACH 'part' AS part")
        Path("part").unlink()
        db.executescript("DETACH part; ATTACH 'part' AS part; PRAGMA part.synchronous = OFF; CREATE TABLE part.t (a)")
        db.execute("INSERT INTO part.t VALUES (1)")
        await trio.sleep_forever()

    with pytest.raises(NotSimulated, match="database part with synchronous = OFF"):
        crash_and_start(program)


def test_a_database_in_a_temporary_directory_needs_no_sync() -> None:
    async def program():
        with tempfile.TemporaryDirectory() as folder:
            load_unsynced(f"{folder}/db").close()
        load_unsynced(f"{tempfile.mkdtemp()}/db").close()

    crash_and_start(program)


def test_a_connection_from_a_function_is_examined_too() -> None:
    class Own(sqlite3.Connection):
        pass

    async def program():
        db = sqlite3.connect("db", factory=partial(Own))
        db.executescript("PRAGMA synchronous = OFF; CREATE TABLE t (a); INSERT INTO t VALUES (1)")
        await trio.sleep_forever()

    with pytest.raises(NotSimulated, match="synchronous = OFF"):
        crash_and_start(program)


def write_raw(path):
    with io.FileIO(path, "w") as file:
        file.write(b"1")


def commit_raw(path):
    with closing(sqlite3.Connection(path)) as db:
        db.execute("CREATE TABLE IF NOT EXISTS t (a)")


@pytest.mark.parametrize("write", [write_raw, commit_raw])
def test_a_write_elsewhere_through_a_class_is_reported_unless_it_fails(write, tmp_path) -> None:
    async def program(path):
        with suppress(OSError, sqlite3.Error):
            write(path)

    crash_and_start(program, tmp_path / "missing" / "data")
    with pytest.raises(NotSimulated, match="data, outside of its folder"):
        crash_and_start(program, tmp_path / "data")


def test_what_a_class_opens_without_writing_data_is_not_reported(tmp_path) -> None:
    async def program():
        io.FileIO(tmp_path / "db").close()
        write_raw(os.devnull)
        commit_raw(":memory:")
        sqlite3.Connection(f"file:{tmp_path}/db?mode=ro", uri=True).close()

    commit_raw(tmp_path / "db")
    crash_and_start(program)


@pytest.mark.parametrize("write", [write_raw, commit_raw])
def test_a_dead_program_opens_no_file_through_a_class(write) -> None:
    async def program():
        try:
            await trio.sleep_forever()
        finally:
            write("data")

    async def main(world):
        host = world.host("a", program)
        await trio.sleep(1)
        host.kill()
        await trio.sleep(1)
        return list(host.folder.iterdir())

    assert run_world(main) == []


def test_the_classes_are_as_before_after_a_world() -> None:
    def look():
        return [(vars(cls)["__init__"], cls.__flags__) for cls in (io.FileIO, sqlite3.Connection)]

    before = look()
    crash_and_start(trio.sleep_forever)
    assert look() == before


def test_a_kill_closes_a_directly_constructed_connection_but_not_that_of_the_test() -> None:
    async def program():
        commit_raw("db")
        db = sqlite3.Connection("db")
        db.execute("INSERT INTO t VALUES (1)")
        try:
            await trio.sleep_forever()
        finally:
            db.commit()

    async def main(world):
        host = world.host("a", program)
        await trio.sleep(1)
        with closing(sqlite3.Connection(host.folder / "db")) as db:
            host.kill()
            await trio.sleep(1)
            return db.execute("SELECT * FROM t").fetchall()

    assert run_world(main) == []


def test_a_kill_leaves_alone_the_connection_of_a_real_thread_at_the_address_of_one_of_the_host() -> None:
    requests, replies = SimpleQueue(), SimpleQueue()

    def construct_in_place():
        db = requests.get(timeout=60)
        db.__init__(":memory:", check_same_thread=False)  # as when the allocator reuses the memory
        replies.put(db)

    async def program():
        requests.put(sqlite3.Connection(":memory:"))

    async def main(world):
        host = world.host("a", program)
        await trio.sleep(1)
        with closing(replies.get(timeout=60)) as db:
            host.kill()
            return db.execute("SELECT 1").fetchall()

    (thread := threading.Thread(target=construct_in_place)).start()
    assert run_world(main) == [(1,)]
    thread.join()
