"""`get_many` and `put_many`: few requests, and for each key what it would get alone."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import pytest
import trio

import shardkv
from shardkv.client import many
from shardkv.client.api import Client, make_group_client
from shardkv.config import shard_of
from shardkv.errors import KvError, Maybe, NoKey, Refused, Unavailable
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.machine import AppliedAt, Operation
from shardkv.raftlog.net.base import Request
from shardkv.raftlog.sessions import apply_operation
from shardkv.raftlog.types import FIRST_LEVEL, LogId
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.codes import Code, error
from shardkv.wire.limits import MAX_VALUE_BYTES
from shardkv.wire.protocol import Freeze, Method, Put, decode_command, encode_command
from tests.support.client_calls import run_with_sim_client


def values_of(count: int, value: bytes = b"v") -> dict[bytes, bytes]:
    return {b"k%d" % number: value for number in range(count)}


class Server:
    """One shard at the first level, without Raft. `instead` may give another reply; "lost" loses it after the
    effect."""

    def __init__(self, world: SimWorld) -> None:
        self.machine = KvMachine()
        self.engine = MemoryEngine(MemoryDisk(self.machine.tables))
        self.instead: Callable[[Request], object] = lambda request: None
        world._host("server").serve(0, self._take)

    def _take(self, requests: Sequence[Request]) -> None:
        for request in requests:
            self.answer(request)

    def answer(self, request: Request) -> None:
        reply = self.instead(request)
        if reply in (None, "lost"):
            with self.engine.write() as txn:
                if request.method == Method.WRITE:
                    at = AppliedAt(LogId(1, 1), 1000, FIRST_LEVEL)
                    true = apply_operation(self.machine, txn, Operation(*request.args), at)
                else:
                    true = self.machine.read(txn, request.method, request.args, 1000)
            reply = error(Code.MAYBE, "lost") if reply else true
        if reply != "silent":
            request.reply(reply)


def alone(body: Callable[[Server, Client], Awaitable[None]], *, sessions: bool = True) -> None:
    async def whole(world: SimWorld) -> None:
        rpc = world.net.rpc(world._host("client"))
        await body(Server(world), make_group_client(rpc, ["server"], world.rng("client"), sessions=sessions))

    simulate(whole)


def keys_in(request: Request) -> set[bytes]:
    if request.method == Method.WRITE:
        command = decode_command(request.args[4])
        return {command.key} if isinstance(command, Put) else command.keys
    return set(request.args[0]) if request.method == Method.GET_MANY else {request.args[0]}


def test_many_keys_share_a_request() -> None:
    async def body(server: Server, kv: Client) -> None:
        values = {key: key * 2 for key in values_of(1000)}
        assert list((await kv.put_many(values, ttl=60)).items()) == [(key, 1) for key in values]
        assert kv.requests_sent == 1 + 4
        found = await kv.get_many([*values, "k7", "absent"])
        assert kv.requests_sent == 5 + 3
        assert list(found) == [*values, "k7", "absent"]
        assert isinstance(found.pop("absent"), NoKey) and found.pop("k7") == (b"k7k7", 1)
        assert found == {key: (value, 1) for key, value in values.items()}
        await kv.put_many({"single": b""}, ttl=5)
        assert (await kv.ttl("k999"), await kv.ttl("single")) == (60, 5)
        await kv.put_many({"k1": b"", "k2": b""})
        assert await kv.ttl("k1") is None
        with pytest.raises(TypeError):
            await kv.put_many({}, ttl=0)
        for pairs in ([("k", b"")], iter([("k", b"")]), []):
            with pytest.raises(TypeError, match="needs a mapping"):
                await kv.put_many(pairs)

    alone(body)


def test_two_spellings_of_a_key_are_two_puts_in_order() -> None:
    async def body(server: Server, kv: Client) -> None:
        found = await kv.put_many({"a": b"1", b"a": b"2", "b": b"3"})
        assert list(found.items()) == [("a", 1), (b"a", 2), ("b", 1)]
        assert await kv.get_many(["a", b"a"]) == {"a": (b"2", 2), b"a": (b"2", 2)}

    alone(body)


def test_the_second_spelling_is_not_sent_while_the_first_may_still_take_effect() -> None:
    async def body(server: Server, kv: Client) -> None:
        server.instead = lambda request: "lost" if request.method == Method.WRITE else None
        assert list(map(type, (await kv.put_many({"a": b"1", b"a": b"2"}, check=False)).values())) == [
            Maybe,
            Unavailable,
        ]
        assert await kv.get("a") == (b"1", 1)

    alone(body, sessions=False)


def test_a_closed_client_raises_also_without_keys(tmp_path: Path) -> None:
    async def main() -> None:
        async with shardkv.open(tmp_path) as kv:
            pass
        for call in (kv.put_many, kv.get_many):
            with pytest.raises(RuntimeError, match="closed"):
                await call({})

    asyncio.run(main())


@pytest.mark.slow
def test_a_short_deadline_is_not_spent_behind_other_keys_of_the_call() -> None:
    """The server does 2,000 keys in a second. That it was silent before must not count either."""

    async def body(server: Server, kv: Client) -> None:
        values, queue, take = values_of(1000), trio.Lock(), server.answer

        async def slowly(request: Request) -> None:
            async with queue:
                await trio.sleep(len(keys_in(request)) / 2000)
                take(request)

        await kv.put("any", b"")
        server.instead = lambda request: "silent"
        await kv.put_many(values, check=False, deadline_s=0.2)
        server.instead = lambda request: None
        async with trio.open_nursery() as nursery:
            server.answer = lambda request: nursery.start_soon(slowly, request)
            assert set((await kv.put_many(values, deadline_s=0.2)).values()) == {1}
            assert set((await kv.get_many(values, deadline_s=0.2)).values()) == {(b"v", 1)}

    alone(body)


def test_the_largest_values_are_written_read_and_replaced_by_small_ones() -> None:
    """Together the old values are more than a transaction may read."""

    async def body(server: Server, kv: Client) -> None:
        values = values_of(9) | values_of(5, bytes(MAX_VALUE_BYTES))
        await kv.put_many(values)
        assert await kv.get_many(values) == {key: (value, 1) for key, value in values.items()}
        assert await kv.put_many(values_of(9)) == dict.fromkeys(values, 2)

    alone(body)


def test_a_key_that_is_refused_does_not_fail_the_others() -> None:
    async def body(server: Server, kv: Client) -> None:
        server.instead = lambda request: error(Code.REFUSED, "bad") if b"k77" in keys_in(request) else None
        for call, fine in ((kv.put_many, 1), (kv.get_many, (b"v", 1))):
            found = await call(values_of(300), check=False)
            assert isinstance(found.pop(b"k77"), Refused) and set(found.values()) == {fine}
        with pytest.raises(Maybe, match="299 were written, 0 may have been, and 1 were not; b'k77'") as raised:
            await kv.put_many(values_of(300))
        assert isinstance(raised.value.__cause__, Refused)

    alone(body)


@pytest.mark.parametrize(
    ("reply", "kind"), [(error(Code.NO_SPACE), Unavailable), (error(Code.DENIED, "role"), Refused), ("silent", Maybe)]
)
def test_check_says_that_nothing_was_written_only_if_that_is_sure(reply: object, kind: type[KvError]) -> None:
    async def body(server: Server, kv: Client) -> None:
        server.instead = lambda request: reply if request.method == Method.WRITE else None
        assert {type(found) for found in (await kv.put_many(values_of(20), check=False)).values()} == {kind}
        with pytest.raises(kind, match="of 20 keys, 0 were written"):
            await kv.put_many(values_of(20))

    alone(body)


@pytest.mark.parametrize("sessions", [True, False])
def test_a_batch_whose_reply_is_lost_takes_effect_once(sessions: bool) -> None:
    async def body(server: Server, kv: Client) -> None:
        losses = ["lost"]
        server.instead = lambda request: losses.pop() if losses and request.method == Method.WRITE else None
        found = list((await kv.put_many(values_of(many.MAX_PUT_BATCH_KEYS + 2), check=False)).values())
        lost = [one for one in found if one != 1]
        assert not lost if sessions else len(lost) in (2, many.MAX_PUT_BATCH_KEYS) and isinstance(lost[0], Maybe)
        assert set((await kv.get_many(values_of(len(found)))).values()) == {(b"v", 1)}

    alone(body, sessions=sessions)


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that a few hundred keys are a large call."""
    monkeypatch.setattr(many, "MAX_PUT_BATCH_KEYS", 2)
    monkeypatch.setattr(many, "MAX_GET_BATCH_KEYS", 2)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("value", [b"", bytes(MAX_VALUE_BYTES)], ids=["small", "large"])
def test_with_the_server_down_a_large_call_ends_after_one_deadline(value: bytes) -> None:
    async def body(server: Server, kv: Client) -> None:
        await kv.put("any", b"")
        server.instead = lambda request: "silent"
        values = values_of(600, value) | {"k1": value}
        for call, kinds in ((kv.put_many, {Maybe, Unavailable}), (kv.get_many, {Unavailable})):
            began = trio.current_time()
            assert set(map(type, (await call(values, check=False, deadline_s=0.2)).values())) == kinds
            assert trio.current_time() - began == pytest.approx(0.2)

    alone(body)


@pytest.mark.slow
@pytest.mark.usefixtures("small_batches")
def test_a_group_that_is_down_fails_only_its_keys_and_after_one_deadline() -> None:
    async def body(cluster: SimCluster, kv: Client) -> None:
        values = values_of(800)
        await kv.get_many(["any"])
        cluster.group(1).crash()
        for call in (kv.put_many, kv.get_many):
            began = trio.current_time()
            for key, found in (await call(values, check=False, deadline_s=2.0)).items():
                assert isinstance(found, KvError) == (kv._router.owner(key) == 1)
            assert trio.current_time() - began < 2.1

    run_with_sim_client(body)


@pytest.mark.slow
@pytest.mark.usefixtures("small_batches")
def test_a_shard_that_nobody_serves_fails_only_its_keys() -> None:
    async def body(cluster: SimCluster, kv: Client) -> None:
        await kv.get_many(["any"])
        group = kv._router.group(0, ahead=False)
        await group.command(encode_command(Freeze(0, 9, 0, ())), deadline_s=5)
        for call in (kv.put_many, kv.get_many):
            began = trio.current_time()
            for key, found in (await call(values_of(100), check=False, deadline_s=0.5)).items():
                assert isinstance(found, Unavailable | Maybe) == (shard_of(key, 12) == 0)
            assert trio.current_time() - began < 0.7

    run_with_sim_client(body)


@pytest.mark.slow
def test_both_calls_follow_shards_that_move() -> None:
    async def body(cluster: SimCluster, kv: Client) -> None:
        values, reader = values_of(60), cluster.client(deadline_s=10.0)
        await kv.put_many(values)
        await reader.get_many(values)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster._controller().controller.leave, [1])
            for version in range(2, 8):
                assert set((await kv.put_many(values)).values()) == {version}
                assert set((await kv.get_many(values)).values()) == {(b"v", version)}
        cluster.group(1).crash()
        assert set((await reader.get_many(values)).values()) == {(b"v", 7)}, "its configuration is outdated"

    run_with_sim_client(body)


@pytest.mark.medium
def test_delete_many_uses_few_requests_and_takes_effect_once() -> None:
    async def body(server: Server, kv: Client) -> None:
        versions = await kv.put_many(values_of(1000) | {b"big%d" % n: bytes(MAX_VALUE_BYTES) for n in range(5)})
        await kv.put("stays", b"")
        before, lost = kv.requests_sent, ["lost"]
        server.instead = lambda request: lost.pop() if lost and request.method == Method.WRITE else None
        assert await kv.delete_many([*versions, "k1", "missing"]) == {**versions, "k1": 1, "missing": 0}
        assert not lost and kv.requests_sent - before < 50
        assert [row.key async for row in kv.scan()] == [b"stays"]
        with pytest.raises(TypeError, match="not the one key"):
            await kv.delete_many("stays")

    alone(body)


@pytest.mark.parametrize("name", ["put_many", "delete_many"])
def test_a_partial_failure_raises_unless_results_are_asked_for(name: str, caplog: pytest.LogCaptureFixture) -> None:
    async def body(server: Server, kv: Client) -> None:
        call, refusal = getattr(kv, name), error(Code.REFUSED, "not this one")
        await call(values_of(9))
        server.instead = lambda asked: refusal if asked.method == Method.WRITE and b"k3" in keys_in(asked) else None
        with pytest.raises(Maybe, match=r"of 9 keys, 8 were .* not this one"):
            await call(values_of(9))
        assert isinstance((await call(values_of(9), check=False))[b"k3"], Refused)
        assert not caplog.records

    alone(body, sessions=False)


@pytest.mark.parametrize(
    ("reply", "kind", "unread"), [(error(Code.REFUSED, "not this one"), Refused, 1), ("silent", Unavailable, 9)]
)
def test_get_many_raises_for_a_key_that_it_cannot_read_but_not_for_a_missing_one(
    reply: object, kind: type[KvError], unread: int
) -> None:
    async def body(server: Server, kv: Client) -> None:
        assert set(map(type, (await kv.get_many(values_of(9))).values())) == {NoKey}
        server.instead = lambda asked: reply if b"k3" in keys_in(asked) else None
        with pytest.raises(kind, match=f"of 9 keys, {unread} could not be read"):
            await kv.get_many(values_of(9), deadline_s=0.2)

    alone(body, sessions=False)
