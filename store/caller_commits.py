"""Commits in a program's own threads, which take turns with a writer thread.

A program's thread can be interrupted between any two lines: by Ctrl-C, by a signal handler, or by a `__del__`. These
may raise, wait for another thread, or use the database themselves. So:

**The rule of this module**: such a thread holds no lock while it runs Python code. It first collects its writes in a
`BufferedWriteTxn`, which reads the last commit. Then one call into C takes the turn, writes, commits, and passes the
turn on. Python runs signal handlers only before and after that call. If another commit came in between, the draft is
void.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from itertools import chain, cycle
from operator import call
from types import MethodDescriptorType
from typing import Any

import lmdb

from shardkv.store.data_file import record_failed_commit
from shardkv.store.engine import MAX_KEY_BYTES, CommitFailed, EngineInfo, NumberedReadTxn, StoreError, WriteTxn
from shardkv.store.failpoints import DurableStepFailpoints, Failpoint
from shardkv.store.lmdb_engine import LmdbEngine, _format_lmdb_error, _WriteTxn
from shardkv.store.records import add_checksum_header, verify_and_unwrap_record

_LMDB_TRANSACTION_CLASS: Any = lmdb.Transaction
LMDB_IS_C_EXTENSION = isinstance(_LMDB_TRANSACTION_CLASS.commit, MethodDescriptorType)
"""False if the package `lmdb` uses its pure-Python variant. Then the module's rule cannot be kept, so drafts must not
be used."""


class _CommitTurn:
    """The right to make the next commit. It is taken once, with `take`, which raises `IndexError` for everybody
    else."""

    __slots__ = ("take", "until_passed")

    def __init__(self) -> None:
        self.take = [True].pop
        self.until_passed = threading.Lock()
        self.until_passed.acquire()


class BufferedWriteTxn:
    """A *draft*: a transaction that buffers its writes in memory, on top of the last commit. It has the `get`, `put`
    and `delete` of a `WriteTxn`. Call `end` before committing the draft, and also if it is discarded."""

    __slots__ = ("_dbs", "_txn", "_writes", "end", "new_bytes", "number", "turn")

    def __init__(self, turn: _CommitTurn, txn: Any, dbs: dict[str, Any]) -> None:
        self.turn = turn
        self.number: int = txn.id() + 1
        """The transaction number that the draft's commit will have."""
        self.end: Callable[[], None] = txn.abort
        self.new_bytes = 0
        """An upper bound on the bytes that the commit adds, assuming that each change takes a page."""
        self._txn = txn
        self._dbs = dbs
        self._writes: dict[tuple[str, bytes], bytes | None] = {}

    def get(self, table: str, key: bytes) -> bytes | None:
        """See `ReadTxn.get`."""
        if (table, key) in self._writes:
            return self._writes[table, key]
        try:
            record = self._txn.get(key, None, self._dbs[table])
        except lmdb.Error as error:
            raise StoreError(f"table {table!r}: {error}") from error
        return None if record is None else verify_and_unwrap_record(table, key, record)

    def put(self, table: str, key: bytes, payload: bytes) -> None:
        """See `WriteTxn.put`."""
        assert 0 < len(key) <= MAX_KEY_BYTES, "the caller has checked the key"
        self._writes[table, key] = payload
        self.new_bytes += len(payload) + _PAGE_BYTES

    def delete(self, table: str, key: bytes) -> None:
        """Delete a key, if it exists."""
        self._writes[table, key] = None
        self.new_bytes += _PAGE_BYTES

    def estimate(self) -> WriteTxn:
        """Return a stand-in transaction with the sizes that `Reserve.commit_shortfall` needs."""
        txn = _WriteTxn(None, {})
        txn.changes, txn.new_bytes = len(self._writes), self.new_bytes
        return txn

    def write_iterators(self, txns: Iterator[Any]) -> list[Iterator[Any]]:
        """Return one lazy iterator for each buffered write. Consuming it makes that write in the next LMDB transaction
        from `txns`, without running Python code."""
        dbs = self._dbs
        return [
            map(_LMDB_TRANSACTION_CLASS.delete, txns, (key,), (b"",), (dbs[table],), strict=False)
            if payload is None
            else map(
                _LMDB_TRANSACTION_CLASS.put,
                txns,
                (key,),
                (add_checksum_header(table, key, payload),),
                *_DEFAULT_PUT_ARGUMENTS,
                (dbs[table],),
                strict=False,
            )
            for (table, key), payload in self._writes.items()
        ]


_PAGE_BYTES = 4096
_DEFAULT_PUT_ARGUMENTS = ((True,), (True,), (False,))
"""LMDB's defaults for `dupdata`, `overwrite` and `append`. `map` cannot name an argument."""


def _failpoint_iterator(point: Failpoint) -> Iterable[None]:
    """Return an iterator that reaches the failpoint.

    A failpoint is Python code, so it is a part of the commit only while a test has set it."""
    return map(call, (point.reach,)) if point.spec else ()


class ThreadSharedEngine:
    """An `Engine` that a writer thread shares with the program's own threads. The writer thread uses `write`, which
    waits for its turn. All other threads use `draft` and `commit`, and never wait for a turn."""

    def __init__(self, engine: LmdbEngine, close_s: float) -> None:
        """`close` waits at most `close_s` for a commit."""
        self.tables = engine.tables
        self._engine = engine
        self._dbs = dict(engine._dbs)
        self._begin = partial(engine._env.begin, None, None, True)
        self._close_s = close_s
        self._turn = _CommitTurn()

    # --- in a program's thread -----------------------------------------------------------------------------------

    def draft(self) -> BufferedWriteTxn:
        """Begin a draft above the last commit. Raises `StoreError`."""
        turn = self._turn  # first, so that the draft reads no commit that is older than the turn
        self._engine._check()
        try:
            return BufferedWriteTxn(turn, self._engine._env.begin(), self._dbs)
        except lmdb.Error as error:
            raise StoreError(f"{self._engine.path}: {error}") from error

    def commit(self, draft: BufferedWriteTxn, step: DurableStepFailpoints, before: Iterable[object]) -> bool:
        """Make `draft` durable. Return False, with nothing written, if another commit has taken the draft's turn. The
        iterable `before` is consumed just before the commit, and must run no Python code. Raises `CommitFailed`; then
        the engine is fenced."""
        turn = draft.turn
        begun: list[Any] = []
        txns = cycle(begun)
        done: list[object] = []
        # Nothing happens yet: these are iterators.
        calls = chain(
            map(call, (turn.take,)),
            _failpoint_iterator(step.begin),
            map(begun.append, map(call, (self._begin,))),
            *draft.write_iterators(txns),
            _failpoint_iterator(step.commit),
            before,
            map(_LMDB_TRANSACTION_CLASS.commit, begun),
            _failpoint_iterator(step.done),
            map(setattr, (self,), ("_turn",), (_CommitTurn(),), strict=False),
            map(call, (turn.until_passed.release,)),
        )
        try:
            done.extend(calls)
        except BaseException as error:  # tidy: whatever stops a commit, the turn must be passed on
            if done and self._turn is turn:
                self._engine._fence_reason = self._engine._fence_reason or "is fenced: a commit to it failed"
                try:
                    self._abort_txns(begun, draft.number, error)
                finally:
                    self._pass_turn(turn)
                if isinstance(error, Exception):
                    raise CommitFailed(
                        f"a commit to {self._engine.path} failed: {_format_lmdb_error(error)}"
                    ) from error
            elif not done and isinstance(error, IndexError):
                return False
            raise
        return True

    def _abort_txns(self, begun: list[Any], number: int, error: BaseException) -> None:
        for txn in begun:
            try:
                txn.id()
            except lmdb.Error:  # the transaction has ended, so its commit was attempted
                if isinstance(error, lmdb.Error):
                    record_failed_commit(self._engine.path, number)
            txn.abort()

    def is_file_short(self) -> bool:
        """Return whether the file needs a `write`, even an empty one, to get its full length.

        `commit` does not extend it: without the turn, that could cut off what a later commit has added."""
        try:
            return bool(self._engine._missing_length())
        except (StoreError, OSError) as error:
            if isinstance(error, OSError) and error.errno is None:  # the `TimeoutError` of a signal handler
                raise
            return False

    # --- as `Engine` ---------------------------------------------------------------------------------------------

    def _take_turn(self, wait_s: float = -1) -> _CommitTurn | None:
        """Wait for the turn to commit, and take it. Return None if a single commit holds the turn for `wait_s`
        seconds."""
        while True:
            turn = self._turn
            with suppress(IndexError):
                turn.take()
                return turn
            if not turn.until_passed.acquire(timeout=wait_s):
                return None
            turn.until_passed.release()

    def _pass_turn(self, turn: _CommitTurn) -> None:
        self._turn = _CommitTurn()
        turn.until_passed.release()

    @contextmanager
    def write(self) -> Iterator[WriteTxn]:
        """See `Engine.write`."""
        turn = self._take_turn()
        assert turn is not None
        try:
            with self._engine.write() as txn:
                yield txn
        finally:
            self._pass_turn(turn)

    def read(self) -> AbstractContextManager[NumberedReadTxn]:
        """See `Engine.read`."""
        return self._engine.read()

    def info(self) -> EngineInfo:
        """See `Engine.info`."""
        return self._engine.info()

    def size_bytes(self, tables: Sequence[str]) -> int:
        """See `Engine.size_bytes`."""
        return self._engine.size_bytes(tables)

    def fence(self) -> None:
        """See `Engine.fence`."""
        self._engine.fence()

    def close(self) -> None:
        """See `Engine.close`. If a commit hangs, the files stay open until the process ends."""
        self.fence()
        if (turn := self._take_turn(self._close_s)) is not None:
            try:
                self._engine.close()
            finally:
                self._pass_turn(turn)
