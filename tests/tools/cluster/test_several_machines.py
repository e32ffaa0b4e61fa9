"""A cluster made by `shardkv init`: each peer has a folder of its own, with its settings file and nothing else."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any
from urllib.request import urlopen

import pytest
import trio
from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_metrics

import shardkv
from shardkv.client.group_caller import GroupCaller
from shardkv.ctrler.api import ControllerClient
from shardkv.ctrler.upgrade import raise_group_level
from shardkv.raftlog.net.base import WrongServer
from shardkv.tools.cluster.files.settings import (
    GroupSpec,
    Manifest,
    generate_certificate_files,
    new_cluster_id,
    new_token,
    operator_token_for_new_cluster,
    write_manifest,
)
from shardkv.tools.cluster.local import LocalCluster
from shardkv.tools.cluster.procedures.replacement import replace_peer
from shardkv.tools.cluster.processes import child_environment, free_ports, serve_command
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, peer_status, request_disk_replacement
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method

pytestmark = pytest.mark.process

PEERS = ("server-0-0", "server-1-0", "server-1-1", "server-1-2")
LOST = "server-1-2"


class Machines:
    """One folder per peer. Everything is encrypted, as it is between machines."""

    def __init__(self, folder: Path) -> None:
        all_addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * len(PEERS))]
        addresses = all_addresses[: len(PEERS)]
        self.monitored = dict(zip(PEERS, all_addresses[len(PEERS) :], strict=True))
        groups = {0: GroupSpec.fresh(tuple(addresses[:1])), 1: GroupSpec.fresh(tuple(addresses[1:]))}
        self.manifest = Manifest(
            new_cluster_id(),
            groups,
            local=False,
            secret=new_token(True),
            token=replace(operator_token_for_new_cluster(), encrypt=True),
        )
        for name, text in generate_certificate_files(PEERS).items():
            (folder / name).write_text(text)
        self.addresses = dict(zip(PEERS, addresses, strict=True))
        self.folders = {name: folder / f"machine-{name}" for name in PEERS}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        for gid in groups:
            self.manifest.write_settings(folder, gid)
        for name, own in self.folders.items():
            own.mkdir()
            settings = folder / f"{name}.toml"
            settings.write_text(f'metrics = "{self.monitored[name]}"\n{settings.read_text()}')
            for file in (f"{name}.toml", f"{name}.crt", f"{name}.key", "ca.crt"):
                shutil.copy(folder / file, own)

    def serve(self, name: str, *words: str) -> subprocess.Popen[bytes]:
        """Start a peer."""
        with (self.folders[name] / "log").open("ab") as log:
            process = self.processes[name] = subprocess.Popen(
                [*serve_command(self.folders[name] / f"{name}.toml"), *words],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=child_environment(),
            )
        return process

    def kill(self, names: Sequence[str]) -> None:
        """End them and wait for it."""
        for name in names:
            self.processes[name].kill()
        for name in names:
            self.processes[name].wait()

    async def until(self, name: str, **wanted: Any) -> dict[str, Any]:
        """The peer's status once it is like this."""
        async with open_rpc_client(self.manifest.cluster, self.manifest.token) as rpc:
            while True:
                status = await peer_status(rpc, self.addresses[name])
                if status is not None and all(status[key] == value for key, value in wanted.items()):
                    return status
                await trio.sleep(0.05)


async def status_of(*where: str | Path) -> tuple[int, set[str]]:
    """The exit code of `shardkv status`, and which peers it shows."""
    words = [sys.executable, "-m", "shardkv.tools.cli.main", "status", "--json", *map(str, where)]
    done = await trio.run_process(words, capture_stdout=True, check=False)
    return done.returncode, {json.loads(line)["name"] for line in done.stdout.splitlines()}


async def watched(address: str, path: str) -> tuple[int, str]:
    """What a monitor gets."""

    def get() -> tuple[int, str]:
        with urlopen(f"http://{address}{path}", timeout=10) as reply:
            return reply.status, reply.read().decode()

    return await trio.to_thread.run_sync(get)


@asynccontextmanager
async def machines(folder: Path) -> AsyncIterator[Machines]:
    """Their processes end with the block."""
    made = Machines(folder)
    try:
        with trio.fail_after(120):
            yield made
    finally:
        made.kill(list(made.processes))


@pytest.mark.slow
async def test_a_lost_disk_is_refused_as_a_new_one_and_replaced_over_the_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with machines(tmp_path) as there:
        for name in PEERS:
            there.serve(name, "--new")
        assert there.manifest.token is not None
        monkeypatch.setenv("SHARDKV_TOKEN", there.manifest.token.text)
        async with open_rpc_client(there.manifest.cluster, there.manifest.token) as rpc:
            await ControllerClient(rpc, there.manifest.controllers).init({1: there.manifest.groups[1].addresses})
        async with shardkv.connect(there.manifest.controllers, deadline_s=60, token=there.manifest.token.text) as kv:
            await kv.put("k", b"v")
            for name in PEERS:
                while (await there.until(name, health="ok"))["leader"] is None:
                    await trio.sleep(0.05)
                code, text = await watched(there.monitored[name], "/metrics")
                found = {sample.name: sample.value for family in read_metrics(text) for sample in family.samples}
                assert code == 200 and found["shardkv_healthy"] == 1 and found["shardkv_requests_total"] >= 1
                assert await watched(there.monitored[name], "/readyz") == (200, "ok\n")
            async with open_rpc_client(
                there.manifest.cluster, there.manifest.token
            ) as rpc:  # another group's must not take it
                with pytest.raises(WrongServer):
                    await request_disk_replacement(rpc, there.addresses["server-1-0"], 2, 2, 9)
                answer = await rpc.call(there.addresses["server-1-0"], Method.PEER_REPLACE, [2, 9])
                assert answer[0] == Code.BAD_REQUEST
            there.kill([LOST])
            folder = there.folders[LOST]
            shutil.rmtree(folder / LOST)
            refused = there.serve(LOST, "--new")
            while refused.poll() is None:
                await trio.sleep(0.05)
            assert refused.returncode == 3
            assert f"shardkv peer replace {LOST}" in (folder / "log").read_text().splitlines()[-1]

            await replace_peer(LocalCluster(folder), LOST, limit_s=60)
            assert (folder / f"{LOST}.toml").stat().st_mode & 0o777 == 0o600  # it has the cluster's secret
            there.serve(LOST)
            await there.until(LOST, health="ok", mode="voter")
            write_manifest(tmp_path, there.manifest)  # as `init` leaves it
            assert await status_of("--dir", tmp_path) == (0, set(PEERS))
            assert await status_of("--connect", there.addresses["server-1-0"]) == (0, set(PEERS))
            there.kill(["server-1-0"])  # now the group needs the successor
            assert await kv.get("k") == (b"v", 1)


@pytest.mark.slow
async def test_the_address_of_one_follower_is_enough_to_raise_the_level_of_its_group(tmp_path: Path) -> None:
    async with machines(tmp_path) as there:
        group = PEERS[1:]
        for name in group:
            settings = there.folders[name] / f"{name}.toml"
            settings.write_text(re.sub(r"(?m)^level = .*", "level = 1", settings.read_text()))
            there.serve(name, "--new")
        for name in group:
            await there.until(name, health="ok", level=1)
        while (leader := (await there.until(group[0]))["leader"]) is None:
            await trio.sleep(0.05)
        async with open_rpc_client(there.manifest.cluster, there.manifest.secret) as rpc:
            await raise_group_level(GroupCaller(rpc, 1, [there.addresses[group[leader - 1]]], rng=Random(0)), 2, 60)
        await there.until(group[leader], level=2)
