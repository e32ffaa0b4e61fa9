"""The verdict on seeded mishaps, against what their files prove."""

from __future__ import annotations

import shutil
from collections import Counter
from pathlib import Path

import pytest

from shardkv.tools.inspect.report.verdict_text import verdict_lines
from shardkv.tools.inspect.verdict.run_checks import judge
from tests.tools.inspect.helpers import commitment_of
from tests.tools.inspect.verdict.directory_faults import FaultCase, gid_of
from tests.tools.inspect.verdict.recorded_cluster import GROUPS, Recording, record_cluster


def check_crashes(plays: list[Recording]) -> Counter[str]:
    notes: Counter[str] = Counter()
    for moment in (moment for one in plays for moment in one.moments):
        verdict = judge([moment.folder])
        assert verdict.result == "fine", "\n".join([str(moment.folder), *verdict_lines(verdict)])
        assert moment.done <= verdict.configuration <= moment.begun
        notes.update(found.kind for found in verdict.findings)
    return notes


def check_cases(plays: list[Recording], seeds: range, folder: Path) -> Counter[str]:
    seen: Counter[str] = Counter()
    failures = []
    for seed in seeds:
        case = FaultCase(seed, plays)
        case.write(folder / "case")
        verdict = judge([folder / "case"])
        loss, wrong = case.provable_faults()
        suspects = set(verdict.suspects)
        innocent = {name for name in suspects if gid_of(name) not in map(gid_of, case.touched)}
        minority = case.with_manifest or 2 * len(case.touched) < len(
            case.names
        )  # else nothing says which cluster is meant
        if (loss and verdict.result == "fine") or wrong - suspects or (minority and innocent):
            failures.append(
                "\n".join([f"seed {seed}: {case.told}, wrong are {sorted(wrong)}", *verdict_lines(verdict)])
            )
        seen.update({found.kind for found in verdict.findings if found.severity == "fault"})
        seen.update([f"{'a' if loss else 'no'} proved loss, {verdict.result}"])
        shutil.rmtree(folder / "case")
    assert not failures, f"{len(failures)} cases:\n" + "\n\n".join(failures[:8])
    return seen


def check_commitment(one: Recording) -> None:
    """What is called committed is so for ever, and what is called lost never comes back."""
    for gid in GROUPS:
        final = {}
        for moment in one.moments:
            for name, peer in moment.peers.items():
                final |= {
                    at: term
                    for at, term in peer.terms.items()
                    if gid_of(name) == gid and at <= max(peer.commit, peer.applied)
                }
        for moment in one.moments:
            peers = {name: peer for name, peer in moment.peers.items() if gid_of(name) == gid}
            known = commitment_of([moment.folder / name for name in peers], one.cluster.hex(), gid)
            for index, term in {at for peer in peers.values() for at in peer.terms.items() if at[0] in final}:
                assert known.commit_status((term, index)) != ("no" if final[index] == term else "yes"), (
                    moment.folder,
                    gid,
                    term,
                    index,
                )


@pytest.mark.medium
def test_a_few_mishaps(tmp_path: Path) -> None:
    plays = [record_cluster(seed, tmp_path / str(seed), rounds=2) for seed in (0, 1)]
    check_crashes(plays[1:])
    assert check_cases(plays, range(16), tmp_path)["a proved loss, faulty"] >= 8


@pytest.mark.system
@pytest.mark.long
@pytest.mark.timeout(1800)
def test_five_hundred_mishaps(tmp_path: Path) -> None:
    plays = [record_cluster(seed, tmp_path / str(seed), rounds=6) for seed in range(6)]
    assert {"behind", "recovering", "unfinished-change"} <= set(check_crashes(plays))
    check_commitment(plays[0])
    seen = check_cases(plays, range(500), tmp_path)
    print(sorted(seen.items()))  # noqa: T201
    assert {
        "rolled-back",
        "old-group",
        "missing",
        "copy",
        "misplaced",
        "foreign",
        "mixed",
        "damaged",
        "replaced",
    } <= set(seen)
