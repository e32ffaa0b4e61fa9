"""The trial's cluster: three controllers, and two groups of one peer each, so that no replica can hide a lost write."""

from __future__ import annotations

import json
import os
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import trio

from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.base import CallFailed, Denied
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.tools.testkit.harness.snapshots import snapshot_group
from shardkv.wire.protocol import Method
from tests.kernel.trial import LIMIT_S, attempt, run, running, wait_for

ADDRESSES = {
    "server-0-0": "127.0.0.1:7000",
    "server-0-1": "127.0.0.1:7001",
    "server-0-2": "127.0.0.1:7002",
    "server-1-0": "127.0.0.1:7100",
    "server-2-0": "127.0.0.1:7200",
}
SHARD_PEERS = ("server-1-0", "server-2-0")
CONTROLLERS = ",".join(address for name, address in ADDRESSES.items() if name not in SHARD_PEERS)
SHARDKV = ("-P", "-m", "shardkv")
"""With -P, another installation's Python does not import this checkout."""


class Cluster(ExitStack):
    """The peers in `folder`/data, which `python` runs. They are stopped at the end of each `with` block."""

    def __init__(self, folder: Path, secrets: Path, python: str) -> None:
        super().__init__()
        self.data = folder / "data"
        self._secrets, self._python = secrets, python
        self._peers: dict[str, ExitStack] = {}
        self.admin_token = os.environ["SHARDKV_TOKEN"] = os.urandom(32).hex()
        for name, secret in (("admin.token", self.admin_token), ("cluster.secret", os.urandom(32).hex())):
            (secrets / name).touch(0o600)
            (secrets / name).write_text(secret)

    def start(self, *names: str, found: bool = False) -> None:
        """Start peers with the manual's one command for every start. `found` allows them to create their groups."""
        for name in names:
            _, gid, number = name.split("-")
            options = {
                "--cluster": "12" * 16,
                "--gid": gid,
                "--peer": number,
                "--peers": ADDRESSES[name] if name in SHARD_PEERS else CONTROLLERS,
                "--controllers": CONTROLLERS,
                "--data": self.data / name,
                "--secret-file": self._secrets / "cluster.secret",
                "--admin-file": self._secrets / "admin.token",
                "--election-timeout-ms": 1000,  # a sync through FUSE is slow
            }
            if found:
                options["--found"] = "group" if gid == "2" else "cluster"
            words = [f"{option}={value}" for option, value in options.items()]
            peer = self._peers[name] = self.enter_context(ExitStack())
            with (self.data / "logs" / f"{name}.jsonl").open("ab") as log:
                peer.enter_context(running(self._python, *SHARDKV, "serve", "--json", "--heal", *words, output=log))

    def stop(self, *names: str) -> None:
        for name in names:
            self._peers.pop(name).close()

    def command(self, *words: object) -> str:
        return run(sys.executable, *SHARDKV, *words, "--connect", CONTROLLERS, "--deadline", LIMIT_S / 2)

    def configuration(self) -> int:
        """Return the number of the configuration that is in force, or 0."""
        return int(json.loads(self.command("ctrl", "query", "--json"))["num"])

    def wait_until_healthy(self) -> None:
        for name in ADDRESSES:
            self.accepts(name, self.admin_token)
        status = (sys.executable, *SHARDKV, "status", "--connect", CONTROLLERS)
        wait_for("`shardkv status` to find the cluster healthy", lambda: attempt(*status).returncode == 0)

    def accepts(self, name: str, token: str) -> bool:
        """Wait until the peer answers, and return whether it accepts the token."""
        answers = []

        def has_answered() -> bool:
            try:
                trio.run(_call, name, token, Method.PEER_STATUS)
                answers.append(True)
            except Denied:
                answers.append(False)
            except CallFailed:
                return False
            return True

        wait_for(f"an answer from {name}", has_answered)
        return answers[0]

    def snapshot(self, *names: str) -> None:
        """Make these peers of one group write a snapshot and compact their logs."""

        async def compact(name: str, index: int, prepare: bool) -> tuple[bool, int]:
            _, done, last_index = await _call(name, self.admin_token, Method.PEER_COMPACT, index, prepare)
            return done, last_index

        trio.run(snapshot_group, int(names[0].split("-")[1]), lambda: list(names), compact, LIMIT_S)


async def _call(name: str, token: str, method: Method, *args: object) -> Any:
    async with TcpRpcClient(token=Token.parse(token)) as rpc:
        return await rpc.call(ADDRESSES[name], method, list(args), timeout_s=LIMIT_S / 6)
