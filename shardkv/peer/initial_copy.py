"""The initial copy: large shards that arrive in a new group, as in a join or a restore.

The recent past leaves it out. Recording it would slow the copy down, and mostly repeat what the source has.
A group that has or had keys keeps recording, because a gap would end their history.
"""

from __future__ import annotations

from collections.abc import Sequence

from shardkv.machine.shards import ABSENT_SHARD_RECORD, SHARDS_TABLE, ShardRecord, State, decode_record
from shardkv.machine.versioned import ROWS_TABLE
from shardkv.raftlog.storage import read_last_applied_time
from shardkv.raftlog.types import Entry
from shardkv.store.engine import ReadTxn
from shardkv.store.overlay import Layers

COPY_ENDS_AFTER_IDLE_MS = 10_000
"""The gap between two flushes that ends the initial copy. An idle group does not flush, so shards that arrive later are
not part of it."""

_OWNED_SHARD_STATES = (State.SERVING, State.FROZEN)


class InitialCopyDetector:
    """A detector of the initial copy. The copy begins when a new group has staged more than `large_bytes`. It ends at a
    pause, or at the first flush in which no shard arrives."""

    def __init__(self, large_bytes: int) -> None:
        self._has_history = False
        self._large_bytes = large_bytes
        self._running = False

    def continues_after(self, txn: ReadTxn, entries: Sequence[Entry], changes: Layers) -> bool:
        """Return whether the initial copy goes on after this flush. Call it for each flush, with the state before it.

        The result is False for the flush that installs the last shard, so all writes after the copy are recorded.
        Raises `StoreError`.
        """
        # A group that rejoins owns no shard, like a new one, but must keep its past. A running copy goes on, although
        # its own first shard has set `_has_history`.
        if self._has_history and not self._running:
            return False
        changed = {key: _decode_shard_record(key, payload) for key, payload in changes[SHARDS_TABLE].writes.items()}
        staged_bytes = sum(record.size for record in changed.values() if record.state is State.STAGING)
        if not self._running:
            # A small copy is cheap to record. `_has_history` knows only the flushes since this start, so the stored
            # records must show that the group is new.
            self._running = staged_bytes > self._large_bytes and not _owns_a_shard(txn)
        elif _follows_a_pause(txn, entries):
            self._running = False
        elif not staged_bytes:
            # A flush may fall between two shards of the copy: one is installed, and the next has not begun.
            self._running = _installs_a_shard(txn, changed)
        # History begins with the group's first keys. An empty shard writes no rows, and staged rows are not its keys
        # yet.
        if changes[ROWS_TABLE].writes and any(record.state is not State.STAGING for record in changed.values()):
            self._has_history = True
        return self._running and staged_bytes > 0


def _follows_a_pause(txn: ReadTxn, entries: Sequence[Entry]) -> bool:
    # `read_last_applied_time` is the group's time at the previous flush. A flush without entries shows no pause.
    return max((entry.time_ms for entry in entries), default=0) > read_last_applied_time(txn) + COPY_ENDS_AFTER_IDLE_MS


def _installs_a_shard(txn: ReadTxn, changed: dict[bytes, ShardRecord]) -> bool:
    return any(
        record.state in _OWNED_SHARD_STATES
        and _decode_shard_record(key, txn.get(SHARDS_TABLE, key)).state not in _OWNED_SHARD_STATES
        for key, record in changed.items()
    )


def _owns_a_shard(txn: ReadTxn) -> bool:
    return any(
        _decode_shard_record(key, payload).state in _OWNED_SHARD_STATES for key, payload in txn.scan(SHARDS_TABLE)
    )


def _decode_shard_record(key: bytes, payload: bytes | None) -> ShardRecord:
    return ABSENT_SHARD_RECORD if payload is None else decode_record(int.from_bytes(key, "big"), payload)
