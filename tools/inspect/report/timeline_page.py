"""The timeline as an HTML page: a chart of every peer over time, the logs, which group owned which shard, and a table
of all events."""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby, pairwise
from math import inf
from operator import itemgetter

from shardkv.places import peer_name
from shardkv.tools.cluster.files.claim import REMOVED_PEER_SUFFIX
from shardkv.tools.common.failure_page import EVENTS_TAB, STEP_SPAN_KINDS, step_lanes
from shardkv.tools.common.page import (
    COLOUR_BAD,
    COLOUR_MUTED,
    ROLE_SPAN_KINDS,
    Axis,
    Block,
    Grid,
    HtmlBlock,
    Lane,
    Lanes,
    Page,
    Span,
    SpanKind,
    WriteRates,
    group_heading,
    role_spans,
)
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.cluster.group_history import Fork, GroupHistory, group_histories
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.cluster.scenario_record import ScenarioRecord
from shardkv.tools.inspect.history.write_activity import TIME_BUCKET_MS, WriteActivity
from shardkv.tools.inspect.incidents.correlated_stops import SAME_SHUTDOWN_WINDOW_MS
from shardkv.tools.inspect.messages.commit_proof import CommitProof
from shardkv.tools.inspect.messages.configs import Configuration
from shardkv.tools.inspect.messages.json_lines import MembersChanged
from shardkv.tools.inspect.report.crash_table import crash_table, time_of_day
from shardkv.tools.inspect.report.incident_cards import FORK_TAB_TITLE
from shardkv.tools.inspect.text.formatting import (
    escape_unprintable,
    format_duration,
    format_noun_with_numbers,
    format_ranges,
    format_time,
)
from shardkv.tools.inspect.timeline.event import Event, last_event_time
from shardkv.tools.inspect.timeline.event_reasons import NO_MAJORITY_CAUSE
from shardkv.tools.inspect.timeline.scenario_events import (
    FAILED_CHECK_EVENT_KIND,
    NO_GROUP,
    STEP_EVENT_KIND,
    TEST_ACTOR_NAME,
    WIPE_EVENT_KIND,
    was_any_peer_started_after_test,
)

MAX_CONFIG_LANES = 50
"""The maximum number of configurations that get a lane in the chart of shard owners. The most recent ones are shown."""
CHART_FRACTION_AFTER_FINAL_CRASH = 0.08
"""The minimum fraction of the timeline that is drawn after a crash with no later start, so that the crash's open-ended
bar is visible. It does not apply while a peer is running, or if the chart ends with a test."""
STEP_DOWN_DETECTION_S = 1.0
"""The time within which a running follower usually notices that its leader has stepped down."""
MAX_WRITE_RATE_BUCKETS = 50_000
"""The maximum number of time buckets of write counts in the chart. In a long run, each bucket covers a longer time."""
ROLE_AFTER_EVENT = {
    **dict.fromkeys(("leader",), "leader"),
    **dict.fromkeys(("candidate", "pre-candidate"), "candidate"),
    **dict.fromkeys(("start", "follow", "step-down"), "follower"),
    **dict.fromkeys(("stop", "crash", "deposed"), ""),
}
"""A peer's Raft role after each kind of event. "" means that no role is drawn."""
EVENT_MARKER_KINDS = (
    SpanKind("start", "starts", "sign", sign="►", minor=True),
    SpanKind("stop", "stops in good order", "sign", sign="■", minor=True),
    SpanKind("crash", "found gone", "sign", COLOUR_BAD, "✕"),
    SpanKind("error", "cannot start, or ends with an error", "sign", COLOUR_BAD, "!", minor=True),
    SpanKind("pause", "a leader is paused", "sign", COLOUR_BAD, "‖", minor=True),
    SpanKind(
        "no-majority",
        "a leader steps down: it is cut off, or its followers are down",
        "sign",
        COLOUR_BAD,
        "⊘",
        minor=True,
    ),
    SpanKind("truncation", "drops entries that its leader has overruled", "sign", sign="✂", minor=True),
    SpanKind("members", "the members of the group change", "sign", sign="◆", minor=True),
)
PEER_CHART_SPAN_KINDS = (
    SpanKind("config", "a configuration is in force", "faint", COLOUR_MUTED, told=True, minor=True),
    SpanKind("move", "shards move to their new groups", "half", 3, told=True, minor=True),
    *ROLE_SPAN_KINDS,
    *EVENT_MARKER_KINDS,
    SpanKind(
        "deposed",
        "another peer leads, and this one has not learned it yet",
        "half",
        COLOUR_MUTED,
        told=True,
        minor=True,
    ),
    SpanKind("down", "down, or cut off", "dotted", COLOUR_BAD, told=True),
    SpanKind("unknown", "no disk says if it ran", "dashed", COLOUR_MUTED, told=True),
    SpanKind("silent", "keeps no journal", "dashed", COLOUR_MUTED, minor=True),
    SpanKind("gone", "has no directory that can be read", "faint", COLOUR_BAD, minor=True),
    SpanKind("removed", "is no member any more", "faint", COLOUR_MUTED, minor=True),
    SpanKind("frozen", "paused by the test", "half", COLOUR_MUTED, told=True, minor=True),
    *STEP_SPAN_KINDS,
)
TEST_FAILURE_EVENT_KIND = "fails"
"""The event kind of the row that shows a failed test's error in the table of events."""
FORK_SIDE_COLOURS = (3, 4, 6, 7)
"""The colours of the sides of a fork."""
COMMIT_STATUS_LABELS = {"yes": "committed", "no": "never committed", "unknown": "not known to be committed"}
LOG_CHART_SPAN_KINDS = (
    SpanKind("entries", "entries of one term, in its colour", colour=2),
    SpanKind("compacted", "compacted entries", colour=COLOUR_MUTED),
    SpanKind("side", "entries of one side of a fork, in its colour", colour=FORK_SIDE_COLOURS[0]),
    SpanKind("fork", "the logs fork here", "sign", sign="▼"),
    SpanKind("applied", "their effects are in the state on disk", "under"),
    SpanKind("commit", "the peer's disk says: committed up to here", "line"),
)


def build_timeline_page(
    traces: Sequence[PeerTrace],
    found: Sequence[Event],
    configs: Sequence[Configuration],
    browser: HtmlBlock | None = None,
    old: Sequence[PeerTrace] = (),
    forks: Mapping[int, Sequence[Fork]] | None = None,
    activity: WriteActivity | None = None,
    record: ScenarioRecord | None = None,
) -> Page:
    """Build the timeline page, without a verdict, from the peers' `traces` and the events `found`.

    Events without a time appear only in the table, except for an election that can be placed by its entry. `old` are
    the traces of old disks, whose events are also in `found`. `forks` maps each group to its forks. If a test's
    `record` is given, its events must already be merged into `found`.
    """
    traces = sorted([*traces, *old], key=lambda trace: (trace.gid, trace.head.peer))
    shown = [event for event in found if event.time_ms]
    axis = time_axis(found, traces, record)
    begin, end = _time_range(found, traces)
    text = f"{_crash_summary(found, traces)} {len(shown)} events in {format_duration(end - begin)}."
    if len(shown) < len(found):
        text += f" Without a time: {len(found) - len(shown)} more."
    lanes = list(step_lanes(record.steps, axis)) if record else []
    if offending := [event for event in shown if (event.kind, event.gid) == (FAILED_CHECK_EVENT_KIND, NO_GROUP)]:
        marks = [Span(one.kind, (one.time_ms - begin) / 1000, None, f"{one.peer}: {one.text}") for one in offending]
        lanes.append(Lane("clients", marks))
    lanes += _config_lanes(configs, begin, axis.end)
    lanes += _peer_lanes(traces, configs, list(_charted_events(found)), begin, axis.end)
    if record:
        lanes = [lane._replace(spans=[*lane.spans, *_fault_spans(record, lane.name, axis)]) for lane in lanes]
    rates = _write_rates(activity, begin) if activity and any(activity.ticks.values()) else None
    blocks: list[Block] = [
        Lanes(
            "Peers over time",
            lanes,
            PEER_CHART_SPAN_KINDS,
            axis,
            _uncounted_writes_note(activity),
            True,
            rates,
            folds=True,
        )
    ]
    if browser is not None:
        blocks.append(browser)
    groups = group_histories(traces)
    for gid, its_forks in sorted((forks or {}).items()):
        blocks += (_fork_table(groups[gid], fork) for fork in its_forks)
    blocks.append(_event_table(found, axis, record, group_headings(traces)))
    if (crashes := crash_table(found)).rows:
        blocks.append(crashes)
    if configs:
        blocks.append(_draw_shard_owners(configs))
    blocks.append(_draw_logs(groups, forks or {}))
    return Page(_title(traces, begin, end), blocks, text)


def group_headings(traces: Sequence[PeerTrace]) -> Callable[[int], str]:
    """Return the function that names the groups of `traces` on a page. A user's own state machine may be in group 0,
    which is otherwise that of the controllers."""
    return "Group {}".format if any(trace.head.has_custom_machine for trace in traces) else group_heading


def _fault_spans(record: ScenarioRecord, peer: str, axis: Axis) -> Iterator[Span]:
    """Yield a span for each period in which the test isolated or paused `peer`. The peer's own journal may not show
    these."""
    for step in record.steps:
        if step.until_ms and step.call in ("isolate", "pause") and peer in step.peers:
            # A fault that the cleanup has ended is drawn up to the error.
            until_ms = min(step.until_ms, record.raised_ms)
            since, until = ((time_ms - axis.zero_ms) / 1000 for time_ms in (step.time_ms, until_ms))
            if step.call == "pause":
                yield Span("frozen", since, until, "is paused by the test", "paused")
            else:
                yield Span("down", since, until, "is isolated by the test")


def _title(traces: Sequence[PeerTrace], begin: int, end: int) -> str:
    first, last = (format_time(time_ms).partition(".")[0] for time_ms in (begin, end))
    when = f"{first} to {last.removeprefix(first.partition(' ')[0]).strip()} UTC · " if begin else ""
    disks = f"{pluralize(len(traces), 'disk')} of {pluralize(len({trace.gid for trace in traces}), 'group')}"
    running = sum(trace.head.running for trace in traces) or "none"
    return f"Cluster {traces[0].head.cluster[:8]} · {when}{disks}, {running} running"


def _time_range(found: Sequence[Event], traces: Sequence[PeerTrace]) -> tuple[int, int]:
    """Return the earliest and the latest time of any event or log entry, in ms."""
    shown = [event for event in found if event.time_ms]
    runs = [run for trace in traces for run in (*trace.kept, *trace.runs) if run["from_ms"]]
    begin = min([*(event.time_ms for event in shown), *(run["from_ms"] for run in runs)], default=0)
    return begin, max([last_event_time(shown), *(run["to_ms"] for run in runs)])


def time_axis(found: Sequence[Event], traces: Sequence[PeerTrace], record: ScenarioRecord | None = None) -> Axis:
    """Return the time axis of the chart.

    With a test's `record`, the axis ends where the test ended, unless the cluster was started again later. Otherwise it
    ends at the last event or entry, with extra room for a crash that no start follows if no peer is running.
    """
    begin, end = _time_range(found, traces)
    if record and not was_any_peer_started_after_test(found, record):
        return Axis(0.0, max(record.end_ms - begin, 1) / 1000, unit="s", zero_ms=begin, is_virtual=record.is_virtual)
    open_ms = max((event.time_ms for event in found if event.is_interval and event.until_ms is None), default=0)
    is_running = any(trace.head.running for trace in traces)  # then a longer chart would show the future
    edge = end if is_running else max(end, open_ms + round(CHART_FRACTION_AFTER_FINAL_CRASH * (end - begin)))
    return Axis(0.0, max(edge - begin, 1) / 1000, unit="s", zero_ms=begin)


def _write_rates(activity: WriteActivity, begin: int) -> WriteRates:
    step_ms = TIME_BUCKET_MS
    while (
        sum(len({tick.time_ms // step_ms for tick in ticks}) for ticks in activity.ticks.values())
        > MAX_WRITE_RATE_BUCKETS
    ):
        step_ms *= 10
    zero_ms = begin - begin % max(step_ms, 1000)
    counts: dict[str, list[tuple[int, int, int]]] = {}
    for gid, ticks in activity.ticks.items():
        steps = ((n, list(some)) for n, some in groupby(ticks, lambda tick: (tick.time_ms - zero_ms) // step_ms))
        counts[group_heading(gid)] = [
            (n, sum(tick.written for tick in some), sum(tick.deleted for tick in some)) for n, some in steps
        ]
    return WriteRates((zero_ms - begin) / 1000, step_ms / 1000, counts)


def _uncounted_writes_note(activity: WriteActivity | None) -> str:
    """Return a note that says where writes could not be counted, so that an empty chart there is not read as "no
    writes". It is "" if there is no such place."""
    if activity is None:
        return ""
    sentences = [f"{escape_unprintable(limit[0].upper() + limit[1:])}." for limit in activity.limits]
    if gids := activity.compacted:
        sentences.append(
            f"The writes of {format_noun_with_numbers('group', gids)} before the first bar are compacted, and not known."
        )
    return " ".join(sentences)


def _charted_events(events: Sequence[Event]) -> Iterator[Event]:
    """Yield the events that can be placed in the chart. A change of members is assigned to the disk that led its
    entry's term."""
    elections = {(event.gid, event.term): event for event in events if event.kind == "leader"}
    for event in events:
        # If the term's election is unknown, the event keeps its own peer.
        election = elections.get((event.gid, event.term), event)
        # Only events from a journal have a `boot`. An election's entry has no time, so it is drawn at `sort_time()`:
        # the time by which it is sorted, or 0 if there is none.
        if event.kind == "leader" and not event.boot and event.sort_time():
            # No journal has this election, only an entry. The leadership lasted at most until the next one.
            successors = (
                later.sort_time() for (gid, term), later in elections.items() if gid == event.gid and term > event.term
            )
            yield replace(event, time_ms=event.sort_time(), until_ms=min(successors, default=None))
        elif event.time_ms:
            # A change of members is an entry, which names only a peer. That peer may have led from an old disk.
            yield replace(event, peer=election.peer) if event.kind == "members" else event


def _crash_summary(found: Sequence[Event], traces: Sequence[PeerTrace]) -> str:
    crashed = [event.peer for event in found if event.kind == "crash"]
    elections = pluralize(sum(event.kind == "leader" for event in found), "election")
    # An old disk has its own name and trace, but it is not a further peer.
    peer_by_disk = {trace.name: (trace.gid, trace.head.peer) for trace in traces}
    crashed_peers = {peer_by_disk.get(name, name) for name in crashed}
    who = f" on {len(crashed_peers)} of {pluralize(len(set(peer_by_disk.values())), 'peer')}" if crashed else ""
    return f"The disks record {pluralize(len(crashed), 'crash', 'crashes')}{who}, and {elections}."


def _config_lanes(configs: Sequence[Configuration], begin: int, end: float) -> Iterator[Lane]:
    """Yield a lane that shows when each configuration was in force, with the periods of shard moves drawn over it."""

    def at(time_ms: int | None) -> float:
        # None: it still lasts. A configuration may be older than the first event, at which the chart begins.
        return end if time_ms is None else max(time_ms - begin, 0) / 1000

    # A configuration that is only posted has no such time.
    in_force = [config for config in configs if config.in_force_ms]
    ends_ms = [successor.in_force_ms for successor in in_force[1:]]
    spans = [
        Span("config", at(config.in_force_ms), at(end_ms), f"{config.num} is in force", str(config.num))
        for config, end_ms in zip(in_force, [*ends_ms, None], strict=False)
    ]
    for config in configs:
        # A bar needs a known beginning. A cancelled change gets one even if no shard has moved.
        if config.posted_ms and (config.moves or config.cancelled):
            took = f" (in {format_duration(config.in_force_ms - config.posted_ms)})" if config.in_force_ms else ""
            text = f"{config.num} is posted: {len(config.moves)} shards move{took}"
            if config.cancelled:
                text += ", cancelled"
            if not config.finished:
                text += ", not finished"
            spans.append(Span("move", at(config.posted_ms), at(config.in_force_ms), text, "shards move"))
    if spans:
        yield Lane("configuration", spans)


def _peer_lanes(
    traces: Sequence[PeerTrace], configs: Sequence[Configuration], shown: Sequence[Event], begin: int, end: float
) -> Iterator[Lane]:
    """Yield a lane for each disk, and for each current or former member whose disk was not read. The members of a group
    come from its logs, or from `configs` if no log names any."""
    events: dict[str, list[Event]] = {trace.name: [] for trace in traces}
    for event in shown:
        # An event may name a peer whose disk was not read.
        events.setdefault(event.peer, []).append(event)
    configured = {(int(gid), name) for config in configs for gid, names in config.groups.items() for name in names}
    for gid in sorted({trace.gid for trace in traces} | {gid for gid, _ in configured}):
        group, heading = [trace for trace in traces if trace.gid == gid], group_headings(traces)(gid)
        step_down_times = {
            event.term: event.time_ms for event in shown if event.gid == gid and event.cause == NO_MAJORITY_CAUSE
        }
        # A configuration names the peers as of the group's join, so it counts only if no log names any.
        members = _still_member_by_peer_name(group) or {
            name: True for its_gid, name in sorted(configured) if its_gid == gid
        }
        for trace in group:
            # Nothing shows that a peer was removed if no membership names it.
            is_member = members.get(peer_name(gid, trace.head.peer), True)
            # The old disk of a removed peer already says so in its name.
            name = trace.name if is_member or trace.name.endswith(REMOVED_PEER_SUFFIX) else f"{trace.name} (removed)"
            yield Lane(name, _disk_lane_spans(events[trace.name], step_down_times, begin, end), heading)
        yield from _unread_peer_lanes(heading, group, members, end)


def _unread_peer_lanes(
    heading: str, group: Sequence[PeerTrace], members: Mapping[str, bool], end: float
) -> Iterator[Lane]:
    """Yield a lane for each current or former member of the group whose disk was not read."""
    # An old disk is named after its directory. A removed peer's old disk represents that peer, but a replaced disk does
    # not.
    with_disk = {trace.name for trace in group} | _removed_peer_names(group, members)
    for name in sorted(members.keys() - with_disk):
        kind, text = ("gone", "is lost, or not at hand") if members[name] else ("removed", "was removed")
        yield Lane(name, [Span(kind, 0.0, end, f"{text}: only the others tell of it", text)], heading)


def _still_member_by_peer_name(group: Sequence[PeerTrace]) -> dict[str, bool]:
    """Map the name of each peer that any log of the group lists as a member to whether it is still a member at the end
    of the newest log."""
    found: dict[str, bool] = {}
    for trace in sorted(group, key=lambda trace: trace.head.last):
        told = (
            (one.index, [*one.voters, *one.learners]) for one in trace.entry_events if isinstance(one, MembersChanged)
        )
        # A log that was never compacted has no voters at its base, which must not count as the removal of all.
        for members in filter(None, dict(sorted([(trace.head.base.index, trace.head.voters), *told])).values()):
            found = dict.fromkeys(found, False) | {peer_name(trace.gid, peer): True for peer, _ in members}
    return found


def _removed_peer_names(group: Sequence[PeerTrace], members: Mapping[str, bool]) -> set[str]:
    """Return the names of the removed peers whose old disk has a lane."""
    return {name for trace in group if not members.get(name := peer_name(trace.gid, trace.head.peer), True)}


def _disk_lane_spans(events: Sequence[Event], step_down_times: Mapping[int, int], begin: int, end: float) -> list[Span]:
    """Return the bars and markers for one disk's lane, from its `events`.

    `step_down_times` maps a term to the time at which its leader stepped down for lack of a majority.
    """

    def at(time_ms: int | None) -> float:
        return end if time_ms is None else (time_ms - begin) / 1000

    signs = {FAILED_CHECK_EVENT_KIND, *(kind.name for kind in EVENT_MARKER_KINDS)}
    starts_ms = [event.time_ms for event in events if event.kind == "start"]
    bars: list[Span] = []
    marks: list[Span] = []
    role_changes: list[tuple[float, str, int]] = []
    stops = {event.boot: event.time_ms for event in events if event.kind == "stop"}
    for event in events:
        since, until = at(event.time_ms), at(event.until_ms)
        # No `boot`: no journal has this election. Only its entry is left, which may be from an earlier disk.
        if event.kind == "leader" and not event.boot:
            text = f"was elected in term {event.term}; how long it led is unknown, because its journal is missing"
            bars.append(Span("unknown", since, until, text, f"term {event.term}, end unknown"))
        elif event.kind in ROLE_AFTER_EVENT:
            role = ROLE_AFTER_EVENT[event.kind], event.term
            if not role_changes or role_changes[-1][1:] != role:  # a peer without a majority asks again and again
                role_changes.append((since, *role))
        # Being deposed lasts until the peer learns of it, so it is a bar. A step-down has a sign only if the leader has
        # missed its majority. A crash whose time is known is not an interval, and gets a plain sign.
        if event.kind == "deposed":
            bars.append(Span("deposed", since, until, event.text, (event.cause or "deposed").replace("-", " ")))
        elif event.cause == NO_MAJORITY_CAUSE:
            # Or else its whole group was being stopped.
            if stops.get(event.boot, inf) - event.time_ms > SAME_SHUTDOWN_WINDOW_MS:
                marks.append(Span(NO_MAJORITY_CAUSE, since, None, event.text))
        elif event.kind == "crash" and event.is_interval:
            # A crash leaves no record. It probably happened between the last sign of life and when the peer was missed
            # or started again. Its sign is where it was noticed, since any earlier time would be a guess.
            missed = at(event.likely_until_ms or event.until_ms)
            bars.append(Span("unknown", since, missed, "may still run, or have crashed: that is unknown", "no record"))
            # It is set if another peer has missed this one.
            if event.likely_until_ms:
                bars.append(Span("down", missed, until, "is probably down, unless it is cut off"))
            if event.likely_until_ms or event.until_ms:
                marks.append(Span("crash", missed, None, event.text))
        elif event.kind == WIPE_EVENT_KIND:
            bars.insert(0, Span("silent", 0.0, since, event.text, "its journal was wiped"))
        elif event.kind in signs:
            if event.kind == "crash":
                restart_ms = next((time_ms for time_ms in starts_ms if time_ms >= event.time_ms), None)
                bars.append(Span("down", since, at(restart_ms), "is down"))
            marks.append(Span(event.kind, since, None, event.text))
    # An empty lane would look like a peer that never ran.
    if not role_changes:
        bars.append(Span("silent", 0.0, end, "has no journal of its starts and votes"))
    for since, until, term in _spans_following_former_leader(
        role_changes, {term: at(ms) for term, ms in step_down_times.items()}, end
    ):
        insort(role_changes, (since, "", term), key=itemgetter(0))
        bars.append(Span("unknown", since, until, "has not missed its leader: it may be paused", "silent"))
    return [*role_spans(role_changes, end, begin), *bars, *marks]


def _spans_following_former_leader(
    role_changes: Sequence[tuple[float, str, int]], step_down_times: Mapping[int, float], end: float
) -> list[tuple[float, float, int]]:
    """Return (start, end, term) for each period in which a peer still appears to follow a leader that has stepped down,
    so that the peer may have been paused."""
    silences = []
    for (since, role, term), (until, _, _) in pairwise([*role_changes, (end, "", 0)]):
        if role == "follower" and since < step_down_times.get(term, inf) < until - STEP_DOWN_DETECTION_S:
            silences.append((step_down_times[term], until, term))
    return silences


def _draw_logs(groups: Mapping[int, GroupHistory], forks: Mapping[int, Sequence[Fork]]) -> Lanes:
    """Return the chart "Logs on disk", with a lane for each peer's log, scaled to the longest log of its group."""
    lanes = []
    for trace in (trace for group in groups.values() for trace in group.traces.values()):
        most = max(one.head.last.index for one in groups[trace.gid].traces.values())
        if not most:
            continue  # a single configuration server has no log
        (term, base), applied, commit = trace.head.base, trace.head.applied.index, trace.head.commit
        spans = [Span("compacted", 0, base / most, f"has compacted 1 to {base}, the last of term {term}")]
        for run in trace.runs:
            first, last, term = run["first"], run["last"], run["term"]
            text = f"has {first} to {last} of term {term}"
            spans.append(Span("entries", (first - 1) / most, last / most, text, f"term {term}", term))
        spans += _mark_forks(trace, forks.get(trace.gid, ()), most, groups[trace.gid].commitment())
        spans.append(Span("applied", 0, applied / most, f"has the effects of 1 to {applied} on disk"))
        spans.append(Span("commit", commit / most, None, f"knows that 1 to {commit} are committed"))
        heading = f"{group_headings([*groups[trace.gid].traces.values()])(trace.gid)}, {most:,} entries"
        lanes.append(Lane(trace.name, spans if base else spans[1:], heading, entries=most))
    return Lanes(
        "Logs on disk",
        lanes,
        LOG_CHART_SPAN_KINDS,
        Axis(0, 1),
        "Click on a log to read its entries there.",
        tab="Peers",
    )


def _mark_forks(trace: PeerTrace, forks: Sequence[Fork], most: int, proof: CommitProof) -> Iterator[Span]:
    """Yield the spans that mark the forks in the log of `trace`. Its side of a fork gets a colour of its own, unless
    all other sides were never committed."""
    for fork in forks:
        for number, side in enumerate(fork.sides):
            if trace.name in side.names:
                at, end, name = (fork.at - 1) / most, trace.head.last.index / most, _fork_side_name(number)
                text = f"is on {name} of the fork at entry {fork.at}"
                if any(proof.commit_status((other.term, fork.at)) != "no" for other in fork.sides if other is not side):
                    yield Span("side", at, end, text, name, FORK_SIDE_COLOURS[number % len(FORK_SIDE_COLOURS)])
                yield Span("fork", at, None, f"parts from other logs at entry {fork.at}")


def _fork_side_name(number: int) -> str:
    return f"side {number + 1}"


def _fork_table(group: GroupHistory, fork: Fork) -> Grid:
    """Return a table that shows the entries of each side of `fork` side by side, starting a little before the fork."""
    known = group.commitment()
    heads = [
        f"{_fork_side_name(number)}: {', '.join(side.names)} "
        f"({COMMIT_STATUS_LABELS[known.commit_status((side.term, fork.at))]})"
        for number, side in enumerate(fork.sides)
    ]
    title = f"The logs of group {group.gid} fork at entry {fork.at}"
    grid = Grid(title, ["entry", *heads], 1 + len(heads), tab=FORK_TAB_TITLE)
    for index in sorted({index for side in fork.sides for index in side.lines}):
        grid.add(str(index), *(side.lines.get(index, "") for side in fork.sides), bad=index == fork.at)
    last = max(trace.head.last.index for trace in group.traces.values())
    if grid.rows and last > (shown := int(grid.rows[-1].cells[0])):
        grid.add(f"{shown + 1} to {last}", *["see the tab Log"] * len(heads))
    return grid


def _draw_shard_owners(configs: Sequence[Configuration]) -> Lanes:
    """Return the chart of which group owns which shard, with a lane for each of the most recent configurations."""
    lanes = []
    for config in configs[-MAX_CONFIG_LANES:]:
        spans = []
        for gid, run in groupby(range(len(config.shards)), key=config.shards.__getitem__):
            shards = list(run)
            owner = f"group {gid}" if gid else "no group"
            text = f"gives the shards {format_ranges(shards)} to {owner}"
            spans.append(Span(str(gid), shards[0], shards[-1] + 1, text, owner))
        posted = "" if config.finished else " (posted)"
        lanes.append(Lane(f"configuration {config.num}{posted}", spans))
    groups = sorted({gid for config in configs for gid in config.shards})
    kinds = [SpanKind(str(gid), f"group {gid}" if gid else "no group", colour=gid or COLOUR_MUTED) for gid in groups]
    text = f"The last {MAX_CONFIG_LANES} of {len(configs)} configurations." if len(configs) > MAX_CONFIG_LANES else ""
    return Lanes(
        "Which group owns which shard", lanes, kinds, Axis(0, len(configs[-1].shards), unit="shard"), text, tab="Shards"
    )


def _event_table(
    events: Sequence[Event], axis: Axis, record: ScenarioRecord | None, heading: Callable[[int], str]
) -> Grid:
    """Return the table of the events. Only for a failed test, it also has the test's steps with their source locations,
    and the test's error."""
    failure = record.failure if record else None
    sources = {(round(step.time_ms), step.text): step.describe() for step in record.steps} if record else {}
    if record and failure:
        end = Event(record.raised_ms, TEST_ACTOR_NAME, NO_GROUP, TEST_FAILURE_EVENT_KIND, 0, failure.headline())
        events = sorted([*events, end], key=Event.sort_time)
    else:  # the demo reports its steps afterwards, so they have no exact times
        events = [event for event in events if event.kind != STEP_EVENT_KIND]
    clock = "virtual" if axis.is_virtual else "UTC"
    grid = Grid(EVENTS_TAB, [f"time ({clock})", "peer", "event", "term", "what happened"], 5)
    for event in events:
        # A test is short, and the date of a simulated one is invented.
        time = time_of_day(event.time_ms) if failure else format_time(event.time_ms)
        text = sources[event.time_ms, event.text] if event.kind == STEP_EVENT_KIND else event.text
        grid.add(
            *(time, event.peer, event.kind, str(event.term or ""), text),
            at=max((event.time_ms or event.order_ms) - axis.zero_ms, 0) / 1000,
            bad=event.kind in ("crash", "error", FAILED_CHECK_EVENT_KIND, TEST_FAILURE_EVENT_KIND),
            group="" if event.gid == NO_GROUP else heading(event.gid),
        )
    return grid
