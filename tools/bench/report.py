"""A benchmark's report and its building blocks: quantiles and medians, the resource use of processes, and facts about
the machine and its disk.

All figures depend on the disk's speed, which varies by the hour. So every report includes probes of that speed, taken
in the directory that holds the measured data.

A report is plain data, which is also the JSON of `--json`:

command     the benchmark
version     of shardkv
machine     {processor cores memory_gb kernel file_system python trio lmdb cbor2 load_average}
warnings    [what makes these figures worth less]
probes      [{fdatasync_p50_ms fdatasync_p99_ms commit_p50_ms commit_p99_ms}], before, between and after the rounds
seconds     how long it took
results     [the benchmark's own, see its module]
"""

from __future__ import annotations

import math
import os
import platform
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from importlib.metadata import version
from pathlib import Path
from typing import Any

from shardkv.compiled import version_text
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import Stamp

HISTOGRAM_BUCKET_RATIO = 1.01
"""The ratio of a histogram bucket's upper bound to its lower bound. Quantiles are therefore accurate to 1 %."""
_LOG_BUCKET_RATIO = math.log(HISTOGRAM_BUCKET_RATIO)
_HISTOGRAM_MIN_S = 1e-6
"""The shortest time that a histogram distinguishes. Shorter times count as this long."""


@dataclass
class Histogram:
    """A compact histogram of durations in seconds, with logarithmic buckets that are 1 % wide. Histograms from several
    processes can be merged."""

    counts: dict[int, int] = field(default_factory=dict)

    @classmethod
    def of(cls, times_s: Iterable[float]) -> Histogram:
        """The histogram of these times."""
        counts: dict[int, int] = {}
        for time_s in times_s:
            bucket = int(math.log(max(time_s, _HISTOGRAM_MIN_S) / _HISTOGRAM_MIN_S) / _LOG_BUCKET_RATIO)
            counts[bucket] = counts.get(bucket, 0) + 1
        return cls(counts)

    @classmethod
    def read(cls, counts: Mapping[str, int]) -> Histogram:
        """Build a histogram from its `counts` as decoded from JSON, where the bucket numbers are strings."""
        return cls({int(bucket): count for bucket, count in counts.items()})

    @property
    def total(self) -> int:
        """The number of recorded durations."""
        return sum(self.counts.values())

    def add(self, other: Histogram) -> None:
        """Merge the counts of `other` into this histogram."""
        for bucket, count in other.counts.items():
            self.counts[bucket] = self.counts.get(bucket, 0) + count

    def quantile(self, share: float) -> float:
        """Return the `share` quantile (from 0 to 1) of the durations, in seconds, or NaN if the histogram is empty."""
        left = math.ceil(share * self.total)
        for bucket in sorted(self.counts):
            left -= self.counts[bucket]
            if left <= 0:
                return _HISTOGRAM_MIN_S * math.exp(_LOG_BUCKET_RATIO * (bucket + 0.5))
        return math.nan


def quantile(values: Sequence[float], share: float) -> float:
    """Return the `share` quantile (from 0 to 1) of `values` by the nearest-rank method, or NaN if there are none."""
    if not values:
        return math.nan
    return sorted(values)[max(0, math.ceil(share * len(values)) - 1)]


def median(values: Sequence[float]) -> float:
    """Return the median of `values`, or NaN if there are none."""
    return statistics.median(values) if values else math.nan


def relative_range(values: Sequence[float]) -> float:
    """Return the range of `values` (maximum minus minimum) divided by their median. Return NaN if there are none, and 0
    if the median is 0."""
    if not values:
        return math.nan
    middle = median(values)
    return (max(values) - min(values)) / middle if middle else 0.0


_CLOCK_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True)
class Usage:
    """A process's resource use. `cpu_s` is the user and kernel CPU time of all its threads, accurate to 10 ms.

    `memory_bytes` is its anonymous resident memory. Pages of mapped data files are left out, because they are cache
    that the kernel can reclaim.
    """

    cpu_s: float
    memory_bytes: int


def read_process_usage(pid: int) -> Usage | None:
    """Return the CPU time and current memory of the process `pid`, or None if it has exited."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
        status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return None
    return parse_usage(stat, status)


def parse_usage(stat: str, status: str) -> Usage:
    """Parse a `Usage` from the contents of /proc/<pid>/stat and /proc/<pid>/status."""
    # The second field is the command name in parentheses, which may itself contain spaces and parentheses.
    fields = stat.rpartition(")")[2].split()
    ticks = int(fields[11]) + int(fields[12])
    own = [line.split()[1] for line in status.splitlines() if line.startswith("RssAnon:")]
    return Usage(ticks / _CLOCK_TICKS_PER_S, 1024 * int(own[0]) if own else 0)


def read_process_usages(pids: Mapping[str, int]) -> dict[str, Usage]:
    """Return the `Usage` of each process in `pids`, by name. Processes that have exited are left out."""
    found = {name: read_process_usage(pid) for name, pid in pids.items()}
    return {name: used for name, used in found.items() if used is not None}


def cpu_between(before: Mapping[str, Usage], after: Mapping[str, Usage]) -> dict[str, float]:
    """Return the CPU seconds that each process used between the snapshots `before` and `after`, by name. Processes that
    are not in both are left out."""
    return {name: after[name].cpu_s - before[name].cpu_s for name in _process_names_in_both(before, after)}


def _process_names_in_both(before: Mapping[str, Usage], after: Mapping[str, Usage]) -> Iterable[str]:
    return (name for name in before if name in after)


DISK_PROBE_MAX_SAMPLES = 300
DISK_PROBE_RECORD_BYTES = 128
DISK_PROBE_MAX_S = 0.5
"""The time after which each half of a disk probe (fdatasyncs, commits) ends, however few samples it has."""
IN_MEMORY_FILE_SYSTEMS = ("tmpfs", "ramfs")


@dataclass(frozen=True)
class DiskProbe:
    """Times of `fdatasync` after a write of 4 KiB, and of a synced commit of one record to LMDB, in milliseconds."""

    fdatasync_p50_ms: float
    fdatasync_p99_ms: float
    commit_p50_ms: float
    commit_p99_ms: float


def probe_disk(folder: Path) -> DiskProbe:
    """Measure the sync and commit latency of the disk under `folder`. This takes about 0.2 s, at most about 1 s, and
    leaves no files behind."""
    with tempfile.TemporaryDirectory(prefix="probe-", dir=folder) as place:
        syncs = _timed_syncs(Path(place) / "file")
        commits = _timed_commits(Path(place) / "env")
    return DiskProbe(*(1000 * quantile(times, share) for times in (syncs, commits) for share in (0.5, 0.99)))


def _timed_syncs(file: Path) -> list[float]:
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        os.pwrite(descriptor, bytes(4096 * 64), 0)
        os.fsync(descriptor)  # preallocated, so that later syncs allocate nothing, as in LMDB's file
        times: list[float] = []
        until = time.perf_counter() + DISK_PROBE_MAX_S
        while len(times) < DISK_PROBE_MAX_SAMPLES and (began := time.perf_counter()) < until:
            os.pwrite(descriptor, os.urandom(4096), 4096 * (len(times) % 64))
            os.fdatasync(descriptor)  # type: ignore[attr-defined, unused-ignore]
            times.append(time.perf_counter() - began)
        return times
    finally:
        os.close(descriptor)


def _timed_commits(folder: Path) -> list[float]:
    stamp = Stamp("probe", bytes(16), 0, 0, 0)
    LmdbEngine.create(folder, ("meta", "rows"), stamp, lambda txn: None)
    engine = LmdbEngine.open(folder, ("meta", "rows"), stamp)
    try:
        times: list[float] = []
        until = time.perf_counter() + DISK_PROBE_MAX_S
        while len(times) < DISK_PROBE_MAX_SAMPLES and (began := time.perf_counter()) < until:
            with engine.write() as txn:
                txn.put("rows", len(times).to_bytes(8, "big"), bytes(DISK_PROBE_RECORD_BYTES))
            times.append(time.perf_counter() - began)
        return times
    finally:
        engine.close()


def machine_facts(folder: Path) -> dict[str, object]:
    """Return a description of this machine: processor, cores, memory, kernel, the file system of `folder`, library
    versions, and load average."""
    load, _, _ = os.getloadavg()
    return {
        "processor": _cpu_model_name(),
        "cores": len(os.sched_getaffinity(0)),  # type: ignore[attr-defined, unused-ignore]
        "memory_gb": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 1e9, 1),
        "kernel": platform.release(),
        "file_system": file_system_type(folder),
        "python": sys.version.split()[0],
        **{name: version(name) for name in ("trio", "lmdb", "cbor2")},
        "load_average": round(load, 2),
    }


def machine_warnings(facts: dict[str, object]) -> list[str]:
    """Return warnings about conditions in `facts` that make results unreliable: data in memory, or other load on the
    machine."""
    found = []
    if facts["file_system"] in IN_MEMORY_FILE_SYSTEMS:
        found.append(f"the data is on {facts['file_system']}: syncs cost nothing there; use --dir")
    load, cores = facts["load_average"], facts["cores"]
    if isinstance(load, float) and isinstance(cores, int) and load > cores / 2:
        found.append(f"other work runs: the load average was {load} on {cores} cores when this began")
    return found


def _cpu_model_name() -> str:
    lines = Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace").splitlines()
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]  # tidy: Linux's
    return names[0] if names else platform.machine()


def file_system_type(folder: Path) -> str:
    """The kind of file system that a directory is on, as the kernel names it."""
    mounts = Path("/proc/self/mounts").read_text(encoding="utf-8", errors="replace").splitlines()
    return file_system_type_from_mounts(folder.resolve(), mounts)


def file_system_type_from_mounts(folder: Path, mounts: Sequence[str]) -> str:
    """Return the type of the file system that holds `folder`, given the lines `mounts` of /proc/self/mounts, or
    "unknown". The deepest matching mount point wins, and of equal ones the last."""
    found = ("", "unknown")
    for line in mounts:
        words = line.split()
        if len(words) < 3:
            continue
        at = words[1].replace("\\040", " ")
        if folder.is_relative_to(at) and len(at) >= len(found[0]):
            found = (at, words[2])
    return found[1]


ProgressCallback = Callable[[str], None]


@dataclass
class Report:
    """The report of one benchmark run: the machine, the disk probes, warnings and results. The module's docstring
    describes the fields."""

    command: str
    version: str
    machine: dict[str, Any]
    warnings: list[str]
    probes: list[dict[str, float]] = field(default_factory=list)
    seconds: float = 0.0
    systems: list[Mapping[str, Any]] = field(default_factory=list)
    results: list[dict[str, Any]] = field(default_factory=list)

    def as_json(self) -> dict[str, Any]:
        """Return the report as JSON data, with floats rounded to five significant digits."""
        rounded: dict[str, Any] = round_for_json(asdict(self))
        return rounded

    def probe_medians(self) -> DiskProbe:
        """The medians of all probes."""
        names = ("fdatasync_p50_ms", "fdatasync_p99_ms", "commit_p50_ms", "commit_p99_ms")
        return DiskProbe(*(median([probe[name] for probe in self.probes]) for name in names))

    def probe_text(self) -> str:
        """Return a one-line summary of the disk probes, including the range of their median commit times."""
        found = self.probe_medians()
        commits = [probe["commit_p50_ms"] for probe in self.probes]
        return (
            f"disk: fdatasync p50 {found.fdatasync_p50_ms:.2f} ms, p99 {found.fdatasync_p99_ms:.2f}; synced commit p50 "
            f"{found.commit_p50_ms:.2f} ms ({min(commits):.2f} to {max(commits):.2f}), p99 {found.commit_p99_ms:.2f}"
        )

    def machine_text(self) -> str:
        """Return a one-line description of the machine and the library versions."""
        m = self.machine
        return (
            f"{m['processor']}, {m['cores']} cores, {m['memory_gb']:g} GB, {m['file_system']}, Linux {m['kernel']}, "
            f"Python {m['python']}, trio {m['trio']}, lmdb {m['lmdb']}, cbor2 {m['cbor2']}"
        )


class ReportBuilder:
    """A builder for a `Report`. It times the benchmark from its creation until `end`, and each call of `probe` adds a
    measurement of the disk under `folder`."""

    def __init__(self, command: str, folder: Path) -> None:
        found = machine_facts(folder)
        self.report = Report(command, version_text(), found, machine_warnings(found))
        self._folder = folder
        self._began = time.monotonic()

    def probe(self) -> None:
        """Measure the disk's speed, and add the result to the report. Nothing else should run meanwhile."""
        self.report.probes.append(asdict(probe_disk(self._folder)))

    def end(self) -> Report:
        """Record how long the benchmark took, and return the finished report."""
        self.report.seconds = time.monotonic() - self._began
        return self.report


def summarize_rounds(rounds: Sequence[Mapping[str, float | None]]) -> dict[str, dict[str, Any]]:
    """Return for each figure in `rounds` its median, its spread (maximum minus minimum, divided by the median) and its
    value in each round. A figure that is None in any round is left out."""
    found: dict[str, dict[str, Any]] = {}
    for name in rounds[0]:
        values = [value for one in rounds if (value := one[name]) is not None]
        if len(values) == len(rounds):
            found[name] = {"median": median(values), "spread": relative_range(values), "rounds": values}
    return found


def round_for_json(value: Any) -> Any:
    """Return `value` with all floats in it rounded to five significant digits. NaN becomes None, because JSON has no
    NaN."""
    match value:
        case float():
            return None if value != value else float(f"{value:.5g}")
        case Mapping():
            return {key: round_for_json(inner) for key, inner in value.items()}
        case list() | tuple():
            return [round_for_json(inner) for inner in value]
    return value


def format_median(figures: Mapping[str, Mapping[str, Any]], name: str, form: str = ".2f", scale: float = 1.0) -> str:
    """Format the median of the figure `name` in `figures` (from `summarize_rounds`), multiplied by `scale`, with the
    format spec `form`. Return "-" if there is none."""
    value = figures.get(name, {}).get("median")
    return "-" if value is None or math.isnan(value) else format(scale * value, form)


def format_spread_percent(figures: Mapping[str, Mapping[str, Any]], name: str) -> str:
    """Format the spread of the figure `name` across rounds as a percentage of its median, without the % sign. Return
    "-" if there is none."""
    value = figures.get(name, {}).get("spread")
    return "-" if value is None or math.isnan(value) else f"{100 * value:.0f}"
