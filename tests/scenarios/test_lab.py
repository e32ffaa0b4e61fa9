"""No scenario passes if a peer died of its own error, or found its disk damaged."""

from __future__ import annotations

import pytest
import trio

from shardkv.errors import flatten_exception_group
from shardkv.store.engine import CorruptRecord
from shardkv.tools.testkit.sim_cluster.world import SimWorld
from tests.scenarios.kvsrv import SrvLab
from tests.scenarios.lab import ScenarioFailed, play_in_world
from tests.scenarios.raft_lab import RaftLab
from tests.scenarios.sharded_lab import KVRAFT_3, Lab5

pytestmark = pytest.mark.virtual


def failure(scenario: object) -> str:
    """What a scenario fails by, as the innermost error says it."""
    with pytest.raises(BaseExceptionGroup) as caught:
        play_in_world(scenario, seed=1)  # type: ignore[arg-type]
    (found,) = flatten_exception_group(caught.value)
    assert isinstance(found, ScenarioFailed)
    return str(found)


async def killed(world: SimWorld) -> None:
    """The scenario's own kills are no fault."""
    lab = RaftLab(world, 3)
    await lab.one(b"1", 3)
    lab.crash(0)
    await lab.one(b"2", 2)
    lab.restart(0)
    await lab.one(b"3", 3)


async def one_dies(world: SimWorld) -> None:
    lab = RaftLab(world, 3)
    await lab.one(b"1", 3)
    lab.group.peers[1].died(CorruptRecord("rows", b"k", "planted"))
    await lab.one(b"2", 2)


async def one_dies_and_comes_back(world: SimWorld) -> None:
    """And the scenario fails for another reason as well."""
    lab = Lab5(world, KVRAFT_3)
    await lab.set_up()
    lab.cluster.group(1).peers[2].died(CorruptRecord("rows", b"k", "planted"))
    lab.cluster.group(1).start()
    await trio.sleep_forever()


async def one_repairs(world: SimWorld) -> None:
    lab = RaftLab(world, 3)
    await lab.one(b"1", 3)
    lab.crash(1)
    disk, _ = world._disk("server-0-1", "log", ())
    disk.corrupt("meta", b"hard")
    lab.restart(1)
    await lab.one(b"2", 3)


async def a_server_dies(world: SimWorld) -> None:
    SrvLab(world, sessions=True).server.crash()


async def without_a_tester(world: SimWorld) -> None:
    await trio.sleep(1.0)


def test_kills_are_no_fault() -> None:
    play_in_world(killed, seed=1)


@pytest.mark.medium
def test_a_peer_that_died_of_itself_fails_a_scenario() -> None:
    assert "server-0-1 died of its own error: CorruptRecord" in failure(one_dies)
    assert "server-1-2 died of its own error" in failure(one_dies_and_comes_back)
    assert failure(a_server_dies) == "server-0-0 is dead at the end"


def test_a_disk_that_had_to_be_repaired_fails_a_scenario() -> None:
    assert "server-0-1 had to repair its disk" in failure(one_repairs)


def test_a_scenario_whose_peers_are_not_known_fails() -> None:
    assert "no tester" in failure(without_a_tester)
