import pytest
import trio

from shardkv import disks


@pytest.mark.trio
async def test_a_killed_controller_finishes_its_change(shardkv_cluster):
    async with shardkv_cluster(ctrl_peers=1, groups=2, replicas=1) as cluster:
        controller = disks.open(cluster.folder).peers["server-0-0"]
        await cluster.kill("server-1-0")  # the change needs group 1, so it cannot end
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.controller_client().leave, [2])
            while controller.state().next_configuration is None:
                await trio.sleep(0.05)
            await cluster.kill("server-0-0")
            nursery.cancel_scope.cancel()
        before = controller.state()
        assert (before.configuration.num, before.next_configuration.num) == (1, 2)

        await cluster.up(cluster.layout)
        while controller.state().configuration.num == 1:
            await trio.sleep(0.05)
        assert controller.state().configuration == before.next_configuration
        assert controller.state(before.index) == before
        assert not controller.starts()[-1].clean
