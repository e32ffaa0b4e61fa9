"""The lines of a peer's journal, and the typed facts that their names hold.

On disk, a line's numbers are part of its name, which `shardkv.raftlog.journal_lines` explains. Only this module takes
a name apart. A name without numbers, such as "start", is compared as it is.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import NamedTuple

from shardkv.raftlog import journal_lines as names
from shardkv.raftlog.journal_lines import ElectionCause
from shardkv.raftlog.start_facts import START_FACTS_LINE_PREFIX, StartFacts, parse_start_facts
from shardkv.tools.inspect.text.formatting import Row


class Paused(NamedTuple):
    """A leader's pause, which ended at the time of the line."""

    length_ms: int


class Compacted(NamedTuple):
    """A compaction up to `last`. If `is_repeated`, the line also stands for earlier ones."""

    last: int
    is_repeated: bool = False


class Asked(NamedTuple):
    """A request to a leader, with the peer that it `removes`, or whose disk it `replaces`."""

    removes: int | None = None
    replaces: int | None = None


class HeartbeatSent(NamedTuple):
    """The group's time of the last heartbeat from the line's `peer`."""

    sent_ms: int


class HeartbeatAnswered(NamedTuple):
    """The last heartbeat that the line's `peer` has answered, from its disk `incarnation`."""

    incarnation: int
    sent_ms: int


class ClockReading(NamedTuple):
    """The group's time and the peer's wall time at one moment."""

    group_ms: int
    wall_ms: int


class Truncated(NamedTuple):
    """The entries that the peer has dropped from the end of its log."""

    first: int
    last: int


class SnapshotReaches(NamedTuple):
    """The last index of the snapshot that the peer installs next."""

    last: int


class SnapshotReplaces(NamedTuple):
    """The entries, not known to be committed, that the next snapshot replaces."""

    first: int
    last: int


class CaughtUp(NamedTuple):
    """The index at which a peer that has started had all that its leader called committed."""

    last: int


_AboutPeers = Paused | Asked | HeartbeatSent | HeartbeatAnswered | ClockReading | ElectionCause | StartFacts
_AboutEntries = Compacted | Truncated | SnapshotReaches | SnapshotReplaces | CaughtUp
Fact = _AboutPeers | _AboutEntries

_FORMS: dict[str, Callable[..., Fact]] = {
    names.PAUSED_LINE_PREFIX + "{}": Paused,
    names.COMPACTED_LINE_PREFIX + "{}": Compacted,
    names.REPEATED_COMPACTION_PREFIX + "{}": partial(Compacted, is_repeated=True),
    f"{names.REQUEST_LINE_PREFIX}.*{names.REMOVAL_REQUEST_TEXT}": Asked,
    f"{names.REQUEST_LINE_PREFIX}.*{names.REPLACEMENT_REQUEST_TEXT}": partial(Asked, None),
    f"{names.REQUEST_LINE_PREFIX}.*": Asked,
    names.LAST_HEARTBEAT_SENT_LINE: HeartbeatSent,
    names.LAST_HEARTBEAT_ANSWER_LINE: HeartbeatAnswered,
    names.CLOCK_OFFSET_LINE: ClockReading,
    names.DROPPED_ENTRIES_LINE: Truncated,
    names.SNAPSHOT_LAST_INDEX_LINE: SnapshotReaches,
    names.SNAPSHOT_REPLACED_ENTRIES_LINE: SnapshotReplaces,
    names.CAUGHT_UP_LINE: CaughtUp,
    **{cause.value: partial(ElectionCause, cause) for cause in ElectionCause},
}
"""For each pattern of a name, the function that makes a fact from its numbers. The first match counts."""
_PATTERNS = [(re.compile(form.replace("{}", "([0-9]{1,19})"), re.DOTALL), make) for form, make in _FORMS.items()]


@dataclass
class JournalLine:
    """A line of a peer's journal. `fact` is None if the name is a plain word, or one of a later release."""

    time_ms: int
    boot: int
    name: str
    term: int
    peer: int | None
    fact: Fact | None = field(init=False, compare=False)

    def __post_init__(self) -> None:
        self.fact = _decode(self.name)

    @classmethod
    def from_row(cls, row: Row) -> JournalLine:
        """Build a line from a reader's JSON. The answer about a clock has no terms or peers."""
        return cls(row["time_ms"], row["boot"], row["name"], row.get("term", 0), row.get("peer"))

    @property
    def names_leader(self) -> bool:
        """Whether the peer follows `peer` from here on. A line "follow" without a peer is a step-down."""
        return self.name == "follow" and self.peer is not None


@lru_cache(maxsize=256)  # most lines have one of a few names
def _decode(name: str) -> Fact | None:
    if name.startswith(START_FACTS_LINE_PREFIX):
        return parse_start_facts(name)
    for pattern, make in _PATTERNS:
        if found := pattern.fullmatch(name):
            return make(*map(int, found.groups()))
    return None
