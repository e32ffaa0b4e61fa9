"""The timeline in the report of a failed test: the events on the peers' disks, merged with the test's own."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

from shardkv.tools.common.failure import Failure
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.peer_traces import old_disk_traces, readable_traces
from shardkv.tools.inspect.cluster.scenario_record import EXIT_BY_ERROR, ScenarioRecord
from shardkv.tools.inspect.report.timeline_text import timeline_lines
from shardkv.tools.inspect.timeline.merge_events import Event, timeline_events
from shardkv.tools.inspect.timeline.scenario_events import (
    FAILED_CHECK_EVENT_KIND,
    STEP_EVENT_KIND,
    UNPLANNED_CRASH_CAUSE,
    WIPE_EVENT_KIND,
    merge_scenario,
)

HIDDEN_DETAIL_EVENT_KINDS = ("pre-candidate", "candidate", "vote", "follow", "move", "compaction", "request")
"""The timeline leaves out these kinds of events, because they would drown the others. `shardkv inspect timeline` shows
them."""
HIDDEN_EXIT_EVENT_KINDS = ("crash", "stop", "error", WIPE_EVENT_KIND)
"""The kinds of events about a peer's exit or wipe. The timeline leaves them out, because a step of the test says the
same. An exit that no step caused is shown only as an event with `UNPLANNED_CRASH_CAUSE`."""
SHOWN_SETUP_EVENT_KINDS = ("leader", "in-force")
"""The kinds of events that are shown from the time before the cluster was ready, besides the test's steps, failed
checks and unplanned crashes."""


def format_test_timeline(folder: Path, record: ScenarioRecord) -> list[str]:
    """Return the lines of a failed test's timeline, which has what the test did and what its peers have recorded, such
    as elections. `folder` holds the peers' directories."""
    disk_events: list[Event] = []
    try:
        scope = discover_peers([folder])
        traces = readable_traces(scope.places)
        unread = sorted({place.name for place in (*scope.places, *scope.lost)} - {trace.name for trace in traces})
        gaps = [f"the story lacks what only these disks knew: {', '.join(unread)}"] if unread else []
        disk_events = timeline_events(traces, old_disk_traces(readable_traces(scope.aside), traces))
    except (Failure, OSError) as error:
        gaps = [f"the story lacks the events of the peers: {error}"]
    events = [
        replace(event, term=0) if event.cause == UNPLANNED_CRASH_CAUSE else event
        for event in merge_scenario(disk_events, record)
        if _is_shown(event, record)
    ]
    return ["what happened, in order:", *(f"  {line}" for line in timeline_lines(events, sys.maxsize)), *gaps]


def _is_shown(event: Event, record: ScenarioRecord) -> bool:
    if event.kind == FAILED_CHECK_EVENT_KIND:  # the line of a peer's exit names its bug already
        return all(
            (known.peer, known.time_ms, known.how) != (event.peer, event.time_ms, EXIT_BY_ERROR)
            for known in record.exits
        )
    if event.kind == STEP_EVENT_KIND or event.cause == UNPLANNED_CRASH_CAUSE:
        return True
    # Without a time, a change of members would appear too early.
    if event.kind in (*HIDDEN_DETAIL_EVENT_KINDS, *HIDDEN_EXIT_EVENT_KINDS) or (
        event.kind == "members" and not event.time_ms
    ):
        return False
    return event.sort_time() >= record.ready_ms or event.kind in SHOWN_SETUP_EVENT_KINDS
