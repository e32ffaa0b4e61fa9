"""A test that changes a copy of a simulated disk has made a mistake only if it then starts that peer."""

import shutil

import pytest

from shardkv.testing import ClusterError, start_cluster
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.support.inner_pytest import run_test_file

pytestmark = pytest.mark.virtual

ONE = {"ctrl_peers": 1, "groups": 1, "replicas": 1, "shards": 1}
NAME = "server-1-0"


def test_a_copy_may_be_deleted_after_its_peers_start_and_before_that_of_another():
    async def main(world):
        cluster = await start_cluster(world, **ONE)
        await cluster.kill(NAME)
        disk = await cluster.disk(NAME)
        await cluster.start(NAME)
        shutil.rmtree(disk.directory)
        await cluster.kill("server-0-0")
        await cluster.start("server-0-0")
        assert await cluster.client().put("key", b"value") == 1

    simulate(main, seed=1)


@pytest.mark.parametrize("by_its_group", [False, True])
def test_the_start_of_a_peer_whose_copy_was_changed_is_refused(by_its_group):
    async def main(world):
        cluster = await start_cluster(world, **ONE)
        await cluster.kill(NAME)
        ((await cluster.disk(NAME)).directory / "log/data.mdb").write_bytes(b"")
        with pytest.raises(ClusterError, match=f"has changed a copy of the disk of {NAME}"):
            cluster._group(1).start() if by_its_group else await cluster.start(NAME)

    simulate(main, seed=1)


SUITE = f"""
import shutil, pytest
from shardkv.testing import start_cluster

@pytest.mark.sim_cluster_sweep({NAME!r}, points="save.*", most=1)
async def test_swept(world):
    cluster = await start_cluster(world, **{ONE})
    shutil.rmtree((await cluster.disk({NAME!r})).directory)
    cluster.sweep_from_here()
    await cluster.client().put("key", b"value")

async def test_for_both_clusters(shardkv_both):
    async with shardkv_both(**{ONE}) as cluster:
        shutil.rmtree((await cluster.disk({NAME!r})).directory)
"""


@pytest.mark.slow
def test_a_restart_by_a_sweep_is_no_mistake_but_a_test_for_both_clusters_may_change_no_copy(tmp_path):
    said = run_test_file(tmp_path, SUITE, "-k", "not real", others=True)
    assert "1 passed, 1 deselected in" in said and "FAILED test_suite.py::test_for_both_clusters" in said, said
    assert "has changed a copy" in said
