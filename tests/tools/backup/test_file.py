"""The file of a backup: what comes out is what went in, in any number of shards, and all damage is refused."""

import io
import os
from contextlib import closing

import pytest

from shardkv.config import MAX_CONFIG_NUM
from shardkv.machine.versioned import HASH_MODULUS, decode_row, encode_row, row_hash
from shardkv.peer.tokens import MAX_TOKEN_NAME_CHARS, TOKENS_MAX, Grant
from shardkv.raftlog.codec import MAX_CBOR_ITEMS_FROM_DISK, encode_head
from shardkv.raftlog.net.access import Role
from shardkv.store.engine import FormatMismatch
from shardkv.tools.backup import file as backup_file
from shardkv.tools.backup.file import MAGIC, AtomicBackupFile, BackupReader, BackupWriter, CheckingWriter, Header
from shardkv.tools.backup.frames import BadFile, FrameReader, FrameWriter
from shardkv.tools.backup.spool import BackupSortedByShard
from shardkv.tools.common.failure import Failure
from shardkv.wire.limits import MAX_KEY_BYTES, MAX_SHARD_PAGE_ROWS, MAX_TTL_MS, MAX_VALUE_BYTES
from shardkv.wire.shard_copy import encode_entries
from tests.support.backups import ROWS, WALL_MS, backup_bytes, reader, rows_in_shard, rows_of, write_shard
from tests.support.pipes import hesitant_pipe


@pytest.mark.parametrize("shards", [1, 2, 3, 50])
def test_the_keys_come_out_in_any_number_of_shards(shards):
    with closing(BackupSortedByShard(reader(backup_bytes()), shards, lambda: WALL_MS)) as spool:
        assert (spool.totals.keys, spool.totals.changes) == (len(ROWS), 22)
        for shard in range(shards):
            wanted = rows_in_shard(ROWS, shard, shards)
            assert rows_of(spool, shard) == wanted
            summary = spool.summary(shard)
            assert (summary.rows, summary.last) == (len(wanted), b"\0" + wanted[-1][0] if wanted else b"")
            assert int.from_bytes(summary.hash, "big") == sum(row_hash(*row) for row in wanted) % HASH_MODULUS


def test_a_non_blocking_pipe_is_waited_for():
    data = backup_bytes()
    with hesitant_pipe(*(data[at : at + 3] for at in range(0, len(data), 3))) as pipe:
        assert BackupReader(pipe, "it").verify() == reader(data).verify()


def test_keys_of_shards_with_different_clocks_keep_their_time_to_live():
    def write(writer):
        for shard, time_ms in enumerate((5_000, 9_000_000)):
            key = rows_in_shard(ROWS, shard, 2)[0][0]
            write_shard(writer, shard, [(key, encode_row(1, b"v", time_ms + 700))], time_ms)

    with closing(BackupSortedByShard(reader(backup_bytes(write, 2)), 1, lambda: WALL_MS + 200)) as spool:
        left = [decode_row(b"", *row).expires_ms - spool.summary(0).time_ms for row in rows_of(spool, 0)]
    assert left == [500, 500]


def test_a_shard_that_begins_again_leaves_no_trace():
    def write(writer):
        for shard in range(3):
            for _ in range(2):
                write_shard(writer, shard, sorted(ROWS.items()))
            write_shard(writer, shard, rows_in_shard(ROWS, shard, 3))

    assert backup_bytes(write) == backup_bytes()


@pytest.mark.medium
def test_every_cut_and_every_changed_byte_is_refused():
    data = backup_bytes()
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :]):
            with pytest.raises(BadFile):
                reader(damaged).verify()
    with pytest.raises(BadFile, match="after the trailer"):
        reader(data + b"\0").verify()


@pytest.mark.parametrize(
    ("shards", "spoil", "why"),
    [
        ((0, 2), list, "shard 1 must begin"),
        ((0, 1), list, "shard 2 must begin"),
        ((0, 1, 2, 0), list, "the trailer must follow"),
        ((0, 1, 2), lambda rows: rows[1:], "its record says"),
        ((0, 1, 2), lambda rows: [(key, row.upper()) for key, row in rows], "its record says"),
        ((0, 1, 2), lambda rows: rows * 2, "does not follow"),
        ((0, 1, 2), lambda rows: sorted(ROWS.items()), "not a row of shard 0"),
    ],
)
def test_right_checksums_do_not_hide_wrong_shards(shards, spoil, why):
    def write(writer):
        for shard in shards:
            rows = rows_in_shard(ROWS, shard, 3)
            write_shard(writer, shard, rows, sent=spoil(rows))

    with pytest.raises(BadFile, match=why):
        reader(backup_bytes(write)).verify()


@pytest.mark.parametrize("spoiled", [0, 2])
@pytest.mark.parametrize(
    ("spoil", "why"),
    [
        (lambda rows: rows[1:], "its record says"),
        (lambda rows: [(key, row.upper()) for key, row in rows], "its record says"),
        (lambda rows: rows * 2, "does not follow"),
        (lambda rows: sorted(ROWS.items()), "not a row of shard|does not follow"),
    ],
)
def test_wrong_rows_are_found_while_they_are_written(spoiled, spoil, why):
    def write(writer):
        for shard in range(3):
            rows = rows_in_shard(ROWS, shard, 3)
            write_shard(writer, shard, rows, sent=spoil(rows) if shard == spoiled else rows)

    with pytest.raises(BadFile, match=f"there is no backup.*({why})"):
        backup_bytes(write, kind=CheckingWriter)


def test_the_check_of_a_shard_begins_again_with_it():
    def write(writer):
        for shard in range(3):
            rows = rows_in_shard(ROWS, shard, 3)
            write_shard(writer, shard, rows, sent=rows[:1])
            write_shard(writer, shard, rows)

    assert backup_bytes(write, kind=CheckingWriter) == backup_bytes()


def test_a_backup_has_no_sessions():
    def write(writer):
        write_shard(writer, 0, [])
        writer.page(encode_entries([(b"\1" + bytes(16), b"a reply")]))

    with pytest.raises(BadFile, match="does not follow"):
        reader(backup_bytes(write, 1)).verify()


def test_the_largest_header_and_pages_that_can_be_written_are_read():
    tokens = (Grant("\U0001f511" * MAX_TOKEN_NAME_CHARS, bytes(32), Role.ADMIN, 1 << 62),) * TOKENS_MAX
    header, stream = Header(bytes(16), 1, MAX_CONFIG_NUM, WALL_MS, (9, 9, 9), tokens), io.BytesIO()
    rows = [(b"%04d" % n, encode_row(1, bytes(600), WALL_MS + MAX_TTL_MS)) for n in range(MAX_SHARD_PAGE_ROWS)]
    largest = (b"z" * MAX_KEY_BYTES, encode_row(1, bytes(MAX_VALUE_BYTES), WALL_MS))
    writer = BackupWriter(stream, header)
    write_shard(writer, 0, [*rows, largest], sent=[])
    for page in (rows, [largest]):
        writer.page(encode_entries([(b"\0" + key, row) for key, row in page]))
    writer.end()
    assert reader(stream.getvalue()).verify()[:2] == (header, MAX_SHARD_PAGE_ROWS + 1)


@pytest.mark.parametrize("kind", [b"H", b"S", b"P", b"Z"])
def test_a_frame_of_too_many_items_is_not_decoded(kind):
    stream, frames = io.BytesIO(), FrameReader(io.BytesIO(backup_bytes()), "it", MAGIC, "a backup")
    writer = FrameWriter(stream, MAGIC)
    while (frame := frames._frame())[0] != kind:
        writer._frame(*frame)
    writer._frame(kind, encode_head(4, MAX_CBOR_ITEMS_FROM_DISK) + b"\x80" * MAX_CBOR_ITEMS_FROM_DISK)
    with pytest.raises(BadFile, match=f"more than {MAX_CBOR_ITEMS_FROM_DISK} items"):
        reader(stream.getvalue()).verify()


def test_a_later_format_is_not_called_damaged(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(backup_file, "VERSION", 3)
        data = backup_bytes()
    with pytest.raises(FormatMismatch, match="use a newer program"):
        reader(data)


DIGEST = reader(backup_bytes()).verify().digest


def save(file, data, digest=DIGEST):
    with AtomicBackupFile(file) as new:
        new.stream.write(data)
        new.finish(digest)


def test_only_a_whole_backup_gets_its_name_and_only_its_owner_may_read_it(tmp_path):
    with pytest.raises(BadFile):
        save(tmp_path / "b", backup_bytes()[:-1])
    with pytest.raises(BadFile, match="other bytes than were written"):
        save(tmp_path / "b", backup_bytes(shards=2))
    assert not list(tmp_path.iterdir())
    (tmp_path / "b.partial").write_bytes(backup_bytes()[:50])  # of a command that was killed
    save(tmp_path / "b", backup_bytes())
    assert [(path.name, path.stat().st_mode & 0o777) for path in tmp_path.iterdir()] == [("b", 0o600)]


@pytest.mark.parametrize("name", ["b", "b.partial"])
def test_no_other_file_is_overwritten(tmp_path, name):
    (tmp_path / name).write_text("somebody's notes")
    with pytest.raises(Failure):
        save(tmp_path / "b", backup_bytes())
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [(name, "somebody's notes")]


def test_two_backups_do_not_share_a_name(tmp_path):
    with AtomicBackupFile(tmp_path / "b") as first:
        with pytest.raises(Failure, match="another command"):
            save(tmp_path / "b", backup_bytes())
        first.stream.write(backup_bytes())
        (tmp_path / "b").write_text("came meanwhile")
        with pytest.raises(Failure, match="exists already"):
            first.finish(DIGEST)
    assert (os.listdir(tmp_path), (tmp_path / "b").read_text()) == (["b"], "came meanwhile")  # noqa: PTH208
