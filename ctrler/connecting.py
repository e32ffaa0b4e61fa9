"""Connect a Trio program to the controllers of a cluster."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import trio

from shardkv.client.options import Options, Where, _resolve_cluster, find_token
from shardkv.ctrler.api import ControllerClient
from shardkv.raftlog.net.tcp_client import TcpRpcClient


@asynccontextmanager
async def connect_controllers(
    where: Where,
    *,
    token: str | None = None,
    ca: str | os.PathLike[str] | None = None,
    cluster: bytes = b"",
    routes: Mapping[str, str] | None = None,
) -> AsyncIterator[ControllerClient]:
    """Connect to the controllers of a cluster: `async with shardkv.connect_controllers("shardkv-data") as control`.

    `control` is a `ControllerClient`, which reads and changes the configuration. It needs Trio; on asyncio this
    raises `RuntimeError`. Nothing is sent before the first call. At the end of the block the client is closed: the
    calls of other tasks end as at their deadline, and later calls raise `RuntimeError`.

    The cluster and the token are found as by `connect`, and the other arguments are those of `Options`. Any token may
    call `query` and `status`. A change or a cancel raises `Refused` unless the token has the role admin.
    """
    if not trio.lowlevel.in_trio_run():
        raise RuntimeError("shardkv.connect_controllers needs Trio: call it in a function that `trio.run` runs")
    options: Options = {"cluster": cluster, "ca": ca}
    if token is not None:
        options["token"] = token
    addresses, options = _resolve_cluster(where, options)
    found = find_token(None, options.get("token", ""), options["ca"])
    async with TcpRpcClient(options["cluster"], routes, found) as network:
        control = ControllerClient(network, addresses)
        try:
            yield control
        finally:
            control._close()
