"""Hunting: plays seeds with a bug planted until one finds it.

`python -m tests.mutants.hunt NAME all|histories SAMPLE SEED...` plants the bug in this process and plays the seeds; one
JSON object on standard output, see `Hunt`. `python -m tests.mutants.hunt NAME` plays the scenarios without faults
instead: a JSON object of the titles of those that failed, each with its error. With an empty NAME, the seeds run
without a bug.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache
from typing import Any

from shardkv.tools.common.workers import exit_with_parent
from tests.mutants.catalogue import MUTANTS
from tests.mutants.planting import plant

SEEDS = 300
"""Within so many seeds, with the distribution that `simulate` has by default, every bug must be found."""


@dataclass(frozen=True, slots=True)
class Hunt:
    """How a bug fared: found at which seed, by which check, after how many seeds and CPU seconds. `caught` is how many
    seeds of the sample found it."""

    name: str
    found: bool = False
    seed: int = -1
    check: str = ""
    text: str = ""
    seeds: int = 0
    cpu_s: float = 0.0
    caught: int = 0


def hunt(name: str, seeds: Sequence[int] = range(SEEDS), *, sample: int = 0, invariants: bool = True) -> Hunt:
    """Play seeds in a process of its own that has the bug: the first `sample` of them all, then on until one finds it.
    If that seed also fails without the bug, the bug is not found, and `text` says so."""
    checks = "all" if invariants else "histories"
    found = Hunt(**_process(name, checks, str(sample), *map(str, seeds)))
    if found.found and (control := _without_a_bug(checks, found.seed)).found:
        text = f"seed {found.seed} also fails without the bug: {control.text}"
        return Hunt(name, text=text, seeds=found.seeds, cpu_s=found.cpu_s)
    return found


@cache
def _without_a_bug(checks: str, seed: int) -> Hunt:
    return Hunt(**_process("", checks, "0", str(seed)))


def fault_free(name: str) -> dict[str, str]:
    """Play the scenarios without faults in a process of its own that has the bug; the errors of those that failed."""
    return _process(name)


def _process(*args: str) -> dict[str, Any]:
    done = subprocess.run(
        [sys.executable, "-m", "tests.mutants.hunt", *args],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        env={**os.environ, "PYTHONDONTWRITEBYTECODE": "1"},
    )
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return found


def scenarios(name: str) -> dict[str, str]:
    """In the process that has the bug: title -> error of the scenarios without faults that fail."""
    plant(MUTANTS[name])
    from tests.scenarios.catalogue import FAULT_FREE
    from tests.scenarios.catalogue import play as play_scenario

    results = {title: play_scenario(title, seed=5) for title in FAULT_FREE}
    return {title: result.error[:200] for title, result in results.items() if not result.passed}


def main(name: str, invariants: bool, sample: int, seeds: Sequence[int]) -> Hunt:
    """In the process that has the bug."""
    if name:
        plant(MUTANTS[name])
    from shardkv.tools.simulate.run import VERDICT_PASSED, run_seed

    found = Hunt(name)
    for seed in seeds:
        if found.found and found.seeds >= sample:
            break
        outcome = run_seed(seed, invariants=invariants)
        found = replace(found, seeds=found.seeds + 1, cpu_s=round(found.cpu_s + outcome.cpu_s, 1))
        if outcome.verdict == VERDICT_PASSED:
            continue
        if not found.found:
            text = outcome.text.splitlines()[0][:200]
            found = replace(found, found=True, seed=seed, check=f"{outcome.verdict}: {outcome.check}", text=text)
        if found.seeds <= sample:
            found = replace(found, caught=found.caught + 1)
    return found


if __name__ == "__main__":
    exit_with_parent(os.getppid())
    if len(sys.argv) == 2:
        print(json.dumps(scenarios(sys.argv[1])))
    else:
        print(json.dumps(asdict(main(sys.argv[1], sys.argv[2] == "all", int(sys.argv[3]), [*map(int, sys.argv[4:])]))))
