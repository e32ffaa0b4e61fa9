"""The real clock does not get into a world, classes stay themselves, and nothing of a world stays behind."""

from __future__ import annotations

import _thread
import copy
import gc
import importlib.util
import multiprocessing
import os
import queue
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from concurrent import interpreters
from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from functools import partial

import pytest
import trio

from shardkv.tools.testkit.world import NotSimulated, World
from shardkv.tools.testkit.world.base.system import START_WALL_TIME_S

DAY_S = 86400


class OwnDateTime(datetime):
    pass


@dataclass
class Stamp:
    seconds: float = field(default_factory=time.time)
    moment: datetime = field(default_factory=datetime.now)
    clock = time.monotonic


KEPT = {
    "a default argument": lambda clock=time.monotonic: clock(),
    "a class attribute": Stamp.clock,
    "a factory": lambda: Stamp().seconds,
    "a factory of datetimes": lambda: Stamp().moment.timestamp(),
    "a partial": lambda now=partial(datetime.now, tz=UTC): now().timestamp(),  # noqa: B008
    "a subclass": lambda now=OwnDateTime.now: now(UTC).timestamp(),
    "utcnow": lambda now=datetime.utcnow: now().replace(tzinfo=UTC).timestamp(),
    "today": lambda today=date.today: today().toordinal() * DAY_S,
    "gmtime": lambda gmtime=time.gmtime: gmtime().tm_yday * DAY_S,
    "times": lambda: os.times().elapsed,
}


def test_a_clock_that_was_kept_from_before_is_virtual():
    async def main():
        before = {name: clock() for name, clock in KEPT.items()}
        await trio.sleep(DAY_S)
        assert type(OwnDateTime.now()) is OwnDateTime
        return {name: clock() - before[name] for name, clock in KEPT.items()}

    assert World(limit_s=2 * DAY_S).run(main) == dict.fromkeys(KEPT, DAY_S)


@pytest.mark.parametrize("generation", [None, 0, 1])
def test_so_is_one_that_was_kept_between_two_worlds(generation):
    async def main(now):
        return now().timestamp()

    World().run(trio.sleep, 0)
    kept = datetime.now
    if generation is not None:
        gc.collect(generation)
    assert World().run(main, kept) == World().run(main, kept) == START_WALL_TIME_S
    assert kept.__self__ is datetime and abs(kept().timestamp() - time.time()) < DAY_S


def test_a_host_with_a_wrong_clock_never_wakes_before_its_deadline():
    async def sleeper():
        for _ in range(300):
            deadline = trio.current_time() + 0.37
            await trio.sleep_until(deadline)
            assert trio.current_time() >= deadline

    async def main():
        host = world.host("bank")
        await trio.sleep(0.3)
        host.set_clock(speed=0.913)
        await host.run(sleeper)

    world = World()
    world.run(main)


def test_chance_that_was_kept_from_before_comes_from_the_seed():
    async def main(draw=os.urandom):
        return draw(16)

    assert World(1).run(main) == World(1).run(main) != World(2).run(main)


@pytest.mark.parametrize("new_id", [uuid.uuid1, uuid.uuid6, uuid.uuid7])
def test_only_the_ids_of_one_process_stay_in_order_when_the_clock_is_behind(new_id):
    async def main():
        one, other = world.host("one"), world.host("other")
        one.set_clock(ahead_s=100)
        ahead = await one.run(new_id)
        assert (await other.run(new_id)).time < ahead.time
        one.set_clock(ahead_s=0)
        assert (await one.run(new_id)).time > ahead.time
        one.restart()
        assert (await one.run(new_id)).time < ahead.time

    (world := World()).run(main)


@pytest.mark.parametrize("new_id", [uuid.uuid6, uuid.uuid7])
def test_ids_stay_in_order_over_restarts_that_take_no_time(new_id):
    async def main():
        host, ids = world.host("one"), []
        for _ in range(10):
            ids += [await host.run(new_id), await host.run(new_id)]
            host.restart()
        return ids

    ids = (world := World()).run(main)
    assert ids == sorted(set(ids))


def test_a_lazy_import_that_is_resolved_between_two_worlds_is_simulated(monkeypatch, tmp_path):
    async def main():
        return module.getnode()

    # From a module that is loaded already, Python would take the name at once.
    (tmp_path / "lazy_user.py").write_text("lazy from loaded_later import getnode")
    spec = importlib.util.spec_from_file_location("lazy_user", tmp_path / "lazy_user.py")
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    monkeypatch.setitem(sys.modules, "lazy_user", module)
    monkeypatch.setitem(sys.modules, "loaded_later", uuid)
    World().run(trio.sleep, 0)
    assert module.getnode is uuid.getnode
    assert World().run(main) == 0x0200_0000_0000


def test_names_are_those_of_the_world_for_a_function_that_was_kept_from_before():
    async def main(find=socket.getaddrinfo, name=socket.gethostname):
        return find(None, 80, type=socket.SOCK_STREAM), name(), socket.gethostbyname_ex(name()), socket.getfqdn()

    found, *names = World().run(main)
    assert [entry[4] for entry in found] == [("127.0.0.1", 80)]
    assert names == ["test", ("test", [], ["10.0.0.1"]), "test"]


def test_classes_and_functions_stay_themselves():
    def things():
        return datetime, date, socket.socket, time.time, os.urandom

    def insides():
        return [dict(vars(cls)) for cls in (datetime, date, socket.socket, threading.Condition)], time.time.__self__

    async def main():
        gc.collect()
        assert all(one is other for one, other in zip(things(), before, strict=True))
        values = [datetime.now(), date.today(), time.time, datetime]
        assert copy.deepcopy(values) == values
        assert time.time.__reduce__() == "time"
        assert [type(value) for value in values[:2]] == [datetime, date]
        with before[2]() as sock:
            assert isinstance(sock, socket.socket) and "simulated" in repr(sock)
        for wrong in (partial(time.time, 1), partial(datetime.now, 1)):
            with pytest.raises(TypeError):
                wrong()

    before, inside = things(), insides()
    World().run(main)
    assert insides() == inside
    with socket.socket() as sock:
        assert type(sock) is socket.socket


def test_another_thread_has_the_real_time():
    asked, told = queue.SimpleQueue(), queue.Queue()
    thread = threading.Thread(target=lambda: told.put([clock() for clock in asked.get()]))
    thread.start()

    async def main():
        asked.put([time.time, lambda: datetime.now().timestamp()])
        return told.get()

    before = time.time()
    assert all(before - 0.001 <= seconds <= time.time() for seconds in World().run(main))
    thread.join()


LIBRARIES = """
import datetime, pickle, time, trio
from shardkv.tools.testkit.world import World

async def use():
    import cbor2, pydantic, trustme

    class Event(pydantic.BaseModel):
        at: datetime.datetime = pydantic.Field(default_factory=datetime.datetime.now)
        day: datetime.date

    event = Event(day="2020-01-01")
    assert Event.model_validate_json(event.model_dump_json()) == event
    now = datetime.datetime.now(datetime.UTC)
    assert cbor2.loads(cbor2.dumps(now)) == now
    assert pickle.loads(pickle.dumps([now, now.date(), time.time])) == [now, now.date(), time.time]
    trustme.CA().issue_cert("server")
    return event.at.timestamp()

print(World().run(use), trio.run(use) != World().run(use))
"""


@pytest.mark.slow
def test_libraries_that_first_meet_datetime_in_a_world_work_there_and_afterwards():
    done = subprocess.run([sys.executable, "-c", LIBRARIES], capture_output=True, text=True)
    assert done.stdout == f"{START_WALL_TIME_S} True\n", done.stderr


def wait_in_a_queue():
    with pytest.raises(queue.Empty):
        queue.Queue().get(timeout=0.01)


WAITS = [
    lambda: threading.Event().wait(0.01),
    wait_in_a_queue,
    lambda: select.select([], [], [], 0.01),
    lambda: select.poll().poll(10),
]


@pytest.mark.parametrize("wait", WAITS)
def test_a_time_out_in_a_thread_takes_virtual_time(wait):
    world = World()
    world.run(lambda: trio.to_thread.run_sync(wait))
    assert world.now() == pytest.approx(0.01)


def wait_for_a_socket():
    one, _ = socket.socketpair()
    select.select([one], [], [])


def send_to(address, flags=0):
    socket.socket(type=socket.SOCK_DGRAM).sendto(b"", flags, (address, 9))


@pytest.mark.parametrize(
    "act",
    [
        *WAITS,
        wait_for_a_socket,
        lambda: trio.lowlevel.start_thread_soon(int, print),
        lambda: _thread.start_joinable_thread(int).join(),
        lambda: multiprocessing.get_context("spawn").Process(target=int).start(),
        lambda: interpreters.create().close(),
        lambda: signal.alarm(100),
        lambda: signal.setitimer(signal.ITIMER_REAL, 100),
        partial(send_to, "<broadcast>"),
        partial(send_to, "224.0.0.1"),
        partial(send_to, "127.0.0.1", socket.MSG_OOB),
    ],
)
def test_what_would_go_wrong_silently_is_refused(act):
    async def main():
        act()

    with pytest.raises(NotSimulated):
        World().run(main)


@pytest.mark.parametrize(("method", "work"), [("call", time.time), ("exec", "import time; time.time()")])
def test_an_interpreter_from_before_the_world_is_refused_too(method, work):
    async def main():
        getattr(other, method)(work)

    with closing(interpreters.create()) as other, pytest.raises(NotSimulated, match="another interpreter"):
        World().run(main)


def test_a_watchdog_on_the_processor_time_is_allowed():
    """`shardkv simulate` has one."""

    async def main():
        signal.setitimer(signal.ITIMER_PROF, 1000)
        return signal.setitimer(signal.ITIMER_PROF, 0)[0]

    assert World().run(main) > 0


def set_link(world):
    world.net.links["bank", "bnak"] = world.net.conditions


@pytest.mark.parametrize(
    "act",
    [
        lambda world: world.net.isolate("bnak"),
        lambda world: world.net.rejoin("bnak"),
        lambda world: world.net.block("bank", "bnak"),
        lambda world: world.net.unblock("bnak", "bank"),
        lambda world: world.net.partition(["bnak"]),
        lambda world: world.inject_faults(1, hosts=["bnak"]),
        set_link,
    ],
)
def test_a_name_that_is_no_host_is_an_error(act):
    async def main():
        world.host("bank")
        if (waits := act(world)) is not None:
            await waits

    world = World()
    with pytest.raises(ValueError, match="no host is called 'bnak'; there are test, bank"):
        world.run(main)


def test_faults_hit_the_hosts_that_are_named():
    async def main():
        with pytest.raises(ValueError, match="need a host"):
            await world.inject_faults(60)
        _, two, _ = map(world.host, "abc")
        await world.inject_faults(200, hosts=["a", two], kinds=["pause"])

    world = World()
    world.run(main)
    assert {fault.host for fault in world.faults} == {"a", "b"}
