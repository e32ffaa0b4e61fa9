"""What a peer tells its journal about the causes of elections, about the end of its lead, and about compactions."""

import pytest

from shardkv.raftlog.journal_lines import COMPACTED, COMPACTED_OFTEN, NO_MAJORITY_HEARD, PAUSED, Cause
from shardkv.raftlog.messages import Heartbeat, RequestVote, TransferNow, VoteReply
from shardkv.raftlog.types import LogId
from tests.raftlog.lone_core import Lone
from tests.raftlog.lone_node import LoneNode, commands


def cause_of_next_election(lone):
    lone.time_out()
    lone.hear(2, VoteReply(lone.state.term + 1, True, pre=True))
    return recorded_cause(lone)


def recorded_cause(lone):
    candidate, cause = lone.got("events")
    assert (candidate.name, candidate.term, cause.term) == (
        "candidate",
        lone.state.term,
        lone.state.term,
    ) and lone.saved
    return cause.name, cause.peer


def following():
    lone = Lone()
    lone.hear(1, Heartbeat(1, 0, no_lease=True))
    return lone


def test_a_peer_that_has_known_no_leader_campaigns_because_of_its_start_also_the_second_time():
    lone = Lone()
    assert [cause_of_next_election(lone) for _ in range(2)] == [(Cause.START, None)] * 2


def test_a_timeout_names_the_silent_leader_and_a_second_one_names_nobody():
    lone = following()
    assert [cause_of_next_election(lone) for _ in range(2)] == [(Cause.TIMEOUT, 1), (Cause.TIMEOUT, None)]


@pytest.mark.parametrize(
    ("gone", "heard_again", "cause"),
    [(1, False, Cause.DEAD_LEADER), (1, True, Cause.TIMEOUT), (2, False, Cause.TIMEOUT)],
)
def test_a_leader_is_dead_if_it_could_not_be_dialled_and_was_not_heard_since(gone, heard_again, cause):
    lone = following()
    lone.call("unreachable", gone)
    if heard_again:
        lone.hear(1, Heartbeat(1, 0, no_lease=True))
    assert cause_of_next_election(lone) == (cause, 1)


def test_a_hand_over_names_its_sender_even_if_this_peer_has_not_heard_it_before():
    lone = Lone()
    lone.hear(1, TransferNow(1))
    assert recorded_cause(lone) == (Cause.HAND_OVER, 1)


def test_a_leader_without_answers_says_so_and_its_next_election_is_not_due_to_its_start():
    lone, notes = Lone().leading(), []
    for _ in range(20):
        if lone.leads:
            lone.beats(1)
            notes += lone.notes
    assert notes == [NO_MAJORITY_HEARD, "follow"]
    assert cause_of_next_election(lone) == (Cause.TIMEOUT, 0)


@pytest.mark.parametrize(("silent_s", "notes"), [(0.5, []), (0.625, [f"{PAUSED}500"])])
def test_a_leader_notes_a_pause_in_which_a_follower_may_time_out(silent_s, notes):
    lone = Lone().leading()
    lone.beats(1, 1, 2)
    lone.wait(silent_s)
    assert lone.notes == notes


def test_the_silence_of_an_idle_leader_is_no_pause():
    lone, longest = Lone().leading(), 0
    for _ in range(100):
        longest = max(longest, wait_s := lone.state.role.next_heartbeat - lone.now)
        lone.wait(wait_s)
        assert not lone.notes
        lone.answer(1, 2)
    assert longest > lone.state.config.election_min_s


async def test_a_peer_that_is_cut_off_for_long_still_knows_how_that_began(autojump_clock):
    peer = await LoneNode().leading()
    peer.puppets = set()
    await peer.wait(300)
    await peer.hear(1, Heartbeat(9, 0))
    assert NO_MAJORITY_HEARD in peer.journal and peer.journal[-1] == "follow" and len(peer.journal) < 300


async def test_of_many_compactions_in_a_row_the_first_and_the_last_keep_a_line(autojump_clock):
    peer, seen = LoneNode(log_bytes=1000, keep_bytes=0), {}
    for command in commands(20, 160):
        await peer.append(command)
        seen[peer.state.log.base.index] = peer.journal[peer.journal.index("follow") + 1 :]
    first = f"{COMPACTED}5"
    assert seen == {
        0: [],
        5: [first],
        10: [first, f"{COMPACTED}10"],
        15: [first, f"{COMPACTED_OFTEN}15"],
        20: [first, f"{COMPACTED_OFTEN}20"],
    }
    assert set(peer.log.steps) == {"save", "compact"} and peer.log.steps.count("compact") == 4


async def test_a_compaction_writes_no_line_about_a_vote_that_is_not_durable(autojump_clock):
    peer, waiting = LoneNode(log_bytes=1000, keep_bytes=0), []
    peer.node.maintenance.before_compaction = lambda index, go: waiting.append(go)
    await peer.append(*commands(5, 160))
    peer.log.held = "save"
    await peer.append(b"last")
    await peer.hear(2, RequestVote(2, LogId(1, 7), transfer=True))
    waiting[0]()
    await peer.log.go_on(until="compact")
    await peer.log.go_on(until="save")
    assert peer.stored[0] == 2 and "vote" not in peer.journal
    await peer.log.go_on()
    assert peer.journal[-2:] == ["vote", f"{COMPACTED}1"]
