"""Compare the CPU time of everyday work with the last release: `make slowdown`.

Both versions are installed from wheels and take turns. The exit code is 1 if the median ratio of a row exceeds the
limit.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests.measure.cpu_time import cpu_seconds
from tests.measure.figures import markdown
from tests.measure.questions import command, prepare, running
from tests.tools.installed import has_commit, install_release, install_wheel

LAST_RELEASE = "796c340"
Pairs = list[tuple[float, float]]

CLUSTER_TEST = """
async def test_a_restart(shardkv_both):
    async with shardkv_both(groups=2, replicas=1) as cluster:
        peer = await cluster.leader(0)
        await cluster.kill(peer)
        await cluster.controller_client().leave([2])
        await cluster.start(peer)
        await cluster.settle()
"""
CALLS = """
import pathlib, sys, time, shardkv

folder, call, count, *peers = sys.argv[1:]

def used():
    threads = [path for pid in peers for path in pathlib.Path("/proc", pid).glob("task/*/schedstat")]
    return time.process_time() + sum(int(path.read_text().split()[0]) for path in threads) / 1e9

with shardkv.connect_sync(folder) as kv:
    kv.put("key", bytes(100))
    before = used()
    for _ in range(int(count)):
        kv.put("key", bytes(100)) if call == "put" else kv.get("key")
    print(used() - before)
"""


def in_turns(measure: Callable[[Path], float], old: Path, new: Path, rounds: int) -> Pairs:
    """Return a pair (old, new) of CPU times for each round. The versions alternate in going first."""
    pairs = []
    for turn in range(rounds + 1):
        seconds = {python: measure(python) for python in ((old, new) if turn % 2 else (new, old))}
        pairs.append((seconds[old], seconds[new]))
    return pairs[1:]  # the first round compiles bytecode and fills caches


def question_seconds(place: Path, words: list[object], python: Path) -> float:
    return cpu_seconds(command(python, "inspect", *words), place)


def cluster_test_seconds(place: Path, half: str, python: Path) -> float:
    return cpu_seconds([python, "-m", "pytest", "test_restart.py", "-k", half], place)


def cluster_of(python: Path) -> Path:
    return python.parents[1] / "cluster"


def call_seconds(call: str, count: int, python: Path) -> float:
    """Return the CPU time of the client and all peers for these calls."""
    status = subprocess.check_output(command(python, "status", "--json", "--dir", cluster_of(python)))
    pids = [str(json.loads(line)["pid"]) for line in status.splitlines()]
    return float(subprocess.check_output([python, "-P", "-c", CALLS, cluster_of(python), call, str(count), *pids]))


def measure_all(old: Path, new: Path, place: Path, writes: int, rounds: int) -> dict[str, Pairs]:
    compare = partial(in_turns, old=old, new=new, rounds=rounds)
    pairs = {}
    for question, words in prepare(old, place, writes).items():  # both versions can read the old one's disks
        pairs[f"inspect {question}"] = compare(partial(question_seconds, place, words))
    (place / "test_restart.py").write_text(CLUSTER_TEST)
    for name, half in (("real", "real"), ("simulated", "not real")):
        pairs[f"a {name} cluster test"] = compare(partial(cluster_test_seconds, place, half))
    with ExitStack() as clusters:
        for python in (old, new):
            clusters.enter_context(running(python, cluster_of(python), "--groups", 1))
        # Two clusters of the same version can differ by a third in one round, so the median needs many short ones.
        for call, count in (("put", 300), ("get", 1000)):
            pairs[f"{count:,} {call}s"] = compare(partial(call_seconds, call, count), rounds=4 * rounds)
    return pairs


def report(pairs_by_work: dict[str, Pairs], limit: float) -> tuple[str, list[str]]:
    """Return the table, and the names of the rows that are slower than the limit allows."""
    rows, slower = [], []
    for work, pairs in pairs_by_work.items():
        ratios = sorted(new / old for old, new in pairs)
        medians = [f"{median(column):.2f}" for column in (*zip(*pairs, strict=True), ratios)]
        rows.append((work, *medians, f"{ratios[0]:.2f} to {ratios[-1]:.2f}"))
        if median(ratios) > limit:
            slower.append(work)
    return markdown(("work", "release, CPU s", "now, CPU s", "ratio", "its range"), rows), slower


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.measure.slowdown", description=__doc__)
    parser.add_argument("--release", default=LAST_RELEASE, help="a commit (default: %(default)s)")
    parser.add_argument("--writes", type=int, default=20_000, help="in the log for `inspect` (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="calls get four times as many (default: %(default)s)")
    parser.add_argument("--limit", type=float, default=1.1, help="the highest ratio (default: %(default)s)")
    options = parser.parse_args()
    if not has_commit(options.release):
        parser.error(f"this checkout does not have the commit {options.release}")
    if options.rounds < 1 or options.writes < 100:
        parser.error("it needs at least 1 round and 100 writes")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with TemporaryDirectory() as name:
        place = Path(name)
        old = install_release(place / "old", options.release)
        install_wheel(place / "new")
        pairs = measure_all(old, place / "new/bin/python", place, options.writes, options.rounds)
    table, slower = report(pairs, options.limit)
    print(table)
    if slower:
        sys.exit(f"over {options.limit} times the CPU time of {options.release}: {', '.join(slower)}")


if __name__ == "__main__":
    main()
