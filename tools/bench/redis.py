"""Redis as a system to benchmark: one server that fsyncs each write before it answers, driven by Redis's own
redis-benchmark.

Both programs come from Debian's packages redis-server and redis-tools. `parse_benchmark_output` parses the output of
redis-benchmark, and does no I/O.
"""

from __future__ import annotations

import re
import shutil
import signal
import socket
import subprocess
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import trio

from shardkv.tools.bench.etcd import BadOutput, children_cpu_s
from shardkv.tools.bench.generator import BenchError
from shardkv.tools.bench.report import Histogram, cpu_between, read_process_usages
from shardkv.tools.bench.system import LOAD_GENERATOR_NAME, Sample
from shardkv.tools.bench.workload import Workload
from shardkv.tools.cluster.processes import free_ports

DEBIAN_PACKAGE_BY_PROGRAM = {"redis-server": "redis-server", "redis-benchmark": "redis-tools"}
"""The programs, and the Debian packages that have them."""
SERVER_READY_TIMEOUT_S = 15.0
CALIBRATION_REQUESTS = 2_000
"""The number of requests in the first run, whose speed determines the number of requests in the next one."""
FILL_PIPELINE_DEPTH = 1_000
"""How many keys are written in one pipelined batch when the server is filled."""

_ELAPSED_SECONDS_PATTERN = re.compile(r"completed in ([\d.]+) seconds")
_LATENCY_COUNT_PATTERN = re.compile(r"<= ([\d.]+) milliseconds \(cumulative count (\d+)\)")


def need_programs() -> None:
    """Raise `BenchError`, naming the missing package, unless redis-server and redis-benchmark are installed."""
    for program, package in DEBIAN_PACKAGE_BY_PROGRAM.items():
        if shutil.which(program) is None:
            raise BenchError(f"{program} is not installed: Debian's package {package} has it")


def parse_benchmark_output(text: str) -> tuple[Histogram, float]:
    """Parse the output `text` of redis-benchmark, and return its latencies and its duration in seconds. Raises
    `BadOutput`."""
    took = _ELAPSED_SECONDS_PATTERN.search(text)
    # The output lists the same requests twice: by percentile, and then by latency. Use only the first list, which is
    # finer.
    counted = _LATENCY_COUNT_PATTERN.findall(text.partition("Cumulative distribution")[0])
    if took is None or not counted:
        raise BadOutput(f"redis-benchmark printed no results: {text.strip()[-200:]!r}")
    found, before = Histogram(), 0
    for latency_ms, cumulative in counted:
        (bucket,) = Histogram.of([float(latency_ms) / 1000]).counts
        found.counts[bucket] = found.counts.get(bucket, 0) + int(cumulative) - before
        before = int(cumulative)
    return found, float(took[1])


class RedisSystem:
    """A running Redis server, as a `System` to benchmark. `redis_system` creates it."""

    name = "redis"
    interface = "redis-benchmark"
    operations: Sequence[str] = ("put", "get")
    key_distributions: Sequence[str] = ("uniform",)  # redis-benchmark has no other
    promise = (
        "a put is on the disk of one server before it is acknowledged. There is no second copy: while the server is down "
        "nobody answers, and what its disk loses is lost"
    )

    def __init__(self, port: int, process: subprocess.Popen[bytes]) -> None:
        self._port = port
        self._process = process
        self._per_s = 0.0

    def about(self) -> Mapping[str, Any]:
        """See `System.about`."""
        said = subprocess.run(["redis-server", "--version"], stdout=subprocess.PIPE, text=True, check=False).stdout
        found = re.search(r"v=(\S+)", said)
        return {"version": found[1] if found else "unknown", "members": 1, "appendfsync": "always"}

    async def fill(self, workload: Workload) -> None:
        """See `System.fill`."""
        await trio.to_thread.run_sync(self._fill, workload)

    def _fill(self, workload: Workload) -> None:
        value = b"x" * workload.value_bytes
        with socket.create_connection(("127.0.0.1", self._port), SERVER_READY_TIMEOUT_S) as connection:
            for first in range(0, workload.keys, FILL_PIPELINE_DEPTH):
                # These are the key names that redis-benchmark generates with `-r`.
                keys = [
                    b"key:%012d" % number for number in range(first, min(first + FILL_PIPELINE_DEPTH, workload.keys))
                ]
                for key in keys:
                    parts = (b"SET", key, value)
                    connection.sendall(b"*3\r\n" + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in parts))
                left = len(keys) * len(b"+OK\r\n")
                while left > 0:
                    data = connection.recv(left)
                    if not data.strip(b"+OK\r\n") == b"" or not data:
                        raise BenchError(f"redis refuses keys: {data[:100]!r}")
                    left -= len(data)

    async def measure(self, workload: Workload, warm_up_s: float, measure_s: float, seed: int) -> Sample:
        """See `System.measure`. redis-benchmark takes a number of requests rather than a time, so that number is
        estimated from the warm-up's speed. It ignores `seed`."""
        warm, took, _ = await self._run(workload, CALIBRATION_REQUESTS)
        warm, took, _ = await self._run(workload, max(CALIBRATION_REQUESTS, int(warm.total / took * warm_up_s)))
        before = read_process_usages({"redis": self._process.pid})
        latencies, seconds, load_cpu_s = await self._run(workload, int(warm.total / took * measure_s))
        cpu_s = cpu_between(before, read_process_usages({"redis": self._process.pid}))
        gets, puts = (latencies, Histogram()) if workload.reads else (Histogram(), latencies)
        return Sample(gets, puts, seconds, {**cpu_s, LOAD_GENERATOR_NAME: load_cpu_s}, {"redis": "leader"})

    async def _run(self, workload: Workload, requests: int) -> tuple[Histogram, float, float]:
        """Run redis-benchmark for `requests` requests of `workload`. Return the latencies, the duration in seconds, and
        the CPU seconds that it used."""
        options = {
            "-p": self._port,
            "-t": "get" if workload.reads else "set",
            "-c": workload.clients,
            "-n": max(requests, workload.clients),
            "-r": workload.keys,
            "-d": workload.value_bytes,
        }
        before = children_cpu_s()
        command = ["redis-benchmark", *(str(word) for pair in options.items() for word in pair)]
        done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
        try:
            latencies, seconds = parse_benchmark_output(done.stdout.decode(errors="replace"))
        except BadOutput as error:
            raise BenchError(str(error)) from error
        return latencies, max(seconds, 1e-3), children_cpu_s() - before

    def pause(self) -> None:
        """See `System.pause`."""
        self._process.send_signal(signal.SIGSTOP)

    async def resume(self) -> None:
        """See `System.resume`."""
        self._process.send_signal(signal.SIGCONT)
        await trio.lowlevel.checkpoint()


@asynccontextmanager
async def redis_system(folder: Path) -> AsyncIterator[RedisSystem]:
    """Start a fresh Redis server in `folder`, and kill it at the end of the block. Raises `BenchError`, for example if
    a program is not installed."""
    need_programs()
    folder.mkdir(parents=True)
    (port,) = free_ports(1)
    options = {
        "port": port,
        "bind": "127.0.0.1",
        "dir": folder,
        "appendonly": "yes",
        "appendfsync": "always",
        "save": "",
        "loglevel": "warning",
    }
    words = ["redis-server", *(str(word) for name, value in options.items() for word in (f"--{name}", value))]
    with (folder / "redis.log").open("wb") as log:
        process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    try:
        await _wait_until_ready(port, process)
        yield RedisSystem(port, process)
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(partial(process.wait, timeout=10))


async def _wait_until_ready(port: int, process: subprocess.Popen[bytes]) -> None:
    with trio.move_on_after(SERVER_READY_TIMEOUT_S):
        while process.poll() is None:
            try:
                with socket.create_connection(("127.0.0.1", port), 1.0) as connection:
                    connection.sendall(b"PING\r\n")
                    if connection.recv(7) == b"+PONG\r\n":
                        return
            except OSError:
                pass
            await trio.sleep(0.02)
    raise BenchError("redis-server does not answer")
