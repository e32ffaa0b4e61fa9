"""The marker `sim_cluster_sweep`, from an installed package, and the sweep behind it."""

from __future__ import annotations

import re
import shlex
from collections.abc import Awaitable, Callable
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.testing import SimCluster, Simulation, SimWorld, World, settle, start_cluster, start_group
from shardkv.tools.pytest_plugin.cluster_sweep import MARKER_USAGE_MESSAGE, _parse_marker
from shardkv.tools.testkit.sim_cluster.point_sweep import PlannedCrash, PointSweep, PointSweepRun
from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome
from tests.support.pages import ROOT
from tests.tools.installed import Install


def swept(sweep: PointSweep, body: Callable[[SimCluster], Awaitable[object]]) -> dict[str, list[int]]:
    """How often each peer of group 1 has started, by the crash of the run."""
    starts = {}

    async def main(world: SimWorld) -> list[int]:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, shards=1)
        await body(cluster)
        return [peer.node.status().boot for _, peer in sorted(cluster.group(1).peers.items())]

    def test(run: PointSweepRun) -> RunOutcome:
        with run.watching():
            starts[str(run.crash)] = Simulation(1, 60)(main)
        return RunOutcome()

    sweep.run(test)
    return starts


async def restart_twice(cluster: SimCluster) -> None:
    for _ in range(2):
        cluster.group(1).crash(2)
        cluster.group(1).start(2)


async def write(cluster: SimCluster) -> None:
    assert await cluster.client().add("count", 1) == 1
    await settle(cluster)


@pytest.mark.medium
def test_a_peer_or_its_group_crashes_at_each_occurrence_and_is_back_before_the_test_goes_on() -> None:
    sweep = PointSweep(["server-1-2", "server-1-*", 1], ["start.done"])
    assert swept(sweep, restart_twice) == {
        "None": [1, 1, 3],
        "server-1-2:start.done:1": [1, 1, 4],
        "server-1-2:start.done:1:group": [2, 2, 4],
        "server-1-2:start.done:2": [1, 1, 4],
        "server-1-2:start.done:2:group": [2, 2, 4],
    }
    assert sweep.summary().startswith("4 of 4 crashes") and "limited to the points start.done" in sweep.summary()


@pytest.mark.medium
def test_the_preparation_is_left_out_and_a_missing_restart_is_reported() -> None:
    async def body(cluster: SimCluster) -> None:
        await restart_twice(cluster)
        cluster.sweep_from_here()
        await restart_twice(cluster)

    sweep = PointSweep(["server-1-2"], ["start.done"], down_s=1)
    assert swept(sweep, body) == {
        "None": [1, 1, 5],
        "server-1-2:start.done:3": [1, 1, 5],
        "server-1-2:start.done:4": [1, 1],
    }
    assert sweep.summary().endswith("; only after sweep_from_here; 1 ended before the restart")
    assert not sweep.problem


@pytest.mark.medium
@pytest.mark.parametrize("most", [None, 1])
def test_a_sweep_without_any_restart_fails_unless_it_is_a_small_sample(most: int | None) -> None:
    swept(sweep := PointSweep(["server-1-*"], ["save.done"], most, down_s=50), lambda c: c.client().add("count", 1))
    assert sweep.problem.startswith("Every run ended before its restart") == (most is None)


def test_a_sweep_that_begins_too_late_names_the_call() -> None:
    async def body(cluster: SimCluster) -> None:
        cluster.sweep_from_here()

    swept(sweep := PointSweep([1], ["*"]), body)
    assert "after `sweep_from_here`" in sweep.problem


def test_a_group_without_a_cluster_is_swept() -> None:
    async def main(world: SimWorld) -> None:
        await settle(group := start_group(world, KvMachine, 1))
        starts.append(group.peers[0].node.status().boot)

    def test(run: PointSweepRun) -> RunOutcome:
        with run.watching():
            Simulation(1, 60)(main)
        return RunOutcome()

    starts: list[int] = []
    PointSweep([1], ["save.*"], most=2).run(test)
    assert starts == [1, 2, 2]


@pytest.mark.medium
def test_a_sample_has_each_point_and_is_called_a_sample() -> None:
    sweep = PointSweep([1], ["*"], most=4)
    _, *crashes = swept(sweep, write)
    assert sorted(crash.split(":")[1] for crash in crashes) == ["reply", "save.begin", "save.commit", "save.done"]
    assert re.fullmatch(r"4 of \d\d crashes of group 1, .*; a sample of 4", sweep.summary())
    assert ", covering 1 of 4 points fully and 3 in part (reply, save)" in sweep.summary()  # only one peer replies


@pytest.mark.parametrize(
    ("sweep", "problem"),
    [
        (PointSweep([1, "server-1-9"], ["*"]), "No point is reached by server-1-9"),
        (PointSweep([1, 2], ["*"]), "No point is reached by group 2"),
        (PointSweep([1], ["reply", "compact.*"]), "No point compact.* is reached by group 1, only reply, save.begin"),
    ],
)
def test_an_argument_that_selects_nothing_fails_the_sweep(sweep: PointSweep, problem: str) -> None:
    assert list(swept(sweep, write)) == ["None"]
    assert sweep.problem.startswith(problem) and sweep.summary() == "no crash was tried"


@pytest.mark.medium
def test_a_run_that_differs_before_its_crash_does_not_count() -> None:
    runs, sweep = count(1), PointSweep([1], ["reply"])

    async def body(cluster: SimCluster) -> None:
        await trio.sleep(next(runs) / 100)
        await write(cluster)

    swept(sweep, body)
    assert "not deterministic" in sweep.problem and sweep.summary() == "no crash was tried"


def paused(body: Callable[[SimCluster], Awaitable[None]], *points: str, **options: Any) -> PointSweep:
    """Sweep a leave with pauses of the three controllers. `body` is the rest of the test."""

    async def main(world: SimWorld) -> None:
        cluster = await start_cluster(world, replicas=1, shards=2)
        await cluster.controller_client().leave([2])
        await body(cluster)

    def test(run: PointSweepRun) -> RunOutcome:
        with run.watching():
            Simulation(1, 60)(main)
        return RunOutcome()

    (sweep := PointSweep([0], points, kinds=["pause"], **options)).run(test)
    return sweep


@pytest.mark.medium
@pytest.mark.parametrize(
    ("down_s", "sleep_s", "woke", "ended"),
    [(None, 6, 2, 0), (None, 0, 0, 2), (0.01, 6, 0, 0)],
    ids=["woken", "ended too early", "not replaced"],
)
def test_the_summary_counts_the_replaced_leaders_that_woke(
    down_s: float | None, sleep_s: float, woke: int, ended: int
) -> None:
    sweep = paused(lambda cluster: trio.sleep(sleep_s), "move.freeze.*", down_s=down_s)
    assert (summary := sweep.summary()).startswith("2 of 2 pauses of group 0")
    assert ("Every run ended during its pause" in sweep.problem) == bool(sweep.problem) == bool(ended)
    assert f"in {woke} of 2 pauses another peer took over and the paused one then woke; {ended} ended during" in summary
    assert ("remark: " in summary) == (not woke)


@pytest.mark.medium
def test_the_remark_says_that_a_single_peer_cannot_be_replaced() -> None:
    sweep = PointSweep([0], ["config.next.done"], kinds=["pause"])
    swept(sweep, lambda cluster: cluster.controller_client().move(0, 1))
    assert "which needs a group of at least three peers" in sweep.summary()


@pytest.mark.medium
def test_a_sweep_that_tried_no_pause_says_so_and_gives_no_advice() -> None:
    swept(sweep := PointSweep(["server-1-2"], ["start.done"], kinds=["kill", "pause"]), restart_twice)
    assert "0 of 0" not in sweep.summary() and sweep.summary().endswith("; remark: no pause was tried")


@pytest.mark.parametrize("wrong", [{"kind": "pause"}, {"kinds": []}, {"down_s": -1}, {"most": 0}, {"points": 1}])
def test_a_bad_marker_names_its_wrong_argument(wrong: dict[str, Any]) -> None:
    ((name, value),) = wrong.items()
    problem = str(_parse_marker(pytest.Mark("sim_cluster_sweep", (), wrong, _ispytest=True)))
    assert problem.startswith(f"{name}={value!r} must") or problem.endswith(f"but not {name}.")


def test_a_copy_of_the_markers_signature_keeps_the_default_pause() -> None:
    (signature,) = re.findall(r"sim_cluster_sweep\(.*?down_s=(\w+)", (ROOT / "docs/reference/pytest.md").read_text())
    sweep = _parse_marker(pytest.Mark("sim_cluster_sweep", (), {"down_s": None}, _ispytest=True))
    assert isinstance(sweep, PointSweep) and str(sweep.down_s) == signature and "down_s" not in MARKER_USAGE_MESSAGE


@pytest.mark.medium
def test_a_resume_by_the_test_counts_and_the_sweep_ends_no_pause_of_the_test() -> None:
    async def pause_all(cluster: SimCluster) -> None:
        for name in cluster.addresses(0):
            cluster.pause(name)
        await trio.sleep(6)
        assert not cluster._running(0)

    assert "in 1 of 1 pauses" in paused(settle, "move.freeze.done").summary()
    assert "in 0 of 1 pauses" in paused(pause_all, "move.freeze.done").summary()


@pytest.mark.medium
def test_the_end_of_a_world_does_not_count_as_a_wake() -> None:
    async def main(world: World) -> None:
        await (await start_cluster(world, replicas=1, shards=2)).controller_client().leave([2])

    def test(run: PointSweepRun) -> RunOutcome:
        with closing(World(1)) as world, run.watching():
            world.run(main, world)
        return RunOutcome()

    (sweep := PointSweep([0], ["move.freeze.done"], kinds=["pause"])).run(test)
    assert "in 0 of 1 pauses" in sweep.summary() and "; 1 ended during the pause" in sweep.summary()


@pytest.mark.slow
def test_a_churn_waits_for_a_peer_that_the_sweep_has_paused() -> None:
    async def main(world: SimWorld) -> None:
        cluster = await start_cluster(world, replicas=1, shards=2)
        await cluster.controller_client().leave([2])
        assert len(cluster._running(0)) == 2
        assert "crash of all" in await cluster.churn(0)

    with PointSweepRun(PlannedCrash.parse("server-0-0:move.freeze.done:1:pause")).watching():
        Simulation(1, 600)(main)


@pytest.mark.medium
def test_pauses_in_a_start_are_skipped_and_counted() -> None:
    sweep = PointSweep(["server-1-2"], ["start.done"], kinds=["kill", "pause"])
    assert list(swept(sweep, restart_twice)) == ["None", "server-1-2:start.done:1", "server-1-2:start.done:2"]
    assert "; 2 more skipped, because a simulated peer cannot pause while it starts" in sweep.summary()
    swept(sweep := PointSweep(["server-1-2"], ["start.done"], kinds=["pause"]), restart_twice)
    assert sweep.problem.startswith("No pause can be tried: a simulated peer starts in one step")

    async def main(world: SimWorld) -> None:
        await restart_twice(await start_cluster(world, ctrl_peers=1, groups=1, shards=1))

    with (run := PointSweepRun(PlannedCrash.parse("server-1-2:start.done:1:pause"))).watching():
        Simulation(1, 60)(main)
    assert run.miss_reason().endswith(": a simulated peer starts in one step, so it cannot pause at start.done.")


@pytest.mark.slow
def test_a_sweep_finds_a_late_freeze_and_its_command_reproduces_it(installed: Install, tmp_path: Path) -> None:
    def pytest_says(*words: str) -> str:
        return installed.run(installed.python, "-m", "pytest", *words, cwd=tmp_path).stdout

    page = (ROOT / "docs/testing/crash-points.md").read_text(encoding="utf-8")
    pages_tests = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    pages_tests.append((ROOT / "docs/examples/controllers/test_two_pauses.py").read_text(encoding="utf-8"))
    (tmp_path / "test_page.py").write_text("\n".join([*pages_tests, SWEEP_OF_FREEZES]))
    (tmp_path / "conftest.py").write_text(OBEY_LATE_FREEZES)
    said = pytest_says("-k", "[sim]")
    assert "1 failed, 2 passed" in said and "8 of 8 crashes and pauses" in said and "in 4 of 4 pauses" in said, said
    said = pytest_says(*shlex.split(re.findall(r"pytest (.* --sim-crash \S+:move.freeze.begin:1:pause)\n", said)[0]))
    assert "is paused at move.freeze.begin" in said and "is resumed" in said and "1 failed" in said, said


SWEEP_OF_FREEZES = """
import pytest
import trio

@pytest.mark.sim_cluster_sweep("server-0-*", points="move.freeze.*", kinds=["kill", "pause"])
async def test_a_shard_that_has_come_back_is_served(shardkv_both):
    async with shardkv_both(replicas=1, shards=1) as cluster, cluster.client() as kv:
        control = cluster.controller_client()
        await kv.put("key", b"value")
        await control.move(0, 2)
        await control.move(0, 1)
        await trio.sleep(6)
        await cluster.settle()
        assert (await kv.get("key")).value == b"value"
"""

OBEY_LATE_FREEZES = f"""
import sys
sys.path.append({str(ROOT)!r})
from tests.crashes.bugs import BUGS
from tests.mutants.planting import plant
plant(BUGS["late-freeze-obeyed"])
"""

TESTS = """
import pytest
from shardkv import Maybe
from shardkv.testing import start_cluster

sweep = pytest.mark.sim_cluster_sweep

@sweep(1, points="reply", down_s=3)
@pytest.mark.parametrize("deadline_s", [2, 30], ids=["hasty", "patient"])
async def test_add(world, deadline_s):
    kv = (await start_cluster(world, ctrl_peers=1, groups=1, shards=1)).client()
    try:
        count = await kv.add("count", 1, deadline_s=deadline_s)
    except Maybe:
        count = await kv.add("count", 1)
    assert count == 1

@sweep
async def test_no_cluster(world): ...

@sweep
def test_no_world(): ...

@sweep(0)
@sweep(1)
async def test_stacked(world): ...

@sweep(point="reply")
async def test_typo(world): ...

@sweep(kinds=["kill", "crash"])
async def test_unknown_kind(world): ...

@sweep
@pytest.mark.sim_sweep
async def test_both(world): ...
"""


@pytest.mark.slow
def test_the_marker_finds_a_blind_retry_and_its_command_reproduces_it(installed: Install, tmp_path: Path) -> None:
    def pytest_says(*words: str) -> str:
        return installed.run(installed.python, "-m", "pytest", *words, cwd=tmp_path).stdout

    (tmp_path / "test_mine.py").write_text(TESTS)
    said = pytest_says("--strict-markers")
    assert "7 failed, 1 passed" in said, said
    assert re.search(r"test_add\[patient\]: (\d+) of \1 crashes of group 1", said), said
    for problem in ("starts no simulated cluster", "needs the fixture", "Write the marker like", "cannot be combined"):
        assert problem in said
    assert re.search(r"_ test_unknown_kind _+\nWrite the marker like .* kinds=\['kill', 'crash'\] must", said), said
    assert "takes one sim_cluster_sweep" in said
    words = shlex.split(re.findall(r"pytest (.* --sim-crash \S+:group)\n", said)[0])
    said = pytest_says(*words)
    assert "assert 2 == 1" in said and "the sweep: the whole group crashes" in said and "1 failed" in said, said
    said = pytest_says(*words[:-1], "server-1-0:reply:9")
    assert "There is no crash server-1-0:reply:9" in said and "1 failed" in said, said
