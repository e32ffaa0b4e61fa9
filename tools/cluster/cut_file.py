"""The faults of links and disks in a test's cluster, and the file that tells real peers of them.

A peer reads the file at each use. So a fault holds at once, also for peers that are paused, restart, or are added
later.

**The rule**: a peer obeys the file only if a test held its lock when the peer started, and only while that lasts. The
file of a test that was killed, or in a copy of the directory, has no effect.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from shardkv.peer.hardware import NODE_STARTED_HOOKS
from shardkv.places import RUN_FOLDER, pid_file
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.net.tcp_link import LINK_FAULT_RULES
from shardkv.raftlog.node import Node
from shardkv.store.errors import StoreError
from shardkv.store.failpoints import FAILPOINT_OBSERVERS, Failpoint
from shardkv.store.space import SIMULATED_DISK_FULL_CHECKS
from shardkv.tools.cluster.processes import is_locked, take_lock

FAULTS_FILE, FAULTS_LOCK_FILE = f"{RUN_FOLDER}/cuts", f"{RUN_FOLDER}/cuts.lock"
DISK_ERROR_EVENT = "disk_error"
"""The event that a peer logs when the test's fault makes one of its commits fail."""
FLUSH_DELAY_UNDER_LONG_LOG_FAULT_S = 0.08
"""The extra time that each flush takes under `DiskFaults.has_long_log`. Only with slow flushes can a compaction
overtake the flush that it should have waited for."""
CHUNKS_OF_A_SPLIT_SNAPSHOT = 3
"""A first, a middle and a last chunk. More would reach no other code, and each costs a round trip."""
_READ_CHUNK_BYTES = 1 << 14


class NetworkFaults(NamedTuple):
    """The network faults between peers. `isolated` names the isolated peers, and `sides` the peers on each side of the
    partition. Each of `delays` is (source, target, seconds of delay), where `inf` is a one-way cut."""

    isolated: Sequence[str] = ()
    sides: Sequence[Sequence[str]] = ()
    delays: Sequence[tuple[str, str, float]] = ()

    def delay_s(self, source: str, target: str) -> float:
        """Return the delay of a message from `source` to `target`, or `inf` if it never arrives. The partition does not
        affect a peer that is on no side. If a link has several delays, the last one applies, unless one of them is a
        cut."""
        is_alone = source in self.isolated or target in self.isolated
        if source != target and (is_alone or sum(source in side or target in side for side in self.sides) == 2):
            return inf
        delays = [0.0, *(late_s for one, other, late_s in self.delays if (one, other) == (source, target))]
        return inf if inf in delays else delays[-1]

    def separate(self, one: str, other: str) -> bool:
        """Return whether the link between two peers is cut in at least one direction."""
        return inf in (self.delay_s(one, other), self.delay_s(other, one))


class DiskFaults(NamedTuple):
    """What is wrong with the disk of one peer. Each commit takes `delay_s` longer.

    With `has_long_log`, the peer behaves as if its log were over its size limit: it compacts the log after each flush,
    and each flush takes `FLUSH_DELAY_UNDER_LONG_LOG_FAULT_S` longer. With `splits_snapshots`, it sends even a small
    state in `CHUNKS_OF_A_SPLIT_SNAPSHOT` chunks.
    """

    delay_s: float = 0.0
    is_full: bool = False
    fails: bool = False
    has_long_log: bool = False
    splits_snapshots: bool = False

    def limits(self, usual: NodeLimits) -> NodeLimits:
        """Return the node's `usual` limits, as `has_long_log` and `splits_snapshots` change them."""
        if self.splits_snapshots:
            usual = replace(usual, snapshot_chunks=CHUNKS_OF_A_SPLIT_SNAPSHOT)
        return replace(usual, log_bytes=1, keep_bytes=1) if self.has_long_log else usual

    def flush_delay_s(self) -> float:
        """Return how much longer a flush takes."""
        return self.delay_s + (FLUSH_DELAY_UNDER_LONG_LOG_FAULT_S if self.has_long_log else 0.0)


class FaultFileWriter:
    """The test's writer of the fault file. Peers in `folder` that start before `close` obey that file."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._silent: dict[str, str] = {}
        """The contents of the pid file of each peer whose power was cut. A restart changes that file, which ends the
        peer's isolation."""
        (folder / RUN_FOLDER).mkdir(exist_ok=True)
        self._lock = take_lock(folder / FAULTS_LOCK_FILE)

    def write(
        self,
        cuts: NetworkFaults,
        disks: Mapping[str, DiskFaults],
        addresses: Mapping[str, str],
        silent: Iterable[str] = (),
    ) -> None:
        """Put these faults into force, all at one instant. Each `silent` peer is also isolated, until its next
        start."""
        self._silent |= {name: pid_file(self._folder, name).read_text() for name in silent}
        names = {at: name for name, at in addresses.items()}
        new = self._folder / f"{FAULTS_FILE}.new"
        new.write_text(json.dumps({"cuts": cuts, "disks": disks, "silent": self._silent, "names": names}))
        new.replace(self._folder / FAULTS_FILE)

    def close(self) -> None:
        """End all faults for good."""
        os.close(self._lock)
        for name in (FAULTS_FILE, FAULTS_LOCK_FILE):
            (self._folder / name).unlink(missing_ok=True)


class _FaultFileContents(NamedTuple):
    """What `FaultFileWriter.write` has written."""

    cuts: NetworkFaults
    disks: Mapping[str, DiskFaults]
    silent: Mapping[str, str]
    names: Mapping[str, str]


def _read_or_empty(path: str) -> bytes:
    """Read a file, or return b"" if it is missing. A peer does this for each message, so it avoids `Path`."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        return b""
    try:
        return b"".join(iter(partial(os.read, descriptor, _READ_CHUNK_BYTES), b""))
    finally:
        os.close(descriptor)


@lru_cache(maxsize=1)
def _parse_faults(contents: bytes) -> _FaultFileContents:
    if not contents:
        return _FaultFileContents(NetworkFaults(), {}, {}, {})
    found = json.loads(contents)
    disks = {name: DiskFaults(*faults) for name, faults in found["disks"].items()}
    return _FaultFileContents(NetworkFaults(*found["cuts"]), disks, found["silent"], found["names"])


def obey_fault_file(folder: Path, me: str, report: Callable[[dict[str, Any]], None]) -> bool:
    """Make this process, the peer `me`, obey the fault file in `folder` if a test holds its lock. Return whether a test
    does. `report` logs an event."""

    path = str(folder / FAULTS_FILE)
    usual_limits: dict[Node, NodeLimits] = {}

    def note_node(node: Node) -> None:
        usual_limits.clear()  # a peer that repairs its state goes on with a new node
        usual_limits[node] = node.limits

    def delay_s(address: str, inbound: bool) -> float:
        faults = _parse_faults(_read_or_empty(path))
        other = faults.names.get(address, address)
        silent = [name for name in (me, other) if name in faults.silent and is_silent(name, faults.silent[name])]
        cuts = faults.cuts._replace(isolated=[*faults.cuts.isolated, *silent]) if silent else faults.cuts
        late_s = cuts.delay_s(other, me) if inbound else cuts.delay_s(me, other)
        return late_s if late_s and is_locked(folder / FAULTS_LOCK_FILE) else 0.0

    restarted: set[tuple[str, str]] = set()  # a pid file never gets its old text back

    def is_silent(name: str, pid: str) -> bool:
        if (name, pid) not in restarted and _read_or_empty(str(pid_file(folder, name))).decode() != pid:
            restarted.add((name, pid))
        return (name, pid) not in restarted

    def disk() -> DiskFaults:
        faults = _parse_faults(_read_or_empty(path)).disks.get(me)
        return faults if faults is not None and is_locked(folder / FAULTS_LOCK_FILE) else DiskFaults()

    def before_commit(point: Failpoint, by: object) -> None:
        if not point.name.endswith(".commit"):
            return
        faults = disk()
        for node, usual in usual_limits.copy().items():  # a copy, because this may be a writer's thread
            node.limits = faults.limits(usual)
        if any(faults):
            time.sleep(faults.flush_delay_s() if point.name == "flush.commit" else faults.delay_s)
            if faults.fails:
                report({"event": DISK_ERROR_EVENT, "point": point.name})
                raise StoreError("the test has made its disk fail")

    if asked := os.access(folder / FAULTS_LOCK_FILE, os.R_OK) and is_locked(folder / FAULTS_LOCK_FILE):
        LINK_FAULT_RULES.append(delay_s)
        FAILPOINT_OBSERVERS.append(before_commit)
        NODE_STARTED_HOOKS.append(note_node)
        SIMULATED_DISK_FULL_CHECKS.append(lambda: disk().is_full)
    return asked
