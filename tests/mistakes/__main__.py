"""Make random small mistakes in the main path, one at a time, and say which of them the tests notice.

Only tests that reach the line run, the cheapest first: `make coverage` records which those are. No file changes, so
peers in processes of their own run without the mistake. A survivor is a missing test, needless code, or a change
without effect.

Exit code: 0 if all mistakes were noticed, 1 if not, 2 if nothing could be tried or a test fails without a mistake.
"""

from __future__ import annotations

import argparse
import math
import random
import re
import subprocess
import sys
from collections import Counter
from itertools import accumulate
from pathlib import Path

from tests.mistakes.kinds import Mistake, mistakes_in
from tests.mistakes.reach import AT_IMPORT, Reach
from tests.mistakes.trial import LOG, Items, Tests, first_failure, with_collected


class Judge:
    """Tries mistakes, and prints a line for each."""

    def __init__(self, reach: Reach, seconds: float) -> None:
        self.counts: Counter[str] = Counter()
        self.passes: dict[str, bool] = {}
        """Whether a test passes without a mistake."""
        self._reach = reach
        self._seconds = seconds

    def judge(self, mistakes: list[Mistake], items: Items) -> None:
        for mistake in mistakes:
            self._judge(mistake, items)

    def _judge(self, mistake: Mistake, items: Items) -> None:
        contexts = self._reach.contexts(mistake.file, mistake.lines)
        trials = [(False, contexts)]
        if AT_IMPORT in contexts:  # any test of the module may rely on the result
            trials.append((True, self._reach.contexts(mistake.file)))
        verdict, why = "NOT REACHED", ""
        for fresh, names in trials:
            every = self._tests(items, names, mistake)
            sums = accumulate((cpu_s for _, cpu_s in every), initial=0.0)
            tests = [test for test, before_s in zip(every, sums, strict=False) if before_s <= self._seconds]
            if failed := self._noticed_by(items, tests, mistake, fresh):
                verdict, why = "noticed", f" ({failed:.150})"
                break
            if passed := sum(self.passes.get(name, True) for name, _ in tests):
                verdict, why = "SURVIVED", f" ({passed} of {len(every)} tests passed)"
        self.counts[verdict.lower()] += 1
        print(f"{verdict:11} {mistake}{why}", file=sys.__stdout__, flush=True)

    def _tests(self, items: Items, contexts: set[str], mistake: Mistake) -> Tests:
        """The cheapest first, where a test that reaches rare lines nearby counts as cheaper: it is probably about them.
        Those of about the same cost stay in order, so that they share fixtures."""
        names = (name for name in items if name in contexts or name.partition("::")[0] in contexts)
        tests = [(name, self._reach.cpu_s[name] + 0.005) for name in names if name in self._reach.cpu_s]
        shares = self._reach.rare_lines(mistake.file, mistake.node.lineno)
        return sorted(tests, key=lambda test: round(math.log((test[1] + 0.01) / (shares[test[0]] + 0.01), 3)))

    def _noticed_by(self, items: Items, tests: Tests, mistake: Mistake, fresh: bool) -> str | None:
        while tests := [test for test in tests if self.passes.get(test[0], True)]:
            if (at := first_failure(items, tests, mistake, fresh=fresh)) is None:
                break
            name = tests[at][0]
            if fresh or name not in self.passes:
                self.passes[name] = first_failure(items, [tests[at]], None, fresh=fresh) is None
            if self.passes[name]:
                return name
            print(f"fails without a mistake, so it does not count: {name}", file=sys.__stdout__, flush=True)
            tests = tests[at:]
        return None


def is_at(mistake: Mistake, place: str) -> bool:
    """`place` is a folder, a file, FILE:LINE or FILE:FIRST-LAST."""
    path, first, last = re.fullmatch(r"(.*?)(?::(\d+)(?:-(\d+))?)?", place, re.DOTALL).groups()  # type: ignore[union-attr]
    if not Path(mistake.file).is_relative_to(path):
        return False
    return not first or (int(first) <= (mistake.node.end_lineno or 0) and mistake.node.lineno <= int(last or first))


def changed_since(commit: str, files: list[str]) -> list[str]:
    """The places that differ from a commit."""
    places = []
    for file in files:
        command = ["git", "diff", "--no-color", "--no-ext-diff", "-U0", "--end-of-options", commit, "--", file]
        diff = subprocess.run(command, check=True, capture_output=True, text=True).stdout
        for first, count in re.findall(r"^@@ \S+ \+(\d+)(?:,(\d+))?", diff, re.MULTILINE):
            if count != "0":
                places.append(f"{file}:{first}-{int(first) + int(count or 1) - 1}")
    return places


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mistakes", description=__doc__)
    parser.add_argument("places", nargs="*", help="folders, files, FILE:LINE or FILE:FIRST-LAST (default: all)")
    parser.add_argument("--since", metavar="COMMIT", help="only lines that differ from this commit")
    parser.add_argument("--count", type=int, default=20, help="how many mistakes at most (default: 20)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="which ones (default: new ones)")
    parser.add_argument("--seconds", type=float, default=math.inf, help="the CPU time of tests for each mistake")
    parser.add_argument("--tests", nargs="+", default=[], metavar="PATH", help="only these folders or files of tests")
    args, reach = parser.parse_args(), Reach()
    if not reach.files:
        parser.error("there is no record of what the tests reach: run `make coverage`")
    every = [mistake for file in sorted(reach.files) for mistake in mistakes_in(file)]
    for place in args.places:
        if not any(is_at(mistake, place) for mistake in every):
            parser.error(f"no mistake is possible in {place}, or `make coverage` has not measured it")
    every = [mistake for mistake in every if any(is_at(mistake, place) for place in args.places or ["."])]
    if args.since:
        try:
            places = changed_since(args.since, sorted(reach.files))
        except subprocess.CalledProcessError as error:
            parser.error(error.stderr.strip())
        every = [mistake for mistake in every if any(is_at(mistake, place) for place in places)]
    if not every or args.count < 1:
        parser.error("there is no mistake to try")
    sample, judge = random.Random(args.seed).sample(every, min(args.count, len(every))), Judge(reach, args.seconds)
    files = {name.partition("::")[0] for file in {one.file for one in sample} for name in reach.contexts(file)}
    paths = args.tests or sorted(file for file in files if Path(file).is_file())
    LOG.write_bytes(b"")
    if not with_collected(paths, lambda items: judge.judge(sample, items)):
        parser.error(f"pytest cannot collect or run the tests: see {LOG}")
    counts = ", ".join(f"{judge.counts[verdict]} {verdict}" for verdict in ("noticed", "survived", "not reached"))
    print(f"seed {args.seed}, {len(sample)} of {len(every)} possible mistakes: {counts}")
    return 2 if not all(judge.passes.values()) else int(judge.counts["noticed"] < len(sample))


if __name__ == "__main__":
    sys.exit(main())
