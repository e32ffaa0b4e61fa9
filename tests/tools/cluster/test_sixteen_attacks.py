"""Sixteen attacks, each by the operator, by a program that may write, and by a stranger.

All share one cluster, and attack the leader of its group of three. That peer has low limits, so that small bursts reach
them. A peer logs at most `MAX_PROBLEMS_PER_WINDOW` different reasons in ten seconds, and these tests cause nearly so
many.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from select import select
from typing import Any

import pytest
import trio

import shardkv
from shardkv.config import MAX_CONFIG_NUM
from shardkv.raftlog.codec import INT_LIMIT
from shardkv.raftlog.messages import Heartbeat
from shardkv.raftlog.net.access import Role, Token
from shardkv.raftlog.net.address import parse_address
from shardkv.raftlog.net.frames import (
    MAX_FRAME_BYTES,
    ConnectionKind,
    HandshakeStatus,
    Hello,
    Welcome,
    decode_replies,
    decode_welcome,
    encode_batch,
    encode_frame,
    encode_message_bytes,
    encode_request,
)
from shardkv.raftlog.net.tcp_link import ClientHandshake
from shardkv.raftlog.net.tcp_server import NO_TOKEN_MESSAGE
from shardkv.tools.testkit.harness.process_cluster import ProcessCluster
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Freeze, Method, Put, encode_command
from tests.support.tokens import first_peer_address, grant_role_tokens, wait_for_token
from tests.support.waiting import until

pytestmark = pytest.mark.process

PEER = "server-1-0"
CONNECTIONS = 32
LIMITS = f"""
[limits]
handshake_s = 2
clients_max = 24
connections_max = {CONNECTIONS}
arriving_bytes_max = {2 * MAX_FRAME_BYTES + 100}
"""
LIMIT_S = 30.0
"""No wait may take longer."""
USERS = (Role.WRITE, Role.ADMIN)
EVERYBODY = (Role.NOBODY, *USERS)
BOMB = encode_frame(
    b"\x81\x83\x01\x01\x9a" + (MAX_FRAME_BYTES - 64).to_bytes(4, "big") + b"\x80" * (MAX_FRAME_BYTES - 64)
)


def requests(method: Method, args: list[Any], count: int = 1) -> bytes:
    return b"".join(encode_batch([encode_request(number + 1, int(method), args) for number in range(count)]))


class Line:
    """A connection on which a test sends any bytes."""

    def __init__(self, address: str, stack: ExitStack) -> None:
        self.socket = stack.enter_context(socket.create_connection(parse_address(address), LIMIT_S))
        self._file = stack.enter_context(self.socket.makefile("rb"))

    def send(self, data: bytes) -> None:
        with suppress(ConnectionError):
            self.socket.sendall(data)

    def ask(self, data: bytes) -> bytes:
        """Send `data`. Returns the next frame, or b"" if the peer closes the connection."""
        self.send(data)
        with suppress(ConnectionError):
            return self._file.read(int.from_bytes(self._file.read(4), "big"))
        return b""

    def greet(self, hello: Hello, token: Token | None) -> Welcome:
        meeting = ClientHandshake(hello, token)
        welcome = decode_welcome(self.ask(meeting.hello))
        proof = meeting.answer_to(welcome)
        return welcome if proof is None else decode_welcome(self.ask(proof))

    def call(self, method: Method, *args: Any) -> Any:
        """The reply, or None if the peer closes the connection."""
        body = self.ask(requests(method, list(args)))
        return decode_replies(body)[0][1] if body else None


class Target:
    """The cluster, and a token for each role."""

    def __init__(self, cluster: ProcessCluster, writer: Token) -> None:
        self.cluster = cluster
        manifest = cluster._local.manifest
        self.tokens = {Role.NOBODY: None, Role.WRITE: writer, Role.ADMIN: manifest.token, Role.PEER: manifest.secret}
        self.lines = ExitStack()

    def connect(self, gid: int = 1) -> Line:
        return Line(first_peer_address(self.cluster, gid), self.lines)

    def client(self, role: Role, gid: int = 1) -> Line:
        """A connection after its handshake. A stranger is refused, and tries all the same."""
        line = self.connect(gid)
        welcome = line.greet(Hello(ConnectionKind.CLIENT, gid=gid), self.tokens[role])
        assert welcome == (
            Welcome(cluster=self.cluster._local.manifest.cluster)
            if role
            else Welcome(HandshakeStatus.DENIED, NO_TOKEN_MESSAGE)
        )
        return line

    def only_for(self, needed: Role, method: Method, *args: Any, gid: int = 1) -> None:
        """Everybody below this role is refused because of the role."""
        assert self.client(Role.NOBODY, gid).call(method, *args) is None
        for role in USERS:
            why = f"this call needs the role {needed.name.lower()}, and the token gives {role.name.lower()}"
            assert role >= needed or self.client(role, gid).call(method, *args) == [Code.DENIED, why]

    def status(self) -> dict[str, Any]:
        with ExitStack() as stack:
            line = Line(first_peer_address(self.cluster, 1), stack)
            line.greet(Hello(ConnectionKind.CLIENT), self.tokens[Role.PEER])
            found: dict[str, Any] = line.call(Method.PEER_STATUS)[1]
        return found

    def make_leader(self) -> None:
        def leads() -> bool:
            if self.status()["role"] == "leader":
                return True
            for address in self.cluster.addresses(1).values():
                with ExitStack() as stack:
                    line = Line(address, stack)
                    line.greet(Hello(ConnectionKind.CLIENT), self.tokens[Role.PEER])
                    line.call(Method.PEER_TRANSFER, 0)
            return False

        until(leads)

    def logs(self, reason: str) -> None:
        until(lambda: reason in self.cluster._local.process(PEER).log_file.read_text())

    def serves(self) -> None:
        """A new client finds the group through the controller, writes and reads."""
        with shardkv.connect_sync(self.cluster.controllers, deadline_s=LIMIT_S) as kv:
            version = kv.put("greeting", b"hello")
            assert kv.get("greeting") == (b"hello", version)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    async def prepare() -> Token:
        await cluster.kill(PEER)
        with (cluster.folder / f"{PEER}.toml").open("a") as settings:
            settings.write(LIMITS)
        writer = (await grant_role_tokens(cluster._local, Role.WRITE))[Role.WRITE]
        await cluster.start(PEER)
        await wait_for_token(cluster._local, writer, 1, known=True)
        async with cluster.client() as kv:
            await kv.put("big", bytes(1 << 20))
            await kv.put_many({f"row {number}": bytes(1000) for number in range(300)})
        return writer

    # The attacked peer must stay the leader, also if a busy machine lets it wait for longer than the usual timeout.
    layout = {"ctrl_peers": 1, "groups": 1, "replicas": 3, "shards": 1, "election_timeout_ms": 2000}
    with ProcessCluster(tmp_path_factory.mktemp("attacked"), **layout) as cluster:
        yield Target(cluster, trio.run(prepare))


@pytest.fixture
def target(shared: Target) -> Iterator[Target]:
    """After each attack the cluster must serve, while the attacker's connections are still open."""
    shared.make_leader()
    with shared.lines:
        yield shared
        shared.serves()


# --- bytes and load --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_garbage_closes_its_connection(target: Target) -> None:
    for data, reason in (
        (b"GET / HTTP/1.0\r\n\r\n", "a frame of 1195725856 bytes"),
        (encode_frame(b""), "no handshake: "),
    ):
        assert target.connect().ask(data) == b""
        target.logs(reason)
    for data, reason in (
        (b"\xff" * 4, f"a frame of 4294967295 bytes; at most {MAX_FRAME_BYTES}"),
        (encode_frame(b"\x81" * 500 + b"\x80"), "nesting depth"),
        (encode_frame(b"\x81\x83\x01\x01\x81\xd8\x1c\x80"), "tag 28"),
    ):
        for role in EVERYBODY:
            assert target.client(role).ask(data) == b""
        target.logs(reason)


@pytest.mark.slow
def test_loris_does_not_prolong_a_handshake_by_single_bytes(target: Target) -> None:
    lines = [target.connect() for _ in EVERYBODY]
    for role, line in zip(EVERYBODY, lines, strict=True):
        if role:
            hello = ClientHandshake(Hello(ConnectionKind.CLIENT, gid=1), target.tokens[role]).hello
            assert decode_welcome(line.ask(hello)).answer is HandshakeStatus.PROVE
    for byte in encode_frame(bytes(200))[:-1]:
        for line in lines:
            line.send(bytes([byte]))
        closed = select([line.socket for line in lines], [], [], 0.1 if lines else 0)[0]
        lines = [line for line in lines if line.socket not in closed]
    assert not lines
    target.logs("no handshake in 2 s")


@pytest.mark.parametrize("count", [1, 3], ids=["bomb", "bombs"])
def test_a_frame_full_of_empty_lists_is_not_decoded(target: Target, count: int) -> None:
    for role in EVERYBODY * count:
        assert target.client(role).ask(BOMB) == b""
    target.logs("a value of more than 8192 items")


def test_partial_frames_lose_their_connection_when_there_are_too_many(target: Target) -> None:
    start = BOMB[: 1 << 20]
    assert target.client(Role.NOBODY).ask(start) == b""
    for role in USERS:
        lines = [target.client(role) for _ in range(3)]
        for line in lines:
            line.send(start)
        assert select([line.socket for line in lines], [], [], LIMIT_S)[0]
    target.logs("too many long requests are arriving")


@pytest.mark.parametrize("role", EVERYBODY, ids=lambda role: role.name)
def test_halfopen_connections_make_room_at_the_limit_of_the_settings_file(target: Target, role: Role) -> None:
    before = target.status()["port"]["cut"].get("connections", 0)
    for _ in range(2 * CONNECTIONS):
        target.connect().send(
            ClientHandshake(Hello(ConnectionKind.CLIENT, gid=1), target.tokens[role]).hello if role else b""
        )
    until(lambda: target.status()["port"]["cut"].get("connections", 0) > before)
    target.logs(f"more than {CONNECTIONS} connections")


@pytest.mark.parametrize(
    ("method", "args"),
    [(Method.GET, [b"big"]), (Method.SCAN, [0, b"row", None, 10_000, 1 << 20])],
    ids=["values", "scans"],
)
def test_thousands_of_long_replies_are_made_only_as_they_are_read(
    target: Target, method: Method, args: list[Any]
) -> None:
    flood = requests(method, args, 4000)
    assert target.client(Role.NOBODY).ask(flood) == b""
    for role in USERS:
        until(lambda: target.status()["port"]["waiting"] < 10)
        before = target.status()["port"]
        with target.lines:
            assert decode_replies(target.client(role).ask(flood))[0][1][0] == Code.OK
            target.serves()
            until(lambda: target.status()["port"]["waiting"] >= 10)
            port = target.status()["port"]
            assert port["answered"] - before["answered"] < 400 and "unread" not in port["cut"]


# --- rights ----------------------------------------------------------------------------------------------------------


def test_views_are_for_the_operator_and_show_no_other_directory(target: Target) -> None:
    def shown(*words: str) -> tuple[int, str]:
        target.only_for(Role.ADMIN, Method.PEER_VIEW, "open", words)
        line = target.client(Role.ADMIN)
        _, view = line.call(Method.PEER_VIEW, "open", words)
        code, text = None, ""
        while code is None:
            _, page, code, said = line.call(Method.PEER_VIEW, "more", view)
            text += page.decode() + said
        return code, text

    code, text = shown("info", "{}")
    assert code == 0 and json.loads(text)["name"] == PEER
    code, text = shown("info", "{}", str(target.cluster.folder / "server-0-0"))
    assert code == 2 and "running peers do not answer" in text


def test_identity_of_a_peer_cannot_be_taken_and_a_stranger_is_told_no_id(target: Target) -> None:
    right = target.cluster._local.manifest.cluster
    for cluster, incarnation in ((bytes(16), 1), (right, 1), (right, INT_LIMIT - 1)):
        hello = Hello(ConnectionKind.PEER, cluster, 1, incarnation=incarnation)
        assert target.connect().greet(hello, None) == Welcome(HandshakeStatus.DENIED, NO_TOKEN_MESSAGE)
        for role in USERS:
            welcome = target.connect().greet(hello, target.tokens[role])
            assert welcome.answer is HandshakeStatus.DENIED and "only a peer" in welcome.reason


def test_term_that_cannot_be_is_refused_even_from_a_peer(target: Target) -> None:
    manifest = target.cluster._local.manifest
    stranger = Hello(ConnectionKind.PEER, manifest.cluster, 1, incarnation=INT_LIMIT - 1)
    assert target.connect().greet(stranger, manifest.secret).answer is HandshakeStatus.REFUSED
    hello = Hello(ConnectionKind.PEER, manifest.cluster, 1, incarnation=manifest.groups[1].incarnations[0])
    before = target.status()["term"]
    for role, token in target.tokens.items():
        line = target.connect()
        assert line.greet(hello, token).answer is (
            HandshakeStatus.WELCOME if role is Role.PEER else HandshakeStatus.DENIED
        )
        assert line.ask(*encode_batch([encode_message_bytes(Heartbeat(INT_LIMIT - 1, 0))])) == b""
    target.logs(f"a message of term {INT_LIMIT - 1}")
    assert target.status()["term"] == before


def test_poison_does_not_reach_the_records_of_the_controllers(target: Target) -> None:
    target.only_for(Role.PEER, Method.WRITE, 0, 0, 0, 0, encode_command(Put(b"current", b"oops")), gid=0)


@pytest.mark.parametrize(
    ("incarnation", "reason"),
    [(INT_LIMIT - 1, "it has not lost its disk"), (INT_LIMIT, "an incarnation is an integer from 1 to")],
    ids=["replace", "replace_crash"],
)
def test_a_replacement_is_for_the_operator_and_is_checked(target: Target, incarnation: int, reason: str) -> None:
    target.only_for(Role.ADMIN, Method.PEER_REPLACE, 0, incarnation)
    code, why = target.client(Role.ADMIN).call(Method.PEER_REPLACE, 0, incarnation)
    assert code == Code.REFUSED and reason in why


def test_freeze_is_for_peers_and_cannot_be_sent_as_a_write(target: Target) -> None:
    args = 0, 0, 0, 0, encode_command(Freeze(0, MAX_CONFIG_NUM, 77, ("127.0.0.1:1",)))
    target.only_for(Role.PEER, Method.MOVE, *args)
    target.only_for(Role.WRITE, Method.WRITE, *args)
    for role in USERS:
        code, why = target.client(role).call(Method.WRITE, *args)
        assert code == Code.BAD_REQUEST and "is sent as MOVE" in why


def test_shutdown_is_for_the_operator(target: Target) -> None:
    target.only_for(Role.ADMIN, Method.PEER_SHUTDOWN)
    target.serves()
    assert target.client(Role.ADMIN).call(Method.PEER_SHUTDOWN) == [Code.OK, True]
    until(lambda: not target.cluster._local.process(PEER).is_running())
    trio.run(target.cluster.start, PEER)
