"""The disks that a scenario of writes leaves on a simulated cluster, and their list of runs."""

from __future__ import annotations

import json
from pathlib import Path

import trio

from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.tools.inspect.helpers import read_in_process, run


def run_write_scenario(folder: Path, story, *, replicas: int = 1, seed: int = 1) -> Path:
    """Run `story(world, cluster)` on two groups, and write their directories."""

    async def body(world) -> None:
        cluster = SimCluster(world, controllers=1, replicas=replicas, shards=4, service=True)
        for gid in (0, 1, 2):
            cluster.group(gid).start()
        await cluster.controller_client().init({gid: cluster._servers(gid) for gid in (1, 2)}, deadline_s=30.0)
        await story(world, cluster)
        await trio.sleep(1)
        write_directories(cluster._raft_groups(), folder)

    simulate(body, seed=seed)
    return folder


def listed_runs(*arguments: object, code: int = 0) -> tuple[list[dict], dict]:
    with read_in_process():
        found, out, said = run("history", *arguments, "--json")
    assert found == code, said
    *runs, end = map(json.loads, out.splitlines())
    return runs, end


def text(*arguments: object) -> str:
    with read_in_process():
        return run("history", *arguments)[1]


def write_fork_side(folder: Path, key: str, *, compacts: bool, later_puts: int) -> Path:
    """Put "order", which is in group 2, and then the key."""

    async def story(world, cluster) -> None:
        kv = cluster.client()
        await kv.put("order", b"paid")
        await kv.put(key, b"lost")
        await trio.sleep(3)
        for peer in cluster.group(2).peers.values() if compacts else ():
            peer.node.compact_to(peer.node.status().last.index, False)
        await trio.sleep(3)
        for number in range(later_puts):
            await kv.put(f"k{number}", key.encode())

    return run_write_scenario(folder / key, story, replicas=2)
