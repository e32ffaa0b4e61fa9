"""The level of a cluster that does not run, as its files show it."""

import shutil
from dataclasses import replace

import pytest
from click.testing import CliRunner

from shardkv.ctrler.process import create_controller_directory
from shardkv.peer.raft_replica import create_peer_directory
from shardkv.places import settings_file
from shardkv.raftlog.types import FIRST_LEVEL, HIGHEST_LEVEL
from shardkv.store.directory import DATA_FILE
from shardkv.store.engine import StoreError
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.files.settings import need_manifest, settings_text, write_manifest
from shardkv.tools.cluster.files.stored_level import committed_level, stamped_level
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.procedures.rolling_upgrade import stored_level


def make(folder, level=HIGHEST_LEVEL, store="kvraft"):
    """A stopped cluster of two peers. Its settings name the first level."""
    manifest = Layout(ctrl_peers=1, groups=1, replicas=1, store=store).local_manifest()
    write_manifest(folder, manifest)
    for gid, create in enumerate((create_controller_directory, create_peer_directory)):
        manifest.write_settings(folder, gid)
        create(replace(manifest.settings(folder, gid, 0), level=level))
    return manifest


def set_for_group_1(folder, **changes):
    settings = replace(need_manifest(folder).settings(folder, 1, 0), **changes)
    settings_file(folder, settings.name).write_text(settings_text(settings, folder))


@pytest.mark.parametrize("store", ["kvraft", "kvsrv"])
@pytest.mark.parametrize("level", [FIRST_LEVEL, HIGHEST_LEVEL])
def test_the_data_shows_the_level(tmp_path, level, store):
    manifest = make(tmp_path, level, store)
    assert stamped_level(tmp_path / "server-0-0") == level
    assert committed_level(tmp_path / "server-0-0", bytes(16), "server-0-0") is None
    assert stored_level(tmp_path, manifest) == (level, ())


def test_upgrade_says_if_the_level_rests_on_settings_alone(tmp_path):
    make(tmp_path)
    set_for_group_1(tmp_path, level=HIGHEST_LEVEL)
    result = CliRunner().invoke(cli, ["upgrade", "--dir", str(tmp_path)])
    assert result.exit_code == 0 and "only settings" not in result.output
    shutil.rmtree(tmp_path / "server-1-0")
    result = CliRunner().invoke(cli, ["upgrade", "--dir", str(tmp_path)])
    assert result.exit_code == 0 and "for group 1, only settings" in result.stderr


def test_the_directory_with_the_peers_name_counts_if_its_path_has_another_peers_data(tmp_path):
    manifest = make(tmp_path)
    set_for_group_1(tmp_path, level=FIRST_LEVEL, directory=tmp_path / "server-0-0")
    assert stored_level(tmp_path, manifest) == (HIGHEST_LEVEL, ())
    shutil.rmtree(tmp_path / "server-1-0")
    assert stored_level(tmp_path, manifest) == (FIRST_LEVEL, (1,))


def test_damage_in_another_peers_data_does_not_matter_but_in_its_own_log_it_does(tmp_path):
    manifest = make(tmp_path)
    other = shutil.copytree(tmp_path / "server-0-0", tmp_path / "other")
    (other / "state" / DATA_FILE).write_bytes(b"damaged")
    set_for_group_1(tmp_path, level=FIRST_LEVEL, directory=other)
    assert stored_level(tmp_path, manifest) == (HIGHEST_LEVEL, ())
    (tmp_path / "server-1-0" / "log" / DATA_FILE).write_bytes(b"damaged")
    with pytest.raises(StoreError):
        stored_level(tmp_path, manifest)
