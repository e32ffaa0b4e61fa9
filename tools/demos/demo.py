"""`shardkv demo`: the scenario TestRaftPeerDown5D with real processes. A group of controllers loses a peer,
continues, and gets the peer back from its own disk.

The scenario: 60 puts and 60 gets; `kill -9` of a controller; group 2 joins; 60 gets; group 1 leaves; a query. Each put
has its own key, and the calls come one after another. Before the kill, with the clocks stopped, the controllers write a
snapshot and store one more configuration.

Then the killed peer starts again. It has recovered only if all this is true:

* Before it opens a port, it reports the same last position, term and configuration that `inspect info` found in the
  dead directory.
* It has the same state hash as its peers at the same position.
* Other controllers are killed until a majority needs the restarted peer. A query and a change still succeed.

What it has recovered is read from its directory while it is dead: the snapshot in state/, and the entries after it that
log/ knows to be committed.

At the end, `inspect verify` checks every directory. No peer may have ended except by a kill, or have repaired its
disk. If the controllers use a kvsrv, there is only one server. It is killed and started again a second later, and the
join waits for it.

**Two clocks** run until the reply to the query. One starts with the test, when there are no directories and no
processes, like the clocks of the labs. The other one starts when each group has a leader and there is a first
configuration.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import trio

import shardkv
from shardkv.ctrler.api import ControllerClient
from shardkv.errors import flatten_exception_group
from shardkv.peer.admin import STATUS_CACHE_S
from shardkv.places import peer_directories
from shardkv.raftlog.net.base import RpcClient
from shardkv.tools.cluster.files.settings import set_token_env_for_new_clusters
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.peer_failures import peer_damage, peer_deaths
from shardkv.tools.cluster.remote.peer_calls import controller_client, open_rpc_client, peer_statuses
from shardkv.tools.common.failed_test import Step
from shardkv.tools.common.page import Card
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.cluster.reader_client import ask, peer_info
from shardkv.tools.inspect.cluster.scenario_record import EXIT_BY_TEST_STEP, RECORD_FILE, KnownExit, ScenarioRecord
from shardkv.tools.inspect.report.verdict_page import VerdictWithMassWrites, read_peer_traces
from shardkv.tools.inspect.verdict.run_checks import judge, problem_texts_by_place
from shardkv.tools.testkit.harness.snapshots import snapshot_real_peers
from shardkv.user_files import write_private

DEMO_KEY_COUNT = 60
MAX_QUERY_DURATION_S = 2.0
KVSRV_DOWNTIME_S = 1.0

StepReporter = Callable[[str], None]


class DemoFailed(Exception):
    """The error for a failed check in the demo's scenario. Its message says what went wrong."""


@dataclass
class DemoResult:
    """The result of one run. The fields are the keys of `demo --json`; times are in seconds. `seconds` and `rpcs`
    count from the beginning of the test, `ready_seconds` and `ready_rpcs` without the set-up.

    The killed peer had configuration `recovered_config` on its disk: from its snapshot at `snapshot_index`, plus
    `replayed_entries` of its log. These three are None if the run did not get that far, and the last two are always
    None for a kvsrv.
    """

    passed: bool = False
    peers: int = 0
    store: str = ""
    down: str = ""
    lease_reads: bool = False
    seconds: float = 0.0
    rpcs: int = 0
    ready_seconds: float = 0.0
    ready_rpcs: int = 0
    ops: int = 0
    query_seconds: float = 0.0
    recovered: bool = False
    recovered_config: int | None = None
    snapshot_index: int | None = None
    replayed_entries: int | None = None
    startup_seconds: float = 0.0
    recovery_seconds: float = 0.0
    total_seconds: float = 0.0
    killed: str = ""
    findings: list[str] = field(default_factory=list)
    error: str = ""

    def recovery(self) -> str:
        """Return a sentence that says what the killed peer has recovered from its disk."""
        what = f"{self.killed} restarted, and recovered configuration {self.recovered_config} from its own disk"
        if self.snapshot_index is None:
            return f"{what}."
        snapshot = f"a snapshot up to log entry {self.snapshot_index}" if self.snapshot_index else "no snapshot"
        entries = f"{self.replayed_entries} {'entry' if self.replayed_entries == 1 else 'entries'}"
        return f"{what}: it loaded {snapshot}, and replayed {entries} from its log."


@dataclass
class DemoRun:
    """The state of one demo run: its cluster, its clients, and the result so far."""

    cluster: LocalCluster
    kv: shardkv.Client
    ctl: ControllerClient
    rpc: RpcClient
    tell: StepReporter
    outcome: DemoResult
    begun: float = 0.0
    """When the test began, on the monotonic clock."""
    uncounted_s: float = 0.0
    uncounted_requests: int = 0
    copy_to: Path | None = None
    """Where to put a copy of the killed peer's directory, as the kill left it."""
    kills: list[KnownExit] = field(default_factory=list)

    async def kill(self, peer: str) -> None:
        """Kill `peer`, and record the time, because its disk shows only its last sign of life."""
        self.kills.append(
            KnownExit(time.time_ns() // 1_000_000, peer, "the demo killed it (kill -9)", EXIT_BY_TEST_STEP)
        )
        await self.cluster.kill(peer)

    async def request_counts(self) -> dict[str, int]:
        """Return the number of requests that each running peer has sent, by name. The status request itself is not
        counted."""
        statuses = await peer_statuses(self.rpc, self.cluster.addresses())
        return {name: status["requests_sent"] for name, status in statuses.items() if status}


@asynccontextmanager
async def demo_cluster(folder: Path, layout: Layout, tell: StepReporter, outcome: DemoResult) -> AsyncIterator[DemoRun]:
    """Start a new cluster in `folder`, and yield a `DemoRun` with its clients. All its processes are killed afterwards,
    whatever happens."""
    begun = time.monotonic()
    cluster = LocalCluster(folder, lambda line: None)
    try:
        await cluster.up(layout)
        outcome.startup_seconds = time.monotonic() - begun
        controllers = list(cluster.addresses(0).values())
        admin = open_rpc_client(cluster.manifest.cluster, cluster.manifest.token)
        calls = open_rpc_client(cluster.manifest.cluster, cluster.manifest.token)
        async with admin as rpc, calls as control_rpc, shardkv.connect(controllers, deadline_s=30.0) as kv:
            yield DemoRun(cluster, kv, controller_client(control_rpc, controllers), rpc, tell, outcome, begun)
    finally:
        with trio.CancelScope(shield=True):
            await cluster.kill_all()
        outcome.findings += peer_deaths(cluster)


def demo_value_for_key(number: int) -> bytes:
    """Return the value for the key with this `number`. It has 20 bytes, as in the original test."""
    return f"value-{number:014}".encode()


async def check_gets(demo: DemoRun) -> None:
    """Get each key, and check its value and its version."""
    for number in range(DEMO_KEY_COUNT):
        found = await demo.kv.get(f"k{number}")
        if found != (demo_value_for_key(number), 1):
            raise DemoFailed(f"k{number} is {found}, but must be {demo_value_for_key(number)!r} with version 1")
        demo.outcome.ops += 1


async def run_demo(
    folder: Path,
    *,
    peers: int,
    store: str,
    down: str,
    tell: StepReporter,
    lease_reads: bool = False,
    copy_to: Path | None = None,
    kills: list[KnownExit] | None = None,
) -> DemoResult:
    """Run the scenario once, in a new directory. Does not raise if the scenario fails; the result says so.

    `tell` is called with the text of each step. `copy_to` is a new directory for a copy of the killed peer's disk. The
    kills are appended to `kills`, for the page.
    """
    outcome = DemoResult(peers=peers, store=store, down=down, lease_reads=lease_reads)
    began = time.monotonic()
    set_token_env_for_new_clusters()
    layout = Layout(ctrl_peers=peers, groups=2, replicas=3, store=store, join=False, lease_reads=lease_reads)
    try:
        tell(f"Starting {pluralize(peers, 'controller')}, and groups 1 and 2 with 3 processes each.")
        async with demo_cluster(folder, layout, tell, outcome) as demo:
            demo.copy_to = copy_to
            demo.kills = [] if kills is None else kills
            first = await demo.ctl.query()
            shards = first.shards
            if set(shards) != {1}:
                raise DemoFailed(f"group 1 must own all shards at the beginning: {shards}")
            tell(f"In configuration {first.num}, group 1 has all {len(shards)} shards.")
            await (_kvsrv_scenario if store == "kvsrv" else _raft_scenario)(demo)
            outcome.findings += await peer_damage(demo.cluster)
            await demo.cluster.down()
        _verify_disks(folder, outcome, tell)
        outcome.passed = not outcome.findings and outcome.recovered
    except* (DemoFailed, Exception) as group:  # noqa: BLE001  # tidy: every error is a part of the result
        outcome.error = "; ".join(f"{type(e).__name__}: {e}" for e in flatten_exception_group(group))
    outcome.total_seconds = time.monotonic() - began
    return outcome


def _verify_disks(folder: Path, outcome: DemoResult, tell: StepReporter) -> None:
    directories = peer_directories(folder)
    found = problem_texts_by_place(directories)
    wrong = [f"{place}: {finding}" for place, texts in found.items() for finding in texts]
    outcome.findings += wrong
    result = "found problems" if wrong else "found no damage and no lost write"
    tell(f"Stopped the cluster, checked all {len(directories)} disks, and {result}.")


def write_page(
    file: Path,
    folder: Path,
    timed_lines: Sequence[tuple[int, str]],
    kills: Sequence[KnownExit],
    problems: Sequence[str] = (),
) -> None:
    """Write the run to `file` as an HTML page: whether it passed, what the peers' directories in `folder` show, and the
    steps of the scenario.

    `timed_lines` has each step as (time in unix ms at which it was reported, text). The run has passed if there are no
    `problems`.
    """
    # A step is reported when it is done, so it began when the previous one was reported. The first is reported at once.
    begins_ms = [time_ms for time_ms, _ in (*timed_lines[:1], *timed_lines)]
    steps = [Step(begin_ms, line) for begin_ms, (_, line) in zip(begins_ms, timed_lines, strict=False)]
    record = ScenarioRecord(time.time_ns() // 1_000_000, steps=steps, exits=list(kills))
    write_private(folder / RECORD_FILE, record.as_json())
    verdict = judge([folder])
    page = VerdictWithMassWrites(verdict, read_peer_traces(verdict)).page(record=record)
    failures = [Card("The demo failed", text, tone="bad", details=[("Problem", text)]) for text in problems]
    page = replace(
        page,
        headline="A controller goes down and comes back",
        subject="Demo:",
        verdict="FAILED" if problems else "Passed",
        bad=bool(problems),
        findings=problems,
        incidents=[*page.incidents, *failures],
    )
    write_private(file, page.html())


# --- the scenario ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class MeasurementStart:
    """The starting point of the "ready" measurements: the time at which the cluster was ready, and the number of
    requests that the set-up had taken."""

    at_s: float
    requests: int

    @classmethod
    async def now(cls, demo: DemoRun) -> MeasurementStart:
        """Return a baseline with the current time and request count."""
        requests = await _total_requests(demo)
        return cls(time.monotonic(), requests)

    async def record_totals(self, demo: DemoRun, lost: int) -> None:
        """Record the elapsed times and request counts in the run's result, both since the test began and since this
        baseline.

        `lost` is the number of requests that the killed peer had sent, since it cannot be asked any more.
        """
        now, outcome = time.monotonic() - demo.uncounted_s, demo.outcome
        outcome.seconds, outcome.ready_seconds = now - demo.begun, now - self.at_s
        outcome.rpcs = await _total_requests(demo) + lost - demo.uncounted_requests
        outcome.ready_rpcs = outcome.rpcs - self.requests


async def _total_requests(demo: DemoRun) -> int:
    """Return the number of requests that the running peers and the clients have sent so far."""
    return sum((await demo.request_counts()).values()) + demo.kv.requests_sent + demo.ctl.requests_sent


@asynccontextmanager
async def _pause_measuring(demo: DemoRun) -> AsyncIterator[None]:
    """Stop the clocks and the count of requests for a step that the original test does not have."""
    began, requests = time.monotonic(), await _total_requests(demo)
    yield
    await trio.sleep(STATUS_CACHE_S)  # a status may be this old
    demo.uncounted_requests += await _total_requests(demo) - requests
    demo.uncounted_s += time.monotonic() - began


async def put_and_check_demo_keys(demo: DemoRun) -> None:
    """Put the demo's 60 new keys, and then get and check each of them."""
    for number in range(DEMO_KEY_COUNT):
        if await demo.kv.put(f"k{number}", demo_value_for_key(number), 0) != 1:
            raise DemoFailed(f"k{number} was not new")
    await check_gets(demo)
    demo.tell(f"A client wrote {DEMO_KEY_COUNT} keys and read them back.")


async def choose_victim(demo: DemoRun) -> tuple[str, str]:
    """Return the name of the controller to kill, and the name of the controllers' leader."""
    leader = await demo.cluster.leader(0)
    followers = [name for name in demo.cluster.addresses(0) if name != leader]
    return (leader if demo.outcome.down == "leader" else followers[0]), leader


async def join_and_leave(demo: DemoRun) -> None:
    """Run the middle of the scenario, and check each step: group 2 joins, all keys are read, group 1 leaves, and the
    configuration is queried."""
    tell, groups = demo.tell, demo.cluster
    await demo.ctl.join({2: list(groups.addresses(2).values())})
    config = await demo.ctl.query()
    if 2 not in config.groups:
        raise DemoFailed("group 2 is not a member after its join")
    moved = config.shards.count(2)  # group 1 had all
    if moved != len(config.shards) // 2:
        raise DemoFailed(f"group 2 owns {moved} of {len(config.shards)} shards after its join")
    when = "Then" if demo.outcome.store == "kvsrv" else "While it was down,"
    tell(f"{when} group 2 joined and took over {moved} shards (configuration {config.num}).")
    await check_gets(demo)
    tell(f"The client read all {DEMO_KEY_COUNT} keys again. None was lost or changed.")
    await demo.ctl.leave([1])
    began = time.monotonic()
    config = await demo.ctl.query()
    demo.outcome.query_seconds = time.monotonic() - began
    if 1 in config.groups:
        raise DemoFailed("group 1 is still a member after it left")
    if demo.outcome.query_seconds > MAX_QUERY_DURATION_S:
        raise DemoFailed(
            f"the query took {demo.outcome.query_seconds:.1f} s, at most {MAX_QUERY_DURATION_S} s are allowed"
        )
    tell(f"Group 1 left, so group 2 has all {config.shards.count(2)} shards (configuration {config.num}).")


async def _snapshot_then_commit_config(demo: DemoRun) -> None:
    """Make the controllers write a snapshot, and then commit one more configuration, so that a recovery needs both the
    snapshot and the log."""
    await snapshot_real_peers(demo.cluster, 0)
    num = await demo.ctl.move(0, 1)  # group 1 has this shard already
    with trio.fail_after(15):  # a peer stores that an entry is committed with the next entry, which is the cleanup's
        while (await demo.ctl.status())["cleaned"] < num:
            await trio.sleep(0.01)
    await _check_same_state(demo)
    demo.tell(f"The controllers saved a snapshot, and then logged configuration {num}, which moves no shard.")


async def _raft_scenario(demo: DemoRun) -> None:
    outcome, cluster, tell = demo.outcome, demo.cluster, demo.tell
    victim, leader = await choose_victim(demo)
    ready = await MeasurementStart.now(demo)
    await put_and_check_demo_keys(demo)
    async with _pause_measuring(demo):
        await _snapshot_then_commit_config(demo)
    last_count = (await peer_statuses(demo.rpc, {victim: cluster.address(victim)}))[victim]["requests_sent"]
    await demo.kill(victim)
    outcome.killed = victim
    role = "the controllers' leader" if victim == leader else "a controller, but not their leader"
    tell(f"Killed {victim} with kill -9. It was {role}.")
    await join_and_leave(demo)
    await ready.record_totals(demo, last_count)
    await _restart_and_check_recovery(demo, victim)


async def _read_dead_disk(demo: DemoRun) -> dict[str, Any]:
    """Return what `inspect info` finds in the killed peer's directory, and make the copy that `DemoRun.copy_to` asks
    for."""
    directory = demo.cluster.folder / demo.outcome.killed
    if demo.copy_to is not None:
        await trio.to_thread.run_sync(list, ask("copy", directory, demo.copy_to))
    return await trio.to_thread.run_sync(peer_info, directory)


async def _restart_and_check_recovery(demo: DemoRun, victim: str) -> None:
    """Restart the killed peer `victim`, and check that it recovers from its own disk. Then kill other controllers, so
    that the majority needs it, and check that the cluster still works."""
    cluster, tell = demo.cluster, demo.tell
    dead = await _read_dead_disk(demo)
    began = time.monotonic()
    await cluster.start(victim)
    said = await _recovered_event(cluster, victim)
    for key in ("last", "term", "applied", "config"):
        if said.get(key) != dead.get(key):
            raise DemoFailed(f"{victim} recovered {key} {said.get(key)}, its dead directory had {dead.get(key)}")
    record_recovered_disk_state(demo.outcome, dead)
    tell(demo.outcome.recovery())
    await _check_same_state(demo)
    demo.outcome.recovery_seconds = time.monotonic() - began
    num = (await demo.ctl.query()).num
    tell(f"{victim} caught up to configuration {num}, and now has the same state as the other controllers.")
    others = [n for n in cluster.running(0) if n != victim][: (demo.outcome.peers - 1) // 2]
    for other in others:
        await demo.kill(other)
        needed = f", so there is no majority without {victim}" if other == others[-1] else ""
        left = f"{len(cluster.running(0))} of {demo.outcome.peers} controllers are left"
        tell(f"Killed {other} with kill -9. {left}{needed}.")
    await demo.ctl.query(deadline_s=20)
    if await demo.ctl.join({1: list(cluster.addresses(1).values())}) != num + 1:
        raise DemoFailed("the change after the recovery is not the next configuration")
    await check_gets_uncounted(demo)
    tell(
        f"The cluster still works: group 1 joined again (configuration {num + 1}), and all {DEMO_KEY_COUNT} keys are there."
    )
    demo.outcome.recovered = True


def record_recovered_disk_state(outcome: DemoResult, dead: dict[str, Any]) -> None:
    """Record in `outcome` what the killed peer recovers. `dead` is what `inspect info` has read from its directory."""
    outcome.recovered_config = dead["config_committed"]["num"]
    outcome.snapshot_index, outcome.replayed_entries = dead["recovers"]["snapshot"], dead["recovers"]["entries"]


async def check_gets_uncounted(demo: DemoRun) -> None:
    """Check all keys like `check_gets`, but without counting the gets as operations of the scenario."""
    ops = demo.outcome.ops
    await check_gets(demo)
    demo.outcome.ops = ops


async def _recovered_event(cluster: LocalCluster, name: str) -> dict[str, Any]:
    """Return the "recovered" event, in which the peer `name` reported its disk's contents at its last start. Raises
    `DemoFailed` unless it did so before opening its port."""
    events = cluster.process(name).events()
    order = [event["event"] for event in events]
    if "recovered" not in order or "listening" not in order or order.index("recovered") > order.index("listening"):
        raise DemoFailed(f"{name} did not report its disk before it opened its port: {order}")
    return events[order.index("recovered")]


async def _check_same_state(demo: DemoRun) -> None:
    """Wait until all running controllers have applied the same position, and check that their state hashes are equal.
    Raises `DemoFailed`."""
    addresses = {n: demo.cluster.address(n) for n in demo.cluster.running(0)}
    with trio.move_on_after(15):
        while True:
            statuses = [s for s in (await peer_statuses(demo.rpc, addresses)).values() if s]
            applied = {tuple(s["applied"]) for s in statuses}
            if len(statuses) == len(addresses) and len(applied) == 1:
                hashes = {s["state_hash"] for s in statuses}
                if len(hashes) == 1:
                    return
                raise DemoFailed(f"different state hashes at applied {applied}: {hashes}")
            await trio.sleep(0.02)
    raise DemoFailed("the controller peers did not come to the same applied position in 15 s")


async def _kvsrv_scenario(demo: DemoRun) -> None:
    """Run the scenario with a kvsrv as the only controller. It is killed, and the join and the query wait until it has
    restarted."""
    outcome, cluster, tell = demo.outcome, demo.cluster, demo.tell
    (victim,) = cluster.addresses(0)
    ready = await MeasurementStart.now(demo)
    await put_and_check_demo_keys(demo)
    last_count = (await peer_statuses(demo.rpc, {victim: cluster.address(victim)}))[victim]["requests_sent"]
    await demo.kill(victim)
    outcome.killed = victim
    tell(f"Killed {victim} with kill -9. It was the only controller, so the next change has to wait for its restart.")
    restart_at = trio.current_time() + KVSRV_DOWNTIME_S

    async def come_back() -> None:
        dead = await _read_dead_disk(demo)
        await trio.sleep_until(restart_at)
        restarted = time.monotonic()
        await cluster.start(victim)
        outcome.recovery_seconds = time.monotonic() - restarted
        said = await _recovered_event(cluster, victim)
        if said["config"] != dead["config"]:
            raise DemoFailed(
                f"{victim} recovered configuration {said['config']}, its dead directory had {dead['config']}"
            )
        record_recovered_disk_state(outcome, dead)
        tell(outcome.recovery())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(come_back)
        await join_and_leave(demo)
    await ready.record_totals(demo, last_count)
    outcome.recovered = True
