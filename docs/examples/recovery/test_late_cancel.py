"""A new leader must end a change from its records alone: the shard has arrived, its source is down, and a cancel comes.

`churn` only pauses the other groups, and draws such a situation by chance.
"""

from functools import partial

import trio

from shardkv.testing import ClusterFactory

CONTROLLER = "server-0-0"  # the only one, so that no successor ends the change before the other faults are in place


async def test_a_new_leader_ends_a_change_while_its_source_is_down(shardkv_both: ClusterFactory) -> None:
    async with shardkv_both(ctrl_peers=1, replicas=1, shards=1) as cluster, cluster.workload():
        control = cluster.controller_client()
        before = await control.query()
        source = before.shards[0]
        (target,) = before.groups.keys() - {source}
        request = control.request_id()

        async with trio.open_nursery() as nursery:
            async with cluster.crash_at(CONTROLLER, "move.install.done"):
                nursery.start_soon(partial(control.move, 0, target, request=request))
            nursery.cancel_scope.cancel()  # a repeated request would remind the new leader of the change
        await cluster.kill(f"server-{source}-0")
        cluster.pause(f"server-{target}-0")  # or the change would end before the cancel
        await cluster.start(CONTROLLER)
        await control.cancel(request)
        cluster.resume(f"server-{target}-0")

        with trio.fail_after(30):
            while (await control.status())["cleaned"] == before.num:
                await trio.sleep(0.1)
        assert (await control.query()).shards[0] == target, "the move was undone after the target had the shard"

        # The source still has its old copy. That it must be deleted has to survive another restart.
        await cluster.kill(CONTROLLER)
        await cluster.start(CONTROLLER)
        await cluster.start(f"server-{source}-0")
        with trio.fail_after(30):
            while (await control.status())["left"]:
                await trio.sleep(0.1)
