"""How a scan merges the pages of its shards, and when it reads them."""

from __future__ import annotations

from bisect import bisect_left
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.client import scan
from shardkv.client.api import Client
from shardkv.wire.replies import Page, Row


class Shards:
    """The keys of each shard, in order. Those that are `expired` take a place in a page, and are not returned."""

    def __init__(self, keys: list[list[bytes]], page_rows: int, expired: frozenset[bytes] = frozenset()) -> None:
        self.keys, self.page_rows, self.expired = keys, page_rows, expired
        self.taken: list[bytes] = []
        self.asked: list[tuple[int, int, bytes]] = []
        """For each page: how many rows were taken before, its shard, and its start."""
        self.sent = self.most_held = 0

    async def page(self, shard: int, start: bytes, stop: None, limit: int, deadline_s: object) -> Page:
        self.asked.append((len(self.taken), shard, start))
        left = self.keys[shard][bisect_left(self.keys[shard], start) :]
        some = left[: min(limit, self.page_rows)]
        rows = [Row(key, b"", 1) for key in some if key not in self.expired]
        self.sent += len(rows)
        self.most_held = max(self.most_held, self.sent - len(self.taken))
        return Page(rows, some[-1] + b"\0" if some != left else None)

    async def scan(self, limit: int | None = None) -> list[bytes]:
        kv = Client(SimpleNamespace(shard_count=len(self.keys)), sessions=False)
        kv._page = self.page
        async for row in kv.scan(limit=limit):
            self.taken.append(row.key)
        return self.taken


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(
    st.dictionaries(
        st.lists(st.sampled_from(b"\0ab"), max_size=4).map(bytes), st.tuples(st.integers(0, 2), st.booleans())
    ),
    st.integers(1, 6),
    st.integers(1, 6),
    st.none() | st.integers(0, 20),
)
def test_a_scan_gives_all_keys_in_order_reads_no_page_twice_and_holds_few(
    keys: dict[bytes, tuple[int, bool]], page_rows: int, step_rows: int, limit: int | None
) -> None:
    expired = frozenset(key for key, (_, is_over) in keys.items() if is_over)
    shards = Shards([sorted(key for key in keys if keys[key][0] == shard) for shard in range(3)], page_rows, expired)
    with patch.multiple(scan, MAX_ROWS_PER_MERGE=0, MIN_MERGE_ROWS_PER_SHARD=step_rows):
        assert trio.run(shards.scan, limit) == sorted(keys.keys() - expired)[:limit]
    assert len({asked[1:] for asked in shards.asked}) == len(shards.asked)
    assert shards.most_held <= 3 * 1.5 * page_rows


def in_turns() -> Shards:
    return Shards([[b"%03d" % number for number in range(shard, 120, 4)] for shard in range(4)], 10)


def test_shards_that_are_nearly_used_up_are_read_together() -> None:
    shards = in_turns()
    trio.run(shards.scan)
    assert [taken for taken, _, _ in shards.asked] == [0] * 4 + [37] * 4 + [77] * 4


def test_a_scan_with_a_limit_does_not_ask_a_shard_whose_next_page_is_beyond_it() -> None:
    shards = Shards([[b"%03d" % n for n in range(6, 60)], [b"%03d" % n for n in (*range(6), *range(90, 99))]], 10)
    assert len(trio.run(shards.scan, 50)) == 50
    assert [shard for _, shard, _ in shards.asked].count(1) == 1


def test_near_its_limit_a_scan_reads_only_the_pages_that_it_needs() -> None:
    shards = in_turns()
    trio.run(shards.scan, 38)
    assert shards.asked[4:] == [(37, 0, b"036\0")]
