"""Calls on a network that loses frames without a word: how long they take, what they cost, and that none is made
twice."""

from __future__ import annotations

import gc
from collections.abc import Sequence
from contextlib import suppress
from random import Random

import pytest
import trio

from shardkv.client.api import Client, make_group_client
from shardkv.client.group_caller import (
    INITIAL_RESEND_DELAY_S,
    MAX_RESEND_BUDGET,
    MIN_RESEND_DELAY_S,
    GroupCaller,
    RttEstimator,
)
from shardkv.errors import Maybe, NotANumber, Refused, Unavailable
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.net.access import AcceptedTokens, Role, Token
from shardkv.raftlog.net.base import ReplyPending, Request, RequestSink
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_server import TcpServer
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.network import NetConditions
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from tests.support.hosts import run_world

LOSSY = NetConditions(delay_s=(0.0001, 0.026), request_loss=0.1, reply_loss=0.1, silent=True)


async def made(world: SimWorld, *, sessions: bool = True) -> tuple[SimGroup, Client]:
    """A group whose leader the client knows."""
    group = SimGroup(world, 0, 3, KvMachine)
    group.start()
    await group.wait_leader()
    client = make_group_client(
        world.net.rpc(world._host("client")), group._addresses, rng=world.rng("client"), sessions=sessions
    )
    await client.put("k", b"0")
    return group, client


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_tenth_of_the_frames_lost_costs_a_call_little(seed: int) -> None:
    async def body(world: SimWorld) -> None:
        _, client = await made(world)
        world.net.conditions = LOSSY
        took = []
        before = client.requests_sent
        for number in range(150):
            began = world.now()
            await client.put("k", b"%d" % number)
            assert (await client.get("k")) == (b"%d" % number, number + 2), "each put took effect once"
            took.append(world.now() - began)
        took.sort()
        assert took[75] < 0.2 and took[-5] < 1.0 and took[-1] < 3.0, (
            "a time-out of 1 s would cost every fifth call that"
        )
        assert client.requests_sent - before < 1.5 * 300

    simulate(body, seed=seed)


@pytest.mark.medium
def test_a_healthy_network_gets_no_request_twice() -> None:
    async def body(world: SimWorld) -> None:
        _, client = await made(world)
        before = client.requests_sent
        for delay_s in ((0.001, 0.004), (0.01, 0.02), (0.1, 0.11)):
            world.net.conditions = NetConditions(delay_s=delay_s)
            for _ in range(5):  # until it knows the network
                await client.get("k")
            before = client.requests_sent
            for _ in range(50):
                await client.get("k")
            assert client.requests_sent - before == 50

    simulate(body)


@pytest.mark.medium
def test_a_write_without_a_session_is_sent_once_however_late_its_answer() -> None:
    async def body(world: SimWorld) -> None:
        _, client = await made(world, sessions=False)
        world.net.conditions = LOSSY
        before, done, maybe = client.requests_sent, 0, 0
        for number in range(40):
            try:
                await client.put("k", b"%d" % number)
                done += 1
            except Maybe:
                maybe += 1
        assert maybe
        world.net.conditions = NetConditions()
        _, version = await client.get("k")
        assert 1 + done <= version <= 1 + done + maybe
        assert client.requests_sent - before < 40 + 3 * maybe, "only what surely had no effect is sent again"

    simulate(body)


def test_others_are_asked_while_the_leader_is_silent() -> None:
    async def body(world: SimWorld) -> None:
        group, client = await made(world)
        leader = group.names[await group.wait_leader()]
        for name in (*group.names.values(), "client"):
            world.net.links[leader, name] = world.net.links[name, leader] = NetConditions(
                request_loss=1.0, reply_loss=1.0, silent=True
            )
        began = world.now()
        assert await client.get("k") == (b"0", 1)
        assert world.now() - began < 1.5, "an election, and little more"

    simulate(body)


def test_the_leader_is_asked_again_even_if_no_follower_names_it() -> None:
    async def body(world: SimWorld) -> None:
        def answer_the_fourth(requests: Sequence[Request]) -> None:
            taken.extend(requests)
            if len(taken) == 4:
                taken[-1].reply([Code.OK])

        taken: list[Request] = []
        followers = [f"follower-{number}" for number in range(6)]
        world._host("leader").serve(1, answer_the_fourth)
        for name in followers:
            world._host(name).serve(1, lambda requests: None)
        caller = GroupCaller(world.net.rpc(world._host("client")), 1, ["leader", *followers], rng=world.rng("c"))
        assert await caller.call(1, [], deadline_s=0.5) == [Code.OK]

    simulate(body)


def test_a_try_at_a_group_that_is_gone_ends_once_each_server_was_asked() -> None:
    """The next try may be at the group that has its shards now."""

    async def body(world: SimWorld) -> None:
        group, client = await made(world)
        for _ in range(10):
            await client.get("k")  # until it knows when an answer is late
        group.crash()
        for _ in range(10):
            began = world.now()
            attempt = await client._router.group(0, ahead=False).attempt(Method.GET, [b"k"], repeatable=True)
            assert attempt.reply is None and not attempt.timed_out
            assert world.now() - began < 0.4, "nobody is there: that is known after 0.1 s at each"

    simulate(body)


def test_a_silent_group_is_not_asked_more_and_more() -> None:
    async def body(world: SimWorld) -> None:
        taken: list[Request] = []

        def silent(requests: Sequence[Request]) -> None:
            taken.extend(requests)

        world._host("mute").serve(1, silent)
        client = GroupCaller(world.net.rpc(world._host("client")), 1, ["mute"], rng=world.rng("c"))
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(_unavailable, client)
        assert len(taken) <= 100 + MAX_RESEND_BUDGET, "each once, and a few again"
        taken.clear()
        with pytest.raises(Unavailable):
            await client.call(1, [], deadline_s=2.9)
        assert len(taken) == 3, "after a time-out, one request may be repeated: only its frame may have been lost"
        taken.clear()
        nobody = GroupCaller(world.net.rpc(world._host("other")), 1, ["mute"], rng=world.rng("o"))
        taken_before = len(taken)
        with trio.move_on_after(0.9):
            await nobody.call(1, [bytes(100_000)], deadline_s=None)
        assert len(taken) - taken_before == 1, "what is large is not repeated"

    simulate(body)


def test_a_client_that_dies_with_a_late_request_does_nothing_more() -> None:
    """It must not look again and again whether its time is over, while no time passes."""

    async def body(world: SimWorld) -> None:
        host = world._host("client")
        world._host("mute").serve(1, lambda requests: None)
        client = GroupCaller(world.net.rpc(host), 1, ["mute"], rng=world.rng("c"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_unavailable, client)
            await trio.sleep(0.8)
            world.net.crash("client")
            await trio.sleep(2.0)
            nursery.cancel_scope.cancel()

    simulate(body)


@pytest.mark.parametrize("request_number", [1, 2])
def test_a_host_that_dies_as_it_repeats_a_request_leaves_no_call_unawaited(request_number, recwarn) -> None:
    class LateServer:
        async def call(self, *args, keep, **options):
            if keep:
                raise ReplyPending("late", trio.sleep)
            await trio.sleep_forever()

    async def main(world):
        class KillBeforeFirstTurn(trio.abc.Instrument):
            def before_task_step(self, task):
                if task.name.endswith("._wait.<locals>.wait") and task not in waiting:
                    waiting.add(task)
                    if len(waiting) == request_number:
                        host.kill()

        waiting = set()
        trio.lowlevel.add_instrument(KillBeforeFirstTurn())
        host = world.host("a", _unavailable, GroupCaller(LateServer(), 1, ["late"], rng=Random(0)))
        await trio.sleep(1)
        assert len(waiting) >= request_number

    run_world(main)
    gc.collect()
    assert [str(warning.message) for warning in recwarn] == []


async def _unavailable(client: GroupCaller) -> None:
    with pytest.raises(Unavailable):
        await client.call(1, [], deadline_s=0.9)


def tells_the_tick(sink: RequestSink) -> RequestSink:
    """A server that answers what a client asks before its first write, and leaves the rest to `sink`."""

    def on_requests(requests: Sequence[Request]) -> None:
        for request in requests:
            request.reply([Code.OK, 0]) if request.method == Method.TICK else sink([request])

    return on_requests


def test_an_answer_while_another_request_is_out_leaves_open_what_that_one_did() -> None:
    """A refusal is no promise that a write had no effect, if the same write may yet come to another server."""

    async def body(world: SimWorld) -> None:
        def refuse_the_second(requests: Sequence[Request]) -> None:
            for request in requests:
                taken.append(request)
                if len(taken) == 2:
                    request.reply([Code.NO_SPACE])

        taken: list[Request] = []
        world._host("server").serve(0, tells_the_tick(refuse_the_second))
        client = make_group_client(world.net.rpc(world._host("client")), ["server"], rng=world.rng("client"))
        with pytest.raises(Maybe, match="an earlier attempt"):
            await client.put("k", b"v")
        assert len(taken) == 2

    simulate(body)


def test_an_answer_is_late_by_what_others_took() -> None:
    trip = RttEstimator()
    assert trip.late_s == INITIAL_RESEND_DELAY_S
    for _ in range(50):
        trip.add(0.001)
    assert trip.late_s == MIN_RESEND_DELAY_S
    for _ in range(50):
        trip.add(0.2)
    assert 0.29 < trip.late_s < 0.31
    trip.add(0.5)
    assert trip.late_s > 0.5


def test_a_caller_with_little_patience_does_not_ask_a_dead_peer_for_ever() -> None:
    async def body(world: SimWorld) -> None:
        group, client = await made(world)
        world.net.conditions = NetConditions(silent=True)
        world.net.isolate(group.names[await group.wait_leader()])
        await trio.sleep(5)
        for _ in range(30):
            with suppress(Unavailable):
                await client.get("k", deadline_s=0.1)
                return
        raise AssertionError("the other two peers lead, but nobody asks them")

    simulate(body)


def test_an_answer_after_a_lost_reply_keeps_its_meaning() -> None:
    async def body(world: SimWorld) -> None:
        def answer_the_second(requests: Sequence[Request]) -> None:
            taken.extend(requests)
            if len(taken) == 2:
                taken[-1].reply([Code.NOT_A_NUMBER, "no number", 1])

        taken: list[Request] = []
        world._host("leader").serve(0, tells_the_tick(answer_the_second))
        with pytest.raises(NotANumber):
            await make_group_client(world.net.rpc(world._host("client")), ["leader"], world.rng("c")).add("key")

    simulate(body)


TOKEN = Token(bytes(32))


@pytest.mark.parametrize("by_client", [True, False])
async def test_a_write_whose_token_is_removed_on_its_way_may_have_happened(by_client: bool) -> None:
    """`Refused` would mean that nothing was written."""
    access = AcceptedTokens({})
    access.grant({TOKEN.verifier: Role.WRITE})

    def take(requests: Sequence[Request]) -> None:
        access.grant({})
        server.check_tokens()

    server = TcpServer(bytes(16), 0, 0, tells_the_tick(take), access=access)
    async with trio.open_nursery() as nursery, TcpRpcClient(token=TOKEN) as rpc:
        address = "{}:{}".format(*await nursery.start(server.serve, ("127.0.0.1", 0)))
        client, caller = make_group_client(rpc, [address], Random(1)), GroupCaller(rpc, 0, [address], rng=Random(1))
        for error in (Maybe, Refused):  # the second write reaches nobody
            with pytest.raises(error, match="does not know the token"):
                await (client.put("k", b"v") if by_client else caller.call(1, [], deadline_s=30, effect=True))
        nursery.cancel_scope.cancel()


async def test_a_refusal_of_the_token_that_comes_late_is_no_group_of_exceptions() -> None:
    """It comes late on a slow network. Nobody catches a group, so it could end a peer."""
    server = TcpServer(bytes(16), 0, 0, lambda requests: None, access=AcceptedTokens({}))

    async def late(stream: trio.SocketStream) -> None:
        await trio.sleep(1.5 * INITIAL_RESEND_DELAY_S)
        await server._handle_connection(stream)

    async with trio.open_nursery() as nursery, TcpRpcClient(token=TOKEN) as rpc:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, late, listeners)
        caller = GroupCaller(rpc, 0, ["{}:{}".format(*listeners[0].socket.getsockname())], rng=Random(1))
        with pytest.raises(Refused, match="does not know the token"):
            await caller.attempt(1, [], 30, repeatable=True)
        nursery.cancel_scope.cancel()
