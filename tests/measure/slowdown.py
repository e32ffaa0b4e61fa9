"""Compare the CPU time of everyday work with the last release: `make slowdown`.

Both versions are installed from wheels. They do the same work at the same time on one core, so that changes in the
machine's speed hit both alike. Each row repeats this until the 95% confidence interval of its median ratio is at most
3% wide, or its rounds are used up. The exit code is 1 unless every interval lies below the limit.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from math import comb
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tests.measure.cpu_time import cpu_seconds
from tests.measure.figures import markdown
from tests.measure.questions import command, prepare, running
from tests.tools.installed import has_commit, install_release, install_wheel

LAST_RELEASE = "178a126"
FEWEST_ROUNDS = 6
"""Fewer ratios give no interval with 95% confidence."""
WIDEST_INTERVAL = 1.03
"""The upper end of an interval that is narrow enough, divided by its lower end."""

Pair = tuple[float, float]
"""The CPU seconds of the release, and of this version."""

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


def interval(pairs: list[Pair]) -> tuple[float, float]:
    """Return bounds that include the true median ratio with at least 95% confidence, whatever the noise looks like."""
    ratios, count = sorted(new / old for old, new in pairs), len(pairs)
    # Each ratio lies below the true median with a chance of one half. So the number of those that do is binomial.
    outliers = 0
    while sum(comb(count, below) for below in range(outliers + 2)) / 2**count <= 0.025:
        outliers += 1
    return ratios[outliers], ratios[-1 - outliers]


def until_precise(measure_pair: Callable[[], Pair], most_rounds: int) -> list[Pair]:
    """Measure pairs until their interval is narrow. Where it lies does not count, since that would bias the result."""
    measure_pair()  # the first round compiles bytecode and fills caches
    pairs = [measure_pair() for _ in range(FEWEST_ROUNDS)]
    while len(pairs) < most_rounds:
        low, high = interval(pairs)
        if high / low <= WIDEST_INTERVAL:
            break
        pairs.append(measure_pair())
    return pairs


def at_once(measure: Callable[[Path], float], pythons: tuple[Path, Path]) -> Pair:
    with ThreadPoolExecutor(2) as pool:
        old, new = pool.map(measure, pythons)
    return old, new


def work_folder(python: Path) -> Path:
    """Return the folder in which this version writes its files."""
    return python.parents[1] / "work"


def question_seconds(words: list[object], python: Path) -> float:
    return cpu_seconds(command(python, "inspect", *words), work_folder(python))


def cluster_test_seconds(half: str, python: Path) -> float:
    return cpu_seconds([python, "-m", "pytest", "test_restart.py", "-k", half], work_folder(python))


def cluster_of(python: Path) -> Path:
    return work_folder(python) / "cluster"


def call_seconds(call: str, count: int, python: Path) -> float:
    """Return the CPU time of the client and all peers for these calls."""
    status = subprocess.check_output(command(python, "status", "--json", "--dir", cluster_of(python)))
    pids = [str(json.loads(line)["pid"]) for line in status.splitlines()]
    return float(subprocess.check_output([python, "-P", "-c", CALLS, cluster_of(python), call, str(count), *pids]))


def calls_on_new_clusters(call: str, count: int, pythons: tuple[Path, Path]) -> Pair:
    """Measure one pair. A cluster that is a little slow by chance stays so, and must not count in every round."""
    with ExitStack() as clusters:
        for python in pythons:
            clusters.callback(shutil.rmtree, cluster_of(python), ignore_errors=True)
            clusters.enter_context(running(python, cluster_of(python), "--groups", 1, "--ctrl-peers", 1))
        return at_once(partial(call_seconds, call, count), pythons)


def prepare_work(pythons: tuple[Path, Path], place: Path, writes: int) -> dict[str, Callable[[], Pair]]:
    """Write the files that the rows need, and return the function that measures one pair of each row."""
    for python in pythons:
        work_folder(python).mkdir()
        (work_folder(python) / "test_restart.py").write_text(CLUSTER_TEST)
    work: dict[str, Callable[[], Pair]] = {}
    for question, words in prepare(pythons[0], place, writes).items():  # both versions can read the old one's disks
        work[f"inspect {question}"] = partial(at_once, partial(question_seconds, words), pythons)
    for name, half in (("real", "real"), ("simulated", "not real")):
        work[f"a {name} cluster test"] = partial(at_once, partial(cluster_test_seconds, half), pythons)
    for call, count in (("put", 1000), ("get", 3000)):
        work[f"{count:,} {call}s"] = partial(calls_on_new_clusters, call, count, pythons)
    return work


def verdict(low: float, high: float) -> str:
    if low > 1:
        return "slower"
    if high < 1:
        return "faster"
    return "about the same" if high / low <= WIDEST_INTERVAL else "too noisy to tell"


def report(pairs_by_work: dict[str, list[Pair]], limit: float) -> tuple[str, list[str]]:
    """Return the table, and a line for each row that is not known to be within the limit."""
    rows, failures = [], []
    for work, pairs in pairs_by_work.items():
        seconds = (f"{median(column):.2f}" for column in zip(*pairs, strict=True))
        ratio, (low, high) = median(new / old for old, new in pairs), interval(pairs)
        rows.append((work, verdict(low, high), *seconds, f"{ratio:.3f}", f"{low:.3f} to {high:.3f}", len(pairs)))
        if low > limit:
            failures.append(f"{work}: over {limit} times the release's CPU time")
        elif high > limit:
            failures.append(f"{work}: may be over {limit} times the release's CPU time; try more --rounds")
    heads = ("work", "now", "release, CPU s", "now, CPU s", "ratio", "95% interval", "rounds")
    return markdown(heads, rows, words=2), failures


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.measure.slowdown", description=__doc__)
    parser.add_argument("--release", default=LAST_RELEASE, help="a commit (default: %(default)s)")
    parser.add_argument("--writes", type=int, default=20_000, help="in the log for `inspect` (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=30, help="the most for one row (default: %(default)s)")
    parser.add_argument("--match", default="", help="only the rows whose name has this text")
    parser.add_argument("--limit", type=float, default=1.1, help="the highest ratio (default: %(default)s)")
    options = parser.parse_args()
    if not has_commit(options.release):
        parser.error(f"this checkout does not have the commit {options.release}")
    if options.rounds < FEWEST_ROUNDS or options.writes < 100:
        parser.error(f"it needs at least {FEWEST_ROUNDS} rounds and 100 writes")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with TemporaryDirectory() as name:
        place = Path(name)
        old = install_release(place / "old", options.release)
        install_wheel(place / "new")
        work = prepare_work((old, place / "new/bin/python"), place, options.writes)
        chosen = [row for row in work if options.match in row]
        if not chosen:
            parser.error(f"no row has {options.match!r}; the rows are: {', '.join(work)}")
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})  # every process that starts from now on inherits it
        pairs = {}
        for row in chosen:
            print(f"measuring {row}", file=sys.stderr, flush=True)
            pairs[row] = until_precise(work[row], options.rounds)
    table, failures = report(pairs, options.limit)
    print(table)
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()
