"""What a peer does when its log/ or state/ was deleted or replaced while it ran.

The peer's open files still have all its data, and may be the last copy: one wrong `rm` can reach every peer of a group.
So the peer stops serving, copies both databases into a new folder in its directory, and then exits. Its next start puts
the copy back (`shardkv.peer.put_back`).

**The rule**: until the copy is durable, the peer exits only after a second signal, or if its whole directory is gone.
Meanwhile it takes no part in Raft, and its ports only report why (`shardkv.peer.waiting`).

A crash during the rescue is not harmless. Before the copy has its name, the deleted files are lost. Between the name
and the marker, the copy is whole, but needs an operator. And a file that is deleted while it is closed is not rescued.
That includes the instant between closing and reopening it, after a lost lock file or a shrink.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import NoReturn

import trio

from shardkv.errors import flatten_exception_group
from shardkv.peer.disk import record_log_fork
from shardkv.peer.open_databases import DatabaseFileGuard
from shardkv.peer.replica import PeerLogEvent, Replica
from shardkv.peer.rescue_marker import put_back_advice
from shardkv.peer.settings import PeerSettings
from shardkv.peer.waiting import NotServingStandIn
from shardkv.raftlog.net.address import CannotListen
from shardkv.store.engine import StoreError
from shardkv.store.lmdb_engine import writable_engines_open_in

DELAY_BEFORE_COPY_S = 0.25
"""The pause before the copy. An `rm -r` of the whole directory can end in this time, and would fail if a new folder
appeared."""
COPY_RETRY_PAUSE_S = 2.0
"""The pause after a copy has failed."""


async def copy_deleted_databases_and_fail(replica: Replica, gone: list[str]) -> NoReturn:
    """Copy the open databases of a stopped replica, and then end the peer with a `StoreError` that says what happened.

    `gone` names the databases that were deleted or replaced: "log" or "state". The copy is retried until it succeeds,
    or the peer's whole directory is gone.
    """

    async def copy() -> Path:
        if forked := replica.forked():  # the file that remembers this may be deleted too
            record_log_fork(replica.settings.directory, forked)
        replica.store_lists()
        await replica.files.finish()
        return await replica.databases.copy()

    for writer, _ in replica.writers:
        writer.close()
    await _rescue_and_fail(replica.settings, replica.on_event, gone, copy, replica.close)


@asynccontextmanager
async def rescuing_after_errors(
    settings: PeerSettings, on_event: Callable[[PeerLogEvent], None]
) -> AsyncIterator[None]:
    """Run a peer in this block. If it fails while it has deleted files open, copy these before it ends, as
    `copy_deleted_databases_and_fail` does.

    The deletion itself can make a start fail, before there is a replica that would notice it. If state/ was not open
    yet, the copy has only log/, and needs an operator.
    """
    try:
        yield
    except Exception as error:  # tidy: whatever ends the peer, its open files may be the last copy of its data
        engines = writable_engines_open_in(settings.directory)
        databases = DatabaseFileGuard(settings.directory, engines)
        if not (gone := databases.gone()):
            raise
        on_event({"event": "trouble", "text": str(flatten_exception_group(error)[0])})

        def close() -> None:
            for engine in engines:
                engine.close()

        await _rescue_and_fail(settings, on_event, gone, databases.copy, close)


async def _rescue_and_fail(
    settings: PeerSettings,
    on_event: Callable[[PeerLogEvent], None],
    gone: list[str],
    copy: Callable[[], Awaitable[Path]],
    close: Callable[[], None],
) -> NoReturn:
    cause = f"files of {' and '.join(f'{name}/' for name in gone)} were deleted, moved or replaced while the peer ran"
    waiting = NotServingStandIn(settings, on_event, is_rescuing=True)
    waiting.set_reason(f"{cause}. It has stopped serving, and copies its open files: do not kill it")
    async with trio.open_nursery() as ports:
        with suppress(CannotListen):  # the copy matters more
            await waiting.open(ports)
        folder = await _copy_until_success(copy, settings.directory, waiting, cause)
        close()  # at once, because the copy was there a moment ago
        outcome = f"{settings.directory} is gone: No such file or directory"
        if folder is not None:
            outcome = f"{cause}. {put_back_advice(folder)}"
        ports.cancel_scope.cancel()
    raise StoreError(outcome)


async def _copy_until_success(
    copy: Callable[[], Awaitable[Path]], directory: Path, waiting: NotServingStandIn, cause: str
) -> Path | None:
    """Retry `copy` until it succeeds. Return its folder, or None if the peer's whole directory is gone.

    After each failure, `waiting` gets a new reason. It begins with `cause`, which says which files were lost."""
    await trio.sleep(DELAY_BEFORE_COPY_S)
    while True:
        try:
            try:
                directory.stat()
            except FileNotFoundError:
                return None
            return await copy()
        except (OSError, StoreError) as error:
            waiting.set_reason(
                f"{cause}, and it cannot copy its open files into {directory}: {getattr(error, 'strerror', None) or error}. "
                "It keeps trying. Do not kill it: these files may be the last copy of its data"
            )
        await trio.sleep(COPY_RETRY_PAUSE_S)
