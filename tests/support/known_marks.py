"""`pytest --known-marks=FILE` does not import the test files in which `-m` would select nothing.

Otherwise each worker of each suite of CI collects all tests. That takes seconds, and the larger process then pays more
for each fork and each garbage collection.

If FILE is missing, the run collects as usual, and writes the marks of all tests there. A test file that is newer than
FILE, or not listed in it, is always collected. Marks can also come from other files, so use FILE only for one state of
the checkout, as `.ci/run` does.
"""

import json
import os
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest
from _pytest.mark.expression import Expression

LEFT_OUT = pytest.StashKey[set[str]]()


def files_without_a_match(config: pytest.Config) -> set[str]:
    file, selection = config.getoption("--known-marks"), config.getoption("markexpr")
    if not (file and selection and Path(file).exists()):
        return set()
    if "=" in selection:  # the arguments of marks are not noted
        return set()
    matches = Expression.compile(selection).evaluate
    known = json.loads(Path(file).read_text(encoding="utf-8"))
    noted_ns = Path(file).stat().st_mtime_ns
    unchanged = [path for path in known if Path(path).exists() and Path(path).stat().st_mtime_ns <= noted_ns]
    return {path for path in unchanged if not any(matches(marks.__contains__) for marks in known[path])}


def pytest_configure(config: pytest.Config) -> None:
    """All workers must collect the same, also if another run writes the file while they start. So they do not read
    it."""
    worker = getattr(config, "workerinput", None)
    config.stash[LEFT_OUT] = worker["left_out"] if worker else files_without_a_match(config)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    node.workerinput["left_out"] = node.config.stash[LEFT_OUT]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return str(collection_path) in config.stash[LEFT_OUT] or None  # False would overrule other reasons to ignore it


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    collected = list(items)
    yield  # other hooks add marks, and remove the tests that are not selected
    file = config.getoption("--known-marks")
    has_whole_files = not (config.getoption("lf", False) or any("::" in argument for argument in config.args))
    if file and has_whole_files and not Path(file).exists():
        known = defaultdict(set)
        for item in collected:
            known[str(item.path)].add(frozenset(mark.name for mark in item.iter_markers()))
        new = Path(f"{file}.{os.getpid()}")
        new.write_text(json.dumps(known, default=list), encoding="utf-8")
        new.replace(file)
