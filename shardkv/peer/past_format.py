"""The format of past/, a peer's undo log. docs/reference/disk-format.md describes it.

Each flush of state/ has one *piece*: the entries that it applied, and the old payload of each record that it changed.
Undoing pieces, newest first, turns the stored state into earlier ones.

**The rule**: a piece is used only if it is complete, and leads to exactly the state that is being undone
(`Checkpoint`). So the piece of a flush that never committed is ignored, and nothing older than a missing piece can be
reached.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import IntEnum
from hashlib import blake2b
from itertools import islice
from typing import Any, NamedTuple
from zlib import crc32

from shardkv.machine.group_machine import GARBAGE_TABLE
from shardkv.raftlog.codec import (
    CodecError,
    checked_array,
    dumps,
    dumps_large,
    loads_stored,
    unpack_entry,
    unpack_log_id,
)
from shardkv.raftlog.storage import read_applied, read_last_applied_time, read_live_slot
from shardkv.raftlog.types import Entry, LogId
from shardkv.store.engine import ReadTxn
from shardkv.store.records import prefix_stop
from shardkv.store.segments import SegmentFiles

PAST_DIR_NAME = "past"
"""The folder of the past, inside the peer's directory."""
_FRAME_FORMAT_VERSION = 1
_FRAME_HEADER_STRUCT = struct.Struct(">BBII")
"""The head of a frame: version, kind, length and CRC of its payload."""
_GARBAGE_SCOPES_IN_DIGEST = 4


class FrameKind(IntEnum):
    """The kind of a frame. A piece has them in this order."""

    BEGIN = 1
    ENTRIES = 2
    ROWS = 3
    END = 4


class Checkpoint(NamedTuple):
    """The identity of a state that was stored: its position, the group's time there, and a digest."""

    at: LogId
    time_ms: int
    digest: bytes


def compute_checkpoint(txn: ReadTxn, tables: Sequence[str]) -> Checkpoint:
    """Compute the checkpoint of the live slot of state/. Removing the rows of a deleted shard changes neither position
    nor state hash, so the digest also covers how far that has come. Raises `StoreError`."""
    applied, _, state_hash = read_applied(txn)
    parts: list[Any] = [state_hash, read_live_slot(txn)]
    for scope, _ in (
        list(islice(txn.scan(GARBAGE_TABLE, reverse=True), _GARBAGE_SCOPES_IN_DIGEST))
        if GARBAGE_TABLE in tables
        else ()
    ):
        parts += [next(txn.scan(table, scope, prefix_stop(scope)), (None,))[0] for table in tables]
    return Checkpoint(applied, read_last_applied_time(txn), blake2b(dumps(parts), digest_size=16).digest())


def encode_frame(kind: FrameKind, value: Any) -> bytes:
    """Encode one frame."""
    payload = dumps_large(value) if kind is FrameKind.ENTRIES else dumps(value)
    return _FRAME_HEADER_STRUCT.pack(_FRAME_FORMAT_VERSION, kind, len(payload), crc32(payload, kind)) + payload


class FlushUndoRecord(NamedTuple):
    """The undo record (*piece*) of one flush. Its methods decode its frames, and raise `CodecError`."""

    before: Checkpoint
    after: Checkpoint
    frames: list[tuple[int, bytes]]

    def _decode_frames(self, kind: FrameKind) -> Iterator[Any]:
        return (loads_stored(payload) for its_kind, payload in self.frames if its_kind == kind)

    def entries(self) -> list[Entry]:
        """Return the entries after `before`, up to `after`."""
        found = [unpack_entry(one) for some in self._decode_frames(FrameKind.ENTRIES) for one in checked_array(some)]
        first = self.before.at.index + 1
        if first + len(found) != self.after.at.index + 1 or any(one.index != n for n, one in enumerate(found, first)):
            raise CodecError(f"{PAST_DIR_NAME}/ lacks some of the entries {first}..{self.after.at.index}")
        return found

    def rows(self) -> Iterator[tuple[str, list[tuple[bytes, bytes | None]]]]:
        """Yield, frame by frame, a table and some of its keys with their payloads at `before`. None means that the key
        did not exist."""
        for value in self._decode_frames(FrameKind.ROWS):
            table, keys, payloads = checked_array(value, 3)
            types = {*map(type, checked_array(keys))} | (
                {*map(type, checked_array(payloads, len(keys)))} - {type(None)}
            )
            if type(table) is not str or types - {bytes}:
                raise CodecError(f"{PAST_DIR_NAME}/ has rows that are not bytes")
            yield table, list(zip(keys, payloads, strict=True))


def undo_records_leading_to(files: SegmentFiles, state: Checkpoint) -> Iterator[FlushUndoRecord]:
    """Yield the undo records that lead up to `state` without a gap, newest first. Raises `OSError`."""
    for number in reversed(files.sizes()):
        with suppress(FileNotFoundError):  # a running peer has deleted it
            for piece in reversed(list(_parse_undo_records(files.read(number)))):
                if piece.after == state and piece.before.at <= state.at:
                    state = piece.before
                    yield piece


def find_corrupt_file_numbers(files: SegmentFiles) -> Iterator[int]:
    """Yield the numbers of the files with a corrupt frame. Raises `OSError`."""
    for number in files.sizes():
        with suppress(FileNotFoundError):
            if any(payload is None for _, payload in _parse_frames(files.read(number))):
                yield number


def _parse_frames(data: bytes) -> Iterator[tuple[int, bytes | None]]:
    """Yield the kind and payload of each frame; None for a corrupt one. A last frame that is cut off is left out: its
    peer may be writing it, or was killed."""
    offset = 0
    while offset + _FRAME_HEADER_STRUCT.size <= len(data):
        version, kind, length, crc = _FRAME_HEADER_STRUCT.unpack_from(data, offset)
        if version != _FRAME_FORMAT_VERSION:
            yield kind, None
            return
        offset += _FRAME_HEADER_STRUCT.size + length
        payload = data[offset - length : offset]
        if crc32(payload, kind) == crc:
            yield kind, payload
        elif offset <= len(data):
            yield kind, None


def _parse_undo_records(data: bytes) -> Iterator[FlushUndoRecord]:
    """Yield the undamaged pieces of one file."""
    frames: list[tuple[int, bytes]] = []
    for kind, payload in _parse_frames(data):
        if payload is None:
            frames = []
        elif kind == FrameKind.BEGIN:
            frames = [(kind, payload)]
        elif kind == FrameKind.END and frames:
            with suppress(CodecError):
                yield FlushUndoRecord(_decode_checkpoint(frames[0][1]), _decode_checkpoint(payload), frames[1:])
            frames = []
        elif frames:
            frames.append((kind, payload))


def _decode_checkpoint(payload: bytes) -> Checkpoint:
    at, time_ms, digest = checked_array(loads_stored(payload), 3)
    if type(time_ms) is not int or not 0 <= time_ms < 1 << 63 or type(digest) is not bytes:
        raise CodecError("not a checkpoint")
    return Checkpoint(unpack_log_id(at), time_ms, digest)
