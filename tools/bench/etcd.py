"""etcd as a system to benchmark: three members on the loopback interface, in a temporary directory.

It runs with its defaults, except for an 8 GiB database quota, because large values fill the default one. Requests go to
the leader, which saves the forwarding. The server is Debian's etcd-server.

The load comes over gRPC from `etcd_load.go`, which uses etcd's own Go client and is built here from Debian's packages.
Without those packages it comes from wrk through the HTTP/JSON gateway, which is etcd's slowest interface. Both load
generators draw keys and operations as ours do (`workload.draw_key_numbers`). At the end, each prints exactly one line
of JSON with the request counts by latency.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import signal
import subprocess
from base64 import b64encode
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from random import Random
from typing import Any

import trio

from shardkv.store.presence import is_dir
from shardkv.tools.bench.generator import BenchError
from shardkv.tools.bench.report import Histogram, Usage, cpu_between, read_process_usages
from shardkv.tools.bench.system import LOAD_GENERATOR_NAME, Sample
from shardkv.tools.bench.workload import (
    GET_SHARE_BY_OPERATION,
    Workload,
    benchmark_key,
    draw_key_numbers,
    random_value_bytes,
)
from shardkv.tools.cluster.processes import free_ports

RESULT_LINE_PREFIX = "shardkv-bench "
"""The prefix of the line in which a load generator prints its results."""

_WRK_LUA_TEMPLATE = """
local keys = {{{keys}}}
local draws = {{{draws}}}
local gets = {{{gets}}}
local value = "{value}"
local at = {start}

local function put(key)
  return wrk.format("POST", "/v3/kv/put", nil, '{{"key":"' .. key .. '","value":"' .. value .. '"}}')
end

local function get(key)
  return wrk.format("POST", "/v3/kv/range", nil, '{{"key":"' .. key .. '"}}')
end

function request()
  at = at % #draws + 1
  local key = keys[draws[at]]
  if gets[at] == 1 then return get(key) end
  return put(key)
end

function done(summary, latency, requests)
  local rows = {{}}
  for i = 1, #latency do
    local time, count = latency(i)
    rows[#rows + 1] = string.format("[%d,%d]", time, count)
  end
  local errors = summary.errors
  io.write(string.format('{mark}{{"duration_us":%d,"requests":%d,"status":%d,"socket":%d,"latencies":[%s]}}\\n',
    summary.duration, summary.requests, errors.status,
    errors.connect + errors.read + errors.write + errors.timeout, table.concat(rows, ",")))
end
"""


class BadOutput(Exception):
    """A load generator did not print its results."""


@dataclass(frozen=True)
class LoadResult:
    """The measurements of one run of an etcd load generator. `failed` counts requests that got an error, and `broken`
    those that got no answer."""

    latencies: Histogram
    seconds: float
    failed: int
    broken: int


def lua_script(workload: Workload, rng: Random) -> str:
    """Return the Lua script that makes wrk send `workload` to etcd's JSON gateway."""
    picked = draw_key_numbers(workload.choice, workload.keys, rng)
    keys = ",".join(f'"{to_base64(benchmark_key(number, workload.value_bytes))}"' for number in range(workload.keys))
    return _WRK_LUA_TEMPLATE.format(
        keys=keys,
        draws=",".join(str(number + 1) for number in picked),
        gets=",".join(str(int(rng.random() < workload.reads)) for _ in picked),
        value=to_base64(random_value_bytes(rng, workload.value_bytes)),
        start=rng.randrange(len(picked)),
        mark=RESULT_LINE_PREFIX,
    )


def to_base64(data: bytes) -> str:
    """Encode `data` as base64 text, which is how etcd's JSON gateway takes keys and values."""
    return b64encode(data).decode()


def workload_json_for_go_generator(workload: Workload, rng: Random) -> str:
    """Return `workload` as the JSON that `etcd_load.go` reads from its standard input."""
    picked = draw_key_numbers(workload.choice, workload.keys, rng)
    found = {
        "keys": [to_base64(benchmark_key(number, workload.value_bytes)) for number in range(workload.keys)],
        "value": to_base64(random_value_bytes(rng, workload.value_bytes)),
        "draws": picked,
        "gets": [rng.random() < workload.reads for _ in picked],
        "start": rng.randrange(len(picked)),
    }
    return json.dumps(found)


def parse_generator_output(output: str) -> LoadResult:
    """Parse the result line in a load generator's `output`. Raises `BadOutput` if it is missing or malformed."""
    lines = [line for line in output.splitlines() if line.startswith(RESULT_LINE_PREFIX)]
    if len(lines) != 1:
        raise BadOutput(f"the load generator printed no results: {output.strip()[-200:]!r}")
    try:
        found = json.loads(lines[0].removeprefix(RESULT_LINE_PREFIX))
        latencies = histogram_from_rows(found["latencies"])
        seconds = found["duration_us"] / 1e6
        failed, broken = int(found["status"]), int(found["socket"])
    except (ValueError, KeyError, TypeError) as error:
        raise BadOutput(f"the load generator printed results of another kind: {lines[0]:.200}") from error
    return LoadResult(latencies, seconds, failed, broken)


def histogram_from_rows(rows: Sequence[Sequence[int]]) -> Histogram:
    """Build a `Histogram` from `rows` of [latency in microseconds, number of requests]."""
    found = Histogram()
    for time_us, count in rows:
        (bucket,) = Histogram.of([time_us / 1e6]).counts
        found.counts[bucket] = found.counts.get(bucket, 0) + count
    return found


def put_transaction_bodies(keys: Sequence[bytes], value: bytes, most_bytes: int, most: int) -> list[str]:
    """Return the JSON bodies of etcd transactions that put `value` under all `keys`. Each has at most `most` puts and
    about `most_bytes` of encoded values, but at least one put."""
    each = max(1, min(most, most_bytes // max(1, math.ceil(len(value) * 4 / 3))))
    encoded = to_base64(value)
    return [
        json.dumps(
            {"success": [{"requestPut": {"key": to_base64(key), "value": encoded}} for key in keys[at : at + each]]}
        )
        for at in range(0, len(keys), each)
    ]


ETCD_MEMBER_COUNT = 3
QUOTA_BYTES = 8 << 30
LEADER_WAIT_S = 30.0
HTTP_CALL_TIMEOUT_S = 10.0
TXN_PUTS_MAX = 128
TXN_BYTES_MAX = 1 << 20
FAILED_SHARE_MAX = 0.01
GO_LOAD_GENERATOR_SOURCE = Path(__file__).with_name("etcd_load.go")
DEBIAN_GOPATH = Path("/usr/share/gocode")
"""Where Debian has the sources of Go libraries."""
DEBIAN_GO_PACKAGES = "golang-go and golang-etcd-server-dev"

# The metrics that count fsyncs: one for each sync of the write-ahead log, and two for each database commit.
_FSYNCS_PER_METRIC_COUNT = {
    "etcd_disk_wal_fsync_duration_seconds_count": 1,
    "etcd_disk_backend_commit_duration_seconds_count": 2,
}


def has_go_client() -> bool:
    """Return whether Go and Debian's sources of etcd's Go client are installed."""
    return shutil.which("go") is not None and is_dir(DEBIAN_GOPATH / "src/go.etcd.io/etcd/clientv3")


def _need_etcd() -> None:
    if shutil.which("etcd") is None:
        raise BenchError("etcd is not installed: Debian's package etcd-server has it")


def need_programs() -> None:
    """Raise `BenchError`, naming the missing package, unless etcd and a load generator for it are installed."""
    _need_etcd()
    if not has_go_client() and shutil.which("wrk") is None:
        raise BenchError(f"there is no load generator for etcd: install Debian's {DEBIAN_GO_PACKAGES}, or wrk")


def build_load_generator(folder: Path) -> Path | None:
    """Build the Go load generator in `folder`, and return its path, or None if Go or etcd's client is not installed.
    The first build takes minutes. Raises `BenchError`."""
    if not has_go_client():
        return None
    program = folder / "etcd_load"
    environment = {**os.environ, "GOPATH": str(DEBIAN_GOPATH), "GO111MODULE": "off"}
    command = ["go", "build", "-o", str(program), str(GO_LOAD_GENERATOR_SOURCE)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchError(f"the load generator for etcd cannot be built: {done.stderr.strip()[-300:]}")
    return program


class Member:
    """One etcd process."""

    def __init__(self, name: str, port: int, process: subprocess.Popen[bytes]) -> None:
        self.name = name
        self.port = port
        self.process = process

    def post(self, path: str, body: str) -> dict[str, Any]:
        """POST `body` to `path` on this member's JSON gateway, and return the decoded answer. Raises `BenchError`."""
        status, answer = self._call("POST", path, body)
        if status != 200:
            raise BenchError(f"{self.name} answered {path} with {status}: {answer[:200]}")
        found: dict[str, Any] = json.loads(answer)
        return found

    def syncs(self) -> int:
        """Return how many fsyncs this member has done so far, according to its metrics."""
        _, answer = self._call("GET", "/metrics", "")
        return fsync_count_in_metrics(answer)

    def _call(self, method: str, path: str, body: str) -> tuple[int, str]:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=HTTP_CALL_TIMEOUT_S)
        try:
            connection.request(method, path, body or None)
            response = connection.getresponse()
            return response.status, response.read().decode(errors="replace")
        except (OSError, HTTPException) as error:
            raise BenchError(f"{self.name}: {error}") from error
        finally:
            connection.close()


def fsync_count_in_metrics(metrics: str) -> int:
    """Return the number of fsyncs that `metrics`, the text of etcd's /metrics page, reports."""
    total = 0.0
    for line in metrics.splitlines():
        name, _, value = line.partition(" ")
        if name in _FSYNCS_PER_METRIC_COUNT:
            total += _FSYNCS_PER_METRIC_COUNT[name] * float(value)
    return int(total)


class EtcdSystem:
    """A running etcd cluster of three members, as a `System` to benchmark. `etcd_system` creates it."""

    name = "etcd"
    operations: Sequence[str] = tuple(GET_SHARE_BY_OPERATION)
    key_distributions: Sequence[str] = ("uniform", "zipf")
    promise = "as shardkv: a put is on the disks of a majority before it is acknowledged, and gets are linearizable"

    def __init__(self, folder: Path, members: list[Member], load: Path | None) -> None:
        self._folder = folder
        self.members = members
        self._load = load
        """The path of the Go load generator, or None to use wrk."""

    @property
    def interface(self) -> str:
        """See `System.interface`."""
        return "gRPC, its Go client" if self._load else "JSON gateway, wrk"

    def about(self) -> Mapping[str, Any]:
        """See `System.about`."""
        said = subprocess.run(["etcd", "--version"], stdout=subprocess.PIPE, text=True, check=False).stdout.split()
        return {
            "version": said[2] if len(said) > 2 else "unknown",
            "members": ETCD_MEMBER_COUNT,
            "quota_bytes": QUOTA_BYTES,
        }

    async def leader(self) -> Member:
        """Wait for a leader that accepts a write, and return it. Raises `BenchError` after `LEADER_WAIT_S`."""
        with trio.move_on_after(LEADER_WAIT_S):
            while True:
                with suppress(BenchError):
                    return await trio.to_thread.run_sync(self._find_leader)
                await trio.sleep(0.05)
        raise BenchError(f"etcd has no leader after {LEADER_WAIT_S:.0f} s: {last_log_line(self._folder)}")

    def _find_leader(self) -> Member:
        for member in self.members:
            status = member.post("/v3/maintenance/status", "{}")
            if status["header"]["member_id"] == status.get("leader"):
                # A trial write ("a" in base64) proves that this leader has a majority.
                member.post("/v3/kv/put", json.dumps({"key": "YQ==", "value": "YQ=="}))
                return member
        raise BenchError("etcd has no leader")

    async def fill(self, workload: Workload) -> None:
        """See `System.fill`."""
        leader = await self.leader()
        keys = [benchmark_key(number, workload.value_bytes) for number in range(workload.keys)]
        value = random_value_bytes(Random(1), workload.value_bytes)
        for body in put_transaction_bodies(keys, value, TXN_BYTES_MAX, TXN_PUTS_MAX):
            await trio.to_thread.run_sync(leader.post, "/v3/kv/txn", body)

    async def measure(self, workload: Workload, warm_up_s: float, measure_s: float, seed: int) -> Sample:
        """See `System.measure`."""
        leader = await self.leader()
        file = self._folder / "workload"
        text = (lua_script if self._load is None else workload_json_for_go_generator)(workload, Random(seed))
        file.write_text(text, encoding="utf-8")
        await self._run_load(leader, file, workload.clients, warm_up_s)
        before, syncs = self._resource_usage(), await trio.to_thread.run_sync(self._syncs)
        result, load_cpu_s = await self._run_load(leader, file, workload.clients, measure_s)
        cpu_s = cpu_between(before, self._resource_usage())
        roles = {m.name: "leader" if m is leader else "follower" for m in self.members}
        return Sample(
            result.latencies,
            Histogram(),
            result.seconds,
            {**cpu_s, LOAD_GENERATOR_NAME: load_cpu_s},
            roles,
            syncs=await trio.to_thread.run_sync(self._syncs) - syncs,
            repeated=result.failed + result.broken,
        )

    def _syncs(self) -> int:
        return sum(member.syncs() for member in self.members)

    def _resource_usage(self) -> dict[str, Usage]:
        return read_process_usages({member.name: member.process.pid for member in self.members})

    async def _run_load(self, leader: Member, file: Path, clients: int, seconds: float) -> tuple[LoadResult, float]:
        """Run the load generator against `leader` for `seconds`, and return its result and the CPU seconds that it
        used. Raises `BenchError` if too many requests fail."""
        address = f"127.0.0.1:{leader.port}"
        if self._load is None:  # wrk takes whole seconds, at least one
            command = [
                "wrk",
                "-t1",
                f"-c{clients}",
                f"-d{max(1, round(seconds))}s",
                "--timeout",
                "10s",
                "-s",
                str(file),
            ]
            command.append(f"http://{address}")
        else:
            command = [str(self._load), str(seconds), str(clients), address]
        before = children_cpu_s()
        with file.open("rb") as given:
            done = await trio.run_process(command, stdin=given, capture_stdout=True, capture_stderr=True, check=False)
        try:
            result = parse_generator_output((done.stdout + done.stderr).decode(errors="replace"))
        except BadOutput as error:
            raise BenchError(str(error)) from error
        if result.failed + result.broken > FAILED_SHARE_MAX * result.latencies.total:
            raise BenchError(f"etcd failed {result.failed + result.broken} of {result.latencies.total} requests")
        return result, children_cpu_s() - before

    def pause(self) -> None:
        """See `System.pause`."""
        for member in self.members:
            member.process.send_signal(signal.SIGSTOP)

    async def resume(self) -> None:
        """See `System.resume`."""
        for member in self.members:
            member.process.send_signal(signal.SIGCONT)
        await self.leader()


def children_cpu_s() -> float:
    """Return the total CPU seconds of all child processes that have exited and been waited for. Only the load generator
    exits between two calls, so the difference is its CPU time."""
    import resource

    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def last_log_line(folder: Path) -> str:
    """Return the last line of the first non-empty member log in `folder`, for an error message."""
    for log in sorted(folder.glob("*.log")):  # tidy: only for a message
        lines = log.read_text(encoding="utf-8", errors="replace").strip().splitlines()
        if lines:
            return lines[-1][-200:]
    return "its logs are empty"


@asynccontextmanager
async def etcd_system(folder: Path) -> AsyncIterator[EtcdSystem]:
    """Start three fresh members in `folder`, build the load generator, and yield the system once it has a leader.
    Raises `BenchError`, for example if a program is not installed."""
    need_programs()
    folder.mkdir(parents=True)
    load = await trio.to_thread.run_sync(build_load_generator, folder)
    with running_etcd_members(folder, load) as system:
        await system.leader()
        yield system


@contextmanager
def running_etcd_members(
    folder: Path, load: Path | None = None, prepare: Callable[[dict[str, str]], None] | None = None
) -> Iterator[EtcdSystem]:
    """Start three members in `folder`, and kill them at the end of the block. Raises `BenchError` if etcd is not
    installed.

    They start empty, unless `prepare` fills their directories first. It is called with each member's peer URL by name.
    """
    _need_etcd()
    folder.mkdir(exist_ok=True)
    ports = free_ports(2 * ETCD_MEMBER_COUNT)
    peers = {f"etcd-{number}": f"http://127.0.0.1:{port}" for number, port in enumerate(ports[ETCD_MEMBER_COUNT:])}
    if prepare is not None:
        prepare(peers)
    members: list[Member] = []
    try:
        for (name, peer), port in zip(peers.items(), ports[:ETCD_MEMBER_COUNT], strict=True):
            process = start_member(folder, name, peer, port, ",".join(f"{n}={url}" for n, url in peers.items()))
            members.append(Member(name, port, process))
        yield EtcdSystem(folder, members, load)
    finally:
        for member in members:
            member.process.kill()
        for member in members:
            member.process.wait(timeout=10)


def start_member(
    folder: Path, name: str, peer: str, port: int, everybody: str, state: str = "new"
) -> subprocess.Popen[bytes]:
    """Start one member, with its data in `folder / name`. With the state "existing" it joins members that run."""
    client = f"http://127.0.0.1:{port}"
    options = {
        "name": name,
        "data-dir": str(folder / name),
        "listen-peer-urls": peer,
        "initial-advertise-peer-urls": peer,
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "initial-cluster": everybody,
        "initial-cluster-state": state,
        "quota-backend-bytes": str(QUOTA_BYTES),
        "log-level": "error",
    }
    with (folder / f"{name}.log").open("wb") as log:
        words = ["etcd", *(f"--{option}={value}" for option, value in options.items())]
        return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
