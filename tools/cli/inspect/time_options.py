"""The parsing of the `inspect` options that take a time, such as --at, --since and --until."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from shardkv.tools.cli.inspect.commands import record_doubts
from shardkv.tools.common.failure import EXIT_USAGE, fail, warn
from shardkv.tools.inspect.cluster.sibling_peers import last_entry_time
from shardkv.tools.inspect.text.formatting import format_time
from shardkv.tools.inspect.text.time_parser import LOG_TIME_SUFFIX, MAX_TIME_MS, is_wall_time, parse_time
from shardkv.tools.inspect.timeline.clock_offsets import clock_warnings


def resolve_time_option(
    option: str,
    text: str | None,
    paths: Sequence[Path],
    *,
    bound: bool = False,
    last_event_ms: int = 0,
    gid: int | None = None,
) -> int | None:
    """Parse `text`, the value of `option`, to ms since 1970 as `parse_time` does, and print the resulting time on
    standard error. If the clock of a group, or of group `gid`, differed from the wall clock at that time, say so there
    too, and record it as a doubt.

    Return None if `text` is None, or if it is "end" and not a `bound`. The end is the time of the last entry on the
    disks in `paths`, unless `last_event_ms` is given: a timeline's last event may be long after the last entry. Raises
    `Failure` for an invalid time.
    """

    def end_ms() -> int:
        return last_event_ms or last_entry_time(paths)

    if text is None:
        return None
    try:
        time_ms = parse_time(text, end_ms, bound=bound)
    except ValueError as error:
        fail(f"{option}: {error}", EXIT_USAGE)
    if time_ms is None and bound:
        time_ms = end_ms()
    if time_ms is not None and time_ms >= MAX_TIME_MS:
        warn(f"{option} is after the year 9999: for milliseconds, write {time_ms // 1000}ms")
    elif time_ms is not None:
        warn(f"{option} is {format_time(time_ms) if time_ms else '1970-01-01 00:00:00.000'} UTC")
    if time_ms is not None and is_wall_time(text):
        for warning in clock_warnings(paths, time_ms, gid):
            record_doubts([f"which writes were made before {option}: {warning}"])
            warn(
                f"{option}: {warning}. Take a time from `inspect history` or `log`, and append {LOG_TIME_SUFFIX} to it"
            )
    return time_ms
