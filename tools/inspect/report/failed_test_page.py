"""The moment at which a cluster test went wrong, for the HTML page about the failed test."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from shardkv.places import parse_peer_name
from shardkv.tools.common.failure_page import CLEANUP_BEGINS_TEXT, FailureMoment
from shardkv.tools.inspect.cluster.scenario_record import EXIT_BY_ERROR, ScenarioRecord
from shardkv.tools.inspect.timeline.event import Event
from shardkv.tools.inspect.timeline.scenario_events import is_teardown, peer_of_disk


def failure_moment(record: ScenarioRecord, events: Sequence[Event], heading: Callable[[int], str]) -> FailureMoment:
    """Return the moment at which the test in `record` failed, and which peers were down then.

    That is the time of the failed check that caused the test's error, or else the time of the error itself. `events` is
    the merged timeline, and `heading` names a group.
    """
    causes = sorted((check for check in record.checks if check.is_cause), key=lambda check: check.time_ms)
    of_peers = [(check, parts[0]) for check in causes if (parts := parse_peer_name(check.who))]
    moment = FailureMoment(record.raised_ms, since_ms=record.ready_ms)
    if any(step.is_cleanup for step in record.steps):
        moment = replace(moment, what=CLEANUP_BEGINS_TEXT)
    if of_peers:  # later failures of peers may only follow from the first
        check, gid = of_peers[0]
        what = f"{check.who} {check.text.partition(':')[0]}"
        moment = replace(moment, time_ms=check.time_ms, what=what, groups=[heading(gid)], lanes=[check.who])
        # The error itself is then a traceback, or does not name the peer.
        if any(
            (known.peer, known.time_ms, known.how) == (check.who, check.time_ms, EXIT_BY_ERROR)
            for known in record.exits
        ):
            moment = replace(moment, headline=f"{check.who} {check.text}")
    elif causes:  # the operations contradict each other only when the last one has ended
        moment = replace(moment, time_ms=causes[-1].time_ms, what="the last of the offending operations ends")
    return replace(moment, faults=list(_down_peers(record, events, moment.time_ms, moment.lanes)))


def _down_peers(
    record: ScenarioRecord, events: Sequence[Event], time_ms: float, failed: Sequence[str]
) -> Iterator[str]:
    """Yield sentences that name the peers that were down at `time_ms`, except those in `failed` and those that the test
    had removed. Peers that were down for the same reason share a sentence."""
    # In a simulation, the cleanup can start or stop a peer within the millisecond of the error.
    cleanup = {
        (step.call == "start", peer, step.time_ms) for step in record.steps if step.is_cleanup for peer in step.peers
    }
    events = [one for one in events if (one.kind == "start", one.peer, one.time_ms) not in cleanup]
    ends: dict[str, Event] = {}
    for event in events:
        if event.time_ms <= time_ms and event.kind in ("start", "stop", "crash") and not is_teardown(event):
            ends[peer_of_disk(event.peer)] = event
    removals = (step for step in record.steps if step.call == "remove_peer" and step.time_ms <= time_ms)
    removed = {peer for step in removals for peer in step.peers}
    by_reason: dict[str, list[str]] = {}
    for peer, end in sorted(ends.items()):
        if end.kind != "start" and peer not in failed and peer not in removed:
            by_reason.setdefault(_why_peer_was_down(record, end), []).append(peer)
    for reason, peers in by_reason.items():
        if len(peers) == 1:
            yield f"{peers[0]} is down: {reason}"
        else:
            yield f"{', '.join(peers)} are down, each for this reason: {reason}"


def _why_peer_was_down(record: ScenarioRecord, end: Event) -> str:
    if end.kind == "stop":
        return "stopped cleanly"
    exits = (known for known in record.exits if known.peer == peer_of_disk(end.peer) and known.time_ms <= end.time_ms)
    known = max(exits, key=lambda known: known.time_ms, default=None)
    if known is None or not end.text.endswith(known.why):  # that was an earlier run
        return "crashed or killed" if end.is_interval else end.text
    return f"{known.why} ({known.source})" if known.source else known.why
