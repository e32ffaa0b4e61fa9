"""Simulated disks as real directories."""

import os
from unittest import mock

import pytest

from shardkv.store.engine import CannotOpen
from shardkv.testing import start_cluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate


@pytest.fixture
def groups():
    async def main(world):
        return (await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1))._raft_groups()

    return simulate(main)


def test_copies_are_not_synced(groups, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", fsync := mock.Mock())
    assert write_directories(groups, tmp_path / "new") == [tmp_path / "new/server-0-0", tmp_path / "new/server-1-0"]
    fsync.assert_not_called()


def test_a_copy_is_not_overwritten(groups, tmp_path):
    write_directories(groups, tmp_path)
    with pytest.raises(CannotOpen, match="log exists already"):
        write_directories(groups, tmp_path)
