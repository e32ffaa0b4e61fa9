"""The stamp says which cluster, group and peer a database belongs to. It is checked at each start. Only its
format version ever changes.

It is the record "meta"/"format": CBOR [format version, engine, engine generation, kind, cluster id, gid, peer,
incarnation].
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import cbor2

from shardkv.store.engine import CorruptRecord, FormatMismatch, ReadTxn, WriteTxn

FORMAT_VERSION = 9
"""The newest format that this program reads. A database gets it with the first record that an older program must not
read (`raise_format_version`)."""

BASE_FORMAT_VERSION = 2
"""The format of a database that has no record which needs a newer format. In format 1, log/ has no second copy of the
hard state."""

STAMP_KEY = b"format"
_MAX_STAMP_BYTES = 4096
"""The maximum size of an encoded stamp, which also limits the number of its items. A real stamp has fewer than 70
bytes."""


class TooNew(FormatMismatch):
    """A newer version of shardkv has written this data. It is not damaged, and must not be repaired."""


@dataclass(frozen=True, slots=True)
class Stamp:
    """The identity and the format of a database. `kind` is "log" or "state". The cluster id has 16 bytes."""

    kind: str
    cluster: bytes
    gid: int
    peer: int
    incarnation: int
    engine: str = "lmdb"
    generation: int = 0
    version: int = BASE_FORMAT_VERSION


_MISMATCH_MESSAGES = {
    "kind": "is a {found!r} directory, not a {wanted!r} one",
    "cluster": "belongs to cluster {found}, not to {wanted}",
    "gid": "belongs to group {found}, not to group {wanted}",
    "peer": "belongs to peer {found} of its group, not to peer {wanted}",
    "incarnation": "has incarnation {found}, but the peer's settings say {wanted}: it is another disk of this peer",
    "engine": "was written by engine {found!r}, this is {wanted!r}",
    "generation": "was written by LMDB {found}.x, which LMDB {wanted}.x cannot read: export and import it",
    "version": "has format {found}, but this program reads up to {wanted}: use a newer program",
}


def _decode_stamp_cbor(payload: bytes) -> Any:
    if len(payload) > _MAX_STAMP_BYTES:
        raise ValueError(f"it has {len(payload)} bytes, at most {_MAX_STAMP_BYTES}")
    return cbor2.loads(payload)


def write_stamp(txn: WriteTxn, stamp: Stamp) -> None:
    """Write the stamp, in the transaction that creates the database."""
    row = [stamp.version, stamp.engine, stamp.generation, stamp.kind, stamp.cluster]
    txn.put("meta", STAMP_KEY, cbor2.dumps([*row, stamp.gid, stamp.peer, stamp.incarnation]))


def raise_format_version(txn: WriteTxn, version: int) -> None:
    """Raise the stamp's format version to at least `version`, in the transaction that first needs that format. A
    damaged stamp is left as it is, because no program opens such a database."""
    try:
        payload = txn.get("meta", STAMP_KEY)
    except CorruptRecord:
        return
    if payload is not None and (row := _decode_stamp_cbor(payload))[0] < version:
        txn.put("meta", STAMP_KEY, cbor2.dumps([version, *row[1:]]))


def stamped_peer_and_incarnation(txn: ReadTxn) -> tuple[int, int] | None:
    """Return the peer's number and incarnation in the stamp; None if the stamp is missing or fails its checksum."""
    try:
        payload = txn.get("meta", STAMP_KEY)
    except CorruptRecord:
        return None
    if payload is None:
        return None
    peer, incarnation = _decode_stamp_cbor(payload)[6:8]
    return int(peer), int(incarnation)


_STAMP_FIELD_TYPES = (int, str, int, str, bytes, int, int, int)


def read_stamp(txn: ReadTxn, path: str) -> Stamp:
    """Read the stamp of the database at `path`. Raises `FormatMismatch` if there is none or if it is too new, and
    `CorruptRecord`."""
    payload = txn.get("meta", STAMP_KEY)
    if payload is None:
        raise FormatMismatch(f"{path} has no format stamp: it is not a directory of shardkv")
    try:
        row = _decode_stamp_cbor(payload)
    except (cbor2.CBORDecodeError, ValueError) as error:
        raise FormatMismatch(f"{path} has an unreadable format stamp: {error}") from error
    if not isinstance(row, list) or not row or not isinstance(row[0], int):
        raise FormatMismatch(f"{path} has an unreadable format stamp: {row!r:.60}")
    if row[0] > FORMAT_VERSION:
        raise TooNew(f"{path} " + _MISMATCH_MESSAGES["version"].format(found=row[0], wanted=FORMAT_VERSION))
    if len(row) != len(_STAMP_FIELD_TYPES):
        raise FormatMismatch(f"{path} has a format stamp with {len(row)} fields, not {len(_STAMP_FIELD_TYPES)}")
    if not all(isinstance(value, kind) for value, kind in zip(row, _STAMP_FIELD_TYPES, strict=True)):
        raise FormatMismatch(f"{path} has an unreadable format stamp: {row!r:.60}")
    version, engine, generation, kind, cluster, gid, peer, incarnation = row
    return Stamp(kind, cluster, gid, peer, incarnation, engine, generation, version)


def check_stamp(expected: Stamp, found: Stamp, path: str) -> None:
    """Raise `FormatMismatch` if this is not the expected database. The text says what is wrong. An older format is
    allowed if this program can read it."""
    for name in ("engine", "generation", "kind", "cluster", "gid", "peer", "incarnation"):
        wanted, is_found = getattr(expected, name), getattr(found, name)
        if wanted != is_found:
            if isinstance(wanted, bytes):
                wanted, is_found = wanted.hex(), is_found.hex()
            raise FormatMismatch(f"{path} " + _MISMATCH_MESSAGES[name].format(found=is_found, wanted=wanted))
