"""What the plugin knows about one test, and the command that repeats it."""

from __future__ import annotations

import inspect
import os
from collections import Counter
from collections.abc import Callable, Sequence, Sized
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from shardkv import shell
from shardkv.tools.legacy.names import legacy_options
from shardkv.tools.pytest_plugin.options import LIMIT_S, option_name, option_value

if TYPE_CHECKING:
    from types import FrameType

    import pytest

    from shardkv.tools.inspect.cluster.scenario_record import ScenarioRecord
    from shardkv.tools.testkit.audit.results import AuditResults
    from shardkv.tools.testkit.sim_cluster.both import ClusterFactory
    from shardkv.tools.testkit.sim_cluster.point_sweep import PointSweepRun
    from shardkv.tools.testkit.world import World
    from shardkv.tools.testkit.world.faults import Plan
    from shardkv.tools.testkit.world.sweeps.sweep import FailureCause
    from shardkv.tools.testkit.world.sweeps.sweep_run import SweepRun

FIXTURES_MODULE = "shardkv.tools.pytest_plugin.fixtures"
HASH_SEED = os.environ.get("PYTHONHASHSEED", "").replace("random", "")
"""What decides the order of sets in this process. Empty if that is chance."""


@dataclass
class SweepVerdict:
    """What the report of the last run of a sweep has to say."""

    summary: str = "no point was tried"
    problem: str = ""
    """It makes the test fail, also one that is expected to."""
    failures: Sequence[str] = ()
    fails_in: str = ""
    """The phase in which the last run has failed before."""
    causes: Sequence[FailureCause] = ()
    may_hang: bool = False
    """A timeout has ended the run without a fault. It strikes only once, so that run must not be repeated."""


class PageSubject(NamedTuple):
    """A cluster or a world that the page of a failed test can show. The functions are called only if the test fails."""

    seed: int
    cluster: Callable[[], tuple[Path, ScenarioRecord, Sized] | None] = lambda: None
    """It returns the directory of the disks, the record and the lines of the fault log, or None if no cluster was started."""
    interrupted_at: Callable[[], list[tuple[FrameType, int]]] = list
    """It returns the frames in which the test waited when an error elsewhere ended it."""
    world: World | None = None
    sweep_run: SweepRun | None = None


@dataclass
class ItemState:
    """It is an attribute of the test, because pytest 6 has no stash."""

    notes: list[Callable[[], list[str]]] = field(default_factory=list)
    """Functions that give further lines for the report of the test. They are called only if it fails."""
    audits: list[Callable[[], AuditResults | None]] = field(default_factory=list)
    """Functions that give the audited restarts of each of its clusters, or None if that was not started."""
    restarts: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The restarts of all its runs, counted by how far they were audited, and why not further; also `AuditResults.checks`."""
    remarks: list[Callable[[], list[str]]] = field(default_factory=list)
    """Functions that give the remarks about each of its clusters, for pytest's summary."""
    page_subjects: list[PageSubject] = field(default_factory=list)
    is_in_call: bool = False
    """Whether its function runs now. A report that is made meanwhile is that of a subtest."""
    world: World | None = None
    """Its simulated network, when it has been made."""
    factory: ClusterFactory | None = None
    """Its fixture `shardkv_both`."""
    plan: tuple[Plan, float] | None = None
    """The faults and the limit with which it is to be run, instead of its own."""
    play: SweepRun | None = None
    """Where it is to crash, if it has the marker `sim_sweep`."""
    cluster_run: PointSweepRun | None = None
    """Where its cluster is to crash, if it has the marker `sim_cluster_sweep`."""
    verdict: SweepVerdict | None = None
    swept_faults: list[str] = field(default_factory=list)
    """The first faults on disks that an unreported run of its sweep has left."""
    reported: bool = True
    """False in the runs of a sweep but the last."""


def state_of(item: pytest.Item) -> ItemState:
    """The state of a test that uses the plugin. The first call makes it."""
    found: ItemState = vars(item).setdefault("_shardkv_state", ItemState())
    return found


def state_if_any(item: pytest.Item) -> ItemState | None:
    """None for a test that has not used the plugin."""
    return vars(item).get("_shardkv_state")


def is_plugin_fixture(fixturedef: Any) -> bool:
    """Whether a fixture is the plugin's, and not another one of the same name."""
    return getattr(fixturedef.func, "__module__", None) == FIXTURES_MODULE


class RealOrSimCase(NamedTuple):
    """One case of a test with `shardkv_both`: "real" or "sim", with its seed if there are several."""

    kind: str
    seed: int | None = None


def real_or_sim_case(item: object) -> RealOrSimCase:
    """Its `kind` is empty for a test without `shardkv_both`."""
    found = getattr(getattr(item, "callspec", None), "params", {}).get("shardkv_both")
    return found if isinstance(found, RealOrSimCase) else RealOrSimCase("")


def uses_fixture(item: object, name: str, *, by_name: bool = False) -> bool:
    """Whether a test gets our fixture of this name, also through one that overrides it and asks for it. The simulated half
    of `shardkv_both` has a `world`, although not `by_name`."""
    if name == "world" and not by_name and real_or_sim_case(item).kind == "sim":
        return True
    if name not in getattr(item, "fixturenames", ()):
        return False
    for fixturedef in reversed(getattr(getattr(item, "_fixtureinfo", None), "name2fixturedefs", {}).get(name, ())):
        if is_plugin_fixture(fixturedef):
            return True
        if name not in fixturedef.argnames:
            break
    return False


def both_fixture_error(item: Any) -> str:
    """Why this test cannot have the fixture. Empty if it can."""
    if not real_or_sim_case(item).kind:
        return "shardkv_both must be an argument of the test or of a fixture: `getfixturevalue` comes too late"
    if not any(map(item.config.pluginmanager.hasplugin, ("trio", "pytest_trio.plugin"))):
        return "shardkv_both needs the plugin pytest-trio"
    others = [name for name in ("world", "shardkv_sim", "shardkv_cluster") if uses_fixture(item, name, by_name=True)]
    others += [name for name in ("mock_clock", "autojump_clock") if name in item.fixturenames]
    others += [name for name in ("sim_sweep", "anyio", "asyncio") if item.get_closest_marker(name)]
    if others:
        return (
            f"shardkv_both cannot be combined with `{others[0]}`: it runs the test on Trio, in real and in virtual time"
        )
    if hasattr(item.obj, "hypothesis") or not inspect.iscoroutinefunction(inspect.unwrap(item.obj)):
        return "shardkv_both needs an `async def` test, without Hypothesis"
    return ""


def is_simulated(item: object) -> bool:
    """Whether a test has a seed of ours."""
    if kind := real_or_sim_case(item).kind:
        return kind == "sim"
    names = ("shardkv_seed", "shardkv_sim", "world")
    return "shardkv_seed" in getattr(item, "fixturenames", ()) and any(uses_fixture(item, name) for name in names)


def file_of(item: Any) -> Path:
    """The file of a test. pytest 6 has another name for it."""
    return Path(item.path if hasattr(item, "path") else item.fspath)


def time_limit_of(item: pytest.Item) -> float:
    """How much virtual time a test may take, in seconds."""
    if (limit := option_value(item.config, "--sim-limit")) is not None:
        return float(limit)
    marker = item.get_closest_marker("sim_limit")
    return LIMIT_S if marker is None else float(marker.args[0])


def format_repro_hint(item: pytest.Item, seed: int) -> str:
    """The end of a report: the command that repeats the test, and what else that may take."""
    advice = "If it does not repeat, set PYTHONHASHSEED, for example to 0, and try the seeds again: it orders sets."
    return repro_command(item, seed) + ("" if HASH_SEED else f"\n{advice}")


def repro_command(item: pytest.Item, seed: int, points: str = "") -> str:
    """The same command for a shell, perhaps with other crash points."""
    return (f"PYTHONHASHSEED={HASH_SEED} " if HASH_SEED else "") + shell.command(repro_argv(item, seed, points))


def repro_argv(item: pytest.Item, seed: int, points: str = "") -> list[str]:
    """What repeats a test with its seed, from the directory in which pytest was started."""
    config = item.config
    path = os.path.relpath(file_of(item), config.invocation_params.dir)
    path = f"./{path}" if path.startswith(("-", "@")) else path  # or pytest reads it as an option, or a file of options
    name = str(item.nodeid).partition("::")[2]
    words = ["pytest", f"{path}::{without_seed(name, seed)}", option_name(config, "--sim-seed"), str(seed)]
    if (limit := option_value(config, "--sim-limit")) is not None:
        words += [option_name(config, "--sim-limit"), f"{limit:g}"]
    if option_value(config, "--sim-strict"):
        words.append(option_name(config, "--sim-strict"))
    if (play := state_of(item).play) is not None and (
        points := points or str(play) or option_value(config, "--sim-points")
    ):
        words += [option_name(config, "--sim-points"), points]
    elif (run := state_of(item).cluster_run) is not None and run.crash is not None:
        words += [option_name(config, "--sim-crash"), str(run.crash)]
    elif run is not None and points:
        words += [option_name(config, "--sim-points"), points]
    return [*words, *legacy_options("-p")]


def seed_id(seed: int) -> str:
    """The part of a test's name that tells its seed."""
    return f"seed={seed}"


def without_seed(name: str, seed: int) -> str:
    """The name that a test has when there is only one seed: then the seed is not a part of it."""
    ours = seed_id(seed)
    for with_it, without in ((f"[{ours}]", ""), (f"[{ours}-", "["), (f"-{ours}]", "]"), (f"-{ours}-", "-")):
        if with_it in name:
            return name.replace(with_it, without, 1)
    return name
