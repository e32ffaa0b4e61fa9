"""What the verdict says about a shard that was frozen for a cancelled move."""

import pytest
import trio
from click.testing import CliRunner

from shardkv import disks
from shardkv.tools.cli.inspect.commands import inspect
from shardkv.tools.inspect.report.verdict_text import headline
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.protocol import Freeze, Keep, encode_command

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("reads_in_process")]

FLUSHED_S = 5


@pytest.fixture(scope="module")
def moments(tmp_path_factory):
    """Write the disks before and after a late keep of shard 0, which change 2 has left with its owner."""
    folder = tmp_path_factory.mktemp("moments")

    async def body(world):
        def write(moment):
            write_directories(cluster._raft_groups(), folder / moment)

        cluster = SimCluster(world, service=True)
        cluster.store.start()
        control = cluster.controller_client()
        await control.join({gid: cluster.start_group(gid)._addresses for gid in (1, 2)})
        await control.move(2, 2)
        config = await control.query()
        assert (config.num, config.shards[0]) == (2, 1)
        owner = await cluster._controller().controller.directory.group(1)
        await owner.command(encode_command(Freeze(0, 2, 2, cluster.group(2)._addresses)), deadline_s=10)
        await trio.sleep(FLUSHED_S)
        write("idle")
        await owner.command(encode_command(Keep(4, 2)), deadline_s=10)  # any entry about another shard
        write("busy")
        await trio.sleep(FLUSHED_S)
        cluster.group(1).crash(2)
        await owner.command(encode_command(Keep(0, 2)), deadline_s=10)
        write("kept in the log")
        await trio.sleep(FLUSHED_S)
        write("kept")

    simulate(body)
    return folder


@pytest.mark.parametrize("moment", ["idle", "busy"])
def test_the_headline_names_a_frozen_shard_that_no_change_moves(moments, moment):
    assert "Shard 0 cannot be served while frozen at group 1" in headline(disks.open(moments / moment).verdict())


@pytest.mark.parametrize("moment", ["kept in the log", "kept"])
def test_a_shard_that_is_served_again_is_not_called_frozen(moments, moment):
    assert [one.text for one in disks.open(moments / moment).verdict().findings if "frozen" in one.text] == []


def test_a_lagging_peer_does_not_speak_for_its_group(moments):
    places = [*moments.glob("kept/server-0-*"), moments / "kept/server-1-2"]
    output = CliRunner().invoke(inspect, ["verdict", *map(str, places)], catch_exceptions=False).output
    assert "Configuration 2 is in force" in output and "frozen" not in output
