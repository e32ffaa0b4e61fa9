"""Clients that use what gets and puts do not test: counters, transactions, keys that expire, watches and locks. All
their keys are in one shard."""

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
    MirroringWatcher,
    MutualExclusionChecker,
    overflow_watch_history,
    replace_watched_key,
    require,
)
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster

LOCK_TTLS_S = (1.0, 3.0)
"""The two TTLs, in seconds, that the workload's locks choose from."""
MAX_BRIEF_WATCHERS = 3
"""The maximum number of watchers that repeatedly connect, read a few changes and stop."""


class FeatureWorkload:
    """The clients of one world that exercise counters, transactions, expiry, watches and locks.

    `clocks_agree` says that no clock in the world is wrong; only then is early expiry an error. With `floods`, one
    client makes thousands of changes that nobody watches. For `pause`, see `SimParameters.extra_client_pause_factor`.
    """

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
        self._brief_watchers: list[MirroringWatcher] = []
        self._returned: set[bytes] = set()
        self._holders = MutualExclusionChecker(clocks_agree)

    def _client(self) -> Client:
        return self._cluster.client(deadline_s=self._deadline_s)

    async def run(self) -> None:
        """Run all of the workload's clients until cancelled."""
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
            # Two tasks compete through one `Lock` object, unlike those of `_hold_lock`.
            share = partial(self._hold_shared_lock, kv.lock("{r}lock", ttl=LOCK_TTLS_S[1], deadline_s=10))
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
        self._perhaps_added += amount  # stays counted if the call is cancelled or its outcome is unknown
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
        """Write or delete two keys in one transaction, read both in another, and check that they are equal."""
        value = b"%d" % self._rng.getrandbits(40)
        if self._rng.random() < 0.5:
            await kv.txn(txn.put("{r}one", value), txn.put("{r}two", value))
        else:
            await kv.txn(txn.delete("{r}one"), txn.delete("{r}two"))
        one, two = (await kv.txn(txn.get("{r}one"), txn.get("{r}two"))).results
        require((one and one.value) == (two and two.value), f"half a transaction: {one} and {two}")

    async def _swap_value(self, kv: Client) -> None:
        """Swap in a unique value with `get_and_put`, and check that no old value is returned twice. The values are
        large, so that the replies do not fit into a session's row."""
        before = await kv.get_and_put("{r}long", b"%d" % self._rng.getrandbits(60) + bytes(2_000))
        if before is not None:
            require(before.value not in self._returned, f"{before.value[:20]!r} was replaced twice")
            self._returned.add(before.value)

    async def _exercise_expiry(self, kv: Client) -> None:
        """Write a key with a TTL, and poll it to check that it never comes back after expiring, nor expires early while
        clocks agree. The value is unique, and no other client writes the key."""
        value, ttl = b"%d" % self._rng.getrandbits(60), self._rng.choice((0.5, 1.0, 3.0))
        began = trio.current_time()
        await kv.put("{r}expires", value, ttl=ttl)
        gone = False
        while trio.current_time() - began < 2 * ttl + 1:
            await trio.sleep(ttl / 5)
            asked = trio.current_time()
            row = await kv.get("{r}expires", default=None)
            if row is not None and row.value != value:
                return  # an earlier put with an unknown outcome has taken effect late
            if row is not None:
                require(not gone, f"{value!r} has expired, and is there again")
                continue
            early = trio.current_time() < began + 0.8 * ttl
            require(not (early and self._clocks_agree), f"{value!r} was gone after {asked - began:.2f} of {ttl} s")
            gone = True

    async def _replace_watched_key(self, kv: Client) -> None:
        await replace_watched_key(kv, self._rng)

    async def _overflow_watch_history(self, kv: Client) -> None:
        """Flood the shard with writes that overflow its watch history. Do so only twice, because in a long run floods
        would take more CPU time than everything else."""
        for _ in range(2):
            await trio.sleep(self._rng.uniform(1, 7))
            with suppress(KvError):
                await overflow_watch_history(kv)

    async def _watch_briefly(self, kv: Client) -> None:
        """Let a watcher read a few changes and stop, possibly in the middle of the initial listing of keys. A later
        call resumes it from its position."""
        await trio.sleep(self._rng.uniform(1, 4))
        if len(self._brief_watchers) < MAX_BRIEF_WATCHERS:
            self._brief_watchers.append(MirroringWatcher())
            visitor = self._brief_watchers[-1]
        else:
            visitor = self._rng.choice(self._brief_watchers)
        visitor.connect(kv)
        for _ in range(self._rng.randint(1, 8)):
            await visitor.step()

    async def _hold_lock(self, kv: Client) -> None:
        lock = kv.lock("{r}lock", ttl=self._rng.choice(LOCK_TTLS_S), deadline_s=self._rng.choice((0, 10, 10)))
        await self._holders.hold(kv, lock, self._rng.uniform(0, 0.5))

    async def _hold_shared_lock(self, lock: Lock, kv: Client) -> None:
        await trio.sleep(self._rng.uniform(0, 1))
        await self._holders.hold(kv, lock, self._rng.uniform(0, 0.5))

    async def check(self) -> None:
        """Compare the stored data with what the clients were told, after the faults have ended. Return when all
        watchers have caught up."""
        kv = self._client()
        found = await kv.get("{r}sum", default=None, deadline_s=None)
        total = 0 if found is None else int(found.value)
        most = self._added + self._perhaps_added
        require(self._added <= total <= most, f"the sum is {total}, not {self._added}..{most}")
        self._holders.check()
        # The key must expire in the end. If it does not, the phase runs out of time.
        while await kv.get("{r}expires", default=None, deadline_s=None) is not None:
            await trio.sleep(0.2)
        for visitor in self._brief_watchers:
            visitor.connect(kv)
        for watcher in (self._watcher, *self._brief_watchers):
            await watcher.catch_up(kv)

    @property
    def watch_resets(self) -> int:
        """The total number of resets that the watchers have received."""
        return sum(watcher.resets for watcher in (self._watcher, *self._brief_watchers))
