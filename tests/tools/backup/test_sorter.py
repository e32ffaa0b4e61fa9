"""Pages come out of a spool in order and within their limits, however they went in."""

from contextlib import closing
from random import Random

import pytest
import trio

from shardkv.config import shard_of
from shardkv.machine.versioned import encode_row
from shardkv.store.engine import CannotOpen
from shardkv.tools.backup import runs, sorter
from shardkv.tools.backup.restore import ShardInstaller, first_config
from shardkv.tools.backup.source import EmptyShards, FrozenGroupStandIn
from shardkv.tools.backup.spool import BackupSortedByShard
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_PAGE_BYTES, MAX_SHARD_PAGE_ROWS
from shardkv.wire.shard_copy import decode_entries, encode_entries
from tests.support.backups import WALL_MS, backup_bytes, reader, rows_in_shard, rows_of, write_shard

SMALL = {b"k%d" % n: encode_row(n + 1, b"v" * (n % 50)) for n in range(MAX_SHARD_PAGE_ROWS + 500)}
LARGE = {b"k%d" % n: encode_row(1, bytes(MAX_PAGE_BYTES // (1 + n % 5))) for n in range(12)}


def spool_of(rows, old, new, per_page, only=None):
    def write(writer):
        for shard in range(old):
            own = rows_in_shard(rows, shard, old)
            write_shard(writer, shard, own, sent=[])
            for first in range(0, len(own), per_page):
                writer.page(encode_entries([(b"\0" + key, row) for key, row in own[first : first + per_page]]))

    return closing(BackupSortedByShard(reader(backup_bytes(write, old)), new, lambda: WALL_MS, only))


def pages_of(spool, shard, max_bytes, after=b""):
    while (page := spool.page(shard, after, max_bytes)).entries:
        entries = decode_entries(page.entries)
        assert page.last == entries[-1][0] and len(entries) <= MAX_SHARD_PAGE_ROWS
        assert len(page.entries) <= max_bytes or len(entries) == 1
        yield [(position[1:], row) for position, row in entries]
        after = page.last


@pytest.mark.medium
@pytest.mark.parametrize("rows", [SMALL, LARGE], ids=["small", "large"])
@pytest.mark.parametrize(("old", "new", "per_page"), [(1, 1, 5000), (1, 7, 9), (3, 3, 70), (5, 3, 70), (40, 1, 9)])
def test_a_move_can_go_on_after_any_key_with_pages_of_any_size(rows, old, new, per_page):
    with spool_of(rows, old, new, per_page) as spool:
        for shard in range(new):
            wanted = rows_in_shard(rows, shard, new)
            for max_bytes, done in ((MAX_PAGE_BYTES, 0), (MAX_PAGE_BYTES, len(wanted) // 3), (3000, len(wanted) // 2)):
                after = b"\0" + wanted[done - 1][0] if done else b""
                assert [row for page in pages_of(spool, shard, max_bytes, after) for row in page] == wanted[done:]


def test_small_pages_are_sent_together():
    with spool_of(SMALL, 1, 1, 10) as spool:
        assert [len(page) for page in pages_of(spool, 0, MAX_PAGE_BYTES)] == [MAX_SHARD_PAGE_ROWS, 500]


def test_with_the_same_shards_a_page_is_not_decoded_again(monkeypatch):
    monkeypatch.delattr(sorter, "decode_positions_and_payloads")
    with spool_of(SMALL, 1, 1, MAX_SHARD_PAGE_ROWS) as spool:
        assert rows_of(spool, 0) == sorted(SMALL.items())


@pytest.mark.medium
def test_only_a_few_runs_are_in_memory_at_once(monkeypatch):
    merged, merge = [], sorter.heapq.merge
    monkeypatch.setattr(sorter.heapq, "merge", lambda *runs: merged.append(len(runs)) or merge(*runs))
    with spool_of(SMALL, 100, 1, 10) as spool:
        assert rows_of(spool, 0) == sorted(SMALL.items())
    assert max(merged) == sorter.MAX_RUNS_PER_MERGE


@pytest.mark.parametrize("old", [3, 4])
def test_only_the_shards_that_are_wanted_are_kept(old):
    with spool_of(SMALL, old, 3, 100, only={1}) as spool:
        assert rows_of(spool, 1) == rows_in_shard(SMALL, 1, 3)
        assert spool._file.size < size_in_backup(SMALL) / 2


def size_in_backup(rows):
    return len(encode_entries([(b"\0" + key, row) for key, row in rows.items()]))


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("count", "key_bytes", "value_bytes", "old", "new", "factor"),
    [
        (6000, 100, 10, 1, 16384, 1.2),
        (300, 16, 8300, 12, 16384, 1.01),
        (6000, 16, 100, 12, 12, 1.01),
        (6000, 16, 100, 40, 1, 1.01),
        (6000, 16, 100, 12, 5, 1.01),
    ],
)
def test_the_temporary_file_is_about_as_large_as_the_backup(
    monkeypatch, count, key_bytes, value_bytes, old, new, factor
):
    monkeypatch.setattr(runs, "MAX_IN_MEMORY_BYTES", 1)
    rng = Random(1)
    rows = {rng.randbytes(key_bytes): encode_row(1, bytes(value_bytes)) for _ in range(count)}
    with spool_of(rows, old, new, 100) as spool:
        assert size_in_backup(rows) < spool._file._file.seek(0, 2) < factor * size_in_backup(rows)
        shards = {shard_of(key, new) for key in rows}
        assert {key: row for shard in shards for key, row in rows_of(spool, shard)} == rows


def test_reading_on_does_not_begin_at_the_first_page_again(monkeypatch):
    read, pages = [], runs.RunFile.pages
    monkeypatch.setattr(runs.RunFile, "pages", lambda *args: (read.append(one) or one for one in pages(*args)))
    with spool_of(SMALL, 1, 1, 10) as spool:
        sent = len(list(pages_of(spool, 0, 300)))
    assert sent > 250 and len(read) < 3 * sent


def test_a_file_that_cannot_be_made_is_an_error_with_advice(monkeypatch, tmp_path):
    monkeypatch.setattr(runs, "MAX_IN_MEMORY_BYTES", 1)
    entry = (b"\0k", encode_row(1, b""))
    with closing(runs.RunFile(tmp_path / "gone")) as file, pytest.raises(CannotOpen, match=r"make room in .*gone"):
        file.append(runs.Run(), encode_entries([entry]), 1, entry)


async def test_a_copy_that_waits_for_space_says_so_once(autojump_clock):
    class Full:
        gid, addresses = 1, ("here",)

        async def command(self, command, **_):
            return [int(Code.NO_SPACE)]

    told = []
    with trio.move_on_after(30):
        await ShardInstaller(first_config(2, {1: ["here"]}, 1)).install_all(
            FrozenGroupStandIn(EmptyShards(), None), {1: Full()}, told.append
        )
    assert [line for line in told if "space" in line] == [
        "group 1 is short of disk space: the copy waits until there is more"
    ]
