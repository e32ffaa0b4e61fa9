"""Signs of life: who gets them, and what a caller does without them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from typing import Any

import pytest
import trio

from shardkv.raftlog.codec import dumps
from shardkv.raftlog.messages import Envelope, Heartbeat
from shardkv.raftlog.net import tcp_link
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.base import CallFailed
from shardkv.raftlog.net.frames import (
    DEFAULT_FRAME_LIMITS,
    MAGIC,
    PROTOCOL_VERSION_RANGE,
    ConnectionKind,
    Hello,
    Welcome,
    decode_hello,
    decode_welcome,
    encode_batch,
    encode_message_bytes,
    encode_request,
)
from shardkv.raftlog.net.keepalive import KEEPALIVE_TIMEOUT_ERROR_TEXT, MAX_MISSED_KEEPALIVES
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_link import dial
from shardkv.raftlog.net.tcp_server import TcpServer
from shardkv.raftlog.net.tcp_transport import TcpTransport
from shardkv.tools.testkit.sim_cluster.tcp import SIM_ACCESS_RULES, TOKENS_BY_ROLE
from shardkv.tools.testkit.world import LinkConditions, World
from tests.raftlog.net.worlds import CLUSTER, GID, Inbox, Requests
from tests.support.peers import record_link_events

ADDRESS = ("server", 7000)
TOKEN = TOKENS_BY_ROLE[Role.PEER]
BEAT = Heartbeat(1, 0)


@pytest.fixture
def server(world: World) -> TcpServer:
    """It answers no request."""
    made = TcpServer(CLUSTER, GID, 1, Requests(None), Inbox(), lambda *_: "", access=SIM_ACCESS_RULES)
    world.host("server", partial(made.serve, ("0.0.0.0", 7000)))
    return made


@asynccontextmanager
async def sending(told: list[Any]) -> AsyncIterator[TcpTransport]:
    """A connected peer that sends heartbeats. `told` gets what it tells its node, and then its troubles."""
    transport = TcpTransport(CLUSTER, GID, 0, 1, {1: ADDRESS}, Random(0), TOKEN)
    told[:] = record_link_events(transport), []
    transport.on_trouble = told[1].append

    async def beat() -> None:
        while True:
            transport.send([Envelope(0, 1, BEAT)])
            await trio.sleep(0.1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(transport.run)
        nursery.start_soon(beat)
        await trio.sleep(2)
        yield transport
        nursery.cancel_scope.cancel()


def test_signs_are_asked_for_in_the_handshake() -> None:
    for signs in (False, True):
        for address in ("", "host:1"):
            hello = Hello(ConnectionKind.PEER, CLUSTER, GID, address=address, signs=signs)
            assert decode_hello(hello.encode()[4:]) == hello


def test_the_answer_of_the_previous_release_may_end_with_a_flag_for_signs() -> None:
    row = [MAGIC, PROTOCOL_VERSION_RANGE[1], 0, "", CLUSTER, b"", b"", list(DEFAULT_FRAME_LIMITS), True]
    welcome = decode_welcome(dumps(row))
    assert welcome == Welcome(cluster=CLUSTER) and welcome.limits is DEFAULT_FRAME_LIMITS


@pytest.mark.parametrize("kind", ConnectionKind)
@pytest.mark.parametrize("signs", [False, True])
async def test_only_a_caller_that_has_asked_gets_signs(
    world: World, server: TcpServer, kind: ConnectionKind, signs: bool
) -> None:
    await trio.sleep(1)
    world.net.conditions = LinkConditions(bytes_per_s=10_000)
    stream, _ = await dial(ADDRESS, Hello(kind, CLUSTER, GID, 0, 1, 1, signs=signs), TOKEN)
    items = (
        [encode_message_bytes(BEAT)] * 2000 if kind is ConnectionKind.PEER else [encode_request(1, 1, [bytes(20_000)])]
    )
    got = b""
    async with stream:
        await stream.send_all(encode_batch(items)[0])
        with trio.move_on_after(10):
            got = await stream.receive_some()
    assert bool(got) == signs


async def test_a_silent_peer_is_dialled_again_and_does_not_count_as_unreachable(
    world: World, server: TcpServer
) -> None:
    """Its port refuses the new dials. But no connection broke, so they are no proof that it has just died."""
    told: list[Any] = []
    async with sending(told) as transport:
        await trio.sleep(3 * MAX_MISSED_KEEPALIVES)
        assert told == [[], []]
        world.net._blackhole("server", world.here.name)
        world.net._blackhole(world.here.name, "server")
        world.net.hosts["server"].kill()
        await trio.sleep(MAX_MISSED_KEEPALIVES + 2)
        assert not transport.reaches(1) and told[0] == [] and KEEPALIVE_TIMEOUT_ERROR_TEXT in told[1][0]
        world.net.hosts["server"].start()
        await trio.sleep(1)
        assert transport.reaches(1)


async def test_nothing_can_be_sent_on_an_open_connection_that_a_test_has_cut(
    world: World, server: TcpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with sending([]) as transport:
        assert transport.can_send_to(1) and not transport.can_send_to(2)
        monkeypatch.setattr(tcp_link, "LINK_FAULT_RULES", [lambda address, inbound: float("inf")])
        assert transport.reaches(1) and not transport.can_send_to(1)


async def test_a_peer_that_shows_itself_is_dialled_at_once(world: World, server: TcpServer) -> None:
    async with sending([]) as transport:
        for _ in range(5):
            world.net.hosts["server"].kill()
            await trio.sleep(3)
            world.net.hosts["server"].start()
            for _ in range(50):  # also during the dial and the connection, which must go on
                transport.dial_now(1)
                await trio.sleep(0.001)
            assert transport.reaches(1)


async def test_a_call_waits_for_a_live_server_and_not_for_a_silent_one(world: World, server: TcpServer) -> None:
    await trio.sleep(1)
    async with TcpRpcClient(CLUSTER, token=TOKEN) as rpc:
        with pytest.raises(CallFailed, match="no answer"):
            await rpc.call("server:7000", 1, [], gid=GID, timeout_s=60)
        world.net._blackhole("server", world.here.name)
        with (
            pytest.raises(CallFailed, match=KEEPALIVE_TIMEOUT_ERROR_TEXT) as failed,
            trio.fail_after(MAX_MISSED_KEEPALIVES + 2),
        ):
            await rpc.call("server:7000", 1, [], gid=GID, timeout_s=60)
        assert failed.value.sent
