"""`shardkv.connect_controllers` gives a program the controllers of a running cluster."""

import asyncio
import json
import re
import runpy
import socket
from pathlib import Path

import pytest
import trio

import shardkv
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from tests.releases.stored import call

PAGE = Path(__file__).parents[2] / "docs/operating/moving-shards.md"


async def move(where, **options):
    async with shardkv.connect_controllers(where, **options) as control:
        other = 3 - (await control.query()).shards[0]
        num = await control.move(0, other)
        assert (await control.query()).shards[0] == other
        return num


@pytest.mark.slow
@pytest.mark.process
def test_the_cluster_and_the_token_are_found_as_by_connect(tmp_path, monkeypatch, capsys):
    monkeypatch.delenv("SHARDKV_TOKEN")
    monkeypatch.chdir(tmp_path)
    cluster = LocalCluster(folder := tmp_path / "data")
    try:
        trio.run(cluster.up, Layout(ctrl_peers=1, groups=2, replicas=1, shards=2))
        assert trio.run(move, folder) == 2
        shard_peer = cluster.manifest.groups[1].addresses[0]
        with pytest.raises(shardkv.Refused, match="token"):
            trio.run(move, shard_peer)
        monkeypatch.setenv("SHARDKV_DIR", str(folder))
        assert trio.run(move, shard_peer) == 3

        ann, reader = (
            json.loads(call("token", "add", name, "--role", role, "--json"))["token"]
            for name, role in (("ann", "admin"), ("reader", "read"))
        )
        monkeypatch.setenv("SHARDKV_TOKEN", reader)
        with pytest.raises(shardkv.Refused, match="needs the role admin"):
            trio.run(move, folder)
        assert trio.run(lambda: move(folder, token=ann)) == 4
        monkeypatch.delenv("SHARDKV_TOKEN")
        (example,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
        (script := tmp_path / "example.py").write_text(example.replace("shardkv-data", str(folder)))
        runpy.run_path(str(script))
        assert "change 5 is in force" in capsys.readouterr().out
    finally:
        trio.run(cluster.down)
    by_ann = call("inspect", "log", folder, "--by", "ann")
    assert "change 4 posted" in by_ann and "change 3" not in by_ann and "in force" not in by_ann


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda control: control.query(deadline_s=None), shardkv.Unavailable, "closed during the call"),
        (lambda control: control.move(0, 1, request=b"id", deadline_s=None), shardkv.Maybe, "closed .*request 6964"),
    ],
    ids=["query", "move"],
)
async def test_no_call_outlasts_the_block(call, error, text, nursery, autojump_clock):
    ended = trio.Event()

    async def call_in_another_task(control):
        with pytest.raises(error, match=text):
            await call(control)
        ended.set()

    with socket.socket() as nobody, trio.fail_after(100):
        nobody.bind(("127.0.0.1", 0))
        async with shardkv.connect_controllers(f"127.0.0.1:{nobody.getsockname()[1]}") as control:
            nursery.start_soon(call_in_another_task, control)
            await trio.sleep(1)
        await ended.wait()
        with pytest.raises(RuntimeError, match="this client is closed"):
            await call(control)


def test_a_folder_without_a_cluster_is_a_value_error(tmp_path):
    with pytest.raises(ValueError, match=r"cluster\.toml"):
        trio.run(move, tmp_path)


def test_on_asyncio_it_says_that_it_needs_trio(tmp_path):
    with pytest.raises(RuntimeError, match="needs Trio"):
        asyncio.run(move(tmp_path))
