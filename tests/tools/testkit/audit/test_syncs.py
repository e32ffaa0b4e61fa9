"""The audit of a real peer's syncs finds each one that is left out around a rename, and blames no peer that was right."""

import errno
import os
import shutil
import sys
import threading
from contextlib import contextmanager, suppress

import pytest
import trio

from shardkv.peer import atomic_file, small_files
from shardkv.peer.disk import _set_aside_damaged_state
from shardkv.peer.exports import PreCompactionExporter
from shardkv.peer.small_files import SmallFiles, replace_small_file
from shardkv.store import lmdb_engine
from shardkv.store.directory import sync_directory, sync_file
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import Stamp
from shardkv.tools.testkit.audit import syncs
from shardkv.tools.testkit.audit.results import AuditResults

STAMP = Stamp("state", bytes(16), 1, 0, 1)


@contextmanager
def audited(directory, *failures):
    """Audit a block, and assert that it has exactly the failures that end with these words."""
    results = AuditResults()
    with syncs.auditing_syncs("server-1-0", directory, results.add):
        yield results
    assert results.take_failure() == [f"server-1-0 left out a sync: a power cut could lose {text}" for text in failures]
    assert not results.peers_with_open_checks()


def leave_out(monkeypatch, module, name):
    monkeypatch.setattr(module, name, lambda _: None)


def test_a_file_must_be_synced_before_its_rename(tmp_path, monkeypatch):
    with audited(tmp_path, "tokens: it had no fsync before tokens.new was renamed to tokens"):
        replace_small_file(tmp_path / "addresses", b"right")
        leave_out(monkeypatch, atomic_file, "sync_descriptor")
        replace_small_file(tmp_path / "tokens", b"first")
        replace_small_file(tmp_path / "tokens", b"again")


def test_a_sync_before_the_last_write_does_not_count(tmp_path):
    with audited(tmp_path, "b: it had no fsync before a was renamed to b"):
        (tmp_path / "a").touch()
        sync_file(tmp_path / "a")
        (tmp_path / "a").write_text("late")
        (tmp_path / "a").rename(tmp_path / "b")
        sync_directory(tmp_path)


def test_a_directory_must_be_synced_before_the_next_rename_and_before_a_stop(tmp_path, monkeypatch):
    monkeypatch.setattr(small_files, "sync_directory", lambda path: sync_directory(path.parent))
    lost = "the rename to tokens: its directory had no fsync before"
    with audited(tmp_path, f"{lost} the next rename to that name", f"{lost} the peer stopped"):
        replace_small_file(tmp_path / "tokens", b"first")
        replace_small_file(tmp_path / "tokens", b"again")


def test_a_peer_that_runs_on_without_the_sync_keeps_its_test_open_until_it_fails(tmp_path, monkeypatch):
    leave_out(monkeypatch, small_files, "sync_directory")
    waits = []
    monkeypatch.setattr(threading.Thread, "start", lambda thread: waits.append(thread))
    monkeypatch.setattr(syncs, "WAIT_STEP_S", 0)
    with audited(tmp_path, "the rename to tokens: its directory had no fsync afterwards") as results:
        replace_small_file(tmp_path / "tokens", b"first")
        assert results.peers_with_open_checks() == ["server-1-0"]
        waits.pop().run()
        assert not results.peers_with_open_checks()


@pytest.mark.pure
@pytest.mark.parametrize(
    ("left_out", "failures"),
    [
        ("sync_file", ["state/data.mdb: it had no fsync before state.new was renamed to state"]),
        (
            "sync_directory",
            [
                "state: it had no fsync before state.new was renamed to state",
                "the rename to state: its directory had no fsync before the peer stopped",
            ],
        ),
    ],
)
def test_a_new_database_needs_the_same_syncs(tmp_path, monkeypatch, left_out, failures):
    leave_out(monkeypatch, lmdb_engine, left_out)
    with audited(tmp_path, *failures):
        LmdbEngine.create(tmp_path / "state", ["meta"], STAMP, lambda txn: None)


def test_a_database_that_is_made_written_shrunk_and_set_aside_breaks_no_rule(tmp_path):
    with audited(tmp_path):
        LmdbEngine.create(tmp_path / "state", ["meta"], STAMP, lambda txn: None)
        engine = LmdbEngine.open(tmp_path / "state", ["meta"], STAMP)
        with engine.write() as txn:
            txn.put("meta", b"key", b"value")
        assert engine.shrink()
        LmdbEngine.open(tmp_path / "state", ["meta"], STAMP).close()
        _set_aside_damaged_state(tmp_path / "state")


def test_older_files_unrenamed_files_and_other_directories_need_no_sync(tmp_path):
    (peer := tmp_path / "peer").mkdir()
    (peer / "tokens").write_text("old")
    with audited(peer):
        (peer / "tokens").rename(peer / "aside")
        sync_directory(peer)
        (peer / "past").mkdir()
        (peer / "past" / "1").write_text("never synced")
        (tmp_path / "a").write_text("the program's own")
        (tmp_path / "a").rename(tmp_path / "b")


def test_a_directory_that_is_deleted_before_its_sync_breaks_no_rule(tmp_path):
    with audited(tmp_path):
        for _ in range(2):
            (tmp_path / "copy").mkdir()
            atomic_file.write_file_atomically(tmp_path / "copy" / "file", b"new", 0o600)
            shutil.rmtree(tmp_path / "copy")


def test_a_peer_that_ends_with_an_error_before_the_sync_breaks_no_rule(tmp_path):
    results = AuditResults()
    calls = os.fsync, os.rename, os.replace, os.mkdir
    with suppress(OSError), syncs.auditing_syncs("server-1-0", tmp_path, results.add):
        atomic_file.write_file_atomically(tmp_path / "tokens", b"new", 0o600)
        raise OSError
    assert not results.take_failure() and not results.peers_with_open_checks()
    assert calls == (os.fsync, os.rename, os.replace, os.mkdir)


@pytest.mark.parametrize("disk", ["hangs", "fails"])
async def test_a_stop_on_a_bad_disk_may_write_without_syncs(tmp_path, monkeypatch, mock_clock, disk):
    def sync(handle):
        if disk == "fails":
            raise OSError(errno.EIO, "Input/output error")
        trio.from_thread.run_sync(mock_clock.jump, small_files.FINISH_TIMEOUT_S)
        released.wait(60)

    released = threading.Event()
    monkeypatch.setattr(atomic_file, "sync_descriptor", sync)
    files = SmallFiles(tmp_path)
    files.store("tokens", b"revoked")
    with audited(tmp_path):
        await files.finish()
    released.set()
    assert (tmp_path / "tokens").read_bytes() == b"revoked"


@pytest.mark.medium
async def test_an_export_of_another_process_is_renamed_with_both_syncs(tmp_path):
    script = "import sys; open(sys.argv[2], 'x').close(); print('{\"applied\": 3}')"
    with audited(tmp_path):
        await PreCompactionExporter(tmp_path, (sys.executable, "-c", script), 1, pytest.fail)._export_and_prune(3)
