"""One process opens a store any number of times."""

import asyncio
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

import shardkv
from shardkv.embedded import database
from shardkv.store.directory import has_owner
from shardkv.store.failpoints import arm
from shardkv.store.space import SpaceMonitor
from tests.shardkv.embedded.modes import MODES
from tests.store.helpers import disarm_all
from tests.support.waiting import until


@pytest.fixture(params=MODES)
def shared(request):
    return request.param


def test_any_spelling_of_the_path_is_one_store_that_closes_with_its_last_client(tmp_path, monkeypatch, shared):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "link").symlink_to("notes")
    clients = []
    for count, path in enumerate(("notes", tmp_path / "notes", "link", "notes/../notes/."), 1):
        clients.append(shardkv.open_sync(path, shared=shared))
        assert clients[-1].add("n") == count
    for count, kv in enumerate(clients, 5):
        assert has_owner(tmp_path / "notes/state") and kv.add("n") == count
        kv.close()
        with pytest.raises(RuntimeError, match="closed"):
            kv.get("n")
    assert not has_owner(tmp_path / "notes/state")


@pytest.mark.slow
def test_threads_trio_and_asyncio_open_and_close_it_at_the_same_time(tmp_path, shared):
    def plain():
        with shardkv.open_sync(tmp_path, shared=shared, deadline_s=60) as kv, kv.lock("turn", ttl=600):
            return kv.put("n", b"", version=kv.get("n", (b"", 0))[1])

    async def awaited():
        async with shardkv.open(tmp_path, shared=shared, deadline_s=60) as kv, kv.lock("turn", ttl=600):
            return await kv.put("n", b"", version=(await kv.get("n", (b"", 0)))[1])

    ways = [plain, lambda: trio.run(awaited), lambda: asyncio.run(awaited())]
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(lambda way: way(), ways * 15)) == list(range(1, 46))
    assert not has_owner(tmp_path / "state")


async def test_a_watch_hears_of_the_writes_and_the_expiry_of_a_client_in_another_loop(tmp_path, monkeypatch, shared):
    monkeypatch.setattr("shardkv.peer.server.WATCH_LONG_POLL_S", 3600)
    async with shardkv.open(tmp_path, shared=shared) as kv, kv.watch("k") as watch:
        await anext(watch)

        async def write(call):
            while not kv._router.rpc._store.watchers.waiting:
                await trio.sleep(0.001)
            with shardkv.open_sync(tmp_path, shared=shared) as other:  # blocks this loop
                call(other)

        for call, value in (
            (lambda other: other.put("k", b"1"), b"1"),
            (lambda other: other.put_many({"k": b"2"}), b"2"),
            (lambda other: other.expire("k", 0.1), None),
        ):
            with trio.fail_after(30):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(write, call)
                    change = await anext(watch)
            assert change.value == value and not change.reset


async def test_on_trio_keys_expire_by_the_clock_of_the_program(tmp_path, mock_clock):
    async with shardkv.open(tmp_path) as kv, shardkv.open(tmp_path) as other:
        await kv.put("k", b"", ttl=3600)
        mock_clock.jump(4000)
        assert await other.get("k", None) is None


@pytest.mark.parametrize("while_opening", [True, False])
async def test_cancelling_the_first_opener_harms_no_other(tmp_path, monkeypatch, shared, while_opening):
    go, opening, ended = threading.Event(), database.open_and_upgrade_store, trio.Event()
    monkeypatch.setattr(database, "open_and_upgrade_store", lambda folder: go.wait(60) and opening(folder))
    scope = trio.CancelScope()

    async def first():
        with scope:
            async with shardkv.open(tmp_path, shared=shared):
                await trio.sleep_forever()
        ended.set()

    async def second():
        async with shardkv.open(tmp_path, shared=shared) as kv:
            scope.cancel()
            await ended.wait()
            assert await kv.add("n") == 1

    async with trio.open_nursery() as nursery:
        for task in (first, second):
            nursery.start_soon(task)
            await trio.testing.wait_all_tasks_blocked()
        if while_opening:
            scope.cancel()
            await ended.wait()
        go.set()
    assert not has_owner(tmp_path / "state")


async def test_after_a_failed_commit_a_new_client_gets_a_fresh_engine_beside_the_old_clients(tmp_path, shared):
    with shardkv.open_sync(tmp_path, shared=shared) as failed, shardkv.open_sync(tmp_path, shared=shared) as new:
        async with shardkv.open(tmp_path, shared=shared) as bystander:
            failed.add("n")
            arm("write.commit=error*1")
            try:
                with pytest.raises(shardkv.Maybe):
                    failed.add("n")
            finally:
                disarm_all()
            assert new.add("n") == 2
            with pytest.raises(shardkv.Refused):
                await bystander.get("n")
        failed.close()
        assert new.add("n") == 3


def test_a_store_that_was_deleted_is_created_anew_beside_its_old_client(tmp_path, shared):
    with shardkv.open_sync(tmp_path / "notes", shared=shared) as old:
        old.add("n", 100)
        shutil.rmtree(tmp_path / "notes")
        with shardkv.open_sync(tmp_path / "notes", shared=shared) as new:
            assert new.add("n") == 1
            with pytest.raises(shardkv.Refused, match="open the folder again"):
                old.add("n")
            old.close()
            assert new.add("n") == 2


def test_a_client_stops_using_a_store_that_was_replaced_by_a_copy(tmp_path, monkeypatch, shared):
    # A sharer checks at each write.
    monkeypatch.setattr("shardkv.embedded.server.DISK_CHECK_INTERVAL_S", 3600 if shared else 0.01)
    with shardkv.open_sync(tmp_path, shared=shared) as kv:
        kv.add("n")
        (tmp_path / "state").rename(tmp_path / "old")
        shutil.copytree(tmp_path / "old", tmp_path / "state")
        if not shared:
            until(lambda: kv._presence.ready()._router.rpc._store._engine._fence_reason)
        for call in (lambda: kv.put("n", b"5"), lambda: kv.get("n")):
            with pytest.raises(shardkv.Refused, match="deleted, moved or replaced"):
                call()
        with shardkv.open_sync(tmp_path, shared=shared) as new:
            assert new.add("n") == 2


FORK_WHILE_OPENING = """
import os, sys, threading, shardkv, shardkv.embedded
from shardkv.store.held_files import HeldFiles

half_open, forking, hold = threading.Event(), threading.Event(), HeldFiles.hold_lmdb_locks
HeldFiles.hold_lmdb_locks = lambda *args: (half_open.set(), forking.wait(60), hold(*args))
os.register_at_fork(before=forking.set)
kv = shardkv.open_sync(sys.argv[1], shared=True, deadline_s=60)
thread = threading.Thread(target=kv.add, args=("n",))
thread.start()
assert half_open.wait(60)
if not os.fork():
    kv.add("n")
    os._exit(0)
os.wait()
thread.join()
assert kv.add("n") == 3
"""


@pytest.mark.slow
def test_a_process_may_fork_while_another_thread_opens_the_store(tmp_path):
    subprocess.run([sys.executable, "-c", FORK_WHILE_OPENING, tmp_path], check=True, timeout=120)


@pytest.mark.linux("shared=True")
def test_the_clients_of_a_process_must_agree_on_sharing(tmp_path, shared):
    kv = shardkv.open_sync(tmp_path, shared=shared)
    kv.add("n")
    with shardkv.open_sync(tmp_path, shared=not shared) as other:
        with pytest.raises(shardkv.Unavailable, match=f"open in this process with shared={shared}"):
            other.add("n")
        del kv
        assert other.add("n") == 2


def test_a_full_map_names_its_setting_and_not_the_disk(tmp_path, monkeypatch, shared):
    shardkv.open_sync(tmp_path).put("old", b"")
    until(lambda: not has_owner(tmp_path / "state"))
    monkeypatch.setenv("SHARDKV_MAP_BYTES", str(256 << 20))
    monkeypatch.setitem(SpaceMonitor.__init__.__kwdefaults__, "map_reserve_bytes", 256 << 20)
    with shardkv.open_sync(tmp_path, shared=shared) as kv:
        for write in (lambda: kv.put("k", b""), lambda: kv.put_many({"k": b""}, check=True)):
            with pytest.raises(shardkv.Unavailable, match=r"its map has \d+ MiB left.*SHARDKV_MAP_BYTES") as full:
                write()
            assert "disk" not in str(full.value).replace(str(tmp_path), "")
        assert kv.delete("old") == 1
