"""A dead program only unwinds: wherever its end finds it, it takes no port and no lock, and changes nothing."""

from __future__ import annotations

import fcntl
import socket
import struct
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import trio

from shardkv.testing import HostCrashed
from tests.support.hosts import files_after_restart, run_world


def at_each_turn(program, *, turns=12, paused=False):
    """Restart a program after 0, 1, 2 and more turns. Each time, the next one must come to its end."""

    async def main(world):
        host = world.host("a")
        for count in range(turns):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(until_it_is_down, host, program)
                for _ in range(count):
                    await trio.lowlevel.checkpoint()
                if paused:
                    host.pause()
                    await trio.sleep(0.001)
                host.restart()
            await host.run(program)

    for seed in range(4):
        run_world(main, seed)


async def until_it_is_down(host, program):
    with suppress(HostCrashed):
        await host.run(program)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("paused", [False, True])
@pytest.mark.parametrize(
    "make", [trio.Lock, trio.Condition, lambda: trio.Semaphore(1), lambda: trio.CapacityLimiter(1)]
)
def test_it_leaves_no_lock_of_trio_taken_and_waits_in_no_queue(make, paused) -> None:
    lock = make()

    @asynccontextmanager
    async def locked():
        async with lock:
            yield

    async def job():
        try:
            async with locked():
                await trio.lowlevel.checkpoint()
        finally:
            with trio.CancelScope(shield=True):
                async with lock:
                    pass

    async def program():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(job)
            nursery.start_soon(job)

    at_each_turn(program, paused=paused)


def test_it_keeps_no_thread() -> None:
    async def program():
        trio.to_thread.current_default_thread_limiter().total_tokens = 1
        await trio.to_thread.run_sync(int)

    at_each_turn(program)


def test_it_takes_no_port_and_sees_no_ordinary_error() -> None:
    errors = []

    async def listen(task_status):
        with trio.socket.socket() as sock:
            await sock.bind(("0.0.0.0", 7))
            task_status.started()

    async def program():
        try:
            async with trio.open_nursery() as nursery:
                sock = trio.socket.socket()
                await sock.bind(("0.0.0.0", 8))
                await nursery.start(listen)
                sock.close()
        except* Exception as error:  # noqa: BLE001  # tidy: the test looks at it
            errors.append(error)

    at_each_turn(program)
    assert not errors


def test_it_does_not_go_on_behind_a_wait_that_had_ended() -> None:
    async def main(world):
        async def program():
            life = host._start_count
            for _ in range(2):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(trio.lowlevel.checkpoint)
                    await trio.lowlevel.checkpoint()
                    lives.append((life, host._start_count))
                lives.append((life, host._start_count))

        host = world.host("a", program)
        for count in range(30):
            for _ in range(count % 10):
                await trio.lowlevel.checkpoint()
            host.restart()

    lives = []
    run_world(main)
    assert lives and all(own == now for own, now in lives)


@pytest.mark.parametrize("seed", range(4))
def test_what_it_starts_or_leaves_in_a_generator_is_dead_too(seed, tmp_path) -> None:
    ended = []

    async def write():
        (tmp_path / "written").touch()

    async def records():
        try:
            yield 1
        finally:
            ended.append(1)
            with trio.CancelScope(shield=True), suppress(BaseException):  # tidy: it must get to the next line
                await trio.sleep(1)
            await write()

    async def program():
        async with trio.open_nursery() as nursery:
            try:
                async for _ in records():
                    await trio.sleep_forever()
            finally:
                nursery.start_soon(write)

    async def main(world):
        host = world.host("a", program)
        await trio.sleep(1)
        host.kill()
        await trio.sleep(5)

    run_world(main, seed)
    assert ended == [1] and not list(tmp_path.iterdir())


def test_it_locks_no_file_and_uses_no_socket_from_before() -> None:
    done = []

    async def program():
        if Path("lock").exists():
            return
        Path("lock").touch()
        tcp, udp = socket.socket(), socket.socket(type=socket.SOCK_DGRAM)
        try:
            await trio.sleep_forever()
        finally:
            with Path("lock").open() as file:
                for act in (
                    *(lambda: fcntl.flock(file, fcntl.LOCK_EX), lambda: fcntl.lockf(file, fcntl.LOCK_SH)),
                    lambda: fcntl.fcntl(file, fcntl.F_SETLK, struct.pack("hhqqi4x", fcntl.F_RDLCK, 0, 0, 0, 0)),
                    *(lambda: tcp.bind(("0.0.0.0", 7)), tcp.listen, lambda: udp.sendto(b"1", ("test", 7))),
                ):
                    with suppress(BaseException):  # tidy: each act must get its turn
                        done.append(act())
                done.append("all were tried")

    files_after_restart(program, how="kill")
    assert done == ["all were tried"]
