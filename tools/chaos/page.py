"""The HTML report of a chaos run: charts of what the clients saw, aligned with the faults, and a table of all steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Any

from shardkv.tools.chaos.faults import all_faults
from shardkv.tools.chaos.load import Second
from shardkv.tools.chaos.nemesis import FaultInterval
from shardkv.tools.chaos.outcome import PASSED, ChaosOutcome, format_debug_hints, outcome_as_json
from shardkv.tools.common.page import (
    COLOUR_BAD,
    COLOUR_MUTED,
    Axis,
    Block,
    Card,
    Grid,
    Lane,
    Lanes,
    LineChart,
    Page,
    Span,
    SpanKind,
)
from shardkv.tools.common.words import pluralize

MAX_CHART_POINTS = 600
"""The maximum number of time buckets in a chart. A longer run has several seconds in each."""
MAX_LISTED_FAULTS = 200
"""The maximum number of faults in the list next to the chart."""
MIN_REPORTED_STALL_S = 2
"""How many consecutive seconds without an answered call are reported as an incident."""
SPAN_KINDS = (
    SpanKind("writes", "writes that were acknowledged", colour=2),
    SpanKind("reads", "reads that were answered", colour=1),
    SpanKind("failed", "calls without an answer", colour=COLOUR_BAD),
    SpanKind("median", "the median latency", colour=5),
    SpanKind("slow", "99 % of the calls were faster than this", colour=3),
    SpanKind("waiting", "clients that had waited for more than half a second", colour=4),
    SpanKind("fault", "a fault", colour=7, told=True),
    SpanKind("recovery", "the fault is over, but peers or leaders are still missing", "faint", 7, told=True),
    SpanKind("missed", "a fault that was not possible at that moment", "half", COLOUR_MUTED),
)


def page(outcome: ChaosOutcome) -> str:
    """Return the HTML of the report for `outcome`."""
    found = outcome_as_json(outcome)
    text = (
        f"{found['lasted_s'] / 60:.1f} minutes, {found['system']}, {found['clients']} clients: "
        f"{found['acknowledged_writes']} writes acknowledged, {found['answered_reads']} reads answered, "
        f"{found['failed']} calls without an answer, {found['moves']} moves of shards. {found['judged']}"
    )
    lanes = [*_charts(outcome.meter.seconds if outcome.meter else []), *_fault_lanes(outcome.bands)]
    axis = Axis(0.0, max(outcome.lasted_s, 1.0), unit="s")
    blocks: list[Block] = [
        Lanes("What happened", lanes, SPAN_KINDS, axis, timed=True),
        _steps_table(outcome.bands),
        *_summary_tables(found),
    ]
    title = f"shardkv chaos, seed {outcome.plan.seed}"
    notes = [*outcome.findings, *format_debug_hints(outcome), *filter(None, [outcome._missing_leaders])]
    faults = [_fault_card(interval) for interval in outcome.bands if not interval.missed]
    where = [("Look at", line) for line in format_debug_hints(outcome)]
    wrong = [
        Card(outcome.verdict.capitalize(), line, tone="bad", details=[("Finding", line), *where])
        for line in outcome.findings
    ]
    stalls = _client_stall_cards(outcome.meter.seconds if outcome.meter else [], outcome.bands)
    result = f"{outcome.verdict.capitalize()} after {pluralize(len(faults), 'fault')}."
    return Page(
        title,
        blocks,
        text,
        outcome.verdict,
        outcome.verdict != PASSED,
        notes,
        subject="Checks:",
        headline=f"{result} {stalls[0].title}." if stalls else result,
        incidents=[*wrong, *stalls],
        lists={
            "Faults" if len(faults) <= MAX_LISTED_FAULTS else f"The last {MAX_LISTED_FAULTS} faults": faults[
                -MAX_LISTED_FAULTS:
            ]
        },
    ).html()


def _fault_card(interval: FaultInterval) -> Card:
    times = [
        ("Lasted", f"{interval.ended - interval.begun:.1f} s"),
        ("Recovery", f"{interval.back - interval.ended:.1f} s"),
    ]
    title, details = " and ".join(interval.faults), [("Where", interval.text), *times]
    return Card(
        title,
        when=f"{interval.begun:.1f} s",
        during=(interval.begun, interval.back),
        lanes=interval.faults,
        details=details,
    )


def _client_stall_cards(seconds: Sequence[Second], bands: Sequence[FaultInterval]) -> list[Card]:
    """Return a card for each period of at least `MIN_REPORTED_STALL_S` in which clients were blocked or failed and no
    call was answered, longest first."""
    stalled = [bool(one.blocked or one.failed) and not (one.writes or one.reads) for one in seconds]
    runs = (list(run) for is_stalled, run in groupby(range(len(seconds)), stalled.__getitem__) if is_stalled)
    cards = []
    for run in sorted((run for run in runs if len(run) >= MIN_REPORTED_STALL_S), key=len, reverse=True):
        begin, end = run[0], run[-1] + 1
        active = [
            interval for interval in bands if not interval.missed and interval.begun < end and begin < interval.back
        ]
        names = list(dict.fromkeys(name for interval in active for name in interval.faults))
        text = f"During {' and '.join(names)}." if names else "No fault was active."
        details = [
            ("Time", f"{begin} to {end} s"),
            *(("Fault", f"{' and '.join(one.faults)}: {one.text}") for one in active),
        ]
        title = f"No call was answered for {len(run)} s"
        cards.append(Card(title, text, f"{begin} s", "warn", (begin, end), lanes=names, details=details))
    return cards


def _charts(seconds: Sequence[Second]) -> Iterator[Lane]:
    """Yield the charts of throughput, latency and blocked clients over time. In a long run, several seconds are merged
    into one point."""
    size = max(1, -(-len(seconds) // MAX_CHART_POINTS))
    buckets = [(at, seconds[at : at + size]) for at in range(0, len(seconds), size)]

    def mean(value: Callable[[Second], int]) -> list[tuple[float, float]]:
        means = [(at, sum(map(value, some)) / len(some)) for at, some in buckets]
        return [(edge, height) for at, height in means for edge in (at, at + size)]

    def latency_ms(share: float) -> list[tuple[float, float]]:
        times = [(at + size / 2, sorted(time for one in some for time in one.latencies_s)) for at, some in buckets]
        return [(at, 1000 * some[min(int(share * len(some)), len(some) - 1)]) for at, some in times if some]

    calls = {  # cumulative, because each area is drawn in front of the previous one
        "failed": mean(lambda one: one.writes + one.reads + one.failed),
        "reads": mean(lambda one: one.writes + one.reads),
        "writes": mean(lambda one: one.writes),
    }
    latencies = {"slow": latency_ms(0.99), "median": latency_ms(0.5)}
    waiting = {"waiting": mean(lambda one: one.blocked)}
    yield Lane("calls per second", chart=LineChart("", "", "", calls, filled=True, height=80))
    yield Lane("latency in ms", chart=LineChart("", "", "", latencies, log_y=True, height=70))
    yield Lane("waiting clients", chart=LineChart("", "", "", waiting, filled=True, height=60))


def _fault_lanes(bands: Sequence[FaultInterval]) -> Iterator[Lane]:
    """A lane for each fault that was tried."""
    for fault in all_faults():
        spans = []
        for interval in (interval for interval in bands if fault.name in interval.faults):
            text = (
                f"{interval.missed or interval.text} ({interval.begun:.1f} to {interval.ended:.1f} s, "
                f"{' and '.join(interval.faults)})"
            )
            spans.append(Span("missed" if interval.missed else "fault", interval.begun, interval.ended, text))
            spans.append(
                Span(
                    "recovery",
                    interval.ended,
                    interval.back,
                    f"is over ({interval.back - interval.ended:.1f} s of recovery)",
                )
            )
        if spans:
            yield Lane(fault.name, spans)


def _summary_tables(found: dict[str, Any]) -> Iterator[Grid]:
    faults = Grid("How often", ["fault", "what it does", "times", "missed"], 2)
    for fault in all_faults():
        times, missed = found["cycles"].get(fault.name, 0), found["missed"].get(fault.name, 0)
        why = found["skipped"].get(fault.name, "")
        if times or missed or why:
            faults.add(fault.name, f"skipped: {why}" if why else fault.what, str(times), str(missed))
    for pair, times in found["pairs"].items():
        faults.add(pair, "both at the same time", str(times), "")
    measured = Grid("Measured, in seconds", ["what", "count", "sum", "median", "99 %", "most"])
    for what, figures in found["measured"].items():
        if figures["count"]:
            measured.add(what, *(f"{figures[name]:g}" for name in ("count", "sum", "p50", "p99", "max")))
    yield from (grid for grid in (faults, measured) if grid.rows)


def _steps_table(bands: Sequence[FaultInterval]) -> Grid:
    grid = Grid("Step by step", ["begin", "lasted", "recovery", "faults", "where", "missed because"], 6)
    for interval in bands:
        times = (interval.begun, interval.ended - interval.begun, interval.back - interval.ended)
        words = (" and ".join(interval.faults), interval.text, interval.missed)
        grid.add(*(f"{time:.1f} s" for time in times), *words, at=interval.begun, bad=bool(interval.missed))
    return grid
