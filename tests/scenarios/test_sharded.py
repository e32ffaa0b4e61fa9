"""Lab 5, 5D and the challenges, each with the controller's configuration on one kind of store here; `make scenarios`
plays all of them on all kinds."""

from __future__ import annotations

import itertools

import pytest

from shardkv.tools.testkit.sim_cluster.world import SimWorld
from tests.scenarios.availability import LAB_5D
from tests.scenarios.challenges import CHALLENGES
from tests.scenarios.lab import play_in_world
from tests.scenarios.sharded import LAB_5A, LAB_5B, LAB_5C
from tests.scenarios.sharded_lab import KVRAFT_3, KVRAFT_5, KVRAFT_5_ONE_DOWN, KVRAFT_7, KVSRV, Scenario, StoreKind

pytestmark = pytest.mark.virtual

SEED = 5

OPS = {
    "TestInitQuery5A": 0,
    "TestStaticOneShardGroup5A": 180,
    "TestJoinBasic5A": 180,
    "TestDeleteBasic5A": 360,
    "TestJoinLeaveBasic5A": 240,
    "TestManyJoinLeaveReliable5A": 180,
    "TestManyJoinLeaveUnreliable5A": 180,
    "TestShutdown5A": 180,
    "TestProgressShutdown5A": 82,
    "TestJoinLeave5B": 120,
    "TestRecoverCtrler5B": 360,
    "TestConcurrentReliable5C": 120,
    "TestAcquireLockConcurrentUnreliable5C": 120,
    "TestPartitionControllerJoin5C": 120,
    "TestPartitionRecoveryReliableNoClerk5C": 360,
    "TestPartitionRecoveryUnreliableNoClerk5C": 240,
    "TestRaftPeerDown5D": 120,
    "TestRaftPeerDown5D (leader)": 120,
}
"""The official counts, where they are fixed."""


def play(scenario: Scenario, kind: StoreKind, seed: int = SEED) -> tuple[int, str]:
    """(counted operations, trace hash)."""

    async def body(world: SimWorld) -> tuple[int, str]:
        ops = await scenario(world, kind)
        return ops, world._trace.hexdigest()

    return play_in_world(body, seed)


KINDS = itertools.cycle((KVSRV, KVRAFT_3, KVRAFT_5_ONE_DOWN))
ONCE = [
    (name, scenario, next(KINDS)) for name, scenario in {**LAB_5A, **LAB_5B, **dict(LAB_5C), **dict(CHALLENGES)}.items()
]


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("name", "scenario", "kind"), ONCE, ids=lambda found: str(found) if not callable(found) else ""
)
def test_lab_5(name: str, scenario: Scenario, kind: StoreKind, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.scenarios.sharded_lab.SOAK_S", 1.0)  # `make scenarios` plays the whole soak
    ops, _ = play(scenario, kind)
    assert ops == OPS.get(name, ops)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("kind", [KVRAFT_3, KVRAFT_5, KVRAFT_7], ids=str)
@pytest.mark.parametrize("name", LAB_5D)
def test_5d(name: str, kind: StoreKind) -> None:
    ops, _ = play(LAB_5D[name], kind)
    assert ops == OPS.get(name, ops)


@pytest.mark.medium
def test_5d_with_a_kvsrv_waits_for_it() -> None:
    assert play(LAB_5D["TestRaftPeerDown5D"], KVSRV)[0] == 120


@pytest.mark.slow
def test_equal_seeds_give_equal_traces_and_others_do_not() -> None:
    scenario = LAB_5D["TestRaftPeerDown5D"]
    first, again, other = (play(scenario, KVRAFT_3, seed) for seed in (1, 1, 2))
    assert first == again != other
