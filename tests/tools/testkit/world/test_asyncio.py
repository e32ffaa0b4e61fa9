"""Hosts with `backend="asyncio"` keep the promises of a world."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import logging
import multiprocessing
import os
import re
import signal
import socket
import sqlite3
import sys
import time
import weakref
from concurrent.futures import InterpreterPoolExecutor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from pathlib import Path

import anyio
import pytest
import sniffio
import trio

from shardkv.testing import HostCrashed, NotSimulated, World
from shardkv.tools.testkit.world.asyncio import internals as asyncio_internals
from shardkv.tools.testkit.world.base.tasks import UnkillableTask
from tests.support.inner_pytest import run_sweep

virtual_sleep = vars(time)["sleep"]  # only called in a world, where it takes no real time


def run(program, *args, backend="asyncio", **options):
    world = World(**options)
    return world.run(world.host("app", backend=backend).run, program, *args)


async def forever():
    await asyncio.Event().wait()


async def serve_echo():
    async def echo(reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)
                await writer.drain()

    await (await asyncio.start_server(echo, None, 7)).serve_forever()


async def is_echoed(size=1):
    with suppress(OSError):
        async with asyncio.timeout(5):
            reader, writer = await asyncio.open_connection("echo", 7)
            with closing(writer):
                writer.write(data := os.urandom(size))
                return await reader.readexactly(size) == data
    return False


# --- network and time
# ----------------------------------------------------------------------------------------------------


@pytest.mark.medium
async def test_a_server_is_unreachable_during_each_fault_and_answers_afterwards(world):
    server, client = world.host("echo", serve_echo, backend="asyncio"), world.host("client", backend="asyncio")
    await trio.sleep(1)
    assert await client.run(is_echoed, 2_000_000)
    for begin, end in (
        (lambda: world.net.isolate("echo"), world.net.heal),
        (server.pause, server.resume),
        (server.kill, server.start),
        (server.crash, server.start),
    ):
        begin()
        assert not await client.run(is_echoed)
        end()
        await trio.sleep(1)
        assert await client.run(is_echoed)


@pytest.mark.medium
async def test_an_asyncio_client_reaches_a_trio_server(world):
    async def echo(stream):
        async for data in stream:
            await stream.send_all(data)

    world.host("echo", trio.serve_tcp, echo, 7)
    assert await world.host("client", backend="asyncio").run(is_echoed, 1000)


async def test_datagrams_reach_a_trio_socket_and_back(world):
    class Upper(asyncio.DatagramProtocol):
        def connection_made(self, transport):
            self.transport = transport

        def datagram_received(self, data, address):
            self.transport.sendto(data.upper(), address)

    await world.host("app", backend="asyncio").run(
        lambda: asyncio.get_running_loop().create_datagram_endpoint(Upper, ("0.0.0.0", 9))
    )
    with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
        await sock.sendto(b"a", ("app", 9))
        assert await sock.recv(9) == b"A"


def test_a_connection_is_open_until_its_last_descriptor_is_closed():
    async def main():
        one, other = socket.socketpair()
        other.setblocking(False)
        with socket.socket(fileno=one.detach()) as taken:
            copy = taken.dup()
        one.close()
        with copy:
            copy.send(b"x")
        return [await asyncio.get_running_loop().sock_recv(other, 9) for _ in range(2)]

    assert run(main) == [b"x", b""]


async def test_timers_follow_the_clock_of_the_host(world):
    host = world.host("app", backend="asyncio")
    host.set_clock(speed=2)
    await host.run(asyncio.sleep, 60)
    assert world.now() == pytest.approx(30)


def test_equal_timers_keep_their_order_also_after_a_year():
    async def main():
        order = []
        for _ in range(2):
            for number in range(20):
                asyncio.get_running_loop().call_later(0.1, order.append, number)
            await asyncio.sleep(365 * 86400)
        return order

    assert run(main, limit_s=1e9) == 2 * list(range(20))


def test_time_passes_while_a_task_polls_but_not_forever(monkeypatch):
    async def polls(awaitable):
        task = asyncio.create_task(awaitable)
        while not task.done():
            await asyncio.sleep(0)
        return task.result()

    monkeypatch.setattr("shardkv.tools.testkit.world.asyncio.process.MAX_SPINS_WITHOUT_WAIT", 2000)
    assert run(polls, asyncio.to_thread(str, 1)) == "1"
    with pytest.raises(AssertionError, match=r"(?s)loop of app never waits.*polls \(.*test_asyncio.py"):
        run(polls, forever())


def test_all_code_stays_on_its_host_and_leaves_signals_alone():
    async def name():
        return socket.gethostname(), sniffio.current_async_library(), trio.lowlevel.in_trio_run()

    async def main():
        signal.signal(signal.SIGTERM, print)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print)
        assert await asyncio.to_thread(socket.gethostname) == "app"
        return await asyncio.create_task(name(), context=contextvars.Context())

    assert run(main) == ("app", "asyncio", False)
    assert signal.getsignal(signal.SIGTERM) is not print


async def test_the_test_and_a_program_set_each_others_events(world):
    async def program():
        await go.wait()
        done.set()

    go, done = asyncio.Event(), trio.Event()
    world.host("app", program, backend="asyncio")
    await trio.sleep(1)
    go.set()
    await done.wait()
    assert world.now() == 1


def test_the_seed_decides_in_which_order_as_completed_starts_coroutines():
    async def main():
        coroutines = [asyncio.sleep(1, number) for number in range(20)]
        kept.append(coroutines)  # so each run has other addresses
        return [await each for each in asyncio.as_completed(coroutines * 2)]

    kept = []
    first, again, other = (run(main, seed=seed) for seed in (1, 1, 2))
    assert first == again != other
    assert sorted(first) == list(range(20))


# --- how programs end
# ----------------------------------------------------------------------------------------------------


async def test_a_crashed_host_runs_no_more(world, caplog):
    ticks = []

    async def generator():
        try:
            yield
        finally:
            Path("generator").touch()

    async def tick():
        try:
            async for _ in generator():
                while True:
                    await asyncio.to_thread(ticks.append, "thread")
                    asyncio.get_running_loop().call_later(0.5, ticks.append, "timer")
                    await asyncio.sleep(0.1)
        finally:
            logging.error("dead")
            with suppress(BaseException):  # tidy: as a careless program does
                await asyncio.create_task(asyncio.to_thread(ticks.append, "late"))
            Path("finally").touch()

    async def program():
        async with asyncio.TaskGroup() as group:
            group.create_task(tick())

    host = world.host("app", program, backend="asyncio")
    await trio.sleep(1)
    host.crash()
    before = len(ticks)
    await trio.sleep(5)
    gc.collect()
    assert len(ticks) == before > 10
    assert not list(host.folder.iterdir()) and not caplog.records


@pytest.mark.parametrize("turns", range(6))
@pytest.mark.parametrize("act", ["crash", "pause", "start"])
async def test_a_host_may_go_down_or_the_world_end_at_any_turn_of_its_start(world, act, turns):
    host = world.host("echo", serve_echo, backend="asyncio")
    for _ in range(turns):
        await trio.lowlevel.checkpoint()
    getattr(host, act)()
    host.restart()
    await trio.sleep(1)
    assert await host.run(is_echoed)
    host.restart()
    for _ in range(turns):
        await trio.lowlevel.checkpoint()


def test_nothing_runs_after_the_write_at_which_a_sweep_crashes():
    async def test(world):
        async def program():
            life = host._start_count
            _, writer = await asyncio.open_connection("echo", 7)
            with closing(writer):
                writer.write(b"x")
                alive.append(host._start_count == life)

        world.host("echo", serve_echo, backend="asyncio")
        await trio.sleep(1)
        host = world.host("app", program, backend="asyncio")
        await trio.sleep(1)

    alive = []
    assert not run_sweep(test).failures
    assert len(alive) > 1 and all(alive)


async def test_run_raises_what_the_program_raises_and_cancels_it(world):
    async def program():
        try:
            await forever()
        except asyncio.CancelledError:
            cancelled.set()

    host, cancelled = world.host("app", backend="asyncio"), trio.Event()
    with pytest.raises(SystemExit):
        await host.run(sys.exit)
    with trio.move_on_after(1):
        await host.run(program)
    await cancelled.wait()
    with pytest.raises(HostCrashed):
        await host.run(host.kill)


def test_an_exception_of_a_program_ends_the_world_even_if_another_one_ignores_that():
    async def stubborn():
        while True:
            with suppress(asyncio.CancelledError):
                await forever()

    world = World()
    world.host("app", stubborn, backend="asyncio").add(asyncio.to_thread, int, "x")
    with pytest.raises(ValueError, match="invalid literal"):
        world.run(trio.sleep, 1)


@pytest.mark.parametrize(("seconds", "expected"), [(1, ["clean"]), (1000, [])])
def test_at_the_end_tasks_are_cancelled_and_get_some_time(seconds, expected):
    async def program():
        try:
            await forever()
        finally:
            await asyncio.sleep(seconds)
            await asyncio.to_thread(done.append, "clean")

    world, done = World(), []
    world.host("app", program, backend="asyncio")
    world.run(trio.sleep, 1)
    assert done == expected


def test_a_task_that_outlives_its_host_is_an_error():
    async def program():
        host.kill()
        for _ in range(1001):
            with suppress(BaseException):  # tidy: as a careless program does
                await forever()

    world = World()
    host = world.host("app", program, backend="asyncio")
    with pytest.raises(UnkillableTask):
        world.run(trio.sleep, 1)


@pytest.mark.medium
def test_a_world_is_freed():
    async def main(world):
        host = world.host("echo", serve_echo, backend="asyncio")
        for _ in range(2):
            host.restart()
            await trio.sleep(1)
            assert await host.run(is_echoed)
            await host.run(anyio.to_thread.run_sync, int)

    world = World()
    world.run(main, world)
    world = weakref.ref(world)
    gc.collect()
    assert world() is None


# --- reports
# -------------------------------------------------------------------------------------------------------------


def test_a_hang_lists_the_tasks():
    async def main():
        await asyncio.gather(forever(), forever())

    with pytest.raises(AssertionError, match=r"app: .*main \(.*\n  app: forever \(.*\), in Event.wait \(2 tasks\)"):
        run(main, limit_s=5)


@pytest.mark.parametrize("crashes", [False, True])
def test_the_report_has_the_exceptions_that_nobody_has_seen(crashes):
    async def fail(error):
        await asyncio.sleep(1)
        raise error("oops")

    async def program():
        kept = [asyncio.create_task(fail(error)) for error in (ValueError, OSError, TypeError, TypeError)][:2]
        asyncio.get_running_loop().call_later(2, lambda: 1 / 0)
        await asyncio.sleep(3)
        with suppress(OSError):
            await kept[1]
        await forever()

    async def main():
        host = world.host("app", program, backend="asyncio")
        await trio.sleep(5)
        if crashes:
            host.crash()

    world = World()
    with pytest.raises((TypeError, ZeroDivisionError), match="Nothing on app has handled this exception"):
        world.run(main)
    assert {re.sub(r":\d+", "", line) for line in world.report() if "unhandled" in line} == {
        "app had an unhandled ValueError at test_asyncio.py (fail), after 1.0000 s: oops",
        "app had an unhandled TypeError at test_asyncio.py (fail), 2 times, first after 1.0000 s: oops",
        "app had an unhandled ZeroDivisionError at test_asyncio.py (<lambda>), after 2.0000 s: division by zero",
    }


class PeerIsDown(Exception):
    pass


def caused_by(error, cause):
    error.__cause__ = cause
    return error


def serve_one_failing_request(error, afterwards=lambda host: None):
    async def handle(reader, writer):
        with closing(writer):
            raise error

    async def main():
        host = world.host("app", asyncio.start_server, handle, None, 7, backend="asyncio")
        for _ in range(2):
            await trio.sleep(1)
            async with await trio.open_tcp_stream("app", 7):
                await trio.sleep(1)
            afterwards(host)

    world = World()
    world.run(main)


@pytest.mark.parametrize(
    "error",
    [
        caused_by(AssertionError(), ConnectionResetError()),
        FileNotFoundError(),
        PeerIsDown(),
        ExceptionGroup("", [ConnectionResetError(), KeyError()]),
    ],
    ids=repr,
)
def test_a_bug_in_a_handler_fails_the_test_unless_the_test_asks_for_it(error):
    with pytest.raises(type(error), match="Nothing on app has handled"):
        serve_one_failing_request(error)
    serve_one_failing_request(error, lambda host: host.unhandled_errors())


@pytest.mark.parametrize(
    "error",
    [
        ConnectionResetError(),
        TimeoutError(),
        asyncio.IncompleteReadError(b"", 1),
        caused_by(PeerIsDown(), BrokenPipeError()),
    ],
    ids=repr,
)
def test_a_handler_may_end_with_its_connection(error):
    serve_one_failing_request(error)


def test_asking_for_unhandled_errors_excuses_no_later_one():
    async def main():
        host = world.host("app", backend="asyncio")
        assert not host.unhandled_errors()
        await host.run(lambda: asyncio.get_running_loop().call_soon(int, "oops"))
        await trio.sleep(1)

    world = World()
    with pytest.raises(ValueError, match="oops"):
        world.run(main)


@pytest.mark.parametrize(
    ("error", "crashes", "fails"), [(PeerIsDown, True, False), (KeyError, True, True), (PeerIsDown, False, True)]
)
def test_a_crash_may_come_before_the_program_awaits_an_expected_failure(error, crashes, fails):
    async def fail():
        raise error

    async def program():
        task = asyncio.create_task(fail())
        await asyncio.sleep(5)
        await task

    async def main():
        host = world.host("app", program, backend="asyncio")
        await trio.sleep(1)
        if crashes:
            host.crash()

    world = World()
    with pytest.raises(error) if fails else nullcontext():
        world.run(main)


def test_a_failed_assert_that_a_server_logs_fails_the_test():
    def serve(error):
        try:
            raise error
        except error:
            logging.getLogger("server").exception("a request has failed")

    run(serve, ValueError)
    with pytest.raises(AssertionError, match="Nothing on app has handled"):
        run(serve, AssertionError)


def test_on_a_trio_host_a_probe_finds_no_loop_and_only_an_uncaught_error_gets_a_hint():
    def probe():
        with pytest.raises(RuntimeError, match=r"\Ano running event loop\Z"):
            asyncio.get_running_loop()
        return sniffio.current_async_library(), trio.lowlevel.in_trio_run()

    assert run(probe, backend="trio") == ("trio", True)
    with pytest.raises(RuntimeError, match=r'no running event loop\n.*backend="asyncio"'):
        run(serve_echo, backend="trio")
    with pytest.raises(TypeError, match='backend="asyncio"'):
        run(asyncio.sleep, 0, backend="trio")
    with pytest.raises(RuntimeError, match="needs Trio"):
        run(trio.Event().wait)
    with pytest.raises(ValueError, match="not 'curio'"):
        run(probe, backend="curio")


# --- threads
# -------------------------------------------------------------------------------------------------------------


def test_threads_take_time_side_by_side_and_go_on_after_a_timeout():
    async def main():
        await asyncio.to_thread(int)
        assert 0 < time.monotonic() < 0.01
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.to_thread((done := []).append, 1), 1e-6)
        await asyncio.gather(asyncio.to_thread(virtual_sleep, 10), anyio.to_thread.run_sync(virtual_sleep, 10))
        return done, round(time.monotonic())

    assert run(main) == ([1], 10)


def test_a_pool_of_one_thread_keeps_the_order_and_skips_cancelled_work():
    async def main():
        with ThreadPoolExecutor(1, initializer=(done := []).append, initargs=["first"]) as pool:
            futures = [asyncio.get_running_loop().run_in_executor(pool, done.append, n) for n in range(6)]
            futures.pop(3).cancel()
            await asyncio.gather(*futures)
        return done

    assert run(main) == ["first", 0, 1, 2, 4, 5]


@pytest.mark.parametrize("isolation_level", [None, "DEFERRED"])
def test_on_a_trio_host_commits_in_threads_take_time_and_reads_take_none(isolation_level):
    def execute(sql):
        began = time.monotonic()
        with closing(sqlite3.connect("db", isolation_level=isolation_level)) as db, db:
            db.execute(sql)
        return time.monotonic() - began

    async def main():
        execute("CREATE TABLE t (a)")
        assert await trio.to_thread.run_sync(execute, "SELECT * FROM t") == 0
        for _ in range(20):
            assert 0.0002 <= await trio.to_thread.run_sync(execute, "INSERT INTO t VALUES (1)") <= 0.002
        return trio.current_time()

    assert run(main, backend="trio") > 0.004


# --- refusals
# ------------------------------------------------------------------------------------------------------------


def wait_for_sqlite():
    with closing(sqlite3.connect("db")) as one, closing(sqlite3.connect("db", timeout=0.01)) as other:
        one.execute("BEGIN IMMEDIATE")
        other.execute("BEGIN IMMEDIATE")


async def in_a_process_pool():
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        await asyncio.get_running_loop().run_in_executor(pool, int)


@pytest.mark.parametrize(
    ("act", "text"),
    [
        (lambda: asyncio.run(forever()), r'asyncio.run\(\) .* backend="asyncio"'),
        (lambda: asyncio.to_thread(asyncio.run, forever()), r"asyncio.run\(\) "),
        (asyncio.Runner, "asyncio.run.. or a Runner"),
        (lambda: asyncio.new_event_loop(), "a second event loop"),
        (lambda: asyncio.get_event_loop().run_forever(), "running or stopping"),
        (lambda: asyncio.create_subprocess_exec("true"), "a subprocess"),
        (lambda: asyncio.create_subprocess_shell("true"), "a subprocess"),
        (lambda: asyncio.to_thread(wait_for_sqlite), "a thread that waits for a lock of SQLite"),
        (in_a_process_pool, "a ProcessPoolExecutor"),
        (lambda: asyncio.get_running_loop().run_in_executor(InterpreterPoolExecutor(1), int), "another interpreter"),
        (lambda: multiprocessing.Process(target=int).start(), "a real process"),
        (lambda: asyncio.start_unix_server(print, "socket"), "a Unix socket"),
        (lambda: virtual_sleep(1), "time.sleep.* use asyncio.sleep"),
        (lambda: anyio.to_thread.run_sync(anyio.from_thread.run_sync, int), "a thread that waits for the event loop"),
    ],
)
def test_what_cannot_be_simulated_is_refused_in_one_line(act, text):
    with pytest.raises(NotSimulated, match=rf"\A{text}.*\Z"):
        run(act)


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize("new_loop", [asyncio.EventLoop, asyncio.new_event_loop])
def test_a_loop_of_the_program_is_refused_on_any_host(new_loop, backend):
    with pytest.raises(NotSimulated, match=r'a second event loop .* backend="asyncio"'):
        run(new_loop, backend=backend)
    new_loop().close()


def test_asyncio_run_is_refused_on_a_trio_host_too_and_works_after_the_world():
    def with_a_fallback():
        asyncio.Runner().close()
        with suppress(OSError, RuntimeError):
            asyncio.run(forever())

    with pytest.raises(NotSimulated, match='backend="asyncio"'):
        run(with_a_fallback, backend="trio")
    assert asyncio.run(anyio.to_thread.run_sync(int)) == 0


def test_an_unknown_asyncio_is_refused(monkeypatch):
    monkeypatch.delattr(asyncio.BaseEventLoop, "_run_once")
    with pytest.raises(NotSimulated, match=r"cannot simulate the asyncio of Python 3.*_run_once"):
        asyncio_internals.check_internals()
