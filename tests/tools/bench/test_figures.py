"""`make figures` writes what was measured into its place, and nothing else."""

import json
import re
import shlex
import shutil

import pytest

from shardkv.tools.bench.report import machine_facts
from tests.measure import figures
from tests.measure.figures import PERFORMANCE, README, ROOT, TABLES, Table, block, headlines, renew_all
from tests.support.pages import parse


@pytest.fixture
def pages(tmp_path, monkeypatch):
    monkeypatch.setattr("os.sync", lambda: None)  # it would wait for the files of all other tests
    (tmp_path / PERFORMANCE).parent.mkdir(parents=True)
    for page in (PERFORMANCE, README):
        shutil.copy(ROOT / page, tmp_path / page)
    return tmp_path


def printing(text, code=0):
    return shlex.join(["python", "-c", f"print({text!r}); exit({code})"])


def medians(**values):
    return {name: {"median": value, "rounds": [value, 2 * value]} for name, value in values.items()}


def report(*results):
    return json.dumps({"results": results})


@pytest.mark.parametrize("name", TABLES)
def test_each_table_has_its_place_and_a_command_that_exists(name):
    table = TABLES[name]
    assert table.page is None or block(name, (ROOT / table.page).read_text())
    program, *words = shlex.split(table.command)
    if program == "shardkv":
        parse(words)
    else:
        assert (ROOT / f"{words[1].replace('.', '/')}.py").exists()


def test_the_readme_has_the_figures_of_the_tables():
    assert block("headlines", (ROOT / README).read_text()) == headlines((ROOT / PERFORMANCE).read_text())


def test_the_headlines_are_rounded_to_two_digits():
    assert [figures.rounded(figure) for figure in ("7", "533", "27,867", "1,234,567")] == [
        "7",
        "530",
        "28,000",
        "1,200,000",
    ]


@pytest.mark.medium
def test_a_table_is_written_with_its_headline_and_one_that_fails_stays(pages):
    before = (pages / PERFORMANCE).read_text()
    killed = report({"way": "kill", "figures": medians(p50_ms=777, max_ms=888)})
    tables = {
        "python": Table(printing("| a |\n|---|\n| 1 |", code=1)),
        "bulk": Table(printing("no table")),
        "recovery": Table(printing(killed), figures.recovery),
    }
    assert renew_all(tables, pages) == ["python", "bulk"]
    after = (pages / PERFORMANCE).read_text()
    written = block("recovery", after)
    assert tables["recovery"].command in written and figures.version() in written
    assert written.endswith("| is killed | median 777 ms, at most 888 ms |")
    assert figures.machine(machine_facts(pages)) in written
    assert after.replace(written, block("recovery", before)) == before, "other tables keep their machines"
    assert "for about 780 ms" in (pages / README).read_text()
    assert not list((pages / "build").iterdir())


def test_each_load_of_the_servers_stands_beside_the_same_of_etcd():
    def result(system, clients, rate, interface="gRPC"):
        load, found = {"operation": "put", "clients": clients}, medians(ops_per_s=rate, p50_ms=1, p99_ms=2)
        return {"workload": load, "system": system, "interface": interface, "figures": found, "ratio": 0.5}

    found = [result("shardkv", 1, 100), result("shardkv", 64, 1000), result("etcd", 64, 2000), result("etcd", 1, 200)]
    assert figures.servers(report(*found)).splitlines()[2:] == [
        "| put | 1 | 100 | 1.00 | 2.00 | 200 | 1.00 | 2.00 | 0.50 |",
        "| put | 64 | 1,000 | 1.00 | 2.00 | 2,000 | 1.00 | 2.00 | 0.50 |",
    ]
    with pytest.raises(figures.BenchError, match="its Go client"):
        figures.servers(report(found[0], result("etcd", 1, 200, "JSON gateway, wrk")))


def test_three_controllers_are_compared_with_one_server_which_has_no_follower_to_kill():
    one, three = {"store": "kvsrv", "peers": 1}, {"store": "kvraft", "peers": 3}
    printed = report(
        {**one, "down": "nobody", "figures": medians(seconds=0.3, query_p50_ms=0.5, change_p50_ms=10)},
        {**one, "down": "follower", "figures": {}},
        {**three, "down": "nobody", "figures": medians(seconds=0.36, query_p50_ms=1, change_p50_ms=15)},
        {**three, "down": "follower", "figures": medians(seconds=0.4, query_p50_ms=7, change_p50_ms=70)},
    )
    table, sentence = figures.controllers(printed).split("\n\n")
    assert table.splitlines()[2:] == [
        "| one `kvsrv` | 0.50 | 10 | 0.30 (0.30 to 0.60) |  |",
        "| a `kvraft` of 3 | 1.00 | 15 | 0.36 (0.36 to 0.72) | 0.40 (0.40 to 0.80) |",
    ]
    assert re.findall(r"([\d.]+) times", sentence) == ["2.0", "1.5", "1.2"]


def test_an_unknown_table_is_refused_before_anything_is_measured(capsys):
    with pytest.raises(SystemExit):
        figures.main(["bulk", "nonsense"])
    assert "there is no table 'nonsense'" in capsys.readouterr().err
