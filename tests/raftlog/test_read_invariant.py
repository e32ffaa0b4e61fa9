"""The check of reads asks for a majority when a round is confirmed, and for its index when it is answered."""

import pytest

from shardkv.raftlog.invariants import InvariantBroken, capture_core, check_transition
from shardkv.raftlog.messages import Envelope, HeartbeatReply
from tests.support.raft_scripts import script_after_election


def waiting_read():
    """A leader, and a round whose index its state machine has not applied."""
    played = script_after_election("propose 0 x\ndeliver all")
    core = played.core(0)
    core.state.applied -= 1
    core.read("r", played.now)
    core.take_effects()

    def reply(counts):
        core.step(Envelope(1, 0, HeartbeatReply(2, 3, core.state.role.context, counts=counts)), played.now)

    return core, reply


@pytest.mark.parametrize("in_one_step", [False, True])
def test_a_voter_may_cease_to_count_after_it_has_confirmed_a_round(in_one_step):
    core, reply = waiting_read()
    seen = capture_core(core)
    reply(counts=True)
    seen = seen if in_one_step else check_transition(seen, core)
    reply(counts=False)
    seen = check_transition(seen, core)
    assert not core.take_effects().reads
    core.applied(core.state.commit)
    check_transition(seen, core)
    assert [read.ready for read in core.take_effects().reads] == [True]


@pytest.mark.parametrize("replied", [False, True])
def test_a_round_that_no_counting_voter_has_answered_must_not_be_confirmed(replied):
    core, reply = waiting_read()
    if replied:
        reply(counts=False)
    seen, leader = capture_core(core), core.state.role
    leader.confirmed.append(leader.rounds.popleft())
    with pytest.raises(InvariantBroken, match="a quorum has acknowledged"):
        check_transition(seen, core)


def test_the_check_counts_the_majority_by_itself():
    core, _ = waiting_read()
    seen, leader = capture_core(core), core.state.role
    object.__setattr__(core.state.membership, "quorum", 1)  # the mistake by which the core confirms the round alone
    leader.confirmed.append(leader.rounds.popleft())
    with pytest.raises(InvariantBroken, match="a quorum has acknowledged"):
        check_transition(seen, core)


def test_a_confirmed_round_must_wait_for_the_state_machine():
    core, reply = waiting_read()
    reply(counts=True)
    seen = capture_core(core)
    core.state.role.confirmed.clear()
    with pytest.raises(InvariantBroken, match="applied 2"):
        check_transition(seen, core)
