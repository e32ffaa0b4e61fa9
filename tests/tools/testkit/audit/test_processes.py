"""Real peers are audited even if the test handles the cluster's files."""

import shutil

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.process]


async def test_the_audit_goes_on_in_a_restored_copy_of_the_whole_directory(shardkv_cluster, tmp_path):
    async with shardkv_cluster(ctrl_peers=1, groups=1, replicas=1, shards=1) as cluster:
        for starts_one_first in (False, True):
            for peer in cluster.addresses():
                await cluster.kill(peer)
            shutil.copytree(cluster.folder.rename(tmp_path / f"old-{starts_one_first}"), cluster.folder)
            if starts_one_first:
                await cluster.start("server-0-0")
            await cluster.up(cluster.layout)
    assert [result.start for result in cluster._audit.results().restarts] == [2, 2, 3, 3]
