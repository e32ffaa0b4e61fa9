"""Change the configuration of a simulated cluster, and stop a move at a chosen step."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio

from shardkv.client.api import Client
from shardkv.ctrler.api import ControllerClient
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.groups import ShardGroup
from shardkv.ctrler.methods import ControllerMethod
from shardkv.ctrler.move_calls import MoveCalls
from shardkv.errors import KvError, Refused
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.shards import State
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.replies import Reply


class Operator:
    """A cluster with groups 1 and 2, and a client of its controllers."""

    def __init__(self, cluster: SimCluster, nursery: trio.Nursery) -> None:
        self.cluster, self.nursery, self.net = cluster, nursery, cluster._world.net
        rpc = self.net.rpc(cluster._world._host("operator"))
        self.client = ControllerClient(rpc, cluster.store._addresses, cluster._world.rng("operator"))

    async def begin(self, change: Callable[[], Awaitable[int]]) -> None:
        async def ask() -> None:
            with suppress(KvError):
                await change()

        self.nursery.start_soon(ask)
        await trio.sleep(2)

    async def join_a_stopped_group(self, gid: int, request: bytes | None = None) -> None:
        other = self.cluster.controller_client()
        await self.begin(partial(other.join, {gid: self.cluster._servers(gid)}, request=request))

    def lose_replies(self, method: ControllerMethod) -> None:
        """For a second, each time the client calls this method."""
        call = self.client._call

        async def heal() -> None:
            await trio.sleep(1)
            self.net.heal()

        async def lossy(*args: Any) -> Any:
            if args[0] is method:
                for peer in self.cluster.store._addresses:
                    self.net.block(peer, "operator")
                self.nursery.start_soon(heal)
            return await call(*args)

        self.client._call = lossy  # type: ignore[method-assign, assignment]

    async def move_to_a_group_that_is_then_cut_off(self, patch: pytest.MonkeyPatch) -> tuple[Client, bytes]:
        """Group 2 installs a shard, and the controllers never hear that. Returns a client, and a key of the shard."""
        config = await self.client.query()
        shard = config.shards_of(1)[0]
        command = MoveCalls.command

        async def cut(calls: MoveCalls, group: ShardGroup, step: str, sent: Any) -> Reply:
            if step == "install":
                patch.undo()
                await command(calls, group, step, sent)
                for peer in self.cluster._servers(2):
                    self.net.isolate(peer, self.cluster.store._addresses)
            return await command(calls, group, step, sent)

        patch.setattr(MoveCalls, "command", cut)
        await self.begin(partial(self.client.move, shard, 2))
        return self.cluster.client(), next(key for n in range(99) if config.shard_of(key := b"k%d" % n) == shard)


KEYS = [b"k%d" % number for number in range(24)]


def with_two_groups(body: Callable[[SimCluster, Controller], Awaitable[None]], *, seed: int = 1) -> None:
    """Group 1 owns all and holds the keys; groups 2 and 3 run."""

    async def whole(world: SimWorld) -> None:
        cluster = SimCluster(world, shards=4, page_bytes=1)
        controller = cluster._controller().controller
        await cluster._set_up(controller)
        for gid in (2, 3):
            cluster.start_group(gid)
            await cluster.group(gid).wait_leader()
        client = cluster.client()
        for key in KEYS:
            await client.put(key, b"v")
        await body(cluster, controller)

    simulate(whole, limit_s=200.0, seed=seed)


async def served_shards(cluster: SimCluster, gid: int) -> dict[int, int]:
    """shard -> its rows, of those that a group serves."""
    group = cluster.group(gid)
    peer = group.peers[await group.wait_leader()]
    assert isinstance(peer.machine, GroupMachine)
    records = {shard: peer.machine.record(peer.node.view, shard) for shard in range(4)}
    return {shard: record.rows for shard, record in records.items() if record.state is State.SERVING}


async def check_serves_all_keys(cluster: SimCluster) -> None:
    client = cluster.client(deadline_s=5.0)
    for key in KEYS:
        assert (await client.get(key))[0] == b"v"
        await client.put(key, b"v")


def hook_move_step(patch: pytest.MonkeyPatch, step: str, then: Callable[[], None], *, after: bool = False) -> None:
    """`then` is called once, when a move comes to this step, or once the group has answered it."""
    command, called = MoveCalls.command, []

    async def watched(self: MoveCalls, group: Any, what: str, sent: Any) -> Any:
        if what == step and not after and not called:
            called.append(then())
        reply = await command(self, group, what, sent)
        if what == step and after and not called:
            called.append(then())
        return reply

    patch.setattr(MoveCalls, "command", watched)


async def record_outcome(change: Awaitable[int], told: list[str]) -> None:
    try:
        told.append(str(await change))
    except Refused as refused:
        told.append(str(refused))
