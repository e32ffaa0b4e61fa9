"""Turns a second of one busy lock, beside etcd's: `python -m tests.measure.locks [SECONDS]`. Prints a table.

Tasks of asyncio share one client. Each takes the lock, releases it at once, and asks again. etcd's lock is its own lock
service, which has a queue too, with one lease for each task. The exit code is 1 if 100 waiters get less than half the
turns of one.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter

import trio

import shardkv
from shardkv.tools.bench.etcd import running_etcd_members
from tests.measure.compare import cluster, need_aetcd
from tests.measure.figures import markdown

WAITERS = (1, 10, 100)
ROUNDS = 3


async def turns(turn: Callable[[int], Awaitable[None]], waiters: int, seconds: float) -> tuple[int, float]:
    """How many turns were taken, and in which time."""
    done, began = 0, perf_counter()

    async def task(number: int) -> None:
        nonlocal done
        while perf_counter() < began + seconds:
            await turn(number)
            done += 1

    await asyncio.gather(*map(task, range(waiters)))
    return done, perf_counter() - began


async def ours(folder: Path, waiters: int, seconds: float) -> tuple[float, float]:
    """Turns a second, and requests for each."""

    async def turn(_: int) -> None:
        async with kv.lock("busy", ttl=30):
            pass

    async with shardkv.connect(folder) as kv:
        await turn(0)
        before = kv.requests_sent
        done, took_s = await turns(turn, waiters, seconds)
        return done / took_s, (kv.requests_sent - before) / done


async def etcd(port: int, waiters: int, seconds: float) -> float:
    """aetcd lacks the lock service, so messages with the same fields stand in for those of the service."""
    import aetcd

    request, reply = aetcd.rpc.kv_pb2.KeyValue, aetcd.rpc.PutRequest

    async def turn(number: int) -> None:
        held = await lock(request(key=b"busy", create_revision=leases[number]))
        await unlock(request(key=held.value))

    async with aetcd.Client("127.0.0.1", port, options={"grpc.enable_http_proxy": 0}) as client:
        leases = [(await client.lease(3600)).id for _ in range(waiters)]
        lock, unlock = (
            client.channel.unary_unary(f"/v3lockpb.Lock/{name}", request.SerializeToString, reply.FromString)
            for name in ("Lock", "Unlock")
        )
        await turn(0)
        done, took_s = await turns(turn, waiters, seconds)
        return done / took_s


def main(seconds: float = 2.0) -> None:
    need_aetcd()
    found: dict[int, list[tuple[float, ...]]] = {waiters: [] for waiters in WAITERS}
    with (
        TemporaryDirectory() as place,
        running_etcd_members(Path(place, "etcd")) as members,
        cluster(Path(place), "c") as at,
    ):
        for waiters in WAITERS * ROUNDS:
            theirs = asyncio.run(etcd(trio.run(members.leader).port, waiters, seconds))
            found[waiters].append((*asyncio.run(ours(at, waiters, seconds)), theirs))
    medians = {waiters: [*map(median, zip(*rounds, strict=True))] for waiters, rounds in found.items()}
    rows = [(count, f"{rate:,.0f}", f"{cost:.1f}", f"{other:,.0f}") for count, (rate, cost, other) in medians.items()]
    print(markdown(("waiters", "shardkv, turns/s", "requests for a turn", "etcd, turns/s"), rows, words=0))
    if medians[100][0] < medians[1][0] / 2:
        sys.exit("100 waiters get less than half the turns of one")


if __name__ == "__main__":
    main(*map(float, sys.argv[1:]))
