"""Load generators: processes that all start their load at the same moment, and exit when the measurement ends.

Each is `python -m shardkv.tools.bench.generator`, with a `LoadGeneratorJob` as one line of JSON on standard input. It
uses `wire`, or the Python client with one task for each client, as a service on Trio would.

It writes lines of JSON: {"event": "ready"} when it knows where the servers are; then it waits for a line on standard
input; {"event": "measuring"} after the warm-up; {"event": "done", ...} with the keys of `GeneratorResult`, or {"event":
"error", "text"}. A job that only fills in keys writes no "measuring", and no results with "done".
"""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from random import Random, SystemRandom
from time import perf_counter
from typing import Any

import trio

from shardkv.client.api import Client, find_token, make_client
from shardkv.client.group_caller import GroupCaller
from shardkv.client.router import QUERY_METHOD, decode_routing
from shardkv.config import shard_of
from shardkv.errors import KvError, flatten_exception_group
from shardkv.raftlog.net.base import NetworkError
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.tools.bench.report import Histogram
from shardkv.tools.bench.wire import LoadError, LoadTimings, Routes, WireLoad
from shardkv.tools.bench.workload import LoadGeneratorJob, Workload, benchmark_key, draw_key_numbers, random_value_bytes
from shardkv.tools.cluster.processes import ProcessError, child_environment
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, peer_statuses
from shardkv.tools.common.workers import exit_with_parent
from shardkv.wire.codes import Code

GENERATOR_GRACE_S = 60.0
"""How many seconds a generator may run beyond its planned time before it counts as hung."""


class BenchError(ProcessError):
    """The error for a measurement that could not be made. Its message is one line for the user."""


class GeneratorProcess:
    """One process of `shardkv.tools.bench.generator`."""

    def __init__(self, process: trio.Process) -> None:
        self._process = process
        self._buffer = b""

    async def send_line(self, line: str) -> None:
        """Write `line` to the generator's standard input."""
        assert self._process.stdin is not None
        await self._process.stdin.send_all(line.encode() + b"\n")

    async def wait(self, event: str) -> dict[str, Any]:
        """Read and return the generator's next JSON line. Raises `BenchError` if that is not the event `event`, or if
        the generator has exited."""
        assert self._process.stdout is not None
        while b"\n" not in self._buffer:
            data = await self._process.stdout.receive_some()
            if not data:
                raise BenchError("a load generator ended without a word")
            self._buffer += bytes(data)
        line, _, self._buffer = self._buffer.partition(b"\n")
        message: dict[str, Any] = json.loads(line)
        if message["event"] != event:
            raise BenchError(f"the load generator: {message.get('text', message)}")
        return message


class CombinedResult:
    """The merged measurements of several load generators that ran at the same time."""

    def __init__(self) -> None:
        self.gets = Histogram()
        self.puts = Histogram()
        self.seconds = 0.0
        self.cpu_s = 0.0
        self.repeated = 0

    def add(self, message: dict[str, Any]) -> None:
        """Merge in the "done" message `message` of one generator."""
        self.gets.add(Histogram.read(message["gets"]))
        self.puts.add(Histogram.read(message["puts"]))
        self.seconds = max(self.seconds, message["seconds"])
        self.cpu_s += message["cpu_s"]
        self.repeated += message["repeated"]


async def run_jobs(jobs: Sequence[LoadGeneratorJob], on_measuring: Callable[[], Awaitable[None]]) -> CombinedResult:
    """Run a generator per job at the same time. `on_measuring` is awaited when all have warmed up. Their processes are
    ended in every case. Raises `BenchError`."""
    combined = CombinedResult()
    failed: BenchError | None = None
    async with trio.open_nursery() as nursery:
        generators: list[GeneratorProcess] = []
        for _ in jobs:
            process: trio.Process = await nursery.start(_run_generator_process)
            generators.append(GeneratorProcess(process))
        try:
            await _coordinate(list(zip(generators, jobs, strict=True)), on_measuring, combined)
        except BenchError as error:  # re-raised outside the nursery, which would wrap it in a group
            failed = error
        nursery.cancel_scope.cancel()
    if failed is not None:
        raise failed
    return combined


async def _coordinate(
    pairs: Sequence[tuple[GeneratorProcess, LoadGeneratorJob]],
    on_measuring: Callable[[], Awaitable[None]],
    combined: CombinedResult,
) -> None:
    """Send each generator its job, start them all together, and merge their results into `combined`."""
    longest = max(job.warm_up_s + job.measure_s for _, job in pairs)
    # A job that only fills in keys has no warm-up, and reports no measurements.
    measures = pairs[0][1].fill is None
    for generator, job in pairs:
        await generator.send_line(json.dumps(job.to_json()))
    with trio.move_on_after(longest + GENERATOR_GRACE_S) as scope:
        for generator, _ in pairs:
            await generator.wait("ready")
        for generator, _ in pairs:
            await generator.send_line("go")
        if measures:
            for generator, _ in pairs:
                await generator.wait("measuring")
            await on_measuring()
        for generator, _ in pairs:
            message = await generator.wait("done")
            if measures:
                combined.add(message)
    if scope.cancelled_caught:
        raise BenchError(f"the load generator has not ended after {longest + GENERATOR_GRACE_S:.0f} s")


async def _run_generator_process(task_status: trio.TaskStatus[trio.Process]) -> None:
    await trio.run_process(
        [sys.executable, "-P", "-m", "shardkv.tools.bench.generator"],
        stdin=subprocess.PIPE,
        capture_stdout=False,
        stdout=subprocess.PIPE,
        env=child_environment(),
        check=False,
        task_status=task_status,
    )


async def run_load_via_python_client(
    controllers: Sequence[str],
    workload: Workload,
    rng: Random,
    warm_up_s: float,
    measure_s: float,
    on_measuring: Callable[[], None],
) -> LoadTimings:
    """Run `workload` through the Python client: warm up for `warm_up_s`, call `on_measuring`, measure for `measure_s`,
    and return the latencies. Raises `KvError`, inside an exception group, if a call fails."""
    times = LoadTimings()
    # Draw everything in advance, so that random numbers cost no time during the measurement.
    picked = draw_key_numbers(workload.choice, workload.keys, rng)
    is_get = [rng.random() < workload.reads for _ in picked]
    keys = [benchmark_key(number, workload.value_bytes) for number in range(workload.keys)]
    value = random_value_bytes(rng, workload.value_bytes)
    measuring = False

    async def client(kv: Client, at: int) -> None:
        while True:
            at = (at + 1) % len(picked)
            began = perf_counter()
            if is_get[at]:
                await kv.get(keys[picked[at]])
            else:
                await kv.put(keys[picked[at]], value)
            if measuring:
                (times.gets if is_get[at] else times.puts).append(perf_counter() - began)

    async with AsyncExitStack() as stack:
        lanes = workload.connections or workload.clients
        networks = [await stack.enter_async_context(TcpRpcClient(token=find_token())) for _ in range(lanes)]
        async with trio.open_nursery() as nursery:
            for number in range(workload.clients):
                kv = make_client(networks[number % lanes], controllers, SystemRandom())
                nursery.start_soon(client, kv, rng.randrange(len(picked)))
            await trio.sleep(warm_up_s)
            on_measuring()
            measuring, began = True, perf_counter()
            await trio.sleep(measure_s)
            times.seconds = perf_counter() - began
            nursery.cancel_scope.cancel()
    return times


FIND_LEADERS_TIMEOUT_S = 15.0
"""How long `find_routes` may take to find all groups and their leaders, in seconds."""


@dataclass
class GeneratorResult:
    """What a generator measured: `gets` and `puts` are counts by bucket of a `report.Histogram`; `cpu_s` is its own CPU
    time while it measured; `repeated` counts requests that were sent more than once."""

    gets: dict[int, int]
    puts: dict[int, int]
    seconds: float
    cpu_s: float
    repeated: int


def print_event(event: str, **fields: Any) -> None:
    """Print `event` and `fields` as one line of JSON for the parent process."""
    print(json.dumps({"event": event, **fields}), flush=True)


async def find_routes(controllers: tuple[str, ...]) -> Routes:
    """Ask the `controllers` which group serves each shard, and each group for its leader. Return the routes, with each
    leader first among its group's addresses. Raises `LoadError`."""
    async with open_rpc_client(b"", find_token()) as rpc:
        with trio.move_on_after(FIND_LEADERS_TIMEOUT_S):
            reply = await GroupCaller(rpc, 0, controllers, rng=Random()).call(
                QUERY_METHOD, [None], deadline_s=FIND_LEADERS_TIMEOUT_S
            )
            if reply[0] != Code.OK:
                raise LoadError(f"the controllers refused a query: {reply!r:.100}")
            routing = decode_routing(reply[1:4])
            owners = routing.current.shards
            servers: dict[int, list[str]] = {}
            for gid in sorted(set(owners)):
                addresses = routing.addresses[gid]
                while gid not in servers:
                    statuses = await peer_statuses(rpc, {address: address for address in addresses})
                    leaders = [name for name, status in statuses.items() if status.get("role") == "leader"]
                    if leaders:
                        leader = max(leaders, key=lambda name: int(statuses[name]["term"]))
                        servers[gid] = [leader, *(address for address in addresses if address != leader)]
                    else:
                        await trio.sleep(0.02)
            return Routes(lambda key: shard_of(key, len(owners)), owners, servers)
    raise LoadError(f"not every group has a leader after {FIND_LEADERS_TIMEOUT_S:.0f} s")


def run_job(job: LoadGeneratorJob) -> GeneratorResult | None:
    """Run `job` once the parent process says to start, and return its measurements, or None for a job that only fills
    in keys. Raises `LoadError`."""
    rng = Random(job.seed)
    cpu = 0.0

    def on_measuring() -> None:
        nonlocal cpu
        print_event("measuring")
        cpu = time.process_time()

    routes = trio.run(find_routes, job.controllers)
    print_event("ready")
    sys.stdin.readline()
    # A garbage collection in the middle would stop all sessions at once and be measured as the servers' latency.
    gc.collect()
    gc.freeze()
    times: LoadTimings | None = None
    if job.workload.driver == "client" and job.fill is None:
        times = trio.run(
            run_load_via_python_client, job.controllers, job.workload, rng, job.warm_up_s, job.measure_s, on_measuring
        )
    else:
        load = WireLoad(job.workload, routes, rng)
        try:
            if job.fill is not None:
                load.fill(*job.fill)
            else:
                times = load.run(job.warm_up_s, job.measure_s, on_measuring)
        finally:
            load.close()
    cpu = time.process_time() - cpu
    if times is None:
        return None
    gets, puts = (Histogram.of(found).counts for found in (times.gets, times.puts))
    return GeneratorResult(gets, puts, times.seconds, cpu, times.repeated)


def main() -> int:
    """Run one job; return the exit code."""
    exit_with_parent(os.getppid())
    try:
        measured = run_job(LoadGeneratorJob.read(json.loads(sys.stdin.readline())))
    except (LoadError, KvError, NetworkError, BaseExceptionGroup) as error:
        if not isinstance(first := flatten_exception_group(error)[0], LoadError | KvError | NetworkError):
            raise
        print_event("error", text=str(first))
        return 1
    print_event("done", **(asdict(measured) if measured is not None else {}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
