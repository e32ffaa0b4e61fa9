"""Bugs that the labs' tests find fail their scenarios here, too."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.mutants.planting import Mutant, changed
from tests.scenarios.catalogue import entries
from tests.scenarios.planted import BUGS, FAILS, OWN, failure

pytestmark = pytest.mark.virtual

CHECKOUT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize("mutant", OWN, ids=lambda mutant: mutant.name)
def test_a_bug_fits_the_code_as_it_is(mutant: Mutant) -> None:
    for module in {edit.module for edit in mutant.edits}:
        path = CHECKOUT / f"{module.replace('.', '/')}.py"
        after = changed(path.read_text(encoding="utf-8"), [edit for edit in mutant.edits if edit.module == module])
        compile(after, str(path), "exec")


def test_all_bugs_and_scenarios_are_known() -> None:
    assert {mutant.name for mutant in OWN} <= FAILS.keys() <= BUGS.keys()
    assert {title for titles in FAILS.values() for title in titles} <= {entry.title for entry in entries()}


@pytest.mark.slow
@pytest.mark.parametrize("bug", [mutant.name for mutant in OWN])
def test_a_scenario_fails_with_its_bug(bug: str) -> None:
    """One of them; `python -m tests.scenarios.planted` plays all."""
    assert failure(bug, FAILS[bug][0])
