"""Tests that find known bugs of older releases: `test_known_bugs` runs them with those, and with the releases of
today."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import httpx
import pytest
import trio
from hypercorn.config import Config
from hypercorn.trio import serve
from trio_websocket import ConnectionClosed, WebSocketRequest, open_websocket, serve_websocket

from shardkv.tools.testkit.world import World
from tests.support.hosts import serve_http

Send = Callable[[dict[str, Any]], Awaitable[None]]


async def test_requests_after_cancelled_ones(world: World) -> None:
    """A client gives up waiting, and tries again later."""

    async def patient(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            await serve_http(stream)

    world.host("server", trio.serve_tcp, patient, 80)
    patience = world.rng("patience")
    async with httpx.AsyncClient(timeout=5, limits=httpx.Limits(max_connections=10)) as client:
        for _ in range(5):
            with trio.move_on_after(patience.uniform(0, 0.01)):
                async with trio.open_nursery() as nursery:
                    for _ in range(20):
                        nursery.start_soon(client.get, "http://server/")
            await client.get("http://server/")


async def flooding_app(scope: dict[str, Any], receive: Callable[[], Awaitable[dict[str, Any]]], send: Send) -> None:
    """An application that sends more than its clients read."""
    if scope["type"] == "lifespan":
        while (kind := (await receive())["type"]) != "lifespan.shutdown":
            await send({"type": f"{kind}.complete"})
        return
    await receive()
    await send({"type": "websocket.accept"})
    while True:
        for _ in range(100):
            await send({"type": "websocket.send", "text": "news" * 1000})
        await trio.sleep(0.001)


async def serve_app() -> None:
    """The application on port 80."""
    config = Config()
    config.bind = ["0.0.0.0:80"]
    await serve(flooding_app, config)  # type: ignore[arg-type]


async def test_a_server_outlives_its_clients(world: World) -> None:
    """They come, read a little, and go."""
    world.host("server", serve_app)
    await trio.sleep(1)
    for _ in range(10):
        async with open_websocket("server", 80, "/", use_ssl=False) as connection:
            for _ in range(3):
                await connection.get_message()


async def test_sending_while_the_other_side_closes(world: World) -> None:
    """Whoever sends to a closed connection is told so."""
    moments = world.rng("moments")

    async def closes(request: WebSocketRequest) -> None:
        connection = await request.accept()
        await trio.sleep(moments.uniform(0, 0.02))
        await connection.aclose()

    world.host("server", partial(serve_websocket, closes, None, 80, ssl_context=None))
    await trio.sleep(1)
    for _ in range(10):
        async with open_websocket("server", 80, "/", use_ssl=False) as connection:
            with pytest.raises(ConnectionClosed):
                while True:
                    await connection.send_message("news")
                    await trio.sleep(0.0005)
