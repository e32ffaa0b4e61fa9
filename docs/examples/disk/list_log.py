"""List a peer's log as JSON, as docs/reference/disk-format.md describes it: python list_log.py shardkv-data/server-1-0"""

import json
import sys
import zlib
from pathlib import Path

import cbor2
import lmdb

KINDS = ("noop", "command", "membership")


def payload(table: bytes, key: bytes, record: bytes | None):
    """What a record contains, if its checksum is right."""
    place = len(table).to_bytes(2, "big") + table + len(key).to_bytes(2, "big") + key
    if not record or record[:5] != b"\1" + zlib.crc32(place + record[5:]).to_bytes(4, "big"):
        sys.exit(f"the record {key!r} of {table.decode()} is missing or damaged")
    return cbor2.loads(record[5:])


size = Path(sys.argv[1], "log/data.mdb").stat().st_size + (64 << 20)  # a running peer may make the file grow
with lmdb.open(f"{sys.argv[1]}/log", readonly=True, map_size=size, max_dbs=2, lib_version=0) as env:
    meta, entries = (env.open_db(name, create=False) for name in (b"meta", b"entries"))
    with env.begin() as txn:
        stamp = payload(b"meta", b"format", txn.get(b"format", db=meta))
        if stamp[0] not in range(2, 10):
            sys.exit(f"this is format {stamp[0]}, not 2 to 9")
        (_, base), _ = payload(b"meta", b"base", txn.get(b"base", db=meta))
        for key, record in txn.cursor(entries):
            term, index, kind, level, time_ms, data = payload(b"entries", key, record)
            data = cbor2.loads(data)
            if KINDS[kind] == "command":
                data = [[*op[:4], cbor2.loads(op[4]), *(token.hex() for token in op[5:])] for op in data]
            entry = {"index": index, "term": term, "kind": KINDS[kind], "level": level, "time_ms": time_ms}
            entry |= {"compacted": index <= base, "data": data}
            print(json.dumps(entry, default=lambda raw: raw.decode(errors="backslashreplace")))
