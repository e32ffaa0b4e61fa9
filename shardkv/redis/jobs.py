"""Runs actions through a shardkv client. It also reads keys for WATCH, and for the MULTI of a read-only token."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from math import inf
from typing import Any

import trio

from shardkv.client.api import Client
from shardkv.client.in_flight import call_each_concurrently
from shardkv.client.session import decode_get_reply, decode_read_reply
from shardkv.config import shard_of
from shardkv.errors import KvError, Maybe, NoKey, NotANumber, Refused, SeveralShards, Unavailable
from shardkv.redis.actions import (
    MAX_BATCH_REPLY_BYTES,
    Action,
    RedisError,
    join_steps,
    redis_error_from_client_error,
    split_results,
)
from shardkv.wire.arguments import key_bytes
from shardkv.wire.limits import MAX_KEY_BYTES, MAX_PAGE_BYTES, MAX_PAGE_ROWS, MAX_STEPS
from shardkv.wire.protocol import (
    DeleteStep,
    ExpiryStep,
    Method,
    Put,
)
from shardkv.wire.replies import (
    KeyRead,
    StepResult,
    get_many_partial_reads_of,
    ttl_ms_of,
)

KEYS_PER_READ_BATCH = 64
"""How many keys to read at a time, unless more of them must be read at one moment."""
MAX_STEPS_PER_TRANSACTION = 128
"""The most steps of several actions that a job puts into one transaction. One action may have `MAX_STEPS`."""


class ReplyTooLarge(RedisError):
    """The values of some reads have more than `MAX_BATCH_REPLY_BYTES`."""


def _value_bytes(rows: Iterable[KeyRead | None]) -> int:
    return sum(len(row.value) for row in rows if row)


async def _read_key(client: Client, key: bytes) -> KeyRead | None:
    """Read one key. Unlike GET_MANY, this follows a shard that has moved, and waits for a key that is expiring."""
    row = decode_get_reply(await client._read(Method.GET, [key], key))
    return None if row is None else KeyRead(*row)


async def _read_leading_keys(client: Client, keys: Sequence[bytes]) -> list[KeyRead | None]:
    """Read the first few of `keys`, at least one, and return what `GetStep`s would.

    The keys are read at one moment, in one group, and their values have at most 1 MiB. (`Client.get_many` has no such
    limit.) Raises `KvError`.
    """
    if len(keys) > 1:
        reply = await client._read(Method.GET_MANY, [list(keys)], keys[0])
        # Empty if this group does not serve the first key.
        if rows := decode_read_reply(reply, get_many_partial_reads_of):
            return rows
    return [await _read_key(client, keys[0])]


async def _read_at_one_moment(client: Client, keys: Sequence[bytes]) -> list[KeyRead | None]:
    """Like `_read_leading_keys` for keys of one shard, but read fewer than all only if their values are too large."""
    deadline = trio.current_time() + (client.deadline_s or inf)
    while len(rows := await _read_leading_keys(client, keys)) < len(keys):
        # The reply has ended before this key because it was full, the key is expiring, or the shard is moving. Reading
        # the key alone shows the first cause, and waits for the end of the others.
        following = await _read_key(client, keys[len(rows)])
        if _value_bytes([*rows, following]) >= MAX_PAGE_BYTES:
            break
        if trio.current_time() >= deadline:
            raise Unavailable("the keys could not be read at one moment, because one of them was always expiring")
    return rows


class ActionBatch:
    """A batch of actions of one kind, which run through a shardkv client.

    In each shard, the steps of writes go into one or more transactions, in the order of the actions. There is no order
    between shards, so several actions that write must be in one shard. An action whose keys are in one shard reads or
    writes them at one moment, unless they are too many or too large for one request. When `gone` returns true, nobody
    wants the replies, and nothing more is read.
    """

    def __init__(self, client: Client, actions: Sequence[Action], gone: Callable[[], bool] = lambda: False) -> None:
        self._client = client
        self._actions = actions
        self._gone = gone
        self._steps = [(number, step) for number, action in enumerate(actions) for step in action.steps]
        self._results: list[StepResult] = [None] * len(self._steps)
        self._errors: dict[int, KvError] = {}
        """The errors, by the numbers of the actions."""
        self._size = 0
        """The total size of the values that were read so far, in bytes."""
        self._together: set[int] = set()
        """The numbers of the actions whose keys are still to be read at one moment."""
        self._dropped_size = 0
        """The total size of the values that were read only to see that their keys exist, in bytes."""

    async def replies(self) -> list[Any]:
        """Do the actions, and return their replies. Raises `ReplyTooLarge`."""
        # All actions of a job are of one kind. `read` is the method that reads their keys, or None if they write.
        match self._actions[0].read:
            case Method.GET:
                await self._find_actions_in_one_shard()
                await self._get_all()
            case Method.TTL:
                for part in self._read_batches():
                    await call_each_concurrently(part, self._find_ttl)
            case _:
                await self._write_all()
        all_results = iter(self._results)
        replies = []
        for number, action in enumerate(self._actions):
            results = [next(all_results) for _ in action.steps]
            error = self._errors.get(number)
            if error is None:
                replies.append(action.answer(results))
                continue
            # These two errors promise that nothing was written. But a write such as DEL may take several transactions,
            # of which only some have failed.
            claims_no_effect = action.read is None and isinstance(error, Unavailable | Refused)
            if claims_no_effect and any(result is not None for result in results):
                error = Maybe(f"a part was done: {error}")
            replies.append(redis_error_from_client_error(error))
        return replies

    async def _find_actions_in_one_shard(self) -> None:
        """Fill `_together` with the actions that read several keys which one request can name."""
        for number, action in enumerate(self._actions):
            keys = [step.key for step in action.steps]
            if not 1 < len(keys) <= MAX_PAGE_ROWS or max(map(len, keys)) > MAX_KEY_BYTES:
                continue
            try:
                shards = await self._client._shards()
            except KvError as error:
                self._fail(range(len(self._actions)), error)
                return
            if len({shard_of(key, shards) for key in keys}) == 1:
                self._together.add(number)

    def _owner(self, number: int) -> int:
        """Return the number of the action that the step with the index `number` belongs to."""
        return self._steps[number][0]

    def _keys(self, numbers: Iterable[int]) -> list[bytes]:
        return [self._steps[number][1].key for number in numbers]

    def _read_batches(self) -> Iterator[list[int]]:
        """Yield the indexes of the steps to read, in batches that divide no action of `_together`. The steps of actions
        that have failed are left out."""
        part: list[int] = []
        for number, (owner, _) in enumerate(self._steps):
            must_follow = owner in self._together and part and self._owner(part[-1]) == owner
            if len(part) >= KEYS_PER_READ_BATCH and not must_follow:
                yield part
                part = []
            if not part and self._gone():
                return
            if owner not in self._errors:
                part.append(number)
        yield part

    def _fail(self, owners: Iterable[int], error: KvError) -> None:
        """Record `error` for the actions with the indexes `owners`. An earlier `Maybe` is not replaced."""
        for owner in owners:
            if not isinstance(self._errors.get(owner), Maybe):
                self._errors[owner] = error.with_traceback(None)  # the traceback would form a cycle with this job

    async def _get_all(self) -> None:
        for part in self._read_batches():
            groups: defaultdict[int, list[int]] = defaultdict(list)
            for number in part:
                owner, step = self._steps[number]
                try:
                    groups[self._client._router.owner(key_bytes(step.key))].append(number)
                except Refused as refused:  # the key is too long
                    self._fail([owner], refused)
            await call_each_concurrently(map(tuple, groups.values()), self._get_in_group)
            if self._size > MAX_BATCH_REPLY_BYTES:
                raise ReplyTooLarge(
                    f"ERR the values have more than {MAX_BATCH_REPLY_BYTES >> 20} MiB: read fewer keys at a time"
                )

    async def _get_in_group(self, numbers: Sequence[int]) -> None:
        while numbers and self._size <= MAX_BATCH_REPLY_BYTES:
            first = self._owner(numbers[0])
            # An EXISTS that cannot be read at one moment has no use for large values, and a TTL request brings none.
            if (
                self._actions[first].drops_values
                and first not in self._together
                and self._dropped_size >= MAX_PAGE_BYTES
            ):
                part = [number for number in numbers[:KEYS_PER_READ_BATCH] if self._owner(number) == first]
                await call_each_concurrently(part, self._find_ttl)
                numbers = numbers[len(part) :]
                continue
            try:
                rows = await self._read_leading_steps(numbers)
            except KvError as error:
                self._fail(map(self._owner, numbers), error)
                return
            for number, row in zip(numbers, rows, strict=False):
                if row and self._actions[self._owner(number)].drops_values:
                    self._dropped_size += len(row.value)
                    self._results[number] = KeyRead(b"", row.version)
                else:
                    self._size += len(row.value) if row else 0
                    self._results[number] = row
            numbers = numbers[len(rows) :]

    async def _read_leading_steps(self, numbers: Sequence[int]) -> list[KeyRead | None]:
        """Read the keys of the first few of these steps, and divide no action of `_together` that fits one reply."""
        asked = numbers[:MAX_PAGE_ROWS]
        rows = await _read_leading_keys(self._client, self._keys(asked))
        if len(rows) == len(numbers) or (divided := self._owner(numbers[len(rows)])) not in self._together:
            return rows
        if self._owner(numbers[0]) != divided:  # it begins the next request
            return rows[: list(map(self._owner, numbers)).index(divided)]
        self._together.remove(divided)
        return await _read_at_one_moment(self._client, self._keys(n for n in numbers if self._owner(n) == divided))

    async def _find_ttl(self, number: int) -> None:
        owner, step = self._steps[number]
        try:
            # An `ExpiryStep` asks for the moment at which the key expires, any other for the time that is left.
            key, method = key_bytes(step.key), Method.EXPIRY if isinstance(step, ExpiryStep) else Method.TTL
            ms = decode_read_reply(await self._client._read(method, [key], key), ttl_ms_of)
            # Give the result that the step would have in a transaction. For a missing key it stays None.
            self._results[number] = ms if method is Method.EXPIRY else KeyRead(b"", 0, ms)
        except NoKey:
            pass
        except KvError as error:
            self._fail([owner], error)

    async def _write_all(self) -> None:
        """Do the steps of all shards concurrently."""
        try:
            shards = await self._client._shards()
        except KvError as error:
            self._fail(range(len(self._actions)), error)
            return
        numbers: defaultdict[int, list[int]] = defaultdict(list)
        for owner, step in self._steps:
            try:
                key_bytes(step.key)
            except Refused as refused:  # the key is too long, and a DEL must not go on with its other keys
                self._fail([owner], refused)
        for number, (owner, step) in enumerate(self._steps):
            if owner not in self._errors:
                numbers[shard_of(step.key, shards)].append(number)
        await call_each_concurrently(numbers, lambda shard: self._write(numbers[shard]))

    async def _write(self, numbers: Sequence[int]) -> None:
        """Do the steps in one shard. Only a DEL may be split over several transactions."""
        part: list[int] = []
        for _, group in groupby(numbers, self._owner):
            steps = list(group)
            for at in range(0, len(steps), MAX_STEPS):
                piece = steps[at : at + MAX_STEPS]
                if part and len(part) + len(piece) > MAX_STEPS_PER_TRANSACTION:
                    await self._transact(part)
                    part = []
                part += piece
        await self._transact(part)

    async def _transact(self, numbers: Sequence[int]) -> None:
        """Do these steps in one transaction, and store their results or errors. If it is refused, try its parts."""
        owners = dict.fromkeys(map(self._owner, numbers))
        steps = [self._steps[number][1] for number in numbers]
        client = self._client
        # A single SET without a ttl becomes a plain `Put`, and all else a transaction.
        command = join_steps(steps)
        try:
            outcome = await client._write(command) if isinstance(command, Put) else await client._transact(command)
        except (NotANumber, SeveralShards, Refused) as error:  # one of them is impossible, so none was done
            parts = self._divide_refused(numbers)
            if not parts:
                self._fail(owners, error)
            for part in parts:
                await self._transact(part)
        except KvError as error:
            self._fail(owners, error)
        else:
            for number, result in zip(numbers, split_results(steps, outcome), strict=True):
                self._results[number] = result

    def _divide_refused(self, numbers: Sequence[int]) -> list[Sequence[int]]:
        """Divide the steps of a refused transaction into parts that may succeed alone. Return [] if there are none."""
        by_action: defaultdict[int, list[int]] = defaultdict(list)
        for number in numbers:
            owner, _ = self._steps[number]
            by_action[owner].append(number)
        if len(by_action) > 1:  # only the wrong command is to get the error
            return list(by_action.values())
        only_deletes = all(isinstance(self._steps[number][1], DeleteStep) for number in numbers)
        # A transaction may read only so many bytes, and the values that it deletes count. A DEL beyond that limit is
        # done in parts, unlike the other writes.
        if only_deletes and len(numbers) > 1:
            half = len(numbers) // 2
            return [numbers[:half], numbers[half:]]
        return []


async def read_watched_versions(client: Client, keys: Sequence[bytes]) -> dict[bytes, int]:
    """Read the versions of keys for WATCH, with 0 for those that are missing."""
    versions: dict[bytes, int] = {}
    left = sorted(map(key_bytes, keys), key=client._router.owner)
    while left:
        found = [row.version if row else 0 for row in await _read_leading_keys(client, left[:KEYS_PER_READ_BATCH])]
        versions.update(zip(left, found, strict=False))
        del left[: len(found)]
    return versions


async def read_atomically(client: Client, keys: Sequence[bytes]) -> list[KeyRead | None]:
    """Read `keys`, which must be in one shard, at one moment and without a log entry. Returns what `GetStep`s would,
    but without ttls."""
    shards = await client._shards()
    if len({shard_of(key_bytes(key), shards) for key in keys}) > 1:
        raise SeveralShards("the keys are in several shards")
    distinct = list(dict.fromkeys(keys))
    found = dict(zip(distinct, await _read_at_one_moment(client, distinct), strict=False))
    if len(found) < len(distinct) or _value_bytes(map(found.get, keys)) > MAX_BATCH_REPLY_BYTES:
        raise RedisError("ERR the keys cannot be read at one moment: their values have more than 1 MiB")
    return [found[key] for key in keys]
