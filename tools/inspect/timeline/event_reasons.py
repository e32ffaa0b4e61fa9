"""Descriptions of the journal lines that record why something happened (see `shardkv.raftlog.journal_lines`).

Releases before 0.9.0 did not write these lines. So a missing line proves nothing, and a reason is never guessed.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from shardkv.raftlog.journal_lines import (
    COMPACTED_LINE_PREFIX,
    NO_MAJORITY_HEARD_LINE,
    PAUSED_LINE_PREFIX,
    REPEATED_COMPACTION_PREFIX,
    REQUEST_LINE_PREFIX,
    ElectionCause,
)
from shardkv.tools.inspect.text.formatting import Row, format_duration

_ELECTION_CAUSES = {
    ElectionCause.TIMEOUT.value: ("timeout", "a timeout, peer {peer} sent no heartbeat"),
    ElectionCause.DEAD_LEADER.value: ("dead-leader", "a dead leader, peer {peer} could no longer be reached"),
    ElectionCause.HAND_OVER.value: ("hand-over", "a hand-over by peer {peer}"),
    ElectionCause.START.value: ("start", "a start, it has known no leader since"),
}
REASON_ONLY_JOURNAL_LINES = {*_ELECTION_CAUSES, NO_MAJORITY_HEARD_LINE}
"""The names of the journal lines that give the reason for another event, and so do not become events themselves."""
NO_MAJORITY_CAUSE = "no-majority"
"""The `cause` of a leader's step-down when too few followers answered it."""


class Reason(NamedTuple):
    """Why an event happened.

    `cause` is a fixed word for programs, such as "timeout", or None if it is not known. `words` is the phrase to append
    to the event's text.
    """

    cause: str | None = None
    words: str = ""


def parse_numbers_in_journal_line(name: str, form: str) -> tuple[int, ...]:
    """Parse the journal line name `name` against the template `form`, which has a {} for each number. Return the
    numbers, or () if it does not match."""
    found = re.fullmatch(form.replace("{}", "([0-9]{1,19})"), name)
    return tuple(map(int, found.groups())) if found else ()


def election_reasons(journal: Sequence[Row], me: int) -> dict[tuple[int, int], Reason]:
    """Return the reason for each election that peer `me` started, as far as its `journal` records one, keyed by (boot
    number, term)."""
    found = {}
    for line in journal:
        if line["name"] in _ELECTION_CAUSES:
            cause, words = _ELECTION_CAUSES[line["name"]]
            if cause == "timeout" and line["peer"] is None:
                words = f"a timeout, it knew no leader of term {line['term'] - 1}"
            elif cause == "timeout" and line["peer"] == me:
                words = "a timeout, nobody took over after it had stepped down"
            found[line["boot"], line["term"]] = Reason(cause, f"; cause: {words.format_map(line)}")
    return found


def step_down_reason(before: Row | None, *, was_paused: bool) -> Reason:
    """Return why a leader has stepped down, or an empty `Reason` if that is not known.

    `before` is the preceding line of its journal. `was_paused` means that its process had just resumed from a pause.
    """
    if was_paused:
        return Reason("paused", ", after its pause")
    if before is not None and before["name"] == NO_MAJORITY_HEARD_LINE:
        return Reason(NO_MAJORITY_CAUSE, ": it has not heard a majority of its group for too long")
    return Reason()


def describe_journal_note(name: str) -> tuple[str, str, int] | None:
    """Describe a journal line about a pause, a compaction, or a request to change the cluster.

    Return the event's kind, its text, and how many ms before the line it began, or None for any other line.
    """
    if name.startswith(REQUEST_LINE_PREFIX):
        return "request", f"is {name}", 0
    words, _, digits = name.rpartition(" ")
    if not (digits.isascii() and digits.isdecimal() and len(digits) < 20):
        return None
    return {
        PAUSED_LINE_PREFIX: (
            "pause",
            f"is paused while it leads: its process does not run for {format_duration(int(digits))} or more",
            int(digits),
        ),
        COMPACTED_LINE_PREFIX: ("compaction", f"compacts its log up to entry {digits}", 0),
        REPEATED_COMPACTION_PREFIX: (
            "compaction",
            f"compacts its log up to entry {digits}, after more compactions not listed",
            0,
        ),
    }.get(f"{words} ")
