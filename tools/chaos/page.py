"""The report of a run as a page: what the clients saw, the faults beside it, and all steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from shardkv.tools.chaos.faults import every_fault
from shardkv.tools.chaos.load import Second
from shardkv.tools.chaos.nemesis import Band
from shardkv.tools.chaos.outcome import PASSED, ChaosOutcome, summary, where_to_look
from shardkv.tools.common.page import BAD, QUIET, Axis, Block, Grid, Kind, Lane, Lanes, Lines, Page, Span

POINTS_MAX = 600
"""The most points of a curve."""
KINDS = (
    Kind("writes", "writes that were acknowledged", colour=2),
    Kind("reads", "reads that were answered", colour=1),
    Kind("failed", "calls without an answer", colour=BAD),
    Kind("median", "the median latency", colour=5),
    Kind("slow", "99 % of the calls were faster than this", colour=3),
    Kind("waiting", "clients that had waited for more than half a second", colour=4),
    Kind("fault", "a fault", colour=7, told=True),
    Kind("recovery", "the fault is over, but peers or leaders are still missing", "faint", 7, told=True),
    Kind("missed", "a fault that was not possible at that moment", "half", QUIET),
)


def page(outcome: ChaosOutcome) -> str:
    """The whole page."""
    found = summary(outcome)
    text = (
        f"{found['lasted_s'] / 60:.1f} minutes, {found['system']}, {found['clients']} clients: "
        f"{found['acknowledged_writes']} writes acknowledged, {found['answered_reads']} reads answered, "
        f"{found['failed']} calls without an answer, {found['moves']} moves of shards. {found['judged']}"
    )
    lanes = [*_charts(outcome.meter.seconds if outcome.meter else []), *_faults(outcome.bands)]
    axis = Axis(0.0, max(outcome.lasted_s, 1.0), unit="s")
    blocks: list[Block] = [
        Lanes("What happened", lanes, KINDS, axis, timed=True),
        *_tables(found),
        _steps(outcome.bands),
    ]
    title = f"shardkv chaos, seed {outcome.plan.seed}"
    notes = [*outcome.findings, *where_to_look(outcome)]
    return Page(title, blocks, text, outcome.verdict, outcome.verdict != PASSED, notes).html()


def _charts(seconds: Sequence[Second]) -> Iterator[Lane]:
    """What the clients saw, second by second. In a long run several seconds are one point."""
    size = max(1, -(-len(seconds) // POINTS_MAX))
    buckets = [(at, seconds[at : at + size]) for at in range(0, len(seconds), size)]

    def mean(value: Callable[[Second], int]) -> list[tuple[float, float]]:
        means = [(at, sum(map(value, some)) / len(some)) for at, some in buckets]
        return [(edge, height) for at, height in means for edge in (at, at + size)]

    def latency_ms(share: float) -> list[tuple[float, float]]:
        times = [(at + size / 2, sorted(time for one in some for time in one.latencies_s)) for at, some in buckets]
        return [(at, 1000 * some[min(int(share * len(some)), len(some) - 1)]) for at, some in times if some]

    calls = {  # in front of each area is the next, smaller one
        "failed": mean(lambda one: one.writes + one.reads + one.failed),
        "reads": mean(lambda one: one.writes + one.reads),
        "writes": mean(lambda one: one.writes),
    }
    latencies = {"slow": latency_ms(0.99), "median": latency_ms(0.5)}
    waiting = {"waiting": mean(lambda one: one.blocked)}
    yield Lane("calls per second", chart=Lines("", "", "", calls, filled=True, height=120))
    yield Lane("latency in ms", chart=Lines("", "", "", latencies, log_y=True, height=120))
    yield Lane("waiting clients", chart=Lines("", "", "", waiting, filled=True, height=60))


def _faults(bands: Sequence[Band]) -> Iterator[Lane]:
    """A lane for each fault that was tried."""
    for fault in every_fault():
        spans = []
        for band in (band for band in bands if fault.name in band.faults):
            text = f"{band.missed or band.text} ({band.begun:.1f} to {band.ended:.1f} s, {' and '.join(band.faults)})"
            spans.append(Span("missed" if band.missed else "fault", band.begun, band.ended, text))
            spans.append(
                Span("recovery", band.ended, band.back, f"is over ({band.back - band.ended:.1f} s of recovery)")
            )
        if spans:
            yield Lane(fault.name, spans)


def _tables(found: dict[str, Any]) -> Iterator[Grid]:
    faults = Grid("How often", ["fault", "what it does", "times", "missed"], 2)
    for fault in every_fault():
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


def _steps(bands: Sequence[Band]) -> Grid:
    grid = Grid("Step by step", ["begin", "lasted", "recovery", "faults", "where", "missed because"], 6)
    for band in bands:
        times = (band.begun, band.ended - band.begun, band.back - band.ended)
        words = (" and ".join(band.faults), band.text, band.missed)
        grid.add(*(f"{time:.1f} s" for time in times), *words, at=band.begun, bad=bool(band.missed))
    return grid
