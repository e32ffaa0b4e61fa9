"""The controllers survive a crash or a pause at every moment of a change, and the sweep finds planted bugs."""

import re
import subprocess
import sys

import pytest

from shardkv.testing import Simulation
from shardkv.tools.testkit.harness.crash_points import crash_point_descriptions
from tests.crashes import sweep
from tests.crashes.bugs import BUGS
from tests.crashes.change_run import ChangeRun, Restart
from tests.support.pages import ROOT

pytestmark = pytest.mark.virtual


def crashes(*words: str, code: int = 0) -> str:
    """In a process of its own: it forks, and may plant a bug."""
    command = [sys.executable, "-m", "tests.crashes", *words]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == code, done.stdout
    return done.stdout


def counted(said: str) -> dict[str, tuple[int, int]]:
    found = re.findall(r"^(\w+): (\d+) named points and (\d+) messages", said, re.MULTILINE)
    return {change: (int(points), int(messages)) for change, points, messages in found}


@pytest.mark.slow
def test_a_leave_survives_a_crash_at_every_moment() -> None:
    said = crashes("--change", "leave", "--victims", "leader", "--victims", "follower", "--victims", "all")
    assert re.search(rf"^{3 * sum(counted(said)['leave'])} of \d+ crashes played, 0 failed$", said, re.MULTILINE), said
    assert "; Maybe " in said and "; OK " in said


@pytest.mark.slow
def test_a_compaction_a_start_and_an_installation_survive_a_crash_at_every_moment() -> None:
    assert re.search(r"^(\d+) of \1 crashes played, 0 failed$", crashes("--change", "snapshot"), re.MULTILINE)


@pytest.mark.medium
def test_those_moments_have_each_point_that_a_healthy_disk_can_reach(shardkv_sim: Simulation) -> None:
    played = shardkv_sim(lambda world: Restart(world, "snapshot", 4, lambda moments: None).run())
    reached = {moment.rpartition(" at ")[2] for moment in played.moments}
    wanted = {point for point in crash_point_descriptions() if point.startswith(("compact.", "snapshot.", "start."))}
    assert {point.rpartition(".")[0] for point in wanted - reached} == {"snapshot.drop", "start.repair"}


@pytest.mark.slow
def test_the_pages_have_the_counts_and_a_sample_of_each_change_passes() -> None:
    counts = counted(said := crashes("--every", "100"))
    assert re.search(r"^[1-9]\d* of \d+ pauses played, 0 failed$", said, re.MULTILINE), said
    assert list(counts) == ["join", "leave", "cancel", "snapshot"]
    pauses = {change: 0 if change == "snapshot" else sum(its) for change, its in counts.items()}
    rows = "".join(
        f"| {change} | {one} | {two} | {3 * (one + two)} | {pauses[change]} |\n"
        for change, (one, two) in counts.items()
    )
    assert rows in (ROOT / "docs/internals/testing.md").read_text(), f"docs/internals/testing.md must have:\n{rows}"
    total = f"{3 * sum(map(sum, counts.values())):,} crashes and {sum(pauses.values()):,} pauses"
    assert total in (ROOT / "docs/internals/testing.md").read_text(), f"docs/internals/testing.md must say {total}"


@pytest.mark.system
@pytest.mark.long
@pytest.mark.timeout(1800)
def test_every_change_survives_a_crash_and_a_pause_at_every_moment() -> None:
    said = crashes()
    for faults in ("crashes", "pauses"):
        assert re.search(rf"^(\d+) of \1 {faults} played, 0 failed$", said, re.MULTILINE), said


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "at", "wrong"),
    [
        ("freeze-before-post", "config.next.begin", "'frozen'"),
        ("in-force-before-record", "config.current.done", "does not end"),
        ("cleaned-before-delete", "config.cleaned.done", "'frozen'"),
    ],
)
def test_steps_in_the_wrong_order_are_found_only_by_a_crash(bug: str, at: str, wrong: str) -> None:
    """Exit code 1 says that all changes have passed without a crash."""
    assert len(BUGS) == 4
    said = crashes("--bug", bug, "--victims", "all", "--at", at, "--first", code=1)
    assert wrong in said and f"--seed 1 --bug {bug}\n" in said


@pytest.mark.slow
def test_a_late_freeze_is_found_only_by_a_pause() -> None:
    said = crashes("--bug", "late-freeze-obeyed", "--change", "leave", "--at", "move.freeze.begin", code=1)
    assert re.search(r"^6 of \d+ crashes played, 0 failed$", said, re.MULTILINE), said
    assert re.search(r"^2 of \d+ pauses played, 2 failed$", said, re.MULTILINE) and "'frozen'" in said, said


@pytest.mark.medium
def test_the_shards_of_the_sweep_move_live_under_writes(shardkv_sim: Simulation) -> None:
    marks = shardkv_sim(
        lambda world: ChangeRun(world, "leave", 4, lambda moments: None).run()
    ).ledger.shard_move_labels()
    assert marks["move: live, with patches"] and not marks["move: frozen"]


def test_no_fork_runs_when_trio_shuts_down(monkeypatch: pytest.MonkeyPatch) -> None:
    """A fork shares Trio's epoll object. If it took the last wake-up, the sweep would hang."""
    played = sweep.Sweep([], [], jobs=2, failed=lambda crash, wrong: True)
    played._forks.append((sweep.Crash("all", 1), 0, 0))
    monkeypatch.setattr(played, "_collect", played._forks.popleft)
    played._ended("the play is over")
    assert not played._forks
