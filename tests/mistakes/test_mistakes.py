"""`make coverage` and `make mistakes`, on a tiny project."""

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.mistakes.kinds import mistakes_in

ROOT = Path(__file__).parents[2]

SOURCE = """\
def is_small(number):
    return number < 3

THREE_IS_SMALL = is_small(3)

def drain(items):
    while items:
        items.pop()

def fill(items):
    items.append(1)

def clamp(number):
    if number > 9:
        return 9
    return number

def unused(items):
    items.clear()
"""

TESTS = """\
import os, pytest
from shop.rules import *

@pytest.fixture(scope="module")
def filled():
    fill(items := [])
    return items

def test_builds(filled): pass
def test_looks(filled): assert filled
def test_constant(): assert not THREE_IS_SMALL and clamp(0) == 0
def test_drain(): drain([1])
def test_broken(): assert clamp(11) and "BROKEN" not in os.environ
def test_clamp(): assert clamp(10) == 9
"""

SETTINGS = """\
[run]
branch = true
data_file = build/coverage/data
relative_files = true
source_dirs = shop
"""

PYTEST = "-p tests.mistakes.recording -p tests.support.file_times --cpu-times=build/coverage/times.tsv"
IMPATIENT = "from tests.mistakes import __main__, trial; trial.SPARE_CPU_S = 1; exit(__main__.main())"


def test_a_mistake_changes_one_expression_and_keeps_the_lines(tmp_path: Path) -> None:
    file = tmp_path / "a.py"
    file.write_text("def f(a, b):\n    if 'é' and (a <\n        b):\n        print(\n            a)\n    return 1\n")
    sources = [mistake.source() for mistake in mistakes_in(str(file))]
    assert [source.splitlines()[5] for source in sources] == ["    return 1"] * 5
    assert [" ".join(ast.unparse(ast.parse(source)).split()[3:-2]) for source in sources] == [
        "if False and ('é' and a < b): print(a)",
        "if (True or 'é') and a < b: print(a)",
        "if 'é' and (True or a < b): print(a)",
        "if 'é' and a < b: False and print(a)",
        "if 'é' and a <= b: print(a)",
    ]


@pytest.mark.slow
def test_each_mistake_gets_its_verdict_and_no_file_changes(tmp_path: Path) -> None:
    def run(*command: str, **more: str) -> tuple[int, list[str]]:
        env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **more}
        done = subprocess.run(
            command, cwd=tmp_path, env={"PYTEST_PLUGINS": "pytest_timeout", **env}, capture_output=True, text=True
        )
        assert not done.stderr
        return done.returncode, done.stdout.splitlines()

    rules = tmp_path / "shop/rules.py"
    rules.parent.mkdir()
    rules.write_text(SOURCE)
    (tmp_path / "test_shop.py").write_text(TESTS)
    (tmp_path / ".coveragerc").write_text(SETTINGS)
    (tmp_path / "conftest.py").write_text("def pytest_addoption(parser): parser.addoption('--cpu-times')")
    assert run(sys.executable, "-m", "pytest", *PYTEST.split())[0] == 0
    assert run(sys.executable, "-m", "tests.mistakes.reach")[1][-1] == "The tests take 4 of 4 branches: 100.0%"

    rules.write_text(moved := "# All lines move.\n" + SOURCE)
    code, lines = run(sys.executable, "-c", IMPATIENT, "--seed", "1", BROKEN="1")
    assert (code, lines.pop()) == (2, "seed 1, 6 of 6 possible mistakes: 4 noticed, 1 survived, 1 not reached")
    assert sorted(" ".join(line.split()) for line in lines) == [
        "NOT REACHED shop/rules.py:20 items.clear() -> False",
        "SURVIVED shop/rules.py:15 number > 9 -> number >= 9 (2 of 3 tests passed)",
        "fails without a mistake, so it does not count: test_shop.py::test_broken",
        "noticed shop/rules.py:12 items.append(1) -> False (test_shop.py::test_looks)",
        "noticed shop/rules.py:15 number > 9 -> False (test_shop.py::test_clamp)",
        "noticed shop/rules.py:3 number < 3 -> number <= 3 (test_shop.py::test_constant)",
        "noticed shop/rules.py:9 items.pop() -> False (test_shop.py::test_drain)",
    ]
    assert rules.read_text() == moved

    assert (
        run("sh", "-c", "git init -q -b main && git add shop && git -c user.name=a -c user.email=a@b commit -qm a")[0]
        == 0
    )
    rules.write_text(moved.replace("append(1)", "append(2)"))
    code, lines = run(sys.executable, "-m", "tests.mistakes", "--since", "main", "--seed", "1")
    assert (code, lines[-1]) == (0, "seed 1, 1 of 1 possible mistakes: 1 noticed, 0 survived, 0 not reached")
