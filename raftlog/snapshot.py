"""Snapshots: how a peer gets the state of another one, if the log no longer has the entries that it needs (section
7).

`SnapshotSender` reads the leader's state in one read transaction and sends it in chunks. `SnapshotReceiver` writes them
into the slot of state/ that is not live (`shardkv.raftlog.storage.state_tables`). When the snapshot is complete and its
hash is right, it replaces the state in one step. A peer receives one snapshot at a time, and sends one to a voter and
one to a learner. Each chunk is acknowledged before the next one is sent; the sender reads the next ones meanwhile. The
receiver stores several chunks in one commit, so an acknowledged chunk may be only in its memory. That does no harm:
after a restart it begins again with the first chunk.

**The rule of this module**: the old state stays whole until the new one is complete. A peer deletes its state earlier
only if there is no space for both and the leader allows it.

**A transfer continues after a break.** A chunk begins after a row that the receiver names, so the sender can read any
chunk at any time. Chunks of different reads must not be mixed, even if the position is the same, because background
work deletes rows in between. So a snapshot's name contains the number of the commit that the sender reads.

**A transfer may take any time, as long as it makes progress.** While it lasts, LMDB cannot use freed pages of state/
again. The sender gives up if the space for that becomes short (`snapshot_reserve_bytes`), or if the receiver is silent.

**Space.** The first chunk says how large the state is. If the receiver has no space for it beside its own state, it
asks the leader whether it may delete its own first (`leadership.follower_may_drop_state`). If it may not, or if even
that is not enough, it says so and waits. It goes on voting meanwhile. The size is only an estimate, so the receiver
checks its free space before each commit. A commit without space would end the peer.

The data of a chunk is CBOR: `[state hash, the group's time, [[table, key, payload], ...]]`.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from hashlib import blake2b
from itertools import groupby
from operator import itemgetter
from typing import Any, Protocol

import trio

from shardkv.raftlog.codec import CodecError, checked_array, dumps, encode_head, loads
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import StateMachine
from shardkv.raftlog.maintenance import Maintenance
from shardkv.raftlog.messages import Envelope, SnapshotChunk, SnapshotReply, SnapshotSpace
from shardkv.raftlog.net.base import Transport
from shardkv.raftlog.observer import Observer
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.state import Leader
from shardkv.raftlog.storage import (
    JournalRecord,
    SlotEngine,
    SlotReadTxn,
    read_applied,
    read_last_applied_time,
    read_live_slot,
    write_journal,
    write_log_reset_to_snapshot,
    write_slot_switch,
    write_snapshot_install_intent,
    write_state_dropped,
)
from shardkv.raftlog.types import ZERO_LOG_ID, LogId, Membership, PeerId
from shardkv.raftlog.window import TARGET_IN_FLIGHT_S, Window
from shardkv.store.engine import NumberedReadTxn, Writer, WriteTxn
from shardkv.store.failpoints import DurableStepFailpoints, durable_step_failpoints, failpoint
from shardkv.store.records import u64

SnapshotId = tuple[int, LogId]
"""What identifies a snapshot: a hash of the sender's incarnation and transaction id, and the last applied entry."""


# --- chunks ----------------------------------------------------------------------------------------------------------


CHUNK_BYTES = 256 << 10
"""A chunk ends when its rows have this many bytes. It does not grow on fast links: if a chunk's number could stand for
different rows, a delayed duplicate could leave a gap."""


class SnapshotReader:
    """A reader of the state in chunks. `txn` is an open read transaction on state/, which the caller closes.
    `incarnation` is this peer's. For `chunks`, see `NodeLimits.snapshot_chunks`."""

    def __init__(self, txn: NumberedReadTxn, tables: Sequence[str], incarnation: int, chunks: int = 1) -> None:
        self.tables = tables
        self.at, self.membership, self.state_hash = read_applied(txn)
        self.time_ms = read_last_applied_time(txn)
        content = blake2b(u64(incarnation) + u64(txn.txnid), digest_size=8)
        self.name: SnapshotId = (int.from_bytes(content.digest(), "big") >> 1, self.at)
        slot = read_live_slot(txn)
        self._view = SlotReadTxn(txn, {t: f"{t}@{slot}" for t in tables})
        self._chunk_bytes = CHUNK_BYTES if chunks == 1 else self._chunk_bytes_for(chunks)

    def _chunk_bytes_for(self, chunks: int) -> int:
        """Return the size that cuts the state into about this many chunks, but at most `CHUNK_BYTES`."""
        size = 0  # not `Engine.size_bytes`, whose whole pages are several times the rows of a small state
        for table in self.tables:
            for key, payload in self._view.scan(table):
                size += len(key) + len(payload)
                if size >= chunks * CHUNK_BYTES:
                    return CHUNK_BYTES
        return size // chunks + 1

    def chunk(self, after: bytes = b"") -> tuple[bytes, bytes | None]:
        """Return the chunk after the row `after`, and the `after` of the next chunk; None if this is the last one.
        `after` is the `encode_row_cursor` of the previous chunk's last row; empty for the first chunk."""
        table_at, start = (after[0], after[1:] + b"\0") if after else (0, b"")
        rows: list[bytes] = []
        size, end = 0, (b"", b"")
        for number, table in enumerate(self.tables[table_at:], table_at):
            name, row_head = bytes([number]), encode_head(4, 3) + dumps(table)
            for key, payload in self._view.scan(table, start):
                if size >= self._chunk_bytes:
                    return self._pack_chunk(rows), b"".join(end)
                # `dumps` would take three times as long.
                rows.append(
                    b"%b%b%b%b%b"
                    % (row_head, _byte_string_header(len(key)), key, _byte_string_header(len(payload)), payload)
                )
                size += len(key) + len(payload)
                end = name, key
            start = b""
        return self._pack_chunk(rows), None

    def _pack_chunk(self, rows: list[bytes]) -> bytes:
        return b"".join(
            [encode_head(4, 3), dumps(self.state_hash), dumps(self.time_ms), encode_head(4, len(rows)), *rows]
        )


_byte_string_header = lru_cache(maxsize=4096)(partial(encode_head, 2))


def encode_row_cursor(tables: Sequence[str], table: str, key: bytes) -> bytes:
    """Return the name of a row in `SnapshotReply.after`: one byte for the table, then the key."""
    return bytes([tables.index(table)]) + key


def unpack_chunk(data: bytes, tables: Sequence[str]) -> tuple[bytes, int, list[tuple[str, bytes, bytes]]]:
    """Decode the state's hash, the group's time and the rows of a chunk. Raises `CodecError`."""
    state_hash, time_ms, rows = checked_array(loads(data), 3)
    if type(state_hash) is not bytes or type(time_ms) is not int:
        raise CodecError(f"not the head of a chunk: {state_hash!r:.60}, {time_ms!r:.60}")
    found = []
    for row in checked_array(rows):
        table, key, payload = row if type(row) is list and len(row) == 3 else checked_array(row, 3)
        if table not in tables or type(key) is not bytes or type(payload) is not bytes:
            raise CodecError(f"not a row of a snapshot: {row!r:.80}")
        found.append((table, key, payload))
    return state_hash, time_ms, found


# --- the receiver ----------------------------------------------------------------------------------------------------


CLEAR_SLOT_STEP = durable_step_failpoints("snapshot.clear", "a replaced state or an unfinished snapshot is deleted")

MAX_ROWS_CLEARED_PER_COMMIT = 4096
"""The most rows that one transaction deletes from each table."""


def clear_slot(writer: Writer, tables: Sequence[str], slot: int, on_done: Callable[[], Any]) -> None:
    """Delete all rows of the slot that is not live, in bounded transactions."""

    def job(txn: WriteTxn) -> bool:
        assert read_live_slot(txn) != slot, f"slot {slot} is live"
        return any(
            txn.delete_range(f"{t}@{slot}", b"", None, limit=MAX_ROWS_CLEARED_PER_COMMIT) == MAX_ROWS_CLEARED_PER_COMMIT
            for t in tables
        )

    def done(more: bool) -> None:
        if more:
            writer.submit(job, done, CLEAR_SLOT_STEP)
        else:
            on_done()

    writer.submit(job, done, CLEAR_SLOT_STEP)


class ReceivingNode(Protocol):
    """What a `SnapshotReceiver` needs of its node."""

    def has(self, at: LogId) -> bool:
        """Return whether the log has everything up to `at`, and it is committed: the snapshot is not needed. The reply
        that says so waits until these entries are durable."""
        ...

    def reply(
        self,
        to: PeerId,
        snapshot: SnapshotId,
        wanted: int,
        *,
        installed: bool = False,
        after: bytes = b"",
        space: SnapshotSpace = SnapshotSpace.ENOUGH,
    ) -> None:
        """Send the peer `to` a `SnapshotReply` in the current term."""
        ...

    def make_room(self, size_bytes: int) -> None:
        """See `Rsm.make_room`."""
        ...

    def drop_state(self) -> bool:
        """See `RaftCore.drop_state`. Nothing is flushed until `state_dropped`."""
        ...

    def state_dropped(self) -> None:
        """Resume after state/ was durably emptied."""
        ...

    def begin_install(self, at: LogId) -> bool:
        """See `RaftCore.begin_install`. Nothing is flushed until `finish_install`."""
        ...

    def journal_with(self, name: str) -> list[JournalRecord]:
        """Add the line `name` to the journal, and return all lines that are not on disk yet. The caller must write
        them."""
        ...

    def finish_install(self, at: LogId, membership: Membership) -> None:
        """Resume from the snapshot of position `at`, after steps 0 to 2 of its installation have become durable."""
        ...

    def refresh_view(self) -> None:
        """Renew the read transaction of the current state, so that LMDB can use freed pages again."""
        ...

    def trouble(self, text: str) -> None:
        """Report a problem to the operator, in one line."""
        ...


DROP_STATE_STEP = durable_step_failpoints("snapshot.drop", "the state is deleted to make room for a snapshot")

STORE_CHUNKS_STEP = durable_step_failpoints("snapshot.stage", "chunks of a snapshot are stored")

INSTALL_INTENT_STEP = durable_step_failpoints("snapshot.intent", "the installation of a snapshot begins")

SWITCH_SLOT_STEP = durable_step_failpoints("snapshot.flip", "a snapshot replaces the state")

RESET_LOG_STEP = durable_step_failpoints("snapshot.reset", "the log begins after the snapshot")

MIN_FREE_AFTER_SNAPSHOT_BYTES = 4 << 20
"""At least this much space must stay free after a snapshot, unless `snapshot_reserve_bytes` is smaller."""
MAX_CHUNK_COMMIT_BYTES = 4 << 20
"""The receiver commits its buffered chunks at the latest when they reach this size."""
TARGET_CHUNK_COMMIT_S = 0.25
"""The target duration of the receiver's commit of buffered chunks. If a commit takes `snapshot_retry_s`, the sender
repeats its chunk."""
EXTRA_SPACE_AFTER_DISK_FULL_S = 60.0
"""For this long after a snapshot has run out of space, the peer demands extra space for the next one."""


class SnapshotReceiver:
    """The part of a peer that receives snapshots and installs them."""

    def __init__(
        self, host: ReceivingNode, machine: StateMachine, log: Writer, state: Writer, reserve_bytes: Callable[[], int]
    ) -> None:
        self.host = host
        self.observer: Observer | None = None
        self.machine = machine
        self.log = log
        self.state = state
        self.name: SnapshotId | None = None
        """The snapshot that is being received."""
        self.wanted = 0
        self.after = b""
        """The name of the last row that has arrived."""
        self.busy = False
        """A write is under way. Chunks that come meanwhile are dropped; the sender repeats them."""
        self._rows: list[tuple[str, bytes, bytes]] = []
        """The rows that have come, and are not stored yet."""
        self._rows_bytes = 0
        self._commit = Window(MAX_CHUNK_COMMIT_BYTES, least=0)
        self._reserve_bytes = reserve_bytes
        self._margin_bytes = 0
        """The extra space to demand beyond a snapshot's announced size, after an earlier one has run out of space."""
        self._margin_until = 0.0
        self._reported_space = SnapshotSpace.ENOUGH

    def on_chunk(self, envelope: Envelope) -> None:
        """Process one chunk. This never blocks: writers call back when they are done."""
        chunk = envelope.message
        assert isinstance(chunk, SnapshotChunk)
        if self.busy:
            return
        if self.host.has(chunk.snapshot[1]):
            self.host.reply(envelope.sender, chunk.snapshot, chunk.number + 1, installed=True)
            if self.name == chunk.snapshot:
                self._give_up()
            return
        if self.name != chunk.snapshot:
            self._begin(envelope.sender, chunk)
        else:
            self._accept_chunk(envelope.sender, chunk)

    def _accept_chunk(self, sender: int, chunk: SnapshotChunk) -> None:
        if chunk.number == self.wanted and zlib.crc32(chunk.data) == chunk.crc:
            self._stage(sender, chunk)
        else:
            self.host.reply(sender, chunk.snapshot, self.wanted, after=self.after)

    def clear_spare_slot(self) -> None:
        """Delete what is in the slot that is not live: an unfinished snapshot, or the state before the last one."""
        spare = self._slots()[1]
        with spare.read() as txn:
            if all(txn.last(table) is None for table in self.machine.tables):
                return
        self.busy = True

        def swept() -> None:
            self.busy = False

        clear_slot(self.state, self.machine.tables, spare.slot, swept)

    def _give_up(self) -> None:
        """Delete the snapshot that is being received."""
        self._reset_transfer()
        self.clear_spare_slot()

    def _reset_transfer(self) -> None:
        self.name, self._rows, self._rows_bytes = None, [], 0
        # The first commit is small: the pages of a state that was dropped count as free, but can be used only after it.
        self._commit = Window(MAX_CHUNK_COMMIT_BYTES, least=0)

    def _slots(self) -> tuple[SlotEngine, SlotEngine]:
        """Return the live slot and the other one."""
        with self.state.engine.read() as txn:
            live = read_live_slot(txn)
        tables = self.machine.tables
        return SlotEngine(self.state.engine, tables, live), SlotEngine(self.state.engine, tables, 1 - live)

    # --- space ---------------------------------------------------------------------------------------------------

    def _space_for(self, size_bytes: int) -> SnapshotSpace:
        """Return whether there is space for a snapshot of this size."""
        live, spare = self._slots()
        needed = size_bytes + self._margin_bytes + self._spare_bytes(size_bytes)
        free = self.state.engine.info().writable_bytes + spare.size_bytes(self.machine.tables)
        if needed <= free:
            return SnapshotSpace.ENOUGH
        return (
            SnapshotSpace.IF_STATE_DROPPED
            if needed <= free + live.size_bytes(self.machine.tables)
            else SnapshotSpace.TOO_SMALL
        )

    def _spare_bytes(self, size_bytes: int) -> int:
        """Return how much must stay free after a snapshot of this size."""
        return min(self._reserve_bytes(), size_bytes // 4 + MIN_FREE_AFTER_SNAPSHOT_BYTES)

    def _refuse_for_space(self, sender: int, chunk: SnapshotChunk, space: SnapshotSpace) -> None:
        if space is not self._reported_space:
            size = f"the state of the group takes {chunk.size_bytes >> 20} MiB"
            why = {
                SnapshotSpace.IF_STATE_DROPPED: f"{size}, which does not fit beside this peer's own: it deletes its own "
                "state first, as soon as a majority of the group is up to date. A larger disk or map helps, too",
                SnapshotSpace.TOO_SMALL: f"{size}, and there is no room for it: this peer stays behind until it has a "
                "larger disk or map",
            }
            self.host.trouble(why[space])
            self._reported_space = space
        self.host.reply(sender, chunk.snapshot, 0, space=space)

    def _drop_state(self, sender: int, chunk: SnapshotChunk) -> None:
        """Delete the state. The empty slot becomes the live one, and the rows of the other are deleted later."""
        if not self.host.drop_state():
            return
        self.busy = True
        self.host.trouble("this peer deletes its state to make room for the leader's")
        spare = self._slots()[1].slot

        def dropped(_: Any) -> None:
            self.host.state_dropped()
            self._clear(sender, chunk)

        def cleared() -> None:
            self.state.submit(lambda txn: write_state_dropped(txn, spare), dropped, DROP_STATE_STEP)

        clear_slot(self.state, self.machine.tables, spare, cleared)

    # --- chunks --------------------------------------------------------------------------------------------------

    def _begin(self, sender: int, chunk: SnapshotChunk) -> None:
        if trio.current_time() > self._margin_until:
            self._margin_bytes = 0
        self.host.make_room(chunk.size_bytes + self._margin_bytes)
        space = self._space_for(chunk.size_bytes)
        if space is SnapshotSpace.ENOUGH:
            self._reported_space = space
            self._clear(sender, chunk)
        elif space is SnapshotSpace.IF_STATE_DROPPED and chunk.may_drop_state:
            self._drop_state(sender, chunk)
        else:
            self._refuse_for_space(sender, chunk, space)

    def _clear(self, sender: int, chunk: SnapshotChunk) -> None:
        self.busy = True
        self._reset_transfer()

        def cleared() -> None:
            self.busy, self.name, self.wanted, self.after = False, chunk.snapshot, 0, b""
            self._accept_chunk(sender, chunk)

        clear_slot(self.state, self.machine.tables, self._slots()[1].slot, cleared)

    def _stage(self, sender: int, chunk: SnapshotChunk) -> None:
        try:
            state_hash, time_ms, rows = unpack_chunk(chunk.data, self.machine.tables)
        except CodecError:
            self.host.reply(sender, chunk.snapshot, self.wanted, after=self.after)
            return
        self._rows += rows
        self._rows_bytes += len(chunk.data)

        def taken() -> None:
            self.wanted += 1
            if rows:
                self.after = encode_row_cursor(self.machine.tables, *rows[-1][:2])
            if chunk.last:
                self._install(sender, chunk, state_hash, time_ms)
            else:
                self.host.reply(sender, chunk.snapshot, self.wanted, after=self.after)

        # Rows take more space in LMDB than in a chunk, so a commit stays far below what is spare.
        if chunk.last or self._rows_bytes >= min(self._commit.size_bytes, self._spare_bytes(chunk.size_bytes) // 8):
            self._store(chunk.size_bytes, taken)
        else:
            taken()

    def _store(self, state_bytes: int, on_done: Callable[[], Any]) -> None:
        """Write the buffered rows to the spare slot, and then call `on_done`. If there is no space for them, abandon
        the snapshot instead."""
        rows, size, began = self._rows, self._rows_bytes, trio.current_time()
        if self.state.engine.info().writable_bytes < self._spare_bytes(state_bytes) // 2 + size:
            self._margin_bytes += state_bytes // 4 + 1
            self._margin_until = began + EXTRA_SPACE_AFTER_DISK_FULL_S
            self._give_up()
            return
        self.busy, self._rows, self._rows_bytes = True, [], 0
        slot = self._slots()[1]

        def job(txn: WriteTxn) -> None:
            for table, its in groupby(rows, itemgetter(0)):
                slot.on(txn)._put_rows(table, [row[1:] for row in its], append=True)

        def done(_: None) -> None:
            self.busy = False
            self._commit.record_round_trip(
                size, (trio.current_time() - began) * TARGET_IN_FLIGHT_S / TARGET_CHUNK_COMMIT_S
            )
            self.host.refresh_view()
            on_done()

        self.state.submit(job, done, STORE_CHUNKS_STEP)

    def _install(self, sender: int, chunk: SnapshotChunk, state_hash: bytes, time_ms: int) -> None:
        name, at, membership, slot = chunk.snapshot, chunk.snapshot[1], chunk.membership, self._slots()[1]
        with slot.read() as txn:
            staged_hash = self.machine.state_hash(txn)
        if staged_hash != state_hash:
            self.host.trouble(
                f"the snapshot of {at} has hash {staged_hash.hex()}, but its sender has {state_hash.hex()}: it is sent again"
            )
            self.name = None
            return
        if not self.host.begin_install(at):
            self._give_up()
            return
        self.busy = True
        if self.observer is not None:
            self.observer.installing(at, membership, state_hash, time_ms)

        def acknowledge(_: Any) -> None:
            self.busy, self.name = False, None
            self.host.finish_install(at, membership)
            self._notify_committed(RESET_LOG_STEP)
            self.host.reply(sender, name, chunk.number + 1, installed=True)
            self.clear_spare_slot()

        def reset(_: Any) -> None:
            self._notify_committed(SWITCH_SLOT_STEP)
            journal = self.host.journal_with("snapshot installed")

            def job(txn: WriteTxn) -> None:
                write_log_reset_to_snapshot(txn, at, membership)
                write_journal(txn, journal)

            self.log.submit(job, acknowledge, RESET_LOG_STEP)

        def flip(_: Any) -> None:
            self._notify_committed(INSTALL_INTENT_STEP)
            self.state.submit(
                lambda txn: write_slot_switch(txn, slot.slot, at, membership, state_hash, time_ms),
                reset,
                SWITCH_SLOT_STEP,
            )

        self.log.submit(lambda txn: write_snapshot_install_intent(txn, at, membership), flip, INSTALL_INTENT_STEP)

    def _notify_committed(self, step: DurableStepFailpoints) -> None:
        if self.observer is not None:
            self.observer.committed(step)


# --- the sender ------------------------------------------------------------------------------------------------------


SEND_CHUNK_FAILPOINT = failpoint("snapshot.send", "a chunk of a snapshot was read, and not sent yet")

READ_AHEAD_IF_NO_REPLY_S = 0.005
"""If a reply takes longer, the receiver is probably committing. The sender then reads the chunks of its next commit."""
READ_AHEAD_PAUSE_S = 0.001
"""The pause between two chunks that the sender reads ahead, which leaves time for the node's other work."""


class _ReadAheadCache:
    """A cache of the chunk that is being sent and the chunks that follow it, keyed by their `after`. See
    `SnapshotReader.chunk`."""

    def __init__(self, reader: SnapshotReader) -> None:
        self._reader = reader
        self._chunks: dict[bytes, tuple[bytes, bytes | None]] = {}

    def take(self, after: bytes) -> tuple[bytes, bytes | None]:
        """Return the chunk after the row `after`, and forget the earlier ones."""
        if after not in self._chunks:
            self._chunks = {after: self._reader.chunk(after)}
        while (first := next(iter(self._chunks))) != after:
            del self._chunks[first]
        return self._chunks[after]

    def has_room(self, max_bytes: int) -> bool:
        """Return whether the state has a further chunk, and fewer than `max_bytes` are read ahead."""
        chunks = list(self._chunks.values())
        return chunks[-1][1] is not None and sum(len(data) for data, _ in chunks[1:]) < max_bytes

    def read_next(self) -> None:
        """Read one more chunk. Ask `has_room` first."""
        _, end = next(reversed(self._chunks.values()))
        assert end is not None
        self._chunks[end] = self._reader.chunk(end)


class SendingNode(Protocol):
    """What `SnapshotSender` uses of its node."""

    core: RaftCore
    rsm: Rsm
    maintenance: Maintenance
    transport: Transport
    limits: NodeLimits
    incarnation: int
    clock: Callable[[], float]
    trouble: Callable[[str], Any]

    def snapshot_ended(self, peer: PeerId, *, installed: bool) -> None: ...


class SnapshotSender:
    """The part of a node that sends snapshots, one at a time."""

    def __init__(self, node: SendingNode) -> None:
        self.peer: PeerId | None = None
        """The peer that is getting a snapshot now."""
        self.pin: int | None = None
        """The log after this index must be kept, because the receiver will need it."""
        self._node = node
        self._name: SnapshotId = (0, ZERO_LOG_ID)
        self._reply: SnapshotReply | None = None
        """The last reply of this transfer."""
        self._moved = trio.Event()
        self._waits: dict[PeerId, float] = {}
        """Peers that have no space for a snapshot, and when to try again."""

    def peer_lacks_space(self, peer: PeerId) -> bool:
        """Return whether the peer said a short time ago that it has no space."""
        return trio.current_time() < self._waits.get(peer, 0.0)

    def on_reply(self, sender: PeerId, reply: SnapshotReply) -> None:
        """Pass a reply to the running transfer. Replies about another snapshot are ignored."""
        if sender == self.peer and reply.snapshot == self._name:
            if self._reply is None or not self._reply.installed:
                self._reply = reply
            self._moved.set()

    async def send(self, peer: PeerId) -> None:
        """Send the current state to `peer`. Ends when it is installed, when the transfer fails, or when this peer no
        longer leads."""
        node = self._node
        self._reply = None
        self._waits.pop(peer, None)
        try:
            await node.maintenance.wait_until_flushed()
            with node.rsm.writer.engine.read() as txn:
                reader = SnapshotReader(txn, node.rsm.machine.tables, node.incarnation, node.limits.snapshot_chunks)
                self._name = reader.name
                self.pin = reader.at.index
                node.core.snapshot_began(peer, reader.at.index)
                await self._send_chunks(peer, reader)
        finally:
            self.peer = self.pin = None
            node.snapshot_ended(peer, installed=self._reply is not None and self._reply.installed)

    async def _send_chunks(self, peer: PeerId, reader: SnapshotReader) -> None:
        """Send the chunks that the peer asks for, one at a time, until it has installed them or the transfer fails."""
        node, limits, state = self._node, self._node.limits, self._node.core.state
        size = node.rsm.live.size_bytes(node.rsm.machine.tables)
        begun = reported_at = trio.current_time()
        used_at_start = node.rsm.writer.engine.info().used_bytes
        sent = 0
        silent_s = 0.0
        may_drop = False
        chunks = _ReadAheadCache(reader)
        while isinstance(state.role, Leader):
            reply = self._reply
            # The receiver names the chunk that it wants. Before its first reply, begin with the first one.
            number, after = (0, b"") if reply is None else (reply.wanted, reply.after)
            data, end = chunks.take(after)
            last = end is None
            crc = zlib.crc32(data)
            chunk = SnapshotChunk(state.term, self._name, reader.membership, number, last, data, crc, size, may_drop)
            SEND_CHUNK_FAILPOINT.reach()
            node.transport.send([Envelope(state.me, peer, chunk)])
            if chunks.has_room(1):  # nothing is read ahead yet
                chunks.read_next()  # while the receiver works on this chunk
            if await self._wait_for_reply(peer, chunks):
                sent += len(data)
                silent_s = 0.0
            else:
                silent_s += limits.snapshot_retry_s
            now = trio.current_time()
            is_installed = self._reply is not None and self._reply.installed
            if is_installed or silent_s > limits.snapshot_patience_s:
                return
            # The receiver may have room only without its own state. The next chunk tells it if it may delete that.
            space = SnapshotSpace.ENOUGH if self._reply is None else self._reply.space
            asks_to_drop = space is SnapshotSpace.IF_STATE_DROPPED
            may_drop = asks_to_drop and node.core.may_drop_state(peer, reader.at.index, node.clock())
            if space is not SnapshotSpace.ENOUGH and not may_drop:
                # Without a pause, the core would ask for the next transfer as soon as it hears the peer.
                self._waits[peer] = now + limits.snapshot_patience_s
                return
            # A receiver asks for the first chunk again after a restart, for example.
            has_lost_its_chunks = number > 0 and self._reply is not None and self._reply.wanted == 0
            if has_lost_its_chunks:
                return  # the transfer begins again, with a newer read transaction
            if now - reported_at > limits.snapshot_age_s:
                reported_at = now
                node.trouble(
                    f"sending a snapshot to peer {peer} takes long: {sent} of {size} bytes in {now - begun:.0f} s"
                )
            if self._is_running_out_of_space(used_at_start):
                node.trouble(
                    f"the snapshot for peer {peer} was cancelled: state/ has too little free space while it is being read"
                )
                return

    async def _wait_for_reply(self, peer: PeerId, chunks: _ReadAheadCache) -> bool:
        """Wait until the next chunk should be sent, or the same one again. Return whether the peer has replied. While
        bytes are still flowing to the peer, the chunk is in transit, so a reply that asks for it again answers an
        earlier copy."""
        node, before, has_replied = self._node, self._reply, False
        while True:
            self._moved = trio.Event()
            with trio.move_on_after(node.limits.snapshot_retry_s):
                await self._read_until_reply(chunks)
            has_replied |= self._moved.is_set()
            role = node.core.state.role
            progress = role.progress.get(peer) if isinstance(role, Leader) else None
            # Without `progress`, this peer no longer leads or the receiver was removed, so no bytes are known to move.
            if self._reply != before or not progress or node.clock() - progress.moved > node.limits.snapshot_retry_s:
                return has_replied

    async def _read_until_reply(self, chunks: _ReadAheadCache) -> None:
        pause_s = READ_AHEAD_IF_NO_REPLY_S
        while chunks.has_room(MAX_CHUNK_COMMIT_BYTES):
            with trio.move_on_after(pause_s):
                await self._moved.wait()
                return
            chunks.read_next()
            pause_s = READ_AHEAD_PAUSE_S
        await self._moved.wait()

    def _is_running_out_of_space(self, used_bytes: int) -> bool:
        """Return whether state/ has grown since the transfer began, because LMDB cannot use freed pages, and it cannot
        grow much further."""
        info = self._node.rsm.writer.engine.info()
        growth = min(info.map_size_bytes - info.used_bytes, info.disk_free_bytes)
        return info.used_bytes > used_bytes and growth < self._node.limits.snapshot_reserve_bytes
