"""The `Event` type of the timeline, and a filter that selects events by group and time."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from math import inf

from shardkv.tools.inspect.messages.peer_starts import Start
from shardkv.tools.inspect.text.formatting import Row
from shardkv.tools.inspect.timeline.peer_runs import PeerRun


@dataclass(frozen=True)
class Event:
    """One event of the timeline. `shardkv.disks.Event` explains the fields, which are the keys of `timeline --json`,
    except for `order_ms`, `is_interval` and `run`."""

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
    """The time to sort the event by, or 0 to use `time_ms`. It differs from the event's own time if that is unknown or
    earlier than that of its cause. It is not in the JSON output."""
    start: Start | None = None
    cause: str | None = None
    likely_until_ms: int | None = None
    last_index: int | None = None
    num: int | None = None
    is_interval: bool = False
    """Whether the event spans a period from `time_ms` on, or happened at an unknown time after `time_ms`. It is not in
    the JSON output."""
    run: PeerRun | None = field(default=None, compare=False, repr=False)
    """The run of the peer's process that this event ends, if the journal has no "stop" line for that run. It is not in
    the JSON output."""

    def sort_time(self) -> int:
        """Return the time by which events are sorted."""
        return self.order_ms or self.time_ms

    def as_json(self) -> Row:
        """Return the event as an object for `timeline --json`, without the fields that are None."""
        fields = asdict(replace(self, run=None))
        del fields["order_ms"], fields["is_interval"]
        return {key: value for key, value in fields.items() if value is not None}


def filter_events(found: Iterable[Event], since_ms: int | None, until_ms: int | None, gid: int | None) -> list[Event]:
    """Return the events of group `gid` that may fall between `since_ms` and `until_ms`. An argument that is None sets
    no condition. Clock events are kept whatever their time."""

    def is_in_range(event: Event) -> bool:
        # A time of 0 is unknown. An interval without an end, such as a crash without a restart, is still open.
        begin_ms = event.time_ms or event.order_ms
        end_ms = (event.until_ms or inf) if event.is_interval else begin_ms
        return (since_ms is None or since_ms <= end_ms) and (until_ms is None or begin_ms <= until_ms)

    # A wrong clock puts every range in doubt.
    return [event for event in found if gid in (None, event.gid) and (is_in_range(event) or event.kind == "clock")]


def last_event_time(found: Iterable[Event]) -> int:
    """Return the latest time of any of the events, counting the likely end of a crash interval too, or 0 if there are
    no events."""
    return max((max(event.sort_time(), event.likely_until_ms or 0) for event in found), default=0)
