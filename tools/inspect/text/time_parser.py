"""The parser for all times that users give, whether to --at, --since and --until or to the Python API."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta

END_KEYWORD = "end"
LOG_TIME_SUFFIX = "@log"
"""Marks a time as copied from a log. It is then on the group's clock, however wrong that was."""
TIME_FORMATS_HELP = (
    "2026-01-31T12:00:00, 12:00:00 (both UTC by default), '5m ago', seconds since 1970, 1769860800000ms, or end"
)
_EPOCH = datetime.fromtimestamp(0, UTC)
MAX_TIME_MS = 253_402_300_800_000
"""The end of the year 9999 in ms since 1970, which is the upper limit for a point in time."""
_SECONDS_PER_UNIT = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
_RELATIVE_TIME_PATTERN = re.compile(r"(\d+(?:\.\d+)?) ?(s|m|min|h|d)(?: ago)?")


def parse_time(value: str | float | datetime, end_ms: Callable[[], int] = int, *, bound: bool = False) -> int | None:
    """Parse `value` as a time, and return milliseconds since 1970, or None for "end". Raises `ValueError`.

    A bare time of day is placed on the day of `end_ms()`. A `datetime` without a zone is local time, as everywhere in
    Python.

    The result is rounded down, and must be between the start of 1970 and the end of the year 9999. With `bound`, which
    is for the ends of a range, it is rounded to the nearest millisecond and may be any number.
    """
    if value == END_KEYWORD:
        return None
    try:
        micros = _parse_micros(value, end_ms)
        if bound:
            return round(micros / 1000)
        if 0 < micros // 1000 < MAX_TIME_MS:
            return micros // 1000
    except ValueError, OverflowError:
        pass
    raise ValueError(f"{value!r:.60} is not a time: give {TIME_FORMATS_HELP}")


def is_wall_time(value: str | float | datetime) -> bool:
    """Return whether `value` may have been read from a wall clock, and not from the disks."""
    return value != END_KEYWORD and not str(value).endswith(LOG_TIME_SUFFIX)


def _parse_micros(value: str | float | datetime, end_ms: Callable[[], int]) -> int:
    if isinstance(value, datetime):
        return ((value if value.tzinfo else value.astimezone()) - _EPOCH) // timedelta(microseconds=1)
    with suppress(ValueError):
        seconds, part = divmod(float(value), 1)
        return int(seconds) * 1_000_000 + round(part * 1e6)
    text = str(value).removesuffix(LOG_TIME_SUFFIX).removesuffix(" UTC")
    if re.fullmatch(r"\d{12,}ms", text):  # a shorter one would look like a duration
        return int(text[:-2]) * 1000
    if ago := _RELATIVE_TIME_PATTERN.fullmatch(text):
        return _parse_micros(datetime.now(UTC) - timedelta(seconds=float(ago[1]) * _SECONDS_PER_UNIT[ago[2]]), end_ms)
    zone = UTC if text == (text := text.removesuffix(" local")) else None
    if re.match(r"\d\d:", text):
        of_day = time.fromisoformat(text)
        moment = datetime.combine(datetime.fromtimestamp(end_ms() // 1000, of_day.tzinfo or zone), of_day)
    else:
        moment = datetime.fromisoformat(text)
    return _parse_micros(moment.replace(tzinfo=moment.tzinfo or zone), end_ms)
