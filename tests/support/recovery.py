"""Lose the controllers or a group of a simulated cluster, and recover them."""

from __future__ import annotations

from contextlib import ExitStack

import trio

from shardkv.config import shard_of
from shardkv.machine.group_machine import GroupMachine
from shardkv.peer.standing import ControllerCheckIn
from shardkv.raftlog.storage import SlotReadTxn, read_live_slot
from shardkv.store.memory_engine import MemoryEngine
from shardkv.tools.backup.floor import FLOOR_EPOCH_MS
from shardkv.tools.inspect.disk.peer_directory import PeerView
from shardkv.tools.recovery.copies import source_from_surviving_peer
from shardkv.tools.recovery.recovery import Recovery
from shardkv.tools.simulate.phases.controller_rebuild import copy_with_new_controllers, group_addresses
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.world import simulate

KEYS = {b"k%d" % number: b"v%d" % number for number in range(12)}
SHARDS = 4


async def check_has_all_keys(cluster):
    kv = cluster.client(deadline_s=20)
    assert {key: (await kv.get(key)).value for key in KEYS} == KEYS


def shard_state(cluster, gid, shard):
    peer = cluster.group(gid).peers[0]
    return peer.machine.record(peer.node.view, shard).state


async def lose_controllers_while(cluster, holds, shard, gid):
    """They move a shard until `holds()`. Returns the cluster with new ones."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.controller_client().move, shard, gid)
        await cluster._world._until(holds, 0.0002)
        cluster.store.crash()
        nursery.cancel_scope.cancel()
    return copy_with_new_controllers(cluster)


def standing_of(cluster, gid, past, files=None):
    caller = cluster.controller_client()._group
    return ControllerCheckIn(caller, gid, {f"server-{gid}-0": f"server-{gid}-0"}, lambda: past, files)


IN = {shard: next(key for key in KEYS if shard_of(key, SHARDS) == shard) for shard in range(SHARDS)}
"""A key of each shard. Group 1 has the shards 0 and 2, and group 2 the others."""


def run_with_filled_cluster(body, replicas=1, seed=1):
    async def whole(world):
        cluster = await start_cluster(world, groups=2, replicas=replicas, ctrl_peers=1, shards=SHARDS)
        await cluster.client().put_many(KEYS)
        with ExitStack() as stack:
            await body(cluster, stack)

    simulate(whole, limit_s=400.0, seed=seed)


def source_from_disk(cluster, stack, gid, peer=0):
    """The source that a copy of the peer's disk is now."""
    world, machine, name = cluster._world, GroupMachine(SHARDS), cluster.group(gid).names[peer]
    log, meta = (stack.enter_context(MemoryEngine(world._disks[name, kind].copy()).read()) for kind in ("log", "state"))
    state = SlotReadTxn(
        meta, {"meta": "meta", **{table: f"{table}@{read_live_slot(meta)}" for table in machine.tables}}
    )
    return source_from_surviving_peer(
        stack, gid, peer, PeerView(log, meta, state, machine), lambda: world._wall_ms(name)
    )


async def recover(cluster, lost, sources, new=(), **options):
    def wall_ms():
        return FLOOR_EPOCH_MS + int(trio.current_time() * 1000)

    recovery = Recovery(
        cluster.controller_client(), lost, sources, targets=new, silence_s=0.05, wall_ms=wall_ms, **options
    )
    plan = await recovery.plan()
    return plan and await recovery.carry_out(plan, {gid: group_addresses(cluster)[gid] for gid in new})
