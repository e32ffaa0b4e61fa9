"""What programs see inside of a world: its time, its chance, its names; and what cannot be simulated is reported."""

from __future__ import annotations

import datetime
import gc
import os
import random
import secrets
import socket
import subprocess
import sys
import tempfile
import threading
import time
import uuid
import weakref
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from time import monotonic as imported_by_name
from typing import Any

import pytest
import trio
import trio.testing

from shardkv.tools.testkit.world import NotSimulated, World
from shardkv.tools.testkit.world import world as world_module
from tests.garbage import without_collections

nap = vars(time)["sleep"]
"""The real one, for the tests' rules forbid to sleep."""


@pytest.mark.medium
def test_time_is_virtual_and_starts_on_a_fixed_day() -> None:
    async def main() -> None:
        assert datetime.datetime.now(datetime.UTC) == datetime.datetime(2027, 1, 15, 8, tzinfo=datetime.UTC)
        assert datetime.date.today().year == time.gmtime().tm_year == 2027
        assert isinstance(datetime.datetime(2000, 1, 1), datetime.date)
        assert type(datetime.datetime(2000, 1, 1)) is real_datetime
        before = time.time(), time.monotonic(), time.perf_counter_ns(), trio.current_time(), imported_by_name()
        await trio.sleep(3600)
        after = time.time(), time.monotonic(), time.perf_counter_ns(), trio.current_time(), imported_by_name()
        passed = [b - a for a, b in zip(before, after, strict=True)]
        assert passed == [3600, 3600, 3600 * 10**9, 3600, 3600]
        assert time.strftime("%H:%M", time.gmtime()) == "09:00"

    real_datetime = datetime.datetime
    began = time.monotonic()
    World(limit_s=7200).run(main)
    assert time.monotonic() - began < 60
    assert datetime.datetime is real_datetime
    assert "built-in" in repr(time.monotonic)


def test_chance_comes_from_the_seed() -> None:
    async def draw() -> list[Any]:
        with tempfile.NamedTemporaryFile() as file:
            name = file.name
        return [
            random.random(),
            random.Random().random(),
            random.SystemRandom().random(),
            secrets.token_hex(),
            os.urandom(8),
            str(uuid.uuid1()),
            str(uuid.uuid4()),
            name,
        ]

    state = random.getstate()
    one, same, other = (World(seed).run(draw) for seed in (1, 1, 2))
    assert one == same
    assert not set(map(str, one)) & set(map(str, other))
    assert random.getstate() == state


SAME_EVERYWHERE = """
import trio
from shardkv.tools.testkit.world import LinkConditions, World

async def serve(stream):
    async for data in stream:
        await stream.send_all(data)

async def client(number):
    while True:
        with trio.move_on_after(0.5):
            try:
                async with await trio.open_tcp_stream("server", 7) as stream:
                    while True:
                        await stream.send_all(bytes(number))
                        await stream.receive_some()
            except (OSError, trio.BrokenResourceError):
                await trio.sleep(0.1)

async def main():
    server = world.host("server", trio.serve_tcp, serve, 7)
    clients = {world.host(f"client-{number}", client, number) for number in range(1, 5)}
    for _ in range(3):
        await trio.sleep(1)
        server.crash()
        await trio.sleep(1)
        server.start()

world = World(5, conditions=LinkConditions(loss=0.05))
world.run(main)
print(world._trace.count, world._trace.hexdigest())
"""


@pytest.mark.slow
def test_a_seed_plays_the_same_in_every_process() -> None:
    found = {
        subprocess.run(
            [sys.executable, "-c", SAME_EVERYWHERE],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in "12"
    }
    assert len(found) == 1, found
    assert int(found.pop().split()[0]) > 500  # other seeds have 850 to 1,500 events


def test_hosts_have_names_and_addresses() -> None:
    async def names() -> tuple[str, str]:
        return socket.gethostname(), socket.gethostbyname("server")

    async def main() -> None:
        server = world.host("server", addresses=("192.168.1.1", "fd00::1"))
        assert await server.run(names) == ("server", "192.168.1.1")
        found = await trio.socket.getaddrinfo("server", 80, type=socket.SOCK_STREAM)
        assert [entry[4] for entry in found] == [("192.168.1.1", 80), ("fd00::1", 80, 0, 0)]
        assert await trio.socket.getnameinfo(("fd00::1", 80), 0) == ("server", "80")
        with pytest.raises(socket.gaierror, match="no simulated host is called 'sever'; there are test, server"):
            await trio.socket.getaddrinfo("sever", 80)
        with pytest.raises(OSError, match=r"no simulated host has the address 8\.8\.8\.8"):
            await trio.socket.socket().connect(("8.8.8.8", 53))
        with pytest.raises(ValueError, match="a host called 'server' already"):
            world.host("server")

    world = World()
    world.run(main)


def test_functions_in_threads_run_at_once_and_take_as_long_as_they_sleep() -> None:
    async def main() -> None:
        def slow() -> float:
            began = time.monotonic()
            nap_here(2)
            return time.monotonic() - began

        nap_here = vars(time)["sleep"]
        assert await trio.to_thread.run_sync(slow) == 2
        assert trio.current_time() == 2
        path = trio.Path(__file__)
        assert (await path.read_text()).startswith('"""What programs see')
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(trio.to_thread.run_sync, slow)
        assert trio.current_time() == 4

    World().run(main)


@pytest.mark.parametrize(
    ("act", "text"),
    [
        (lambda: threading.Thread(target=print).start(), "a real thread .* use trio.to_thread.run_sync"),
        (lambda: subprocess.run(["true"]), "a real process .* run the other program as a host"),
        (lambda: os.system("true"), r"system\(\) "),
        (lambda: vars(time)["sleep"](1), "outside of a thread .* use trio.sleep"),
        (lambda: socket.create_connection(("127.0.0.1", 80)), "it would stop all hosts; use trio.socket"),
        (lambda: socket.socket(socket.AF_UNIX), "use TCP or UDP"),
        (lambda: RealSocket(), "a real socket "),
    ],
)
def test_what_cannot_be_simulated_ends_the_world(act: Callable[[], Any], text: str) -> None:
    async def main() -> None:
        try:
            act()
        except Exception as error:  # noqa: BLE001  # tidy: as programs do
            told.append(error)
        await trio.sleep(1)
        told.append("not reached")

    told: list[Any] = []
    with pytest.raises(NotSimulated, match=text):
        World().run(main)
    assert [type(error) for error in told] == [NotSimulated]
    threading.Thread(target=int).start()


class RealSocket(socket.socket):
    """Made before the world, from the real class."""


def test_what_a_program_raises_ends_the_world() -> None:
    async def broken() -> None:
        await trio.sleep(1)
        raise ZeroDivisionError

    async def main() -> None:
        world.host("server", broken)
        await trio.sleep(10)

    world = World()
    with pytest.raises(ZeroDivisionError):
        world.run(main)
    assert world.now() == 1
    with pytest.raises(RuntimeError, match="was run already"):
        world.run(main)


def test_a_second_world_in_another_thread_is_refused() -> None:
    starts, results = SimpleQueue(), SimpleQueue()

    def run_second() -> None:
        starts.get(timeout=60)
        try:
            results.put(World().run(trio.sleep, 1))
        except RuntimeError as error:
            results.put(error)

    async def main() -> object:
        starts.put(None)
        return results.get(timeout=60)

    (thread := threading.Thread(target=run_second)).start()
    assert "another world is running" in str(World().run(main))
    thread.join()


def test_a_world_that_does_not_end_is_ended() -> None:
    with pytest.raises(AssertionError, match="did not end within 100 virtual seconds"):
        World(limit_s=100).run(trio.sleep_forever)


def test_a_task_that_never_sleeps_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def busy() -> None:
        while True:
            await trio.lowlevel.checkpoint()

    monkeypatch.setattr("shardkv.tools.testkit.world.world.MAX_STEPS_WITHOUT_TIME", 1000)
    with pytest.raises(AssertionError, match=r"stands still: .* test: .*busy \(.*test_world.py:\d+\)"):
        World().run(busy)


def test_tasks_that_are_blocked_are_waited_for_without_time() -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep, 5)
            await trio.testing.wait_all_tasks_blocked()
            assert trio.current_time() == 0

    World().run(main)


def test_a_module_that_is_loaded_in_a_world_keeps_nothing_of_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> Awaitable[Any] | float:
        import module_of_this_test  # type: ignore[import-not-found]

        found: float = module_of_this_test.monotonic()
        return found

    (tmp_path / "module_of_this_test.py").write_text("from time import monotonic\nfrom socket import socket\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert World().run(main) == 0
    module = sys.modules.pop("module_of_this_test")
    assert (module.monotonic, module.socket) == (time.monotonic, socket.socket)


INTERRUPTED = """
import socket, time, trio
from shardkv.tools.testkit.world import World

def interrupt():
    raise KeyboardInterrupt

async def main():
    world._clock.current_time = interrupt
    await trio.sleep(1)

world, before = World(), (time.monotonic, socket.socket)
try:
    world.run(main)
except trio.TrioInternalError:
    print(before == (time.monotonic, socket.socket), World().run(trio.sleep, 1))
"""


@pytest.mark.slow
def test_an_interrupted_world_leaves_nothing_behind() -> None:
    """As by pytest-timeout, whose signal arrives anywhere, also in Trio's own code."""
    done = subprocess.run([sys.executable, "-c", INTERRUPTED], capture_output=True, text=True)
    assert done.stdout == "True None\n", done.stderr


@pytest.mark.medium
def test_a_world_keeps_no_object_of_its_caller_alive() -> None:
    """Python cannot finish a tuple to which somebody else has a reference: it raises `SystemError`."""
    gc.collect()
    with without_collections():
        assert tuple(World(seed).run(trio.lowlevel.checkpoint) for seed in (1, 2)) == (None, None)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("blocks", "collecting", "is_freed"),
    [
        ((100, 140, 160), nullcontext, True),
        ((200, 100, 160), nullcontext, True),
        ((100, 120, 140), nullcontext, False),
        ((100, 140, 160), without_collections, False),
    ],
)
def test_ended_worlds_are_freed_when_the_heap_has_grown_by_half(
    monkeypatch: pytest.MonkeyPatch, blocks: tuple[int, ...], collecting: Callable[[], Any], is_freed: bool
) -> None:
    monkeypatch.setattr(world_module, "_ended_worlds", world_module._EndedWorldCollector())
    ended = []
    with collecting():
        for count in blocks:
            monkeypatch.setattr(sys, "getallocatedblocks", partial(int, count))
            world = World()
            world.run(trio.lowlevel.checkpoint)
            ended.append(weakref.ref(world.net))
    assert (ended[0]() is None) == is_freed
