"""Short requests that once cost a peer seconds, hundreds of megabytes, or its leadership. The tests count work, not time."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest
import trio

from shardkv.kv_machine import KvMachine
from shardkv.protocol import (
    MAX_WORK_BYTES,
    Check,
    Code,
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
from shardkv.raftlog.codec import loads
from shardkv.raftlog.machine import Applied, OperationOutcome, plain
from shardkv.raftlog.node import Node, NodeLimits
from shardkv.raftlog.types import LogId
from shardkv.tools.sim.disk import DiskConditions
from shardkv.tools.sim.group import SimGroup, SimPeer
from shardkv.tools.sim.world import SimWorld, simulate
from shardkv.watches import WAITING_MAX, Waiting, Watch, Watchers
from tests.fuzz.targets import AT, serving_machine

MIB = 1 << 20


def peak_bytes(work: Callable[[], object]) -> int:
    """The most memory that `work` needs."""
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_a_transaction_stops_loading_at_its_limit() -> None:
    machine, engine = serving_machine(1)
    keys = [bytes([number]) for number in range(30)]
    with engine.write() as txn:
        for key in keys:
            machine.apply(txn, encode_command(Put(key, bytes(MIB))), AT, None)
        command = encode_command(Transact(tuple(map(Check, keys)), ()))
        assert peak_bytes(lambda: machine.apply(txn, command, AT, None)) < 4 * MAX_WORK_BYTES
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
            assert machine.read(txn, method, args)[0] == Code.BAD_REQUEST
            assert peak_bytes(partial(machine.read, txn, method, args)) < MIB


def test_a_full_disk_refuses_a_write_in_either_branch_of_a_transaction() -> None:
    delete, write = (DeleteStep(b"k"),), (SetStep(b"k", b"v"),)
    assert KvMachine().grows(encode_command(Transact((Check(b"k"),), delete, write)))
    assert not KvMachine().grows(encode_command(Transact((Check(b"k"),), delete, delete)))


# --- applying ----------------------------------------------------------------------------------------------------------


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


@pytest.mark.parametrize("way_out", ["the flush ends", "too much waits"])
def test_entries_wait_while_their_effects_have_no_room(way_out: str) -> None:
    async def body(world: SimWorld) -> None:
        peer = await leading(world, NodeLimits(batch_operations=1, apply_s=0, flush_bytes=5000, pending_bytes=5000))
        node, peer.state.conditions = peer.node, DiskConditions(commit_s=(1.0, 1.0))
        outcomes = submit(node, [Put(bytes([number]), bytes(2000)) for number in range(20)])
        await trio.sleep(0.5)
        assert len(outcomes) == 3 and not node.has_work
        if way_out == "too much waits":
            node.limits = replace(node.limits, backlog_bytes=0)
            node.wake()
        await trio.sleep(10 if way_out == "the flush ends" else 0.1)
        assert len(outcomes) == 20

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
        assert not slow.node.drop_state() and not slow.node.begin_install(LogId(1, 99))
        await trio.sleep(5)
        assert slow.node.drop_state()

    simulate(body)


# --- watches -----------------------------------------------------------------------------------------------------------


def test_one_token_cannot_take_all_places_for_watches() -> None:
    async def body(world: SimWorld) -> None:
        watchers, watch = Watchers((await leading(world, NodeLimits())).node), Watch(0, b"k", exact=True)
        greedy = Waiting(b"greedy", 99.0, lambda: None, lambda: None)
        assert sum(watchers.add(watch, greedy) for _ in range(WAITING_MAX)) == WAITING_MAX // 2
        assert watchers.add(watch, greedy._replace(token=b"modest"))
        watchers.changed(0, [b"k"])
        assert watchers.add(watch, greedy)

    simulate(body)


def test_prefixes_of_many_lengths_cost_few_lookups_and_are_all_woken() -> None:
    async def body(world: SimWorld) -> None:
        watchers = Watchers((await leading(world, NodeLimits())).node)
        for length in range(400):
            watchers.add(Watch(0, b"k" * length, exact=False), Waiting(b"", 99.0, lambda: None, lambda: None))
        assert len({len(watch.prefix) for watch in watchers.waiting}) < 60
        watchers.changed(0, [b"k" * 400])
        assert not watchers.waiting

    simulate(body)
