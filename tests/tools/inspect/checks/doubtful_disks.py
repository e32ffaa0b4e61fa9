"""The disks of one cluster in each condition that can make an answer wrong.

The truth is always the same: `KEY` was red in group 1, its shard has moved to group 2, and there it became blue.
`BYSTANDER` is green, and has never left group 1. Only group 2 has trouble.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import trio

from shardkv.config import shard_of
from shardkv.places import log_file
from shardkv.tools.demos.stories import STORY_NODE_LIMITS
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

SHARDS = 4
KEY, NEIGHBOUR, BYSTANDER = (
    next(key for number in range(99) if shard_of((key := f"key-{number}").encode(), SHARDS) == shard)
    for shard in range(3)
)

CONDITIONS = {
    "healthy": ("blue", "blue", "blue"),
    "compacted": ("compacted", "compacted", "compacted"),
    "one-behind": ("blue", "moved", "blue"),
    "fork": ("blue", "moved-forked", "moved-forked"),
    "compacted-fork": ("forgetful", "moved-forked", "moved-forked"),
    "fork-before-the-move": ("blue", "red-forked", "red-forked"),
    "old-majority": ("blue", "moved", "moved"),
    "old-group": ("red", "red", "red"),
    "old-group-gone-on": ("red-forked", "red-forked", "red-forked"),
    "old-by-its-events": ("moved", "moved", "moved"),
    "stale-minority": (None, "moved", None),
    "missing-group": (None, None, None),
    "gap": ("forgetful", "forgetful", "forgetful"),
    "damage": ("damaged", "moved", "damaged"),
}
"""The moment from which each peer of group 2 has its directory."""


def write_all_conditions(folder: Path) -> None:
    """Write a cluster's directory for each of `CONDITIONS`."""
    moments = folder / "moments"
    for fork_at in (None, "red", "moved"):
        _simulate_and_save(moments, fork_at)
    shutil.copytree(moments / "compacted", moments / "forgetful", ignore=shutil.ignore_patterns("past"))
    shutil.copytree(moments / "blue", moments / "damaged")
    for file in (moments / "damaged").glob("server-2-*/*/data.mdb"):
        file.write_bytes(bytes(file.stat().st_size))
    for name, sources in CONDITIONS.items():
        shutil.copytree(moments / "blue", folder / name, ignore=shutil.ignore_patterns("server-2-*"))
        for peer, source in enumerate(sources):
            if source:
                shutil.copytree(moments / source / f"server-2-{peer}", folder / name / f"server-2-{peer}")
    for peer in range(3):
        file = log_file(folder / "old-by-its-events", f"server-2-{peer}")
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps({"event": "recovered", "boot": 5, "term": 9}) + "\n")
    shutil.rmtree(moments)


def _simulate_and_save(folder: Path, fork_at: str | None) -> None:
    """Write the disks at each moment. Or go another way from the moment `fork_at` on, and write only the end of
    that."""

    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, controllers=1, replicas=3, shards=SHARDS, service=True, limits=STORY_NODE_LIMITS)
        for gid in (0, 1, 2):
            cluster.group(gid).start()
        controllers, kv, group = cluster.controller_client(), cluster.client(), cluster.group(2)
        await controllers.init({gid: cluster._servers(gid) for gid in (1, 2)}, deadline_s=30.0)
        assert (await controllers.query()).shards[:3] == (1, 2, 1)
        await kv.put(BYSTANDER, b"green")

        async def compact() -> None:
            for peer in group.peers.values():
                peer.node.compact_to(peer.node.status().last.index, False)

        steps = {
            "red": lambda: kv.put(KEY, b"red"),
            "moved": lambda: controllers.move(0, 2, deadline_s=30.0),
            "blue": lambda: kv.put(KEY, b"blue"),
            "compacted": compact,
        }
        for moment, step in steps.items():
            await step()
            await trio.sleep(2)
            if fork_at is None:
                write_directories(cluster._raft_groups(), folder / moment)
            elif fork_at == moment:
                group.crash()
                group.start()
                for _ in range(8):
                    await kv.put(NEIGHBOUR, b"grey")
                await trio.sleep(2)
                write_directories([group], folder / f"{moment}-forked")
                return

    simulate(body, seed=1)
