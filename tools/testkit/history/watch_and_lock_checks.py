"""Clients that check watches and locks, for the simulation and for `shardkv chaos`. They use only the public client
calls.

All their keys are in one shard. The watched ones begin with `WATCHED_KEY_PREFIX`.
"""

from __future__ import annotations

from random import Random

import trio

from shardkv import txn
from shardkv.client.api import Client
from shardkv.client.lock import Lock
from shardkv.client.watch import Watch
from shardkv.machine.watches import MAX_RECENT_CHANGES
from shardkv.wire.replies import Change
from shardkv.wire.shard_copy import is_without_counter_jump

WATCHED_KEY_PREFIX = b"{r}"
ITEM_KEY_PREFIX = WATCHED_KEY_PREFIX + b"a-"
KEYS_PER_FLOOD_TXN = 250


class RecipeBroken(AssertionError):
    """Raised when a watch or a lock has violated one of its guarantees."""


def require(holds: bool, text: str) -> None:
    """Raise `RecipeBroken` with the message `text` unless `holds` is true."""
    if not holds:
        raise RecipeBroken(text)


async def replace_watched_key(kv: Client, rng: Random) -> None:
    """Replace the one key that begins with `ITEM_KEY_PREFIX` by a new random key, in one transaction.

    Keys are never reused, so a later write cannot hide a delete that a watch has missed.
    """
    head, new = await kv.get(WATCHED_KEY_PREFIX + b"head", default=None), ITEM_KEY_PREFIX + b"%d" % rng.getrandbits(60)
    old = [] if head is None else [txn.delete(head.value)]
    unchanged = txn.check(WATCHED_KEY_PREFIX + b"head", version=0 if head is None else head.version)
    await kv.txn(txn.put(new, b""), *old, txn.put(WATCHED_KEY_PREFIX + b"head", new), when=[unchanged])


async def overflow_watch_history(kv: Client) -> None:
    """Write and delete unwatched keys, making more changes than a peer's history of recent changes holds. That takes
    ten log entries."""
    keys = [b"f%s%d" % (WATCHED_KEY_PREFIX, number) for number in range(KEYS_PER_FLOOD_TXN)]
    for _ in range(MAX_RECENT_CHANGES // (2 * KEYS_PER_FLOOD_TXN) + 1):
        await kv.txn(*[txn.put(key, b"") for key in keys])
        await kv.txn(*[txn.delete(key) for key in keys])


class MirroringWatcher:
    """A test client that mirrors the watched keys in `copy` from a watch's changes, and remembers the watch's
    position."""

    def __init__(self) -> None:
        self.copy: dict[bytes, bytes] = {}
        self.position = ""
        self.resets = 0
        self._watch: Watch | None = None
        self._from_the_start = False
        self._before_reset: dict[int, int] = {}

    def connect(self, kv: Client) -> None:
        """Open a new watch on `kv` that resumes at the saved position, as a restarted process would."""
        self._watch = kv.watch(prefix=WATCHED_KEY_PREFIX, after=self.position)
        self._from_the_start, self._before_reset = not self.position, {}

    async def step(self) -> None:
        """Wait for the watch's next change, and apply it to the copy. Raises `RecipeBroken` if a watch that began
        without a saved position was reset needlessly."""
        assert self._watch is not None
        change = await anext(self._watch)
        if change.reset:
            self.resets += 1
            if self._from_the_start:
                self._before_reset = self._before_reset or _parse_change_numbers(self.position)
        self._apply(change)
        self.position = self._watch.position
        if self._before_reset and (now := _parse_change_numbers(self.position)):
            before, self._before_reset = self._before_reset, {}
            cancelled = not all(is_without_counter_jump(before[shard], now[shard]) for shard in now)
            require(cancelled, f"a watch was reset between {before} and {now}, though no move was cancelled")

    def _apply(self, change: Change) -> None:
        if change.reset:
            self.copy.clear()
        elif change.value is None:
            self.copy.pop(change.key, None)
        else:
            self.copy[change.key] = change.value

    async def catch_up(self, kv: Client) -> None:
        """Apply changes until the copy equals what a scan of the watched keys returns."""
        while {row.key: row.value async for row in kv.scan(prefix=WATCHED_KEY_PREFIX, deadline_s=None)} != self.copy:
            with trio.move_on_after(0.5):
                while True:
                    await self.step()

    async def follow(self, rng: Random) -> None:
        """Apply changes forever, with occasional random pauses. Raises `RecipeBroken` if a watch that began without a
        saved position misses a delete."""
        while True:
            await self.step()
            # Within one answer the new item may come before the delete of the old one.
            items = [key for key in self.copy if key.startswith(ITEM_KEY_PREFIX)]
            require(len(items) <= 2 or not self._from_the_start, f"a watch has missed a delete: it has {items}")
            if rng.random() < 0.03:
                await trio.sleep(rng.uniform(0, 3))


def _parse_change_numbers(position: str) -> dict[int, int]:
    """Parse a watch's `position` into each shard's change number. Return {} while the watch is still loading the
    current state."""
    numbers = {int(shard): int(number) for shard, number in (item.split(":") for item in position.split(",") if item)}
    return {} if (1 << 64) - 1 in numbers.values() else numbers


class MutualExclusionChecker:
    """A checker of mutual exclusion and fencing tokens for the clients of one lock.

    `clocks_agree` says that no peer's clock is wrong. Only then can the lock not expire early, so only then are two
    holders an error.
    """

    def __init__(self, clocks_agree: bool) -> None:
        self._clocks_agree = clocks_agree
        self._inside: list[Lock] = []
        self._tokens: dict[int, int] = {}
        """For the version of each write under the lock, the fencing token of the holder that made it."""

    async def hold(self, kv: Client, lock: Lock, seconds: float) -> None:
        """Acquire `lock`, wait for `seconds`, and write a key under it. Errors of the client's calls are passed on."""
        async with lock:
            token = lock.token
            require(token > 0 and not lock.lost, "a block was entered without the lock")
            require(lock not in self._inside, "two tasks are inside one lock object")
            require(not (self._inside and self._clocks_agree), "two clients hold the lock")
            self._inside.append(lock)
            try:
                await trio.sleep(seconds)
                self._tokens[await kv.put(WATCHED_KEY_PREFIX + b"guarded", b"%d" % token, lock=lock)] = token
            finally:
                self._inside.remove(lock)

    def check(self) -> None:
        """Raise `RecipeBroken` unless the holders have written in the order of their tokens. Call it at the end."""
        tokens = [token for _, token in sorted(self._tokens.items())]
        require(tokens == sorted(tokens), f"an earlier holder of the lock wrote after a later one: {tokens[-20:]}")
