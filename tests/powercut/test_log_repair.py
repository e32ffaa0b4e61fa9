"""A fault at each file call of a start that cuts a damaged log: the entries are always in the log or in a whole
save."""

import shutil
from pathlib import Path

import pytest

from shardkv.peer import cut_entries
from shardkv.raftlog.types import VotingMode
from shardkv.testing import check_crashes
from tests.support.cut_log import (
    BEHIND,
    PUTS,
    entries_after_damage,
    make_damaged,
    open_initial_state,
    saved_cut_entries,
)

pytestmark = [
    pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed"),
    pytest.mark.system,
    pytest.mark.forking,
]

PEER = Path("server-1-0")
BEFORE = {"cut-entries.1": PUTS[:1]}
AFTER = {**BEFORE, "cut-entries.2": BEHIND}


def setup_with_an_earlier_save() -> None:
    cut_entries.save_cut_entries(make_damaged(PEER), 1, 0, PUTS[:1])


def check() -> None:
    assert saved_cut_entries(PEER) == AFTER or (saved_cut_entries(PEER), entries_after_damage(PEER)) == (
        BEFORE,
        BEHIND,
    ), "entries are destroyed"
    hard = open_initial_state(PEER).hard
    assert (hard.mode, hard.recover_to, entries_after_damage(PEER), saved_cut_entries(PEER)) == (
        VotingMode.RECOVERING,
        PUTS[-1].id,
        [],
        AFTER,
    )


def sweep(folder: Path, kind: str, runs: int = 60) -> None:
    check_crashes(
        lambda: open_initial_state(PEER),
        check=check,
        setup=setup_with_an_earlier_save,
        folder=folder,
        kinds=[kind],
        runs=runs,
    )


@pytest.mark.parametrize(("kind", "runs"), [("crash", 60), ("kill", 60), ("disk-full", 20)])
def test_no_fault_during_a_repair_destroys_an_entry(tmp_path: Path, kind: str, runs: int) -> None:
    sweep(tmp_path, kind, runs)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["crash", "disk-full"])
def test_no_fault_of_a_larger_sample_destroys_an_entry(tmp_path: Path, kind: str) -> None:
    sweep(tmp_path, kind, runs=1000)


def test_a_save_whose_name_is_not_synced_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cut_entries, "sync_directory", lambda path: None)
    with pytest.raises(AssertionError, match="entries are destroyed"):
        sweep(tmp_path, "crash")
