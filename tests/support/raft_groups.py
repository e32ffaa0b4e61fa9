"""Write to a simulated Raft group, and read what its peers have stored."""

from __future__ import annotations

import trio

from shardkv.client.api import Client, make_group_client
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.storage import read_entries
from shardkv.raftlog.types import EntryKind, VotingMode
from shardkv.store.memory_engine import MemoryDisk
from shardkv.tools.testkit.sim_cluster.group import SimGroup, server_name
from shardkv.tools.testkit.sim_cluster.world import SimWorld

SMALL = NodeLimits(log_bytes=2_000, keep_bytes=500, flush_idle_s=0.1)


def client(world: SimWorld, group: SimGroup, name: str = "client") -> Client:
    return make_group_client(world.net.rpc(world._host(name)), group._addresses, rng=world.rng(name))


def disk(world: SimWorld, peer: int, kind: str) -> MemoryDisk:
    return world._disks[server_name(0, peer), kind]


async def put_some(kv: Client, count: int = 30) -> None:
    for number in range(count):
        await kv.put(f"k{number % 7}", b"x" * 50 + str(number).encode())


async def wait_until_recovered(group: SimGroup, peer: int, within_s: float = 10.0) -> None:
    """The peer counts again, has a state, and has applied what the leader has."""
    with trio.fail_after(within_s):
        while True:
            await trio.sleep(0.02)
            alive = group.peers.get(peer)
            leaders = group.leaders()
            if alive is None or not leaders:
                continue
            state, leading = alive.node.core.state, group.peers[leaders[0]].node
            done = alive.node.rsm.applied == leading.rsm.applied and leading.core.state.commit == state.commit
            if state.mode is VotingMode.VOTER and not state.needs_snapshot and done:
                assert alive.node.rsm.state_hash() == leading.rsm.state_hash()
                return


def logged_commands(peer):
    with peer.node.log.engine.read() as txn:
        return [(entry.level, entry.data) for entry in read_entries(txn) if entry.kind is EntryKind.COMMAND]
