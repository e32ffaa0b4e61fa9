"""The preview of what a load would change, for `shardkv load --dry-run`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from shardkv.client.api import Client
from shardkv.client.expiry_scan import CLOCK_TOLERANCE_MS
from shardkv.client.in_flight import call_each_concurrently
from shardkv.errors import KvError, NoKey
from shardkv.tools.loading.rows import InputRow
from shardkv.wire.replies import Row, Versioned

KEYS_PER_READ = 128
"""The number of keys that a load reads in one request. It is small because each stored value may be large."""


@dataclass
class Preview:
    """A dry run of a load, with counts of what would change.

    `show_row` is called with each stored row whose value would change. `show_key` is called with each other key that
    would change, and a phrase that says how.
    """

    wall_ms: Callable[[], int]
    show_row: Callable[[Row], None]
    show_key: Callable[[bytes, str], None]
    overwritten: int = 0
    created: int = 0
    other_expiry: int = 0

    async def compare(
        self, kv: Client, rows: dict[bytes, InputRow], keep_existing: bool
    ) -> Mapping[bytes, int | KvError]:
        """Compare `rows` with the store, and report and count what they would change. Return a mapping with 1 for each
        key that would be written, and 0 for the others. Raises `KvError`."""
        results = {}
        keys = list(rows)
        for first in range(0, len(keys), KEYS_PER_READ):
            same_value = []
            for key, found in (await kv.get_many(keys[first : first + KEYS_PER_READ])).items():
                results[key] = int(isinstance(found, NoKey) or not keep_existing)
                if not isinstance(found, Versioned):
                    self._record_missing_key(key, found)
                elif keep_existing:
                    continue
                elif found.value == rows[key][2]:
                    same_value.append(key)
                else:
                    self.overwritten += 1
                    self.show_row(Row(key, *found))
            changes = await call_each_concurrently(same_value, lambda key: self._expiry_change(kv, key, rows[key][3]))
            for key, change in changes.items():
                if isinstance(change, KvError):  # it may have expired just now
                    self._record_missing_key(key, change)
                elif change:
                    self.other_expiry += 1
                    self.show_key(key, change)
        return results

    def _record_missing_key(self, key: bytes, error: KvError) -> None:
        if not isinstance(error, NoKey):
            raise error
        self.created += 1
        self.show_key(key, "would be created")

    async def _expiry_change(self, kv: Client, key: bytes, expires_ms: int | None) -> str:
        """Return a phrase that says how `expires_ms` would change the expiry of the stored `key`, or "" if it would not
        change."""
        asked_ms = self.wall_ms()
        left_s = await kv.ttl(key)
        if left_s is None:
            return "" if expires_ms is None else "would get an expiry"
        if expires_ms is None:
            return "would lose its expiry"
        # The store has measured the time that is left at some moment during the call, and by its own clock.
        if expires_ms < asked_ms + left_s * 1000 - CLOCK_TOLERANCE_MS:
            return "would expire earlier"
        return "would expire later" if expires_ms > self.wall_ms() + left_s * 1000 + CLOCK_TOLERANCE_MS else ""

    def summary(self) -> str:
        """Return the counts in words."""
        return (
            f"missing keys that would be created: {self.created:,}; keys that would only get another expiry: "
            f"{self.other_expiry:,}; stored values that would change: {self.overwritten:,}"
        )
