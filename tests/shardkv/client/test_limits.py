"""Limits never hurt honest use: many clients before this one, many calls at once, and calls that are too large."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import trio

from shardkv import txn
from shardkv.client import group_caller
from shardkv.client.api import Client, make_group_client
from shardkv.client.in_flight import InFlightByteLimiter, call_each_concurrently
from shardkv.client.session import MAX_OPEN_WRITES_PER_SHARD, SESSION_TICK_FRESH_FOR_S
from shardkv.errors import Refused, Unavailable
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.net.base import Request, TooLong
from shardkv.raftlog.net.frames import MAX_FRAME_BYTES
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.network import NetConditions
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_ENCODED_COMMAND_BYTES, MAX_STEPS, MAX_VALUE_BYTES
from shardkv.wire.protocol import Method, Transact


def client_of(world: SimWorld, name: str, addresses: Sequence[str], *, sessions: bool = True) -> Client:
    return make_group_client(world.net.rpc(world._host(name)), addresses, world.rng(name), sessions=sessions)


# --- many clients ----------------------------------------------------------------------------------------------------


def test_new_and_idle_clients_get_a_sure_answer_after_sessions_were_dropped() -> None:
    """Their writes are so slow that they are sent twice."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, sessions_max=4)
        group.start()
        await group.wait_leader()
        idle = client_of(world, "idle", group._addresses)
        await idle.add("runs")
        for number in range(8):
            await client_of(world, f"early{number}", group._addresses).add("runs")
        await trio.sleep(SESSION_TICK_FRESH_FOR_S)
        world.net.conditions = NetConditions(delay_s=(0.03, 0.031))
        assert await idle.add("runs") == 10
        for number in range(5):
            assert await client_of(world, f"late{number}", group._addresses).add("runs") == 11 + number

    simulate(body)


def test_a_server_that_tells_no_tick_is_asked_once_and_takes_writes() -> None:
    async def body(world: SimWorld) -> None:
        def answer(requests: Sequence[Request]) -> None:
            for request in requests:
                methods.append(request.method)
                request.reply([Code.DENIED, "no"] if request.method == Method.TICK else [Code.OK, 7, 1])

        methods: list[int] = []
        world._host("server").serve(0, answer)
        kv = client_of(world, "client", ["server"])
        assert await call_each_concurrently("ab", lambda key: kv.put(key, b"")) == {"a": 7, "b": 7}
        assert methods == [Method.TICK, Method.WRITE, Method.WRITE]

    simulate(body)


# --- many calls ------------------------------------------------------------------------------------------------------


class Steps(trio.abc.Instrument):
    """Counts how often a task runs."""

    count = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.count += 1


class SlowServer:
    """Answers one request after another, each in a millisecond."""

    def __init__(self, world: SimWorld) -> None:
        self._world, self._free_at = world, 0.0
        self.waiting = self.most_waiting = 0
        world._host("server").serve(0, self._take)

    def _take(self, requests: Sequence[Request]) -> None:
        (request,) = requests
        self.waiting += 1
        self.most_waiting = max(self.most_waiting, self.waiting)
        self._free_at = max(self._free_at, trio.current_time()) + 0.001
        self._world.net.later(self._free_at - trio.current_time(), lambda: self._answer(request))

    def _answer(self, request: Request) -> None:
        self.waiting -= 1
        request.reply([Code.OK, b"v", 1] if request.method == Method.GET else [Code.OK, 1])


def steps_of_writes(at_once: int, writes: int) -> int:
    async def body(world: SimWorld) -> int:
        SlowServer(world)
        kv, steps = client_of(world, "client", ["server"]), Steps()

        async def some() -> None:
            for _ in range(writes // at_once):
                await kv.put("k", b"v", deadline_s=None)

        trio.lowlevel.add_instrument(steps)
        async with trio.open_nursery() as nursery:
            for _ in range(at_once):
                nursery.start_soon(some)
        return steps.count

    return simulate(body)


@pytest.mark.slow
def test_writes_that_wait_for_their_session_cost_nothing_meanwhile() -> None:
    assert steps_of_writes(1280, 1280) < 2 * steps_of_writes(MAX_OPEN_WRITES_PER_SHARD, 1280)


@pytest.mark.medium
@pytest.mark.parametrize("call", ["get", "put"])
def test_calls_without_a_session_wait_in_the_client_too(call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """At the server they would time out. A write without a session then ends in `Maybe`."""
    monkeypatch.setattr(group_caller, "MAX_CONCURRENT_ATTEMPTS", 20)

    async def body(world: SimWorld) -> None:
        server, kv = SlowServer(world), client_of(world, "client", ["server"], sessions=False)
        async with trio.open_nursery() as nursery:
            for _ in range(1200):
                nursery.start_soon(getattr(kv, call), *(("k", b"v") if call == "put" else ("k",)))
        assert 10 < server.most_waiting <= 20 and kv.requests_sent == 1200

    simulate(body)


@pytest.mark.slow
def test_cancelled_writes_give_their_places_back_and_a_lock_goes_first() -> None:
    async def body(world: SimWorld) -> None:
        SlowServer(world)
        kv = client_of(world, "client", ["server"])
        for patience_s in (0.0001, 0.02):  # while the tick is asked for, and later
            with trio.move_on_after(patience_s):
                async with trio.open_nursery() as nursery:
                    for _ in range(3 * MAX_OPEN_WRITES_PER_SHARD):
                        nursery.start_soon(kv.put, "k", b"v")
            assert (kv._session.of(0).open, kv._session.of(0)._entered) == ({}, 0)
        async with trio.open_nursery() as nursery:
            for _ in range(1000):
                nursery.start_soon(kv.put, "k", b"v")
            await trio.sleep(0.1)
            assert await kv.here().put("lock", b"renewed", deadline_s=0.3) == 1

    simulate(body)


def test_a_call_without_a_deadline_holds_up_no_other_beyond_its_own() -> None:
    async def body(world: SimWorld) -> None:
        room = InFlightByteLimiter(1000)
        await room.enter(1000)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(room.enter, 1000, None)
            await trio.sleep(1)
            began = trio.current_time()
            with pytest.raises(Unavailable, match="other calls of this client"):
                await room.enter(1, 2.0)
            assert trio.current_time() - began == pytest.approx(2.0)
            room.leave(1000)
        async with trio.open_nursery() as nursery:  # as long as others end, it waits on
            room.leave(1000)
            for _ in range(5):
                nursery.start_soon(room.use, 1000, lambda: trio.sleep(1.5), 2.0)

    simulate(body)


async def test_an_unexpected_error_of_one_key_is_raised_as_it_is() -> None:
    async def call(key: int) -> float:
        return 1 / key

    with pytest.raises(ZeroDivisionError):
        await call_each_concurrently(range(100), call)


# --- too large -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("steps", "limit"),
    [
        ([txn.put("k", bytes(MAX_VALUE_BYTES))] * 2, MAX_ENCODED_COMMAND_BYTES),
        ([txn.put("k", bytes(MAX_VALUE_BYTES))] * 9, MAX_ENCODED_COMMAND_BYTES),
        ([txn.get("k")] * (MAX_STEPS + 1), MAX_STEPS),
    ],
)
def test_a_transaction_that_is_too_large_is_refused_before_anybody_is_asked(steps: list[txn.Step], limit: int) -> None:
    async def body(world: SimWorld) -> None:
        kv = client_of(world, "client", ["nobody"])
        with pytest.raises(Refused, match=f"at most {limit}"):
            await kv.txn(*steps)
        assert kv.requests_sent == 0

    simulate(body)


async def test_a_request_that_fits_into_no_frame_is_not_tried_again() -> None:
    async with TcpRpcClient() as rpc:
        with pytest.raises(TooLong, match="a frame holds"):
            await rpc.call("never dialled", Method.WRITE, [bytes(MAX_FRAME_BYTES)])


@pytest.mark.medium
@pytest.mark.parametrize("has_tick", [False, True])
def test_a_lock_goes_first_also_if_writes_wait_behind_many_reads(
    has_tick: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those writes have all places of the session, or one of them asks for the tick."""
    monkeypatch.setattr(group_caller, "MAX_CONCURRENT_ATTEMPTS", 20)

    async def body(world: SimWorld) -> None:
        SlowServer(world)
        kv = client_of(world, "client", ["server"])
        if has_tick:
            await kv.put("k", b"v")
        async with trio.open_nursery() as nursery:
            for _ in range(800):
                nursery.start_soon(kv.get, "k")
            await trio.sleep(0.01)
            for _ in range(MAX_OPEN_WRITES_PER_SHARD):
                nursery.start_soon(kv.put, "k", b"v")
            await trio.sleep(0.01)
            assert await kv.here().put("lock", b"renewed", deadline_s=0.3) == 1
            nursery.cancel_scope.cancel()

    simulate(body)


@pytest.mark.parametrize("depth", [3, 3000])
def test_a_transaction_that_is_nested_too_deeply_is_refused_before_it_is_sent(depth: int) -> None:
    async def body(world: SimWorld) -> None:
        kv = (await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)).client()
        allowed = in_steps = in_otherwise = Transact((), (txn.put("key", b"value"),))
        for _ in range(depth - 2):
            in_steps, in_otherwise = Transact((), (in_steps,)), Transact((), (), (in_otherwise,))
        for step in (in_steps, in_otherwise):
            with pytest.raises(Refused, match="inside of another one has only simple steps"):
                await kv.txn(step)
            with pytest.raises(Refused, match="inside of another one has only simple steps"):
                await kv.txn(when=[txn.check("key")], otherwise=[step])
        assert kv.requests_sent == 0
        assert await kv.txn(allowed)

    simulate(body)
