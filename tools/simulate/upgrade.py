"""A simulated operator who raises the cluster's feature level during the faults."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import trio

from shardkv.ctrler.api import upgrade_cluster_level
from shardkv.errors import KvError
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster


class UpgradeBroken(AssertionError):
    """The error for an upgrade that the controllers reported as finished, although a group is still at an older
    level."""


class UpgradeOperator:
    """The simulated operator who upgrades one cluster, and checks the result."""

    def __init__(self, cluster: SimCluster, nemesis: Nemesis) -> None:
        self._cluster = cluster
        self._nemesis = nemesis

    async def run_during_faults(self, rng: Random, within_s: float) -> None:
        """Request the upgrade at a random time within half of `within_s`, sometimes with too short a deadline to see it
        finish.

        Half of the operators retry until it succeeds. The others give up, and groups may then stay at the old level
        until a shard moves.
        """
        client, persistent = self._cluster.controller_client(), rng.random() < 0.5
        while True:
            await trio.sleep(rng.uniform(0, within_s / 2))
            with suppress(KvError):
                await upgrade_cluster_level(client, HIGHEST_LEVEL, rng.choice((0.05, 1.0, 20.0)))
                self._nemesis.record_event("an upgrade during the faults")
                return
            if not persistent:
                return

    async def finish(self) -> None:
        """Repeat the upgrade until it succeeds, and raise `UpgradeBroken` if a group is not at the new level. Return at
        once if the configuration contains a lost group, which would block the upgrade."""
        client = self._cluster.controller_client()
        while True:
            with suppress(KvError):
                before = await client.query()
                if self._nemesis.gone & before.groups.keys():
                    return
                await upgrade_cluster_level(client, HIGHEST_LEVEL)
                # If the configuration has changed meanwhile, `before` may list groups that the upgrade did not cover.
                if await client.query() == before:
                    break
            await trio.sleep(0.5)
        for gid in (0, *before.groups):
            levels = [peer.level.committed() for peer in self._cluster.group(gid).peers.values()]
            if HIGHEST_LEVEL not in levels:
                raise UpgradeBroken(f"after the upgrade, the peers of group {gid} are at the levels {levels}")
