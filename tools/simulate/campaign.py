"""Run many seeds in several processes, and add up the results.

`python -m shardkv.tools.simulate.campaign SEED` runs one seed and prints the hash of its trace. This is how traces are
compared between processes with different hash seeds.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Executor, Future, wait
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial

from shardkv.tools.common.workers import create_process_pool, exit_with_parent
from shardkv.tools.simulate.run import VERDICT_PASSED, SeedOutcome, run_seed

DETERMINISM_CHECK_EVERY = 25
"""One seed in this many is run again in a process with another PYTHONHASHSEED. The traces must be equal."""


@dataclass
class CampaignReport:
    """The totals of a run of many seeds. Times are in seconds. `marks` counts how often each event happened, and
    `seeds_with` in how many seeds it did."""

    seeds: int = 0
    passed: int = 0
    wall_s: float = 0.0
    cpu_s: float = 0.0
    virtual_s: float = 0.0
    operations: int = 0
    steps: int = 0
    compared: int = 0
    differing: list[int] = field(default_factory=list)
    failures: list[SeedOutcome] = field(default_factory=list)
    marks: dict[str, int] = field(default_factory=dict)
    seeds_with: dict[str, int] = field(default_factory=dict)

    def add(self, outcome: SeedOutcome) -> None:
        """Add the result of one seed."""
        self.seeds += 1
        self.cpu_s += outcome.cpu_s
        self.virtual_s += outcome.virtual_s
        self.operations += outcome.operations
        self.steps += outcome.steps
        if outcome.verdict == VERDICT_PASSED:
            self.passed += 1
        else:
            self.failures.append(outcome)
        for name, count in outcome.marks.items():
            self.marks[name] = self.marks.get(name, 0) + count
            self.seeds_with[name] = self.seeds_with.get(name, 0) + 1


def run_campaign(
    seeds: Iterator[int],
    *,
    jobs: int = 1,
    executor: Executor | None = None,
    until: float | None = None,
    invariants: bool = True,
    compare_every: int = DETERMINISM_CHECK_EVERY,
    on_outcome: Callable[[SeedOutcome], None] = lambda outcome: None,
) -> CampaignReport:
    """Run all `seeds` and return the totals. Stop early at the time `until` (of `time.monotonic`).
    `on_outcome` is called with each outcome.

    `jobs` seeds run at the same time, in processes of this machine or on `executor`. Each of its workers must be a
    process that runs one seed at a time. The executor stays open.
    """
    report = CampaignReport()
    began = time.monotonic()
    with create_process_pool(jobs, tasks_per_child=200) if executor is None else nullcontext(executor) as workers:
        work = partial(run_seed, invariants=invariants)
        running: set[Future[SeedOutcome]] = set()

        while until is None or time.monotonic() < until:
            # `seeds` may be endless, so submit only enough to keep every worker busy.
            while len(running) < 2 * jobs and (seed := next(seeds, None)) is not None:
                running.add(workers.submit(work, seed))
            if not running:
                break
            done, running = wait(running, return_when=FIRST_COMPLETED)
            for outcome in sorted((future.result() for future in done), key=lambda found: found.seed):
                report.add(outcome)
                on_outcome(outcome)
                # The first seed is among those compared, so that even a short campaign checks determinism.
                if compare_every and (report.seeds - 1) % compare_every == 0:
                    _check_seed_determinism(outcome, report)
        wait([future for future in running if not future.cancel()])
    report.failures.sort(key=lambda outcome: outcome.seed)
    report.wall_s = time.monotonic() - began
    return report


def _check_seed_determinism(outcome: SeedOutcome, report: CampaignReport) -> None:
    report.compared += 1
    if trace_hash_from_subprocess(outcome.seed, hash_seed=1 + outcome.seed % 1000) != outcome.trace:
        report.differing.append(outcome.seed)


def trace_hash_from_subprocess(seed: int, hash_seed: int) -> str:
    """Run `seed` in a new process with PYTHONHASHSEED set to `hash_seed`, and return the hash of its trace."""
    return subprocess.run(
        [sys.executable, "-m", "shardkv.tools.simulate.campaign", str(seed)],
        env={**os.environ, "PYTHONHASHSEED": str(hash_seed)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=True,
    ).stdout.strip()


if __name__ == "__main__":
    exit_with_parent(os.getppid())
    print(run_seed(int(sys.argv[1])).trace)
