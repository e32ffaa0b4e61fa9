"""What a host's end does to callbacks of databases, to maps, to handlers of `logging`, and to state that is hard to
see."""

from __future__ import annotations

import importlib.util
import io
import logging.handlers
import mmap
import os
import shutil
import sqlite3
import sys
import threading
from contextlib import closing
from pathlib import Path

import lmdb
import pytest
import trio

from shardkv.testing import NotSimulated, check_crashes
from tests.support.hosts import fault_descriptions, files_after_crash, files_after_restart, run_world, sync_folder
from tests.support.lazy_modules import LAZY_IMPORTS, lazy_program


def log(*args):
    Path("log").write_text("a line")


class Aggregate:
    __init__ = step = inverse = value = finalize = log


class OwnConnection(sqlite3.Connection):
    pass


def in_an_aggregate(db):
    db.create_aggregate("f", 1, Aggregate)
    db.create_window_function("g", 1, Aggregate)
    db.execute("SELECT f(a) FROM t").fetchall()
    db.execute("SELECT g(a) OVER (ROWS 1 PRECEDING) FROM t").fetchall()


def in_a_backup(db):
    with closing(sqlite3.connect("copy")) as copy:
        db.backup(copy, pages=1, progress=log)


def in_lmdb(db):
    with lmdb.open("lmdb") as environment, environment.begin(write=True) as txn:
        txn.cursor().putmulti((b"key", log() or b"1") for _ in range(3))


@pytest.mark.medium
@pytest.mark.parametrize(
    "use",
    [
        lambda db: db.set_trace_callback(log),
        lambda db: db.set_progress_handler(log, 5),
        lambda db: db.set_authorizer(lambda *args: log() or sqlite3.SQLITE_OK),
        lambda db: db.create_function("f", 1, log, deterministic=False) or list(db.execute("SELECT f(a) FROM t")),
        lambda db: (
            db.create_collation("c", lambda *args: log() or 0) or db.execute("SELECT a FROM t ORDER BY a COLLATE c")
        ),
        lambda db: setattr(db, "row_factory", log),
        lambda db: setattr(db, "text_factory", log),
        lambda db: db.executemany("INSERT INTO t VALUES (?)", ((log(),) for _ in range(3))),
        in_an_aggregate,
        in_a_backup,
        in_lmdb,
    ],
)
def test_a_database_is_not_closed_while_it_calls_back(use, tmp_path, monkeypatch) -> None:
    """The interpreter would crash. And closing it must not run the program's callbacks as if they were the test's."""
    monkeypatch.chdir(tmp_path)

    async def program():
        with closing(sqlite3.connect("db", factory=OwnConnection)) as db:
            assert isinstance(db, OwnConnection)
            db.executescript("CREATE TEMP TABLE t (a); INSERT INTO t VALUES ('a'), ('b')")
            while True:
                use(db)
                list(db.execute("SELECT a FROM t LIMIT 2"))
                await trio.sleep(0.4)

    assert any("crashes" in text for text in fault_descriptions(program, seeds=1)) and not list(tmp_path.iterdir())


@pytest.mark.medium
@pytest.mark.parametrize("how", ["kill", "crash"])
def test_the_test_cannot_end_a_host_in_a_callback_of_sqlite(how) -> None:
    async def main(world):
        async def program():
            with closing(sqlite3.connect("db")) as db:
                db.set_trace_callback(lambda text: getattr(host, how)())
                db.execute("CREATE TABLE t (a)")

        host = world.host("a", program)
        await trio.sleep(1)

    with pytest.raises(NotSimulated, match="the end of a inside of a callback of SQLite"):
        run_world(main)


def mapped():
    with Path("data").open("r+b") as file:
        return mmap.mmap(file.fileno(), 0)


@pytest.mark.parametrize(
    ("opens", "write"),
    [
        pytest.param(mapped, lambda data: data.write(b"2"), marks=pytest.mark.linux("a list of a process's maps")),
        pytest.param(
            lambda: memoryview(mapped())[:1],
            lambda data: data.__setitem__(0, 50),
            marks=pytest.mark.linux("a list of a process's maps"),
        ),
        (lambda: io.FileIO("data", "r+"), lambda data: data.write(b"2")),
    ],
)
def test_a_dead_program_writes_to_no_map_and_no_raw_file(opens, write) -> None:
    async def program():
        if not Path("data").exists():
            Path("data").write_bytes(b"1")
            data = opens()
            try:
                await trio.sleep_forever()
            finally:
                write(data)

    assert files_after_restart(program, how="kill") == {"data": b"1"}


def test_a_dead_program_cannot_read_the_memory_of_lmdb_and_a_living_one_can() -> None:
    seen = {}

    async def program(name):
        with lmdb.open(str(Path("lmdb").resolve())) as environment:
            with environment.begin(write=True) as txn:
                txn.put(b"key", b"1")
            with environment.begin(buffers=True) as txn:
                value = txn.get(b"key")
                try:
                    await trio.sleep(2)
                finally:
                    seen[name] = bytes(value)

    async def main(world):
        host, _ = (world.host(name, program, name) for name in "ab")
        await trio.sleep(1)
        host.crash()
        await trio.sleep(2)

    run_world(main)
    assert seen == {"b": b"1"}


def remembers(function):
    known = []

    def wrapper():
        known.append(function())

    return wrapper


@remembers
def decorated():
    return 1


def new_counter():
    number = 0

    def count():
        nonlocal number
        number += 1

    return count


COUNTER, LOCAL = new_counter(), threading.local()
FROZEN = frozendict(orders=[])


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda: decorated(), "decorated"),
        (lambda: COUNTER(), "COUNTER"),
        (lambda: setattr(LOCAL, "a", object()), "LOCAL"),
    ],
)
def test_state_in_a_closure_or_a_thread_local_is_named(change, name) -> None:
    async def program():
        change()

    with pytest.raises(NotSimulated, match=f"keeps in [^,]*{name} is still there"):
        files_after_restart(program)


@pytest.mark.parametrize("before", [False, True])
def test_a_restarted_program_logs_to_its_file_and_leaves_no_closed_one(before, capsys) -> None:
    logger = logging.Logger("of a program")

    async def program():
        if not logger.handlers:
            logger.addHandler(logging.FileHandler("log"))
        logger.error("starts")

    async def main(world):
        host = world.host("a", program)
        if before:
            logger.addHandler(logging.FileHandler(host.folder / "log", delay=True))
        await trio.sleep(1)
        host.restart()
        await trio.sleep(1)
        return (host.folder / "log").read_text()

    assert run_world(main) == "starts\n" * 2
    assert [handler.stream for handler in logger.handlers] == [None] * before and not capsys.readouterr().err


@pytest.mark.parametrize("factory", [sqlite3.Connection, OwnConnection])
@pytest.mark.parametrize("setting", ["synchronous = OFF", "journal_mode = OFF", "journal_mode = MEMORY"])
@pytest.mark.parametrize("name", ["main", "other"])
def test_an_unsafe_setting_of_sqlite_is_named(name, setting, factory) -> None:
    def program():
        with closing(sqlite3.connect("main", factory=factory)) as db:
            db.executescript(f"ATTACH 'other' AS other; PRAGMA {name}.{setting}; CREATE TABLE {name}.t AS SELECT 1")
            db.executescript("INSERT INTO t VALUES (2)")

    with pytest.raises(NotSimulated, match=f"the database {name} with {setting}: a real crash"):
        files_after_crash(program)


def test_an_attached_database_without_rows_is_trusted_too() -> None:
    def program():
        with closing(sqlite3.connect(":memory:")) as db:
            db.executescript("ATTACH 'other' AS other; CREATE TABLE other.t (a)")

    assert files_after_crash(program)[0]["other"]


@pytest.mark.medium
@pytest.mark.parametrize("then", ["read", "sync", "commit"])
@pytest.mark.parametrize("put", [shutil.copy, shutil.move])
def test_opening_a_database_does_not_sync_it(put, then) -> None:
    def restore():
        with closing(sqlite3.connect("backup")) as db:
            db.execute("CREATE TABLE t (a)")
        put("backup", "db")
        with closing(sqlite3.connect("db")) as db:
            db.executescript("INSERT INTO t VALUES (1)" if then == "commit" else "SELECT * FROM t")
        if then == "sync":
            sync_folder("db")
            sync_folder(".")

    left = {files_after_crash(restore, seed)[0].get("db") for seed in range(6)}
    assert not all(left) if then == "read" else len(left) == 1 and all(left)


def test_os_says_the_same_about_its_functions_in_a_world_and_after_it() -> None:
    def supported():
        sets = (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks)
        return [[name for name, value in vars(os).items() if callable(value) and value in each] for each in sets]

    async def main(world):
        return supported()

    before = supported(), len(os.supports_fd)
    assert run_world(main) == before[0] and (supported(), len(os.supports_fd)) == before


@pytest.mark.parametrize("how", ["kill", "crash"])
@pytest.mark.parametrize("again", [False, True])
def test_the_test_may_remove_the_folder_of_a_host(again, how) -> None:
    seen = []

    async def program():
        seen.append([path.name for path in Path().iterdir()])
        Path("data").write_text("1")
        os.sync()

    async def main(world):
        host = world.host("a", program)
        await trio.sleep(1)
        shutil.rmtree(host.folder)
        if again:
            host.folder.mkdir()
        for _ in range(2):
            getattr(host, how)()
            host.start()
            await trio.sleep(1)

    run_world(main)
    assert seen == [[], [], ["data"]]


@pytest.mark.parametrize("how", ["kill", "crash"])
@pytest.mark.parametrize("locking", ["NORMAL", "EXCLUSIVE"])
def test_the_end_of_a_program_does_not_checkpoint_sqlite(locking, how) -> None:
    found = []

    async def program():
        found.append([path.name for path in sorted(Path().iterdir()) if b"green tea" in path.read_bytes()])
        with closing(sqlite3.connect("a")) as db:
            db.executescript(f"ATTACH 'b' AS b; PRAGMA locking_mode = {locking}; PRAGMA journal_mode = WAL")
            if found[-1]:
                found.append(db.execute("SELECT * FROM t, u").fetchall())
                return
            db.executescript("CREATE TABLE t AS SELECT 'green tea'; CREATE TABLE b.u AS SELECT 'green tea'")
            await trio.sleep_forever()

    files_after_restart(program, how=how)
    assert found == [[], ["a-wal", "b-wal"], [("green tea", "green tea")]]


def test_a_crash_during_a_rotation_removes_the_handler() -> None:
    logger = logging.Logger("of a program")

    def program():
        logger.addHandler(handler := logging.handlers.RotatingFileHandler("log", backupCount=1))
        handler.doRollover()

    check_crashes(program, check=lambda: len(list(Path().iterdir())) < 3)
    assert logger.handlers == []


def test_bytecode_of_a_late_import_is_no_write_of_the_program(tmp_path, monkeypatch) -> None:
    async def program():
        spec = importlib.util.spec_from_file_location("late", tmp_path / "late.py")
        spec.loader.exec_module(importlib.util.module_from_spec(spec))

    (tmp_path / "late.py").touch()
    monkeypatch.setattr(sys, "pycache_prefix", str(tmp_path / "cache"))
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    files_after_restart(program)
    assert list((tmp_path / "cache").rglob("late.*.pyc"))


@pytest.mark.parametrize("statement", LAZY_IMPORTS)
def test_state_behind_a_lazy_import_is_named(statement, tmp_path) -> None:
    with lazy_program(tmp_path, statement) as program, pytest.raises(NotSimulated, match="ORDERS is still there"):
        files_after_restart(program.order)


@pytest.mark.parametrize("statement", LAZY_IMPORTS)
def test_a_lazy_import_is_no_change_of_state(statement, tmp_path) -> None:
    with lazy_program(tmp_path, statement) as program:
        assert files_after_restart(program.look) == {}


def test_a_lazy_import_that_only_an_annotation_names_stays_lazy(tmp_path) -> None:
    with lazy_program(tmp_path, "lazy from lazy_shop import state") as program:
        files_after_restart(program.annotate)
        assert "lazy_shop" not in sys.modules


@pytest.mark.parametrize("statement", LAZY_IMPORTS)
def test_a_lazy_import_that_is_never_reached_may_be_one_that_exits(statement, tmp_path) -> None:
    with lazy_program(tmp_path, statement, "raise SystemExit('needs Windows')") as program:
        assert files_after_restart(program.on_windows) == {}


def test_a_list_in_a_frozendict_is_state() -> None:
    async def program():
        FROZEN["orders"].append(1)

    with pytest.raises(NotSimulated, match="FROZEN is still there"):
        files_after_restart(program)
