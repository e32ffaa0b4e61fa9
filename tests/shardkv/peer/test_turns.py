"""Turns that a batch from the network takes at once, in the task that read it (`Node.at_once`)."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.host import host_replica
from shardkv.peer.raft_replica import RaftReplica, create_peer_directory
from shardkv.raftlog.backlog import LONG_APPLY_BACKLOG_AGE_S
from shardkv.raftlog.machine import Operation
from shardkv.raftlog.messages import Envelope, Heartbeat
from shardkv.raftlog.net import access
from shardkv.raftlog.node import FOLLOWER_APPLY_BATCH_BYTES, FOLLOWER_APPLY_DELAY_S
from shardkv.raftlog.sessions import Sessions
from shardkv.raftlog.types import LogId, RaftRole
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method, Put, encode_command
from tests.support.peers import single_peer_settings, wait_until_leader


def put(key: bytes) -> Operation:
    return Operation(0, 0, 0, 0, encode_command(Put(key, b"v", None)))


class Asked(NamedTuple):
    """A request to write."""

    args: list[Any]
    reply: Any
    method: int = Method.WRITE
    role: access.Role = access.Role.PEER


def order_of_each_turn(node: Any, order: list[str], before: Callable[[], Any] = lambda: None) -> list[tuple[str, ...]]:
    """What stands in `order` after each turn of the node from now on; `before` is called before each."""
    turn, turns = node._turn, []

    def watched(*, timed: bool = True) -> None:
        order.clear()
        before()
        turn(timed=timed)
        turns.append(tuple(order))

    node._turn = watched
    return turns


class Died(Exception):
    """In the middle of an entry."""


@pytest.mark.pure
async def test_after_a_turn_that_raised_there_is_no_other_and_nothing_is_flushed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A part of an entry may be applied by then: a flush would store it under a position that does not cover it, and
    after the next start the entry were applied a second time."""
    spec = single_peer_settings(tmp_path)
    create_peer_directory(spec, KvMachine())
    apply = Sessions.apply

    def dies(self: Sessions, op: Operation, at: LogId) -> bytes:
        if b"second" in op.command:
            raise Died
        return apply(self, op, at)

    replica = RaftReplica(spec, KvMachine(), lambda event: None)
    with pytest.RaisesGroup(Died, flatten_subgroups=True):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(host_replica, replica, trio.Event())
            await wait_until_leader(replica)
            monkeypatch.setattr(Sessions, "apply", dies)
            node = replica.node
            for key in (b"first", b"second"):
                node.submit(put(key), lambda outcome: None)
            turn = node.at_once(node.deliver)
            while node.failure is None:
                turn([])
                await trio.lowlevel.checkpoint()  # a slow disk's commit is done by another thread, which tells the loop
            before = replica.rsm.applied
            node.submit(put(b"third"), lambda outcome: None)
            node.maintenance.due = node.clock() - 1  # it would be time to flush
            turn([])
            assert replica.rsm.applied == before and replica.rsm.flushing is None
            with trio.move_on_after(0.05, shield=True):
                await node.maintenance.wait_until_flushed()
            assert replica.rsm.flushing is None
            await trio.sleep_forever()

    replica.close()
    monkeypatch.undo()
    again = RaftReplica(spec, KvMachine(), lambda event: None)
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host_replica, again, stop)
        await wait_until_leader(again)
        for key in (b"first", b"second"):
            with trio.fail_after(
                20
            ):  # what was not known to be committed before is committed by the new term's first entry
                while again.machine.get(again.node.view, key) == [Code.NO_KEY]:
                    await trio.sleep(0.01)
            assert again.machine.get(again.node.view, key) == [Code.OK, b"v", 1]
        stop.set()


def test_in_a_turn_at_once_no_time_passes() -> None:
    """After a pause the first socket that is read may be a client's, with the leader's heartbeats in the next."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = await group.wait_leader()
        follower = next(p for p in range(3) if p != leader)
        peer = group.peers[follower]
        node: Any = peer.node
        await trio.sleep(0.3)
        peer.host.pause()
        await trio.sleep(3 * group._config.election_max_s)
        node.at_once(node.deliver)([])
        assert node.core.state.role_name is RaftRole.FOLLOWER and node.leader() == leader
        assert node.clock() >= node.core.deadline(), "its own turn is due, and takes what came first"
        peer.host.resume()
        await trio.sleep(0.5)
        assert group.leaders() == [leader]

    simulate(body)


@pytest.mark.medium
@pytest.mark.pure
def test_a_follower_acknowledges_new_entries_before_it_applies_older_ones() -> None:
    """The news of a commit comes with the next entries: it is those that the leader waits for."""

    async def body(world: SimWorld) -> None:
        world._disk_conditions = DiskConditions(at_once=True)
        world._turns_at_once = True
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = group.peers[await group.wait_leader()]
        await trio.sleep(0.3)
        node: Any = next(peer.node for peer in group.peers.values() if peer is not leader)
        order: list[str] = []
        send, apply = node.transport.send, node.rsm.apply
        node.transport.send = lambda envelopes: order.append("sent") or send(envelopes)
        node.rsm.apply = lambda *args: order.append("applied") or apply(*args)
        turns = order_of_each_turn(node, order)
        for number in range(200):
            leader.node.submit(put(b"%d" % number), lambda outcome: None)
            await trio.sleep(0.0005)
        await trio.sleep(0.3)
        assert node.rsm.applied == leader.node.rsm.applied
        both = [order for order in turns if "applied" in order and "sent" in order]
        assert both and all(order[0] == "sent" and order[-1] == "applied" for order in both)

    simulate(body)


async def follower_of_one_writer(world: SimWorld, value: bytes, puts: int) -> tuple[Any, Any, int]:
    """The leader's node and a follower's, right after the last put, and in how many turns the follower has applied."""
    world._disk_conditions = DiskConditions(at_once=True)
    world._turns_at_once = True
    group = SimGroup(world, 0, 3, KvMachine)
    group.start()
    leader: Any = group.peers[await group.wait_leader()].node
    await trio.sleep(0.3)
    node: Any = next(peer.node for peer in group.peers.values() if peer.node is not leader)
    applied: list[int] = []
    tell = node.core.applied
    node.core.applied = lambda index: applied.append(index) or tell(index)
    for _ in range(puts):
        done = trio.Event()
        leader.submit(Operation(0, 0, 0, 0, encode_command(Put(b"k", value, None))), lambda _, done=done: done.set())
        await done.wait()
    return leader, node, len(applied)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("value", "turns"), [(b"v", range(1, 20)), (bytes(FOLLOWER_APPLY_BATCH_BYTES), range(50, 61))], ids=["1", "8K"]
)
def test_a_follower_applies_small_entries_together_and_large_ones_at_once(value: bytes, turns: range) -> None:
    async def body(world: SimWorld) -> None:
        leader, node, applied = await follower_of_one_writer(world, value, 60)
        assert applied in turns
        await trio.sleep(leader.core.state.config.heartbeat_s + 0.02)
        assert node.rsm.applied == leader.rsm.applied

    simulate(body)


def test_a_follower_that_hears_nothing_more_applies_what_it_knows_to_be_committed() -> None:
    async def body(world: SimWorld) -> None:
        leader, node, _ = await follower_of_one_writer(world, b"v", 5)
        leader.transport.send = lambda envelopes: None
        assert node.rsm.applied.index < node.core.state.commit
        await trio.sleep(FOLLOWER_APPLY_DELAY_S + 0.02)
        assert node.rsm.applied.index == node.core.state.commit

    simulate(body)


def test_a_follower_that_was_paused_while_it_gathered_takes_the_next_entries() -> None:
    async def body(world: SimWorld) -> None:
        leader, node, _ = await follower_of_one_writer(world, b"v", 5)
        await trio.sleep(0.003)
        sent: list[Any] = []
        leader.transport.send = sent.extend
        leader.submit(Operation(0, 0, 0, 0, encode_command(Put(b"k", b"w", None))), lambda _: None)
        await trio.sleep(0.001)
        assert node.rsm.applied.index < node.core.state.delivered
        clock = node.clock
        node.clock = lambda: clock() + 2 * LONG_APPLY_BACKLOG_AGE_S
        state = node.core.state
        # Without a current time, a woken follower would drop the entries for another reason.
        heartbeat = Envelope(leader.core.state.me, state.me, Heartbeat(state.term, 0, time_ms=leader.time_ms()))
        node.at_once(node.deliver)([heartbeat, *(envelope for envelope in sent if envelope.to == state.me)])
        assert node.core.state.log.last == leader.core.state.log.last

    simulate(body)


@pytest.mark.parametrize("at_once", [False, True])
def test_the_nodes_of_a_world_take_their_turns_with_a_delivery_or_after_it(at_once: bool) -> None:
    async def body(world: SimWorld) -> None:
        world._turns_at_once = at_once
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = group.peers[await group.wait_leader()]
        await trio.sleep(0.3)
        last = leader.node.core.state.log.last
        deliver = leader.host.requests
        assert deliver is not None
        answers: list[Any] = []
        deliver([Asked([0, 0, 0, 0, encode_command(Put(b"k", b"v", None))], answers.append)])
        assert (leader.node.core.state.log.last != last) is at_once
        await trio.sleep(0.3)
        assert len(answers) == 1

    simulate(body)


def test_a_leader_answers_what_is_committed_before_it_saves_what_is_new() -> None:
    """An acknowledgement and a new operation come in one turn: whoever waits for the old one does not wait for a
    disk."""

    async def body(world: SimWorld) -> None:
        world._disk_conditions = DiskConditions(at_once=True)
        world._turns_at_once = True
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        node: Any = group.peers[await group.wait_leader()].node
        await trio.sleep(0.3)
        order: list[str] = []
        commit_inline = node.log.commit_inline

        def committed() -> bool:
            done: bool = commit_inline()
            order.extend(["saved"] * done)
            return done

        def ask() -> None:
            if len(turns) < 100:
                node.submit(put(b"%d" % len(turns)), lambda outcome: order.append("answered"))

        node.log.commit_inline = committed
        turns = order_of_each_turn(node, order, ask)
        await trio.sleep(1.0)
        both = [order for order in turns if "answered" in order and "saved" in order]
        assert both and all(order[0] == "answered" and order[-1] == "saved" for order in both)

    simulate(body)
