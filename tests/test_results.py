"""The pages of results speak of everything that there is to be played."""

from __future__ import annotations

from pathlib import Path

from tests.mutants.catalogue import MUTANTS
from tests.mutants.table import read
from tests.scenarios.catalogue import entries

DOCS = Path(__file__).resolve().parent.parent / "docs"


def test_every_planted_bug_was_found() -> None:
    rows = read((DOCS / "planted-bugs.md").read_text())
    assert list(rows) == list(MUTANTS) and all(row.seed is not None for row in rows.values())


def test_the_page_says_how_many_scenarios_there_are() -> None:
    assert f"all {len(entries())} tests and variants" in (DOCS / "scenarios.md").read_text()
