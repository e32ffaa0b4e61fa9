"""Random faults find each of twelve classic mistakes, and nothing in their correct twins. So does a sweep, with one
seed."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from shardkv.testing import NotSimulated
from tests.support.campaigns import CAMPAIGN
from tests.support.inner_pytest import run_sweep
from tests.tools.testkit.world.mistakes import (
    SERVERS,
    AnswerBeforeSync,
    NoChecksum,
    NoSyncOfTheFolder,
    RemoveBeforeRename,
    ShortWriteIgnored,
    StateInMemory,
    SyncErrorIgnored,
    TornTailKept,
    TwoTransactions,
    run_under_faults,
    write_twice,
)

pytestmark = pytest.mark.virtual

NEED_NO_DISK_FAULT = [kind for kind in SERVERS if kind not in (SyncErrorIgnored, ShortWriteIgnored)]
ALIKE = ((NoChecksum, TornTailKept, SyncErrorIgnored), (NoSyncOfTheFolder, RemoveBeforeRename))
"""The twins of each of these groups make the same calls. So they take turns with the seeds."""
TWINS = [*ALIKE, *((kind,) for kind in SERVERS if not any(kind in group for group in ALIKE))]


def play_seeds(kinds, wrong, count, backend="trio"):
    return sum(run_under_faults(kinds[seed % len(kinds)], wrong, seed, backend)[0] for seed in range(1, count + 1))


@pytest.mark.medium
@pytest.mark.parametrize("kind", SERVERS)
@pytest.mark.parametrize("backend", ["trio", pytest.param("asyncio", marks=pytest.mark.slow)])
def test_the_mistake_is_caught_within_20_seeds(kind, backend) -> None:
    error, text = (NotSimulated, "mistakes.VALUES") if kind is StateInMemory else (AssertionError, "lost or damaged")
    with pytest.raises(error, match=text):
        play_seeds([kind], True, 20, backend)


@pytest.mark.slow
@pytest.mark.parametrize("kinds", TWINS, ids=lambda kinds: kinds[0].__name__)
@pytest.mark.parametrize("seeds", [20, pytest.param(200, marks=CAMPAIGN)])
def test_the_twin_passes(kinds, seeds) -> None:
    assert play_seeds(kinds, False, seeds) > 5 * seeds, "the server has hardly worked"


@pytest.mark.slow
@pytest.mark.parametrize("kind", SERVERS)
@pytest.mark.parametrize("seeds", [3, pytest.param(100, marks=CAMPAIGN)])
def test_the_twin_passes_on_asyncio(kind, seeds) -> None:
    assert play_seeds([kind], False, seeds, "asyncio") > 3 * seeds, "the server has hardly worked"


@pytest.mark.slow
@pytest.mark.parametrize("kinds", ALIKE)
def test_twins_that_share_their_seeds_play_alike(kinds) -> None:
    def story(kind, seed):
        return re.sub(
            r"mistakes.py:\d+|trace \w+|rename|replace", "", "\n".join(run_under_faults(kind, False, seed)[1])
        )

    for seed in (1, 2, 3):
        assert len({story(kind, seed) for kind in kinds}) == 1


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("kind", NEED_NO_DISK_FAULT)
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_sweep_catches_the_mistake_that_needs_no_disk_fault(kind, backend) -> None:
    sweep = run_sweep(write_twice, kind, True, backend, most_failures=1)
    error = sweep.first.error or sweep.failures[0][1].error
    assert ("mistakes.VALUES" if kind is StateInMemory else "lost or damaged") in error


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "backend"), [*((kind, "trio") for kind in NEED_NO_DISK_FAULT), (AnswerBeforeSync, "asyncio")]
)
def test_the_twin_passes_a_sweep(kind, backend) -> None:
    summary = run_sweep(write_twice, kind, False, backend, runs=120).summary()
    assert re.match(r"(\d\d) of \1 points of server, [a-z ]*\d+ disk states", summary), summary


@pytest.mark.medium
@pytest.mark.parametrize("kind", [AnswerBeforeSync, TwoTransactions])
def test_a_seed_repeats_exactly(kind) -> None:
    assert run_under_faults(kind, False, 2) == run_under_faults(kind, False, 2)


def test_the_page_counts_them() -> None:
    page = (Path(__file__).parents[4] / "docs/internals/testing.md").read_text(encoding="utf-8")
    assert len(SERVERS) == 12 and "[Twelve small servers]" in page
