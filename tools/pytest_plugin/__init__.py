"""The pytest plugin: the options, the fixtures, and what a failed test reports. `docs/testing-your-own.md` shows its use.

    shardkv_sim       runs an async function in a simulated world, in virtual time, from a seed
    shardkv_seed      the seed
    shardkv_cluster   starts clusters of real processes, and ends them with the test

pytest loads this module in every environment in which shardkv is installed. So it imports only pytest and the standard
library. The fixtures import the rest when a test uses them.
"""

from __future__ import annotations

import inspect
import os
import shlex
from argparse import ArgumentTypeError
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from shardkv.raftlog.machine import StateMachine
    from shardkv.tools.cluster import ProcessCluster
    from shardkv.tools.sim.world import Simulation

pytest_plugins = (
    "shardkv.tools.pytest_plugin.network",  # the fixture `world`
    "shardkv.tools.pytest_plugin.shrink",  # `--shrink`
    "shardkv.tools.pytest_plugin.elsewhere",  # `--sim-executor`
)

LIMIT_S = 3600.0
"""How long a simulated test may take by default, in virtual seconds."""

Notes = list[Callable[[], list[str]]]
_notes = pytest.StashKey[Notes]()
"""Functions that give further lines for the report of a test, if it fails."""


# --- options -----------------------------------------------------------------------------------------------------------


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options for seeds and for the limit of virtual time."""
    group = parser.getgroup("shardkv", "simulated tests (shardkv)")
    group.addoption("--sim-seed", type=int, metavar="N", help="run simulated tests with this seed only")
    group.addoption(
        "--sim-seeds",
        type=seed_range,
        metavar="N|A-B",
        default=range(1, 2),
        help="run each simulated test once for each seed from 1 to N, or from A to B (default: 1)",
    )
    group.addoption(
        "--sim-limit",
        type=float,
        metavar="SECONDS",
        help=f"how many virtual seconds a simulated test may take (default: its marker sim_limit, or {LIMIT_S:g})",
    )


def seed_range(text: str) -> range:
    """Read a range of seeds: `5` means 1 to 5, `10-12` means 10 to 12."""
    first, dash, last = text.partition("-")
    try:
        found = range(int(first), int(last) + 1) if dash else range(1, int(first) + 1)
    except ValueError:
        raise ArgumentTypeError(
            f"{text!r} is not a number of seeds, like 5, and not a range of seeds, like 10-19"
        ) from None
    if not found:
        raise ArgumentTypeError(f"{text!r} contains no seeds")
    return found


def seeds_of(config: pytest.Config) -> range:
    """The seeds of this run."""
    one = config.getoption("--sim-seed")
    chosen: range = config.getoption("--sim-seeds") if one is None else range(one, one + 1)
    return chosen


def pytest_configure(config: pytest.Config) -> None:
    """Register the markers."""
    config.addinivalue_line(
        "markers", "sim_limit(seconds): how many virtual seconds a simulated test may take; --sim-limit overrides it"
    )
    config.addinivalue_line(
        "markers",
        "sim_world(seed, *faults, off=[]): the seed and the random faults of a simulated network, and hosts that stay off",
    )


def pytest_report_collectionfinish(config: pytest.Config, items: list[pytest.Item]) -> list[str]:
    """Say which seeds are used, if there are simulated tests."""
    if config.option.verbose < 0 or not any("shardkv_seed" in getattr(item, "fixturenames", ()) for item in items):
        return []
    seeds = seeds_of(config)
    which = f"seed {seeds[0]}" if len(seeds) == 1 else f"seeds {seeds[0]}-{seeds[-1]}"
    return [f"shardkv: simulated tests with {which}"]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Make one test per seed of each simulated test, if there are several seeds."""
    seeds = seeds_of(metafunc.config)
    if "shardkv_seed" not in metafunc.fixturenames or len(seeds) == 1:
        return
    if metafunc.definition.get_closest_marker("sim_world") is not None:
        return
    if any("shardkv_seed" in str(mark.args[:1]) for mark in metafunc.definition.iter_markers("parametrize")):
        return  # the test chooses its seeds itself
    metafunc.parametrize("shardkv_seed", seeds, ids=[_seed_id(seed) for seed in seeds], indirect=True)


def _seed_id(seed: int) -> str:
    return f"seed={seed}"


# --- fixtures ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def shardkv_seed(request: pytest.FixtureRequest) -> int:
    """The seed of this test's simulations."""
    if (marker := request.node.get_closest_marker("sim_world")) is not None:
        return int(marker.args[0])
    return int(getattr(request, "param", seeds_of(request.config)[0]))


@pytest.fixture
def shardkv_sim(request: pytest.FixtureRequest, shardkv_seed: int) -> Simulation:
    """`shardkv_sim(body)` runs `await body(world)` in a simulated world. For tests without `async`."""
    from shardkv.tools.sim.world import Simulation

    if inspect.iscoroutinefunction(request.function):
        pytest.fail("shardkv_sim has an event loop of its own: write `def test_...`, not `async def test_...`", False)
    simulation = Simulation(shardkv_seed, limit_of(request.node))
    item = request.node
    note(item, lambda: [*simulation._story(), reproduce(item, shardkv_seed)])
    return simulation


@pytest.fixture
def shardkv_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[..., ProcessCluster]]:
    """Starts clusters of real processes: `async with shardkv_cluster(groups=1) as cluster`, or `with` in a test without
    `async`. All processes end with the test, also if it fails. With `machine=Counter` the peers run your own state machine,
    and the cluster is a `ProcessGroup`."""
    from shardkv.tools.cluster import ProcessCluster
    from shardkv.tools.machine_cluster import ProcessGroup

    made: list[ProcessCluster] = []

    def make(*, machine: type[StateMachine] | None = None, **layout: Any) -> ProcessCluster:
        folder = tmp_path / f"cluster-{len(made) + 1}"
        cluster = ProcessCluster(folder, **layout) if machine is None else ProcessGroup(folder, machine, **layout)
        made.append(cluster)
        note(request.node, lambda: [*cluster._local.deaths(), f"logs of the processes: {cluster.folder / 'logs'}"])
        return cluster

    yield make
    for cluster in made:
        cluster.end()


def limit_of(item: pytest.Item) -> float:
    """How much virtual time a test may take, in seconds."""
    given = item.config.getoption("--sim-limit")
    if given is not None:
        return float(given)
    marker = item.get_closest_marker("sim_limit")
    return LIMIT_S if marker is None else float(marker.args[0])


# --- the report --------------------------------------------------------------------------------------------------------


def note(item: pytest.Item, lines: Callable[[], list[str]]) -> None:
    """Add lines to the report of a test, if it fails. `lines` is called only then."""
    item.stash.setdefault(_notes, []).append(lines)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add a section to the report of a failed test: what happened, and the command that repeats it."""
    report = yield
    if report.failed and item.stash.get(_notes, None):
        lines = [line for lines in item.stash[_notes] for line in lines()]
        report.sections.append(("shardkv", "\n".join(lines)))
    if report.when == "teardown":
        item.stash[_notes] = []  # they keep whole worlds in memory
    return report


def reproduce(item: pytest.Item, seed: int) -> str:
    """The command that repeats a test with its seed, from the directory in which pytest was started."""
    config = item.config
    path = os.path.relpath(item.path, config.invocation_params.dir)
    name = str(item.nodeid).partition("::")[2]
    words = ["pytest", f"{path}::{without_seed(name, seed)}", "--sim-seed", str(seed)]
    if (limit := config.getoption("--sim-limit")) is not None:
        words += ["--sim-limit", f"{limit:g}"]
    return shlex.join(words)


def without_seed(name: str, seed: int) -> str:
    """The name that a test has when there is only one seed: then the seed is not a part of it."""
    ours = _seed_id(seed)
    for with_it, without in ((f"[{ours}]", ""), (f"[{ours}-", "["), (f"-{ours}]", "]"), (f"-{ours}-", "-")):
        if with_it in name:
            return name.replace(with_it, without, 1)
    return name
