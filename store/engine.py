"""What a database can do: the protocols that all engines and writers implement.

An `Engine` is one database. It has named tables of keys and payloads, in the order of the keys. Transactions are
synchronous on purpose: no write transaction may last over an `await`. The engine adds a version and a checksum to each
payload and checks them at every read (`shardkv.store.records`). A damaged record raises `CorruptRecord` and is never
skipped.

A `Writer` runs write transactions away from the event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol

from shardkv.store.errors import StoreError as StoreError
from shardkv.store.failpoints import DurableStepFailpoints

MAX_KEY_BYTES = 511
"""The longest key, in bytes. LMDB has this limit."""


class CorruptRecord(StoreError):
    """A record is damaged. `table` and `key` say which one."""

    def __init__(self, table: str, key: bytes, why: str) -> None:
        super().__init__(f"corrupt record in table {table!r}, key {key.hex()}: {why}")
        self.table = table
        self.key = key
        self.why = why


class FormatMismatch(StoreError):
    """The directory belongs to another cluster, group or peer, or has another format."""


class CannotOpen(StoreError):
    """The directory does not exist, exists already, is in use or is damaged. The text says which."""


class DamagedFile(CannotOpen):
    """The database's file is damaged or too short. Nothing in it can be trusted."""


class CommitFailed(StoreError):
    """A commit has failed. Its data may or may not be on disk. So the peer must exit and recover; it must not try
    again."""


class EngineFenced(StoreError):
    """The engine was fenced, because its peer is ending. Nothing reaches the disk any more."""


def bad_key_error(table: str, key: bytes) -> StoreError:
    """Make the error for a key that is empty or too long."""
    return StoreError(f"a key of {len(key)} bytes in table {table!r}, allowed are 1 to {MAX_KEY_BYTES}")


class ReadTxn(Protocol):
    """A view of all tables as they were at one commit. Use it only inside its `with` block and on one thread."""

    def get(self, table: str, key: bytes) -> bytes | None:
        """Return the payload of `key`, or None. Raises `CorruptRecord`."""
        ...

    def scan(
        self, table: str, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield all (key, payload) with start <= key < stop, in the order of the keys or in reverse. `stop=None` means
        the end of the table.

        Read the iterator to its end before you write to the same table in the same transaction.
        """
        ...

    def last(self, table: str, start: bytes = b"", stop: bytes | None = None) -> tuple[bytes, bytes] | None:
        """Return the (key, payload) with the greatest key in start <= key < stop, or None."""
        ...


class NumberedReadTxn(ReadTxn, Protocol):
    """A read transaction that knows the commit that it reads."""

    @property
    def txnid(self) -> int:
        """The number of the commit. In one database, equal numbers always mean equal contents."""
        ...


class WriteTxn(ReadTxn, Protocol):
    """A transaction that can also write. It sees its own writes."""

    def put(self, table: str, key: bytes, payload: bytes, *, append: bool = False) -> None:
        """Store a payload. With `append`, the key must be greater than all keys of the table; otherwise `StoreError`
        is raised."""
        ...

    def _put_rows(self, table: str, rows: Sequence[tuple[bytes, bytes]], *, append: bool = False) -> None:
        """Store each (key, payload) of `rows`, much faster than separate calls of `put`.

        No key may occur twice. After an error, some may be stored.
        """
        ...

    def delete(self, table: str, key: bytes) -> bool:
        """Delete a key. False if it did not exist."""
        ...

    def delete_range(self, table: str, start: bytes, stop: bytes | None, *, limit: int | None = None) -> int:
        """Delete start <= key < stop, in the order of the keys, but at most `limit` of them. Returns how many were
        deleted."""
        ...


@dataclass(frozen=True, slots=True)
class EngineInfo:
    """The sizes of a database, in bytes, and the number of its last transaction."""

    map_size_bytes: int
    used_bytes: int
    last_txnid: int
    free_pages: int
    """Free pages inside `used_bytes`. Some of them cannot be used until a reader ends."""
    readers: int
    page_size_bytes: int = 4096
    disk_free_bytes: int = 1 << 62
    """Free space on the disk, into which the file can grow."""

    @property
    def writable_bytes(self) -> int:
        """How much can still be written, on the disk and in LMDB's map, with the free pages inside the file."""
        growth = min(self.map_size_bytes - self.used_bytes, self.disk_free_bytes)
        return growth + self.free_pages * self.page_size_bytes


class Engine(Protocol):
    """One database with a fixed set of tables. It has one writer at a time and any number of readers."""

    tables: tuple[str, ...]

    def read(self) -> AbstractContextManager[NumberedReadTxn]:
        """Read the last commit. Several read transactions may be open at once, also during a write."""
        ...

    def write(self) -> AbstractContextManager[WriteTxn]:
        """Write one transaction. It is durable if the block ends normally. If the block raises, nothing is written.
        If the commit itself fails, `CommitFailed` is raised and the engine is fenced. Raises `StoreError` if another
        write transaction is open."""
        ...

    def info(self) -> EngineInfo:
        """Return the sizes. It is cheap enough to be called every second."""
        ...

    def size_bytes(self, tables: Sequence[str]) -> int:
        """Return how much space these tables take."""
        ...

    def fence(self) -> None:
        """Make every later call raise `EngineFenced`, also inside open transactions.

        A scan may go on until it next asks the engine. Never blocks, and may be called again."""
        ...

    def close(self) -> None:
        """Close the files. Every later call raises `EngineFenced`. May be called again."""
        ...


class Writer(Protocol):
    """The runner of write jobs for one engine, in order, each in its own transaction.

    `on_done(result)` is called on the event loop's thread when the job's transaction is durable, in the order of the
    jobs. If a job raises or a commit fails, the writer calls `on_fatal(exception)` once, and no `on_done` after it.
    """

    @property
    def engine(self) -> Engine: ...

    @property
    def busy_since(self) -> float | None:
        """When the oldest unfinished job was submitted, in the loop's time; None if there is none."""
        ...

    @property
    def unfinished(self) -> int:
        """The number of jobs that are running or waiting."""
        ...

    @property
    def finished(self) -> int:
        """A progress counter: the number of finished jobs plus the number of failed checks for disk space. If it does
        not grow while the writer is busy, the disk hangs."""
        ...

    @property
    def waits_for_space(self) -> bool:
        """Whether the current job is waiting for disk space before its commit. This does not count as a stall."""
        ...

    def missing_bytes(self) -> int:
        """Return how much disk space must be freed before the writer should get new work, even deletes; 0 if none."""
        ...

    def submit[T](
        self, job: Callable[[WriteTxn], T], on_done: Callable[[T], Any], step: DurableStepFailpoints | None = None
    ) -> None:
        """Queue a job. `step` names it for failpoints. Never blocks. After `fence()` or a failure the job is
        dropped."""
        ...

    def submit_inline[T](
        self, job: Callable[[WriteTxn], T], on_done: Callable[[T], Any], step: DurableStepFailpoints | None = None
    ) -> None:
        """Submit a short job, which the writer may run on the event loop's thread. Call `commit_inline` afterwards,
        before the loop goes on. If the disk lacks space, the job's transaction is aborted, and it runs again later."""
        ...

    def commit_inline(self) -> bool:
        """Run the job that `submit_inline` has deferred. Return True if it is now durable and its `on_done` was called.
        Return False if there was no such job, or if it continues in the background."""
        ...

    def fence(self) -> None:
        """Start no more jobs and call no more `on_done`. Fences the engine too."""
        ...

    async def drain(self) -> None:
        """Wait until all jobs so far are done, or until the writer is fenced or waits for space."""
        ...

    def close(self) -> None:
        """Stop the writer after the current job. Waiting jobs are dropped, and no more `on_done` is called. The engine
        stays open."""
        ...
