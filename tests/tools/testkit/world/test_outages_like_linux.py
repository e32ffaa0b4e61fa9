"""Small programs about closed windows, resets, keep-alive and inherited options end alike on loopback and in a world.

On loopback, an outage is a filter on the program's own sockets that drops every packet.
"""

from __future__ import annotations

import ctypes
import errno
import socket
import struct
import sys
from contextlib import ExitStack, contextmanager, suppress

import pytest
import trio

from shardkv.tools.testkit.world import World
from shardkv.tools.testkit.world.net.sockets import Socket

if sys.platform != "linux":  # a mark would come too late for the constants below
    pytest.skip("only Linux has the sockets that a world is compared with", allow_module_level=True)

ATTACH_FILTER, DETACH_FILTER = 26, 27
PATIENCE_S = 100
SMALL = (socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
LINGER_0 = (socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
USER_TIMEOUT = (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 700)
KEEP_ALIVE = [
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    *((socket.IPPROTO_TCP, name, 1) for name in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)),
]


class Connection:
    def __init__(self, stack, *, listener=(), client=(), backlog=5):
        self.listener, self.client = (stack.enter_context(socket.socket()) for _ in range(2))
        self.stack = stack
        for sock, options in ((self.listener, listener), (self.client, client)):
            sock.setblocking(False)
            for option in options:
                sock.setsockopt(*option)
        self.listener.bind(("127.0.0.1", 0))
        self.listener.listen(backlog)

    async def open(self):
        self.client.connect_ex(self.listener.getsockname())
        await trio.lowlevel.wait_readable(self.listener)
        await trio.lowlevel.wait_writable(self.client)
        self.server = self.stack.enter_context(self.listener.accept()[0])
        self.server.setblocking(False)
        return self.client, self.server


@contextmanager
def outage(*socks):
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    for sock in socks:
        if isinstance(sock, Socket):
            sock.waits._silenced = True
        else:
            sock.setsockopt(socket.SOL_SOCKET, ATTACH_FILTER, struct.pack("HL", 1, ctypes.addressof(drop_all)))
    yield
    for sock in socks:
        if isinstance(sock, Socket):
            sock.waits._silenced = False
        elif sock.fileno() >= 0:
            sock.setsockopt(socket.SOL_SOCKET, DETACH_FILTER, 0)


async def fill(sock):
    """Write more than the other side's small buffer takes. Returns how much."""
    size = sock.send(bytes(60_000))
    await trio.sleep(0.1)
    return size


async def error_of(sock, patience_s=PATIENCE_S):
    with trio.move_on_after(patience_s):
        while not (code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
            await trio.sleep(0.05)
        return errno.errorcode[code]
    return "no error"


async def read_all(sock):
    size = 0
    with suppress(ConnectionError), trio.fail_after(PATIENCE_S):
        while True:
            await trio.lowlevel.wait_readable(sock)
            if not (data := sock.recv(1 << 16)):
                break
            size += len(data)
    return size


async def lose_a_reset(client, server):
    with outage(client, server):
        server.setsockopt(*LINGER_0)
        server.close()
        await trio.sleep(0.1)


async def a_closed_window_is_probed(stack):
    client, server = await Connection(stack, listener=[SMALL]).open()
    await fill(client)
    await lose_a_reset(client, server)
    return await error_of(client)


async def a_closed_window_alone_is_no_error(stack):
    client, server = await Connection(stack, listener=[SMALL]).open()
    size = await fill(client)
    error = await error_of(client, 1)
    client.close()
    return error, await read_all(server) == size


async def the_user_timeout_ends_a_closed_window(stack):
    client, _ = await Connection(stack, listener=[SMALL], client=[USER_TIMEOUT]).open()
    await fill(client)
    return await error_of(client)


async def the_user_timeout_ends_an_attempt_to_connect(stack):
    full = Connection(stack, backlog=0)
    full.client.connect_ex(full.listener.getsockname())
    await trio.lowlevel.wait_readable(full.listener)
    late = Connection(stack, client=[USER_TIMEOUT]).client
    late.connect_ex(full.listener.getsockname())
    return await error_of(late)


async def a_reset_drops_unsent_data(stack):
    client, server = await Connection(stack, listener=[SMALL], client=[LINGER_0]).open()
    size = await fill(client)
    client.close()
    await trio.sleep(0.1)
    return 0 < await read_all(server) < size


async def data_for_a_closed_socket_drops_its_unsent_data(stack):
    client, server = await Connection(stack, listener=[SMALL]).open()
    size = await fill(client)
    client.close()
    await trio.sleep(0.1)
    server.send(b"late")
    error = await error_of(server)
    return error, 0 < await read_all(server) < size


async def a_reset_keeps_what_has_arrived(stack):
    client, server = await Connection(stack, client=[LINGER_0]).open()
    client.send(b"whole")
    await trio.lowlevel.wait_readable(server)
    client.close()
    return await error_of(server), await read_all(server)


async def keep_alive_finds_a_lost_reset(stack):
    many_probes = (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 100)
    client, server = await Connection(stack, client=[*KEEP_ALIVE, many_probes]).open()
    await lose_a_reset(client, server)
    return await error_of(client)


async def keep_alive_is_inherited(stack):
    client, server = await Connection(stack, listener=KEEP_ALIVE).open()
    with outage(client, server):
        return await error_of(server)


async def the_user_timeout_is_inherited(stack):
    client, server = await Connection(stack, listener=[USER_TIMEOUT]).open()
    with outage(client, server):
        server.send(b"lost")
        return await error_of(server)


async def keep_alive_rests_while_data_is_unacknowledged(stack):
    client, server = await Connection(stack).open()
    with outage(client, server):
        client.send(b"lost")
        for option in KEEP_ALIVE:
            client.setsockopt(*option)
        return await error_of(client, 3)


ENDINGS = {
    a_closed_window_is_probed: "ECONNRESET",
    a_closed_window_alone_is_no_error: ("no error", True),
    the_user_timeout_ends_a_closed_window: "ETIMEDOUT",
    the_user_timeout_ends_an_attempt_to_connect: "ETIMEDOUT",
    a_reset_drops_unsent_data: True,
    data_for_a_closed_socket_drops_its_unsent_data: ("ECONNRESET", True),
    a_reset_keeps_what_has_arrived: ("ECONNRESET", 5),
    keep_alive_finds_a_lost_reset: "ECONNRESET",
    keep_alive_is_inherited: "ETIMEDOUT",
    the_user_timeout_is_inherited: "ETIMEDOUT",
    keep_alive_rests_while_data_is_unacknowledged: "no error",
}


async def ending_of(program):
    with ExitStack() as stack:
        return await program(stack)


@pytest.mark.parametrize("program", ENDINGS)
def test_in_a_world(program) -> None:
    assert World().run(ending_of, program) == ENDINGS[program]


@pytest.mark.slow
async def test_on_loopback() -> None:
    async def run(program):
        endings[program] = await ending_of(program)

    endings = {}
    async with trio.open_nursery() as nursery:
        for program in ENDINGS:
            nursery.start_soon(run, program)
    assert endings == ENDINGS
