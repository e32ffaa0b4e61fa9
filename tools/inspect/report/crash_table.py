"""The table of crashes on the HTML page: when each crash happened, which peer took over, and how the crashed peer
recovered."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from shardkv.tools.cluster.files.claim import REPLACED_PEER_SUFFIX
from shardkv.tools.common.page import Grid
from shardkv.tools.inspect.text.formatting import format_time
from shardkv.tools.inspect.timeline.event import Event
from shardkv.tools.inspect.timeline.merge_events import LEADERSHIP_ENDING_EVENTS

MAX_CRASHES_SHOWN = 20
"""The maximum number of crashes in the table. The most recent ones are shown."""


class CrashesWithContext:
    """The crashes in an ordered list of timeline events, with the surrounding events that are needed to describe each
    crash."""

    def __init__(self, found: Sequence[Event]) -> None:
        self.events = [event for event in found if event.kind == "crash" and event.boot]
        self._elections = [event for event in found if event.kind == "leader"]
        self._runs: dict[tuple[str, int | None], list[Event]] = defaultdict(list)
        for event in found:
            self._runs[event.peer, event.boot].append(event)

    def describe_crash(self, crash: Event) -> list[str]:
        """Return three texts about `crash`: when it happened, the peer's last known role, and how the peer
        recovered."""
        run, later = (self._runs[crash.peer, (crash.boot or 0) + step] for step in (0, 1))
        recovery = list(_describe_recovery(later))
        new_disk = self._runs[crash.peer.removesuffix(REPLACED_PEER_SUFFIX), 1]
        if crash.peer.endswith(REPLACED_PEER_SUFFIX) and new_disk and not later:
            recovery += [f"{new_disk[0].peer} is the same peer on a new disk:", *_describe_recovery(new_disk)]
        return [
            "\n".join(lines)
            for lines in (_describe_time(crash), _describe_last_role(crash, run, self._elections), recovery)
        ]


def crash_table(found: Sequence[Event]) -> Grid:
    """Build the table of crashes and recoveries from the ordered timeline events `found`."""
    crashes = CrashesWithContext(found)
    title = "Crashes and recoveries"
    if len(crashes.events) > MAX_CRASHES_SHOWN:
        title += f": the last {MAX_CRASHES_SHOWN} of {len(crashes.events)}"
    grid = Grid(title, ["peer", "crashed or was killed (UTC)", "its last known role", "its recovery"], 4, tab="Crashes")
    for crash in crashes.events[-MAX_CRASHES_SHOWN:]:
        grid.add(crash.peer, *crashes.describe_crash(crash))
    return grid


def time_of_day(time_ms: int) -> str:
    """Format a wall time without its date."""
    return format_time(time_ms).rpartition(" ")[2]


def _describe_time(crash: Event) -> Iterator[str]:
    yield f"{'after' if crash.is_interval else 'at'} {format_time(crash.time_ms)}"
    if crash.likely_until_ms:
        yield f"probably by {time_of_day(crash.likely_until_ms)}, when it was missed"
    elif crash.is_interval:
        yield "no disk says how long after"
    if crash.run and crash.run.error:
        yield f"with the error: {crash.run.error}"


def _describe_last_role(crash: Event, run: Sequence[Event], found: Sequence[Event]) -> Iterator[str]:
    changes = [
        event.kind for event in run if event.kind in ("leader", *LEADERSHIP_ENDING_EVENTS) and event is not crash
    ]
    if changes[-1:] != ["leader"]:
        yield "follower" if changes[-1:] == ["follow"] else "not the leader"
        return
    yield f"leader of term {crash.term}"
    later = (one for one in found if (one.kind, one.gid) == ("leader", crash.gid) and one.term > crash.term)
    if successor := next(later, None):
        yield f"{successor.peer} leads term {successor.term} from {time_of_day(successor.sort_time())}"
    else:
        yield "no later election is recorded"


def _describe_recovery(run: Sequence[Event]) -> Iterator[str]:
    """Yield a line for each recovery step in `run`, the events of the start that followed a crash, until the peer has
    caught up or become leader."""
    for event in run:
        is_done = event.kind in ("caught-up", "recovered", "leader")
        if is_done or event.kind in ("start", "truncation", "snapshot"):
            yield f"{time_of_day(event.time_ms)} {event.text}"
        if is_done:
            return
    yield "its disk does not say whether it has caught up" if run else "this disk was not started again"
