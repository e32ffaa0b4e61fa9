"""A restore writes the states of a new local cluster itself."""

import io
import os
import shutil
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest
from click.testing import CliRunner

from shardkv.config import shard_of
from shardkv.machine.versioned import encode_row
from shardkv.raftlog.types import HIGHEST_LEVEL, ZERO_LOG_ID
from shardkv.tools.backup import first_state, peer_directories
from shardkv.tools.backup.file import BackupReader
from shardkv.tools.backup.spool import BackupSortedByShard
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster import local
from shardkv.tools.cluster.errors import ClusterError, DirectoryBusy
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.procedures import backups
from shardkv.tools.cluster.procedures.backups import BackupKeySource
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.stored_state import open_overlay_replayer
from tests.support import restores
from tests.support.backups import ROWS, WALL_MS, backup_bytes, reader, rows_in_shard, write_shard
from tests.support.restores import assert_is_restored, prepare, started

pytestmark = pytest.mark.medium

LARGE = ROWS | {b"large%d" % n: encode_row(1, bytes([n]) * 600_000) for n in range(6)}


def backup_of(rows):
    return backup_bytes(lambda writer: [write_shard(writer, n, rows_in_shard(rows, n, 3), WALL_MS) for n in range(3)])


def interrupt(folder, is_last_rename, data=None):
    rename = Path.rename

    def renamed(path, target):
        rename(path, target)
        if is_last_rename(target):
            raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(Path, "rename", renamed)
        prepare(folder, data)


@pytest.mark.parametrize(("groups", "replicas"), [(1, 3), (4, 1)])
def test_each_peer_gets_the_keys_of_its_group_in_several_commits(tmp_path, monkeypatch, groups, replicas):
    monkeypatch.setattr(first_state, "MAX_TRANSACTION_BYTES", 1)
    done = Counter()
    cluster = prepare(
        tmp_path, backup_of(LARGE), replicas, groups, progress=lambda step, size: done.update({step: size})
    )
    assert_is_restored(cluster, LARGE)
    assert done["writing"] // 600_000 == done["reading back"] // 600_000 == 6


@pytest.mark.parametrize(("now_ms", "ahead_ms"), [(WALL_MS + 5000, 0), (WALL_MS - 5000, 5000)])
def test_the_clock_of_a_shard_runs_on_although_that_of_the_machine_is_behind(tmp_path, monkeypatch, now_ms, ahead_ms):
    for module in (backups, restores):
        monkeypatch.setattr(module, "wall_ms", lambda: now_ms)
    prepare(tmp_path, backup_of({b"expires": encode_row(1, b"", 2 * WALL_MS)}), replicas=1)
    with open_peer(tmp_path / "server-1-0") as peer, peer.view() as view, open_overlay_replayer(view) as replayer:
        assert view.machine.record(replayer.view, shard_of(b"expires", 3)).ahead_ms == ahead_ms


def test_a_wrong_map_size_is_not_blamed_on_a_kept_state(tmp_path, monkeypatch):
    interrupt(tmp_path, lambda path: path.match("server-1-0/state"))
    monkeypatch.setenv("SHARDKV_MAP_BYTES", "much")
    with pytest.raises(ClusterError, match="must be a number") as raised:
        prepare(tmp_path)
    assert "Move log/" not in str(raised.value)


def test_a_thread_computes_the_same_digest():
    data = backup_of(LARGE)
    with ThreadPoolExecutor(1) as hasher:
        assert BackupReader(io.BytesIO(data), "it", hasher=hasher).verify() == reader(data).verify()


@pytest.mark.parametrize("last", ["server-1-0/state", "server-1-0/log"])
def test_a_later_attempt_gives_the_other_peers_the_same_times(tmp_path, last):
    rows = ROWS | {b"expires": encode_row(1, b"", 2 * WALL_MS)}
    interrupt(tmp_path, lambda path: path.match(last), backup_of(rows))
    assert_is_restored(prepare(tmp_path, backup_of(rows)), rows)


@pytest.mark.parametrize("last", ["server-1-0/state", "server-1-0/log"])
def test_a_group_that_an_earlier_release_has_begun_stays_empty(tmp_path, monkeypatch, last):
    with monkeypatch.context() as earlier:
        earlier.delattr(BackupKeySource, "create_group")
        interrupt(tmp_path, lambda path: path.match(last))
    cluster = prepare(tmp_path)
    assert [started(cluster, name)[0] for name in cluster.manifest.names(1)] == [ZERO_LOG_ID, ZERO_LOG_ID]


def test_a_cluster_of_an_older_level_stays_empty(tmp_path, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(local, "HIGHEST_LEVEL", HIGHEST_LEVEL - 1)
        interrupt(tmp_path, lambda path: path.match("server-0-0/log"))
    assert started(prepare(tmp_path), "server-1-0")[0] == ZERO_LOG_ID


def change_a_value(patch):
    page = BackupSortedByShard.page

    def changed(*arguments):
        found = page(*arguments)
        return found._replace(entries=found.entries.replace(b"empty", b"other"))

    patch.setattr(BackupSortedByShard, "page", changed)


def change_a_copy(patch):
    patch.setattr(peer_directories, "sync_descriptor", lambda handle: os.pwrite(handle, b"wrong", 9000))


@pytest.mark.parametrize(("fault", "text"), [(change_a_value, "other keys"), (change_a_copy, "other bytes")])
def test_a_state_that_reads_back_wrong_never_gets_its_name(tmp_path, monkeypatch, fault, text):
    with monkeypatch.context() as patch, pytest.raises(ClusterError, match=f"read back with {text}"):
        fault(patch)
        prepare(tmp_path)
    assert not list(tmp_path.glob("server-1-*/*"))
    assert_is_restored(prepare(tmp_path))


def test_a_kept_state_is_verified_again_and_the_advice_for_a_corrupt_one_works(tmp_path):
    interrupt(tmp_path, lambda path: path.match("server-1-1/log"))
    file = tmp_path / "server-1-1/state/data.mdb"
    file.write_bytes(file.read_bytes().replace(b"empty", b"other"))
    with pytest.raises(ClusterError, match=r"Move log/ and state/ out of .*server-1-1"):
        prepare(tmp_path)
    for name in ("log", "state"):
        shutil.rmtree(tmp_path / "server-1-1" / name)
    assert_is_restored(prepare(tmp_path))


@pytest.mark.parametrize("peer", ["server-1-0", "server-1-1"])
def test_a_restore_stops_at_the_reserve_of_a_disk_and_frees_what_it_took(tmp_path, monkeypatch, peer):
    monkeypatch.setattr(peer_directories, "disk_free", lambda path: 5 << (20 if peer in path.parts else 30))
    with pytest.raises(ClusterError, match=f"{peer} is short of disk space, with 5 MiB left"):
        prepare(tmp_path, deadline_s=0.01)
    assert not list(tmp_path.glob("server-1-*/*"))


@pytest.mark.parametrize("peer", ["server-1-0", "server-1-1"])
def test_a_restore_goes_on_if_room_is_made_before_its_deadline(tmp_path, monkeypatch, capsys, peer):
    short = iter([5 << 20] * 3)
    monkeypatch.setattr(
        peer_directories, "disk_free", lambda path: next(short, 5 << 30) if peer in path.parts else 5 << 30
    )
    assert_is_restored(prepare(tmp_path))
    assert capsys.readouterr().err.count(f"{peer} is short of disk space") == 1


def test_ctrl_c_does_not_wait_for_a_copy_that_waits_for_space(tmp_path, monkeypatch):
    waits = Event()

    def disk_free(path):
        if "server-1-1" in path.parts:
            waits.set()
            return 0
        return 5 << 30

    def progress(step, size):
        if step == "reading back" and waits.wait(60):
            raise KeyboardInterrupt

    monkeypatch.setattr(peer_directories, "disk_free", disk_free)
    with pytest.raises(KeyboardInterrupt):
        prepare(tmp_path, deadline_s=1e6, progress=progress)
    assert not list(tmp_path.glob("server-1-*/*"))


@pytest.mark.slow
def test_groups_that_are_filled_before_the_controllers_have_run_are_not_ahead_of_them(tmp_path):
    prepare(tmp_path, replicas=1)
    verdict = CliRunner().invoke(cli, ["inspect", str(tmp_path)]).output
    assert verdict.count("FAULT") == 1 and "the restore was interrupted" in verdict, verdict


def test_a_second_restore_is_refused_while_the_first_one_writes(tmp_path):
    steps = set()

    def second(step, size):
        with pytest.raises(DirectoryBusy):
            prepare(tmp_path)
        steps.add(step)

    assert_is_restored(prepare(tmp_path, progress=second))
    assert steps == {"writing", "reading back"}


def test_files_and_links_of_the_user_stay(tmp_path):
    folder, volume = tmp_path / "cluster", tmp_path / "volume"
    interrupt(folder, lambda path: path.match("server-1-0/state"))
    shutil.move(folder / "server-1-1", volume)
    (folder / "server-1-1").symlink_to(volume)
    (volume / "notes").write_text("mine")
    (volume / "state.restoring").symlink_to(volume)
    with pytest.raises(ClusterError, match="is in the way"):
        prepare(folder)
    (volume / "state.restoring").unlink()
    assert_is_restored(prepare(folder))
    assert {path.name for path in volume.iterdir()} == {"log", "state", "notes"}


def test_the_advice_to_delete_an_unfinished_restore_has_its_whole_path(tmp_path):
    cluster = prepare(tmp_path, replicas=1)
    with pytest.raises(ClusterError) as refused:
        cluster.prepare(Layout())
    assert f"delete {tmp_path} and" in str(refused.value)
