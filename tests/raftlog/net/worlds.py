"""One view of both networks, for the tests of their common contract. Nothing is faked: real loopback, real
simulation."""

from __future__ import annotations

import atexit
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import datetime
from functools import cache
from pathlib import Path
from random import Random
from tempfile import mkstemp
from typing import Any, Protocol

import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from shardkv.raftlog.incarnations import Sender, reason_to_ignore_sender
from shardkv.raftlog.messages import Envelope, Message
from shardkv.raftlog.net.access import AcceptedTokens, Role, Token
from shardkv.raftlog.net.address import Address
from shardkv.raftlog.net.base import EnvelopeSink, Request, RequestSink, RpcClient, Transport
from shardkv.raftlog.net.server_limits import ServerLimits
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_server import TcpServer
from shardkv.raftlog.net.tcp_transport import TcpTransport
from shardkv.raftlog.net.tls import Certificate
from shardkv.raftlog.types import Member, Membership
from shardkv.tools.cluster.files.settings import generate_certificate_files
from shardkv.tools.testkit.sim_cluster.network import RELIABLE, NetConditions, SimHost, SimNetwork
from shardkv.tools.testkit.world.base.virtual_time import run_virtual

CLUSTER = b"contract-cluster"
GID = 3
INCARNATION = 77
LIMIT_S = 20.0
SECRET = Token(b"the secret of the tests' cluster", encrypt=True)


def certificate_text(name: str) -> str:
    """A new certificate and its key, for one file."""
    files = generate_certificate_files([name])
    return files[f"{name}.key"] + files[f"{name}.crt"]


def signed(folder: Path, name: str, expires: datetime) -> None:
    """Write NAME.crt and NAME.key, as the authority in this folder would. The key is RSA, as is usual elsewhere."""
    key, pem = rsa.generate_private_key(65537, 2048), serialization.Encoding.PEM
    ca_key = serialization.load_pem_private_key((folder / "ca.key").read_bytes(), None)
    assert isinstance(ca_key, ec.EllipticCurvePrivateKey)
    issuer = x509.load_pem_x509_certificate((folder / "ca.crt").read_bytes()).subject
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    made = x509.CertificateBuilder(issuer, subject, key.public_key(), 513, datetime(1990, 1, 1), expires)
    (folder / f"{name}.crt").write_bytes(made.sign(ca_key, hashes.SHA256()).public_bytes(pem))
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / f"{name}.key").write_bytes(private)


@cache
def certificate(name: str) -> Certificate:
    """A server's."""
    handle, path = mkstemp()
    atexit.register(Path(path).unlink, missing_ok=True)
    with os.fdopen(handle, "w", encoding="ascii") as file:
        file.write(certificate_text(name))
    return Certificate(Path(path))


class Inbox:
    """Takes messages and lets a test wait for them."""

    def __init__(self) -> None:
        self.envelopes: list[Envelope] = []
        self._came = trio.Event()

    def __call__(self, envelopes: Sequence[Envelope]) -> None:
        self.envelopes += envelopes
        self._came.set()

    @property
    def messages(self) -> list[Message]:
        """What came, without its envelopes."""
        return [envelope.message for envelope in self.envelopes]

    async def wait_count(self, count: int) -> None:
        """Until so many came."""
        while len(self.envelopes) < count:
            self._came = trio.Event()
            await self._came.wait()

    async def wait_sending(self, transport: Transport, envelope: Envelope) -> None:
        """Send the message again and again until one more came: a link may be down at first."""
        count = len(self.envelopes) + 1
        while len(self.envelopes) < count:
            transport.send([envelope])
            with trio.move_on_after(0.02):
                await self.wait_count(count)


class Requests:
    """Takes requests; answers at once with `answer`, or keeps them for the test if that is None."""

    def __init__(self, answer: Callable[[Request], Any] | None = lambda request: request.args) -> None:
        self.answer = answer
        self.taken: list[Request] = []
        self.batches: list[int] = []
        self._came = trio.Event()

    def __call__(self, requests: Sequence[Request]) -> None:
        self.batches.append(len(requests))
        for request in requests:
            self.taken.append(request)
            if self.answer is not None:
                request.reply(self.answer(request))
        self._came.set()

    async def wait_count(self, count: int) -> None:
        """Until so many came."""
        while len(self.taken) < count:
            self._came = trio.Event()
            await self._came.wait()


class World(Protocol):
    """Peers of one group, and clients. Peer i can be started, stopped (as by a crash) and started again."""

    def address(self, peer: int) -> str: ...

    async def start(
        self, peer: int, requests: RequestSink | None = None, envelopes: EnvelopeSink | None = None
    ) -> Transport: ...

    async def stop(self, peer: int) -> None: ...

    async def rpc(self) -> RpcClient: ...


@dataclass
class _Running:
    transport: TcpTransport
    scope: trio.CancelScope
    ended: trio.Event


class TcpWorld:
    """Real sockets on loopback. The ports are chosen by the first start of each peer. With `tls`, encrypted and with a
    token."""

    def __init__(
        self, nursery: trio.Nursery, stack: AsyncExitStack, limits: ServerLimits | None = None, *, tls: bool = False
    ) -> None:
        self.token = SECRET if tls else None
        self.nursery = nursery
        self.stack = stack
        self.limits = limits
        self.troubles: list[str] = []
        self.addresses: dict[int, Address] = {}
        self.running: dict[int, _Running] = {}
        self.servers: dict[int, TcpServer] = {}
        self.incarnations: dict[int, int] = dict.fromkeys(range(9), INCARNATION)

    def address(self, peer: int) -> str:
        """Of a peer that was started at least once; of any other, one where nobody listens."""
        host, port = self.addresses.get(peer, ("127.0.0.1", 1))
        return f"{host}:{port}"

    async def start(
        self, peer: int, requests: RequestSink | None = None, envelopes: EnvelopeSink | None = None
    ) -> TcpTransport:
        """The peer's server, and its transport to all peers started so far (and they to it)."""
        server = self.servers[peer] = TcpServer(
            CLUSTER,
            GID,
            peer,
            requests or Requests(),
            envelopes or Inbox(),
            lambda sender, request: refusal_by(self.incarnations, sender, request),
            self.troubles.append,
            self.limits,
            access=None if self.token is None else AcceptedTokens({SECRET.verifier: Role.PEER}),
            certificate=None if self.token is None else certificate(f"peer {peer}"),
        )
        transport = TcpTransport(CLUSTER, GID, peer, INCARNATION, self.addresses, Random(peer), self.token)
        transport.on_trouble = self.troubles.append
        running = _Running(transport, trio.CancelScope(), trio.Event())
        address = await self.nursery.start(self._run, server, running, self.addresses.get(peer, ("127.0.0.1", 0)))
        self.addresses[peer] = address
        self.running[peer] = running
        for other, there in self.running.items():
            there.transport.set_address(peer, address)
            transport.set_address(other, self.addresses[other])
        return transport

    async def _run(
        self, server: TcpServer, running: _Running, address: Address, task_status: trio.TaskStatus[Address]
    ) -> None:
        try:
            with running.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(running.transport.run)
                    task_status.started(await nursery.start(server.serve, address))
        finally:
            running.ended.set()

    async def stop(self, peer: int) -> None:
        """Close the port and all connections of the peer."""
        running = self.running.pop(peer)
        running.scope.cancel()
        await running.ended.wait()

    async def rpc(self) -> TcpRpcClient:
        """A client."""
        return await self.stack.enter_async_context(TcpRpcClient(CLUSTER, token=self.token))


class SimWorld:
    """The simulated network under a clock that jumps."""

    def __init__(self, nursery: trio.Nursery, conditions: NetConditions = RELIABLE, seed: int = 1) -> None:
        self.net = SimNetwork(Random(seed), conditions)
        self.names = {peer: f"server-{peer}" for peer in range(9)}
        self.clients = 0
        nursery.start_soon(self.net.pump)

    def address(self, peer: int) -> str:
        """The peer's name."""
        return self.names[peer]

    def host(self, peer: int) -> SimHost:
        """The peer's host."""
        return self.net.hosts[self.names[peer]]

    async def start(
        self, peer: int, requests: RequestSink | None = None, envelopes: EnvelopeSink | None = None
    ) -> Transport:
        """A new host for the peer."""
        host = self.net.host(self.names[peer])
        host.serve(GID, requests or Requests())
        transport = self.net.transport(host, GID, self.names)
        transport.listen(peer, envelopes or Inbox())
        return transport

    async def stop(self, peer: int) -> None:
        """Crash the peer."""
        self.net.crash(self.names[peer])

    async def rpc(self) -> RpcClient:
        """A client on a host of its own."""
        self.clients += 1
        return self.net.rpc(self.net.host(f"client-{self.clients}"))


def play_tcp(
    body: Callable[[TcpWorld], Awaitable[None]],
    limits: ServerLimits | None = None,
    *,
    tls: bool = False,
    clock: trio.abc.Clock | None = None,
) -> None:
    """Run a test over TCP."""

    async def main() -> None:
        with trio.fail_after(LIMIT_S):
            async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
                await body(TcpWorld(nursery, stack, limits, tls=tls))
                nursery.cancel_scope.cancel()

    trio.run(main, clock=clock)


def play_sim(
    body: Callable[[SimWorld], Awaitable[None]], conditions: NetConditions = RELIABLE, *, seed: int = 1
) -> None:
    """Run a test in simulation."""

    async def main() -> None:
        with trio.fail_after(1000 * LIMIT_S):
            async with trio.open_nursery() as nursery:
                await body(SimWorld(nursery, conditions, seed))
                nursery.cancel_scope.cancel()

    run_virtual(main)


def play(kind: str, body: Callable[[World], Awaitable[None]]) -> None:
    """Run a test of the contract."""
    if kind != "sim":
        play_tcp(body, tls=kind == "tls")
    else:
        play_sim(body)


def refusal_by(incarnations: dict[int, int], sender: Sender, request: bool) -> str:
    """Judge a sender as a peer does whose committed members have these incarnations, and which has removed all
    others."""
    members = Membership(tuple(Member(*one) for one in sorted(incarnations.items())), next_id=99)
    return reason_to_ignore_sender(members, members, sender, request=request)
