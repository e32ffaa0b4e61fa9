"""The operations in a peer's window that may be part of a mass delete or load. `ask.mass_writes` joins them."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from shardkv.peer.past_format import Kind
from shardkv.protocol import Delete, DeleteStep, Put, SetStep, Transact, decode_command, prefixes
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import decode_operations
from shardkv.raftlog.types import EntryKind
from shardkv.tools.inspect.read.directory import open_peer
from shardkv.tools.inspect.read.window import open_window
from shardkv.tools.inspect.words import Row

_PUTS = prefixes(lambda kind: kind.cls is Put)


def batches(directory: Path, clients: list[int], key: str, since_ms: int, until_ms: int | None) -> Iterator[Row]:
    """First {from_ms}: the time since which no entry is missing. Then {rows}, each with the fields of `mass_writes.Batch`.
    Without `clients` it has those of all, but no single puts: they are too many to decode. `key` is in hex."""
    ids = [client.to_bytes(8, "big").lstrip(b"\0") for client in clients]
    with open_peer(directory) as peer, open_window(peer, None, [Kind.ENTRIES]) as window:
        start = window.start_at(since_ms)
        first = start.at.index if 0 < start.time_ms <= since_ms else window.first.index
        yield {"from_ms": start.time_ms if first else 0}
        term = sys.maxsize
        for entry in window.entries(first + 1, sys.maxsize):
            if until_ms is not None and entry.time_ms > until_ms:
                return
            if entry.kind is not EntryKind.COMMAND or entry.time_ms < since_ms:
                continue
            rows: list[list[object]] = []
            if term < (term := entry.id.term):  # a term's first entry has no time. `seq` must differ, or it is a repeat
                rows.append([entry.time_ms, peer.stamp.gid, 0, entry.time_ms, "election", False, 0, "", "", False])
            with suppress(CodecError):
                for one in decode_operations(entry.data) if not ids or any(its in entry.data for its in ids) else ():
                    wanted = one.client in clients if clients else one.client and not one.command.startswith(_PUTS)
                    if wanted and (found := _write(one.command)):
                        kind, is_bulk, keys = found
                        span = len(keys), min(keys).hex(), max(keys).hex(), bytes.fromhex(key) in keys
                        rows.append([entry.time_ms, peer.stamp.gid, one.client, one.seq, kind, is_bulk, *span])
            if rows:
                yield {"rows": rows}


def _write(data: bytes) -> tuple[str, bool, list[bytes]] | None:
    match decode_command(data):
        case Put(key) | Delete(key) as command:
            return "delete" if isinstance(command, Delete) else "load", False, [key]
        case Transact((), steps) if (kinds := set(map(type, steps))) in ({DeleteStep}, {SetStep}, {Transact}):
            keys, deletes = [step.key for step in steps], kinds == {DeleteStep}
            return "delete" if deletes else "load", deletes or len(keys) > 1, keys
    return None
