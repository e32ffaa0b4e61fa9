"""A peer's starts, and what each one recovered, from the lines of its journal."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from shardkv.raftlog.start_facts import StartFacts
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.messages.journal import JournalLine
from shardkv.tools.inspect.text.formatting import escape_unprintable

AFTER_A_CRASH = "after a crash, "
"""The beginning of `Start.text` if the journal has no stop before that start."""


@dataclass(frozen=True)
class Start:
    """A start of a peer, and what it recovered from its own disk, before it heard of a leader. Releases before 0.8.0
    did not record that, so for their starts the fields from `clean` to `unfinished_change` are None."""

    number: int
    """The sequence number of this start on this disk, from 1."""
    time_ms: int
    """The machine's time, in ms since 1970."""
    clean: bool | None = None
    """Whether the previous run stopped cleanly. True for the first start."""
    snapshot: int | None = None
    """The index of its snapshot, or 0 for an empty state. None if that was not recorded, or if the peer had no state
    and had to wait for a leader's snapshot."""
    replayed: int | None = None
    """How many entries after the snapshot its disk marked as committed, so that it could apply them by itself."""
    last: int | None = None
    """The last index of its log. A leader decides about the entries that were not replayed."""
    repaired: tuple[str, ...] | None = None
    """What the start has repaired, in words."""
    configuration_num: int | None = None
    """Of a controller: the number of the configuration in force after those entries."""
    unfinished_change: int | None = None
    """Of a controller: the number of the configuration that was posted, and not in force yet."""
    snapshots_received: int = 0
    """How many snapshots of a leader it is known to have installed later in this run."""
    text: str = "what it recovered is not recorded"
    """The recovery in words, for people. A later release may use other words."""


def starts_in_journal(journal: Iterable[JournalLine]) -> list[Start]:
    """Return a `Start` for each line "start" of a journal, in order."""
    starts: list[Start] = []
    for line in journal:
        if line.name == "start":
            starts.append(Start(line.boot, line.time_ms))
        elif starts and line.name == "snapshot installed":
            starts[-1] = replace(starts[-1], snapshots_received=starts[-1].snapshots_received + 1)
        elif starts and isinstance(facts := line.fact, StartFacts):
            fields = {name: value for name, value in facts._asdict().items() if name != "problem"}
            starts[-1] = replace(starts[-1], **fields, text=escape_unprintable(_describe_recovery(facts, line.boot)))
    return starts


def _describe_recovery(facts: StartFacts, number: int) -> str:
    """Describe what the start with this number has recovered."""
    text = ""
    if not facts.clean:
        text = AFTER_A_CRASH
    elif number > 1:  # the first start counts as clean, but follows no stop
        text = "after a clean stop, "
    if facts.snapshot is None:
        text += f"its own disk has no state, and a log up to index {facts.last}: it waits for a leader's snapshot"
    else:
        state = f"the snapshot at index {facts.snapshot}" if facts.snapshot else "an empty state"
        text += f"its own disk has {state}"
        if facts.replayed:
            text += f" plus {pluralize(facts.replayed, 'entry', 'entries')} to replay"
        if facts.configuration_num is not None:
            text += f": configuration {facts.configuration_num}"
        if facts.unfinished_change:
            text += f" with change {facts.unfinished_change} unfinished"
        if later := facts.last - facts.snapshot - facts.replayed:
            text += f"; {pluralize(later, 'later entry waits', 'later entries wait')} for a leader"
    if facts.problem:
        text += f"; its configuration is not recorded ({facts.problem})"
    return text + "".join(f"; repaired: {note}" for note in facts.repaired)
