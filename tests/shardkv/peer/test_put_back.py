"""Which rescued copies a start puts back, which it refuses, and what a crash in between leaves.

Attempts to break the argument in `shardkv.peer.put_back`, and what happens:

* An archive brings an old `rescued-*` folder back, with its marker. Unpacked files have new change times, even if they
  get the old inode numbers. The start refuses. Beside a fresh copy it makes two copies, which is refused too.
* The disk is full. The peer stays alive until the copy fits. Without space for the marker, the copy needs an operator.
  Putting back writes no data. If a rename fails, the start ends as after a crash.
* 0.9.0 runs in between. It ignores the marker, but does not start while the copy is there. If the copy was put back by
  hand, none is left. If it was moved away and later back, its folder has another change time. If only half of it was
  used, that half has an `owner.lock`.
* Two starts come at once. One gets the directory's lock. The other exits before it looks at the copy.
* The peer was replaced meanwhile. `peer replace` sets the copy and the marker aside. If the new disk is on another
  machine, the group rejects the copy's incarnation, as with any old disk.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest

from shardkv.peer import rescue_marker
from shardkv.peer.leftovers import leftover_bytes_by_name
from shardkv.peer.put_back import find_disk, put_back_rescued_copy
from shardkv.peer.rescue_marker import consume_marker, write_marker
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.storage import LOG_TABLES, write_hard_state
from shardkv.raftlog.types import HardState, LogId
from shardkv.store.data_file import read_file_sizes
from shardkv.store.engine import CannotOpen
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import Stamp
from shardkv.testing import check_crashes
from shardkv.tools.cluster.files.peer_directory import set_aside_path
from shardkv.tools.inspect.disk.peer_directory import NothingToRead, lmdb_paths_by_kind
from tests.support.waiting import until

COPY = "rescued-20260102T030405Z"
KINDS = ("log", "state")
SAVED = HardState(term=5, vote=1, highest=LogId(5, 50))


def make_disk(folder: Path, label: bytes, *, boot=3, incarnation=1, kinds=KINDS, **hard) -> None:
    def fill(txn):
        txn.put("meta", b"label", label)
        txn.put("meta", b"boot", dumps(boot))
        write_hard_state(txn, replace(SAVED, **hard))

    for kind in kinds:
        LmdbEngine.create(folder / kind, LOG_TABLES, Stamp(kind, b"c" * 16, 1, 0, incarnation), fill)


def labels(databases) -> list[bytes]:
    def label(path):
        with closing(LmdbEngine.open_readonly(path, ["meta"], lock=False)) as engine, engine.read() as txn:
            return txn.get("meta", b"label")

    return [label(path) for path in databases]


def contents(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.fixture
def peer(tmp_path) -> Path:
    """A directory with only a marked copy. The kernel's coarse clock has ticked since, as when a real peer has
    exited."""
    make_disk(tmp_path / "peer" / COPY, b"saved")
    write_marker(tmp_path / "peer" / COPY)
    marked_ns, probe = (tmp_path / "peer/put-back").stat().st_ctime_ns, tmp_path / "probe"
    until(lambda: probe.touch() or probe.stat().st_ctime_ns > marked_ns)
    return tmp_path / "peer"


def cut_off(peer: Path, kind: str) -> None:
    make_disk(peer, b"old", boot=1)
    os.truncate(peer / kind / "data.mdb", 5000)


HARMLESS = {
    "nothing": lambda peer: None,
    "an empty folder": lambda peer: (peer / "log").mkdir(),
    "the same log": lambda peer: make_disk(peer, b"old", kinds=["log"]),
    "an archive": lambda peer: make_disk(peer, b"old", boot=1, term=2, vote=2, highest=LogId(2, 70)),
    "the log before its vote": lambda peer: make_disk(peer, b"old", vote=None),
    "a damaged state": lambda peer: cut_off(peer, "state"),
    "earlier leftovers": lambda peer: (make_disk(peer, b"old"), shutil.copytree(peer / "log", peer / "log.leftover-1")),
    "half of the copy": lambda peer: (peer / COPY / "log").rename(peer / "log"),
}


@pytest.mark.parametrize("there", HARMLESS)
def test_a_marked_copy_is_the_disk_for_readers_and_for_the_start(peer, there):
    HARMLESS[there](peer)
    before = contents(peer)
    assert labels(lmdb_paths_by_kind(peer).values()) == [b"saved"] * 2 and contents(peer) == before
    assert COPY in put_back_rescued_copy(peer) and put_back_rescued_copy(peer) == ""
    assert labels(peer / kind for kind in KINDS) == [b"saved"] * 2
    assert sorted(contents(peer).values()) == sorted(before.values())


def unpack(peer: Path) -> None:
    archive = shutil.copytree(peer, peer.with_name("archive"))
    shutil.rmtree(peer)  # the new files may well get the same inodes
    shutil.copytree(archive, peer)


def use_half_of_it(peer: Path) -> None:
    LmdbEngine.open((peer / COPY / "state").rename(peer / "state"), LOG_TABLES, None).close()


def overwrite(peer: Path) -> None:
    make_disk(peer.with_name("other"), b"old", boot=1)
    shutil.copy2(peer.with_name("other") / "log/data.mdb", peer / COPY / "log/data.mdb")


DOUBTS = {
    "unpacked": (unpack, "may be stale"),
    "overwritten": (overwrite, "may be stale"),
    "no marker": (consume_marker, "may be stale"),
    "a torn marker": (lambda peer: os.truncate(peer / "put-back", 60), "may be stale"),
    "a marker of another shape": (lambda peer: (peer / "put-back").write_text("[1]"), "may be stale"),
    "away and back": (lambda peer: (peer / COPY).rename(peer / "away").rename(peer / COPY), "may be stale"),
    "half of it was used": (use_half_of_it, "may be stale"),
    "half of it is gone": (lambda peer: shutil.rmtree(peer / COPY / "log"), "may be stale"),
    "two copies": (lambda peer: make_disk(peer / "rescued-20200101T000000Z", b"old"), "several copies"),
    "a later start": (lambda peer: make_disk(peer, b"other", boot=4, term=4), "the copy lacks"),
    "a later term": (lambda peer: make_disk(peer, b"other", boot=2, term=6), "the copy lacks"),
    "another vote": (lambda peer: make_disk(peer, b"other", vote=2), "the copy lacks"),
    "a later entry": (lambda peer: make_disk(peer, b"other", boot=2, highest=LogId(5, 51)), "the copy lacks"),
    "a new disk's log": (lambda peer: make_disk(peer, b"other", incarnation=2, kinds=["log"]), "another disk"),
    "a new disk's state": (lambda peer: make_disk(peer, b"other", incarnation=2, kinds=["state"]), "another disk"),
    "an unreadable log": (lambda peer: cut_off(peer, "log"), "cannot be compared"),
}


@pytest.mark.parametrize("doubt", DOUBTS)
def test_in_doubt_nothing_is_moved_or_read(peer, doubt):
    happen, words = DOUBTS[doubt]
    happen(peer)
    before = contents(peer)
    with pytest.raises(CannotOpen, match=f"{words}.*{COPY}"):
        put_back_rescued_copy(peer)
    with pytest.raises(NothingToRead, match=words):
        lmdb_paths_by_kind(peer)
    assert contents(peer) == before


def test_readers_go_past_a_copy_that_the_log_has_outgrown(peer):
    make_disk(peer, b"newer", boot=4)
    assert labels(lmdb_paths_by_kind(peer).values()) == [b"newer"] * 2
    with pytest.raises(CannotOpen, match=f"is newer .*: move .*{COPY} out of"):
        put_back_rescued_copy(peer)


def test_a_server_without_a_log_replaces_no_data_file(tmp_path):
    make_disk(tmp_path / COPY, b"saved", kinds=["state"])
    write_marker(tmp_path / COPY)
    make_disk(tmp_path, b"other", kinds=["state"])
    with pytest.raises(CannotOpen, match="without a log"):
        put_back_rescued_copy(tmp_path)


def test_an_open_database_is_not_moved_even_without_its_lock_file(peer):
    make_disk(peer, b"old")
    with closing(LmdbEngine.open(peer / "state", LOG_TABLES, None)):
        (peer / "state/owner.lock").unlink()
        with pytest.raises(CannotOpen, match="state is in use"):
            put_back_rescued_copy(peer)
    assert labels(peer / kind for kind in KINDS) == [b"old"] * 2


def test_a_link_to_another_disk_is_not_replaced(peer):
    (peer / "log").symlink_to(peer.with_name("not mounted"))
    with pytest.raises(CannotOpen, match="a link or a mount point"):
        put_back_rescued_copy(peer)


@pytest.mark.system
def test_a_bind_mount_from_the_same_disk_is_refused_before_anything_is_moved(peer):
    if os.geteuid() or not shutil.which("mount"):
        pytest.skip("it needs root and the program mount")
    for folder in (peer / "log", peer / "state", volume := peer.with_name("volume")):
        folder.mkdir()
    subprocess.run(["mount", "--bind", volume, peer / "state"], check=True)
    try:
        with pytest.raises(CannotOpen, match="state is a link or a mount point"):
            put_back_rescued_copy(peer)
        assert set_aside_path(peer / "state").parent == peer / "state"
    finally:
        subprocess.run(["umount", peer / "state"], check=True)
    assert (peer / "log").exists()


# --- leftovers -------------------------------------------------------------------------------------------------------


def rescue_intact_disk(peer: Path, harm_copy=lambda copy: None) -> None:
    """Leave a disk, and a marked copy that was made from it."""
    make_disk(peer, b"saved")
    for kind in KINDS:
        LmdbEngine.open(peer / kind, LOG_TABLES, None).close()  # it makes the lock files
        (peer / COPY / kind).mkdir(parents=True)
        shutil.copy(peer / kind / "data.mdb", peer / COPY / kind)
    harm_copy(peer / COPY)
    write_marker(peer / COPY, {kind: rescue_marker._fingerprint_if_exists(peer / kind / "data.mdb") for kind in KINDS})


def leftovers(peer: Path) -> list[str]:
    return sorted(str(file.relative_to(peer)) for file in peer.glob("*.leftover-*/*"))


def test_of_the_source_of_a_copy_only_the_data_file_and_the_lock_files_are_deleted(tmp_path):
    rescue_intact_disk(tmp_path)
    (tmp_path / "state/notes.txt").write_text("mine")
    assert put_back_rescued_copy(tmp_path).endswith("kept as state.leftover-1, which you can delete")
    assert leftovers(tmp_path) == ["state.leftover-1/notes.txt"] and list(leftover_bytes_by_name(tmp_path)) == [
        "state.leftover-1"
    ]
    assert labels(tmp_path / kind for kind in KINDS) == [b"saved"] * 2


def touch_later(file: Path) -> None:
    before_ns = file.stat().st_ctime_ns
    until(lambda: file.touch() or file.stat().st_ctime_ns > before_ns)


def link_to_it(file: Path) -> None:
    file.symlink_to(file.rename(file.parent.with_name("elsewhere")))


@pytest.mark.parametrize(
    "change", [touch_later, link_to_it, lambda file: shutil.copy(file.rename(file.parent / "x"), file)]
)
def test_a_leftover_that_may_not_be_the_source_is_kept(tmp_path, change):
    rescue_intact_disk(tmp_path)
    change(tmp_path / "state/data.mdb")
    put_back_rescued_copy(tmp_path)
    assert labels(tmp_path.glob("*.leftover-*")) == [b"saved"] and "state.leftover-1/owner.lock" in leftovers(tmp_path)


def spoil_a_record(copy: Path) -> None:
    (copy / "state/data.mdb").write_bytes((copy / "state/data.mdb").read_bytes().replace(b"saved", b"sAved"))


def spoil_the_pages(copy: Path) -> None:
    file = copy / "state/data.mdb"
    meta_pages = file.read_bytes()[: 2 * read_file_sizes(file.parent).page_bytes]
    file.write_bytes(meta_pages.ljust(file.stat().st_size, b"\xff"))


@pytest.mark.parametrize("harm", [spoil_a_record, spoil_the_pages])
def test_the_sources_of_a_damaged_copy_are_kept(tmp_path, harm):
    rescue_intact_disk(tmp_path, harm)
    put_back_rescued_copy(tmp_path)
    assert labels(tmp_path.glob("*.leftover-*")) == [b"saved"] * 2


def test_a_start_that_was_killed_while_it_checked_the_copy_does_not_check_it_again(tmp_path, monkeypatch):
    rescue_intact_disk(tmp_path)
    monkeypatch.setattr("shardkv.peer.leftovers._has_intact_records", sys.exit)
    with pytest.raises(SystemExit):
        put_back_rescued_copy(tmp_path)
    (tmp_path / "leftovers-aB3x").mkdir()
    assert put_back_rescued_copy(tmp_path) == ""
    assert list(leftover_bytes_by_name(tmp_path)) == ["leftovers-aB3x", "log.leftover-1", "state.leftover-1"]


# --- power cuts ------------------------------------------------------------------------------------------------------


@pytest.fixture
def fingerprints_by_content(monkeypatch):
    """Each state after a crash is built from new files, whereas a real disk keeps its inodes."""

    def fingerprint(path):
        if path.is_dir():
            return " ".join(sorted(one.name for one in path.iterdir()))
        return sha256(path.read_bytes()).hexdigest() if path.exists() else None

    monkeypatch.setattr(rescue_marker, "_fingerprint_if_exists", fingerprint)


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.usefixtures("fingerprints_by_content")
@pytest.mark.forking
def test_a_crash_or_a_full_disk_at_any_step_of_putting_back_is_harmless(tmp_path):
    def setup():
        make_disk(tmp_path, b"old", boot=1)
        make_disk(tmp_path / COPY, b"saved")
        write_marker(tmp_path / COPY, {"state": rescue_marker._fingerprint_if_exists(tmp_path / "state/data.mdb")})

    def start():
        put_back_rescued_copy(tmp_path)
        consume_marker(tmp_path)

    def check(returned):
        assert not returned or not ((tmp_path / "put-back").exists() or find_disk(tmp_path).copy)
        assert labels(find_disk(tmp_path).databases.values()) == [b"saved"] * 2
        start()
        assert labels(tmp_path / kind for kind in KINDS) == [b"saved"] * 2
        assert labels([tmp_path / "log.leftover-1"]) == [b"old"]
        assert labels(file.parent for file in tmp_path.glob("state.leftover-*/data.mdb")) in ([], [b"old"])

    check_crashes(start, setup=setup, check=check, folder=tmp_path, kinds=["crash", "kill", "disk-full"])


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.usefixtures("fingerprints_by_content")
@pytest.mark.forking
def test_a_power_cut_while_a_copy_is_marked_never_lets_old_files_pass_for_the_disk(tmp_path):
    def setup():
        make_disk(tmp_path, b"old", boot=1)
        make_disk(tmp_path / COPY, b"saved")

    def check(returned):
        disk = find_disk(tmp_path)
        assert labels(disk.databases.values()) == ([] if disk.refusal else [b"saved"] * 2)
        assert not (returned and disk.refusal)

    check_crashes(lambda: write_marker(tmp_path / COPY), setup=setup, check=check, folder=tmp_path)
