"""The names of peers, and what a client reads of a cluster's directory."""

import errno
from dataclasses import replace

import pytest

from shardkv.peer.put_back import find_disk
from shardkv.peer.rescue_marker import is_sole_copy_and_marked
from shardkv.places import (
    MANIFEST_FILE,
    RESCUED_PREFIX,
    newest_rescued_copy,
    parse_peer_name,
    peer_directories,
    peer_name,
    read_controllers_and_cluster_id,
    settings_file,
)
from shardkv.tools.cluster.files.settings import write_manifest
from shardkv.tools.cluster.layout import Layout
from tests.support.listings import failing_listing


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


def test_only_a_missing_permission_hides_the_peers_of_a_folder(tmp_path):
    with failing_listing(tmp_path, errno.EACCES):
        assert peer_directories(tmp_path) == []
    with failing_listing(tmp_path), pytest.raises(OSError, match="Input/output"):
        peer_directories(tmp_path)


@pytest.mark.parametrize("unlisted", [".", f"{RESCUED_PREFIX}1"])
def test_no_disk_is_chosen_while_a_rescued_copy_may_be_hidden(tmp_path, unlisted):
    copy = tmp_path / f"{RESCUED_PREFIX}1"
    (copy / "state").mkdir(parents=True)
    (copy / "state/data.mdb").touch()
    assert newest_rescued_copy(tmp_path) == copy
    with failing_listing(tmp_path / unlisted):
        with pytest.raises(OSError, match="Input/output"):
            find_disk(tmp_path)
        # These only word a message, such as the last one of a peer.
        assert newest_rescued_copy(tmp_path) is None
        assert not is_sole_copy_and_marked(copy)
