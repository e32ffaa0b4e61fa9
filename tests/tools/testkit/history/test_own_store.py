"""Transactions and locks of our own store under faults, judged by what the clients saw."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
import trio

import shardkv
from shardkv import txn
from shardkv.testing import (
    AppendModel,
    History,
    HistoryBroken,
    LockModel,
    Simulation,
    SimWorld,
    check_history,
    inject_faults,
    start_cluster,
)

pytestmark = pytest.mark.virtual

LISTS = ("{lists}x", "{lists}y", "{lists}z")


def used(*, in_one: bool) -> History:
    """Three clients read one list and append to another one, in one transaction or in two."""
    history = History()

    async def work(world: SimWorld, kv: shardkv.Client, name: str) -> None:
        rng = world.rng(name)
        for number in range(40):
            read, written = rng.sample(LISTS, 2)
            element = f"{name}{number}"
            steps = [["r", read, None], ["append", written, element]]
            begun = history.begin(name, "txn", "", trio.current_time(), value=steps)
            get, append = txn.get(read), txn.append(written, f" {element}".encode())
            try:
                found = (await kv.txn(get, append)).results[0] if in_one else (await kv.txn(get)).results[0]
                if not in_one:
                    await trio.sleep(rng.uniform(0, 0.02))
                    await kv.txn(append)
            except shardkv.KvError as error:
                history.end(begun, trio.current_time(), "maybe" if isinstance(error, shardkv.Maybe) else "failed")
                continue
            told = [["r", read, found.value.decode().split() if found else []], steps[1]]
            history.end(begun, trio.current_time(), answer=told)
            await trio.sleep(rng.uniform(0, 0.3))

    under_faults(work)
    assert sum(op.result == "ok" for op in history) > 60
    return history


def under_faults(work: Callable[[SimWorld, shardkv.Client, str], Awaitable[None]]) -> None:
    """Let three clients work while a cluster has faults."""

    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inject_faults, cluster, 8)
            for name in "abc":
                nursery.start_soon(work, world, cluster.client(deadline_s=5), name)

    Simulation(1, 600.0)(body)


@pytest.mark.medium
def test_transactions_are_strictly_serializable() -> None:
    check_history(used(in_one=True), AppendModel())


@pytest.mark.slow
def test_two_steps_that_should_be_one_transaction_are_found() -> None:
    with pytest.raises(HistoryBroken, match="not strict serializable: G"):
        check_history(used(in_one=False), AppendModel())


@pytest.mark.slow
def test_a_lock_has_one_holder_at_a_time_and_growing_tokens() -> None:
    history = History()

    async def work(world: SimWorld, kv: shardkv.Client, name: str) -> None:
        rng = world.rng(name)
        for _ in range(12):
            lock = kv.lock("job", ttl=2.0, deadline_s=10)
            begun = history.begin(name, "acquire", "job", trio.current_time())
            try:
                await lock.acquire()
            except shardkv.KvError:
                history.end(begun, trio.current_time(), "maybe")
                history.begin(name, "release", "job", trio.current_time())
                continue
            since = trio.current_time()
            history.end(begun, since, answer=lock.token)
            await trio.sleep(rng.uniform(0, 0.4))
            # If the lock was lost, nobody knows when. If it is released, nobody knows when the servers hear of it.
            history.begin(name, "release", "job", since if lock.lost else trio.current_time())
            with suppress(shardkv.LockLost):
                await lock.release()

    under_faults(work)
    assert sum(op.op == "acquire" and op.result == "ok" for op in history) > 20
    check_history(history, LockModel())
