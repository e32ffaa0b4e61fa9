"""The embedded store, where LMDB's locks are named semaphores and only F_FULLFSYNC is durable."""

import errno
import fcntl
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import lmdb
import pytest

import shardkv
from shardkv.store.data_file import find_page_damage, online_copy, open_to_read
from shardkv.store.directory import has_writer, locked_directory, sync_file, try_hold_directory_exclusively
from shardkv.store.semaphores import remove_unused_semaphores, remove_unused_semaphores_below
from tests.macos.named import semaphores, value_of

STATE = Path("notes/state")
READER = "import lmdb; env = lmdb.open('notes/state', readonly=True, lib_version=0)"
WRITER = """
from pathlib import Path
from shardkv.store.lmdb_engine import LmdbEngine
writing = LmdbEngine.open(Path('notes/state'), ['meta'], None).write()
writing.__enter__()
"""
IN_THE_TABLE_OF_READERS = f"""
name = open('notes/state/lock.mdb', 'rb').read()[8:23]
{READER}
import ctypes
library = ctypes.CDLL(None)
library.sem_open.restype = ctypes.c_void_p
library.sem_wait(ctypes.c_void_p(library.sem_open(name, 0)))
"""
LAST_COMMIT_AT = 40
"""Where lock.mdb has its number."""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Makes the store `notes`, and runs programs that stay until they are killed or their input ends."""

    def start(program):
        command = [sys.executable, "-c", f"{program}\nprint(flush=True)\nimport sys; sys.stdin.read()"]
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert process.stdout.readline()
        return process

    monkeypatch.chdir(tmp_path)
    append(b"a")
    with ExitStack() as stack:
        yield start
    remove_unused_semaphores_below(tmp_path)


def kill(process):
    process.kill()
    process.wait()


def append(value, folder="notes"):
    with shardkv.open_sync(folder, deadline_s=60) as kv:
        kv.append("key", value)
        return kv.get("key")[0]


def names():
    """The semaphores of the table of readers, and of writers."""
    found = re.findall(rb"MDB[rw].{10}", (STATE / "lock.mdb").read_bytes())
    return [Path(f"/dev/shm/sem.{name.decode()}") for name in found]


def values():
    return list(map(value_of, names()))


def test_a_writer_that_was_killed_beside_a_reader_does_not_block_the_next_one(start):
    start(READER)
    kill(start(WRITER))
    before = names()
    assert values() == [1, 0]
    assert [append(b"b"), append(b"c")] == [b"ab", b"abc"]
    assert (names(), values()) == (before, [1, 1])  # so the reader's pages are still spared


def test_a_kill_in_the_table_of_readers_blocks_neither_the_next_writer_nor_the_readers(start):
    start(READER)
    kill(start(IN_THE_TABLE_OF_READERS))
    before = names()
    assert values() == [0, 1]
    assert append(b"b") == b"ab"
    assert names() != before and value_of(before[0]) == 1


def test_a_commit_stays_if_its_writer_was_killed_before_it_told_the_lock_file(start):
    start(READER)
    append(b"b")
    kill(start(WRITER))
    with (STATE / "lock.mdb").open("r+b") as file:
        last = int.from_bytes(os.pread(file.fileno(), 8, LAST_COMMIT_AT), sys.byteorder)
        os.pwrite(file.fileno(), (last - 1).to_bytes(8, sys.byteorder), LAST_COMMIT_AT)
    before = names()
    assert append(b"c") == b"abc"
    assert names() != before


@pytest.mark.parametrize("files", ["owner.lock", "owner.lock data.mdb", "owner.lock lock.mdb"])
def test_a_live_writer_keeps_its_lock_although_its_files_are_replaced(start, files):
    start(WRITER)
    for name in files.split():
        Path(shutil.copy(STATE / name, "new")).replace(STATE / name)
    with pytest.raises(shardkv.Unavailable, match="in use by another process"):
        append(b"b")
    assert values() == [1, 0]


def test_a_copy_neither_frees_nor_removes_the_semaphores_of_its_original(start, monkeypatch):
    start(WRITER)
    shutil.copytree("notes", "copy")
    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "lockf", lambda *_: pytest.fail("whoever waits for this lock trusts the copied names"))
        remove_unused_semaphores_below(Path("copy"))
    assert append(b"b", "copy") == b"ab"
    assert values() == [1, 0]


def test_semaphores_are_removed_only_when_no_process_has_the_database_open(start):
    reader = start(READER)
    remove_unused_semaphores(STATE)
    ours = set(names())
    assert len(ours & semaphores()) == 2
    with open_to_read(STATE, growing=False):
        kill(reader)
        remove_unused_semaphores(STATE)
        assert ours <= semaphores()
        reader = start(READER)
    kill(reader)
    assert ours <= semaphores()
    remove_unused_semaphores(STATE)
    assert not ours & semaphores()


@pytest.mark.parametrize("use", [lambda: append(b"b"), lambda: open_to_read(STATE, growing=False).close()])
def test_the_next_opening_removes_what_a_kill_has_left(start, use):
    kill(start(READER))
    left = names()
    use()
    assert names() != left and not set(left) & semaphores()


LOSSES = {
    "folder deleted": lambda: shutil.rmtree("notes"),
    "file deleted": lambda: (STATE / "lock.mdb").unlink(),
    "file replaced": lambda: Path(shutil.copy(STATE / "lock.mdb", "new")).replace(STATE / "lock.mdb"),
}


@pytest.mark.parametrize("loss", LOSSES)
def test_any_opening_removes_the_semaphores_of_a_lost_lock_file_once_its_last_user_is_killed(start, loss):
    users, ours = [start(WRITER), start(READER)], set(names())
    LOSSES[loss]()
    for user in users:
        append(b"a", "other")
        assert len(ours & semaphores()) == 2
        kill(user)
    append(b"a", "other")
    assert not ours & semaphores()


def test_a_lock_file_that_was_overwritten_loses_its_own_semaphores_and_not_those_that_it_names(start):
    append(b"a", "other")
    start(WRITER.replace("notes", "other"))
    before = semaphores()
    kill(start(WRITER))
    shutil.copy("other/state/lock.mdb", STATE)
    remove_unused_semaphores(STATE)
    assert semaphores() == before
    assert not before & set(names())


def test_a_kill_in_a_shrink_leaves_no_semaphore_and_no_link(start):
    before = semaphores()
    stop_at_the_swap = "from pathlib import Path\nPath.replace = lambda *_: input('\\n')"
    kill(start(stop_at_the_swap + WRITER.replace("write()", "shrink()")))
    assert len(semaphores() - before) == 2 and not (STATE / "lock.mdb").exists()
    remove_unused_semaphores(STATE)
    assert semaphores() == before
    assert not list(Path("/dev/.tmp/shardkv-lock-files").iterdir())


def test_the_removal_finds_names_that_were_made_just_before_it_took_the_lock(start, monkeypatch):
    before, real = semaphores(), fcntl.lockf
    kill(start(READER))
    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "lockf", lambda *arguments: (kill(start(READER)), real(*arguments)))
        remove_unused_semaphores(STATE)
    assert semaphores() == before


def test_a_directory_has_one_holder_who_can_still_lock_it(tmp_path):
    with (
        try_hold_directory_exclusively(tmp_path) as first,
        locked_directory(tmp_path),
        try_hold_directory_exclusively(tmp_path) as second,
    ):
        assert (first, second) == (True, False)


def test_a_directory_that_is_only_locked_is_waited_for(tmp_path, monkeypatch):
    with ExitStack() as rival:
        rival.enter_context(locked_directory(tmp_path))
        pauses = [None] * 20
        monkeypatch.setattr("time.sleep", lambda seconds: pauses.pop() if pauses else rival.close())
        with locked_directory(tmp_path):
            assert not pauses


def test_a_writer_is_noticed_without_its_lock_files(start):
    writer = start(WRITER)
    for name in ("owner.lock", "lock.mdb"):
        (STATE / name).unlink()
    assert has_writer(STATE)
    kill(writer)
    assert not has_writer(STATE)


def test_an_opening_that_meets_the_removal_of_the_semaphores_tries_again(start, monkeypatch):
    reader, real = start(READER), lmdb.open
    for name in names():
        name.unlink()

    def open_before_the_reader_ends(*arguments, **options):
        try:
            return real(*arguments, **options)
        finally:
            kill(reader)

    monkeypatch.setattr(lmdb, "open", open_before_the_reader_ends)
    assert append(b"b") == b"ab"


def test_an_online_copy_needs_no_write_lock(start):
    start(WRITER)
    (copy := Path("copy/state")).mkdir(parents=True)
    online_copy(STATE, copy)
    assert not find_page_damage(copy)
    assert append(b"b", "copy") == b"ab"


def test_a_commit_is_fully_flushed_before_it_is_acknowledged(start):
    """`apple.h` turns F_FULLFSYNC into `fsync`. On Linux, LMDB calls `fdatasync`, and nothing after the meta page."""
    program = (
        "import os, shardkv\nwith shardkv.open_sync('notes') as kv:\n for _ in 'abc': kv.put('k', b'v'); os.getsid(0)"
    )
    trace = ["strace", "-f", "--seccomp-bpf", "-o", "calls", "-e", "trace=pwrite64,writev,fsync,fdatasync,getsid"]
    subprocess.run([*trace, sys.executable, "-c", program], check=True)
    *puts, _ = " ".join(re.findall(r"^\d+ +(\w+)\(", Path("calls").read_text(), re.MULTILINE)).split("getsid")
    assert [put.split()[-3:] for put in puts] == [["fsync", "pwrite64", "fsync"]] * 3


def test_a_plain_sync_is_used_only_where_the_file_system_has_no_full_one(monkeypatch):
    calls, errors = [], [errno.EIO, errno.ENOTSUP, 0]

    def control(fd, command):
        calls.append(command)
        if number := errors.pop():
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda fd: calls.append("fsync"))
    sync_file(Path(__file__))
    sync_file(Path(__file__))
    with pytest.raises(OSError, match="Input/output"):
        sync_file(Path(__file__))
    assert calls == [fcntl.F_FULLFSYNC, fcntl.F_FULLFSYNC, "fsync", fcntl.F_FULLFSYNC]
