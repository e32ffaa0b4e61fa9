"""The open database of a store. A process has one for each store, whatever paths its clients have given.

Only shardkv's own threads call this module, so it may use locks (see the rule of `shardkv.client.loop`).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from weakref import WeakValueDictionary

from shardkv.embedded.folder import STAMP, STATE, TABLES, as_client_errors, create_if_missing, open_for_keys
from shardkv.embedded.forks import no_fork
from shardkv.embedded.kvsrv_direct import Common
from shardkv.embedded.kvsrv_shared import SharedCommon
from shardkv.errors import Unavailable
from shardkv.store.multi_process import ASK_S, MultiProcessEngine, write_lock
from shardkv.store.process_local import ProcessLocal

_Identity = tuple[int, int]


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


def _identity(path: Path) -> _Identity | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino


class _Registry:
    def __init__(self) -> None:
        self.lock = threading.Lock()
        """Guards the other fields and `Database.users`. Nobody waits for a disk while holding it."""
        self.databases: list[Database] = []
        self.opening: WeakValueDictionary[_Identity | None, threading.Lock] = WeakValueDictionary()
        """The openers of one store take turns."""


_registry = ProcessLocal(_Registry)


class Database:
    """Get it with `acquire`, and give it back with `release`."""

    def __init__(self, folder: Path, common: Common) -> None:
        self.folder = folder
        self.common = common
        self.users = 1
        self.identity = _identity(folder / STATE)
        self._closing = threading.Lock()

    def is_gone(self) -> bool:
        """Whether its directory was deleted, moved or replaced. The open files still work, but nobody else sees them."""
        try:
            found = self.common.engine.path.stat()
        except OSError as error:
            if error.errno is None:  # the `TimeoutError` of a signal handler
                raise
            return isinstance(error, FileNotFoundError | NotADirectoryError)
        return (found.st_dev, found.st_ino) != self.identity

    def is_usable(self) -> bool:
        """False after a failed commit, and if its directory was deleted or replaced."""
        return not self.common.engine._over and not self.is_gone()

    def release(self) -> None:
        """The last user closes it."""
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
                with no_fork():
                    self.common.writable.close()
                with _registry().lock:
                    _registry().databases.remove(self)


def acquire(folder: Path, shared: bool, now: Callable[[], float], keep_waiting: Callable[[], bool]) -> Database:
    """The database of a store, which is created or opened if necessary. `now` becomes the monotonic clock of an exclusive
    one. `keep_waiting` is asked while somebody else delays this. Raises `Refused` or `Unavailable`."""
    with as_client_errors(), ExitStack() as turn:
        with no_fork():
            create_if_missing(folder)
        identity = _identity(folder / STATE)
        with _registry().lock:
            opening = _registry().opening.setdefault(identity, threading.Lock())
        while not opening.acquire(timeout=ASK_S):
            if not keep_waiting():
                raise Unavailable(f"{folder} is still being opened")
        turn.callback(opening.release)
        for known in _registry().databases.copy():
            if known.identity == identity or known.folder == folder:
                if known.is_usable() and _use(known, shared):
                    return known
                known.close()
        database = Database(folder, _open(folder, shared, now, keep_waiting))
        with _registry().lock:
            _registry().databases.append(database)
        return database


def _use(database: Database, shared: bool) -> bool:
    """False if its last user has just left."""
    with _registry().lock:
        if not database.users:
            return False
        if isinstance(database.common, SharedCommon) != shared:
            raise Unavailable(
                f"{database.folder} is open in this process with shared={not shared}: "
                "give all its clients the same value, or close the others first"
            )
        database.users += 1
        return True


def _open(folder: Path, shared: bool, now: Callable[[], float], keep_waiting: Callable[[], bool]) -> Common:
    common: Common
    with ExitStack() as locked, ExitStack() as undo:
        if shared:
            locked.enter_context(write_lock(folder / STATE, keep_waiting))
        locked.enter_context(no_fork())
        if shared:
            joined = MultiProcessEngine.join(folder / STATE, TABLES, STAMP, lambda: open_for_keys(folder).close())
            undo.callback(joined.close)
            common = SharedCommon(joined, _wall_ms)
        else:
            engine = open_for_keys(folder)
            undo.callback(engine.close)
            common = Common(engine, _wall_ms, now)
        undo.pop_all()
    return common
