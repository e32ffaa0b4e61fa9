"""The timeline for a terminal: short lines, wrapped to its width."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from textwrap import wrap

from shardkv.tools.inspect.text.formatting import escape_unprintable, format_time
from shardkv.tools.inspect.timeline.merge_events import Event

MAX_PEER_COLUMN_WIDTH = 20
"""The maximum width of the column of peer names. A longer name does not widen the column."""
MIN_TEXT_COLUMN_WIDTH = 20


def timeline_lines(found: Sequence[Event], width: int) -> Iterator[str]:
    """Yield a heading, a line for the date wherever it changes, and the events."""
    names = min(max((len(event.peer) for event in found), default=0), MAX_PEER_COLUMN_WIDTH)
    heading = f"time (UTC)   {'peer':<{names}} term  "
    yield f"{heading}event"
    today = ""
    for event in found:
        day, _, time = format_time(event.time_ms).partition(" ")
        if time and day != today:
            today = day
            yield f"-- {day}"
        text = event.text.replace(f" at {today} ", " at ")
        line = escape_unprintable(f"{time or '-':<12} {event.peer:<{names}} {event.term or '-':>4}  {text}")
        indent = " " * len(heading)
        yield from wrap(
            line, max(width, len(indent) + MIN_TEXT_COLUMN_WIDTH), subsequent_indent=indent, break_on_hyphens=False
        )
