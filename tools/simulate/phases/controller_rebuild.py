"""The last phase of some worlds: the controllers are lost, often in the middle of a move, and new ones are rebuilt.

Meanwhile the clients go on, the network is as bad as in the first phase, and leaders crash. Then the old controllers
come back, raise their configuration number above that of the new ones, and try to move shards.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from random import Random
from typing import Any

import trio

from shardkv.client.api import Client, make_client
from shardkv.client.controller_caller import ControllerCaller
from shardkv.config import NO_OWNER_GID, ShardConfig
from shardkv.ctrler.api import rebuild
from shardkv.ctrler.config_store import (
    CLEANUP_KEY,
    CURRENT_CONFIG_KEY,
    CleanupRecord,
    config_key,
    pack_cleanup,
    pack_config,
    pack_past_config,
)
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.directory import server_names
from shardkv.ctrler.move_types import UnexpectedReply
from shardkv.ctrler.refusals import is_no_answer_refusal
from shardkv.errors import KvError, Refused
from shardkv.machine.group_machine import stored_epoch
from shardkv.machine.kv_machine import KvMachine, VersionedMachine
from shardkv.machine.shards import State
from shardkv.peer.standing import ControllerCheckIn, read_stored_epoch_and_shard_use
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.simulate.clients import RandomClient
from shardkv.tools.simulate.ledger import served_shards
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.simulate.parameters import SimParameters
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.network import RELIABLE
from shardkv.tools.testkit.sim_cluster.world import sub_rng

REBUILT_EVENT, REBUILT_MID_MOVE_EVENT = (
    "the controllers are rebuilt",
    "the controllers are rebuilt in the middle of a move",
)
OLD_CONTROLLERS_BACK_EVENT = "old controllers come back after a rebuild"
REBUILD_SEED_SHARE = 0.4
OLD_CONTROLLERS_MOVE_ATTEMPT_S = 3.0
"""How long the old controllers try to move a shard."""


class RebuildBroken(AssertionError):
    """A rebuild has given a wrong configuration, or somebody has obeyed the old controllers."""


def has_rebuild(params: SimParameters) -> bool:
    """Return whether the world `params` has drawn a rebuild of the controllers. It never has if a disk may be nearly
    full. `order` still skips the rebuild in a world with `ProceduresPhase`."""
    return not params.ends_nearly_full and sub_rng(params.seed, "trait", "rebuild").random() < REBUILD_SEED_SHARE


def copy_with_new_controllers(
    cluster: SimCluster, name: str = "new", *, renewed: bool = False, level: int = HIGHEST_LEVEL
) -> SimCluster:
    """Return a copy of `cluster` with the same groups, and three empty controller peers that are started on new hosts.
    With `renewed` they know that they come from `shardkv ctrl renew`; otherwise they just have empty disks."""
    new = copy(cluster)
    new._service, new._wrong_addresses, new._renewed = True, {}, renewed
    store = new.store = SimGroup(
        cluster._world, 0, 3, KvMachine, config=cluster._config, service=new._serve_controller, level=level
    )
    store.names = {peer: f"{old}-{name}" for peer, old in store.names.items()}
    store._watched, store._controllers = False, store._addresses
    store.start()
    return new


def group_addresses(cluster: SimCluster) -> dict[int, dict[str, str]]:
    """Return each group's addresses by peer name, as an operator would list them for a rebuild."""
    groups = cluster._groups.items()
    return {gid: dict(zip(server_names(gid, len(one.names)), one._addresses, strict=True)) for gid, one in groups}


class RebuildPhase:
    """The phase in which the controllers of a working cluster are lost and rebuilt. Call `rebuild`,
    `revive_old_controllers` and `use_new_controllers` in that order. They raise `RebuildBroken`."""

    def __init__(self, nemesis: Nemesis, clients: Sequence[RandomClient], rng: Random) -> None:
        self._nemesis = nemesis
        self._world = nemesis.world
        self._old = self._new = nemesis.cluster
        self._clients = clients
        self._rng = rng
        self._alive = sorted(self._old._groups.keys() - nemesis.gone)
        self._were_up: list[int] = []

    async def rebuild(self, on_loss: Callable[[], None]) -> None:
        """Crash the controllers, call `on_loss`, and rebuild them on new hosts. The move that is started before the
        crash can take long if clients overload slow disks."""
        controller = self._old._controller().controller
        config = (await controller.init_controller()).current
        async with trio.open_nursery() as nursery:
            for client in self._clients:
                nursery.start_soon(client.run)
            mid_move = await self._lose_controllers(controller, config)
            on_loss()
            self._new = copy_with_new_controllers(self._old)
            await self._check_join_refused(config)
            self._world.net.conditions = self._nemesis.params.net
            nursery.start_soon(self._crash_leaders)
            if self._rng.random() < 0.3:  # the old controllers come back early, and race with the rebuild
                self._old.store.start(*self._were_up)
            await self._retry_rebuild()
            nursery.cancel_scope.cancel()
        self._world.net.conditions = RELIABLE
        for group in (*map(self._old.group, self._alive), self._new.group(0)):
            group._controllers = self._new.store._addresses
        await self._wait_until_config_served()
        self._nemesis.record_event(REBUILT_MID_MOVE_EVENT if mid_move else REBUILT_EVENT)

    async def _lose_controllers(self, controller: Controller, config: ShardConfig) -> bool:
        """Crash all controllers, usually in the middle of a move that this starts. Return whether a shard was still
        moving."""
        shard = self._rng.randrange(len(config.shards))
        others = [gid for gid in self._alive if gid != config.shards[shard]]
        async with trio.open_nursery() as nursery:
            if others and self._rng.random() < 0.85:
                gid = self._rng.choice(others)
                nursery.start_soon(self._move_or_join, controller, config, shard, gid, nursery.cancel_scope)
                wanted = self._rng.choice(({State.STAGING}, {State.FROZEN}, {State.FROZEN}, set()))
                await self._world._until(lambda: bool(self._shard_states() & (wanted or {State.FROZEN})), 0.002)
                # An empty `wanted` stands for a random moment shortly after the freeze.
                await trio.sleep(0 if wanted else self._rng.uniform(0, 0.1))
            nursery.cancel_scope.cancel()
        store = self._old.store
        self._were_up = sorted(store.peers) if isinstance(store, SimGroup) else []
        store.crash()
        return bool(self._shard_states() & {State.STAGING, State.FROZEN})

    async def _move_or_join(
        self, controller: Controller, config: ShardConfig, shard: int, gid: int, scope: trio.CancelScope
    ) -> None:
        with suppress(KvError):
            if gid in config.groups:
                await controller.move(shard, gid)
            else:
                await controller.join({gid: self._old._servers(gid)})
        scope.cancel()

    def _shard_states(self) -> set[State]:
        leaders = [group.peers[peer] for group in map(self._old.group, self._alive) for peer in group.leaders()]
        return {state for leader in leaders for state in self._nemesis.shard_states(leader)}

    async def _check_join_refused(self, config: ShardConfig) -> None:
        """Check that the new, empty controllers refuse a first configuration once each group has contacted them. An
        operator who forgets the rebuild must not get a cluster of empty shards. The check is skipped on slow disks, and
        if the chosen group has all shards."""
        for gid in self._alive:
            group = self._old.group(gid)
            await group.wait_leader(float("inf"))
            await self._accepted_token_lists(group, self._new)
        gid = self._rng.choice(self._alive)
        # Skip the check on slow disks, where the controllers' leader that heard the groups may have been replaced. Also
        # skip it for a group that has all shards, because its join would hide no data.
        calm = self._nemesis.params.disk.commit_s[1] < self._nemesis.params.raft.election_min_s / 10
        if calm and len(await self._served_shards(gid)) < len(config.shards):
            with suppress(Refused):
                await self._new.controller_client().init({gid: self._old.group(gid)._addresses}, deadline_s=None)
                raise RebuildBroken(f"empty controllers let group {gid} join, after {config}")

    async def _accepted_token_lists(self, group: SimGroup, of: SimCluster) -> list[Any]:
        """Let the leader of `group` ask the controllers of the cluster `of` for tokens, and return the token lists that
        it accepts: one, or none. Raises `RebuildBroken` if it accepts those of empty controllers."""
        peer = await group.wait_leader(float("inf"))
        past = read_stored_epoch_and_shard_use(group.view(peer))
        controllers = ControllerCaller(self._world.net.rpc(of._client_host()), of.store._addresses, rng=self._rng)
        name = server_names(group._gid, len(group.names))[peer]
        address = group._address_of(peer) or ""
        taken: list[Any] = []
        with suppress(Refused):
            await ControllerCheckIn(controllers, group._gid, {name: address}, lambda: past, None).ask(taken.append, 1e6)
        if taken and past.had_shards and not stored_epoch(group.view(peer)):
            raise RebuildBroken(f"group {group._gid} takes the tokens of empty controllers")
        return taken

    async def _crash_leaders(self) -> None:
        for _ in range(self._rng.randrange(4)):
            await trio.sleep(self._rng.expovariate(1 / 0.2))
            group = self._rng.choice((self._new.group(0), self._old.group(self._rng.choice(self._alive))))
            for peer in group.leaders():
                group.crash(peer)
                group.start(peer)

    async def _retry_rebuild(self) -> None:
        """Run the rebuild until it succeeds. The first attempt may have a very short deadline, like an impatient
        operator who interrupts the command and repeats it."""
        client, lost = self._new.controller_client(), sorted(self._nemesis.gone)
        patience_s = self._rng.choice((0.05, 0.3, 60.0))
        while True:
            try:
                await rebuild(client, group_addresses(self._old), lost, patience_s)
                return
            except Refused as refusal:
                # With crashing leaders and a bad network, a group may well not answer. Any other refusal is a bug.
                if not is_no_answer_refusal(str(refusal)):
                    raise RebuildBroken(f"the rebuild is refused: {refusal}") from refusal
            except KvError:
                patience_s = 60.0

    async def _wait_until_config_served(self) -> ShardConfig:
        """Wait until each group serves what the new controllers say, and holds nothing else."""
        client = self._new.controller_client()
        while True:
            config = await client.query(deadline_s=None)
            if NO_OWNER_GID in config.shards or self._nemesis.gone & config.groups.keys():
                raise RebuildBroken(f"the rebuild has given up shards that a living group has: {config}")
            served = {gid: await self._served_shards(gid) for gid in self._alive}
            tidy = not self._shard_states() & {State.STAGING, State.FROZEN}
            if tidy and all(shards == set(config.shards_of(gid)) for gid, shards in served.items()):
                return config
            await trio.sleep(0.1)

    async def _served_shards(self, gid: int) -> set[int]:
        group = self._old.group(gid)
        peer = group.peers[await group.wait_leader(float("inf"))]
        assert isinstance(peer.machine, VersionedMachine)
        return served_shards(peer.machine, peer.node.view)

    async def revive_old_controllers(self) -> None:
        """Restart the old controllers, and check that no client or group obeys them. They first get a higher
        configuration number than the new ones, as after many changes that moved nothing."""
        config = await self._wait_until_config_served()
        rpc = self._world.net.rpc(self._old._client_host())
        kv = make_client(rpc, self._new.store._addresses, self._rng, deadline_s=None)
        router = kv._router
        await router.refresh()
        self._old.store.start(*self._were_up)
        controller = self._old._controller().controller
        ahead = await self._inflate_config_number(controller, config)
        shard = self._rng.randrange(len(config.shards))
        targets = [gid for gid in ahead.groups if gid != ahead.shards[shard]]
        with trio.move_on_after(OLD_CONTROLLERS_MOVE_ATTEMPT_S), suppress(KvError, UnexpectedReply):
            await (controller.move(shard, self._rng.choice(targets)) if targets else controller.init_controller())
        router._adopt_routing(await controller.query())
        if (await router.config()).num == ahead.num or await self._has_any_shard_moved(config):
            raise RebuildBroken(f"a client or a group has obeyed controllers that are older than {config}")
        if self._old._service and await self._accepted_token_lists(self._old.group(self._alive[0]), self._old):
            raise RebuildBroken("a peer takes the tokens of the old controllers")
        self._nemesis.record_event(OLD_CONTROLLERS_BACK_EVENT)

    async def _inflate_config_number(self, controller: Controller, config: ShardConfig) -> ShardConfig:
        groups = {gid: tuple(names) for gid, names in group_addresses(self._old).items() if gid in self._alive}
        ahead = ShardConfig(config.num + 1000, config.shards, groups)
        past = (await controller.records.past(1))._replace(config=ahead)
        for gid, addresses in group_addresses(self._old).items():
            await controller.directory.report(gid, addresses)
        records = {
            CLEANUP_KEY: pack_cleanup(CleanupRecord(ahead.num, frozenset())),
            config_key(ahead.num): pack_past_config(past),
        }
        for key, value in {**records, CURRENT_CONFIG_KEY: pack_config(ahead)}.items():
            while (stored := await controller.records.get(key))[0] != value:
                with suppress(KvError):
                    await controller.records.store.put(key, value, stored[1])
        return ahead

    async def _has_any_shard_moved(self, config: ShardConfig) -> bool:
        served = [await self._served_shards(gid) != set(config.shards_of(gid)) for gid in self._alive]
        return any(served) or bool(self._shard_states() & {State.STAGING, State.FROZEN})

    async def use_new_controllers(self) -> None:
        """Let the new controllers make one change, and switch the clients over to them."""
        self._old.store.crash()
        control = self._new.controller_client()
        config = await control.query(deadline_s=None)
        gid = self._rng.choice(self._alive)
        change = partial(control.move, self._rng.randrange(len(config.shards)), gid)
        if gid not in config.groups:
            change = partial(control.join, {gid: self._old.group(gid)._addresses})
        await change(deadline_s=None)
        await self._wait_until_config_served()
        self._old.store.start(*self._were_up)
        params = self._nemesis.params
        for client in self._clients:
            router = self._new.client()._router
            client.client = Client(router, deadline_s=None, sessions=params.sessions, resend=params.resend)
