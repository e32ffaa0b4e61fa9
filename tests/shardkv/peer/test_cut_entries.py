"""A repair saves the readable entries that it cuts from the log."""

import errno
import os

import pytest

from shardkv.peer import cut_entries
from shardkv.peer.cut_entries import read_cut_entries, save_cut_entries
from shardkv.raftlog.storage import index_key
from shardkv.raftlog.types import VotingMode
from shardkv.store import failpoints
from shardkv.store.engine import DamagedFile, StoreError
from shardkv.store.stamp import TooNew
from shardkv.tools.cluster.files.peer_directory import set_aside
from tests.support.cut_log import (
    BEHIND,
    DAMAGED,
    PUTS,
    damage_entry,
    entries_after_damage,
    make_damaged,
    open_initial_state,
    saved_cut_entries,
)
from tests.support.systems import before_each_sync


@pytest.fixture
def peer(tmp_path):
    return make_damaged(tmp_path / "server-1-0")


def test_a_start_saves_what_it_cuts_and_says_where(peer):
    initial = open_initial_state(peer)
    assert (initial.hard.mode, entries_after_damage(peer), saved_cut_entries(peer)) == (
        VotingMode.RECOVERING,
        [],
        {"cut-entries.1": BEHIND},
    )
    assert "6 to 9 were cut, and saved in cut-entries.1" in initial.repaired[-1]
    assert (peer / "cut-entries.1").stat().st_mode & 0o077 == 0


def test_entries_behind_a_second_damaged_one_are_saved_too(peer):
    damage_entry(peer, 7)
    open_initial_state(peer)
    assert [entry.index for entry in saved_cut_entries(peer)["cut-entries.1"]] == [6, 8, 9]


@pytest.mark.parametrize(("index", "wrong"), [(5, 13), (5, 7), (5, 4), (3, 3 + 2**40), (7, 3), (9, 1), (9, 11)])
def test_a_flipped_bit_in_a_key_hides_no_other_entry(peer, index, wrong):
    file, key_length = peer / "log" / "data.mdb", b"\x08\0"
    file.write_bytes(file.read_bytes().replace(key_length + index_key(index), key_length + index_key(wrong)))
    initial = open_initial_state(peer)
    readable = [entry for entry in PUTS if entry.index not in (index, DAMAGED)]
    assert [*initial.entries[1:], *saved_cut_entries(peer).get("cut-entries.1", ())] == readable
    assert (initial.hard.mode, initial.hard.recover_to) == (VotingMode.RECOVERING, PUTS[-1].id)


def test_each_later_repair_that_cuts_a_readable_entry_has_its_own_file(peer):
    open_initial_state(peer)
    (peer / "cut-entries.1").rename(peer / "cut-entries.9")
    for index in (4, 2):  # nothing lies behind the first
        damage_entry(peer, index)
        open_initial_state(peer)
    assert list(saved_cut_entries(peer).items()) == [("cut-entries.9", BEHIND), ("cut-entries.10", PUTS[1:2])]


def test_crashes_between_the_save_and_the_cut_leave_one_file(peer, monkeypatch):
    def crash(point, by):
        if point.name == "start.repair.commit":
            raise SystemExit

    with monkeypatch.context() as patch:
        patch.setattr(failpoints, "FAILPOINT_OBSERVERS", [crash])
        for _ in range(2):
            with pytest.raises(SystemExit):
                open_initial_state(peer)
            assert (entries_after_damage(peer), saved_cut_entries(peer)) == (BEHIND, {"cut-entries.1": BEHIND})
    open_initial_state(peer)
    assert (entries_after_damage(peer), saved_cut_entries(peer)) == ([], {"cut-entries.1": BEHIND})


def test_a_damaged_save_of_the_same_entries_is_neither_trusted_nor_overwritten(peer):
    file = peer / save_cut_entries(peer, 1, 0, BEHIND)
    file.write_bytes(file.read_bytes().replace(b"order-6", b"order-0"))
    open_initial_state(peer)
    assert saved_cut_entries(peer) == {"cut-entries.1": BEHIND[1:], "cut-entries.2": BEHIND}


@pytest.mark.parametrize(("code", "advice"), [(errno.ENOSPC, "Free 1 MiB"), (errno.EIO, "Remove the cause")])
def test_a_start_that_cannot_save_cuts_nothing_and_its_advice_works(peer, monkeypatch, code, advice):
    def fail():
        if (peer / "cut-entries.new").exists():
            raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        before_each_sync(patch, fail)
        with pytest.raises(StoreError, match=f"not cut. {advice}"):
            open_initial_state(peer)
    assert (entries_after_damage(peer), sorted(path.name for path in peer.iterdir())) == (BEHIND, ["log", "state"])
    open_initial_state(peer)
    assert saved_cut_entries(peer) == {"cut-entries.1": BEHIND}


def test_a_save_stays_with_the_disk_that_is_replaced(peer):
    open_initial_state(peer)
    set_aside(peer)
    assert saved_cut_entries(peer.with_suffix(".replaced")) == {"cut-entries.1": BEHIND}


@pytest.mark.medium
def test_no_flipped_bit_or_missing_end_gives_a_wrong_entry_or_hides_a_lost_one(tmp_path):
    file = tmp_path / save_cut_entries(tmp_path, 1, 0, BEHIND[:2])
    whole = file.read_bytes()
    counts = set()
    for at in range(len(cut_entries.FILE_MAGIC), len(whole)):
        for data in (whole[:at], whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]):
            file.write_bytes(data)
            try:
                saved = read_cut_entries(file)
            except DamagedFile:
                continue
            assert set(saved.entries) <= set(BEHIND) and len(saved.entries) + saved.unreadable == 2
            counts.add(saved.unreadable)
    assert counts >= {1, 2}


def test_a_file_of_a_newer_version_is_refused(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(cut_entries, "FILE_FORMAT_VERSION", 2)
        name = save_cut_entries(tmp_path, 1, 0, BEHIND)
    with pytest.raises(TooNew, match="has version 2"):
        read_cut_entries(tmp_path / name)
