"""The fixture `shardkv_both` in users' suites, and faults without effect with the other fixtures."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys

import pytest
from pytest_trio.plugin import TrioFixture

from shardkv import disks
from shardkv.tools.cluster.fork_server import PEER_MODULES, ForkServer
from shardkv.tools.pytest_plugin.trio_fixtures import patch_pytest_trio
from tests.support.inner_pytest import failure_reports, run_pytest, run_test_file, use_installed_tools
from tests.support.pages import ROOT, SAVED

pytestmark = pytest.mark.slow

EXAMPLE = ROOT / "docs/examples/controllers/test_controllers.py"
HEAD = """
import shutil, pytest, trio
from shardkv.testing import start_cluster
ONE = dict(ctrl_peers=1, groups=1, replicas=1, shards=1)

@pytest.fixture
async def cluster(shardkv_both):
    async with shardkv_both(**ONE) as started:
        yield started

@pytest.fixture
async def tidy():
    yield
    print("torn", "down")
"""


@pytest.mark.parametrize("half", [pytest.param("real", marks=pytest.mark.process), "sim"])
@pytest.mark.parametrize(("file", "count"), [(EXAMPLE.name, 11), ("test_controller_faults.py", 6)])
def test_the_example_passes(tmp_path, half, file, count):
    shutil.copy(EXAMPLE.with_name(file), tmp_path / "test_it.py")
    said = run_pytest(tmp_path, "-W", "error", "-k", f"[{half}", others=True).stdout
    assert f"{count} passed" in said and "shardkv remarks" not in said, said


@pytest.mark.process
@pytest.mark.real_starts
def test_real_peers_need_no_simulator_leave_no_token_and_restart_without_imports(tmp_path, monkeypatch):
    monkeypatch.delenv("SHARDKV_TOKEN")
    (tmp_path / "test_it.py").write_text("""
import os, sys
ONE = dict(ctrl_peers=1, groups=1, replicas=1, shards=1)

async def test_both(shardkv_both, monkeypatch):
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")  # a peer then lists its imports in its log
    async with shardkv_both(**ONE) as cluster:
        await cluster.kill("server-0-0")
        await cluster.start("server-0-0")
        await cluster.settle()
    lines = (cluster.folder / "logs/server-0-0.jsonl").read_text().splitlines()
    assert not [line for line in lines if line.startswith("import time:") and "shardkv" in line]

def test_real_cluster(shardkv_cluster):
    with shardkv_cluster(**ONE):
        pass

def test_real_imports():
    assert "SHARDKV_TOKEN" not in os.environ
    assert not {"asyncio", "shardkv.tools.testkit.world", "shardkv.tools.testkit.sim_cluster.world"} & {*sys.modules}
""")
    others_with_asyncio = ("-p", "no:anyio", "-p", "no:debugging")  # pdb imports it
    said = run_pytest(tmp_path, "-k", "real", *others_with_asyncio, others=True).stdout
    assert "3 passed" in said and "1 of 1 restarts fully audited" in said, said


@pytest.mark.slow
@pytest.mark.process
def test_a_cluster_that_outlives_the_test_that_started_it_keeps_its_token(tmp_path, monkeypatch):
    monkeypatch.setenv("SHARDKV_TOKEN", "ab" * 32)
    (tmp_path / "test_it.py").write_text("""
import os, pytest, shardkv
from shardkv.testing import ProcessCluster

@pytest.fixture(scope="class")
def shared(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("shared"), ctrl_peers=1, groups=1, replicas=1, shards=1) as cluster:
        yield cluster

class TestShared:
    def test_first(self, shardkv_cluster, request):
        assert "ab" * 32 not in (request.getfixturevalue("shared").folder / "admin.token").read_text()

    def test_later(self, shared):
        with shardkv.connect_sync(shared.controllers) as kv:
            kv.put("k", b"v", deadline_s=60)

def test_afterwards():
    assert os.environ["SHARDKV_TOKEN"] == "ab" * 32
""")
    said = run_pytest(tmp_path).stdout
    assert "3 passed" in said, said


@pytest.mark.slow
def test_a_patched_clock_in_the_first_world_leaves_later_worlds_their_own(tmp_path):
    (tmp_path / "test_it.py").write_text("""
import time, pytest, trio
from shardkv.testing import Cluster

@pytest.fixture
def frozen(monkeypatch):
    monkeypatch.setattr(time, "time", lambda: 1000.0)

async def test_first(frozen, world):
    await trio.sleep(1)

async def test_second(world):
    began = time.time()
    await trio.sleep(120)
    assert time.time() > began + 119
""")
    said = run_pytest(tmp_path).stdout
    assert "2 passed" in said, said


@pytest.mark.long  # mypy checks it in `make types`
def test_pyright_accepts_the_example_and_knows_its_types(tmp_path, monkeypatch):
    use_installed_tools("pyright", monkeypatch)
    text = EXAMPLE.read_text() + "        await cluster.kill(0)\n"
    (tmp_path / "program.py").write_text(text)
    (tmp_path / "shardkv").symlink_to(ROOT / "shardkv")
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")  # or it asks the network for a newer version
    options = ["--pythonpath", sys.executable]
    done = subprocess.run([sys.executable, "-m", "pyright", *options, "program.py"], cwd=tmp_path, capture_output=True)
    assert re.findall(rb"program\.py:(\d+):.*error", done.stdout) == [b"%d" % text.count("\n")], done


def test_a_fixture_and_its_override_start_in_a_fixed_order(monkeypatch):
    patch_pytest_trio(monkeypatch)
    chain = [TrioFixture("same", None, {})]
    for number in range(9):
        chain.append(TrioFixture("same", None, {"same": chain[-1]}, is_test=number == 8))
    assert chain[-1].register_and_collect_dependencies() == chain


def test_the_page_begins_with_the_first_test_of_the_example():
    (_, text), *_ = SAVED.findall((ROOT / "docs/testing/controllers.md").read_text())
    assert text.split("\n\n\n")[1] in EXAMPLE.read_text()


FAILING = """
async def test_fails(cluster, tidy):
    cluster.isolate("server-1-0")
    await cluster.power_cut("server-1-0")
    assert False

@pytest.mark.filterwarnings("default")
async def test_forgets(cluster):
    cluster.kill("server-1-0")
    cluster.crash_at("server-1-0", "reply")
    cluster.controller_client().leave([1])
    cluster.workload()
    number = cluster.controller_client().move(0, 1)
    async with cluster.client() as kv:
        version = kv.put("key", b"")
    with trio.CancelScope() as scope:
        async with cluster.crash_at("server-1-0", "reply"):
            scope.cancel()

def test_other_tests_have_no_patch():
    from pytest_trio.plugin import TrioFixture
    assert TrioFixture.register_and_collect_dependencies.__module__ == "pytest_trio.plugin"

async def test_no_block(shardkv_both): shardkv_both()
async def test_world(cluster, world): pass
async def test_clock(cluster, autojump_clock): pass
def test_plain(shardkv_both): pass
def test_late(request): request.getfixturevalue("shardkv_both")
"""


@pytest.mark.process
def test_a_failure_shows_the_cluster_and_a_mistake_is_a_failure(tmp_path):
    found = failure_reports(said := run_test_file(tmp_path, HEAD + FAILING, others=True))
    assert re.search("7 failed, 1 passed, .*6 errors", said) and "comes too late" in found["test_late"], said
    for half in ("real", "sim"):
        report = found[f"test_fails[{half}]"]
        assert re.findall("the test +-  (.*)", report) == ["isolate server-1-0", "power_cut server-1-0"]
        assert "torn down" in report
        assert re.findall(r": (\w+), term [1-9], commit [1-9]\d*, snapshot [1-9]", report) == ["leader", "down"]
        (folder,) = shlex.split(re.findall("shardkv inspect (.*)", report)[0])
        assert disks.open(folder).verdict().result == "fine"
        for test, text in (
            ("forgets", r"kill\(\) had no effect: it needs `await` .*test_suite.py"),
            ("forgets", r"crash_at\(\) had no effect: it needs `async with` .*test_suite.py"),
            ("forgets", r"leave\(\) had no effect: it needs `await` .*test_suite.py"),
            ("forgets", r"move\(\) had no effect: it needs `await` .*test_suite.py"),
            ("forgets", r"put\(\) had no effect: it needs `await` .*test_suite.py"),
            ("forgets", r"workload\(\) had no effect: it needs `async with` .*test_suite.py"),
            ("forgets", "Cancelled ended the block before server-1-0 reached reply"),
            ("no_block", r"shardkv_both\(\) had no effect"),
            ("world", "cannot be combined with `world`"),
            ("clock", "cannot be combined with `autojump_clock`"),
            ("plain", "needs an `async def` test"),
        ):
            assert re.search(text, found[f"test_{test}[{half}]"])


SWEPT = """
def writer(key):
    async def fixture(cluster):
        async with cluster.client() as kv:
            await kv.put(key, b"")
            yield kv
    return pytest.fixture(fixture, name=key)

a, b, c = map(writer, "abc")

@pytest.mark.sim_cluster_sweep("server-1-0", points="save.*", most=3)
async def test_swept(cluster, a, b, c):
    cluster.sweep_from_here()
    assert await a.add("count", 1) == 1
"""


def test_seeds_and_sweeps_multiply_the_simulated_half_and_repeat_with_several_fixtures(tmp_path):
    said = run_test_file(tmp_path, HEAD + SWEPT, "--sim-seeds", "2", "--sim-twice", others=True)
    assert "2 passed in" in said and "[sim-seed=2]: 3 of " in said, said


OTHERS = """
async def no_await(world, cluster):
    cluster.kill("server-1-0")

async def no_block(world, cluster):
    cluster.crash_at("server-1-0", "reply")

async def no_crash(world, cluster):
    with trio.move_on_after(1):
        async with cluster.crash_at("server-1-0", "reply"):
            pass

async def no_write(world, cluster):
    await cluster.settle()
    await cluster.disk_error("server-1-0")

MISTAKES = pytest.mark.parametrize("mistake", [no_await, no_block, no_crash, no_write])

@MISTAKES
async def test_world(world, mistake):
    await mistake(world, await start_cluster(world, **ONE))

@MISTAKES
def test_sim(shardkv_sim, mistake):
    shardkv_sim(lambda world: test_world(world, mistake))

@pytest.mark.trio
@pytest.mark.parametrize("mistake", [no_await, no_block])
async def test_processes(shardkv_cluster, mistake):
    async with shardkv_cluster(**ONE) as cluster:
        await mistake(None, cluster)

def test_unknown_host(shardkv_sim):
    async def body(world):
        await start_cluster(world, **ONE)
        world.net.isolate("server1-0")
    shardkv_sim(body)

async def test_deleted_folder(world):
    cluster = await start_cluster(world, **ONE)
    await cluster.kill("server-1-0")
    shutil.rmtree(world.net.hosts["server-1-0"].folder)
    await cluster.start("server-1-0")

def test_late_client(shardkv_sim):
    async def body(world):
        cluster = await start_cluster(world, **ONE)
        world.net.isolate("server-0-0")
        await cluster.controller_client().query()
    with pytest.warns(UserWarning, match="has reached the isolated server-0-0"):
        shardkv_sim(body)

@pytest.mark.filterwarnings("default")
async def test_late_host(world):
    await start_cluster(world, **ONE)
    world.net.isolate("server-0-0")
    await (await world.host("later").run(trio.open_tcp_stream, "server-0-0", 7000)).aclose()

async def test_real_in_world(world, shardkv_cluster, tidy, nursery):
    nursery.start_soon(trio.sleep_forever)
    async with shardkv_cluster(): pass

@pytest.mark.sim_limit(5)
async def test_waits(world):
    cluster = await start_cluster(world, **ONE)
    await cluster.kill("server-1-0")
    await cluster.client().get("key")
"""


@pytest.mark.process
def test_a_fault_without_effect_fails_with_the_other_fixtures_too(tmp_path):
    found = failure_reports(said := run_test_file(tmp_path, HEAD + OTHERS, "-W", "ignore", others=True))
    assert "14 failed, 2 passed" in said and "later has reached the isolated server-0-0" in said, said
    for mistake, text, tests in (
        ("no_await", "kill() had no effect: it needs `await`", "world sim processes"),
        ("no_block", "crash_at() had no effect: it needs `async with`", "world sim processes"),
        ("no_crash", "Cancelled ended the block before server-1-0 reached reply", "world sim"),
        ("no_write", "disk_error() had no effect", "world sim"),
    ):
        assert all(text in found[f"test_{test}[{mistake}]"] for test in tests.split()), said
    assert "no host is called 'server1-0'" in found["test_unknown_host"]
    assert "deleted folder of the host server-1-0" in found["test_deleted_folder"]
    assert (
        "cannot run in the virtual time" in found["test_real_in_world"] and "torn down" in found["test_real_in_world"]
    )
    assert "has no deadline" in found["test_waits"]


@pytest.fixture
def preloaded(monkeypatch):
    """The modules that the fork server has been asked to import."""
    modules = []
    load = ForkServer.load

    def note(server, *names):
        modules.extend(names)
        return load(server, *names)

    monkeypatch.setattr(ForkServer, "load", note)
    return modules


async def test_the_fork_server_imports_before_the_cluster_starts(preloaded, shardkv_both):
    is_real = shardkv_both._world is None
    assert (PEER_MODULES[-1] in preloaded) == is_real
    assert ("shardkv.tools.inspect.verbs" in preloaded) != is_real
