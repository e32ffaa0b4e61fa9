"""The swarm itself: what seeds draw, what a run checks, that a seed plays the same anywhere, and what its picture
shows."""

from __future__ import annotations

import itertools
import json
import os
import signal
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import trio
from click.testing import CliRunner

from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import CancelMode
from shardkv.errors import Refused
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.net.base import CallFailed
from shardkv.raftlog.types import LogId
from shardkv.store.engine import CorruptRecord
from shardkv.tools.cli.main import cli
from shardkv.tools.simulate.campaign import run_campaign, trace_hash_from_subprocess
from shardkv.tools.simulate.faults import FAULTS, draw_faults
from shardkv.tools.simulate.ledger import Ledger, LedgerBroken
from shardkv.tools.simulate.nemesis import SimFault, describe_cuts
from shardkv.tools.simulate.parameters import draw_parameters
from shardkv.tools.simulate.phases.drills import DrillContext, cancel_a_waiting_change, has_key_with_expected_value
from shardkv.tools.simulate.phases.order import PHASES, Phase
from shardkv.tools.simulate.run import (
    FAULT_PHASE_MIN_OPERATIONS,
    FAULT_PHASE_MIN_S,
    NoConvergence,
    SeedOutcome,
    SeedRun,
    is_valid_next_config,
    record_failure,
    run_seed,
)
from shardkv.tools.simulate.timeline import SeedTimeline
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.network import RELIABLE
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.protocol import Method
from tests.measure.campaign import summary
from tests.tools.page_contents import PageContents

pytestmark = pytest.mark.virtual

QUICK = 17
"""A seed that takes a third of the usual time."""
SMALLEST = 1225
"""A seed with one group of one peer and hardly any later phase, for the tests of what is done with an outcome."""


@pytest.fixture
def whole(monkeypatch: pytest.MonkeyPatch) -> None:
    """For seeds that have found something late in their faults."""
    monkeypatch.setattr("shardkv.tools.simulate.parameters.FAULT_PHASE_MAX_EVENTS", float("inf"))


@pytest.mark.medium
def test_the_faults_end_when_a_world_has_had_its_events(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(world: SimWorld) -> None:
        run = SeedRun(world, SeedOutcome(world.seed), invariants=True)
        await run._start_cluster_and_clients()
        began, before = world.now(), world._trace.count
        await run._run_safety_phase()
        assert world.now() - began < FAULT_PHASE_MIN_S and world._trace.count - before >= 300

    monkeypatch.setattr("shardkv.tools.simulate.parameters.FAULT_PHASE_MAX_EVENTS", 300)
    simulate(body, seed=QUICK)


@pytest.mark.slow
def test_a_seed_passes_and_plays_the_same_in_another_process_with_another_hash_seed() -> None:
    outcome = run_seed(18)
    assert outcome.verdict == "passed", f"{outcome.text}\n{outcome.shape}"
    assert (
        outcome.virtual_s >= FAULT_PHASE_MIN_S
        and outcome.operations >= FAULT_PHASE_MIN_OPERATIONS
        and outcome.steps > 1000
    )
    assert outcome.trace == trace_hash_from_subprocess(18, hash_seed=123)


@pytest.mark.slow
def test_a_run_ends_after_the_phase_that_is_named_and_is_still_judged(monkeypatch: pytest.MonkeyPatch) -> None:
    played: list[str] = []

    async def note(run: SeedRun, phases: Sequence[Phase]) -> None:
        played.extend(phase.__name__ for phase in phases)

    monkeypatch.setattr("shardkv.tools.simulate.parameters.FAULT_PHASE_MAX_EVENTS", 300)
    monkeypatch.setattr(SeedRun, "_run_last_phases", note)
    monkeypatch.setattr(SeedRun, "_check_end", lambda run: played.append("judged"))
    every = [phase.__name__ for phase in PHASES]
    for until, expected in {
        "liveness": ["judged"],
        "downtime": ["_drill", "_downtime", "judged"],
        None: [*every, "judged", "_operator_procedures", "_long_absence"],
    }.items():
        played.clear()
        assert (run_seed(QUICK, until=until).verdict, played) == ("passed", expected)
    with pytest.raises(ValueError, match="cannot end after 'drills'; choose one of liveness, drill, "):
        run_seed(QUICK, until="drills")


@pytest.mark.slow
def test_a_seed_passes_with_our_tcp_code() -> None:
    assert draw_parameters(229).tcp
    outcome = run_seed(229)
    assert (outcome.verdict, outcome.text) == ("passed", "")
    assert outcome.marks["world: our TCP code"] == 1


@pytest.mark.slow
@pytest.mark.usefixtures("whole")
def test_the_operator_cancels_a_late_change_that_holds_up_the_upgrade() -> None:
    assert draw_parameters(172413).upgrade
    outcome = run_seed(172413, until="liveness")
    assert (outcome.verdict, outcome.text) == ("passed", "")


@pytest.mark.medium
def test_a_seed_whose_virtual_time_stands_still_ends_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv.tools.simulate.run.RUN_MAX_CPU_S", 0.3)
    outcome = run_seed(3)
    assert (outcome.verdict, outcome.text) == ("no convergence", "NoConvergence: no end after 0.3 s of CPU time")
    assert signal.getitimer(signal.ITIMER_PROF) == (0.0, 0.0)


@pytest.mark.slow
def test_seeds_draw_every_fault_and_every_kind_of_cluster() -> None:
    shapes = [draw_parameters(seed) for seed in range(300)]
    seeds_with = Counter(fault.name for seed in range(300) for fault in draw_faults(seed))
    assert set(seeds_with) == set(FAULTS) and max(seeds_with.values()) < 300
    assert {s.store for s in shapes} == {"kvsrv", "kvraft"} and {s.service for s in shapes} == {True, False}
    assert {s.replicas for s in shapes} == {1, 2, 3, 4, 5} and {s.sessions for s in shapes} == {True, False}
    assert sum(s.tcp for s in shapes) >= len(shapes) / 4
    assert draw_parameters(17) == draw_parameters(17)


@pytest.mark.medium
def test_another_kind_of_fault_changes_nothing_in_worlds_that_do_not_have_it(monkeypatch: pytest.MonkeyPatch) -> None:
    before = {seed: draw_faults(seed) for seed in range(50)}
    monkeypatch.setitem(FAULTS, "new", SimFault("new", 9.0, FAULTS["pause"].act))
    after = {seed: draw_faults(seed) for seed in range(50)}
    assert [fault for fault in after[0] if fault.name != "new"] == before[0]
    assert 0 < sum(before[seed] == after[seed] for seed in range(50)) < 50


@pytest.mark.slow
def test_a_campaign_adds_up_and_compares() -> None:
    told: list[SeedOutcome] = []
    report = run_campaign(iter((SMALLEST, QUICK)), jobs=2, compare_every=2, on_outcome=told.append)
    assert (report.seeds, report.passed, report.compared, report.differing) == (2, 2, 1, [])
    assert report.operations == sum(outcome.operations for outcome in told) > 2 * FAULT_PHASE_MIN_OPERATIONS
    assert report.marks["client: put ok"] == sum(outcome.marks["client: put ok"] for outcome in told)


@pytest.mark.slow
def test_a_campaign_takes_any_executor_and_leaves_it_open() -> None:
    with ThreadPoolExecutor(1) as executor:  # a thread: as in a worker of Dask
        report = run_campaign(iter([SMALLEST]), executor=executor, compare_every=0)
        assert (report.passed, report.compared, report.differing) == (1, 0, [])
        assert executor.submit(int).result() == 0


@pytest.mark.system
@pytest.mark.long
def test_seeds_play_the_same_on_two_workers_of_dask() -> None:
    distributed = pytest.importorskip("distributed")
    told: list[SeedOutcome] = []
    with distributed.LocalCluster(
        n_workers=2, threads_per_worker=1, dashboard_address=None, host="127.0.0.1"
    ) as machines:
        with distributed.Client(machines) as client, client.get_executor(pure=False) as executor:
            run_campaign(iter(range(4)), jobs=2, executor=executor, compare_every=0, on_outcome=told.append)
            pids = set(client.run(os.getpid).values())
    assert len(pids) == 2 and os.getpid() not in pids
    assert {outcome.seed: outcome.trace for outcome in told} == {seed: run_seed(seed).trace for seed in range(4)}


@pytest.mark.parametrize(("compare_every", "compared"), [(0, 0), (1, 5), (2, 3), (100, 1)])
def test_a_campaign_compares_its_first_seed_and_then_every_nth(monkeypatch, compare_every, compared) -> None:
    module = "shardkv.tools.simulate.campaign"
    monkeypatch.setattr(f"{module}.run_seed", lambda seed, invariants: SeedOutcome(seed))
    monkeypatch.setattr(f"{module}.trace_hash_from_subprocess", lambda seed, hash_seed: "another trace")
    with ThreadPoolExecutor(1) as executor:
        report = run_campaign(iter(range(5)), executor=executor, compare_every=compare_every)
    assert report.compared == len(report.differing) == compared


def test_an_endless_campaign_stops_at_its_time() -> None:
    assert run_campaign(itertools.count(0), until=0.0).seeds == 0


# --- what it would notice --------------------------------------------------------------------------------------------


def test_the_ledger_notices_a_second_effect_two_owners_and_two_states() -> None:
    ledger = Ledger(exactly_once=True, strict=True)
    ledger.record_write(1, LogId(2, 5), b"k", b"v", 1)
    ledger.record_write(1, LogId(2, 5), b"k", b"v", 1)  # another replica
    with pytest.raises(LedgerBroken, match="took effect again"):
        ledger.record_write(1, LogId(2, 9), b"k", b"v", 2)
    with pytest.raises(LedgerBroken, match="version 1 and 3"):
        ledger.record_write(1, LogId(2, 5), b"k", b"v", 3)
    ledger.record_ownership(1, LogId(2, 6), 1, lambda: {0, 1})
    ledger.record_ownership(1, LogId(2, 7), 1, lambda: {0})
    ledger.record_ownership(1, LogId(2, 7), 2, lambda: {0, 1})  # a replica that comes later says nothing new
    ledger.record_ownership(2, LogId(2, 3), 3, lambda: {1})
    with pytest.raises(LedgerBroken, match=r"shard 0 is served by groups \[1, 2\]"):
        ledger.record_ownership(2, LogId(2, 4), 3, lambda: {0, 1})
    ledger.check_state_hash(1, LogId(2, 7), b"a")
    with pytest.raises(LedgerBroken, match="different states"):
        ledger.check_state_hash(1, LogId(2, 7), b"b")


def test_with_the_invariants_off_the_ledger_is_silent() -> None:
    ledger = Ledger(exactly_once=True, strict=False)
    ledger.check_state_hash(1, LogId(2, 7), b"a")
    ledger.check_state_hash(1, LogId(2, 7), b"b")


def test_one_join_leave_or_move_makes_the_next_configuration() -> None:
    one = ShardConfig.initial(4).join({1: ["a"]})
    two = one.join({2: ["b"]})
    assert (
        is_valid_next_config(one, two)
        and is_valid_next_config(two, two.leave([1]))
        and is_valid_next_config(two, two.move(0, 1))
    )
    assert not is_valid_next_config(one, two.move(3, 1).move(2, 1)) and not is_valid_next_config(two, one)


@pytest.mark.parametrize(
    ("error", "verdict"),
    [
        (AssertionError("x"), "violation"),
        (NoConvergence("x"), "no convergence"),
        (KeyError("x"), "crash"),
        (BaseExceptionGroup("g", [KeyError("x"), LedgerBroken("y")]), "violation"),
    ],
)
def test_the_verdict_on_what_a_run_ends_with(error: BaseException, verdict: str) -> None:
    outcome = SeedOutcome(1)
    record_failure(outcome, error)
    assert outcome.verdict == verdict and outcome.text


# --- for people ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_picture_has_a_lane_per_peer_and_the_events_their_times() -> None:
    lines: list[str] = []
    runs: list[SeedRun] = []
    story = SeedTimeline(on_line=lines.append)

    def attach(run: SeedRun) -> None:
        runs.append(run)
        story.attach(run)

    outcome = run_seed(5, story=attach, until="liveness")
    page = PageContents(story.html(outcome))
    params = draw_parameters(5)
    assert {f"server-1-{peer}" for peer in range(params.replicas)} | {"c0", "c1"} <= set(page.lanes)
    assert {name.removeprefix("fault: ") for name in outcome.marks if name.startswith("fault: ")} <= set(page.lanes)
    assert any(span.text.startswith("leads in term ") for span in page.spans) and "a put" in page.words
    assert runs[0].nemesis.fault_spans
    said = [(span.lane, span.text.partition(" (")[0]) for span in page.spans]
    assert all((trouble.peer, trouble.text) in said for trouble in runs[0].nemesis.fault_spans)
    assert any("is leader in term" in line for line in lines) and any("fault: " in line for line in lines)
    assert [float(line.split()[0]) for line in lines] == sorted(float(line.split()[0]) for line in lines)


def test_whom_a_cut_peer_does_not_reach() -> None:
    assert describe_cuts({("server-1-0", "client-1"), ("client-1", "server-1-0"), ("server-1-0", "server-1-1")}) == [
        ("server-1-0", "cut off from client-1, server-1-1; not reached by client-1"),
        ("server-1-1", "not reached by server-1-0"),
    ]


@pytest.mark.slow
def test_the_command_says_its_sums_and_refuses_contradictions() -> None:
    runner = CliRunner()
    one = runner.invoke(cli, ["simulate", "--seed", str(SMALLEST), "--json"])
    assert one.exit_code == 0 and json.loads(one.output)["verdict"] == "passed"
    both = runner.invoke(cli, ["simulate", "--seed", "1", "--seeds", "3"])
    assert both.exit_code == 2 and "one of --seed" in both.output
    events = runner.invoke(cli, ["simulate", "--seeds", "3", "--events"])
    assert events.exit_code == 2 and "go with --seed" in events.output


def test_the_summary_of_a_campaign_counts_each_seed_once_and_claims_no_fault_that_was_not_tried() -> None:
    marks = {f"fault: {name}": 2 for name in FAULTS}
    one = {"seed": 4, "verdict": "passed", "virtual_s": 1800.0, "cpu_s": 1.0, "operations": 250, "steps": 9}
    rows = [{**one, "marks": marks}, {**one, "marks": marks}, {"seeds": 2}]
    rows.append({**one, "seed": 7, "verdict": "violation", "marks": {"fault: pause": 1, "world: loss": 1}})
    line = summary(map(json.dumps, rows))
    assert "2 seeds (4 to 7), 1.0 virtual hours, 500 operations" in line and "Failed: 7." in line
    del marks["fault: ring"]
    with pytest.raises(ValueError, match="no seed reached ring"):
        summary(map(json.dumps, rows))


# --- false failures that seeds have found ----------------------------------------------------------------------------


def test_a_postponed_read_of_a_damaged_record_ends_its_peer_and_not_the_world() -> None:
    damage = CorruptRecord("rows", b"k", "its checksum is wrong")

    def read() -> None:
        raise damage

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = await group.wait_leader()
        world.net.conditions = replace(RELIABLE, slow_reader=1.0)
        group.peers[leader].host.serve(0, lambda requests: requests[0].postpone(read))
        with pytest.raises(CallFailed):
            await world.net.rpc(world._host("client")).call(group.names[leader], Method.GET, [], gid=0, timeout_s=5)
        assert group._died == [(leader, damage)] and await group.wait_leader() != leader

    simulate(body)


async def test_the_operator_repeats_a_cancel_that_was_refused(autojump_clock: trio.abc.Clock) -> None:
    asked: list[CancelMode] = []

    class ShortOfSpace:
        async def read_state(self) -> SimpleNamespace:
            config = ShardConfig.initial(1).join({1: ["a"]})
            return SimpleNamespace(running=SimpleNamespace(config=config, installs=frozenset()))

        async def cancel(self, how: CancelMode, num: int) -> None:
            asked.append(how)
            if asked.count(how) == 1:
                raise Refused("the leader is short of space")

    cluster = SimpleNamespace(_controller=lambda: SimpleNamespace(controller=ShortOfSpace()))
    await SeedRun._cancel_stuck_changes(SimpleNamespace(cluster=cluster, nemesis=SimpleNamespace(gone={1})))
    assert asked == [CancelMode.YES, CancelMode.YES, CancelMode.ACCEPT_LOSS, CancelMode.ACCEPT_LOSS]


@pytest.mark.medium
def test_a_drill_moves_no_shard_to_a_group_that_a_dead_controller_has_begun_to_remove() -> None:
    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, shards=2, service=False)
        controller = cluster._controller().controller
        await cluster._set_up(controller)
        cluster.group(2).start()
        await controller.join({2: cluster._servers(2)})
        scene = DrillContext(cluster, controller, Ledger(exactly_once=True, strict=True), [1, 2], world.rng("drill"))
        _, target = await scene.prepare_move()
        cluster.group(target).pause()
        with trio.move_on_after(1.0):
            await cluster._controller().controller.leave([target])
        cluster.group(target).resume()
        assert (await controller.read_state()).running is not None
        assert await scene.prepare_move() is None

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("late", ["none", "a running move", "a finished move", "a finished leave"])
def test_the_drill_of_a_cancel_gives_way_to_a_change_that_is_posted_late(late: str) -> None:
    class Overtaken(DrillContext):
        async def prepare_move(self) -> tuple[int, int]:
            move = await super().prepare_move()
            assert move is not None
            shard, target = move
            other = self.cluster._controller().controller
            if late == "a running move":
                self.cluster.group(target).pause()
                with trio.move_on_after(1.0):
                    await other.move(1 - shard, 3 - target)
                self.cluster.group(target).resume()
                assert (await other.read_state()).running is not None
            elif late == "a finished move":
                await other.move(shard, target)
            elif late == "a finished leave":
                await other.leave([target])
            return shard, target

    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, shards=2, service=False)
        controller = cluster._controller().controller
        await cluster._set_up(controller)
        cluster.group(2).start()
        await controller.join({2: cluster._servers(2)})
        ledger = Ledger(exactly_once=True, strict=True)
        scene = Overtaken(cluster, cluster._controller().controller, ledger, [1, 2], world.rng("drill"))
        with trio.fail_after(60):
            assert await cancel_a_waiting_change(scene) == (late == "none")
            assert await has_key_with_expected_value(cluster, "drill")
        assert (await controller.read_state()).running is None
        assert all(group.peers.keys() == group.names.keys() for group in cluster._groups.values())

    simulate(body)


@pytest.mark.slow
def test_the_time_for_a_rebuild_counts_from_the_loss_of_the_controllers() -> None:
    outcome = run_seed(970010, until="rebuild")  # the live copy before that loss takes 41 s
    assert outcome.verdict == "passed", outcome.text
    assert any(mark.endswith("the controllers are rebuilt in the middle of a move") for mark in outcome.marks)


@pytest.mark.slow
def test_a_drill_copies_a_shard_of_many_records_twice_on_slow_disks() -> None:
    outcome = run_seed(950110, until="drill")
    assert outcome.verdict == "passed", outcome.text
    assert any(mark.endswith("a shard is copied with wrong pages") for mark in outcome.marks)


SLOW_DISKS = 140043
"""A world with groups of three, whose commits are as slow as elections."""


@pytest.mark.slow
def test_the_disk_of_a_paused_peer_is_repaired_before_the_peer_goes_on() -> None:
    async def body(world: SimWorld) -> None:
        run = SeedRun(world, SeedOutcome(world.seed), invariants=True)
        await run._start_cluster_and_clients()
        await trio.sleep(1.0)
        group = run.cluster.group(1)
        for peer in group.peers.values():
            peer.host.pause()
            peer.log.conditions = replace(peer.log.conditions, stall=1.0, stall_s=(6.0, 9.0))
            peer.host.hold(partial(peer.log.submit, lambda txn: None, lambda _: None))  # as when it stores the time
        run._keep_a_quorum(group, world.rng("quorum"))
        assert [peer.log.stuck() for peer in group.peers.values()] == [False, False]

    simulate(body, seed=SLOW_DISKS)


@pytest.mark.slow
def test_a_wait_for_a_leader_that_runs_out_says_what_was_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def lose_a_majority(run: SeedRun) -> None:
        for peer in (1, 2):
            run.cluster.group(1).crash(peer)

    monkeypatch.setattr(SeedRun, "_run_safety_phase", lose_a_majority)
    monkeypatch.setattr(SeedRun, "_keep_a_quorum", lambda run, group, rng: None)
    monkeypatch.setattr("shardkv.tools.simulate.run.POST_FAULT_STEP_LIMIT_S", 3.0)
    outcome = run_seed(SLOW_DISKS)
    assert (outcome.verdict, outcome.check) == ("no convergence", "NoConvergence")
    assert "not so that every group has a leader; group 1 has no leader, and 1 of 3 peers run" in outcome.text


@pytest.mark.medium
def test_a_run_whose_virtual_time_is_over_says_what_was_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv.tools.simulate.run.RUN_MAX_VIRTUAL_S", 2.0)
    assert run_seed(QUICK).text.startswith("NoConvergence: at 2 virtual s it is not so that the first phase is over")
