"""An export of a cluster's events with vector clocks, in the log format of the ShiViz viewer. It shows which events
provably happened before which.

Each peer is a ShiViz host. Its events are those of its journal, in order, followed by the entries that its log
currently holds. The edges between hosts do not rely on wall clocks. There is an edge only where one event must have
come first:

* a candidate asks for votes before it gets a vote;
* a vote comes before the leadership that needed it, unless another voter may have given the deciding vote;
* a leader leads before others follow it, and appends its entries before they are in other logs;
* a configuration is posted before its shards are frozen, a shard is frozen before it is installed elsewhere, and all
  are installed before the configuration is in force. These steps are shown if the logs still have their first entry.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from shardkv.places import peer_name
from shardkv.tools.common.failure import EXIT_NEGATIVE, fail
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.messages.json_lines import ConfigRecord, MembersChanged, MoveStepEvent
from shardkv.tools.inspect.text.formatting import format_time
from shardkv.tools.inspect.timeline.journal_events import journal_events
from shardkv.tools.inspect.timeline.merge_events import LEADERSHIP_ENDING_EVENTS
from shardkv.tools.inspect.timeline.peer_runs import DiskRunEvidence, find_runs

SHIVIZ_PARSER_REGEX = r"(?<host>\S+) (?<clock>\{.*\})\n(?<event>.*)"
"""The regular expression with which ShiViz parses the events. It is the first line of the file."""


@dataclass(eq=False)
class HostEvent:
    """One event on a ShiViz host (a peer): a node of the happens-before graph. `after` lists the events, on any host,
    that this event directly follows."""

    host: str
    text: str
    kind: str
    term: int
    other: int | None = None
    after: list[HostEvent] = field(default_factory=list)
    clock: dict[str, int] = field(default_factory=dict)


def shiviz_lines(groups: Collection[GroupHistory]) -> Iterator[str]:
    """Yield the lines of the ShiViz log for `groups`. Raises `Failure` if the journals and logs contradict each
    other."""
    yield SHIVIZ_PARSER_REGEX
    yield ""
    for node in order_with_vector_clocks(causal_graph(groups)):
        yield f"{node.host} {json.dumps(node.clock, sort_keys=True)}"
        yield node.text


def causal_graph(groups: Collection[GroupHistory]) -> list[HostEvent]:
    """Return the happens-before graph of `groups`: all events, grouped by host, with their edges in
    `HostEvent.after`."""
    hosts = {name: _peer_events(trace, group) for group in groups for name, trace in group.traces.items()}
    for group in groups:
        _add_election_edges(list(group.traces.values()), hosts)
    _add_shard_moves(groups, hosts)  # before `_add_entry_events`, whose events end a leadership
    for group in groups:
        _add_entry_events(group, hosts)
    for nodes in hosts.values():
        for before, node in pairwise(nodes):
            node.after.append(before)
    return [node for nodes in hosts.values() for node in nodes]


def _peer_events(trace: PeerTrace, group: GroupHistory) -> list[HostEvent]:
    disks = {name: DiskRunEvidence.of_trace(one) for name, one in group.traces.items()}
    found = journal_events(trace.gid, find_runs(list(disks.values())).by_disk[disks[trace.name]])
    return [HostEvent(trace.name, f"{format_time(e.time_ms)} {e.text}", e.kind, e.term, e.other) for e in found]


def _add_election_edges(group: Sequence[PeerTrace], hosts: dict[str, list[HostEvent]]) -> None:
    """Add the edges of a group's elections: from candidate to vote, from vote to leader, and from leader to
    follower."""
    first: dict[tuple[str, str, int], HostEvent] = {}
    for trace in group:
        for node in hosts[trace.name]:
            first.setdefault((trace.name, node.kind, node.term), node)
    gid = group[0].gid
    for trace in group:
        for node in hosts[trace.name]:
            # The peer that it voted for, or follows. That peer's journal may be missing or too short: then there is no
            # edge.
            other = "" if node.other is None else peer_name(gid, node.other)
            if node.kind in ("vote", "follow"):
                if cause := first.get((other, "candidate" if node.kind == "vote" else "leader", node.term)):
                    node.after.append(cause)
            elif node.kind == "leader":
                node.after += _deciding_vote_events(node, trace, group, hosts)


def _deciding_vote_events(
    leader: HostEvent, trace: PeerTrace, group: Sequence[PeerTrace], hosts: dict[str, list[HostEvent]]
) -> list[HostEvent]:
    """Return the vote events without which `leader` would have had no majority, or [] if no vote was certainly needed.

    A voter may also have voted for it if the voter's journal is missing, does not reach back to the term, or belongs to
    another disk. If such a vote would leave one to spare, no vote counts as needed.
    """
    voters = _voters_at_election(leader.term, trace, group)
    votes: list[HostEvent] = []
    unknown = 0
    by_peer = {other.head.peer: other for other in group}
    vote_for_leader = "vote", leader.term, trace.head.peer
    for peer, incarnation in voters:
        if peer == trace.head.peer:
            continue
        nodes = hosts[by_peer[peer].name] if peer in by_peer else []
        its_votes = [node for node in nodes if (node.kind, node.term, node.other) == vote_for_leader]
        # A full journal drops its oldest lines. A new disk's journal begins in a low term, but lacks the old disk's
        # votes.
        would_show_vote = nodes and nodes[0].term < leader.term and by_peer[peer].head.incarnation == incarnation
        votes += its_votes
        if not its_votes and not would_show_vote:
            unknown += 1
    needed = len(voters) // 2  # besides the leader's own vote
    # With a vote to spare, any one of them may have come after the election was won.
    return votes if len(votes) + unknown == needed else []


def _voters_at_election(term: int, trace: PeerTrace, group: Sequence[PeerTrace]) -> list[list[int]]:
    """Return the voters, as [peer, incarnation], that the peer of `trace` knew when it stood for election in `term`."""
    changes: list[MembersChanged] = []
    for other in group:
        for event in other.entry_events:
            # What this peer has compacted may still be in another log.
            was_in_its_log = other is trace or event.index <= trace.head.base.index
            # Entries of this term and later ones came after the election.
            if was_in_its_log and isinstance(event, MembersChanged) and event.term < term:
                changes.append(event)
    changes.sort(key=lambda change: change.index)
    # Without a change, take the voters as of the log's base, or else those of the stored state.
    return changes[-1].voters if changes else trace.head.voters or trace.head.membership


def _insert_at_end_of_leadership(hosts: dict[str, list[HostEvent]], host: str, term: int, node: HostEvent) -> bool:
    """Insert `node` into the events of `host`, at the end of its leadership in `term`. Return False if the host's
    journal does not record that leadership."""
    nodes = hosts.get(host, [])
    at = next((i for i, n in enumerate(nodes) if n.kind == "leader" and n.term == term), None)
    if at is None:
        return False
    end = next((i for i in range(at + 1, len(nodes)) if nodes[i].kind in LEADERSHIP_ENDING_EVENTS), len(nodes))
    # "holds" describes the log as it is now, so it stays last even if the journal shows no end of the leadership.
    end = next((i for i in range(at + 1, end) if nodes[i].kind == "holds"), end)
    nodes.insert(end, node)
    return True


def _add_entry_events(group: GroupHistory, hosts: dict[str, list[HostEvent]]) -> None:
    gid, leaders = group.gid, group.leaders
    holds: dict[int, list[tuple[PeerTrace, HostEvent, int, int]]] = {}
    for trace in group.traces.values():
        for run in trace.runs:
            text = f"its log holds the entries {run['first']}..{run['last']} of term {run['term']}"
            node = HostEvent(trace.name, text, "holds", run["term"])
            hosts[trace.name].append(node)
            holds.setdefault(run["term"], []).append((trace, node, run["first"], run["last"]))
    for term, held in sorted(holds.items()):
        if term not in leaders:
            continue
        host = peer_name(gid, leaders[term])
        first, last = min(h[2] for h in held), max(h[3] for h in held)
        appended = HostEvent(host, f"has appended the entries {first}..{last} of term {term}", "append", term)
        if _insert_at_end_of_leadership(hosts, host, term, appended):
            for _, node, _, _ in held:
                if node.host != host:
                    node.after.append(appended)


def _add_shard_moves(groups: Collection[GroupHistory], hosts: dict[str, list[HostEvent]]) -> None:
    """Add the steps of configuration changes at the leaders that appended them, and the edges between the steps."""
    by_step = _add_config_change_step_events(groups, hosts)
    for (step, shard, num), node in by_step.items():
        for earlier in _PRECEDING_MOVE_STEPS[step]:
            # "next" (posted) and "current" (in force) are the controllers' steps, which are listed under shard 0.
            before = by_step.get((earlier, 0 if earlier in ("next", "current") else shard, num))
            # `_add_config_change_step_events` may have left it out, and a shard without an owner is not frozen.
            if before is not None:
                node.after.append(before)
        # A configuration comes into force only after each of its shards is installed or kept.
        if step in ("install", "keep") and ("current", 0, num) in by_step:
            by_step["current", 0, num].after.append(node)


def _add_config_change_step_events(
    groups: Collection[GroupHistory], hosts: dict[str, list[HostEvent]]
) -> dict[tuple[str, int, int], HostEvent]:
    """Add an event for the first committed entry of each step of a configuration change, on the host of the leader that
    appended it. Steps whose leader has no journal of that term are left out, and so are groups with entries that were
    lost to compaction or could not be compared.

    Return the events by (step, shard, configuration number). The controllers' steps are listed under shard 0.
    """
    steps: dict[tuple[str, int, int, int], HostEvent] = {}
    for group in groups:
        if group.gaps(damaged=False):  # then a repeat of a step could pass for its first entry
            continue
        leaders = group.leaders
        for event, committed in group.entry_events:
            # An uncommitted step may never have happened, and one without a known leader has no host.
            if not isinstance(event, MoveStepEvent | ConfigRecord) or committed != "yes" or event.term not in leaders:
                continue
            step, shard = (event.step, event.shard) if isinstance(event, MoveStepEvent) else (event.record, 0)
            key = step, group.gid, shard, event.num
            host = peer_name(group.gid, leaders[event.term])
            where = f"shard {shard}, configuration {event.num}" if group.gid else f"{event.num}"
            node = HostEvent(
                host, f"{format_time(event.time_ms)} entry {event.index}: {step} {where}", "entry", event.term
            )
            # Steps such as "chunk" have no edges. A repeat may come after later steps, so only the first entry counts.
            if (
                step in _PRECEDING_MOVE_STEPS
                and key not in steps
                and _insert_at_end_of_leadership(hosts, host, event.term, node)
            ):
                steps[key] = node
    return {(step, shard, num): node for (step, _, shard, num), node in steps.items()}


_PRECEDING_MOVE_STEPS: dict[str, tuple[str, ...]] = {
    "next": (),
    "freeze": ("next",),
    "install": ("next", "freeze"),
    "current": ("next",),
    "delete": ("freeze", "current"),
    "keep": ("next",),
}
"""For each step of a configuration change, the steps that must come before it: steps of the same shard, or of the
configuration as a whole."""


def order_with_vector_clocks(nodes: Sequence[HostEvent]) -> list[HostEvent]:
    """Return `nodes` in topological order, and fill in their vector clocks.

    Raises `Failure` if the graph has a cycle, which means that the journals and logs contradict each other.
    """
    try:
        found = list(TopologicalSorter({node: node.after for node in nodes}).static_order())
    except CycleError as error:
        stuck = error.args[1][0]
        fail(f"{stuck.host}: {stuck.text!r} would have to come before itself", EXIT_NEGATIVE)
    for node in found:
        for before in node.after:
            for host, count in before.clock.items():
                node.clock[host] = max(count, node.clock.get(host, 0))
        node.clock[node.host] = node.clock.get(node.host, 0) + 1
    return found
