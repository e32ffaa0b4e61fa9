"""Short requests that once cost a peer seconds, hundreds of megabytes, or its leadership. The tests count work, not
time."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.watches import MAX_WAITING_REQUESTS, WaitingRequest, Watch, Watchers
from shardkv.peer.server import GroupServer
from shardkv.raftlog import sessions
from shardkv.raftlog.codec import loads
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import Applied, Operation, OperationOutcome, plain
from shardkv.raftlog.node import Node
from shardkv.raftlog.types import LogId
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup, SimPeer
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_TXN_READ_WRITE_BYTES
from shardkv.wire.protocol import (
    Check,
    Command,
    Delete,
    DeleteStep,
    GetStep,
    Method,
    Put,
    SetStep,
    Transact,
    encode_command,
)
from tests.fuzz.targets import AT, READS, serving_machine
from tests.shardkv.boxes import checked_read

MIB = 1 << 20


def peak_bytes(work: Callable[[], object]) -> int:
    """The most memory that `work` needs."""
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.medium
def test_a_transaction_stops_loading_at_its_limit() -> None:
    machine, engine = serving_machine(1)
    keys = [bytes([number]) for number in range(30)]
    with engine.write() as txn:
        for key in keys:
            machine.apply(txn, encode_command(Put(key, bytes(MIB))), AT, None)
        command = encode_command(Transact(tuple(map(Check, keys)), ()))
        assert peak_bytes(lambda: machine.apply(txn, command, AT, None)) < 4 * MAX_TXN_READ_WRITE_BYTES
        assert loads(machine.apply(txn, command, AT, None))[0] == Code.TOO_LARGE


@pytest.mark.parametrize(
    ("method", "valid"),
    [(Method.GET, [b"k"]), (Method.SCAN, [0, b"", b"z", 1, 1]), (Method.WATCH, [0, b"", True, 0])],
)
def test_a_long_wrong_argument_is_refused_without_a_copy(method: Method, valid: list[object]) -> None:
    machine, engine = serving_machine(1)
    with engine.read() as txn:
        for at in range(len(valid)):
            args = [*valid[:at], "\0" * MIB, *valid[at + 1 :]]
            assert checked_read(machine, txn, method, args)[0] == Code.BAD_REQUEST
            assert peak_bytes(partial(checked_read, machine, txn, method, args)) < MIB


def asking(method: Method, args: list[object], replies: list[Any]) -> Any:
    """A request whose caller always has room for the reply."""
    return SimpleNamespace(
        method=method, args=args, token=b"", gone=False, postpone=lambda _: False, reply=replies.append
    )


@pytest.mark.parametrize("method", READS)
def test_a_read_with_arguments_that_take_much_memory_does_not_wait(method: Method) -> None:
    wrong: list[list[object]] = [[[[]] * 900], [bytes(5000)], [0] * 6, [0, [b"k"]], [[b""] * 1001], ["text"]]

    async def body(world: SimWorld) -> None:
        node, replies = (await leading(world, NodeLimits())).node, list[Any]()
        GroupServer(node, KvMachine(), lambda _: None).on_requests([asking(method, args, replies) for args in wrong])
        assert [reply[0] for reply in replies] == [Code.BAD_REQUEST] * len(wrong)

    simulate(body)


def test_reads_of_callers_that_have_left_do_not_wait_behind_others() -> None:
    async def body(world: SimWorld) -> None:
        node, replies = (await leading(world, NodeLimits())).node, list[Any]()
        requests = [asking(Method.STATUS, [], replies) for _ in range(1000)]
        GroupServer(node, KvMachine(), lambda _: None).on_requests(requests)
        for request in requests[500:]:
            request.gone = True
        while not replies:
            await trio.lowlevel.checkpoint()
        assert len(node._reads.long) < 500
        await trio.sleep(1)
        assert len(replies) == 500

    simulate(body)


def test_large_sessions_are_not_kept_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """8,192 of them, each with 128 unconfirmed replies of 1 KiB, would have taken 2 GB of each peer."""
    monkeypatch.setattr(sessions, "MAX_CACHED_SESSION_BYTES", 10_000)
    machine, engine = serving_machine(1)
    get = encode_command(Transact((), (GetStep(b"k"),)))
    with engine.write() as txn:
        machine.apply(txn, encode_command(Put(b"k", bytes(900))), AT, None)
        kept = sessions.Sessions(machine, txn)
        for seq in range(4):
            for client in range(1, 51):
                kept.apply(Operation(client, seq, 0, 0, get), AT)
                assert sum(len(row.payload) for row in (kept._known | kept._changed).values()) <= 20_000
            kept.settle()


def test_a_full_disk_refuses_a_write_in_either_branch_of_a_transaction() -> None:
    delete, write = (DeleteStep(b"k"),), (SetStep(b"k", b"v"),)
    assert KvMachine().grows(encode_command(Transact((Check(b"k"),), delete, write)))
    assert not KvMachine().grows(encode_command(Transact((Check(b"k"),), delete, delete)))


# --- applying
# ----------------------------------------------------------------------------------------------------------


async def leading(world: SimWorld, limits: NodeLimits) -> SimPeer:
    """The only peer of a group."""
    group = SimGroup(world, 0, 1, KvMachine, limits=limits)
    group.start()
    await group.wait_leader()
    await trio.sleep(0.5)
    return group.peers[0]


def submit(node: Node, commands: list[Command]) -> list[OperationOutcome]:
    """Submit them at once. The list gets their outcomes."""
    outcomes: list[OperationOutcome] = []
    for command in commands:
        node.submit(plain(encode_command(command)), outcomes.append)
    return outcomes


def test_a_turn_applies_only_a_few_slow_transactions() -> None:
    async def body(world: SimWorld) -> None:
        node = (await leading(world, NodeLimits())).node
        clock, turn, turns = node.clock, node._turn, []
        outcomes = submit(node, [Transact((), (GetStep(b"k"),))] * 100)

        def counted_turn(*, timed: bool = True) -> None:
            before = len(outcomes)
            turn(timed=timed)
            turns.append(len(outcomes) - before)

        node.clock = lambda: clock() + 0.01 * len(outcomes)
        node._turn = counted_turn  # type: ignore[method-assign]
        await trio.sleep(1)
        assert max(turns) == 4 and [type(outcome) for outcome in outcomes] == [Applied] * 100
        puts = submit(node, [Put(b"k", b"v"), Delete(b"k", 1)] * 32)
        await trio.sleep(1)
        assert len({outcome.at for outcome in puts if isinstance(outcome, Applied)}) == 1

    simulate(body)


def test_entries_wait_while_their_effects_have_no_room() -> None:
    async def body(world: SimWorld) -> None:
        peer = await leading(world, NodeLimits(batch_operations=1, apply_s=0, flush_bytes=5000, pending_bytes=5000))
        node, peer.state.conditions = peer.node, DiskConditions(commit_s=(1.0, 1.0))
        outcomes = submit(node, [Put(bytes([number]), bytes(2000)) for number in range(8)])
        await trio.sleep(0.5)
        assert len(outcomes) == 3 and not node.has_work
        await node.stop()
        assert [type(outcome) for outcome in outcomes] == [Applied] * 8

    simulate(body)


def test_a_follower_keeps_its_state_while_entries_wait_to_be_applied_to_it() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, limits=NodeLimits(batch_operations=1))
        group.start()
        leader = await group.wait_leader()
        slow = group.peers[(leader + 1) % 3]
        slow.node.limits = NodeLimits(apply_s=0, flush_bytes=1000, pending_bytes=1000)
        slow.state.conditions = DiskConditions(commit_s=(1.0, 1.0))
        submit(group.peers[leader].node, [Put(b"k", bytes(2000))] * 3)
        await trio.sleep(0.5)
        assert not slow.node.snapshots.drop_state() and not slow.node.snapshots.begin_install(LogId(1, 99))
        await trio.sleep(5)
        assert slow.node.snapshots.drop_state()

    simulate(body)


@pytest.mark.slow
def test_a_follower_that_applies_slowly_falls_behind_and_is_not_made_the_leader() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = await group.wait_leader()
        first, second = sorted(group.peers.keys() - {leader})
        slow = group.peers[first]
        slow.node.limits = NodeLimits(apply_s=0, flush_bytes=1000, pending_bytes=1000)
        slow.state.conditions = DiskConditions(commit_s=(0.5, 0.5))
        for _ in range(100):
            submit(group.peers[leader].node, [Put(b"k", bytes(2000))])
            await trio.sleep(0.05)
        assert slow.node.status().last.index < 50
        assert await group.peers[leader].node.hand_over() and await group.wait_leader() == second
        slow.state.conditions = DiskConditions()
        await trio.sleep(3)
        assert slow.node.rsm.applied == group.peers[second].node.rsm.applied

    simulate(body)


def test_turns_that_clients_begin_leave_the_backlog_to_the_node() -> None:
    async def body(world: SimWorld) -> None:
        node = (await leading(world, NodeLimits(batch_operations=1, apply_s=0))).node
        seen: list[int] = []
        turn = node._turn

        def and_others(*, timed: bool = True) -> None:
            turn(timed=timed)
            for _ in range(10):
                turn(timed=False)
            seen.append(len(outcomes))

        node._turn = and_others  # type: ignore[method-assign]
        outcomes = submit(node, [Put(b"k", b"v")] * 5)
        await trio.sleep(0.5)
        assert set(seen) >= {1, 2, 3, 4, 5}

    simulate(body)


def test_large_values_are_not_kept_while_their_gets_wait_for_a_majority() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        node = group.peers[await group.wait_leader()].node
        await trio.sleep(0.5)
        told: list[object] = []
        for _ in range(30):
            node.when_readable(lambda view: [Code.OK, bytes(MIB), 1], told.append, early=True)
        assert peak_bytes(node._turn) < 3 * MIB
        await trio.sleep(0.5)
        assert told == [[Code.OK, bytes(MIB), 1]] * 30

    simulate(body)


# --- watches
# -----------------------------------------------------------------------------------------------------------


def test_one_token_cannot_take_all_places_for_watches() -> None:
    async def body(world: SimWorld) -> None:
        watchers, watch = Watchers((await leading(world, NodeLimits())).node), Watch(0, b"k", exact=True)
        greedy = WaitingRequest(b"greedy", 99.0, lambda _: None, lambda _: None)
        assert (
            sum(bool(watchers.add(watch, greedy, 0)) for _ in range(MAX_WAITING_REQUESTS)) == MAX_WAITING_REQUESTS // 2
        )
        assert watchers.add(watch, greedy._replace(token=b"modest"), 0)
        watchers.changed(0, [b"k"], 1)
        assert watchers.add(watch, greedy, 1)

    simulate(body)


def test_prefixes_of_many_lengths_cost_few_lookups_and_are_all_woken() -> None:
    async def body(world: SimWorld) -> None:
        watchers = Watchers((await leading(world, NodeLimits())).node)
        for length in reversed(range(400)):
            watchers.add(
                Watch(0, b"k" * length, exact=False), WaitingRequest(b"", 99.0, lambda _: None, lambda _: None), 0
            )
        lengths = {len(watch.prefix) for watch in watchers.waiting}
        assert len(lengths) < 90 and lengths >= set(range(33))
        watchers.changed(0, [b"k" * 400], 1)
        assert not watchers.waiting

    simulate(body)


def test_a_watch_that_waits_again_ends_at_its_own_time() -> None:
    async def body(world: SimWorld) -> None:
        server = (await leading(world, NodeLimits())).server
        assert server is not None
        ended: list[int] = []
        for seconds in (20, 3):
            request = WaitingRequest(b"", trio.current_time() + seconds, lambda _: None, ended.append)
            server.watchers.add(Watch(seconds, b"k", exact=True), request, seconds)
            await trio.sleep(5)
        assert ended == [3]

    simulate(body)
