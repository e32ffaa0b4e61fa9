"""Descriptions of the journal lines that record why something happened (see `shardkv.raftlog.journal_lines`).

Releases before 0.9.0 did not write these lines. So a missing line proves nothing, and a reason is never guessed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from shardkv.raftlog.journal_lines import NO_MAJORITY_HEARD_LINE, ElectionCause
from shardkv.tools.inspect.messages.journal import JournalLine

_ELECTION_CAUSES = {
    ElectionCause.TIMEOUT: ("timeout", "a timeout, peer {peer} sent no heartbeat"),
    ElectionCause.DEAD_LEADER: ("dead-leader", "a dead leader, peer {peer} could no longer be reached"),
    ElectionCause.HAND_OVER: ("hand-over", "a hand-over by peer {peer}"),
    ElectionCause.START: ("start", "a start, it has known no leader since"),
}
NO_MAJORITY_CAUSE = "no-majority"
"""The `cause` of a leader's step-down when too few followers answered it."""


class Reason(NamedTuple):
    """Why an event happened.

    `cause` is a fixed word for programs, such as "timeout", or None if it is not known. `words` is the phrase to append
    to the event's text.
    """

    cause: str | None = None
    words: str = ""


def election_reasons(journal: Sequence[JournalLine], me: int) -> dict[tuple[int, int], Reason]:
    """Return the reason for each election that peer `me` started, as far as its `journal` records one, keyed by (boot
    number, term)."""
    found = {}
    for line in journal:
        if isinstance(line.fact, ElectionCause):
            cause, words = _ELECTION_CAUSES[line.fact]
            if cause == "timeout" and line.peer is None:
                words = f"a timeout, it knew no leader of term {line.term - 1}"
            elif cause == "timeout" and line.peer == me:
                words = "a timeout, nobody took over after it had stepped down"
            found[line.boot, line.term] = Reason(cause, f"; cause: {words.format(peer=line.peer)}")
    return found


def step_down_reason(before: JournalLine | None, *, was_paused: bool) -> Reason:
    """Return why a leader has stepped down, or an empty `Reason` if that is not known.

    `before` is the preceding line of its journal. `was_paused` means that its process had just resumed from a pause.
    """
    if was_paused:
        return Reason("paused", ", after its pause")
    if before is not None and before.name == NO_MAJORITY_HEARD_LINE:
        return Reason(NO_MAJORITY_CAUSE, ": it has not heard a majority of its group for too long")
    return Reason()
