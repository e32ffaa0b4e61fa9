"""Random socket programs, each from a seed, get the same answers from this machine's kernel and from a world.

A program talks only to ports that its own sockets hold, on the loopback. The kernel has delivered a packet when the
call returns; in the world, time passes after each call. What the programs leave out is in `docs/reference/world.md`, as
a difference.
"""

from __future__ import annotations

import errno
import select
import socket
import struct
import sys
from contextlib import ExitStack
from random import Random

import pytest
import trio

from shardkv.tools.testkit.world import World
from shardkv.tools.testkit.world.net import tcp
from tests.support.campaigns import seed_ranges

if sys.platform != "linux":  # a mark would come too late for the constants below
    pytest.skip("only Linux has the sockets that a world is compared with", allow_module_level=True)

EVENTS = select.POLLIN | select.POLLOUT | select.POLLRDHUP
OPTIONS = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE),
    (socket.SOL_SOCKET, socket.SO_BROADCAST),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT),
)
FACTS = (socket.SO_ACCEPTCONN, socket.SO_TYPE, socket.SO_DOMAIN, socket.SO_PROTOCOL, socket.SO_REUSEADDR)


class Program:
    """Draws one call after another, and writes down each with its answer, and what `poll` says afterwards."""

    def __init__(self, seed, stack):
        self.rng = Random(seed)
        self.stack = stack
        self.family, self.ip = self.rng.choice([(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
        self.sockets = []
        self.log = []

    def keep(self, sock):
        self.sockets.append(self.stack.enter_context(sock))
        sock.setblocking(False)
        if sock.type == socket.SOCK_STREAM:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    def new(self, kind):
        return self.keep(socket.socket(self.family, kind))

    def plain(self, found):
        """Without the numbers of ports, which the system chooses."""
        if isinstance(found, socket.socket):
            return self.sockets.index(self.keep(found))
        if isinstance(found, tuple) and isinstance(found[0], str):
            return found[0], found[1] and "a port", *found[2:]
        return tuple(map(self.plain, found)) if isinstance(found, tuple) else found

    def call(self, sock, name, *args):
        try:
            answer = self.plain(getattr(sock, name)(*args))
        except OSError as error:
            answer = errno.errorcode[error.errno]
        except (TypeError, ValueError, OverflowError) as error:
            answer = type(error).__name__
        self.log.append(f"{self.sockets.index(sock)}.{name}{self.plain((None, *args))[1:]!r:.60} -> {answer!r:.90}")
        return answer

    def look(self):
        poll = select.poll()
        numbers = {sock.fileno(): number for number, sock in enumerate(self.sockets) if sock.fileno() >= 0}
        for fd in numbers:
            poll.register(fd, EVENTS)
        found = sorted((numbers[fd], hex(events)) for fd, events in poll.poll(0))
        self.log.append(f"    poll: {found}")

    def any_call(self, sock):
        """One that needs no address."""
        rng = self.rng
        data, size = rng.randbytes(rng.choice((0, 1, 5, 5, 300))), rng.choice((1, 3, 1000))
        flags = rng.choice((0, 0, 0, socket.MSG_PEEK, socket.MSG_DONTWAIT, socket.MSG_WAITALL))
        calls = [
            *[("send", data)] * 5,
            *[("recv", size, flags)] * 4,
            ("sendmsg", [data, b"!"]),
            ("sendall", data),
            ("recv", rng.choice((0, -1, 1.5))),
            ("recv_into", bytearray(size), rng.choice((0, 1, 2000))),
            ("recvfrom", size, flags),
            ("recvmsg", size),
            ("getpeername",),
            ("getsockopt", socket.SOL_SOCKET, socket.SO_ERROR),
            ("getsockopt", socket.SOL_SOCKET, rng.choice(FACTS)),
            ("getsockopt", *rng.choice(OPTIONS), *rng.choice(((), (4,)))),
            ("setsockopt", *rng.choice(OPTIONS), rng.choice((0, 600_000))),
        ]
        self.call(sock, *rng.choice(calls))


class TcpProgram(Program):
    def begin(self):
        self.listener, self.deaf = self.new(socket.SOCK_STREAM), self.new(socket.SOCK_STREAM)
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, self.rng.randrange(2))
        for sock in (self.listener, self.deaf):
            sock.bind((self.ip, 0))
        self.listener.listen()
        self.dialled = set()

    def connect(self, sock):
        target = self.listener if self.rng.random() < 0.85 and self.listener.fileno() >= 0 else self.deaf
        self.dialled.add(sock)
        self.call(sock, "connect", target.getsockname())

    def step(self):
        rng, chance = self.rng, self.rng.random()
        others = [sock for sock in self.sockets[2:] if sock.fileno() >= 0][-3:]
        sock = rng.choice(others if others and rng.random() < 0.93 else self.sockets)
        if not others or chance < 0.03:
            self.connect(self.new(socket.SOCK_STREAM))
        elif chance < 0.5 and self.listener.fileno() >= 0 and select.select([self.listener], [], [], 0)[0]:
            self.call(self.listener, "accept")
        elif sock is self.deaf or chance < 0.74:
            self.any_call(sock)
        elif chance < 0.85:
            if sock is not self.listener and (sock not in self.dialled or self.has_peer(sock)):
                self.call(sock, "shutdown", rng.choice((socket.SHUT_RD, socket.SHUT_WR, socket.SHUT_WR, 2, 7)))
        elif chance < 0.92:
            self.call(sock, "close")
        elif chance < 0.94:
            self.call(sock, "setsockopt", socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.call(sock, "getsockopt", socket.SOL_SOCKET, socket.SO_LINGER, 8)
        elif chance < 0.96:
            self.connect(sock)
        elif chance < 0.98:
            self.call(sock, rng.choice(("accept", "getsockname") if self.has_peer(sock) else ("accept",)))
        elif self.listener.fileno() >= 0:
            with self.new(socket.SOCK_STREAM) as rival:
                self.call(rival, "setsockopt", socket.SOL_SOCKET, socket.SO_REUSEADDR, rng.randrange(2))
                self.call(rival, "bind", rng.choice((self.listener, self.deaf)).getsockname())

    def has_peer(self, sock):
        return not isinstance(self.call(sock, "getpeername"), str)


class UdpProgram(Program):
    def begin(self):
        for _ in range(2):
            self.new(socket.SOCK_DGRAM).bind((self.ip, 0))
        self.new(socket.SOCK_DGRAM)

    def step(self):
        rng, chance = self.rng, self.rng.random()
        sock = rng.choice(self.sockets)
        target = (self.ip, rng.choice([port for each in self.sockets if (port := each.getsockname()[1])]))
        if chance < 0.3:
            self.call(sock, "sendto", rng.randbytes(rng.choice((0, 1, 5, 5, 300, 65_528))), target)
        elif chance < 0.37:
            self.call(sock, "connect", target)
        elif chance < 0.39:
            self.call(sock, "shutdown", rng.randrange(3))
        elif chance < 0.42:
            self.call(sock, "bind", rng.choice((target, (self.ip, 0), (self.ip, 70_000), self.ip)))
        elif chance < 0.48:
            self.call(sock, rng.choice(("getsockname", "getsockname", "listen", "accept")))
        elif chance < 0.5:
            self.call(sock, "recv_into", bytearray(2), 0, socket.MSG_TRUNC)
        else:
            self.any_call(sock)


async def play(kind, seed, wait):
    with ExitStack() as stack:
        program = kind(seed, stack)
        program.begin()
        for _ in range(60):
            program.step()
            if wait:
                await trio.sleep(0.001)
            program.look()
        return program.log


async def play_all(kind, seeds, wait):
    return [await play(kind, seed, wait) for seed in seeds]


def differences(kind, seeds):
    real, simulated = trio.run(play_all, kind, seeds, False), World().run(play_all, kind, seeds, True)
    for seed, one, other in zip(seeds, real, simulated, strict=True):
        if one != other:
            at = next(number for number, pair in enumerate(zip(one, other, strict=False)) if pair[0] != pair[1])
            calls = [line for line in one[:at] if "poll" not in line]
            yield "\n".join([f"seed {seed}:", *calls, f"Linux: {one[at]}", f"world: {other[at]}"])


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("kind", [TcpProgram, UdpProgram])
@pytest.mark.parametrize("seeds", seed_ranges(40, 200, 1000), ids=str)
def test_a_program_gets_the_same_answers(kind, seeds):
    found = list(differences(kind, seeds))
    assert not found, min(found, key=len)


@pytest.mark.slow
def test_a_difference_is_found(monkeypatch):
    monkeypatch.setattr(tcp.TcpEndpoint, "on_reset", lambda end: end.fail(errno.ECONNRESET))
    assert list(differences(TcpProgram, range(40)))
