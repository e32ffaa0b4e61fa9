"""The names of peers, and what a client reads of a cluster's directory."""

from dataclasses import replace

import pytest

from shardkv.places import (
    MANIFEST_FILE,
    parse_peer_name,
    peer_directories,
    peer_name,
    read_controllers_and_cluster_id,
    settings_file,
)
from shardkv.tools.cluster.files.settings import write_manifest
from shardkv.tools.cluster.layout import Layout


def test_a_client_reads_what_the_commands_wrote_also_with_keys_of_a_later_release(tmp_path):
    manifest = Layout().local_manifest()
    write_manifest(tmp_path, manifest)
    assert read_controllers_and_cluster_id(tmp_path) == (manifest.controllers, manifest.cluster)
    others = [(gid, address) for gid, group in manifest.groups.items() if gid for address in group.addresses]
    assert read_controllers_and_cluster_id(tmp_path)[0].others == others
    file = tmp_path / MANIFEST_FILE
    file.write_text("later = true\n" + file.read_text())
    assert read_controllers_and_cluster_id(tmp_path) == (manifest.controllers, manifest.cluster)
    groups = {gid: replace(group, active=gid != 2) for gid, group in manifest.groups.items()}
    write_manifest(tmp_path, replace(manifest, groups=groups))
    assert {gid for gid, _ in read_controllers_and_cluster_id(tmp_path)[0].others} == {1}


@pytest.mark.parametrize("name", ["1-0", "server-1", "server-1-0-0", "server-01-0", "server-server-1-0", "server--1-0"])
def test_only_what_peer_name_makes_is_a_name(name):
    assert parse_peer_name(name) is None
    assert parse_peer_name(peer_name(12, 3)) == (12, 3)


def test_the_settings_of_a_peer_are_not_its_directory(tmp_path):
    (tmp_path / "server-1-0").mkdir()
    settings_file(tmp_path, "server-1-0").touch()
    assert peer_directories(tmp_path) == [tmp_path / "server-1-0"]
