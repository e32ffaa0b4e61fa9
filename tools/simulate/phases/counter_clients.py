"""Long-running clients that work while an operator does, and know what their keys must hold.

Each key is a counter that one client increments with conditional writes. So each read can be checked on its own, even
after a recovery has made the versions jump, which the linearizability checker would not understand.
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

KEYS_PER_CLIENT = 3
MEAN_WRITE_PAUSE_S = 0.3
CLIENT_DEADLINE_S = 2.0


class WriteLost(AssertionError):
    """The error for a counter that lacks an acknowledged write, has a value that was never sent, or has reused a
    version."""


@dataclass(slots=True)
class CheckedCounter:
    """A key that holds a counter, with the bounds that each read must respect. `count` and `version` are the latest
    acknowledged ones, and `sent` is the highest count that was sent."""

    key: str
    count: int = 0
    version: int = 0
    sent: int = 0

    async def read(self, kv: Client) -> tuple[int, int]:
        """Read the counter, check it against its bounds, and return (count, version). Raises `WriteLost` or
        `KvError`."""
        # Take the lower bound before the call: a write that is acknowledged during the read need not be visible.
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
        """Read the counter, and add one with a conditional write. Raises `WriteLost` or `KvError`."""
        count, version = await self.read(kv)
        self.sent = max(self.sent, count + 1)
        self._record_reply(count + 1, await kv.put(self.key, b"%d" % (count + 1), version))

    def _record_reply(self, count: int, version: int) -> None:
        if count > self.count:
            if version <= self.version:
                raise WriteLost(f"{self.key} has got version {version} after {self.version}")
            self.count, self.version = count, version


def connect(cluster: SimCluster, controllers: Sequence[str], rng: Random) -> Client:
    """Return a client on a new host that knows only the addresses `controllers`. The world must use TCP."""
    rpc = cluster._world.net.rpc(cluster._client_host("program"))
    kv = make_client(rpc, controllers, rng, deadline_s=CLIENT_DEADLINE_S)
    kv._use(Runtime.with_driver(kv, FirstAttemptDriver(rpc)))  # type: ignore[arg-type]
    return kv


class CounterClient:
    """A client that keeps incrementing its own counters. Assign a new `kv` to simulate its restart."""

    def __init__(self, name: str, kv: Client, rng: Random) -> None:
        self.name = name
        self.kv = kv
        self.counters = [CheckedCounter(f"{name}/{number}") for number in range(KEYS_PER_CLIENT)]
        self._rng = rng

    def known_addresses(self) -> set[str]:
        """The addresses of all controllers and other peers that its client knows."""
        router = self.kv._router
        caller: ControllerCaller = router._look.__self__  # type: ignore[union-attr]
        return {*caller.addresses, *(address for _, address in router.peers())}

    async def run(self) -> None:
        """Increment random counters until cancelled, ignoring failed calls."""
        while True:
            await trio.sleep(self._rng.uniform(0, 2 * MEAN_WRITE_PAUSE_S))
            with suppress(KvError):
                await self._rng.choice(self.counters).increment(self.kv)

    async def write_all(self) -> None:
        """Increment each counter, retrying until the write is acknowledged."""
        for counter in self.counters:
            while True:
                with suppress(KvError):
                    await counter.increment(self.kv)
                    break
                await trio.sleep(0.1)
