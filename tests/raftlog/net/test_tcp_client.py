"""How much a client sends before it is answered, and how long it waits: by bytes, not by requests."""

from __future__ import annotations

from typing import Any

import trio

from shardkv.raftlog.net.frames import KEEPALIVE_CALL_ID, encode_batch, encode_request
from shardkv.raftlog.net.keepalive import KEEPALIVE_ALIVE, KEEPALIVE_TRANSFERRING
from shardkv.raftlog.net.tcp_client import UNANSWERED_WINDOW_BYTES, _Call, _Connection
from tests.raftlog.net.worlds import GID, Requests, TcpWorld, play_tcp

LARGE = 1 << 20
FITTING = UNANSWERED_WINDOW_BYTES // LARGE - 1
"""So many large requests have room at once: each is a little longer than its argument."""


def test_what_a_server_has_not_answered_is_bounded_in_bytes_and_small_calls_do_not_wait() -> None:
    async def body(world: TcpWorld) -> None:
        requests = Requests(None)
        await world.start(0, requests)
        rpc = await world.rpc()
        done: list[int] = []

        async def one(number: int, size: int) -> None:
            done.append(await rpc.call(world.address(0), number, [bytes(size)], gid=GID, timeout_s=1000.0))

        async with trio.open_nursery() as calls:
            for number in range(10):
                calls.start_soon(one, number, LARGE)
            await requests.wait_count(FITTING)
            calls.start_soon(one, 10, 10)
            await requests.wait_count(FITTING + 1)
            assert requests.taken[-1].method == 10, "nothing large has left meanwhile"
            for number in range(11):
                await requests.wait_count(number + 1)
                requests.taken[number].reply(requests.taken[number].method)
        assert sorted(done) == list(range(11))
        assert rpc.requests_sent == 11

    play_tcp(body)


def connection(sizes: list[int]) -> tuple[_Connection, list[_Call]]:
    """One to which these requests were given at time 0, each with a second to be answered."""

    async def wait(*given: Any) -> None:
        raise AssertionError("nobody waits here")

    made = _Connection("server", 3, wait)
    calls = []
    for number, size in enumerate(sizes, 1):
        call = made.calls[number] = _Call(keep=False)
        call.timeout_s = call.deadline = 1.0
        calls.append(call)
        made.put(number, encode_request(number, 1, [bytes(size)]))
    return made, calls


def late(calls: list[_Call]) -> list[int]:
    """The numbers of those that have failed."""
    return [number for number, call in enumerate(calls, 1) if call.failed is not None]


def test_requests_of_any_size_have_time_while_their_bytes_move_and_not_because_the_server_lives() -> None:
    made, calls = connection([10, LARGE, LARGE])
    assert len(made.take(0.0)) == 3

    def hear(sign: bytes, now: float) -> None:
        made.answered(*made.parse_replies(encode_batch([sign])[0], now)[0])

    for second in range(100):
        hear(KEEPALIVE_TRANSFERRING, second + 0.5)
        made.expire_calls(second + 1.1)
    assert late(calls) == []
    hear(KEEPALIVE_ALIVE, 100.4)
    made.expire_calls(100.6)
    assert late(calls) == [1, 2, 3]
    assert all(call.failed is not None and call.failed.sent for call in calls)


def test_what_waits_for_room_has_time_as_long_as_anything_is_answered() -> None:
    made, calls = connection([LARGE] * 8)
    assert len(made.take(0.0)) == FITTING
    made.heard(0.8, busy=False)
    made.answered(1, None)
    assert len(made.take(0.8)) == 1
    made.expire_calls(1.5)
    assert late(calls) == [2, 3], "they were sent, and nothing says that they move"
    made.expire_calls(1.9)
    assert {5, 6, 7, 8} <= set(late(calls))
    assert calls[7].failed is not None and not calls[7].failed.sent, "it can be sent elsewhere"


def test_no_call_is_late_while_a_long_answer_comes_in_or_the_server_says_that_it_is_at_work() -> None:
    made, calls = connection([10])
    made.take(0.0)
    made.heard(0.9, busy=True)
    made.expire_calls(1.5)
    made.heard(1.8, busy=False)
    made.answered(KEEPALIVE_CALL_ID, None)
    made.expire_calls(2.7)
    assert late(calls) == []
    made.expire_calls(2.9)
    assert late(calls) == [1]


def test_an_answer_to_a_request_that_has_not_left_is_ignored() -> None:
    made, calls = connection([10, 10])
    made.answered(2, "made up")
    assert len(made.take(0.0)) == 2
    made.answered(2, "real")
    assert [call.body for call in calls] == [None, "real"]
