"""Connections to real peers, which the test kit's calls share during a churn.

A handshake costs several times as much as a call. Outside a churn each call still connects by itself, because a test
may make it in any event loop.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from contextvars import ContextVar

from shardkv.raftlog.net.base import RpcClient
from shardkv.tools.cluster.files.settings import Manifest
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client

_SHARED_RPC_CLIENT: ContextVar[RpcClient | None] = ContextVar("kept connections", default=None)


@asynccontextmanager
async def keeping_connections(manifest: Manifest) -> AsyncIterator[None]:
    """Make `shared_or_new_rpc_client` return one shared client, in this task and in those that it starts in the block.

    The test's other tasks do not get it, because their calls could outlast the block. The block may use only this
    cluster.
    """
    async with open_rpc_client(manifest.cluster, manifest.token) as rpc:
        before = _SHARED_RPC_CLIENT.set(rpc)
        try:
            yield
        finally:
            _SHARED_RPC_CLIENT.reset(before)


def shared_or_new_rpc_client(manifest: Manifest) -> AbstractAsyncContextManager[RpcClient]:
    """Provide a client of the cluster's peers for a block: the shared one if there is one, and otherwise a new one."""
    kept = _SHARED_RPC_CLIENT.get()
    return open_rpc_client(manifest.cluster, manifest.token) if kept is None else nullcontext(kept)
