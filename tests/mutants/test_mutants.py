"""The planted bugs fit the code as it is, are planted in a process of their own only, and the quick ones are found."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv.tools.common.failure import Failure
from tests.mutants import table
from tests.mutants.__main__ import mutants
from tests.mutants.catalogue import MUTANTS
from tests.mutants.hunt import Hunt, fault_free, hunt
from tests.mutants.planting import Edit, Mutant, NotPlanted, changed, plant
from tests.mutants.recovery_bugs import BUGS as RECOVERY_BUGS
from tests.powercut.planted import STORE as POWERCUT_STORE

pytestmark = pytest.mark.virtual

CHECKOUT = Path(__file__).resolve().parents[2]


def edits_by_module(mutant: Mutant) -> dict[str, list[Edit]]:
    found: dict[str, list[Edit]] = {}
    for edit in mutant.edits:
        found.setdefault(edit.module, []).append(edit)
    return found


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_fits_the_code_as_it_is(name: str) -> None:
    for module, edits in edits_by_module(MUTANTS[name]).items():
        path = CHECKOUT / f"{module.replace('.', '/')}.py"
        text = path.read_text(encoding="utf-8")
        after = changed(text, edits)
        assert after != text
        compile(after, str(path), "exec")


@pytest.mark.parametrize("mutant", [*POWERCUT_STORE, *RECOVERY_BUGS], ids=lambda mutant: mutant.name)
def test_what_power_cuts_and_restarts_must_find_fits_the_code_as_it_is(mutant: Mutant) -> None:
    for module, edits in edits_by_module(mutant).items():
        path = CHECKOUT / f"{module.replace('.', '/')}.py"
        text = path.read_text(encoding="utf-8")
        compile(changed(text, edits), str(path), "exec")


def test_there_are_enough_and_each_says_what_goes_wrong() -> None:
    assert len(MUTANTS) >= 30
    assert all(mutant.why and mutant.edits for mutant in MUTANTS.values())


def test_nothing_is_planted_too_late_or_where_the_text_is_not() -> None:
    with pytest.raises(NotPlanted, match="imported already"):
        plant(Mutant("late", "w", (Edit("tests.mutants.planting", "a", "b"),)))  # tidy: never planted
    with pytest.raises(NotPlanted, match="0 times, not once"):
        changed("text", [Edit("m", "other", "x")])
    with pytest.raises(NotPlanted, match="2 times, not once"):
        changed("a a", [Edit("m", "a", "x")])


@pytest.mark.slow
def test_a_planted_bug_is_found_and_named() -> None:
    found = hunt("vote-before-its-save", range(10), sample=2)
    assert found.found and "InvariantBroken" in found.check and found.seeds >= 2 and found.caught >= 1, found


@pytest.mark.parametrize(("seed", "is_found"), [(-2, True), (-3, False)])  # no real seeds, since results are cached
def test_a_seed_counts_only_if_it_passes_without_the_bug(
    seed: int, is_found: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def process(name: str, checks: str, sample: str, seed: str) -> dict[str, object]:
        return {"name": name, "found": bool(name) or seed == "-3", "seed": int(seed), "text": "Broken"}

    monkeypatch.setattr("tests.mutants.hunt._process", process)
    found = hunt("a-bug", [seed])
    assert found.found == is_found
    assert found.text == ("Broken" if is_found else "seed -3 also fails without the bug: Broken")


def keep_the_table_in(rows: dict[str, table.Row], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "_commit", lambda: "now")
    monkeypatch.setattr(table, "read", rows.copy)
    monkeypatch.setattr(table, "write", rows.update)


def test_renewing_the_table_fails_for_a_bug_that_is_not_found_also_when_it_is_resumed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first, second, *_ = MUTANTS
    rows = {first: table.Row("Old", None, 1, 1.0, "earlier")}
    results = {first: Hunt(first, True, 4, "violation: New"), second: Hunt(second, seeds=300)}
    keep_the_table_in(rows, monkeypatch)
    monkeypatch.setattr(table, "hunt", lambda name, seeds, sample: results.pop(name))
    told: list[str] = []
    assert table.renew([first], 1, told.append) == [] and "New (before: Old), seed 4" in told[0]
    for _ in range(2):
        with pytest.raises(Failure, match=f"^not found: {second}$"):
            mutants(["--table", first, second], standalone_mode=False)


def test_a_bug_that_was_missed_once_gets_its_turn_in_ci_again(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(set(table.for_ci())) == table.CI_BUGS
    name = next(iter(MUTANTS))
    rows = {name: table.Row("not found", 0, None, 1.0, "earlier")}
    keep_the_table_in(rows, monkeypatch)
    monkeypatch.setattr(table, "hunt", lambda name, seeds, sample: Hunt(name, True, 0, caught=sample))
    assert table.renew([name], 1, print) == [] and table.for_ci() == [name]


def test_the_table_is_read_as_it_was_written_in_the_order_of_the_catalogue(tmp_path: Path) -> None:
    first, second = list(MUTANTS)[:2]
    rows = {
        second: table.Row("Broken", 3, 41, 12.0, "abc, 2026-01-02"),
        first: table.Row("not found", None, None, 600.0, "abc, 2026-01-02"),
    }
    table.write(rows, tmp_path / "found.jsonl")
    read = table.read(tmp_path / "found.jsonl")
    assert read == rows and list(read) == [first, second]


def test_the_last_seed_that_found_a_bug_is_tried_right_after_the_sample() -> None:
    assert table.seeds_to_play(41)[:7] == [*range(5), 41, 5] and table.seeds_to_play(3) == list(range(300))
    assert table.seeds_to_play(41, sample=0)[:2] == [41, 0]
    assert sorted(table.seeds_to_play(41)) == table.seeds_to_play(300) == list(range(300))


def test_every_common_bug_has_its_turn_at_some_commit() -> None:
    common = [str(number) for number in range(10)]
    turns = [table.chosen(common, f"{number:08x}") for number in range(300)]
    assert {name for turn in turns for name in turn} == set(common) and all(len(set(turn)) == 3 for turn in turns)
    assert table.chosen(["a"], "abcdef0123") == ["a"] and table.chosen([], "abcdef0123") == []


@pytest.mark.slow
def test_a_bug_that_needs_a_fault_passes_the_scenarios_without_one() -> None:
    assert fault_free("read-without-a-round") == {}


def test_the_command_lists_and_refuses_strangers() -> None:
    runner = CliRunner()
    listed = runner.invoke(mutants, ["--list", "--json"])
    rows = [json.loads(line) for line in listed.output.splitlines()]
    assert [row["name"] for row in rows] == list(MUTANTS)
    stranger = runner.invoke(mutants, ["no-such-bug"]).exception
    assert isinstance(stranger, Failure) and stranger.exit_code == 2 and "no planted bug" in stranger.message


@pytest.mark.medium
def test_the_production_code_knows_nothing_of_mutants() -> None:
    found = subprocess.run(
        [
            sys.executable,
            "-c",
            "import sys, shardkv.tools.simulate.run; print([m for m in sys.modules if 'mutants' in m])",
        ],
        capture_output=True,
        text=True,
        check=True,
    )
    assert found.stdout.strip() == "[]"
