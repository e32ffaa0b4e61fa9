"""The very last phase of some worlds: an operator's procedures overlap, on a new cluster of real peers.

Clients write all the time. In most rounds, shards move and a group replaces a peer, and an accident happens in the
middle: controllers or groups are lost, and are rebuilt and recovered; old machines boot again; or a second group takes
a gid that is in use. A recovery is given the copy with the longest log, so no acknowledged write may ever be lost.

A write to old machines is lost only if both their peers *and* the client fail to learn that they were given up. So each
side has a check of its own.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import product
from random import Random

import trio

from shardkv.client.router import ROUTING_REFRESH_INTERVAL_S, Routing
from shardkv.ctrler import api
from shardkv.ctrler.recovery import OtherRecovery
from shardkv.ctrler.refusals import NO_GROUP_LEFT_TEXT, is_no_answer_refusal
from shardkv.errors import KvError, Maybe, Refused, Unavailable
from shardkv.tools.recovery.copies import RecoverySource
from shardkv.tools.recovery.recovery import NoMember, Recovery
from shardkv.tools.simulate.duplicate_group import (
    DuplicateGroupAccepted,
    addresses_by_regular_peer_name,
    check_duplicate_refused,
    start_duplicate_group,
)
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.simulate.parameters import SimParameters
from shardkv.tools.simulate.phases.counter_clients import CounterClient, connect
from shardkv.tools.simulate.phases.deployment import POLL_S, Deployment, recovery_source_from_peer_disk
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.network import RELIABLE
from shardkv.tools.testkit.sim_cluster.world import sub_rng

PROCEDURES_SEED_SHARE = 0.5
"""The probability of this phase in a world with real peers."""
ACCIDENT_ROUNDS = 3
ABANDONED_PEER_EXIT_LIMIT_S = 10.0
"""The time within which a peer of an abandoned group must exit, if it can reach a controller that knows of that. It
allows six seconds, plus the time to finish a dial that began during a cut."""
CLIENT_LEARNS_PEER_LIMIT_S = 2 * ROUTING_REFRESH_INTERVAL_S + 3.0
"""The time within which an active client must learn of a new peer: the peer reports itself, and the client refreshes
every `ROUTING_REFRESH_INTERVAL_S`."""

LOSE_CONTROLLERS_ROUND, LOSE_GROUPS_ROUND, LOSE_GROUPS_AND_CTRLS_ROUND = (
    "the controllers are lost",
    "groups are lost",
    "groups are lost with the controllers",
)
DUPLICATE_GROUP_ROUND, OLD_MACHINES_BOOT_EVENT, NO_ACCIDENT_ROUND = (
    "a second group takes a number",
    "old machines boot again",
    "a peer is exchanged in peace",
)


class OperationBroken(AssertionError):
    """The error for an operator's procedure that is refused for no reason, or a cluster that trusts a peer or
    controller that it must not."""


def has_procedures_phase(params: SimParameters) -> bool:
    """Return whether the world `params` ends with `ProceduresPhase`. Only worlds over TCP can."""
    return params.tcp and sub_rng(params.seed, "trait", "operations").random() < PROCEDURES_SEED_SHARE


class ProceduresPhase:
    """The phase in which an operator handles several rounds of accidents while clients write. Creating it crashes the
    cluster of `nemesis`, and replaces it with a new one."""

    def __init__(self, nemesis: Nemesis, rng: Random) -> None:
        self._nemesis = nemesis
        self._world = world = nemesis.world
        self._rng = rng
        for host in sorted(world.net.hosts):
            world.net.hosts[host]._crash_peer()
            world.net.crash(host)
        world._disk_conditions = DiskConditions()
        self._deployment = site = Deployment(nemesis.cluster, rng)
        nemesis.cluster, nemesis.gone = site.cluster, site.lost
        self._rounds = rng.sample(
            (
                LOSE_CONTROLLERS_ROUND,
                LOSE_GROUPS_ROUND,
                LOSE_GROUPS_AND_CTRLS_ROUND,
                LOSE_GROUPS_AND_CTRLS_ROUND,
                DUPLICATE_GROUP_ROUND,
                NO_ACCIDENT_ROUND,
            ),
            ACCIDENT_ROUNDS,
        )
        self._programs: list[CounterClient] = []
        self._copies: dict[int, RecoverySource] = {}
        self._stack = ExitStack()
        self._duplicates: list[SimGroup] = []

    def steps(self) -> Iterator[tuple[str, Callable[[], Awaitable[None]]]]:
        """Yield the phase's steps in order, each as (what is true when it ends, async function)."""
        with self._stack:
            yield "a cluster for the operator's procedures is set up", self._set_up
            for what in self._rounds:
                yield f"the operator is done after {what}", partial(self._run_under_load, self._run_round, what)
                yield f"all programs work after {what}", self._check_all_clients_work
                if what in (LOSE_CONTROLLERS_ROUND, LOSE_GROUPS_ROUND, LOSE_GROUPS_AND_CTRLS_ROUND):
                    yield (
                        f"{OLD_MACHINES_BOOT_EVENT} and do no harm",
                        partial(self._run_under_load, self._boot_old_machines),
                    )
                    yield f"all programs work after {OLD_MACHINES_BOOT_EVENT}", self._check_all_clients_work

    async def _set_up(self) -> None:
        site = self._deployment
        gids = [site.add_group() for _ in range(2)]
        await site.controller_client().init({gid: site.cluster._servers(gid) for gid in gids}, deadline_s=None)
        for _ in range(2):
            await self._new_counter_client(site.controllers._addresses).write_all()

    def _new_counter_client(self, controllers: Sequence[str]) -> CounterClient:
        name = f"program{len(self._programs)}"
        self._programs.append(
            CounterClient(name, connect(self._deployment.cluster, controllers, self._rng), self._world.rng(name))
        )
        return self._programs[-1]

    async def _run_under_load(self, work: Callable[..., Awaitable[None]], *args: object) -> None:
        async with trio.open_nursery() as nursery:
            for program in self._programs[:2]:
                nursery.start_soon(program.run)
            await work(*args)
            nursery.cancel_scope.cancel()

    # --- a round -----------------------------------------------------------------------------------------------------

    async def _run_round(self, what: str) -> None:
        site, rng = self._deployment, self._rng
        lost = (
            rng.sample(site.live_gids(), rng.randint(1, len(site.live_gids())))
            if what in (LOSE_GROUPS_ROUND, LOSE_GROUPS_AND_CTRLS_ROUND)
            else []
        )
        renewed = what in (LOSE_CONTROLLERS_ROUND, LOSE_GROUPS_AND_CTRLS_ROUND)
        changed = site.cluster.group(rng.choice((0, *site.live_gids())))
        if what == DUPLICATE_GROUP_ROUND:
            await self._start_duplicate_group()
        moving, exchanging = trio.CancelScope(), trio.CancelScope()
        async with trio.open_nursery() as nursery:
            if what != NO_ACCIDENT_ROUND or rng.random() < 0.5:
                nursery.start_soon(self._move_shards, moving)
            nursery.start_soon(
                self._replace_peer, changed, exchanging, what in (NO_ACCIDENT_ROUND, DUPLICATE_GROUP_ROUND)
            )
            await trio.sleep(rng.uniform(0, 1.5))
            if lost or renewed:
                moving.cancel()
                # The replacement can never finish if its own group is about to be lost.
                if changed._gid in lost or (renewed and not changed._gid):
                    exchanging.cancel()
                await self._lose_and_recover(lost, renewed)
            moving.deadline = trio.current_time() + 1.0
        self._nemesis.record_event(f"operations: {what}")

    async def _move_shards(self, scope: trio.CancelScope) -> None:
        site, rng, control = self._deployment, self._rng, self._deployment.controller_client()
        with scope:
            while True:
                with suppress(KvError):
                    config, gid = await control.query(), rng.choice(site.live_gids())
                    if gid not in config.groups:
                        await control.join({gid: site.cluster._servers(gid)})
                    elif len(config.groups) > 1 and rng.random() < 0.2:
                        await control.leave([gid])
                    else:
                        await control.move(rng.randrange(len(config.shards)), gid)
                await trio.sleep(rng.uniform(0, 0.3))

    async def _replace_peer(self, group: SimGroup, scope: trio.CancelScope, no_accident: bool) -> None:
        """Replace the oldest peer of `group`, unless `scope` is cancelled. With `no_accident` (nothing is lost in this
        round), check that the clients learn of the new peer even if none of their calls fails."""
        with scope:
            await trio.sleep(self._rng.uniform(0, 1))
            address = await self._deployment.replace_oldest_peer(group)
            self._nemesis.record_event("operations: a peer is exchanged")
            if not no_accident:
                return
            with trio.move_on_after(CLIENT_LEARNS_PEER_LIMIT_S):
                while not all(address in program.known_addresses() for program in self._programs[:2]):
                    await trio.sleep(0.2)
                return
            # Clients need not know the peers of a group that is outside the configuration.
            if (
                not group._gid
                or group._gid in (await self._deployment.controller_client().query(deadline_s=None)).groups
            ):
                raise OperationBroken(
                    f"a program that works has not heard of {address} in {CLIENT_LEARNS_PEER_LIMIT_S:g} s"
                )

    async def _start_duplicate_group(self) -> None:
        """Start a second group with a gid that is in use, and check that the controllers refuse it. It keeps running
        through later rounds."""
        site = self._deployment
        while (routing := await site.controller_client().routing(deadline_s=None)).next is not None:
            await trio.sleep(POLL_S)
        gid = self._rng.choice(routing.current.shards)
        # Give the duplicate a peer number that the real group lacks. If empty controllers accept its address, no report
        # of the real group will then overwrite it and hide the bug.
        peers = max(site.cluster.group(gid).names) + 2
        twin = start_duplicate_group(site.cluster, gid, f"twin{len(self._duplicates)}", peers)
        self._duplicates.append(twin)
        await check_duplicate_refused(site.cluster, twin)

    # --- accidents ---------------------------------------------------------------------------------------------------

    async def _lose_and_recover(self, lost: Sequence[int], renewed: bool) -> None:
        site, rng = self._deployment, self._rng
        for group in map(site.cluster.group, lost):
            group.crash()
            copies = [
                recovery_source_from_peer_disk(group, peer, site.cluster._shards, self._stack)
                for peer in self._peers_with_state(group)
            ]
            self._copies[group._gid] = max(copies, key=lambda copy: copy.last)
            site.lost.add(group._gid)
        if renewed:
            self._wipe_abandoned_groups()
            site.replace_controllers(kept=rng.choice((0, 1, 1, 1, 3)))
        spare = [site.add_group()] if len(site.live_gids()) < 2 else []
        self._world.net.conditions = self._nemesis.params.net
        if renewed:
            await self._check_join_refused(rng.choice(spare or site.live_gids()))
            for twin in self._duplicates:  # its own peers may not know the new controllers, or be between two tries
                with suppress(KvError):
                    await site.controller_client().report(twin._gid, addresses_by_regular_peer_name(twin))
            await self._rebuild_controllers()
        await self._recover_lost_groups()
        self._world.net.conditions = RELIABLE
        given_up = (await api.fetch_repairs(site.controller_client(), None))[1]
        site.old += [(group, sorted(group.names)) for group in map(site.cluster.group, lost) if group._gid in given_up]
        for program in self._programs:
            if not self._can_find_controllers(program):
                program.kv = connect(site.cluster, site.controllers._addresses, rng)

    def _peers_with_state(self, group: SimGroup) -> list[int]:
        return [peer for peer, name in sorted(group.names.items()) if (name, "state") in self._world._disks]

    def _can_find_controllers(self, program: CounterClient) -> bool:
        """Return whether the client `program` knows the address of a current controller or of a peer in a live group.
        If not, the operator has to restart it."""
        site, known = self._deployment, program.known_addresses()
        return any(known & set(site.cluster.group(gid)._addresses) for gid in (0, *site.live_gids()))

    def _wipe_abandoned_groups(self) -> None:
        """Shut down the abandoned shard groups for good, as the manual demands before a rebuild: rebuilt controllers do
        not know that those groups were given up."""
        for group, _ in self._deployment.old:
            if group._gid:
                group.crash()
        self._deployment.old = [(group, peers) for group, peers in self._deployment.old if not group._gid]

    async def _check_join_refused(self, gid: int) -> None:
        """Check that renewed controllers refuse a first configuration with group `gid`, as when the operator forgets
        the rebuild."""
        with suppress(Refused):
            await self._deployment.controller_client().init(
                {gid: self._deployment.cluster._servers(gid)}, deadline_s=None
            )
            raise OperationBroken(f"renewed controllers let group {gid} join, and all keys look missing")

    async def _rebuild_controllers(self) -> None:
        site = self._deployment
        while True:
            groups, patience_s = site.addresses(sorted(site.cluster._groups)), self._rng.choice((0.3, 60.0, 60.0))
            try:
                await api.rebuild(site.controller_client(), groups, sorted(site.lost), patience_s)
                return
            except Refused as refusal:
                # On a bad network a group may well not answer. Any other refusal is a bug.
                if not is_no_answer_refusal(str(refusal)):
                    raise OperationBroken(f"the rebuild is refused: {refusal}") from refusal
            except KvError:
                continue

    async def _recover_lost_groups(self) -> None:
        """Run the recovery until the configuration contains no lost group. The command is sometimes interrupted and run
        again."""
        site, rng = self._deployment, self._rng
        while True:
            routing = await site.controller_client().routing(deadline_s=None)
            if not (lost := self._lost_groups_in(routing)):
                return
            others = routing.current.groups.keys() - site.lost
            # A spare group for the recovered shards. It is needed if no other group is left, and optional otherwise.
            to = [gid for gid in site.live_gids() if gid not in routing.current.groups][:1]
            copies = [self._copies[gid] for gid in lost]
            recovery = Recovery(
                site.controller_client(), lost, copies, silence_s=0.1, wall_ms=partial(self._world._wall_ms, "operator")
            )
            with trio.move_on_after(rng.choice((rng.uniform(0, 1), 60.0))), suppress(Maybe, Unavailable):
                targets: list[int] = []
                try:
                    if (plan := await recovery.plan()) is not None:
                        targets = to if not others or rng.random() < 0.5 else []
                        await recovery.carry_out(plan, site.addresses(targets))
                        self._nemesis.record_event("operations: a group is recovered")
                except OtherRecovery as other:  # right only if a lost group has joined or left meanwhile
                    if list(other.first.lost) == lost:
                        raise OperationBroken(f"the rerun of a recovery is refused: {other}") from other
                    await site.controller_client().cancel(other.first.id)
                except Refused as refusal:
                    if isinstance(refusal, NoMember):  # right only if that group's leave has ended meanwhile
                        is_right = refusal.gid not in self._lost_groups_in(await site.controller_client().routing())
                    elif others and not targets and NO_GROUP_LEFT_TEXT in str(refusal):
                        # Right only if the others have left meanwhile. The next run then names a group, as advised.
                        is_right = (await site.controller_client().routing()).current.groups.keys() <= site.lost
                    else:  # match the text, which is all that an operator has too
                        is_right = any(words in str(refusal) for words in ("again", "does not answer"))
                    if not is_right:
                        raise OperationBroken(f"the recovery of {lost} is refused: {refusal}") from refusal
            await trio.sleep(0.1)

    def _lost_groups_in(self, routing: Routing) -> list[int]:
        return sorted(self._deployment.lost & {*routing.current.groups, *(routing.next or routing.current).groups})

    # --- old machines ------------------------------------------------------------------------------------------------

    async def _boot_old_machines(self) -> None:
        """Boot the old machines, and check that they do no harm and that abandoned peers exit.

        At first the old groups are cut off from the current controllers, so a new client has to avoid them by itself.
        """
        site, rng = self._deployment, self._rng
        present = site.controllers._addresses
        given_up = [group for group, _ in site.old if group._gid]
        names = [name for group in given_up for name in group.names.values()]
        old = [one for group, _ in site.old if not group._gid for one in group._addresses if one not in present]
        addresses = rng.sample(old, len(old))
        addresses.insert(rng.choice((len(old), rng.randint(0, len(old)))), rng.choice(present))
        with self._world.cut(product(names, site.controllers.names.values())):
            for group, peers in site.old:
                site.boot(group, peers)
            await trio.sleep(2.0)
            await self._new_counter_client(addresses).write_all()
        with trio.move_on_after(ABANDONED_PEER_EXIT_LIMIT_S):
            while self._zombie_peers(given_up):
                await trio.sleep(POLL_S)
        if still_running := self._zombie_peers(given_up):
            raise OperationBroken(
                f"{still_running} still run, although they were given up, and know a controller of today"
            )
        self._nemesis.record_event(f"operations: {OLD_MACHINES_BOOT_EVENT}")

    def _zombie_peers(self, groups: Sequence[SimGroup]) -> list[str]:
        present = set(self._deployment.controllers._addresses)
        peers = [peer for group in groups for peer in group.peers.values()]
        return [peer.host.name for peer in peers if peer.replica and present & set(peer.replica.controllers())]

    # --- the checks after each step ----------------------------------------------------------------------------------

    async def _check_all_clients_work(self) -> None:
        """Check that the long-running clients can write all their keys, that a new client reads them all, and that no
        peer has died."""
        site = self._deployment
        await self._recover_lost_groups()  # a join of a group that was then lost may have waited at the controllers
        if self._duplicates:  # a program that is sent to one would hang, which hides the cause
            await self._check_no_twin_is_listed()
        for program in self._programs[:2]:
            await program.write_all()
        kv = connect(site.cluster, site.controllers._addresses, self._rng)
        for counter in (counter for program in self._programs for counter in program.counters):
            while True:
                with suppress(Unavailable):
                    await counter.read(kv)
                    break
        await self._check_no_twin_is_listed()
        for group in self._nemesis.groups():
            if group._died:
                raise OperationBroken(f"peers of group {group._gid} have ended: {group._died}")

    async def _check_no_twin_is_listed(self) -> None:
        routing = await self._deployment.controller_client().routing(deadline_s=None)
        for twin in self._duplicates:
            if twin._gid in routing.current.groups and set(twin._addresses) & set(routing.addresses[twin._gid]):
                raise DuplicateGroupAccepted(f"the controllers send clients to a second group {twin._gid}")
