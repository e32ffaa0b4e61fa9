"""The pages of a live copy: a shard is copied to another group while its source still serves it.

Such a copy is at a *live position*
(`shardkv.wire.shard_copy.encode_live_copy_position`): a position among the rows, and a mark (`shardkv.machine.notes`).
A page has further rows, and *patches* for the copied keys that have changed after the mark. A patch is the current row,
or an empty payload if the key is gone.

**The rule**: each key up to the position is the same at source and target, or has changed at the source after the mark.
A page leads from one position for which this holds to the next, and the target takes it only at the first. So pages may
be late, repeated, or from several controllers.

When the shard is frozen and no patch is left, the page leads to an ordinary position. From there the move goes on as if
the shard had been frozen from the start, and INSTALL compares the digests.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from shardkv.machine.notes import ShardChangedKeys
from shardkv.machine.pages import (
    ENTRY_OVERHEAD_BYTES,
    ROW_POSITION_PREFIX,
    SMALLEST_ENCODED_ROW,
    CheckedPage,
    Page,
    check_entry_belongs_to_shard,
    checked_page,
    read_page,
)
from shardkv.machine.shards import ShardRecord
from shardkv.machine.versioned import HASH_MODULUS, ROWS_TABLE, PendingShardCounts, last_key
from shardkv.raftlog.codec import CodecError
from shardkv.store.engine import ReadTxn, WriteTxn
from shardkv.wire.codes import Code, error
from shardkv.wire.limits import MAX_SHARD_CHUNK_BYTES, MAX_SHARD_PAGE_ROWS
from shardkv.wire.protocol import LiveChunk
from shardkv.wire.shard_copy import (
    decode_entries,
    encode_entries,
    encode_live_copy_position,
    is_frozen_position,
    split_live_copy_position,
)

# --- at the source ---------------------------------------------------------------------------------------------------


class _Patches(NamedTuple):
    """Encoded patches, the mark up to which they bring the copy, and whether no other patch is left."""

    entries: bytes
    mark: int
    complete: bool


def _read_patches(txn: ReadTxn, notes: ShardChangedKeys, position: bytes, mark: int, max_bytes: int) -> _Patches:
    """Read the patches after `mark` for the keys up to `position`: as many as fit, but at least one if there is any."""
    patches: list[tuple[bytes, bytes]] = []
    room = max_bytes
    for key, changed, old_bytes in notes.keys_changed_after(mark, position[1:]) if position else []:
        payload = txn.get(ROWS_TABLE, notes.scope + key) or b""
        room -= len(key) + max(len(payload), old_bytes) + ENTRY_OVERHEAD_BYTES  # the target must hash the old row
        if (room < 0 and patches) or len(patches) == MAX_SHARD_PAGE_ROWS:
            return _Patches(encode_entries(sorted(patches)), mark, False)
        patches.append((ROW_POSITION_PREFIX + key, payload))
        mark = changed
    return _Patches(encode_entries(sorted(patches)), notes.until, True)


def answer_read_live(
    txn: ReadTxn,
    notes: ShardChangedKeys | None,
    frozen_end: bytes | None,
    after: bytes,
    max_bytes: int,
    rows_first: bool,
) -> list[Any]:
    """Answer READ_LIVE with the patches and rows that follow the live position `after`.

    `frozen_end` is the last position of a frozen shard, None while the shard is served. If the patches and the rows do
    not fit into one page, `rows_first` prefers the rows, unless the shard is frozen.
    """
    position, mark = split_live_copy_position(after)
    # Notes are only in memory, and complete only between these two marks. Without a `position`, no key is copied yet,
    # so the mark does not matter.
    if notes is None or (position and not notes.since <= mark <= notes.until):
        return error(Code.BEHIND, 0)  # this peer cannot tell which copied keys have changed, so the copy starts again
    key = last_key(txn, notes.scope)
    end = b"" if key is None else ROW_POSITION_PREFIX + key
    # While rows are left, they get at least half of the page, so that patches cannot starve them.
    patch_bytes = max_bytes // 2 if position < end else max_bytes
    patches = _read_patches(txn, notes, position, mark, patch_bytes)
    row_bytes = max(max_bytes // 2, max_bytes - len(patches.entries))
    # Sessions have no patches, so they are sent only when nothing can change any more.
    is_final = frozen_end is not None and patches.complete
    page = read_page(txn, notes.scope, position, row_bytes, with_sessions=is_final)
    # Each part takes its first entry however large it is, so the two may not fit into one command. They then take
    # turns, except in a frozen shard, which gets no new patches.
    if len(patches.entries) + len(page.entries) > MAX_SHARD_CHUNK_BYTES:
        if rows_first and frozen_end is None:
            patches = _Patches(b"", mark, False)
        else:
            page = Page(b"", b"")
    position = page.last or position
    notes.sent = patches.mark  # for the estimate `old_bytes` of later patches
    # No patch can follow, so the copy goes on at an ordinary position. The second test is for the type checker.
    if is_final and frozen_end is not None:
        reached = min(position, frozen_end)  # the last copied keys may be gone
        more = position < frozen_end
    else:
        reached = encode_live_copy_position(position, patches.mark)
        more = position < end or not patches.complete
    return [int(Code.OK), patches.entries, page.entries, reached, more]


# --- at the target ---------------------------------------------------------------------------------------------------


def checked_chunk(chunk: LiveChunk, shards: int) -> tuple[list[tuple[bytes, bytes]], CheckedPage]:
    """Decode a chunk to its patches, as (key, payload), and its new entries. Raises `CodecError`."""
    after, reached = split_live_copy_position(chunk.after)[0], split_live_copy_position(chunk.reached)[0]
    page = checked_page(chunk.entries, after, chunk.shard, shards)
    if is_frozen_position(chunk.after) or (reached != page.last if page.last else reached > after):
        raise CodecError("the positions of a live chunk do not fit its entries")
    patches = decode_entries(chunk.patches)
    for position, payload in patches:
        if position > after:
            raise CodecError(f"a patch for a key that was not copied: {position!r:.60}")
        check_entry_belongs_to_shard(position, payload or SMALLEST_ENCODED_ROW, chunk.shard, shards)
    return [(position[1:], payload) for position, payload in patches], page


def store_patches(txn: WriteTxn, shard: int, record: ShardRecord, patches: list[tuple[bytes, bytes]]) -> ShardRecord:
    """Patch the rows of a copy, and their expiry index, which no digest covers. Returns the record with the new
    counts."""
    contents = PendingShardCounts(shard, record)
    for key, payload in patches:
        old = txn.get(ROWS_TABLE, contents.scope + key)
        if payload:
            contents.replace(txn, key, old, payload)
        elif old is not None:
            contents.remove(txn, key, old)
    return record._replace(rows=contents.rows, size=contents.size, hash=contents.hash % HASH_MODULUS)
