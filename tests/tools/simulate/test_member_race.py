"""The phase in which two operators add and remove one peer, without the rest of a seed."""

from __future__ import annotations

import subprocess
import sys

import pytest

from shardkv.tools.simulate.parameters import draw_parameters
from shardkv.tools.simulate.phases.member_race import MemberRace
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from tests.support.campaigns import CAMPAIGN

pytestmark = [pytest.mark.slow, pytest.mark.virtual]


def play(seed: int) -> tuple[float, list[int]]:
    async def body(world: SimWorld) -> tuple[float, list[int]]:
        race = MemberRace(world, world.rng("member race"))
        for _, step in race.steps():
            await step()
        return world.now(), list(race._disks)

    return simulate(body, seed=seed, disk=draw_parameters(seed).disk, tcp=True, limit_s=160)


@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 100), marks=CAMPAIGN)])
def test_each_success_has_its_effect(seeds: range) -> None:
    assert all(len(play(seed)[1]) >= 2 for seed in seeds)


def test_a_seed_repeats() -> None:
    assert play(4) == play(4)


@pytest.mark.parametrize(
    ("bug", "said"),
    [("two-peer-adds-make-twins", "succeeded for the addresses"), ("two-disks-of-one-learner", "have the incarnation")],
)
def test_twins_are_found(bug: str, said: str, pytestconfig: pytest.Config) -> None:
    program = f"""
from runpy import run_path
from tests.mutants.catalogue import MUTANTS
from tests.mutants.planting import plant
plant(MUTANTS[{bug!r}])
list(map(run_path({__file__!r})["play"], range(8)))
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=pytestconfig.rootpath, capture_output=True, text=True)
    assert any("MembersBroken: " in line and said in line for line in done.stderr.splitlines()), done.stderr
