"""Find the moment at which a cluster's test has gone wrong, for its page."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from shardkv.places import split_name
from shardkv.tools.common.failure_page import FailureMoment
from shardkv.tools.common.page import group_name
from shardkv.tools.inspect.cluster.scenario_record import ERROR, ScenarioRecord
from shardkv.tools.inspect.timeline.event import Event
from shardkv.tools.inspect.timeline.scenario_events import is_teardown, peer_of_disk


def failure_moment(record: ScenarioRecord, events: Sequence[Event]) -> FailureMoment:
    """Return the time of the check that the test's error is about, or else the test's end. `events` are merged already."""
    causes = sorted((check for check in record.checks if check.is_cause), key=lambda check: check.time_ms)
    of_peers = [(check, parts[0]) for check in causes if (parts := split_name(check.who))]
    moment = FailureMoment(record.end_ms, since_ms=record.ready_ms)
    if of_peers:  # later failures of peers may only follow from the first
        check, gid = of_peers[0]
        what = f"{check.who} {check.text.partition(':')[0]}"
        moment = replace(moment, time_ms=check.time_ms, what=what, groups=[group_name(gid)], lanes=[check.who])
        # The error itself is then a traceback, or does not say whose it is.
        if any((known.peer, known.time_ms, known.how) == (check.who, check.time_ms, ERROR) for known in record.exits):
            moment = replace(moment, headline=f"{check.who} {check.text}")
    elif causes:  # the operations contradict each other only when the last one has ended
        moment = replace(moment, time_ms=causes[-1].time_ms, what="the last of the offending operations ends")
    return replace(moment, faults=list(_down_peers(record, events, moment.time_ms, moment.lanes)))


def _down_peers(
    record: ScenarioRecord, events: Sequence[Event], time_ms: float, failed: Sequence[str]
) -> Iterator[str]:
    """Describe the peers that were down at this time, except those that have `failed`. One reason is named only once."""
    ends: dict[str, Event] = {}
    for event in events:
        if event.time_ms <= time_ms and event.kind in ("start", "stop", "crash") and not is_teardown(event):
            ends[peer_of_disk(event.peer)] = event
    # A restart in the millisecond of its crash can stand on either side of it.
    started = {(event.peer, event.time_ms) for event in events if event.kind == "start"}
    calls = (step.text.partition(" ") for step in record.steps if step.time_ms <= time_ms)
    removed = {peer for call, _, peer in calls if call == "remove_peer"}
    by_reason: dict[str, list[str]] = {}
    for peer, end in sorted(ends.items()):
        is_up = end.kind == "start" or (end.peer, end.time_ms) in started
        if not is_up and peer not in failed and peer not in removed:
            by_reason.setdefault(_reason(record, end), []).append(peer)
    for reason, peers in by_reason.items():
        yield f"{', '.join(peers)} {'is' if len(peers) == 1 else 'are'} down: {reason}"


def _reason(record: ScenarioRecord, end: Event) -> str:
    if end.kind == "stop":
        return "stopped cleanly"
    exits = (known for known in record.exits if known.peer == peer_of_disk(end.peer) and known.time_ms <= end.time_ms)
    known = max(exits, key=lambda known: known.time_ms, default=None)
    if known is None or not end.text.endswith(known.why):  # that was an earlier run
        return "crashed or killed" if end.is_interval else end.text
    return f"{known.why} ({known.source})" if known.source else known.why
