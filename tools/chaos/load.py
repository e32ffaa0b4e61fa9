"""The load of a chaos run: clients that work while faults happen, and what they count.

A `Workload` says what the clients do, and judges the result. There are four of our own:

* `KvWorkload`: gets, puts and deletes on a few keys. The checker judges whether the answers are linearizable.
* `ModelWorkload`: the operations of a `System` that is not a key/value store, such as a counter or a queue.
* `WatchLockWorkload`: a watcher that keeps a copy, and holders of a lock, beside the clients of `KvWorkload`.
* `BulkWriteWorkload`: a steady stream of large writes beside the other clients. It makes the peers compact their logs,
  so that a follower that was down needs a snapshot.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, TextIO

import trio

import shardkv
from shardkv.client.api import find_token
from shardkv.errors import KvError, Maybe, NoKey, Refused, Unavailable, VersionMismatch, flatten_exception_group
from shardkv.raftlog.net.base import RpcClient
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.tools.chaos.servers import USER_CODE_BUG_ERRORS, SystemClient
from shardkv.tools.chaos.system import System
from shardkv.tools.testkit.history.history import NOT_TOLD, History, Op, op_to_json_line
from shardkv.tools.testkit.history.linearizability import judge
from shardkv.tools.testkit.history.search import Model, Verdict
from shardkv.tools.testkit.history.watch_and_lock_checks import (
    WATCHED_KEY_PREFIX,
    MirroringWatcher,
    MutualExclusionChecker,
    RecipeBroken,
    overflow_watch_history,
    replace_watched_key,
)
from shardkv.tools.testkit.state_machines.client import CommandClient

BLOCKED_THRESHOLD_S = 0.5
"""An operation that takes longer than this counts as blocked, in seconds."""


@dataclass
class Second:
    """What happened in one second of the run. `latencies_s` are the latencies of the operations that were answered in
    it."""

    reads: int = 0
    writes: int = 0
    failed: int = 0
    latencies_s: list[float] = field(default_factory=list)
    blocked: int = 0
    """How many clients were blocked at some moment of this second."""


class Meter:
    """Counts the operations of all clients, second by second. Its clock starts when it is created."""

    def __init__(self) -> None:
        self.start = trio.current_time()
        self.seconds: list[Second] = []
        self.acknowledged = 0
        self.answered = 0
        self.failed = 0
        self._open: dict[str, float] = {}

    def now(self) -> float:
        """Seconds since the run began."""
        return trio.current_time() - self.start

    def second(self, at: float) -> Second:
        """Return the counters for the second that contains `at`, in seconds since the run began."""
        while len(self.seconds) <= int(at):
            self.seconds.append(Second())
        return self.seconds[int(at)]

    def begin(self, client: str) -> float:
        """Record that `client` starts an operation, and return the seconds since the run began. A client may have only
        one operation open."""
        self._open[client] = self.now()
        return self._open[client]

    def end(self, client: str, *, write: bool, answered: bool) -> float:
        """Record that the operation of `client` has ended, and return the seconds since the run began. `write` is True
        for a write that took effect. `answered` is False if the operation failed or its outcome is unknown."""
        begun, now = self._open.pop(client), self.now()
        second = self.second(now)
        if not answered:
            second.failed += 1
            self.failed += 1
        elif write:
            second.writes += 1
            self.acknowledged += 1
        else:
            second.reads += 1
            self.answered += 1
        if answered:
            second.latencies_s.append(now - begun)
        for number in range(int(begun + BLOCKED_THRESHOLD_S), int(now) + 1):
            if now - begun > BLOCKED_THRESHOLD_S:
                self.second(number).blocked += 1
        return now


@dataclass(frozen=True)
class LoadClient:
    """One client of a workload: its name, the addresses of the controllers, the routes through the proxy, its own
    random numbers, and the meter that counts its operations. With `--system`, `system` are the servers, and there are
    no addresses."""

    name: str
    addresses: Sequence[str]
    routes: Mapping[str, str]
    rng: Random
    meter: Meter
    system: System | None = None
    number: int = 0
    """The clients of a run are numbered from 0."""

    @property
    def is_reader(self) -> bool:
        """Whether this client should only read, from one fixed member of a `System`. Each member needs such a client:
        when a member is cut off, its other clients soon block in a write, and so never see its stale values."""
        return self.system is not None and 1 <= self.number <= len(self.system.members)

    def connect(self, **options: Any) -> AbstractAsyncContextManager[shardkv.Client]:
        """Connect to the key/value service: `async with client.connect() as kv`. The options are those of
        `shardkv.connect`."""
        return shardkv.connect(self.addresses, routes=self.routes, **options)

    def connect_system(self, deadline_s: float = 10.0, *, stay: bool = False) -> SystemClient:
        """Connect to a member of your `System`, through a client that it makes. The clients of a run are spread evenly
        over the members. After an error a client uses another member for a while, unless `stay` is set. The deadline is
        for gets."""
        assert self.system is not None, "the run has no --system"
        others = list(self.system.members)
        first = others.pop(self.number % len(others))
        self.rng.shuffle(others)
        return SystemClient(self.system, [first] if stay else [first, *others], deadline_s)

    @asynccontextmanager
    async def connect_machine(self) -> AsyncIterator[MachineClient]:
        """Connect to the group that runs your own state machine."""
        async with TcpRpcClient(routes=self.routes, token=find_token()) as rpc:
            yield MachineClient(rpc, self)


class Workload:
    """What the clients of a run do, and whether the result is right. Write a subclass for a workload of your own."""

    async def work(self, client: LoadClient) -> None:
        """Do one operation after another, forever. Each client calls this once, and cancels it at the end. An exception
        is a violation."""
        raise NotImplementedError

    async def judge(self, client: LoadClient) -> list[str]:
        """Called once at the end, when all faults are over and all peers are up. Return what is wrong, one line
        each."""
        return []

    def history(self) -> Sequence[Op]:
        """All operations, in the order in which they started, if the checker can judge them."""
        return []


class MachineClient(CommandClient):
    """A client of a group of real processes that run your own state machine. It counts its commands."""

    def __init__(self, rpc: RpcClient, client: LoadClient) -> None:
        super().__init__(rpc, client.addresses, client.rng)
        self._client = client

    async def call(self, command: bytes) -> bytes:
        """See `CommandClient`."""
        self._client.meter.begin(self._client.name)
        reply = await super().call(command)
        self._client.meter.end(self._client.name, write=True, answered=True)
        return reply

    async def once(self, command: bytes) -> bytes:
        """See `CommandClient`."""
        self._client.meter.begin(self._client.name)
        try:
            reply = await super().once(command)
        except shardkv.Maybe, shardkv.Unavailable:
            self._client.meter.end(self._client.name, write=True, answered=False)
            raise
        self._client.meter.end(self._client.name, write=True, answered=True)
        return reply


KvClient = shardkv.Client | SystemClient
SeenVersions = dict[bytes, int | None]
"""The version of each key that a client last saw."""

FINAL_READ_DEADLINE_S = 30.0
"""The time limit for the final read of each key, and for a watcher's final catch-up."""
MAX_WRONG_KEYS_SHOWN = 20
"""How many wrong keys the findings name at most."""


READ_SHARE = 0.3
"""The share of gets, for a client that also writes."""


@dataclass(frozen=True)
class KvWorkloadOptions:
    """How the clients of `KvWorkload` behave. Times in seconds."""

    keys: int = 16
    """How many keys are used at a time."""
    generation_s: float = 20.0
    """How often all clients switch to a new set of keys. The old keys must keep their values."""
    think_s: float = 0.02
    deadline_s: float = 10.0


@dataclass(frozen=True)
class _Operation:
    """One operation. `call` returns the value, or None for a write, and the version."""

    op: str
    key: bytes
    call: Callable[[], Awaitable[tuple[bytes | None, int | None]]]
    value: bytes | None = None
    version: int | None = None


class HistoryWorkload(Workload):
    """A workload that records all operations, and has the checker judge the whole history at the end. If `file` is
    given, each operation is also written to it as a line."""

    def __init__(
        self, options: KvWorkloadOptions | None = None, file: TextIO | None = None, model: Model | None = None
    ) -> None:
        self.shape = options or KvWorkloadOptions()
        self.verdict: Verdict | None = None
        """The checker's verdict on the history, or None before `judge` has run."""
        self._verdict_lines: list[str] = []
        self._file = file
        self._model = model
        self._recorder = History()
        self._answered_by: dict[tuple[str, float], str] = {}
        """With a `System`, the name of the member that each operation was sent to, by (client, start time)."""

    def history(self) -> Sequence[Op]:
        """See `Workload`."""
        return self._recorder.ops

    async def _pause_and_choose_key(self, client: LoadClient, keys: int) -> bytes:
        """Wait a moment, and choose the key of the next operation. Unless `keys` is 1, all clients change to new keys
        every `generation_s`."""
        await trio.sleep(client.rng.expovariate(1 / self.shape.think_s))
        generation = int(client.meter.now() / self.shape.generation_s) if keys > 1 else 0
        return b"g%d-k%d" % (generation, client.rng.randrange(keys))

    def _record_end(self, number: int, now: float, result: str, **more: Any) -> None:
        self._recorder.end(number, now, result, **more)
        if self._file is not None:
            print(op_to_json_line(self._recorder[number]), file=self._file)

    def _write_unfinished_ops(self) -> None:
        """Write the operations that were running when the clients ended."""
        if self._file is not None:
            for op in self._recorder.ops:
                if op.end == float("inf"):
                    print(op_to_json_line(op), file=self._file)

    async def _judge_history(self) -> list[str]:
        """Run the checker on the history, and return a line for each problem. A history that it cannot decide counts as
        a problem, and so does one that has operations but no successful one."""
        self.verdict = await trio.to_thread.run_sync(judge, self._recorder.ops, self._model)
        wrong: list[str] = []
        if failed := [key.key.decode() for key in self.verdict.failed]:
            more = f" and {len(failed) - MAX_WRONG_KEYS_SHOWN} more" if len(failed) > MAX_WRONG_KEYS_SHOWN else ""
            self._verdict_lines = [str(self.verdict), f"wrong keys: {', '.join(failed[:MAX_WRONG_KEYS_SHOWN])}{more}"]
            wrong += self._verdict_lines
        if self._recorder.ops and not any(op.result == "ok" for op in self._recorder.ops):
            wrong.append("no operation was answered")
        return wrong


class KvWorkload(HistoryWorkload):
    """Gets, puts and deletes on a few keys. Some writes name a version, and no value is written twice. At the end
    every key is read once more. A `System` gets only gets and puts, without versions."""

    _values = 0

    async def work(self, client: LoadClient) -> None:
        """See `Workload`."""
        options = self.shape
        seen: SeenVersions = {}
        async with self._connect(client, options.deadline_s) as kv:
            while True:
                key = await self._pause_and_choose_key(client, options.keys)
                await self._run_operation(client, kv, self._draw_operation(client, kv, key, seen), seen)

    @staticmethod
    def _connect(client: LoadClient, deadline_s: float) -> AbstractAsyncContextManager[KvClient]:
        if client.system is not None:
            return nullcontext(client.connect_system(deadline_s, stay=client.is_reader))
        return client.connect(deadline_s=deadline_s)

    def _draw_operation(self, client: LoadClient, kv: KvClient, key: bytes, seen: SeenVersions) -> _Operation:
        what = client.rng.random()
        has_versions = not isinstance(kv, SystemClient)
        version = seen.get(key, 0) if has_versions and client.rng.random() < 0.5 else None
        if client.is_reader or what < READ_SHARE:
            return _make_get_operation(kv, key)
        if isinstance(kv, SystemClient) or what < 0.92:
            self._values += 1
            value = b"%s:%d" % (client.name.encode(), self._values)
            return _Operation("put", key, lambda: _await_write_result(kv.put(key, value, version)), value, version)
        return _Operation("delete", key, lambda: _await_write_result(kv.delete(key, version)), None, version)

    async def _run_operation(self, client: LoadClient, kv: KvClient, asked: _Operation, seen: SeenVersions) -> str:
        """Run the operation `asked`, record it, and return its result as the history names it, such as "ok" or
        "maybe"."""
        begun = client.meter.begin(client.name)
        number = self._recorder.begin(client.name, asked.op, asked.key, begun, value=asked.value, version=asked.version)
        result, found, version = "failed", None, None
        try:
            found, version = await asked.call()
            result = "ok"
            seen[asked.key] = 0 if asked.op == "delete" else version
        except NoKey:
            result = "no key"
            seen[asked.key] = 0
        except VersionMismatch as error:
            result, version = "mismatch", error.current
            seen[asked.key] = error.current
        except Maybe:
            result = "maybe"
        except Unavailable, Refused:
            pass
        answered = result not in ("maybe", "failed")
        now = client.meter.end(client.name, write=asked.op != "get" and result == "ok", answered=answered)
        if isinstance(kv, SystemClient):
            self._answered_by[client.name, begun] = kv._member
        self._record_end(number, now, result, value=found, version=version)
        return result

    async def judge(self, client: LoadClient) -> list[str]:
        """Read every key, then ask the checker."""
        self._write_unfinished_ops()
        wrong: list[str] = []
        async with self._connect(client, FINAL_READ_DEADLINE_S) as kv:
            for key in sorted({op.key for op in self._recorder.ops}):
                if await self._run_operation(client, kv, _make_get_operation(kv, key), {}) not in ("ok", "no key"):
                    wrong.append(f"key {key.decode()} cannot be read at the end")
        return await self._judge_history() + wrong


def _make_get_operation(kv: KvClient, key: bytes) -> _Operation:
    return _Operation("get", key, lambda: _await_read_result(kv.get(key)))


async def _await_read_result(call: Awaitable[tuple[bytes, int | None]]) -> tuple[bytes | None, int | None]:
    return await call


async def _await_write_result(call: Awaitable[int | None]) -> tuple[bytes | None, int | None]:
    return None, await call


class ModelWorkload(HistoryWorkload):
    """A workload that calls the operations of a `System` that has a `model`, with random values."""

    def __init__(self, system: type[System], file: TextIO | None = None) -> None:
        super().__init__(None, file, system.model)
        self._reads = [name for name in system.operations if system.model is not None and name in system.model.reads]

    async def work(self, client: LoadClient) -> None:
        """See `Workload`."""
        only_reads = client.is_reader and bool(self._reads)
        server = client.connect_system(stay=only_reads)
        names = self._reads if only_reads else list(server.system.operations)
        while True:
            key = await self._pause_and_choose_key(client, server.system.objects)
            await self._run_operation(client, server, key, client.rng.choice(names))

    async def _run_operation(self, client: LoadClient, server: SystemClient, key: bytes, name: str) -> None:
        """Call an operation once, and record it."""
        choice = server.system.operations[name]
        values = [client.rng.choice(choice)] if choice else []
        begun = client.meter.begin(client.name)
        number = self._recorder.begin(client.name, name, key, begun, value=values[0] if values else None)
        result, answer = "ok", None
        try:
            answer = await server.call(name, key.decode(), *values)
        except Maybe as error:
            # An error of such a type is a bug in the user's client code, not an effect of a fault.
            if isinstance(error.__cause__, USER_CODE_BUG_ERRORS):
                raise error.__cause__ from None
            result = "maybe"
        except Unavailable:
            result = "failed"
        now = client.meter.end(client.name, write=name not in self._reads, answered=result == "ok")
        self._answered_by[client.name, begun] = server._member
        # Many clients return nothing from an operation that writes a value.
        self._record_end(
            number, now, result, answer=NOT_TOLD if result != "ok" or (values and answer is None) else answer
        )

    async def judge(self, client: LoadClient) -> list[str]:
        """Do each operation without a value once more on every key, then ask the checker."""
        self._write_unfinished_ops()
        server = client.connect_system()
        for key in sorted({op.key for op in self._recorder.ops}):
            for name in (name for name, values in server.system.operations.items() if not values):
                await self._run_operation(client, server, key, name)
        return await self._judge_history()


def default_workload(system: type[System] | None, file: TextIO | None = None) -> HistoryWorkload:
    """Return the workload for a run in which the user gives none: `ModelWorkload` if `system` has a model, and
    otherwise `KvWorkload`."""
    return KvWorkload(file=file) if system is None or system.model is None else ModelWorkload(system, file)


UNWATCHED_WRITE_FLOOD_EVERY_S = 10.0
"""The mean time between two floods of writes that nobody watches."""


class WatchLockWorkload:
    """A watcher that keeps a copy of some keys, writers of these and of other keys, and holders of a lock."""

    def __init__(self) -> None:
        self.watcher = MirroringWatcher()
        # Faults may change the peers' wall clocks, so a lock may expire early.
        self._holders = MutualExclusionChecker(clocks_agree=False)
        self._wrong: list[str] = []

    async def work(self, client: LoadClient) -> None:
        """Run the watcher, the writers and the lock holders until cancelled, or until a check fails."""
        rng = client.rng

        async def again_and_again(pause_s: float, work: Callable[[], Awaitable[None]]) -> None:
            while True:
                await trio.sleep(rng.expovariate(1 / pause_s))
                with suppress(KvError):
                    await work()

        try:
            async with client.connect() as kv, client.connect() as other, trio.open_nursery() as nursery:
                self.watcher.connect(other)
                nursery.start_soon(self.watcher.follow, rng)
                nursery.start_soon(again_and_again, 0.2, lambda: replace_watched_key(kv, rng))
                nursery.start_soon(again_and_again, UNWATCHED_WRITE_FLOOD_EVERY_S, lambda: overflow_watch_history(kv))
                shared, own = (one.lock(WATCHED_KEY_PREFIX + b"lock", ttl=3) for one in (kv, other))
                for lock in (shared, shared, own):
                    nursery.start_soon(again_and_again, 0.5, partial(self._holders.hold, kv, lock, 0.1))
        except* (RecipeBroken, KvError) as group:
            self._wrong += map(str, flatten_exception_group(group))

    async def judge(self, client: LoadClient) -> list[str]:
        """Check the lock holders' records, and resume the watcher until its copy matches the stored data. Return a line
        for each problem."""
        async with client.connect() as kv:
            try:
                self._holders.check()
                self.watcher.connect(kv)
                with trio.fail_after(FINAL_READ_DEADLINE_S):
                    await self.watcher.catch_up(kv)
            except (RecipeBroken, KvError) as error:
                self._wrong.append(str(error))
            except trio.TooSlowError:
                self._wrong.append(f"a watch does not come to show what is stored: it has {sorted(self.watcher.copy)}")
        return self._wrong


BULK_VALUE_BYTES = 64 << 10
BULK_KEY_COUNT = 256
"""How many keys the bulk writers cycle through."""
BULK_WRITER_COUNT = 8
BULK_FINAL_READ_DEADLINE_S = 30.0
"""How long a read of each value may take at the end."""


class BulkWriteWorkload:
    """A stream of large writes at `bytes_per_s`, or as fast as the cluster can take them if that is less."""

    def __init__(self, bytes_per_s: float) -> None:
        self.written_bytes = 0
        self._pause_s = BULK_WRITER_COUNT * BULK_VALUE_BYTES / bytes_per_s
        self._possible: dict[int, set[int]] = {}
        """For each key, the numbers of the values that it may have now. 0 stands for a missing key."""

    async def work(self, client: LoadClient) -> None:
        """Write forever, with several writers."""
        async with trio.open_nursery() as nursery:
            for writer in range(BULK_WRITER_COUNT):
                nursery.start_soon(self._write, client, writer)

    async def _write(self, client: LoadClient, writer: int) -> None:
        number = 0
        due = trio.current_time()
        async with client.connect() as kv:
            while True:
                number += 1
                # `BULK_KEY_COUNT` is a multiple of `BULK_WRITER_COUNT`, so no two writers share a key.
                key = (number * BULK_WRITER_COUNT + writer) % BULK_KEY_COUNT
                possible = self._possible.setdefault(key, {0})
                possible.add(number)  # before the put: a cancelled write may still take effect
                try:
                    await kv.put(b"bulk-%d" % key, (b"%d:" % number).ljust(BULK_VALUE_BYTES, b"."))
                    self._possible[key] = {number}
                    self.written_bytes += BULK_VALUE_BYTES
                except Maybe:
                    pass
                except KvError:
                    possible.discard(number)  # this write had no effect
                # After an outage, make up for at most one second of missed writes.
                due = max(due + self._pause_s, trio.current_time() - 1.0)
                await trio.sleep_until(due)

    async def judge(self, client: LoadClient) -> list[str]:
        """Read all keys. Return one line for each that cannot be read or has an impossible value."""
        wrong = []
        async with client.connect(deadline_s=BULK_FINAL_READ_DEADLINE_S) as kv:
            for key, possible in sorted(self._possible.items()):
                try:
                    value, _ = await kv.get(b"bulk-%d" % key)
                except shardkv.NoKey:
                    value = b"0:"
                except KvError as error:
                    wrong.append(f"bulk-{key} cannot be read at the end: {error}")
                    continue
                found = int(value.partition(b":")[0])
                if found not in possible:
                    wrong.append(f"bulk-{key} has value {found}; it can be {sorted(possible)[:5]}")
        return wrong
