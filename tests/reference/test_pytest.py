"""docs/reference/pytest.md has all that the plugin adds to pytest."""

import re
from types import SimpleNamespace

from shardkv.tools import pytest_plugin
from shardkv.tools.pytest_plugin.fixtures import FIXTURE_NAMES
from shardkv.tools.pytest_plugin.options import OPTIONS
from tests.reference.pages import code, rows


def listed(kind: str) -> list[str]:
    return sorted(code(name)[0] for name, its, _ in rows("pytest.md", "Fixtures, markers and options") if its == kind)


def test_the_table_has_the_fixtures() -> None:
    assert listed("fixture") == sorted(FIXTURE_NAMES)


def test_the_table_has_the_markers_with_their_arguments() -> None:
    lines: list[str] = []
    plugins = SimpleNamespace(register=lambda plugin, name: None)
    config = SimpleNamespace(addinivalue_line=lambda _, line: lines.append(line), pluginmanager=plugins)
    pytest_plugin.pytest_configure(config)  # type: ignore[arg-type]
    assert listed("marker") == sorted(re.split(r"(?<=\)): ", line)[0] for line in lines)


def test_the_table_has_the_options_and_says_which_take_a_value() -> None:
    said = {option.split()[0]: " " in option for option in listed("option")}
    assert said == {option: "metavar" in facts for option, facts in OPTIONS.items()}
