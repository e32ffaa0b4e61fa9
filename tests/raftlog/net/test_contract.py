"""What both networks promise (`shardkv.raftlog.net.base`), shown on each of them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

import pytest
import trio
import trio.testing

from shardkv.raftlog.messages import (
    AppendEntries,
    AppendReply,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    Message,
    RequestVote,
    SnapshotChunk,
    SnapshotReply,
    TransferNow,
    VoteReply,
)
from shardkv.raftlog.net.base import CallFailed, ReplyPending, Request, RpcClient, WrongServer
from shardkv.raftlog.net.frames import MAX_FRAME_BYTES
from shardkv.raftlog.types import Entry, EntryKind, LogId, Member, Membership
from tests.raftlog.net.worlds import GID, Inbox, Requests, World, play, play_sim, play_tcp

both = pytest.mark.parametrize("kind", ["tcp", "tls", "sim"])

ENTRY = Entry(LogId(2, 7), EntryKind.COMMAND, b"data", 1234)
EVERY_MESSAGE: list[Message] = [
    RequestVote(3, LogId(2, 7), True, False),
    VoteReply(3, True),
    AppendEntries(3, LogId(2, 6), (ENTRY, ENTRY), 5, 9),
    AppendReply(3, None, 6, 4, 2, 9, False),
    Heartbeat(3, 5, 9, 2, True),
    HeartbeatReply(3, 5, 9, True, True),
    TransferNow(3),
    SnapshotChunk(3, (8, LogId(2, 7)), Membership((Member(0, 1), Member(1, 2))), 4, True, b"rows", 99),
    SnapshotReply(3, (8, LogId(2, 7)), 5, True),
]
REQUESTS = 5
"""So many of them are requests, the others replies."""


async def call(rpc: RpcClient, world: World, peer: int, *args: Any, timeout_s: float = 5.0) -> Any:
    return await rpc.call(world.address(peer), 1, list(args), gid=GID, timeout_s=timeout_s)


async def failure(rpc: RpcClient, world: World, peer: int, *args: Any, timeout_s: float = 5.0) -> CallFailed:
    with pytest.raises(CallFailed) as caught:
        await call(rpc, world, peer, *args, timeout_s=timeout_s)
    return caught.value


# --- calls -----------------------------------------------------------------------------------------------------------


@both
def test_a_call_for_another_group_is_refused_and_not_taken(kind: str) -> None:
    async def body(world: World) -> None:
        requests = Requests()
        await world.start(0, requests)
        rpc = await world.rpc()
        with pytest.raises(WrongServer, match=f"a server of group {GID}, not of group {GID + 1}") as refused:
            await rpc.call(world.address(0), 1, [], gid=GID + 1)
        assert not refused.value.sent
        with pytest.raises(CallFailed) as unnamed:
            await rpc.call(world.address(0), 1, [])
        assert not unnamed.value.sent and not isinstance(unnamed.value, WrongServer)
        assert requests.taken == []
        assert await call(rpc, world, 0, 7) == [7]

    play(kind, body)


@both
def test_a_call_brings_its_method_and_arguments_and_takes_back_the_body(kind: str) -> None:
    async def body(world: World) -> None:
        requests = Requests()
        await world.start(0, requests)
        args = [1, -5, b"bytes", "text", None, True, [[], [1, [2]]], 2**64 - 1]
        assert await (await world.rpc()).call(world.address(0), 42, args, gid=GID) == args
        assert [(request.method, request.args) for request in requests.taken] == [(42, args)]

    play(kind, body)


@both
def test_a_hundred_calls_in_flight_each_get_their_own_reply_in_any_order(kind: str) -> None:
    async def body(world: World) -> None:
        requests = Requests(None)
        await world.start(0, requests)
        rpc = await world.rpc()
        got: dict[int, Any] = {}

        async def one(number: int) -> None:
            got[number] = await call(rpc, world, 0, number)

        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(one, number)
            await requests.wait_count(100)
            for request in reversed(requests.taken):
                request.reply([request.args[0], "reply"])
        assert got == {number: [number, "reply"] for number in range(100)}
        assert rpc.requests_sent == 100

    play(kind, body)


@both
def test_a_call_without_an_answer_fails_at_its_deadline_and_may_have_taken_effect(kind: str) -> None:
    async def body(world: World) -> None:
        requests = Requests(None)
        await world.start(0, requests)
        rpc = await world.rpc()

        async def taken(count: int) -> None:
            while len(requests.taken) < count:
                await trio.sleep(0.01)

        async with trio.open_nursery() as nursery:  # the handshake may take longer than the deadline below
            nursery.start_soon(call, rpc, world, 0)
            await taken(1)
            nursery.cancel_scope.cancel()
        before = trio.current_time()
        failed = await failure(rpc, world, 0, timeout_s=0.1)
        assert failed.sent
        assert "0.1 s" in str(failed)
        waited_s = trio.current_time() - before
        assert waited_s == pytest.approx(0.1) if kind == "sim" else waited_s >= 0.1
        await taken(2)
        assert len(requests.taken) == 2

    play(kind, body)


async def connected_to_a_silent_peer(world: World) -> tuple[RpcClient, Requests]:
    """Connect first, because that may take longer than the short timeouts of the calls that follow."""
    requests = Requests()
    await world.start(0, requests)
    rpc = await world.rpc()
    await call(rpc, world, 0)
    requests.answer = None
    requests.taken.clear()
    return rpc, requests


@both
def test_each_call_fails_at_its_own_deadline_whatever_others_wait_for(kind: str) -> None:
    async def body(world: World) -> None:
        rpc, _ = await connected_to_a_silent_peer(world)
        order: list[float] = []
        if kind != "sim":
            clock.autojump_threshold = 0  # from here on, only timers matter

        async def one(timeout_s: float) -> None:
            await failure(rpc, world, 0, timeout_s=timeout_s)
            order.append(timeout_s)

        with trio.move_on_after(2.0):
            async with trio.open_nursery() as nursery:
                for timeout_s in (1000.0, 0.3, 0.1, 0.2):
                    nursery.start_soon(one, timeout_s)
        assert order == [0.1, 0.2, 0.3]

    clock = trio.testing.MockClock()
    if kind == "sim":
        play_sim(body)
    else:
        play_tcp(body, tls=kind == "tls", clock=clock)


@both
def test_a_call_that_is_kept_can_be_waited_for_after_its_time_is_over(kind: str) -> None:
    async def body(world: World) -> None:
        rpc, requests = await connected_to_a_silent_peer(world)
        waits: list[Callable[[float], Awaitable[Any]]] = []
        for number in range(3):
            with pytest.raises(ReplyPending) as late:
                await rpc.call(world.address(0), 42, [number], gid=GID, timeout_s=0.05, keep=True)
            waits.append(late.value.reply)
        await requests.wait_count(3)
        requests.taken[0].reply("before it is waited for")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_replies, waits[1], "while it is waited for")
            await trio.lowlevel.checkpoint()
            requests.taken[1].reply("while it is waited for")
        await _replies(waits[0], "before it is waited for")
        with pytest.raises(CallFailed) as failed:
            await waits[2](0.05)
        assert failed.type is CallFailed and failed.value.sent
        assert len(requests.taken) == 3

    play(kind, body)


@both
def test_a_timeout_that_is_over_already_ends_the_call(kind: str) -> None:
    """A caller that was paused past its deadline computes a negative timeout."""

    async def body(world: World) -> None:
        rpc, _ = await connected_to_a_silent_peer(world)
        with pytest.raises(ReplyPending, match=r"no answer from \S+ in 0.05 s$") as late:
            await rpc.call(world.address(0), 42, [], gid=GID, timeout_s=0.05, keep=True)
        with pytest.raises(CallFailed, match=r"no answer from \S+ in time$"):
            await late.value.reply(-0.3)
        with pytest.raises(CallFailed, match=r"no answer from \S+ in time$"):
            await rpc.call(world.address(0), 42, [], gid=GID, timeout_s=-0.3)

    play(kind, body)


async def _replies(wait: Callable[[float], Awaitable[Any]], expected: str) -> None:
    assert await wait(5.0) == expected


@both
def test_a_reply_after_the_deadline_is_dropped_and_the_next_call_gets_its_own(kind: str) -> None:
    async def body(world: World) -> None:
        requests = Requests(lambda request: "first")
        await world.start(0, requests)
        rpc = await world.rpc()
        await call(rpc, world, 0, "first")  # to connect may take longer than the next call has
        requests.answer = None
        await failure(rpc, world, 0, "late", timeout_s=0.05)
        await requests.wait_count(2)
        requests.taken[1].reply("late")
        requests.answer = lambda request: request.args[0]
        assert await call(rpc, world, 0, "next") == "next"

    play(kind, body)


@both
def test_a_cancelled_call_leaves_the_others_alone(kind: str) -> None:
    async def body(world: World) -> None:
        requests = Requests(None)
        await world.start(0, requests)
        rpc = await world.rpc()
        got: list[Any] = []

        async def one(number: int, scope: trio.CancelScope) -> None:
            with scope:
                got.append(await call(rpc, world, 0, number))

        scopes = [trio.CancelScope() for _ in range(10)]
        async with trio.open_nursery() as nursery:
            for number, scope in enumerate(scopes):
                nursery.start_soon(one, number, scope)
            await requests.wait_count(10)
            for scope in scopes[::2]:
                scope.cancel()
            for request in requests.taken:
                request.reply(request.args[0])
        assert sorted(got) == [1, 3, 5, 7, 9]

    play(kind, body)


@both
def test_a_call_to_where_nobody_listens_was_surely_not_sent(kind: str) -> None:
    async def body(world: World) -> None:
        rpc = await world.rpc()
        failed = await failure(rpc, world, 8)
        assert not failed.sent
        assert world.address(8) in str(failed)

    play(kind, body)


@both
def test_when_the_server_dies_its_unanswered_calls_fail_without_waiting_for_their_deadline(kind: str) -> None:
    async def body(world: World) -> None:
        requests = Requests(None)
        await world.start(0, requests)
        rpc = await world.rpc()
        before = trio.current_time()
        failed: list[CallFailed] = []

        async def one() -> None:
            failed.append(await failure(rpc, world, 0, timeout_s=1000.0))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(one)
            nursery.start_soon(one)
            await requests.wait_count(2)
            await world.stop(0)
        assert [one.sent for one in failed] == [True, True]
        assert trio.current_time() - before < (10 if kind == "sim" else 1000)
        requests.taken[0].reply("from the grave")  # is dropped

    play(kind, body)


@both
def test_a_server_that_was_started_again_is_reached_again(kind: str) -> None:
    async def body(world: World) -> None:
        old, new = Requests(lambda request: "old"), Requests(lambda request: "new")
        await world.start(0, old)
        rpc = await world.rpc()
        assert await call(rpc, world, 0) == "old"
        await world.stop(0)
        assert not (await failure(rpc, world, 0)).sent
        await world.start(0, new)
        assert await call(rpc, world, 0) == "new"
        assert len(old.taken) == len(new.taken) == 1

    play(kind, body)


@both
def test_one_client_talks_to_several_servers(kind: str) -> None:
    async def body(world: World) -> None:
        for peer in range(3):
            await world.start(peer, Requests(lambda request, peer=peer: [peer, *request.args]))
        rpc = await world.rpc()
        assert [await call(rpc, world, peer, "x") for peer in (2, 0, 1, 2)] == [[2, "x"], [0, "x"], [1, "x"], [2, "x"]]

    play(kind, body)


@both
@pytest.mark.parametrize("args", [[bytes(MAX_FRAME_BYTES)], [object()]], ids=["too large", "not CBOR"])
def test_a_request_that_no_frame_holds_fails_before_it_is_sent(kind: str, args: list[Any]) -> None:
    async def body(world: World) -> None:
        requests = Requests()
        await world.start(0, requests)
        rpc = await world.rpc()
        assert not (await failure(rpc, world, 0, *args)).sent
        assert await call(rpc, world, 0, "small") == ["small"]
        assert len(requests.taken) == 1

    play(kind, body)


@both
def test_a_reply_that_no_frame_holds_fails_its_call_and_the_server_goes_on(kind: str) -> None:
    async def body(world: World) -> None:
        await world.start(0, Requests(lambda request: bytes(request.args[0])))
        rpc = await world.rpc()
        assert (await failure(rpc, world, 0, MAX_FRAME_BYTES, timeout_s=1000.0)).sent
        assert await call(rpc, world, 0, 3) == bytes(3)

    play(kind, body)


@both
def test_a_request_is_answered_once(kind: str) -> None:
    async def body(world: World) -> None:
        requests = Requests()
        await world.start(0, requests)
        await call(await world.rpc(), world, 0)
        with pytest.raises(AssertionError, match="second reply"):
            requests.taken[0].reply("again")

    play(kind, body)


@pytest.mark.medium
@both
def test_requests_can_be_answered_while_others_are_taken(kind: str) -> None:
    async def body(world: World) -> None:
        rounds = 30

        async def chatter(rpc: RpcClient, name: int) -> None:
            for number in range(rounds):
                assert await call(rpc, world, 0, name, number) == [name, number]

        requests = Requests()
        await world.start(0, requests)
        clients = [await world.rpc() for _ in range(8)]
        async with trio.open_nursery() as nursery:
            for name, rpc in enumerate(clients):
                nursery.start_soon(chatter, rpc, name)
        assert len(requests.taken) == 8 * rounds

    play(kind, body)


# --- messages between peers ------------------------------------------------------------------------------------------


@both
def test_every_message_arrives_equal_with_its_sender_and_receiver(kind: str) -> None:
    async def body(world: World) -> None:
        inbox = Inbox()
        await world.start(1, envelopes=inbox)
        transport = await world.start(0)
        probe = Heartbeat(1, 0)
        await inbox.wait_sending(transport, Envelope(0, 1, probe))  # more copies of it may be on their way
        transport.send([Envelope(0, 1, message) for message in EVERY_MESSAGE])
        while len(arrived := [message for message in inbox.messages if message != probe]) < len(EVERY_MESSAGE):
            await inbox.wait_count(len(inbox.envelopes) + 1)
        assert sorted(arrived, key=repr) == sorted(EVERY_MESSAGE, key=repr)
        assert {(envelope.sender, envelope.to) for envelope in inbox.envelopes} == {(0, 1)}

    play(kind, body)


@both
def test_requests_count_as_sent_and_replies_do_not_even_to_a_peer_that_is_down(kind: str) -> None:
    async def body(world: World) -> None:
        transport = await world.start(0)
        transport.send([Envelope(0, 1, message) for message in EVERY_MESSAGE])
        assert transport.requests_sent == REQUESTS

    play(kind, body)


@both
def test_peers_talk_both_ways_and_a_shared_message_reaches_all(kind: str) -> None:
    async def body(world: World) -> None:
        inboxes = [Inbox() for _ in range(3)]
        transports = [await world.start(peer, envelopes=inboxes[peer]) for peer in range(3)]
        for peer, transport in enumerate(transports):
            for other in range(3):
                if other != peer:
                    await inboxes[other].wait_sending(transport, Envelope(peer, other, Heartbeat(peer, 0)))
        for inbox in inboxes:
            inbox.envelopes.clear()
        shared = AppendEntries(9, LogId(2, 6), (ENTRY,), 5)
        transports[1].send([Envelope(1, 0, shared), Envelope(1, 2, shared)])
        for peer in (0, 2):
            while shared not in inboxes[peer].messages:
                await inboxes[peer].wait_count(len(inboxes[peer].envelopes) + 1)

    play(kind, body)


@both
def test_what_is_sent_to_a_dead_or_unknown_peer_is_dropped_and_a_restarted_one_is_reached_again(kind: str) -> None:
    async def body(world: World) -> None:
        old, new = Inbox(), Inbox()
        await world.start(1, envelopes=old)
        transport = await world.start(0)
        await old.wait_sending(transport, Envelope(0, 1, Heartbeat(1, 0)))
        broken = trio.Event()
        transport.on_broken = lambda peer: broken.set()
        await world.stop(1)
        await broken.wait()
        old.envelopes.clear()
        transport.send([Envelope(0, 1, Heartbeat(2, 0)), Envelope(0, 77, Heartbeat(2, 0))])
        await world.start(1, envelopes=new)
        await new.wait_sending(transport, Envelope(0, 1, Heartbeat(3, 0)))
        assert Heartbeat(3, 0) in new.messages
        assert old.messages == []

    play(kind, body)


@pytest.mark.medium
@both
def test_large_messages_arrive(kind: str) -> None:
    async def body(world: World) -> None:
        inbox = Inbox()
        await world.start(1, envelopes=inbox)
        transport = await world.start(0)
        await inbox.wait_sending(transport, Envelope(0, 1, Heartbeat(1, 0)))
        inbox.envelopes.clear()
        entries = tuple(Entry(LogId(1, i), EntryKind.COMMAND, bytes([i]) * (1 << 20)) for i in range(1, 6))
        large = AppendEntries(1, LogId(0, 0), entries, 0)
        transport.send([Envelope(0, 1, large), Envelope(0, 1, large)])
        while inbox.messages.count(large) < 2:
            await inbox.wait_count(len(inbox.envelopes) + 1)

    play(kind, body)


@both
def test_a_sink_that_raises_ends_the_network_it_is_called_by(kind: str) -> None:
    class Defect(Exception):
        pass

    def sink(requests: Sequence[Request]) -> None:
        raise Defect

    async def body(world: World) -> None:
        await world.start(0, sink)
        with suppress(CallFailed):
            await call(await world.rpc(), world, 0, timeout_s=1000.0)
        await trio.sleep_forever()

    with pytest.RaisesGroup(Defect, flatten_subgroups=True, allow_unwrapped=True):
        play(kind, body)
