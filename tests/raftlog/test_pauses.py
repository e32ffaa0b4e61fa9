"""What a core does after a pause or another absence, and how it probes a peer that takes no entries."""

from dataclasses import replace

import pytest

from shardkv.raftlog.group_clock import TIME_FRESH_FOR_S
from shardkv.raftlog.leadership import PROBE_BYTES_MAX
from shardkv.raftlog.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
    SnapshotChunk,
    VoteReply,
)
from shardkv.raftlog.state import EntriesWanted
from shardkv.raftlog.types import Entry, EntryKind, LogId
from tests.raftlog.lone_core import LoneCore, entry

APPEND = AppendEntries(1, LogId(1, 2), (entry(1, 3),), 1, 0)


def run_for(lone, seconds):
    """Let time pass without a pause: the core is called at each of its deadlines."""
    end = lone.now + seconds
    while lone.now < end:
        lone.wait(min(lone.core.deadline(), end) - lone.now)


def follower(**options):
    """A follower of peer 1, and the times that it has believed."""
    lone, believed = LoneCore(terms=[1], **options), []
    lone.state.hear_time, lone.state.time_ms = believed.append, lambda: 7
    lone.hear(1, Heartbeat(1, 0, time_ms=1000))
    return lone, believed


@pytest.mark.parametrize("first", ["nothing", "a timer", "a part of a message"])
def test_a_woken_follower_answers_the_heartbeats_that_have_waited_but_does_not_believe_their_time(first):
    lone, believed = follower()
    lone.pause(30)
    if first == "a timer":
        lone.call("on_time")
    elif first == "a part of a message":
        lone.call("on_partial_message", 1)
    lone.hear(1, Heartbeat(1, 0, 5, time_ms=1100))
    assert [reply.context for reply in lone.sent(HeartbeatReply)] == [5]
    run_for(lone, lone.state.config.heartbeat_s)
    lone.hear(1, Heartbeat(1, 0, time_ms=31_125))
    assert believed == [1000, 31_125]


def test_a_woken_follower_stays_behind_until_it_has_heard_the_time():
    lone, _ = follower()
    lone.pause(30)
    for _ in range(20):
        assert lone.hear(1, APPEND) == [] and lone.last == 2
        assert lone.wait(0.125) == [], "dropped entries still show that the leader is alive"
    lone.hear(1, Heartbeat(1, 0, time_ms=32_500))
    lone.hear(1, APPEND)
    assert lone.last == 3


def test_a_peer_without_an_election_timer_notices_its_pause_too():
    lone, believed = follower()
    lone.state.slow = True
    lone.pause(30)
    lone.hear(1, Heartbeat(2, 0, time_ms=1100))
    assert (lone.state.term, believed) == (2, [1000])


def test_a_peer_without_an_election_timer_does_not_take_silence_for_a_pause():
    lone, _ = follower()
    lone.state.slow = True
    run_for(lone, 30)
    lone.hear(1, APPEND)
    assert lone.last == 3


def test_a_peer_that_stalls_again_and_again_believes_a_heartbeat_only_after_some_turns():
    lone, believed = follower()
    lone.pause(30)
    for turn in range(5):
        lone.hear(1, Heartbeat(1, 0, time_ms=1100 + turn))
        lone.pause(0.25)
    assert believed == [1000, 1104]


def count_time(lone):
    """The peer's own count of the group's time is 1000 at the time 0."""
    lone.state.guess_ms = lambda: 1000 + round(1000 * lone.now)


@pytest.mark.parametrize(
    ("paused_s", "lag_ms", "is_believed"), [(5, 200, True), (5, -400, True), (5, 201, False), (5.125, 0, False)]
)
def test_a_woken_follower_believes_a_time_that_has_kept_up_with_its_own_count(paused_s, lag_ms, is_believed):
    lone, believed = follower()
    count_time(lone)
    lone.pause(paused_s)
    time_ms = lone.state.guess_ms() - lag_ms
    lone.hear(1, Heartbeat(1, 0, time_ms=time_ms))
    lone.hear(1, APPEND)
    assert (believed, lone.last) == (([1000, time_ms], 3) if is_believed else ([1000], 2))
    assert ("entries dropped after a pause" in lone.state.marks) != is_believed


def test_short_runs_add_up_until_what_has_waited_through_a_long_pause_is_read():
    lone, believed = follower()
    count_time(lone)
    lone.pause(30)
    for _ in range(5):
        assert believed == [1000]
        lone.hear(1, Heartbeat(1, 0, time_ms=lone.state.guess_ms()))
        lone.pause(2)
    assert believed == [1000, 39_000]


@pytest.mark.parametrize(("lag_ms", "leads"), [(200, True), (201, False)])
def test_a_woken_candidate_counts_a_vote_whose_time_has_kept_up(lag_ms, leads):
    lone = LoneCore()
    count_time(lone)
    lone.time_out()
    lone.hear(1, VoteReply(2, True, pre=True))
    lone.pause(2)
    lone.hear(1, VoteReply(2, True, False, 0, lone.state.guess_ms() - lag_ms))
    assert lone.leads == leads and ("vote dropped after a pause" in lone.state.marks) != leads


@pytest.mark.parametrize("next_term", [1, 2])
def test_a_woken_follower_holds_back_the_last_chunk_of_a_snapshot_until_it_has_heard_the_time(next_term):
    lone, _ = follower()
    first, last = (SnapshotChunk(1, (1, LogId(1, 9)), lone.state.membership, n, n == 1, b"", 0) for n in range(2))

    def passed_on(sender, message):
        lone.hear(sender, message)
        return [envelope.message for envelope in lone.got("snapshots")]

    lone.pause(30)
    assert [passed_on(1, one) for one in (first, last, Heartbeat(1, 0, time_ms=1100))] == [[first], [], []]
    assert lone.state.marks["last chunk held after a pause"] == 1
    lone.pass_time(0.125)
    heartbeat = Heartbeat(next_term, 0, time_ms=31_125)
    assert passed_on(next_term, heartbeat) == ([last] if next_term == 1 else []), "only for the leader that has sent it"
    assert passed_on(next_term, heartbeat) == []


def test_a_candidate_notices_a_pause_within_a_long_election_timeout():
    lone = LoneCore()
    lone.time_out()
    lone.hear(1, VoteReply(2, True, pre=True))
    lone.state.election_deadline = lone.now + 5  # as after several elections that have failed
    lone.pause(4)
    lone.hear(1, VoteReply(2, True, False, 1000, 1000))
    assert not lone.leads


def test_a_stall_within_the_election_timeout_loses_nothing():
    lone, believed = follower()
    lone.pause(lone.state.election_deadline + 0.3 - lone.now)
    lone.hear(1, APPEND)
    lone.hear(1, Heartbeat(1, 0, time_ms=1100))
    assert (lone.last, believed) == (3, [1000, 1100])


def test_a_woken_peer_votes_at_once_but_only_with_a_guess_of_the_time():
    lone, _ = follower()
    lone.pause(30)
    (reply,) = lone.hear(2, RequestVote(2, LogId(1, 2)))
    assert (reply.granted, reply.time_ms) == (True, 0)
    run_for(lone, 0.125)
    lone.hear(2, Heartbeat(2, 0, time_ms=31_125))
    (reply,) = lone.hear(1, RequestVote(3, LogId(2, 3), transfer=True))
    assert (reply.granted, reply.time_ms) == (True, 7)


def test_a_woken_candidate_asks_again_for_the_votes_that_have_waited():
    lone = LoneCore()
    lone.time_out()
    lone.hear(1, VoteReply(2, True, pre=True))
    lone.pause(30)
    lone.hear(1, VoteReply(2, True, False, 1000, 1000))
    assert not lone.leads and not lone.state.voters
    lone.call("on_time")
    lone.hear(1, VoteReply(3, True, pre=True))
    run_for(lone, 0.125)
    assert lone.told(RequestVote) == [1, 2]
    lone.hear(1, VoteReply(3, True, False, 31_125, 31_125))
    assert lone.leads


def test_only_answers_to_a_new_heartbeat_end_the_doubt_of_a_woken_leader():
    lone = LoneCore().leading()
    lone.wait(0.125)
    lone.pause(0.625)
    lone.answer(1, 2)
    assert lone.leads and lone.state.doubt.time_is_guess
    lone.beats(1, 1)
    assert not lone.state.doubt.time_is_guess


def bytes_sent(lone, to):
    return sum(one.size_bytes for append in lone.sent(AppendEntries, to) for one in append.entries)


def test_a_peer_that_drops_its_appends_is_probed_with_little_data_and_then_gets_the_rest_at_once():
    lone = LoneCore().leading()
    match = lone.last
    for _ in range(200):
        lone.propose(bytes(1000))
    lone.ack(1)
    for _ in range(5):
        lone.beats(1, 1, 2)
        assert 0 < bytes_sent(lone, 2) <= PROBE_BYTES_MAX
    (probe,) = lone.sent(AppendEntries, 2)
    lone.ack(2, match=match + len(probe.entries))
    assert lone.sent(AppendEntries, 2)[-1].entries[-1].index == lone.last


def test_a_peer_that_refuses_is_probed_with_little_data():
    lone = LoneCore(terms=[1] * 2000).elected()
    lone.hear(2, AppendReply(lone.state.term, None, 2001, 2))
    assert lone.state.log.bytes > 3 * PROBE_BYTES_MAX and 0 < bytes_sent(lone, 2) <= PROBE_BYTES_MAX


@pytest.mark.parametrize(("size", "count"), [(5000, 3), (100_000, 1)])
def test_a_probe_with_entries_from_the_disk_is_small_too(size, count):
    lone = LoneCore(terms=[1] * 10, base=11)
    lone.state.first_stored = 2
    lone.elected().hear(2, AppendReply(2, None, 11, 3))
    assert lone.got("entries_wanted") == [EntriesWanted(2, 3)]
    entries = tuple(entry(1, index, bytes(size)) for index in range(3, 12))
    lone.call("entries_read", EntriesWanted(2, 3), LogId(1, 2), entries)
    assert [append.entries for append in lone.sent(AppendEntries, 2)] == [entries[:count]]


OWN_COUNT_MS = 50_000


def returned_follower(absence):
    """A follower that was down or cut off, and has counted the time by itself."""
    lone = LoneCore(terms=[1]) if absence == "down" else follower()[0]
    lone.state.guess_ms = lambda: OWN_COUNT_MS
    if absence == "cut off":
        run_for(lone, TIME_FRESH_FOR_S + 1)
    assert not lone.state.doubt.time_is_guess
    return lone


def append_at(time_ms):
    return replace(APPEND, entries=(Entry(LogId(1, 3), EntryKind.COMMAND, b"", time_ms),))


@pytest.mark.parametrize("absence", ["down", "cut off"])
@pytest.mark.parametrize("miscounted_ms", [-4000, 4000])
def test_a_peer_that_was_away_stays_behind_until_it_has_heard_the_time(absence, miscounted_ms):
    lone, append = returned_follower(absence), append_at(OWN_COUNT_MS - miscounted_ms)
    for _ in range(2):
        lone.hear(1, append)
        assert lone.last == 2
    lone.hear(1, Heartbeat(1, 0, time_ms=OWN_COUNT_MS - miscounted_ms))
    lone.hear(1, append)
    assert lone.last == 3


@pytest.mark.parametrize("time_ms", [0, OWN_COUNT_MS - 50])
def test_a_restarted_peer_needs_no_heartbeat_for_entries_that_do_not_contradict_its_count(time_ms):
    lone = returned_follower("down")
    lone.hear(1, append_at(time_ms))
    assert lone.last == 3


def test_an_append_that_keeps_heartbeats_waiting_on_a_slow_link_is_taken():
    lone, _ = follower()
    lone.state.guess_ms = lambda: OWN_COUNT_MS
    for _ in range(80):
        lone.wait(0.125)
        lone.call("on_partial_message", 1)
    lone.hear(1, append_at(OWN_COUNT_MS - 10_000))
    assert lone.last == 3


def test_a_long_append_is_taken_although_a_gap_in_it_has_started_a_pre_vote():
    lone, _ = follower()
    lone.state.guess_ms = lambda: OWN_COUNT_MS
    lone.time_out()
    assert lone.state.leader is None
    for _ in range(80):
        lone.wait(0.125)
        lone.call("on_partial_message", 1)
    lone.hear(1, append_at(OWN_COUNT_MS - 10_000))
    assert lone.last == 3


def test_a_restarted_peer_holds_back_the_last_chunk_of_a_snapshot_until_it_has_heard_the_time():
    lone = returned_follower("down")
    last = SnapshotChunk(1, (1, LogId(1, 9)), lone.state.membership, 0, True, b"", 0)
    lone.hear(1, last)
    assert not lone.got("snapshots")
    lone.hear(1, Heartbeat(1, 0, time_ms=OWN_COUNT_MS))
    assert [envelope.message for envelope in lone.got("snapshots")] == [last]
