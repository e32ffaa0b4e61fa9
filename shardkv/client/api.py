"""The client of a cluster: `connect` on Trio and asyncio, `connect_sync` in scripts and threads.

All operations are methods of `Client`. They check their arguments, and `shardkv.client.core` makes the requests.

**The guarantees**:

* Reads return the latest acknowledged value (they are linearizable).
* A write takes effect once, as long as its session lives. If its outcome is unknown, the call raises `Maybe`.
* `scan` reads each shard page by page. Each page is up to date, but pages are read at different times.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from copy import copy
from datetime import timedelta
from functools import partial, wraps
from random import Random, SystemRandom
from threading import get_ident
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, Self, TypeVar, Unpack

import trio

from shardkv import txn
from shardkv.arguments import NO_TTL, key_bytes, row_limit, transaction, ttl_ms, value_bytes, version_number
from shardkv.client import many
from shardkv.client.background import Background, nothing, run_here
from shardkv.client.controller_caller import router_of
from shardkv.client.core import _DEFAULT, RELEASE_S, ClientCore
from shardkv.client.drivers import ThreadDriver, TrioDriver
from shardkv.client.first_attempt import FirstAttempts
from shardkv.client.group_caller import GroupCaller
from shardkv.client.lock import Holds, Lock, SyncLock
from shardkv.client.loop import now
from shardkv.client.opening import only_async_with
from shardkv.client.options import Options as Options
from shardkv.client.options import Where as Where
from shardkv.client.options import _located as _located
from shardkv.client.options import find_token as find_token
from shardkv.client.presence import PerProcess, Presence, Present
from shardkv.client.router import Router, SingleGroupRouter
from shardkv.client.scan import Scan
from shardkv.client.session import get_result, read_result
from shardkv.client.watch import Lookouts, Watch
from shardkv.client.write_order import WriteOrder
from shardkv.errors import KvError, LockLost, Maybe, NoKey, VersionMismatch, _advise
from shardkv.protocol import Check, Delete, DeleteStep, GetStep, Method, Put, SetStep, Step, Transact
from shardkv.raftlog.net.base import RpcClient
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_shared import SharedRpcClient
from shardkv.replies import Change, KeyRead, Row, StepResult, TxnOutcome, Versioned, as_number, as_read, ttl_ms_of
from shardkv.store.records import prefix_stop
from shardkv.txn import TxnResult

# --- one client ------------------------------------------------------------------------------------------------------

DEADLINE_S = 10.0
"""The default deadline of a call, in seconds."""

_NONE: Any = object()
K = TypeVar("K", bound=str | bytes)
A = TypeVar("A")
P = ParamSpec("P")
T = TypeVar("T")
Default = TypeVar("Default")


class Client(ClientCore):
    """Get, put, delete and scan, from any number of tasks at once. Use `shardkv.connect` to make one.

    Each call can have a deadline in seconds; None means that it waits for ever. A key is a str or bytes of at most
    400 bytes, a value is bytes of at most 1 MiB. A longer one raises `Refused`, another type raises `TypeError`. The
    arguments of a call are all checked before it sends anything.
    """

    def __init__(
        self,
        router: Router,
        *,
        deadline_s: float | None = DEADLINE_S,
        sessions: bool = True,
        resend: bool = False,
    ) -> None:
        super().__init__(router, sessions=sessions, resend=resend)
        self.look: Callable[[bytes], Versioned | Literal[False] | None] | None = None
        """Reads a key in the caller's thread, if its value is in this process (`shardkv.embedded`). False: ask the server."""
        self._before_look: Callable[[], Awaitable[None]] | None = None
        """On Trio, each call lets other tasks run, and can be cancelled."""
        self.deadline_s = deadline_s
        self._lookouts = Lookouts()
        self._holds = Holds()

    def here(self) -> Client:
        """The same client, for tasks that run in its own loop. Their calls do not wait behind the program's: a lock must be
        renewed in time, however many writes wait."""
        client = copy(self)
        client._is_urgent = True
        client._run = run_here
        client._direct = client._order = client._first = None
        return client

    @property
    def requests_sent(self) -> int:
        """How many requests this client has sent."""
        return self._router.rpc.requests_sent

    # --- one key -----------------------------------------------------------------------------------------------------

    async def get(
        self, key: str | bytes, default: Default = _NONE, *, deadline_s: float | None = _DEFAULT
    ) -> Versioned | Default:
        """The value and the version of a key. If the key is missing, returns `default`, or raises `NoKey` if there is
        no default. Raises `Unavailable` at the deadline."""
        raw = key_bytes(key)
        if self._before_look is not None:
            await self._before_look()
        found = False if self.look is None else self.look(raw)
        if found is False:
            found = get_result(await self._run_read(Method.GET, [raw], raw, deadline_s))
        if found is not None:
            return found
        if default is _NONE:
            raise NoKey(f"no such key: {key!r}")
        return default

    async def put(
        self,
        key: str | bytes,
        value: bytes,
        version: int | None = None,
        *,
        ttl: float | timedelta | None = None,
        lock: Lock | SyncLock | None = None,
        deadline_s: float | None = _DEFAULT,
    ) -> int:
        """Store a value. Returns its version. With a `version`, the key must have it; 0 means that the key must be
        missing. With a `ttl`, the key expires after so many seconds, or that `timedelta`;
        without, it does not expire. With a `lock`, this client
        must hold it, otherwise this raises `LockLost`. The lock must be in the same shard: give both names the same part in
        braces.

        Raises `VersionMismatch` or `NoKey` if the key has another version or is missing, `Unavailable` if nothing was
        written, and `Maybe` if the outcome is unknown.
        """
        command = Put(key_bytes(key), value_bytes(value), version_number(version))
        try:
            if ttl is None and lock is None:
                return await self._run_write(command, deadline_s)
            step = SetStep(command.key, command.value, ttl_ms(ttl))
            return await self._guarded(step, version, lock, deadline_s)
        except NoKey:
            hint = f". {NO_TTL}" if ttl is None else ""
            raise NoKey(f"no such key: {key!r}, but the put asks for version {version}{hint}") from None
        except VersionMismatch as mismatch:
            if ttl is None and (version or 0) > mismatch.current:  # so no other writer was faster
                mismatch.add_note(f"The put asks for version {version}. {NO_TTL}")
            raise
        except Maybe as unknown:
            _advise(unknown)
            raise

    async def delete(
        self,
        key: str | bytes,
        version: int | None = None,
        *,
        missing_ok: bool = False,
        lock: Lock | SyncLock | None = None,
        deadline_s: float | None = _DEFAULT,
    ) -> int:
        """Delete a key. Returns the version that it had. With a `version`, the key must have it. If the key is written
        again, it gets a greater version. A missing key raises `NoKey`; with `missing_ok` the result is 0 instead. For
        `lock` and the other errors see `put`."""
        command = Delete(key_bytes(key), version_number(version))
        try:
            if lock is None:
                return await self._run_write(command, deadline_s)
            if deleted := await self._guarded(DeleteStep(command.key), version, lock, deadline_s):
                return deleted
        except NoKey:
            pass
        except Maybe as unknown:
            _advise(unknown)
            raise
        if missing_ok:
            return 0
        raise NoKey(f"no such key: {key!r}")

    async def _guarded(
        self, step: SetStep | DeleteStep, version: int | None, lock: Lock | SyncLock | None, deadline_s: Any
    ) -> int:
        """Do one step if its key has the version and this client holds the lock. Otherwise raise what has failed."""
        checks = [] if version is None else [Check(step.key, version)]
        if lock is not None:
            if not isinstance(held := getattr(lock, "held", None), Check):
                raise TypeError(f"a lock must be what `kv.lock(name, ttl)` returns, not {lock!r:.60}")
            checks.append(held)
        checked = Transact(tuple(checks), (step,), tuple(GetStep(check.key) for check in reversed(checks)))
        done = await self._run_transact(checked, deadline_s)
        if done.held:
            return as_number(done.results[0])
        rows = [as_read(result) for result in done.results]
        if lock is not None:
            lock_row = rows.pop(0)
            if lock_row is None or lock_row.version != checks[-1].version:
                raise LockLost(f"the lock {checks[-1].key!r:.60} was lost")
        if not rows:
            raise Maybe("the write was sent, but its reply says both that the lock is held and that it is not")
        (key_row,) = rows
        raise NoKey("no such key") if key_row is None else VersionMismatch(key_row.version)

    async def add(self, key: str | bytes, amount: int = 1, *, deadline_s: float | None = _DEFAULT) -> int:
        """Add to a number, and return the new one. It is stored as decimal text. A missing key counts as 0. Raises
        `NotANumber` if the key has another value, `Unavailable` if nothing was written, and `Maybe` if the outcome is
        unknown."""
        return int((await self.txn(txn.add(key, amount), deadline_s=deadline_s)).results[0])

    async def append(self, key: str | bytes, value: bytes, *, deadline_s: float | None = _DEFAULT) -> int:
        """Add bytes at the end of a value, and return its new length. A missing key counts as empty."""
        return int((await self.txn(txn.append(key, value), deadline_s=deadline_s)).results[0])

    async def get_and_put(
        self,
        key: str | bytes,
        value: bytes,
        *,
        ttl: float | timedelta | None = None,
        deadline_s: float | None = _DEFAULT,
    ) -> Versioned | None:
        """Store a value, and return the one that it replaces; None if the key was missing."""
        done = await self.txn(txn.get(key), txn.put(key, value, ttl=ttl), deadline_s=deadline_s)
        found: Versioned | None = done.results[0]
        return found

    async def get_and_delete(self, key: str | bytes, *, deadline_s: float | None = _DEFAULT) -> Versioned | None:
        """Delete a key, and return what it had; None if it was missing."""
        done = await self.txn(txn.get(key), txn.delete(key), deadline_s=deadline_s)
        found: Versioned | None = done.results[0]
        return found

    async def expire(
        self, key: str | bytes, ttl: float | timedelta | None, *, deadline_s: float | None = _DEFAULT
    ) -> bool:
        """Let a key expire after so many seconds; None means never. Its version stays the same. Returns whether the key
        exists."""
        return bool((await self.txn(txn.expire(key, ttl), deadline_s=deadline_s)).results[0])

    async def ttl(self, key: str | bytes, *, deadline_s: float | None = _DEFAULT) -> float | None:
        """How many seconds are left until a key expires; None if it does not. Raises `NoKey` if it is missing."""
        raw = key_bytes(key)
        reply = await self._run_read(Method.TTL, [raw], raw, deadline_s)
        left_ms = read_result(reply, ttl_ms_of)
        return None if left_ms is None else left_ms / 1000

    async def txn(
        self,
        *steps: Step,
        when: Iterable[Check] = (),
        otherwise: Iterable[Step] = (),
        deadline_s: float | None = _DEFAULT,
    ) -> TxnResult:
        """Do all steps at once, or none. `shardkv.txn` makes them. With `when`, only if all these checks hold; if not, do
        the steps in `otherwise`. The result is true if the checks held.

        All keys must be in one shard, otherwise this raises `SeveralShards`. Raises `NotANumber` if a step adds to a value
        that is not a number, `Unavailable` if nothing was written, and `Maybe` if the outcome is unknown.
        """
        command = transaction(when, steps, otherwise)
        if not (command.checks or command.steps or command.otherwise):
            return txn.TxnResult(True, [])
        try:
            done = await self._run_transact(command, deadline_s)
        except Maybe as unknown:
            _advise(unknown)
            raise
        return txn.TxnResult(done.held, [_step_result(result) for result in done.results])

    # --- many keys ---------------------------------------------------------------------------------------------------

    async def get_many(self, keys: Iterable[K], *, deadline_s: float | None = _DEFAULT) -> dict[K, Versioned | KvError]:
        """Read many keys. For each key, returns its value and version, or the `KvError` that `get` would raise.

        Other clients may write between the reads. Many keys share a request, and each request has its own deadline, which
        starts when it is sent. If a group answers nothing for that long, its remaining keys get `Unavailable` at once.
        """
        if isinstance(keys, str | bytes):
            raise TypeError(f"get_many needs a list of keys, not the one key {keys!r:.60}")
        wanted = {key: key_bytes(key) for key in keys}
        return await many.get_many(self, wanted, self._deadline(deadline_s))

    async def put_many(
        self,
        values: Mapping[K, bytes],
        *,
        ttl: float | timedelta | None = None,
        check: bool = False,
        deadline_s: float | None = _DEFAULT,
    ) -> dict[K, int | KvError]:
        """Store many values, each without a condition. For each key, returns its new version, or the `KvError` that
        `put` would raise. Some keys may be written and others not. `ttl` is as in `put`, and the deadlines are as in
        `get_many`.

        With `check=True` it returns only if all keys were written. Otherwise it raises `Unavailable` or `Refused` if none
        was, and `Maybe` if some were or may have been.
        """
        lasts_ms = ttl_ms(ttl)
        if type(values) is not dict and hasattr(values, "items"):  # it may be no mapping, such as a Series of pandas
            values = dict(values.items())
        puts = many.Puts(list(values), [*map(key_bytes, values)], [*map(value_bytes, values.values())])
        try:
            found = await many.put_many(self, puts, lasts_ms, self._deadline(deadline_s), check=check)
        except Maybe as unknown:
            _advise(unknown)
            raise
        for outcome in () if check else found.values():
            if isinstance(outcome, Maybe):
                _advise(outcome)
        return found

    def scan(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes = b"",
        stop: str | bytes | None = None,
        limit: int | None = None,
        deadline_s: float | None = _DEFAULT,
    ) -> Scan:
        """Read keys in order: `async for row in kv.scan(prefix="a")`. Each row has a key, a value and a version.

        Returns all keys, or those that begin with `prefix`, or those with start <= key < stop, but at most `limit`.
        The deadline is for each page. `TypeError` if a prefix is combined with `start` or `stop`.
        """
        most = row_limit(limit)
        if prefix is None:
            low, high = key_bytes(start), None if stop is None else key_bytes(stop)
        elif start or stop is not None:
            raise TypeError("a scan takes a prefix, or a start and a stop, not both")
        else:
            low = key_bytes(prefix)
            high = prefix_stop(low)
        return Scan(self, low, high, most, deadline_s)

    def lock(self, name: str | bytes, ttl: float | timedelta, *, deadline_s: float | None = None) -> Lock:
        """A lock that only one client holds at a time: `async with kv.lock("nightly", ttl=30) as lock`. It renews itself. If
        this client ends without releasing it, it is free after `ttl` seconds. Entering the block waits until the lock is
        free, by default without a deadline. At the deadline it raises `LockHeld` if somebody else has the lock, and a plain
        `Unavailable` if the servers do not answer. A deadline of 0 tries once."""
        return Lock(self, name, ttl, deadline_s)

    def watch(self, key: str | bytes | None = None, *, prefix: str | bytes | None = None, after: str = "") -> Watch:
        """Follow the changes of a key, or of all keys that begin with `prefix`: `async for change in kv.watch("job")`.
        First comes the present state of the keys that exist, then every change, without an end. Each `Change` has a key, a
        value (None if the key was removed) and a version. If a key changes often, some of its states are left out, but
        never the newest.

        With `after`, the `Watch.position` of an earlier watch of the same keys, it continues there. `TypeError` unless
        there is either a key or a prefix.
        """
        if (key is None) == (prefix is None):
            raise TypeError("a watch takes a key or a prefix")
        exact = key is not None
        return Watch(self, key_bytes(key if exact else prefix), exact, after)

    async def _before_close(self) -> None:
        """Leave nothing at the servers, if they answer soon. A block on Trio that is cancelled does not wait."""
        await self._holds.wait_until_given(RELEASE_S)
        if self._kept_values():
            await self._release_values()

    async def _old_page(
        self, shard: int, start: bytes, stop: bytes | None, limit: int, deadline_s: Any
    ) -> tuple[list[Row], bool]:
        """`page` of the first release: the rows, and whether more follow."""
        rows, after = await self._page(shard, start, stop, limit, deadline_s)
        while after is not None and not rows:  # they have expired
            rows, after = await self._page(shard, after, stop, limit, deadline_s)
        return rows, after is not None

    if not TYPE_CHECKING:  # hidden from `dir`, the API pages and type checkers

        def __getattr__(self, name: str) -> Any:
            return object.__getattribute__(self, "_old_page" if name == "page" else name)


def _step_result(result: StepResult) -> Any:
    """As `TxnResult` has it."""
    return Versioned(result.value, result.version) if isinstance(result, KeyRead) else _as_sent(result)


def _as_sent(result: StepResult) -> Any:
    """Programs get the results of a transaction inside of another one as plain lists."""
    if isinstance(result, TxnOutcome):
        return [result.held, *map(_as_sent, result.results)]
    return list(result) if isinstance(result, KeyRead) else result


# --- connecting ------------------------------------------------------------------------------------------------------


def make_client(
    rpc: RpcClient,
    controllers: Sequence[str],
    rng: Random,
    *,
    deadline_s: float | None = DEADLINE_S,
    sessions: bool = True,
    resend: bool = False,
) -> Client:
    """A client over any network. `controllers` are the addresses of some controllers. For the rest see `Options`."""
    router = router_of(rpc, controllers, rng)
    return Client(router, deadline_s=deadline_s, sessions=sessions, resend=resend)


def make_group_client(
    rpc: RpcClient,
    addresses: Sequence[str],
    rng: Random,
    *,
    gid: int = 0,
    deadline_s: float | None = DEADLINE_S,
    sessions: bool = True,
    resend: bool = False,
) -> Client:
    """A client of a single group that is not sharded: a kvsrv or a kvraft."""
    router = SingleGroupRouter(GroupCaller(rpc, gid, addresses, rng=rng), rng)
    return Client(router, deadline_s=deadline_s, sessions=sessions, resend=resend)


def _unopened(
    kind: type[TcpRpcClient],
    addresses: tuple[str, ...],
    *,
    cluster: bytes = b"",
    routes: Mapping[str, str] | None = None,
    token: str = "",
    ca: str | os.PathLike[str] | None = None,
    **options: Any,
) -> tuple[TcpRpcClient, Client]:
    """A client and its network. The network must be opened before the first call."""
    network = kind(cluster, routes, find_token(None, token, ca))
    return network, make_client(network, addresses, SystemRandom(), **options)


def _also_addresses(call: Callable[P, T]) -> Callable[P, T]:
    """In the first release, the argument `where` had the name `addresses`."""

    @wraps(call)
    def renamed(*args: P.args, **kwargs: P.kwargs) -> T:
        if "addresses" in kwargs and "where" not in kwargs:
            kwargs["where"] = kwargs.pop("addresses")
        return call(*args, **kwargs)

    return renamed


@_also_addresses
@only_async_with
@asynccontextmanager
async def connect(where: Where, **options: Unpack[Options]) -> AsyncIterator[Client]:
    """Connect to a cluster, on Trio or asyncio: `async with shardkv.connect("127.0.0.1:7000") as kv`.

    `where` is the address of any peer, a list of several (one that is up is enough), or the directory of the
    cluster. Anything else raises `ValueError`. `Options` lists the other arguments. Nothing is sent before the first
    call.

    At the end of the block the client is closed; later calls raise `RuntimeError`. After `os.fork`, the new process
    must connect again. (It may use the client only if it continues in the parent's Trio loop. Then only one of the
    two processes may let this loop end.)
    """
    addresses, options = _located(where, options)
    kind = TcpRpcClient if trio.lowlevel.in_trio_run() else SharedRpcClient
    async with in_use(*_unopened(kind, addresses, **options)) as client:
        yield client


@asynccontextmanager
async def in_use(network: AbstractAsyncContextManager[Any], client: Client) -> AsyncIterator[Client]:
    """Open the client's network, and close both at the end of the block. On asyncio they run in the background."""
    if trio.lowlevel.in_trio_run():
        async with network:
            if isinstance(network, TcpRpcClient):
                client._first = FirstAttempts(client, TrioDriver(network))
            try:
                yield client
            finally:
                client._run, client._first = _closed, None
                try:
                    await client._before_close()
                finally:
                    client._router.is_closed = True
    else:
        background = Background(network, lambda: None, client._before_close)
        client._run, client._now, driver = background.awaited, now, None
        try:
            await background.awaited(nothing)
        except BaseException:  # tidy: a caller that is cancelled does not wait for a slow opening
            background.close_soon()
            raise
        try:
            if isinstance(network, SharedRpcClient):
                from shardkv.client.asyncio_driver import AsyncioDriver  # loads asyncio

                network.soon = background.soon
                client._first = FirstAttempts(client, driver := AsyncioDriver(network))
            yield client
        except GeneratorExit:  # there may be no loop any more
            background.close()
            raise
        finally:
            try:
                await background.aclose()
            finally:
                if driver is not None:
                    driver.close()


def _closed(work: Callable[[], Awaitable[T]], /) -> Awaitable[T]:
    raise RuntimeError("this client is closed")


# --- for scripts and threads -----------------------------------------------------------------------------------------


def connect_sync(where: Where, **options: Unpack[Options]) -> SyncClient:
    """Connect to a cluster from a script or a thread: `with shardkv.connect_sync("127.0.0.1:7000") as kv`. Without
    `with`, it is closed by `close`, when it is dropped, or at the exit. The arguments are those of `connect`."""
    addresses, options = _located(where, options)
    _unopened(SharedRpcClient, addresses, **options)  # raises now if an option is wrong
    return SyncClient(partial(_unopened, SharedRpcClient, addresses, **options))


def _finished(call: Coroutine[Any, Any, T]) -> T:
    """The result of a coroutine that never suspends, because its `_run` blocks the thread."""
    try:
        call.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a call of a blocking client was suspended")


def _blocking(
    method: Callable[Concatenate[Client, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[SyncClient, P], T]:
    @wraps(method)
    def call(self: SyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return _finished(method(self._presence.ready(), *args, **kwargs))

    return call


def _iterated(
    method: Callable[Concatenate[Client, P], A], plain: Callable[[PerProcess[A]], T]
) -> Callable[Concatenate[SyncClient, P], T]:
    @wraps(method)
    def call(self: SyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return plain(PerProcess(self._presence, lambda client: method(client, *args, **kwargs)))

    return call


def _in_threads(make: Callable[[], tuple[AbstractAsyncContextManager[Any], Client]]) -> Present[Client]:
    """A client for the threads of this process. Nothing is opened yet."""
    network, client = make()

    def on_open() -> None:
        if isinstance(network, SharedRpcClient):
            network.soon = background.soon
            client._first = FirstAttempts(client, ThreadDriver(network))

    background = Background(network, on_open, client._before_close)
    client._run, client._now = background.blocking, now
    if (direct := client._direct) is not None:
        client._order = WriteOrder(background)
        unfinished = client._order.unfinished
        client._direct = lambda command, limit: None if unfinished.get(get_ident()) else direct(command, limit)
    # A folder is opened before the first deadline begins. A connection is made within it.
    return Present(client, background, is_ready=isinstance(network, SharedRpcClient))


class SyncScan:
    """A `Scan` for a plain `for` loop."""

    def __init__(self, scans: PerProcess[Scan]) -> None:
        self._scans = scans
        self._scan = scans.latest
        self._has_begun = False

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Row:
        if not self._has_begun:
            self._scan, self._has_begun = self._scans.ready(), True
        try:
            return self._scan._rows.popleft()  # a coroutine for each row would take longer than all else
        except IndexError:
            pass
        try:
            return _finished(self._scan.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None


class SyncWatch:
    """A `Watch` for a plain `for` loop."""

    def __init__(self, watches: PerProcess[Watch]) -> None:
        self._watches = watches
        self._has_begun = self._is_closed = False

    @property
    def position(self) -> str:
        """See `Watch.position`."""
        return self._watches.latest.position

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if not (self._has_begun or self._is_closed):
            self._watches.ready()
            self._has_begun = True
        if self._is_closed:
            raise StopIteration
        try:
            return _finished(self._watches.latest.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """See `Watch.aclose`. Any thread may call it. The end of a `with` block does."""
        self._is_closed = True  # first, for a thread that is just beginning
        if self._has_begun:
            _finished(self._watches.latest.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class SyncClient:
    """The calls of `Client`, for any number of threads at once. Each call blocks its thread. Ctrl-C ends it.

    The client connects with the first call. A forked process connects again by itself, with its own session. So a
    server may make one client before it forks its workers, and also its locks, watches and scans.

    It works until all functions of `atexit` have run. It is closed when it holds no lock, and neither it nor one of its
    locks, watches and scans can be reached any more.
    """

    get = _blocking(Client.get)
    put = _blocking(Client.put)
    delete = _blocking(Client.delete)
    add = _blocking(Client.add)
    append = _blocking(Client.append)
    get_and_put = _blocking(Client.get_and_put)
    get_and_delete = _blocking(Client.get_and_delete)
    expire = _blocking(Client.expire)
    ttl = _blocking(Client.ttl)
    txn = _blocking(Client.txn)
    get_many = _blocking(Client.get_many)
    put_many = _blocking(Client.put_many)
    scan = _iterated(Client.scan, SyncScan)
    watch = _iterated(Client.watch, SyncWatch)
    lock = _iterated(Client.lock, lambda lock: SyncLock(lock, _finished))

    def __init__(self, make: Callable[[], tuple[AbstractAsyncContextManager[Any], Client]]) -> None:
        """`make` returns a client and its network. The network must be opened before the first call."""
        self._presence = Presence(partial(_in_threads, make))

    def opened(self) -> Client:
        """The `Client` that does the work in this process. From now on, to drop this object does not close it."""
        self._presence.is_kept = True
        return self._presence.opened()

    def close(self) -> None:
        """Close the connections. Calls that still run in other threads raise `Maybe`. It may be called again."""
        self._presence.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
