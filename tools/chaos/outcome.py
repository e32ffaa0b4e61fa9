"""The plan of a chaos run and its result, also as numbers. `shardkv chaos --sum` adds up the reports of several
runs."""

from __future__ import annotations

import json
import secrets
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from shardkv.raftlog.machine import StateMachine
from shardkv.tools.chaos.load import Meter
from shardkv.tools.chaos.moments import Moment
from shardkv.tools.chaos.nemesis import FaultInterval, Tally
from shardkv.tools.chaos.places import Place
from shardkv.tools.chaos.system import System
from shardkv.tools.cluster.layout import Layout
from shardkv.user_files import read_text

PASSED, VIOLATION, NO_CONVERGENCE, INCOMPLETE = "passed", "violation", "no convergence", "incomplete"


@dataclass(frozen=True)
class ChaosPlan:
    """What a chaos run does. These are the options of `shardkv chaos`."""

    minutes: float = 5.0
    """How long faults are injected."""
    cycles: int | None = None
    """Instead of `minutes`: inject faults until each fault, and each possible pair of kinds, has happened this many
    times. A fault that is skipped too often is given up."""
    seed: int = field(default_factory=lambda: secrets.randbelow(1 << 32))
    """Decides the order of the faults, and whom they hit."""
    faults: str | None = None
    """The names of the faults, or of kinds of faults, separated by commas. Each must strike, and the run goes on until
    it has. None means all that are possible."""
    layout: Layout = field(default_factory=lambda: Layout(ctrl_peers=3, groups=2, replicas=3))
    clients: int = 8
    moves: bool = True
    """Whether shards move between the groups all the time."""
    bulk_bytes_s: float = 0.0
    """How many bytes per second are written as large values, in addition to the clients' load."""
    machine: type[StateMachine] | None = None
    """Your own state machine. Without it, the cluster runs the key/value service."""
    system: type[System] | None = None
    """Your own servers. Without it, and without `machine`, the cluster is one of shardkv, as `layout` says."""
    disks: tuple[type[Place], ...] | None = None
    """The kinds of disks that the peers of a group get, in turn. None means all kinds that this machine has, but a
    plain one for a group of one peer. With `system`, None means the kinds that the faults need."""


@dataclass
class ChaosOutcome:
    """The result of a run. Times are in seconds since it began."""

    plan: ChaosPlan
    verdict: str = PASSED
    """"passed", "violation", "no convergence" (the cluster did not recover from a fault), or "incomplete" (nothing was
    wrong, but something that the plan asks for was not tested)."""
    findings: list[str] = field(default_factory=list)
    """What is wrong, or else what was not tested, one line each."""
    skipped: dict[str, str] = field(default_factory=dict)
    """The faults that are not possible here, and why."""
    tally: Tally = field(default_factory=Tally)
    bands: list[FaultInterval] = field(default_factory=list)
    metrics: dict[str, list[float]] = field(default_factory=dict)
    meter: Meter | None = None
    _moves: int = field(default=0, init=False)
    bulk_bytes: int = 0
    """How many bytes of large values (`bulk_bytes_s`) were acknowledged."""
    snapshots: int = 0
    """How many snapshots the peers have installed."""
    lasted_s: float = 0.0
    judged: str = ""
    """What was compared at the end, in words."""
    _moments: list[Moment] = field(default_factory=list, init=False)
    _missing_leaders: str = field(default="", init=False)
    """The line that says how often a user's system named no leader, or ""."""


def format_debug_hints(outcome: ChaosOutcome) -> list[str]:
    """Return the "where to look" lines that are printed after the findings: for each, its time window and the faults
    active then."""
    return [line for moment in outcome._moments for line in moment.lines(outcome.bands)]


def outcome_as_json(outcome: ChaosOutcome) -> dict[str, Any]:
    """The result as numbers: the output of `shardkv chaos --json`."""
    meter, plan = outcome.meter, outcome.plan
    seconds = meter.seconds if meter is not None else []
    latencies = sorted(value for second in seconds for value in second.latencies_s)
    return {
        "verdict": outcome.verdict,
        "seed": plan.seed,
        "system": describe_system(plan),
        "lasted_s": round(outcome.lasted_s, 1),
        "controllers": plan.layout.ctrl_peers,
        "groups": plan.layout.groups,
        "replicas": plan.layout.replicas,
        "clients": plan.clients,
        "findings": outcome.findings,
        "where": [moment.as_json(outcome.bands) for moment in outcome._moments],
        "cycles": dict(sorted(outcome.tally.faults.items())),
        "pairs": dict(sorted(outcome.tally.pairs.items())),
        "missed": dict(sorted(outcome.tally.missed.items())),
        "skipped": outcome.skipped,
        "acknowledged_writes": meter.acknowledged if meter is not None else 0,
        "answered_reads": meter.answered if meter is not None else 0,
        "failed": meter.failed if meter is not None else 0,
        "moves": outcome._moves,
        "bulk_mb": round(outcome.bulk_bytes / 1e6, 1),
        "snapshots": outcome.snapshots,
        "latency_s": summary_statistics(latencies),
        "seconds_without_a_write": sum(second.writes == 0 for second in seconds),
        "measured": {what: summary_statistics(sorted(values)) for what, values in sorted(outcome.metrics.items())},
        "judged": outcome.judged,
    }


def describe_system(plan: ChaosPlan) -> str:
    """Return a short description of the system that `plan` tests, such as "3 controllers, 2 groups of 3 peers"."""
    if plan.system is not None:
        return f"{plan.system.__name__}, {plan.system.size} {'members' if plan.system.size > 1 else 'member'}"
    if plan.machine is not None:
        return f"{plan.machine.__name__} on {plan.layout.ctrl_peers} peers"
    layout = plan.layout
    return f"{layout.ctrl_peers} controllers, {layout.groups} groups of {layout.replicas} peers"


def summary_statistics(values: list[float]) -> dict[str, float]:
    """Return the count, sum, median, 99th percentile and maximum of the sorted `values`, or only the count if there are
    none."""
    if not values:
        return {"count": 0}
    at = [values[min(int(share * len(values)), len(values) - 1)] for share in (0.5, 0.99)]
    rounded = {"sum": sum(values), "p50": at[0], "p99": at[1], "max": values[-1]}
    return {"count": len(values), **{name: round(value, 4) for name, value in rounded.items()}}


class NoReport(Exception):
    """A directory does not contain the report of a complete run."""


SUMMED_REPORT_FIELDS = (
    "lasted_s",
    "acknowledged_writes",
    "answered_reads",
    "failed",
    "moves",
    "seconds_without_a_write",
)


def sum_reports(reports: Sequence[Path]) -> dict[str, Any]:
    """Add up the reports in these directories. The verdict is "passed" if all runs have passed. Raises `NoReport`."""
    sums: Counter[str] = Counter()
    counts: dict[str, Counter[str]] = {name: Counter() for name in ("cycles", "pairs", "missed", "verdicts")}
    skipped: dict[str, str] = {}
    measured: dict[str, dict[str, float]] = {}
    findings: list[str] = []
    for folder in reports:
        found = _read_report(folder)
        sums.update({name: found[name] for name in SUMMED_REPORT_FIELDS})
        counts["verdicts"][f"{found['verdict']}, {found['controllers']} controllers"] += 1
        for name in ("cycles", "pairs", "missed"):
            counts[name].update(found[name])
        skipped |= found["skipped"]
        findings += [f"{folder}: {line}" for line in found["findings"]]
        for what, figures in found["measured"].items():
            known = measured.setdefault(what, {"count": 0, "sum": 0.0, "max": 0.0})
            known["count"] += figures["count"]
            known["sum"] = round(known["sum"] + figures["sum"], 4)
            known["max"] = max(known["max"], figures["max"])
    passed = all(verdict.startswith("passed,") for verdict in counts["verdicts"])
    return {
        "verdict": "passed" if passed else "failed",
        "runs": len(reports),
        **{name: round(value, 1) for name, value in sums.items()},
        **{name: dict(sorted(each.items())) for name, each in counts.items()},
        "skipped": skipped,
        "measured": dict(sorted(measured.items())),
        "findings": findings,
    }


def _read_report(folder: Path) -> dict[str, Any]:
    try:
        found = json.loads(read_text(folder / "report.json", 64 << 20))
    except (OSError, ValueError, RecursionError) as error:
        raise NoReport(f"{folder}: no report of a run that is over: {error}") from error
    if not isinstance(found, dict) or "cycles" not in found:
        raise NoReport(f"{folder}: its report.json is of something else")
    return found
