"""How soon a killed controller is back, beside a member of etcd: `python -m tests.measure.restart [ROUNDS]`.

In a group of three, a follower is killed and misses a change. The time runs from the start of its new process until it
has committed that change. The two systems take turns.
"""

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import trio

from shardkv.peer.members import ask_peers_for_members
from shardkv.tools.bench.etcd import EtcdSystem, running_etcd_members
from shardkv.tools.bench.generator import BenchError
from shardkv.tools.cluster.files.manifest import Manifest
from shardkv.tools.cluster.files.settings import need_manifest
from shardkv.tools.cluster.remote.peer_calls import controller_client, leader_among, open_rpc_client
from tests.measure.figures import markdown
from tests.measure.questions import command, running


def start(line: Any) -> subprocess.Popen[bytes]:
    return subprocess.Popen(line, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


async def until(condition: Callable[..., Awaitable[Any]], *arguments: object) -> Any:
    with trio.fail_after(60):
        while True:
            with suppress(OSError, BenchError):
                if answer := await condition(*arguments):
                    return answer
            await trio.sleep(0.01)


class Controllers:
    name = "a controller"

    def __init__(self, manifest: Manifest, processes: list[subprocess.Popen[bytes]]) -> None:
        self.manifest, self.processes = manifest, processes

    def network(self) -> Any:
        return open_rpc_client(self.manifest.cluster, self.manifest.token)

    async def leader(self) -> int:
        async with self.network() as rpc:
            return int((await until(leader_among, rpc, self.manifest.addresses(0), 0.5))[-1])

    async def change(self, leader: int) -> None:
        async with self.network() as rpc:
            await controller_client(rpc, self.manifest.controllers).move(0, 1)

    async def progress(self, peer: int) -> int:
        address = self.manifest.controllers[peer]
        socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2]))).close()  # cheaper than a failing call
        async with self.network() as rpc:  # a new one has no backoff from earlier failures
            return max((told.commit for told in (await ask_peers_for_members(rpc, 0, [address])).values()), default=0)


class Etcd:
    name = "a member of etcd"

    def __init__(self, system: EtcdSystem) -> None:
        self.system, self.processes = system, [member.process for member in system.members]

    async def leader(self) -> int:
        return self.system.members.index(await self.system.leader())

    async def change(self, leader: int) -> None:
        self.system.members[leader].post("/v3/kv/put", json.dumps({"key": "YQ=="}))

    async def progress(self, peer: int) -> int:
        reply = self.system.members[peer].post("/v3/kv/range", json.dumps({"key": "YQ==", "serializable": True}))
        return int(reply["header"]["revision"])


async def restart_a_follower(group: Controllers | Etcd, down_s: float, cleanup: ExitStack) -> tuple[float, float]:
    """Return the seconds until it has caught up, and its CPU seconds by then."""
    leader = await group.leader()
    peer = (leader + 1) % 3
    kill(group.processes[peer])
    await group.change(leader)
    goal: int = await until(group.progress, leader)
    await trio.sleep(down_s)

    async def has_caught_up() -> bool:
        return await group.progress(peer) >= goal

    began = time.monotonic()
    process = group.processes[peer] = start(group.processes[peer].args)
    cleanup.callback(kill, process)
    await until(has_caught_up)
    ticks = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return time.monotonic() - began, sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def main(rounds: int = 9) -> None:
    with TemporaryDirectory() as name, ExitStack() as cleanup:
        folder = Path(name, "cluster")
        with running(sys.executable, folder, "--groups", 1, "--replicas", 1):
            pass  # `up` forks its peers, but a supervisor starts each from nothing
        peers = [start(command(sys.executable, "serve", file)) for file in sorted(folder.glob("server-*.toml"))]
        for peer in peers:
            cleanup.callback(kill, peer)
        etcd = cleanup.enter_context(running_etcd_members(Path(name, "etcd")))
        times: dict[Controllers | Etcd, list[tuple[float, float]]] = {
            Controllers(need_manifest(folder), peers): [],
            Etcd(etcd): [],
        }
        for turn in range(rounds):
            for group, pairs in times.items():
                # The downtime varies, so that the starts fall at different points between two heartbeats.
                pairs.append(trio.run(restart_a_follower, group, 1 + turn / rounds / 2, cleanup))
    rows = [(group.name, *(f"{median(one):.2f}" for one in zip(*pairs, strict=True))) for group, pairs in times.items()]
    print(markdown(("restarted", "seconds until it has caught up", "its CPU seconds"), rows))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
