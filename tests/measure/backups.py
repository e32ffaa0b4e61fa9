"""How fast backup and restore are, beside moves of shards: `python -m tests.measure.backups [MB ...]`.

For each size, a cluster of two groups with three peers gets keys with values of 1,000 bytes. Group 1 leaves, so half of
the shards move. Then the commands `backup` and `restore` run, as a user runs them. Their time includes the start of
Python, reading the file back, and the start of the new cluster.

Memory is anonymous memory (`RssAnon`), looked at ten times a second. For a command it is its peak. For the peers it is
the peak of the one that grows most, above what it had before; a new peer counts from an empty cluster's. Processor time
is that of the command and all peers together.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

import trio

import shardkv
from shardkv.config import ShardConfig, shard_of
from shardkv.tools.cluster.local import Layout, LocalCluster

VALUE_BYTES = 1000
BATCH = 2000
LOOK_S = 0.1


class Use(NamedTuple):
    anonymous_mb: float
    cpu_s: float


class Cost(NamedTuple):
    seconds: float
    cpu_s: float
    command_mb: float
    peer_mb: float


def use_of(pid: int) -> Use | None:
    """None if the process is gone."""
    with suppress(OSError, IndexError):
        kib = Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]
        ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        return Use(int(kib) * 1024 / 1e6, sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"))
    return None


def peers_of(cluster: LocalCluster) -> dict[int, Use]:
    """By process id."""
    names = cluster.manifest.names() if (cluster.folder / "cluster.toml").exists() else []
    pids = [pid for name in names if (pid := cluster.process(name).pid())]
    return {pid: use for pid in pids if (use := use_of(pid))}


def measured(cluster: LocalCluster, empty_mb: float, *words: object) -> Cost:
    """Run a command on the cluster."""
    before = peers_of(cluster)
    command = [sys.executable, "-m", "shardkv", *map(str, words), "--dir", str(cluster.folder)]
    began, own, grown, cpu = time.monotonic(), Use(0, 0), 0.0, {}
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        while process.returncode is None:
            if use := use_of(process.pid):
                own = Use(max(own.anonymous_mb, use.anonymous_mb), use.cpu_s)
            with suppress(subprocess.TimeoutExpired):
                process.wait(LOOK_S)
            for pid, use in peers_of(cluster).items():
                start = before.get(pid, Use(empty_mb, 0))
                grown, cpu[pid] = max(grown, use.anonymous_mb - start.anonymous_mb), use.cpu_s - start.cpu_s
    assert process.returncode == 0, command
    return Cost(time.monotonic() - began, own.cpu_s + sum(cpu.values()), own.anonymous_mb, grown)


def fill(folder: Path, megabytes: float) -> Callable[[set[int]], float]:
    """Write the keys. Returns a function that tells the MB of some shards."""
    rng, keys = Random(1), [b"key%09d" % number for number in range(int(megabytes * 1e6) // (VALUE_BYTES + 12))]
    with shardkv.connect_sync(folder, deadline_s=120) as kv:
        for first in range(0, len(keys), BATCH):
            found = kv.put_many({key: rng.randbytes(VALUE_BYTES) for key in keys[first : first + BATCH]})
            assert all(isinstance(version, int) for version in found.values())
    return lambda shards: sum(shard_of(key, Layout().shards) in shards for key in keys) * (VALUE_BYTES + 12) / 1e6


def one_size(place: Path, megabytes: float) -> dict[str, tuple[float, Cost]]:
    """The MB and the cost of each step."""
    old, new, file = LocalCluster(place / "old"), LocalCluster(place / "new"), place / "backup"
    try:
        trio.run(old.up, Layout())
        empty_mb = min(use.anonymous_mb for use in peers_of(old).values())
        size_of = fill(old.folder, megabytes)
        found = {"backup": (megabytes, measured(old, empty_mb, "backup", file))}
        moving = set(ShardConfig.initial().join({1: ["a"], 2: ["b"]}).shards_of(1))
        found["move"] = size_of(moving), measured(old, empty_mb, "ctrl", "leave", 1, "--deadline", 3600)
        trio.run(old.kill_all)
        found["restore"] = megabytes, measured(new, empty_mb, "restore", file, "--shards", 16)
    finally:
        for cluster in (old, new):
            trio.run(cluster.kill_all)
    return found


def main(sizes: list[float]) -> None:
    """Print a table."""
    print("| MB | step | MB/s | of a move | processor s | command's memory, MB | a peer's growth, MB |")
    print("|--:|---|--:|--:|--:|--:|--:|")
    for megabytes in sizes:
        with tempfile.TemporaryDirectory(prefix="shardkv-measure-") as place:
            found = one_size(Path(place), megabytes)
        speeds = {step: size / cost.seconds for step, (size, cost) in found.items()}
        for step in ("move", "backup", "restore"):
            cost, speed = found[step][1], speeds[step]
            print(
                f"| {megabytes:g} | {step} | {speed:.1f} | {speed / speeds['move']:.2f} | {cost.cpu_s:.1f} "
                f"| {cost.command_mb:.0f} | {cost.peer_mb:.0f} |",
                flush=True,
            )


if __name__ == "__main__":
    main([float(word) for word in sys.argv[1:]] or [100, 1000])
