"""The first release's classes for tests with real processes: chaos plans, layouts, and clients of a user's state
machine."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from shardkv.client.api import find_token
from shardkv.raftlog.net import tcp_client
from shardkv.raftlog.net.base import RpcClient
from shardkv.tools.chaos.load import LoadClient
from shardkv.tools.chaos.outcome import ChaosPlan
from shardkv.tools.chaos.system import System
from shardkv.tools.cluster import layout
from shardkv.tools.legacy.names import translate_old_layout_fields
from shardkv.tools.testkit.state_machines.client import CommandClient


@dataclass(frozen=True)
class Plan(ChaosPlan):
    """A `ChaosPlan` whose old fields have their old positions."""

    bulk_bytes_s: float = field(default=0.0, kw_only=True)
    system: type[System] | None = field(default=None, kw_only=True)


class Layout(layout.Layout):
    """A `Layout` that also takes `retain_bases`."""

    def __init__(self, *values: Any, **fields: Any) -> None:
        super().__init__(*values, **translate_old_layout_fields(fields))


class TcpRpcClient(tcp_client.TcpRpcClient):
    """A `TcpRpcClient` that finds its token by itself, as `shardkv.connect` does."""

    def __init__(self, cluster_id: bytes = b"", routes: Mapping[str, str] | None = None) -> None:
        super().__init__(cluster_id, routes, find_token())


class MachineClient(CommandClient):
    """The first release's client of a user's state machine. It does not count its commands, because old workloads
    report them to the meter themselves."""

    def __init__(self, rpc: RpcClient, client: LoadClient) -> None:
        super().__init__(rpc, client.addresses, client.rng)


@asynccontextmanager
async def connect_machine(client: LoadClient) -> AsyncIterator[MachineClient]:
    """Open a `MachineClient` for `client`. This is the old form of `LoadClient.connect_machine`."""
    async with TcpRpcClient(routes=client.routes) as rpc:
        yield MachineClient(rpc, client)
