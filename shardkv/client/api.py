"""The client of a cluster: `connect` on Trio and asyncio, `connect_sync` in scripts and threads.

All operations are methods of `Client`. The caller makes the first attempt itself (`shardkv.client.first_attempt`). The rest
of the work runs on Trio: for callers on asyncio or in a plain thread, in a background thread (`shardkv.client.background`).

**The guarantees**:

* Reads return the latest acknowledged value (they are linearizable).
* A write takes effect once, as long as its session lives. If its outcome is unknown, the call raises `Maybe`.
* `scan` reads each shard page by page. Each page is up to date, but pages are read at different times.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext, suppress
from copy import copy
from dataclasses import replace
from datetime import timedelta
from functools import partial, wraps
from pathlib import Path
from random import Random, SystemRandom
from types import TracebackType
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Literal,
    ParamSpec,
    Self,
    TypedDict,
    TypeVar,
    Unpack,
)

import trio

from shardkv import txn
from shardkv.arguments import NO_TTL, key_bytes, row_limit, ttl_ms, value_bytes, version_number
from shardkv.client import many
from shardkv.client.background import Background, Runner, loop, run_here
from shardkv.client.compare import compared_keys, write_compared
from shardkv.client.controller_caller import ControllerCaller
from shardkv.client.drivers import ThreadDriver, TrioDriver
from shardkv.client.first_attempt import FirstAttempts, ReadRequest, WriteRequest
from shardkv.client.group_caller import Begun, GroupCaller, after_a_lost_reply
from shardkv.client.in_flight import BYTES_AT_ONCE, InFlightBytes, call_each
from shardkv.client.lock import Lock, SyncLock
from shardkv.client.opening import only_async_with
from shardkv.client.router import (
    QUERY,
    QUERY_FIELDS,
    GroupFinder,
    Router,
    Routing,
    SingleGroupRouter,
    routing_of,
)
from shardkv.client.scan import Scan, page_args, page_in
from shardkv.client.session import ClientSession, Write, encoded, get_result, read_result, result_of
from shardkv.client.watch import Lookouts, Watch
from shardkv.errors import KvError, LockLost, Maybe, NoKey, Refused, Unavailable, VersionMismatch
from shardkv.places import CA_FILE, DEFAULT_FOLDER, TOKEN_FILE, read_contact
from shardkv.protocol import (
    Check,
    Code,
    Delete,
    DeleteStep,
    GetStep,
    KeyCommand,
    Method,
    Put,
    SetStep,
    Step,
    Transact,
)
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.address import address_list
from shardkv.raftlog.net.base import RpcClient
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.net.tcp_shared import SharedRpcClient
from shardkv.raftlog.net.tls import caller_context
from shardkv.replies import (
    Change,
    KeyRead,
    Page,
    Reply,
    Row,
    StepResult,
    TxnOutcome,
    Versioned,
    as_number,
    as_read,
    code_in,
    decode_reply,
    number_of,
    outcome_of,
    ttl_ms_of,
)
from shardkv.store.records import prefix_stop
from shardkv.txn import TxnResult
from shardkv.user_files import TOKEN_FILE_BYTES, read_text, user_path

# --- one client ------------------------------------------------------------------------------------------------------

DEADLINE_S = 10.0
"""The default deadline of a call, in seconds."""

RELEASE_S = 1.0
"""How long a client that closes may wait for its groups to drop the values in its last replies."""

_DEFAULT: Any = object()
_NONE: Any = object()
_NO_DEADLINE = nullcontext()
"""Any number of writes may wait without a deadline. Each object that one of them keeps, such as a cancel scope or a
closure, is work for the garbage collector, again and again."""
K = TypeVar("K", bound=str | bytes)
A = TypeVar("A")
P = ParamSpec("P")
T = TypeVar("T")
Default = TypeVar("Default")


class Client:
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
        self._router = router
        # The public methods check their arguments in the caller's thread. `_run` then does the work on Trio.
        self._run: Runner = run_here
        self.look: Callable[[bytes], Versioned | Literal[False] | None] | None = None
        """Reads a key in the caller's thread, if its value is in this process (`shardkv.embedded`). False: ask the server."""
        self._before_look: Callable[[], Awaitable[None]] | None = None
        """On Trio, each call lets other tasks run, and can be cancelled."""
        self._direct: Callable[[KeyCommand, float | None], Reply | None] | None = None
        """Commits a write in the caller's thread, which waits for the disk (`open_sync`). None: send it to the server."""
        self._first: FirstAttempts | None = None
        """Makes the first attempt of a call where the caller is, if the network is TCP."""
        self.deadline_s = deadline_s
        self._in_flight: defaultdict[int, InFlightBytes] = defaultdict(lambda: InFlightBytes(BYTES_AT_ONCE))
        self._session = ClientSession(router.rng) if sessions else None
        self._resend = resend
        self._is_urgent = False
        self._lookouts = Lookouts()

    def here(self) -> Client:
        """The same client, for tasks that run in its own loop. Their calls do not wait behind the program's: a lock must be
        renewed in time, however many writes wait."""
        client = copy(self)
        client._is_urgent = True
        client._run = run_here
        client._direct = client._first = None
        return client

    @property
    def requests_sent(self) -> int:
        """How many requests this client has sent."""
        return self._router.rpc.requests_sent

    def _deadline(self, given: Any) -> float | None:
        return self.deadline_s if given is _DEFAULT else given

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

    async def _get(self, raw: bytes, deadline_s: float | None) -> Versioned | None:
        return get_result(await self._read(Method.GET, [raw], raw, deadline_s))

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
            raise NoKey(f"no such key: {key!r}, but the put asks for version {version}. {NO_TTL}") from None
        except VersionMismatch as mismatch:
            if ttl is None and (version or 0) > mismatch.current:  # so no other writer was faster
                mismatch.add_note(f"The put asks for version {version}. {NO_TTL}")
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
        with suppress(NoKey):
            if lock is None:
                return await self._run_write(command, deadline_s)
            if deleted := await self._guarded(DeleteStep(command.key), version, lock, deadline_s):
                return deleted
        if missing_ok:
            return 0
        raise NoKey(f"no such key: {key!r}")

    async def _guarded(
        self, step: SetStep | DeleteStep, version: int | None, lock: Lock | SyncLock | None, deadline_s: Any
    ) -> int:
        """Do one step if its key has the version and this client holds the lock. Otherwise raise what has failed."""
        checks = [] if version is None else [Check(step.key, version)]
        if lock is not None:
            checks.append(lock.held)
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
        command = Transact(tuple(when), steps, tuple(otherwise))
        if not (command.checks or command.steps or command.otherwise):
            return txn.TxnResult(True, [])
        done = await self._run_transact(command, deadline_s)
        return txn.TxnResult(done.held, [_step_result(result) for result in done.results])

    def _run_read(self, method: Method, args: list[Any], of: bytes | int, deadline_s: Any) -> Awaitable[Reply]:
        """`_read`, from the caller's thread."""
        if (first := self._first) is not None:
            return first.alone(ReadRequest(first, method, args, of, self._deadline(deadline_s)))
        return self._run(partial(self._read, method, args, of, deadline_s))

    async def _run_write(self, command: Put | Delete, deadline_s: Any) -> int:
        """`_write`, from the caller's thread."""
        if self._direct and (reply := self._direct(command, self._deadline(deadline_s))):
            return result_of(reply, number_of)
        if (first := self._first) is not None:
            limit = self._deadline(deadline_s)
            return await first.alone(WriteRequest(first, command, encoded(command), number_of, limit))
        return await self._run(partial(self._write, command, deadline_s))

    async def _run_transact(self, command: Transact, deadline_s: Any) -> TxnOutcome:
        """`_transact`, from the caller's thread."""
        if self._direct and (reply := self._direct(command, self._deadline(deadline_s))):
            return result_of(reply, partial(outcome_of, command))
        if (first := self._first) is not None and (data := _unless_too_long(command)):
            limit = self._deadline(deadline_s)
            return await first.alone(WriteRequest(first, command, data, partial(outcome_of, command), limit))
        return await self._run(partial(self._transact, command, deadline_s))

    async def _read(
        self,
        method: Method,
        args: list[Any],
        of: bytes | int,
        deadline_s: Any = _DEFAULT,
        *,
        ask_again_s: float | None = None,
        begun: Begun | None = None,
    ) -> Reply:
        """Read from the group that serves a shard, or the shard of a key. If the reply may take any time, `ask_again_s`
        says when to repeat the request."""
        limit = self._deadline(deadline_s)
        finder = GroupFinder(self._router, of)
        with _until(limit, begun):
            await finder.start()
            return await finder.read(method, args, ask_again_s, urgent=self._is_urgent, begun=begun)
        raise Unavailable(finder.timeout_text(limit))

    def _write(self, command: KeyCommand, deadline_s: Any = _DEFAULT) -> Awaitable[int]:
        """Do a command on one key. Its result is a version."""
        assert not isinstance(command, Transact), "that is for `_transact`"
        return self._send(command, encoded(command), number_of, self._deadline(deadline_s))

    async def _transact(self, command: Transact, deadline_s: Any = _DEFAULT) -> TxnOutcome:
        """Do a transaction."""
        limit = self._deadline(deadline_s)
        try:
            data = encoded(command)
        except Refused:
            if not compared_keys(command):
                raise
            return await write_compared(command, self._get, self._transact, limit)
        return await self._send(command, data, partial(outcome_of, command), limit)

    async def _send(
        self,
        command: KeyCommand,
        data: bytes,
        decode: Callable[[Reply], T],
        limit: float | None,
        write: Write | None = None,
        begun: Begun | None = None,
    ) -> T:
        """Do one write, and `decode` its OK reply. The deadline covers everything: to find the group, to wait for a free
        place in the session, and all attempts. If the first attempt has `begun`, the caller has made the `write`."""
        finder = GroupFinder(self._router, command.key)
        answered = False
        try:
            with _until(limit, begun):
                shard = await finder.start()
                session = None if self._session is None else self._session.of(shard)
                if write is None:
                    if session is not None:
                        await session.enter(finder, urgent=self._is_urgent)
                    write = Write(command, data, session, self._resend)
                    write.begin()
                while True:
                    group = await finder.group() if begun is None else begun.group
                    if group.is_crowded and not self._is_urgent and begun is None:
                        await group.wait_turn(in_session=session is not None)
                    reply, begun = await write.attempt(group, begun), None
                    if reply is None:
                        await finder.silent(group)
                    elif reply.code is Code.WRONG_GROUP:
                        await finder.refused(reply)
                    else:
                        finder.served(group)
                        answered = True
                        return write.finish(reply, decode)
            uncertain = write is not None and write.uncertain
            raise (Maybe if uncertain else Unavailable)(finder.timeout_text(limit))
        except Refused as refused:
            if write is not None and write.uncertain and not answered:
                raise after_a_lost_reply(refused) from refused
            raise
        finally:
            if write is not None:
                write.end()

    async def _release_values(self) -> None:
        """Before the client closes: let the shards drop the values in its last replies. Any write acknowledges the replies
        before it, also one that does nothing. If a group does not answer soon, they stay until the session is evicted."""
        with trio.move_on_after(RELEASE_S):
            await call_each(self._kept_values(), lambda key: self._transact(Transact((Check(key),), ()), None))

    def _kept_values(self) -> list[bytes]:
        return [] if self._session is None else self._session.kept_values()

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
        steps = {key: SetStep(key_bytes(key), value_bytes(value), lasts_ms) for key, value in values.items()}
        return await many.put_many(self, steps, self._deadline(deadline_s), check=check)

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

    async def _shards(self, deadline_s: Any = _DEFAULT) -> int:
        """How many shards there are. Raises `Unavailable` if the controllers do not reply before the deadline."""
        limit = self._deadline(deadline_s)
        with trio.move_on_after(float("inf") if limit is None else limit):
            return len((await self._router.config()).shards)
        raise Unavailable(GroupFinder(self._router, 0).timeout_text(limit))

    async def _page(self, shard: int, start: bytes, stop: bytes | None, limit: int, deadline_s: Any = _DEFAULT) -> Page:
        """One page of one shard."""
        args = page_args(shard, start, stop, limit)
        in_flight = self._in_flight[self._router.owner(shard)]
        seconds = self._deadline(deadline_s)
        reply = await in_flight.use(None, lambda: self._read(Method.SCAN, args, shard, seconds), seconds)
        return page_in(reply, in_flight)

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


def _unless_too_long(command: Transact) -> bytes | None:
    try:
        return encoded(command)
    except Refused:  # `_transact` may find another way
        return None


def _until(limit: float | None, begun: Begun | None) -> AbstractContextManager[object]:
    """Ends a block at the deadline of its call."""
    if limit is None:
        return _NO_DEADLINE
    return trio.move_on_after(limit) if begun is None else trio.move_on_at(begun.began + limit)


def _step_result(result: StepResult) -> Any:
    """As `TxnResult` has it."""
    return Versioned(result.value, result.version) if isinstance(result, KeyRead) else _as_sent(result)


def _as_sent(result: StepResult) -> Any:
    """Programs get the results of a transaction inside of another one as plain lists."""
    if isinstance(result, TxnOutcome):
        return [result.held, *map(_as_sent, result.results)]
    return list(result) if isinstance(result, KeyRead) else result


# --- connecting ------------------------------------------------------------------------------------------------------

Where = str | os.PathLike[str] | Sequence[str]
"""A cluster: the "host:port" of a controller, several in a list or with commas between them, or the cluster's
directory, which contains `cluster.toml`."""


class Options(TypedDict, total=False):
    """The options of a client. All may be left out."""

    deadline_s: float | None
    """How long a call may take, in seconds, unless the call has its own deadline. The default is 10. None means for
    ever."""
    token: str
    """The token that this client proves to the servers. It decides what the client may do. By default it is the variable
    SHARDKV_TOKEN, or the operator's token in the cluster's directory. That directory is `where`, SHARDKV_DIR or
    `shardkv-data`."""
    ca: str | os.PathLike[str] | None
    """A file with the certificate authority of the cluster. On encrypted connections the client then accepts only servers
    whose certificate it has signed. By default it is the variable SHARDKV_CA, or `ca.crt` in the cluster's directory.
    With "" the client accepts any certificate."""
    cluster: bytes
    """The cluster's id. The client then refuses to talk to any other cluster that listens at the same addresses."""
    sessions: bool
    """If False, the servers do not have to remember this client. But a write whose reply is lost is not sent again,
    and raises `Maybe`."""
    resend: bool
    """Only with `sessions=False`. After a lost reply, a put with a version is sent again, as the labs' clerk does it.
    It raises `Maybe` only if the key has another version by then. Use this only if nobody deletes keys: after a delete,
    a put with version 0 can take effect a second time."""
    routes: Mapping[str, str] | None
    """Other addresses to dial: the client dials `routes[address]` instead of `address`."""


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
    control = ControllerCaller(rpc, controllers, rng=rng)

    async def query() -> Routing:
        body = await control.call(QUERY, [None], deadline_s=None)
        if code_in(body) is not Code.OK:
            raise Refused(f"the controllers refused a query: {body!r:.100}")
        try:
            routing = routing_of(decode_reply(body, QUERY_FIELDS))
        except CodecError as error:
            raise Refused(f"the controllers replied in another format: {error}") from error
        if router.refuses(routing):  # the next query goes to another address
            control.likely_leader = control.other_than(control.likely_leader)
        return routing

    router: Router = Router(rpc, query, rng, lambda: control.why)
    control.peers = router.peers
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


def find_token(
    folder: Path | None = None, text: str | None = None, ca: str | os.PathLike[str] | None = None
) -> Token | None:
    """The token that this process should use, with its certificate authority; see `Options`. The arguments are the
    cluster's directory, the token and the authority, if the caller has named them. Raises `ValueError`."""
    folder = folder or user_path(os.environ.get("SHARDKV_DIR") or DEFAULT_FOLDER)
    if text is not None:
        token = Token.parse(text) if text else None
    elif text := os.environ.get("SHARDKV_TOKEN"):
        try:
            token = Token.parse(text)
        except ValueError as error:
            raise ValueError(f"SHARDKV_TOKEN: {error}") from None
    else:
        try:
            token = Token.parse(read_text(folder / TOKEN_FILE, TOKEN_FILE_BYTES))
        except OSError:
            token = None
        except ValueError as error:
            raise ValueError(f"{folder / TOKEN_FILE}: {error}") from None
    if ca is None:
        ca = os.environ.get("SHARDKV_CA") or (folder / CA_FILE if os.path.lexists(folder / CA_FILE) else "")
    if token is None or not ca:
        return token
    caller_context(path := user_path(ca).absolute())
    return replace(token, ca=path)


def _located(where: Where, options: Options) -> tuple[tuple[str, ...], Options]:
    """The addresses of the controllers, and the options, with what the cluster's directory says. Raises `ValueError`."""
    if unknown := sorted(options.keys() - Options.__annotations__.keys()):
        raise TypeError(f"there is no option {unknown[0]!r}: the options are {', '.join(Options.__annotations__)}")
    folder = None
    try:
        addresses = address_list(where)
    except ValueError:
        if not isinstance(where, str | os.PathLike):
            raise
        folder = user_path(where)
        if isinstance(where, str) and ":" in where and "/" not in where and not folder.exists():
            raise
        addresses, cluster = read_contact(folder)
        options = {**options, "cluster": cluster}
    if (token := find_token(folder, options.get("token"), options.get("ca"))) is not None:
        options = {**options, "token": token.text, "ca": token.ca or ""}
    return tuple(addresses), options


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

    `where` is the address of a controller, a list of several (one that is up is enough), or the directory of the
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
                    if client._kept_values():  # a cancelled block does not wait for this
                        await client._release_values()
                finally:
                    client._router.is_closed = True
    else:
        background = Background(network)
        client._run, driver = background.awaited, None
        try:
            if isinstance(network, SharedRpcClient):
                from shardkv.client.asyncio_driver import AsyncioDriver  # loads asyncio

                client._first = FirstAttempts(client, driver := AsyncioDriver(network))
            yield client
        finally:
            try:
                if client._kept_values():
                    with suppress(RuntimeError, Maybe):  # the process is exiting
                        await background.awaited(client._release_values)
            finally:
                background.close()
                if driver is not None:
                    driver.close()


def _closed(work: Callable[[], Awaitable[T]], /) -> Awaitable[T]:
    raise RuntimeError("this client is closed")


# --- for scripts and threads -----------------------------------------------------------------------------------------


def connect_sync(where: Where, **options: Unpack[Options]) -> SyncClient:
    """Connect to a cluster from a script or a thread: `with shardkv.connect_sync("127.0.0.1:7000") as kv`. Without
    `with`, call `close` at the end. The arguments are those of `connect`."""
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
        return _finished(method(self.opened(), *args, **kwargs))

    return call


def _iterated(
    method: Callable[Concatenate[Client, P], A], plain: Callable[[A], T]
) -> Callable[Concatenate[SyncClient, P], T]:
    @wraps(method)
    def call(self: SyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return plain(method(self.opened(), *args, **kwargs))

    return call


class SyncScan:
    """A `Scan` for a plain `for` loop."""

    def __init__(self, scan: Scan) -> None:
        self._scan = scan

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Row:
        try:
            return _finished(self._scan.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None


class SyncWatch:
    """A `Watch` for a plain `for` loop."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch

    @property
    def position(self) -> str:
        """See `Watch.position`."""
        return self._watch.position

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        try:
            return _finished(self._watch.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """See `Watch.aclose`. Any thread may call it. The end of a `with` block does."""
        _finished(self._watch.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class SyncClient:
    """The calls of `Client`, for any number of threads at once. Each call blocks its thread. Ctrl-C ends it.

    The client connects with the first call. A forked process connects again by itself, with its own session. So a
    server may make one client before it forks its workers.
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
        self._make = make
        self._client: Client
        self._process = 0
        """The process that connected last, 0 before the first call."""
        self._is_closed = False

    def opened(self) -> Client:
        """The `Client` that does the work in this process."""
        if self._process == os.getpid() and not self._is_closed:
            return self._client
        with loop.opening:
            if self._is_closed:
                raise RuntimeError("this client is closed")
            if self._process != os.getpid():
                network, self._client = self._make()
                self._background = Background(network)
                self._client._run = self._background.blocking
                if isinstance(network, SharedRpcClient):
                    self._client._first = FirstAttempts(self._client, ThreadDriver(network))
                self._process = os.getpid()
            return self._client

    def close(self) -> None:
        """Close the connections. Calls that still run in other threads raise `Maybe`. It may be called again."""
        with loop.opening:
            was_open, self._is_closed = not self._is_closed, True
            if self._process != os.getpid():
                return
        try:
            if was_open and self._client._kept_values():
                with suppress(RuntimeError, Maybe):  # the process is exiting, or another thread closes it, too
                    _finished(self._background.blocking(self._client._release_values))
        finally:
            self._background.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
