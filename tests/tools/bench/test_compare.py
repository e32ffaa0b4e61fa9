"""The comparison with other stores gives a true table."""

import shutil
from importlib.util import find_spec

import pytest

from tests.measure import compare_turns
from tests.measure.compare import Pair, Size, Turn, bulk_rows, main, rows, slowest_put_row


def test_a_ratio_is_the_median_of_the_ratios_of_the_rounds():
    pair = Pair("a folder", Turn("ours", ""), "SQLite", Turn("other", ""))
    rates = [([10, 1], [10, 4]), ([2000, 1], [500, 4]), ([30, 1], [60, 4])]
    assert list(rows(pair, [{pair.ours: ours, pair.other: other} for ours, other in rates])) == [
        "| a folder | put | 30 | SQLite | 60 | 1.00 | 0.50 to 4.00 |",
        "| a folder | get | 1 | SQLite | 4 | 0.25 | 0.25 to 0.25 |",
    ]


def test_the_slowest_put_is_that_of_all_rounds_and_no_get_or_warm_up_counts(monkeypatch):
    now, puts = [0], iter([50, 1, 7, 12])
    monkeypatch.setattr(compare_turns, "perf_counter", lambda: now[-1])
    ours = compare_turns.one_by_one(lambda _: now.append(now[-1] + next(puts)), lambda _: now.append(now[-1] + 40), 20)
    assert ours == [3 / 20, 1 / 40, 12]
    pair = Pair("four", Turn("ours", ""), "SQLite", Turn("other", ""))
    rounds = [{pair.ours: ours, pair.other: [1, 1, 0.002]}, {pair.ours: [1, 1, 3], pair.other: [1, 1, 0.0035]}]
    assert slowest_put_row(pair, rounds) == "| four | slowest put | 12,000.0 ms | SQLite | 3.5 ms | | |"


@pytest.mark.system
@pytest.mark.process
@pytest.mark.parametrize(
    ("part", "count"), [("cluster", 10), ("folder", 4), pytest.param("shared", 6, marks=pytest.mark.long)]
)
def test_each_part_is_measured_and_leaves_nothing(tmp_path, capsys, part, count):
    if part == "cluster" and find_spec("aetcd") is None:
        pytest.skip("aetcd is not installed: `make compare` installs it")
    if part == "shared" and find_spec("diskcache") is None:
        pytest.skip("diskcache is not installed: `make compare` installs it")
    main(["--only", part, "--rounds", "1", "--seconds", "0.1", "--dir", str(tmp_path)])
    printed = capsys.readouterr().out
    table = [line.split("|") for line in printed.splitlines() if "| put |" in line or "| get |" in line]
    assert len(table) == count and printed.count("| slowest put |") == (3 if part == "shared" else 0)
    assert all(int(row[column].replace(",", "")) > 0 for row in table for column in (3, 5))
    assert not list(tmp_path.iterdir())


def test_in_bulk_less_time_is_a_greater_ratio_and_what_a_step_lacks_stays_empty():
    ours = [{"scan": {"seconds": seconds, "cpu_s": 3 * seconds, "peer_mb": 50}} for seconds in (1, 2, 10)]
    etcd = [{"scan": {"seconds": seconds}} for seconds in (4, 1, 20)]
    assert list(bulk_rows(Size(20, 128), ours, etcd)) == [
        "| 20 MB, values of 128 bytes | scan | 10.0 | 5.0 | 2.00 | 0.50 to 4.00 | 6.0 |  | 50 |  |"
    ]


@pytest.mark.parametrize("size", ["100", "0:128", "1:0", "nan:1", "inf:1", "0.0001:1000", "1:20000"])
def test_a_size_that_cannot_be_measured_is_refused(capsys, size):
    with pytest.raises(SystemExit):
        main(["--only", "bulk", "--size", size])
    assert "argument --size" in capsys.readouterr().err


@pytest.mark.system
@pytest.mark.process
@pytest.mark.skipif(not (shutil.which("etcdctl") and find_spec("aetcd")), reason="needs etcd-client and aetcd")
def test_each_bulk_step_is_measured_with_its_costs_and_leaves_nothing(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("ETCD_STRICT_RECONFIG_CHECK", "false")  # or it takes no new member for five seconds
    monkeypatch.setattr("os.sync", lambda: None)  # it would wait for the files of all other tests
    main(["--only=bulk", "--size=0.2:1000", "--rounds=1", "--clients", "--seconds=0.05", f"--dir={tmp_path}"])
    lines = [line.split("|") for line in capsys.readouterr().out.splitlines() if line.startswith("| 0.2 MB")]
    table = {cells[2].strip(): [cell.strip() for cell in cells[3:-1]] for cells in lines}
    assert list(table) == ["load", "scan", "backup", "a new peer", "a move", "restore"]
    for step, (*_, cpu_s, command_mb, peer_mb, share) in table.items():
        assert int(peer_mb) > 0
        assert (command_mb == "") if step in ("load", "scan") else (int(command_mb) > 0 and float(cpu_s) > 0)
        assert share.endswith("%") == (step in ("backup", "a new peer", "a move"))
    assert not list(tmp_path.iterdir())
