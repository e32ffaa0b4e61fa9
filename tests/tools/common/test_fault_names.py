"""The table in docs/reference/faults.md is true for the two simulators and for chaos."""

import re
from pathlib import Path

import pytest

from shardkv.tools.chaos.faults import UnknownFault, parse_fault_names
from shardkv.tools.common.fault_names import FAULT_ALIASES, resolve_fault_kinds
from shardkv.tools.testkit.sim_cluster.faults import FAULTS as OF_CLUSTERS
from shardkv.tools.testkit.world.faults import DEFAULT_FAULT_KINDS
from shardkv.tools.testkit.world.faults import FAULTS as OF_WORLDS

PAGE = (Path(__file__).parents[3] / "docs/reference/faults.md").read_text().partition("\n## ")[0]
ROWS = [[cell.strip(" `") for cell in row.split("|")[1:-1]] for row in re.findall(r"(?m)^\| `.*", PAGE)]


def chosen(name):
    """What each tool takes the name for. None if it refuses it."""
    for choose in (
        lambda: resolve_fault_kinds([name], OF_WORLDS),
        lambda: resolve_fault_kinds([name], OF_CLUSTERS),
        lambda: parse_fault_names(name),
    ):
        try:
            yield choose()
        except ValueError, UnknownFault:
            yield None


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row[0])
def test_each_tool_has_what_the_table_says_under_both_names(row):
    name, _, *tools, other = row
    found = list(chosen(name))
    assert [one is not None for one in found] == [bool(has) for has in tools]
    assert (tools[0] == "yes") == (found[0] is not None and set(found[0]) <= set(DEFAULT_FAULT_KINDS))
    assert not other or list(chosen(other)) == found


def test_the_table_has_all_names():
    names = {name for row in ROWS for name in (row[0], row[-1])}
    assert {*OF_WORLDS, *OF_CLUSTERS, *(name for same in FAULT_ALIASES for name in same)} <= names
