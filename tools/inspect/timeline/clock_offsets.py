"""When a group's time, which dates its entries, differed from the wall clock, by which people remember a moment.

The *offset* is the group's time minus a peer's wall time. Each `CLOCK_OFFSET_LINE` of a journal begins a *span* with
one offset, which lasts until the next such line or the end of the peer's run.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from math import inf
from pathlib import Path
from statistics import median_high

from shardkv.raftlog.group_clock import CLOCK_JUMP_THRESHOLD_MS
from shardkv.raftlog.journal_lines import CLOCK_OFFSET_LINE
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.reader_client import ask_each_or_empty
from shardkv.tools.inspect.text.formatting import Row, format_duration, format_noun_with_numbers
from shardkv.tools.inspect.timeline.event_reasons import parse_numbers_in_journal_line

CLOCK_OFFSET_TOLERANCE_MS = CLOCK_JUMP_THRESHOLD_MS
"""The offset up to which the two clocks count as agreeing."""


def clock_warnings(paths: Iterable[Path], time_ms: int, gid: int | None = None) -> list[str]:
    """Return sentences about the groups at `paths`, or only about group `gid`, whose time differed from the wall clock
    at `time_ms`. Disks that cannot be read are left out: the command that asks reports them."""
    disks: Counter[int] = Counter()
    recorded: dict[tuple[int, bool], list[int]] = defaultdict(list)
    for disk in ask_each_or_empty("clock", discover_peers(paths).places).values():
        if disk and gid in (None, disk["gid"]):
            disks[disk["gid"]] += 1
            # In order of size, so that the largest offset in each direction stays.
            offsets = sorted(_offsets_at(disk["journal"], disk["stored"], time_ms), key=abs)
            for is_ahead, size_ms in {offset_ms > 0: abs(offset_ms) for offset_ms in offsets}.items():
                recorded[disk["gid"], is_ahead].append(size_ms)

    warnings = []
    for is_ahead, dated in ((False, "early"), (True, "late")):
        # If fewer than half of a group's disks have an offset, it is their own wall clocks that were wrong.
        sizes = {
            one: median_high(recorded[one, is_ahead]) for one in disks if 2 * len(recorded[one, is_ahead]) >= disks[one]
        }
        if sizes:
            warnings.append(
                f"around this time, the clock of {format_noun_with_numbers('group', sizes)} was "
                f"{'ahead of' if is_ahead else 'behind'} the wall clock, so writes are dated up to about "
                f"{format_duration(max(sizes.values()))} too {dated}"
            )
    return warnings


def _offsets_at(journal: Sequence[Row], stored: Sequence[int] | None, time_ms: int) -> Iterator[int]:
    """Yield the offset of each span that has `time_ms` on either clock, or between the two, unless it is within the
    tolerance. `stored` are the group's time and the wall time that the peer has stored last."""
    lines = [(line["name"], line["time_ms"]) for line in journal]
    if stored:  # it is all that a release before 1.2.0 has recorded
        has_stopped = bool(lines) and lines[-1][0] == "stop"
        lines.insert(len(lines) - has_stopped, (CLOCK_OFFSET_LINE.format(*stored), stored[1]))
    end_group_ms: int | None = None
    end_wall_ms = inf
    for name, wall_ms in reversed(lines):
        if name in ("start", "stop"):
            end_group_ms, end_wall_ms = None, wall_ms
        elif times := parse_numbers_in_journal_line(name, CLOCK_OFFSET_LINE):
            offset_ms = times[0] - times[1]
            bounds = (*times, end_wall_ms, end_group_ms or end_wall_ms + offset_ms)
            # A line is written a little after the clock was set.
            is_in_span = min(bounds) - CLOCK_OFFSET_TOLERANCE_MS <= time_ms <= max(bounds)
            if is_in_span and abs(offset_ms) > CLOCK_OFFSET_TOLERANCE_MS:
                yield offset_ms
            end_group_ms, end_wall_ms = times


def terms_led_ahead_of_wall_clock(journal: Sequence[Row]) -> set[int]:
    """Return the terms that a peer led in a run in which it has found the group's time ahead of its wall clock."""
    boots = set()
    for line in journal:
        if (times := parse_numbers_in_journal_line(line["name"], CLOCK_OFFSET_LINE)) and times[0] > times[1]:
            boots.add(line["boot"])
    return {line["term"] for line in journal if line["name"] == "leader" and line["boot"] in boots}


def describe_offset_lines(run: Sequence[Row]) -> dict[int, str]:
    """Return the timeline's words for the `CLOCK_OFFSET_LINE` lines of one `run`, by their position in it. The steps by
    which the group's time makes up for an offset get none, except the last."""
    texts = {}
    before_ms = 0
    for number, line in enumerate(run):
        if times := parse_numbers_in_journal_line(line["name"], CLOCK_OFFSET_LINE):
            offset_ms = times[0] - times[1] if abs(times[0] - times[1]) > CLOCK_OFFSET_TOLERANCE_MS else 0
            if before_ms and not offset_ms:
                texts[number] = "the group's time is within a second of its wall clock again"
            elif not min(before_ms, 0) <= offset_ms <= max(before_ms, 0):
                side = "ahead of" if offset_ms > 0 else "behind"
                texts[number] = (
                    f"the group's time, as it knows it, is {format_duration(abs(offset_ms))} {side} its wall clock"
                )
            before_ms = offset_ms
    return texts
