"""One turn of `tests.measure.compare`, in a process of its own: `python compare_turns.py KIND WHERE CALLERS SECONDS`.

Prints the puts and the gets per second as JSON; after them, a turn without tasks has its slowest put, in seconds.
It uses only what a program would.
"""

import asyncio
import json
import multiprocessing
import os
import random
import sqlite3
import sys
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from time import perf_counter
from typing import Any

import lmdb
import trio

import shardkv

VALUE = os.urandom(128)
KEYS = [b"key%05d" % number for number in range(10_000)]

Call = Callable[[bytes], Any]
Start = Callable[[], object]
Caller = Callable[[], Awaitable[None]]
Together = Callable[[Caller, int], Awaitable[None]]


def rate(call: Call, seconds: float) -> tuple[float, float]:
    """Calls per second, and the seconds of the slowest."""
    done, slowest_s = 0, 0.0
    began = last = perf_counter()
    while last < began + seconds:
        call(random.choice(KEYS))
        done += 1
        if (now := perf_counter()) - last > slowest_s:
            slowest_s = now - last
        last = now
    return done / (last - began), slowest_s


async def rate_of_tasks(call: Call, callers: int, seconds: float, together: Together) -> float:
    done, began = 0, perf_counter()

    async def caller() -> None:
        nonlocal done
        while perf_counter() < began + seconds:
            await call(random.choice(KEYS))
            done += 1

    await together(caller, callers)
    return done / (perf_counter() - began)


async def gathered(caller: Caller, count: int) -> None:
    await asyncio.gather(*(caller() for _ in range(count)))


async def in_nursery(caller: Caller, count: int) -> None:
    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(caller)


async def tasks_of(client: Any, callers: int, seconds: float, together: Together) -> list[float]:
    """`client` is ours or etcd's. The first calls connect it, and are not counted."""
    async with client as kv:
        calls = (lambda key: kv.put(key, VALUE), kv.get)
        for call in calls:
            await rate_of_tasks(call, callers, seconds / 20, together)
        return [await rate_of_tasks(call, callers, seconds, together) for call in calls]


def on_asyncio(where: str, callers: int, seconds: float) -> list[float]:
    return asyncio.run(tasks_of(shardkv.connect(where), callers, seconds, gathered))


def on_trio(where: str, callers: int, seconds: float) -> list[float]:
    return trio.run(tasks_of, shardkv.connect(where), callers, seconds, in_nursery)


def etcd(port: str, callers: int, seconds: float) -> list[float]:
    """With no callers, it stores all keys."""
    import aetcd

    async def turn() -> list[float]:
        client = aetcd.Client("127.0.0.1", int(port), options={"grpc.enable_http_proxy": 0})
        if callers:
            return await tasks_of(client, callers, seconds, gathered)
        async with client:
            for first in range(0, len(KEYS), 200):
                await asyncio.gather(*(client.put(key, VALUE) for key in KEYS[first : first + 200]))
        return []

    return asyncio.run(turn())


def one_by_one(put: Call, get: Call, seconds: float, start: Start = int) -> list[float]:
    """`start` waits for the other processes."""
    rates = []
    for call, its_seconds in ((put, seconds / 20), (get, seconds / 20), (put, seconds), (get, seconds)):
        start()
        rates.append(rate(call, its_seconds))
    (puts, slowest_put_s), (gets, _) = rates[2:]
    return [puts, gets, slowest_put_s]


def in_processes(turn: Callable[..., list[float]], where: str, callers: int, seconds: float) -> list[float]:
    """The sums of the rates of `callers` processes that all put, and then all get, and the slowest put of any."""
    turn(where, 1, 0.001)  # creates the files
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, context.Pool(callers) as pool:
        start = manager.Barrier(callers, timeout=120).wait
        found = pool.starmap(turn, [(where, 1, seconds, start)] * callers, chunksize=1)
    puts, gets, slowest = zip(*found, strict=True)
    return [sum(puts), sum(gets), max(slowest)]


def in_thread(where: str, callers: int, seconds: float) -> list[float]:
    with shardkv.connect_sync(where) as kv:
        return one_by_one(lambda key: kv.put(key, VALUE), kv.get, seconds)


def fill(where: str, callers: int, seconds: float) -> list[float]:
    """It only stores all keys."""
    with shardkv.connect_sync(where) as kv:
        kv.put_many(dict.fromkeys(KEYS, VALUE), check=True)
    return []


def folder(where: str, callers: int, seconds: float) -> list[float]:
    with shardkv.open_sync(where) as kv:
        kv.put_many(dict.fromkeys(KEYS, VALUE))
        return one_by_one(lambda key: kv.put(key, VALUE), kv.get, seconds)


def shared(where: str, callers: int, seconds: float, start: Start = int) -> list[float]:
    with shardkv.open_sync(where, shared=True) as kv:
        kv.put_many(dict.fromkeys(KEYS, VALUE), check=True)
        return one_by_one(lambda key: kv.put(key, VALUE), kv.get, seconds, start)


def disk_cache(where: str, callers: int, seconds: float, start: Start = int) -> list[float]:
    import diskcache

    with diskcache.Cache(where, sqlite_synchronous=2, eviction_policy="none") as cache:  # 2 is FULL
        with cache.transact():
            for key in KEYS if len(cache) < len(KEYS) else ():
                cache.set(key, VALUE)
        return one_by_one(lambda key: cache.set(key, VALUE), cache.get, seconds, start)


def sqlite(where: str, callers: int, seconds: float, start: Start = int) -> list[float]:
    put, get = "replace into kv values(?, ?)", "select v from kv where k=?"
    with closing(sqlite3.connect(where, isolation_level=None, timeout=60)) as db:
        db.executescript("pragma journal_mode=wal; pragma synchronous=full")
        db.execute("create table if not exists kv(k primary key, v) without rowid")
        db.execute("begin")
        db.executemany(put, ((key, VALUE) for key in KEYS))
        db.execute("commit")
        return one_by_one(
            lambda key: db.execute(put, (key, VALUE)), lambda key: db.execute(get, (key,)).fetchone(), seconds, start
        )


def bare_lmdb(where: str, callers: int, seconds: float) -> list[float]:
    def put(*keys: bytes) -> None:
        with env.begin(write=True) as txn:
            for key in keys:
                txn.put(key, VALUE)

    def get(key: bytes) -> object:
        with env.begin() as txn:
            return txn.get(key)

    with lmdb.open(where, map_size=1 << 30) as env:
        put(*KEYS)
        return one_by_one(put, get, seconds)


KINDS: dict[str, Callable[[str, int, float], list[float]]]
KINDS = {turn.__name__: turn for turn in (on_asyncio, on_trio, in_thread, etcd, fill, folder, sqlite, bare_lmdb)}
KINDS |= {f"several_{turn.__name__}": partial(in_processes, turn) for turn in (shared, sqlite, disk_cache)}

if __name__ == "__main__":
    print(json.dumps(KINDS[sys.argv[1]](sys.argv[2], int(sys.argv[3]), float(sys.argv[4]))))
