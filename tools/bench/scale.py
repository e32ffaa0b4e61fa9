"""`bench scale`: how speed and resource use depend on the number of groups and keys. It has three parts: `groups`,
`idle` and `growth`.

The results of the report, each with `kind` and `figures` ({name: {median spread rounds}}):

    groups   groups; put_per_s, get_per_s of 64 clients for each group, put_leader_cpu_us and get_leader_cpu_us of all
             leaders together
    idle     groups; per group messages_per_s and syncs_per_s, per peer cpu_share (of a core) and memory_mb
    growth   by: "keys" (new ones) or "overwrites" (of a fixed set); count, of all puts so far; of the peer that has the most
             memory_mb, state_mb (used of state/), log_mb (entries in memory), files_mb (on disk); put_per_s, get_per_s;
             put_cpu_us, get_cpu_us of all peers together; restart_s, from a kill under load to the first get

Memory is the processes' own, without the files that they map.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import trio

from shardkv.store.presence import descendants, is_file
from shardkv.tools.bench.kv import run_kv_benchmark
from shardkv.tools.bench.recovery import measure_group_restart
from shardkv.tools.bench.report import (
    ProgressCallback,
    Report,
    ReportBuilder,
    cpu_between,
    format_median,
    format_spread_percent,
    summarize_rounds,
)
from shardkv.tools.bench.system import FSYNCS_PER_COMMIT, OurSystem, our_system
from shardkv.tools.bench.workload import BASE_WORKLOAD, LoadPoint, Workload
from shardkv.tools.bench.workload import Plan as KvPlan
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.common.page import BarChart, Chart, Grid, LineChart

BENCHMARK_PARTS = ("groups", "idle", "growth")
OVERWRITTEN_KEY_COUNT = 10_000


@dataclass(frozen=True)
class Plan:
    """The sizes and durations for each part of `bench scale`, and which `parts` to run. Times are in seconds."""

    groups: tuple[int, ...] = (1, 2, 4, 8)
    rounds: int = 3
    warm_up_s: float = 0.7
    measure_s: float = 2.0
    idle_groups: tuple[int, ...] = (1, 4)
    idle_s: float = 10.0
    idle_rounds: int = 3
    keys: tuple[int, ...] = (10_000, 100_000, 1_000_000)
    overwrites: tuple[int, ...] = (50_000, 100_000, 200_000)
    settle_s: float = 2.0
    """How long to wait after a start or a load, so that elections and background writes have finished."""
    parts: tuple[str, ...] = BENCHMARK_PARTS


QUICK_PLAN = Plan(
    groups=(1, 4), rounds=1, measure_s=1.5, idle_s=5.0, idle_rounds=1, keys=(10_000, 50_000), overwrites=(50_000,)
)
STANDARD_PLAN = Plan()
FULL_PLAN = Plan(
    groups=tuple(range(1, 9)),
    rounds=5,
    measure_s=5.0,
    idle_groups=(1, 2, 4, 8),
    idle_s=30.0,
    keys=(10_000, 100_000, 300_000, 1_000_000),
    overwrites=(100_000, 300_000, 1_000_000, 3_000_000),
)


async def run_scale(folder: Path, plan: Plan, tell: ProgressCallback) -> Report:
    """Run the parts of `plan` one after another under `folder`, and return the report."""
    reporting = ReportBuilder("scale", folder)
    results = reporting.report.results
    reporting.probe()
    if "groups" in plan.parts:
        results += await _measure_groups(folder / "groups", plan, tell)
        reporting.probe()
    if "idle" in plan.parts:
        for groups in plan.idle_groups:
            results.append(await _measure_idle(folder / f"idle-{groups}", groups, plan, tell))
        reporting.probe()
    if "growth" in plan.parts:
        results += await _measure_growth(folder / "keys", "keys", plan, plan.keys, tell)
        results += await _measure_growth(folder / "overwrites", "overwrites", plan, plan.overwrites, tell)
    reporting.probe()
    return reporting.end()


async def _measure_groups(folder: Path, plan: Plan, tell: ProgressCallback) -> list[dict[str, Any]]:
    """Measure put and get throughput for each number of groups, with the same number of clients per group. Only one
    cluster runs at a time, because the idle peers of another would use CPU."""
    found = []
    for groups in plan.groups:
        clients = groups * BASE_WORKLOAD.clients
        points = tuple(
            LoadPoint(replace(BASE_WORKLOAD, operation=one, clients=clients), groups) for one in ("put", "get")
        )
        place = folder / str(groups)
        place.mkdir(parents=True)
        report = await run_kv_benchmark(place, KvPlan(points, plan.rounds, plan.warm_up_s, plan.measure_s), tell)
        put, get = (result["figures"] for result in report.results)
        figures = {"put_per_s": put["ops_per_s"], "get_per_s": get["ops_per_s"]}
        cpu = {"put_leader_cpu_us": put["leader_cpu_us"], "get_leader_cpu_us": get["leader_cpu_us"]}
        found.append({"kind": "groups", "groups": groups, "figures": {**figures, **cpu}})
    return found


async def _measure_idle(folder: Path, groups: int, plan: Plan, tell: ProgressCallback) -> dict[str, Any]:
    """Measure the messages, fsyncs, CPU and memory of a cluster of `groups` groups that has no clients."""
    rounds: list[dict[str, float | None]] = []
    async with our_system(folder, Layout(ctrl_peers=1, groups=groups, replicas=3), "shardkv") as system:
        await trio.sleep(plan.settle_s)
        peers = [name for name in system.cluster.addresses() if name not in system.cluster.addresses(0)]
        for _ in range(plan.idle_rounds):
            before = await system.snapshot_usage()
            began = trio.current_time()
            await trio.sleep(plan.idle_s)
            after = await system.snapshot_usage()
            seconds = trio.current_time() - began
            cpu = cpu_between(before.used, after.used)
            messages, commits = (
                sum(after.statuses[name][key] - before.statuses[name][key] for name in peers)
                for key in ("messages_sent", "commits")
            )
            rounds.append(
                {
                    "messages_per_s": messages / seconds / groups,
                    "syncs_per_s": FSYNCS_PER_COMMIT * commits / seconds / groups,
                    "cpu_share": sum(cpu[name] for name in peers) / seconds / len(peers),
                    "memory_mb": sum(after.used[name].memory_bytes for name in peers) / 1e6 / len(peers),
                }
            )
        tell(f"{groups} idle groups: {rounds[-1]['messages_per_s']:.0f} messages/s each")
    return {"kind": "idle", "groups": groups, "figures": summarize_rounds(rounds)}


async def _measure_growth(
    folder: Path, by: str, plan: Plan, counts: Sequence[int], tell: ProgressCallback
) -> list[dict[str, Any]]:
    """Measure a group's size and speed when it is empty, and after each total number of puts in `counts`. `by` is
    "keys" to put new keys, or "overwrites" to rewrite a fixed set."""
    workload = Workload("put")
    found = []
    async with our_system(folder, Layout(ctrl_peers=1, groups=1, replicas=3), "shardkv") as system:
        written = 0
        found.append(await _measure_at_size(system, by, 0, plan))
        for count in counts:
            while written < count:
                first = written if by == "keys" else 0
                end = count if by == "keys" else min(OVERWRITTEN_KEY_COUNT, count - written)
                await system.fill_keys(workload, first, end)
                written += end - first
            found.append(await _measure_at_size(system, by, count, plan))
            tell(f"after {count:,} {by}: {found[-1]['figures']['memory_mb']['median']:.0f} MB")
    return found


async def _measure_at_size(system: OurSystem, by: str, count: int, plan: Plan) -> dict[str, Any]:
    """Return the result for group 1 after `count` puts: the peers' sizes after settling and, unless `count` is 0,
    throughput, CPU use and restart time."""
    await trio.sleep(plan.settle_s)
    figures: dict[str, float | None] = {**await max_peer_sizes_mb(system)}
    if count:
        for operation in ("put", "get"):
            load = replace(
                BASE_WORKLOAD,
                operation=operation,
                keys_max=count if by == "keys" else min(count, OVERWRITTEN_KEY_COUNT),
            )
            found = (await system.measure(load, plan.warm_up_s, plan.measure_s, count)).figures()
            figures[f"{operation}_per_s"] = found["ops_per_s"]
            figures[f"{operation}_cpu_us"] = (found["leader_cpu_us"] or 0.0) + (found["follower_cpu_us"] or 0.0)
        figures["restart_s"] = (await measure_group_restart(system, count))["first_get_s"]
    return {"kind": "growth", "by": by, "count": count, "figures": summarize_rounds([figures])}


async def max_peer_sizes_mb(system: OurSystem) -> dict[str, float]:
    """Return the memory, state, log and file sizes of group 1's peers in MB, each as the maximum over the peers."""
    names = list(system.cluster.addresses(1))
    look = await system.snapshot_usage()
    statuses = [look.statuses[name] for name in names]
    return {
        "memory_mb": max(look.used[name].memory_bytes for name in names) / 1e6,
        "state_mb": max(status["map_used_bytes"] for status in statuses) / 1e6,
        "log_mb": max(status["log_bytes"] for status in statuses) / 1e6,
        "files_mb": max(_disk_bytes(system.cluster.folder / name) for name in names) / 1e6,
    }


def _disk_bytes(folder: Path) -> int:
    """The bytes that the files under a directory take on the disk."""
    return sum(512 * path.stat().st_blocks for path in descendants(folder) if is_file(path))


_SIZE_FIGURE_NAMES = ("memory_mb", "state_mb", "log_mb", "files_mb")


def scale_tables(report: Report) -> Sequence[Grid]:
    """Return a table for each part of the benchmark that `report` has results for."""
    cpu = ("put, leaders' CPU us", "get, leaders' CPU us")
    groups = Grid("Groups, 64 clients for each", ["groups", "puts/s", "+-%", "gets/s", "+-%", *cpu], 0)
    names = ["groups", "messages/s per group", "syncs/s per group", "CPU per peer", "MB per peer"]
    idle = Grid("Idle groups of 3 peers", names, 0)
    sizes = ("memory MB", "state MB", "log MB", "files MB")
    work = ("puts/s", "gets/s", "CPU us/put", "CPU us/get")
    growth = Grid("Growth of a peer", ["puts of", "so many", *sizes, *work, "restart s"])
    for result in report.results:
        found = result["figures"]
        match result["kind"]:
            case "groups":
                speeds = [
                    text
                    for name in ("put_per_s", "get_per_s")
                    for text in (format_median(found, name, ",.0f"), format_spread_percent(found, name))
                ]
                used = [format_median(found, f"{operation}_leader_cpu_us", ".1f") for operation in ("put", "get")]
                groups.add(str(result["groups"]), *speeds, *used)
            case "idle":
                cells = [format_median(found, name, ".1f") for name in ("messages_per_s", "syncs_per_s")]
                shares = [format_median(found, "cpu_share", ".2%"), format_median(found, "memory_mb", ".0f")]
                idle.add(str(result["groups"]), *cells, *shares)
            case "growth":
                what = "new keys" if result["by"] == "keys" else "the same keys"
                cells = [format_median(found, name, ".1f") for name in _SIZE_FIGURE_NAMES]
                cells += [format_median(found, f"{operation}_per_s", ",.0f") for operation in ("put", "get")]
                cells += [format_median(found, f"{operation}_cpu_us", ".1f") for operation in ("put", "get")]
                growth.add(what, f"{result['count']:,}", *cells, format_median(found, "restart_s"))
    if growth.rows:
        growth.title += _footprint_text(report)
    return [grid for grid in (groups, idle, growth) if grid.rows]


def _footprint_text(report: Report) -> str:
    """Return a suffix for the growth table's title that says how much more memory and disk the largest number of keys
    takes than an empty peer. Return "" if that was not measured."""
    grown = [r for r in report.results if r["kind"] == "growth" and r["by"] == "keys"]
    if len(grown) < 2:
        return ""
    memory, state, files = (
        _figure_median(grown[-1], name) - _figure_median(grown[0], name)
        for name in ("memory_mb", "state_mb", "files_mb")
    )
    return f" ({grown[-1]['count']:,} keys take {memory:.0f} MB of memory, {state:.0f} MB of state, {files:.0f} MB of files)"


def _figure_median(result: dict[str, Any], name: str) -> float:
    return float(result["figures"][name]["median"])


def scale_charts(report: Report) -> Sequence[Chart]:
    """Return the charts for `report`: throughput by the number of groups, and a peer's sizes by the number of keys and
    of overwrites."""
    charts: list[Chart] = []
    groups = [result for result in report.results if result["kind"] == "groups"]
    if groups:
        rows = tuple(
            (f"{r['groups']} groups", (_figure_median(r, "put_per_s"), _figure_median(r, "get_per_s"))) for r in groups
        )
        charts.append(BarChart("Operations per second, 64 clients for each group", "/s", ("put", "get"), rows))
    for by, title in (
        ("keys", "Sizes of a peer by its keys"),
        ("overwrites", "Sizes of a peer by puts to 10,000 keys"),
    ):
        grown = [result for result in report.results if result["kind"] == "growth" and result["by"] == by]
        if grown:
            lines = {
                name.removesuffix("_mb"): [(float(result["count"]), _figure_median(result, name)) for result in grown]
                for name in _SIZE_FIGURE_NAMES
            }
            charts.append(LineChart(title, "puts so far", "MB", lines))
    return charts
