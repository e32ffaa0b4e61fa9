"""The labs' tester of the sharded system (MIT 6.5840, `shardkv1`) over simulated clusters: where the controller keeps
its configuration, joins and leaves, checked gets, clients that record, and the sizes of groups.

Counted operations are the gets that check a value, and those of the clients that record, as in the labs. Groups are
numbered from 1; all hold three peers. Limits are in virtual seconds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from shardkv.client.api import Client
from shardkv.config import NSHARDS, ShardConfig, shard_of
from shardkv.ctrler.controller import Controller
from shardkv.raftlog.limits import NodeLimits
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, SimKvServer
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.network import RELIABLE, UNRELIABLE
from shardkv.tools.testkit.sim_cluster.world import SimWorld
from tests.ctrler.changes import change_config_to
from tests.scenarios.lab import Lab, LabClient, ends_within, require
from tests.scenarios.raft_lab import log_bytes_of

SOAK_S = float("inf")
"""The longest that the clients of `with_clients` go on after the last change or fault. The labs have no such limit."""
KEYS = 60
"""The labs' NKEYS: 5 keys a shard."""
GROUPS = 8
"""The labs' NGRP: how many groups join in the larger scenarios, numbers 2 to 9."""
GROUP_DELAY_S = 0.2
"""The labs' pause after every join and leave."""


@dataclass(frozen=True, slots=True)
class StoreKind:
    """Where the controller keeps its configuration. `down` peers of it, from number 0 on, are killed as soon as there
    is a first configuration, and stay down."""

    store: str = "kvraft"
    peers: int = 3
    down: int = 0

    def __str__(self) -> str:
        name = "kvsrv" if self.store == "kvsrv" else f"kvraft {self.peers}"
        return f"{name}, {self.down} down" if self.down else name


KVSRV = StoreKind("kvsrv", 1)
KVRAFT_3, KVRAFT_5, KVRAFT_7 = (StoreKind("kvraft", n) for n in (3, 5, 7))
KVRAFT_5_ONE_DOWN = StoreKind("kvraft", 5, 1)

Scenario = Callable[[SimWorld, StoreKind], Awaitable[int]]


def lab_key(number: int) -> str:
    """The labs' key `k<number>`, with a tag that puts it into the shard that the labs' hash (FNV-1a) gives it: so
    groups have as many keys as there, and counts can be compared."""
    name = f"k{number}"
    found = 0x811C9DC5
    for byte in name.encode():
        found = (found ^ byte) * 0x01000193 & 0xFFFFFFFF
    return f"{name}{{{TAGS[found % NSHARDS]}}}"


TAGS = [next(tag for tag in range(1000) if shard_of(b"%d" % tag, NSHARDS) == shard) for shard in range(NSHARDS)]
"""For each shard a tag that is in it."""


class Lab5(Lab):
    """A cluster with the labs' helpers. Everything that its clients put and get is recorded."""

    def __init__(
        self, world: SimWorld, kind: StoreKind, *, unreliable: bool = False, limits: NodeLimits | None = None
    ) -> None:
        super().__init__(world)
        self.kind = kind
        world.net.conditions = UNRELIABLE if unreliable else RELIABLE
        self.cluster = SimCluster(world, controllers=kind.peers, store=kind.store, limits=limits)
        self.values: dict[str, bytes] = {}
        self._gid = 1

    def servers(self) -> list[SimGroup | SimKvServer]:
        """See `Lab`."""
        return [self.cluster.store, *self.cluster._groups.values()]

    async def set_up(self) -> tuple[Controller, Client]:
        """The first configuration: group 1 owns all."""
        controller = self.cluster._controller().controller
        self.cluster.store.start()
        self.cluster.start_group(1)
        await controller.init_config({1: self.cluster._servers(1)})
        config, _ = await controller.current()
        require(config.num == 1 and config.shards[0] == 1, f"the first configuration is {config}")
        if self.kind.down:
            self.cluster.store.crash(*range(self.kind.down))
        return controller, self.cluster.client()

    def lab_client(self, name: str, *, sessions: bool) -> LabClient:
        """A client on a host of its own whose operations are recorded and counted."""
        client = self.cluster.client(sessions=sessions, resend=not sessions)
        return LabClient(self, name, client, sessions=sessions)

    def new_gid(self) -> int:
        """The number of a group that there never was."""
        self._gid += 1
        return self._gid

    # --- keys ----------------------------------------------------------------------------------------------------

    async def spread_puts(self, client: Client, *, size: int = 20, keys: int = KEYS) -> None:
        """60 keys, created; then checked."""
        for number in range(keys):
            key = lab_key(number)
            value = self.world.rng("value", number).randbytes(size // 2).hex().encode()
            opened = self.history.begin("spread", "put", key.encode(), self.world.now(), value=value, version=0)
            require(await client.put(key, value, 0) == 1, f"{key} was not new")
            self.history.end(opened, self.world.now(), "ok", version=1)
            self.values[key] = value
        await self.check_gets(client)

    async def check_gets(self, client: Client) -> None:
        """Every key has its value and exactly version 1."""
        for key in self.values:
            await self.check_get(client, key)

    async def check_get(self, client: Client, key: str) -> None:
        """This key has."""
        found, value = await client.get(key), self.values[key]
        require(found == (value, 1), f"{key} is {found}, it must be {value!r}, version 1")
        self.ops += 1

    async def check_shutdown_sharding(self, group: SimGroup) -> None:
        """With one group down, its keys must not be served, and the others' must be right."""
        group.crash()
        done: list[str] = []

        async def one(key: str) -> None:
            found = await self.cluster.client().get(key)
            require(found == (self.values[key], 1), f"{key} is {found} while group {group._gid} is down")
            done.append(key)

        async with trio.open_nursery() as nursery:
            for key in self.values:
                nursery.start_soon(one, key)
            count = -1
            while count != len(done):
                count = len(done)
                await trio.sleep(2.0)
            nursery.cancel_scope.cancel()
        require(len(done) < KEYS, f"all {KEYS} keys are served although group {group._gid} is down")
        group.start()

    # --- groups --------------------------------------------------------------------------------------------------

    async def join(self, controller: Controller, gid: int) -> None:
        """Start the group and have it join at once; it must be a member afterwards, in the next configuration."""
        before, _ = await controller.current()
        group = self.cluster.start_group(gid)
        await controller.join({gid: group._addresses})
        config, _ = await controller.current()
        require(config.num == before.num + 1, f"a join led from {before.num} to {config.num}")
        require(config.is_member(gid), f"group {gid} is no member after its join: {config}")
        await trio.sleep(GROUP_DELAY_S)

    async def leave(self, controller: Controller, gid: int, *, exit_group: bool = True) -> None:
        """Have the group leave; it must be no member afterwards; then shut it down."""
        await controller.leave([gid])
        config, _ = await controller.current()
        require(gid not in config.groups, f"group {gid} is a member after it left: {config}")
        if exit_group:
            self.cluster.group(gid).crash()
        await trio.sleep(GROUP_DELAY_S)

    async def post_join(self, controller: Controller, gid: int) -> bool:
        """The labs' way, for controllers that compete: query, balance, ChangeConfigTo. Whether this one made the
        change."""
        servers = self.cluster._servers(gid)
        await controller.directory.report(gid, dict(zip(servers, servers, strict=True)))
        return await _post(controller, lambda config: config.join({gid: servers}))

    async def post_leave(self, controller: Controller, gid: int) -> bool:
        """The same for a leave."""
        return await _post(controller, lambda config: config.leave([gid]))

    def log_bytes(self, gid: int) -> int:
        """What the logs of a group's peers hold on their disks, all together."""
        return sum(log_bytes_of(self.world, name) for name in self.cluster.group(gid).names.values())

    def snapshot_bytes(self, gid: int) -> list[int]:
        """How large a snapshot of each running peer of a group would be: the rows of its state."""
        return [
            sum(len(key) + len(row) for table in peer.machine.tables for key, row in peer.node.view.scan(table))
            for _, peer in sorted(self.cluster.group(gid).peers.items())
        ]


async def _post(controller: Controller, make: Callable[[ShardConfig], ShardConfig]) -> bool:
    return await change_config_to(controller, make((await controller.query()).current))


# --- clients that write, and record -----------------------------------------------------------------------------------


async def with_clients(lab: Lab5, count: int, seconds: float, work: Callable[[], Awaitable[None]]) -> None:
    """`count` clients put to k0 while `work` is done, and for `seconds` at least; then the history is checked. Every
    other client, the first among them, is the labs': without sessions, so that a repeated put of it may end in Maybe.
    """
    clients = [lab.lab_client(f"clerk {number}", sessions=number % 2 == 1) for number in range(count)]
    _, base = await clients[0].get(lab_key(0))
    stop = trio.Event()
    ended = [trio.Event() for _ in clients]
    until = lab.world.now() + seconds

    async def puts(client: LabClient, done: trio.Event) -> None:
        while not stop.is_set():
            await client.one_put(lab_key(0))
        done.set()

    async with trio.open_nursery() as nursery:
        for client, done in zip(clients, ended, strict=True):
            nursery.start_soon(puts, client, done)
        await work()
        await trio.sleep_until(min(until, lab.world.now() + SOAK_S))
        stop.set()
        for client, done in zip(clients, ended, strict=True):
            await ends_within(done.wait, 10.0, f"the last operation of {client.name}")
    ok, maybe = sum(client.ok for client in clients), sum(client.maybe for client in clients)
    require(min(client.ok for client in clients) > 0, "a clerk has no put that was OK")
    version = (await clients[0].get(lab_key(0)))[1] - base
    require(
        ok <= version <= ok + maybe, f"{version} versions after {ok} puts that were OK and {maybe} that may have been"
    )
    lab.check_history()
