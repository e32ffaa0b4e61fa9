"""The busiest second and the longest pause among the writes of a log (`inspect log --stats`)."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from heapq import merge
from itertools import pairwise

from shardkv.tools.inspect.text.formatting import Row

SECOND_MS = 1000


class WriteRate:
    """A record of each entry's time and number of writes (16 bytes per entry), for finding the peak rate and the
    longest pause.

    The entries may come in any order, as after a fork, so they are kept in sorted runs. Usually there is one.
    """

    def __init__(self) -> None:
        self._runs: list[tuple[array[int], array[int]]] = []  # by their last times, the latest first

    def add(self, time_ms: int, writes: int) -> None:
        """Count an entry, unless it has no time or no write."""
        if not time_ms or not writes:
            return
        number = bisect_left(self._runs, -time_ms, key=lambda run: -run[0][-1])
        if number == len(self._runs):
            self._runs.append((array("Q"), array("Q")))
        times, counts = self._runs[number]
        times.append(time_ms)
        counts.append(writes)

    def _by_time(self) -> Iterator[tuple[int, int]]:
        return merge(*(zip(*run, strict=True) for run in self._runs))

    def peak(self) -> Row | None:
        """Return {writes, from_ms} for the first span of one second with the most writes, or None without any."""
        second: deque[tuple[int, int]] = deque()
        writes = most = from_ms = 0
        for time_ms, count in self._by_time():
            second.append((time_ms, count))
            writes += count
            while second[0][0] <= time_ms - SECOND_MS:
                writes -= second.popleft()[1]
            if writes > most:
                most, from_ms = writes, second[0][0]
        return {"writes": most, "from_ms": from_ms} if most else None

    def longest_gap(self) -> Row | None:
        """Return {from_ms, to_ms} of the longest pause between two entries (the first, if several are equal), or None
        if there are fewer than two entries."""
        gaps = pairwise(time_ms for time_ms, _ in self._by_time())
        longest = max(gaps, key=lambda gap: gap[1] - gap[0], default=None)
        return None if longest is None else {"from_ms": longest[0], "to_ms": longest[1]}
