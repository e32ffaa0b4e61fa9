"""A store in a folder, in the caller's own process: `open` on Trio and asyncio, `open_sync` in scripts and threads.

It has the calls of `connect` and `connect_sync`, and needs no server and no port. It is a kvsrv that the client calls
directly (`shardkv.peer.kvsrv_direct`), so the folder looks like that of a kvsrv:

    FOLDER/state/    the database

**The guarantees**:

* When a write returns, it is on the disk. After a crash or a power cut, everything is there that was acknowledged.
* `open` never lets the caller's event loop wait for a commit, or for the opening or closing. With `open_sync`, a write that
  has none before it is committed in the caller's thread. Writes that wait share a commit.
* A write that was interrupted or cancelled never takes effect after a later one of its caller.
* Only one process at a time has the folder. Others are told which one.
* If a commit fails, nobody knows whether it is on the disk. The writes that wait for it raise `Maybe`, and every later
  call raises `Refused`. Open the folder again: its last commit then says what was stored.
"""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from random import SystemRandom
from types import TracebackType
from typing import Any, Literal, Self

import trio

from shardkv.client.api import DEADLINE_S, Client, make_group_client
from shardkv.client.background import Background, closing
from shardkv.client.connecting import in_use, only_async_with
from shardkv.client.loop import loop
from shardkv.client.runtime import InProcess
from shardkv.client.sync import SyncClient
from shardkv.codes import MAX_REASON_CHARS, Code, error
from shardkv.errors import Maybe, Refused, Unavailable, leaves
from shardkv.machine.kv_machine import KvMachine, kvsrv_tables
from shardkv.peer.disk import STATE_STALL_S, open_shrunk, watch_disk
from shardkv.peer.kvsrv import time_at_start
from shardkv.peer.kvsrv_direct import DirectKvServer
from shardkv.peer.server import GroupServer
from shardkv.places import MANIFEST_FILE
from shardkv.protocol import KeyCommand, Method
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.base import DEFAULT_CALL_TIMEOUT_S, contained, report
from shardkv.raftlog.storage import format_of, mark_level
from shardkv.replies import Reply, Versioned, decode_reply
from shardkv.store.directory import names_in_use
from shardkv.store.engine import CannotOpen, CorruptRecord, FormatMismatch, ReadTxn, StoreError
from shardkv.store.lmdb_engine import TEMPORARY_SUFFIX, LmdbEngine
from shardkv.store.stamp import Stamp, read_stamp
from shardkv.store.writer import CLOSE_S
from shardkv.user_files import user_path

# --- the folder ------------------------------------------------------------------------------------------------------

STATE = "state"
STAMP = Stamp("state", cluster=bytes(16), gid=0, peer=0, incarnation=0)
"""The stamp of every such folder. It belongs to no cluster."""
_LEVEL = 2
"""The level of a folder. Level 3 changes only the log, and a folder has none. So older builds can still open it."""


def is_store(folder: Path) -> bool:
    """Whether the folder looks like one that `open` has made."""
    return (folder / STATE).is_dir() and not (folder / "log").exists()


def check_place(folder: Path) -> None:
    """Raise `Refused` if this is the place of something else."""
    if not folder.exists():
        return
    if not folder.is_dir():
        raise Refused(f"{folder} is a file: give the name of a folder")
    names = {name for name in names_in_use(folder) if not name.startswith(".")}
    if MANIFEST_FILE in names:
        raise Refused(f"{folder} belongs to a cluster: use shardkv.connect")
    if {"log", STATE} <= names:
        raise Refused(
            f"{folder} belongs to a cluster, as one peer: give the cluster's directory to --dir or shardkv.connect"
        )
    others = names - {STATE + TEMPORARY_SUFFIX}
    if others and STATE not in names:
        raise Refused(f"{folder} has other files, such as {min(others)!r:.60}: give a new folder")


def open_folder(folder: Path) -> LmdbEngine:
    """Open the database of a folder, and create both if there is nothing. Raises `Refused` if this is the place of
    something else, and `Unavailable` if the folder is in use or damaged, or cannot be written."""
    check_place(folder)
    state, tables = folder / STATE, kvsrv_tables(KvMachine())
    try:
        if not state.exists():
            _create(state, tables)
        return open_shrunk(state, tables, STAMP)
    except FormatMismatch as other:
        raise Refused(str(other)) from other
    except (StoreError, OSError) as problem:
        raise Unavailable(str(problem)) from problem


def _create(state: Path, tables: tuple[str, ...]) -> None:
    try:
        LmdbEngine.create(state, tables, STAMP, partial(mark_level, level=_LEVEL))
    except CannotOpen:
        if not state.exists():  # otherwise another process was faster
            raise


def _open_now(folder: Path) -> LmdbEngine:
    """Open a folder to read and write its keys. It has no peers to wait for, so it moves to its level at once."""
    engine = open_folder(folder)
    try:
        with engine.read() as view:
            KvMachine().alarm(view)  # a server cannot start if these records are damaged
            time_at_start(KvMachine(), view, 0)
            stamp = read_stamp(view, str(folder / STATE))
        if stamp.version < format_of(_LEVEL):
            with engine.write() as txn:
                mark_level(txn, _LEVEL)
    except StoreError as problem:
        engine.close()
        raise Unavailable(str(problem)) from problem
    return engine


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


# --- the server ------------------------------------------------------------------------------------------------------


class _Machine(KvMachine):
    """Tells a reader about a damaged record. In a server, the process would end."""

    def read(self, txn: ReadTxn, method: int, args: Any, now_ms: int = 0) -> list[Any]:
        """See `VersionedMachine.read`."""
        try:
            return super().read(txn, method, args, now_ms)
        except CorruptRecord as damage:
            return error(Code.REFUSED, str(damage)[:MAX_REASON_CHARS])


class _Closed(Refused, RuntimeError):
    """For a get outside Trio. The manual says `RuntimeError`, but older programs may catch `Refused`."""


class _Call:
    """A request (`shardkv.raftlog.net.base.Request`) whose sender is in this process."""

    role = Role.WRITE
    token = b""

    def __init__(self, method: int, args: list[Any]) -> None:
        self.method = method
        self.args = args
        self.gone = False
        self.ended = trio.Event()
        self.body: Any = None
        """The reply. None if there will be none."""

    def rest(self, *, resting: bool) -> None:
        """See `Request.rest`. There are no limits here."""

    def postpone(self, again: Callable[[], None]) -> bool:
        """There is always room for the reply."""
        return False

    def reply(self, body: Any) -> None:
        """Wake the caller."""
        self.body = body
        self.ended.set()


class FolderServer(InProcess):
    """The server of a folder, and also the way to it: a client uses it as its `RpcClient`. It runs inside an `async
    with` block."""

    def __init__(self, folder: Path) -> None:
        self.requests_sent = 0
        self._folder = folder
        self._calls: set[_Call] = set()
        """Those without a reply."""
        self._over = ""
        """Why there are no more replies."""
        self._is_closed = False
        self._on_trio = trio.lowlevel.in_trio_run()
        """Whether the callers are."""
        self._tasks = trio.CancelScope()

    async def __aenter__(self) -> Self:
        """Raises what `open_folder` raises."""
        self._process = os.getpid()
        # One that is being closed itself waits for no other, so two never wait for each other.
        earlier = list(closing)
        self._engine = await trio.to_thread.run_sync(
            self._open, [] if self in (e.network for e in earlier) else earlier
        )
        machine = _Machine()
        try:
            self._store = DirectKvServer(machine, self._engine, _wall_ms, _LEVEL, self._end, self._calls)
        except BaseException:  # tidy: for example, its thread cannot start
            self._engine.close()
            raise
        self._writer = self._store.writer
        self._server = GroupServer(self._store, machine, lambda peer: None, log=report)
        self._store.watchers = self._server.watchers
        self._manager = trio.open_nursery()
        self._nursery = await self._manager.__aenter__()
        self._nursery.start_soon(self._run)
        return self

    def _open(self, earlier: list[Background]) -> LmdbEngine:
        """A client that was dropped or cancelled may still have the folder."""
        for other in earlier:
            if isinstance(other.network, FolderServer) and other.network._folder.resolve() == self._folder.resolve():
                other.close()
        return _open_now(self._folder)

    async def __aexit__(
        self, kind: type[BaseException] | None, problem: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self._process == os.getpid() and not self._over:
                self._store.close()
                with trio.move_on_after(CLOSE_S, shield=True):
                    await self._store.drain()
        finally:
            await self._close()

    async def _close(self) -> None:
        self._is_closed = True
        self._end("this client is closed")
        self._nursery.cancel_scope.cancel()
        try:
            await self._manager.__aexit__(None, None, None)
        finally:  # it raises `Cancelled` if the caller is cancelled
            if self._process == os.getpid() and self._on_trio:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(self._close_files)
            elif self._process == os.getpid():  # not in a new thread: an exiting process may get none
                self._close_files()

    def _close_files(self) -> None:
        self._writer.close()
        self._writer.engine.close()

    async def _run(self) -> None:
        """What a kvsrv does beside its requests."""

        def short(text: str) -> None:
            self._store.no_space = bool(text)

        with self._tasks:
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._server.watchers.run)
                    nursery.start_soon(self._store.follow_alarms)
                    await watch_disk(
                        self._folder,
                        (self._engine,),
                        ((self._writer, STATE_STALL_S),),
                        on_shortage=short,
                        trouble=lambda text: None,
                        fatal=self._end,
                    )
            except* StoreError as problems:  # a commit has just failed
                self._end(leaves(problems)[0])

    def _end(self, why: BaseException | str) -> None:
        """Answer nothing any more."""
        if not self._over:
            self._over = why if isinstance(why, str) else f"{why}; open the folder again"
            self._writer.fence()
            self._tasks.cancel()
            for call in self._calls:
                call.ended.set()

    # --- as `RpcClient` ----------------------------------------------------------------------------------------------

    async def call(
        self,
        address: str,
        method: int,
        args: list[Any],
        *,
        gid: int | None = None,
        timeout_s: float = DEFAULT_CALL_TIMEOUT_S,
        keep: bool = False,
    ) -> Any:
        """The reply's body. Requests are never lost here, so this waits until there is a reply, whatever `timeout_s`
        says. Raises `Maybe` or `Refused` if there will be none."""
        await trio.lowlevel.checkpoint_if_cancelled()  # its caller may have made the next write already
        self._check()
        self.requests_sent += 1
        call = _Call(method, args)
        self._calls.add(call)
        try:
            self._server.on_requests((call,))
            await call.ended.wait()
        except StoreError as problem:
            raise Refused(str(problem)) from problem
        finally:
            call.gone = True
            self._calls.discard(call)
        if call.body is None:
            raise (Maybe if method == Method.WRITE else Refused)(self._over)
        return call.body

    def _check(self) -> None:
        if self._process != os.getpid():
            raise RuntimeError("this folder was opened in the parent process, before a fork: open it again")
        if self._over:
            raise Refused(self._over)

    def start_soon(self, work: Callable[[], Awaitable[None]]) -> None:
        """See `RpcClient.start_soon`."""
        if not self._nursery.cancel_scope.cancel_called:
            self._nursery.start_soon(contained, work)

    # --- without a request -------------------------------------------------------------------------------------------

    def look(self, key: bytes) -> Versioned | Literal[False] | None:
        """See `DirectKvServer.look`. A request would take ten times as long."""
        if self._is_closed and not self._on_trio:
            loop.end_a_daemon()
            raise _Closed("this client is closed")
        return self._store.look(key)

    def write(self, command: KeyCommand, deadline_s: float | None) -> Reply | None:
        """See `DirectKvServer.write`. It waits for the disk, also beyond the deadline. Raises `Maybe`."""
        if deadline_s is not None and not deadline_s > 0:
            return None
        try:
            reply = self._store.write(command)
        except StoreError as failure:
            raise Maybe(f"{failure}; open the folder again") from failure
        if reply is None:
            return None
        self.requests_sent += 1
        return decode_reply(reply, 1)


# --- to open it ------------------------------------------------------------------------------------------------------


def _place(folder: str | os.PathLike[str]) -> Path:
    try:
        return user_path(folder).absolute()
    except ValueError as problem:
        raise Refused(str(problem)) from problem


def _unopened(folder: Path, deadline_s: float | None) -> tuple[FolderServer, Client]:
    server = FolderServer(folder)
    # No reply is ever lost, so the server need not remember this client.
    client = make_group_client(server, (str(folder),), SystemRandom(), deadline_s=deadline_s, sessions=False)
    return server, client


@only_async_with
@asynccontextmanager
async def open(folder: str | os.PathLike[str], *, deadline_s: float | None = DEADLINE_S) -> AsyncIterator[Client]:
    """Open the store in a folder, on Trio or asyncio: `async with shardkv.open("notes") as kv`. If the folder does not
    exist, it is created.

    The store has all calls of `connect`, and needs no server. Each write is on the disk when the call returns. Only
    one process at a time can have the folder open. `shardkv up --from notes` makes a cluster of it.

    Raises `Unavailable` if another process has the folder, or if it is damaged. Raises `Refused` if there is something
    else in it.
    """
    async with in_use(*_unopened(_place(folder), deadline_s)) as client:
        yield client


def open_sync(folder: str | os.PathLike[str], *, deadline_s: float | None = DEADLINE_S) -> SyncClient:
    """Open the store in a folder, in a script or a thread: `with shardkv.open_sync("notes") as kv`. Without `with`,
    it is closed by `close`, when it is dropped, or at the exit. See `open`.

    The folder is opened by the first call, and belongs to the process that makes it. So a web server may call
    `open_sync` before it forks one worker. Several workers need a cluster.

    A write is usually committed in the caller's thread. If the disk hangs, it outlasts its deadline, and Ctrl-C takes
    effect only when the disk has answered."""
    path = _place(folder)
    check_place(path)
    return SyncClient(partial(_unopened, path, deadline_s))
