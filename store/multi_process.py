"""A database that several processes, its *sharers*, have open for writing.

* Each sharer holds owner.lock shared (`share_ownership`), which keeps exclusive owners out.
* **Every write transaction, and every opening, holds the *write lock***: an `flock` on the database's directory. LMDB's
  own mutex is not enough. It does not cover extending the file, py-lmdb sometimes waits for it while holding the GIL,
  and an environment cannot be closed while a thread waits for it. The kernel frees the lock when its holder dies.
* The first sharer chooses the size of the map for all, so no process outgrows the map of another.
* owner.lock also holds what the sharers tell each other. It is never synced, and each first sharer empties it. Bytes 0
  to 19 are a process id for messages, JSON with the first sharer's choices follows, and the *scratch* space begins at
  `_OWNER_FILE_SCRATCH_OFFSET`.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

from shardkv.store import inherited
from shardkv.store.data_file import FAILED_COMMIT_FILE, read_failed_commit_txnid, read_file_sizes
from shardkv.store.directory import (
    _FLOCK_STRUCT,
    DATA_FILE,
    LOCK_FILE,
    SHARER_LOCK_RANGE,
    close_on_fork,
    end_ownership,
    has_foreign_byte_lock,
    has_sharers,
    lock_range,
    share_ownership,
    wrong_owner_hint,
)
from shardkv.store.engine import CannotOpen, StoreError, WriteTxn
from shardkv.store.held_files import HeldFiles
from shardkv.store.lmdb_engine import MAX_READERS as DEFAULT_READERS
from shardkv.store.lmdb_engine import (
    LmdbEngine,
    _open_env,
    _translate_open_errors,
    _writable_engines,
    is_lock_file_stale,
)
from shardkv.store.lock_file import prepare_lock_file, shrink_lock_file
from shardkv.store.map_size import map_size
from shardkv.store.presence import exists, is_symlink
from shardkv.store.stamp import Stamp, check_stamp, read_stamp
from shardkv.store.writer import CLOSE_TIMEOUT_S

MAX_READERS = 4096
"""The number of LMDB reader slots for all processes together. A process keeps one or two slots, and uses one more for
each further concurrent read."""
READER_SLOTS_WHEN_CLOSED = 256
"""The number of reader slots that stay allocated in lock.mdb while the database is closed. They are all that is
available if it is reopened on a full disk."""
WRITES_PER_DEAD_READER_CHECK = 64
"""The number of writes after which a process frees the slots of dead readers. Until then, those slots keep pages from
being reused."""
LOCK_WAIT_POLL_S = 0.05
"""How often a process that waits for the write lock calls `keep_waiting`, to see whether it should give up."""

_PID_FIELD_BYTES, _OWNER_FILE_SCRATCH_OFFSET, _READER_SLOT_BYTES = 20, 512, 64
_CLOSED_OWNER_FILE_BYTES = 4096
_REMOTE_FILE_SYSTEM_PREFIXES = (
    "nfs",
    "cifs",
    "smb",
    "9p",
    "virtiofs",
    "vboxsf",
    "prl_fs",
    "fakeowner",
    "fuse",
    "ceph",
    "afs",
    "lustre",
    "gpfs",
)
"""The name prefixes of file systems whose locks or memory maps may not be coherent."""


def why_not_shareable(path: Path) -> str:
    """Return why processes cannot safely share a database at `path`, or "" if they can. `path` need not exist."""
    if sys.platform != "linux" or not hasattr(fcntl, "F_OFD_SETLK"):
        return "it needs Linux"
    if _lacks_descriptor_locks():
        return "this kernel lacks open file description locks"
    try:
        _boot_and_pid_namespace_id()
        kind = _file_system_type(next(place for place in (path, *path.parents) if exists(place)))
    except OSError as error:
        return f"{error.filename} cannot be read{wrong_owner_hint(error)}"
    return (
        f"it needs a local file system, and this one is {kind}" if kind.startswith(_REMOTE_FILE_SYSTEM_PREFIXES) else ""
    )


def _lacks_descriptor_locks() -> bool:
    try:
        with Path(os.devnull).open("rb") as file:
            fcntl.fcntl(file, fcntl.F_OFD_GETLK, _FLOCK_STRUCT.pack(fcntl.F_RDLCK, os.SEEK_SET, *SHARER_LOCK_RANGE, 0))
    except OSError as error:
        return error.errno == errno.EINVAL  # after any other error, `share_ownership` finds out
    return False


def _file_system_type(path: Path) -> str:
    device = path.stat().st_dev
    for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n"):
        fields = line.split(b" ")
        if fields[2:3] == [b"%d:%d" % (os.major(device), os.minor(device))]:
            return os.fsdecode(fields[fields.index(b"-") + 1])
    return ""  # such as a subvolume of Btrfs


def _boot_and_pid_namespace_id() -> str:
    """Return a text that is equal for processes that have the same process ids, which LMDB relies on, and the same boot
    clock."""
    spaces = [Path("/proc/self/ns", name) for name in ("pid", "time")]
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return " ".join([boot, *(str(space.readlink()) for space in spaces if is_symlink(space))])


def _open_directory(path: Path) -> int:
    return close_on_fork(os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))


@contextmanager
def write_lock(path: Path, keep_waiting: Callable[[], bool] | None) -> Iterator[None]:
    """Hold the database's write lock during the block. Raises `OSError`, or `CannotOpen` as soon as `keep_waiting`
    returns False. If `keep_waiting` is None, it raises at once instead of waiting."""
    handle = _open_directory(path)
    try:
        if not _wait_for_write_lock(handle, keep_waiting):
            raise CannotOpen(f"{path} is locked by another process")
        yield
    finally:
        fcntl.flock(handle, fcntl.LOCK_UN)  # a process that is being forked has a copy of the descriptor
        end_ownership(handle)


def _wait_for_write_lock(handle: int, keep_waiting: Callable[[], bool] | None) -> bool:
    """Take the write lock, or return False.

    `flock` has no timeout, and polling would starve behind busy writers. So another thread waits, with a copy of the
    descriptor. If the caller has closed its own by then, closing the copy frees the lock again."""

    def wait(ended: threading.Event, copy: int) -> None:
        with suppress(OSError):
            fcntl.flock(copy, fcntl.LOCK_EX)
        end_ownership(copy)
        ended.set()

    while True:
        with suppress(BlockingIOError):
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        if keep_waiting is None:
            return False
        ended = threading.Event()
        threading.Thread(
            target=wait, args=(ended, close_on_fork(os.dup(handle))), name="shardkv lock", daemon=True
        ).start()
        while not ended.wait(LOCK_WAIT_POLL_S):
            if not keep_waiting():
                return False


def describe_lock_holder(path: Path) -> str:
    """Describe the process that holds the write lock, for an error message: "process PID" or "another process"."""
    with suppress(OSError):
        inode = f":{path.stat().st_ino}"
        for fields in map(str.split, Path("/proc/locks").read_text().splitlines()):
            if fields[1] == "FLOCK" and fields[5].endswith(inode):
                return f"process {fields[4]}"
    return "another process"


class MultiProcessEngine(LmdbEngine):
    """The engine of one sharer. Any number of threads may call `write`, which waits for the write lock."""

    def __init__(self, path: Path, env: Any, tables: Sequence[str], locks: ExitStack, owner: int) -> None:
        super().__init__(path, env, tables, locks)
        self.owner = owner
        """The descriptor of owner.lock."""
        self.waiting: dict[int, float] = {}
        """The threads that wait for the write lock, and since when by `time.monotonic`."""
        self._lmdb_locks = ExitStack()
        self._writes = count(1)
        self._failed_file = str(path / FAILED_COMMIT_FILE)
        self._close_s = CLOSE_TIMEOUT_S
        self._directory = -1
        """The descriptor for the write lock. It stays open, so a commit works when the process has run out of
        descriptors."""
        self._using_directory = threading.Lock()
        """`flock` does not keep apart the threads that use one descriptor."""

    @classmethod
    def join(
        cls, path: Path, tables: Sequence[str], expected: Stamp, check: Callable[[], object]
    ) -> MultiProcessEngine:
        """Open the database for writing, together with any other sharers. The caller holds the write lock. If there is
        no other sharer, `check` is called first: it must open the database exclusively, which checks and repairs the
        file, and close it. Raises as `LmdbEngine.open`."""
        real = path.resolve()
        if (before := _writable_engines.get(real)) is not None:
            if before._pid == os.getpid():
                raise CannotOpen(f"{path} is open in this process already")
            before._abandon()
        with _translate_open_errors(path), ExitStack() as undo:
            if not has_sharers(path):
                check()
            elif not exists(path / DATA_FILE):  # LMDB would create an empty one
                raise CannotOpen(f"{path} is not a database: {DATA_FILE} is missing")
            locks = undo.enter_context(ExitStack())
            owner, is_first = share_ownership(path)
            locks.callback(end_ownership, owner)
            # py-lmdb takes the mutex of LMDB's table of readers while holding the GIL. A process that was stopped with
            # that mutex would freeze all others. A spare transaction keeps its slot, so the usual read does not need
            # the mutex.
            map_bytes = _agree_on_map_bytes(path, owner, is_first)
            readers = _allocate_reader_slots(path) if is_first else DEFAULT_READERS
            lmdb_locks = locks.enter_context(ExitStack())
            files = HeldFiles(path, owner, lmdb_locks)
            env = _open_env(path, len(tables), map_bytes, create=False, readers=readers, spare=1)
            inherited.keep_env_from_being_freed(env, locks)
            undo.callback(env.close)
            env.reader_check()
            env.begin().abort()
            files.hold_lmdb_locks(owner)
            # The first sharer's `check` has replaced a stale one. It cannot be replaced while there are other sharers,
            # because they would keep using the old one.
            if is_lock_file_stale(env):
                raise CannotOpen(
                    f"{path / LOCK_FILE} does not match {DATA_FILE}: close the store in all processes, and open it again"
                )
            engine = cls(path, env, tables, locks, owner)
            engine.files, engine._lmdb_locks = files, lmdb_locks
            with engine.read() as txn:
                check_stamp(expected, read_stamp(txn, str(path)), str(path))
            engine._directory = _open_directory(path)
            undo.pop_all()
        _writable_engines[real] = engine
        return engine

    @contextmanager
    def write(self) -> Iterator[WriteTxn]:
        """See `Engine.write`."""
        thread = threading.get_ident()
        self.waiting[thread] = time.monotonic()
        try:
            with self._write_lock():
                del self.waiting[thread]
                with super().write() as txn:
                    if (
                        os.access(self._failed_file, os.F_OK)
                        and read_failed_commit_txnid(self.path) == self.last_txnid() + 1
                    ):
                        # The disk may have the meta page of that commit, whose pages this one is about to overwrite.
                        # LMDB has restored the old meta page, but only in the page cache.
                        self._env.sync(True)
                    if not next(self._writes) % WRITES_PER_DEAD_READER_CHECK:
                        self.check_readers()
                    yield txn
        finally:
            self.waiting.pop(thread, None)

    @contextmanager
    def _write_lock(self) -> Iterator[None]:
        self._check()  # a forked process may have inherited `_using_directory` locked
        try:
            with self._using_directory:
                self._check()
                fcntl.flock(self._directory, fcntl.LOCK_EX)
                try:
                    yield
                finally:
                    fcntl.flock(self._directory, fcntl.LOCK_UN)
        finally:
            if self._fence_reason:
                self._close_directory()

    def close(self) -> None:
        """See `LmdbEngine.close`. It does not wait for a thread that waits for the write lock."""
        super().close()
        self._close_directory()

    def _trim_for_closing(self, spare_bytes: Callable[[int], int]) -> None:
        """Give space back only as the last sharer, because the others count on the reserve. Each sharer releases its
        own lock before it checks for others, so the last one always finds none. Whoever else has the write lock then is
        joining, or trimming too."""
        self._lmdb_locks.close()
        lock_range(self.owner, fcntl.F_UNLCK, *SHARER_LOCK_RANGE)
        if self.has_other_sharers():
            return
        with write_lock(self.path, None):
            if not self.has_other_sharers():
                super()._trim_for_closing(spare_bytes)
                if os.fstat(self.owner).st_size > _CLOSED_OWNER_FILE_BYTES:
                    os.ftruncate(self.owner, _CLOSED_OWNER_FILE_BYTES)
                shrink_lock_file(self.path, _reader_table_bytes(READER_SLOTS_WHEN_CLOSED))

    def _close_directory(self) -> None:
        """Close the write lock's descriptor. If a thread is using the descriptor, that thread closes it afterwards."""
        if self._pid == os.getpid() and self._using_directory.acquire(blocking=False):
            handle, self._directory = self._directory, -1
            self._using_directory.release()
            end_ownership(handle)

    def has_other_sharers(self) -> bool:
        """Return whether another process shares the database. No process can join while the caller holds the write
        lock."""
        return has_foreign_byte_lock(self.owner, *SHARER_LOCK_RANGE)

    def waited_s(self) -> float:
        """Return for how long a write of this process has been waiting for the write lock. 0 if none is."""
        since = self.waiting.copy().values()
        return time.monotonic() - min(since) if since else 0.0

    def read_scratch(self, at: int, length: int) -> bytes:
        """Read up to `length` bytes at offset `at` of the scratch space in owner.lock. The result may be short, or torn
        by a concurrent write. Raises `StoreError`."""
        self._check()
        try:
            return os.pread(self.owner, length, _OWNER_FILE_SCRATCH_OFFSET + at)
        except OSError as error:
            if error.errno is None:  # the `TimeoutError` of a signal handler
                raise
            raise StoreError(f"{self.path}: {error}") from error

    def write_scratch(self, at: int, data: bytes) -> bool:
        """Write `data` at offset `at` of the scratch space in owner.lock. The caller holds the write lock.

        Return False if the disk is full; a part may have been written. Raises `OSError`.
        """
        try:
            while data:
                written = os.pwrite(self.owner, data, _OWNER_FILE_SCRATCH_OFFSET + at)
                at, data = at + written, data[written:]
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
        return not data

    def truncate_scratch(self, length: int) -> None:
        """Truncate the scratch space in owner.lock to `length` bytes. The caller holds the write lock. Raises
        `OSError`."""
        os.ftruncate(self.owner, _OWNER_FILE_SCRATCH_OFFSET + length)


def _reader_table_bytes(readers: int) -> int:
    return _READER_SLOT_BYTES * (readers + 2)


def _allocate_reader_slots(path: Path) -> int:
    """Let the first sharer allocate the table of readers, and return how many to ask LMDB for. LMDB uses all that fit
    into the file, so a full disk gets the default. A longer file would have holes (see `shardkv.store.lock_file`)."""
    prepare_lock_file(path)
    try:
        with (path / LOCK_FILE).open("r+b") as table:
            os.posix_fallocate(table.fileno(), 0, _reader_table_bytes(MAX_READERS))  # type: ignore[attr-defined, unused-ignore]
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return DEFAULT_READERS
    return MAX_READERS


def _agree_on_map_bytes(path: Path, owner: int, is_first: bool) -> int:
    """Return the size of the sharers' map.

    The first sharer writes its choices, and the others read them. Raises `CannotOpen` if this process cannot join."""
    if is_first:
        os.ftruncate(owner, _PID_FIELD_BYTES)  # it keeps its first block, which a full disk would not give back
        choices = {"system": _boot_and_pid_namespace_id(), "map_bytes": map_size(read_file_sizes(path).needed_bytes)}
        os.pwrite(
            owner, json.dumps(choices).encode().ljust(_OWNER_FILE_SCRATCH_OFFSET - _PID_FIELD_BYTES), _PID_FIELD_BYTES
        )
    try:
        found = json.loads(os.pread(owner, _OWNER_FILE_SCRATCH_OFFSET - _PID_FIELD_BYTES, _PID_FIELD_BYTES))
        system, map_bytes = found["system"], int(found["map_bytes"])
    except ValueError, KeyError, TypeError:
        raise CannotOpen(f"{path} has an unreadable owner.lock: close the store in all processes first") from None
    if system != _boot_and_pid_namespace_id():
        raise CannotOpen(
            f"{path} is in use in another container or on another machine: to share data there, use a cluster"
        )
    os.pwrite(owner, (b"%d\n" % os.getpid()).ljust(_PID_FIELD_BYTES), 0)
    return map_bytes
