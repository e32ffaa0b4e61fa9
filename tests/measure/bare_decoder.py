"""Decode each operation of these peers once, with only lmdb and cbor2: `python bare_decoder.py PEER_DIRECTORY...`.

It checks and replays nothing, so it is the least that a question about a whole log can cost. It prints the count.
"""

import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import cbor2
import lmdb

FRAME = struct.Struct(">BBII")
ENTRIES_FRAME, COMMAND_ENTRY, SEAL_BYTES = 2, 1, 5


def entries_of(peer: Path) -> Iterator[list[Any]]:
    """Yield the entries of `past/` and then of `log/`, which may overlap. See docs/reference/disk-format.md."""
    for segment in sorted(peer.glob("past/*.seg")):
        with segment.open("rb") as file:
            while head := file.read(FRAME.size):
                _, kind, size, _ = FRAME.unpack(head)
                body = file.read(size)
                if kind == ENTRIES_FRAME:
                    yield from cbor2.loads(body)
    with lmdb.open(str(peer / "log"), readonly=True, lock=False, max_dbs=9) as log:
        with log.begin(db=log.open_db(b"entries", create=False)) as txn:
            for _, record in txn.cursor():
                yield cbor2.loads(record[SEAL_BYTES:])


def count_operations(peer: Path) -> int:
    seen, count = set(), 0
    for entry in entries_of(peer):
        _, index, kind, *_ = entry
        if kind == COMMAND_ENTRY and index not in seen:
            seen.add(index)
            count += len([cbor2.loads(operation[4]) for operation in cbor2.loads(entry[5])])
    return count


if __name__ == "__main__":
    print(sum(count_operations(Path(peer)) for peer in sys.argv[1:]))
