"""The clients that `Cluster.controller_client` gives to a test."""

from __future__ import annotations

from collections.abc import Callable
from random import Random, SystemRandom
from typing import Any

from shardkv.client.controller_caller import ControllerCaller
from shardkv.ctrler.api import ControllerClient
from shardkv.raftlog.net.base import RpcClient
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.tools.cluster.files.settings import Manifest
from shardkv.tools.testkit.harness.awaits import check_in_trio
from shardkv.tools.testkit.harness.kept_connections import shared_or_new_rpc_client
from shardkv.tools.testkit.harness.membership_gate import GatedClient, MembershipGate


class _PinnedCaller(ControllerCaller):
    """A caller that sends every request to one controller, whatever replies say about the leader or other
    controllers."""

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in ("addresses", "likely_leader") or name not in vars(self):
            super().__setattr__(name, value)


def pinned_controller_client(rpc: RpcClient, address: str, rng: Random) -> GatedClient:
    """Return a client that sends each request to the controller at `address`, and follows no redirect to the leader."""
    client = GatedClient(rpc, [address], rng)
    client._group = _PinnedCaller(rpc, [address], rng=rng)
    return client


class ConnectsForEachCall(GatedClient):
    """A client of the controllers that connects for each call, so it needs no `async with` and works in any event loop.

    `manifest()` returns the cluster's current settings, with the controllers' addresses. The client remembers which
    controller has answered last, and asks that one first. With `only`, it asks only the controller at that address.
    """

    def __init__(self, manifest: Callable[[], Manifest], gate: MembershipGate, only: str | None = None) -> None:
        super().__init__(TcpRpcClient(), manifest().controllers)  # which is never opened
        self._manifest = manifest
        self._gate = gate
        self._only = only
        self._leader: str | None = None
        self._sent = 0

    @property
    def requests_sent(self) -> int:
        """Return how many requests this client has sent, over all its connections."""
        return self._sent

    async def _call_now(self, *args: Any, **options: Any) -> Any:
        check_in_trio("the client of the controllers")
        manifest = self._manifest()  # the controllers may have changed
        async with shared_or_new_rpc_client(manifest) as rpc:
            sent_before = rpc.requests_sent
            client = ControllerClient(rpc, manifest.controllers)
            # These addresses are current. Otherwise each call would ask a controller for them again.
            client._group.add_addresses(manifest.controllers)
            if self._only is not None:
                client = pinned_controller_client(rpc, self._only, SystemRandom())
            elif self._leader is not None and self._leader in manifest.controllers:
                client._group.likely_leader, client._group._has_chosen = self._leader, True
            try:
                return await client._call(*args, **options)
            finally:
                self._sent += rpc.requests_sent - sent_before
                self._leader = client._group.likely_leader if client._group._has_chosen else None
