"""A seed decides the order of Trio's tasks."""

import re
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from shardkv.testing import World
from shardkv.tools.cli.main import cli
from shardkv.tools.common.scheduler import TRIO_PRIVATE_NAMES, UnknownTrio, seeded_scheduler
from shardkv.tools.testkit import world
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


def test_the_guard_knows_each_private_member_of_trio_that_a_world_uses() -> None:
    source = "".join(file.read_text() for file in Path(world.__file__).parent.rglob("*.py"))
    used = set(re.findall(r"(?<!self)\.(_[a-z]\w+)", source))
    run = trio._core._run
    members = {name for kind in (run.Task, run.CancelScope, run.CancelStatus, run.Deadlines) for name in dir(kind)}
    assert used & members <= {name.rpartition(".")[2] for name in TRIO_PRIVATE_NAMES}


@pytest.mark.parametrize("name", ["_ALLOW_DETERMINISTIC_SCHEDULING", "Task._attempt_abort", "Deadlines"])
def test_both_simulators_refuse_a_trio_without_a_private_name(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.delattr(f"trio._core._run.{name}")
    with pytest.raises(UnknownTrio, match="install an older Trio"):
        Simulation(1, 10)(lambda world: trio.sleep(1))
    with pytest.raises(UnknownTrio, match="install an older Trio"):
        World(1).run(trio.sleep, 1)
    result = CliRunner().invoke(cli, ["simulate", "--seed", "1"])
    assert result.exit_code == 2 and "install an older Trio" in result.output
