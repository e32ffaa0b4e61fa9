"""A command that is given a copy of a cluster's directory does not act on the cluster that runs."""

import json
import re
import shutil
import subprocess

import pytest

from shardkv.tools.cluster.processes import serve_command
from tests.support.cli import call

pytestmark = pytest.mark.process

REFUSED = (
    "up --detach",
    "group add 2 --replicas 1",
    "group remove 1",
    "peer add server-1-1",
    "peer remove server-1-0",
    "peer replace server-1-0",
    "peer start server-1-0",
    "failpoints server-1-0",
    "top",
    "ctrl renew --yes",
    "ctrl rebuild",
    "put k v",
)


@pytest.fixture
def original(tmp_path):
    folder = tmp_path / "original"
    try:
        assert call("up", "--detach", "--ctrl-peers=1", "--groups=1", "--replicas=1", "--dir", folder).exit_code == 0
        yield folder
    finally:
        call("down", "--dir", folder)


def copy_of(folder):
    return shutil.copytree(folder, folder.with_name("copy"), ignore=shutil.ignore_patterns("ballast"))


@pytest.mark.medium
def test_commands_refuse_a_copy_while_the_original_runs(original):
    copy = copy_of(original)
    try:
        for words in REFUSED:
            done = call(*words.split(), "--dir", copy)
            assert done.exit_code == 3 and done.stderr.count("\n") == 1, (words, done.output)
            assert "another copy" in done.stderr, words
    finally:
        assert call("down", "--dir", copy).stdout == "0 peers ended\n"
    assert (copy / "cluster.toml").read_text() == (original / "cluster.toml").read_text()
    assert call("status", "--dir", original).exit_code == 0


@pytest.mark.slow
def test_the_files_without_the_data_reach_the_cluster_and_start_nothing(original, monkeypatch):
    files = original.with_name("files")
    files.mkdir()
    for name in ("cluster.toml", "admin.token"):
        shutil.copy(original / name, files)
    for words in ("put k v", "get k", "status", "ctrl status", "top"):
        assert call(*words.split(), "--dir", files).exit_code == 0, words
    shutil.copy(original / "cluster.secret", files)
    before = {path: path.read_bytes() for path in files.iterdir()}
    for words in sorted({*REFUSED, "recover 1 --empty --yes"} - {"put k v", "top", "failpoints server-1-0"}):
        done = call(*words.split(), "--dir", files)
        assert (done.exit_code, done.stderr.count("\n")) == (3, 1) and "another copy" in done.stderr, (
            words,
            done.output,
        )
    assert {path: path.read_bytes() for path in files.iterdir()} == before
    with monkeypatch.context() as patch:
        patch.setenv("SHARDKV_TOKEN", "ab" * 32)
        assert re.search(r"refused: .* token.*\. The token is SHARDKV_TOKEN", call("get", "k", "--dir", files).stderr)
    assert call("down", "--dir", original).exit_code == 0
    done = call("get", "k", "--dir", files)
    assert done.exit_code == 3 and "none of its peers runs" in done.stderr


@pytest.mark.slow
def test_status_of_a_copy_shows_its_own_peers(original):
    done = call("status", "--json", "--dir", copy_of(original))
    assert done.exit_code == 1 and "another copy" in done.stderr
    assert [json.loads(line)["state"] for line in done.stdout.splitlines()] == ["dead", "dead"]


@pytest.mark.slow
def test_a_peer_that_is_run_by_hand_does_not_make_a_copy(original):
    assert call("peer", "stop", "server-1-0", "--dir", original).exit_code == 0
    with subprocess.Popen(serve_command(original / "server-1-0.toml"), stdout=subprocess.PIPE) as peer:
        try:
            assert any(json.loads(line)["event"] == "listening" for line in peer.stdout)
            assert call("top", "--dir", original).exit_code == 0
        finally:
            peer.kill()
