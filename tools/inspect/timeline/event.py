"""An event of the timeline, and the filter that selects some."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from math import inf

from shardkv.tools.inspect.messages.peer_starts import Start
from shardkv.tools.inspect.text.formatting import Row
from shardkv.tools.inspect.timeline.peer_runs import PeerRun


@dataclass(frozen=True)
class Event:
    """One event. `shardkv.disks.Event` explains the fields, which are the keys of `timeline --json`. Three are no keys."""

    time_ms: int
    peer: str
    gid: int
    kind: str
    term: int
    text: str
    other: int | None = None
    index: int | None = None
    until_ms: int | None = None
    boot: int | None = None
    order_ms: int = 0
    """No key: where the event stands among the others, if its time is unknown or before that of its cause."""
    start: Start | None = None
    cause: str | None = None
    likely_until_ms: int | None = None
    last_index: int | None = None
    is_interval: bool = False
    """No key: the event has lasted from `time_ms` on, or has happened at an unknown time after it."""
    run: PeerRun | None = field(default=None, compare=False, repr=False)
    """No key: the run that this event ends, unless its journal has a line for the end."""

    def sort_time(self) -> int:
        """Return the time by which events are sorted."""
        return self.order_ms or self.time_ms

    def as_json(self) -> Row:
        """Return the keys whose values are known."""
        fields = asdict(replace(self, run=None))
        del fields["order_ms"], fields["is_interval"]
        return {key: value for key, value in fields.items() if value is not None}


def filter_events(found: Iterable[Event], since_ms: int | None, until_ms: int | None, gid: int | None) -> list[Event]:
    """Return the events of a group that may lie in a range of time. None stands for no condition."""

    def is_in_range(event: Event) -> bool:
        # A time of 0 is unknown. An interval without an end, such as a crash without a restart, is still open.
        begin_ms = event.time_ms or event.order_ms
        end_ms = (event.until_ms or inf) if event.is_interval else begin_ms
        return (since_ms is None or since_ms <= end_ms) and (until_ms is None or begin_ms <= until_ms)

    # A wrong clock puts every range in doubt.
    return [event for event in found if gid in (None, event.gid) and (is_in_range(event) or event.kind == "clock")]


def last_event_time(found: Iterable[Event]) -> int:
    """Return the last time that the events name, or 0."""
    return max((max(event.sort_time(), event.likely_until_ms or 0) for event in found), default=0)
