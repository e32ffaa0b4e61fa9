"""Programs and libraries of others run unmodified in a simulated network, and see its faults."""

from __future__ import annotations

from functools import partial

import anyio
import anyio.abc
import httpx
import pytest
import trio
from hypercorn.config import Config
from hypercorn.trio import serve
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from trio_websocket import ConnectionClosed, WebSocketRequest, open_websocket, serve_websocket

from shardkv.tools.testkit.world import World
from tests.support.hosts import serve_http

# --- httpx and h11
# -----------------------------------------------------------------------------------------------------


@pytest.mark.medium
async def test_httpx_and_h11(world: World) -> None:
    server = world.host("server", trio.serve_tcp, serve_http, 80)
    async with httpx.AsyncClient(timeout=3, base_url="http://server") as client:
        assert (await client.get("/a")).text == "you asked for /a"

        world.net.isolate("server")
        with pytest.raises(httpx.ReadTimeout):
            await client.get("/b")
        with pytest.raises(httpx.ConnectTimeout):
            await client.get("/b")
        world.net.heal()
        assert (await client.get("/b")).text == "you asked for /b"

        server.kill()
        with pytest.raises(httpx.RemoteProtocolError, match="disconnected without sending a response"):
            await client.get("/c")  # on the connection that it has kept
        with pytest.raises(httpx.ConnectError):
            await client.get("/c")
        server.start()
        assert (await client.get("/c")).text == "you asked for /c"


# --- hypercorn with a web application
# ------------------------------------------------------------------------------------


async def slow(request: Request) -> PlainTextResponse:
    await anyio.sleep(float(request.query_params["s"]))
    return PlainTextResponse("at last")


def counted(request: Request) -> PlainTextResponse:
    """Without `async`: the application runs it in a thread."""
    request.app.state.count += 1
    return PlainTextResponse(str(request.app.state.count))


async def web() -> None:
    app = Starlette(routes=[Route("/slow", slow), Route("/count", counted)])
    app.state.count = 0
    config = Config()
    config.bind = ["0.0.0.0:8000"]
    await serve(app, config)  # type: ignore[arg-type]


@pytest.mark.medium
async def test_hypercorn_with_an_application(world: World) -> None:
    server = world.host("server", web)
    async with httpx.AsyncClient(timeout=3, base_url="http://server:8000") as client:
        assert [(await client.get("/count")).text for _ in range(3)] == ["1", "2", "3"]
        assert (await client.get("/slow?s=2")).text == "at last"
        with pytest.raises(httpx.ReadTimeout):
            await client.get("/slow?s=4")

        world.net.block("server", "test")
        with pytest.raises(httpx.TimeoutException):
            await client.get("/count")
        world.net.heal()
        assert (await client.get("/count")).text == "4"

        server.crash()
        with pytest.raises(httpx.TimeoutException):
            await client.get("/count")
        server.start()
        assert (await client.get("/count")).text == "1"


# --- trio-websocket
# ------------------------------------------------------------------------------------------------------


async def shout(request: WebSocketRequest) -> None:
    connection = await request.accept()
    while True:
        try:
            await connection.send_message(str(await connection.get_message()).upper())
        except ConnectionClosed:
            return


async def test_trio_websocket(world: World) -> None:
    server = world.host("server", partial(serve_websocket, shout, None, 8000, ssl_context=None))
    async with open_websocket("server", 8000, "/", use_ssl=False) as connection:
        await connection.send_message("hello")
        assert await connection.get_message() == "HELLO"

        world.net.isolate("server")
        await connection.send_message("late")
        with trio.move_on_after(5) as patience:
            await connection.get_message()
        assert patience.cancelled_caught
        world.net.heal()
        assert await connection.get_message() == "LATE"

        server.kill()
        with pytest.raises(ConnectionClosed):
            await connection.get_message()
    server.start()
    async with open_websocket("server", 8000, "/", use_ssl=False) as connection:
        await connection.send_message("again")
        assert await connection.get_message() == "AGAIN"


# --- anyio
# ---------------------------------------------------------------------------------------------------------------


async def echo(stream: anyio.abc.SocketStream) -> None:
    async with stream:
        async for data in stream:
            await stream.send(data)


async def anyio_server() -> None:
    listener = await anyio.create_tcp_listener(local_port=7)
    await listener.serve(echo)


async def test_anyio(world: World) -> None:
    server = world.host("server", anyio_server)
    async with await anyio.connect_tcp("server", 7) as stream:
        await stream.send(b"hello")
        assert await stream.receive() == b"hello"
        assert stream.extra(anyio.abc.SocketAttribute.remote_address) == ("10.0.0.2", 7)

        world.net.isolate("server")
        await stream.send(b"late")
        with anyio.move_on_after(5) as patience:
            await stream.receive()
        assert patience.cancelled_caught
        world.net.heal()
        assert await stream.receive() == b"late"

        server.kill()
        with pytest.raises(anyio.EndOfStream):
            await stream.receive()
    with pytest.raises(OSError, match="All connection attempts failed"):
        await anyio.connect_tcp("server", 7)
    server.start()
    async with await anyio.connect_tcp("server", 7) as stream:
        await stream.send(b"again")
        assert await stream.receive() == b"again"
