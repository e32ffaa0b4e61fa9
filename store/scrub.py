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
        """How many records it has read."""
        self.passes = 0
        """How often it has read all tables."""
        self._tables = tuple(tables)
        self._at = 0
        self._start = b""

    def step(self, records: int, size_bytes: int) -> list[CorruptRecord]:
        """Read about `records` records or `size_bytes` bytes. Returns the damage that it finds. A step ends early at
        the end of a table. If a table cannot be read further, this is reported as a record without a key, and the
        rest of the table is skipped. Raises `EngineFenced`."""
        found: list[CorruptRecord] = []
        table = self._tables[self._at]
        left, room = records, size_bytes
        try:
            with self.engine.read() as txn:
                for key, payload in txn.scan(table, self._start):
                    left -= 1
                    room -= len(key) + len(payload)
                    self._start = key + b"\0"
                    if left <= 0 or room <= 0:
                        self.records += records - left
                        return found
        except CorruptRecord as error:
            self.records += records - left + 1
            self._start = error.key + b"\0"
            return [error]
        except EngineFenced:
            raise
        except StoreError as error:
            found.append(CorruptRecord(table, b"", str(error)))
        self.records += records - left
        self._next_table()
        return found

    def _next_table(self) -> None:
        self._start = b""
        self._at += 1
        if self._at == len(self._tables):
            self._at = 0
            self.passes += 1
