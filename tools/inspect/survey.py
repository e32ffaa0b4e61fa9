"""What one peer's disk says about its group and its cluster, for those who put several peers together."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from shardkv.raftlog.codec import CodecError, loads, unpack_membership
from shardkv.raftlog.storage import (
    EMPTY,
    CorruptLog,
    index_key,
    read_applied,
    read_base,
    read_entries,
    read_hard,
    read_intent,
)
from shardkv.raftlog.types import ZERO, EntryKind, LogId, Membership, Mode
from shardkv.store.engine import ReadTxn, StoreError
from shardkv.tools.inspect.commitment import LogShape
from shardkv.tools.inspect.directory import OpenPeer, open_log
from shardkv.tools.inspect.words import Row


def shape(directory: Path) -> Row:
    """{cluster, gid, shape}: the fields of `LogShape`, null for a kvsrv. Raises `StoreError` and `CodecError`."""
    with open_log(directory) as peer:
        found = asdict(log_shape(peer)) if "log" in peer.engines else None
        return {"cluster": peer.stamp.cluster.hex(), "gid": peer.stamp.gid, "shape": found}


def log_shape(peer: OpenPeer) -> LogShape:
    """The shape of a peer's log. It needs no state/, and reads few entries. Raises `StoreError` and `CodecError`."""
    applied = ZERO, EMPTY
    with suppress(StoreError, CodecError), peer.view() as view:
        applied = read_applied(view.meta)[:2]
    with peer.log.read() as log:  # after the state, so that its term is not older than what was applied
        return _shape(peer, log, *applied)


def _shape(peer: OpenPeer, log: ReadTxn, applied: LogId, at_applied: Membership) -> LogShape:
    hard, intent = read_hard(log), read_intent(log)
    base, members = read_base(log)
    first, ends = _terms(log, base)
    found = LogShape(peer.stamp.peer, 0, hard.term, 0, first, ends, ())
    if intent is not None and intent[0] == applied and not found.holds(applied):  # the next start empties the log
        base, members, first, ends = applied, at_applied, applied, (applied,)
    elif applied > base and found.holds(applied):
        base, members = applied, at_applied
    for entry in read_entries(log, base.index + 1):
        if entry.kind is EntryKind.MEMBERSHIP:
            members = unpack_membership(loads(entry.data))
    return LogShape(
        peer.stamp.peer,
        max(peer.stamp.incarnation, members.incarnation_of(peer.stamp.peer) or 0),
        hard.term,
        min(max(hard.commit, base.index), ends[-1].index),
        first,
        ends,
        tuple(members.voters),
        hard.mode is Mode.VOTER,
        peer.running,
    )


def _terms(log: ReadTxn, base: LogId) -> tuple[LogId, tuple[LogId, ...]]:
    """The lowest known position, and the last one of each term. Terms never fall, so they are found by bisection."""

    def term_at(index: int) -> int:
        if index == base.index:
            return base.term
        for entry in read_entries(log, index, index):
            return entry.term
        raise CorruptLog(f"log/entries, record {index} is missing")

    def ends(first: int, last: int) -> Iterator[LogId]:
        while first <= last:
            term = term_at(first)
            first += max(1, bisect_right(range(first, last + 1), term, key=term_at))
            yield LogId(term, first - 1)

    oldest, newest = next(log.scan("entries"), None), log.last("entries", index_key(base.index + 1))
    last = base.index if newest is None else int.from_bytes(newest[0], "big")
    with suppress(StoreError):  # a peer does not need the entries that it keeps below its base
        first = base.index if oldest is None else min(base.index, int.from_bytes(oldest[0], "big"))
        return LogId(term_at(first), first), tuple(ends(first, last))
    return base, tuple(ends(base.index, last))
