"""What all tests share: options, and nothing asynchronous (fixtures of pytest-trio start in no fixed order)."""

from __future__ import annotations

import fcntl
import gc
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import trio

from shardkv.compiled import loadable_library_names
from shardkv.tools.cluster.files.settings import set_token_env_for_new_clusters
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.processes import PORT_SLICE_ENV_VAR
from shardkv.tools.pytest_plugin.items import real_or_sim_case
from shardkv.tools.pytest_plugin.sweep import SUMMARY_REPORT_ATTR
from tests.failed_requests import no_peer_logs_a_failed_request, no_request_fails  # noqa: F401  # fixtures
from tests.garbage import without_collections
from tests.no_skips import NoSkips
from tests.tidy_rules import LINKED
from tests.tools.installed import made_once

if TYPE_CHECKING:
    from tests.support.used_cluster import UsedCluster

pytest.register_assert_rewrite("tests.support", "tests.tools.inspect.verdict.advice_cluster")
set_token_env_for_new_clusters()

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # started by a script, with `&`: some tests press Ctrl-C
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--crash-moments",
        type=int,
        default=6,
        help="how many random moments the crash test kills everything at (50 for the full proof)",
    )
    parser.addoption("--damaged-files", type=int, default=240, help="how many damaged files are inspected")
    parser.addoption("--long-cases", type=int, help="run at most so many `long` cases of each test")
    parser.addoption("--rewrite-scripts", action="store_true", help="write the golden scripts' output anew")
    parser.addoption("--no-skips", action="store_true", help="a test that is skipped fails")
    parser.addoption("--real-starts", action="store_true", help="fork no command and no peer from a preloaded process")
    parser.addoption("--cpu-times", help="a file for each test's own CPU seconds, its children's, and its real seconds")
    parser.addoption(
        "--known-marks", help="a file in which runs on unchanged tests share which marks each test file has"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Each worker of pytest-xdist gets ports of its own: that of a peer which is down looks free to the others."""
    if worker := getattr(config, "workerinput", None):
        os.environ[PORT_SLICE_ENV_VAR] = f"{worker['workerid'].removeprefix('gw')}/{worker['workercount']}"
    config.pluginmanager.import_plugin("tests.support.file_times")
    config.pluginmanager.import_plugin("tests.support.known_marks")
    config.pluginmanager.import_plugin("tests.support.passed_folders")
    config.pluginmanager.import_plugin("tests.any_speed")
    config.pluginmanager.import_plugin("tests.support.campaigns")
    config.addinivalue_line("markers", "real_starts: its programs are not forks; see tests/support/forks.py")
    config.addinivalue_line("markers", "forking: forks pytest's own process many times; see `make test-forking`")
    config.addinivalue_line("markers", "linux(what): needs this, which only Linux has; skipped on other systems")
    if sys.platform == "linux" and not config.getoption("--real-starts"):
        config.pluginmanager.register(ForkedPrograms())
    gc.set_threshold(10_000)  # with Python's 700, a twentieth of the CPU time goes into looking for cycles
    if config.getoption("--no-skips"):
        config.pluginmanager.register(NoSkips())
        config.pluginmanager.register(FailuresAtOnce(config))


@pytest.fixture(scope="session", autouse=True)
def own_folder_for_inner_runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Some tests run pytest. At its end it deletes the folders of older runs beside its own, which can take minutes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTEST_DEBUG_TEMPROOT", str(tmp_path_factory.mktemp("in")))
        yield


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    with without_collections():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Iterator[None]:
    """The workers of pytest-xdist take turns at each file. In a fresh checkout the first one compiles it and its
    imports, which is three quarters of a collection, and the others find the bytecode."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


SLOW_FIXTURES = {"installed", "used_disks", "shardkv_both"}
"""Each takes seconds to build, so the tests that use one are `slow`."""


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Tests with real processes share one worker of `--dist loadgroup`, so that one cluster at a time asks for the
    processor. So do the quick tests of each file, and all that use a fixture of their module, which is then built only
    once. Nobody can replace the methods of compiled classes."""
    seen = set()
    for item in items:
        fixtures = getattr(item, "fixturenames", ())
        if SLOW_FIXTURES.intersection(fixtures):
            item.add_marker(pytest.mark.slow)
        if "used_disks" in fixtures or real_or_sim_case(item).kind == "real":
            item.add_marker(pytest.mark.process)
        if item.get_closest_marker("virtual") and not any(map(item.get_closest_marker, ("process", "system"))):
            assert "cluster_directory" not in fixtures, f"{item.nodeid} starts real peers, so it cannot be `virtual`"
        if needs := item.get_closest_marker("linux"):
            item.add_marker(pytest.mark.skipif(sys.platform != "linux", reason=f"only Linux has {needs.args[0]}"))
        if item.get_closest_marker("mostly_slow"):
            test = item.nodeid.partition("[")[0]
            if test in seen:
                item.add_marker(pytest.mark.slow)
            seen.add(test)
    if loadable_library_names():
        for item in items:
            if item.get_closest_marker("pure"):
                item.add_marker(pytest.mark.skip("replaces methods of compiled modules"))
    if config.pluginmanager.hasplugin("xdist"):
        for item in items:
            if item.get_closest_marker("process"):
                item.add_marker(pytest.mark.xdist_group("process"))
            elif uses_a_module_fixture(item) or not any(
                map(item.get_closest_marker, ("slow", "system", "scenario", "long"))
            ):
                item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))


def uses_a_module_fixture(item: pytest.Item) -> bool:
    return any(overrides[-1].scope == "module" for overrides in item._fixtureinfo.name2fixturedefs.values())


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Many of our tests pass because a sweep finds a planted bug. The plugin's summary would list those as failed
    sweeps."""
    if not report.failed:
        vars(report).pop(SUMMARY_REPORT_ATTR, None)


class ForkedPrograms:
    """Lets the commands and peers that tests start be forks of one process: see `tests.support.forks`."""

    def __init__(self) -> None:
        from tests.support.forks import OF_TESTS, PYTEST, PYTEST_VARIABLES, PopenForker

        self.forkers = [PopenForker(OF_TESTS), PopenForker((PYTEST,), variables=PYTEST_VARIABLES)]
        for forker in self.forkers:
            forker.install()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        for forker in self.forkers:
            forker.enabled = not item.get_closest_marker("real_starts")
            forker.reset_baseline()

    def pytest_unconfigure(self) -> None:
        for forker in self.forkers:
            forker.enabled = False
            forker.close()


class FailuresAtOnce:
    """Names each failure when it happens: a step of CI takes up to twenty minutes."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and (terminal := self._config.pluginmanager.get_plugin("terminalreporter")):
            errors = [line for line in report.longreprtext.splitlines() if line.startswith("E ")]
            terminal.write("\n".join(["", f"failing: {report.nodeid}", *errors[:12], ""]), flush=True)


GARBAGE_PAGES = (100 << 20) // 4096
"""After a test, so much more memory than before makes it worth while to look for garbage."""

_kept = [0]


def _pages() -> int:
    if sys.platform != "linux":
        import psutil

        return psutil.Process().memory_info().rss // 4096
    return int(Path("/proc/self/statm").read_text().split()[1])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Iterator[None]:
    """A simulated world is a cycle of objects. Python looks for cycles when there are many new objects, however large
    they are: tests with large values would leave more than a gigabyte."""
    done = yield
    gc.collect(0)  # cheap; an unclosed file is then reported close to its test
    if _pages() > _kept[0] + GARBAGE_PAGES:
        gc.collect()
        _kept[0] = _pages()
    return done


@pytest.fixture(scope="session", autouse=True)
def each_module_has_one_name() -> Iterator[None]:
    """No test loads a module by its folder's name, beside `shardkv.store` and the like."""
    yield
    assert not {name.partition(".")[0] for name in sys.modules} & set(LINKED)


@pytest.fixture
def used_disks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UsedCluster]:
    """A stopped copy of a cluster that has been in use: see `tests.support.used_cluster`. The test may start it."""
    from tests.support.used_cluster import build, copy_of

    with copy_of(made_once(tmp_path_factory, "used-cluster", build), tmp_path_factory.mktemp("used") / "c") as copy:
        yield copy


@pytest.fixture
def used_cluster(used_disks: UsedCluster) -> UsedCluster:
    """The same copy, running."""
    report = trio.run(used_disks.local.up, Layout())
    assert not report.troubles
    return used_disks


@pytest.fixture
def crash_moments(request: pytest.FixtureRequest) -> int:
    return int(request.config.getoption("--crash-moments"))


@pytest.fixture
def damaged_files(request: pytest.FixtureRequest) -> int:
    return int(request.config.getoption("--damaged-files"))
