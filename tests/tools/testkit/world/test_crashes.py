"""Where a crash strikes, what faults of disks do, and what a restart leaves of a program."""

from __future__ import annotations

import errno
import fcntl
import functools
import os
import re
import sqlite3
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path

import lmdb
import pytest
import trio

from shardkv.testing import NotSimulated, World
from shardkv.tools.testkit.world.faults import Fault, Plan
from tests.support.hosts import (
    crash_outcomes,
    fault_descriptions,
    files_after_crash,
    files_after_restart,
    host_files,
    run_world,
)
from tests.tools.testkit.world.mistakes import sync_folder, write_synced

# --- moments
# ---------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "verb"), [("crash", "crashes"), ("kill", "is killed")])
def test_a_random_fault_strikes_in_every_call_and_names_the_line(kind, verb) -> None:
    async def program():
        with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
            while True:
                write_synced("new", b"1")
                Path("new").replace("old")
                await sock.sendto(b"+", ("test", 9))
                await trio.sleep(0.2)

    found = [
        re.fullmatch(rf"a {verb} (.*), at (\w+.py):\d+ \((\w+)\)", text)
        for text in fault_descriptions(program, kind, 20)
    ]
    in_helper = {(call, "mistakes.py", "write_synced") for call in ("in open", "in write", "in fsync", "after fsync")}
    in_program = {(call, "test_crashes.py", "program") for call in ("in replace", "after a send")}
    assert {match.groups() for match in found if match} == in_helper | in_program


@pytest.mark.medium
def test_a_crash_strikes_while_a_program_starts() -> None:
    async def program():
        write_synced("only at the start", b"1")

    assert any(re.match(r"a crashes in \w+, at mistakes.py:\d+ ", text) for text in fault_descriptions(program))


@pytest.mark.medium
@pytest.mark.parametrize("in_thread", [False, True])
@pytest.mark.parametrize("early", [False, True])
def test_a_crash_by_the_test_finds_an_answer_before_its_sync(early, in_thread) -> None:
    async def talk(stream):
        await stream.receive_some()
        with Path("file").open("ab", buffering=0) as file:
            sync_folder()
            file.write(b"1")
            if early:
                await stream.send_all(b"+")
            await trio.to_thread.run_sync(os.fsync, file) if in_thread else os.fsync(file)
            await stream.send_all(b"+")

    async def main(world):
        host = world.host("a", trio.serve_tcp, talk, 7)
        stream = await trio.open_tcp_stream("a", 7)
        await stream.send_all(b"?")
        await stream.receive_some()
        host.crash()
        return host_files(host) != {"file": b"1"}

    assert any(run_world(main, seed) for seed in range(12)) == early


@pytest.mark.medium
@pytest.mark.parametrize("in_thread", [False, True])
def test_a_sync_takes_time_and_stops_only_its_thread(in_thread) -> None:
    async def ticks(times):
        while True:
            times.append(trio.current_time())
            await trio.sleep(0.005)

    async def program():
        began = time.monotonic()
        await trio.to_thread.run_sync(write_synced, "file", b"1") if in_thread else write_synced("file", b"1")
        return time.monotonic() - began

    async def main(world):
        host, own, others = world.host("a"), [], []
        assert 0 < await host.run(program) == pytest.approx(world.now()) and world.now() < 0.01
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.inject_faults, 5)
            await trio.sleep_until(2)
            host.add(ticks, own)
            world.host("b", ticks, others)
            await trio.sleep(0.001)
            assert await host.run(program) > 0.01
        return len(own) < len(others) - 1

    assert run_world(main, plan=Plan((Fault("slow-disk", "a", 1, 3),))) != in_thread


# --- what is lost
# ----------------------------------------------------------------------------------------------------------


@pytest.mark.medium
def test_a_big_file_needs_a_sync_too() -> None:
    def program():
        Path("big").write_bytes(b"x" * (17 << 20))
        sync_folder()

    assert any(files_after_crash(program, seed)[0]["big"] != b"x" * (17 << 20) for seed in range(4))


def test_a_hole_takes_no_memory() -> None:
    async def program():
        with Path("sparse").open("wb") as file:
            file.seek(1 << 40)
            file.write(b"1")
        os.sync()

    async def main(world):
        await (host := world.host("a")).run(program)
        host.crash()
        return (host.folder / "sparse").stat().st_size

    assert run_world(main) == (1 << 40) + 1


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("link", [os.link, os.symlink])
def test_a_link_needs_a_sync_of_its_folder(link) -> None:
    def program():
        write_synced("a", b"1")
        sync_folder()
        link("a", "b")

    assert crash_outcomes(program) == {(("a", b"1"),), (("a", b"1"), ("b", b"1"))}


@pytest.mark.medium
def test_links_and_modes_outlive_a_crash() -> None:
    async def program():
        write_synced("a", b"1")
        Path("a").chmod(0o400)
        os.link("a", "b")
        Path("a").rename("b")  # which does nothing
        sync_folder()
        Path("a").unlink()
        Path("b").unlink()

    async def main(world):
        await (host := world.host("a")).run(program)
        host.crash()
        return tuple((path.stat().st_nlink, path.stat().st_mode & 0o777) for path in host.folder.iterdir())

    assert {run_world(main, seed) for seed in range(20)} == {(), ((1, 0o400),), ((2, 0o400), (2, 0o400))}


@pytest.mark.slow
def test_a_synced_write_stores_its_own_bytes_only() -> None:
    def program():
        Path("file").write_bytes(b"1")
        sync_folder()
        os.pwrite(os.open("file", os.O_WRONLY | os.O_DSYNC), b"2", 5000)

    assert {(state[0][1][:1], state[0][1][5000:]) for state in crash_outcomes(program)} == {(b"1", b"2"), (b"\0", b"2")}


def test_what_the_test_writes_does_not_save_the_names_beside_it() -> None:
    async def main(world):
        await (host := world.host("a")).run(trio.to_thread.run_sync, write_synced, "own", b"1")
        (host.folder / "given").write_text("2")
        host.crash()
        return tuple(sorted(host_files(host)))

    assert {run_world(main, seed) for seed in range(10)} == {("given",), ("given", "own")}


def test_a_full_disk_takes_what_fits() -> None:
    async def program():
        await trio.sleep(1)
        with pytest.raises(OSError, match="No space left"):
            Path("big").write_bytes(bytes(100_000))
        with pytest.raises(OSError, match="No space left"):
            Path("folder").mkdir()
        with Path("old").open("r+b") as file:
            file.write(b"2")
        await trio.sleep(2)
        Path("big").write_bytes(bytes(100_000))

    async def main(world):
        (world.host("a", program).folder / "old").write_bytes(b"1")
        await world.inject_faults(5)

    for seed in range(4):
        run_world(main, seed, plan=Plan((Fault("disk-full", "a", 0.5, 2),)))


@pytest.mark.medium
def test_no_later_sync_stores_what_a_failed_one_had() -> None:
    async def program(errors):
        with Path("file").open("wb", buffering=0) as file:
            file.write(b"1")
            await trio.sleep(1)
            try:
                os.fsync(file)
            except OSError as error:
                errors.append(error.errno)
            await trio.sleep(2)
            os.fsync(file)
        sync_folder()

    async def main(world):
        host = world.host("a", program, errors := [])
        await world.inject_faults(5)
        assert host_files(host) == {"file": b"1"}
        host.crash()
        return *errors, host_files(host)["file"]

    plan = Plan((Fault("disk-error", "a", 0.5, 2),))
    assert {run_world(main, seed, plan=plan) for seed in range(25)} == {(b"1",), (errno.EIO, b"1"), (errno.EIO, b"\0")}


# --- a restart is a new process
# ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["kill", "crash"])
def test_descriptors_are_closed_and_locks_released(how) -> None:
    async def program(fds):
        for fd in fds:
            with pytest.raises(OSError, match="Bad file descriptor"):
                os.write(fd, b"1")
        fds += [fd := os.open("lock", os.O_RDWR | os.O_CREAT), os.dup(fd)]
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        sync_folder()
        try:
            await trio.sleep_forever()
        finally:
            os.close(fd)

    before = sorted(Path("/dev/fd").iterdir())
    files_after_restart(program, fds := [], how=how)
    assert len(fds) == 4 and sorted(Path("/dev/fd").iterdir()) == before


def test_a_dead_program_changes_nothing(tmp_path) -> None:
    class Cycle:
        def __del__(self):
            Path("kept").unlink()

    async def program():
        if Path("kept").exists():
            return
        write_synced("kept", b"1")
        cycle, temporary = Cycle(), tempfile.NamedTemporaryFile(dir=".")  # noqa: SIM115
        cycle.itself, fd = cycle, os.open("kept", os.O_WRONLY)
        try:
            await trio.sleep_forever()
        finally:
            for act in (
                *(lambda: os.write(fd, b"2"), lambda: os.ftruncate(fd, 0), lambda: os.truncate("kept", 0)),
                *(lambda: Path("kept").rename("moved"), (tmp_path / "elsewhere").touch, temporary.close),
                *(lambda: sqlite3.connect("db"), lambda: lmdb.open("lmdb", subdir=False)),
            ):
                with suppress(BaseException):  # tidy: each act must get its turn
                    act()

    files = files_after_restart(program, how="kill")
    assert files.pop("kept") == b"1" and [name[:3] for name in files] == ["tmp"] and not list(tmp_path.iterdir())


@pytest.mark.medium
@pytest.mark.parametrize("how", ["kill", "crash"])
@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_sqlite_keeps_its_commits_and_loses_an_open_transaction(journal, how) -> None:
    async def program(found):
        Path("data").mkdir(exist_ok=True)
        db = sqlite3.connect("data/db", timeout=0)
        db.executescript(f"PRAGMA journal_mode = {journal}; CREATE TABLE IF NOT EXISTS notes (text)")
        found.append(db.execute("SELECT count(*) FROM notes").fetchone()[0])
        with db:
            db.execute("INSERT INTO notes VALUES ('one'), ('two')")
        kept.append(db.execute("SELECT * FROM notes"))  # it has rows left, and so a lock
        db.execute("INSERT INTO notes VALUES ('open')")
        try:
            await trio.sleep_forever()
        finally:
            db.commit()
            db.close()

    for seed in range(4):
        kept = []
        files_after_restart(program, found := [], how=how, seed=seed)
        assert found == [0, 2]


@pytest.mark.parametrize("how", ["kill", "crash"])
@pytest.mark.parametrize("subdir", [False, True])
def test_lmdb_keeps_its_commits_and_loses_an_open_transaction(subdir, how) -> None:
    async def program(found):
        with lmdb.open("db", subdir=subdir) as environment:
            assert type(environment) is lmdb.Environment
            with environment.begin(write=True) as txn:
                found.append(dict(txn.cursor()))
                txn.put(b"committed", b"1")
            txn = environment.begin(write=True)
            txn.put(b"open", b"2")
            try:
                await trio.sleep_forever()
            finally:
                txn.commit()

    for seed in range(4):
        files_after_restart(program, found := [], how=how, seed=seed)
        assert found == [{}, {b"committed": b"1"}]
    assert type(lmdb.Environment) is type


def test_a_crash_falls_between_two_transactions_of_lmdb() -> None:
    async def program():
        with lmdb.open("db") as environment:
            while True:
                put_in_lmdb(environment)
                await trio.sleep(0.3)

    assert any(
        text.startswith("a crashes in commit of LMDB, at test_crashes.py")
        for text in fault_descriptions(program, seeds=2)
    )
    assert sys.getprofile() is None


@pytest.mark.slow
def test_a_copy_of_a_database_needs_a_sync() -> None:
    def program():
        with closing(sqlite3.connect("db")) as db:
            db.execute("CREATE TABLE notes (text)")
        Path("db").write_bytes(Path("db").read_bytes())

    assert len(crash_outcomes(program)) > 1


# --- warnings
# ------------------------------------------------------------------------------------------------------------


def sqlite_with(pragmas):
    with closing(sqlite3.connect("db")) as db:
        db.executescript(f"{pragmas}; CREATE TABLE notes (text); INSERT INTO notes VALUES (1)")


@pytest.mark.parametrize(
    "program",
    [
        lambda: sqlite_with("PRAGMA synchronous = OFF"),
        lambda: sqlite_with("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF"),
        lambda: lmdb.open("db", sync=False).close(),
    ],
)
def test_a_database_that_does_not_sync_is_named(program) -> None:
    with pytest.raises(NotSimulated, match=r"a has used the database db with.*: a real crash may lose commits"):
        files_after_crash(program)


@pytest.mark.parametrize(
    "write",
    [
        lambda path: os.close(os.open(path, os.O_WRONLY | os.O_CREAT)),
        lambda path: path.with_name("old").rename(path),
        lambda path: sqlite3.connect(path).close(),
        lambda path: lmdb.open(str(path), subdir=False).close(),
    ],
)
def test_files_elsewhere_are_named(write, tmp_path) -> None:
    (tmp_path / "old").touch()
    with pytest.raises(NotSimulated, match=r"a has written to .*/data.*, outside of its folder"):
        files_after_crash(lambda: write(tmp_path / "data"))


def test_a_file_that_two_hosts_share_is_named(tmp_path) -> None:
    async def main():
        await world.host("a").run(trio.Path(tmp_path, "data").write_text, "1")
        await world.host("b").run(trio.Path(tmp_path, "data").read_text)

    world = World()
    with pytest.raises(NotSimulated, match=r"b has used .*/data, which a has written"):
        world.run(main)
    assert f"b has read real files outside of its folder: {tmp_path}/data" in world.report()


NOTES, TABLE, OF_THE_TEST, COUNT, SETTING = {"all": []}, {"a": [1.0, float("nan")]}, [], 0, 1


class Notes:
    shared = []  # noqa: RUF012

    def __init__(self):
        self.own = []

    async def in_the_class(self):
        self.shared.append(1)

    async def in_itself(self):
        self.own.append(1)


GLOBAL_NOTES = Notes()


@functools.cache
def cached_notes():
    return Notes()


@functools.lru_cache
def cached_dict():
    return {}


@functools.lru_cache
def square(number):
    return number * number


OPENED = None


def put_in_lmdb(environment):
    with environment.begin(write=True) as txn:
        txn.put(b"key", b"1")


async def nested():
    await trio.to_thread.run_sync(lambda: NOTES["all"].append(1))


async def counts():
    global COUNT
    COUNT += 1


async def in_a_default(notes=[]):  # noqa: B006
    notes.append(1)


async def in_a_cache_with_a_size():
    cached_dict()["key"] = object()


async def in_a_cache():
    await cached_notes().in_itself()


@pytest.mark.parametrize(
    ("program", "name"),
    [
        (nested, "test_crashes.NOTES"),
        (counts, "test_crashes.COUNT"),
        (Notes().in_the_class, "test_crashes.Notes.shared"),
        (GLOBAL_NOTES.in_itself, "test_crashes.GLOBAL_NOTES"),
        (in_a_default, "test_crashes.in_a_default"),
        (in_a_cache, "test_crashes.cached_notes"),
        (in_a_cache_with_a_size, "test_crashes.cached_dict"),
    ],
)
def test_state_in_a_module_is_named(program, name) -> None:
    with pytest.warns(UserWarning, match=f"a starts again, but what its program keeps in [^,]*{name} is still there"):
        files_after_restart(program, how="kill", strict=False)
    with pytest.raises(NotSimulated, match=name):
        files_after_restart(program)


@pytest.mark.parametrize(
    ("opens", "write"),
    [
        (lambda path: path.open("wb", buffering=0), lambda file: file.write(b"1")),
        (sqlite3.connect, lambda db: db.executescript("CREATE TABLE IF NOT EXISTS t (a); INSERT INTO t VALUES (1)")),
        (lambda path: lmdb.open(str(path)), put_in_lmdb),
    ],
)
def test_what_a_module_has_opened_before_the_world_is_named(opens, write, tmp_path, monkeypatch) -> None:
    async def program():
        write(OPENED)

    with closing(opens(tmp_path / "data")) as opened, pytest.raises(NotSimulated, match="OPENED"):
        monkeypatch.setattr(sys.modules[__name__], "OPENED", opened)
        files_after_restart(program)


def test_constants_and_what_belongs_to_the_test_are_not_named(monkeypatch) -> None:
    async def program(given):
        given.append(square(len(TABLE["a"]) + SETTING))
        await Notes().in_itself()

    async def main(world):
        host = world.host("a", program, OF_THE_TEST)
        host.add(Notes().in_itself)
        await trio.sleep(1)
        monkeypatch.setattr(sys.modules[__name__], "SETTING", 2)
        host.crash()

    run_world(main)


async def test_a_commit_of_lmdb_in_a_thread_takes_time_and_a_read_takes_none(world) -> None:
    def use(write):
        with lmdb.open("db") as environment, environment.begin(write=write) as txn:
            txn.put(b"k", b"v") if write else txn.get(b"k")

    host = world.host("app")
    await host.run(trio.to_thread.run_sync, use, False)
    assert world.now() == 0
    await host.run(trio.to_thread.run_sync, use, True)
    assert world.now() > 0
