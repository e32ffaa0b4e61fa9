"""What a transport tells when its connection to a peer breaks: the peer is unreachable only if a new dial fails."""

from __future__ import annotations

import pytest
import trio

from shardkv.raftlog.messages import Envelope, Heartbeat
from shardkv.raftlog.net.address import parse_address
from shardkv.raftlog.net.base import MAX_REPORTED_REDIALS, Transport
from shardkv.raftlog.net.tcp_transport import TcpTransport
from shardkv.tools.proxy import open_proxy
from tests.raftlog.net.worlds import Inbox, SimWorld, TcpWorld, World, play, play_tcp
from tests.support.peers import record_link_events

BEAT = Envelope(0, 1, Heartbeat(1, 0))
BROKEN, UNREACHABLE = "broken 1", "unreachable 1"


async def connected(world: World) -> tuple[Transport, Inbox, list[str]]:
    inbox = Inbox()
    await world.start(1, envelopes=inbox)
    transport = await world.start(0)
    await inbox.wait_sending(transport, BEAT)
    return transport, inbox, record_link_events(transport)


async def until_told(told: list[str], count: int) -> None:
    while len(told) < count:
        await trio.sleep(0.002)


@pytest.mark.parametrize("kind", ["tcp", "tls", "sim"])
def test_a_peer_that_has_died_is_unreachable_for_a_few_dials(kind: str) -> None:
    async def body(world: World) -> None:
        transport, _, told = await connected(world)
        await world.stop(1)
        await until_told(told, 1 + MAX_REPORTED_REDIALS)
        if isinstance(transport, TcpTransport):
            while transport._links[1].failures <= MAX_REPORTED_REDIALS:
                await trio.sleep(0.002)
        else:
            await trio.sleep(10)
        assert told == [BROKEN, *[UNREACHABLE] * MAX_REPORTED_REDIALS]

    play(kind, body)


def test_behind_a_proxy_a_peer_is_unreachable_only_when_it_has_died() -> None:
    """The proxy accepts every dial and closes it afterwards, like the port of a process that is just dying."""

    async def body(world: TcpWorld) -> None:
        inbox = Inbox()
        await world.start(1, envelopes=inbox)
        async with open_proxy({"b": world.address(1)}) as proxy:
            transport = await world.start(0)
            transport.set_address(1, parse_address((await proxy.join("a"))[world.address(1)]))
            while not proxy.link("a", "b").passed:
                await trio.sleep(0.002)
            await inbox.wait_sending(transport, BEAT)
            told = record_link_events(transport)
            assert proxy.reset("a", "b") == 1
            await until_told(told, 1)
            while not transport.reaches(1):
                await trio.sleep(0.002)
            assert told == [BROKEN]
            await world.stop(1)
            await until_told(told, 3)
            assert told[:3] == [BROKEN, BROKEN, UNREACHABLE]

    play_tcp(body)


def test_a_peer_that_answers_with_a_refusal_is_not_unreachable() -> None:
    async def body(world: TcpWorld) -> None:
        transport, _, told = await connected(world)
        del world.incarnations[0]  # it was removed from the group
        transport.send([BEAT])
        while world.servers[1].counts.refused < 2:
            await trio.sleep(0.002)
        assert told == [BROKEN]

    play_tcp(body)


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ("power cut", []),
        ("cut link", []),
        ("broken", [BROKEN]),
        ("rejected", [BROKEN, *[UNREACHABLE] * MAX_REPORTED_REDIALS]),
    ],
)
def test_what_a_peer_notices_of_simulated_faults(how: str, expected: list[str]) -> None:
    async def body(world: World) -> None:
        assert isinstance(world, SimWorld)
        transport, inbox, told = await connected(world)
        net, (source, target) = world.net, map(world.address, (0, 1))
        if how == "broken":
            net._break(source, target)
        elif how != "rejected":
            world.host(1)._powered = how == "cut link"
            if how == "cut link":
                net.isolate(target)
            await world.stop(1)
        with net._firewall_rejecting([source] if how == "rejected" else [], target):
            transport.send([Envelope(0, 1, Heartbeat(2, 0))])
            await trio.sleep(10)
        assert told == expected and (Heartbeat(2, 0) in inbox.messages) == (how == "broken")

    play("sim", body)
