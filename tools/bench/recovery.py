"""`bench recovery`: the cost of a restart, of catching up, of moving a shard, and of a failover.

* `restart`: all peers of a group are killed (-9) under a load of puts, and restarted at once. The time runs from the
  last process's event `imported` (the program is loaded, but no data file is open yet) to the answer to the first
  linearizable get, which is retried without pause.
* `catch-up`: how long a follower takes to receive and apply what it has missed.
* `move`: a large shard moves to another group, first on an idle cluster and then with a load on all other shards. Then
  one client puts into a moving shard that has values of 1,000 bytes: its longest pause is the time for which the shard
  is frozen.
* `fail-over`: one client puts without pause. In each trial the leader is either killed (-9), or stopped gracefully, so
  that it hands over leadership first. The trial's time is the longest pause between two answered puts around that
  moment. Then the peer is restarted, and the next trial begins when it has caught up and may vote again.

The results of the report, each with `kind` and `figures` ({name: {median spread rounds}}; fail-over: only median):
    restart    peers, keys; first_get_s (from `imported` to the first linearizable get), listening_s, memory_mb
    catch-up   how, by (snapshot or log), bytes (of the values it missed); seconds, mb_per_s
    move       load, bytes, rate_per_s; seconds, mb_per_s, memory_mb (the most of any peer), and of the others' load: share
               (of the rate that was asked for), p50_ms, p99_ms, p999_ms
    pause      bytes (of the shard's values); pause_s
    fail-over  way, trials, pauses_ms (all of them, ascending); min_ms p50_ms p90_ms p99_ms max_ms
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import trio

import shardkv
from shardkv.client.api import find_token
from shardkv.config import shard_of
from shardkv.errors import KvError
from shardkv.places import settings_file
from shardkv.raftlog.config import RaftConfig
from shardkv.tools.bench.generator import BenchError
from shardkv.tools.bench.report import (
    ProgressCallback,
    Report,
    ReportBuilder,
    format_median,
    format_spread_percent,
    median,
    quantile,
    read_process_usage,
    read_process_usages,
    summarize_rounds,
)
from shardkv.tools.bench.system import OurSystem, our_system
from shardkv.tools.bench.workload import KEYS_MAX, Workload, benchmark_key
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.remote.peer_calls import controller_client, open_rpc_client
from shardkv.tools.common.page import BarChart, Chart, Grid, LineChart

VALUE_BYTES = 128
FIRST_GET_ATTEMPT_TIMEOUT_S = 0.25
"""The deadline of each attempt at the first get after a restart, after which it is retried."""
RESTART_TIMEOUT_S = 60.0
CATCH_UP_TIMEOUT_S = 300.0
BACKGROUND_LOAD_MAX_S = 600.0
LOAD_BEFORE_KILL_S = 0.5
CATCH_UP_POLL_S = 0.005
LARGE_VALUE_BYTES, LARGE_VALUE_KEYS = 4 << 10, 6 << 10
"""The size and number of the large values. Together they are 24 MiB, more than the leader's log keeps, so a follower
that missed them needs a snapshot."""
KEYS_PUT_DURING_BRIEF_OUTAGE = 5_000


@asynccontextmanager
async def under_load(system: OurSystem, workload: Workload) -> AsyncIterator[None]:
    """Run `workload` on `system` in the background during the block, which begins after `LOAD_BEFORE_KILL_S`. The
    load's results and errors are ignored, so the block may kill the servers."""

    async def load() -> None:
        with suppress(BenchError):
            await system.measure(workload, 0.0, BACKGROUND_LOAD_MAX_S, time.time_ns())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(load)
        await trio.sleep(LOAD_BEFORE_KILL_S)
        yield
        nursery.cancel_scope.cancel()


async def measure_group_restart(system: OurSystem, keys: int) -> dict[str, float | None]:
    """Kill all peers of group 1 under load, restart them, and return the figures: the times until they listen and
    answer a get, and their memory. The cluster must already hold `keys` keys."""
    cluster = system.cluster
    names = list(cluster.addresses(1))
    async with under_load(system, Workload("put", 16, VALUE_BYTES, keys_max=min(keys, KEYS_MAX))):
        for name in names:
            await cluster.kill(name)
    # Start the processes directly, without waiting for each, so that they all boot at the same time.
    with cluster.locked():
        for name in names:
            cluster.process(name).start(settings_file(cluster.folder, name))
    async with shardkv.connect(system.controllers, deadline_s=FIRST_GET_ATTEMPT_TIMEOUT_S) as kv:
        with trio.move_on_after(RESTART_TIMEOUT_S) as scope:
            while True:
                with suppress(KvError):
                    await kv.get(benchmark_key(0, VALUE_BYTES))
                    break
        answered = time.monotonic()
    if scope.cancelled_caught:
        raise BenchError(f"group 1 gave no answer {RESTART_TIMEOUT_S:.0f} s after its restart")
    events = [cluster.process(name) for name in names]
    imported = [float((process.event("imported") or {})["monotonic"]) for process in events]
    listening = [float(said["monotonic"]) for process in events if (said := process.event("listening")) is not None]
    return {
        "first_get_s": answered - max(imported),
        "listening_s": median([at - min(imported) for at in listening]),
        "memory_mb": _memory_mb(system, names),
    }


def _memory_mb(system: OurSystem, names: Sequence[str]) -> float:
    found = [
        used for name in names if (pid := system.cluster.process(name).pid()) and (used := read_process_usage(pid))
    ]
    return max((used.memory_bytes for used in found), default=0) / 1e6


async def measure_restarts(
    folder: Path, counts: Sequence[int], rounds: int, replicas: int, tell: ProgressCallback
) -> list[dict[str, Any]]:
    """Measure `rounds` restarts of a group of `replicas` peers for each number of keys in `counts`, and return a result
    for each."""
    results = []
    layout = Layout(ctrl_peers=1, groups=1, replicas=replicas)
    async with our_system(folder, layout, f"shardkv of {replicas}") as system:
        written = 0
        for count in counts:
            await system.fill_keys(Workload("put", value_bytes=VALUE_BYTES), written, count)
            written = count
            found = []
            for number in range(rounds):
                found.append(await measure_group_restart(system, count))
                tell(
                    f"restart {number + 1} of {rounds}, {replicas} peers, {count:,} keys: {found[-1]['first_get_s']:.2f} s"
                )
                await trio.sleep(1.0)  # wait out an election timeout and the flush of replayed entries
            what = {"kind": "restart", "peers": replicas, "keys": count}
            results.append({**what, "figures": summarize_rounds(found)})
    return results


# --- catching up -----------------------------------------------------------------------------------------------------


async def time_catch_up(system: OurSystem, name: str) -> float:
    """Start the follower `name`, and return the seconds from its event `imported` until it has applied everything that
    the leader had committed before the start. Raises `BenchError`."""
    cluster = system.cluster
    leader = await cluster.leader(1)
    status = await cluster.peer(leader)
    if status is None:
        raise BenchError(f"{leader} does not say how it is")
    await cluster.start(name)
    imported = float((cluster.process(name).event("imported") or {})["monotonic"])
    with trio.move_on_after(CATCH_UP_TIMEOUT_S):
        while True:
            own = await cluster.peer(name)
            if own is not None and own["applied"][1] >= status["commit"]:
                return time.monotonic() - imported
            await trio.sleep(CATCH_UP_POLL_S)
    raise BenchError(f"{name} has not caught up after {CATCH_UP_TIMEOUT_S:.0f} s")


async def measure_catch_ups(folder: Path, keys: int, rounds: int, tell: ProgressCallback) -> list[dict[str, Any]]:
    """Measure how long a follower takes to catch up in three cases: it has nothing, it is far behind, or it was down
    only briefly. Return a result for each."""
    small = Workload("put", value_bytes=VALUE_BYTES)
    large = Workload("put", value_bytes=LARGE_VALUE_BYTES)
    results = []
    async with our_system(folder, Layout(ctrl_peers=1, groups=1, replicas=3), "shardkv") as system:
        cluster = system.cluster
        leader = await cluster.leader(1)
        victim = next(name for name in cluster.addresses(1) if name != leader)
        for how, missed, times in (
            ("it has nothing", ((small, keys), (large, LARGE_VALUE_KEYS)), 1),
            ("it is far behind", ((large, LARGE_VALUE_KEYS),), rounds),
            ("it was away for a moment", ((small, min(keys, KEYS_PUT_DURING_BRIEF_OUTAGE)),), rounds),
        ):
            found, by = [], ""
            size = sum(workload.value_bytes * count for workload, count in missed)
            for _ in range(times):
                await cluster.kill(victim)
                for workload, count in missed:
                    await system.fill_keys(workload, 0, count)
                seconds = await time_catch_up(system, victim)
                status = await cluster.peer(victim)
                assert status is not None, f"{victim} has caught up, and then does not answer"
                by = "snapshot" if status["snapshots"] else "log"
                found.append({"seconds": seconds, "mb_per_s": size / 1e6 / seconds})
                tell(f"catch-up by {by}, {how}: {seconds:.2f} s")
            results.append(
                {"kind": "catch-up", "how": how, "by": by, "bytes": size, "figures": summarize_rounds(found)}
            )
    return results


PUTS_BEFORE_FAILOVER_S = 0.15
PUTS_AFTER_FAILOVER_S = 0.3
"""How long a failover trial goes on after the first answer that follows the leader's exit."""
FAILOVER_TRIAL_TIMEOUT_S = 30.0
WAYS_TO_END_LEADER = ("kill", "stop")


class PutLoop:
    """A client loop that puts one key without pause, and records in `answered` when each put was acknowledged."""

    def __init__(self, deadline_s: float = FAILOVER_TRIAL_TIMEOUT_S) -> None:
        self._deadline_s = deadline_s
        self.answered: list[float] = []
        self.wake = trio.Event()

    async def run(self, kv: shardkv.Client) -> None:
        """Put one key through `kv` again and again, until cancelled."""
        while True:
            await kv.put("failover", b"x" * 128, deadline_s=self._deadline_s)
            self.answered.append(time.monotonic())
            self.wake.set()

    async def next(self) -> None:
        """Wait for the next answer."""
        self.wake = trio.Event()
        await self.wake.wait()

    def longest_pause(self, begin: float) -> float:
        """Return the longest gap in seconds between two consecutive answers, of which the later one came after
        `begin`."""
        last_before = max((at for at in self.answered if at <= begin), default=begin)
        return max(
            after - before for before, after in pairwise([last_before, *(a for a in self.answered if a > begin)])
        )


async def failover_trial(system: OurSystem, kv: shardkv.Client, way: str) -> float:
    """End the leader of group 1 while `kv` puts, and return the longest pause between two answers, in seconds. `way` is
    "kill" or "stop". The peer is restarted afterwards. Raises `BenchError`."""
    cluster = system.cluster
    leader = await cluster.leader(1)
    puts = PutLoop()
    with trio.move_on_after(FAILOVER_TRIAL_TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(puts.run, kv)
            await puts.next()
            await trio.sleep(PUTS_BEFORE_FAILOVER_S)
            begin = time.monotonic()
            if way == "kill":
                await cluster.kill(leader)
            else:
                await cluster.stop(leader)
            await puts.next()
            # The first answer may still have come from the old leader, so keep watching for a while.
            await trio.sleep(PUTS_AFTER_FAILOVER_S)
            await puts.next()
            nursery.cancel_scope.cancel()
        pause = puts.longest_pause(begin)
        await cluster.start(leader)
        await _wait_until_in_sync(system)
        # A restarted peer may not vote at first, which would lengthen the next trial.
        await trio.sleep(RaftConfig().election_max_s)
        return pause
    raise BenchError(f"no end of a trial ({way} {leader}) after {FAILOVER_TRIAL_TIMEOUT_S:.0f} s")


async def _wait_until_in_sync(system: OurSystem) -> None:
    """Wait until the peers of group 1 that answer have all applied the same entries. At least one must answer."""
    cluster = system.cluster
    while True:
        found = [await cluster.peer(name) for name in cluster.addresses(1)]
        if len({str(status["applied"]) if status is not None else "" for status in found} | {""}) == 2:
            return
        await trio.sleep(0.02)


async def measure_failovers(folder: Path, trials: int, tell: ProgressCallback) -> list[dict[str, Any]]:
    """Run `trials` failovers by kill and as many by graceful stop, alternating, and return the distribution of the
    pauses for each way."""
    pauses: dict[str, list[float]] = {way: [] for way in WAYS_TO_END_LEADER}
    async with our_system(folder, Layout(ctrl_peers=1, groups=1, replicas=3), "shardkv") as system:
        async with shardkv.connect(system.controllers) as kv:
            for number in range(trials):
                for way in WAYS_TO_END_LEADER:
                    pauses[way].append(await failover_trial(system, kv, way))
                    tell(f"trial {number + 1} of {trials}, {way}: {1000 * pauses[way][-1]:.0f} ms")
    return [
        {
            "kind": "fail-over",
            "way": way,
            "trials": trials,
            "figures": {
                f"{word}_ms": {"median": 1000 * quantile(found, share)}
                for word, share in (("min", 0.0), ("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("max", 1.0))
            },
            "pauses_ms": sorted(1000 * pause for pause in found),
        }
        for way, found in pauses.items()
    ]


MOVED_VALUE_BYTES = 64 << 10
MOVE_PAUSE_VALUE_BYTES = 1000
FILL_BATCH_BYTES = 4 << 20
SHARDS = 12
MOVE_TIMEOUT_S = 300.0
WARM_UP_S = 1.0
MEMORY_POLL_S = 0.1


@dataclass
class PeakMemory:
    """The highest memory use of any peer, sampled every `MEMORY_POLL_S`. `by` names that peer, and `before` has each
    peer's use at the start."""

    memory_bytes: int = 0
    by: str = ""
    before: dict[str, int] = field(default_factory=dict)

    async def watch(self, system: OurSystem) -> None:
        """Sample the memory of the peers of groups 1 and 2, until cancelled."""
        names = [name for gid in (1, 2) for name in system.cluster.addresses(gid)]
        pids = {name: pid for name in names if (pid := system.cluster.process(name).pid()) is not None}
        self.before = {name: used.memory_bytes for name, used in read_process_usages(pids).items()}
        while True:
            for name, used in read_process_usages(pids).items():
                if used.memory_bytes > self.memory_bytes:
                    self.memory_bytes, self.by = used.memory_bytes, name
            await trio.sleep(MEMORY_POLL_S)


async def fill_shard(system: OurSystem, shard: int, size: int) -> int:
    """Put about `size` bytes of values into `shard`, and return the exact number of bytes."""
    keys = [
        key
        # Only about one key in `SHARDS` hashes to this shard. The factor 4 is a safety margin.
        for number in range(size // MOVED_VALUE_BYTES * 4 * SHARDS)
        if shard_of(key := b"move-%d" % number, SHARDS) == shard
    ]
    keys = keys[: max(1, size // MOVED_VALUE_BYTES)]
    await _put_all(system, keys, MOVED_VALUE_BYTES)
    return len(keys) * MOVED_VALUE_BYTES


async def _put_all(system: OurSystem, keys: Sequence[bytes], value_bytes: int) -> None:
    rng, step = Random(1), FILL_BATCH_BYTES // value_bytes
    async with shardkv.connect(system.controllers, deadline_s=60.0) as kv:
        for at in range(0, len(keys), step):
            outcome = await kv.put_many({key: rng.randbytes(value_bytes) for key in keys[at : at + step]}, check=False)
            for failed in outcome.values():
                if not isinstance(failed, int):
                    raise BenchError(f"a shard could not be filled: {failed}")


async def time_move(system: OurSystem, shard: int, gid: int) -> float:
    """Move `shard` to group `gid`, and return the seconds until the new configuration is in force and the old owner has
    released the shard."""
    async with open_rpc_client(b"", find_token()) as rpc:
        began = time.monotonic()
        await controller_client(rpc, system.controllers).move(shard, gid, deadline_s=MOVE_TIMEOUT_S)
        return time.monotonic() - began


async def measure_moves(
    folder: Path, size: int, rounds: int, measure_s: float, tell: ProgressCallback
) -> list[dict[str, Any]]:
    """Measure `rounds` moves of a shard of `size` bytes, on an idle cluster and under load, and their effect on that
    load. Return the results."""
    layout = Layout(ctrl_peers=1, groups=2, replicas=3, shards=SHARDS)
    others = Workload("put", 64, 128)
    results = []
    async with our_system(folder, layout, "shardkv x2") as system:
        async with open_rpc_client(b"", find_token()) as rpc:
            owners = (await controller_client(rpc, system.controllers).query()).shards
        shard, home = 0, owners[0]
        others = replace(others, without_shard=shard)
        await system.fill(others)
        written = await fill_shard(system, shard, size)
        tell(f"shard {shard} holds {written / 1e6:.0f} MB")
        turn = [home]

        def away() -> int:
            # Alternate between groups 1 and 2.
            turn[0] = 3 - turn[0]
            return turn[0]

        found = [await _move_while_idle(system, shard, away, written) for _ in range(rounds)]
        results.append({"kind": "move", "load": "none", "bytes": written, "figures": summarize_rounds(found)})
        tell(f"moved alone: {found[-1]['mb_per_s']:.0f} MB/s")
        alone_s = median([one["seconds"] or 0.0 for one in found])
        best = await system.measure(others, WARM_UP_S, measure_s, 1)
        # A fixed rate of half the maximum leaves spare capacity for the move.
        half = replace(others, rate_per_s=best.operations / best.seconds / 2)
        calm, found = [], []
        for number in range(rounds):
            sample = await system.measure(half, WARM_UP_S, measure_s, 2 + number)
            calm.append(
                {
                    "share": sample.operations / sample.seconds / half.rate_per_s,
                    **_latency_percentiles(sample.figures()),
                }
            )
            found.append(await _move_under_load(system, shard, away, written, half, alone_s))
            share = 100 * (found[-1]["share"] or 0)
            tell(f"moved beside a load: {found[-1]['mb_per_s']:.0f} MB/s, the others keep {share:.0f} %")
        rate = {"rate_per_s": half.rate_per_s}
        results.append({"kind": "move", "load": "half, no move", "bytes": 0, **rate, "figures": summarize_rounds(calm)})
        results.append({"kind": "move", "load": "half", "bytes": written, **rate, "figures": summarize_rounds(found)})
    return results


def _latency_percentiles(figures: dict[str, float | None]) -> dict[str, float | None]:
    return {name: figures[name] for name in ("p50_ms", "p99_ms", "p999_ms")}


async def _move_while_idle(
    system: OurSystem, shard: int, away: Callable[[], int], size: int
) -> dict[str, float | None]:
    peak = PeakMemory()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(peak.watch, system)
        seconds = await time_move(system, shard, away())
        nursery.cancel_scope.cancel()
    return {"seconds": seconds, "mb_per_s": size / 1e6 / seconds, "memory_mb": peak.memory_bytes / 1e6}


async def _move_under_load(
    system: OurSystem, shard: int, away: Callable[[], int], size: int, load: Workload, alone_s: float
) -> dict[str, float | None]:
    """Move `shard` while `load` runs on the other shards, and return the figures of both.

    The load is measured from the start of the move for `alone_s`, the time that a move takes on an idle cluster. Under
    load it takes longer, so the window should contain no time after the move. But the window lasts at least 0.2 s.
    """
    moved: dict[str, float | None] = {}

    async def begin() -> None:
        nursery.start_soon(go)

    async def go() -> None:
        moved.update(await _move_while_idle(system, shard, away, size))

    async with trio.open_nursery() as nursery:
        sample = await system.measure(load, WARM_UP_S, max(0.2, alone_s), time.time_ns(), on_begin=begin)
    return {
        **moved,
        "share": sample.operations / sample.seconds / load.rate_per_s,
        **_latency_percentiles(sample.figures()),
    }


async def measure_move_pauses(
    folder: Path, sizes: Sequence[int], rounds: int, tell: ProgressCallback
) -> list[dict[str, Any]]:
    """Let the only shard of a cluster grow to each size, and measure the pause of a client while it moves."""
    results, written = [], 0
    async with our_system(folder, Layout(ctrl_peers=1, groups=2, replicas=3, shards=1), "shardkv x2") as system:
        for size in sizes:
            count = size // MOVE_PAUSE_VALUE_BYTES
            await _put_all(system, [b"move-%08d" % number for number in range(written, count)], MOVE_PAUSE_VALUE_BYTES)
            written, found = count, []
            for _ in range(rounds):
                found.append({"pause_s": await _longest_stall_during_move(system)})
                tell(f"a shard of {size / 1e6:.0f} MB moves: its client waits {found[-1]['pause_s']:.2f} s")
            results.append({"kind": "pause", "bytes": size, "figures": summarize_rounds(found)})
    return results


async def _longest_stall_during_move(system: OurSystem) -> float:
    """Move shard 0 to the other group, and return the longest pause, in seconds, of a client that keeps putting into
    it."""
    async with open_rpc_client(b"", find_token()) as rpc:
        owner = (await controller_client(rpc, system.controllers).query()).shards[0]
    puts = PutLoop(MOVE_TIMEOUT_S)
    async with shardkv.connect(system.controllers) as kv, trio.open_nursery() as nursery:
        nursery.start_soon(puts.run, kv)
        await puts.next()
        begin = time.monotonic()
        await time_move(system, 0, 3 - owner)
        await puts.next()
        nursery.cancel_scope.cancel()
    return puts.longest_pause(begin)


BENCHMARK_PARTS = ("restart", "catch-up", "move", "fail-over")


@dataclass(frozen=True)
class Plan:
    """The sizes and numbers of rounds for each part of `bench recovery`, and which `parts` to run."""

    keys: tuple[int, ...] = (10_000, 100_000)
    replicas: tuple[int, ...] = (1, 3)
    rounds: int = 5
    absent_keys: int = 50_000
    catch_up_rounds: int = 3
    move_bytes: int = 100 << 20
    move_rounds: int = 3
    pause_bytes: tuple[int, ...] = (10_000_000,)
    measure_s: float = 3.0
    trials: int = 20
    parts: tuple[str, ...] = BENCHMARK_PARTS


QUICK_PLAN = Plan(
    rounds=2, keys=(10_000,), absent_keys=20_000, catch_up_rounds=1, move_rounds=1, measure_s=2.0, trials=6
)
STANDARD_PLAN = Plan()
FULL_PLAN = Plan(
    keys=(10_000, 100_000, 1_000_000),
    rounds=9,
    absent_keys=200_000,
    move_rounds=5,
    pause_bytes=(10_000_000, 500_000_000),
    measure_s=10.0,
    trials=200,
)


async def run_recovery_benchmark(folder: Path, plan: Plan, tell: ProgressCallback) -> Report:
    """Run the parts of `plan` one after another, each on its own cluster under `folder`, and return the report."""
    reporting = ReportBuilder("recovery", folder)
    results = reporting.report.results
    reporting.probe()
    if "restart" in plan.parts:
        for replicas in plan.replicas:
            place = folder / f"restart-{replicas}"
            results += await measure_restarts(place, plan.keys, plan.rounds, replicas, tell)
        reporting.probe()
    if "catch-up" in plan.parts:
        results += await measure_catch_ups(folder / "catch-up", plan.absent_keys, plan.catch_up_rounds, tell)
        reporting.probe()
    if "move" in plan.parts:
        results += await measure_moves(folder / "move", plan.move_bytes, plan.move_rounds, plan.measure_s, tell)
        results += await measure_move_pauses(folder / "pause", plan.pause_bytes, plan.move_rounds, tell)
        reporting.probe()
    if "fail-over" in plan.parts:
        results += await measure_failovers(folder / "fail-over", plan.trials, tell)
    reporting.probe()
    return reporting.end()


def recovery_tables(report: Report) -> Sequence[Grid]:
    """Return a table for each kind of result in `report`."""
    restart = Grid(
        "Restart of a group, killed under load", ["peers", "keys", "first get s", "+-%", "listening s", "MB"], 0
    )
    behind = Grid("A follower catches up", ["how", "by", "MB missed", "seconds", "MB/s"], 2)
    names = ["the others' load", "MB moved", "seconds", "MB/s", "rate/s", "kept", "p50 ms", "p99", "p99.9", "peer MB"]
    move = Grid("A shard moves", names)
    pause = Grid("A shard moves: the longest pause of its client", ["MB", "seconds", "+-%"], 0)
    failover = Grid(
        "Failover: the longest pause of a client, ms", ["leader", "trials", "min", "p50", "p90", "p99", "max"]
    )
    for result in report.results:
        found = result["figures"]
        match result["kind"]:
            case "restart":
                cells = [
                    format_median(found, "first_get_s"),
                    format_spread_percent(found, "first_get_s"),
                    format_median(found, "listening_s"),
                ]
                restart.add(
                    str(result["peers"]), f"{result['keys']:,}", *cells, format_median(found, "memory_mb", ".0f")
                )
            case "catch-up":
                size, seconds = f"{result['bytes'] / 1e6:.1f}", format_median(found, "seconds")
                behind.add(result["how"], result["by"], size, seconds, format_median(found, "mb_per_s", ".1f"))
            case "move":
                rate = f"{result['rate_per_s']:,.0f}" if "rate_per_s" in result else "-"
                cells = [
                    format_median(found, "seconds"),
                    format_median(found, "mb_per_s", ".0f"),
                    rate,
                    format_median(found, "share", ".0%"),
                ]
                cells += [format_median(found, name) for name in ("p50_ms", "p99_ms", "p999_ms")]
                move.add(
                    result["load"], f"{result['bytes'] / 1e6:.0f}", *cells, format_median(found, "memory_mb", ".0f")
                )
            case "pause":
                pause.add(
                    f"{result['bytes'] / 1e6:.0f}",
                    format_median(found, "pause_s"),
                    format_spread_percent(found, "pause_s"),
                )
            case "fail-over":
                words = ("min_ms", "p50_ms", "p90_ms", "p99_ms", "max_ms")
                failover.add(
                    result["way"], str(result["trials"]), *(format_median(found, word, ".0f") for word in words)
                )
    return [grid for grid in (restart, behind, move, pause, failover) if grid.rows]


def recovery_charts(report: Report) -> Sequence[Chart]:
    """Return the charts for `report`: restart time by the number of keys, and the distribution of failover pauses."""
    restarts = [result for result in report.results if result["kind"] == "restart"]
    pauses = [result for result in report.results if result["kind"] == "fail-over"]
    charts: list[Chart] = []
    if restarts:
        rows = tuple(
            (f"{r['keys']:,} keys, {r['peers']} peers", (float(r["figures"]["first_get_s"]["median"]),))
            for r in restarts
        )
        charts.append(BarChart("Restart to the first get", "s", ("first get",), rows))
    if pauses:
        series = {
            f"{r['way']} ({r['trials']} trials)": [
                (pause, (number + 1) / len(r["pauses_ms"])) for number, pause in enumerate(r["pauses_ms"])
            ]
            for r in pauses
        }
        charts.append(LineChart("Failover: pauses of a client", "pause, ms", "share of the trials", series, log_x=True))
    return charts
