"""Write and read small backup files."""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping

from shardkv.config import shard_of
from shardkv.machine.versioned import HASH_MODULUS, encode_row, row_hash
from shardkv.tools.backup.file import BackupReader, BackupWriter, Header, ShardHead
from shardkv.tools.backup.sorter import Sorter
from shardkv.tools.backup.source import checked_rows
from shardkv.wire.shard_copy import encode_entries

ROWS = {b"": encode_row(1, b"empty"), **{b"k%d" % n: encode_row(n + 1, b"v%d" % n) for n in range(12)}}
WALL_MS = 1_800_000_000_000
RowList = list[tuple[bytes, bytes]]


def write_shard(writer: BackupWriter, shard: int, rows: RowList, time_ms: int = 0, sent: RowList | None = None) -> None:
    total = sum(row_hash(key, row) for key, row in rows) % HASH_MODULUS
    size = sum(len(key) + len(row) - 8 for key, row in rows)
    writer.begin(ShardHead(shard, len(rows), size, total.to_bytes(16, "big"), 20 + shard, time_ms, WALL_MS))
    for key, row in rows if sent is None else sent:
        writer.page(encode_entries([(b"\0" + key, row)]))


def rows_in_shard(rows: Mapping[bytes, bytes], shard: int, shards: int) -> RowList:
    return sorted(item for item in rows.items() if shard_of(item[0], shards) == shard)


def backup_bytes(
    write: Callable[[BackupWriter], object] | None = None, shards: int = 3, kind: type[BackupWriter] = BackupWriter
) -> bytes:
    stream = io.BytesIO()
    writer = kind(stream, Header(b"id", shards, 4, WALL_MS))
    if write is not None:
        write(writer)
    for shard in range(shards if write is None else 0):
        write_shard(writer, shard, rows_in_shard(ROWS, shard, shards))
    writer.end()
    return stream.getvalue()


def reader(data: bytes) -> BackupReader:
    return BackupReader(io.BytesIO(data), "it")


def rows_of(spool: Sorter, shard: int) -> RowList:
    return [row for rows in checked_rows(spool, shard, spool.shards) for row in zip(*rows, strict=True)]
