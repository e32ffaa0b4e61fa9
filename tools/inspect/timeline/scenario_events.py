"""The merge of the steps that a test or the demo has recorded with the events on the disks. The terminal output and the
HTML pages both use it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from shardkv.places import parse_peer_name
from shardkv.tools.inspect.cluster.scenario_record import EXIT_BY_TEST_STEP, KnownExit, ScenarioRecord
from shardkv.tools.inspect.timeline.event import Event
from shardkv.tools.inspect.timeline.peer_runs import MAX_ERROR_TO_EXIT_MS, PeerRun

TEST_ACTOR_NAME = "the test"
"""The name that the timeline's peer column shows for the steps of a test."""
NO_GROUP = -1
"""The `gid` of events that belong to no group: a test's steps and clients' events."""
STEP_EVENT_KIND, FAILED_CHECK_EVENT_KIND, WIPE_EVENT_KIND = "step", "failed-check", "wipe"
"""The kinds of events that come only from a test's record, and not from a disk."""
UNPLANNED_CRASH_CAUSE = "unordered"
"""The `cause` of a crash that the test's record knows about, but that no step of the test directly caused."""


def merge_scenario(disk_events: Sequence[Event], record: ScenarioRecord) -> list[Event]:
    """Return the events of the disks and of the record in one order.

    Within one millisecond, the steps come first and keep their order: the rest is their effect.
    """
    events = list(disk_events)
    if not was_any_peer_started_after_test(events, record):
        # The teardown kills one peer after the other, and the last ones may still react to that.
        events = [event for event in events if event.time_ms <= record.end_ms and not is_teardown(event)]
    _merge_recorded_exits(events, record.exits)
    steps = [
        Event(round(step.time_ms), TEST_ACTOR_NAME, NO_GROUP, STEP_EVENT_KIND, 0, step.text) for step in record.steps
    ]
    events += (_make_scenario_event(wipe.time_ms, wipe.peer, WIPE_EVENT_KIND, wipe.why) for wipe in record.wipes)
    events += (
        _make_scenario_event(check.time_ms, check.who, FAILED_CHECK_EVENT_KIND, check.text) for check in record.checks
    )
    return sorted([*steps, *events], key=Event.sort_time)


def was_any_peer_started_after_test(events: Sequence[Event], record: ScenarioRecord) -> bool:
    """Return whether any peer was started after the test in `record` had ended."""
    return any(event.kind == "start" and event.time_ms > record.end_ms for event in events)


def is_teardown(event: Event) -> bool:
    """Return whether `event` is just the end of a peer that was still running when its test was torn down."""
    return event.run is not None and event.run.ending == "teardown"


def peer_of_disk(name: str) -> str:
    """Return the peer name in the disk name `name`, by removing the suffix that a replaced or removed disk has."""
    return name.partition(".")[0]


def _make_scenario_event(time_ms: int, who: str, kind: str, text: str) -> Event:
    gid, _ = parse_peer_name(who) or (NO_GROUP, 0)
    return Event(time_ms, who, gid, kind, 0, text)


def _merge_recorded_exits(events: list[Event], exits: Sequence[KnownExit]) -> None:
    """Update `events` in place from the `exits` that the test recorded: give each unplanned crash its time and reason,
    and add the exits that no disk shows."""
    unmatched: dict[str, list[tuple[int, PeerRun]]] = {}
    for index, event in enumerate(events):
        if event.kind == "crash" and event.run is not None:
            unmatched.setdefault(peer_of_disk(event.peer), []).append((index, event.run))
    for known in sorted(exits, key=lambda known: known.time_ms):
        text, cause = f"is down: {known.why}", None if known.how == EXIT_BY_TEST_STEP else UNPLANNED_CRASH_CAUSE
        crashes = unmatched.get(known.peer, [])
        crash = next((crash for crash in crashes if _may_run_have_ended_at(crash[1], known.time_ms)), None)
        if crash is None:  # its journal is wiped, or it is a kvsrv, which keeps none
            events.append(replace(_make_scenario_event(known.time_ms, known.peer, "crash", text), cause=cause))
            continue
        crashes.remove(crash)
        if cause:
            event = events[crash[0]]
            # A traceback is dated by the end of its output, and by then the others may have missed the peer.
            time_ms = min(known.time_ms, event.likely_until_ms or known.time_ms)
            exact = replace(event, time_ms=time_ms, order_ms=0, until_ms=None, likely_until_ms=None, is_interval=False)
            events[crash[0]] = replace(exact, text=text, cause=cause)


def _may_run_have_ended_at(run: PeerRun, time_ms: int) -> bool:
    # The last run on a replaced disk has no next start, but the record has dated it.
    last_ms = run.alive_ms + MAX_ERROR_TO_EXIT_MS if run.is_end_exact else run.restart_ms
    return run.started_ms <= time_ms <= min(last_ms, run.restart_ms)
