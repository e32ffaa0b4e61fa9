"""`up` waits for its first configuration while shards are being created."""

import pytest
import trio

from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client
from shardkv.tools.common.progress_limit import run_while_progressing


async def test_work_may_take_longer_than_the_limit_only_while_it_progresses(autojump_clock):
    async def count():
        return min(int(trio.current_time()), 500)

    await run_while_progressing(lambda: trio.sleep(400), count, 60)
    with pytest.raises(trio.TooSlowError):
        await run_while_progressing(trio.sleep_forever, count, 60)
    assert trio.current_time() == 560


async def test_an_error_of_the_work_is_not_wrapped():
    async def work():
        raise ClusterError("full")

    with pytest.raises(ClusterError):
        await run_while_progressing(work, trio.sleep_forever, 60)


@pytest.mark.slow
@pytest.mark.process
async def test_each_served_shard_counts_once(tmp_path):
    cluster = LocalCluster(tmp_path)
    try:
        await cluster.up(Layout(ctrl_peers=1, groups=2, replicas=1, shards=5))
        async with open_rpc_client(cluster.manifest.cluster, cluster.manifest.token) as rpc:
            with trio.fail_after(60):  # a status may be cached, or late
                while await cluster._count_shards(rpc) != 5:
                    await trio.sleep(0.1)
    finally:
        await cluster.kill_all()
