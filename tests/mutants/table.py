"""The table in found.jsonl: which seed finds each planted bug, and at which commit that was so.

A row of the present code stands. The seed of an older row is tried first, for it often finds the bug still.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.mutants.catalogue import MUTANTS
from tests.mutants.hunt import SEEDS, Hunt, hunt

CHECKOUT = Path(__file__).resolve().parents[2]
FILE = Path(__file__).with_name("found.jsonl")

SAMPLE = 5
"""So many seeds, from 0 on, are played with a bug that may have a turn in CI."""
CI_CAUGHT, CI_BUGS, CI_SEEDS = 3, 3, range(30)
"""See `for_ci`."""


class NotCommitted(Exception):
    """The code is not that of any commit; the text says why."""


@dataclass(frozen=True, slots=True)
class Row:
    """What the table says of a bug. `caught` is how many seeds of the sample found it, None if the sample was not
    played. `seed` is one that found it, or None."""

    found_by: str
    caught: int | None
    seed: int | None
    cpu_s: float
    commit: str


def read(file: Path = FILE) -> dict[str, Row]:
    """The rows, by the bug's name."""
    lines = map(json.loads, file.read_text(encoding="utf-8").splitlines())
    return {fields.pop("name"): Row(**fields) for fields in lines}


def write(rows: Mapping[str, Row], file: Path = FILE) -> None:
    """One line for each row, in the order of the catalogue."""
    lines = (json.dumps({"name": name, **asdict(rows[name])}) + "\n" for name in MUTANTS if name in rows)
    file.write_text("".join(lines), encoding="utf-8")


def renew(names: Sequence[str], jobs: int, tell: Callable[[str], None]) -> list[str]:
    """Hunt the bugs that have no row of the present commit, `jobs` at a time, and write each row as it is known.
    Returns the bugs that are not found. Raises `NotCommitted`."""
    at = _commit()
    rows = read()
    due = [name for name in names if name not in rows or rows[name].commit != at]
    due.sort(key=lambda name: _known(rows, name))  # first those that are soon found
    samples = {name: SAMPLE if _known(rows, name) == SEEDS or _is_common(rows[name]) else 0 for name in due}
    with ThreadPoolExecutor(jobs) as pool:
        running = [
            pool.submit(hunt, name, seeds_to_play(_known(rows, name), samples[name]), sample=samples[name])
            for name in due
        ]
        for done in as_completed(running):
            found = done.result()
            row = _row(found, at, sampled=samples[found.name] > 0)
            before = rows.get(found.name, row).found_by
            rows[found.name] = row
            write(rows)
            change = f" (before: {before})" if before != row.found_by else ""
            tell(f"{found.name}: {row.found_by}{change}, seed {row.seed}, {found.cpu_s:.0f} CPU s")
    return [name for name in names if rows[name].seed is None]


def seeds_to_play(known: int, sample: int = SAMPLE) -> list[int]:
    """The sample, then the seed that found it last, then all others."""
    first = [*range(sample), *range(known, min(known + 1, SEEDS))]
    return list(dict.fromkeys([*first, *range(SEEDS)]))


def _known(rows: Mapping[str, Row], name: str) -> int:
    seed = rows[name].seed if name in rows else None
    return SEEDS if seed is None else seed


def _is_common(row: Row) -> bool:
    return row.caught is not None and row.caught >= CI_CAUGHT


def _row(found: Hunt, at: str, *, sampled: bool) -> Row:
    by = found.check.split(": ")[-1] if found.found else found.text or f"not found in {found.seeds} seeds"
    return Row(by, found.caught if sampled else None, found.seed if found.found else None, round(found.cpu_s, 1), at)


def _commit() -> str:
    """The last commit that changed code, and its date."""
    if changed := _git("status", "--porcelain", "--", "*.py"):
        raise NotCommitted(f"changed since: {changed.split()[1]}")
    return _git("log", "-1", "--date=short", "--format=%h, %cd", "--", "*.py")


def _git(*words: str) -> str:
    done = subprocess.run(("git", "-C", str(CHECKOUT), *words), capture_output=True, text=True, check=False)
    if done.returncode:
        raise NotCommitted(f"git says: {done.stderr.strip()}")
    return done.stdout.strip()


def for_ci() -> list[str]:
    """The bugs whose turn it is: the same at each try of a commit, others at the next one.

    Every change of the code changes what a seed does, and a rare bug may then need hundreds of seeds. So only those
    have turns that at least 3 of 5 seeds found. That 30 others miss such a bug by chance happens once in 4,000 times
    (from a uniform prior); if it happens, it does so at each try.
    """
    try:
        commit = _git("rev-parse", "HEAD")
    except NotCommitted:
        commit = "0"  # not a clone: the same ones each time
    rows = read()
    return chosen([name for name in MUTANTS if name in rows and _is_common(rows[name])], commit)


def chosen(common: list[str], commit: str) -> list[str]:
    """Three of them, by the commit."""
    turn = int(commit[:8], 16)
    return [
        common[(turn + number * len(common) // CI_BUGS) % len(common)] for number in range(min(CI_BUGS, len(common)))
    ]
