"""What a peer tells its journal about the causes of elections, about the end of its lead, and about compactions."""

import pytest

from shardkv.raftlog.journal_lines import (
    COMPACTED_LINE_PREFIX,
    LEADERLESS_LINE,
    NO_MAJORITY_HEARD_LINE,
    PAUSED_LINE_PREFIX,
    PEER_UNREACHABLE_LINE,
    REPEATED_COMPACTION_PREFIX,
    ElectionCause,
)
from shardkv.raftlog.machine import Alarm, encode_operations
from shardkv.raftlog.messages import AppendEntries, Heartbeat, RequestVote, TransferNow, VoteReply
from shardkv.raftlog.node import SAVE_STEP
from shardkv.raftlog.node_journal import MAX_DISCONNECT_LINES_PER_TERM
from shardkv.raftlog.types import LogId
from tests.raftlog.lone_core import LoneCore, entry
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
    lone = LoneCore()
    lone.hear(1, Heartbeat(1, 0, no_lease=True))
    return lone


def test_a_peer_that_has_known_no_leader_campaigns_because_of_its_start_also_the_second_time():
    lone = LoneCore()
    assert [cause_of_next_election(lone) for _ in range(2)] == [(ElectionCause.START, None)] * 2


def test_a_timeout_names_the_silent_leader_and_a_second_one_names_nobody():
    lone = following()
    assert [cause_of_next_election(lone) for _ in range(2)] == [
        (ElectionCause.TIMEOUT, 1),
        (ElectionCause.TIMEOUT, None),
    ]


@pytest.mark.parametrize(
    ("gone", "heard_again", "cause"),
    [(1, False, ElectionCause.DEAD_LEADER), (1, True, ElectionCause.TIMEOUT), (2, False, ElectionCause.TIMEOUT)],
)
def test_a_leader_is_dead_if_it_could_not_be_dialled_and_was_not_heard_since(gone, heard_again, cause):
    lone = following()
    lone.call("unreachable", gone)
    if heard_again:
        lone.hear(1, Heartbeat(1, 0, no_lease=True))
    assert cause_of_next_election(lone) == (cause, 1)


def test_a_hand_over_names_its_sender_even_if_this_peer_has_not_heard_it_before():
    lone = LoneCore()
    lone.hear(1, TransferNow(1))
    assert recorded_cause(lone) == (ElectionCause.HAND_OVER, 1)


def test_a_leader_without_answers_says_so_and_its_next_election_is_not_due_to_its_start():
    lone, notes = LoneCore().leading(), []
    for _ in range(20):
        if lone.leads:
            lone.beats(1)
            notes += lone.notes
    assert notes == [NO_MAJORITY_HEARD_LINE, "follow"]
    assert cause_of_next_election(lone) == (ElectionCause.TIMEOUT, 0)


@pytest.mark.parametrize(("silent_s", "notes"), [(0.5, []), (0.625, [f"{PAUSED_LINE_PREFIX}500"])])
def test_a_leader_notes_a_pause_in_which_a_follower_may_time_out(silent_s, notes):
    lone = LoneCore().leading()
    lone.beats(1, 1, 2)
    lone.pause(silent_s)
    lone.call("on_time")
    assert lone.notes == notes


def test_the_silence_of_an_idle_leader_is_no_pause():
    lone, longest = LoneCore().leading(), 0
    for _ in range(100):
        longest = max(longest, wait_s := lone.state.role.next_heartbeat - lone.now)
        lone.wait(wait_s)
        assert not lone.notes
        lone.answer(1, 2)
    assert longest > lone.state.config.election_min_s


@pytest.mark.medium
async def test_a_peer_that_is_cut_off_for_long_still_knows_how_that_began(autojump_clock):
    peer = await LoneNode().leading()
    peer.puppets = set()
    await peer.wait(300)
    await peer.hear(1, Heartbeat(9, 0))
    assert NO_MAJORITY_HEARD_LINE in peer.journal and peer.journal[-1] == "follow" and len(peer.journal) < 300


async def deserted_leader():
    """Return a peer that has just stepped down, because nobody answers it."""
    peer = await LoneNode().leading()
    peer.puppets = set()
    await peer.node.role_change()
    peer.log.steps.clear()
    return peer


async def test_a_peer_without_a_leader_writes_its_journal_once_and_again_when_it_has_one(autojump_clock):
    peer = LoneNode()
    await peer.append(b"a")
    for _ in range(2):
        peer.log.steps.clear()
        await peer.wait(2)  # it gives its leader up after half a second or more
        assert not peer.log.steps
        await peer.wait(10)
        assert len(peer.log.steps) == 1 and peer.journal[-2:] == ["pre-candidate", LEADERLESS_LINE]
        for _ in range(3):
            await peer.hear(1, Heartbeat(1, 0))
        assert len(peer.log.steps) == 2 and peer.journal[-1] == "follow"


async def test_an_ordinary_election_and_an_idle_leader_write_no_journal_of_their_own(autojump_clock):
    peer = await deserted_leader()
    await peer.leading()
    await peer.wait(10)
    assert set(peer.log.steps) == {"save"} and LEADERLESS_LINE not in peer.journal


async def test_a_save_that_names_the_new_leader_spares_the_second_write(autojump_clock):
    peer = await deserted_leader()
    await peer.wait(3)
    assert NO_MAJORITY_HEARD_LINE in peer.journal
    await peer.leading()
    assert peer.log.steps == ["job", "save", "save"]


@pytest.mark.parametrize("trouble", ["no space", "no reserve", "busy", "stopping"])
async def test_the_journal_of_a_peer_without_a_leader_waits_for_a_disk_in_trouble(autojump_clock, trouble):
    peer = await deserted_leader()
    if trouble == "busy":
        peer.log.held = "save"
        peer.node.log.submit(lambda txn: None, lambda _: None, SAVE_STEP)
    elif trouble == "stopping":
        await peer.node.stop()
    peer.node.no_space = trouble == "no space"
    peer.log.missing = int(trouble == "no reserve")
    await peer.wait(4)
    await peer.log.go_on()
    assert LEADERLESS_LINE not in peer.journal
    peer.node.no_space = False
    peer.log.missing = 0
    await peer.wait(1)
    assert (LEADERLESS_LINE in peer.journal) == (trouble != "stopping")


async def test_a_hanging_write_of_the_journal_does_not_hide_that_the_time_must_be_stored(autojump_clock):
    peer = await deserted_leader()
    peer.log.held = "job"
    await peer.wait(20)
    assert peer.log.unfinished == 1 and not peer.node.waits_for_log()
    peer.node.rsm.machine.awaited = Alarm(peer.node.time_ms() + 3_600_000, b"ring")
    await peer.wait(5)
    assert peer.node.waits_for_log()


async def test_a_peer_whose_last_save_was_slow_does_not_write_its_journal_alone(autojump_clock):
    peer = LoneNode()
    await peer.wait(0.1)
    peer.log.held = "save"
    await peer.append(b"a")
    await peer.wait(2)
    await peer.log.go_on()
    await peer.wait(10)
    assert peer.state.leader is None and peer.log.steps == ["save"]


async def restarted():
    """Return a peer whose log ends at entry 3, which is not committed."""
    before = LoneNode()
    await before.append(b"a", b"b", commit=False)
    return LoneNode(disks=tuple(disk.copy() for disk in before.disks))


async def test_dropping_entries_and_catching_up_are_recorded_in_the_save_that_does_both(autojump_clock):
    peer = await restarted()
    await peer.hear(1, AppendEntries(2, LogId(1, 1), (entry(2, 2, encode_operations([])),), 2))
    assert peer.journal[-3:] == ["follow", "dropped entries 2 to 3", "caught up at entry 2"]
    assert peer.log.steps == ["save"]


@pytest.mark.parametrize("commit", [3, 5])
async def test_a_peer_has_caught_up_only_with_what_its_leader_has_committed(autojump_clock, commit):
    peer = await restarted()
    await peer.hear(1, Heartbeat(1, 3))
    await peer.hear(1, AppendEntries(1, LogId(1, 3), (), 0))
    assert not peer.log.steps
    for index in (4, 5, 6):
        await peer.hear(1, AppendEntries(1, LogId(1, index - 1), (entry(1, index, encode_operations([])),), commit))
    assert [name for name in peer.journal if name.startswith("caught")] == [f"caught up at entry {commit}"]


async def test_a_snapshot_names_its_index_and_the_entries_that_it_replaces(autojump_clock):
    peer = await restarted()
    await peer.chunk(0, [b"k"], [b"k"])
    assert peer.journal[-3:] == ["snapshot reaches entry 9", "snapshot replaces entries 2 to 3", "snapshot installed"]


async def test_a_peer_in_a_crash_loop_causes_no_write_and_few_lines(autojump_clock):
    peer = await LoneNode().leading()
    steps = len(peer.log.steps)
    for _ in range(2 * MAX_DISCONNECT_LINES_PER_TERM):
        await peer.wait(2)
        peer.on_unreachable(2)
    assert len(peer.log.steps) == steps
    await peer.write(b"a")
    assert peer.journal.count(PEER_UNREACHABLE_LINE) == MAX_DISCONNECT_LINES_PER_TERM


async def test_of_many_compactions_in_a_row_the_first_and_the_last_keep_a_line(autojump_clock):
    peer, seen = LoneNode(log_bytes=1000, keep_bytes=0), {}
    for command in commands(20, 160):
        await peer.append(command)
        seen[peer.state.log.base.index] = peer.journal[peer.journal.index("follow") + 1 :]
    first = f"{COMPACTED_LINE_PREFIX}5"
    assert seen == {
        0: [],
        5: [first],
        10: [first, f"{COMPACTED_LINE_PREFIX}10"],
        15: [first, f"{REPEATED_COMPACTION_PREFIX}15"],
        20: [first, f"{REPEATED_COMPACTION_PREFIX}20"],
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
    assert peer.journal[-2:] == ["vote", f"{COMPACTED_LINE_PREFIX}1"]
