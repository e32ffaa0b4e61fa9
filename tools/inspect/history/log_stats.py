"""Statistics of a log's contents by kind, author, key prefix and key (`inspect log --stats`).

Each writing step of a transaction counts as one write. Keys without a separator count under the empty prefix.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappush, heappushpop
from operator import attrgetter

from shardkv.tools.inspect.history.write_rate import WriteRate
from shardkv.tools.inspect.text.formatting import Row, parse_displayed_key

TOP_LIST_LENGTH = 10
"""The number of rows in each ranking, except that of the operation kinds, which is complete."""
MAX_TALLIED_NAMES = 100_000
"""The number of distinct names up to which a `Tally` counts exactly."""

_KEY_SEGMENT_PATTERN = re.compile(rb"[^0-9A-Za-z\x80-\xff]*+[0-9A-Za-z\x80-\xff]++.", re.DOTALL)
"""The first word of a key, and the separator after it."""


@dataclass(slots=True)
class _NameTotals:
    """The operations and bytes counted for one name. `forgotten` bounds the weight that the name may have had before an
    eviction."""

    forgotten: int
    operations: int = 0
    bytes: int = 0


class Tally[TalliedNameT: (str, bytes)]:
    """A bounded counter of operations and bytes by name. `weight` ("operations" or "bytes") says which of the two ranks
    the names.

    When it is full, it forgets its lighter half, as in lossy counting. So no sum is too high, and no weight is too low
    by more than `error`.
    """

    def __init__(self, weight: str) -> None:
        self._weight: Callable[[_NameTotals], int] = attrgetter(weight)
        self._sums: dict[TalliedNameT, _NameTotals] = {}
        self.error = 0

    def add(self, name: TalliedNameT, size: int) -> None:
        """Count one operation of `size` bytes."""
        found = self._sums.get(name)
        if found is None:
            if len(self._sums) >= MAX_TALLIED_NAMES:
                self._evict_lightest()
            found = self._sums[name] = _NameTotals(self.error)
        found.operations += 1
        found.bytes += size

    def _evict_lightest(self) -> None:
        def at_most(found: _NameTotals) -> int:
            return self._weight(found) + found.forgotten

        self.error = sorted(map(at_most, self._sums.values()))[len(self._sums) // 2]
        self._sums = {name: found for name, found in self._sums.items() if at_most(found) > self.error}

    def table(self, show: Callable[[TalliedNameT], str], length: int | None = TOP_LIST_LENGTH) -> Row:
        """Return {rows, more, error}: the heaviest names, whether there are others, and the `error`."""
        ranked = sorted(self._sums.items(), key=lambda item: (-self._weight(item[1]), item[0]))[:length]
        rows = [{"name": show(name), "operations": found.operations, "bytes": found.bytes} for name, found in ranked]
        return {"rows": rows, "more": len(rows) < len(self._sums) or self.error > 0, "error": self.error}


class LogStats:
    """An accumulator of statistics over log entries. Keys are grouped by their first word after `prefix`."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._totals = {"entries": 0, "bytes": 0, "operations": 0, "uncommitted": 0, "forked": 0}
        self._kinds, self._authors = Tally[str]("bytes"), Tally[str]("bytes")
        self._prefixes, self._keys = Tally[bytes]("bytes"), Tally[bytes]("operations")
        self._rate = WriteRate()
        self._largest: list[tuple[int, int, Row]] = []  # a heap; of equal entries, the earlier ones stay

    def add(self, entry: Row) -> None:
        """Count one `entry`, a row of `ClusterLog.entries` in the "sizes" form."""
        totals, operations = self._totals, entry["sizes"]
        totals["entries"] += 1
        totals["bytes"] += entry["bytes"]
        totals["operations"] += len(operations)
        totals["uncommitted"] += entry["fate"] != "yes"
        totals["forked"] += entry["forked"]
        for operation in operations:
            self._kinds.add(operation["kind"], operation["bytes"])
            self._authors.add(operation["by"], operation["bytes"])
            for in_hex, size in operation["writes"]:
                key = bytes.fromhex(in_hex)
                self._keys.add(key, size)
                self._prefixes.add(self._prefix_of(key), size)
        self._rate.add(entry["time_ms"], sum(len(operation["writes"]) for operation in operations))
        listed = {name: entry[name] for name in ("gid", "index", "term", "time_ms", "bytes")}
        ranked = entry["bytes"], -totals["entries"], listed | {"operations": len(operations)}
        if len(self._largest) < TOP_LIST_LENGTH:
            heappush(self._largest, ranked)
        else:
            heappushpop(self._largest, ranked)

    def _prefix_of(self, key: bytes) -> bytes:
        # A binary prefix may have been given as it is shown.
        prefix = self._prefix if key.startswith(self._prefix) else parse_displayed_key(self._prefix)
        segment = _KEY_SEGMENT_PATTERN.match(key, len(prefix))
        return key[: segment.end() if segment else len(prefix)]

    def summary(self, show_key: Callable[[bytes], str]) -> Row:
        """Return the object of `inspect log --stats --json`, without its limits."""
        return self._totals | {
            "peak": self._rate.peak(),
            "longest_gap": self._rate.longest_gap(),
            "kinds": self._kinds.table(str, None),
            "authors": self._authors.table(str),
            "prefixes": self._prefixes.table(show_key),
            "keys": self._keys.table(show_key),
            "largest": [entry for _, _, entry in sorted(self._largest, reverse=True)],
        }
