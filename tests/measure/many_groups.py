"""What many groups and shards cost in the simulator: `python -m tests.measure.many_groups [GROUPS:SHARDS ...]`.

It prints a Markdown table. A cell has the calls, the bytes, the processor time of all peers together, and in brackets
the virtual seconds. The bytes are those of calls and replies, and of the controllers' Raft. The processor time includes
the heartbeats of all groups in these seconds.

Groups have three peers. Only real peers answer `status`, so the last rows are from a second cluster on simulated TCP,
whose groups have one peer.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from io import BytesIO
from resource import RUSAGE_SELF, getrusage
from typing import NamedTuple

import trio

from shardkv.ctrler.api import rebuild
from shardkv.raftlog.net.access import Role
from shardkv.tools.backup.file import Header
from shardkv.tools.backup.take import ClusterBackup
from shardkv.tools.cluster.remote import survey
from shardkv.tools.cluster.remote.known_peers import KnownPeers
from shardkv.tools.cluster.remote.running import RunningCluster
from shardkv.tools.cluster.remote.unfinished import ClusterSituation
from shardkv.tools.simulate.phases.controller_rebuild import copy_with_new_controllers, group_addresses
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

SIZES = ("10:160", "100:1600", "400:16384")
KEYS = {b"key%d" % number: b"value" for number in range(100)}
IDLE_S = 10.0


class Cost(NamedTuple):
    """Of one step. Over TCP, calls are not counted, and `size` is all that was sent."""

    calls: int
    size: int
    cpu_s: float
    virtual_s: float

    def __str__(self) -> str:
        calls = f"{self.calls:,} calls, " if self.calls else ""
        return f"{calls}{self.size / 1000:,.0f} kB, {self.cpu_s:.2f} s ({self.virtual_s:.1f})"


def _cpu_s() -> float:
    """On simulated hosts `time.process_time` is virtual."""
    used = getrusage(RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


class Meter:
    """Counts what the steps in one world cost."""

    def __init__(self, world: SimWorld) -> None:
        self.costs: dict[str, Cost] = {}
        self._calls = self._size = 0
        self._now = world.now
        world.net.on_event = self._count

    def _count(self, kind: str, at: float, source: str, target: str, data: bytes = b"") -> None:
        self._calls += kind == "request"
        if kind == "data":
            self._size += int(data)
        elif kind != "message" or source.startswith("server-0-"):
            self._size += len(data)

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Around a step."""
        calls, size, cpu_s, began = self._calls, self._size, _cpu_s(), self._now()
        yield
        self.costs[name] = Cost(self._calls - calls, self._size - size, _cpu_s() - cpu_s, self._now() - began)
        print(f"{name}: {self.costs[name]}", file=sys.stderr)


async def _cleaned_up(cluster: SimCluster, num: int) -> None:
    control = cluster.controller_client()
    while (await control.status())["cleaned"] < num:
        await trio.sleep(0.1)


async def changes(world: SimWorld, groups: int, shards: int) -> dict[str, Cost]:
    """The life of a cluster, on the network of messages."""
    meter = Meter(world)
    with meter.step("start and first join"):
        cluster = await start_cluster(world, groups=groups, shards=shards)
        await _cleaned_up(cluster, 1)
    kv, control = cluster.client(), cluster.controller_client()
    with meter.step("a new client's first put and get"):
        await kv.put("key", b"value")
        await kv.get("key")
    await kv.put_many(KEYS)
    await cluster.start_group(groups + 1).wait_leader()
    with meter.step("one more group joins"):
        await _cleaned_up(cluster, await control.join({groups + 1: cluster._servers(groups + 1)}))
    with meter.step("a group leaves"):
        await _cleaned_up(cluster, num := await control.leave([1]))
    with meter.step("a backup"):
        await ClusterBackup(kv._router, lambda: 1).write(BytesIO(), Header(b"simulated", shards, num, 1))
    cluster.store.crash()
    new = copy_with_new_controllers(cluster)
    await new.store.wait_leader()
    with meter.step("a rebuild of the controllers"):
        await rebuild(new.controller_client(), group_addresses(cluster), [])
    assert (await new.client().get("key")).value == b"value"
    return meter.costs


async def status(world: SimWorld, groups: int, shards: int) -> dict[str, Cost]:
    """What needs real peers, on simulated TCP."""
    meter = Meter(world)
    cluster = await start_cluster(world, ctrl_peers=1, groups=groups, replicas=1, shards=shards)
    host = cluster._client_host()
    host.role = Role.ADMIN
    rpc = world.net.rpc(host)
    with meter.step(f"{IDLE_S:g} idle seconds of real peers"):
        await trio.sleep(IDLE_S)
    with meter.step("`status` asks all peers"):
        health = await survey._poll_until_settled(
            RunningCluster(rpc, KnownPeers(cluster.controllers)), ClusterSituation()
        )
    with meter.step("`status` reads each shard"):
        health = await survey._probe_shard_reads(rpc, cluster.controllers, health)
    assert len(health.groups) == groups + 1
    assert not health.unserved
    return meter.costs


def measure(groups: int, shards: int) -> dict[str, Cost]:
    """The cost of each step."""
    found = simulate(partial(changes, groups=groups, shards=shards))
    return found | simulate(partial(status, groups=groups, shards=shards), tcp=True)


def main() -> None:
    """Print the table."""
    sizes = [tuple(map(int, size.split(":"))) for size in sys.argv[1:] or SIZES]
    columns = [measure(*size) for size in sizes]
    print("| |", " | ".join(f"{groups:,} groups, {shards:,} shards" for groups, shards in sizes), "|")
    print("|---|" + "--:|" * len(sizes))
    for name in columns[0]:
        print(f"| {name} |", " | ".join(str(column[name]) for column in columns), "|")


if __name__ == "__main__":
    main()
