"""What `shardkv demo` prints of a result. tests/tools/cluster/test_processes.py plays the scenario."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from shardkv.tools.cli.main import cli
from shardkv.tools.demos.demo import DemoResult, note_recovery


def printed(outcome: DemoResult, monkeypatch: pytest.MonkeyPatch, tmp_path) -> str:
    async def run_demo(folder, **how) -> DemoResult:
        return outcome

    monkeypatch.setattr("shardkv.tools.demos.demo.run_demo", run_demo)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    done = CliRunner().invoke(cli, ["demo", "--peers", "3"])
    assert done.exit_code == (0 if outcome.passed else 1)
    return " ".join(done.output.replace("│", " ").split())


@pytest.mark.parametrize(
    ("snapshot", "entries", "words"),
    [
        (16, 3, "snapshot at index 16, plus 3 entries"),
        (0, 1, "snapshot at index 0 (empty), plus 1 entry"),
    ],
)
def test_it_prints_its_figures_the_published_ones_and_what_was_recovered(
    snapshot, entries, words, monkeypatch, tmp_path
):
    outcome = DemoResult(True, 3, "kvraft", "leader", seconds=2.5, rpcs=800, recovered=True, killed="server-0-2")
    note_recovery(outcome, {"recovers": {"snapshot": snapshot, "entries": entries}, "config_committed": {"num": 7}})
    text = printed(outcome, monkeypatch, tmp_path)
    assert "this run, leader down 2.50 800" in text and "the write-up, published 32.4 9007" in text
    assert f"server-0-2 recovered configuration 7 from its own disk: {words}" in text


def test_it_prints_no_figure_that_a_failed_run_has_not_measured(monkeypatch, tmp_path) -> None:
    text = printed(DemoResult(False, 3, "kvraft", "follower", error="no leader"), monkeypatch, tmp_path)
    assert "this run, FAILED - - - -" in text and "recovered" not in text and "was back" not in text
