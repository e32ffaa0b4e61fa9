"""A cluster that is restored from exports lives beside the one that they are from."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

import shardkv
from shardkv.tools.cli.inspect.commands import inspect
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster

pytestmark = pytest.mark.process

LAYOUT = Layout(ctrl_peers=1, groups=1, replicas=1)


def do(*words: object, code: int = 0) -> str:
    """Run `shardkv inspect` with these words; what it says."""
    result = CliRunner().invoke(inspect, [str(word) for word in words])
    assert result.exit_code == code, result.output
    return result.output


def connected(cluster: LocalCluster) -> AbstractAsyncContextManager[shardkv.Client]:
    """A client that knows the controllers only."""
    return shardkv.connect(cluster.manifest.controllers, deadline_s=60)


@pytest.mark.medium
async def test_a_restored_cluster_never_talks_to_the_old_one(tmp_path: Path) -> None:
    old, new = LocalCluster(tmp_path / "old"), LocalCluster(tmp_path / "new")
    try:
        await old.up(LAYOUT)
        async with connected(old) as kv:
            await kv.put("k", b"of before")
        await old.down()
        names = old.manifest.names()
        for name in names:
            do("export", old.folder / name, tmp_path / f"{name}.skv")
        await old.up(LAYOUT)

        shard_peer = tmp_path / "server-1-0.skv"
        assert "import the controllers" in do("import", shard_peer, new.folder / "server-1-0", code=1)
        for name in names:
            do("import", tmp_path / f"{name}.skv", new.folder / name)
        assert new.manifest.cluster != old.manifest.cluster
        await new.up(LAYOUT)

        async with connected(old) as kv, connected(new) as restored:
            assert await restored.get("k") == (b"of before", 1)
            await restored.put("k", b"restored")
            assert await kv.get("k") == (b"of before", 1)
            await kv.put("k", b"old")
            assert (await restored.get("k")).value == b"restored"
            assert (await restored.get("k")).version > (await kv.get("k")).version == 2
        refused = [
            event for name in names for event in old.process(name).events() if "refused" in event.get("text", "")
        ]
        assert not refused
    finally:
        with trio.CancelScope(shield=True):
            await old.kill_all()
            await new.kill_all()
