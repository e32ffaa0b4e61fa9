"""Make the calls of a client: blocking, in an event loop, or in a simulated cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

import shardkv
from shardkv.client.api import Client
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

CALLS: list[tuple[str, tuple[Any, ...], dict[str, Any], Any]] = [
    ("put", ("k", b"v"), {}, 1),
    ("put", ("k", b"w"), {"version": 1}, 2),
    ("get", ("k",), {}, shardkv.Versioned(b"w", 2)),
    ("get", ("absent",), {"default": None}, None),
    ("get", ("absent",), {}, shardkv.NoKey("no such key: 'absent'")),
    ("put", ("k", b"x", 1), {}, shardkv.VersionMismatch(2)),
    ("put", ("k", "text"), {}, TypeError("a value must be bytes, not 'text': use its .encode()")),
    ("put_many", ({"a": b"1", "b": b"2"},), {}, {"a": 1, "b": 1}),
    ("get_many", (iter(["a", "b"]),), {}, {"a": (b"1", 1), "b": (b"2", 1)}),
    ("scan", (), {"prefix": "b"}, [shardkv.Row(b"b", b"2", 1)]),
    ("delete", ("k",), {}, 2),
]


async def call_async(where: str | Path, name: str, args: Any, options: Any) -> Any:
    """Make one call, in a cluster or in a folder."""
    async with shardkv.open(where) if isinstance(where, Path) else shardkv.connect(where) as kv:
        call = getattr(kv, name)(*args, **options)
        return [row async for row in call] if name == "scan" else await call


def call_blocking(where: str | Path, name: str, args: Any, options: Any) -> Any:
    """The same, without an event loop."""
    with shardkv.open_sync(where) if isinstance(where, Path) else shardkv.connect_sync(where) as kv:
        found = getattr(kv, name)(*args, **options)
        return list(found) if name == "scan" else found


from_everywhere = pytest.mark.parametrize(
    "call",
    [lambda *args: trio.run(call_async, *args), lambda *args: asyncio.run(call_async(*args)), call_blocking],
    ids=["trio", "asyncio", "sync"],
)


def check_calls(call: Callable[..., Any], where: str | Path) -> None:
    """Make all `CALLS`, each with a client of its own."""
    for name, args, options, expected in CALLS:
        if name == "get_many":
            args = (iter(["a", "b"]),)
        try:
            found = call(where, name, args, options)
        except (shardkv.KvError, TypeError) as error:
            assert (type(error), str(error)) == (type(expected), str(expected))
        else:
            assert found == expected and type(found) is type(expected)


def run_with_sim_client(body: Callable[[SimCluster, Client], Awaitable[None]]) -> None:
    """On a cluster of two groups that share the shards, with a client that has the API's own deadline."""

    async def whole(world: SimWorld) -> None:
        cluster = SimCluster(world)
        controller = cluster._controller().controller
        await cluster._set_up(controller)
        cluster.start_group(2)
        await controller.join({2: cluster._servers(2)})
        await body(cluster, cluster.client(deadline_s=10.0))

    simulate(whole)
