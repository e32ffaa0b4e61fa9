"""Random faults find each of twelve classic mistakes, and nothing in their correct twins."""

from __future__ import annotations

from pathlib import Path

import pytest

from shardkv.testing import NotSimulated
from tests.tools.simnet.mistakes import SERVERS, AnswerBeforeSync, StateInMemory, TwoTransactions, play


def play_seeds(kind, wrong, count):
    return sum(play(kind, wrong, seed)[0] for seed in range(1, count + 1))


@pytest.mark.parametrize("kind", SERVERS)
def test_the_mistake_is_caught_within_20_seeds(kind) -> None:
    error, text = (NotSimulated, "mistakes.VALUES") if kind is StateInMemory else (AssertionError, "lost or damaged")
    with pytest.raises(error, match=text):
        play_seeds(kind, True, 20)


@pytest.mark.slow
@pytest.mark.parametrize("kind", SERVERS)
def test_the_twin_passes(kind) -> None:
    assert play_seeds(kind, False, 200) > 1000, "the server has hardly worked"


@pytest.mark.parametrize("kind", [AnswerBeforeSync, TwoTransactions])
def test_a_seed_repeats_exactly(kind) -> None:
    assert play(kind, False, 2) == play(kind, False, 2)


def test_the_page_lists_them() -> None:
    page = (Path(__file__).parents[3] / "docs/simulated-disks.md").read_text(encoding="utf-8")
    assert [kind.__name__ for kind in SERVERS if f"`{kind.__name__}`" not in page] == []
