"""Version 1 of a backup, written from docs/reference/disk-format.md without the product's code. Such files are kept for
years: never change `FILE`."""

import io
import struct
import zlib
from binascii import crc_hqx
from contextlib import closing
from hashlib import blake2b, sha256

import cbor2

from shardkv.tools.backup.file import BackupReader, BackupWriter
from shardkv.tools.backup.spool import BackupSortedByShard
from tests.support.backups import rows_of

SHARDS, SHARD_MS, DAY_MS = 5, 7000, 1_800_000_000_000


def row(version, value, expires=None):
    return (struct.pack(">Q", version) if expires is None else struct.pack(">QQ", 2**63 + version, expires)) + value


ROWS = {b"": row(1, b""), b"a": row(2**50, b"1"), b"{a}b": row(3, b"\xff", 9000), b"k" * 400: row(4, bytes(1 << 20))}


def frames():
    yield b"H", [1, bytes(range(16)), SHARDS, 9, DAY_MS, [3, 2, 5], [["shop", bytes(32), 2, DAY_MS]]]
    for shard in range(SHARDS):
        keys = [
            key for key in sorted(ROWS) if crc_hqx(key.replace(b"{a}b", b"a"), 0) % 16384 * SHARDS // 16384 == shard
        ]
        digests = [blake2b(struct.pack(">H", len(key)) + key + ROWS[key], digest_size=16).digest() for key in keys]
        total = sum(int.from_bytes(digest, "big") for digest in digests) % 2**128
        size = sum(len(key) + len(ROWS[key]) - 8 for key in keys)
        yield b"S", [shard, len(keys), size, total.to_bytes(16, "big"), 2**50, SHARD_MS, DAY_MS]
        if keys:
            yield b"P", [item for key in keys for item in (b"\0" + key, ROWS[key])]


def with_frame(data, kind, items):
    body = cbor2.dumps(items)
    frame = kind + struct.pack(">I", len(body)) + body
    return data + frame + struct.pack(">I", zlib.crc32(struct.pack(">Q", len(data)) + frame))


def written():
    data = b"SKVBAK\r\n"
    for kind, items in frames():
        data = with_frame(data, kind, items)
    return with_frame(data, b"Z", [sha256(data).digest()])


FILE = written()


def test_a_file_made_from_the_page_is_restored():
    with closing(BackupSortedByShard(BackupReader(io.BytesIO(FILE), "it"), 1, lambda: DAY_MS)) as keys:
        assert dict(rows_of(keys, 0)) == ROWS | {b"{a}b": row(3, b"\xff", DAY_MS + 2000)}
        assert keys.totals.header[:6] == (
            bytes(range(16)),
            SHARDS,
            9,
            DAY_MS,
            (3, 2, 5),
            (("shop", bytes(32), 2, DAY_MS),),
        )


def test_the_writer_writes_what_the_page_says():
    reader, stream = BackupReader(io.BytesIO(FILE), "it"), io.BytesIO()
    writer = BackupWriter(stream, reader.header)
    for head, page in reader.pages():
        if rows := list(zip(*page.rows, strict=True)):
            writer.page(cbor2.dumps([item for key, stored in rows for item in (b"\0" + key, stored)]))
        else:
            writer.begin(head)
    writer.end()
    assert stream.getvalue() == FILE
