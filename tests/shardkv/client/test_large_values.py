"""A compare-and-set takes any value that a put takes, and a client that closes leaves no value in its sessions."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

import shardkv
from shardkv import txn
from shardkv.testing import ProcessCluster, start_cluster
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.limits import MAX_STEPS
from shardkv.wire.protocol import Check, GetStep, SetStep, Transact

ONE, TWO = b"1" * (1 << 20), b"2" * (1 << 20)


def swap(kv, old, new, *more, **options):
    checks = [txn.check("key{a}", value=old), *more]
    return kv.txn(txn.put("key{a}", new), when=checks, otherwise=[txn.add("failed{a}")], **options)


def test_a_compare_and_set_of_the_largest_values_decides_as_a_small_one(tmp_path):
    with shardkv.open_sync(tmp_path) as kv:
        assert swap(kv, ONE, TWO) == (False, [1])
        version = kv.put("key{a}", ONE)
        assert swap(kv, TWO, ONE) == (False, [2])
        assert swap(kv, ONE, TWO, txn.check("missing{a}")) == (False, [3])
        assert swap(kv, ONE, TWO, txn.check("key{a}", version=version + 1, value=ONE)) == (False, [4])
        assert swap(kv, ONE, TWO, txn.check("key{a}", version=version, value=ONE)) == (True, [version + 1])
        assert kv.get("key{a}") == (TWO, version + 1)
        with pytest.raises(shardkv.Refused, match="would have 1048577 bytes; at most 1048576"):
            kv.append("key{a}", b"!")
        with pytest.raises(shardkv.Refused, match="at most 1052416"):
            kv.txn(txn.put("key{a}", ONE), txn.put("other{a}", ONE), when=[txn.check("key{a}", value=TWO)])


@pytest.mark.medium
def test_of_two_large_swaps_one_wins_and_a_write_of_the_same_value_fails_neither():
    async def main(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)
        await cluster.client().put("key{a}", ONE)
        held = []

        async def compete(new):
            held.append((await swap(cluster.client(), ONE, new)).held)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(swap, cluster.client(), ONE, ONE)
            nursery.start_soon(compete, ONE)
        assert held == [True]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(compete, TWO)
            nursery.start_soon(compete, TWO)
        assert sorted(held[1:]) == [False, True]
        assert (await cluster.client().get("failed{a}")).value == b"1"

    simulate(main)


def test_a_check_inside_of_a_transaction_is_compared_only_if_no_step_can_have_changed_it():
    async def main(world):
        kv = (await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)).client()
        await kv.put("key", ONE)
        inner = Transact((Check(b"key", value=ONE),), (SetStep(b"key", TWO),))
        with pytest.raises(shardkv.Refused):
            await kv.txn(SetStep(b"key", b"other"), inner)
        assert await kv.txn(GetStep(b"key"), inner) == (True, [(ONE, 1), [True, 2]])

    simulate(main)


@pytest.mark.medium
@pytest.mark.process
def test_a_client_that_closes_leaves_no_value_behind(tmp_path):
    async def take(controllers):
        async with shardkv.connect(controllers) as kv:
            await kv.put("job", b"a secret" * 1000)
            await kv.get_and_delete("job")

    with ProcessCluster(tmp_path, ctrl_peers=1, groups=1, replicas=1, shards=1) as cluster:
        trio.run(take, cluster.controllers)
        asyncio.run(take(cluster.controllers))
        with shardkv.connect_sync(cluster.controllers) as kv:
            kv.put("job", b"a secret")
            kv.get_and_delete("job")
        cluster.run(cluster.stop, "server-1-0")
    with open_peer(tmp_path / "server-1-0") as peer, peer.view() as view:
        kept = [payload for _, payload in view.state.scan("sessions")]
    assert len(kept) == 4 and not [payload for payload in kept if b"secret" in payload]


def test_a_transaction_with_compared_values_has_as_many_steps_as_any_other():
    async def main(world):
        kv = (await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)).client()
        more = [txn.check("key{a}")] * (MAX_STEPS - 3)
        with pytest.raises(shardkv.Refused, match="513 checks and steps; at most 512"):
            await swap(kv, ONE, TWO[:1000], *more, txn.check("key{a}"))
        assert kv.requests_sent == 0
        await kv.put("key{a}", b"")
        assert await swap(kv, ONE, TWO[:1000], *more) == (False, [1])

    simulate(main)


def test_two_threads_close_a_client_whose_group_is_silent(monkeypatch):
    async def silence(client, *args, **kwargs):
        waits.set()
        await trio.sleep_forever()

    waits, kv = threading.Event(), shardkv.connect_sync("127.0.0.1:1")
    monkeypatch.setattr(shardkv.Client, "_sessions_with_values", lambda client: [(None, b"key")])
    monkeypatch.setattr(shardkv.Client, "_send", silence)
    kv.opened()
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(kv.close)
        assert waits.wait(30)
        kv.close()
        first.result()
