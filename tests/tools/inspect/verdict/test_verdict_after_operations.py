"""The verdict and the list of lost writes after seeded operations, against what really happened."""

from __future__ import annotations

import re
import shutil
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardkv.tools.inspect.lost_writes.search import lost_writes
from shardkv.tools.inspect.report.verdict_text import headline, verdict_lines
from shardkv.tools.inspect.text.formatting import format_noun_with_numbers
from shardkv.tools.inspect.verdict.run_checks import judge
from tests.tools.inspect.helpers import run
from tests.tools.inspect.verdict.simulated_operator import OPERATIONS, GroundTruth, run_operator_case

pytestmark = [pytest.mark.virtual, pytest.mark.usefixtures("reads_in_process")]


def check(folder: Path, truth: GroundTruth) -> Counter[str]:
    """Returns the kinds that were found."""
    verdict, lost = judge([folder]), lost_writes([folder])
    told = "\n".join([str(truth.told), *verdict_lines(verdict), *lost.limits])
    kinds = {one.kind: one for one in reversed(verdict.findings)}
    faults = {one.kind for one in verdict.findings if one.severity != "note"}
    assert sorted(peer.place for peer in verdict.peers) == sorted(map(str, truth.places)), told
    assert faults <= truth.faults | ({"missing", "not-seen"} if truth.gone else set()), told
    assert (verdict.result != "fine") == bool(truth.faults or truth.gone), told
    assert verdict.result == "faulty" or not truth.faults, told
    if truth.waits:
        assert kinds["unfinished"].severity == "fault" and f"`shardkv {truth.waits} " in kinds["unfinished"].advice, (
            told
        )
        unserved = format_noun_with_numbers("shard", truth.unserved) if truth.unserved else "no shard"
        assert f"{unserved} can" in headline(verdict).lower(), told
    elif not truth.gone and "unfinished-change" not in kinds:
        assert not kinds.keys() & {"unfinished", "not-served"}, told
    assert lost.limits or not truth.unserved, told
    expected = truth.expected_lost_writes()
    assert sorted((one.key, one.value or b"") for one in lost.writes) == sorted((k, v or b"") for k, v in expected), (
        told
    )
    for one in lost.writes:
        assert one.written_since in expected[one.key, one.value], f"{one}\n{told}"
    if "fork" in truth.told and truth.kept[-1]:
        assert "inspect lost" in kinds["forked"].advice and "is the newer one" not in told, told
    assert not (truth.accepted or expected) or "no loss" not in headline(verdict), told
    assert "accepted-loss" in kinds or not truth.accepted, told
    assert "accepted-loss" not in kinds or any(re.match("recover|accept_loss", one) for one in truth.told), told
    if "accepted-loss" in kinds and not faults & {"rolled-back", "forked"}:
        assert re.search(r"(\d+) keys?\b", kinds["accepted-loss"].text)[1] == str(len({key for key, _ in expected})), (
            told
        )
    return Counter([*kinds, *truth.told, *["lost writes"] * bool(expected), f"waits for {truth.waits or 'nothing'}"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 16, 20, 50, 157])
def test_a_few_operations(seed: int, tmp_path: Path) -> None:
    check(tmp_path / "case", run_operator_case(seed, tmp_path / "case"))


@pytest.mark.slow
def test_a_group_that_was_given_up_is_not_missed(tmp_path: Path) -> None:
    run_operator_case(5, folder := tmp_path / "case", ("recover",))
    (note,) = (one for one in judge([folder]).findings if one.kind == "given-up")
    for place in sorted(folder.glob(f"server-{note.place.split()[1]}-?"))[1:]:
        shutil.rmtree(place)
    assert [run(verb, folder)[0] for verb in ("verdict", "history", "timeline")] == [0, 0, 0]


@pytest.mark.slow
def test_operations_on_compacted_logs(tmp_path: Path) -> None:
    script = "exchange", "accept_loss", "move", "recover"
    assert "lost writes" in check(tmp_path / "case", run_operator_case(5, tmp_path / "case", script, compacted=True))


@pytest.mark.slow
def test_an_accepted_loss_is_told_after_a_later_change_and_a_compaction(tmp_path: Path, monkeypatch) -> None:
    assert "accepted-loss" in check(tmp_path / "case", run_operator_case(213, tmp_path / "case", compacted=True))
    unread = SimpleNamespace(writes=[], limits=["the keys cannot be read over the network"])
    monkeypatch.setattr("shardkv.tools.inspect.lost_writes.search.lost_writes", lambda paths: unread)
    assert "no loss" not in headline(judge([tmp_path / "case"]))


@pytest.mark.slow
def test_a_learner_is_told_after_a_crash_right_behind_its_addition(tmp_path: Path) -> None:
    assert "learner" in check(tmp_path / "case", run_operator_case(97, tmp_path / "case"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 7])
def test_a_controller_that_was_removed_before_a_renewal_is_no_loss(seed: int, tmp_path: Path) -> None:
    """With these seeds its incarnation is greater than that of a new controller."""
    check(
        tmp_path / "case", run_operator_case(seed, tmp_path / "case", ("rebuild", "exchange_a_controller", "rebuild"))
    )


@pytest.mark.system
@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("compacted", [False, True])
def test_three_hundred_operations(tmp_path: Path, compacted: bool) -> None:
    seen: Counter[str] = Counter()
    for seed in range(300):
        folder = tmp_path / str(seed) / "case"
        folder.parent.mkdir()
        seen += check(folder, run_operator_case(seed, folder, compacted=compacted))
        shutil.rmtree(folder.parent)
    print(sorted(seen.items()))  # noqa: T201
    assert {
        *OPERATIONS,
        *(f"{name} (killed)" for name in OPERATIONS),
        "lost writes",
        "fork",
        "learner",
        "given-up",
    } <= set(seen)
    assert {f"waits for {command}" for command in ("restore", "recover", "ctrl rebuild")} <= set(seen)
