"""The open database of a store. A process has one for each store, whatever paths its clients have given.

A program's threads call only `is_gone` and `is_usable`, so the rest may use locks (see the rule of
`shardkv.client.loop`).
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from weakref import WeakValueDictionary

from shardkv.embedded.folder import (
    EMBEDDED_STORE_STAMP,
    EMBEDDED_STORE_TABLES,
    STATE_DIR_NAME,
    as_client_errors,
    create_if_missing,
    open_and_upgrade_store,
)
from shardkv.embedded.forks import delay_forks
from shardkv.embedded.kvsrv_direct import DatabaseState
from shardkv.embedded.kvsrv_shared import SharedDatabaseState
from shardkv.errors import Unavailable
from shardkv.store.directory import device_and_inode_at
from shardkv.store.multi_process import LOCK_WAIT_POLL_S, MultiProcessEngine, write_lock
from shardkv.store.process_local import ProcessLocal

_FileIdentity = tuple[int, int]
_CTIME_GRANULARITY_NS = 1_100_000_000
"""Two changes of a directory within this time may get the same timestamp."""


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


class _OpenDatabaseRegistry:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        """The lock that guards the other fields and `Database.users`. Nobody waits for a disk while holding it."""
        self.databases: list[Database] = []
        self.opening: WeakValueDictionary[_FileIdentity | None, threading.Lock] = WeakValueDictionary()
        """A lock for each store that is being opened, so that only one thread opens it at a time."""


_registry = ProcessLocal(_OpenDatabaseRegistry)


class Database:
    """An open database and the number of its users. Get it with `acquire`, and give it back with `release`."""

    def __init__(self, folder: Path, common: DatabaseState) -> None:
        self.folder = folder
        self.common = common
        self.users = 1
        self.files = common.engine.files
        self._seen: tuple[int, int, int] | None = None
        self._closing = threading.Lock()

    def is_gone(self, only_data: bool = False) -> bool:
        """Return whether its directory or one of its files was deleted, moved or replaced.

        The open files still work, but nobody else sees them. `only_data` is cheaper, and enough to lose no write."""
        if not only_data:
            return self.files.has_lost_any()
        try:
            return self._data_is_gone()
        except OSError as error:
            if error.errno is None:  # the `TimeoutError` of a signal handler
                raise
            return self.files.has_lost_data()

    def _data_is_gone(self) -> bool:
        """Return whether the data file was deleted or replaced. It is checked only if the directory has changed,
        because on new kernels a `stat` of the file slows down the next write."""
        directory = os.stat(self.files.places[0])  # noqa: PTH116
        seen = directory.st_dev, directory.st_ino, directory.st_ctime_ns
        if seen != self._seen:
            is_old = time.time_ns() - directory.st_ctime_ns > _CTIME_GRANULARITY_NS
            if device_and_inode_at(self.files.places[1]) != self.files.identities[1]:
                return True
            self._seen = seen if is_old else None
        return False

    def is_usable(self) -> bool:
        """Return False after a failed commit, and if the database `is_gone`."""
        return not self.common.engine._fence_reason and not self.is_gone()

    def release(self) -> None:
        """Give the database back. The last user closes it."""
        with _registry().lock:
            self.users -= 1
            is_last = not self.users
        if is_last:
            self.close()

    def close(self) -> None:
        """Close the engine, or wait for the thread that is closing it."""
        with self._closing:
            if self in _registry().databases:
                self.common.fail(f"{self.folder} was replaced, or a commit to it has failed")
                with delay_forks():
                    self.common.writable.close()
                with _registry().lock:
                    _registry().databases.remove(self)


def acquire(folder: Path, shared: bool, now: Callable[[], float], keep_waiting: Callable[[], bool]) -> Database:
    """Return the open database of the store in `folder`, creating or opening it if necessary, and count one more user.

    `now` becomes the monotonic clock of an exclusive store. While another thread or process delays the opening,
    `keep_waiting` is polled, and False gives up. Raises `Refused` or `Unavailable`.
    """
    with as_client_errors(), ExitStack() as turn:
        with delay_forks():
            create_if_missing(folder)
        identity = device_and_inode_at(folder / STATE_DIR_NAME)
        with _registry().lock:
            opening = _registry().opening.setdefault(identity, threading.Lock())
        while not opening.acquire(timeout=LOCK_WAIT_POLL_S):  # another thread is opening this store
            if not keep_waiting():
                raise Unavailable(f"{folder} is still being opened")
        turn.callback(opening.release)
        for known in _registry().databases.copy():
            # The same directory under any path, or an earlier directory at this path.
            if known.files.identities[0] == identity or known.folder == folder:
                if known.is_usable() and _add_user(known, shared):
                    return known
                known.close()  # failed, replaced or without users: a process cannot have one path open twice
        database = _open_current_files(folder, shared, now, keep_waiting)
        with _registry().lock:
            _registry().databases.append(database)
        return database


def _open_current_files(
    folder: Path, shared: bool, now: Callable[[], float], keep_waiting: Callable[[], bool]
) -> Database:
    """Open a store. Repeat that if a file was replaced meanwhile: LMDB may have opened either one."""
    while True:
        database = Database(folder, _open(folder, shared, now, keep_waiting))
        if not database.is_gone():
            return database
        with delay_forks():
            database.common.writable.close()


def _add_user(database: Database, shared: bool) -> bool:
    """Add a user, or return False if the last one has just left. Raises `Unavailable` if it is open in the other
    mode."""
    with _registry().lock:
        if not database.users:
            return False
        if isinstance(database.common, SharedDatabaseState) != shared:
            raise Unavailable(
                f"{database.folder} is open in this process with shared={not shared}: "
                "give all its clients the same value, or close the others first"
            )
        database.users += 1
        return True


def _open(folder: Path, shared: bool, now: Callable[[], float], keep_waiting: Callable[[], bool]) -> DatabaseState:
    common: DatabaseState
    with ExitStack() as locked, ExitStack() as undo:
        if shared:
            # Processes join one at a time, because the first one checks and repairs the file, and starts the clock.
            locked.enter_context(write_lock(folder / STATE_DIR_NAME, keep_waiting))
        # A child would keep the file locks of a half-open database, and shut out other processes.
        locked.enter_context(delay_forks())
        if shared:
            joined = MultiProcessEngine.join(
                folder / STATE_DIR_NAME,
                EMBEDDED_STORE_TABLES,
                EMBEDDED_STORE_STAMP,
                lambda: open_and_upgrade_store(folder).close(),
            )
            undo.callback(joined.close)
            common = SharedDatabaseState(joined, _wall_ms)
        else:
            engine = open_and_upgrade_store(folder)
            undo.callback(engine.close)
            common = DatabaseState(engine, _wall_ms, now)
        undo.pop_all()
    return common
