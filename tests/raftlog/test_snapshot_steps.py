"""Each end of a snapshot's transfer alone, chunk by chunk: damaged and late chunks, full disks, silence and races."""

import pytest
import trio

from shardkv.raftlog import snapshot
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.messages import Envelope, Heartbeat, HeartbeatReply, SnapshotChunk, SnapshotReply, SnapshotSpace
from shardkv.raftlog.snapshot import EXTRA_SPACE_AFTER_DISK_FULL_S, encode_row_cursor, unpack_chunk
from shardkv.raftlog.storage import UnknownLevel
from shardkv.raftlog.types import HIGHEST_LEVEL, LogId, Membership, VotingMode
from shardkv.store import failpoints
from tests.raftlog.lone_core import pass_time_until
from tests.raftlog.lone_node import LoneNode, Rows, commands, hash_of

A, B, C = b"a", b"b", b"c"


def wanted(peer):
    """What the replies since the last look ask for."""
    return ["installed" if reply.installed else reply.wanted for reply in peer.sent(SnapshotReply)]


async def with_state(count=3, size=4, **limits):
    peer = LoneNode(**limits)
    await peer.append(*commands(count, size))
    await peer.node.maintenance.wait_until_flushed()
    await peer.wait()
    return peer


# --- the receiver ----------------------------------------------------------------------------------------------------


async def test_a_snapshot_replaces_the_state_in_its_steps_and_the_old_rows_go_in_several_transactions(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr(snapshot, "MAX_ROWS_CLEARED_PER_COMMIT", 2)
    peer = await with_state(5)
    peer.store.steps.clear()
    await peer.chunk(0, [A])
    await peer.chunk(1, [])
    assert {reply.after for reply in peer.sent(SnapshotReply)} == {encode_row_cursor(Rows.tables, "rows", A)}
    await peer.chunk(2, [B], [A, B])
    assert (wanted(peer), peer.rows, peer.spare_rows, peer.stored) == (["installed"], [A, B], [], [])
    assert len(peer.store.disk.readers) == 1 and peer.node.compact_to(9, False)[0]
    assert peer.store.steps[-4:] == ["snapshot.flip", *["snapshot.clear"] * 3]
    assert peer.journal[-1] == "snapshot installed", "a kill may come before the next save"
    await peer.append(C, term=2)
    assert peer.rows == [A, B, C] and peer.journal.count("snapshot installed") == 1


async def test_an_installation_that_ends_after_a_stop_leaves_the_stop_as_the_last_line(autojump_clock):
    peer = await with_state()
    peer.store.held = "snapshot.flip"
    await peer.chunk(0, [A], [A])
    with trio.fail_after(60):
        await peer.node.stop()
    await peer.store.go_on()
    await peer.wait()
    assert (peer.log.steps[-1], peer.journal[-1]) == ("snapshot.reset", "stop")


@pytest.mark.parametrize(
    "wrong",
    [
        {"number": 0},
        {"number": 2},
        {"crc": 1},
        {"data": b"\xff"},
        {"data": dumps(["hash", 0, []])},
        {"data": dumps([b"hash", None, []])},
        {"data": dumps([b"hash", 0, [["meta", B, B]]])},
        {"data": dumps([b"hash", 0, [["rows", "b", B]]])},
        {"data": dumps([b"hash", 0, [["rows", B, 1]]])},
    ],
)
async def test_a_late_early_or_damaged_chunk_is_asked_for_again(autojump_clock, wrong):
    peer = LoneNode()
    await peer.chunk(0, [A])
    await peer.chunk(**{"number": 1, "keys": [B]} | wrong)
    await peer.chunk(1, [C], [A, C])
    assert (wanted(peer), peer.rows) == ([1, 1, "installed"], [A, C])


async def test_another_snapshot_begins_with_its_first_chunk_and_nothing_of_the_last_one(autojump_clock):
    peer = LoneNode()
    await peer.chunk(0, [A], value=bytes(99))
    await peer.chunk(1, [B])
    assert peer.spare_rows == [A]
    await peer.chunk(2, [C], name=8)
    await peer.chunk(0, [C], [C], name=8)
    assert (wanted(peer), peer.rows) == ([1, 2, 0, "installed"], [C])


@pytest.mark.parametrize("step", ["clear", "stage", "intent", "flip", "reset"])
async def test_chunks_that_come_during_a_write_are_dropped(autojump_clock, step):
    peer = LoneNode()
    peer.log.held = peer.store.held = f"snapshot.{step}"
    await peer.chunk(0, [A], [A])
    await peer.chunk(0, [B], [B], name=8, at=LogId(1, 20))
    assert not wanted(peer)
    await peer.log.go_on()
    await peer.store.go_on()
    assert (wanted(peer), peer.rows) == (["installed"], [A])


async def test_a_snapshot_with_a_wrong_hash_is_reported_and_begins_again(autojump_clock):
    peer = await with_state(1)
    await peer.chunk(0, [A], [B])
    assert (wanted(peer), peer.rows) == ([], [b"0000"]) and "it is sent again" in peer.troubles[0]
    await peer.chunk(0, [B], [B])
    assert peer.rows == [B]


@pytest.mark.parametrize(("name", "left"), [(7, []), (8, [A])])
async def test_half_a_snapshot_goes_when_the_log_turns_out_to_have_its_entries(autojump_clock, name, left):
    peer = LoneNode()
    await peer.chunk(0, [A], at=LogId(1, 3))
    await peer.append(B, C)
    await peer.chunk(1, [B], at=LogId(1, 3), name=name)
    assert (wanted(peer), peer.spare_rows) == ([1, "installed"], left)


@pytest.mark.parametrize("busy", ["term", "compaction", "backlog"])
async def test_a_snapshot_is_given_up_if_it_cannot_be_installed_now(autojump_clock, busy):
    peer = await with_state(pending_bytes=0, flush_bytes=0)
    if busy == "term":
        peer.log.held = "save"
        await peer.hear(1, Heartbeat(2, 0))
    elif busy == "compaction":
        peer.log.held = "compact"
        peer.node.compact_to(3, False)
    else:
        peer.store.held = "snapshot.stage"
        await peer.chunk(0, [A], [A])
        await peer.append(B)
        await peer.append(C)
        await peer.store.go_on(until="flush")
    await peer.chunk(0, [A], [A])
    await peer.log.go_on()
    await peer.store.go_on()
    assert (wanted(peer), peer.spare_rows) == ([], []) and A not in peer.rows
    await peer.chunk(0, [A], [A])
    assert (wanted(peer), peer.rows) == (["installed"], [A])


async def test_a_snapshot_of_an_unknown_level_ends_the_peer_before_anything_is_stored(autojump_clock):
    peer = LoneNode()
    await peer.chunk(0, [A], [A], membership=Membership(peer.members.voters, level=HIGHEST_LEVEL + 1))
    assert ([type(error) for error in peer.deaths], peer.ended, peer.store.steps) == ([UnknownLevel], True, [])


async def tight(free_bytes):
    """So much is free beside its state, of which 100 bytes must stay free. Returns the size of that state too."""
    peer = await with_state(3, 1000, snapshot_reserve_bytes=100)
    peer.store.disk.capacity_bytes = peer.store.disk.used_bytes + free_bytes
    return peer, peer.store.disk.tables["rows@0"].size_bytes


@pytest.mark.parametrize(
    ("states", "more", "space", "said"),
    [
        (0, 0, SnapshotSpace.ENOUGH, None),
        (0, 1, SnapshotSpace.IF_STATE_DROPPED, "does not fit beside"),
        (1, 0, SnapshotSpace.IF_STATE_DROPPED, "does not fit beside"),
        (1, 1, SnapshotSpace.TOO_SMALL, "no room for it"),
    ],
)
async def test_a_peer_says_whether_a_snapshot_fits_and_tells_its_operator_once(
    autojump_clock, states, more, space, said
):
    peer, own_bytes = await tight(1100)
    offered = []
    peer.node.rsm.make_room = offered.append
    for name in (7, 8):
        may_drop = space is not SnapshotSpace.IF_STATE_DROPPED
        await peer.chunk(0, [A], name=name, size_bytes=1000 + states * own_bytes + more, may_drop_state=may_drop)
    assert [reply.space for reply in peer.sent(SnapshotReply)] == [space] * 2 and len(peer.rows) == 3
    assert [said in trouble for trouble in peer.troubles] == [True] * bool(said) and len(offered) == 2


async def test_a_peer_that_may_drop_its_state_does_so_durably_before_the_first_chunk(autojump_clock):
    peer, _ = await tight(1100)
    await peer.chunk(0, [A], size_bytes=100)
    await peer.chunk(0, [B], name=8, size_bytes=2000, may_drop_state=True)
    assert (wanted(peer), peer.rows, peer.spare_rows, peer.state.needs_snapshot) == ([1, 1], [], [B], True)
    assert "deletes its state" in peer.troubles[0]
    restarted = LoneNode(disks=[disk.copy() for disk in peer.disks])
    await restarted.wait()
    assert (len(restarted.rows), restarted.spare_rows) == (3, [])  # from its log
    await peer.chunk(1, [C], [B, C], name=8)
    await peer.hear(1, Heartbeat(2, 0))
    assert peer.rows == [B, C] and "state dropped" in peer.journal


async def test_a_peer_keeps_its_state_while_committed_entries_wait(autojump_clock):
    peer = await with_state(3, 1000, snapshot_reserve_bytes=100, pending_bytes=0, flush_bytes=0)
    peer.store.held, peer.store.disk.capacity_bytes = "flush", peer.store.disk.used_bytes + 1100
    await peer.append(A)
    await peer.append(B)
    await peer.chunk(0, [C], size_bytes=2000, may_drop_state=True)
    await peer.store.go_on()
    assert (wanted(peer), len(peer.rows), peer.troubles) == ([], 5, [])


async def test_a_snapshot_that_outgrows_its_estimate_is_given_up_and_needs_more_space_for_a_while(autojump_clock):
    peer, _ = await tight(1100)
    await peer.chunk(0, [A], size_bytes=1000)
    await peer.chunk(1, [B], size_bytes=1000, value=bytes(1050))
    assert (wanted(peer), peer.spare_rows) == ([1], [])
    await peer.chunk(0, [A], size_bytes=1000)
    assert peer.sent(SnapshotReply)[0].space is SnapshotSpace.IF_STATE_DROPPED
    peer.state.mode = VotingMode.FORMING  # so that it does not campaign meanwhile
    await peer.wait(EXTRA_SPACE_AFTER_DISK_FULL_S + 1)
    pass_time_until(peer.node.core, peer.node.clock())
    await peer.chunk(0, [A], [A], size_bytes=1000)
    assert peer.rows == [A]


async def test_a_snapshot_brings_the_time_of_the_group(autojump_clock):
    peer = LoneNode()
    await peer.chunk(0, [], [A], data=dumps([hash_of([A]), 5000, [["rows", A, A]]]))
    assert peer.node.rsm.time_ms == 5000


async def test_a_receiver_holds_no_old_view_of_its_state(autojump_clock):
    peer = LoneNode()
    await peer.chunk(0, [A])
    assert [reader.txnid for reader in peer.store.disk.readers] == [peer.store.disk.last_txnid]


# --- the sender ------------------------------------------------------------------------------------------------------


@pytest.fixture
def sending(monkeypatch):
    """A leader that has just sent peer 1 the first of three chunks, with two rows each."""
    monkeypatch.setattr(snapshot, "CHUNK_BYTES", 16)

    async def make(**limits):
        peer = await LoneNode(**limits).leading()
        await peer.write(*commands(6))
        await ask(peer)
        return peer, *peer.sent(SnapshotChunk)

    return make


async def ask(peer, sender=1):
    last = peer.state.log.last.index
    await peer.hear(sender, HeartbeatReply(2, last, needs_snapshot=True, received=last))


async def reply(peer, chunk, wanted, key=None, sender=1, **fields):
    """Returns the keys in the chunks that come then."""
    after = encode_row_cursor(Rows.tables, "rows", key) if key else b""
    await peer.hear(sender, SnapshotReply(2, fields.pop("name", chunk.snapshot), wanted, after=after, **fields))
    return [[int(row[1]) for row in unpack_chunk(one.data, Rows.tables)[2]] for one in peer.sent(SnapshotChunk)]


@pytest.mark.parametrize(("most_bytes", "rows_each"), [(256 << 10, 4), (16, 2)])
async def test_a_small_state_can_be_cut_into_three_chunks_but_none_grows(
    autojump_clock, monkeypatch, most_bytes, rows_each
):
    monkeypatch.setattr(snapshot, "CHUNK_BYTES", most_bytes)
    peer = await LoneNode(snapshot_chunks=3).leading()
    await peer.write(*commands(11))
    await ask(peer)
    (first,) = peer.sent(SnapshotChunk)
    assert len(unpack_chunk(first.data, Rows.tables)[2]) == rows_each and not first.last


def is_sending(peer):
    return peer.node.snapshot_pin is not None


async def test_the_sender_sends_what_is_asked_for_from_one_moment_until_it_is_installed(autojump_clock, sending):
    peer, first = await sending()
    await peer.write(b"0009")
    assert await reply(peer, first, 1, b"0001", sender=2) == []
    assert await reply(peer, first, 1, b"0001", name=(0, first.snapshot[1])) == []
    assert await reply(peer, first, 2, b"0003") == [[4, 5]]
    assert await reply(peer, first, 1, b"0001") == [[2, 3]]
    assert await reply(peer, first, 3, installed=True) == [] and not is_sending(peer)


async def test_a_late_reply_does_not_undo_an_installation(autojump_clock, sending):
    peer, first = await sending()
    replies = [SnapshotReply(2, first.snapshot, 3, installed=True), SnapshotReply(2, first.snapshot, 1)]
    peer.node.deliver([Envelope(1, 0, one) for one in replies])
    await peer.wait()
    assert not peer.sent(SnapshotChunk) and not is_sending(peer)


async def test_a_silent_peer_gets_the_chunk_again_until_the_patience_ends(autojump_clock, sending):
    peer, first = await sending(snapshot_retry_s=0.25, snapshot_patience_s=0.5)
    await peer.wait(0.3)
    assert await reply(peer, first, 1, b"0001") == [[0, 1], [2, 3]]
    await peer.wait(0.8)
    assert len(peer.sent(SnapshotChunk)) == 2 and not is_sending(peer)


async def test_no_chunk_is_repeated_while_its_bytes_move(autojump_clock, sending):
    peer, first = await sending(snapshot_retry_s=0.25, snapshot_patience_s=0.5)
    await reply(peer, first, 1, b"0001")
    for _ in range(5):
        peer.on_moving(1)
        assert await reply(peer, first, 1, b"0001") == []
        await peer.wait(0.2)
    assert await reply(peer, first, 2, b"0003") == [[4, 5]]


async def test_a_transfer_that_must_begin_again_takes_a_newer_state(autojump_clock, sending):
    peer, first = await sending()
    assert await reply(peer, first, 0) == [[0, 1]]
    await reply(peer, first, 1, b"0001")
    await peer.write(b"0009")
    assert await reply(peer, first, 0) == []
    await ask(peer)
    assert peer.sent(SnapshotChunk)[0].snapshot[1].index == first.snapshot[1].index + 1


async def test_a_transfer_ends_with_the_lead(autojump_clock, sending):
    peer, _ = await sending(snapshot_retry_s=0.25)
    await peer.hear(2, Heartbeat(3, 0))
    await peer.wait(0.3)
    assert not peer.sent(SnapshotChunk) and not is_sending(peer)


async def test_one_voter_at_a_time_gets_a_snapshot(autojump_clock, sending):
    peer, first = await sending()
    await ask(peer, 1)
    await ask(peer, 2)
    assert not peer.sent(SnapshotChunk)
    await reply(peer, first, 3, installed=True)
    await ask(peer, 2)
    assert len(peer.sent(SnapshotChunk, 2)) == 1


@pytest.mark.parametrize("space", [SnapshotSpace.TOO_SMALL, SnapshotSpace.IF_STATE_DROPPED])
async def test_a_peer_without_space_is_left_alone_for_a_while_or_may_drop_its_state(autojump_clock, sending, space):
    peer, first = await sending(snapshot_patience_s=1.25)
    assert await reply(peer, first, 0, space=space) == []
    await ask(peer)
    assert not is_sending(peer)
    await peer.wait(1.3)
    await ask(peer)
    (again,) = peer.sent(SnapshotChunk)
    await peer.hear(1, SnapshotReply(2, again.snapshot, 0, space=space))
    assert [one.may_drop_state for one in peer.sent(SnapshotChunk)] == [True] * (space is not SnapshotSpace.TOO_SMALL)


async def test_a_long_transfer_is_reported_now_and_then(autojump_clock, sending):
    peer, _ = await sending(snapshot_retry_s=0.125, snapshot_age_s=0.3)
    await peer.wait(0.8)
    assert ["takes long" in trouble for trouble in peer.troubles] == [True, True]


@pytest.mark.parametrize(("grows", "free", "goes_on"), [(True, 99, False), (True, 100, True), (False, 99, True)])
async def test_a_transfer_ends_if_the_state_grows_into_the_reserve(autojump_clock, sending, grows, free, goes_on):
    peer, first = await sending(snapshot_reserve_bytes=100)
    if grows:
        await peer.write(b"0009")
        await peer.node.maintenance.wait_until_flushed()
    peer.store.disk.capacity_bytes = peer.store.disk.used_bytes + free
    assert len(await reply(peer, first, 1, b"0001")) == goes_on
    assert ["was cancelled" in trouble for trouble in peer.troubles] == [True] * (not goes_on)


async def test_a_transfer_that_has_failed_begins_again_when_the_peer_is_heard(autojump_clock):
    peer = await LoneNode(log_bytes=0, keep_bytes=0, behind_bytes=0, snapshot_patience_s=0.1).leading()
    peer.puppets = {1}
    await peer.write(*commands(3))
    peer.puppets = {1, 2}
    await peer.wait(0.9)
    assert [chunk.number for chunk in peer.sent(SnapshotChunk)] == [0, 0]


async def test_a_leader_without_a_state_sends_none(autojump_clock):
    peer = await LoneNode().leading()
    await peer.node.maintenance.wait_until_flushed()
    peer.state.needs_snapshot = True
    await ask(peer)
    assert not peer.sent(SnapshotChunk)


async def test_each_chunk_passes_its_crash_point_before_it_leaves(autojump_clock, sending, monkeypatch):
    peer, first = await sending()
    seen = []
    monkeypatch.setattr(
        failpoints, "FAILPOINT_OBSERVERS", [lambda point, by: seen.append((point.name, peer.sent(SnapshotChunk)))]
    )
    assert await reply(peer, first, 1, b"0001") and seen == [("snapshot.send", [])]
