"""Whole groups in simulation: leases, handing over, snapshots, free space, and equal runs for equal seeds."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from shardkv.client.api import Client
from shardkv.client.group_caller import INITIAL_RESEND_DELAY_S
from shardkv.errors import Unavailable
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import plain
from shardkv.raftlog.messages import SnapshotChunk
from shardkv.raftlog.net.frames import decode_messages
from shardkv.raftlog.reads import MAX_READS_PER_TURN, READ_TIME_PER_TURN_S
from shardkv.raftlog.storage import read_live_slot
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup, SimPeer, server_name
from shardkv.tools.testkit.sim_cluster.network import SimRequest
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.protocol import Put, encode_command
from tests.support.raft_groups import client

CHECKOUT = Path(__file__).resolve().parents[2]


def test_lease_reads_cost_no_request_between_peers() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, lease_reads=True)
        group.start()
        leader = await group.wait_leader()
        kv = client(world, group)
        await kv.put("k", b"v")
        await trio.sleep(0.3)
        before = group.peers[leader].host.sent
        for _ in range(20):
            assert await kv.get("k") == (b"v", 1)
        assert group.peers[leader].host.sent - before <= 2 * 3, "the heartbeats of that time and nothing more"

    simulate(body)


def test_a_lease_read_waits_until_its_caller_has_room_and_a_long_one_takes_its_turn() -> None:
    """Otherwise a client that reads much would be cut off, and many scans would hold up the heartbeats."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 1, KvMachine, lease_reads=True)
        group.start()
        node = group.peers[await group.wait_leader()].node
        await trio.sleep(0.5)
        told: list[str] = []
        waits: list[Callable[[], None]] = []

        def postpone(again: Callable[[], None]) -> bool:
            waits.append(again)
            return len(waits) == 1

        caller = SimRequest(0, [], lambda body: None, world._host("caller"), postpone)
        node.when_readable(lambda view: "short", told.append, early=True, caller=caller)
        assert told == [] and len(waits) == 1
        waits[0]()
        assert told == ["short"]
        node.when_readable(lambda view: "long", told.append, caller=caller)
        assert told == ["short"]
        await trio.sleep(0.1)
        assert told == ["short", "long"]
        await node.stop()
        node.when_readable(lambda view: view.last("rows"), told.append, early=True, caller=caller)  # the view is closed

    simulate(body)


@pytest.mark.parametrize("early", [False, True])
def test_many_reads_at_once_are_made_and_told_a_few_in_a_turn_and_in_order(early: bool) -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = group.peers[await group.wait_leader()]
        node = leader.node
        await trio.sleep(0.5)
        told: list[tuple[Any, int]] = []
        turns, turn = 0, node._turn

        def counted(*, timed: bool = True) -> None:
            nonlocal turns
            turns += 1
            turn(timed=timed)

        node._turn = counted  # type: ignore[method-assign]

        def ask(number: int) -> None:
            node.when_readable(lambda view: number, lambda n: told.append((n, turns)), early=early)

        for number in range(3 * MAX_READS_PER_TURN + 1):
            ask(number)
        await trio.sleep(0.5)
        assert [number for number, _ in told] == list(range(3 * MAX_READS_PER_TURN + 1))
        assert len({when for _, when in told}) == 4

        # Who stops tells what it may tell, and the others that it stops: nobody waits for ever.
        told.clear()
        for number in range(3 * MAX_READS_PER_TURN):
            ask(number)
        await node.stop()
        await trio.sleep(0.5)
        assert len(told) == 3 * MAX_READS_PER_TURN

    simulate(body)


def test_long_reads_leave_the_turn_after_a_few_milliseconds() -> None:
    """A page of a scan takes milliseconds. Thirty-two in one turn would delay heartbeats until others are elected."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        node = group.peers[await group.wait_leader()].node
        await trio.sleep(0.5)
        clock, turn = node.clock, node._turn
        spent_s, turns = 0.0, []

        def slow(view: Any) -> None:
            nonlocal spent_s
            spent_s += 0.003

        def timed_turn(*, timed: bool = True) -> None:
            began = node.clock()
            turn(timed=timed)
            turns.append(node.clock() - began)

        node.clock = lambda: clock() + spent_s
        node._turn = timed_turn  # type: ignore[method-assign]
        told: list[None] = []
        for anywhere in (False, True):
            for _ in range(MAX_READS_PER_TURN):
                node.when_readable(slow, lambda none: told.append(None), anywhere=anywhere)
        await trio.sleep(0.5)
        assert len(told) == 2 * MAX_READS_PER_TURN
        assert max(turns) <= READ_TIME_PER_TURN_S + 0.003

    simulate(body)


def test_a_write_does_not_wait_for_a_long_read_before_each_of_its_turns() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        node = group.peers[await group.wait_leader()].node
        await trio.sleep(0.5)
        clock, pages = node.clock, list[None]()
        node.clock = lambda: clock() + 0.003 * len(pages)
        node.submit(plain(encode_command(Put(b"k", b"v"))), lambda outcome: None)
        for _ in range(3):
            node.when_readable(lambda view: pages.append(None), lambda none: None, anywhere=True)
        node._turn()
        node._turn()
        assert len(pages) == 1
        node.clock = lambda: clock() + 0.003 * len(pages) + 0.0031
        node._turn()
        assert len(pages) == 2, "long reads get their half, also if the write is never committed"
        node.close()
        assert len(pages) == 3

    simulate(body)


def test_an_idle_group_compacts_what_it_could_not_compact_before() -> None:
    """The last flush ends during a compaction, and no later one asks for the next compaction."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 1, KvMachine, limits=NodeLimits(log_bytes=1000, keep_bytes=0))
        group.start()
        node, kv = group.peers[await group.wait_leader()].node, client(world, group)
        held: list[Callable[[], object]] = []
        node.maintenance.before_compaction = lambda index, go: go() if held else held.append(go)
        for _ in range(10):
            await kv.put("k", bytes(500))
        await trio.sleep(10)
        assert node.status().log_bytes > 5000
        held[0]()
        await trio.sleep(10)
        assert node.status().log_bytes <= 1000

    simulate(body)


def test_programs_are_served_in_turn_however_much_one_of_them_asks() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 1, KvMachine)
        group.start()
        node = group.peers[await group.wait_leader()].node
        await trio.sleep(0.5)
        told: list[str] = []
        greedy, modest = (SimRequest(0, [], lambda body: None, world._host(name)) for name in ("greedy", "modest"))
        for _ in range(3 * MAX_READS_PER_TURN):
            node.when_readable(lambda view: "greedy scan", told.append, caller=greedy)
        for _ in range(2):
            node.when_readable(lambda view: "scan", told.append, caller=modest)
        node.when_readable(lambda view: "get", told.append, early=True, caller=modest)
        await trio.sleep(0.5)
        assert len(told) == 3 * MAX_READS_PER_TURN + 3
        assert told.index("get") <= MAX_READS_PER_TURN, "a small read waits for no long one"
        scans = [one for one in told if one.endswith("scan")]
        assert scans[:4].count("scan") == 2

    simulate(body)


def test_what_a_client_asked_for_is_not_read_once_it_is_gone() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        node = group.peers[await group.wait_leader()].node
        await trio.sleep(0.5)
        read: list[str] = []
        caller = world._host("caller")
        request = SimRequest(0, [], lambda body: None, caller)
        for anywhere in (False, True):
            node.when_readable(lambda view: read.append("first"), lambda none: None, anywhere=anywhere, caller=request)
        await trio.sleep(0.1)
        node.when_readable(lambda view: read.append("second"), lambda none: None, caller=request)
        world.net.crash("caller")
        node.when_readable(lambda view: read.append("third"), lambda none: None, anywhere=True, caller=request)
        await trio.sleep(0.1)
        assert read == ["first", "first"]

    simulate(body)


@pytest.mark.slow
def test_a_lease_is_over_before_another_leader_can_write() -> None:
    """A leader that is cut off, with a client that still reaches it, must not read stale values from its lease."""

    async def body(world: SimWorld) -> int:
        group = SimGroup(world, 0, 3, KvMachine, lease_reads=True)
        group.start()
        old = await group.wait_leader()
        kv, reader = client(world, group), client(world, group, "reader")
        await kv.put("k", b"1")
        await reader.get("k")
        others = [server_name(0, p) for p in range(3) if p != old]
        world.net.isolate(server_name(0, old), [*others, "client"])
        acknowledged = [1]
        stale: list[int] = []
        served = [0]

        async def read_at_old() -> None:
            while True:
                floor = acknowledged[0]
                attempt = await reader._router.group(0, ahead=False).attempt(1, [b"k"], 0.05)
                reader._router.group(0, ahead=False).guess = server_name(0, old)
                if attempt.reply is not None and attempt.reply[0] == 0:
                    served[0] += 1
                    if int(attempt.reply[1]) < floor:
                        stale.append(int(attempt.reply[1]))
                await trio.sleep(0.005)

        reader._router.group(0, ahead=False).guess = server_name(0, old)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_at_old)
            for value in range(2, 40):
                await kv.put("k", str(value).encode())
                acknowledged[0] = value
            nursery.cancel_scope.cancel()
        assert not stale, f"stale reads: {stale}"
        return served[0]

    assert sum(simulate(body, seed=seed) for seed in range(1, 6)) > 0, (
        "the old leader served no read: nothing was tested"
    )


def test_leadership_is_handed_over_without_an_election_timeout() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        old = await group.wait_leader()
        kv = client(world, group)
        await kv.put("k", b"v")
        began = world.now()
        assert await group.peers[old].node.hand_over()
        new = await group.wait_leader()
        assert new != old and world.now() - began < 0.2
        assert await kv.get("k") == (b"v", 1)

    simulate(body)


async def idle_group(world: SimWorld) -> tuple[SimGroup, int]:
    """A group that has been idle for some seconds, and its leader."""
    group = SimGroup(world, 0, 3, KvMachine)
    group.start()
    leader = await group.wait_leader()
    await trio.sleep(5.0)
    return group, leader


def test_an_idle_group_sends_a_heartbeat_each_second_and_hands_over_at_once() -> None:
    async def body(world: SimWorld) -> None:
        group, leader = await idle_group(world)
        before = world.net.requests_total
        await trio.sleep(10.0)
        assert 18 <= world.net.requests_total - before <= 22
        assert group.leaders() == [leader]
        began = world.now()
        assert await group.peers[leader].node.hand_over() and await group.wait_leader() != leader
        assert world.now() - began < 0.2

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("how", ["killed", "paused", "cut off"])
def test_an_idle_group_elects_another_leader_as_fast_as_a_busy_one(how: str) -> None:
    """A killed leader closes its connections. Of any other, a client's request tells."""

    async def body(world: SimWorld) -> None:
        group, leader = await idle_group(world)
        term = group.peers[leader].node.core.state.term
        kv = client(world, group)
        others = [peer for peer in group.peers if peer != leader]
        await trio.sleep(world.seed / 10)
        began = world.now()
        if how == "killed":
            group.crash(leader)
        elif how == "paused":
            group.pause(leader)
        else:
            world.net.isolate(group.names[leader])
        if how != "killed":
            world._nursery.start_soon(kv.put, "k", b"v")
        while not any(group.peers[peer].node.is_leader() for peer in others):
            await trio.sleep(0.01)
        asked_s = 0.0 if how == "killed" else 2 * INITIAL_RESEND_DELAY_S
        assert world.now() - began < asked_s + RaftConfig().election_max_s
        assert max(group.peers[peer].node.core.state.term for peer in others) == term + 1

    for seed in range(1, 8):
        simulate(body, seed=seed)


@pytest.mark.medium
def test_a_snapshot_goes_on_where_it_was_cut_off() -> None:
    """The follower is behind the log's base; the link breaks in the middle of the snapshot, longer than the sender is
    patient; afterwards the chunks that had come are not sent again. The state before the snapshot is removed."""

    async def body(world: SimWorld) -> None:
        limits = NodeLimits(log_bytes=200_000, keep_bytes=0, behind_bytes=0, flush_idle_s=0.05, snapshot_patience_s=1.0)
        group = SimGroup(world, 0, 3, KvMachine, limits=limits)
        group.start()
        leader = await group.wait_leader()
        behind = server_name(0, (leader + 1) % 3)
        names = [server_name(0, p) for p in range(3)]
        world.net.isolate(behind, names)
        kv = client(world, group)
        for number in range(60):
            await kv.put(f"k{number}", bytes([number]) * 60_000)
        await trio.sleep(1.0)
        chunks: list[int] = []

        def watch(kind: str, now: float, source: str, target: str, data: bytes) -> None:
            if kind == "message" and target == behind:
                found = [m for m in decode_messages(b"\x81" + data) if isinstance(m, SnapshotChunk)]
                chunks.extend(m.number for m in found)
                if len(set(chunks)) == 6:
                    world.net.isolate(behind, names)

        world.net.on_event = watch
        world.net.rejoin(behind)
        with trio.fail_after(20):
            while len(set(chunks)) < 6:
                await trio.sleep(0.01)
        await trio.sleep(3.0)
        first_half = list(chunks)
        world.net.on_event = world._trace.add
        resumed: list[int] = []

        def watch_again(kind: str, now: float, source: str, target: str, data: bytes) -> None:
            if kind == "message" and target == behind:
                resumed.extend(m.number for m in decode_messages(b"\x81" + data) if isinstance(m, SnapshotChunk))

        world.net.on_event = watch_again
        world.net.rejoin(behind)
        wanted = group.peers[leader].node.rsm.applied
        with trio.fail_after(30):
            while group.peers[(leader + 1) % 3].node.rsm.applied.index < wanted.index:
                await trio.sleep(0.05)
        again = set(resumed) & set(first_half[:-1])
        assert len(resumed) > 3 and len(again) <= 2, f"sent {first_half}, then {resumed}"
        hashes = {p.node.rsm.state_hash() for p in group.peers.values()}
        assert len(hashes) == 1
        await trio.sleep(1.0)
        assert all(not spare_rows(peer) for peer in group.peers.values())

    simulate(body, seed=4)


def spare_rows(peer: SimPeer) -> list[bytes]:
    """The keys in the slot of state/ that is not live."""
    with peer.node.rsm.writer.engine.read() as txn:
        spare = 1 - read_live_slot(txn)
        return [key for table in peer.node.rsm.machine.tables for key, _ in txn.scan(f"{table}@{spare}")]


@pytest.mark.medium
def test_half_a_snapshot_is_removed_at_the_next_start() -> None:
    async def body(world: SimWorld) -> None:
        limits = NodeLimits(log_bytes=200_000, keep_bytes=0, behind_bytes=0, flush_idle_s=0.05)
        group = SimGroup(world, 0, 3, KvMachine, limits=limits)
        group.start()
        behind = ((await group.wait_leader()) + 1) % 3
        group.crash(behind)
        kv = client(world, group)
        for number in range(60):
            await kv.put(f"k{number}", bytes([number]) * 60_000)
        await trio.sleep(1.0)
        group.start(behind)
        with trio.fail_after(20):
            while not spare_rows(group.peers[behind]):
                await trio.sleep(0.01)
        group.crash(behind)
        world.net.isolate(group.names[behind], list(group.names.values()))
        group.start(behind)
        assert spare_rows(group.peers[behind]), "the crash came in the middle of the snapshot"
        await trio.sleep(1.0)
        assert not spare_rows(group.peers[behind]), "and half a snapshot is nobody's"
        world.net.rejoin(group.names[behind])
        with trio.fail_after(30):
            while group.peers[behind].node.rsm.applied.index < 60:
                await trio.sleep(0.05)

    simulate(body)


def test_without_space_only_deletes_pass_and_it_ends_by_itself() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = await group.wait_leader()
        kv = client(world, group)
        await kv.put("k", b"v")
        followers = [peer for peer in group.peers if peer != leader]
        for number, peer in enumerate(followers):
            assert await kv.put(f"with {number} followers short of space", b"v") == 1
            group.peers[peer].node.no_space = True
            await trio.sleep(0.3)  # two heartbeats
        with pytest.raises(Unavailable, match="space"):
            await kv.put("with two", b"v")
        assert await kv.get("k") == (b"v", 1)
        await kv.delete("k")
        group.peers[followers[0]].node.no_space = False
        await trio.sleep(0.3)
        assert await kv.put("with two", b"v") == 5

    simulate(body)


@pytest.mark.slow
def test_writes_that_wait_for_room_in_the_log_are_refused_once_space_is_short() -> None:
    """Up to 64 MiB may wait, which is as much as the reserve."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, config=RaftConfig(uncommitted_bytes_max=1000))
        group.start()
        leader = group.peers[await group.wait_leader()]
        clients = [client(world, group, f"client-{number}") for number in range(60)]
        for kv in clients:
            await kv.put("k", b"v")  # now it knows who leads
        refused: list[Client] = []

        async def put(kv: Client) -> None:
            try:
                await kv.put("k", bytes(1_000_000))
            except Unavailable:
                refused.append(kv)

        async with trio.open_nursery() as nursery:
            for kv in clients:
                nursery.start_soon(put, kv)
            await trio.sleep(0.01)
            for peer in group.peers.values():
                if peer is not leader:
                    peer.node.no_space = True
        assert len(refused) > 10

    simulate(body)


def test_a_leader_short_of_space_hands_over_to_a_peer_that_has_room() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        kv = client(world, group)
        for number in range(4):  # again and again: room comes and goes
            leader = await group.wait_leader()
            await trio.sleep(0.3)
            group.peers[leader].node.no_space = True
            assert await kv.put(f"{number}", b"v") == 1, "not refused"
            assert await group.wait_leader() != leader
            group.peers[leader].node.no_space = False

    simulate(body)


def test_nobody_hands_over_where_that_brings_no_space() -> None:
    """Two of three are short: whoever leads refuses what grows. Deletes go on under the same leader."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = await group.wait_leader()
        kv = client(world, group)
        for number in range(10):
            await kv.put(f"{number}", b"v")
        group.peers[(leader + 1) % 3].node.no_space = True
        await trio.sleep(0.3)
        group.peers[leader].node.no_space = True
        term = group.peers[leader].node.core.state.term
        for number in range(10):
            await kv.delete(f"{number}")
            await trio.sleep(0.5)
        assert group.leaders() == [leader]
        assert group.peers[leader].node.core.state.term == term

    simulate(body)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("commit_s", [0.2, 0.3, 0.4, 0.8, 1.5])
def test_a_group_elects_a_leader_and_keeps_it_though_a_commit_takes_longer_than_an_election(commit_s: float) -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = await group.wait_leader(30 * commit_s)
        term = group.peers[leader].node.core.state.term
        kv = client(world, group)
        for number in range(10):
            assert await kv.put(f"{number}", b"v", deadline_s=10 * commit_s) == 1
        assert (group.leaders(), group.peers[leader].node.core.state.term) == ([leader], term)

    for seed in range(3):
        simulate(body, seed=seed, disk=DiskConditions(commit_s=(0.9 * commit_s, 1.1 * commit_s)))


TRACE = """
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.scenarios.availability import raft_peer_down_5d
from tests.scenarios.sharded_lab import KVRAFT_3

async def body(world):
    await raft_peer_down_5d(world, KVRAFT_3)
    return world._trace.hexdigest(), world._trace.count

print(simulate(body, seed=9))
"""


@pytest.mark.slow
def test_equal_seeds_give_equal_traces_in_processes_with_different_hash_seeds() -> None:
    traces = set()
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            [sys.executable, "-c", TRACE], env=environment, capture_output=True, text=True, timeout=60, cwd=CHECKOUT
        )
        assert done.returncode == 0, done.stderr
        traces.add(done.stdout)
    assert len(traces) == 1, traces
