"""Only a peer's own data is moved or removed, and a peer does not run with other shards than its group."""

import re
from dataclasses import replace

import pytest
import trio

import shardkv
from shardkv.errors import flatten_exception_group
from shardkv.peer.host import run_peer
from shardkv.peer.raft_replica import create_peer_directory
from shardkv.store.engine import CannotOpen, FormatMismatch
from shardkv.tools.cluster.files.peer_directory import refuse_foreign_directory, set_aside
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.processes import free_ports, has_data
from tests.support.cli import call, file_names


@pytest.fixture
def settings(tmp_path):
    return Layout().local_manifest().settings(tmp_path, 1, 0)


def test_a_plain_directory_is_renamed_and_older_copies_are_kept(settings, tmp_path, capsys):
    for number in "123":
        create_peer_directory(settings)
        (settings.directory / "epoch").write_text(number)
        set_aside(settings.directory)
    settings.directory.mkdir()
    set_aside(settings.directory)
    kept = {file.parent.name: file.read_text() for file in tmp_path.glob("*/epoch")}
    assert kept == {"server-1-0.1.replaced": "1", "server-1-0.2.replaced": "2", "server-1-0.replaced": "3"}
    assert re.findall(r"(\d)\.replaced \([\d.]+ MiB\)", capsys.readouterr().err) == ["1", "1", "2"]


@pytest.mark.parametrize("moved", [[], ["log"]])
def test_an_interrupted_move_into_the_directory_is_finished(settings, moved):
    create_peer_directory(settings)
    (settings.directory / "replaced").mkdir()
    for name in moved:
        (settings.directory / name).rename(settings.directory / "replaced" / name)
    set_aside(settings.directory)
    assert file_names(settings.directory) == ["replaced"]
    assert file_names(settings.directory / "replaced") == ["log", "state"]


@pytest.mark.parametrize("other", [None, "lost+found", "photos"])
def test_a_link_and_a_directory_with_other_files_stay(settings, tmp_path, other):
    if other is None:
        (tmp_path / "disk").mkdir()
        settings.directory.symlink_to("disk")
    else:
        (settings.directory / other).mkdir(parents=True)
    assert has_data(settings.directory) == (other == "photos")
    for older in (None, "1.replaced"):
        create_peer_directory(settings)
        set_aside(settings.directory)
        assert set(file_names(settings.directory)) == {"replaced", older, other} - {None}
        assert file_names(settings.directory / "replaced") == ["log", "state"]


def test_what_only_has_the_name_of_old_data_is_not_removed(settings, tmp_path):
    create_peer_directory(settings)
    (tmp_path / "server-1-0.replaced" / "photos").mkdir(parents=True)
    with pytest.raises(CannotOpen, match="is not the old data"):
        set_aside(settings.directory)


def test_the_data_of_others_is_refused_and_damaged_data_is_not(settings, tmp_path):
    create_peer_directory(settings)
    with shardkv.open_sync(tmp_path / "notes") as kv:
        kv.put("k", b"v")
    (tmp_path / "link").symlink_to("unmounted")
    refuse_foreign_directory(settings)
    for change, told in (
        ({"peer": 1}, "data of server-1-0"),
        ({"cluster": b"c" * 16}, "another cluster"),
        ({"directory": tmp_path / "notes"}, "a store"),
        ({"directory": tmp_path / "link"}, "is its disk mounted"),
    ):
        with pytest.raises(CannotOpen, match=told):
            refuse_foreign_directory(replace(settings, **change))
    for file in settings.directory.glob("*/data.mdb"):
        file.write_bytes(b"x" * 20_000)
    refuse_foreign_directory(settings)


@pytest.mark.slow
@pytest.mark.process
async def test_other_shards_than_on_the_disk_or_at_the_controllers_end_a_peer(tmp_path):
    async def ends(settings, told):
        with trio.fail_after(30), pytest.raises((FormatMismatch, ExceptionGroup)) as caught:
            await run_peer(replace(settings, shards=5), on_event=lambda event: None, stop=trio.Event())
        assert told in str(flatten_exception_group(caught.value)[0])

    cluster = LocalCluster(tmp_path / "data")
    try:
        await cluster.up(Layout(ctrl_peers=1, groups=1, replicas=1))
        unknown = await trio.to_thread.run_sync(call, "ctrl", "request", "00" * 16, "--dir", cluster.folder)
        assert (unknown.exit_code, unknown.stdout) == (0, "unknown\n")
        await cluster.stop("server-1-0")
        old, address = cluster.settings("server-1-0"), ("127.0.0.1", free_ports(1)[0])
        await ends(old, "made with 12 shards")
        new = replace(old, gid=2, directory=tmp_path / "new", listen=address, peers={0: address})
        create_peer_directory(new)
        await ends(new, "the controllers have 12 shards")
    finally:
        with trio.CancelScope(shield=True):
            await cluster.kill_all()
