"""The error at a deadline names a clock that jumps, and no other clock."""

import threading

import pytest
import trio
from trio.testing import MockClock

import shardkv
from shardkv.client.router import format_timeout
from shardkv.store.lmdb_engine import LmdbEngine


@pytest.mark.parametrize(("options", "why"), [({}, "no answer in"), ({"deadline_s": None}, "the disk hangs")])
async def test_a_write_to_an_embedded_store_names_the_autojump_clock(
    tmp_path, autojump_clock, monkeypatch, options, why
):
    may_commit, commit = threading.Event(), LmdbEngine._commit

    def held_commit(*args):
        may_commit.wait(30)
        commit(*args)

    async with shardkv.open(tmp_path / "store", **options) as kv:
        monkeypatch.setattr(LmdbEngine, "_commit", held_commit)
        try:
            with pytest.raises((shardkv.Maybe, shardkv.Unavailable), match=rf"{why}.* without autojump_clock"):
                await kv.put("key", b"value")
        finally:
            may_commit.set()


async def test_a_lost_lock_names_the_autojump_clock(tmp_path, mock_clock):
    async with shardkv.open(tmp_path / "store") as kv:
        with pytest.raises(shardkv.LockLost, match=r"was lost\. .* without autojump_clock"):
            async with kv.lock("lock", ttl=10):
                mock_clock.autojump_threshold = 0
                mock_clock.jump(60)
                await trio.sleep(60)


@pytest.mark.parametrize("clock", [None, MockClock(rate=1)])
def test_a_clock_that_does_not_jump_is_not_blamed(clock):
    async def message():
        return format_timeout(2.0, "why")

    assert trio.run(message, clock=clock) == "no answer in 2.0 s: why"
