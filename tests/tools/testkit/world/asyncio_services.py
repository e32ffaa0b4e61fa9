"""Services on real asyncio libraries. Each stores numbers, and has a client that sends one. `run_under_faults` runs one
under faults.

As a program, this prints the traces of the services that it is given.
"""

from __future__ import annotations

import asyncio
import itertools
import sqlite3
import ssl
import sys
from contextlib import closing, suppress
from functools import cache
from pathlib import Path

import aiohttp
import anyio
import fastapi
import httpx
import trio
import trustme
import uvicorn
import websockets
from aiohttp import web

from shardkv.testing import World
from shardkv.tools.testkit.world.faults import DEFAULT_FAULT_KINDS

NETWORK_ERRORS = (OSError, EOFError, aiohttp.ClientError, httpx.TransportError, websockets.WebSocketException)


def store(number):
    with closing(sqlite3.connect("numbers.db")) as db, db:
        db.execute("CREATE TABLE IF NOT EXISTS numbers (number)")
        db.execute("INSERT INTO numbers VALUES (?)", [int(number)])
        return {number for (number,) in db.execute("SELECT * FROM numbers")}


class Streams:
    """It keeps a set of writers, and its client sets of tasks and of anyio's scopes."""

    server_tls = client_tls = None

    async def serve(self):
        async def talk(reader, writer):
            writers.add(writer)
            with closing(writer), suppress(*NETWORK_ERRORS):
                await asyncio.to_thread(store, line := await reader.readuntil())
                for each in writers:
                    each.write(line)
                await reader.read()
            writers.remove(writer)

        writers = set()
        async with await asyncio.start_server(talk, None, 80, ssl=self.server_tls) as server:
            await server.serve_forever()

    async def listen(self):
        with anyio.CancelScope():
            reader, writer = await asyncio.open_connection("server", 80, ssl=self.client_tls)
            with closing(writer):
                await reader.read()

    async def send(self, number):
        async with anyio.create_task_group() as listeners:
            for _ in range(2):
                listeners.start_soon(self.listen)
            reader, writer = await asyncio.open_connection("server", 80, ssl=self.client_tls)
            with closing(writer):
                writer.write(b"%d\n" % number)
                await reader.readuntil(b"%d\n" % number)
            listeners.cancel_scope.cancel()


@cache
def tls_contexts():
    ca, server = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("server").configure_cert(server)
    ca.configure_trust(client := ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    return server, client


class Tls(Streams):
    def __init__(self):
        self.server_tls, self.client_tls = tls_contexts()


class Aiohttp:
    async def serve(self):
        async def put(request):
            await asyncio.to_thread(store, await request.text())
            return web.FileResponse("answer")

        Path("answer").write_text("stored")
        (app := web.Application()).router.add_put("/", put)
        await (runner := web.AppRunner(app)).setup()
        await web.TCPSite(runner, port=80).start()

    async def send(self, number):
        connector = aiohttp.TCPConnector(resolver=aiohttp.ThreadedResolver())
        async with aiohttp.ClientSession(connector=connector) as session:
            async with session.put("http://server", data=str(number)) as response:
                assert await response.text() == "stored"


class FastApi:
    async def serve(self):
        (app := fastapi.FastAPI()).put("/{number}")(store)
        await uvicorn.Server(uvicorn.Config(app, host="0.0.0.0", port=80, log_config=None)).serve()

    async def send(self, number):
        async with httpx.AsyncClient(trust_env=False, verify=False) as client:
            assert number in (await client.put(f"http://server/{number}")).json()


class WebSockets:
    async def serve(self):
        async def talk(connection):
            with suppress(websockets.ConnectionClosed):
                async for number in connection:
                    await asyncio.to_thread(store, number)
                    websockets.broadcast(server.connections, number)

        async with websockets.serve(talk, None, 80) as server:
            await server.serve_forever()

    async def send(self, number):
        async with websockets.connect("ws://server", proxy=None) as connection:
            await connection.send(str(number))
            while await connection.recv() != str(number):
                pass


SERVICES = {service.__name__: service for service in (Streams, Tls, Aiohttp, FastApi, WebSockets)}


def run_under_faults(name, seed):
    """Checks that no confirmed number is lost, and that the service recovers. Returns the first line of the report."""

    async def send():
        await service.send(number := next(numbers))
        confirmed.add(number)

    async def client():
        while True:
            await asyncio.sleep(1)
            try:
                async with asyncio.timeout(1), asyncio.TaskGroup() as group:
                    group.create_task(send())
                    group.create_task(send())
            except* NETWORK_ERRORS:
                pass

    async def main():
        server = world.host("server", service.serve, backend="asyncio")
        world.host("client", client, backend="asyncio")
        await world.inject_faults(6, kinds=(*DEFAULT_FAULT_KINDS, "slow-disk"), every_s=0.5, lasts_s=0.5)
        await world.inject_faults(4, kinds=("crash", "kill"), every_s=1, lasts_s=0.2, overlap=seed % 2 == 0)
        before = len(confirmed)
        await trio.sleep(3)
        assert len(confirmed) > before
        assert set(confirmed) <= await server.run(store, 0)

    world, service, numbers, confirmed = World(seed), SERVICES[name](), itertools.count(1000), set()
    with closing(world):
        world.run(main)
        return world.report()[0]


if __name__ == "__main__":
    sys.stdout.writelines(f"{run_under_faults(name, 1)}\n" for name in sys.argv[1:])
