"""The base class of both clusters of the fixture `shardkv_both`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from shardkv.client.api import Client
from shardkv.ctrler.api import ControllerClient
from shardkv.tools.testkit.harness.call_log import records_calls
from shardkv.tools.testkit.harness.cluster import Cluster


class AwaitCheckedCluster(Cluster):
    """A cluster of `shardkv_both` gives out clients on which a forgotten `await` fails the test."""

    @records_calls
    def client(self, *, peer: str | None = None, **options: Any) -> AbstractAsyncContextManager[Client]:
        """Connect a client as `Cluster.client` does. `SimCluster.client` is skipped on purpose: it takes other
        arguments, and sets no deadline."""
        return self._with_await_check(Cluster.client(self, peer=peer, **options))

    @asynccontextmanager
    async def _with_await_check(self, connection: AbstractAsyncContextManager[Client]) -> AsyncIterator[Client]:
        __tracebackhide__ = True
        async with connection as kv:
            yield self._faults.awaits.watch(kv)

    @records_calls
    def controller_client(self, *, peer: str | None = None) -> ControllerClient:
        """Return a client of the controllers, as `Cluster.controller_client` describes."""
        return self._faults.awaits.watch(super().controller_client(peer=peer))  # type: ignore[safe-super]
