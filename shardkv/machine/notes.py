"""Which keys of a shard have changed while it is copied to another group (`shardkv.machine.live_pages`).

A *note* has a key and the *mark* of its last change. A mark is the index of a log entry and a count within that entry,
so all peers give a change the same mark, and a new leader can continue a copy.

**The rule**: notes are only in memory, and no stored state and no reply to a command depends on them. So a peer may
lose them at any time. It must only know from which mark on it has all of them.
"""

from __future__ import annotations

from collections import OrderedDict

MAX_NOTES_BYTES = 32 << 20
"""The most memory that one peer uses for notes. Its moving shards get equal shares, and drop their oldest notes to
fit."""
NOTES_LIFETIME_MS = 600_000
"""How long notes are kept after the last NOTE command. Controllers that were lost would never end their move."""

_NOTE_OVERHEAD_BYTES = 360
"""The memory of a note, without the bytes of its key."""
_MARK_CHANGE_COUNTER_BITS = 32


def _change_mark_after_log_entry(index: int) -> int:
    """Return a mark above all changes of this entry, and below those of the next."""
    return (index + 1) << _MARK_CHANGE_COUNTER_BITS


class ShardChangedKeys:
    """The notes of one shard. They cover all changes after the mark `since`, up to the mark `until`."""

    def __init__(self, scope: bytes, index: int) -> None:
        self.scope = scope
        self.since = self.until = _change_mark_after_log_entry(index)
        self.sent = 0
        """The mark of the last page that this peer has sent. It only serves to estimate the target's work."""
        self.renewed_ms = 0
        self.max_bytes = MAX_NOTES_BYTES
        self._mark = _change_mark_after_log_entry(index - 1)
        self._bytes = 0
        self._keys: OrderedDict[bytes, tuple[int, int]] = OrderedDict()

    def begin_entry(self, index: int) -> None:
        """Give the following changes the marks of the entry `index`."""
        if self.until != _change_mark_after_log_entry(index):
            self._mark, self.until = _change_mark_after_log_entry(index - 1), _change_mark_after_log_entry(index)

    def add(self, key: bytes, old_bytes: int) -> None:
        """Note a change of a key whose row had `old_bytes`. Drop the oldest notes beyond `max_bytes`."""
        self._mark += 1
        known = self._keys.pop(key, None)
        if known is None:
            self._bytes += len(key) + _NOTE_OVERHEAD_BYTES
        elif known[0] > self.sent:
            old_bytes = max(old_bytes, known[1])
        self._keys[key] = self._mark, old_bytes
        while self._bytes > self.max_bytes:
            oldest, (mark, _) = self._keys.popitem(last=False)
            self._bytes -= len(oldest) + _NOTE_OVERHEAD_BYTES
            self.since = max(self.since, mark)

    def keys_changed_after(self, mark: int, last_key: bytes) -> list[tuple[bytes, int, int]]:
        """List the keys up to `last_key` that have changed after `mark`, the oldest change first.

        Each comes with its mark, and the size of the largest row that the target may have for it.
        """
        newest_first = []
        for key, (changed, old_bytes) in reversed(self._keys.items()):
            if changed <= mark:
                break
            if key <= last_key:
                newest_first.append((key, changed, old_bytes))
        return newest_first[::-1]


class ChangedKeyNotes:
    """The notes of all shards of one peer."""

    def __init__(self) -> None:
        self.shards: dict[int, ShardChangedKeys] = {}
        self._index = 0

    def begin(self, shard: int, scope: bytes, index: int, now_ms: int) -> None:
        """Start to track the keys of `shard` that change after the log entry `index`. Existing notes are kept, and
        their lifetime is renewed."""
        notes = self.shards[shard] = self.for_shard(shard, scope) or ShardChangedKeys(scope, index)
        notes.renewed_ms = now_ms

    def for_shard(self, shard: int, scope: bytes) -> ShardChangedKeys | None:
        """Return the notes for this incarnation of a shard, if there are any."""
        notes = self.shards.get(shard)
        return notes if notes is not None and notes.scope == scope else None

    def begin_entry(self, index: int, now_ms: int) -> None:
        """Advance to the entry `index`, and drop abandoned notes. Call this before each command while there are
        notes."""
        if index != self._index:
            self._index = index
            self.shards = {
                shard: one for shard, one in self.shards.items() if now_ms - one.renewed_ms < NOTES_LIFETIME_MS
            }
            for notes in self.shards.values():
                notes.max_bytes = MAX_NOTES_BYTES // len(self.shards)
                notes.begin_entry(index)
