"""What is the same in a `World` and in a `SimWorld`: partitions, and the report of a hang."""

from __future__ import annotations

import re

import pytest
import trio

from shardkv.testing import Simulation, World, start_cluster

pytestmark = pytest.mark.virtual


def cut_in_a_world(**options):
    world = World()
    for name in "abc":
        world.host(name)
    world.net.partition(["a"], ["b"], **options)
    return {link for link in world.net._blocked if "test" not in link}


def cut_in_a_simulation(**options):
    async def body(world):
        for name in "abc":
            world._host(name)
        world.net.partition(["a"], ["b"], **options)
        return set(world.net._blocked)

    return Simulation(1, 10)(body)


@pytest.mark.parametrize(("cut", "default"), [(cut_in_a_world, "connected"), (cut_in_a_simulation, "cut")])
def test_others_says_what_becomes_of_a_host_on_no_side(cut, default):
    assert cut(others="connected") == {("a", "b"), ("b", "a")}
    assert cut(others="cut") == {(one, other) for one in "abc" for other in "abc" if one != other}
    assert cut() == cut(others=default)
    with pytest.raises(ValueError, match='"connected" or "cut"'):
        cut(others="isolated")


async def worker(lock):
    async with lock:
        await trio.Event().wait()


async def deadlock():
    lock = trio.Lock()
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(worker, lock)


def places(error):
    return {re.sub(r" \(\S*test_both_worlds.py:\d+\)", "", line.strip()) for line in str(error).splitlines()[2:]}


def test_a_hang_in_a_world_shows_where_each_task_waits():
    async def main():
        world.host("idle", trio.serve_tcp, print, 80)
        host = world.host("bank", deadlock)
        await trio.sleep(1)
        host.pause()
        with trio.CancelScope(shield=True):
            await trio.sleep_forever()

    world = World(limit_s=5)
    with pytest.raises(AssertionError, match="did not end within 5 virtual seconds") as caught:
        world.run(main)
    found = places(caught.value)
    assert found >= {
        f"test: {main.__qualname__}, in sleep_forever",
        "bank (paused): deadlock, for its tasks",
        "bank (paused): worker, in Event.wait",
        "bank (paused): worker, in AsyncContextManagerMixin.__aenter__ (2 tasks)",
    }
    assert any(line.startswith("idle: serve_tcp") for line in found)


def test_a_hang_in_a_simulation_shows_where_each_task_waits():
    async def body(world):
        await start_cluster(world, ctrl_peers=1, groups=1, replicas=1)
        await deadlock()

    with pytest.raises(AssertionError, match="did not end within 5 virtual seconds") as caught:
        Simulation(1, 5)(body)
    assert places(caught.value) >= {"deadlock, for its tasks", "worker, in Event.wait"}
