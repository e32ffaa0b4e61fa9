"""The keys in which two backups differ."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import groupby, repeat
from typing import Literal, NamedTuple

from shardkv.config import shard_of
from shardkv.tools.inspect.point_in_time.cluster_state import ClusterAt, KeyAt

EXPIRY_TOLERANCE_MS = 1000
"""Expiry times at most this far apart count as equal. Each backup converts them from the shard's clock to the wall
clock separately, so the results differ slightly."""

KeyChangeKind = Literal["added", "removed", "expired", "changed", "expiry", "same", "not_compared"]


class KeyChange(NamedTuple):
    """A key with its row in each backup, or None."""

    key: bytes
    change: KeyChangeKind
    first: KeyAt | None
    second: KeyAt | None


def compare_backups(first: ClusterAt, second: ClusterAt) -> Iterator[KeyChange]:
    """Yield each key of either backup in order. Versions are not compared, because a load or a restore changes them."""
    incomplete = [backup.header for backup in (first, second) if backup.header.missing]
    both = merge(zip(repeat(0), first.rows()), zip(repeat(1), second.rows()), key=lambda pair: pair[1].key)
    for key, pairs in groupby(both, lambda pair: pair[1].key):
        old, new = map(dict(pairs).get, (0, 1))
        is_left_out = any(shard_of(key, header.shards) in header.missing for header in incomplete)
        yield KeyChange(
            key, "not_compared" if is_left_out else _classify_change(old, new, second.header.began_ms), old, new
        )


def _classify_change(old: KeyAt | None, new: KeyAt | None, second_ms: int) -> KeyChangeKind:
    if old is None:
        return "added"
    if new is None:
        return "expired" if 0 < old.expires_ms <= second_ms else "removed"
    if old.value != new.value:
        return "changed"
    return "same" if abs(old.expires_ms - new.expires_ms) <= EXPIRY_TOLERANCE_MS else "expiry"
