"""The comparison with other stores gives a true table."""

from importlib.util import find_spec

import pytest

from tests.measure.compare import Pair, Turn, main, rows


def test_a_ratio_is_the_median_of_the_ratios_of_the_rounds():
    pair = Pair("a folder", Turn("ours", ""), "SQLite", Turn("other", ""))
    rates = [([10, 1], [10, 4]), ([2000, 1], [500, 4]), ([30, 1], [60, 4])]
    assert list(rows(pair, [{pair.ours: ours, pair.other: other} for ours, other in rates])) == [
        "| a folder | put | 30 | SQLite | 60 | 1.00 | 0.50 to 4.00 |",
        "| a folder | get | 1 | SQLite | 4 | 0.25 | 0.25 to 0.25 |",
    ]


@pytest.mark.system
@pytest.mark.process
@pytest.mark.parametrize(("part", "count"), [("cluster", 10), ("many", 2), ("folder", 4)])
def test_each_part_is_measured_and_leaves_nothing(tmp_path, capsys, part, count):
    if part == "cluster" and find_spec("aetcd") is None:
        pytest.skip("aetcd is not installed: `make compare` installs it")
    main(["--only", part, "--rounds", "1", "--seconds", "0.1", "--dir", str(tmp_path)])
    table = [line.split("|") for line in capsys.readouterr().out.splitlines() if "| put |" in line or "| get |" in line]
    assert len(table) == count
    assert all(int(row[column].replace(",", "")) > 0 for row in table for column in (3, 5))
    assert not list(tmp_path.iterdir())
