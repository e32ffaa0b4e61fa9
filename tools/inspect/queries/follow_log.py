"""Follow a peer's log as it grows."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from shardkv.raftlog.codec import loads_stored, unpack_entry
from shardkv.raftlog.storage import index_key, read_base
from shardkv.raftlog.types import Entry
from shardkv.store.directory import DATA_FILE, LOCK_FILE, OWNER_FILE, has_owner
from shardkv.store.engine import CorruptRecord, ReadTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.inspect.disk.entry_json import DisplayStyle, describe_entry
from shardkv.tools.inspect.disk.peer_directory import OpenPeer, open_log
from shardkv.tools.inspect.disk.readable_entries import Gap, index_range, read_batch
from shardkv.tools.inspect.queries.dump_log import style_of
from shardkv.tools.inspect.stopped_peer_guard import PeerStarted, check_still_stopped
from shardkv.tools.inspect.text.formatting import Row

T = TypeVar("T")

POLL_S = 0.003
"""How often the number of the latest commit is read. Only if it has changed, the log is read."""
ALIVE_S = 0.5
"""How often it is checked whether the peer runs."""
OPENING_S = 30.0
"""How long a peer may write without knowing of its readers. One that has lost a lock file usually does so for a second."""
REMEMBERED = 8192
"""How many shown entries are remembered, to find out from where on the log was replaced."""


class LogTail:
    """What is new in a log since the last question. `next` is the first index that was not shown. Without `first` it
    begins after the last entry."""

    def __init__(self, engine: LmdbEngine, first: int | None) -> None:
        self._engine = engine
        self._seen: dict[int, int] = {}
        self._txnid = -1
        self._highest = 0
        with engine.read() as txn:
            self.next = first if first is not None else (index_range(txn)[1] or read_base(txn)[0].index) + 1

    def switch_engine(self, engine: LmdbEngine) -> None:
        """Go on in a log that was opened again."""
        self._engine, self._txnid = engine, -1

    def poll(self) -> Iterator[Row | Entry]:
        """Yield new entries, and {event: truncated | compacted | unreadable, from, to}.

        Yield nothing if there was no commit. Raises `StoreError`, and `PeerStarted`: then go on with `switch_engine`.
        """
        check_still_stopped()
        txnid = self._engine.last_txnid()
        if txnid == self._txnid:
            return
        complete = False
        while not complete:
            found, complete = self._checked_batch()
            yield from found
        self._txnid = txnid

    def _checked_batch(self) -> tuple[list[Row | Entry], bool]:
        """Read the next batch. If its pages may have been overwritten meanwhile, it is forgotten."""
        before = self.next, self._seen.copy()
        try:
            with self._engine.read() as txn:
                return self._read_batch(txn)
        finally:
            try:
                check_still_stopped()
            except PeerStarted:
                self.next, self._seen = before
                raise

    def _read_batch(self, txn: ReadTxn) -> tuple[list[Row | Entry], bool]:
        """Return the next events and entries, and whether they reach the end of the log."""
        news: list[Row | Entry] = []
        first_replaced = self._first_overwritten_index(txn)
        if first_replaced is not None:
            news.append({"event": "truncated", "from": first_replaced, "to": self.next - 1})
            for index in [index for index in self._seen if index >= first_replaced]:
                del self._seen[index]
            self.next = first_replaced
        base, _ = read_base(txn)
        # The peer has compacted entries before they could be shown.
        if base.index >= self.next:
            news.append({"event": "compacted", "from": self.next, "to": base.index})
            self.next = base.index + 1
        last = index_range(txn)[1]
        batch = read_batch(txn, self.next, last) if self.next <= last else []
        for item in batch:
            if isinstance(item, Gap):
                news.append({"event": "unreadable", "from": item.first, "to": item.last})
                self.next = item.last + 1
                continue
            news.append(item)
            self._seen[item.id.index] = item.id.term
            self.next = item.id.index + 1
            if len(self._seen) > REMEMBERED:
                del self._seen[next(iter(self._seen))]
        # A batch has a limited size. An empty one means that there is no more to read.
        is_complete = not batch or self.next > last
        return news, is_complete

    def _first_overwritten_index(self, txn: ReadTxn) -> int | None:
        """Return the first shown index that holds another entry now, or none now.

        The search goes backwards: if an entry is still the same, so are those before it. Compacted entries do not count.
        """
        base, _ = read_base(txn)
        first = None
        for index in reversed(self._seen):
            if index <= base.index:
                break
            try:
                payload = txn.get("entries", index_key(index))
            except CorruptRecord:
                # Damage is no proof that the entry was replaced.
                break
            if payload is not None and unpack_entry(loads_stored(payload)).id.term == self._seen[index]:
                break
            first = index
        return first

    def mark_shown(self, index: int) -> bool:
        """Record that an index is shown. Return whether it was shown before, with another entry."""
        before, self._highest = self._highest, max(self._highest, index)
        return index <= before


def follow(directory: Path, first: int | None = None) -> Iterator[Row]:
    """Yield new entries with the keys of `log --json` and `again`.

    `again` says that the index was shown before, with another entry. In between come {event: following | truncated |
    compacted | unreadable | stopped | started | idle}. An idle event comes every second, so that this process notices when
    its reader is gone. It runs as long as the process that has started it. Raises `StoreError`.
    """
    with ExitStack() as opened:
        files = _log_inodes(directory)

        def begin(peer: OpenPeer) -> tuple[OpenPeer, DisplayStyle, LogTail]:
            return peer, style_of(peer), LogTail(peer.log, first)

        peer, style, tail = _open(directory, opened, begin)
        name, running = peer.name, peer.running
        # `style.members` looks up earlier entries in `peer.log`, which `_reopen` closes.
        narrator = replace(style, members=None).make_formatter()
        yield {"event": "following", "peer": name, "from": tail.next, "running": running}
        parent = os.getppid()
        checked_at = time.monotonic()
        idle_sent_at = time.monotonic()
        # When the parent dies, this process gets another one.
        while os.getppid() == parent:
            try:
                for item in tail.poll():
                    if isinstance(item, Entry):
                        row = describe_entry(item, style, narrator)
                        yield {"peer": name, **row, "again": tail.mark_shown(item.id.index)}
                    else:
                        yield item
            except PeerStarted:
                # The peer does not know of this reader: it was stopped, or has another lock file now.
                _reopen(directory, opened, tail)
            now = time.monotonic()
            if now - checked_at >= ALIVE_S:
                checked_at = now
                # A peer that shrinks its log replaces the files, and the open ones no longer grow.
                if (present := _log_inodes(directory)) and present != files:
                    files = present
                    _reopen(directory, opened, tail)
                was_running, running = running, _is_peer_running(directory)
                if was_running != running:
                    yield {"event": "started" if running else "stopped"}
            if now - idle_sent_at >= 1.0:
                idle_sent_at = now
                yield {"event": "idle"}
            time.sleep(POLL_S)


def _reopen(directory: Path, opened: ExitStack, tail: LogTail) -> None:
    _open(directory, opened, lambda peer: tail.switch_engine(peer.log))


def _open(directory: Path, opened: ExitStack, read: Callable[[OpenPeer], T]) -> T:
    """Open the log in place of the one in `opened`, and `read` from it. Repeat both while the result may be invalid."""
    end = time.monotonic() + OPENING_S
    while True:
        with suppress(PeerStarted):  # all that counts was checked when it was read
            opened.close()
        try:
            peer = opened.enter_context(open_log(directory))
            try:
                return read(peer)
            finally:
                check_still_stopped()  # also before an error, which may come from overwritten pages
        except PeerStarted:
            if time.monotonic() > end:
                raise
        time.sleep(POLL_S)


def _log_inodes(directory: Path) -> list[int]:
    """Return the inodes of the log's files, which change when the peer shrinks it. The list is empty while one is missing."""
    try:
        return [(directory / "log" / name).stat().st_ino for name in (DATA_FILE, LOCK_FILE)]
    except OSError:
        return []


def _is_peer_running(directory: Path) -> bool:
    """Return whether a peer holds the lock of log/, according to the kernel's list if there is one."""
    if sys.platform != "linux":
        return has_owner(directory / "log")
    try:
        inode = f":{(directory / 'log' / OWNER_FILE).stat().st_ino} "
        with Path("/proc/locks").open() as stream:
            return any("FLOCK" in line and inode in line for line in stream)
    except OSError:
        return False
