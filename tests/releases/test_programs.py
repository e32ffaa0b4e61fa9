"""The examples of the previous release pass with today's code, after the upgrade steps of the changelog.

If another test of CI runs today's copy of an example, and the archived copy is the same, its case here is `long`.
"""

from __future__ import annotations

import ast
import json
import os
import shlex
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.releases.programs import ROOT, VERSION, released_files, upgrade_steps
from tests.support.forks import PYTEST_VARIABLES


class Step(NamedTuple):
    """An upgrade step, as the edit that a user would make in one example."""

    name: str
    """What its row in the changelog has in backquotes."""
    file: str
    """Below docs/examples."""
    old: str
    new: str


STEPS: list[Step] = []
"""If you break an example on purpose, add the changelog's step here."""

PYTEST = "-m pytest -p no:cacheprovider --basetemp data {file}"
CHAOS = "-m shardkv chaos --seed 1 --cycles 1 --report report --json"
COMMANDS = {
    # The sweeps of these two would take minutes.
    "controllers/test_protocol.py": f"{PYTEST} --sim-points none",
    "recovery/test_life.py": f"{PYTEST} --sim-points none",
    "*/test_*.py": PYTEST,
    "counter/chaos.py": "{file} 4",
    "servers/etcd_system.py": f"{CHAOS} --system etcd_system:Etcd --faults kill-one",
    "servers/redis_system.py": f"{CHAOS} --system redis_system:Redis --faults pause-leader",
}
"""The arguments with which Python runs an example in its folder. The first pattern that matches counts."""

LOSES_WRITES = "servers/redis_system.py"
"""Whether its one fault loses a write depends on the machine's speed, so a violation is a right verdict too."""

FAILS = {"orders/test_orders.py": "the check fails after a power cut"}
"""The examples that show a bug, and the words by which they report it."""

PARTS = (
    "*/pyproject.toml",
    "bank/bank.py",
    "counter/counter.py",
    "invoices/invoices.py",
    "library/echo.py",
    "library/trial.py",
)
"""The files that the tests in their folder use."""

_PROJECTS = "tools/pytest_plugin/test_pytest_plugin.py::test_the_example_projects_pass_their_tests"
_CLIENT = "shardkv/client/test_client_page.py"
RUN_BY = {
    "bank/test_bank.py": _PROJECTS,
    "client/count_exactly.py": f"{_CLIENT}::test_the_example_counts_exactly_although_its_writes_arrive_late",
    "client/count_runs.py": f"{_CLIENT}::test_the_script",
    "client/notes.py": f"{_CLIENT}::test_the_fastapi_application",
    "client/test_stock.py": f"{_CLIENT}::test_the_pytest_trio_test",
    "controllers/test_controller*.py": "tools/pytest_plugin/test_real_and_sim.py::test_the_example_passes",
    "controllers/test_two_pauses.py": "tools/testkit/harness/test_pause_points.py::test_the_manual_stops_a_leader_twice",
    "counter/chaos.py": "tools/chaos/test_machine.py::test_the_example_passes_and_leaves_its_report",
    "counter/test_counter.py": _PROJECTS,
    "disk/list_log.py": "reference/test_bytes.py::test_the_example_lists_the_log_of_a_running_peer",
    "disk/test_controller_disk.py": "tools/inspect/test_api.py::test_the_example_of_the_page",
    "invoices/test_invoices.py": _PROJECTS,
    "kubernetes/*": "tools/cluster/test_kubernetes.py::"
    "test_the_pods_start_grow_shrink_change_their_secret_heal_and_never_serve_as_empty",
    "library/test_echo.py": "tools/testkit/world/test_library_example.py::"
    "test_it_passes_and_plays_alike_in_another_process",
    "note/test_note.py": "tools/testkit/world/test_in_process_check.py::"
    "test_the_example_of_a_note_needs_both_of_its_syncs",
    "orders/test_orders.py": "test_readme.py::test_sqlite_loses_its_commit_without_the_setting_that_the_example_names",
    "recovery/test_*.py": "tools/testkit/audit/test_in_pytest.py::test_the_examples_pass_on_real_peers",
    "redis/*.py": "tools/cluster/test_redis_programs.py::test_the_examples",
    "save-output.sh": "tools/cluster/test_services.py::test_the_script_keeps_each_line_once",
    # Only the virtual machine of the release checklist starts this unit.
    "systemd/*": "tools/cluster/test_services.py::test_the_page_shows_the_shipped_unit",
}
"""The test of CI, below tests/, that runs today's copy of an example."""

Examples = dict[str, str]
"""The text of each file, by its path below docs/examples."""


def entry(table: dict[str, str], path: str) -> str | None:
    return next((value for pattern, value in table.items() if fnmatchcase(path, pattern)), None)


def is_part(path: str) -> bool:
    return any(fnmatchcase(path, pattern) for pattern in PARTS)


def upgraded(examples: Examples, steps: list[Step]) -> Examples:
    examples = dict(examples)
    for step in steps:
        assert step.old in examples[step.file], f"the step for `{step.name}` does not fit {step.file}"
        examples[step.file] = examples[step.file].replace(step.old, step.new)
    return examples


def is_same(file: str, old: str, today: str | None) -> bool:
    """Whether two copies are equal, apart from the layout of Python code."""
    if today is not None and file.endswith(".py"):
        return ast.dump(ast.parse(old)) == ast.dump(ast.parse(today))
    return old == today


def is_run_elsewhere(path: str, old: Examples, today: Examples) -> bool:
    """Whether CI runs today's copy, and neither it nor a part of its project differs from the old one."""
    used = [path, *(other for other in old if is_part(other) and Path(other).parent == Path(path).parent)]
    return entry(RUN_BY, path) is not None and all(is_same(file, old[file], today.get(file)) for file in used)


def not_run(old: Examples, today: Examples) -> list[str]:
    return [path for path in old if not (is_part(path) or entry(COMMANDS, path) or is_run_elsewhere(path, old, today))]


FOLDER = "docs/examples/"
OLD = upgraded({path.removeprefix(FOLDER): text for path, text in released_files().items() if FOLDER in path}, STEPS)
TODAY = {path: file.read_text(encoding="utf-8") for path in OLD if (file := ROOT / FOLDER / path).exists()}


@pytest.mark.process
@pytest.mark.system
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "path",
    [
        pytest.param(path, marks=[pytest.mark.long] if is_run_elsewhere(path, OLD, TODAY) else [])
        for path in OLD
        if entry(COMMANDS, path)
    ],
)
def test_an_example_of_the_previous_release_passes(path: str, tmp_path: Path) -> None:
    example = Path(path)
    for other, text in OLD.items():
        if Path(other).parent == example.parent:
            (tmp_path / Path(other).name).write_text(text, encoding="utf-8")
    command = [sys.executable, *shlex.split(str(entry(COMMANDS, path)).format(file=example.name))]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | PYTEST_VARIABLES, capture_output=True, text=True)
    code, words = (1, FAILS[path]) if path in FAILS else (0, "passed")
    is_as_shown = done.returncode == code and words in done.stdout
    is_caught = path == LOSES_WRITES and done.returncode == 1 and json.loads(done.stdout)["verdict"] == "violation"
    assert is_as_shown or is_caught, (
        f"{done.stdout}{done.stderr}\n"
        f"{path} of {VERSION} is broken. Repair that, or put the upgrade step into CHANGELOG.md and into STEPS."
    )


def test_each_example_of_the_previous_release_is_run() -> None:
    assert not (paths := not_run(OLD, TODAY)), (
        f"No test runs the copy that {VERSION} had of {', '.join(paths)}. If today's copy differs by an upgrade step, "
        "add that step to STEPS. Otherwise add a command for the old copy to COMMANDS, or undo the change."
    )


def test_the_changelog_has_each_step() -> None:
    assert [step.name for step in STEPS if f"`{step.name}`" not in " ".join(upgrade_steps())] == []


@pytest.mark.medium
def test_ci_has_the_tests_that_run_todays_copies() -> None:
    for test in sorted(set(RUN_BY.values())):
        file, name = test.split("::")
        tree = ast.parse((ROOT / "tests" / file).read_text(encoding="utf-8"))
        found = [ast.unparse(node) for node in tree.body if getattr(node, "name", None) == name]
        assert found and "mark.long" not in found[0], f"CI does not run {test}: correct RUN_BY"


@pytest.mark.parametrize("changed", ["bank/test_bank.py", "bank/bank.py", "bank/pyproject.toml"])
def test_an_old_copy_is_run_as_soon_as_its_project_differs(changed: str) -> None:
    assert is_run_elsewhere("bank/test_bank.py", OLD, OLD | {"note/test_note.py": ""})
    assert not is_run_elsewhere("bank/test_bank.py", OLD, OLD | {changed: ""})


def test_an_old_copy_without_a_command_must_equal_todays_after_the_steps() -> None:
    old, today = {"redis/a.py": "get(old=1)"}, {"redis/a.py": "get(new=1)"}
    assert not_run(old, today) == not_run(old, {}) == ["redis/a.py"]
    assert not_run(upgraded(old, [Step("old", "redis/a.py", "old=", "new=")]), today) == []
    assert not_run({"other/a.py": ""}, {"other/a.py": ""}) == ["other/a.py"]
    with pytest.raises(AssertionError, match="does not fit"):
        upgraded(today, [Step("old", "redis/a.py", "old=", "new=")])
