"""How fast a script stores keys: `python -m tests.measure.embedded [SECONDS]`.

A folder of `shardkv.open_sync`, sqlite3 and a cluster on this machine take turns. Each put is synced before the next
one begins. sqlite3 runs with synchronous=FULL, with its default journal and with a write-ahead log. The cluster has
three peers in each group, and runs only during its own turns. Prints the median of the rounds, and the least and the
most.
"""

from __future__ import annotations

import sqlite3
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from statistics import median
from time import perf_counter

import trio

import shardkv
from shardkv.tools.cluster.local import Layout, LocalCluster

ROUNDS = 5
SECONDS = 2.0
"""How long each operation is measured in a round."""
VALUE = bytes(100)

Calls = tuple[Callable[[str], object], Callable[[str], object]]
"""Put and get."""
Opened = Callable[[Path], AbstractContextManager[Calls]]


@contextmanager
def folder(place: Path) -> Iterator[Calls]:
    """`shardkv.open_sync`."""
    with shardkv.open_sync(place / "folder") as kv:
        yield lambda key: kv.put(key, VALUE), kv.get


def sqlite(journal: str) -> Opened:
    """sqlite3 with the same table: keys, values and versions."""

    @contextmanager
    def opened(place: Path) -> Iterator[Calls]:
        with closing(sqlite3.connect(place / f"{journal}.sqlite", isolation_level=None)) as db:
            db.execute(f"PRAGMA journal_mode={journal}")
            db.execute("PRAGMA synchronous=FULL")
            db.execute(
                "CREATE TABLE IF NOT EXISTS kv (key BLOB PRIMARY KEY, value BLOB, version INTEGER) WITHOUT ROWID"
            )
            put = (
                "INSERT INTO kv VALUES (?, ?, 1)"
                " ON CONFLICT (key) DO UPDATE SET value = excluded.value, version = version + 1"
            )
            yield (
                lambda key: db.execute(put, (key, VALUE)),
                lambda key: db.execute("SELECT value, version FROM kv WHERE key = ?", (key,)).fetchone(),
            )

    return opened


@contextmanager
def cluster(place: Path) -> Iterator[Calls]:
    """`shardkv.connect_sync` to a cluster, which is started for the turn."""
    local = LocalCluster(place / "cluster")
    trio.run(local.up, Layout())
    try:
        with shardkv.connect_sync(place / "cluster") as kv:
            yield lambda key: kv.put(key, VALUE), kv.get
    finally:
        trio.run(local.down)


SYSTEMS: dict[str, Opened] = {
    "shardkv.open_sync": folder,
    "sqlite3": sqlite("DELETE"),
    "sqlite3, write-ahead log": sqlite("WAL"),
    "shardkv.connect_sync, a cluster": cluster,
}


def rate(call: Callable[[str], object], seconds: float) -> float:
    """Calls per second."""
    began = perf_counter()
    count = 0
    while perf_counter() < began + seconds:
        call(f"key-{count % 10}")
        count += 1
    return count / (perf_counter() - began)


def main() -> None:
    """Measure, and print the table."""
    seconds = float(sys.argv[1]) if sys.argv[1:] else SECONDS
    found: dict[str, tuple[list[float], list[float]]] = {name: ([], []) for name in SYSTEMS}
    with tempfile.TemporaryDirectory(dir=".") as place:
        for _ in range(ROUNDS):
            for name, opened in SYSTEMS.items():
                with opened(Path(place)) as calls:
                    for call, rates in zip(calls, found[name], strict=True):
                        rate(call, seconds / 10)
                        rates.append(rate(call, seconds))
    print(f"{'':34}{'puts/s':>8}{'':17}{'gets/s':>8}")
    for name, both in found.items():
        shown = (f"{median(rates):8,.0f}  {f'{min(rates):,.0f} to {max(rates):,.0f}':17}" for rates in both)
        print(f"{name:34}{''.join(shown)}".rstrip())


if __name__ == "__main__":
    main()
