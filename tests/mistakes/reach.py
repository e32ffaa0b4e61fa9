"""Which tests reach which lines. `make coverage` runs this module: it adds the run to the record, and prints the
report.

The record outlives edits: a line that has moved keeps its tests, and a new line gets all tests that reach its file.
"""

from __future__ import annotations

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from difflib import SequenceMatcher
from functools import reduce
from operator import or_
from pathlib import Path

import coverage

RECORD = Path("build/coverage/reach.json")
TIMES = RECORD.with_name("times.tsv")
AT_IMPORT = ""
"""The context outside of all tests. The other contexts are a test, or a file of tests for its shared fixtures."""


def without_group(test: str) -> str:
    """pytest-xdist adds the group to a test's name."""
    return re.sub(r"@[^\]]*$", "", test)


class Reach:
    """For each line, a number with a bit for each context that runs it."""

    def __init__(self) -> None:
        stored = json.loads(RECORD.read_bytes() if RECORD.exists() else '{"cpu_s": {}, "files": {}}')
        self.cpu_s: dict[str, float] = stored["cpu_s"]
        """What each context costs, in the order of the bits."""
        self.files = {file: _moved(rows, _text(file)) for file, rows in stored["files"].items() if Path(file).exists()}

    def contexts(self, file: str, lines: Iterable[int] | None = None) -> set[str]:
        """Those that run one of these lines; by default, any line of the file."""
        masks = self.files[file]
        mask = reduce(or_, masks if lines is None else (masks[line - 1] for line in lines), 0)
        return self._names(mask)

    def rare_lines(self, file: str, near: int) -> dict[str, float]:
        """For each context, its share of the lines around this one: each line is divided among all that reach it."""
        shares: dict[str, float] = defaultdict(float)
        for mask, count in Counter(self.files[file][max(near - 12, 0) : near + 12]).items():
            for name in (names := self._names(mask)):
                shares[name] += count / len(names)
        return shares

    def _names(self, mask: int) -> set[str]:
        return {name for name, bit in zip(self.cpu_s, reversed(f"{mask:b}"), strict=False) if bit == "1"}

    def add(self, data: coverage.CoverageData, cpu_s: dict[str, float]) -> None:
        """Store a run. Its tests replace what was known of them, and the other tests stay."""
        names = {context: without_group(context) for context in data.measured_contexts()}
        self.cpu_s = {**self.cpu_s, **dict.fromkeys(names.values(), 0.0), **cpu_s}
        bits = {name: 1 << number for number, name in enumerate(self.cpu_s)}
        others = ~sum(bits[test] for test in cpu_s)
        for file in data.measured_files():
            found: dict[int, int] = defaultdict(int)
            for line, contexts in data.contexts_by_lineno(file).items():
                found[line] = sum({bits[names[context]] for context in contexts})
            known = self.files.get(file) or [0] * len(_text(file))
            self.files[file] = [mask & others | found[line] for line, mask in enumerate(known, 1)]
        rows = {file: [*zip(_text(file), map(hex, masks), strict=True)] for file, masks in self.files.items()}
        RECORD.write_text(json.dumps({"cpu_s": self.cpu_s, "files": rows}), encoding="utf-8")


def _text(file: str) -> list[str]:
    return Path(file).read_text(encoding="utf-8").split("\n")


def _moved(rows: list[tuple[str, str]], text: list[str]) -> list[int]:
    before, masks = [line for line, _ in rows], [int(mask, 16) for _, mask in rows]
    if before == text:
        return masks
    moved = [reduce(or_, masks)] * len(text)
    for old, new, size in SequenceMatcher(None, before, text, autojunk=False).get_matching_blocks():
        moved[new : new + size] = masks[old : old + size]
    return moved


def main() -> None:
    measure = coverage.Coverage()
    measure.combine()
    measure.save()
    rows = (line.split("\t", 3) for line in TIMES.read_text(encoding="utf-8").splitlines())
    Reach().add(measure.get_data(), {without_group(test): float(own) + float(its) for own, its, _, test in rows})
    measure.report()
    counts = [count for file in measure.get_data().measured_files() for count in measure.branch_stats(file).values()]
    every, taken = sum(exits for exits, _ in counts), sum(taken for _, taken in counts)
    print(f"The tests take {taken} of {every} branches: {taken / every:.1%}")


if __name__ == "__main__":
    main()
