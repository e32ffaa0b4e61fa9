"""Right and wrong programs that run unchanged on real sockets and in a world. An exception means that one is broken.

A client talks to an echo server. It gets `marked`, which makes a block that a deadline or a sweep may cancel.
A handler is that of an echo server.
"""

import asyncio
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

import trio

LINE = b"a line of some length\n"
NETWORK = (OSError, EOFError, trio.BrokenResourceError, trio.TooSlowError)


class Setting(NamedTuple):
    address: tuple[str, int]
    marked: Callable
    timeout_s: float


async def receive(stream):
    if not (data := await stream.receive_some()):
        raise EOFError
    return data


async def forward(setting, *, awaits_channel):
    """Pass what arrives to a channel."""
    sender, receiver = trio.open_memory_channel(99)

    async def pump():
        while True:
            data = await receive(stream)
            arrived.extend(data)
            if awaits_channel:
                await sender.send(data)
            else:
                sender.send_nowait(data)
            if arrived == LINE:
                return

    arrived = bytearray()
    with suppress(*NETWORK):
        async with await trio.open_tcp_stream(*setting.address) as stream:
            await stream.send_all(LINE)
            with setting.marked():
                await pump()
    sender.close()
    assert b"".join([data async for data in receiver]) == arrived


async def read_line(setting, *, keeps_part):
    """Read a line, and try again after a deadline."""

    async def read():
        line = kept if keeps_part else bytearray()
        while not line.endswith(b"\n"):
            line += await receive(stream)
        return line

    kept, reply = bytearray(), None
    with suppress(*NETWORK):
        async with await trio.open_tcp_stream(*setting.address) as stream:
            await stream.send_all(LINE)
            with setting.marked():
                reply = await read()
            assert (reply or await read()) == LINE


async def read_frame(setting, *, keeps_header):
    """Read a length and a body, and try again after a deadline."""

    async def read():
        nonlocal header
        if not (keeps_header and header):
            header = await reader.readexactly(2)
        assert header.isdigit()
        return await reader.readexactly(int(header))

    header = body = None
    with suppress(*NETWORK):
        reader, writer = await asyncio.open_connection(*setting.address)
        with closing(writer):
            writer.write(b"%02d%s" % (len(LINE), LINE))
            with setting.marked():
                body = await read()
            assert (body or await read()) == LINE


async def ask_until_answered(setting, *, drops_after=BaseException, read=asyncio.StreamReader.readuntil):
    """Send numbered requests over one connection, until a call after the first one succeeds."""

    async def call(request):
        nonlocal connection
        reader, writer = connection = connection or await asyncio.open_connection(*setting.address)
        try:
            writer.write(request)
            async with asyncio.timeout(setting.timeout_s):
                if not (reply := await read(reader)):
                    raise EOFError
        except drops_after:
            writer.close()
            connection = None
            raise
        assert reply == request

    connection = None
    try:
        with suppress(*NETWORK), setting.marked():
            await call(LINE)
        for number in range(1000):
            with suppress(*NETWORK):
                return await call(b"request %d\n" % number)
        raise AssertionError("no call succeeds")
    finally:
        if connection is not None:
            connection[1].close()


async def echo_carelessly(stream):
    async with stream:
        async for data in stream:
            await stream.send_all(data)


async def echo(stream):
    with suppress(trio.BrokenResourceError):
        await echo_carelessly(stream)


async def name_the_client(stream):
    stream.socket.getpeername()
    await echo(stream)


async def echo_on_asyncio(reader, writer):
    with closing(writer), suppress(OSError):
        while data := await reader.read(99):
            writer.write(data)


async def expect_whole_lines(reader, writer):
    with closing(writer), suppress(OSError):
        while first := await reader.read(1):
            writer.write(first + await reader.readuntil())


class Program(NamedTuple):
    backend: str
    function: Callable
    broken_by: frozenset[str] | set[str] = frozenset()


ALL_BUT_TIMEOUTS = (ConnectionError, EOFError, asyncio.CancelledError)
CLIENTS = {
    "forwards-at-once": Program("trio", partial(forward, awaits_channel=False)),
    "awaits-a-channel": Program("trio", partial(forward, awaits_channel=True), {"cancel"}),
    "keeps-half-a-line": Program("trio", partial(read_line, keeps_part=True)),
    "loses-half-a-line": Program("trio", partial(read_line, keeps_part=False), {"cancel"}),
    "keeps-a-header": Program("asyncio", partial(read_frame, keeps_header=True)),
    "loses-a-header": Program("asyncio", partial(read_frame, keeps_header=False), {"cancel"}),
    "drops-its-connection": Program("asyncio", ask_until_answered),
    "takes-a-late-reply": Program("asyncio", partial(ask_until_answered, drops_after=ALL_BUT_TIMEOUTS), {"pause"}),
    "takes-half-a-reply": Program("asyncio", partial(ask_until_answered, read=asyncio.StreamReader.readline), {"kill"}),
}
HANDLERS = {
    "echoes": Program("trio", echo),
    "dies-of-a-reset": Program("trio", echo_carelessly, {"reset", "kill"}),
    "names-the-client": Program("trio", name_the_client, {"reset"}),
    "echoes-on-asyncio": Program("asyncio", echo_on_asyncio),
    "expects-whole-lines": Program("asyncio", expect_whole_lines, {"kill"}),
}
