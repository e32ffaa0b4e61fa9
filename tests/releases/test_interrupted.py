"""What a release was doing when it was killed (`write_interrupted.py`) goes on with this version."""

import json
import shutil

import pytest
import trio

import shardkv
from shardkv.machine.shards import State
from shardkv.raftlog.types import LOWEST_SERVED_LEVEL
from shardkv.tools.inspect.disk.peer_directory import open_peer
from shardkv.tools.inspect.disk.stored_state import open_overlay_replayer
from shardkv.wire.shard_copy import is_live_position
from tests.releases.stored import HERE, call, expected, unpack, use
from tests.support.waiting import until

pytestmark = pytest.mark.real_starts

SOURCE, TARGET = "moving/server-1-0", "moving/server-2-0"


@pytest.fixture(params=sorted(path.name.removesuffix(".tar.xz") for path in HERE.glob("interrupted-*.tar.xz")))
def top(request, tmp_path, monkeypatch):
    monkeypatch.delenv("SHARDKV_TOKEN")
    return unpack(request.param, tmp_path)


def shard_in(directory):
    """The record of the only shard, after the peer's log."""
    # The snapshot of a target that was killed early does not have the number of shards yet.
    with open_peer(directory) as peer, peer.view(shards=1) as view, open_overlay_replayer(view) as player:
        list(player.catch_up(view.log))
        return view.machine.record(player.view, 0)


@pytest.mark.medium
def test_the_stored_cluster_is_in_the_middle_of_a_live_copy(top):
    source, target = shard_in(top / SOURCE), shard_in(top / TARGET)
    assert (source.state, target.state) == (State.SERVING, State.STAGING)
    assert is_live_position(target.position) and 0 < target.rows < source.rows
    assert "1 key changed and 1 deleted meanwhile" in call("inspect", "log", top / TARGET)


@pytest.mark.slow
@pytest.mark.process
def test_the_move_ends_with_every_key(top, monkeypatch):
    async def as_client():
        async with shardkv.connect(top / "moving", deadline_s=30) as kv:
            await use(kv, expected(top, "moving"))

    monkeypatch.setenv("SHARDKV_DIR", str(top / "moving"))
    try:
        call("up", "--detach")
        until(lambda: json.loads(call("ctrl", "query", "--json"))["shards"] == [2])
        trio.run(as_client)
        until(lambda: shard_in(top / SOURCE).state is State.DELETED)
        rows = call("status", "--json").splitlines()
        assert {json.loads(row)["level"] for row in rows} == {LOWEST_SERVED_LEVEL}
    finally:
        call("down")
    assert shard_in(top / TARGET).state is State.SERVING
    call("inspect", "verify", top / "moving")


@pytest.mark.slow
def test_values_that_only_the_kept_past_has_are_read(top):
    def written():
        rows = map(json.loads, call("inspect", "history", top / SOURCE, "often", "--json").splitlines())
        return {row["value"]: row["index"] for row in rows if row.get("command") == "put"}

    indexes = written()
    assert list(indexes) == ["0", "1", "2", "3", "4"]
    replay = ("inspect", "replay", top / SOURCE, "--to-index", indexes["2"], "--key", "often", "--json")
    assert json.loads(call(*replay).splitlines()[-1])["value"] == "2"
    shutil.rmtree(top / SOURCE / "past")
    assert written() == {}
    call(*replay, code=3)


@pytest.mark.medium
@pytest.mark.parametrize("shared", [True, False])
async def test_a_shared_store_whose_processes_were_killed_goes_on(top, shared):
    wanted = expected(top, "shared")
    async with shardkv.open(top / "shared", shared=shared) as kv:
        assert wanted["count"] <= int((await kv.get("shared count")).value) <= wanted["count"] + 2
        await kv.delete("shared count")
        await use(kv, wanted)
