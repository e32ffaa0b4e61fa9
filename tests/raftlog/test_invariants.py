"""Each check of `shardkv.raftlog.invariants` finds the break that it is for."""

from collections import deque
from dataclasses import replace

import pytest

from shardkv.raftlog.invariants import (
    GroupHistoryChecker,
    InvariantBroken,
    capture_core,
    check_core,
    check_effects,
    check_transition,
)
from shardkv.raftlog.leadership import membership_proposal, sync_progress_with_membership
from shardkv.raftlog.messages import AppendEntries, AppendReply, Envelope, Heartbeat, HeartbeatReply, SnapshotReply
from shardkv.raftlog.state import Candidate, Effects, MessageAwaitingDurability, ReadRound, Save, SendMode, SentAppend
from shardkv.raftlog.types import HardState, LogId, Member, RaftRole, VotingMode
from tests.raftlog.lone_core import LoneCore, entry


def leader(**config):
    """In term 2. Entry 4 is its first, and is committed. Entries 5 and 6 are durable, and on their way to the
    others."""
    lone = LoneCore(terms=(1, 1), base=2, **config).leading()
    lone.propose()
    lone.propose()
    return lone


def appends(*ends):
    return deque(SentAppend(end, 33, 0.0, 0) for end in ends)


def rounds(*pairs):
    return deque(ReadRound(context, index, 0.0, []) for context, index in pairs)


def saving(first, count):
    return {"in_flight": Save(9, HardState(), first, (entry(2, 0),) * count), "in_flight_since": 0.0}


BROKEN_CORES = [
    ("state", {"applied": 1}, "not base 2 <= applied 1"),
    ("state", {"applied": 5}, "not base"),
    ("state", {"delivered": 5}, "not base"),
    ("disk", {"stable": 3}, "not base"),
    ("state", {"commit": 7}, "commit 7 is past"),
    ("disk", {"stable": 7}, "stable 7 is past"),
    ("state", {"term": 1}, "of a later term"),
    ("state", {"role": Candidate(pre=False), "vote": 1}, "a candidate whose vote is 1"),
    ("disk", {"durable_generation": 9}, "hard state 9 is durable"),
    ("disk", {"in_flight_since": 0.0}, "no start time"),
    ("disk", {"dirty": 6}, "dirty 6, stable 6"),
    ("disk", {"dirty": 8}, "dirty 8, stable 6"),
    ("disk", {"stable": 5}, "neither durable nor in a save"),
    ("disk", {"stable": 4, "dirty": 6}, "neither durable"),
    ("disk", {"stable": 4, **saving(6, 1)}, "neither durable"),
    ("disk", {"stable": 4, **saving(5, 1)}, "neither durable"),
    ("disk", {"promises": [MessageAwaitingDurability(2, 0, 7, None)]}, "beyond the log"),
    ("disk", {"promises": [MessageAwaitingDurability(3, 0, 0, None)]}, "beyond the log"),
    ("state", {"vote": 1}, "voted for 1"),
    ("state", {"mode": VotingMode.RECOVERING}, "not electable"),
    ("role", {"term_start": 3}, "its term starts at 3"),
    ("role", {"term_start": 7}, "its term starts at 7"),
    ("role", {"progress": {}}, "the progress of peers"),
    ("role", {"queued": ["read"] * 3}, "3 reads wait"),
    ("role", {"context": 5, "rounds": rounds((2, 4), (1, 4))}, "out of order"),
    ("role", {"context": 5, "confirmed": rounds((6, 4))}, "beyond the last round"),
    ("role", {"context": 5, "rounds": rounds((5, 3))}, "a read at 3"),
    ("role", {"context": 5, "rounds": rounds((5, 5))}, "a read at 5"),
    ("peer", {"next": 4}, "match 4, next 4"),
    ("peer", {"next": 8}, "match 4, next 8"),
    ("peer", {"inflight": appends()}, "nothing in flight"),
    ("peer", {"inflight_bytes": 1}, "1 counted"),
    ("peer", {"inflight": appends(5, 6, 7), "inflight_bytes": 99}, "3 appends in flight"),
    ("peer", {"inflight": appends(6, 5)}, "out of order"),
    ("peer", {"send_mode": SendMode.PROBE}, "in PROBE"),
    ("peer", {"match": 5}, "still in flight"),
]


@pytest.mark.parametrize(("part", "changes", "said"), BROKEN_CORES, ids=[row[2] for row in BROKEN_CORES])
def test_a_broken_core_is_found(part, changes, said):
    lone = leader(window_messages=2, reads_max=2)
    state = lone.state
    parts = {"state": state, "disk": state.durability, "role": state.role, "peer": state.role.progress[1]}
    for name, value in changes.items():
        setattr(parts[part], name, value)
    with pytest.raises(InvariantBroken, match=said):
        check_core(lone.core)


@pytest.mark.pure
def test_a_leader_that_may_not_vote_is_found_although_the_core_calls_it_electable(monkeypatch):
    lone = leader()
    lone.state.mode = VotingMode.RECOVERING
    monkeypatch.setattr(type(lone.state), "electable", True)
    with pytest.raises(InvariantBroken, match="not electable"):
        check_core(lone.core)


def change(lone, **fields):
    """Past the rules."""
    lone.core.propose_many([membership_proposal(replace(lone.state.membership, **fields), 0)], lone.now)


def members(*ids):
    return tuple(Member(peer, 100 + peer) for peer in ids)


@pytest.mark.parametrize(
    ("committed", "uncommitted", "said"),
    [
        ([], [{"voters": members(0)}], "in one step"),
        ([], [{"voters": members(0, 1, 2, 3)}], "in one step"),
        ([], [{"learners": members(3)}, {"learners": ()}], "has committed only"),
        ([{"voters": members(0, 1)}], [{"learners": members(2)}], "used twice"),
        ([{"voters": members(0, 1)}], [{"next_id": 0}], "used twice"),
    ],
)
def test_a_change_of_members_against_the_rules_is_found(committed, uncommitted, said):
    lone = leader()
    for fields in committed:
        change(lone, **fields)
        lone.settle()
        lone.ack(1)
    for fields in uncommitted:
        change(lone, **fields)
    with pytest.raises(InvariantBroken, match=said):
        check_core(lone.core)


def test_a_change_of_members_before_the_first_commit_of_a_term_is_found():
    lone = LoneCore().elected()
    change(lone, learners=members(3))
    with pytest.raises(InvariantBroken, match="has committed only 1"):
        check_core(lone.core)


BROKEN_STEPS = [
    ({"now": 99.0}, "time went back"),
    ({"me": 1}, "the last look"),
    ({"boot": 2}, "the last look"),
    ({"term": 3}, "the term went back"),
    ({"vote": 1}, "the vote changed"),
    ({"role": RaftRole.PRE_CANDIDATE}, "became the leader as a pre_candidate"),
    ({"commit": LogId(2, 5)}, "a position went back"),
    ({"delivered": 5}, "a position went back"),
    ({"applied": 5}, "a position went back"),
    ({"base": LogId(1, 3)}, "a position went back"),
    ({"durable_generation": 9}, "a position went back"),
    ({"ticket": 99}, "the number of the save"),
    ({"commit": LogId(1, 4)}, "the committed entry"),
    ({"commit": LogId(2, 2)}, "the committed entry"),
    ({"tail": (entry(1, 5),)}, "replaced its own entry"),
    ({"stable": 7}, "stable fell"),
    ({"rounds": ((1, 5),), "confirmed": 1}, "answered the reads at 5"),
    ({"rounds": ((1, 4),)}, "confirmed the reads at 4"),
]


@pytest.mark.parametrize(("before", "said"), BROKEN_STEPS, ids=[row[1] for row in BROKEN_STEPS])
def test_a_step_that_raft_rules_out_is_found(before, said):
    lone = leader()
    lone.saves = False
    lone.propose()
    with pytest.raises(InvariantBroken, match=said):
        check_transition(capture_core(lone.core)._replace(**before), lone.core)


def test_a_committed_entry_that_is_no_longer_durable_is_found():
    lone = leader()
    before = capture_core(lone.core)
    lone.state.durability.stable = 3
    with pytest.raises(InvariantBroken, match="no longer durable"):
        check_transition(before, lone.core)


def test_an_old_entry_that_is_committed_by_counting_is_found():
    lone = LoneCore(terms=(1, 1)).elected()
    before = capture_core(lone.core)
    lone.state.commit = 3
    with pytest.raises(InvariantBroken, match="by counting"):
        check_transition(before, lone.core)


def test_a_leader_that_counts_its_own_copy_before_it_is_durable_is_found():
    lone = leader()
    lone.saves = False
    lone.propose()
    before = capture_core(lone.core)
    one, other = lone.state.role.progress.values()
    one.match = lone.state.commit = 7
    with pytest.raises(InvariantBroken, match="no majority has on disk"):
        check_transition(before, lone.core)
    other.match = 7  # two followers are a majority without the leader
    check_transition(before, lone.core)


def test_a_step_may_span_terms_in_which_another_leader_has_replaced_entries():
    lone = leader()
    before = capture_core(lone.core)
    lone.hear(1, AppendEntries(3, LogId(2, 4), (entry(3, 5),), 5))
    assert check_transition(before, lone.core).commit == LogId(3, 5)
    lone.saves = True
    lone.elected()
    assert check_transition(before, lone.core).term == 4


def sending(message):
    return Effects(send=(Envelope(0, 1, message),))


BROKEN_EFFECTS = [
    (Effects(save=Save(1, HardState(2), None, ())), "not under way"),
    (sending(Heartbeat(3, 0)), "a future term"),
    (sending(AppendReply(2, 7)), "acknowledged 7"),
    (sending(HeartbeatReply(2, 7)), "acknowledged 7"),
    (sending(SnapshotReply(2, (0, LogId(2, 7)), 1, installed=True)), "acknowledged 7"),
    (Effects(committed=(entry(2, 5),)), "but noted 4"),
    (Effects(committed=(entry(1, 2), entry(2, 4))), "a gap"),
]


@pytest.mark.parametrize(("effects", "said"), BROKEN_EFFECTS, ids=[row[1] for row in BROKEN_EFFECTS])
def test_an_effect_that_breaks_a_promise_is_found(effects, said):
    with pytest.raises(InvariantBroken, match=said):
        check_effects(leader().core, effects)


def test_effects_that_do_not_fit_their_core_are_found():
    lone = leader()
    durability = lone.state.durability
    durability.in_flight = Save(1, HardState(1), None, ())
    with pytest.raises(InvariantBroken, match="it saves term 1"):
        check_effects(lone.core, Effects(save=durability.in_flight))
    lone.state.delivered = 5
    with pytest.raises(InvariantBroken, match="not committed and durable"):
        check_effects(lone.core, Effects(committed=(entry(2, 5),)))
    durability.hold(1, 0, None)
    with pytest.raises(InvariantBroken, match="a promise of another term"):
        check_effects(lone.core, Effects())


def another(lone):
    """The same core as peer 1."""
    lone.state.me = 1
    if lone.leads:
        sync_progress_with_membership(lone.state, lone.state.role, lone.now)
    return lone


def forked():
    lone = LoneCore()
    lone.state.forked = "it has seen a fork"
    return lone


@pytest.mark.parametrize(
    ("second", "said"),
    [
        (lambda: LoneCore(terms=(1,)).elected(), "two leaders in one term"),
        (lambda: LoneCore(terms=(2,)).elected(), "lacks the committed entry"),
        (lambda: LoneCore(terms=(2,), hard=HardState(2, commit=2)), "two committed entries"),
        (forked, "seen a fork"),
    ],
)
def test_a_core_that_contradicts_its_group_is_found(second, said):
    witness = GroupHistoryChecker()
    witness.observe(LoneCore(terms=(1,)).leading().core)
    with pytest.raises(InvariantBroken, match=said):
        witness.observe(another(second()).core)


def test_a_leader_need_not_have_what_a_later_term_has_committed():
    witness = GroupHistoryChecker()
    witness.observe(LoneCore(terms=(2, 2)).leading().core)
    witness.observe(another(LoneCore().elected()).core)
    assert witness.leaders == {3: 0, 2: 1}


def test_a_peer_that_went_back_is_found_if_nobody_put_it_back_or_if_it_still_votes():
    lone, witness = LoneCore(), GroupHistoryChecker()
    lone.state.times_gone_back = 1
    with pytest.raises(InvariantBroken, match="nobody has put it back"):
        witness.observe(lone.core)
    witness.put_back[0] = LogId(1, 2)
    with pytest.raises(InvariantBroken, match="may vote without"):
        witness.observe(lone.core)
    witness.put_back[0] = LogId(1, 1)
    witness.observe(lone.core)
    del witness.put_back[0]
    witness.observe(lone.core)


def test_logs_that_agree_at_one_position_and_differ_before_it_are_found():
    one, two, three = LoneCore(terms=(1, 2)), LoneCore(terms=(1, 1, 3)), LoneCore(terms=(2, 2))
    GroupHistoryChecker().check_logs([one.core, two.core])
    with pytest.raises(InvariantBroken, match="agree at 3, but differ before"):
        GroupHistoryChecker().check_logs([one.core, two.core, three.core])
