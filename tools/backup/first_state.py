"""The initial state and log of each peer of a restored group.

They look like the result of a snapshot at `RESTORED_GROUP_BASE_LOG_ID`: a state that has the shards, and an empty log
that begins after it. So a new member, or a peer that has lost its state, gets a snapshot, and never replays a log that
lacks the keys.

**The rule**: all peers of a group get copies of one state. A state that was written separately would have other
timestamps, and so another hash. It cannot be written while the backup is read: a row's key in the database includes
the number of the first configuration, which depends on the counts of all shards.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.pages import RowColumns, store_rows
from shardkv.machine.shards import ShardRecord, State, recorded_shards, shard_key_prefix
from shardkv.machine.versioned import HASH_MODULUS, ROWS_TABLE, SHARD_KEY_PREFIX_BYTES, row_hashes
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import AppliedAt
from shardkv.raftlog.storage import (
    SlotEngine,
    SlotWriteTxn,
    init_log_of_new_voter,
    write_hard_state,
    write_log_reset_to_snapshot,
    write_slot_switch,
)
from shardkv.raftlog.types import RESTORED_GROUP_BASE_LOG_ID, HardState, Membership
from shardkv.store.engine import Engine, ReadTxn, StoreError, WriteTxn
from shardkv.store.records import prefix_stop
from shardkv.tools.backup.file import ByteProgressCallback, no_progress
from shardkv.tools.backup.floor import min_config_num_for_change_counter
from shardkv.tools.backup.source import ReadOnlyShardRows
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_PAGE_BYTES
from shardkv.wire.protocol import Install, InstallChunk
from shardkv.wire.shard_copy import decode_positions_and_payloads, restored_summary_with_floor

MAX_TRANSACTION_BYTES = 8 << 20
"""The number of bytes of rows after which a transaction is committed. LMDB keeps a transaction's pages in memory until
then."""
ROW_OVERHEAD_BYTES = 64
"""The estimated overhead of a row beyond its key and value, in a database or in memory."""


class _AppendingTxn(SlotWriteTxn):
    """A write transaction that stores rows in LMDB's append mode, which skips the search and fills each page. Shards
    and keys must be written in order."""

    def _put_rows(self, table: str, rows: Sequence[tuple[bytes, bytes]], *, append: bool = False) -> None:
        super()._put_rows(table, rows, append=True)


@dataclass(frozen=True)
class RestoredGroupState:
    """The initial state of a restored group, which can be written to a database and verified.

    The group serves the shards `owned` (in ascending order) out of the cluster's `shards`, with the rows in `keys`. New
    versions begin above `floor`.
    """

    keys: ReadOnlyShardRows
    shards: int
    owned: Sequence[int]
    floor: int
    wall_ms: Callable[[], int]
    progress: ByteProgressCallback = no_progress

    def estimated_bytes(self) -> int:
        """Estimate the size of the database, whose pages may be half empty. Keys that expire are stored twice."""
        summaries = map(self.keys.summary, self.owned)
        return sum((4 if one.time_ms else 2) * (one.size + one.rows * ROW_OVERHEAD_BYTES) for one in summaries)

    def write(self, engine: Engine, membership: Membership, wait_for_space: Callable[[], None] = lambda: None) -> None:
        """Write this state into the empty database `engine`. It must not be used before `verify` has passed. Raises
        `StoreError`.

        Each shard is begun and installed with the commands of a move. In between, its rows are stored as a chunk would
        store them, but without a chunk's checks and hashes: the backup's reader has done those, and `verify` finds any
        change since.
        """
        machine, num = GroupMachine(self.shards), min_config_num_for_change_counter(self.floor)
        slot = SlotEngine(engine, machine.tables, 0)

        def apply(txn: WriteTxn, command: InstallChunk | Install, time_ms: int = 0) -> None:
            reply = machine.control(txn, command, AppliedAt(RESTORED_GROUP_BASE_LOG_ID, time_ms, membership.level))
            assert reply[0] == Code.OK, f"an empty state refuses shard {command.shard}: {reply}"

        with slot.write() as txn:
            for shard in self.owned:
                apply(txn, InstallChunk(shard, num, b"", b""))
            staged = {shard: machine.record(txn, shard) for shard in self.owned}
        pages, more = self._pages(staged), True
        while more:
            wait_for_space()
            with engine.write() as txn:
                more = self._store_some(_AppendingTxn(txn, slot.names), pages)
        with slot.write() as txn:
            for shard, record in staged.items():
                has = restored_summary_with_floor(self.keys.summary(shard), self.floor)
                filled = record._replace(rows=has.rows, size=has.size, hash=int.from_bytes(has.hash), position=has.last)
                machine.put_record(txn, shard, filled)
                # The shard's clock becomes the group's. One that is ahead must stay ahead, or it would stand still.
                apply(txn, Install(shard, num, has), min(has.time_ms, self.wall_ms()))
            write_slot_switch(txn, 0, RESTORED_GROUP_BASE_LOG_ID, membership, machine.state_hash(txn), self.wall_ms())

    def _pages(self, staged: Mapping[int, ShardRecord]) -> Iterator[tuple[bytes, RowColumns]]:
        """Yield (scope, rows) for each page of the shards in `staged`. The scope is the key prefix under which the
        shard's rows are stored."""
        for shard, record in staged.items():
            after = b""
            try:
                while (page := self.keys.page(shard, after, MAX_PAGE_BYTES)).entries:
                    positions, payloads = decode_positions_and_payloads(page.entries)
                    yield (
                        shard_key_prefix(shard, record),
                        RowColumns([position[1:] for position in positions], payloads),
                    )
                    self.progress("writing", len(page.entries))
                    after = page.last
            except CodecError as error:
                raise StoreError(f"the keys of shard {shard} have changed in their temporary file") from error

    def _store_some(self, txn: WriteTxn, pages: Iterator[tuple[bytes, RowColumns]]) -> bool:
        """Store rows from `pages` in `txn`, up to about `MAX_TRANSACTION_BYTES`. Return False if `pages` is
        exhausted."""
        size = 0
        for scope, rows in pages:
            store_rows(txn, scope, rows)
            size += rows.size() + len(rows.keys) * ROW_OVERHEAD_BYTES
            if size >= MAX_TRANSACTION_BYTES:
                return True
        return False

    def verify(self, engine: Engine) -> None:
        """Read all records of a written state. Raise `StoreError` unless its rows have the hashes of the backup."""
        machine = GroupMachine(self.shards)
        with SlotEngine(engine, machine.tables, 0).read() as txn:
            if recorded_shards(txn) != list(self.owned):
                raise StoreError("the state has other shards than its group is to get")
            for shard in self.owned:
                record, wanted = machine.record(txn, shard), self.keys.summary(shard)
                found = self._hash(txn, shard_key_prefix(shard, record))
                if record.state is not State.SERVING or not found == record.digest == wanted.hash:
                    raise StoreError(f"shard {shard} was read back with other keys than the backup has")
            for table in sorted({*machine.tables} - {ROWS_TABLE}):
                for _ in txn.scan(table):  # which verifies each record's checksum
                    pass

    def _hash(self, txn: ReadTxn, scope: bytes) -> bytes:
        keys: list[bytes] = []
        payloads: list[bytes] = []
        total = size = 0
        for key, payload in txn.scan(ROWS_TABLE, scope, prefix_stop(scope)):
            keys.append(key[SHARD_KEY_PREFIX_BYTES:])
            payloads.append(payload)
            size += len(key) + len(payload)
            if size >= MAX_PAGE_BYTES:
                total += sum(row_hashes(keys, payloads))
                self.progress("reading back", size)
                keys, payloads, size = [], [], 0
        self.progress("reading back", size)
        return ((total + sum(row_hashes(keys, payloads))) % HASH_MODULUS).to_bytes(16, "big")


def fill_restored_log(txn: WriteTxn, membership: Membership) -> None:
    """Initialize the empty log/ of a restored peer to match its `RestoredGroupState`, so that the peer may vote at
    once."""
    init_log_of_new_voter(txn, membership)
    write_hard_state(txn, HardState(term=RESTORED_GROUP_BASE_LOG_ID.term, commit=RESTORED_GROUP_BASE_LOG_ID.index))
    write_log_reset_to_snapshot(txn, RESTORED_GROUP_BASE_LOG_ID, membership)
