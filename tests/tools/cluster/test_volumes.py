"""Directories as machines have them: with files that the system has left, and with a service's user as their owner."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest

import shardkv
from shardkv.embedded import open_folder
from shardkv.peer.raft_replica import create_peer_directory
from shardkv.store.directory import chown_new_paths_like_parent, make_directory, take_ownership
from shardkv.tools.backup.folder import require_empty_folder
from shardkv.tools.cluster.files.claim import non_cluster_file_names
from shardkv.tools.cluster.files.peer_directory import has_no_peer_data, set_aside
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import has_data
from shardkv.tools.inspect.copies.repair import repair_peer
from shardkv.tools.serve import _create_first_disk
from tests.support.cli import call

SERVICE = 4711, 4712
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")


def run(*words: str | Path) -> None:
    done = call(*words)
    assert done.exit_code == 0, done.output


def give_to_the_service(folder: Path) -> None:
    for path in (folder, *folder.rglob("*")):
        os.chown(path, *SERVICE)


def of_others(folder: Path) -> list[Path]:
    return [path for path in (folder, *folder.rglob("*")) if (path.lstat().st_uid, path.lstat().st_gid) != SERVICE]


def test_a_new_volume_is_empty_for_peers_clusters_restores_and_stores(tmp_path: Path) -> None:
    for name in ("lost+found", ".snapshot/hourly.0", "System Volume Information"):
        (tmp_path / name).mkdir(parents=True)
    for name in (".bashrc", ".ash_history", ".DS_Store", "nohup.out", "aquota.user"):
        (tmp_path / name).touch()
    assert has_no_peer_data(tmp_path) and not has_data(tmp_path) and not non_cluster_file_names(tmp_path)
    require_empty_folder(tmp_path)
    open_folder(tmp_path).close()


def test_what_fsck_has_found_is_not_taken_for_empty(tmp_path: Path) -> None:
    (volume := tmp_path / "server-1-0").joinpath("lost+found", "#12").mkdir(parents=True)
    assert not has_no_peer_data(volume) and has_data(volume)
    for check in (require_empty_folder, open_folder):
        with pytest.raises(shardkv.Refused, match=r"lost\+found"):
            check(volume)
    assert "server-1-0/lost+found" in call("up", "--detach", "--dir", tmp_path).stderr


def test_a_trash_folder_is_not_taken_for_empty(tmp_path: Path) -> None:
    (tmp_path / ".Trash-0/files/log").mkdir(parents=True)
    assert not has_no_peer_data(tmp_path)


def test_the_owners_lock_is_not_written_through_a_link(tmp_path: Path) -> None:
    (tmp_path / "other").write_text("kept")
    (tmp_path / "owner.lock").symlink_to("other")
    with pytest.raises(OSError, match="symbolic links"):
        take_ownership(tmp_path)
    assert (tmp_path / "other").read_text() == "kept"


@pytest.mark.parametrize("command", ["serve --new", "up", "init", "repair"])
def test_the_folders_that_a_command_creates_above_its_data_are_durable(tmp_path: Path, monkeypatch, command) -> None:
    folder, synced = tmp_path / "srv/shardkv/data", set()

    def note_names(handle: int) -> None:
        if stat.S_ISDIR(os.fstat(handle).st_mode):
            synced.update(entry.name for entry in os.scandir(handle))

    monkeypatch.setattr("shardkv.store.directory.sync_descriptor", note_names)
    manifest = Layout().local_manifest()
    if command == "serve --new":
        _create_first_disk(manifest.settings(folder, 1, 0), create_peer_directory)
    elif command == "up":
        with LocalCluster(folder).locked():
            pass
    elif command == "init":
        run("init", "--out", folder, "--ctrl", "127.0.0.1:1", "--group", "127.0.0.1:2")
    else:
        create_peer_directory(settings := manifest.settings(tmp_path / "old", 1, 0))
        repair_peer(settings.directory, folder / "repaired", unsafe=False)
    assert synced >= {"srv", "shardkv", "data"}
    (ordinary := tmp_path / "ordinary").mkdir()
    if command != "repair":  # the peers' users must be able to reach their own files
        assert {path.stat().st_mode for path in (folder, *folder.parents[:2])} == {ordinary.stat().st_mode}


def test_a_folder_can_be_created_in_one_that_its_user_may_not_read(tmp_path: Path, monkeypatch) -> None:
    def refuse(path: Path) -> None:
        raise PermissionError(13, "Permission denied", str(path))

    synced = []
    monkeypatch.setattr("shardkv.store.directory.sync_directory", refuse)  # root could read it whatever its mode
    monkeypatch.setattr(os, "sync", lambda: synced.append((tmp_path / "cluster").is_dir()))
    with LocalCluster(tmp_path / "cluster").locked():
        assert synced == [True]


@as_root
def test_root_gives_away_only_what_it_has_just_created(tmp_path: Path) -> None:
    old, link, shared = (tmp_path / name for name in ("old", "link", "shared"))
    shared.mkdir()
    shared.chmod(0o1777)
    give_to_the_service(tmp_path)
    old.touch()
    with chown_new_paths_like_parent(old, link, tmp_path / "missing"):
        link.symlink_to(old)
    os.chown(shared, 0, 0)
    make_directory(shared / "like", like=tmp_path)
    os.chown(shared, *SERVICE)
    make_directory(shared / "new")
    assert sorted(of_others(tmp_path)) == [old, shared / "like", shared / "new"]


@as_root
def test_a_store_that_root_creates_shrinks_backs_up_and_restores(tmp_path: Path) -> None:
    (home := tmp_path / "home").mkdir()
    give_to_the_service(home)
    assert open_folder(home / "a/store").shrink()
    run("backup", home / "backup", "--dir", home / "a/store")  # this creates LMDB's lock file again
    run("restore", home / "backup", "--folder", home / "b/store")
    run("init", "--out", home / "c/files", "--ctrl", "127.0.0.1:1", "--group", "127.0.0.1:2")
    assert of_others(home) == []


@as_root
@pytest.mark.slow
def test_a_peers_directory_keeps_its_owner_in_a_folder_of_root(tmp_path: Path) -> None:
    settings = Layout().local_manifest().settings(tmp_path, 1, 0)
    create_peer_directory(settings)
    give_to_the_service(settings.directory)
    set_aside(settings.directory)
    create_peer_directory(settings)
    run("inspect", "repair", settings.directory, tmp_path / "repaired")
    assert of_others(settings.directory) == of_others(tmp_path / "repaired") == []


@as_root
def test_root_runs_and_heals_the_cluster_of_a_service(used_disks) -> None:
    folder = used_disks.folder
    for name in ("run", "logs"):
        shutil.rmtree(folder / name, ignore_errors=True)
    give_to_the_service(folder)
    for line in ("up --detach", "peer kill server-2-0", "peer replace server-2-0", "token add of-root", "down"):
        subprocess.run([sys.executable, "-m", "shardkv", *line.split(), "--dir", folder], check=True, timeout=120)
    assert of_others(folder) == []
