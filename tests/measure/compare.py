"""What a Python program gets, beside what it would use instead: `make compare`.

A group of three peers is compared with three members of etcd through aetcd, and a folder with SQLite and bare LMDB. The
part `shared` has four processes on one store, beside SQLite, diskcache, and one process on an exclusive store. The part
`bulk` loads, scans, backs up, copies and restores much data, beside etcd. All take turns on one disk, and sync every
write. A ratio is the median of the ratios of the rounds, with the least and the greatest.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import NamedTuple

import trio

from shardkv.tools.bench import report
from shardkv.tools.bench.etcd import running_etcd_members
from shardkv.tools.bench.generator import BenchError

PARTS = ("cluster", "folder", "shared", "bulk")
SHARDKV = Path(sys.executable).with_name("shardkv")
TURNS = Path(__file__).with_name("compare_turns.py")
ROOT = Path(__file__).resolve().parents[2]
BULK_HEAD = (
    "| data | step | MB/s | etcd, MB/s | ratio | its range | CPU s | command, MB | peer, MB | clients keep |\n"
    "|---|---|--:|--:|--:|--:|--:|--:|--:|--:|"
)

Steps = dict[str, dict[str, float]]
"""What a turn of `compare_bulk` has found: the figures of each step."""


class Size(NamedTuple):
    megabytes: float
    """Of all values together."""
    value_bytes: int


SIZES = (Size(100, 1000), Size(20, 128))


class Turn(NamedTuple):
    kind: str
    """A function of `compare_turns`."""
    where: object
    callers: int = 1

    def rates(self, place: Path, seconds: float) -> list[float]:
        """Puts and gets per second. See `compare_turns`."""
        return list(json.loads(run(place, sys.executable, "-P", TURNS, self.kind, self.where, self.callers, seconds)))


class Pair(NamedTuple):
    title: str
    ours: Turn
    beside: str
    other: Turn


def run(place: Path, *words: object, started: Callable[[int], object] = lambda pid: None) -> str:
    """Run a command in `place`, and give its output. `started` gets the process id."""
    command = [str(word) for word in words]
    with subprocess.Popen(command, cwd=place, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        started(process.pid)
        try:
            printed, errors = process.communicate()
        except KeyboardInterrupt:  # it has got the Ctrl-C too, and must end its servers
            process.communicate()
            raise
    if process.returncode:
        raise BenchError(f"{' '.join(command)} has failed: {errors.strip()[-500:]}")
    return printed


@contextmanager
def cluster(place: Path, name: str, groups: int = 1) -> Iterator[Path]:
    """Groups of three peers, with default settings. Gives its directory."""
    try:
        run(place, SHARDKV, "up", "--dir", name, "--groups", groups, "--detach")
        yield place / name
    finally:
        if (place / name).exists():
            run(place, SHARDKV, "down", "--dir", name)


def need_aetcd() -> None:
    if find_spec("aetcd") is None:
        raise BenchError("aetcd is not installed: `make compare` installs it")


def beside_etcd(place: Path, running: ExitStack) -> Iterator[Pair]:
    need_aetcd()
    port = trio.run(running.enter_context(running_etcd_members(place / "etcd")).leader).port
    ours = running.enter_context(cluster(place, "cluster"))
    Turn("etcd", port, 0).rates(place, 0)
    Turn("fill", ours).rates(place, 0)
    for callers, who in ((64, "64 tasks"), (1, "one task")):
        yield Pair(f"asyncio, {who}", Turn("on_asyncio", ours, callers), "etcd", Turn("etcd", port, callers))
        yield Pair(f"Trio, {who}", Turn("on_trio", ours, callers), "etcd", Turn("etcd", port, callers))
    yield Pair("one thread", Turn("in_thread", ours), "etcd", Turn("etcd", port))


def beside_libraries(place: Path, running: ExitStack) -> Iterator[Pair]:
    ours = Turn("folder", place / "notes")
    yield Pair("a folder", ours, "bare LMDB", Turn("bare_lmdb", place / "lmdb"))
    yield Pair("a folder", ours, "SQLite", Turn("sqlite", place / "sqlite"))


def in_four_processes(place: Path, running: ExitStack) -> Iterator[Pair]:
    if find_spec("diskcache") is None:
        raise BenchError("diskcache is not installed: `make compare` installs it")
    title, ours = "four processes, `shared=True`", Turn("several_shared", place / "shared", 4)
    yield Pair(title, ours, "SQLite", Turn("several_sqlite", place / "shared-sqlite", 4))
    yield Pair(title, ours, "diskcache", Turn("several_disk_cache", place / "diskcache", 4))
    yield Pair(title, ours, "one process, exclusive", Turn("folder", place / "exclusive"))


def ratio_cells(ours: list[float], other: list[float]) -> str:
    """From the rates of the rounds: the median of their ratios, and the range."""
    ratios = [a / b for a, b in zip(ours, other, strict=True)]
    return f"{median(ratios):.2f} | {min(ratios):.2f} to {max(ratios):.2f}"


def rows(pair: Pair, rounds: list[dict[Turn, list[float]]]) -> Iterator[str]:
    """The lines of the table. Each round has the rates of each turn."""
    for column, call in enumerate(("put", "get")):
        ours, other = ([found[turn][column] for found in rounds] for turn in (pair.ours, pair.other))
        yield (
            f"| {pair.title} | {call} | {median(ours):,.0f} | {pair.beside} | {median(other):,.0f} "
            f"| {ratio_cells(ours, other)} |"
        )


def slowest_put_row(pair: Pair, rounds: list[dict[Turn, list[float]]]) -> str:
    """The slowest put of each system in all rounds. It shows whether writers get their turns fairly."""
    ours, other = (1000 * max(found[turn][2] for found in rounds) for turn in (pair.ours, pair.other))
    return f"| {pair.title} | slowest put | {ours:,.1f} ms | {pair.beside} | {other:,.1f} ms | | |"


def bulk_rows(size: Size, ours: list[Steps], etcd: list[Steps]) -> Iterator[str]:
    """The lines of the table, from the turns of all rounds. A figure that a step does not have leaves its cell
    empty."""
    forms = {"cpu_s": ".1f", "command_mb": ".0f", "peer_mb": ".0f", "share": ".0%"}
    for step in ours[0]:
        speeds, other = ([size.megabytes / turn[step]["seconds"] for turn in turns] for turns in (ours, etcd))
        costs = (
            format(median(found), form) if (found := [turn[step][name] for turn in ours if name in turn[step]]) else ""
            for name, form in forms.items()
        )
        yield (
            f"| {size.megabytes:g} MB, values of {size.value_bytes:,} bytes | {step} | {median(speeds):.1f} "
            f"| {median(other):.1f} | {ratio_cells(speeds, other)} | {' | '.join(costs)} |"
        )


def compare_bulk(place: Path, sizes: list[Size], rounds: int, calm_s: float) -> None:
    """Print the table. Each turn has new servers, and who goes first alternates. For `calm_s`, see
    `compare_bulk.shares`."""
    need_aetcd()
    if not (shutil.which("etcd") and shutil.which("etcdctl")):
        raise BenchError("etcd or etcdctl is not installed: Debian's packages etcd-server and etcd-client have them")
    print(f"\n{BULK_HEAD}")
    for size in sizes:
        found: dict[str, list[Steps]] = {"ours": [], "etcd": []}
        for number in range(rounds):
            for system in reversed(found) if number % 2 else found:
                with tempfile.TemporaryDirectory(dir=place) as folder:
                    words = ("-m", "tests.measure.compare_bulk", system, folder, *size, calm_s)
                    found[system].append(json.loads(run(ROOT, sys.executable, *words)))
                os.sync()  # or the next turn would wait for what this one has left to the disk
        print(*bulk_rows(size, found["ours"], found["etcd"]), sep="\n", flush=True)


def describe_machine(place: Path) -> None:
    facts = report.machine_facts(place)
    print(", ".join(f"{name} {fact}" for name, fact in facts.items()))
    print(f"a synced commit takes {report.probe_disk(place).commit_p50_ms:.2f} ms")
    for warning in report.machine_warnings(facts):
        print(f"warning: {warning}")


def compare_calls(place: Path, parts: list[str], rounds: int, seconds: float) -> None:
    """Print the table. Only the servers of one part run at a time."""
    print("\n| from | call | per second | beside | per second | ratio | its range |\n|---|---|--:|---|--:|--:|--:|")
    for part, pairs_of in (("cluster", beside_etcd), ("folder", beside_libraries), ("shared", in_four_processes)):
        if part in parts:
            with ExitStack() as running:
                pairs = list(pairs_of(place, running))
                turns = dict.fromkeys(turn for pair in pairs for turn in (pair.ours, pair.other))
                found = [{turn: turn.rates(place, seconds) for turn in turns} for _ in range(rounds)]
            print(*(row for pair in pairs for row in rows(pair, found)), sep="\n", flush=True)
            if part == "shared":
                print(*(slowest_put_row(pair, found) for pair in pairs), sep="\n", flush=True)


def size(text: str) -> Size:
    """From MB:BYTES."""
    megabytes, value_bytes = text.split(":")
    found = Size(float(megabytes), int(value_bytes))
    if not 0 < found.value_bytes <= min(found.megabytes * 1e6, 10_000) or found.megabytes > 4000:
        raise argparse.ArgumentTypeError("at most 4000 MB, in one or more values of 1 to 10000 bytes")
    return found


def main(words: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser("python -m tests.measure.compare", description=__doc__)
    parser.add_argument("--only", choices=PARTS, action="append", help="measure only this part")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2, help="for the puts of a turn, and for its gets")
    parser.add_argument("--size", type=size, action="append", metavar="MB:BYTES", help="of bulk: all values, and each")
    parser.add_argument(
        "--clients", action="store_true", help="in bulk, also measure what share of their rate clients keep"
    )
    parser.add_argument("--dir", type=Path, default=Path(), help="a directory on the disk to measure")
    args = parser.parse_args(words)
    if args.rounds < 1 or not 0 < args.seconds <= 3600 or not args.dir.is_dir():
        parser.error("--rounds must be above 0, --seconds above 0 and at most 3600, and --dir must exist")
    parts = args.only or list(PARTS)
    try:
        with tempfile.TemporaryDirectory(prefix="compare-", dir=args.dir.absolute()) as folder:
            place = Path(folder)
            describe_machine(place)
            if set(parts) != {"bulk"}:
                compare_calls(place, parts, args.rounds, args.seconds)
            if "bulk" in parts:
                compare_bulk(place, args.size or list(SIZES), args.rounds, args.seconds if args.clients else 0)
    except BenchError as error:
        sys.exit(f"compare: {error}")


if __name__ == "__main__":
    main()
