"""The log as the Raft core sees it: all entries after the base, in memory (sections 5.3 and 7).

The *base* is the last compacted entry. Of the entries before it only the membership is left.

Invariants: entry i of the list has index base.index + 1 + i, and terms never fall. The current membership is the
latest one in the log, or the one stored with the base.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from shardkv.raftlog.codec import loads, unpack_membership
from shardkv.raftlog.types import ZERO_LOG_ID, Entry, EntryKind, LogId, Membership


class LogView:
    """Positions and entries by index. What is durable is not known here (see `shardkv.raftlog.state.Durability`)."""

    def __init__(self, base: LogId, base_membership: Membership, entries: Sequence[Entry] = ()) -> None:
        self.base = base
        self._entries: list[Entry] = []
        self._sizes: list[int] = [0]  # bytes of the entries up to here, from an arbitrary zero
        self._memberships: list[tuple[int, Membership]] = [(base.index, base_membership)]
        # These three are stored, because the core needs them many times at every step.
        self.last = base
        self.membership = base_membership
        """The current membership: the latest in the log, committed or not (section 6)."""
        self.membership_since = base.index
        """The index of the entry that set the current membership, or the base's if that entry is compacted."""
        self.append(entries)

    # --- reading -------------------------------------------------------------------------------------------------

    @property
    def last_time_ms(self) -> int:
        """The time in the latest entry that has one; 0 if none in memory has."""
        return next((entry.time_ms for entry in reversed(self._entries) if entry.time_ms), 0)

    def membership_at(self, index: int) -> Membership:
        """Return the latest membership at or below `index`, which must not be below the base."""
        if index < self.base.index:
            raise ValueError(f"index {index} is below the log's base {self.base.index}")
        return next(m for i, m in reversed(self._memberships) if i <= index)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, also for the base; None if the log does not have the entry."""
        if index == self.base.index:
            return self.base.term
        at = index - self.base.index - 1
        return self._entries[at].id.term if 0 <= at < len(self._entries) else None

    def id_at(self, index: int) -> LogId:
        """Return the position at `index`. The log must have it."""
        at = index - self.base.index - 1
        if at == -1:
            return self.base
        assert 0 <= at < len(self._entries), f"no entry at {index}: base {self.base}, last {self.last}"
        return self._entries[at].id

    def slice(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return the entries first..last, cut to `bytes_max` bytes but never to less than one entry."""
        low = first - self.base.index - 1
        high = last - self.base.index
        assert low >= 0, f"entries from {first} are compacted: base {self.base}"
        if low >= high - 1:
            return (self._entries[low],) if low < high else ()
        cut = bisect_left(self._sizes, self._sizes[low] + bytes_max + 1, low, high + 1) - 1
        return tuple(self._entries[low : max(cut, low + 1)])

    def bytes_between(self, above: int, upto: int) -> int:
        """Return the size of the entries with above < index <= upto."""
        first = max(above - self.base.index, 0)
        return self._sizes[max(upto - self.base.index, first)] - self._sizes[first]

    @property
    def bytes(self) -> int:
        """The size of all entries in memory."""
        return self._sizes[-1] - self._sizes[0]

    def first_index_of_term(self, index: int, floor: int) -> int:
        """Return the lowest index above `floor` from which on all entries up to `index` have the same term. A follower
        tells it to its leader, which then skips the whole term."""
        term = self.term_at(index)
        low = max(floor, self.base.index) + 1
        start = low - self.base.index - 1
        end = index - self.base.index - 1
        return low + bisect_left(self._entries, term or 0, start, end, key=lambda e: e.id.term) - start

    def last_index_of_term(self, term: int, below: int) -> int | None:
        """Return the highest index at or below `below` that has exactly this term; None if there is none."""
        end = max(min(below, self.last.index) - self.base.index, 0)
        at = bisect_left(self._entries, term + 1, 0, end, key=lambda e: e.id.term) - 1
        if at >= 0 and self._entries[at].id.term == term:
            return self._entries[at].id.index
        return (
            self.base.index
            if self.base.term == term and self.base != ZERO_LOG_ID and below >= self.base.index
            else None
        )

    # --- changing ------------------------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries after the last one."""
        for entry in entries:
            last = self.last
            assert entry.id.index == last.index + 1, f"a gap: {entry.id} after {last}"
            assert entry.id.term >= last.term, f"the term falls: {entry.id} after {last}"
            self._entries.append(entry)
            self.last = entry.id
            self._sizes.append(self._sizes[-1] + entry.size_bytes)
            if entry.kind is EntryKind.MEMBERSHIP:
                self._memberships.append((entry.id.index, unpack_membership(loads(entry.data))))
                self._cache_last_and_membership()

    def _cache_last_and_membership(self) -> None:
        self.last = self._entries[-1].id if self._entries else self.base
        self.membership_since, self.membership = self._memberships[-1]

    def truncate(self, first: int) -> None:
        """Remove all entries at or above `first`, and the memberships in them."""
        at = first - self.base.index - 1
        assert at >= 0, f"truncation at {first}, at or below the base {self.base}"
        del self._entries[at:]
        del self._sizes[at + 1 :]
        while self._memberships[-1][0] >= first:
            self._memberships.pop()
        self._cache_last_and_membership()

    def compact(self, to: LogId) -> None:
        """Remove all entries at or below `to`, which becomes the base."""
        if to.index <= self.base.index:
            return
        assert self.term_at(to.index) == to.term, f"compact at {to}, but the log has term {self.term_at(to.index)}"
        membership = self.membership_at(to.index)
        count = to.index - self.base.index
        del self._entries[:count]
        del self._sizes[:count]
        later = [(i, m) for i, m in self._memberships if i > to.index]
        self._memberships = [(to.index, membership), *later]
        self.base = to
        self._cache_last_and_membership()

    def reset(self, to: LogId, membership: Membership) -> bool:
        """Make an installed snapshot the base. Later entries stay only if the log has the snapshot's position, with
        the same term (figure 13, rule 6). True if they stay."""
        if self.term_at(to.index) == to.term and to.index >= self.base.index:
            self.compact(to)
            self._memberships[0] = (to.index, membership)
            self._cache_last_and_membership()
            return True
        self.base = to
        self._entries.clear()
        self._sizes = [0]
        self._memberships = [(to.index, membership)]
        self._cache_last_and_membership()
        return False
