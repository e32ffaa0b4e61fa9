"""The pytest plugin in projects that have the same names, a later pytest, or another Trio. Their tests run as without
it."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import _pytest
import pytest

from shardkv.tools.pytest_plugin.options import OPTIONS
from tests.tools.installed import LIMIT_S


@dataclass(frozen=True)
class Project:
    """Somebody's folder with tests. Only the plugins that a command names are loaded, in that order."""

    folder: Path
    packages: Path | None = None

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def python(self, *words: str) -> str:
        env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
        env |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(self.packages or "")}
        env["PYTEST_DEBUG_TEMPROOT"] = os.environ["PYTEST_DEBUG_TEMPROOT"]  # see `own_folder_for_inner_runs`
        command = [sys.executable, *words]
        done = subprocess.run(command, cwd=self.folder, env=env, capture_output=True, text=True, timeout=LIMIT_S)
        return done.stdout + done.stderr

    def pytest(self, line: str, plugins: str = "shardkv") -> str:
        """What pytest says. Warnings are errors."""
        return self.python(
            "-m", "pytest", "-W", "error", *(f"-p{name}" for name in plugins.split()), *shlex.split(line)
        )


@pytest.fixture
def project(tmp_path: Path) -> Project:
    return Project(tmp_path)


def result(said: str) -> str:
    """The counts of pytest's last line, or all that it said."""
    found = re.search(r"^=+ (.*) in \S+s.* =+\n\Z", said, re.MULTILINE)
    return found[1] if found else said


# --- options
# -----------------------------------------------------------------------------------------------------------

THEIR_OPTIONS = f"""
def pytest_addoption(parser):
    names = {list(OPTIONS)}
    for number, name in enumerate(names):
        place = (parser, parser.getgroup("mine"), parser.getgroup("shardkv"))[number % 3]
        place.addoption(name, default="theirs")
"""
BOTH = f"""
def test_theirs(request):
    for name in {list(OPTIONS)}:
        wanted = "word" if any(arg == name + "=word" for arg in request.config.invocation_params.args) else "theirs"
        assert request.config.getoption(name) == request.config.getoption(name[2:].replace("-", "_")) == wanted

def test_ours(shardkv_seed):
    assert shardkv_seed in (4, 5)
"""
GIVEN = " ".join(f"{name}=word" for name in OPTIONS)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("file", "plugins", "line"),
    [
        ("conftest.py", "shardkv", GIVEN),
        ("deep/down/conftest.py", "shardkv", ""),
        ("other.py", "other shardkv", GIVEN),
        ("other.py", "shardkv other", GIVEN),
    ],
    ids=["conftest", "conftest that is loaded late", "plugin before", "plugin after"],
)
def test_a_project_keeps_its_options(project: Project, file: str, plugins: str, line: str) -> None:
    project.write({file: THEIR_OPTIONS, "deep/down/test_both.py": BOTH})
    assert result(project.pytest(f"{line} --shardkv-sim-seeds 4-5", plugins)) == "3 passed"


FREE_NAMES = {
    "pytest.ini": "[pytest]\ntestpaths = deep/down\n",
    "deep/down/conftest.py": """
def pytest_addoption(parser):
    parser.addoption("--mine", dest="sim_seeds")
    parser.addoption("--sim-seed", action="store_true")
""",
    "deep/down/later/conftest.py": """
def pytest_addoption(parser):
    parser.addoption("--sim_limit", default="theirs")
""",
    "deep/down/later/test_it.py": """
async def body(world):
    pass

def test_it(request, shardkv_sim, shardkv_seed):
    shardkv_sim(body)
    option = request.config.option
    assert (option.sim_seeds, option.sim_seed, option.sim_limit, option.shrink) == ("x", True, "theirs", False)
    assert request.config.getoption("--sim-twice") is False
    assert shardkv_seed == 4
""",
}


@pytest.mark.slow
def test_names_that_are_free_stay_ours(project: Project) -> None:
    """Their values are not taken for paths, and the command that repeats a failure has the names that work."""
    project.write(FREE_NAMES)
    said = project.pytest("--sim-seeds 4-5 --tb=short --sim-limit 9 --mine=x --sim-seed")
    assert result(said) == "1 failed, 1 passed"
    assert "pytest deep/down/later/test_it.py::test_it --shardkv-sim-seed 5 --sim-limit 9\n" in said
    said = project.pytest("--help")
    assert re.findall(r"--shardkv-[\w-]+", said) == ["--shardkv-sim-seed"] and "--shrink" in said


@pytest.mark.medium
def test_a_conftest_may_load_the_plugin(project: Project) -> None:
    project.write(
        {
            "conftest.py": "pytest_plugins = ['shardkv.tools.pytest_plugin']",
            "tests/conftest.py": "def pytest_addoption(parser): parser.addoption('--shrink')",
            "tests/test_it.py": "def test_it(shardkv_seed, pytestconfig): assert pytestconfig.option.shrink == 'x'",
        }
    )
    assert result(project.pytest("--sim-seeds=2 --shrink=x", plugins="")) == "2 passed"


# --- fixtures and markers
# ----------------------------------------------------------------------------------------------

THEIR_FIXTURES = """
import pytest

@pytest.fixture(scope="session")
def world():
    return "theirs"

@pytest.fixture(name="shardkv_seed", params=["theirs"])
def seed(request):
    return request.param

class More:
    @pytest.fixture
    def shardkv_cluster(self):
        return "theirs"

def pytest_addhooks(pluginmanager):
    pluginmanager.register(More())

def pytest_addoption(parser):
    parser.addini("sim_limit", "theirs", default="theirs")

def pytest_configure(config):
    config.addinivalue_line("markers", "sim_world: theirs")
    config.addinivalue_line("markers", "sim_limit: theirs")
"""
THEIR_TESTS = """
import pytest

pytestmark = [pytest.mark.sim_limit("high")]

@pytest.mark.sim_world
def test_passes(world, shardkv_seed, shardkv_cluster, pytestconfig):
    assert world == shardkv_seed == shardkv_cluster == pytestconfig.getini("sim_limit") == "theirs"

def test_fails(world, shardkv_seed):
    assert False
"""


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("file", "plugins"), [("conftest.py", "shardkv"), ("other.py", "other shardkv"), ("other.py", "shardkv other")]
)
def test_a_project_keeps_its_fixtures_and_markers(project: Project, file: str, plugins: str) -> None:
    project.write({file: THEIR_FIXTURES, "test_theirs.py": THEIR_TESTS})
    said = project.pytest("--strict-markers --shrink --sim-twice --sim-seeds 3 --sim-executor no:such", plugins)
    assert result(said) == "1 failed, 1 passed"
    assert "simulated" not in said and "shrunk" not in said


ASYNC = {
    "conftest.py": """
import asyncio, inspect

def pytest_generate_tests(metafunc):
    if metafunc.function.__name__ == "test_by_hook":
        metafunc.parametrize("world", ["earth"])

def pytest_pyfunc_call(pyfuncitem):
    if inspect.iscoroutinefunction(pyfuncitem.obj):
        asyncio.run(pyfuncitem.obj(pyfuncitem.funcargs["world"]))
        return True
""",
    "test_async.py": """
import asyncio, pytest

@pytest.mark.parametrize("world", ["earth"])
async def test_by_mark(world):
    assert asyncio.current_task() and world == "earth"

class Base:
    async def test_by_hook(self, world):
        assert asyncio.current_task() and world == "earth"

class TestInherited(Base):
    pass
""",
}


@pytest.mark.slow
def test_a_parameter_may_be_called_world(project: Project) -> None:
    project.write(ASYNC)
    assert result(project.pytest("")) == "2 passed"


# --- the tests that do not use it
# --------------------------------------------------------------------------------------

AFTERWARDS = """
import random, socket, sys, time, pytest

def test_nothing_is_imported():
    assert not {"trio", "lmdb", "shardkv.raftlog"} & set(sys.modules)

def state():
    import trio
    run = trio._core._run
    return run._ALLOW_DETERMINISTIC_SCHEDULING, run._r.getstate(), random.getstate(), time.time, socket.socket

def test_before():
    global before
    before = state()

async def test_in_a_world(world):
    import trio
    await trio.sleep(1000)

def test_in_a_simulation(shardkv_sim):
    async def body(world):
        pass
    shardkv_sim(body)

import pytest

class TestSweep:
    @pytest.mark.sim_sweep
    async def test_swept(self, world, tmp_path):
        import os, trio
        async def program():
            os.sync()
        (tmp_path / "new").mkdir()
        assert not vars(self)
        self.host = world.host("a", program)
        await trio.sleep(1)

def test_afterwards():
    assert state() == before

async def test_fails(world):
    assert False
"""


@pytest.mark.slow
def test_simulated_tests_run_and_leave_nothing_behind(project: Project) -> None:
    project.write({"test_it.py": AFTERWARDS})
    said = project.pytest("--shrink --sim-events events")
    assert result(said) == "1 failed, 6 passed"
    assert "test_swept: 2 of 2 points of a, all 2 disk states" in said
    assert "pytest test_it.py::test_fails --sim-seed 1\n" in said and "pytest test_fails_seed_1.py\n" in said


@pytest.mark.slow
def test_tests_that_stay_here_run_beside_those_on_an_executor(project: Project) -> None:
    project.write(
        {
            "conftest.py": THEIR_OPTIONS,
            "pytest.ini": "[pytest]\naddopts = -pno:trio -pno:hypothesispytest -pno:anyio -pno:timeout -pno:xdist",
            "pool.py": "from concurrent.futures import ThreadPoolExecutor as make",
            "test_a.py": "def test_here(): pass\ndef test_there(shardkv_seed): assert shardkv_seed == 4",
            "test_b.py": "def test_here(): pass",
        }
    )
    said = project.pytest("--shardkv-sim-executor=pool:make --shardkv-sim-seed=4")
    assert result(said) == "3 passed", said


IN_A_CLASS = """
import pytest, trio
ONE = dict(ctrl_peers=1, groups=1, replicas=1, shards=1)

@pytest.fixture
async def cluster(shardkv_both):
    async with shardkv_both(**ONE) as started:
        yield started

class TestIt:
    def setup_method(self):
        self.setups = getattr(self, "setups", 0) + 1

    @pytest.fixture(autouse=True)
    async def checked(self, cluster, request):
        async with cluster.workload() as request.instance.load:
            yield

    async def test_workload(self):
        await trio.sleep(0.5)
        assert self.load.history

class TestOwnCluster(TestIt):
    test_workload = None

    @pytest.fixture
    def checked(self):
        pass

    async def test_own_cluster(self, shardkv_both):
        async with shardkv_both(**ONE):
            assert vars(self) == {"setups": 1}

    @pytest.mark.sim_cluster_sweep("server-1-0", points="save.*", most=1)
    async def test_repeated(self, shardkv_both):
        async with shardkv_both(**ONE) as cluster, cluster.client() as kv:
            await kv.put("key", b"")
        assert vars(self) == {"setups": 1}
"""


@pytest.mark.slow
@pytest.mark.process
def test_async_fixtures_of_a_class_share_the_instance_of_its_test(project: Project) -> None:
    project.write({"test_it.py": IN_A_CLASS})
    said = project.pytest("-k '[sim or test_workload'", "shardkv pytest_trio.plugin")
    assert result(said) == "4 passed, 1 deselected"


@pytest.mark.slow
def test_a_trio_that_cannot_be_imported_fails_only_simulated_tests(project: Project) -> None:
    project.write(
        {"trio.py": "raise ImportError", "test_it.py": "def test_theirs(): pass\nasync def test_ours(world): pass"}
    )
    assert result(project.pytest("")) == "1 passed, 1 error"


OTHER_TRIO = """
import trio
del trio._core._run.Deadlines, trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING

from shardkv.testing import History

def test_theirs(shardkv_cluster):
    assert History

async def test_ours(world):
    pass
"""


@pytest.mark.slow
def test_a_trio_with_other_private_names_fails_only_simulated_tests(project: Project) -> None:
    project.write({"test_it.py": OTHER_TRIO})
    said = project.pytest("")
    assert result(said) == "1 passed, 1 error"
    assert re.search(
        r"^shardkv cannot simulate with Trio .*: install an older Trio or a newer shardkv$", said, re.MULTILINE
    )


NEEDS = """
import pytest
ONE = dict(ctrl_peers=1, groups=1, replicas=1, shards=1)

@pytest.fixture
async def cluster(shardkv_both):
    async with shardkv_both(**ONE) as started:
        yield started

@pytest.mark.trio
async def test_theirs(): pass

async def test_both(cluster): pass

@pytest.mark.usefixtures("cluster")
async def test_further(): pass

async def test_world(world): pass

@pytest.mark.sim_sweep
def test_sweep(world): pass

@pytest.mark.sim_cluster_sweep
def test_crashes(shardkv_sim): pass
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "options", "failing"),
    [
        ("_arg2fixturedefs|_fixture_defs|_genfunctions|_initrequest", "", "world sweep crashes"),
        ("_fixtureinfo", "", "both further world sweep crashes"),
        ("runtestprotocol", "--shrink -k 'theirs or world'", "world"),
    ],
)
def test_a_pytest_with_other_private_names_fails_only_the_tests_that_need_them(
    tmp_path: Path, names: str, options: str, failing: str
) -> None:
    packages = tmp_path / ".packages"
    shutil.copytree(Path(_pytest.__file__).parent, packages / "_pytest")
    for file in packages.rglob("*.py"):
        text, count = re.subn(rf"\b({names})\b", r"\1_renamed", file.read_text())
        if count:  # the others keep their bytecode
            file.write_text(text)
    project = Project(tmp_path, packages)
    project.write({"test_it.py": NEEDS})
    said = project.pytest(f"-v -k 'not [real' {options}", "shardkv pytest_trio.plugin")
    outcomes = dict(re.findall(r"^test_it.py::test_(\w+)\S* ([A-Z]+) ", said, re.MULTILINE))
    assert [name for name, word in outcomes.items() if word != "PASSED"] == failing.split(), said
    assert outcomes["theirs"] == "PASSED" and "SKIPPED" not in said and "INTERNALERROR" not in said, said
    assert said.count("install an older pytest or a newer shardkv") >= len(failing.split()), said
