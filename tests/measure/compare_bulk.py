"""One turn of the part `bulk` of `tests.measure.compare`, in a process of its own. Prints the figures of each step as
JSON.

`python -m tests.measure.compare_bulk ours|etcd DIRECTORY MB VALUE_BYTES CALM_S`

Each step is timed as its user sees it, with the start of its commands. etcd moves no shards, so our move stands beside
its new member, although that makes one copy and a move three.
"""

import asyncio
import json
import os
import random
import re
import resource
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import trio

import shardkv
from shardkv.config import NSHARDS, ShardConfig, shard_of
from shardkv.places import pid_file
from shardkv.tools.bench.etcd import ETCD_MEMBER_COUNT, TXN_PUTS_MAX, running_etcd_members, start_member
from shardkv.tools.bench.generator import BenchError
from shardkv.tools.bench.report import Usage, read_process_usage
from shardkv.tools.cluster.processes import free_ports
from tests.measure.compare import SHARDKV, Steps, cluster, run

Rows = dict[bytes, bytes]

LOOK_S = 0.1
LIMIT_S = 600.0
CLIENTS = 16
ETCD_WRITERS = 8
ETCD_PAGE = 2000


@contextmanager
def timed(steps: Steps, step: str) -> Iterator[None]:
    began = time.perf_counter()
    yield
    steps[step] = {"seconds": time.perf_counter() - began}


def own_cpu_s() -> float:
    """Of this process, and of the commands that have ended."""
    used = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(one.ru_utime + one.ru_stime for one in used)


class Meter:
    """Runs commands on a cluster, and measures steps. Memory is anonymous memory, looked at every `LOOK_S`."""

    def __init__(self, folder: Path, steps: Steps) -> None:
        self.folder, self.steps = folder, steps
        self._command: int | None = None

    def command(self, *words: object) -> str:
        try:
            return run(self.folder.parent, SHARDKV, *words, "--dir", self.folder, started=self._started)
        finally:
            self._command = None

    def _started(self, pid: int) -> None:
        self._command = pid

    def _peers(self) -> dict[int, Usage]:
        """By process id. This only reads files, so that it takes little from the step."""
        pattern = pid_file(self.folder, "*")
        pids = [int(word) for file in pattern.parent.glob(pattern.name) for word in file.read_text().split()[:1]]
        return {pid: used for pid in pids if (used := read_process_usage(pid))}

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Adds its time, the processor time of all who take part, and the peak memory of the command and of any
        peer."""
        before, peaks, over = self._peers(), dict[str, float](), threading.Event()

        def look() -> dict[int, Usage]:
            peers, command = self._peers(), read_process_usage(pid) if (pid := self._command) else None
            for whose, used in (("command_mb", command), *(("peer_mb", used) for used in peers.values())):
                if used:
                    peaks[whose] = max(peaks.get(whose, 0), used.memory_bytes / 1e6)
            return peers

        def watch() -> float:
            while not over.wait(LOOK_S):
                look()
            return time.thread_time()

        with ThreadPoolExecutor(1) as pool:
            began_s, watching = own_cpu_s(), pool.submit(watch)
            try:
                with timed(self.steps, name):
                    yield
            finally:
                over.set()
        cpu_s = own_cpu_s() - began_s - watching.result()
        cpu_s += sum(used.cpu_s - before.get(pid, Usage(0, 0)).cpu_s for pid, used in look().items())
        self.steps[name] |= {"cpu_s": max(0, cpu_s), **peaks}


async def shares(meter: Meter, calm_s: float) -> None:
    """Adds to three steps what share of their rate clients keep: the step is done again, after `calm_s` without it.

    Group 2 has all shards, and half of them move. The clients use only the others, since a moving shard is frozen."""
    staying = ShardConfig.initial().join({2: ["b"]}).join({1: ["a"]}).shards_of(2)
    keys = [key for number in range(1000) if shard_of(key := b"client%d" % number, NSHARDS) in staying]
    value, done = os.urandom(128), 0

    async def client(kv: Any) -> None:
        nonlocal done
        while True:
            await kv.put(key := random.choice(keys), value)
            await kv.get(key)
            done += 1

    async def rate_during(work: Callable[..., object], *arguments: object) -> float:
        first, began = done, time.perf_counter()
        await asyncio.to_thread(work, *arguments)
        while done == first:
            await asyncio.sleep(0.01)
        return (done - first) / (time.perf_counter() - began)

    async with shardkv.connect(meter.folder, deadline_s=LIMIT_S) as kv, asyncio.TaskGroup() as group:
        clients = [group.create_task(client(kv)) for _ in range(CLIENTS)]
        await rate_during(threading.Event().wait, calm_s / 2)  # until they are connected and warm
        for step, *words in (
            ("backup", "backup", "second.backup"),
            ("a new peer", "peer", "add", "server-2-3"),
            ("a move", "ctrl", "join", "1"),
        ):
            calm = await rate_during(threading.Event().wait, calm_s)
            meter.steps[step]["share"] = await rate_during(meter.command, *words) / calm
        for task in clients:
            task.cancel()
    owners = json.loads(meter.command("ctrl", "query", "--json"))["shards"]
    assert all(owners[shard] == 2 for shard in staying), "shards of the clients have moved"


def ours(place: Path, rows: Rows, calm_s: float) -> Steps:
    steps: Steps = {}
    with cluster(place, "cluster", groups=2) as folder:
        meter = Meter(folder, steps)
        meter.command("ctrl", "leave", 2)
        with shardkv.connect_sync(folder, deadline_s=LIMIT_S) as kv:
            with meter.step("load"):
                kv.put_many(rows, check=True)
            with meter.step("scan"):
                assert sum(1 for _ in kv.scan()) == len(rows)
        with meter.step("backup"):
            meter.command("backup", "first.backup")
        with meter.step("a new peer"):
            meter.command("peer", "add", "server-1-3")
        meter.command("peer", "remove", "server-1-3")
        with meter.step("a move"):
            meter.command("ctrl", "join", 2, "--deadline", LIMIT_S)
            meter.command("ctrl", "leave", 1, "--deadline", LIMIT_S)
        if calm_s:
            asyncio.run(shares(meter, calm_s))
    meter, last = Meter(place / "restored", steps), max(rows)
    try:
        with meter.step("restore"):
            meter.command("restore", "first.backup", "--groups", 1)
            with shardkv.connect_sync(meter.folder) as kv:
                assert kv.get(last).value == rows[last]
    finally:
        if meter.folder.exists():
            meter.command("down")
    return steps


async def load_and_scan(port: int, rows: Rows, steps: Steps) -> None:
    import aetcd

    options = {"grpc.enable_http_proxy": 0, "grpc.max_receive_message_length": -1}
    keys = list(rows)
    batches = iter([keys[first : first + TXN_PUTS_MAX] for first in range(0, len(keys), TXN_PUTS_MAX)])
    bounds = [*keys[::ETCD_PAGE], keys[-1] + b"\0"]
    async with aetcd.Client("127.0.0.1", port, options=options) as client:

        async def writer() -> None:
            for batch in batches:
                await client.transaction([], [client.transactions.put(key, rows[key]) for key in batch], [])

        with timed(steps, "load"):
            await asyncio.gather(*(writer() for _ in range(ETCD_WRITERS)))
        with timed(steps, "scan"):
            count = 0
            for start, stop in pairwise(bounds):
                count += sum(1 for _ in await client.get_range(start, stop))
            assert count == len(rows)


def until(attempt: Callable[[], object]) -> None:
    """Repeat it until it neither fails nor gives something false."""
    end, why = time.monotonic() + LIMIT_S, "it has not got the data"
    while time.monotonic() < end:
        try:
            if attempt():
                return
        except BenchError as error:
            why = str(error)
        threading.Event().wait(0.05)
    raise BenchError(f"etcd is not ready after {LIMIT_S:.0f} s: {why}")


def etcd(place: Path, rows: Rows) -> Steps:
    steps: Steps = {}
    last = max(rows).decode()

    def control(port: int, *words: object) -> str:
        return run(place, "etcdctl", "--endpoints", f"http://127.0.0.1:{port}", *words)

    def wait_for_data(port: int) -> None:
        until(lambda: last in control(port, "get", last, "--keys-only"))

    def add_member() -> bool:
        """etcd refuses in its first seconds. Only the attempt that succeeds is timed."""
        port, peer_port = free_ports(2)
        peer = f"http://127.0.0.1:{peer_port}"
        with ExitStack() as stack, timed(steps, "a new peer"):
            said = control(leader, "member", "add", "new", "--peer-urls", peer)
            (everybody,) = re.findall(r'ETCD_INITIAL_CLUSTER="(.*)"', said)
            process = stack.enter_context(start_member(place / "etcd", "new", peer, port, everybody, "existing"))
            stack.callback(process.kill)
            wait_for_data(port)
        return True

    def restore(peers: dict[str, str]) -> None:
        def one(name: str) -> None:
            everybody = ",".join(f"{name}={url}" for name, url in peers.items())
            words = ("--name", name, "--initial-cluster", everybody, "--initial-advertise-peer-urls", peers[name])
            run(place, "etcdctl", "snapshot", "restore", "backup", "--data-dir", f"restored/{name}", *words)

        with ThreadPoolExecutor(ETCD_MEMBER_COUNT) as pool:
            list(pool.map(one, peers))

    with running_etcd_members(place / "etcd") as system:
        leader = trio.run(system.leader).port
        asyncio.run(load_and_scan(leader, rows, steps))
        with timed(steps, "backup"):
            control(leader, "snapshot", "save", "backup")
        until(add_member)
    steps["a move"] = steps["a new peer"]
    with ExitStack() as stack, timed(steps, "restore"):
        wait_for_data(stack.enter_context(running_etcd_members(place / "restored", prepare=restore)).members[0].port)
    return steps


def main(system: str, place: str, megabytes: str, value_bytes: str, calm_s: str) -> None:
    count = int(float(megabytes) * 1e6) // int(value_bytes)
    rows = {b"key%08d" % number: os.urandom(int(value_bytes)) for number in range(count)}
    print(json.dumps(ours(Path(place), rows, float(calm_s)) if system == "ours" else etcd(Path(place), rows)))


if __name__ == "__main__":
    main(*sys.argv[1:])
