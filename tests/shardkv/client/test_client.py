"""The client API on a whole simulated cluster: what each call gives, what it raises, and how long it may take."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

import shardkv
from shardkv.client.api import Client
from shardkv.client.in_flight import InFlightByteLimiter
from shardkv.client.session import MAX_OPEN_WRITES_PER_SHARD
from shardkv.config import shard_of
from shardkv.errors import KvError, Maybe, NoKey, Refused, Unavailable, VersionMismatch
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.wire.limits import MAX_KEY_BYTES, MAX_VALUE_BYTES
from shardkv.wire.replies import Page, Row
from tests.support.client_calls import run_with_sim_client


async def seconds_of(call: Callable[[], Awaitable[Any]], error: type[KvError]) -> float:
    """How long a call takes that must end in this error."""
    began = trio.current_time()
    with pytest.raises(error):
        await call()
    return trio.current_time() - began


async def test_what_is_no_list_of_addresses_is_told_at_once() -> None:
    for wrong, error in (("127.0.0.1", ValueError), (["127.0.0.1"], ValueError), ([], ValueError)):
        with pytest.raises(error):
            async with shardkv.connect(wrong):
                pass


# --- one key ---------------------------------------------------------------------------------------------------------


@pytest.mark.medium
def test_versions_count_up_also_when_a_key_was_deleted() -> None:
    async def body(cluster: SimCluster, kv: Client) -> None:
        with pytest.raises(NoKey, match="'k'"):
            await kv.get("k")
        with pytest.raises(NoKey):
            await kv.put("k", b"v", 1)
        with pytest.raises(NoKey):
            await kv.delete("k")
        assert await kv.put("k", b"v", 0) == 1
        assert await kv.put("k", b"w", 1) == 2
        assert await kv.put(b"k", b"x") == 3, "a str is its bytes in UTF-8"
        for stale in (0, 2, 9):
            with pytest.raises(VersionMismatch) as found:
                await kv.put("k", b"y", stale)
            assert found.value.current == 3
            with pytest.raises(VersionMismatch):
                await kv.delete("k", stale)
        assert await kv.get("k") == (b"x", 3)
        assert await kv.delete("k", 3) == 3
        with pytest.raises(NoKey):
            await kv.get("k")
        assert await kv.put("k", b"again", 0) == 5

    run_with_sim_client(body)


@pytest.mark.medium
def test_the_limits_are_those_that_are_told() -> None:
    async def body(cluster: SimCluster, kv: Client) -> None:
        longest, largest = "k" * MAX_KEY_BYTES, bytes(MAX_VALUE_BYTES)
        assert (MAX_KEY_BYTES, MAX_VALUE_BYTES) == (400, 1 << 20)
        assert await kv.put(longest, largest) == 1
        assert await kv.get(longest) == (largest, 1)
        sent = kv.requests_sent
        for call in (
            lambda: kv.get(longest + "k"),
            lambda: kv.delete(longest + "k"),
            lambda: kv.put("k", largest + b"x"),
            lambda: kv.put_many({"fine": b"v", longest + "k": b"v"}),
            lambda: kv.get_many(["fine", longest + "k"]),
        ):
            with pytest.raises(Refused, match="at most"):
                await call()
        assert kv.requests_sent == sent, "nothing may be sent of a call that is over a limit"

    run_with_sim_client(body)


# --- deadlines -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_call_ends_at_its_deadline_whatever_it_waits_for() -> None:
    """The controllers, the group, or room among its own open writes: all of it is in the one deadline."""

    async def body(cluster: SimCluster, kv: Client) -> None:
        await kv.put("k", b"v")
        owner = (await kv._router.config()).shards[shard_of(b"k", 12)]
        cluster.group(owner).crash()
        assert await seconds_of(lambda: kv.get("k"), Unavailable) == pytest.approx(10.0, abs=0.01)
        assert await seconds_of(lambda: kv.put("k", b"w", deadline_s=2.0), KvError) == pytest.approx(2.0, abs=0.01)
        async with trio.open_nursery() as nursery:
            for _ in range(MAX_OPEN_WRITES_PER_SHARD):
                nursery.start_soon(swallowed, lambda: kv.put("k", b"w", deadline_s=30.0))
            await trio.sleep(0.1)
            waited = await seconds_of(lambda: kv.put("k", b"w", deadline_s=2.0), Unavailable)
            assert waited == pytest.approx(2.0, abs=0.01), "it waits for room in its session"
            nursery.cancel_scope.cancel()
        stranger = cluster.client(deadline_s=3.0)
        cluster.store.crash(*cluster.store.names)
        for call in (lambda: stranger.get("k"), lambda: stranger.put("k", b"w"), lambda: stranger.delete("k")):
            assert await seconds_of(call, Unavailable) == pytest.approx(3.0, abs=0.01)

    run_with_sim_client(body)


async def swallowed(call: Callable[[], Awaitable[Any]]) -> None:
    with suppress(Maybe, Unavailable):
        await call()


@pytest.mark.slow
def test_without_a_deadline_a_call_waits_for_ever() -> None:
    async def body(cluster: SimCluster, kv: Client) -> None:
        await kv.put("k", b"v")
        for gid in (1, 2):
            cluster.group(gid).crash()
        found: list[tuple[bytes, int]] = []

        async def ask() -> None:
            found.append(await kv.get("k", deadline_s=None))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await trio.sleep(60.0)
            assert not found
            for gid in (1, 2):
                cluster.group(gid).start()
        assert found == [(b"v", 1)]

    run_with_sim_client(body)


# --- many keys -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_many_keys_give_a_result_or_an_error_per_key() -> None:
    async def body(cluster: SimCluster, kv: Client) -> None:
        values: dict[str | bytes, bytes] = {f"k{i}": b"%d" % i for i in range(200)}
        assert set((await kv.put_many(values)).values()) == {1}
        found = await kv.get_many([*values, "absent", b"k7"])
        assert list(found) == [*values, "absent", b"k7"], "in the order of the keys"
        assert all(found[key] == (value, 1) for key, value in values.items())
        assert found[b"k7"] == (b"7", 1)
        assert isinstance(found["absent"], NoKey)
        assert await kv.get_many([]) == {} and await kv.put_many({}) == {}
        cluster.group(1).crash()
        mixed = await kv.get_many(values, check=False, deadline_s=2.0)
        shards = (await kv._router.config()).shards
        for key, result in mixed.items():
            dead = shards[shard_of(str(key).encode(), 12)] == 1
            assert isinstance(result, Unavailable) if dead else result == (values[key], 1)

    run_with_sim_client(body)


async def keys_of(kv: Client, **bounds: Any) -> list[bytes]:
    return [key async for key, _, _ in kv.scan(**bounds)]


@pytest.mark.medium
def test_a_scan_gives_its_range_in_key_order_across_shards_and_pages() -> None:
    async def body(cluster: SimCluster, kv: Client) -> None:
        names = [b"a/%04d" % i for i in range(400)] + [b"b", b"b\xff" * 200, b"c" * 400, b"\xff\xff"]
        await kv.put_many(dict.fromkeys(names, b"v"))
        ordered = sorted(names)
        assert await keys_of(kv) == ordered
        assert await keys_of(kv, prefix="a/") == [n for n in ordered if n.startswith(b"a/")]
        assert await keys_of(kv, prefix=b"\xff") == [b"\xff\xff"]
        assert await keys_of(kv, start="a/0200", stop="a/0210") == names[200:210]
        assert await keys_of(kv, start=b"b", limit=2) == [b"b", b"b\xff" * 200]
        assert await keys_of(kv, prefix="a/", limit=150) == names[:150]
        assert await keys_of(kv, limit=0) == [] and await keys_of(kv, prefix="none") == []
        assert await keys_of(kv, start="c", stop="b") == []

    run_with_sim_client(body)


@pytest.mark.slow
def test_a_scan_goes_on_behind_a_longest_key() -> None:
    async def body(cluster: SimCluster, kv: Client) -> None:
        values = [bytes([65 + i]) * MAX_KEY_BYTES for i in range(24)]
        # Two rows of a shard do not fit into a page: the next one begins behind a key of 400 bytes.
        await kv.put_many(dict.fromkeys(values, bytes(MAX_VALUE_BYTES)))
        assert await keys_of(kv) == values

    run_with_sim_client(body)


@pytest.mark.medium
def test_a_scan_that_makes_no_sense_is_refused_at_the_call() -> None:
    wrong = [{"prefix": "a", "start": "b"}, {"prefix": "a", "stop": "b"}, {"limit": -1}, {"limit": 1.5}, {"prefix": 7}]

    async def body(cluster: SimCluster, kv: Client) -> None:
        for bounds in wrong:
            with pytest.raises(TypeError):
                kv.scan(**bounds)

    run_with_sim_client(body)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [None, 15])
def test_a_scan_that_failed_is_gone_on_with_where_it_stood(limit: int | None) -> None:
    """A page's error costs neither the last row of the page before it, nor the rest of its shard."""

    async def body(cluster: SimCluster, kv: Client) -> None:
        names = [b"%02d" % i for i in range(24)]
        await kv.put_many(dict.fromkeys(names, bytes(MAX_VALUE_BYTES // 2)))  # a page holds one or two
        scan = kv.scan(limit=limit, deadline_s=0.5)
        found: list[bytes] = []
        errors = 0
        while True:
            group = cluster.group(1 + errors % 2)
            group.crash()
            try:
                async for key, _, _ in scan:
                    found.append(key)
                break
            except Unavailable:
                errors += 1
            group.start()
            await group.wait_leader()
            found.append((await anext(scan))[0])
        assert found == names[:limit]
        assert errors

    run_with_sim_client(body)


@pytest.mark.parametrize("failing", range(6))
def test_a_scan_whose_page_fails_loses_no_shard(failing: int) -> None:
    """Three shards with two pages each."""
    asked: list[int] = []

    async def page(shard: int, start: bytes, *rest: object) -> Page:
        asked.append(shard)
        if len(asked) - 1 == failing:
            raise Unavailable("no answer")
        return Page([Row(b"%s%d" % (start or b"a", shard), b"", 1)], None if start else b"b")

    async def main() -> None:
        kv = Client(SimpleNamespace(shard_count=3), sessions=False)
        kv._page = page
        scan, found = kv.scan(), []
        with pytest.raises(Unavailable):
            async for row in scan:
                found.append(row.key)
        assert found + [row.key async for row in scan] == [b"a0", b"a1", b"a2", b"b0", b"b1", b"b2"]

    trio.run(main)


@pytest.mark.medium
def test_silent_controllers_are_asked_for_as_long_as_the_longest_call_waits() -> None:
    """Calls share a query. It must outlive the deadline of the call that made it."""

    async def body(cluster: SimCluster, kv: Client) -> None:
        await kv.put("k", b"v")
        stranger = cluster.client()
        cluster.store.crash(*cluster.store.names)
        waited: dict[float, float] = {}

        async def ask(deadline_s: float) -> None:
            waited[deadline_s] = await seconds_of(lambda: stranger.get("k", deadline_s=deadline_s), Unavailable)

        async with trio.open_nursery() as nursery:
            for deadline_s in (0.5, 1.0, 3.0):
                nursery.start_soon(ask, deadline_s)
        assert waited == {deadline_s: pytest.approx(deadline_s, abs=0.01) for deadline_s in (0.5, 1.0, 3.0)}

    run_with_sim_client(body)


@pytest.mark.medium
def test_the_first_step_of_a_scan_has_a_deadline_too() -> None:
    """Also if the controllers are silent."""

    async def body(cluster: SimCluster, kv: Client) -> None:
        cluster.store.crash(*cluster.store.names)
        with trio.fail_after(10.0):
            assert await seconds_of(lambda: anext(kv.scan(deadline_s=2.0)), Unavailable) == pytest.approx(2.0)

    run_with_sim_client(body)


@pytest.mark.slow
def test_a_silent_group_does_not_hold_up_large_values_for_others() -> None:
    """If both groups shared the room of 4 MiB, a healthy one's values would wait for one deadline after the other."""

    async def body(cluster: SimCluster, kv: Client) -> None:
        await kv.get_many(["any"])
        large = bytes(1_000_000)
        of: dict[int, dict[str | bytes, bytes]] = {1: {}, 2: {}}
        for number in range(40):
            of[kv._router.owner(b"%d" % number)][b"%d" % number] = large
        cluster._groups[2].crash(*cluster._groups[2].names)
        began = trio.current_time()

        async def silent() -> None:
            results = await kv.put_many(of[2], check=False, deadline_s=5.0)
            assert all(isinstance(found, KvError) for found in results.values())
            assert trio.current_time() - began < 10.1, "a second deadline, for those that waited for the first ones"

        async with trio.open_nursery() as nursery:
            nursery.start_soon(silent)
            await trio.sleep(0.1)
            assert set((await kv.put_many(of[1])).values()) == {1}
            assert trio.current_time() - began < 2.0
        assert min(map(len, of.values())) > 10

    run_with_sim_client(body)


async def test_what_is_on_its_way_is_limited_by_its_bytes() -> None:
    room = InFlightByteLimiter(1000)
    inside: list[int] = []

    async def one(size: int) -> None:
        taken = await room.enter(size)
        inside.append(size)
        await trio.sleep_forever() if size == 600 else None
        room.leave(taken)

    async with trio.open_nursery() as nursery:
        for size in (600, 500, 300):
            nursery.start_soon(one, size)
            await trio.testing.wait_all_tasks_blocked()
        assert inside == [600], "nobody overtakes who waits"
        room.leave(600)
        await trio.testing.wait_all_tasks_blocked()
        assert inside == [600, 500, 300]
        alone = await room.enter(5000)
        assert alone == 5000
        room.leave(alone)
        nursery.cancel_scope.cancel()


async def test_a_value_of_unknown_size_counts_as_those_before_it() -> None:
    room = InFlightByteLimiter(6400)
    assert await room.enter() == 100, "so that as many as ever begin at once"
    room.learn_size(3000)
    assert await room.enter() == 3000
    for _ in range(50):
        room.learn_size(10)
    assert await room.enter() < 20
