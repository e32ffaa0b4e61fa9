"""In a cluster test, the fixtures that pytest-trio would leave out run."""

import pytest

from tests.support.inner_pytest import failure_reports, run_pytest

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
    yield
    raise AssertionError("the check " + "has run")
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

async def test_second_cluster(shardkv_both):
    async with shardkv_both(**ONE):
        pass

class TestOwnLayout:
    @pytest.fixture
    def checked(self):
        pass

    async def test_overrides(self, shardkv_both, steps):
        async with shardkv_both(**ONE):
            assert not steps
""",
    "test_unrelated.py": """
import pytest

@pytest.fixture
def asks_late(request):
    request.getfixturevalue("unrelated")

async def test_late(shardkv_both, asks_late):
    pass

@pytest.mark.usefixtures("unrelated")
async def test_both(shardkv_both):
    pass

@pytest.mark.trio
@pytest.mark.usefixtures("unrelated")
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
def test_every_fixture_of_a_cluster_test_runs_and_a_second_cluster_is_refused(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    output = run_pytest(tmp_path, "-W", "error", "-k", "not [real", others=True).stdout
    reports = failure_reports(output)
    assert "5 failed, 5 passed" in output, output
    assert "the history is not linearizable" in reports["test_loses_a_write[sim]"]
    assert "fixtures from autouse or usefixtures: checked" in reports["test_loses_a_write[sim]"]
    assert "override it for this test" in reports["test_second_cluster[sim]"]
    for test in ("test_late[sim]", "test_both[sim]", "test_processes"):
        assert "the check has run" in reports[test]
