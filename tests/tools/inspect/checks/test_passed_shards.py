"""An old copy of a group is noticed even if each shard that it has missed has left the group again."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import trio

from shardkv.tools.inspect.consistency_rules import recorded_since
from shardkv.tools.inspect.copies.import_consistency import compare_imported_peers
from shardkv.tools.inspect.disk.read_facts import read_facts
from shardkv.tools.inspect.messages.disk_facts import DiskFacts
from shardkv.tools.inspect.verdict.run_checks import judge
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

pytestmark = pytest.mark.usefixtures("reads_in_process")


def pass_a_shard_through_group_2(folder: Path, shards: int, *, joins_again: bool = False) -> Path:
    """Return the final disks. Those from before shard 0 went to group 2 and back are in `folder / "old"`."""

    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, controllers=1, replicas=1, shards=shards, service=True)
        for gid in (0, 1, 2):
            cluster.group(gid).start()
        controllers = cluster.controller_client()
        await controllers.init({gid: cluster._servers(gid) for gid in (1, 2)})
        await trio.sleep(2)
        write_directories(cluster._raft_groups(), folder / "old")
        await controllers.move(0, 2)
        await controllers.move(0, 1)
        if joins_again:
            await controllers.leave([2])
            await controllers.join({2: cluster._servers(2)})
        await trio.sleep(2)
        write_directories(cluster._raft_groups(), folder / "new")

    simulate(body, seed=1)
    return folder / "new"


def put_back_group_2(folder: Path) -> None:
    shutil.rmtree(folder / "server-2-0")
    shutil.copytree(folder.parent / "old" / "server-2-0", folder / "server-2-0")


def answers(folder: Path) -> tuple[list[str], str]:
    """The verdict's faults, and why an import would refuse these disks."""
    faults = [finding.kind for finding in judge([folder]).findings if finding.severity == "fault"]
    return faults, compare_imported_peers({gid: [folder / f"server-{gid}-0"] for gid in range(3)}).why


@pytest.mark.parametrize("shards", [1, 2], ids=["it had no shard", "it had another shard"])
def test_a_copy_from_before_a_shard_came_and_went_is_old(tmp_path: Path, shards: int) -> None:
    folder = pass_a_shard_through_group_2(tmp_path, shards)
    assert answers(folder) == ([], "")
    put_back_group_2(folder)
    assert answers(folder) == (["old-group"], "group 2 is from before change 3, which took shard 0 from it")


def test_a_group_may_join_again_with_disks_that_never_had_a_shard(tmp_path: Path) -> None:
    folder = pass_a_shard_through_group_2(tmp_path, 1, joins_again=True)
    put_back_group_2(folder)
    assert answers(folder) == ([], "")


def test_a_migrated_group_without_shards_need_not_know_those_that_it_had(tmp_path: Path) -> None:
    folder = pass_a_shard_through_group_2(tmp_path, 1)
    (*_, records) = DiskFacts.from_row(read_facts(folder / "server-0-0")).stages or ()
    native, migrated = (DiskFacts(running=False, shards={}, base=base) for base in (0, 1))
    assert recorded_since(2, [native], records) < records.current <= recorded_since(2, [migrated], records)
