"""A whole page at a time gives what one row at a time gives."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardkv.config import all_in_shard, shard_of
from shardkv.machine.pages import (
    ROW_POSITION_PREFIX,
    SESSION_POSITION_PREFIX,
    Page,
    RowColumns,
    checked_page,
    fill_page,
    store_rows,
)
from shardkv.machine.shards import ABSENT_SHARD_RECORD
from shardkv.machine.versioned import (
    EXPIRY_TABLE,
    ROWS_TABLE,
    PendingShardCounts,
    encode_row,
    is_valid_row_payload,
    row_hash,
)
from shardkv.raftlog.codec import CodecError
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.wire.limits import MAX_KEY_BYTES, MAX_SHARD_PAGE_ROWS, MAX_VALUE_BYTES
from shardkv.wire.shard_copy import decode_entries, encode_entries

KEYS = st.lists(st.sampled_from([b"{", b"}", b"a", b"b", b"\0", b"\xff"]), max_size=5).map(b"".join)
VALID = st.builds(encode_row, st.integers(1, (1 << 63) - 1), st.binary(max_size=9), st.sampled_from([0, 1, 1 << 40]))
ODD = st.lists(st.sampled_from([b"\0", bytes(7), b"\1", b"\x7f", b"\x80"]), max_size=5).map(b"".join)


def encoded(rows: dict[bytes, bytes]) -> bytes:
    return encode_entries([(ROW_POSITION_PREFIX + key, rows[key]) for key in sorted(rows)])


@pytest.mark.medium
@given(st.lists(KEYS, max_size=3), st.integers(0, 2))
def test_keys_are_in_a_shard_if_each_is(keys: list[bytes], shard: int) -> None:
    assert all_in_shard(keys, shard, 3) == all(shard_of(key, 3) == shard for key in keys)


@pytest.mark.medium
@given(st.dictionaries(KEYS, VALID | ODD, max_size=3), st.integers(1, 2))
def test_a_page_is_refused_for_its_first_wrong_row(rows: dict[bytes, bytes], shards: int) -> None:
    keys = sorted(rows)
    wrong = [key for key in keys if shard_of(key, shards) or not is_valid_row_payload(rows[key], MAX_VALUE_BYTES)]
    if wrong:
        with pytest.raises(CodecError) as caught:
            checked_page(encoded(rows), b"", 0, shards)
        assert str(caught.value) == f"not a row of shard 0: {wrong[0]!r}"
    else:
        assert checked_page(encoded(rows), b"", 0, shards).rows == (keys, [rows[key] for key in keys])


@pytest.mark.parametrize("expires_ms", [0, 5])
def test_the_limits_of_keys_and_values_are_exact(expires_ms: int) -> None:
    key, value = bytes(MAX_KEY_BYTES), bytes(MAX_VALUE_BYTES)
    assert checked_page(encoded({key: encode_row(1, value, expires_ms)}), b"", 0, 1).last == ROW_POSITION_PREFIX + key
    for rows in ({key + b"k": encode_row(1, b"", expires_ms)}, {key: encode_row(1, value + b"v", expires_ms)}):
        with pytest.raises(CodecError):
            checked_page(encoded(rows), b"", 0, 1)


@pytest.mark.slow
@given(st.dictionaries(KEYS, VALID))
def test_a_page_is_stored_and_counted_like_its_rows(found: dict[bytes, bytes]) -> None:
    rows = RowColumns(sorted(found), [found[key] for key in sorted(found)])
    contents = PendingShardCounts(0, ABSENT_SHARD_RECORD)
    first, second = (MemoryEngine(MemoryDisk((ROWS_TABLE, EXPIRY_TABLE))) for _ in range(2))
    with first.write() as one, second.write() as other:
        store_rows(one, contents.scope, rows)
        for key, payload in found.items():
            contents.replace(other, key, None, payload)
        assert [list(one.scan(table)) for table in (ROWS_TABLE, EXPIRY_TABLE)] == [
            list(other.scan(table)) for table in (ROWS_TABLE, EXPIRY_TABLE)
        ]
    assert rows.size() == contents.size
    assert rows.hashes() == [row_hash(key, found[key]) for key in rows.keys]


def test_a_page_ends_at_its_limits_and_skips_nothing() -> None:
    rows, session = [(b"..a", bytes(10)), (b"..b", bytes(100))], [(b"s", b"")]
    entries = [
        (ROW_POSITION_PREFIX + b"a", bytes(10)),
        (ROW_POSITION_PREFIX + b"b", bytes(100)),
        (SESSION_POSITION_PREFIX + b"s", b""),
    ]
    for max_bytes, count in ((0, 1), (145, 1), (146, 2), (163, 2), (164, 3)):
        assert fill_page(rows, max_bytes, 2, session) == (encode_entries(entries[:count]), entries[count - 1][0])
    assert fill_page([], 100) == Page(b"", b"")
    many = [(b"%05d" % n, b"") for n in range(MAX_SHARD_PAGE_ROWS + 1)]
    page = fill_page(many, 1 << 30, then=session)
    assert (len(decode_entries(page.entries)), page.last) == (MAX_SHARD_PAGE_ROWS, ROW_POSITION_PREFIX + many[-2][0])
