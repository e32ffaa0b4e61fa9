"""No writer trusts a lock file that disagrees with its data file, and no reader takes that for damage."""

import shutil
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager

import pytest

from shardkv.store.engine import CannotOpen
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.multi_process import MultiProcessEngine, write_lock
from shardkv.store.read_guard import ReadGuard
from tests.store.boxes import STAMP, TABLES, content, opened, opened_readonly, put
from tests.store.other_process import READER, other_process

IN_A_COMMIT = """
import lmdb, mmap, struct
env = lmdb.open(sys.argv[1], max_dbs=3, lib_version=0)
with env.begin(write=True) as txn:
    txn.put(b"other", b"")
txn = env.begin(write=True)
# As between the meta page and the lock file's number, which a commit writes last.
file = open(sys.argv[1] + "/lock.mdb", "r+b")
lock = mmap.mmap(file.fileno(), 64)
at = next(at for at in range(56, 0, -8) if struct.unpack_from("Q", lock, at) == (txn.id() - 1,))
struct.pack_into("Q", lock, at, txn.id() - 2)
with env.begin() as read:
    assert read.id() == env.info()["last_txnid"] - 1
"""
SHARER = """
from pathlib import Path
from shardkv.store.multi_process import MultiProcessEngine
from shardkv.store.stamp import Stamp
engine = MultiProcessEngine.join(Path(sys.argv[1]), ("meta", "a", "b"), Stamp("log", b"c" * 16, 1, 2, 3), int)
"""


@contextmanager
def beside_a_stale_lock_file(path, commits):
    """Yield the rows that a writer has committed while a reader had a lock file of its own. The reader stays."""
    rows = {b"%d" % number: b"paid" for number in range(commits)}
    with ExitStack() as reader:
        with opened(path) as engine:
            (path / "lock.mdb").unlink()
            reader.enter_context(other_process(READER, path))
            for row in rows.items():
                put(engine, "a", row)
        yield rows


def join(path):
    with write_lock(path, None):
        return MultiProcessEngine.join(path, TABLES, STAMP, lambda: LmdbEngine.open(path, TABLES, STAMP).close())


def alone(path):
    return LmdbEngine.open(path, TABLES, STAMP)


def lock_inode(path):
    return (path / "lock.mdb").stat().st_ino


@pytest.mark.parametrize("commits", [1, 2])
@pytest.mark.parametrize("open_it", [alone, pytest.param(join, marks=pytest.mark.linux("shared=True"))])
def test_the_sole_writer_replaces_it_and_loses_no_commit(path, open_it, commits):
    with beside_a_stale_lock_file(path, commits) as rows, closing(open_it(path)) as engine:
        put(engine, "a", (b"next", b"paid"))
        assert not engine.files.has_lost_any()
    with opened(path) as engine:
        assert content(engine, "a") == {**rows, b"next": b"paid"}


@pytest.mark.medium
@pytest.mark.parametrize("open_it", [alone, join])
def test_a_kill_in_a_commit_causes_no_replacement_and_no_refusal(path, open_it):
    alone(path).close()
    with other_process(SHARER if open_it is join else READER, path):
        before = lock_inode(path)
        with other_process(IN_A_COMMIT, path):
            pass
        with closing(open_it(path)) as engine:
            assert lock_inode(path) == before and engine.last_txnid() == engine.info().last_txnid


@pytest.mark.medium
def test_beside_another_sharer_it_is_refused_and_not_replaced(path):
    trusting = "from shardkv.store import multi_process; multi_process.is_lock_file_stale = lambda env: False"
    with beside_a_stale_lock_file(path, 1), other_process(trusting + SHARER, path):  # as a sharer of 0.10.0
        before = lock_inode(path)
        with pytest.raises(CannotOpen, match=r"lock\.mdb does not match data\.mdb: close the store in all processes"):
            join(path)
        assert lock_inode(path) == before


@pytest.mark.medium
def test_it_is_not_replaced_beside_a_writer_that_has_lost_all_its_lock_files(path):
    alone(path).close()
    with other_process(SHARER, path):
        for name in ("lock.mdb", "owner.lock"):
            (path / name).unlink()
        with other_process(READER, path):
            before = lock_inode(path)
            with pytest.raises(CannotOpen, match="in use by another process"):
                alone(path)
            assert lock_inode(path) == before


def test_a_refused_writer_leaves_a_reader_in_its_process_its_locks(path):
    probe = f"import fcntl; fcntl.lockf(open({str(path / 'lock.mdb')!r}, 'r+b'), fcntl.LOCK_EX | fcntl.LOCK_NB, 1)"
    with opened_readonly(path):
        with pytest.raises(CannotOpen, match="already open in this process"):
            alone(path)
        assert b"BlockingIOError" in subprocess.run([sys.executable, "-c", probe], capture_output=True).stderr


def test_a_database_whose_path_is_the_end_of_an_open_one_is_not_taken_for_it(path):
    with opened(shutil.copytree(path, path.parent / "snapshot" / path.relative_to("/"))), opened(path) as engine:
        assert content(engine, "a") == {}


@pytest.mark.parametrize(
    "lock_file",
    ["kept", pytest.param("replaced before", marks=pytest.mark.linux("open file description locks")), "replaced after"],
)
def test_a_readers_guard_holds_over_a_commit_only_if_the_writer_has_the_same_lock_file(path, lock_file):
    def replace_if(now):
        if lock_file == now:
            (path / "lock.mdb").unlink()
            (path / "lock.mdb").touch()

    with opened(path) as engine:
        replace_if("replaced before")
        guard = ReadGuard(path, lock=True)
        assert guard.lock == (lock_file != "replaced before")
        replace_if("replaced after")
        assert guard.is_valid()
        put(engine, "a", (b"key", b"value"))
        assert guard.is_valid() == (lock_file == "kept")
