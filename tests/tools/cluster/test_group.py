"""Groups that come and go, on a real cluster."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

import shardkv
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.remote.peer_calls import controller_client, open_rpc_client

pytestmark = pytest.mark.process


async def test_a_group_whose_change_still_runs_does_not_end(tmp_path: Path) -> None:
    """`group add` was interrupted while the group that was to give shards was away."""
    cluster = LocalCluster(tmp_path / "c")
    try:
        await cluster.up(Layout(ctrl_peers=1, groups=1, replicas=1))
        cluster.pause("server-1-0")
        async with (
            open_rpc_client(cluster.manifest.cluster, cluster.manifest.token) as rpc,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(cluster.add_group, 2, 1)
            while (await controller_client(rpc, cluster.manifest.controllers).routing()).next is None:
                await trio.sleep(0.1)
            nursery.cancel_scope.cancel()
        with pytest.raises(ClusterError, match="has not left"):
            await cluster.remove_group(2, limit_s=1.0)
        cluster.resume("server-1-0")
        async with shardkv.connect(cluster.manifest.controllers, deadline_s=30) as kv:
            for number in range(12):
                await kv.put(f"k{number}", b"v")
    finally:
        with trio.CancelScope(shield=True):
            await cluster.kill_all()
