"""Stop a peer at two points: nest two blocks of `pause_at`, and resume the peer after the inner one.

The cluster has only one controller, because a real leader that is replaced during the first pause may never reach the
second point. The outer block then fails. It also fails if it ends while the peer is still at the first point.
"""

import trio

from shardkv.testing import ClusterFactory


async def test_a_leader_stops_twice(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(ctrl_peers=1, replicas=1, shards=2) as cluster, trio.open_nursery() as nursery:
        async with cluster.pause_at("server-0-0", "move.freeze.done"):
            async with cluster.pause_at("server-0-0", "move.freeze.begin"):
                nursery.start_soon(cluster.controller_client().leave, [2])
            cluster.resume("server-0-0")
        cluster.resume("server-0-0")
