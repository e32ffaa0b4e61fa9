"""Clients that run for long beside an operator, and know what their keys must hold.

Each key has one program, which counts it up by conditional writes. So a read can be judged alone, also after a recovery has
made the versions jump, which the checker of histories would not understand.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random

import trio

from shardkv.client.api import Client, make_client
from shardkv.client.controller_caller import ControllerCaller
from shardkv.client.runtime import Runtime
from shardkv.errors import KvError, NoKey
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.tcp import FirstAttemptDriver

KEYS = 3
THINK_S = 0.3
DEADLINE_S = 2.0


class WriteLost(AssertionError):
    """A key lacks a write that was acknowledged, has one that nobody has sent, or has got a version twice."""


@dataclass(slots=True)
class CheckedCounter:
    """A key. `count` and `version` are the last ones that anybody was told, and `sent` the highest count that was sent."""

    key: str
    count: int = 0
    version: int = 0
    sent: int = 0

    async def read(self, kv: Client) -> tuple[int, int]:
        """The count and the version. Raises `WriteLost` and `KvError`."""
        least = self.count
        try:
            value, version = await kv.get(self.key)
        except NoKey:
            value, version = b"0", 0
        if not least <= int(value) <= self.sent:
            raise WriteLost(f"{self.key} is {int(value)}, but {least} was acknowledged, and {self.sent} was sent")
        self._record_reply(int(value), version)
        return int(value), version

    async def increment(self, kv: Client) -> None:
        """Raises `WriteLost` and `KvError`."""
        count, version = await self.read(kv)
        self.sent = max(self.sent, count + 1)
        self._record_reply(count + 1, await kv.put(self.key, b"%d" % (count + 1), version))

    def _record_reply(self, count: int, version: int) -> None:
        if count > self.count:
            if version <= self.version:
                raise WriteLost(f"{self.key} has got version {version} after {self.version}")
            self.count, self.version = count, version


def connect(cluster: SimCluster, controllers: Sequence[str], rng: Random) -> Client:
    """A client on a new host, in a world with TCP, that was given these addresses."""
    rpc = cluster._world.net.rpc(cluster._client_host("program"))
    kv = make_client(rpc, controllers, rng, deadline_s=DEADLINE_S)
    kv._use(Runtime.with_driver(kv, FirstAttemptDriver(rpc)))  # type: ignore[arg-type]
    return kv


class CounterClient:
    """Counts its keys up. Give it another `kv` to restart it."""

    def __init__(self, name: str, kv: Client, rng: Random) -> None:
        self.name = name
        self.kv = kv
        self.counters = [CheckedCounter(f"{name}/{number}") for number in range(KEYS)]
        self._rng = rng

    def known_addresses(self) -> set[str]:
        """The addresses of all controllers and other peers that its client knows."""
        router = self.kv._router
        caller: ControllerCaller = router._look.__self__  # type: ignore[union-attr]
        return {*caller.addresses, *(address for _, address in router.peers())}

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await trio.sleep(self._rng.uniform(0, 2 * THINK_S))
            with suppress(KvError):
                await self._rng.choice(self.counters).increment(self.kv)

    async def write_all(self) -> None:
        """Return when each key has been written."""
        for counter in self.counters:
            while True:
                with suppress(KvError):
                    await counter.increment(self.kv)
                    break
                await trio.sleep(0.1)
