"""Clients that use what gets and puts do not test: counters, transactions, keys that expire, watches and locks. All their
keys are in one shard."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random

import trio

from shardkv import txn
from shardkv.client.api import Client
from shardkv.client.lock import Lock
from shardkv.errors import KvError, Maybe
from shardkv.tools.testkit.history.watch_and_lock_checks import (
    LockHolders,
    MirroringWatcher,
    overflow_watch_history,
    replace_watched_key,
    require,
)
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster

LOCK_S = (1.0, 3.0)
"""The times of a lock, if its holder does not renew it."""
VISITORS = 3
"""How many watchers come and go."""


class FeatureWorkload:
    """The clients of one world. With `clocks_agree`, no clock of the world is wrong. Only then nothing expires early.
    With `floods`, one of them makes thousands of changes that nobody watches. See
    `SimParameters.extra_client_pause_factor` for `pause`."""

    def __init__(
        self, cluster: SimCluster, rng: Random, deadline_s: float, clocks_agree: bool, floods: bool, pause: float
    ) -> None:
        self._pause = pause
        self._cluster = cluster
        self._rng = rng
        self._deadline_s = deadline_s
        self._clocks_agree = clocks_agree
        self._added = self._perhaps_added = 0
        self._floods = floods
        self._watcher = MirroringWatcher()
        self._visitors: list[MirroringWatcher] = []
        self._returned: set[bytes] = set()
        self._holders = LockHolders(clocks_agree)

    def _client(self) -> Client:
        return self._cluster.client(deadline_s=self._deadline_s)

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            work_of_two = (self._add_to_counter, self._swap_value, self._hold_lock)
            for work in (
                *work_of_two,
                *work_of_two,
                self._exercise_atomic_pair,
                self._exercise_expiry,
                self._replace_watched_key,
                self._watch_briefly,
            ):
                nursery.start_soon(self._repeat, work, self._client())
            if self._floods:
                nursery.start_soon(self._overflow_watch_history, self._client())
            kv = self._client()
            share = partial(self._hold_shared_lock, kv.lock("{r}lock", ttl=LOCK_S[1], deadline_s=10))
            for _ in range(2):
                nursery.start_soon(self._repeat, share, kv)
            self._watcher.connect(self._client())
            nursery.start_soon(self._watcher.follow, self._rng)

    async def _repeat(self, work: Callable[[Client], Awaitable[None]], kv: Client) -> None:
        while True:
            await trio.sleep(self._rng.expovariate(4 / self._pause))
            with suppress(KvError):
                await work(kv)

    async def _add_to_counter(self, kv: Client) -> None:
        amount = self._rng.randint(1, 9)
        self._perhaps_added += amount  # it stays, if this is cancelled
        try:
            await kv.add("{r}sum", amount)
            self._added += amount
        except Maybe:
            return
        except KvError:
            self._perhaps_added -= amount
            raise
        self._perhaps_added -= amount

    async def _exercise_atomic_pair(self, kv: Client) -> None:
        """Two keys that are always written together are always equal."""
        value = b"%d" % self._rng.getrandbits(40)
        if self._rng.random() < 0.5:
            await kv.txn(txn.put("{r}one", value), txn.put("{r}two", value))
        else:
            await kv.txn(txn.delete("{r}one"), txn.delete("{r}two"))
        one, two = (await kv.txn(txn.get("{r}one"), txn.get("{r}two"))).results
        require((one and one.value) == (two and two.value), f"half a transaction: {one} and {two}")

    async def _swap_value(self, kv: Client) -> None:
        """Each value is replaced once, so it is returned once. The replies are too long for the row of a session."""
        before = await kv.get_and_put("{r}long", b"%d" % self._rng.getrandbits(60) + bytes(2_000))
        if before is not None:
            require(before.value not in self._returned, f"{before.value[:20]!r} was replaced twice")
            self._returned.add(before.value)

    async def _exercise_expiry(self, kv: Client) -> None:
        """A key that has expired never comes back. The value is unique, and nobody else writes the key."""
        value, ttl = b"%d" % self._rng.getrandbits(60), self._rng.choice((0.5, 1.0, 3.0))
        began = trio.current_time()
        await kv.put("{r}expires", value, ttl=ttl)
        gone = False
        while trio.current_time() - began < 2 * ttl + 1:
            await trio.sleep(ttl / 5)
            asked = trio.current_time()
            row = await kv.get("{r}expires", default=None)
            if row is not None and row.value != value:
                return  # an earlier put, whose outcome was unknown
            if row is not None:
                require(not gone, f"{value!r} has expired, and is there again")
                continue
            early = trio.current_time() < began + 0.8 * ttl
            require(not (early and self._clocks_agree), f"{value!r} was gone after {asked - began:.2f} of {ttl} s")
            gone = True

    async def _replace_watched_key(self, kv: Client) -> None:
        await replace_watched_key(kv, self._rng)

    async def _overflow_watch_history(self, kv: Client) -> None:
        """Twice only: in a long world, floods would take more processor time than everything else."""
        for _ in range(2):
            await trio.sleep(self._rng.uniform(1, 7))
            with suppress(KvError):
                await overflow_watch_history(kv)

    async def _watch_briefly(self, kv: Client) -> None:
        """A watcher takes a few changes and stops, also within the present state. Later it goes on at its position."""
        await trio.sleep(self._rng.uniform(1, 4))
        if len(self._visitors) < VISITORS:
            self._visitors.append(MirroringWatcher())
            visitor = self._visitors[-1]
        else:
            visitor = self._rng.choice(self._visitors)
        visitor.connect(kv)
        for _ in range(self._rng.randint(1, 8)):
            await visitor.step()

    async def _hold_lock(self, kv: Client) -> None:
        lock = kv.lock("{r}lock", ttl=self._rng.choice(LOCK_S), deadline_s=self._rng.choice((0, 10, 10)))
        await self._holders.hold(kv, lock, self._rng.uniform(0, 0.5))

    async def _hold_shared_lock(self, lock: Lock, kv: Client) -> None:
        await trio.sleep(self._rng.uniform(0, 1))
        await self._holders.hold(kv, lock, self._rng.uniform(0, 0.5))

    async def check(self) -> None:
        """After the faults: compare what is stored with what the clients know. Returns when the watch has caught up."""
        kv = self._client()
        found = await kv.get("{r}sum", default=None, deadline_s=None)
        total = 0 if found is None else int(found.value)
        most = self._added + self._perhaps_added
        require(self._added <= total <= most, f"the sum is {total}, not {self._added}..{most}")
        self._holders.check()
        while await kv.get("{r}expires", default=None, deadline_s=None) is not None:
            await trio.sleep(0.2)
        for visitor in self._visitors:
            visitor.connect(kv)
        for watcher in (self._watcher, *self._visitors):
            await watcher.catch_up(kv)

    @property
    def watch_resets(self) -> int:
        """How many resets all watchers have got."""
        return sum(watcher.resets for watcher in (self._watcher, *self._visitors))
