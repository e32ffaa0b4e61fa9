"""Play random changes of the configuration under faults, and record what the controllers' state machines really do."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.api import ControllerClient
from shardkv.ctrler.config_store import CURRENT_CONFIG_KEY, NEXT_CHANGE_KEY, unpack_change, unpack_config
from shardkv.ctrler.refusals import is_cancelled_refusal
from shardkv.errors import Refused
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.tokens import TOKEN_POLL_INTERVAL_S
from shardkv.raftlog.net.access import TOKEN_BYTES, Role, Token
from shardkv.raftlog.net.tcp_client import TcpRpcClient
from shardkv.raftlog.state import Leader
from shardkv.raftlog.types import LogId
from shardkv.tools.inspect.disk.stored_state import controller_record
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.directories import DiskCopies
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor, MonitoredCore
from shardkv.tools.testkit.sim_cluster.tcp import SIM_CLUSTER_ID
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.protocol import Put, decode_command

TOKENS = {name: Token(name[0].encode() * TOKEN_BYTES, encrypt=False) for name in ("ann", "bob")}
STEPS = ("crash_leader", "blackout", "cancel", "install_snapshot", "replace", "compact", "withdraw")


@dataclass
class TrueChange:
    request: bytes
    asked: ShardConfig
    posted: LogId
    decided: ShardConfig | None = None
    in_force: LogId | None = None


@dataclass
class ChangeHistory:
    """The truth about one seed. `copies` are the controllers' disks at several moments."""

    folder: Path
    changes: dict[int, TrueChange] = field(default_factory=dict)
    leaders: dict[int, str] = field(default_factory=dict)
    callers: dict[bytes, str] = field(default_factory=dict)
    """The name of the token that sent each request."""
    copies: list[Path] = field(default_factory=list)

    def play(self, seed: int, monkeypatch) -> None:
        apply = KvMachine.apply

        def apply_and_note(machine, txn, command, at, tick):
            put = decode_command(command) if type(machine) is KvMachine else None
            key = put.key.decode() if isinstance(put, Put) else ""
            before = key and controller_record(machine, txn, key)
            reply = apply(machine, txn, command, at, tick)
            if key and controller_record(machine, txn, key) != before:
                self._note_write(key, put.value, at.position)
            return reply

        def note_leader(core):
            if not core._gid and isinstance(core.state.role, Leader):
                self.leaders[core.state.term] = f"server-0-{core.state.me}"

        with monkeypatch.context() as patch:
            patch.setattr(KvMachine, "apply", apply_and_note)
            patch.setattr(MonitoredCore, "_check_step", note_leader)
            simulate(self._run, seed=seed, tcp=True)

    def _note_write(self, key: str, value: bytes, at: LogId) -> None:
        if key == NEXT_CHANGE_KEY:
            change = unpack_change(value)
            self.changes.setdefault(change.config.num, TrueChange(change.request, change.config, at))
        elif key == CURRENT_CONFIG_KEY:
            config = unpack_config(value)
            self.changes[config.num].decided, self.changes[config.num].in_force = config, at

    async def _run(self, world) -> None:
        self.world, self.rng, world._watch = world, world.rng("history"), InvariantMonitor(invariants=False)
        if self.rng.random() < 0.5:
            world._past_bytes = self.rng.choice((0, 16_384))
        self.cluster = await start_cluster(world, groups=2, replicas=1, shards=2)
        self.operator, self.clients = self.cluster.controller_client(), {}
        for name, token in TOKENS.items():
            await self.operator.grant(name, token, Role.ADMIN)
            rpc = world.net.rpc(self.cluster._client_host())
            rpc._client = TcpRpcClient(SIM_CLUSTER_ID, token=token)
            self.clients[name] = ControllerClient(rpc, self.cluster.controllers, world.rng(name))
        await self._wait_for_tokens()
        for step in self.rng.sample(STEPS, len(STEPS)):
            await getattr(self, f"_{step}")()
        await self.cluster.settle(0)
        self._copy_disks()

    async def _wait_for_tokens(self) -> None:
        await trio.sleep(2 * TOKEN_POLL_INTERVAL_S)

    def _copy_disks(self) -> None:
        self.copies.append(DiskCopies(self.world, self.folder).write([self.cluster._group(0)]))

    async def _change(self, request: bytes | None = None) -> None:
        name, config = self.rng.choice(sorted(self.clients)), await self.operator.query()
        client, request = self.clients[name], request or self.rng.randbytes(16)
        self.callers[request] = name
        try:
            if absent := {1, 2} - config.groups.keys():
                await client.join({gid: self.cluster._servers(gid) for gid in absent}, request=request)
            elif self.rng.random() < 0.4:
                await client.leave([self.rng.choice(config.shards)], request=request)
            else:
                await client.move(0, 3 - config.shards[0], request=request)
        except Refused as error:
            assert is_cancelled_refusal(str(error)), error

    async def _crash_in_a_change(self, names: list[str]) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._change)
            await trio.sleep(self.rng.uniform(0, 0.1))
            for name in names:
                await self.cluster.kill(name)
            self._copy_disks()
            await trio.sleep(self.rng.choice((0, 1)))
            for name in names:
                await self.cluster.start(name)

    async def _crash_leader(self) -> None:
        await self._crash_in_a_change([await self.cluster.leader(0)])

    async def _blackout(self) -> None:
        await self._crash_in_a_change(list(self.cluster.addresses(0)))

    async def _cancel(self) -> None:
        """The groups are paused at a random step, so the cancel may come before any shard has moved, or too late."""
        groups, request = ("server-1-0", "server-2-0"), self.rng.randbytes(16)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._change, request)
            await trio.sleep(self.rng.uniform(0, 0.05))
            for name in groups:
                self.cluster.pause(name)
            await trio.sleep(1)
            with suppress(Refused):  # if it has ended
                await self.operator.cancel(request)
            if self.rng.random() < 0.5:
                await self._compact()
            for name in groups:
                self.cluster.resume(name)

    async def _install_snapshot(self) -> None:
        await self.cluster.kill(name := self.rng.choice(list(self.cluster.addresses(0))))
        await self._change()
        await self._compact()
        await self.cluster.start(name)
        await self.cluster.settle(0)

    async def _replace(self) -> None:
        await self.cluster.settle(0)
        await self.cluster.kill(name := self.rng.choice(list(self.cluster.addresses(0))))
        await self._change()
        await self.cluster.replace(name)
        await self._wait_for_tokens()

    async def _compact(self) -> None:
        await self.cluster.snapshot(0)
        self._copy_disks()

    async def _withdraw(self) -> None:
        await self._change()
        await self.operator.withdraw("bob")
        del self.clients["bob"]
