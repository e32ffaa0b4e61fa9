"""What a large move does to the windows of its groups."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest
import trio

from shardkv import disks
from shardkv.peer.past import TARGET_FRAME_BYTES, _read_old_rows_for_frame
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.undo_window import open_undo_window
from shardkv.tools.inspect.messages.time_query import format_iso_time
from shardkv.tools.inspect.text.time_parser import parse_time
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.tools.inspect.helpers import read_in_process
from tests.tools.inspect.point_in_time_sweep import SMALL

pytestmark = pytest.mark.virtual


@pytest.mark.slow
@pytest.mark.parametrize(
    ("budget", "skipped", "then"),
    [
        *((1 << 21, True, then) for then in ("writes", "idles", "rejoins", "restarts and rejoins")),
        (1 << 24, False, "writes"),
    ],
)
def test_only_a_large_initial_copy_is_left_out(tmp_path, budget, skipped, then):
    rows, states = {b"k%d" % n: bytes(1000) for n in range(100)}, {}

    async def body(world) -> None:
        world._past_bytes, limits = budget, replace(SMALL, flush_bytes=10_000, log_bytes=20_000)
        cluster = SimCluster(world, controllers=1, replicas=1, shards=2, service=True, limits=limits, page_bytes=4000)
        for gid in (0, 1, 2):
            cluster.group(gid).start()
        ctrl, kv = cluster.controller_client(), cluster.client()
        await ctrl.init({1: cluster._servers(1)}, deadline_s=30.0)
        await kv.put_many(rows, check=True)

        async def overwrite(value: bytes) -> None:
            for key in list(rows)[:6]:
                await trio.sleep(0.05)
                states[world._wall_ms("model")] = dict(rows)
                await trio.sleep(0.05)
                await kv.put(key, value)
                rows[key] = value

        await overwrite(b"before the join")
        await ctrl.join({2: cluster._servers(2)})
        if then == "idles":
            await trio.sleep(15)
            states[world._wall_ms("model")] = dict(rows)
        else:
            await overwrite(b"right after the join")
            await trio.sleep(3)
            await overwrite(b"later")
        await trio.sleep(3)
        await ctrl.leave([2 if "rejoins" in then else 1])
        if "rejoins" in then:
            await trio.sleep(3)
            if "restarts" in then:
                cluster.group(2).crash()
                cluster.group(2).start()
            await ctrl.join({2: cluster._servers(2)})
        await overwrite(b"after a second move")
        await trio.sleep(3)
        write_directories(cluster._raft_groups(), tmp_path)

    simulate(body, seed=1, limit_s=400.0)
    for name, has_gap in (("server-1-0", False), ("server-2-0", skipped)):
        with open_peer(tmp_path / name) as peer, open_undo_window(peer) as window:
            assert (window.first.index > 0) == has_gap
    with read_in_process():
        with pytest.raises(disks.DiskError, match="the earliest time") as refused:
            disks.cluster_state(tmp_path, at=format_iso_time(min(states) - 86_400_000))
        assert parse_time(str(refused.value).split()[-1]) < min(states)
        for at, expected in list(states.items())[::3]:
            found = disks.cluster_state(tmp_path, at=format_iso_time(at)).values
            assert {key: value for key, (value, _) in found.items()} == expected


@pytest.mark.medium
def test_old_rows_are_those_that_single_reads_find():
    rng, names = Random(1), sorted(b"%d" % n + end for n in range(30) for end in (b"", b"\0"))
    for _ in range(100):
        stored = {key: bytes(rng.choice((0, 1, 100_000))) for key in rng.sample(names, rng.randrange(60))}
        keys = sorted(rng.sample(names, rng.randrange(1, 60)))
        with MemoryEngine(MemoryDisk(("t",))).write() as txn:
            txn._put_rows("t", list(stored.items()))
            found = _read_old_rows_for_frame(txn, "t", keys)
        assert found == [stored.get(key) for key in keys[: len(found)]]
        assert (
            len(found) == len(keys)
            or TARGET_FRAME_BYTES <= sum(map(len, filter(None, found))) < TARGET_FRAME_BYTES + 100_000
        )
