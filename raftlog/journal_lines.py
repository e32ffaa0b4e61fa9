"""The names of the journal lines that say why something happened to a peer.

The names are on disk, so they never change. Older releases refuse a line with more items, but accept any name and show
it as it is. So each fact is a line of its own, and a number is part of the name.
"""

from __future__ import annotations

from enum import StrEnum


class ElectionCause(StrEnum):
    """Why a peer has started an election, as far as it can tell.

    Such a line follows each line "candidate". Its `peer` is the leader of the term before, or None if the candidate
    knew none.
    """

    TIMEOUT = "election cause: timeout"
    """The candidate has heard no leader for its election timeout, and none of the other causes applies."""
    DEAD_LEADER = "election cause: dead leader"
    """The connection to the leader broke, and the candidate could not connect again."""
    HAND_OVER = "election cause: hand-over"
    """The leader has told the candidate to take over."""
    START = "election cause: start"
    """The candidate has neither heard a leader nor been one since its process started."""


NO_MAJORITY_HEARD_LINE = "heard no majority"
"""A leader steps down because too few of its followers answer. The line "follow" comes next."""

LEADERLESS_LINE = "has no leader"
"""The peer has known no leader for two seconds. It writes its journal now, and again as soon as it has a leader. So
while it runs, it still has none unless a later line "follow" or "leader" says so, or its disk has run short of space
since."""

PAUSED_LINE_PREFIX = "paused for ms: "
"""A leader did not run for so long that a follower may have timed out. The name ends with how late its heartbeat
was."""

COMPACTED_LINE_PREFIX = "compacted up to "
"""The log was compacted. The name ends with the index of the last entry that was removed."""

REPEATED_COMPACTION_PREFIX = "compacted repeatedly, now up to "
"""As `COMPACTED_LINE_PREFIX`, but the line also stands for earlier compactions since the line before it."""

REQUEST_LINE_PREFIX = "asked by "
"""A leader received a request for a change. The rest of the name says in words who asked, and for what."""
REMOVAL_REQUEST_TEXT = "remove peer {}"
REPLACEMENT_REQUEST_TEXT = "replace the disk of peer {}"
"""The words in such a name for the removal of a peer, and for a new disk. The {} stands for the peer's number."""

# In the following names, each {} stands for a number.

LAST_HEARTBEAT_SENT_LINE = "last heartbeat was sent at ms: {}"
"""The line's `peer`, the leader of its term, still ran at this time of the group."""

LAST_HEARTBEAT_ANSWER_LINE = "disk {} answered the heartbeat sent at ms: {}"
"""The line's `peer` still ran, on the disk with this incarnation, at this wall time of its leader."""

CLOCK_OFFSET_LINE = "group's time was {} at wall time {}"
"""The group's time, as this peer knows it, has moved against the peer's wall clock. Both numbers are in ms. Their
difference holds, roughly, until the next such line or the end of the run. A run begins with no difference."""

PEER_UNREACHABLE_LINE = "could not reach a peer"
"""The connection to the line's `peer` broke, and a new one could not be made."""

DROPPED_ENTRIES_LINE = "dropped entries {} to {}"
"""The peer has truncated its log, because these entries conflict with its leader's, or because it led and found that it
went back in time."""

SNAPSHOT_LAST_INDEX_LINE = "snapshot reaches entry {}"
"""The last index of the snapshot in the next line "snapshot installed"."""

SNAPSHOT_REPLACED_ENTRIES_LINE = "snapshot replaces entries {} to {}"
"""The snapshot in the next line "snapshot installed" replaces these entries, which the peer did not know to be
committed."""

CAUGHT_UP_LINE = "caught up at entry {}"
"""A peer that has started has every entry that its leader, the line's `peer`, has called committed. If one run has two
such lines, the later one counts."""
