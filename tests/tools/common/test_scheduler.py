"""A seed decides the order of Trio's tasks."""

import pytest
import trio

from shardkv.testing import World
from shardkv.tools.common.scheduler import UnknownTrio, seeded_scheduler
from shardkv.tools.testkit.sim_cluster.world import Simulation


def order(seed: int) -> list[int]:
    found = []

    async def note(number: int) -> None:
        found.append(number)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(note, number)

    with seeded_scheduler(seed):
        trio.run(main)
    return found


def test_a_seed_repeats_its_order_and_leaves_trio_as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    run = trio._core._run
    monkeypatch.setattr(run, "_ALLOW_DETERMINISTIC_SCHEDULING", False)
    before = run._r.getstate()
    assert order(1) == order(1) != order(2)
    assert (run._ALLOW_DETERMINISTIC_SCHEDULING, run._r.getstate()) == (False, before)


def test_both_simulators_refuse_a_trio_without_the_private_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING")
    with pytest.raises(UnknownTrio, match="install an older Trio"):
        Simulation(1, 10)(lambda world: trio.sleep(1))
    with pytest.raises(UnknownTrio, match="install an older Trio"):
        World(1).run(trio.sleep, 1)
