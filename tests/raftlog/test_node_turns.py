"""One node with puppets as peers: what its clients are told, when it wakes, and what it keeps of its log."""

from functools import partial

import pytest
import trio

from shardkv.raftlog import features, member_rules
from shardkv.raftlog import rsm as rsm_module
from shardkv.raftlog.authors import operation_authored_by_leader
from shardkv.raftlog.backlog import LONG_APPLY_BACKLOG_AGE_S
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import (
    Alarm,
    Applied,
    NotLeader,
    NotTaken,
    Operation,
    Unknown,
    decode_operations,
    encode_operations,
    plain,
)
from shardkv.raftlog.maintenance import BACKGROUND_STEP_INTERVAL_S
from shardkv.raftlog.messages import (
    AppendEntries,
    AppendReply,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    LeaderLost,
    RequestVote,
    SnapshotChunk,
    SnapshotReply,
    StateHash,
    TransferNow,
)
from shardkv.raftlog.node import FOLLOWER_APPLY_DELAY_S, MIN_BACKLOG_TO_DEDUPLICATE_RETRIES, StorageStalled
from shardkv.raftlog.node_time import ALARM_RETRY_MS
from shardkv.raftlog.rsm import MAX_REQUESTS_PER_OPERATION, InFlightOperations
from shardkv.raftlog.storage import index_key, read_group_and_wall_time
from shardkv.raftlog.submissions import split_into_entry_batches
from shardkv.raftlog.types import HIGHEST_LEVEL, LogId, Member, Shortage, VotingMode
from tests.raftlog.lone_core import entry, pass_time_until
from tests.raftlog.lone_node import LoneNode, commands

A, B, C = b"a", b"b", b"c"


def kinds(peer):
    return [type(outcome) for outcome in peer.outcomes]


def submit(peer, *some):
    for command in some:
        peer.node.submit(plain(command), peer.outcomes.append)


# --- what clients are told -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("sizes", "batches"),
    [([1] * 7, [3, 3, 1]), ([26, 26, 1], [2, 1]), ([26, 27], [1, 1]), ([999, 1], [1, 1]), ([2, 1, 1], [2, 1])],
)
def test_an_entry_ends_at_its_weight_or_its_bytes_and_has_at_least_one_operation(sizes, batches):
    submitted = [(plain(bytes(size)), print) for size in sizes]
    found = split_into_entry_batches(
        submitted, NodeLimits(batch_operations=3, batch_bytes=100), lambda one: 1 + (len(one) == 2)
    )
    assert [len(batch) for batch in found] == batches


@pytest.mark.parametrize("limit", [{"queue_operations": 2}, {"queue_bytes": 194}])
async def test_a_full_queue_refuses_and_a_follower_names_its_leader(autojump_clock, limit):
    peer = await LoneNode(**limit).leading()
    submit(peer, A, B, C)
    assert peer.outcomes == [NotTaken(Shortage.BUSY)]
    await peer.hear(1, Heartbeat(3, 0))
    submit(peer, A)
    assert peer.outcomes[1:] == [NotLeader(1)] * 3 and peer.node.start(plain(A)) is None


async def test_operations_wait_for_room_in_the_log_and_are_refused_when_the_lead_is_lost(autojump_clock):
    peer = await LoneNode(config={"uncommitted_bytes_max": 300}).leading()
    peer.puppets.clear()
    await peer.write(A)
    room = peer.node.core.proposal_room_bytes()
    submit(peer, bytes(room - 2 * 96 - 1), B, bytes(99))
    await peer.wait()
    assert (peer.outcomes, [len(waiter.done) for waiter in peer.node.rsm.waiters.values()]) == ([], [1, 2])
    await peer.hear(1, Heartbeat(3, 0))
    assert peer.outcomes == [NotLeader(1)]


async def test_without_space_only_what_needs_none_is_proposed(autojump_clock):
    peer = await LoneNode(1).leading()
    peer.node.no_space = True
    await peer.write(A, b"-")
    assert peer.outcomes[0] == NotTaken(Shortage.NO_SPACE) and peer.rows == [b"-"]


@pytest.mark.parametrize("disk", ["log", "store"])
async def test_nothing_is_proposed_once_the_reserve_of_a_disk_is_used_up(autojump_clock, disk):
    peer = await LoneNode(1).leading()
    getattr(peer, disk).missing = 1
    await peer.write(b"-")
    assert peer.outcomes == [NotTaken(Shortage.NO_SPACE)]


@pytest.mark.parametrize("short", [False, True])
async def test_nothing_is_proposed_once_an_entry_has_long_waited_for_peers_without_space(autojump_clock, short):
    peer = await LoneNode(config={"storage_slow_s": 0.125}).leading()
    peer.puppets.clear()
    await peer.hear(1, HeartbeatReply(2, 2, no_space=short, received=2))
    await peer.hear(2, HeartbeatReply(2, 2, no_space=short, received=2))
    for seconds in (0, 0.2, 0.1):
        assert not peer.outcomes
        await peer.wait(seconds)
        await peer.write(b"-")
    assert peer.outcomes == [NotTaken(Shortage.NO_SPACE)] * short


@pytest.mark.parametrize("by", ["truncation", "snapshot", "stop"])
async def test_a_client_is_told_that_the_outcome_is_unknown_once_its_entry_is_gone(autojump_clock, by):
    peer = await LoneNode().leading()
    peer.puppets.clear()
    await peer.write(A, B)
    await peer.hear(1, Heartbeat(3, 0))
    if by == "truncation":
        await peer.hear(1, AppendEntries(3, LogId(2, 2), (entry(3, 3),), 0))
    elif by == "snapshot":
        await peer.chunk(0, [C], [C], at=LogId(3, 4))
    else:
        await peer.node.stop()
    assert kinds(peer) == [Unknown] * 2


async def test_no_client_gets_the_reply_to_another_entry_at_its_position(autojump_clock):
    peer = LoneNode()
    peer.node.rsm.add_waiter(LogId(2, 2), [plain(A)], [peer.outcomes.append])
    await peer.append(B, term=3)
    assert (kinds(peer), peer.rows) == ([NotTaken], [B])


async def test_an_entry_that_cannot_be_decoded_has_no_effect_and_stops_nothing(autojump_clock):
    peer = LoneNode()
    await peer.hear(1, AppendEntries(1, LogId(1, 1), (entry(1, 2, b"\xff"),), 2))
    await peer.append(A)
    assert (peer.rows, peer.deaths) == ([A], [])


@pytest.mark.parametrize(
    ("waiting", "client", "idempotent", "entries"),
    [
        (MIN_BACKLOG_TO_DEDUPLICATE_RETRIES, 7, False, 1),
        (MIN_BACKLOG_TO_DEDUPLICATE_RETRIES, 0, True, 1),
        (MIN_BACKLOG_TO_DEDUPLICATE_RETRIES, 0, False, 2),
        (1, 7, False, 2),
    ],
)
async def test_a_leader_that_is_behind_lets_a_repeat_share_the_entry(
    autojump_clock, waiting, client, idempotent, entries
):
    peer = await LoneNode().leading()
    peer.puppets.clear()
    await peer.write(*commands(waiting))
    for _ in range(2):
        peer.node.submit(Operation(client, 1, 0, 0, A), peer.outcomes.append, idempotent)
        await peer.wait()
    await peer.hear(1, AppendReply(2, peer.state.log.last.index))
    assert len({outcome.at for outcome in peer.outcomes[waiting:]}) == entries and len(peer.outcomes) == waiting + 2


@pytest.mark.parametrize(("most_bytes", "kept"), [(99, MAX_REQUESTS_PER_OPERATION), (3, 4)])
def test_the_oldest_repeat_gives_way_when_there_are_too_many(monkeypatch, most_bytes, kept):
    monkeypatch.setattr(rsm_module, "MAX_WAITING_RETRY_BYTES", most_bytes)
    repeats, told = InFlightOperations(), []
    tell_all = repeats.expect(plain(A), told.append)
    for _ in range(kept):
        assert not told and repeats.join(plain(A), told.append)
    tell_all("done")
    assert isinstance(told[0], Unknown) and told[1:] == ["done"] * kept


async def test_a_peer_that_stops_hands_over_flushes_answers_everybody_and_takes_no_more(autojump_clock):
    peer = await LoneNode().leading()
    await peer.write(A)
    peer.puppets = {2}
    await peer.write(B)
    await peer.node.stop()
    submit(peer, C)
    await peer.wait()
    assert (
        peer.sent(TransferNow, 2)
        and not peer.sent(TransferNow, 1)
        and peer.outcomes[2:] == [NotTaken("the peer stops")]
    )
    assert (peer.store.keys("rows@0"), peer.journal[-1], peer.ended) == ([A, B], "stop", True)
    assert peer.node.compact_to(2, False) == (False, 4) and not peer.store.disk.readers


async def test_a_peer_that_stops_refuses_what_it_has_not_begun(autojump_clock):
    peer = await LoneNode(1).leading()
    submit(peer, A)
    peer.node.when_readable(lambda view: "value", peer.outcomes.append)
    peer.node.when_readable(lambda view: "value", peer.outcomes.append, anywhere=True)
    for _ in range(2):
        peer.node.close()
    assert peer.outcomes == [NotTaken("the peer stops"), "value", Unknown("the peer stops")]


# --- when it wakes ---------------------------------------------------------------------------------------------------


WAKERS = {
    "start": lambda node: node.start(plain(A)),
    "level": lambda node: node.propose_level(HIGHEST_LEVEL),
    "replacement": lambda node: node.replace_member(2, 200),
    "learner": lambda node: node.change_members(
        partial(member_rules.add_learner, node.core.state, node.core.state.role, Member(3, 103))
    ),
    "compaction": lambda node: node.compact_to(3, True),
    "save": lambda node: node.save_again(),
}


@pytest.mark.parametrize("call", WAKERS)
async def test_a_call_from_outside_is_saved_before_any_time_passes(autojump_clock, call):
    peer = await LoneNode(level=HIGHEST_LEVEL - 1).leading()
    peer.puppets = {1}
    await peer.wait(1.05)
    peer.log.steps.clear()
    WAKERS[call](peer.node)
    await peer.wait()
    assert peer.log.steps == ["save"]


async def test_a_follower_tells_of_a_lost_leader_and_asks_a_silent_one_at_once(autojump_clock):
    peer = LoneNode()
    await peer.hear(1, Heartbeat(1, 0, 1, idle=True, no_lease=True))
    assert peer.node.leader() == 1
    await peer.wait()
    assert [reply.context for reply in peer.sent(HeartbeatReply)] == [1, 0]
    peer.on_unreachable(1)
    await peer.wait()
    assert peer.sent(LeaderLost, 2)


async def test_a_leader_without_space_hands_over_at_once_also_from_an_idle_group(autojump_clock):
    peer = await LoneNode().leading()
    await peer.wait(1.6)
    peer.node.no_space = True
    await peer.wait()
    assert peer.sent(TransferNow)


async def test_a_new_peer_is_a_voter_on_disk_as_soon_as_it_is_formed(autojump_clock):
    peer = LoneNode()
    peer.state.mode = VotingMode.FORMING
    await peer.wait()
    peer.node.formed()
    await peer.wait()
    assert peer.journal[-1] == "formed"


async def test_no_time_passes_while_messages_of_the_leader_wait(autojump_clock):
    peer = LoneNode(inbox_slice=1)
    await peer.hear(1, Heartbeat(1, 0))
    peer.spent_s = 5
    peer.node.deliver([Envelope(2, 0, AppendReply(1, 0)), Envelope(1, 0, Heartbeat(1, 0))])
    await peer.wait()
    peer.spent_s = 10
    peer.node.at_once(peer.node.deliver)([Envelope(2, 0, AppendReply(1, 0))])
    assert not peer.sent(RequestVote)


async def test_a_batch_gets_its_turn_at_once_unless_others_wait_or_the_node_does_not_run(autojump_clock):
    peer = LoneNode()
    peer.node.at_once(peer.node.deliver)([Envelope(1, 0, Heartbeat(1, 0))])
    assert not peer.outbox
    await peer.leading()
    peer.puppets.clear()
    alone, appends = peer.node.at_once(lambda batch: submit(peer, *batch), alone=True), []
    peer.sent(AppendEntries)
    for command in (A, B):
        alone([command])
        appends.append(len(peer.sent(AppendEntries, 1)))
    await peer.wait()
    assert appends == [1, 0] and len(peer.sent(AppendEntries, 1)) == 1


async def test_a_turn_of_another_task_leaves_the_timer_and_the_rest_to_the_node(autojump_clock):
    peer = await LoneNode(inbox_slice=1).leading()
    peer.puppets.clear()
    peer.node.at_once(lambda batch: submit(peer, *batch))([A])
    peer.log.held = "save"
    await peer.wait(0.04)
    assert len(peer.sent(Heartbeat)) == 2
    peer.node.at_once(peer.node.deliver)([Envelope(sender, 0, AppendReply(2, 3)) for sender in (1, 2)])
    await peer.wait()
    assert peer.state.commit == 3


async def test_after_a_failed_turn_nothing_more_is_done_or_flushed(autojump_clock):
    peer = LoneNode()
    await peer.append(A)
    at_once = peer.node.at_once(peer.node.deliver)
    at_once([Envelope(1, 0, AppendEntries(1, LogId(1, 2), (entry(1, 3)._replace(level=HIGHEST_LEVEL + 1),), 0))])
    at_once([Envelope(1, 0, Heartbeat(1, 0))])
    await peer.wait()
    assert peer.ended and peer.node.compact_to(2, True) == (False, 2)
    with trio.move_on_after(0.05):
        await peer.node.maintenance.wait_until_flushed()
    assert (peer.sent(HeartbeatReply), peer.store.steps, len(peer.deaths)) == ([], [], 1)


async def test_a_follower_gathers_small_entries_for_a_short_time(autojump_clock):
    async def append(command):
        last = peer.state.log.last
        entries = (entry(1, last.index + 1, encode_operations([plain(command)])),)
        peer.node.at_once(peer.node.deliver)([Envelope(1, 0, AppendEntries(1, last, entries, last.index))])
        await peer.wait()

    peer = LoneNode()
    peer.log.inline = True
    await peer.wait()
    await append(A)
    await append(B)
    assert peer.rows == []
    await peer.wait(FOLLOWER_APPLY_DELAY_S)
    assert peer.rows == [A]
    await append(b"c" * 9000)
    await append(A)
    assert len(peer.rows) == 3
    await append(b"d")
    await append(b"e")
    peer.node.at_once(peer.node.deliver)([Envelope(1, 0, Heartbeat(1, 6))])
    assert b"d" in peer.rows
    await append(b"f")
    assert b"e" not in peer.rows
    async with trio.open_nursery() as nursery:
        nursery.start_soon(peer.node.stop)
        await peer.wait()
        assert b"e" in peer.rows, "a stop ends the gathering at once"


@pytest.mark.parametrize("full", [False, True])
async def test_a_disk_that_hangs_ends_the_peer_unless_it_waits_for_space(autojump_clock, full):
    peer = LoneNode()
    peer.log.held, peer.log.waits_for_space = "save", full
    await peer.append(A)
    await peer.wait(5.01)
    assert {type(death) for death in peer.deaths} == (set() if full else {StorageStalled})


@pytest.mark.parametrize("missing", [0, 1])
async def test_a_peer_whose_reserve_is_used_up_does_not_take_the_lead_that_it_is_offered(autojump_clock, missing):
    peer = LoneNode()
    peer.log.missing = missing
    await peer.hear(1, TransferNow(1))
    assert peer.state.term == (1 if missing else 2)


async def test_a_removed_peer_is_not_heard(autojump_clock):
    peer = await LoneNode().leading()
    peer.node.change_members(partial(member_rules.propose_removal, peer.state, peer.state.role, 2))
    await peer.wait()
    await peer.hear(2, Heartbeat(9, 0))
    assert peer.node.is_leader()


async def test_a_fork_is_told_once(autojump_clock):
    peer, told = await LoneNode().leading(), []
    peer.node.on_fork = told.append
    await peer.hear(1, Heartbeat(2, 0))
    await peer.hear(1, Heartbeat(4, 0))
    assert told == ["peers 0 and 1 both led term 2"]


async def test_a_leader_proposes_what_its_machine_waits_for_at_its_time_once_and_again_if_it_is_refused(autojump_clock):
    peer = await LoneNode().leading()
    peer.machine.awaited = Alarm(peer.node.time_ms() + 50, b"ring")
    await peer.write(A)
    await peer.wait(0.045)
    peer.puppets.clear()
    assert peer.state.log.last.index == 3
    await peer.wait(0.01)
    assert peer.state.log.last.index == 4
    await peer.wait(0.05)
    assert peer.state.log.last.index == 4
    peer.puppets = {1, 2}
    await peer.wait(0.125)
    assert peer.rows == [A, b"ring"] and peer.state.log.last.index == 4

    peer.machine.awaited = Alarm(peer.node.time_ms() + 10, b"more")
    await peer.write(B)
    peer.node.core.transfer(1, peer.node.clock())
    await peer.wait(0.02)
    peer.state.role.transfer_to = None
    await peer.write(b"-")  # this asks the machine again
    await peer.wait(ALARM_RETRY_MS / 1000)
    assert b"more" in peer.rows


async def test_the_time_of_the_group_is_stored_with_saves_and_at_a_stop(autojump_clock):
    def stored():
        with peer.log.engine.read() as txn:
            return read_group_and_wall_time(txn, 1)

    peer = LoneNode()
    await peer.hear(1, Heartbeat(1, 0, time_ms=5000))
    assert stored() is None
    await peer.append(A)
    assert stored().time_ms == 5000
    await peer.wait(0.25)
    await peer.node.stop()
    await peer.wait()
    assert stored().time_ms == 5250


# --- applying and flushing -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("long", ["time", "bytes"])
async def test_a_follower_with_a_long_backlog_takes_no_entries_but_answers_heartbeats(
    autojump_clock, monkeypatch, long
):
    peer = LoneNode(pending_bytes=0, flush_bytes=0)
    peer.store.held = "flush"
    for command in (A, B, C):
        await peer.append(command)
    assert (peer.rows, peer.state.log.last.index) == ([A], 4)
    if long == "time":
        peer.spent_s = LONG_APPLY_BACKLOG_AGE_S + 0.01
        pass_time_until(peer.node.core, peer.node.clock())
    else:
        monkeypatch.setattr("shardkv.raftlog.backlog.LONG_APPLY_BACKLOG_BYTES", 64)
    await peer.hear(1, Heartbeat(1, 0))
    await peer.append(b"d")
    assert peer.state.log.last.index == 4 and peer.sent(HeartbeatReply)
    await peer.store.go_on()
    await peer.append(b"d")
    assert len(peer.rows) == 4


async def test_a_leader_proposes_nothing_while_too_much_waits_for_a_flush(autojump_clock):
    peer = await LoneNode(pending_bytes=0, flush_bytes=0).leading()
    peer.store.held = "flush"
    await peer.write(A, B)
    assert (kinds(peer), peer.state.log.last.index, peer.node.is_blocked()) == ([Applied], 3, False)
    await peer.store.go_on()
    assert kinds(peer) == [Applied] * 2


async def test_a_turn_applies_only_for_a_short_time(autojump_clock):
    def slowly(*arguments):
        peer.spent_s += 0.015
        peer.node.deliver([Envelope(1, 0, Heartbeat(1, 0))])
        answered.append(len(peer.sent(HeartbeatReply)))
        return apply(*arguments)

    peer, answered = LoneNode(), []
    apply, peer.machine.apply = peer.machine.apply, slowly
    await peer.append(*commands(5))
    assert answered == [0, 0, 2, 0, 2]


async def test_effects_are_flushed_after_a_while_or_when_they_are_large_and_peers_get_the_hash(autojump_clock):
    peer = LoneNode(flush_idle_s=0.25, flush_bytes=1000)
    await peer.append(A)
    await peer.wait(0.2)
    await peer.append(B)
    assert not peer.store.steps
    await peer.wait(0.06)
    assert peer.store.keys("rows@0") == [A, B]
    assert peer.sent(StateHash, 2) == [StateHash(1, LogId(1, 3), peer.node.rsm.state_hash())]
    await peer.append(bytes(1000))
    assert peer.store.steps == ["flush"] * 2 and peer.node.maintenance.flushing_s() == 0


async def test_the_work_of_a_machine_in_the_background_goes_on_in_steps_until_it_is_done(autojump_clock):
    peer = LoneNode(flush_idle_s=0.125)
    peer.machine.chores = 3
    await peer.wait(0.13 + 2 * BACKGROUND_STEP_INTERVAL_S)
    assert peer.store.steps == ["flush"] * 3
    await peer.wait(0.5)
    assert peer.store.steps == ["flush"] * 3 and peer.node.maintenance.due is None


async def test_a_flush_that_ends_after_the_state_was_replaced_counts_for_nothing(autojump_clock):
    peer, ended = LoneNode(), []
    await peer.append(A)
    peer.store.held = "flush"
    peer.node.rsm.flush(lambda: ended.append(True))
    assert not peer.node.rsm.flush(print)
    peer.node.rsm.reopen()
    await peer.store.go_on()
    assert (ended, peer.node.rsm.flushed.index) == ([], 0)


# --- compaction ------------------------------------------------------------------------------------------------------

SHORT = {"log_bytes": 1000, "keep_bytes": 0}
"""Five of the entries below are too many."""


def long_ones(count, first=0):
    return commands(count, 160, first)


async def test_a_long_log_is_compacted_up_to_the_flushed_state_and_keeps_a_tail(autojump_clock):
    peer = LoneNode(log_bytes=1000, keep_bytes=400)
    await peer.append(*long_ones(4))
    assert peer.stored == [1, 2, 3, 4, 5] and not peer.store.steps
    await peer.append(*long_ones(4))
    assert peer.stored == [6, 7, 8, 9] and peer.state.log.base.index == 5


async def test_nothing_is_compacted_that_is_not_applied(autojump_clock):
    peer = LoneNode(**SHORT)
    await peer.append(*long_ones(8), commit=False)
    assert peer.stored[0] == 2 and peer.log.steps.count("compact") == 1


async def with_peer_2_behind(**limits):
    """It has the log up to 2. The log in memory begins after 11, and has been compacted twice."""
    peer = await LoneNode(**SHORT | limits).leading()
    peer.puppets = {1}
    await peer.write(*long_ones(11))
    assert peer.state.log.base.index == 11
    return peer


async def test_old_entries_stay_on_the_disk_until_the_peer_that_needs_them_has_them(autojump_clock):
    peer = await with_peer_2_behind(behind_entries=2)
    assert peer.stored[0] == 1
    peer.puppets = {1, 2}
    await peer.wait(0.25)
    assert (peer.has[2], peer.stored, peer.sent(SnapshotChunk)) == (13, [12, 13], [])


@pytest.mark.parametrize("reason", ["none allowed", "too many", "no space", "gone for long"])
async def test_old_entries_do_not_stay_at_any_price(autojump_clock, reason):
    limits = {"none allowed": {"behind_bytes": 0}, "too many": {"behind_bytes": 1500}}.get(reason, {})
    peer = await with_peer_2_behind(config={"lag_s": 0.5}, **limits)
    if reason == "no space":
        peer.state.no_space = True
        peer.state.role.progress[1].no_space = True
        await peer.write(*[b"-" * 160] * 4)
    elif reason == "gone for long":
        await peer.wait(0.7)
    assert peer.stored[0] > 2


@pytest.mark.parametrize("damage", ["checksum", "place"])
async def test_a_peer_gets_a_snapshot_if_its_old_entries_are_damaged(autojump_clock, damage):
    peer = await with_peer_2_behind()
    if damage == "checksum":
        peer.log.disk.corrupt("entries", index_key(4))
    else:
        with peer.log.engine.write() as txn:
            txn.put("entries", index_key(4), txn.get("entries", index_key(5)))
    peer.puppets = {1, 2}
    await peer.wait(0.25)
    assert "who needs it gets a snapshot" in peer.troubles[0] and peer.stored[0] > 4 and peer.sent(SnapshotChunk, 2)


async def test_the_log_after_a_snapshot_stays_while_it_is_sent(autojump_clock):
    peer = await with_peer_2_behind(behind_bytes=0)
    peer.puppets = {1, 2}
    await peer.wait(0.125)
    (chunk,) = peer.sent(SnapshotChunk)
    peer.puppets = {1}
    await peer.write(*long_ones(11))
    assert peer.state.log.base.index > 14 >= peer.stored[0] and peer.node.compact_to(20, False) == (False, 24)
    await peer.wait()
    assert peer.stored[0] <= 14
    await peer.hear(2, SnapshotReply(2, chunk.snapshot, 1, installed=True))
    assert not peer.sent(SnapshotChunk)


async def test_old_entries_go_at_the_next_start_also_if_the_first_is_damaged(autojump_clock):
    before = await with_peer_2_behind()
    for damaged in (False, True):
        disks = [disk.copy() for disk in before.disks]
        if damaged:
            disks[0].corrupt("entries", index_key(1))
        peer = LoneNode(disks=disks)
        await peer.wait()
        assert peer.stored == [12, 13]


async def test_a_compaction_on_request_flushes_first_and_ignores_limits_and_peers(autojump_clock):
    async def steps(index, prepare=False):
        done = []
        for _ in range(3):
            done.append(peer.node.compact_to(index, prepare)[0])
            await peer.wait()
        return done

    peer = await LoneNode().leading()
    peer.puppets = {1}
    await peer.write(A)
    assert await steps(3, prepare=True) == [True] * 3 and peer.stored == [1, 2, 3]
    assert await steps(3) == [False, False, True] and peer.stored == []
    assert await steps(4, prepare=True) == [False, True, True] and peer.stored == [4]
    await peer.hear(1, Heartbeat(3, 0))
    assert await steps(5) == [False] * 3 and peer.stored == [4]


@pytest.mark.parametrize("step", ["snapshot.flip", "no state"])
async def test_nothing_is_flushed_or_compacted_while_the_state_is_being_replaced(autojump_clock, step):
    peer = LoneNode(flush_idle_s=0.125)
    await peer.append(A)
    if step == "no state":
        assert peer.node.snapshots.drop_state()
    else:
        peer.log.held = "snapshot.intent"
        await peer.chunk(0, [B], [B])
    await peer.wait(0.2)
    peer.node.compact_to(2, False)
    await peer.wait()
    assert "flush" not in peer.store.steps


@pytest.mark.parametrize("busy", ["compact", "snapshot.intent", "no state"])
async def test_a_compaction_waits_for_the_last_one_and_for_a_new_state(autojump_clock, busy):
    peer, begun = LoneNode(), []
    await peer.append(A, B)
    await peer.node.maintenance.wait_until_flushed()
    peer.log.held = busy
    if busy == "compact":
        peer.node.compact_to(2, False)
    elif busy == "no state":
        assert peer.node.snapshots.drop_state()
    else:
        await peer.chunk(0, [C], [C])
    peer.node.maintenance.before_compaction = lambda index, go: begun.append(index)
    peer.node.compact_to(3, False)
    if busy != "no state":
        peer.node.limits = NodeLimits(log_bytes=0, keep_bytes=0)
        peer.node.maintenance.compact()
    assert not begun


async def test_a_follower_keeps_the_part_of_the_log_that_has_the_entry_which_its_leader_names(autojump_clock):
    peer, firsts = LoneNode(**SHORT), []
    await peer.hear(1, Heartbeat(1, 0, keep_from=1))
    for command in long_ones(15):
        await peer.append(command)
    for keep_from in (5, 10, 11, 0):
        await peer.hear(1, Heartbeat(1, 0, keep_from=keep_from))
        firsts.append(peer.stored[0])
    assert firsts == [1, 6, 11, 16]


async def test_a_flush_stores_the_time_and_shows_a_recorder_each_entry_once(autojump_clock):
    def record(txn, entries, changes, store):
        recorded.append([one.index for one in entries])
        store()

    peer, recorded = LoneNode(1), []
    peer.node.rsm.record_flush = record
    await peer.leading()
    for command in (A, B):
        await peer.write(command)
        await peer.node.maintenance.wait_until_flushed()
    restarted = LoneNode(1, disks=[disk.copy() for disk in peer.disks])
    assert recorded == [[1, 2, 3], [4]] and restarted.node.rsm.time_ms == peer.state.log.last_time_ms > 0


async def test_a_follower_proposes_nothing_for_its_machine_and_a_leader_not_too_early(autojump_clock):
    peer = await LoneNode().leading()
    peer.machine.awaited = Alarm(peer.node.time_ms() + 200, b"ring")
    await peer.write(A)
    await peer.wait(0.19)
    await peer.hear(1, Heartbeat(3, 0))
    await peer.wait(0.3)
    assert peer.state.log.last.index == 3 and peer.node.due() > peer.node.clock()


async def test_a_wall_clock_that_is_set_is_stored_without_a_save_and_makes_an_entry_if_a_machine_waits(autojump_clock):
    peer = await LoneNode(1).leading()
    await peer.write(A)
    peer.machine._alarm_checks_time, peer.machine._knows, peer.machine._state_replaced = True, None, None
    peer.machine.awaited = Alarm(peer.node.time_ms() + 99_000, b"ring")
    await peer.wait(0.5)
    assert peer.rows == [A]
    peer.wall_ahead_ms = 5000
    await peer.wait(0.5)
    with peer.log.engine.read() as txn:
        stored = read_group_and_wall_time(txn, 1)
    assert peer.rows == [A, b"ring"] and stored.wall_ms - stored.time_ms > 4000


@pytest.mark.parametrize(
    ("level", "token"), [(features.OPERATION_AUTHORS - 1, None), (features.OPERATION_AUTHORS, b"self")]
)
async def test_an_entry_names_its_sender_from_the_level_on(autojump_clock, level, token):
    peer = await LoneNode(1, level=level).leading()
    at = peer.node.start(operation_authored_by_leader(A))
    assert decode_operations(peer.state.log.slice(at.index, at.index, 0)[0].data)[0].token == token


async def test_a_new_leader_without_a_first_commit_waits_a_while_for_peers_without_space(autojump_clock):
    peer = LoneNode(config={"storage_slow_s": 0.125})
    peer.ignored = AppendEntries
    await peer.leading()
    peer.puppets.clear()
    for sender in (1, 2):
        await peer.hear(sender, HeartbeatReply(2, 0, no_space=True))
    await peer.wait(0.2)
    assert not peer.node.is_out_of_space()
    await peer.wait(0.1)
    assert peer.node.is_out_of_space()
    await peer.hear(1, Heartbeat(3, 0))
    peer.node.no_space = True
    assert not peer.node.is_out_of_space()


async def test_a_leader_that_hands_over_waits_until_another_peer_leads(autojump_clock):
    async def take_over():
        await peer.wait(0.1)
        await peer.hear(1, Heartbeat(3, 0))

    peer = await LoneNode().leading()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_over)
        assert await peer.node.hand_over()


async def test_a_peer_that_stops_applies_what_is_committed_first(autojump_clock):
    peer = LoneNode(pending_bytes=0, flush_bytes=0)
    peer.store.held = "flush"
    await peer.append(A, B)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(peer.node.stop)
        await peer.wait(0.1)
        await peer.store.go_on()
    assert peer.store.keys("rows@0") == [A, B]
