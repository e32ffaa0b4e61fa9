"""The command `python -m tests.kernel replay`."""

from __future__ import annotations

import logging
import random
import sqlite3
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

import click

from shardkv.disks import DiskError
from shardkv.errors import KvError
from tests.kernel import trial
from tests.kernel.replay import checks, disk
from tests.kernel.replay.cluster import Cluster
from tests.kernel.replay.workload import Facts, Workload
from tests.kernel.trial import Failed, progress

FILE_SYSTEMS = {"ext4": "e2fsprogs", "xfs": "xfsprogs"}
"""The package that has the mkfs of each. Do not add btrfs: mounting one of its crash states has crashed the kernel."""
RECORDING_LIMIT_S, STATE_LIMIT_S = 600, 300
FAILURES_MAX = 5


class State(NamedTuple):
    """A power cut just before the flush that ends an interval. It keeps none of the interval's writes, or some."""

    flush: int
    keeps_some: bool


def spread(states: Sequence[State], count: int) -> Iterator[State]:
    """Divide `states` into `count` equal parts, and yield a random state of each."""
    count = min(count, len(states))
    for part in range(count):
        yield random.choice(states[part * len(states) // count : (part + 1) * len(states) // count])


def choose(facts: Sequence[Facts], reads: int, starts: int) -> tuple[set[State], set[State]]:
    """Choose states to read and states to start the cluster on, so many of each step. `facts` are those of each flush."""
    to_read, to_start = set[State](), set[State]()
    for _, flushes in groupby(range(len(facts)), lambda flush: facts[flush].step):
        states = [State(flush, keeps_some) for flush in flushes for keeps_some in (False, True)]
        to_read.update(spread(states, reads))
        to_start.update(spread(states, starts))
    # A missing sync shows best right after an acknowledgement. Puts are so frequent that any sample has some.
    for flush in range(1, len(facts)):
        if replace(facts[flush], keys=0) != replace(facts[flush - 1], keys=0):
            to_read.add(State(flush, keeps_some=False))
    return to_read | to_start, to_start


class Replay:
    """The trial of one file system, in an empty folder."""

    def __init__(self, kind: str, folder: Path, python: str, keep: Path | None) -> None:
        self._kind, self._keep = kind, keep
        self._mount, self._log = folder / "mount", folder / "writes.log"
        self._recorded, self._flushed, self._cut = (folder / f"{name}.img" for name in ("recorded", "flushed", "cut"))
        self._cluster = Cluster(self._mount, folder, python)
        self._workload = Workload(self._cluster, self._mount, self._log)
        self._counts = Counter[str]()

    def record(self) -> None:
        disk.make_file_system(self._flushed, self._kind)
        with trial.mounted(self._flushed, self._mount, *disk.MOUNT_OPTIONS):
            (self._cluster.data / "logs").mkdir(parents=True)
        disk.copy_image(self._flushed, self._recorded)
        with (
            trial.time_limit(RECORDING_LIMIT_S, "the recording"),
            disk.recording(self._recorded, self._log, self._mount),
        ):
            self._workload.run()

    def check_states(self, reads: int, starts: int) -> None:
        """Check the chosen states. Raises `Failed`."""
        intervals = disk.read_intervals(self._log)
        facts = [self._workload.facts_before(interval.end) for interval in intervals]
        to_read, to_start = choose(facts, reads, starts)
        progress(f"{2 * len(intervals)} states at {len(intervals)} flushes; reading {len(to_read)} of them")
        for flush, interval in enumerate(intervals):
            for state in sorted({State(flush, False), State(flush, True)} & to_read):
                writes = [write for write in interval.writes if state.keeps_some and random.random() < 0.5]
                name = f"{self._kind}-{flush}-{'some' if state.keeps_some else 'none'}"
                self._check_state(name, writes, facts[flush], start=state in to_start)
                if self._counts["failed"] == FAILURES_MAX:
                    raise Failed(f"{self._kind}: {FAILURES_MAX} of the first {self._counts['read']} states are wrong")
                if self._counts["read"] % 20 == 0:
                    progress(f"read {self._counts['read']} of {len(to_read)} states, up to: {facts[flush].step}")
            disk.apply_writes(self._flushed, interval.writes)
        trial.run("cmp", self._flushed, self._recorded)  # otherwise the log is incomplete, or we have misread it
        if self._counts["failed"]:
            raise Failed(f"{self._kind}: {self._counts['failed']} of {len(to_read)} states are wrong")
        if not self._counts["lost orders"]:
            raise Failed(f"{self._kind}: the README says that SQLite can lose a commit, but no state has lost one")
        progress(f"SQLite lost a commit in {self._counts['lost orders']} states, and none with synchronous=EXTRA")
        progress(
            f"{self._kind} PASSED: read {len(to_read)} states, and started the cluster on {self._counts['started']}"
        )

    def _check_state(self, name: str, writes: list[disk.Write], facts: Facts, *, start: bool) -> None:
        self._counts["read"] += 1
        self._build(self._cut, writes)
        try:
            with trial.time_limit(STATE_LIMIT_S, name), trial.mounted(self._cut, self._mount, *disk.MOUNT_OPTIONS):
                checks.check_files(self._mount, facts)
                self._counts["lost orders"] += bool(checks.lost_orders(self._mount, facts.default_commits))
                if start:
                    self._counts["started"] += 1
                    progress(f"starting the cluster on {name} ({facts.step})")
                    checks.check_start(self._cluster, facts, self._workload.tokens)
        except (Failed, DiskError, KvError, OSError, sqlite3.Error) as error:
            self._counts["failed"] += 1
            progress(f"WRONG: {name} ({facts.step}): {error}")
            if self._keep:
                self._keep.mkdir(parents=True, exist_ok=True)
                self._build(self._keep / f"{name}.img", writes)  # anew, since the mount has changed the image

    def _build(self, image: Path, writes: list[disk.Write]) -> None:
        disk.copy_image(self._flushed, image)
        disk.apply_writes(image, writes)


@click.command()
@click.argument("kind", type=click.Choice(list(FILE_SYSTEMS)))
@click.option("--states", type=click.IntRange(0), default=4, show_default=True, help="States to read in each step.")
@click.option("--all", "all_states", is_flag=True, help="Read all states.")
@click.option("--starts", type=click.IntRange(0), default=1, show_default=True, help="Starts of the cluster per step.")
@click.option("--keep", type=click.Path(file_okay=False, path_type=Path), help="Save the images of wrong states here.")
@click.option("--without-syncs", is_flag=True, help="Turn all syncs off. The trial must then fail.")
@click.option(
    "--python", type=click.Path(exists=True, dir_okay=False), help="Run the peers with this Python's shardkv."
)
def replay(
    kind: str, states: int, all_states: bool, starts: int, keep: Path | None, without_syncs: bool, python: str | None
) -> None:
    """Record a cluster on a real file system, and check the states that a power cut would leave.

    Each flush gives two states: one without the writes since the previous flush, and one with a random half of them.
    Each run has other states. Exit codes: 0 passed, 1 failed, 2 wrong options, 3 the trial cannot run here.
    """
    packages = {f"mkfs.{kind}": FILE_SYSTEMS[kind], "qemu-storage-daemon": "qemu-system-common"}
    wrapper = {"eatmydata": "eatmydata"} if without_syncs else {}
    trial.need(packages | wrapper, "/dev/fuse", "/dev/loop-control")
    logging.getLogger("shardkv").setLevel(
        logging.ERROR
    )  # inspect warns of each peer that a first start has not created
    with trial.isolated(*wrapper) as folder:
        run = Replay(kind, folder, python or sys.executable, keep)
        run.record()
        run.check_states(sys.maxsize if all_states else states, starts)
