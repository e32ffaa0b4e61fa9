"""Checksums over ranges of a peer's entries, which `GroupHistory` uses to compare the recent pasts of peers without
decoding them."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from zlib import crc32

from shardkv.peer.past_format import PAST_DIR_NAME, FrameKind, compute_checkpoint, undo_records_leading_to
from shardkv.raftlog.codec import dumps, loads_stored, pack_entry, read_head
from shardkv.raftlog.types import Entry
from shardkv.store.segments import DiskFiles
from shardkv.tools.inspect.disk.peer_directory import OpenPeer, open_log, open_peer
from shardkv.tools.inspect.disk.readable_entries import entries_backwards, index_range
from shardkv.tools.inspect.text.formatting import Row


def range_checksums(directory: Path, edges: list[int], log_only: bool = False) -> Row:
    """Return {sums}: one CRC for each range of entries between two consecutive indexes of `edges` (the upper one is
    exclusive).

    A CRC is null if the peer lacks any entry of its range. With `log_only`, only the log is read, and neither state/
    nor the recent past is needed.
    """
    counts, crcs = [0] * (len(edges) + 1), [0] * (len(edges) + 1)
    with (open_log if log_only else open_peer)(directory) as peer:
        for index, count, data in (_encoded_entries_from_log_only if log_only else _encoded_ranges)(peer, edges):
            at = bisect_right(edges, index)
            counts[at] += count
            crcs[at] = crc32(data[::-1], crcs[at])  # backwards, so it does not matter where the frames end
    return {"sums": [crcs[at] if counts[at] == b - a else None for at, (a, b) in enumerate(pairwise(edges), 1)]}


def _encoded_entries(peer: OpenPeer, first: int, last: int) -> Iterator[tuple[int, int, bytes]]:
    entries = entries_backwards(peer.log, first, last)
    # A gap is left out. Then the count of its range falls short, and the sum is null.
    return ((entry.index, 1, dumps(pack_entry(entry))) for entry in entries if isinstance(entry, Entry))


def _encoded_entries_from_log_only(peer: OpenPeer, edges: list[int]) -> Iterator[tuple[int, int, bytes]]:
    with peer.log.read() as txn:
        low, high = index_range(txn)
    return _encoded_entries(peer, max(low, edges[0]), min(high, edges[-1]))


def _encoded_ranges(peer: OpenPeer, edges: list[int]) -> Iterator[tuple[int, int, bytes]]:
    """Yield (first index, number of entries, their CBOR) for runs of entries from the log and the recent past, newest
    first. No run crosses an index in `edges`."""
    with peer.view() as view:
        assert view.log is not None
        stored = compute_checkpoint(view.state, view.machine.tables)
        low, high = index_range(view.log)

    def logged(first: int, last: int) -> Iterator[tuple[int, int, bytes]]:
        return _encoded_entries(peer, max(first, low, edges[0]), min(last, high, edges[-1]))

    # The recent past ends at the stored state. Up to there it is preferred to the log, because it needs no decoding.
    last = stored.at.index
    yield from logged(last + 1, high)
    # If past/ cannot be read, the log gives what it has.
    with suppress(OSError):
        for piece in undo_records_leading_to(DiskFiles(peer.directory / PAST_DIR_NAME), stored):
            # The other frames of a piece, such as its old rows, hold no entries.
            for payload in (payload for kind, payload in reversed(piece.frames) if kind == FrameKind.ENTRIES):
                _, count, head_bytes = read_head(payload, 0)
                first = last - count + 1
                if bisect_right(edges, first) == bisect_right(edges, last):
                    yield first, count, payload[head_bytes:]
                else:  # an edge divides the frame, so it must be decoded
                    yield from ((packed[1], 1, dumps(packed)) for packed in reversed(loads_stored(payload)))
                last -= count
                # No older entry was asked for.
                if last < edges[0]:
                    return
    yield from logged(low, last)  # the log may reach further back than the recent past
