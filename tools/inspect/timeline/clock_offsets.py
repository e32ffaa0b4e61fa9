"""When a group's time, which dates its entries, differed from the wall clock, by which people remember a moment.

The *offset* is the group's time minus a peer's wall time. Each `CLOCK_OFFSET_LINE` of a journal begins a *span* with
one offset, which lasts until the next such line or the end of the peer's run.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from math import inf
from pathlib import Path
from statistics import median_high
from typing import NamedTuple

from shardkv.raftlog.group_clock import CLOCK_JUMP_THRESHOLD_MS, MAX_SLEW_RATE
from shardkv.raftlog.journal_lines import CLOCK_OFFSET_LINE
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.reader_client import ask_each_or_empty
from shardkv.tools.inspect.messages.journal import ClockReading, JournalLine
from shardkv.tools.inspect.text.formatting import format_duration, format_noun_with_numbers

CLOCK_OFFSET_TOLERANCE_MS = CLOCK_JUMP_THRESHOLD_MS
"""The offset up to which the two clocks count as agreeing."""
MAX_HEARTBEAT_DELAY_MS = 3000
"""How far a follower's knowledge of the group's time may lag without any wrong clock. On a busy link, a heartbeat waits
for about a second behind the entries that are in flight."""


def clock_warnings(paths: Iterable[Path], time_ms: int, gid: int | None = None) -> list[str]:
    """Return sentences about the groups at `paths`, or only about group `gid`, whose time differed from the wall clock
    at `time_ms`. Disks that cannot be read are left out: the command that asks reports them.

    If a running or crashed peer has not recorded the end of an offset, all later times get the warning.
    """
    disks: Counter[int] = Counter()
    recorded: dict[tuple[int, bool], list[int]] = defaultdict(list)
    proven: set[tuple[int, bool]] = set()
    for disk in ask_each_or_empty("clock", discover_peers(paths).places).values():
        if disk and gid in (None, disk["gid"]):
            disks[disk["gid"]] += 1
            spans = list(_spans_at(list(map(JournalLine.from_row, disk["journal"])), disk["stored"], time_ms))
            proven.update((disk["gid"], span.offset_ms > 0) for span in spans if not span.may_be_delay)
            # In order of size, so that the largest offset in each direction stays.
            offsets = sorted((span.offset_ms for span in spans), key=abs)
            for is_ahead, size_ms in {offset_ms > 0: abs(offset_ms) for offset_ms in offsets}.items():
                recorded[disk["gid"], is_ahead].append(size_ms)

    warnings = []
    for is_ahead, dated in ((False, "early"), (True, "late")):
        # If fewer than half of a group's disks have an offset, it is their own wall clocks that were wrong.
        sizes = {
            one: median_high(recorded[one, is_ahead])
            for one in disks
            if (one, is_ahead) in proven and 2 * len(recorded[one, is_ahead]) >= disks[one]
        }
        if sizes:
            warnings.append(
                f"around this time, the clock of {format_noun_with_numbers('group', sizes)} was "
                f"{'ahead of' if is_ahead else 'behind'} the wall clock, so writes are dated up to about "
                f"{format_duration(max(sizes.values()))} too {dated}"
            )
    return warnings


def _spans_at(journal: Sequence[JournalLine], stored: Sequence[int] | None, time_ms: int) -> Iterator[_Span]:
    """Yield each span in which either clock showed `time_ms`, unless its offset is within the tolerance. `stored`
    are the group's time and the wall time that the peer has stored last."""
    lines = list(journal)
    if stored:  # it is all that a release before 1.2.0 has recorded
        has_stopped = bool(lines) and lines[-1].name == "stop"
        lines.insert(len(lines) - has_stopped, JournalLine(stored[1], 0, CLOCK_OFFSET_LINE.format(*stored), 0, None))
    for number, span in enumerate(_spans_from_last(lines)):
        offset_ms, group, wall, _ = span
        # A group's time that is still behind has to pass through all that the wall clock has skipped. That is where
        # "10m ago" lies just after a step of an hour.
        group_until_ms = group[1] if number else max(group[1], wall[1])
        shown = (group[0], group_until_ms), wall
        # A line is written a little after the clock was set.
        if offset_ms and any(since - CLOCK_OFFSET_TOLERANCE_MS <= time_ms <= until for since, until in shown):
            yield span


def _offset_ms(reading: ClockReading) -> int:
    offset_ms = reading.group_ms - reading.wall_ms
    return offset_ms if abs(offset_ms) > CLOCK_OFFSET_TOLERANCE_MS else 0


class _Span(NamedTuple):
    """An offset, or 0 for one within the tolerance, and the first and last value that each clock showed meanwhile."""

    offset_ms: int
    group: tuple[int, float]
    wall: tuple[int, float]
    may_be_delay: bool


def _possible_delays(lines: Iterable[JournalLine]) -> set[int]:
    """Return the positions, among a journal's `lines`, of the offsets that late heartbeats can explain."""
    positions = set()
    is_leader = is_behind = False
    for number, line in enumerate(lines):
        if line.name in ("start", "follow", "leader"):
            is_leader = line.name == "leader"
            is_behind &= line.name != "start"
        elif isinstance(line.fact, ClockReading):
            lag_ms = line.fact.wall_ms - line.fact.group_ms
            # A leader has the group's time at first hand. A larger offset that is being made up for is no delay either.
            is_behind = lag_ms > (CLOCK_OFFSET_TOLERANCE_MS if is_leader or is_behind else MAX_HEARTBEAT_DELAY_MS)
            if lag_ms > CLOCK_OFFSET_TOLERANCE_MS and not is_behind:
                positions.add(number)
    return positions


def _spans_from_last(lines: Sequence[JournalLine]) -> Iterator[_Span]:
    """Yield the spans of a journal's `lines`, the last one first. A run begins with an offset of 0."""
    end_group_ms: int | None = None
    end_wall_ms = inf
    last_line_ms = 0
    delays = _possible_delays(lines)
    for number, line in reversed(list(enumerate(lines))):
        name, line_ms = line.name, line.time_ms
        times = ClockReading(line_ms, line_ms) if name == "start" else line.fact
        if isinstance(times, ClockReading):
            group_ms, wall_ms = times
            offset_ms = _offset_ms(times)
            if end_group_ms is None:
                # An offset outlasts a crash, even if the clock was set back before the next start. But the clocks are
                # known to agree only up to the run's last line.
                end_wall_ms = max(end_wall_ms, last_line_ms) if offset_ms else last_line_ms
            wall_ran_ms = max(end_wall_ms - wall_ms, 0)
            group_ran_ms = wall_ran_ms if end_group_ms is None else max(end_group_ms - group_ms, 0)
            if name == "start":  # the run may have inherited an offset, which it records only with its first commit
                wall_ran_ms = group_ran_ms = min(wall_ran_ms, group_ran_ms)
            # No slewing explains more, so the wall clock was set. It has not shown the values that it skipped.
            elif abs(wall_ran_ms - group_ran_ms) > MAX_SLEW_RATE * group_ran_ms + CLOCK_OFFSET_TOLERANCE_MS:
                wall_ran_ms = group_ran_ms
            yield _Span(
                offset_ms, (group_ms, group_ms + group_ran_ms), (wall_ms, wall_ms + wall_ran_ms), number in delays
            )
            end_group_ms, end_wall_ms = times
        if name in ("start", "stop"):
            end_group_ms, end_wall_ms = None, line_ms
        if name != "alive":  # that line may have the group's time
            last_line_ms = 0 if name == "start" else max(last_line_ms, line_ms)


def steps_back(journal: Sequence[JournalLine]) -> Iterator[tuple[JournalLine, JournalLine]]:
    """Yield the two lines around each time that the peer's wall clock was set back."""
    return (pair for pair in pairwise(journal) if pair[1].time_ms < pair[0].time_ms - CLOCK_OFFSET_TOLERANCE_MS)


class WallClocks:
    """What the journals of some disks record of wall clocks that were set, or that differ."""

    def __init__(self, members: Sequence[Sequence[JournalLine]], old: Iterable[Sequence[JournalLine]]) -> None:
        # A member's offset outlasts its stop. That of a replaced or removed disk no longer matters.
        lasting = [[replace(line, name="") if line.name == "stop" else line for line in lines] for lines in members]
        lasting += ([*lines, replace(lines[-1], name="stop")] for lines in old)
        self._spans = [span for lines in lasting for span in _spans_from_last(lines)]
        # Journals of releases before 1.2.0 show these too.
        self._steps_back = [(after.time_ms, before.time_ms) for lines in members for before, after in steps_back(lines)]

    def is_ambiguous(self, time_ms: float) -> bool:
        """Return whether a clock that was set back may have shown `time_ms` twice. Such a reading cannot be put in
        order with others."""
        return any(after - CLOCK_OFFSET_TOLERANCE_MS <= time_ms <= before for after, before in self._steps_back)

    def error_ms(self, since_ms: int, until_ms: int, *, may_be_group_time: bool, counts_delays: bool = True) -> int:
        """Return by how much the time between two readings may be wrong, whichever peers took them, or 0 if that is
        within the tolerance. `may_be_group_time` says that a reading may be the time of an entry. Without
        `counts_delays`, offsets that may be mere delays are left out."""
        offsets = [0] if may_be_group_time else []
        spans = (span for span in self._spans if counts_delays or not span.may_be_delay)
        for offset_ms, _, (first_ms, last_ms), _ in spans:
            if offset_ms:  # its line is written a little after the clock was set
                first_ms -= CLOCK_OFFSET_TOLERANCE_MS
            if first_ms < since_ms <= last_ms or first_ms < until_ms <= last_ms:
                offsets.append(offset_ms)
        error_ms = max(offsets, default=0) - min(offsets, default=0)
        return error_ms if error_ms > CLOCK_OFFSET_TOLERANCE_MS else 0


def terms_led_ahead_of_wall_clock(journal: Sequence[JournalLine]) -> set[int]:
    """Return the terms that a peer led in a run in which it has found the group's time ahead of its wall clock."""
    boots = set()
    for line in journal:
        if isinstance(line.fact, ClockReading) and line.fact.group_ms > line.fact.wall_ms:
            boots.add(line.boot)
    return {line.term for line in journal if line.name == "leader" and line.boot in boots}


def describe_offset_lines(run: Sequence[JournalLine]) -> dict[int, str]:
    """Return the timeline's words for the `CLOCK_OFFSET_LINE` lines of one `run`, by their position in it. The steps by
    which the group's time makes up for an offset get none, except the last. Nor does a possible delay."""
    texts = {}
    before_ms = 0
    delays = _possible_delays(run)
    for number, line in enumerate(run):
        if number not in delays and isinstance(line.fact, ClockReading):
            offset_ms = _offset_ms(line.fact)
            if before_ms and not offset_ms:
                texts[number] = "the group's time is within a second of its wall clock again"
            elif not min(before_ms, 0) <= offset_ms <= max(before_ms, 0):
                side = "ahead of" if offset_ms > 0 else "behind"
                texts[number] = (
                    f"the group's time, as it knows it, is {format_duration(abs(offset_ms))} {side} its wall clock"
                )
            before_ms = offset_ms
    return texts
