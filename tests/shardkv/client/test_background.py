"""One client from Trio, asyncio and threads: the same results and errors, and what cancelling, closing and forking
do."""

from __future__ import annotations

import asyncio
import copy
import gc
import resource
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import trio

import shardkv
from shardkv.client.loop import BackgroundLoop, loop
from shardkv.client.session import MAX_OPEN_WRITES_PER_SHARD
from shardkv.raftlog.net import tcp_client
from shardkv.wire.protocol import Method
from tests.shardkv.served import LIMIT_S, Cluster
from tests.support.client_calls import check_calls, from_everywhere
from tests.support.waiting import until


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.end()


# --- the same everywhere ---------------------------------------------------------------------------------------------


def test_the_sync_client_has_each_call_of_the_client() -> None:
    calls = {name for name in dir(shardkv.Client) if not name.startswith("_")}
    only_on_client = {"here", "requests_sent"}  # not calls to the cluster; `SyncClient.opened` gives access to them
    missing = calls - only_on_client - set(dir(shardkv.SyncClient))
    assert not missing, "add these to `SyncClient` in shardkv/client/sync.py"


@pytest.mark.medium
@from_everywhere
def test_a_call_gives_or_raises_the_same_from_everywhere(cluster: Cluster, call: Callable[..., Any]) -> None:
    check_calls(call, cluster.address)


def test_where_a_cluster_is_may_be_said_in_three_ways(cluster: Cluster, tmp_path: Any) -> None:
    file = f'cluster = "{"00" * 16}"\n[groups.0]\naddresses = ["{cluster.address}"]\n'
    (tmp_path / "cluster.toml").write_text(file)
    for where in (cluster.address, [cluster.address], tmp_path, str(tmp_path)):
        with shardkv.connect_sync(where) as kv:
            assert kv.get("k", default=None) is None
    for wrong in ("127.0.0.1", tmp_path / "absent", ["127.0.0.1"]):
        with pytest.raises(ValueError, match="host:port"):
            shardkv.connect_sync(wrong)


def test_an_error_shows_both_the_caller_and_what_failed(cluster: Cluster) -> None:
    with shardkv.connect_sync(cluster.address) as kv:
        kv.put("k", b"v")
        with pytest.raises(shardkv.VersionMismatch) as found:
            kv.delete("k", version=2)
    names = [frame.name for frame in traceback.extract_tb(found.value.__traceback__)]
    assert names[0] == "test_an_error_shows_both_the_caller_and_what_failed" and names[-1] == "result_of"


def test_an_error_may_be_copied_so_it_may_go_to_another_process() -> None:
    error = copy.copy(shardkv.VersionMismatch(3))
    assert (str(error), error.current) == ("the key has version 3", 3)


def test_who_can_open_no_more_files_is_told_and_may_try_again() -> None:
    loop = BackgroundLoop()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, hard))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            loop.started()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    loop.started()
    loop.end()


@pytest.mark.medium
def test_threads_may_share_a_client(cluster: Cluster) -> None:
    def count_up(kv: shardkv.SyncClient) -> None:
        for _ in range(10):
            while True:
                old = kv.get("n", default=None) or shardkv.Versioned(b"0", 0)
                try:
                    kv.put("n", b"%d" % (int(old.value) + 1), version=old.version)
                    break
                except shardkv.VersionMismatch:
                    pass

    with shardkv.connect_sync(cluster.address) as kv, ThreadPoolExecutor(8) as pool:
        list(pool.map(count_up, [kv] * 8))
        assert kv.get("n") == (b"80", 80)
    assert sum(thread.name == "shardkv" for thread in threading.enumerate()) == 1


# --- cancelled, interrupted, closed ----------------------------------------------------------------------------------


def on_asyncio(cluster: Cluster, body: Callable[[shardkv.Client], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(LIMIT_S), shardkv.connect(cluster.address) as kv:
            await body(kv)

    asyncio.run(main())


def test_what_asyncio_cancels_ends_on_trio_too(cluster: Cluster) -> None:
    """Writes that went on would take up all the room in the client's session."""

    async def body(kv: shardkv.Client) -> None:
        await kv.put("k", b"v")
        cluster.holding = True
        writes = [asyncio.create_task(kv.put("k", b"lost", deadline_s=None)) for _ in range(MAX_OPEN_WRITES_PER_SHARD)]
        for _ in writes:
            await asyncio.to_thread(cluster.held.get, timeout=LIMIT_S)
        for write in writes:
            write.cancel()
        assert all(isinstance(e, asyncio.CancelledError) for e in await asyncio.gather(*writes, return_exceptions=True))
        # Repeats from before the cancellation may still be on their way. A get and its repeat arrive behind them.
        behind = asyncio.create_task(kv.get("k", deadline_s=None))
        for _ in range(2):
            while (await asyncio.to_thread(cluster.held.get, timeout=LIMIT_S)).method != Method.GET:
                pass
        behind.cancel()
        cluster.holding = False
        assert await kv.put("k", b"w", deadline_s=LIMIT_S) == 2

    on_asyncio(cluster, body)


@pytest.mark.slow
def test_a_write_that_waits_keeps_few_objects(cluster: Cluster) -> None:
    """With 50,000 writes at once, the garbage collector's visits to them are most of the extra processor time."""
    count = 1000

    def objects() -> int:
        gc.collect()
        return len(gc.get_objects())

    async def start(kv: shardkv.Client, count: int) -> list[asyncio.Task[int]]:
        writes = [asyncio.create_task(kv.put("k", b"v", deadline_s=None)) for _ in range(count)]
        await asyncio.sleep(0)
        await kv._runtime.run(trio.lowlevel.checkpoint)  # it begins after them, and ends when they all wait
        return writes

    async def body(kv: shardkv.Client) -> None:
        await kv.put("k", b"v")
        cluster.holding = True
        writes = await start(kv, MAX_OPEN_WRITES_PER_SHARD)
        for _ in writes:
            await asyncio.to_thread(cluster.held.get, timeout=LIMIT_S)
        while any(
            write.may_stall for write in list(kv._session.of(0).open)
        ):  # until the background has taken them over
            await asyncio.sleep(0.01)
        before = objects()
        writes += await start(kv, count)
        kept = objects() - before
        assert len(kv._session.of(0)._line) == count
        for write in writes:
            write.cancel()
        await asyncio.wait(writes)
        assert kept / count < 45

    on_asyncio(cluster, body)


def test_a_call_that_outlives_its_asyncio_loop_harms_no_client(cluster: Cluster) -> None:
    with shardkv.connect_sync(cluster.address) as kv:
        kv.put("k", b"v")
        gone = asyncio.new_event_loop()
        future = gone.create_future()
        gone.close()
        kv._presence.here().background._start(trio.lowlevel.checkpoint, future, trio.CancelScope())
        assert kv.put("k", b"w") == 2 and kv.put("k", b"x") == 3


def test_a_cancelled_step_of_a_scan_loses_no_row(cluster: Cluster) -> None:
    async def body(kv: shardkv.Client) -> None:
        names = [b"%02d" % number for number in range(12)]
        await kv.put_many(dict.fromkeys(names, b""))
        scan = kv.scan()
        scan._page_rows = 5
        found = []
        for _ in names:
            if len(found) % 5 == 0:
                cluster.holding = True
                step = asyncio.create_task(anext(scan))
                late = await asyncio.to_thread(cluster.held.get, timeout=LIMIT_S)
                step.cancel()
                await asyncio.wait([step])
                cluster.holding = False
                cluster.answer(late)
            found.append((await anext(scan)).key)
        assert found == names
        assert await anext(scan, None) is None

    on_asyncio(cluster, body)


def test_a_scan_asks_for_a_page_only_when_its_rows_are_wanted(cluster: Cluster) -> None:
    with shardkv.connect_sync(cluster.address) as kv:
        kv.put_many({f"{number:04}": b"" for number in range(1500)})
        rows = kv.scan()
        for _ in range(1000):
            next(rows)
        assert cluster.pages == 1
        assert len(list(rows)) == 500 and cluster.pages == 2


def test_ctrl_c_ends_a_blocking_call(cluster: Cluster) -> None:
    def interrupt() -> None:
        cluster.held.get(timeout=LIMIT_S)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    with shardkv.connect_sync(cluster.address) as kv, ThreadPoolExecutor(1) as pool:
        cluster.holding = True
        interrupted = pool.submit(interrupt)
        with pytest.raises(KeyboardInterrupt):
            kv.put("k", b"v", deadline_s=None)
        interrupted.result()
        cluster.holding = False
        assert kv.get("k", default=None) is None


def test_to_close_a_client_ends_the_calls_of_other_threads(cluster: Cluster) -> None:
    """What became of a write nobody knows then."""
    kv = shardkv.connect_sync(cluster.address)
    kv.put("k", b"first")
    with ThreadPoolExecutor(1) as pool:
        cluster.holding = True
        write = pool.submit(kv.put, "k", b"v", deadline_s=None)
        for _ in range(2):  # with the second request two tasks wait, and end in a group of exceptions
            cluster.held.get(timeout=LIMIT_S)
        kv.close()
        with pytest.raises(shardkv.Maybe, match="closed"):
            write.result(LIMIT_S)
    kv.close()
    with pytest.raises(RuntimeError, match="is closed"):
        kv.get("k")


@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main())], ids=["trio", "asyncio"])
def test_a_closed_client_says_so(cluster: Cluster, run: Callable[..., Any]) -> None:
    async def main() -> None:
        async with shardkv.connect(cluster.address) as kv:
            await kv.put("k", b"v")
        with pytest.raises(RuntimeError, match="is closed"):
            await kv.get("k")

    run(main)


@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main())], ids=["trio", "asyncio"])
@pytest.mark.parametrize("in_folder", [False, True])
def test_a_task_that_fails_ends_no_client(
    cluster: Cluster, run: Callable[..., Any], in_folder: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Watches and locks have such tasks."""

    async def fail() -> None:
        raise KeyError("a bug")

    async def main() -> None:
        async with shardkv.open(tmp_path / "store") if in_folder else shardkv.connect(cluster.address) as kv:

            async def start() -> None:
                kv._router.rpc.start_soon(fail)

            await kv._runtime.run(start)
            assert await kv.put("k", b"v") == 1

    run(main)
    assert "KeyError: 'a bug'" in caplog.text


@pytest.mark.parametrize("error", [SystemExit(3), asyncio.CancelledError(), KeyError("k")])
def test_whatever_a_call_raises_goes_to_its_caller(cluster: Cluster, error: BaseException) -> None:
    async def fail() -> None:
        raise error

    with shardkv.connect_sync(cluster.address) as kv:
        with pytest.raises(type(error)):
            kv.opened()._runtime.run(fail).send(None)
        assert kv.put("k", b"v") == 1


def test_a_client_that_breaks_ends_no_other(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    async def fail() -> None:
        raise KeyError("a bug")

    with shardkv.connect_sync(cluster.address) as broken, shardkv.connect_sync(cluster.address) as other:
        other.put("k", b"v")
        loop.started().soon(broken.opened()._router.rpc._nursery.start_soon, fail)
        until(lambda: broken._presence.here().background._stop is None)
        with pytest.raises(RuntimeError, match="is closed") as closed:
            broken.get("k")
        assert "a bug" in repr(closed.value.__cause__) and "a bug" in caplog.text
        assert other.put("k", b"w") == 2


def test_a_connection_that_fails_in_a_new_way_ends_only_itself(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_once(body: bytes) -> Any:
        monkeypatch.undo()
        raise MemoryError

    with shardkv.connect_sync(cluster.address) as kv:
        kv.put("k", b"v")
        monkeypatch.setattr(tcp_client, "decode_replies", fail_once)
        assert kv.get("k") == (b"v", 1)


def test_a_cancelled_call_of_a_closed_client_harms_no_other(cluster: Cluster) -> None:
    """All clients of a process share a loop, which an error there would end."""

    async def body(kv: shardkv.Client) -> None:
        async with shardkv.connect(cluster.address) as closed:
            pass
        busy = threading.Event()
        loop.started().soon(busy.wait, LIMIT_S)  # so that the call is cancelled before the loop has seen it
        call = asyncio.create_task(closed.get("k"))
        await asyncio.sleep(0)
        call.cancel()
        await asyncio.wait([call])
        busy.set()
        assert await kv.put("k", b"v") == 1

    on_asyncio(cluster, body)


# --- processes -------------------------------------------------------------------------------------------------------

FORKED = """
import asyncio, os, sys
import shardkv

kv = shardkv.connect_sync(sys.argv[1])
kv.put("k", b"before")
child = os.fork()
if child:
    assert os.waitpid(child, 0)[1] == 0
print(kv.put("k", b"parent" if child else b"child"), flush=True)

async def main():
    async with shardkv.connect(sys.argv[1]) as kv:
        await kv.get("k")
        if os.fork():
            return
        try:
            await kv.get("k")
        except RuntimeError as error:
            print(error, flush=True)
        os._exit(0)

if child:
    asyncio.run(main())
    os.wait()
"""


@pytest.mark.slow
def test_a_forked_process_has_a_client_of_its_own_and_may_exit_without_closing_it(cluster: Cluster) -> None:
    """With the session of its parent its write would be taken for one of the parent's, and never be stored."""
    warnings = ["-X", "dev", "-W", "error", "-W", "ignore:This process:DeprecationWarning"]
    done = subprocess.run(
        [sys.executable, *warnings, "-c", FORKED, cluster.address], capture_output=True, text=True, timeout=LIMIT_S
    )
    assert (done.returncode, done.stderr) == (0, "")
    child, parent, refused = done.stdout.splitlines()
    assert (child, parent) == ("2", "3")
    assert "before a fork: connect again" in refused


EXITING = """
import sys, threading
import shardkv

kv = shardkv.connect_sync(sys.argv[1])
called = threading.Barrier(9)

def call_for_ever():
    kv.get("k", default=None)
    called.wait()
    while True:
        try:
            kv.get("k", default=None)
        except Exception:
            pass

for _ in range(8):
    threading.Thread(target=call_for_ever, daemon=True).start()
called.wait()
"""


@pytest.mark.medium
def test_a_process_exits_quietly_while_daemon_threads_call(cluster: Cluster) -> None:
    done = subprocess.run(
        [sys.executable, "-c", EXITING, cluster.address], capture_output=True, text=True, timeout=LIMIT_S
    )
    assert (done.returncode, done.stderr) == (0, "")
