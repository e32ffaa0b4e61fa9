"""A cluster that has been in use, for tests that should not meet a new one.

    python -m tests.support.used_cluster DIR && shardkv up --dir DIR --detach

It has the default layout: 3 controllers, and 2 groups of 3 peers with 12 shards. Real peers have written its disks:

* Every peer has compacted its log, and has entries after that point.
* Shards have moved in both directions, the last one after the compactions.
* In groups 0 and 1, peer 3 has taken the place of peer 0, whose directory is kept as NAME.removed.
* The two new peers, and server-2-2 after a crash, have installed a snapshot.
* The leader of each group was killed and has restarted.
* Keys were overwritten and deleted, some have expired, and some have a ttl of a year.

To keep the files small, the peers that wrote them compacted at a few KiB. Copies run with the default limits.
"""

from __future__ import annotations

import fcntl
import json
import shutil
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

import shardkv
from shardkv.ctrler.api import ControllerClient
from shardkv.peer.status import PeerStatus
from shardkv.raftlog.net.base import RpcClient
from shardkv.tools.cluster import processes
from shardkv.tools.cluster.files.token_files import set_token_env_for_new_clusters
from shardkv.tools.cluster.layout import Layout
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.peer_failures import peer_deaths
from shardkv.tools.cluster.procedures.members import add_peer, remove_peer
from shardkv.tools.cluster.remote.peer_calls import peer_statuses
from tests.support.clusters import clients

DELETED = tuple(f"deleted/{number}" for number in range(12))
EXPIRED = tuple(f"expired/{number}" for number in range(12))
WITH_TTL = tuple(f"ttl/{number}" for number in range(12))

PORTS = range(61_000, 65_000)
"""Neither other tests nor outgoing connections get these, so they stay free while no copy runs."""
BUILD_LIMIT_S = 240
VALUES_FILE = "values.json"


@dataclass(frozen=True)
class UsedCluster:
    """One copy of the cluster, which a test may change."""

    folder: Path
    local: LocalCluster
    values: dict[str, tuple[bytes, int]]
    """Every key, with the value and the version that were acknowledged."""


def build(folder: Path) -> None:
    """Create the cluster, and leave it stopped. Another process does it, because it changes the range of ports."""
    subprocess.run([sys.executable, "-m", __name__, folder], cwd=Path(__file__).parents[2], check=True)


@contextmanager
def copy_of(original: Path, folder: Path) -> Iterator[UsedCluster]:
    """A stopped copy. All copies have the same addresses, so they take turns: this waits until no other is in use.
    Peers that run at the end are killed."""
    shutil.copytree(original, folder)
    with (original / VALUES_FILE).open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        values = {key: (value.encode(), version) for key, (value, version) in json.load(file).items()}
        local = LocalCluster(folder)
        try:
            yield UsedCluster(folder, local, values)
        finally:
            for pid_file in folder.glob("run/server-*.pid"):  # also those that a command has started
                local.processes.setdefault(pid_file.stem, processes.PeerProcess(pid_file.stem, local.folder))
            trio.run(local.kill_all)
            fcntl.flock(file, fcntl.LOCK_UN)  # a forked child may still have the file open


class _ShortLogCluster(LocalCluster):
    def process(self, name: str) -> processes.PeerProcess:
        process = super().process(name)
        process.program = ("-m", "tests.support.short_log_peer")
        return process


class _History:
    """What happens to the cluster."""

    def __init__(self, cluster: LocalCluster, kv: shardkv.Client, ctrl: ControllerClient, rpc: RpcClient) -> None:
        self.cluster, self.kv, self.ctrl, self.rpc = cluster, kv, ctrl, rpc
        self.values: dict[str, tuple[str, int]] = {}
        self.rounds = self.moves = 0

    async def play(self) -> None:
        for key in WITH_TTL:
            await self.put(key, "for a year", ttl=365 * 86400)
        for number in range(24):
            await self.put(f"old/{number}", f"written once {number}")
        await self.remove_keys(DELETED[:6], EXPIRED[:6])
        await self.cluster.kill("server-2-2")
        await self.repeat_until_compacted(self.move_shard, 0)
        await self.repeat_until_compacted(self.overwrite, 1, 2)
        await self.cluster.start("server-2-2")
        for gid in (0, 1):
            await add_peer(self.cluster, f"server-{gid}-3")
            await remove_peer(self.cluster, f"server-{gid}-0")
        await self.catch_up()
        for leader in (await self.cluster.wait_leaders(self.rpc, [0, 1, 2])).values():
            await self.cluster.kill(leader)
            await self.cluster.start(leader)
        await self.move_shard()
        await self.remove_keys(DELETED[6:], EXPIRED[6:])
        for number in range(24):
            await self.put(f"new/{number}", f"still in the log {number}")
        await self.catch_up()
        async with trio.open_nursery() as nursery:  # followers stop first, so that no election makes the logs differ
            for row in await self.statuses(0, 1, 2):
                if row["role"] != "leader":
                    nursery.start_soon(self.cluster.stop, row["name"])

    async def put(self, key: str, value: str, ttl: float | None = None) -> None:
        self.values[key] = value, await self.kv.put(key, value.encode(), ttl=ttl, deadline_s=BUILD_LIMIT_S)

    async def overwrite(self) -> None:
        self.rounds += 1
        for number in range(24):
            await self.put(f"often/{number}", f"round {self.rounds} ".ljust(500, "."))

    async def remove_keys(self, deleted: tuple[str, ...], expired: tuple[str, ...]) -> None:
        for key in expired:
            await self.kv.put(key, b"expires", ttl=0.05)
        for key in deleted:
            await self.kv.put(key, b"to be deleted")
            await self.kv.delete(key)
        while [item async for item in self.kv.scan(prefix="expired/")]:
            await trio.sleep(0.05)

    async def move_shard(self) -> None:
        owners = (await self.ctrl.query()).shards
        shard = 7 * self.moves % len(owners)
        self.moves += 1
        await self.ctrl.move(shard, 3 - owners[shard])

    async def repeat_until_compacted(self, work: Callable[[], Awaitable[None]], *gids: int) -> None:
        """Until no running peer of these groups has an entry that exists now."""
        before = {row["name"]: row["last"][1] for row in await self.statuses(*gids)}
        while any(row["log_from"] <= before[row["name"]] + 1 for row in await self.statuses(*gids)):
            await work()

    async def catch_up(self) -> None:
        """Wait until moved shards are deleted at their old groups, and each peer has applied its group's log."""
        while (status := await self.ctrl.status())["cleaned"] < status["current"]:
            await trio.sleep(0.05)
        for gid in (0, 1, 2):
            while len({row[key][1] for row in await self.statuses(gid) for key in ("last", "applied")}) > 1:
                await trio.sleep(0.05)

    async def statuses(self, *gids: int) -> list[PeerStatus]:
        running = {name: self.cluster.address(name) for gid in gids for name in self.cluster.running(gid)}
        while len(found := await peer_statuses(self.rpc, running)) < len(running):
            await trio.sleep(0.05)
        return list(found.values())


async def _main(folder: Path) -> None:
    set_token_env_for_new_clusters()
    processes.PEER_PORT_RANGE = PORTS
    cluster = _ShortLogCluster(folder)
    try:
        with trio.fail_after(BUILD_LIMIT_S):
            await cluster.up(Layout())
            async with clients(cluster) as (kv, ctrl, rpc):
                history = _History(cluster, kv, ctrl, rpc)
                await history.play()
            await cluster.down()
    finally:
        with trio.CancelScope(shield=True):
            await cluster.kill_all()
    assert not peer_deaths(cluster), peer_deaths(cluster)
    for ballast in list(folder.rglob("ballast")):  # 16 MiB of reserved space for each peer; a start creates it again
        ballast.unlink()
    (folder / VALUES_FILE).write_text(json.dumps(history.values))


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-") or Path(sys.argv[1]).exists():
        sys.exit("usage: python -m tests.support.used_cluster NEW_DIRECTORY")
    trio.run(_main, Path(sys.argv[1]))
