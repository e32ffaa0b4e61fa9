"""Addresses that are not, or no longer, those of the group that they are listed for."""

from __future__ import annotations

import pytest
import trio

from shardkv.ctrler.config_store import ConfigStore, config_key
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.shards import State
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

pytestmark = pytest.mark.virtual


class DiesBeforeTheEnd:
    """A config store whose controller dies when it is about to write a record."""

    def __init__(self, store: ConfigStore, key: str) -> None:
        self.scope = trio.CancelScope()
        self.get = store.get
        self._put = store.put
        self._key = key

    async def put(self, key: str, value: bytes, version: int) -> int:
        """See `ConfigStore.put`."""
        if key == self._key:
            self.scope.cancel()
            await trio.lowlevel.checkpoint()
        return await self._put(key, value, version)


async def serving(cluster: SimCluster, gid: int) -> list[int]:
    """The shards that a group serves."""
    peer = cluster.group(gid).peers[await cluster.group(gid).wait_leader()]
    assert isinstance(peer.machine, GroupMachine)
    return [row.shard for row in peer.machine.shard_table(peer.node.view) if row.state == State.SERVING.name.lower()]


def test_a_shard_is_not_installed_in_a_group_that_has_one_of_the_addresses() -> None:
    """One of the addresses of group 3 belongs to a server of group 2 by now, and it is asked first. The controller dies
    before the change is over; another one finishes it while that server is away."""

    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, shards=2)
        first = cluster._controller()
        await cluster._set_up(first.controller)
        for gid in (2, 3):
            await cluster.start_group(gid).wait_leader()
        client = cluster.client()
        await client.put("a", b"old")
        store = first.controller.records.store = DiesBeforeTheEnd(first.controller.records.store, config_key(2))
        with store.scope:
            await first.controller.join({3: ("server-2-0", "server-3-1", "server-3-2")})
        assert store.scope.cancelled_caught
        assert await serving(cluster, 2) == []
        cluster.group(2).crash(0)
        second = cluster._controller().controller
        await second.init_controller()
        cluster.group(2).start(0)
        owners = (await second.current())[0].shards
        assert {gid: await serving(cluster, gid) for gid in (1, 2, 3)} == {
            gid: [shard for shard, owner in enumerate(owners) if owner == gid] for gid in (1, 2, 3)
        }
        assert 3 in owners
        assert await cluster.client().get("a") == (b"old", 1)

    simulate(body, limit_s=1e4)
