"""Every planted bug was found, and the pages count what there is to be played."""

from __future__ import annotations

from pathlib import Path

from tests.mutants.catalogue import MUTANTS
from tests.mutants.table import read
from tests.scenarios.catalogue import entries

DOCS = Path(__file__).resolve().parent.parent / "docs"


def test_every_planted_bug_was_found() -> None:
    rows = read()
    assert list(rows) == list(MUTANTS) and all(row.seed is not None for row in rows.values())


def test_the_pages_say_how_many_bugs_and_scenarios_there_are() -> None:
    assert f"all {len(MUTANTS)} bugs" in (DOCS / "internals/testing.md").read_text()
    assert f"all {len(entries())} tests and variants" in (DOCS / "internals/testing.md").read_text()
