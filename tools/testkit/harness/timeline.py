"""The timeline in the report of a failed test: the events on the peers' disks, merged with the test's own."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path

from shardkv.tools.common.failure import Failure
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.peer_traces import old_disk_traces, readable_traces
from shardkv.tools.inspect.report.timeline_text import timeline_lines
from shardkv.tools.inspect.timeline.merge_events import Event, timeline_events

DETAILS = ("pre-candidate", "candidate", "vote", "follow", "move", "compaction", "request")
"""The timeline leaves out these kinds of events, because they would drown the others. `shardkv inspect timeline` shows
them."""
ENDS = ("crash", "stop", "error")
"""The kinds of events that are not taken from the disks: the test knows better when and why a peer has exited."""
SET_UP = ("leader", "in-force")
"""Only these kinds of events are shown from the time before the cluster was ready."""


def format_test_timeline(folder: Path, own: Iterable[tuple[int, str, str]], ready_ms: int) -> list[str]:
    """Return the lines of a failed test's timeline, which merges what the test did with what its peers have recorded,
    such as elections.

    `folder` holds the peers' directories, from which their events are read. `own` are the test's events, each with the
    wall time in ms, who acted, and the text. `ready_ms` is the wall time at which the test got its cluster; most earlier
    events are left out.
    """
    timeline = [Event(time_ms, who, 0, "test", 0, text) for time_ms, who, text in own]
    try:
        scope = discover_peers([folder])
        traces = readable_traces(scope.places)
        unread = sorted({place.name for place in (*scope.places, *scope.lost)} - {trace.name for trace in traces})
        gaps = [f"the story lacks what only these disks knew: {', '.join(unread)}"] if unread else []
        timeline += (
            event
            for event in timeline_events(traces, old_disk_traces(readable_traces(scope.aside), traces))
            if event.kind not in (*DETAILS, *ENDS)
            and (event.time_ms or event.kind != "members")  # without a time it would stand too early
            and (event.sort_time() >= ready_ms or event.kind in SET_UP)
        )
    except (Failure, OSError) as error:
        gaps = [f"the story lacks the events of the peers: {error}"]
    lines = timeline_lines(sorted(timeline, key=Event.sort_time), sys.maxsize)
    return ["what happened, in order:", *(f"  {line}" for line in lines), *gaps]
