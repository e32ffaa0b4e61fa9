"""What happened in a simulated network, as a page: a lane for each host, with its faults and its packets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from math import inf
from typing import TYPE_CHECKING, Any

from shardkv.tools.common.cleanup_steps import first_cleanup_step
from shardkv.tools.common.cuts import describe
from shardkv.tools.common.failed_test import FailedTest, Step
from shardkv.tools.common.failure_page import (
    CLEANUP_BEGINS_TEXT,
    EVENTS_TAB,
    STEP_SPAN_KINDS,
    FailureMoment,
    page_with_failure,
    step_lanes,
)
from shardkv.tools.common.page import COLOUR_BAD, Axis, Grid, Lane, Lanes, Page, Span, SpanKind
from shardkv.tools.common.user_code import SourceLine, is_in_installed_package
from shardkv.tools.testkit.world.base.system import START_WALL_TIME_S
from shardkv.tools.testkit.world.network import CUT_ENDED_NOTE_PREFIX

if TYPE_CHECKING:
    from shardkv.tools.testkit.world import Host, World
    from shardkv.tools.testkit.world.sweeps.sweep_run import SweepRun

TraceEvent = tuple[str, float, str, str, bytes]
"""What a world's trace logs: kind, time, source, target, data. A note has its text as the source, and no target."""

LAST_STEPS_SHOWN = 3
_HOST_STATE_PHRASES = {"off": "is without power", "killed": "is killed", "paused": "is paused"}

HOST_SPAN_KINDS = (
    SpanKind("fault", "a random fault", colour=3, told=True),
    SpanKind("off", "without power", "half", COLOUR_BAD, told=True),
    SpanKind("killed", "its programs were killed", "half", 7, told=True),
    SpanKind("paused", "paused", "faint", 7, told=True),
    SpanKind("packet", "a packet arrives, here or from here", "line", 2),
)


def render_sim_events_page(test: str, world: World, events: Sequence[TraceEvent]) -> str:
    """Return the page of `--sim-events`, as text. `events` are those of the world's trace."""
    axis = Axis(0.0, max(world.now(), 0.001), unit="s")
    chart = Lanes("Hosts", _host_lanes(world, events, world.now()), HOST_SPAN_KINDS, axis, timed=True)
    return Page(test, [chart, _event_table("What happened", events)], world.report()[0]).html()


def build_world_failure_page(
    test: FailedTest, errors: Sequence[BaseException], world: World, sweep_run: SweepRun | None
) -> Page:
    """Return the page of a test that has failed with the `errors`. It has all notes, but only the last packets, which a
    world keeps anyway."""
    end_s, note_count = world._at_end or (world.now(), len(world._story))
    cleanup, raised_ms = first_cleanup_step(world._story, errors, 1000 * end_s)
    cleanup = min(cleanup, note_count)
    axis = Axis(0.0, max(end_s, 0.001), unit="s", is_virtual=True)
    sourced = zip(world._story[:note_count], world._story_sources, strict=False)
    notes = [
        Step(1000 * at_s, text, _format_user_source_line(line), is_cleanup=index >= cleanup)
        for index, ((at_s, text), line) in enumerate(sourced)
    ]
    steps = sorted([*notes, *_cluster_steps(world, errors)], key=lambda step: step.time_ms)
    moment = FailureMoment(raised_ms, CLEANUP_BEGINS_TEXT if any(step.is_cleanup for step in steps) else "")
    failed_s = moment.time_ms / 1000
    states = {host: state for index, host, state in world._state_notes if index < cleanup}
    states = {host: state for host, state in states.items() if state != "up"}
    latest = [(kind, at_s, source, target, data) for at_s, kind, source, target, data in world._trace.latest]
    packets = [packet for packet in latest if packet[1] <= end_s]
    events: list[TraceEvent] = [*packets, *(("note", step.time_ms / 1000, step.describe(), "", b"") for step in steps)]
    table = _event_table(EVENTS_TAB, sorted(events, key=lambda event: round(event[1], 9)))
    table.add(f"{failed_s:.4f} s", f"the test fails: {test.headline()}", at=failed_s, bad=True)
    table.rows.sort(key=lambda row: round(row.at or 0, 9))
    lanes = [*step_lanes(steps, axis), *_host_lanes(world, events, end_s)]
    chart = Lanes("Hosts", lanes, (*HOST_SPAN_KINDS, *STEP_SPAN_KINDS), axis, timed=True)
    page = Page("", [chart, table], f"{world.report()[0]}. This page has the last {len(packets)} packets.")
    about_faults = " ".join(_describe_faults(world, sweep_run, states, steps, failed_s))
    crashes = sweep_run.crashes if sweep_run is not None else ()
    file_calls = [(f"{crash.title}. Its file calls until then:", "\n".join(crash.calls)) for crash in crashes]
    moment = replace(moment, about_faults=about_faults, lanes=list(states), excerpts=file_calls)
    return page_with_failure(page, test, f"simulated, seed {world.seed}", steps, moment)


def _format_user_source_line(line: SourceLine | None) -> str:
    return "" if line is None or is_in_installed_package(line.code.co_filename) else line.place


def _cluster_steps(world: World, errors: Sequence[BaseException]) -> list[Step]:
    """Return the test's calls to a simulated cluster in this world, if it has one."""
    cluster_world: Any = world._cluster_state
    if cluster_world is None:
        return []
    from shardkv.tools.testkit.harness.scenario import annotate_steps

    steps, start_ms = cluster_world._faults.steps, 1000 * START_WALL_TIME_S
    return [
        replace(step, time_ms=step.time_ms - start_ms, end_ms=max(step.end_ms - start_ms, 0))
        for step in annotate_steps(steps, first_cleanup_step(steps, errors, inf)[0])
    ]


def _describe_faults(
    world: World, sweep_run: SweepRun | None, states: Mapping[str, str], steps: Sequence[Step], failed_s: float
) -> Iterator[str]:
    """Yield sentences on the sweep's fault, and on the faults in force. Without either, name the last steps."""
    swept: list[str] = []
    if sweep_run is not None:
        swept += [f"The sweep's fault: {sweep_run.fault}."] if sweep_run.fault else []
        for crash in sweep_run.crashes:
            swept.append(
                f"The host {crash.title}. On its disk then: {', '.join(crash.result) or 'all that was written'}."
            )
    in_force = [f"{name} {_HOST_STATE_PHRASES[state]}" for name, state in states.items()]
    if world.net._blocked:
        in_force.append(f"the cut {describe(world.net._blocked)}")
    healed = (step.text for step in steps if step.is_cleanup and step.text.startswith(CUT_ENDED_NOTE_PREFIX))
    in_force += (f"the cut {text.removeprefix(CUT_ENDED_NOTE_PREFIX)}" for text in healed)
    # Of a cluster.
    in_force += (step.describe() for step in steps if step.until_ms > 1000 * (START_WALL_TIME_S + failed_s))
    in_force += (
        f"the random fault {kind} of {host}" for kind, host, since, until in world.faults if since <= failed_s < until
    )
    yield from swept
    if in_force:
        yield f"In force: {'; '.join(in_force)}."
    if not swept and not in_force:
        yield "No host was down, and no link was cut."
        if last := [step.describe() for step in steps if not step.is_cleanup][-LAST_STEPS_SHOWN:]:
            yield f"The last steps: {'; '.join(last)}."


def _host_lanes(world: World, events: Sequence[TraceEvent], end_s: float) -> list[Lane]:
    packets = [event for event in events if event[3]]
    faults = [
        Span("fault", since_s, until_s, f"happens: {kind}, {host} ({since_s} to {until_s} s)", kind)
        for kind, host, since_s, until_s in world.faults
    ]
    lanes = [Lane("a random fault", faults, apart=True)] if faults else []
    return lanes + [
        Lane(host.name, [*_host_outage_spans(host, end_s), *_packet_spans(host, packets)])
        for host in world.net.hosts.values()
    ]


def _event_table(title: str, events: Sequence[TraceEvent]) -> Grid:
    grid = Grid(title, ("time", "event"), words=2)
    for kind, now, source, target, data in events:
        text = f"{source} to {target}: {kind} {data.decode()}" if target else source
        grid.add(f"{now:.4f} s", text.rstrip(), at=now)
    return grid


def _host_outage_spans(host: Host, end_s: float) -> Iterator[Span]:
    for (begin_s, state), (until_s, _) in pairwise([*host._states, (end_s, "")]):
        if state != "up":
            yield Span(state, begin_s, until_s, f"is {state} ({begin_s:.3f} to {until_s:.3f} s)", state)


def _packet_spans(host: Host, packets: Sequence[TraceEvent]) -> Iterator[Span]:
    for kind, now, source, target, data in packets:
        for place, other in ((source, f"to {target}"), (target, f"from {source}")):
            if place.rpartition(":")[0] == host.name:
                yield Span("packet", now, None, f"{kind} {data.decode()} {other} ({now:.4f} s)")
