"""What a client may say of a write: "without effect" only if that is sure, and never twice what was asked once."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import pytest
import trio

from shardkv.client.api import Client, make_group_client
from shardkv.errors import Maybe, NoKey, Unavailable
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.net.base import Request
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.network import NetConditions
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method


async def made(world: SimWorld, *, sessions: bool = True) -> tuple[SimGroup, Client]:
    group = SimGroup(world, 0, 3, KvMachine)
    group.start()
    await group.wait_leader()
    client = make_group_client(
        world.net.rpc(world._host("client")), group._addresses, rng=world.rng("client"), sessions=sessions
    )
    await client.put("k", b"first")
    return group, client


def test_a_write_that_the_deadline_cuts_off_on_its_way_may_have_happened() -> None:
    """`Unavailable` would mean that it surely had no effect."""

    async def body(world: SimWorld) -> None:
        _, client = await made(world)
        with pytest.raises(Maybe):
            await client.put("k", b"second", deadline_s=0.003)
        await trio.sleep(1.0)
        assert await client.get("k") == (b"second", 2)

    simulate(body)


def test_a_write_that_never_left_is_without_effect() -> None:
    async def body(world: SimWorld) -> None:
        group, client = await made(world)
        world.net.partition(list(group.names.values()))
        world.net.conditions = NetConditions(unreachable_s=(0.0005, 0.001), delay_s=(0.0001, 0.0002))
        seen = set()
        for _ in range(40):
            with pytest.raises((Unavailable, Maybe)) as found:
                await client.put("k", b"second", deadline_s=0.05)
            seen.add(found.type)
        assert Unavailable in seen

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("sessions", [False, True])
def test_without_a_session_a_write_of_any_version_is_not_sent_twice(sessions: bool) -> None:
    """If it were sent again after a lost reply, it would take effect twice."""

    async def body(world: SimWorld) -> None:
        _, client = await made(world, sessions=sessions)
        world.net.conditions = NetConditions(reply_loss=0.5)
        done = maybe = 0
        for number in range(40):
            try:
                await client.put("k", b"%d" % number)
                done += 1
            except Maybe:
                maybe += 1
        world.net.conditions = NetConditions()
        _, version = await client.get("k")
        assert 1 + done <= version <= 1 + done + maybe
        assert (maybe == 0) == sessions

    simulate(body)


@pytest.mark.parametrize("resend", [False, True])
def test_a_write_by_version_that_is_sent_again_may_come_after_a_delete(resend: bool) -> None:
    """A put "if missing" takes effect, its reply is lost, somebody deletes the key, and it is sent again. Without
    `resend` it is not."""

    async def body(world: SimWorld) -> None:
        group, other = await made(world)
        client = make_group_client(
            world.net.rpc(world._host("plain")), group._addresses, rng=world.rng("p"), sessions=False, resend=resend
        )
        world.net.links[group.names[await group.wait_leader()], "plain"] = NetConditions(reply_loss=1.0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_put_new, client)
            while True:
                with suppress(NoKey):
                    await other.delete("new")
                    break
            world.net.links.clear()
        await trio.sleep(2.0)
        if resend:
            assert (await other.get("new")).value == b"v", "the labs' way: it came twice"
        else:
            with pytest.raises(NoKey):
                await other.get("new")

    simulate(body)


async def _put_new(client: Client) -> None:
    with suppress(Maybe):
        await client.put("new", b"v", 0)


def test_no_space_after_a_lost_try_is_no_promise() -> None:
    async def body(world: SimWorld) -> None:
        group, client = await made(world)

        def fill() -> None:
            for peer in group.peers.values():
                peer.node.no_space = True
            world.net.links.clear()

        for name in group.names.values():
            world.net.links[name, "client"] = NetConditions(reply_loss=1.0)
        world.net.later(0.02, fill)
        with pytest.raises(Maybe, match="an earlier attempt"):
            await client.put("k", b"second")
        assert await client.get("k") == (b"second", 2)

    simulate(body)


def test_a_write_whose_reply_is_of_another_format_may_have_happened() -> None:
    async def body(world: SimWorld) -> None:
        def answer(requests: Sequence[Request]) -> None:
            for request in requests:
                request.reply([Code.OK, 0] if request.method == Method.TICK else [99, "a code of times to come"])

        world._host("later").serve(0, answer)
        client = make_group_client(world.net.rpc(world._host("client")), ["later"], rng=world.rng("client"))
        with pytest.raises(Maybe, match="another format"):
            await client.put("k", b"v")

    simulate(body)


@pytest.mark.slow
def test_writes_that_find_the_log_full_wait_there_and_are_sent_once() -> None:
    """If they were refused, each would be sent to every server in turn."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, config=RaftConfig(uncommitted_bytes_max=1000))
        group.start()
        await group.wait_leader()
        rpc = world.net.rpc(world._host("client"))
        clients = [make_group_client(rpc, group._addresses, rng=world.rng("client", i)) for i in range(100)]
        for client in clients:
            await client.put("k", b"first")  # now it knows who leads
        before = rpc.requests_sent
        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(client.put, "k", bytes(100_000))
        assert rpc.requests_sent - before == 100
        assert (await clients[0].get("k"))[1] == 200

    simulate(body)
