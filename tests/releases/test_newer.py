"""What a later version has written is refused in one line that says so, and stays as it is."""

import select
import subprocess
from dataclasses import replace

import pytest
from click.testing import CliRunner

import shardkv
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine, kvsrv_tables
from shardkv.peer.raft_replica import create_peer_directory
from shardkv.raftlog.storage import LOG_TABLES, state_tables
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import FORMAT_VERSION, Stamp, raise_format_version
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.files.settings import read_settings, settings_text, write_manifest
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.processes import serve_command
from shardkv.tools.inspect.copies import export

pytestmark = pytest.mark.real_starts

NEWER = FORMAT_VERSION + 1
SAID = f"{NEWER}, but this program reads up to {FORMAT_VERSION}: use a newer program"
PEER = "server-1-0"
READS = ["info", "log", "get key", "scan", "sessions", "history key", "replay --to-index commit", "verify", "timeline"]


def make_newer(path, tables):
    engine = LmdbEngine.open(path, tables, None)
    with engine.write() as txn:
        raise_format_version(txn, NEWER)
    engine.close()


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("data.mdb")}


@pytest.fixture
def files(tmp_path, monkeypatch):
    """The settings of a cluster with one group of two peers, in the current directory."""
    monkeypatch.chdir(tmp_path)
    manifest = replace(Layout(ctrl_peers=1, groups=1, replicas=2).local_manifest(), local=False)
    write_manifest(tmp_path, manifest)
    manifest.write_settings(tmp_path, 1)
    return tmp_path


@pytest.mark.parametrize("kind", ["log", "state"])
@pytest.mark.parametrize("words", [*READS, "export new", "copy new", "repair new", "repair new --unsafe"])
def test_inspect_refuses_a_peer_of_which_one_half_is_newer(files, kind, words):
    create_peer_directory(read_settings(files / f"{PEER}.toml"))
    make_newer(files / PEER / kind, LOG_TABLES if kind == "log" else state_tables(GroupMachine().tables))
    before = contents(files)
    verb, *rest = words.split()
    done = CliRunner().invoke(cli, ["inspect", verb, PEER, *rest])
    assert done.exit_code in (1, 3) and f"{PEER}/{kind} has format {SAID}" in " ".join(done.output.split())
    assert contents(files) == before and not (files / "new").exists()


def test_a_newer_folder_is_refused(tmp_path):
    with shardkv.open_sync(tmp_path) as kv:
        kv.put("key", b"value")
    make_newer(tmp_path / "state", kvsrv_tables(KvMachine()))
    before = contents(tmp_path)
    with pytest.raises(shardkv.Refused, match=SAID), shardkv.open_sync(tmp_path) as kv:
        kv.get("key")
    assert contents(tmp_path) == before


def test_an_export_of_newer_data_is_refused(files):
    with (files / "export").open("wb") as stream:
        export.ExportWriter(stream, [Stamp("state", bytes(16), 0, 0, 1, version=NEWER)]).end()
    done = CliRunner().invoke(cli, ["inspect", "import", "export", "new/server-0-0"])
    assert done.exit_code and len(done.output.splitlines()) == 1 and SAID in done.output


@pytest.mark.medium
@pytest.mark.process
def test_peers_that_were_created_at_different_levels_form_no_group(files):
    settings = read_settings(files / f"{PEER}.toml")
    (files / f"{PEER}.toml").write_text(settings_text(replace(settings, level=1), files))
    commands = [[*serve_command(files / f"server-1-{peer}.toml"), "--new"] for peer in range(2)]
    peers = [subprocess.Popen(one, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) for one in commands]
    try:
        (first, *_), _, _ = select.select([peer.stderr for peer in peers], [], [], 60)
        ended = next(peer for peer in peers if peer.stderr is first)
        assert ended.wait(60) == 3 and "give all its peers the same `level`" in first.read()
    finally:
        for peer in peers:
            peer.kill()
            peer.communicate()
