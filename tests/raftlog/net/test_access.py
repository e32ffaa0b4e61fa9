"""Who may connect: a token is proven, not shown, and a server that does not know it is found out."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from shardkv.raftlog.codec import dumps
from shardkv.raftlog.net.access import (
    AcceptedTokens,
    Role,
    Token,
    caller_proof,
    is_valid_caller_proof,
    server_proof,
    token_id,
    transcript,
)
from shardkv.raftlog.net.address import address_text, loopback_text, parse_address
from shardkv.raftlog.net.base import CallFailed, Denied, Request, TurnedAway
from shardkv.raftlog.net.frames import (
    MAGIC,
    ConnectionKind,
    Deframer,
    HandshakeStatus,
    Hello,
    Welcome,
    decode_hello,
    decode_welcome,
    encode_frame,
)
from shardkv.raftlog.net.server_handshake import RELAYED_MESSAGE
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_link import ClientHandshake, dial
from shardkv.raftlog.net.tcp_server import NO_TOKEN_MESSAGE, TcpServer
from shardkv.raftlog.net.tcp_transport import TcpTransport

PEER, USER, STRANGER = (Token(bytes([number]) * 32) for number in range(3))
CLUSTER = b"one cluster"
TOKENS = st.binary(min_size=32, max_size=32).map(Token)


@pytest.mark.medium
@given(TOKENS, TOKENS, st.binary(max_size=40), st.binary(max_size=16))
def test_only_who_has_the_token_can_prove_it(token: Token, other: Token, hello: bytes, nonce: bytes) -> None:
    proof = caller_proof(token, hello, nonce)
    assert is_valid_caller_proof(token.verifier, hello, nonce, proof)
    assert token.secret not in proof and token.verifier not in proof
    assert not is_valid_caller_proof(token.verifier, hello + b"x", nonce, proof)
    assert not is_valid_caller_proof(token.verifier, hello, nonce + b"x", proof)
    assert not is_valid_caller_proof(token.verifier, hello, nonce, proof[:-1])
    if other != token:
        assert not is_valid_caller_proof(token.verifier, hello, nonce, caller_proof(other, hello, nonce))


def test_a_verifier_is_no_token() -> None:
    """Who has read a server's settings can't connect with them."""
    thief = Token(USER.verifier)
    assert not is_valid_caller_proof(USER.verifier, b"hello", b"nonce", caller_proof(thief, b"hello", b"nonce"))
    assert USER.text not in repr(USER) and repr(USER.secret) not in repr(USER)


def test_a_token_comes_back_from_its_text_and_no_error_shows_it() -> None:
    for token in (USER, Token(USER.secret, True), Token(USER.secret, False)):
        assert Token.parse(f" {token.text}\n") == token
    for text in ("", "zz" * 32, f"no:{USER.text}", USER.text + ":", USER.text[:-2], USER.text + "00"):
        with pytest.raises(ValueError, match="a token is 64 hex digits") as error:
            Token.parse(text)
        assert not text or text not in str(error.value)


def test_granted_tokens_come_and_go_and_never_make_a_peer() -> None:
    access = AcceptedTokens({PEER.verifier: Role.PEER})
    access.grant({USER.verifier: Role.PEER, PEER.verifier: Role.READ})
    assert access.find(token_id(USER.verifier)) == (USER.verifier, Role.ADMIN)
    assert access.find(token_id(PEER.verifier)) == (PEER.verifier, Role.PEER)
    access.grant({})
    assert access.find(token_id(USER.verifier)) is None and access.find(b"") is None


def test_a_caller_finds_out_a_server_that_does_not_know_its_token() -> None:
    """A wrong server could take what is written, and answer anything."""
    for answer in (
        Welcome(),
        Welcome(HandshakeStatus.PROVE, nonce=b"n" * 16, proof=b"p" * 32),
        Welcome(HandshakeStatus.PROVE, nonce=b"n", proof=server_proof(STRANGER.verifier, b"", b"n")),
    ):
        with pytest.raises(OSError, match="does not prove"):
            ClientHandshake(Hello(ConnectionKind.CLIENT), USER).answer_to(answer)
    with pytest.raises(OSError, match="does not prove"):
        ClientHandshake(Hello(ConnectionKind.CLIENT), None).answer_to(Welcome(HandshakeStatus.PROVE))


class Door:
    """A server for the tests, which answers with the role of its caller."""

    def __init__(self) -> None:
        self.troubles: list[str] = []
        access = AcceptedTokens({PEER.verifier: Role.PEER, USER.verifier: Role.WRITE})
        self.server = TcpServer(
            CLUSTER, 1, 0, self.answer, lambda envelopes: None, lambda *_: "", self.troubles.append, access=access
        )

    def answer(self, requests: list[Request]) -> None:  # type: ignore[override]
        for request in requests:
            request.reply(int(request.role))


async def opened(nursery: trio.Nursery) -> tuple[Door, tuple[str, int]]:
    door = Door()
    return door, await nursery.start(door.server.serve, ("127.0.0.1", 0))


async def test_a_token_gives_its_role_and_without_one_nothing_is_answered() -> None:
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            door, (host, port) = await opened(nursery)
            for token, wanted in ((PEER, Role.PEER), (USER, Role.WRITE)):
                async with TcpRpcClient(token=token) as rpc:
                    assert await rpc.call(f"{host}:{port}", 1, [], gid=1) == wanted
            for token, why in ((STRANGER, "does not know the token"), (None, "wants a token")):
                async with TcpRpcClient(CLUSTER, token=token) as rpc:
                    with pytest.raises(Denied, match=why):
                        await rpc.call(f"{host}:{port}", 1, [], gid=1)
            assert len(door.troubles) == 2
            nursery.cancel_scope.cancel()


async def exchange(address: tuple[str, int], first: bytes, second: bytes = b"") -> list[bytes]:
    """The frames that a server answers to these bytes, until it closes."""
    deframer, found = Deframer(), []
    async with await trio.open_tcp_stream(*address) as stream:
        await stream.send_all(first)
        with suppress(trio.BrokenResourceError):
            while data := await stream.receive_some():
                bodies = deframer.feed(bytes(data))
                found += bodies
                if bodies and second:
                    await stream.send_all(second)
                    second = b""
    return found


async def test_a_recorded_proof_opens_no_second_connection_and_a_stranger_learns_nothing() -> None:
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            _, address = await opened(nursery)
            meeting = ClientHandshake(Hello(ConnectionKind.CLIENT, gid=1), USER)
            async with await trio.open_tcp_stream(*address) as stream:
                await stream.send_all(meeting.hello)
                (challenge,) = Deframer().feed(bytes(await stream.receive_some()))
                proof = meeting.answer_to(decode_welcome(challenge))
                assert proof is not None
                await stream.send_all(proof)
                (welcome,) = Deframer().feed(bytes(await stream.receive_some()))
                assert decode_welcome(welcome) == Welcome(cluster=CLUSTER)
            _, again = await exchange(address, meeting.hello, proof)
            assert decode_welcome(again).answer is HandshakeStatus.DENIED
            for hello in (
                Hello(ConnectionKind.CLIENT, b"another", 9),
                Hello(ConnectionKind.PEER, b"another", 9, 1, 1, 2),
            ):
                (told,) = await exchange(address, hello.encode())
                assert decode_welcome(told) == Welcome(HandshakeStatus.DENIED, NO_TOKEN_MESSAGE)
            nursery.cancel_scope.cancel()


async def test_a_caller_that_leaves_before_its_proof_is_not_refused() -> None:
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            door, address = await opened(nursery)
            async with await trio.open_tcp_stream(*address) as stream:
                await stream.send_all(ClientHandshake(Hello(ConnectionKind.CLIENT, gid=1), USER).hello)
                await stream.send_eof()
                answers = Deframer().feed(b"".join([data async for data in stream]))
            assert [decode_welcome(answer).answer for answer in answers] == [HandshakeStatus.PROVE]
            assert door.troubles == [] and door.server.counts.refused == 0
            nursery.cancel_scope.cancel()


async def forwarded(nursery: trio.Nursery, own_host: str = "") -> tuple[Door, str, str]:
    """Open a door and a port forward to it, and return their addresses too. With `own_host`, the forward's port on that
    host is the door's advertised address."""

    async def copy(source: trio.SocketStream, target: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in source:
                await target.send_all(data)
            await target.send_eof()

    async def forward(caller: trio.SocketStream) -> None:
        async with await trio.open_tcp_stream(*real) as server, trio.open_nursery() as both:
            both.start_soon(copy, caller, server)
            both.start_soon(copy, server, caller)

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listeners[0].socket.getsockname()[1]
    door = Door()
    real = await nursery.start(door.server.serve, ("127.0.0.1", 0), (own_host, port) if own_host else None)
    await nursery.start(trio.serve_listeners, forward, listeners)
    return door, address_text(real), f"127.0.0.1:{port}"


async def role_at(address: str, token: Token, routes: dict[str, str] | None = None) -> Role:
    async with TcpRpcClient(CLUSTER, routes, token) as rpc:
        return Role(await rpc.call(address, 1, [], timeout_s=30, gid=1))


@pytest.mark.parametrize("own_host", ["", "127.0.0.2"])
async def test_a_client_does_not_get_in_through_another_address(nursery: trio.Nursery, own_host: str) -> None:
    door, _, forward = await forwarded(nursery, own_host)
    with pytest.raises(TurnedAway, match="put `insecure:` before the token"):
        await role_at(forward, USER)
    assert f"it has dialled '{forward}'" in door.troubles[0]


async def test_a_client_that_has_dialled_another_address_gets_no_proof(nursery: trio.Nursery) -> None:
    """With the proof, it would believe a forged welcome."""
    _, address = await opened(nursery)
    meeting = ClientHandshake(Hello(ConnectionKind.CLIENT, gid=1, dialled="127.0.0.1:1"), USER)
    (told,) = await exchange(address, meeting.hello, encode_frame(b"x" * 32))
    assert decode_welcome(told) == Welcome(HandshakeStatus.REFUSED, RELAYED_MESSAGE)


@pytest.mark.parametrize("own_host", ["127.0.0.1", "localhost"])
async def test_a_client_may_dial_the_advertised_address_or_the_real_one(nursery: trio.Nursery, own_host: str) -> None:
    _, real, forward = await forwarded(nursery, own_host)
    for address in (forward, real, real.replace("127.0.0.1", "localhost")):
        assert await role_at(address, USER) is Role.WRITE


async def test_insecure_tokens_routes_and_peers_pass_through_a_port_forward(nursery: trio.Nursery) -> None:
    _, real, forward = await forwarded(nursery)
    assert await role_at(forward, replace(USER, encrypt=False)) is Role.WRITE
    assert await role_at(real, USER, {real: forward}) is Role.WRITE
    assert await role_at(forward, PEER) is Role.PEER
    stream, _ = await dial(parse_address(forward), Hello(ConnectionKind.PEER, CLUSTER, 1, 1, 1), PEER)
    await stream.aclose()


def test_both_ends_write_a_loopback_address_alike() -> None:
    assert loopback_text(("::ffff:127.0.0.1", 7, 0, 0)) == loopback_text(("127.0.0.1", 7)) == "127.0.0.1:7"
    assert loopback_text(("0:0::1%1", 7, 0, 1)) == "[::1]:7"
    assert loopback_text(("192.0.2.1", 7)) == ""


async def test_a_client_can_be_no_peer() -> None:
    """Messages of Raft are for peers: one forged heartbeat with a huge term would leave a group without a leader."""
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            _, address = await opened(nursery)
            meeting = ClientHandshake(Hello(ConnectionKind.PEER, CLUSTER, 1, sender=1, incarnation=1), USER)
            challenge, *_ = await exchange(address, meeting.hello, encode_frame(b"x" * 32))
            assert decode_welcome(challenge).answer is HandshakeStatus.PROVE
            transport = TcpTransport(CLUSTER, 1, 1, 1, {0: address, 1: address}, Random(1), USER)
            refused: list[str] = []
            transport.on_trouble = refused.append
            nursery.start_soon(transport.run)
            while not refused:
                await trio.sleep(0.01)
            assert "only a peer of the cluster" in refused[0]
            nursery.cancel_scope.cancel()


def test_the_whole_handshake_is_covered_by_the_proof() -> None:
    """Who changes the group in it on the way is found out."""
    meeting = ClientHandshake(Hello(ConnectionKind.CLIENT, CLUSTER, 1), USER)
    said = decode_hello(meeting.hello[4:])
    changed = Hello(said.kind, said.cluster, 2, token=said.token, nonce=said.nonce).encode()[4:]
    answer = Welcome(
        HandshakeStatus.PROVE, nonce=b"n" * 16, proof=server_proof(USER.verifier, transcript(changed, b""), b"n" * 16)
    )
    with pytest.raises(OSError, match="does not prove"):
        meeting.answer_to(answer)


def test_a_nonce_has_one_length_and_the_parts_of_a_transcript_too() -> None:
    """Else somebody in between could hide one connection's handshake in another one's nonce, and relay both proofs."""
    meeting = ClientHandshake(Hello(ConnectionKind.CLIENT, CLUSTER, 1), USER, b"c" * 32)
    said = transcript(meeting.hello[4:], b"c" * 32)
    for nonce in (b"", b"n" * 15, b"n" * 17, b"n" * 200):
        with pytest.raises(OSError, match="does not prove"):
            meeting.answer_to(
                Welcome(HandshakeStatus.PROVE, nonce=nonce, proof=server_proof(USER.verifier, said, nonce))
            )
    good = Welcome(HandshakeStatus.PROVE, nonce=b"n" * 16, proof=server_proof(USER.verifier, said, b"n" * 16))
    assert meeting.answer_to(good) is not None
    assert transcript(b"ab", b"c") != transcript(b"a", b"bc") and len(transcript(b"", b"")) == len(said)


async def test_a_stranger_does_not_learn_the_cluster_by_another_protocol() -> None:
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            _, address = await opened(nursery)
            strange = encode_frame(dumps([MAGIC, [9, 9], 2, b"", 1, 0, 0, 0, b"", b""]))
            (told,) = await exchange(address, strange)
            assert decode_welcome(told).answer is HandshakeStatus.WRONG_PROTOCOL and CLUSTER not in told
            nursery.cancel_scope.cancel()


def test_denied_is_a_failed_call_that_was_not_sent() -> None:
    assert isinstance(Denied("why"), CallFailed) and not Denied("why").sent
