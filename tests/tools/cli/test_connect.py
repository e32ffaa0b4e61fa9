"""Every command that has `--connect` works through one controller, and through one peer of a shard group."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import shardkv
from shardkv.tools.cli.main import cli
from shardkv.tools.cluster.files.settings import need_manifest, write_manifest
from shardkv.tools.cluster.layout import Layout
from tests.support.cli import call
from tests.support.waiting import until


def with_connect(group: click.Group, *path: str) -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from with_connect(command, *path, name)
        if any("--connect" in parameter.opts for parameter in command.params):
            yield " ".join((*path, name))


class Operator:
    """Knows one address and the token. `ran` has the commands that were run."""

    def __init__(self, address: str) -> None:
        self.address, self.ran = address, set()

    def words(self, command: str, arguments: str) -> list[str]:
        self.ran.add(command)
        return [*command.split(), "--connect", self.address, *arguments.split()]

    def __call__(self, command: str, arguments: str = "", code: int = 0) -> str:
        done = call(*self.words(command, arguments))
        assert done.exit_code == code, f"{command}: {done.output} {done.exception!r}"
        return done.output if code else done.stdout

    def process(self, command: str, arguments: str, **options) -> subprocess.Popen[bytes]:
        return subprocess.Popen([sys.executable, "-m", "shardkv", *self.words(command, arguments)], **options)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "cluster"
    try:
        assert call("up", "--detach", "--dir", folder, "--replicas=1", "--shards=2").exit_code == 0
        monkeypatch.setenv("SHARDKV_TOKEN", (folder / "admin.token").read_text().strip())
        yield folder
    finally:
        call("down", "--dir", folder)


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("peer", ["server-0-2", "server-1-0"])
def test_every_command_finds_the_whole_cluster_through_one_peer(folder: Path, peer: str) -> None:
    addresses = need_manifest(folder).addresses()
    run = Operator(addresses[peer])
    use_keys(run)
    look(run, addresses)
    manage(run, addresses)
    assert call("peer", "kill", "server-2-0", "--dir", folder).exit_code == 0
    assert "without group 2" in run("recover", "2 --from file.backup --yes")
    assert run("get", "color") == "red"
    for name in ("server-0-0", "server-0-1"):
        assert call("peer", "kill", name, "--dir", folder).exit_code == 0
    until(lambda: call("ctrl", "query", "--dir", folder, "--deadline", "1").exit_code)
    said = run("inspect verify", code=3)
    assert "found no leader" in said and "whole groups may be missing" in said
    assert all(f"{living}: fine by itself" in said for living in (run.address, addresses["server-0-2"]))
    assert run.ran == set(with_connect(cli)), "each command with --connect needs a line in this test"


def use_keys(run: Operator) -> None:
    run("put", "color red")
    run("add", "count 2")
    assert "count" in run("scan")
    Path("rows").write_text(run("scan", "--json"))
    assert "2 rows written" in run("load", "rows")
    run("delete", "count")
    assert run.process("lock", "job -- touch locked").wait() == 0 and Path("locked").exists()
    with shardkv.connect_sync(run.address) as kv, Path("seen").open("wb") as seen:
        assert [row.key for row in kv.scan()] == [b"color"]
        with run.process("watch", "news", stdout=seen) as watch:
            try:
                until(lambda: kv.put("news", b"today") and "today" in Path("seen").read_text())
            finally:
                watch.kill()


def look(run: Operator, addresses: dict[str, str]) -> None:
    rows = map(json.loads, run("status", "--json").splitlines())
    assert {row["name"]: row["address"] for row in rows} == addresses
    verified = run("inspect verify", "--json")
    assert all(f'"{address}"' in verified for address in addresses.values())
    for command in ("info", "timeline", "shiviz"):
        text = run(f"inspect {command}")
        assert all(name in text for name in addresses), text
    compared = run("inspect diff", "--group 0")
    assert all(f"server-0-{peer}" in compared for peer in range(3)), compared
    assert "not at hand" not in run("inspect verdict")
    assert json.loads(run("inspect config-history", "--json").splitlines()[-1])["num"] == 1


def manage(run: Operator, addresses: dict[str, str]) -> None:
    run("token add", "shop")
    assert "shop" in run("token list")
    run("token remove", "shop")
    assert "already" in run("upgrade")
    assert "configuration 2" in run("ctrl leave", "2")
    assert "server-2-0" in Operator(addresses["server-2-0"])("inspect info")
    run("ctrl forget", "2")
    assert "configuration 3" in run("ctrl join", f"2 --address {addresses['server-2-0']}")
    shard = json.loads(run("ctrl query", "--json"))["shards"].index(1)
    assert "configuration 4" in run("ctrl move", f"{shard} 2")
    assert "no change runs" in run("ctrl status")
    request = json.loads(run("ctrl history", "--json").splitlines()[-1])["request"]
    assert "done" in run("ctrl request", request)
    assert "no change" in run("ctrl cancel", code=2)
    assert "configuration 4" in run("ctrl rebuild", code=2)  # only the controllers know that number
    assert "verified" in run("backup", "file.backup")


@pytest.mark.slow
def test_a_peer_that_was_added_later_leads_to_the_present_members(used_cluster, monkeypatch) -> None:
    monkeypatch.setenv("SHARDKV_DIR", str(used_cluster.folder))
    addresses = used_cluster.local.addresses()
    rows = map(json.loads, Operator(addresses["server-1-3"])("inspect info", "--json").splitlines())
    assert [row["name"] for row in rows] == list(addresses)
    with shardkv.connect_sync(addresses["server-1-3"]) as kv:
        for key, (value, _) in used_cluster.values.items():
            assert kv.get(key).value == value


def test_advice_in_an_error_is_for_the_same_cluster(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("my data").mkdir()
    write_manifest(Path("my data"), manifest := Layout().local_manifest())
    address = manifest.controllers[0]
    assert "`shardkv up --detach --dir 'my data'`" in call("get", "key", "--dir", "my data").stderr
    assert "`shardkv ctrl status`" in call("ctrl", "request", "?").stderr
    monkeypatch.setenv("SHARDKV_CONNECT", address)
    assert f"`shardkv ctrl status --connect {address}`" in call("ctrl", "request", "?").stderr
    assert "`shardkv ctrl status --dir 'my data'`" in call("ctrl", "request", "?", "--dir", "my data").stderr
