"""A change freezes only a limited number of bytes at a time, and always at least one shard."""

import pytest

from shardkv.config import shard_of
from shardkv.ctrler import freeze_limit
from shardkv.ctrler.move_calls import MoveCalls
from shardkv.ctrler.moves import Mover
from shardkv.raftlog import features
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.protocol import Freeze, encode_command

pytestmark = pytest.mark.virtual

SHARDS = 8


@pytest.mark.medium
@pytest.mark.parametrize(("shard_bytes", "at_once"), [(100, 4), (4_000, 2), (30_000, 1)])
def test_large_shards_are_frozen_one_after_the_other(monkeypatch, shard_bytes, at_once):
    monkeypatch.setattr(freeze_limit, "MAX_FROZEN_BYTES_PER_GROUP", 10_000)
    frozen, counts, command = set(), [], MoveCalls.command

    async def watched(self, group, step, sent):
        if step == "freeze":
            frozen.add(sent.shard)
            counts.append(len(frozen))
        reply = await command(self, group, step, sent)
        if step == "install":
            frozen.discard(sent.shard)
        return reply

    monkeypatch.setattr(MoveCalls, "command", watched)

    async def body(world):
        cluster = SimCluster(
            world, controllers=1, replicas=1, shards=SHARDS, service=True, level=features.GROUP_IDENTITIES
        )
        cluster.group(0).start()
        control, kv = cluster.controller_client(), cluster.client()
        await control.init({1: cluster.start_group(1)._addresses})
        keys = {shard_of(key, SHARDS): key for key in (b"k%d" % n for n in range(200))}.values()
        await kv.put_many(dict.fromkeys(keys, bytes(shard_bytes)), check=True)
        await control.join({2: cluster.start_group(2)._addresses})
        assert [len((await kv.get(key)).value) for key in keys] == [shard_bytes] * SHARDS

    simulate(body)
    assert (len(counts), max(counts)) == (4, at_once)


def test_only_the_groups_of_a_frozen_shard_wait():
    limit, large = freeze_limit.FrozenBytesLimit(), 2 * freeze_limit.MAX_FROZEN_BYTES_PER_GROUP
    with limit.reserve((1, 2), large):
        assert limit.has_room((3, 4), large) and not limit.has_room((5, 2), 1)
    assert limit.has_room((5, 2), large)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_a_shard_that_is_frozen_already_moves_first(monkeypatch, seed):
    monkeypatch.setattr("shardkv.ctrler.attempt.MAX_CONCURRENT_MOVES", 1)
    begun, move = [], Mover.move
    monkeypatch.setattr(Mover, "move", lambda self, one: (begun.append(one.shard), move(self, one))[1])

    async def body(world):
        cluster = SimCluster(world, controllers=1, replicas=1, shards=SHARDS)
        controller = cluster._controller().controller
        await cluster._set_up(controller)
        addresses = cluster.start_group(2)._addresses
        shard = (await controller.current())[0].join({2: ["b"]}).shards_of(2)[2]
        source = await controller.directory.group(1)
        await source.command(encode_command(Freeze(shard, 2, 2, tuple(addresses))), deadline_s=10)
        begun.clear()
        await controller.join({2: addresses})
        assert begun[0] == shard and len(begun) == 4

    simulate(body, seed=seed)
