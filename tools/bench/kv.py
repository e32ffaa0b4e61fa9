"""`bench kv`: puts, linearizable gets and mixes of both, on shardkv and optionally on another system, in interleaved
rounds.

A round measures every load point once on shardkv and, if it is comparable, once on the other system. The systems that
are not being measured are paused. Each result in the report has:
    point      the load point's name
    workload   {operation clients value_bytes choice driver connections rate_per_s without_shard keys_max groups lease_reads}
    system     its name; `interface` is the protocol that the load generator speaks
    figures    {name: {median spread rounds}}, names as in `system.Sample.figures`: ops_per_s, p50_ms p99_ms p999_ms,
               CPU of leaders, followers and load generators per operation in us, leader_busy and load_busy as shares of a
               core, rpcs_per_op (between peers, without the client's own), messages_per_op (with the answers), syncs_per_op
               (fsyncs of all peers together), repeated (requests that were sent again, or failed)
    cpu_us     {process: CPU time per operation in us}, the median of the rounds; "load" is the load generators
    ratio      shardkv's median ops_per_s divided by the other system's under the same load, if that was measured
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import trio

from shardkv.tools.bench.report import (
    ProgressCallback,
    Report,
    ReportBuilder,
    format_median,
    format_spread_percent,
    median,
    summarize_rounds,
)
from shardkv.tools.bench.system import Sample, System, our_system
from shardkv.tools.bench.workload import LoadPoint, Plan
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.common.page import BarChart, Chart, Grid

REPLICAS = 3
GENERATOR_BUSY_WARN_SHARE = 0.85
"""The share of a core above which a load generator may itself be the bottleneck, so that the report warns."""


@dataclass
class PointSamples:
    """The samples, one for each round so far, of one load point on one system."""

    point: LoadPoint
    system: System
    samples: list[Sample] = field(default_factory=list)

    def result(self) -> dict[str, Any]:
        """Return this point's entry for the report's `results`, with the medians of its rounds."""
        return {
            "point": self.point.name(),
            "workload": {
                **asdict(self.point.workload),
                "groups": self.point.groups,
                "lease_reads": self.point.lease_reads,
            },
            "system": self.system.name,
            "interface": self.system.interface,
            "figures": summarize_rounds([sample.figures() for sample in self.samples]),
            "cpu_us": self._cpu_us(),
        }

    def _cpu_us(self) -> dict[str, float]:
        names = dict.fromkeys(name for sample in self.samples for name in sample.cpu_s)
        return {
            name: median([1e6 * s.cpu_s[name] / max(1, s.operations) for s in self.samples if name in s.cpu_s])
            for name in names
        }


OtherSystemFactory = Callable[[Path], Any]
"""A function that takes a directory, and returns an async context manager that starts the `System` to compare with."""


async def run_kv_benchmark(
    folder: Path,
    plan: Plan,
    tell: ProgressCallback,
    *,
    generators: int = 1,
    another: OtherSystemFactory | None = None,
    seed: int = 1,
) -> Report:
    """Measure all points of the plan under `folder`, which must be empty. Raises `BenchError`, `ClusterError`."""
    reporting = ReportBuilder("kv", folder)
    reporting.probe()
    async with _start_systems(folder, plan, generators, another) as (ours, other):
        systems = [*ours.values(), *([other] if other is not None else [])]
        entries = [PointSamples(point, ours[point.cluster]) for point in plan.points]
        entries += [
            PointSamples(point, other) for point in plan.points if other is not None and _is_comparable(point, other)
        ]
        entries.sort(key=lambda entry: plan.points.index(entry.point))
        turns = IdleSystemPauser(systems)
        for system in systems:
            await turns.switch_to(system)
            tell(f"{system.name}: writing the keys")
            # Keys depend on the value size, so one workload of each size fills in all of them.
            for workload in {
                e.point.workload.value_bytes: e.point.workload for e in entries if e.system is system
            }.values():
                await system.fill(workload)
        for number in range(plan.rounds):
            # Nothing else should run while the disk is probed.
            turns.pause_all()
            await trio.to_thread.run_sync(reporting.probe)
            for entry in entries:
                await turns.switch_to(entry.system)
                sample = await entry.system.measure(
                    entry.point.workload, plan.warm_up_s, plan.measure_s, seed * 1000 + number
                )
                entry.samples.append(sample)
                speed = sample.operations / sample.seconds
                tell(f"round {number + 1} of {plan.rounds}, {entry.system.name}: {entry.point.name()}: {speed:,.0f}/s")
        reporting.report.systems = [
            {"name": s.name, "interface": s.interface, "promise": s.promise, **s.about()} for s in systems
        ]
    reporting.report.results = _results_with_throughput_ratio(entries, other)
    reporting.probe()
    reporting.report.warnings += measurement_warnings(reporting.report.results)
    return reporting.end()


def measurement_warnings(results: Sequence[dict[str, Any]]) -> list[str]:
    """Return a warning for each of `results` that may be distorted: its load generator was nearly saturated, or
    requests were retried or failed."""
    found = []
    for result in results:
        figures, where = result["figures"], f"{result['point']} ({result['system']})"
        if figures["load_busy"]["median"] > GENERATOR_BUSY_WARN_SHARE:
            busy = f"{100 * figures['load_busy']['median']:.0f} % of a core"
            found.append(f"{where}: the load generator used {busy}, and may be what was measured; use --generators")
        if repeated := sum(figures["repeated"]["rounds"]):
            found.append(
                f"{where}: {repeated:.0f} requests were sent again or failed: a leader moved, or was overloaded"
            )
    return found


def _is_comparable(point: LoadPoint, other: System) -> bool:
    """Return whether `point` can also be run on the system `other`. That rules out shardkv's own options (several
    groups, leases, the Python client, connection counts), and operations and key distributions that `other` lacks."""
    workload = point.workload
    ours_only = point.cluster != (1, False) or workload.driver != "wire" or workload.connections != 1
    return not ours_only and workload.operation in other.operations and workload.choice in other.key_distributions


def _results_with_throughput_ratio(entries: list[PointSamples], other: System | None) -> list[dict[str, Any]]:
    results = [entry.result() for entry in entries]
    theirs = {
        entry.point.workload: result["figures"]["ops_per_s"]["median"]
        for entry, result in zip(entries, results, strict=True)
        if entry.system is other
    }
    for entry, result in zip(entries, results, strict=True):
        if entry.system is not other and (speed := theirs.get(entry.point.workload)):
            result["ratio"] = result["figures"]["ops_per_s"]["median"] / speed
    return results


class IdleSystemPauser:
    """A switch that lets one of `systems` run at a time, and pauses the processes of the others. If there is only one
    system, it is never paused."""

    def __init__(self, systems: list[System]) -> None:
        self._systems = systems
        self._running = list(systems)

    def pause_all(self) -> None:
        """Pause all running systems, unless there is only one system."""
        if len(self._systems) > 1:
            for system in self._running:
                system.pause()
            self._running = []

    async def switch_to(self, system: System) -> None:
        """Pause the other systems, resume `system`, and return when it serves requests."""
        if self._running != [system]:
            self.pause_all()
            if system not in self._running:
                await system.resume()
                self._running = [system]


@asynccontextmanager
async def _start_systems(
    folder: Path, plan: Plan, generators: int, another: OtherSystemFactory | None
) -> AsyncIterator[tuple[dict[tuple[int, bool], System], System | None]]:
    """Start all systems, and yield shardkv's clusters by `LoadPoint.cluster`, and the other system or None."""
    async with AsyncExitStack() as stack:
        ours: dict[tuple[int, bool], System] = {}
        for groups, lease in sorted({point.cluster for point in plan.points}):
            layout = Layout(ctrl_peers=1, groups=groups, replicas=REPLICAS, lease_reads=lease)
            name = ("shardkv" if groups == 1 else f"shardkv x{groups}") + (" leases" if lease else "")
            place = folder / f"ours-{groups}{'-leases' if lease else ''}"
            ours[groups, lease] = await stack.enter_async_context(our_system(place, layout, name, generators))
        other = await stack.enter_async_context(another(folder / "another")) if another is not None else None
        yield ours, other


_TABLE_COLUMNS = (
    ("ops/s", "ops_per_s", ",.0f"),
    ("p50 ms", "p50_ms", ".2f"),
    ("p99", "p99_ms", ".2f"),
    ("p99.9", "p999_ms", ".2f"),
    ("CPU us/op leader", "leader_cpu_us", ".1f"),
    ("followers", "follower_cpu_us", ".1f"),
    ("load", "load_cpu_us", ".1f"),
    ("RPCs/op", "rpcs_per_op", ".3f"),
    ("syncs/op", "syncs_per_op", ".3f"),
    ("leader busy", "leader_busy", ".0%"),
    ("load busy", "load_busy", ".0%"),
)


def kv_tables(report: Report) -> Sequence[Grid]:
    """Return the results as a single table, with a row for each load point and system."""
    titles = [title for title, _, _ in _TABLE_COLUMNS]
    grid = Grid("Gets and puts", ["load", "system", titles[0], "+-%", *titles[1:], "ratio"], words=2)
    for result in report.results:
        figures = result["figures"]
        cells = [format_median(figures, name, form) for _, name, form in _TABLE_COLUMNS]
        ratio = f"{result['ratio']:.2f}" if "ratio" in result else ""
        system = f"{result['system']} ({result['interface']})"
        grid.add(result["point"], system, cells[0], format_spread_percent(figures, "ops_per_s"), *cells[1:], ratio)
    return [grid]


def kv_charts(report: Report) -> Sequence[Chart]:
    """Return bar charts of throughput and 99th-percentile latency, with a group of bars for each load point."""
    points = list(dict.fromkeys(result["point"] for result in report.results))
    systems = tuple(dict.fromkeys(_system_label(result) for result in report.results))
    found = {(result["point"], _system_label(result)): result["figures"] for result in report.results}

    def rows(name: str) -> tuple[tuple[str, tuple[float | None, ...]], ...]:
        return tuple(
            (point, tuple(found.get((point, system), {}).get(name, {}).get("median") for system in systems))
            for point in points
        )

    return [
        BarChart("Operations per second", "/s", systems, rows("ops_per_s"), missing=""),
        BarChart("Latency, 99 %", "ms", systems, rows("p99_ms"), missing=""),
    ]


def _system_label(result: Mapping[str, Any]) -> str:
    """Return the first word of the system's name in `result`, such as "shardkv" or "etcd". The kind of cluster is left
    out, because the point's name includes it."""
    return str(result["system"]).partition(" ")[0]
