"""Commands that make several calls, and are not atomic: those on all keys, and the script that extends a lock."""

from __future__ import annotations

import re
from collections import Counter, OrderedDict
from itertools import zip_longest
from math import inf
from random import SystemRandom
from typing import Any

import trio

from shardkv.client.api import Client
from shardkv.client.in_flight import call_each_concurrently
from shardkv.client.session import decode_read_reply
from shardkv.errors import Maybe, Refused, Unavailable
from shardkv.machine.shards import State
from shardkv.raftlog.net.access import Role
from shardkv.redis.actions import (
    MAX_BATCH_REPLY_BYTES,
    SYNTAX_ERROR,
    UNLIMITED_ARGUMENTS,
    CommandSpec,
    RedisError,
    estimate_words_memory_bytes,
    new_version_step,
    parse_integer,
)
from shardkv.redis.databases import DATABASE_KEY_PREFIX, database_of, prefix_of
from shardkv.redis.patterns import compile_glob, matching_keys
from shardkv.store.records import prefix_stop
from shardkv.wire.limits import MAX_KEY_BYTES, MAX_STEPS, MAX_TTL_MS
from shardkv.wire.protocol import Check, DeleteStep, ExpireStep, GetStep, Method, Transact
from shardkv.wire.replies import as_read, statuses_of

MAX_SCAN_CURSORS = 4096
"""How many cursors of unfinished SCANs a peer remembers."""
CURSOR_BITS = 53
"""The size of a SCAN cursor. Some clients keep it in a JavaScript number, which is exact only up to 53 bits."""
MAX_KEYS_PER_SCAN = 1000
"""The most keys that one SCAN looks at."""
CONCURRENT_FLUSHDB_TXNS = 32
"""How many transactions of FLUSHDB run at the same time."""
DBSIZE_REFRESH_TIMEOUT_S = 1.0
"""How long DBSIZE waits for the newest configuration, if no group is known for some shard."""


class _KeySearch:
    """A paged search for the keys of one Redis database that match a glob pattern."""

    def __init__(self, pattern: bytes, database: int) -> None:
        begin, self._matches = compile_glob(pattern)
        self._prefix = prefix_of(database) + begin
        self._database = database
        self._pattern_bytes = len(pattern)

    async def page(self, client: Client, shard: int, start: bytes, limit: int) -> tuple[list[bytes], int, bytes | None]:
        """Search the next rows of a shard. Return the matching keys, the number of rows, and where the next page
        begins."""
        if len(self._prefix) > MAX_KEY_BYTES:  # no key is so long
            return [], 0, None
        rows, after = await client._page(shard, max(start, self._prefix), prefix_stop(self._prefix), limit)
        skip = len(prefix_of(self._database))
        # Database 0 has no prefix, so its pages also have the keys of the others.
        keys = [row.key[skip:] for row in rows if database_of(row.key) == self._database]
        return await matching_keys(keys, self._matches, self._pattern_bytes), len(rows), after


async def _count_keys(client: Client, shard: int, prefix: bytes) -> Counter[int]:
    """Count a shard's keys with this prefix, by database."""
    counts = Counter[int]()
    start: bytes | None = prefix
    while start is not None:
        rows, start = await client._page(shard, start, prefix_stop(prefix), MAX_KEYS_PER_SCAN)
        counts.update(database_of(row.key) for row in rows)
    return counts


def _parse_scan_options(words: tuple[bytes, ...]) -> dict[bytes, bytes]:
    """Parse the names and values after SCAN's cursor, and add Redis' defaults. Raises `RedisError`."""
    options = {b"MATCH": b"*", b"COUNT": b"10", b"TYPE": b"string"}
    for name, value in zip_longest(map(bytes.upper, words[::2]), words[1::2]):
        if name not in options or value is None or (name == b"COUNT" and parse_integer(value) < 1):
            raise RedisError(SYNTAX_ERROR)
        options[name] = value
    return options


async def _delete_keys(client: Client, keys: tuple[bytes, ...]) -> None:
    """Delete keys of one shard, in one transaction if the server takes it."""
    try:
        await client._transact(Transact((), tuple(map(DeleteStep, keys))))
    except Refused:  # the request may be too long for the server
        if len(keys) < 2:
            raise
        half = len(keys) // 2
        await _delete_keys(client, keys[:half])
        await _delete_keys(client, keys[half:])


class MultiCallCommandHandlers:
    """The handlers of the commands that need several calls of a client, and are not atomic. The functions in `table`
    take the client first, and `database` as a keyword."""

    def __init__(self) -> None:
        self._cursors: OrderedDict[int, tuple[int, bytes, int]] = OrderedDict()
        """For each SCAN cursor: the shard and the key at which it continues, and the previous cursor of the same
        scan."""
        self._random = SystemRandom()
        self.table: dict[bytes, CommandSpec] = {
            b"KEYS": CommandSpec(self.keys, 1, 1, Role.READ),
            b"SCAN": CommandSpec(self.scan, 1, UNLIMITED_ARGUMENTS, Role.READ),
            b"DBSIZE": CommandSpec(self.dbsize, 0, 0, Role.READ),
            b"FLUSHDB": CommandSpec(self.flush, 0, UNLIMITED_ARGUMENTS, Role.WRITE),
            b"FLUSHALL": CommandSpec(
                lambda *args, database: self.flush(*args, database=None), 0, UNLIMITED_ARGUMENTS, Role.WRITE
            ),
        }

    async def keys(self, client: Client, pattern: bytes, *, database: int = 0) -> list[bytes]:
        """Do KEYS: return all keys that match, in order."""
        search = _KeySearch(pattern, database)
        found: list[bytes] = []
        size = 0
        for shard in range(await client._shards()):  # `client.scan` would keep a page of each shard
            start: bytes | None = b""
            while start is not None:
                keys, _, start = await search.page(client, shard, start, MAX_KEYS_PER_SCAN)
                found += keys
                size += estimate_words_memory_bytes(keys)
                if size > MAX_BATCH_REPLY_BYTES:
                    raise RedisError("ERR too many keys for one reply: use SCAN")
        return sorted(found)

    async def scan(self, client: Client, cursor: bytes, *options: bytes, database: int = 0) -> list[Any]:
        """Do SCAN: return where to continue, and some keys."""
        # As in Redis, a cursor may have a sign, and an empty one counts as 0. Redis' cursors have 64 bits, so 20
        # digits.
        if not re.fullmatch(rb"(?:[-+]?[0-9]{1,20})?", cursor):
            raise RedisError("ERR invalid cursor")
        number = int(cursor or b"0")
        given = _parse_scan_options(options)
        search = _KeySearch(given[b"MATCH"], database)
        # COUNT limits the rows that are looked at, not the matches.
        rows_left = min(int(given[b"COUNT"]), MAX_KEYS_PER_SCAN)
        shard, start = self._resolve_cursor(number)
        if given[b"TYPE"].lower() != b"string":  # there are no other types here
            return [b"0", []]
        shards = await client._shards()
        matches: list[bytes] = []
        while rows_left > 0 and shard < shards:
            keys, rows_seen, after = await search.page(client, shard, start, rows_left)
            matches += keys
            rows_left -= rows_seen
            if after is None:
                shard += 1
                start = b""
            else:
                start = after
        next_cursor = self._new_cursor(shard, start, number) if shard < shards else 0
        return [b"%d" % next_cursor, matches]

    def _resolve_cursor(self, cursor: int) -> tuple[int, bytes]:
        if not cursor:
            return 0, b""
        if cursor not in self._cursors:
            raise RedisError("ERR invalid cursor: this peer does not know it, or has forgotten it. Begin again with 0")
        shard, start, before = self._cursors[cursor]
        self._cursors.pop(before, None)  # a client repeats only its last call
        return shard, start

    def _new_cursor(self, shard: int, start: bytes, before: int) -> int:
        """Create a random cursor that continues at the key `start` of `shard`. Each SCAN has its own cursors. Beyond
        `MAX_SCAN_CURSORS`, the oldest of any SCAN is forgotten."""
        # Never 0, which means that the scan has ended.
        number = self._random.getrandbits(CURSOR_BITS) | 1
        self._cursors[number] = shard, start, before
        if len(self._cursors) > MAX_SCAN_CURSORS:
            self._cursors.popitem(last=False)
        return number

    async def dbsize(self, client: Client, *, database: int = 0) -> int:
        """Do DBSIZE: return the number of keys. While shards move, it may leave some out."""
        shards, router = range(await client._shards()), client._router
        if not all(map(router.owner, shards)):
            with trio.move_on_after(DBSIZE_REFRESH_TIMEOUT_S):
                await router.refresh()
        keys: dict[int, int] = {}
        for shard in shards:
            if shard not in keys and router.owner(shard):
                await client._page(shard, b"", b"", 1)  # finds the group, and its leader, which knows the newest state
                statuses = decode_read_reply(await client._read(Method.STATUS, [], shard), statuses_of)
                keys.update((one.shard, one.rows) for one in statuses if one.state == State.SERVING.name.lower())
        counts = Counter[int]()
        for shard in filter(keys.get, keys):  # a shard knows only how many keys all databases have together
            counts += await _count_keys(client, shard, prefix_of(database) or DATABASE_KEY_PREFIX)
        return counts[database] if database else max(sum(keys.values()) - (counts.total() - counts[0]), 0)

    async def flush(self, client: Client, *how: bytes, database: int | None = 0) -> str:
        """Do FLUSHDB: delete the keys that exist now in `database`. If that is None, do FLUSHALL."""
        if [*map(bytes.upper, how)] not in ([], [b"SYNC"], [b"ASYNC"]):
            raise RedisError(SYNTAX_ERROR)
        try:
            await self._flush(client, database)
        except (Unavailable, Refused) as error:
            raise Maybe(f"some keys may be deleted: {error}") from error
        return "OK"

    async def _flush(self, client: Client, database: int | None) -> None:
        """Delete the keys of a database, or of all. Each page becomes one transaction, and `CONCURRENT_FLUSHDB_TXNS` of
        them run at once."""
        prefix = prefix_of(database or 0)
        for shard in range(await client._shards()):
            start: bytes | None = prefix
            while start is not None:
                parts: list[tuple[bytes, ...]] = []
                while start is not None and len(parts) < CONCURRENT_FLUSHDB_TXNS:
                    rows, start = await client._page(shard, start, prefix_stop(prefix), MAX_STEPS)
                    # Database 0 has no prefix, so its pages also have the keys of the others.
                    if keys := tuple(row.key for row in rows if database in (None, database_of(row.key))):
                        parts.append(keys)
                outcomes = await call_each_concurrently(parts, lambda part: _delete_keys(client, part))
                for error in outcomes.values():
                    if error is not None:
                        raise error

    async def extend(self, client: Client, key: bytes, token: bytes, ttl: bytes, replace: bytes = b"0") -> int:
        """Run the script that extends a lock: add `ttl` ms to the ttl of `key`, or replace the ttl if `replace` is "1".

        Returns 1, or 0 if the key does not have the value `token`, or has no ttl. A new ttl of 0 or less changes
        nothing, and returns 1.
        """
        deadline = trio.current_time() + (client.deadline_s or inf)
        while trio.current_time() < deadline:
            row = as_read((await client._transact(Transact((), (GetStep(key),)))).results[0])
            if row is None or row.value != token or row.ttl_ms is None:
                return 0
            ttl_ms = parse_integer(ttl) + (0 if replace == b"1" else row.ttl_ms)
            if ttl_ms <= 0:
                return 1
            steps = ExpireStep(key, min(ttl_ms, MAX_TTL_MS)), new_version_step(key)
            # The check also fails if the holder has renewed its lock meanwhile, and the lock is then still its own.
            if (await client._transact(Transact((Check(key, version=row.version),), steps))).held:
                return 1
        raise Unavailable("the lock was renewed by another call each time")
