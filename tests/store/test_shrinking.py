"""Shrinking gives the space of deleted data back to the disk. A crash during it loses nothing."""

from __future__ import annotations

import errno
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from shardkv.store.engine import StoreError
from shardkv.store.failpoints import arm
from shardkv.store.lmdb_engine import SHRINK_COPY_FILE, LmdbEngine
from shardkv.store.space import SpaceStatus, format_shortage
from tests.store.boxes import STAMP, TABLES, content, opened, put
from tests.store.helpers import disarm_all

CHECKOUT = Path(__file__).resolve().parents[2]
MIB = 1 << 20
KEPT = {b"kept %d" % number: b"v" for number in range(100)}

READER = """
import sys
from pathlib import Path
from shardkv.store.lmdb_engine import LmdbEngine
engine = LmdbEngine.open_readonly(Path(sys.argv[1]), ("meta", "a", "b"))
with engine.read() as txn:
    print("reads", flush=True)
    sys.stdin.readline()
    print(sum(1 for _ in txn.scan("a")), flush=True)
"""


def fill(path: Path, deleted_bytes: int, commits: int = 1) -> None:
    """Rows that stay, and so many bytes of others that are deleted again."""
    with opened(path) as engine:
        with engine.write() as txn:
            for key, value in KEPT.items():
                txn.put("a", key, value)
            for number in range(deleted_bytes // MIB):
                txn.put("b", b"%d" % number, bytes(MIB))
        with engine.write() as txn:
            txn.delete_range("b", b"", None)
        for number in range(commits):
            put(engine, "b", (b"last", b"%d" % number))


def size(path: Path) -> int:
    return (path / "data.mdb").stat().st_size


@pytest.mark.medium
@pytest.mark.parametrize("commits", [1, 2])
def test_the_file_is_short_again_and_has_all_it_had_though_another_process_reads_the_old_one(
    path: Path, commits: int
) -> None:
    """Its readers keep LMDB's lock file, which knows the number of the last commit: of either parity."""
    fill(path, 8 * MIB, commits)
    reader = subprocess.Popen(
        [sys.executable, "-c", READER, str(path)],
        cwd=CHECKOUT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert reader.stdout is not None and reader.stdout.readline() == "reads\n"
    before = size(path)
    engine = LmdbEngine.open(path, TABLES, STAMP)
    assert engine.shrink()
    assert size(path) < before - 7 * MIB
    with opened(path) as engine:
        assert content(engine, "a") == KEPT
        put(engine, "a", (b"new", b"v"))
    with opened(path) as engine:
        assert content(engine, "a") == {**KEPT, b"new": b"v"}
    assert reader.communicate("\n")[0] == f"{len(KEPT)}\n"


@pytest.mark.parametrize("place", ["begin", "commit", "done"])
def test_a_crash_in_the_middle_leaves_everything(path: Path, place: str) -> None:
    fill(path, 2 * MIB)
    engine = LmdbEngine.open(path, TABLES, STAMP)
    arm(f"shrink.{place}=error")
    try:
        with pytest.raises(StoreError, match="failpoint"):
            engine.shrink()
    finally:
        disarm_all()
        engine.close()
    assert (path / SHRINK_COPY_FILE).exists() is (place == "commit")
    with opened(path) as engine:
        assert content(engine, "a") == KEPT
        assert not (path / SHRINK_COPY_FILE).exists()


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "full"), FileNotFoundError()])
def test_a_failed_rename_is_an_error_unless_the_files_are_being_deleted(path, monkeypatch, error):
    fill(path, MIB)
    monkeypatch.setattr(Path, "replace", Mock(side_effect=error))
    with opened(path) as engine:
        if isinstance(error, FileNotFoundError):
            assert not engine.shrink() and content(engine, "a") == KEPT
        else:
            with pytest.raises(OSError, match="full"):
                engine.shrink()


def test_a_peer_says_how_much_room_is_left_and_what_helps() -> None:
    enough = SpaceStatus(1000 * MIB, 500 * MIB, alarm=False)
    assert format_shortage([enough, enough]) == ""
    log = SpaceStatus(1000 * MIB, 52 * MIB, alarm=True, wanted_bytes=28 * MIB)
    text = format_shortage([log, SpaceStatus(1000 * MIB, 152 * MIB, False, 100 * MIB, live_bytes=70 * MIB)])
    assert text.endswith("its disk has 52 MiB left; free at least 28 MiB there, or delete 44 of its 70 MiB of keys")
    assert "its map has 50 MiB left" in format_shortage([SpaceStatus(50 * MIB, 500 * MIB, alarm=True)])
