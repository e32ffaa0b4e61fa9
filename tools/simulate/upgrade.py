"""An operator who raises the level of the cluster, while everything else happens."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import trio

from shardkv.ctrler.api import upgrade
from shardkv.errors import KvError
from shardkv.raftlog.types import LEVEL
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster


class UpgradeBroken(AssertionError):
    """The controllers have said that the cluster is upgraded, and it is not."""


class UpgradeOperator:
    """The upgrade of one cluster."""

    def __init__(self, cluster: SimCluster, nemesis: Nemesis) -> None:
        self._cluster = cluster
        self._nemesis = nemesis

    async def run_during_faults(self, rng: Random, within_s: float) -> None:
        """Ask at a random moment, and perhaps not wait for the end. Half of the operators try again until it is done; after
        the others, groups may stay behind until a shard moves."""
        client, persistent = self._cluster.controller_client(), rng.random() < 0.5
        while True:
            await trio.sleep(rng.uniform(0, within_s / 2))
            with suppress(KvError):
                await upgrade(client, LEVEL, rng.choice((0.05, 1.0, 20.0)))
                self._nemesis.record_event("an upgrade during the faults")
                return
            if not persistent:
                return

    async def finish(self) -> None:
        """Ask until it is done, and look at the groups. One that is down for good would hold it up."""
        client = self._cluster.controller_client()
        while True:
            with suppress(KvError):
                before = await client.query()
                if self._nemesis.gone & before.groups.keys():
                    return
                await upgrade(client, LEVEL)
                if await client.query() == before:
                    break
            await trio.sleep(0.5)
        for gid in (0, *before.groups):
            levels = [peer.level.committed() for peer in self._cluster.group(gid).peers.values()]
            if LEVEL not in levels:
                raise UpgradeBroken(f"after the upgrade, the peers of group {gid} are at the levels {levels}")
