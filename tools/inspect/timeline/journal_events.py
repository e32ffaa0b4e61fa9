"""The conversion of one peer's journal lines into timeline events."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from math import inf

from shardkv.raftlog.journal_lines import LEADERLESS_LINE, NO_MAJORITY_HEARD_LINE, PEER_UNREACHABLE_LINE, ElectionCause
from shardkv.raftlog.start_facts import START_FACTS_LINE_PREFIX
from shardkv.tools.inspect.messages.journal import (
    Asked,
    CaughtUp,
    ClockReading,
    Compacted,
    HeartbeatAnswered,
    HeartbeatSent,
    JournalLine,
    Paused,
    SnapshotReaches,
    SnapshotReplaces,
    Truncated,
)
from shardkv.tools.inspect.messages.peer_starts import AFTER_A_CRASH, starts_in_journal
from shardkv.tools.inspect.text.formatting import format_duration, format_time
from shardkv.tools.inspect.timeline.clock_offsets import describe_offset_lines
from shardkv.tools.inspect.timeline.event import Event
from shardkv.tools.inspect.timeline.event_reasons import Reason, election_reasons, step_down_reason
from shardkv.tools.inspect.timeline.peer_runs import DiskRunEvidence, PeerRun, StrayError

IMMEDIATE_STEP_DOWN_MS = 100
"""The time within which a leader's step-down counts as an immediate reaction to another event, such as the end of a
pause."""
_FACTS_WITHOUT_EVENT = HeartbeatSent, HeartbeatAnswered, ClockReading, ElectionCause, SnapshotReaches, SnapshotReplaces
_TEXT_BY_JOURNAL_LINE = {
    "start": "starts, number {boot}",
    "stop": "stops cleanly",
    "pre-candidate": "asks whether it could win an election after term {term}",
    "candidate": "asks for votes in term {term}",
    "vote": "votes for peer {peer} in term {term}",
    "leader": "leads term {term}",
    "follow": "follows peer {peer} in term {term}",
    "went back in time": "lacks entries that it had acknowledged: it went back in time",
    "fills again": "fills a peer again that went back in time",
    "forked": "sees that its group contradicts its own history: writes may be lost",
    "recovered": "has caught up with its leader, and may vote",
}


def journal_events(gid: int, runs: Iterable[PeerRun]) -> Iterator[Event]:
    """Yield the events of one disk's runs, in the order of its journal."""
    follows_logged_stop = False
    for run in runs:
        for event in _events_of_run(gid, run.disk, run.lines):
            # The peer took the missing stop for a crash.
            is_mistaken = follows_logged_stop and event.kind == "start"
            yield replace(event, text=event.text.replace(AFTER_A_CRASH, "", 1)) if is_mistaken else event
        follows_logged_stop = run.is_stop_only_logged
        if run.known_end or run.ending == "unknown":
            yield _run_end_event(gid, run)


def stray_error_event(gid: int, stray: StrayError) -> Event:
    """Return the timeline event for a logged error that does not end any run in the peer's journal."""
    if stray.survived:
        words = "logs an error, and goes on"
    else:
        words = "ends with an error" if stray.error.had_started else "cannot start"
    return Event(stray.error.time_ms, stray.disk.name, gid, "error", 0, f"{words}: {stray.error.text}")


def _run_end_event(gid: int, run: PeerRun) -> Event:
    """Return the crash or stop event for the end of a run whose journal has no "stop" line."""
    last, restart_ms = run.lines[-1], None if run.restart_ms == inf else int(run.restart_ms)
    kind = "crash" if run.has_crashed else "stop"
    event = Event(run.alive_ms, run.disk.name, gid, kind, last.term, "", boot=last.boot, run=run)
    if run.known_end and run.is_end_exact:
        return replace(event, text=f"ends with an error: {run.error}" if run.error else run.known_end.text)
    when = "after this" if restart_ms is None else f"between this and its next start at {format_time(restart_ms)}"
    if run.error:
        text = f"ends with an error {when}: {run.error}"
    else:
        text = f"crashed or was killed {when} (start {last.boot}, no stop is recorded)"
    if run.estimated_alive_ms > run.alive_ms:
        text += "; or earlier, if its followers were paused"
    if run.missed:
        text += f"; probably before {run.missed.words} at {format_time(run.missed.time_ms)}"
    return replace(
        event,
        time_ms=max(run.alive_ms, run.estimated_alive_ms),
        text=text,
        until_ms=restart_ms,
        likely_until_ms=run.missed.time_ms if run.missed else None,
        is_interval=True,
    )


def _events_of_run(gid: int, disk: DiskRunEvidence, run: Sequence[JournalLine]) -> Iterator[Event]:
    """Yield the events for the journal lines of one run of a peer. Details from neighbouring lines, such as reasons,
    are merged into each event."""
    elections = election_reasons(run, disk.peer)
    is_candidate = False
    resumed_ms = -IMMEDIATE_STEP_DOWN_MS  # no pause yet
    # A heartbeat does not tell a peer that it is behind, so it may have written this line too early. The last one
    # counts.
    superseded = [line for line in run if isinstance(line.fact, CaughtUp)][:-1]
    offset_texts = describe_offset_lines(run)
    for number, line in enumerate(run):
        name = line.name
        before = run[max(number - 2, 0) : number]  # up to two lines explain the one after them
        if number in offset_texts:
            yield replace(_line_event(gid, disk.name, line), text=offset_texts[number])
        if _belongs_to_another_event(line) or line in superseded:
            continue
        event = _line_event(gid, disk.name, line)
        if name == "start":
            (start,) = starts_in_journal(run)
            event = replace(event, text=f"{event.text}: {start.text}", start=start)
        elif name == "snapshot installed":
            event = _snapshot_event(event, before)
        elif name in ("candidate", "leader"):
            # Both show why the election began. The journal of an older release does not say.
            event = _with_reason(event, elections.get((line.boot, line.term), Reason()))
        elif name == "follow" and line.peer is None:  # it has become a follower, and knows no leader
            words = "stops asking for votes" if is_candidate else "steps down"
            # A leader that steps down right after a pause has lost its leadership by that pause.
            has_just_resumed = event.time_ms <= resumed_ms + IMMEDIATE_STEP_DOWN_MS
            # A full journal drops its oldest lines, so its first run may begin with this one.
            reason = step_down_reason(before[-1] if before else None, was_paused=has_just_resumed)
            event = _with_reason(replace(event, kind="step-down", text=f"{words} in term {event.term}"), reason)
        elif event.kind == "pause":
            # The line is written when the pause ends, whereas the event has the time at which it began.
            resumed_ms = line.time_ms
        # A later line "follow" does not say which role the peer gives up, so remember it.
        if name in ("pre-candidate", "candidate", "leader"):
            is_candidate = name != "leader"
        yield event


def _belongs_to_another_event(line: JournalLine) -> bool:
    # The last heartbeat or answer, "alive" and an unreachable peer date a crash. `LEADERLESS_LINE` repeats what the
    # requests for votes show. `describe_offset_lines` chooses among the readings of the clocks. The others explain
    # the line beside them.
    return (
        isinstance(line.fact, _FACTS_WITHOUT_EVENT)
        or line.name in ("alive", PEER_UNREACHABLE_LINE, LEADERLESS_LINE, NO_MAJORITY_HEARD_LINE)
        or line.name.startswith(START_FACTS_LINE_PREFIX)  # even if its facts cannot be decoded
    )


def _line_event(gid: int, peer: str, line: JournalLine) -> Event:
    """Return the event for one journal line, without details from other lines. An unknown line is shown by its name and
    term."""
    kind = line.name if line.name in _TEXT_BY_JOURNAL_LINE else "journal"
    text = _TEXT_BY_JOURNAL_LINE.get(line.name, "{name} in term {term}").format_map(vars(line))
    event = Event(line.time_ms, peer, gid, kind, line.term, text, line.peer, boot=line.boot)
    match line.fact:
        case Truncated(first, last):
            # Another peer's copy may still be committed later (figure 8 of the Raft paper), or was before a rollback.
            text = f"drops {_format_entry_range(first, last)} from its log: overruled by the leader of term {line.term}"
            return replace(event, kind="truncation", text=text, index=first, last_index=last)
        case CaughtUp(last):
            text = f"has caught up with peer {line.peer}, at entry {last}"
            return replace(event, kind="caught-up", text=text, index=last)
        case Asked():
            return replace(event, kind="request", text=f"is {line.name}")
        case Compacted(last, is_repeated):
            more = ", after more compactions not listed" if is_repeated else ""
            return replace(event, kind="compaction", text=f"compacts its log up to entry {last}{more}")
        case Paused(length_ms):
            text = f"is paused while it leads: its process does not run for {format_duration(length_ms)} or more"
            since_ms = max(line.time_ms - length_ms, 0)
            return replace(event, kind="pause", text=text, time_ms=since_ms, until_ms=line.time_ms, is_interval=True)
    return event


def _with_reason(event: Event, reason: Reason) -> Event:
    return replace(event, text=event.text + reason.words, cause=reason.cause)


def _snapshot_event(event: Event, before: Sequence[JournalLine]) -> Event:
    """Return `event` as a snapshot installation, with the index and the replaced entries taken from the journal lines
    `before` it."""
    text, index = "has installed a snapshot of the state, which its leader sent", None
    for line in before:
        if isinstance(line.fact, SnapshotReaches):
            index = line.fact.last
            text += f", up to entry {index}"
        # This line follows the last index of its snapshot. Without that, it may be about an earlier one.
        elif index and isinstance(line.fact, SnapshotReplaces):
            text += f"; that replaces its {_format_entry_range(*line.fact)}, which it did not know to be committed"
    return replace(event, kind="snapshot", text=text, index=index)


def _format_entry_range(first: int, last: int) -> str:
    return f"entry {first}" if first == last else f"entries {first} to {last}"
