"""A change freezes only a limited number of bytes at a time, and always at least one shard."""

import pytest
import trio

from shardkv.config import shard_of
from shardkv.ctrler import freeze_limit
from shardkv.ctrler.moves import Mover
from shardkv.raftlog import features
from shardkv.tools.sim.cluster import SimCluster
from shardkv.tools.sim.world import simulate

SHARDS = 8


@pytest.mark.parametrize(("shard_bytes", "at_once"), [(100, 4), (4_000, 2), (30_000, 1)])
def test_large_shards_are_frozen_one_after_the_other(monkeypatch, shard_bytes, at_once):
    monkeypatch.setattr(freeze_limit, "FROZEN_BYTES", 10_000)
    frozen, counts, command = set(), [], Mover._command

    async def watched(self, group, step, sent):
        if step == "freeze":
            frozen.add(sent.shard)
            counts.append(len(frozen))
        reply = await command(self, group, step, sent)
        if step == "install":
            frozen.discard(sent.shard)
        return reply

    monkeypatch.setattr(Mover, "_command", watched)

    async def body(world):
        cluster = SimCluster(world, controllers=1, replicas=1, shards=SHARDS, service=True, level=features.IDENTITIES)
        cluster.group(0).start()
        control, kv = cluster.controller_client(), cluster.client()
        await control.init({1: cluster.start_group(1)._addresses})
        keys = {shard_of(key, SHARDS): key for key in (b"k%d" % n for n in range(200))}.values()
        await kv.put_many(dict.fromkeys(keys, bytes(shard_bytes)), check=True)
        await control.join({2: cluster.start_group(2)._addresses})
        assert [len((await kv.get(key)).value) for key in keys] == [shard_bytes] * SHARDS

    simulate(body)
    assert (len(counts), max(counts)) == (4, at_once)


async def test_other_groups_and_a_shard_that_is_frozen_already_do_not_wait(autojump_clock):
    limit, large = freeze_limit.FreezeLimit(), 2 * freeze_limit.FROZEN_BYTES
    async with limit.reserve((1, 2), large), limit.reserve((3, 4), large), limit.reserve((1, 2), 1, at_once=True):
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            async with limit.reserve((5, 2), 1):
                pass
    async with limit.reserve((5, 2), large) as waited:
        assert not waited
