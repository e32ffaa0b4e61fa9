"""Fixtures that pytest-trio would leave out either run, or get one remark."""

import re

import pytest

from tests.support.inner_pytest import run_pytest

pytestmark = pytest.mark.slow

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


def test_a_fixture_of_the_cluster_runs_and_any_other_gets_one_remark(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    output = run_pytest(tmp_path, "-W", "error", "-k", "not [real", others=True).stdout
    assert "1 failed, 6 passed" in output and "FAILED test_runs.py::test_loses_a_write[sim]" in output, output
    assert "the history is not linearizable" in output
    assert sorted(
        re.findall(r"^(.*): the fixture `(\w+)` has not run: (\w+ \w+|pytest-trio)", output, re.MULTILINE)
    ) == [
        ("test_remarks.py::test_both[sim]", "late", "pytest-trio"),
        ("test_remarks.py::test_both[sim] and 1 more", "sync_unrelated", "pytest-trio"),
        ("test_runs.py::test_own_cluster[sim]", "checked", "it would"),
    ]
