"""The calls of a failed test's own clients on its page, beside what the logs made of them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import takewhile

from shardkv.tools.common.client_calls import NO_EFFECT, TOOK_EFFECT, CallEffects
from shardkv.tools.common.failed_test import shortened
from shardkv.tools.common.page import (
    COLOUR_MUTED,
    COLOUR_NEUTRAL,
    MAX_TABLE_ROWS,
    Axis,
    Card,
    Grid,
    Lane,
    Lanes,
    Page,
    Row,
    Span,
    SpanKind,
    group_heading,
)
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.cluster.scenario_record import ScenarioRecord
from shardkv.tools.inspect.report.calls_text import JoinedCall, joined_calls, listed, maybe_errors, maybe_title
from shardkv.tools.inspect.report.crash_table import time_of_day

CALLS_TAB = "Calls"
FIRST_TOPIC = "writes, errors, last read"
"""The filter with which the table opens."""
MAX_UNGROUPED_CLIENTS = 4
"""More clients than this get a heading in the chart, under which their lanes can be folded."""
MAX_DETAILS = 20
"""How many writes, changes or calls the pane of details lists."""
MAX_FAILURE_CHARS = 60
"""The length of the error in the table. The headline has more of it."""
TIME_SLACK_MS = 1
"""The failure's time is cut to whole milliseconds, and those of calls are not."""
CALL_SPAN_KINDS = (
    SpanKind("call", "a call", "half", COLOUR_NEUTRAL, minor=True),
    SpanKind("unanswered", "a call that raises, or has not returned", "dashed", COLOUR_MUTED, told=True, minor=True),
)


def page_with_calls(page: Page, record: ScenarioRecord, effects: CallEffects) -> Page:
    """Add the calls in `record` to the page of its failed test, whose first card must be the failure."""
    calls = joined_calls(record.client_calls, effects)
    failure, *others = page.incidents
    if elsewhere := record.client_calls.elsewhere:
        lack = f"This page lacks the test's {pluralize(elsewhere, 'call')} to other clusters."
        failure = failure._replace(text=f"{failure.text} {lack}")
        page = replace(page, incidents=[failure, *others])
    if not calls:
        return page
    chart = next(block for block in page.blocks if isinstance(block, Lanes) and block.timed)
    read = _last_read(calls, record.raised_ms)
    if read:
        label = "Last read of this cluster" if elsewhere else "Last read"
        failure = failure._replace(details=[*failure.details, (label, f"{read.place}: {read.told()}")])
    cards, kinds = [failure._replace(tab=CALLS_TAB, topic=FIRST_TOPIC)], [*chart.kinds, *CALL_SPAN_KINDS]
    topics = {FIRST_TOPIC: [one for one in calls if not one.call.is_read or one.has_failed or one is read]}
    if maybes := [one for one in calls if one.is_maybe_with_effect]:
        keys = sorted({key for one in maybes for key in one.call.keys})
        topic = f"only {listed(keys)}" if keys else ""
        cards.append(_maybe_card(maybes, record, chart.axis)._replace(topic=topic, view=failure.view))
        topics[topic] = [*maybes, *_calls_of(calls, keys)]
        kinds.append(SpanKind("maybe", f"{maybe_errors(maybes)}, and took effect", colour=3, told=True))
    # The clients come after the lanes that have no heading, such as the test's steps.
    above = list(takewhile(lambda lane: not lane.group, chart.lanes))
    with_clients = replace(
        chart,
        title="Calls and peers over time",
        lanes=[*above, *_client_lanes(calls, chart.axis), *chart.lanes[len(above) :]],
        kinds=kinds,
    )
    table = _calls_table(calls, record, effects, chart.axis, topics, read.call.keys if read else ())
    blocks = [with_clients, table, *(block for block in page.blocks if block is not chart)]
    return replace(page, blocks=blocks, incidents=[*cards, *others])


def _last_read(calls: Sequence[JoinedCall], failed_ms: float) -> JoinedCall | None:
    """Return the read that was the last to end before the failure. One that was cancelled has read nothing."""
    reads = [one for one in calls if one.call.is_read and one.call.error != "Cancelled"]
    by_end = {one.call.end_ms: one for one in reads if one.call.end_ms is not None}
    ends = [end_ms for end_ms in by_end if end_ms < failed_ms + TIME_SLACK_MS]
    return by_end[max(ends)] if ends else None


def _calls_of(calls: Sequence[JoinedCall], keys: Collection[str]) -> list[JoinedCall]:
    wanted = set(keys)
    return [one for one in calls if wanted & one.touched_keys()]


def _position(axis: Axis, time_ms: float | None) -> float:
    """Return the place of a time on the chart. None is the chart's end."""
    return axis.end if time_ms is None else min(max(time_ms - axis.zero_ms, 0) / 1000, axis.end)


def _maybe_card(maybes: Sequence[JoinedCall], record: ScenarioRecord, axis: Axis) -> Card:
    last, excerpts = maybes[-MAX_DETAILS:], record.client_calls.excerpts
    sources, first = dict.fromkeys(one.call.source for one in last), _position(axis, last[0].call.begin_ms)
    cut = f" The details are of the last {len(last)}." if len(last) < len(maybes) else ""
    return Card(
        maybe_title(maybes),
        f"{listed(list(dict.fromkeys(one.place for one in maybes)))}.{cut}",
        tone="warn",
        during=(first, first),
        label=maybe_errors(maybes),
        tab=CALLS_TAB,
        details=[(one.call.client, "\n".join([one.place, *one.log_says()])) for one in last],
        excerpts=[(source, excerpts[source]) for source in sources if excerpts.get(source)],
    )


def _client_lanes(calls: Sequence[JoinedCall], axis: Axis) -> list[Lane]:
    spans: dict[str, list[Span]] = {}
    for one in calls:
        call = one.call
        kind = "unanswered" if one.has_failed else "call"
        begin, end = _position(axis, call.begin_ms), _position(axis, call.end_ms)
        label = f"{call.text.partition('(')[0]}: {call.error}".removesuffix(": ")
        span = Span("maybe" if one.is_maybe_with_effect else kind, begin, end, f"{one.place}: {one.told()}", label)
        spans.setdefault(call.client, []).append(span)
    group = "Clients" if len(spans) > MAX_UNGROUPED_CLIENTS else ""
    # A client's calls can overlap, and the later span covers the earlier one.
    return [Lane(name, sorted(its, key=lambda span: span.kind == "maybe"), group) for name, its in spans.items()]


def _calls_table(
    calls: Sequence[JoinedCall],
    record: ScenarioRecord,
    effects: CallEffects,
    axis: Axis,
    topics: Mapping[str, Sequence[JoinedCall]],
    read_keys: Collection[str],
) -> Grid:
    """Return the table of the calls, the test's steps and its failure. `topics` has the calls that each card shows."""
    assert record.failure
    columns = ["time", "line", "call", "the caller was told", *["the log says"] * bool(effects.of_calls)]
    # The table is narrow, so it leaves out the minute in which the test failed.
    minute = time_of_day(record.raised_ms)[: len("00:00:")]

    def row(time_ms: float, *texts: str) -> Row:
        cells = (time_of_day(round(time_ms)).removeprefix(minute), *texts, "", "")[: len(columns)]
        return Row(cells, _position(axis, time_ms), source=texts[0])

    # Calls from before the oldest recorded one are missing, so the steps of that time would mislead.
    since_ms = calls[0].call.begin_ms if record.client_calls.dropped else 0
    steps = [step for step in record.steps if step.depth < 2 and not step.is_cleanup and step.time_ms >= since_ms]
    # At first the steps leave the room to the writes. The chart and the list beside it have them too.
    with_steps = [topic for topic in topics if topic != FIRST_TOPIC]
    rows = [
        (step.time_ms, row(step.time_ms, step.source, step.text)._replace(tone="step", topics=with_steps))
        for step in steps
    ]
    shown = {topic: set(map(id, its)) for topic, its in topics.items()}
    has_several_clients = len({one.call.client for one in calls}) > 1
    for one in calls:
        call = one.call
        text = f"{call.client}: {call.text}" if has_several_clients else call.text
        made = row(call.begin_ms, call.source, text, one.told(), "\n".join(one.log_says(read_keys)))._replace(
            tone="warn" if one.is_maybe_with_effect else "",
            topics=[topic for topic, its in shown.items() if id(one) in its],
            details=list(_call_details(one)),
        )
        rows.append((call.begin_ms, made))
    error = shortened(record.failure.headline(), MAX_FAILURE_CHARS)
    failure = row(record.raised_ms, record.failure.source, "the test fails", error)
    rows.append((record.raised_ms + TIME_SLACK_MS, failure._replace(bad=True)))
    return Grid(
        CALLS_TAB,
        columns,
        len(columns),
        [made for _, made in sorted(rows, key=lambda pair: pair[0])],
        text=" ".join(_limits(record, effects)),
        excerpts=record.client_calls.excerpts,
        most_rows=len(calls) + MAX_TABLE_ROWS,
    )


def _call_details(one: JoinedCall) -> Iterator[tuple[str, str]]:
    """Yield what a call's row has no room for."""
    yield "client", one.call.client
    yield from (("key", key) for key in one.long_keys())
    if one.call.end_ms is not None:
        yield "lasted", f"{(one.call.end_ms - one.call.begin_ms) / 1000:.3f} s"
    for effect in one.effects[:MAX_DETAILS]:
        if effect.verdict in (TOOK_EFFECT, NO_EFFECT):
            repeats = f"; {pluralize(effect.repeats, 'repeat')} of it changed nothing" if effect.repeats else ""
            yield f"entry {effect.index}", f"{group_heading(effect.gid)}, term {effect.term}{repeats}"
    if (lines := one.log_says(most=MAX_DETAILS)) != one.log_says():
        yield "writes", "\n".join(lines)


def _limits(record: ScenarioRecord, effects: CallEffects) -> Iterator[str]:
    if effects.problem:
        yield f"What the logs say is missing: {effects.problem.removesuffix('.')}."
    if dropped := record.client_calls.dropped:
        yield f"The record has dropped {pluralize(dropped, 'older call')}."
    yield (
        "Only the calls of cluster.client() and cluster.controller_client() are recorded. Those of other clients "
        "(a workload's, shardkv.connect, other processes) are not; look for their writes in the tab Log."
    )
