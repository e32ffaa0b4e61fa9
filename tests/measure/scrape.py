"""How long a scrape of /metrics holds a peer's loop: `python -m tests.measure.scrape [SHARDS]`. The target is 1 ms.

A real peer runs in this process, and another thread scrapes it. The
figures are processor time of the tasks that accept and answer: their longest step, and all their steps together.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import thread_time

import trio

from shardkv.peer.host import run_peer
from shardkv.tools.cluster.local import Layout, ProcessCluster
from shardkv.tools.cluster.processes import free_ports

PEER = "server-1-0"
SCRAPES = 100


class Steps(trio.abc.Instrument):
    """The milliseconds of each step of the tasks of `trio.serve_listeners`."""

    def __init__(self) -> None:
        self.ms: list[float] = []
        self._began = 0.0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._began = thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if "serve_listeners" in task.name:
            self.ms.append(1e3 * (thread_time() - self._began))


def scrape(port: int) -> None:
    """Ask as a monitor does."""
    connection = HTTPConnection("127.0.0.1", port, timeout=10)
    connection.request("GET", "/metrics")
    assert b'state="serving"' in connection.getresponse().read()
    connection.close()


async def measure(folder: Path, shards: int) -> None:
    """Make a cluster, take over its data peer, scrape it, and print the table."""
    steps, stop, found = Steps(), trio.Event(), []
    async with (
        ProcessCluster(folder, ctrl_peers=1, groups=1, replicas=1, shards=shards) as cluster,
        trio.open_nursery() as nursery,
    ):
        await cluster.stop(PEER)
        (port,) = free_ports(1)
        spec = replace(cluster._local.settings(PEER).spec(), metrics=("127.0.0.1", port))
        nursery.start_soon(partial(run_peer, spec, on_event=lambda event: None, stop=stop))
        async with cluster.client() as kv:
            await kv.put_many({f"key {number}": b"value" for number in range(1000)})
        trio.lowlevel.add_instrument(steps)
        for _ in range(SCRAPES):
            steps.ms.clear()
            await trio.to_thread.run_sync(scrape, port)
            await trio.sleep(0.05)
            found.append((max(steps.ms), sum(steps.ms)))
        stop.set()
    print(f"{f'{shards} shards, ms':18}{'median':>8}{'worst':>8}")
    for name, times in zip(("longest step", "all steps"), zip(*found, strict=True), strict=True):
        print(f"{name:18}{median(times):8.2f}{max(times):8.2f}")


def main() -> None:
    """Measure in a temporary directory."""
    if len(sys.argv) > 2 or not all(word.isdecimal() for word in sys.argv[1:]):
        sys.exit(__doc__)
    with TemporaryDirectory() as folder:
        trio.run(measure, Path(folder), int(*sys.argv[1:]) or Layout().shards)


if __name__ == "__main__":
    main()
