"""Repair: only into a new directory; what may be committed is given up only with --unsafe, and then the peer must be
given what it lost before it votes."""

from __future__ import annotations

import json
import os
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.group_clock import StoredTime
from shardkv.raftlog.messages import AppendEntries, Envelope, RequestVote, VoteReply
from shardkv.raftlog.recovery import recover
from shardkv.raftlog.storage import (
    HARD_STATE_COPY_KEY,
    LOG_TABLES,
    append_entries,
    read_group_and_wall_time,
    read_journal,
    read_start_count,
    write_group_and_wall_time,
    write_hard_state,
    write_snapshot_install_intent,
)
from shardkv.raftlog.types import HardState, InitialState, LogId, VotingMode
from shardkv.store.engine import CannotOpen
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.inspect.copies.repair import repair_peer
from shardkv.tools.inspect.disk.peer_directory import lmdb_page_findings
from shardkv.tools.inspect.stopped_peer_guard import PeerStarted
from shardkv.tools.inspect.verdict.run_checks import problem_texts_by_place
from tests.raftlog.lone_core import pass_time_until
from tests.support.systems import LMDB_PAGE_BYTES
from tests.tools.inspect.helpers import all_records
from tests.tools.inspect.peer_builder import PeerBuilder, commands, noop
from tests.tools.inspect.small_peer import LAST, MEMBERS, STATE_TABLES, damage_record, entry, make_peer


@pytest.fixture
def peer(tmp_path: Path) -> Path:
    return make_peer(tmp_path / "peer")


def started(directory: Path) -> InitialState:
    log = LmdbEngine.open(directory / "log", LOG_TABLES, None)
    state = LmdbEngine.open(directory / "state", STATE_TABLES, None)
    try:
        return recover(log, state, 0)
    finally:
        log.close()
        state.close()


def files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("data.mdb")}


def test_a_stale_intent_is_dropped_and_nothing_else(peer: Path, tmp_path: Path) -> None:
    before = all_records(peer)
    log = LmdbEngine.open(peer / "log", LOG_TABLES, None)
    with log.write() as txn:
        write_snapshot_install_intent(txn, LogId(4, 40), MEMBERS)
    log.close()
    audit = repair_peer(peer, tmp_path / "new", unsafe=False)
    assert (audit["way"], audit["intent"], audit["mode"]) == ("whole", [4, 40], "voter")
    after = all_records(tmp_path / "new")
    for place in before:
        if place != ("log", "journal"):
            assert after[place] == before[place], place
    assert not problem_texts_by_place([tmp_path / "new"])


def test_a_peer_that_went_back_in_time_goes_on_waiting_for_its_release(peer: Path, tmp_path: Path) -> None:
    log = LmdbEngine.open(peer / "log", LOG_TABLES, None)
    with log.write() as txn:
        write_hard_state(txn, HardState(5, 2, 8, VotingMode.RECOVERING, highest=LogId(2, 10)))
    log.close()
    damage_record(peer, "log", "entries", (8).to_bytes(8, "big"))
    audit = repair_peer(peer, tmp_path / "new", unsafe=True)
    assert (audit["way"], audit["recover_to"]) == ("cut", [0, 0])
    state = RaftCore(0, RaftConfig(), started(tmp_path / "new"), Random(0), 0.0).state
    assert state.went_back and state.highest == LogId(2, 10)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("damage", "way", "kept"),
    [(("state", "meta", b"applied"), "drop-state", (5, 7)), (("log", "meta", b"clock"), "whole", None)],
)
def test_the_stored_time_is_kept_and_is_no_loss_if_it_is_damaged(peer: Path, tmp_path: Path, damage, way, kept) -> None:
    with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log, log.write() as txn:
        write_group_and_wall_time(txn, StoredTime(5, 7), read_start_count(txn))
    damage_record(peer, *damage)
    audit = repair_peer(peer, tmp_path / "new", unsafe=False)
    assert (audit["way"], audit["mode"]) == (way, "voter")
    boot = started(tmp_path / "new").boot
    with closing(LmdbEngine.open(tmp_path / "new" / "log", LOG_TABLES, None)) as log, log.read() as txn:
        assert read_group_and_wall_time(txn, boot) == kept


def test_a_bad_entry_needs_unsafe_and_then_marks_the_peer(peer: Path, tmp_path: Path) -> None:
    damage_record(peer, "log", "entries", (8).to_bytes(8, "big"))
    before = files(peer)
    with pytest.raises(CannotOpen, match=r"record 8: its checksum is wrong: .*--unsafe"):
        repair_peer(peer, tmp_path / "new", unsafe=False)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["peer"]
    audit = repair_peer(peer, tmp_path / "new", unsafe=True)
    assert files(peer) == before
    assert json.loads((tmp_path / "new" / "repair.json").read_text()) == audit
    assert (audit["way"], audit["last"], audit["recover_to"]) == ("cut", 7, [2, 10])
    assert not problem_texts_by_place([tmp_path / "new"])
    initial = started(tmp_path / "new")
    hard = HardState(5, 2, 7, VotingMode.RECOVERING, LogId(2, 10), highest=LogId(2, 10), log_end=LogId(2, 7))
    assert initial.hard == hard
    assert [e.id.index for e in initial.entries] == list(range(1, 8))
    log = LmdbEngine.open(tmp_path / "new" / "log", LOG_TABLES, None)
    with log.read() as txn:
        assert "repaired: cut" in [record.name for record in read_journal(txn)]
    log.close()


def test_a_bad_record_of_the_state_is_made_again_from_a_whole_log(peer: Path, tmp_path: Path) -> None:
    damage_record(peer, "state", "meta", b"applied")
    audit = repair_peer(peer, tmp_path / "new", unsafe=False)
    assert (audit["way"], audit["mode"]) == ("drop-state", "voter"), "nothing is lost that it has promised"
    assert started(tmp_path / "new").entries[-1].id == LogId(2, 10)


@pytest.mark.parametrize("compact", [None, LogId(2, 5)])
def test_a_state_that_cannot_be_opened_is_filled_again(tmp_path: Path, compact: LogId | None) -> None:
    """LMDB refuses such a file. A plain start heals the peer, so a repair must do so too."""
    log = [noop(2, 2, 0), *commands(3, 9, 2)]
    peer = PeerBuilder(0, log, 9, compact=compact).write(tmp_path)
    file = peer / "state" / "data.mdb"
    file.write_bytes(file.read_bytes()[: 2 * LMDB_PAGE_BYTES] + bytes(25 * LMDB_PAGE_BYTES))
    audit = repair_peer(peer, tmp_path / "new", unsafe=False)
    assert (audit["way"], audit["mode"], audit["last"]) == ("drop-state", "voter", 9)
    initial = started(tmp_path / "new")
    assert initial.entries[-1].id == LogId(2, 9) and initial.needs_snapshot is (compact is not None)


def test_a_log_that_cannot_be_opened_is_refused_in_one_line(peer: Path, tmp_path: Path) -> None:
    file = peer / "log" / "data.mdb"
    file.write_bytes(file.read_bytes()[: 2 * LMDB_PAGE_BYTES] + bytes(25 * LMDB_PAGE_BYTES))
    with pytest.raises(CannotOpen, match="peer replace"):
        repair_peer(peer, tmp_path / "new", unsafe=True)


def test_without_log_and_state_only_the_promises_stay(peer: Path, tmp_path: Path) -> None:
    damage_record(peer, "state", "meta", b"applied")
    damage_record(peer, "log", "entries", (10).to_bytes(8, "big"))
    audit = repair_peer(peer, tmp_path / "new", unsafe=True)
    assert audit["way"] == "empty"
    initial = started(tmp_path / "new")
    hard = HardState(5, 2, 0, VotingMode.RECOVERING, LogId(5, 10), highest=LogId(5, 10))
    assert initial.hard == hard and not initial.entries


def test_an_unreadable_hard_state_is_refused_even_so(peer: Path, tmp_path: Path) -> None:
    damage_record(peer, "log", "meta", b"hard")
    damage_record(peer, "log", "journal", HARD_STATE_COPY_KEY)
    with pytest.raises(CannotOpen, match="use `shardkv peer replace`"):
        repair_peer(peer, tmp_path / "new", unsafe=True)
    assert not (tmp_path / "new").exists()


def test_a_running_peer_is_refused(peer: Path, tmp_path: Path) -> None:
    log = LmdbEngine.open(peer / "log", LOG_TABLES, None)
    try:
        with pytest.raises(CannotOpen, match="stop its peer first"):
            repair_peer(peer, tmp_path / "new", unsafe=True)
    finally:
        log.close()


def test_a_log_that_is_older_than_its_state_is_not_taken_for_whole(peer: Path, tmp_path: Path) -> None:
    log = LmdbEngine.open(peer / "log", LOG_TABLES, None)
    with log.write() as txn:
        txn.delete_range("entries", (4).to_bytes(8, "big"), None)
        write_hard_state(txn, HardState(5, 2, 3))
    log.close()
    with pytest.raises(CannotOpen, match="--unsafe"):
        repair_peer(peer, tmp_path / "new", unsafe=False)
    audit = repair_peer(peer, tmp_path / "new", unsafe=True)
    assert (audit["way"], audit["base"], audit["mode"]) == ("cut", [2, 6], "recovering")
    assert audit["recover_to"][0] > 5  # how far the log went is unknown: only a later leader's entry will do


def sent_by(core: RaftCore, now: float) -> list[object]:
    """What leaves the core once everything that it wants saved is saved."""
    sent: list[object] = []
    while effects := core.take_effects():
        sent += [envelope.message for envelope in effects.send]
        if effects.save is not None:
            core.saved(effects.save.ticket, now)
    return sent


def test_a_repaired_peer_neither_votes_nor_campaigns_until_it_has_everything_again(peer: Path, tmp_path: Path) -> None:
    damage_record(peer, "log", "entries", (8).to_bytes(8, "big"))
    repair_peer(peer, tmp_path / "new", unsafe=True)
    core = RaftCore(0, RaftConfig(), started(tmp_path / "new"), Random(1), 0.0)
    now = 0.0
    for term in range(6, 20):
        now += 30.0
        pass_time_until(core, now)
        core.on_time(now)
        core.step(Envelope(1, 0, RequestVote(term, LogId(5, 50))), now)
        sent = sent_by(core, now)
        assert not [m for m in sent if isinstance(m, RequestVote) or (isinstance(m, VoteReply) and m.granted)]
    append = AppendEntries(20, LogId(2, 7), (entry(8), entry(9), entry(10), entry(11, 20)), 11)
    core.step(Envelope(1, 0, append), now)
    sent_by(core, now)
    assert core.state.mode is VotingMode.VOTER
    now += 60.0
    core.on_time(now)
    assert [m for m in sent_by(core, now) if isinstance(m, RequestVote)]


def test_the_name_of_a_folder_does_not_decide_whether_the_vote_is_known(tmp_path: Path) -> None:
    ways = []
    for folder in ("plain", "no meta page"):
        peer = make_peer(tmp_path / folder / "peer")
        with closing(LmdbEngine.open(peer / "log", LOG_TABLES, None)) as log:
            for _ in range(6):  # free pages in front, for the small ones of the last commit
                with log.write() as txn:
                    txn.put("meta", b"boot", txn.get("meta", b"boot"))
                    append_entries(txn, [entry(LAST)], append=False)
            with log.write() as txn:
                append_entries(txn, [entry(LAST + 1)._replace(data=b"long" * 25_000)])
        file = peer / "log/data.mdb"
        os.truncate(file, file.read_bytes().rindex(b"long") - 20_000)
        ways.append(repair_peer(peer, peer.with_name("new"), unsafe=True)["way"])
    assert ways == ["cut", "cut"]


@pytest.mark.parametrize("at", [16, 42, 151], ids=["magic", "page size", "transaction"])
def test_a_log_whose_last_commit_is_unknown_is_refused(peer: Path, tmp_path: Path, at: int) -> None:
    data = bytearray((peer / "log/data.mdb").read_bytes())
    data[at] ^= 1
    (peer / "log/data.mdb").write_bytes(data)
    with pytest.raises(CannotOpen, match="term and vote are unknown"):
        repair_peer(peer, tmp_path / "new", unsafe=True)
    assert not (tmp_path / "new").exists()


def test_a_start_between_the_check_of_the_pages_and_the_copy_is_noticed(
    peer: Path, tmp_path: Path, monkeypatch
) -> None:
    def while_it_runs(path: Path) -> list[str]:
        with closing(LmdbEngine.open(path, ("meta",), None)):
            return lmdb_page_findings(path)  # which checks nothing now

    os.utime(peer / "log/owner.lock", ns=(0, 0))
    monkeypatch.setattr("shardkv.tools.inspect.copies.repair.lmdb_page_findings", while_it_runs)
    with pytest.raises(PeerStarted):
        repair_peer(peer, tmp_path / "new", unsafe=False)
    assert not (tmp_path / "new").exists()
