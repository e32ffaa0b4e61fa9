"""Fixtures that pytest-trio would leave out either run, or get one remark."""

import re
import runpy
import warnings
from contextlib import asynccontextmanager
from functools import partial

import pytest

from shardkv.tools.pytest_plugin.cluster_starts import cluster_starters
from tests.support.inner_pytest import run_pytest

FILES = {
    "conftest.py": """
import pytest
ONE = dict(ctrl_peers=1, groups=1, replicas=1, shards=1)

@pytest.fixture
def steps():
    return []

@pytest.fixture
async def cluster(shardkv_both):
    async with shardkv_both(**ONE) as started:
        yield started

@pytest.fixture
async def unrelated(nursery):
    raise AssertionError("it must not run")
""",
    "test_runs.py": """
import pytest, trio
from conftest import ONE

@pytest.fixture(autouse=True)
async def checked(cluster, steps):
    async with cluster.workload() as load:
        steps.append(load)
        yield

@pytest.fixture
def sync_user(cluster, steps):
    steps.append("sync")

@pytest.mark.usefixtures("sync_user")
async def test_both_have_run(steps):
    assert len(steps) == 2 and "sync" in steps
    await trio.sleep(1)

@pytest.fixture
async def argument(cluster, steps):
    assert steps, "the workload has begun"

async def test_autouse_comes_first(argument):
    await trio.sleep(1)

async def test_named_runs_once(checked, steps):
    assert len(steps) == 1
    await trio.sleep(1)

async def test_loses_a_write(cluster, steps):
    async with cluster.client() as kv:
        await kv.delete(steps[0].history[0].key)
    await trio.sleep(1)

async def test_own_cluster(shardkv_both, steps):
    async with shardkv_both(**ONE):
        assert not steps
""",
    "test_remarks.py": """
import pytest

@pytest.fixture(autouse=True)
def sync_unrelated(unrelated):
    pass

@pytest.fixture
async def late(cluster):
    raise AssertionError("it must not run")

@pytest.fixture
def asks_late(request):
    request.getfixturevalue("late")

async def test_both(cluster, asks_late):
    pass

@pytest.mark.trio
async def test_processes(shardkv_cluster):
    pass
""",
    "test_theirs.py": """
import pytest

@pytest.mark.trio
@pytest.mark.usefixtures("unrelated")
async def test_without_shardkv():
    pass
""",
}


@pytest.mark.slow
def test_a_fixture_of_the_cluster_runs_and_any_other_gets_one_remark(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    output = run_pytest(tmp_path, "-W", "error", "-k", "not [real", others=True).stdout
    assert "1 failed, 7 passed" in output and "FAILED test_runs.py::test_loses_a_write[sim]" in output, output
    assert "the history is not linearizable" in output and "fixtures from autouse or usefixtures: checked" in output
    assert sorted(
        re.findall(r"^(.*): the fixture `(\w+)` has not run: (\w+ \w+|pytest-trio)", output, re.MULTILINE)
    ) == [
        ("test_remarks.py::test_both[sim]", "late", "pytest-trio"),
        ("test_remarks.py::test_both[sim] and 1 more", "sync_unrelated", "pytest-trio"),
        ("test_runs.py::test_own_cluster[sim]", "checked", "it would"),
    ]


def test_a_start_of_a_cluster_is_seen_through_factory_fixtures():
    def sync_factory(shardkv_both):
        return partial(shardkv_both, groups=1)

    async def async_factory(shardkv_both):
        yield lambda: shardkv_both(groups=1)

    async def cluster(sync_factory):
        async with sync_factory() as started:
            yield started

    async def other_cluster(async_factory):
        async with async_factory() as started:
            yield started

    async def late(request):
        async with request.getfixturevalue("shardkv_both")():
            yield

    async def killer(cluster):
        return cluster.kill

    async def only_names_it(shardkv_both, killer):
        await killer("server-1-0")

    functions = {function.__name__: [function] for function in locals().copy().values()}
    assert cluster_starters(functions, functions.keys() - {"sync_factory"}) == {"cluster", "other_cluster", "late"}


def test_a_fixture_that_starts_a_cluster_and_yields_a_function_is_no_factory():
    async def connect(shardkv_both):
        async with shardkv_both() as cluster:
            yield cluster.client

    async def connect_by_stack(shardkv_both, stack):
        return (await stack.enter_async_context(shardkv_both())).client

    async def factory(shardkv_both):
        @asynccontextmanager
        async def start():
            async with shardkv_both() as cluster:
                yield cluster

        return start

    async def client(connect, connect_by_stack):
        async with connect() as kv, connect_by_stack():
            yield kv

    async def cluster(factory):
        async with factory() as started:
            yield started

    functions = {function.__name__: [function] for function in locals().copy().values()}
    assert cluster_starters(functions, functions.keys()) == {"connect", "connect_by_stack", "cluster"}


@pytest.mark.parametrize("action", ["error", "always"])
def test_a_warning_about_the_source_neither_hides_a_start_nor_is_repeated(tmp_path, action):
    (file := tmp_path / "user.py").write_text(r'async def test(shardkv_both): return shardkv_both(), "\d+"')
    with warnings.catch_warnings(action="ignore"):
        test = runpy.run_path(str(file))["test"]
    with warnings.catch_warnings(record=True, action=action) as caught:
        assert cluster_starters({"test": [test]}, {"test"}) == {"test"}
    assert not caught
