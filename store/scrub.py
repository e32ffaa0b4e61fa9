"""The scrub reads all records of a database, a few at a time, to find damage in data that nobody else reads.

Each step is one short read transaction, so it delays nobody. The caller decides when the next step comes.
"""

from __future__ import annotations

from collections.abc import Sequence

from shardkv.store.engine import CorruptRecord, Engine, EngineFenced, StoreError


class Scrubber:
    """A reader that goes through the tables of one database again and again."""

    def __init__(self, engine: Engine, tables: Sequence[str]) -> None:
        self.engine = engine
        self.records = 0
        """The number of records read so far."""
        self.passes = 0
        """The number of complete passes over all tables."""
        self._tables = tuple(tables)
        self._at = 0
        self._start = b""
        self._follows_damage = False
        """Whether the last step has ended at a damaged record, which must not be reported again."""

    def step(self, records: int, size_bytes: int) -> list[CorruptRecord]:
        """Read about `records` records or `size_bytes` bytes. Returns the damage that it finds. A step ends early at a
        damaged record, and at the end of a table. If a table cannot be read further, this is reported as a record
        without a key, and the rest of the table is skipped. Raises `EngineFenced`."""
        found: list[CorruptRecord] = []
        table = self._tables[self._at]
        left, room = records, size_bytes
        follows_damage, self._follows_damage = self._follows_damage, False
        try:
            with self.engine.read() as txn:
                if self._start and not follows_damage:
                    # A key that damage has lowered can lead the search past itself. Then this reads it, and raises.
                    txn.last(table, b"", self._start)
                for key, payload in txn.scan(table, self._start):
                    left -= 1
                    room -= len(key) + len(payload)
                    self._start = key + b"\0"
                    if left <= 0 or room <= 0:
                        self.records += records - left
                        return found
        except CorruptRecord as error:
            left -= 1
            if self._can_go_on_after(table, error.key):
                self.records += records - left
                self._start, self._follows_damage = error.key + b"\0", True
                return [error]
            found.append(CorruptRecord(table, b"", f"the key {error.key.hex()} of a damaged record seems out of order"))
        except EngineFenced:
            raise
        except StoreError as error:
            found.append(CorruptRecord(table, b"", str(error)))
        self.records += records - left
        self._next_table()
        return found

    def _can_go_on_after(self, table: str, key: bytes) -> bool:
        """Return whether a search finds the place just after this damaged record. If the key itself is damaged, the
        scrub could otherwise read in a circle, or skip records unnoticed."""
        if key < self._start:
            return False
        try:
            with self.engine.read() as txn:
                txn.last(table, b"", key + b"\0")
        except CorruptRecord as error:
            return error.key == key
        except EngineFenced:
            raise
        except StoreError:
            return False
        return False  # the search has ended after another record

    def _next_table(self) -> None:
        self._start = b""
        self._at += 1
        if self._at == len(self._tables):
            self._at = 0
            self.passes += 1
