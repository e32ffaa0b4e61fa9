"""Run a cluster of real processes, write keys, and check them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

import shardkv
from shardkv.ctrler.api import ControllerClient
from shardkv.raftlog.net.base import RpcClient
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.remote.peer_calls import controller_client, open_rpc_client


@asynccontextmanager
async def running_cluster(folder: Path, layout: Layout) -> AsyncIterator[LocalCluster]:
    """A cluster that is up, and that leaves no process behind."""
    cluster = LocalCluster(folder)
    try:
        await cluster.up(layout)
        yield cluster
    finally:
        with trio.CancelScope(shield=True):
            await cluster.kill_all()


def controller_addresses(cluster: LocalCluster) -> list[str]:
    return list(cluster.addresses(0).values())


@asynccontextmanager
async def clients(cluster: LocalCluster) -> AsyncIterator[tuple[shardkv.Client, ControllerClient, RpcClient]]:
    async with (
        open_rpc_client(cluster.manifest.cluster, cluster.manifest.token) as rpc,
        shardkv.connect(controller_addresses(cluster)) as kv,
    ):
        yield kv, controller_client(rpc, controller_addresses(cluster)), rpc


async def spread_puts(kv: shardkv.Client, count: int = 60) -> dict[str, bytes]:
    """As the labs' SpreadPuts: each key created once, so its version must stay 1."""
    values = {f"k{i}": f"value-{i:014}".encode() for i in range(count)}
    for key, value in values.items():
        assert await kv.put(key, value, 0) == 1
    return values


async def check_values(kv: shardkv.Client, values: dict[str, bytes]) -> None:
    for key, value in values.items():
        assert await kv.get(key, deadline_s=20) == (value, 1), key
