"""`get_many`, `put_many` and `delete_many`: many keys in one request, and a result or an error for each.

The keys are divided into *batches*. A batch of gets is a GET_MANY to one group. A batch of writes is a transaction in
one shard, so it takes effect once, like any write. Peers of all levels know both. A single get, or a single put without
a ttl, is sent as a plain one.

Each group has its own tasks, so a silent one holds up no other. If all batches can leave at once, the caller makes
their first attempts itself (`first_attempt`).

**The rules**:

* A key gets the error that it would get alone. So a batch that is refused, which had no effect, is sent again in parts.
* Each request has the whole deadline. If a shard or a group answers nothing for that long, its remaining keys are not
  sent. Otherwise a large call to a cluster that is down would wait for one deadline after another. So such a call
  ends after one deadline, or after two if the cluster fails during the call.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate, zip_longest
from operator import add
from typing import Any, NamedTuple, Protocol

import trio

from shardkv.client.background import ClientLoopRunner, resume_sent_call
from shardkv.client.first_attempt import MAX_FIRST_ATTEMPT_BYTES, FirstAttempts, ReadRequest, Request, WriteRequest
from shardkv.client.in_flight import (
    MAX_BYTES_IN_FLIGHT,
    MAX_REQUESTS_IN_FLIGHT,
    InFlightByteLimiter,
    call_each_concurrently,
)
from shardkv.client.router import Router
from shardkv.client.runtime import Runtime
from shardkv.client.session import decode_get_reply, decode_read_reply, encoded
from shardkv.config import shard_of
from shardkv.errors import _RETRY_ADVICE, KvError, Maybe, NoKey, Refused, Unavailable, _add_retry_advice
from shardkv.wire.codes import Code
from shardkv.wire.protocol import KeyCommand, Method, Put, SetStep, Step, Transact
from shardkv.wire.put_batches import encode_puts
from shardkv.wire.replies import (
    Reply,
    TxnOutcome,
    Versioned,
    as_number,
    get_many_results_of,
    outcome_of,
    version_number_of,
    versions_of,
)

MAX_PUT_BATCH_KEYS, MAX_PUT_BATCH_BYTES = 256, 128 << 10
"""The most keys, and bytes of keys and values, in a batch of puts. A larger put is sent alone. A peer does nothing else
while it applies a batch."""
MAX_GET_BATCH_KEYS = 500
"""The most keys in a batch of gets."""
MAX_KEYS_IN_FLIGHT, DEADLINE_FOR_MAX_KEYS_S = 4096, 10.0
"""The most keys in flight to a group, and the shortest deadline that allows that many. A shorter deadline allows fewer,
or a request would use it up waiting behind the others."""
MIN_BATCHES_PER_IN_FLIGHT_LIMIT = 4
"""How many full batches must fit within the limit on keys in flight. This caps the size of a batch."""
MAX_REFUSED_BATCH_PARTS = 16
"""The most parts into which a refused batch is divided."""
KEYS_SHARDED_PER_YIELD = 4096
"""How many keys are sorted into shards before the loop lets other tasks run."""
MAX_FIRST_ATTEMPT_KEYS = 1024
"""The most keys for which the caller makes first attempts. A larger call runs entirely in the client's loop, since the
handoff costs little compared with its work."""
NOT_SENT_MESSAGE = "not sent, because an earlier request of this call failed"


class BatchClient(Protocol):
    """The part of a `Client` that the calls on many keys use."""

    _runtime: Runtime
    _router: Router
    _in_flight: defaultdict[int, InFlightByteLimiter]

    def _write_runner(self, deadline_s: Any, keys: Sequence[bytes], *, is_bulk: bool) -> ClientLoopRunner: ...

    async def _shards(self, deadline_s: Any) -> int: ...

    async def _get(self, raw: bytes, deadline_s: float | None) -> Versioned | None: ...

    async def _read(self, method: Method, args: list[Any], of: bytes | int, deadline_s: Any) -> Reply: ...

    async def _send[T](
        self, command: KeyCommand, data: bytes, decode: Callable[[Reply], T], limit: float | None
    ) -> T: ...


# --- the calls -------------------------------------------------------------------------------------------------------


async def get_many[K](
    client: BatchClient, keys: Mapping[K, bytes], limit: float | None
) -> dict[K, Versioned | KvError]:
    """Read keys in batches. `keys` has the bytes of each key. See `Client.get_many`."""
    found = await _BatchedGets(client, limit, client._runtime.run).run(list(dict.fromkeys(keys.values())))
    return {key: found[raw] or NoKey(f"no such key: {key!r}") for key, raw in keys.items()}


class PutColumns[K](NamedTuple):
    """The puts of one call as three parallel lists: the keys as the caller gave them, the keys as bytes, and the
    values.

    With one object for each put, the garbage collector would take longer than the call.
    """

    keys: Sequence[K]
    raw: Sequence[bytes]
    values: Sequence[bytes]

    def only(self, places: Sequence[int]) -> PutColumns[K]:
        """Return the puts at these indices."""
        return PutColumns(
            [self.keys[at] for at in places], [self.raw[at] for at in places], [self.values[at] for at in places]
        )


async def put_many[K](
    client: BatchClient, puts: PutColumns[K], ttl_ms: int | None, limit: float | None
) -> dict[K, int | KvError]:
    """See `Client.put_many`. Two spellings of a key are two puts, in their order."""
    batches = _BatchedPuts(client, limit, client._write_runner(limit, puts.raw, is_bulk=True))
    found: dict[K, Any] = {}
    while True:  # also without keys: a closed client must raise
        values, later = dict(zip(puts.raw, puts.values, strict=True)), []
        if len(values) < len(puts.raw):
            values = {}
            for at, raw in enumerate(puts.raw):
                if raw in values:
                    later.append(at)
                else:
                    values[raw] = puts.values[at]
        batches.values, batches.ttl_ms = values, ttl_ms
        versions = await batches.run(list(values))
        found.update(zip(puts.keys, map(versions.__getitem__, puts.raw), strict=True))
        again = []
        for at in later:
            key = puts.keys[at]
            if isinstance(found[key], Unavailable | Maybe):  # the first put might take effect after this one
                found[key] = Unavailable(f"{NOT_SENT_MESSAGE}: {found[key]}")
            else:
                again.append(at)
        if not again:
            break
        puts = puts.only(again)
    return found


async def write_many(
    client: BatchClient, values: dict[bytes, bytes], step: Callable[[bytes], Step] | None, limit: float | None
) -> Mapping[bytes, int | KvError]:
    """Write each key of `values` in batches, with `step(key)`, or with a plain put if `step` is None. Return each key's
    version or error.

    A step is built when its batch is sent, and `values` gives its size. Either all steps return a version, or each is a
    transaction of one such step, whose result is 0 if its checks fail.
    """
    keys = list(values)
    run = client._write_runner(limit, keys, is_bulk=True)
    batches = _BatchedPuts(client, limit, run) if step is None else _BatchedSteps(client, limit, run, step)
    batches.values, batches.ttl_ms = values, None
    return await batches.run(keys)


def _failures[K](found: Mapping[K, object]) -> dict[K, KvError]:
    """Return the keys that could not be served, with their errors. A missing key is an answer."""
    if set(map(type, found.values())) <= {int, Versioned, NoKey}:  # the usual case, without a loop in Python
        return {}
    return {key: one for key, one in found.items() if isinstance(one, KvError) and not isinstance(one, NoKey)}


def raise_if_unread[K](found: Mapping[K, Versioned | KvError]) -> None:
    """If keys could not be read, raise an error that counts them. It has the class of the first one's error."""
    if errors := _failures(found):
        key, first = next(iter(errors.items()))
        raise type(first)(f"of {len(found)} keys, {len(errors)} could not be read; {key!r:.60}: {first}") from first


def report_failed_writes[K](found: Mapping[K, int | KvError], verb: str, *, check: bool) -> None:
    """With `check`, raise an error that counts the outcomes, unless each key was `verb` ("written" or "deleted").
    Otherwise prepare the errors for a program that reads them."""
    errors = _failures(found)
    unknown = [error for error in errors.values() if isinstance(error, Maybe)]
    if not check:
        for error in unknown:
            _add_retry_advice(error)
    elif errors:
        key, first = next(iter(errors.items()))
        done, undone = len(found) - len(errors), len(errors) - len(unknown)
        counts = f"of {len(found)} keys, {done} were {verb}, {len(unknown)} may have been, and {undone} were not"
        message = f"{counts}; {key!r:.60}: {first}"
        # `Unavailable` and `Refused` would say that nothing was written.
        raise (Maybe(message + _RETRY_ADVICE) if done or unknown else type(first)(message)) from first


# --- batches ---------------------------------------------------------------------------------------------------------


class _Batch(NamedTuple):
    """The keys of one request to the group that serves `shard`.

    `moved` means that the last group that was asked did not serve them. `request` is set if a first attempt was made.
    """

    shard: int
    keys: list[bytes]
    moved: bool = False
    request: Request[Any] | None = None
    size: int = 0
    """The bytes that it counts in `InFlightByteLimiter`; 0 if that is not known yet."""


class _UnresponsiveShardTracker:
    """Which shards, or which groups, have answered nothing for the length of a deadline."""

    def __init__(self) -> None:
        self.answers: Counter[int] = Counter()
        self.why: dict[int, str] = {}

    def answered(self, who: int) -> None:
        """Record that this shard or group has answered a request."""
        self.answers[who] += 1
        self.why.pop(who, None)


class _BatchedCall[T]:
    """One call on many keys. The subclasses define how its batches are built and sent."""

    def __init__(self, client: BatchClient, limit: float | None, run: ClientLoopRunner) -> None:
        self._client = client
        self._limit = limit
        self._owner = client._router.owner
        self._found: dict[bytes, T | KvError] = {}
        self._shard_count = client._router.shard_count
        self._run = self._first_run = run
        self._shards, self._groups = _UnresponsiveShardTracker(), _UnresponsiveShardTracker()
        at_once = MAX_KEYS_IN_FLIGHT
        if limit is not None and limit < DEADLINE_FOR_MAX_KEYS_S:
            at_once = int(max(MAX_REQUESTS_IN_FLIGHT, MAX_KEYS_IN_FLIGHT * limit / DEADLINE_FOR_MAX_KEYS_S))
        self._batch_keys = at_once // MIN_BATCHES_PER_IN_FLIGHT_LIMIT
        self._key_bytes = MAX_BYTES_IN_FLIGHT // at_once
        """The minimum number of bytes that each key counts in `InFlightByteLimiter`."""

    def _make_batches(self, by_shard: Mapping[int, list[bytes]]) -> list[_Batch]:
        """Divide the keys of one group into batches."""
        raise NotImplementedError

    def _size(self, batch: _Batch) -> int:
        """Return the bytes that a batch counts in `InFlightByteLimiter`."""
        raise NotImplementedError

    def _request(self, first: FirstAttempts, batch: _Batch) -> Request[Any]:
        """Make the request that `_send` would send, for a first attempt."""
        raise NotImplementedError

    async def _send(self, batch: _Batch) -> list[_Batch]:
        """Send `batch`, store the results that come in `_found`, and return the keys without a result, as batches.
        Raises `KvError`."""
        raise NotImplementedError

    async def run(self, keys: Sequence[bytes]) -> Mapping[bytes, T | KvError]:
        """Do the call, and return the result of each key. No key may come twice."""
        if not await self._run_in_caller(keys):
            await self._run(partial(self._run_in_loop, keys))
        self._run = partial(resume_sent_call, self._first_run)
        return self._found

    async def _run_in_caller(self, keys: Sequence[bytes]) -> bool:
        """Do the call with first attempts. Return False, with nothing done, unless all batches can leave at once."""
        first = self._client._runtime.first
        # Some clients make no first attempts, such as an embedded store's. The number of shards is 0 until the loop has
        # asked the controllers.
        if first is None or not self._shard_count or len(keys) > MAX_FIRST_ATTEMPT_KEYS:
            return False
        by_shard: defaultdict[int, list[bytes]] = defaultdict(list)
        self._sort_into_shards(keys, by_shard)
        batches: list[_Batch] = []
        for shards_of_group in self._by_group(by_shard).values():
            batches += self._make_batches(shards_of_group)
        if not all(map(self._is_small, batches)):
            return False
        requests = [self._request(first, batch) for batch in batches]
        sizes = [*map(self._size, batches)]
        return await first.run_batch(requests, sizes, partial(self._after_first_attempts, batches, requests))

    async def _after_first_attempts(self, batches: list[_Batch], requests: list[Request[Any]]) -> None:
        """Store the results that have come, and finish the other batches in the client's loop."""
        unfinished: list[_Batch] = []
        for batch, request in zip(batches, requests, strict=True):
            tried = batch._replace(request=request)
            if request.is_over:  # `_send` only decodes the reply then, so it needs no loop
                unfinished += await self._send_or_record_error(self._send, tried)
            else:
                unfinished.append(tried)
        unfinished.sort(key=lambda batch: batch.request is None)  # those on their way must not wait behind new ones
        by_group: defaultdict[int, list[_Batch]] = defaultdict(list)
        for batch in unfinished:
            by_group[self._owner(batch.shard)].append(batch)
        if by_group:
            finish = partial(
                call_each_concurrently, by_group, lambda gid: self._finish(by_group[gid]), at_once=len(by_group)
            )
            await resume_sent_call(self._client._runtime.run, finish)

    def _is_small(self, batch: _Batch) -> bool:
        """Return whether a batch may fit into a first attempt, so that it is worth making its `_request`."""
        return True

    async def _run_in_loop(self, keys: Sequence[bytes]) -> None:
        try:
            if keys and not self._shard_count:
                self._shard_count = await self._client._shards(self._limit)
        except KvError as error:
            self._found.update(dict.fromkeys(keys, error))
            return
        by_shard: defaultdict[int, list[bytes]] = defaultdict(list)
        for first in range(0, len(keys), KEYS_SHARDED_PER_YIELD):
            if first:
                await trio.lowlevel.checkpoint()
            self._sort_into_shards(keys[first : first + KEYS_SHARDED_PER_YIELD], by_shard)
        groups = self._by_group(by_shard)
        await call_each_concurrently(
            groups, lambda gid: self._finish(self._make_batches(groups[gid])), at_once=len(groups)
        )

    def _sort_into_shards(self, keys: Sequence[bytes], by_shard: defaultdict[int, list[bytes]]) -> None:
        for key in keys:
            by_shard[shard_of(key, self._shard_count)].append(key)

    def _by_group(self, by_shard: Mapping[int, list[bytes]]) -> Mapping[int, Mapping[int, list[bytes]]]:
        groups: defaultdict[int, dict[int, list[bytes]]] = defaultdict(dict)
        for shard, some in by_shard.items():
            groups[self._owner(shard)][shard] = some
        return groups

    async def _send_or_record_error(
        self, send: Callable[[_Batch], Awaitable[list[_Batch]]], batch: _Batch
    ) -> list[_Batch]:
        try:
            return await send(batch)
        except KvError as error:
            return self._record_error(batch, error)

    async def _finish(self, batches: list[_Batch]) -> None:
        left: list[_Batch] = []

        async def one(number: int) -> None:
            batch = batches[number]
            left.extend(
                await self._send_or_record_error(
                    self._send_when_room if batch.request is None else self._send_tracking_silence, batch
                )
            )

        while batches:
            await call_each_concurrently(range(len(batches)), one)
            batches, left = left, []

    async def _send_when_room(self, batch: _Batch) -> list[_Batch]:
        in_flight, has_turn = self._client._in_flight[self._owner(batch.shard)], False

        def send() -> Awaitable[list[_Batch]]:
            nonlocal has_turn
            has_turn = True
            self._check_silence(batch.shard)
            return self._send_tracking_silence(batch)

        self._check_silence(batch.shard)
        try:
            return await in_flight.use(self._size(batch), send, self._limit, is_write=isinstance(self, _BatchedPuts))
        except Unavailable as error:
            if not has_turn:  # no request to this group has ended, also none of other calls
                self._groups.why[self._owner(batch.shard)] = str(error)
            raise

    def _check_silence(self, shard: int) -> None:
        if why := self._shards.why.get(shard) or self._groups.why.get(self._owner(shard)):
            raise Unavailable(f"{NOT_SENT_MESSAGE}: {why}")

    async def _send_tracking_silence(self, batch: _Batch) -> list[_Batch]:
        """Send `batch`, and record whether its shard and group answered. Return the batches that are still to be
        sent."""
        shard, shards, groups, gid = batch.shard, self._shards, self._groups, self._owner(batch.shard)
        began = trio.current_time() if batch.request is None else batch.request.began
        of_shard, of_group = shards.answers[shard], groups.answers[gid]
        try:
            left = await self._send(batch)
        except (Unavailable, Maybe) as error:
            late = self._limit is not None and trio.current_time() >= began + self._limit
            # Further requests to a silent shard say nothing about its group: they may have been the only ones.
            if late and shards.answers[shard] == of_shard and shard not in shards.why:
                shards.why[shard] = str(error)
                if self._owner(shard) == gid and groups.answers[gid] == of_group:
                    groups.why[gid] = str(error)
            raise
        shards.answered(shard)
        groups.answered(self._owner(shard))
        return left

    def _record_error(self, batch: _Batch, error: KvError) -> list[_Batch]:
        """Store `error` as the result of the batch's keys. If several keys were refused, return them as smaller batches
        to retry instead."""
        if isinstance(error, Refused) and len(batch.keys) > 1:
            return self._split_keys(batch.keys, -(-len(batch.keys) // MAX_REFUSED_BATCH_PARTS))
        self._found.update(dict.fromkeys(batch.keys, error))
        return []

    def _split_keys(self, keys: list[bytes], size: int) -> list[_Batch]:
        return [
            _Batch(shard_of(keys[first], self._shard_count), keys[first : first + size])
            for first in range(0, len(keys), size)
        ]


class _BatchedPuts(_BatchedCall[int]):
    """The batches of `put_many`."""

    values: dict[bytes, bytes]
    ttl_ms: int | None

    def _make_batches(self, by_shard: Mapping[int, list[bytes]]) -> list[_Batch]:
        """Build the batches, interleaving the shards so that a moving shard does not occupy all request slots."""
        turns = zip_longest(*(self._shard_batches(shard, keys) for shard, keys in by_shard.items()))
        return [batch for turn in turns for batch in turn if batch is not None]

    def _shard_batches(self, shard: int, keys: list[bytes]) -> Iterator[_Batch]:
        most, least = min(MAX_PUT_BATCH_KEYS, self._batch_keys), self._key_bytes
        lengths = [*map(len, map(self.values.__getitem__, keys))]
        before = [0, *accumulate(map(add, map(len, keys), lengths, strict=False))]
        first = 0
        while first < len(keys):
            fitting = bisect_right(before, before[first] + MAX_PUT_BATCH_BYTES, first) - 1
            end = max(min(fitting, first + most), first + 1)
            size = sum([length if length > least else least for length in lengths[first:end]])
            yield _Batch(shard, keys[first:end], size=size)
            first = end

    def _size(self, batch: _Batch) -> int:
        return batch.size or sum([max(len(self.values[key]), self._key_bytes) for key in batch.keys])

    def _is_small(self, batch: _Batch) -> bool:
        return sum([len(self.values[key]) for key in batch.keys]) < MAX_FIRST_ATTEMPT_BYTES

    def _write_args(self, keys: list[bytes]) -> tuple[KeyCommand, bytes, Callable[[Reply], list[int]]]:
        """Return the command, its encoding and the reply decoder that `Client._send` needs to write `keys`.

        `_send` looks only at the type and the shard of the command, so the first step stands in for all.
        """
        value = self.values[keys[0]]
        # A plain put cannot have a ttl.
        if len(keys) == 1 and self.ttl_ms is None:
            put = Put(keys[0], value)
            return put, encoded(put), lambda reply: [version_number_of(reply)]
        command = Transact((), (SetStep(keys[0], value, self.ttl_ms),))
        return command, encode_puts(keys, self.values, self.ttl_ms), partial(versions_of, len(keys))

    def _request(self, first: FirstAttempts, batch: _Batch) -> Request[Any]:
        return WriteRequest(first, *self._write_args(batch.keys), self._limit)

    async def _send(self, batch: _Batch) -> list[_Batch]:
        request = batch.request
        versions = await (
            request.complete() if request else self._client._send(*self._write_args(batch.keys), self._limit)
        )
        self._found.update(zip(batch.keys, versions, strict=True))
        return []


class _BatchedSteps(_BatchedPuts):
    """The batches of `write_many`."""

    def __init__(
        self, client: BatchClient, limit: float | None, run: ClientLoopRunner, step: Callable[[bytes], Step]
    ) -> None:
        super().__init__(client, limit, run)
        self._step = step

    def _write_args(self, keys: list[bytes]) -> tuple[KeyCommand, bytes, Callable[[Reply], list[int]]]:
        command = Transact((), tuple(map(self._step, keys)))

        def versions(reply: Reply) -> list[int]:
            return [
                as_number(one.results[0]) if isinstance(one, TxnOutcome) and one.held else 0
                for one in outcome_of(command, reply).results
            ]

        is_nested = isinstance(command.steps[0], Transact)
        return command, encoded(command), versions if is_nested else partial(versions_of, len(keys))


class _BatchedGets(_BatchedCall[Versioned | None]):
    """The batches of `get_many`. A missing key has the result None."""

    def _make_batches(self, by_shard: Mapping[int, list[bytes]]) -> list[_Batch]:
        return self._split_keys([key for keys in by_shard.values() for key in keys], self._max_batch_keys())

    def _max_batch_keys(self) -> int:
        return min(MAX_GET_BATCH_KEYS, self._batch_keys)

    def _size(self, batch: _Batch) -> int:
        # The size of the values is unknown until they come. `expected` is an estimate from earlier replies.
        return max(len(batch.keys) * self._key_bytes, self._client._in_flight[self._owner(batch.shard)].expected)

    def _request(self, first: FirstAttempts, batch: _Batch) -> Request[Any]:
        if len(batch.keys) == 1:
            return ReadRequest(first, Method.GET, [batch.keys[0]], batch.shard, self._limit)
        return ReadRequest(first, Method.GET_MANY, [batch.keys], batch.shard, self._limit)

    async def _send(self, batch: _Batch) -> list[_Batch]:
        shard, keys, moved, request, _ = batch
        in_flight = self._client._in_flight[self._owner(shard)]
        if moved or len(keys) == 1:  # unlike GET_MANY, a GET follows a shard that moves, and waits for it
            row = (
                decode_get_reply(await request.complete()) if request else await self._client._get(keys[0], self._limit)
            )
            self._found[keys[0]] = row
            if row is not None:
                in_flight.learn_size(len(row.value))
            return self._split_keys(keys[1:], self._max_batch_keys())  # the router now knows where their shard is
        reply = await (
            request.complete() if request else self._client._read(Method.GET_MANY, [keys], shard, self._limit)
        )
        postponed: list[bytes] = []
        elsewhere: list[bytes] = []
        size_bytes = 0
        for key, result in zip(keys, decode_read_reply(reply, partial(get_many_results_of, len(keys))), strict=True):
            if not isinstance(result, Code):
                self._found[key] = result
                if result is not None:
                    size_bytes += len(result.value)
            elif result is Code.LATER and key is not keys[0]:  # the reply was full
                postponed.append(key)
            else:  # its shard has moved. Only a faulty peer postpones the first key: a GET then ensures progress
                elsewhere.append(key)
        in_flight.learn_size(size_bytes)
        keys_per_reply = len(keys) - len(postponed)
        return [*self._split_keys(postponed, keys_per_reply), *self._split_by_shard(elsewhere)]

    def _record_error(self, batch: _Batch, error: KvError) -> list[_Batch]:
        """Fail only the keys of the silent group: the client may have learned meanwhile that some shards are
        elsewhere."""
        if isinstance(error, Refused):
            return super()._record_error(batch, error)
        gid, left = self._owner(batch.shard), []
        for part in self._split_by_shard(batch.keys):
            left += super()._record_error(part, error) if self._owner(part.shard) == gid else [part]
        return left

    def _split_by_shard(self, keys: list[bytes]) -> list[_Batch]:
        by_shard: defaultdict[int, list[bytes]] = defaultdict(list)
        self._sort_into_shards(keys, by_shard)
        return [_Batch(shard, some, moved=True) for shard, some in by_shard.items()]
