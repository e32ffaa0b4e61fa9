"""What a Python program gets, beside what it would use instead: `make compare`.

A group of three peers is compared with three members of etcd through aetcd, a folder with SQLite and bare LMDB, and
`put_many` and `get_many` with an earlier release. All take turns on one disk, and sync every write. A ratio is the median of
the ratios of the rounds, with the least and the greatest.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import NamedTuple

import trio

from shardkv.tools.bench import report
from shardkv.tools.bench.etcd import etcd_members
from shardkv.tools.bench.generator import BenchError
from tests.tools.installed import has_commit, install_release

PARTS = ("cluster", "many", "folder")
EARLIER = "68f5d17"
TURNS = Path(__file__).with_name("compare_turns.py")


class Turn(NamedTuple):
    kind: str
    """A function of `compare_turns`."""
    where: object
    callers: int = 1
    python: Path | str = sys.executable

    def rates(self, place: Path, seconds: float) -> list[float]:
        """Puts and gets per second."""
        return list(json.loads(run(place, self.python, "-P", TURNS, self.kind, self.where, self.callers, seconds)))


class Pair(NamedTuple):
    title: str
    ours: Turn
    beside: str
    other: Turn


def run(place: Path, *words: object) -> str:
    """In `place`, because an earlier release must not import this checkout."""
    done = subprocess.run([str(word) for word in words], cwd=place, capture_output=True, text=True)
    if done.returncode:
        raise BenchError(f"{' '.join(map(str, words))} has failed: {done.stderr.strip()[-500:]}")
    return done.stdout


@contextmanager
def cluster(place: Path, name: str, python: Path | str = sys.executable) -> Iterator[Path]:
    """One group of three peers, with default settings. Gives its directory."""
    command = Path(python).with_name("shardkv")
    try:
        run(place, command, "up", "--dir", name, "--groups", 1, "--detach")
        yield place / name
    finally:
        if (place / name).exists():
            run(place, command, "down", "--dir", name)


def beside_etcd(place: Path, running: ExitStack) -> Iterator[Pair]:
    if find_spec("aetcd") is None:
        raise BenchError("aetcd is not installed: `make compare` installs it")
    port = trio.run(running.enter_context(etcd_members(place / "etcd")).leader).port
    ours = running.enter_context(cluster(place, "cluster"))
    Turn("etcd", port, 0).rates(place, 0)
    Turn("many", ours).rates(place, 0)
    for callers, who in ((64, "64 tasks"), (1, "one task")):
        yield Pair(f"asyncio, {who}", Turn("on_asyncio", ours, callers), "etcd", Turn("etcd", port, callers))
        yield Pair(f"Trio, {who}", Turn("on_trio", ours, callers), "etcd", Turn("etcd", port, callers))
    yield Pair("one thread", Turn("in_thread", ours), "etcd", Turn("etcd", port))


def beside_earlier(place: Path, running: ExitStack) -> Iterator[Pair]:
    if not has_commit(EARLIER):
        raise BenchError(f"this checkout does not have the commit {EARLIER}")
    python = install_release(place / "earlier", EARLIER)
    old, new = running.enter_context(cluster(place, "old", python)), running.enter_context(cluster(place, "new"))
    yield Pair("10,000 keys in one call", Turn("many", new), f"`{EARLIER}`", Turn("many", old, python=python))


def beside_libraries(place: Path, running: ExitStack) -> Iterator[Pair]:
    ours = Turn("folder", place / "notes")
    yield Pair("a folder", ours, "bare LMDB", Turn("bare_lmdb", place / "lmdb"))
    yield Pair("a folder", ours, "SQLite", Turn("sqlite", place / "sqlite"))


def rows(pair: Pair, rounds: list[dict[Turn, list[float]]]) -> Iterator[str]:
    """The lines of the table. Each round has the rates of each turn."""
    for column, call in enumerate(("put", "get")):
        ours, other = ([found[turn][column] for found in rounds] for turn in (pair.ours, pair.other))
        ratios = [a / b for a, b in zip(ours, other, strict=True)]
        yield (
            f"| {pair.title} | {call} | {median(ours):,.0f} | {pair.beside} | {median(other):,.0f} "
            f"| {median(ratios):.2f} | {min(ratios):.2f} to {max(ratios):.2f} |"
        )


def compare(place: Path, parts: list[str], rounds: int, seconds: float) -> None:
    """Print the machine and the table. Only the servers of one part run at a time."""
    facts = report.facts(place)
    print(", ".join(f"{name} {fact}" for name, fact in facts.items()))
    print(f"a synced commit takes {report.probe_disk(place).commit_p50_ms:.2f} ms")
    for warning in report.warnings(facts):
        print(f"warning: {warning}")
    print("\n| from | call | per second | beside | per second | ratio | its range |\n|---|---|--:|---|--:|--:|--:|")
    for part, pairs_of in zip(PARTS, (beside_etcd, beside_earlier, beside_libraries), strict=True):
        if part in parts:
            with ExitStack() as running:
                pairs = list(pairs_of(place, running))
                turns = dict.fromkeys(turn for pair in pairs for turn in (pair.ours, pair.other))
                found = [{turn: turn.rates(place, seconds) for turn in turns} for _ in range(rounds)]
            print(*(row for pair in pairs for row in rows(pair, found)), sep="\n", flush=True)


def main(words: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser("python -m tests.measure.compare", description=__doc__)
    parser.add_argument("--only", choices=PARTS, action="append", help="measure only this part")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2, help="for the puts of a turn, and for its gets")
    parser.add_argument("--dir", type=Path, default=Path(), help="a directory on the disk to measure")
    args = parser.parse_args(words)
    if args.rounds < 1 or not 0 < args.seconds <= 3600 or not args.dir.is_dir():
        parser.error("--rounds must be above 0, --seconds above 0 and at most 3600, and --dir must exist")
    try:
        with tempfile.TemporaryDirectory(prefix="compare-", dir=args.dir) as place:
            compare(Path(place).absolute(), args.only or list(PARTS), args.rounds, args.seconds)
    except BenchError as error:
        sys.exit(f"compare: {error}")


if __name__ == "__main__":
    main()
