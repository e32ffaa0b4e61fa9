"""`bench controllers`: the shard configuration on one kvsrv, or on a kvraft of 1, 3, 5 or 7 peers, with peers down.

This measures what replicating the controller costs and gains. Each case gets a fresh cluster of real processes, and has
two parts:
* **The scenario 5D** (`shardkv.tools.demos.demo`): 60 puts, 60 gets, the fault, a join, 60 gets, a leave, and a query.
  It reports the seconds taken, the requests of all peers and clients, and the number of operations.
* **Steady load**: all peers are running again. One client keeps querying the configuration, another moves a shard back
  and forth, and the fault is injected once more. It reports the latencies of both, and the downtime: the sum of all
  gaps between two answered queries that are longer than `OUTAGE_THRESHOLD_S`.

The faults are: `nobody` (no fault); `follower` or `leader`, which is killed with -9 and stays down; and `rolling`, in
which one peer after another is killed and restarted. A single server has no follower, and with `leader` it is restarted
`SINGLE_SERVER_DOWN_S` after its kill, because nothing can go on without it. The unreliable network drops one frame in
ten, and delays and reorders the others, on every link from or to a controller peer. Links among shard groups and their
clients are not affected.

Each result in the report has store, peers, down, network, and `figures` ({name: {median spread rounds}}: seconds, rpcs,
ops; query_count, query_p50_ms, query_p99_ms; change_count, change_p50_ms, change_p99_ms; unavailable_s). `case` is
false for a combination that does not exist, and `error` is set if a round failed.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from itertools import pairwise, product
from pathlib import Path
from typing import Any

import trio

import shardkv
from shardkv.client.api import find_token
from shardkv.ctrler.api import ControllerClient
from shardkv.errors import KvError, flatten_exception_group
from shardkv.raftlog.net.base import NetworkError, RpcClient
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.tools.bench.report import (
    ProgressCallback,
    Report,
    ReportBuilder,
    format_median,
    quantile,
    summarize_rounds,
)
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.files.settings import set_token_env_for_new_clusters
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import ProcessError
from shardkv.tools.cluster.remote.peer_calls import controller_client, open_rpc_client, peer_statuses
from shardkv.tools.common.cuts import links_between
from shardkv.tools.common.page import BarChart, Chart, Grid
from shardkv.tools.demos.demo import DemoFailed, DemoResult, DemoRun, join_and_leave, put_and_check_demo_keys
from shardkv.tools.proxy import UNRELIABLE, behind_proxy

STORES_AND_PEER_COUNTS = (("kvsrv", 1), ("kvraft", 1), ("kvraft", 3), ("kvraft", 5), ("kvraft", 7))
KILLED_PEER_CHOICES = ("nobody", "follower", "leader", "rolling")
NETWORKS = ("reliable", "unreliable")
OUTAGE_THRESHOLD_S = {"reliable": 0.05, "unreliable": 0.5}
"""For each kind of network, the longest gap between two answered queries that does not count as downtime. A lost frame
costs the client 0.1 s, and is not an outage."""
SINGLE_SERVER_DOWN_S = 1.0
"""How long a single server stays down with the fault `leader`."""
ROLLING_RESTART_STEP_S = 0.7
"""How long a rolling restart leaves each peer down, and then how long all peers run before the next kill."""
QUERY_EVERY_S = 0.005
CHANGE_EVERY_S = 0.05
WARM_UP_S = 0.5
"""How long the steady load runs before the fault is injected."""
CASE_TIMEOUT_S = 180.0
"""The time limit for one round of a case. A round that takes longer has failed."""
CASE_ERRORS = (DemoFailed, KvError, NetworkError, ClusterError, ProcessError)


@dataclass(frozen=True)
class Case:
    """One row of the comparison: the kind of store, its number of peers, which peer is down, and the kind of
    network."""

    store: str
    peers: int
    down: str
    network: str

    @property
    def exists(self) -> bool:
        """Whether this combination is possible. A single server has no follower to kill."""
        return self.peers > 1 or self.down != "follower"

    def name(self) -> str:
        """Return a label such as "kvraft of 3, leader down, reliable"."""
        return f"{self.store} of {self.peers}, {self.down} down, {self.network}"


@dataclass(frozen=True)
class Plan:
    """The cases to run, with the number of rounds and the seconds of steady load per round. The `unreliable_` fields
    apply to cases on the unreliable network."""

    cases: tuple[Case, ...]
    rounds: int = 3
    watch_s: float = 3.0
    unreliable_rounds: int = 1
    unreliable_watch_s: float = 8.0

    def rounds_of(self, case: Case) -> int:
        """Return how many rounds of `case` to run, which depends on its network."""
        return self.rounds if case.network == "reliable" else self.unreliable_rounds


def cases(
    stores: Sequence[tuple[str, int]] = STORES_AND_PEER_COUNTS,
    down: Sequence[str] = KILLED_PEER_CHOICES,
    networks: Sequence[str] = NETWORKS,
) -> tuple[Case, ...]:
    """Return a `Case` for each combination of `stores`, `down` and `networks`."""
    return tuple(Case(store, peers, d, n) for n, (store, peers), d in product(networks, stores, down))


_MAIN_STORES = (("kvsrv", 1), ("kvraft", 3), ("kvraft", 5))
QUICK_PLAN = Plan(cases(_MAIN_STORES[:2], networks=("reliable",)), rounds=1, watch_s=2.0)
STANDARD_PLAN = Plan(
    cases(networks=("reliable",)) + cases(_MAIN_STORES, ("nobody", "leader"), ("unreliable",)),
    rounds=2,
    watch_s=2.5,
    unreliable_watch_s=10.0,
)
FULL_PLAN = Plan(cases(), rounds=5, watch_s=5.0, unreliable_rounds=3, unreliable_watch_s=20.0)
"""The plan with all cases. `QUICK_PLAN` compares one server with three. `STANDARD_PLAN` has all cases on the reliable
network, and the most informative ones on the unreliable one."""


def filter_plan(plan: Plan, networks: Sequence[str], down: Sequence[str], rounds: int | None = None) -> Plan:
    """Return `plan` with only the cases on `networks` and with the faults `down`; an empty list selects all. If
    `rounds` is given, it replaces the plan's numbers of rounds."""
    wanted = [c for c in plan.cases if c.network in (networks or NETWORKS) and c.down in (down or KILLED_PEER_CHOICES)]
    plan = replace(plan, cases=tuple(wanted))
    return plan if rounds is None else replace(plan, rounds=rounds, unreliable_rounds=rounds)


# --- one case --------------------------------------------------------------------------------------------------------


@dataclass
class LoadObservations:
    """The measurements of the steady load, in seconds: the latencies of `queries` and `changes` since the fault, and
    the monotonic times at which queries were `answered`."""

    queries: list[float] = field(default_factory=list)
    changes: list[float] = field(default_factory=list)
    answered: list[float] = field(default_factory=list)


def downtime_s(begin: float, answered: Sequence[float], end: float, pause_s: float) -> float:
    """Return the downtime between `begin` and `end`: the sum of all gaps longer than `pause_s` between the times in
    `answered`."""
    moments = [begin, *(at for at in answered if begin <= at <= end), end]
    return sum(pause for before, after in pairwise(moments) if (pause := after - before) > pause_s)


class ControllerFaults:
    """The injector of the fault `down`, which kills and restarts controller peers. `lost_requests` counts the requests
    that peers had sent before they were killed, since a kill resets their counters."""

    def __init__(self, cluster: LocalCluster, rpc: RpcClient, down: str) -> None:
        self.lost_requests = 0
        self._cluster = cluster
        self._rpc = rpc
        self._down = down
        self._names = list(cluster.addresses(0))

    async def inject(self, nursery: trio.Nursery) -> None:
        """Inject the fault. Parts that go on afterwards (a delayed or rolling restart) run in `nursery`."""
        if self._down == "nobody":
            return
        if self._down == "rolling":
            nursery.start_soon(self._rolling_restart)
            return
        leader = await self._cluster.leader(0) if len(self._names) > 1 else self._names[0]
        victim = leader if self._down == "leader" else next(name for name in self._names if name != leader)
        await self._kill(victim)
        if len(self._names) == 1:
            nursery.start_soon(self._restart_later, victim)

    async def heal(self) -> None:
        """Start all controller peers that are down, and wait for a leader."""
        for name in self._names:
            if not self._cluster.process(name).is_running():
                await self._cluster.start(name)
        await self._cluster.leader(0)

    async def _restart_later(self, name: str) -> None:
        await trio.sleep(SINGLE_SERVER_DOWN_S)
        await self._cluster.start(name)

    async def _rolling_restart(self) -> None:
        """Kill and restart the controller peers one after another, until cancelled. At most one of them is down at any
        time."""
        while True:
            for name in self._names:
                await self._kill(name)
                await trio.sleep(ROLLING_RESTART_STEP_S)
                await self._cluster.start(name)
                await trio.sleep(ROLLING_RESTART_STEP_S)

    async def _kill(self, name: str) -> None:
        statuses = await peer_statuses(self._rpc, {name: self._cluster.address(name)})
        self.lost_requests += sum(status["requests_sent"] for status in statuses.values())
        await self._cluster.kill(name)


async def run_case(folder: Path, case: Case, watch_s: float) -> dict[str, float | None]:
    """Run one round of `case` on a new cluster in `folder`, with `watch_s` seconds of steady load, and return its
    figures by name. Raises one of `CASE_ERRORS`."""
    layout = Layout(ctrl_peers=case.peers, groups=2, replicas=3, store=case.store, join=False)
    with trio.move_on_after(CASE_TIMEOUT_S):
        async with _cluster_with_clients(folder, layout, case) as (at, rest):
            faults = ControllerFaults(at.cluster, at.rpc, case.down)
            figures = await _run_5d_scenario_with_fault(at, faults)
            await faults.heal()
            if case.down == "rolling":
                watch_s = max(watch_s, 2 * ROLLING_RESTART_STEP_S * case.peers)  # long enough to kill every peer once
            watch, begin, end = await _run_load_with_fault(at, rest, faults, watch_s)
            return {**figures, **latency_and_downtime_figures(watch, begin, end, OUTAGE_THRESHOLD_S[case.network])}
    raise DemoFailed(f"no end after {CASE_TIMEOUT_S:.0f} s")


def latency_and_downtime_figures(
    watch: LoadObservations, begin: float, end: float, pause_s: float
) -> dict[str, float | None]:
    """Return the figures of the steady load by name: the downtime, and the count, median and 99th percentile of queries
    and of changes."""
    found: dict[str, float | None] = {"unavailable_s": downtime_s(begin, watch.answered, end, pause_s)}
    for name, times in (("query", watch.queries), ("change", watch.changes)):
        found[f"{name}_count"] = float(len(times))
        for word, share in (("p50", 0.5), ("p99", 0.99)):
            found[f"{name}_{word}_ms"] = 1000 * quantile(times, share) if times else None
    return found


@asynccontextmanager
async def _cluster_with_clients(
    folder: Path, layout: Layout, case: Case
) -> AsyncIterator[tuple[DemoRun, ControllerClient]]:
    """Start the cluster for `case`, and yield a `DemoRun` with its clients, and a second client of the controllers. All
    processes are killed at the end."""
    set_token_env_for_new_clusters()
    cluster = LocalCluster(folder)
    try:
        if case.network == "reliable":
            await cluster.up(layout)
            async with _connect_clients(cluster, {}, case) as found:
                yield found
            return
        async with behind_proxy(cluster, layout) as proxy:
            await cluster.up(layout)
            routes = await proxy.join("client")
            proxy.set_all(links_between(cluster.addresses(0), proxy.hosts), UNRELIABLE)
            async with _connect_clients(cluster, routes, case) as found:
                yield found
            await cluster.kill_all()
    finally:
        with trio.CancelScope(shield=True):
            await cluster.kill_all()


@asynccontextmanager
async def _connect_clients(
    cluster: LocalCluster, routes: dict[str, str], case: Case
) -> AsyncIterator[tuple[DemoRun, ControllerClient]]:
    controllers = list(cluster.addresses(0).values())
    async with (
        open_rpc_client(cluster.manifest.cluster, cluster.manifest.token) as rpc,
        TcpRpcClient(routes=routes, token=find_token()) as calls,
        TcpRpcClient(routes=routes, token=find_token()) as others,
        shardkv.connect(controllers, deadline_s=CASE_TIMEOUT_S, routes=routes) as kv,
    ):
        outcome = DemoResult(peers=case.peers, store=case.store, down=case.down)
        at = DemoRun(cluster, kv, controller_client(calls, controllers), rpc, lambda line: None, outcome)
        yield at, controller_client(others, controllers)


async def _run_5d_scenario_with_fault(at: DemoRun, faults: ControllerFaults) -> dict[str, float | None]:
    """Run the scenario 5D once, with the fault in its middle, and return its seconds, RPCs and operations."""
    before = sum((await at.request_counts()).values()) - at.kv.requests_sent - at.ctl.requests_sent
    began = time.monotonic()
    async with trio.open_nursery() as nursery:
        await put_and_check_demo_keys(at)
        await faults.inject(nursery)
        await join_and_leave(at)
        seconds = time.monotonic() - began
        nursery.cancel_scope.cancel()
    after = (
        sum((await at.request_counts()).values()) + faults.lost_requests + at.kv.requests_sent + at.ctl.requests_sent
    )
    return {"seconds": seconds, "rpcs": float(after - before), "ops": float(at.outcome.ops)}


async def _run_load_with_fault(
    at: DemoRun, rest: ControllerClient, faults: ControllerFaults, watch_s: float
) -> tuple[LoadObservations, float, float]:
    """Run queries and moves, inject the fault, and observe them for `watch_s`. Return the observations, and the start
    and end time of that window."""
    watch = LoadObservations()
    # The scenario ended with group 1 leaving, and moves need both groups.
    await rest.join({1: list(at.cluster.addresses(1).values())}, deadline_s=CASE_TIMEOUT_S)

    async def queries() -> None:
        while True:
            began = time.monotonic()
            await at.ctl.query(deadline_s=CASE_TIMEOUT_S)
            watch.answered.append(time.monotonic())
            watch.queries.append(watch.answered[-1] - began)
            await trio.sleep(QUERY_EVERY_S)

    async def changes() -> None:
        gid = 1
        while True:
            began = time.monotonic()
            await rest.move(0, gid, deadline_s=CASE_TIMEOUT_S)
            watch.changes.append(time.monotonic() - began)
            # Alternate between groups 1 and 2.
            gid = 3 - gid
            await trio.sleep(CHANGE_EVERY_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(queries)
        nursery.start_soon(changes)
        await trio.sleep(WARM_UP_S)
        # Discard the latencies of the warm-up.
        watch.queries.clear()
        watch.changes.clear()
        begin = time.monotonic()
        await faults.inject(nursery)
        await trio.sleep(watch_s)
        end = time.monotonic()
        nursery.cancel_scope.cancel()
    return watch, begin, end


# --- all of them -----------------------------------------------------------------------------------------------------


async def run_controllers_benchmark(folder: Path, plan: Plan, tell: ProgressCallback) -> Report:
    """Run every case of `plan` in interleaved rounds under `folder`, and return the report. A case that fails has the
    error in its result."""
    reporting = ReportBuilder("controllers", folder)
    found: dict[Case, list[dict[str, float | None]]] = {case: [] for case in plan.cases}
    errors: dict[Case, str] = {}
    for number in range(max(map(plan.rounds_of, plan.cases), default=0)):
        reporting.probe()
        for case in plan.cases:
            if not case.exists or number >= plan.rounds_of(case):
                continue
            watch_s = plan.watch_s if case.network == "reliable" else plan.unreliable_watch_s
            place = folder / f"{number}-{'-'.join(map(str, (case.store, case.peers, case.down, case.network)))}"
            try:
                figures = await run_case(place, case, watch_s)
            except* CASE_ERRORS as group:
                errors[case] = f"round {number + 1}: {flatten_exception_group(group)[0]}"
                tell(f"{case.name()}: {errors[case]}")
            else:
                found[case].append(figures)
                tell(f"round {number + 1}: {case.name()}: {figures['seconds']:.2f} s, {figures['rpcs']:.0f} RPCs")
    reporting.report.results = [_case_result(case, found[case], errors.get(case)) for case in plan.cases]
    reporting.probe()
    return reporting.end()


def _case_result(case: Case, rounds: list[dict[str, float | None]], error: str | None) -> dict[str, Any]:
    return {
        "store": case.store,
        "peers": case.peers,
        "down": case.down,
        "network": case.network,
        "case": case.exists,
        "figures": summarize_rounds(rounds) if rounds else {},
        "error": error,
    }


_COLUMNS = (
    ("5D seconds", "seconds", ".2f"),
    ("RPCs", "rpcs", ".0f"),
    ("Ops", "ops", ".0f"),
    ("query p50 ms", "query_p50_ms", ".1f"),
    ("p99", "query_p99_ms", ".0f"),
    ("change p50 ms", "change_p50_ms", ".0f"),
    ("p99", "change_p99_ms", ".0f"),
    ("nobody answers, s", "unavailable_s", ".2f"),
)


def _store_label(result: dict[str, Any]) -> str:
    return "kvsrv" if result["store"] == "kvsrv" else f"kvraft of {result['peers']}"


def controllers_tables(report: Report) -> Sequence[Grid]:
    """Return the report's results as tables, one for each kind of network."""
    grids = []
    for net in dict.fromkeys(result["network"] for result in report.results):
        grid = Grid(f"Controllers, {net} network", ["store", "down", *(title for title, _, _ in _COLUMNS)], words=2)
        for result in report.results:
            if result["network"] != net:
                continue
            missing = None
            if not result["case"]:  # see `Case.exists`
                missing = "n/a"
            elif result["error"] and not result["figures"]:
                missing = "failed"
            cells = [missing or format_median(result["figures"], name, form) for _, name, form in _COLUMNS]
            grid.add(_store_label(result), result["down"], *cells)
        grids.append(grid)
    return grids


def controllers_charts(report: Report) -> Sequence[Chart]:
    """Return two bar charts for each network: the scenario's duration and the downtime, by store, with a bar for each
    fault."""
    charts: list[Chart] = []
    for net in dict.fromkeys(result["network"] for result in report.results):
        charts.append(_bar_chart(report, net, "seconds", f"Scenario 5D, {net} network: seconds"))
        charts.append(_bar_chart(report, net, "unavailable_s", f"Nobody answers queries, {net} network: seconds"))
    return charts


def _bar_chart(report: Report, network: str, name: str, title: str) -> BarChart:
    results = [result for result in report.results if result["network"] == network]
    down = tuple(dict.fromkeys(result["down"] for result in results))
    found = {(_store_label(r), r["down"]): r["figures"].get(name, {}).get("median") for r in results}
    stores = list(dict.fromkeys(_store_label(result) for result in results))
    rows = tuple((store, tuple(found.get((store, one)) for one in down)) for store in stores)
    return BarChart(title, "s", tuple("nobody down" if one == "nobody" else one for one in down), rows)
