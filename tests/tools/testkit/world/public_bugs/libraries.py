"""For each library, the two functions that the example's `Trial` needs. None of them knows the bug.

Each imports its library itself, because only one is installed at a time. Pools have one connection, so that callers
wait for each other. A client library talks to a minimal server of ours, and a server to a minimal client.
"""

import asyncio
from contextlib import asynccontextmanager, contextmanager, suppress

import trio

HEARTBEAT_S = 2
ANSWER_S = 0.01


@contextmanager
def count_handler(handlers):
    handlers.add(token := object())
    try:
        yield
    finally:
        handlers.remove(token)


def minimal_server(port, answer_one):
    async def talk(reader, writer):
        with suppress(OSError, asyncio.IncompleteReadError):
            while True:
                writer.write(await answer_one(reader))
        writer.close()

    return lambda handlers: asyncio.start_server(talk, "0.0.0.0", port)


def http_reply(request):
    number = request.split()[1][1:]
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(number), number)


async def answer_http(reader):
    request = await reader.readuntil(b"\r\n\r\n")
    await asyncio.sleep(ANSWER_S)
    return http_reply(request)


async def serve_http_on_trio(handlers):
    async def talk(stream):
        request = b""
        with suppress(trio.BrokenResourceError):
            async for data in stream:
                if (request := request + data).endswith(b"\r\n\r\n"):
                    await trio.sleep(ANSWER_S)
                    await stream.send_all(http_reply(request))
                    request = b""

    await trio.serve_tcp(talk, 80)


async def answer_redis(reader):
    async def number():
        return int((await reader.readuntil(b"\r\n"))[1:])

    command, *words = [(await reader.readexactly(await number() + 2))[:-2] for _ in range(await number())]
    if command == b"HELLO":
        return b"*8\r\n+server\r\n+redis\r\n+version\r\n+7.0.0\r\n+proto\r\n:2\r\n+id\r\n:1\r\n"
    return b"$%d\r\n%s\r\n" % (len(words[0]), words[0]) if command == b"GET" else b"+OK\r\n"


def asgi_application(handlers):
    async def application(scope, receive, send):
        if scope["type"] == "http":
            with count_handler(handlers):
                await asyncio.sleep(ANSWER_S)
                await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"8")]})
                await send({"type": "http.response.body", "body": scope["path"][1:].zfill(8).encode()})

    return application


@asynccontextmanager
async def minimal_http_client():
    async def call(number):
        reader, writer = idle.pop() if idle else await asyncio.open_connection("server", 80)
        try:
            writer.write(b"GET /%d HTTP/1.1\r\nHost: server\r\n\r\n" % number)
            await reader.readuntil(b"\r\n\r\n")
            reply = int(await reader.readexactly(8))
        except BaseException:  # tidy: it is raised again
            writer.close()
            raise
        idle.append((reader, writer))
        return reply

    idle = []
    yield call
    for _, writer in idle:
        writer.close()


def redis():
    from redis.asyncio import BlockingConnectionPool, Redis

    @asynccontextmanager
    async def connect():
        async def call(number):
            return int(await client.get(str(number)))

        client = Redis(connection_pool=BlockingConnectionPool(host="server", max_connections=1))
        yield call

    return minimal_server(6379, answer_redis), connect


def httpcore():
    try:
        from httpcore2 import AsyncConnectionPool
    except ImportError:
        from httpcore import AsyncConnectionPool

    @asynccontextmanager
    async def connect():
        async def call(number):
            return int((await pool.request("GET", f"http://server/{number}")).content)

        pool = AsyncConnectionPool(max_connections=1)
        yield call

    return serve_http_on_trio, connect, "trio"


def aiohttp():
    from aiohttp import ClientSession, TCPConnector

    @asynccontextmanager
    async def connect():
        async def call(number):
            async with session.get(f"http://server/{number}") as response:
                return int(await response.read())

        async with ClientSession(connector=TCPConnector(limit=1)) as session:
            yield call

    return minimal_server(80, answer_http), connect


def websockets():
    from websockets import ConnectionClosed, WebSocketException
    from websockets.asyncio import client, server

    heartbeats = {"ping_interval": HEARTBEAT_S, "ping_timeout": HEARTBEAT_S}

    async def serve(handlers):
        async def echo(socket):
            with count_handler(handlers), suppress(ConnectionClosed):
                async for text in socket:
                    await socket.send(text)

        await server.serve(echo, "0.0.0.0", 80, compression=None, **heartbeats)

    @asynccontextmanager
    async def connect():
        async def stay_connected():
            while True:
                with suppress(OSError, WebSocketException):
                    async with client.connect("ws://server/", **heartbeats) as socket:
                        sockets.append(socket)
                        async for text in socket:
                            if not (reply := replies.pop(int(text))).done():
                                reply.set_result(int(text))
                await asyncio.sleep(1)

        async def call(number):
            reply = replies[number] = asyncio.get_running_loop().create_future()
            await sockets[-1].send(str(number))
            return await reply

        replies, sockets = {}, []
        task = asyncio.create_task(stay_connected())
        await asyncio.sleep(0.1)
        yield call
        task.cancel()

    return serve, connect, "asyncio", [WebSocketException, OSError, EOFError]  # it logs failed handshakes and pings


def hypercorn():
    from hypercorn import Config
    from hypercorn.asyncio import serve as serve_forever

    async def serve(handlers):
        config = Config.from_mapping(bind="0.0.0.0:80", errorlog=None)
        await serve_forever(asgi_application(handlers), config, shutdown_trigger=asyncio.Event().wait)

    return serve, minimal_http_client


def httpcore_on_asyncio():
    return minimal_server(80, answer_http), httpcore()[1]


def coredis():
    from coredis import BlockingConnectionPool, Redis

    @asynccontextmanager
    async def connect():
        async def call(number):
            return int(await client.get(str(number)))

        pool = BlockingConnectionPool(host="server", max_connections=1, protocol_version=2)
        client = Redis(connection_pool=pool, protocol_version=2, verify_version=False)
        yield call

    return minimal_server(6379, answer_redis), connect


def wyoming():
    from wyoming.client import AsyncTcpClient
    from wyoming.event import Event
    from wyoming.server import AsyncEventHandler, AsyncTcpServer

    async def serve(handlers):
        class Echo(AsyncEventHandler):
            async def handle_event(self, event):
                with count_handler(handlers):
                    await asyncio.sleep(ANSWER_S)
                    await self.write_event(event)
                return True

        await AsyncTcpServer("0.0.0.0", 80).run(Echo)

    @asynccontextmanager
    async def connect():
        async def call(number):
            async with AsyncTcpClient("server", 80) as client:
                await client.write_event(Event("echo", {"number": number}))
                return (await client.read_event()).data["number"]

        yield call

    return serve, connect


def pymodbus():
    from pymodbus.client import AsyncModbusTcpClient

    async def answer(reader):
        """The value of each register is its address."""
        request = await reader.readexactly(12)
        await asyncio.sleep(ANSWER_S)
        return request[:4] + b"\0\5" + request[6:8] + b"\2" + request[8:10]

    @asynccontextmanager
    async def connect():
        async def call(number):
            return (await client.read_holding_registers(number)).registers[0]

        client = AsyncModbusTcpClient("server", timeout=0.5)
        while not await client.connect():
            await asyncio.sleep(1)
        yield call
        client.close()

    return minimal_server(502, answer), connect


def httpcore_in_a_block():
    from httpcore import AsyncConnectionPool

    @asynccontextmanager
    async def connect():
        async def call(number):
            return int((await pool.request("GET", f"http://server/{number}")).content)

        async with AsyncConnectionPool(max_connections=1) as pool:
            yield call

    return serve_http_on_trio, connect, "trio"
