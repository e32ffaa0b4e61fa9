"""Find all peers of a cluster, and ask them how they are. `shardkv.tools.cluster.remote.health` says what the answers mean.

The groups come from the controllers, and the members of a group from its peers. Files and options only say where to begin.
If something is wrong that a moment may put right, such as an election, a move or a lag, everybody is asked again, for
`PATIENCE_S`. At the end a client reads each shard, as a program would.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from random import SystemRandom
from typing import TYPE_CHECKING

import trio

from shardkv.client.api import make_client
from shardkv.client.controller_caller import ALL_S
from shardkv.client.in_flight import call_each
from shardkv.client.router import Routing
from shardkv.ctrler import api
from shardkv.ctrler.repairs import Repairs
from shardkv.errors import KvError, Unavailable
from shardkv.peer.members import GroupMembers, members_at
from shardkv.peer.status import PATIENCE_S, EmptyPeer, PeerStatus
from shardkv.places import peer_name, read_contact, split_name
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.base import Denied, RpcClient
from shardkv.tools.cluster.copies import copy_text, running_elsewhere
from shardkv.tools.cluster.remote.health import GroupHealth, Health, judge_group, members_told, unserved_shards
from shardkv.tools.cluster.remote.peer_calls import (
    PROBE_S,
    PeerRow,
    controller_client,
    network,
    peer_row,
    peer_statuses,
    running,
    state_word,
)
from shardkv.tools.cluster.remote.unfinished import Situation, Step, unfinished
from shardkv.tools.common.failure import warn

if TYPE_CHECKING:
    from shardkv.tools.cluster.local import LocalCluster

ROUTING_S = 2.0
"""How long the controllers may take to tell the configuration."""
AGAIN_S = 0.1
"""The first pause between two rounds. Each further one is twice as long, up to half of `PROBE_S`."""

Groups = Mapping[int, Sequence[str]]
"""The addresses of groups, by gid."""


@dataclass(frozen=True)
class _Start:
    """What is known before anybody is asked. A peer is (gid, number)."""

    seeds: Sequence[str] = ()
    listed: Mapping[tuple[int, int], str] = field(default_factory=dict)
    """The addresses in `cluster.toml`."""
    pids: Mapping[tuple[int, int], int | None] = field(default_factory=dict)
    """Of the peers that `shardkv up` runs here. None if there is no such process."""
    paused: frozenset[tuple[int, int]] = frozenset()
    retired: frozenset[int] = frozenset()
    """The groups that `shardkv group remove` has stopped."""
    elsewhere: frozenset[str] = frozenset()
    """The addresses of peers that run from another copy of the directory. Those of this one are dead."""
    situation: Situation = field(default_factory=Situation)
    """What the directory shows."""


async def survey_at(cluster: bytes, token: Token | None, seeds: Sequence[str]) -> Health:
    """How the cluster is of which some peers listen at `seeds`. Raises `Unavailable` if none of them answers, and
    `Denied` if none accepts the token."""
    async with network(cluster, token) as rpc:
        health = await _settled(rpc, _Start(seeds))
        return await _read_shards(rpc, [row["address"] for row in health.groups[0].members if row["address"]], health)


async def survey(cluster: LocalCluster) -> Health:
    """How the cluster of a directory is. Raises `Denied` if no peer accepts the token."""
    manifest = cluster.manifest
    if elsewhere := await running_elsewhere(cluster):
        warn(copy_text(cluster, elsewhere))
    async with network(manifest.cluster, manifest.token) as rpc:
        health = await _settled(rpc, replace(_start_of(cluster), elsewhere=frozenset(elsewhere.values())))
        return await _read_shards(rpc, read_contact(cluster.folder)[0], health)


async def left_to_do(cluster: LocalCluster, *, is_up: bool) -> list[Step]:
    """What is unfinished after `shardkv up`. If the cluster `is_up`, all groups lead. It asks only the controllers."""
    manifest, situation = cluster.manifest, cluster._situation()
    async with network(manifest.cluster, manifest.token) as rpc:
        with suppress(KvError):  # then the directory must do
            if 0 not in situation.down:
                _, _, situation = await _told_by(controller_client(rpc, manifest.controllers), situation)
    leading = situation.groups if is_up else frozenset()
    steps = unfinished(replace(situation, leading=leading, running=frozenset(cluster.running())))
    return [step for step in steps if step.is_due or not is_up]


async def survey_group(cluster: LocalCluster, gid: int) -> GroupHealth:
    """How one group is; `GroupHealth.survives` says whether it can do without a peer. It waits for no other group. Raises
    `Unavailable` if neither the directory nor the controllers know the group."""
    manifest = cluster.manifest
    async with network(manifest.cluster, manifest.token) as rpc:
        groups = (await _settled(rpc, _start_of(cluster), gid)).groups
    if gid not in groups:
        raise Unavailable(f"no peer of group {gid} is known")
    return groups[gid]


def _start_of(cluster: LocalCluster) -> _Start:
    manifest, addresses = cluster.manifest, cluster.addresses()
    names = {peer: name for name in addresses if (peer := split_name(name)) is not None}
    processes = {peer: cluster.process(name) for peer, name in names.items() if manifest.local}
    return _Start(
        listed={peer: addresses[name] for peer, name in names.items()},
        pids={peer: process.pid() for peer, process in processes.items()},
        paused=frozenset(peer for peer, process in processes.items() if process.is_paused()),
        retired=frozenset(gid for gid, group in manifest.groups.items() if not group.active),
        situation=cluster._situation(),
    )


async def _read_shards(rpc: RpcClient, controllers: Sequence[str], health: Health) -> Health:
    """Add the shards that a new client with these `controllers` cannot read, though a group serves them. Peers are found in
    more ways than a client has: it knows only the addresses that the controllers tell."""
    routing = health.routing
    if routing is None or not routing.current.num:
        return health
    kv = make_client(rpc, controllers, SystemRandom(), deadline_s=ALL_S + PATIENCE_S + health.election_s())
    failed: dict[int, str] = {}

    async def read(shard: int) -> None:
        gid = routing.current.shards[shard]
        if gid not in failed:  # or many shards would take many deadlines
            try:
                await kv._page(shard, b"", b"", 1)
            except KvError as error:
                failed.setdefault(gid, str(error))
                raise
            if kv._router._routing is not None and kv._router._routing.age < routing.age:
                failed[gid] = f"the controllers at {', '.join(controllers)} are old ones"
        if gid in failed:
            raise Unavailable(failed[gid])

    served = [shard for shard in range(len(routing.current.shards)) if shard not in health.unserved]
    unreadable = {shard: str(found) for shard, found in (await call_each(served, read)).items() if found is not None}
    unserved = health.unserved | {shard: routing.current.shards[shard] for shard in unreadable}
    return replace(health, unserved=dict(sorted(unserved.items())), unreadable=unreadable)


async def _told_by(client: api.ControllerClient, situation: Situation) -> tuple[Routing, Groups, Situation]:
    """The configuration, the groups that the controllers know, and the situation with what they know of it. Raises
    `Unavailable`."""
    routing = await client.routing(deadline_s=ROUTING_S)
    overview, (made, retired) = await api.overview(client, ROUTING_S), await api.repairs(client, ROUTING_S)
    known = {gid: tuple(peers.values()) for gid, peers in overview.peers.items()} | dict(routing.addresses)
    told = replace(
        situation,
        num=routing.current.num,
        due=overview.due,
        members=frozenset(routing.addresses),
        left_out=Repairs(made=tuple(made)).left_out,
        retired=frozenset(retired),
        nameless=overview.nameless,
    )
    return routing, {gid: there for gid, there in known.items() if gid}, told


async def _settled(rpc: RpcClient, start: _Start, only: int | None = None) -> Health:
    """Ask until nothing is wrong that may pass, or for `PATIENCE_S`. Followers get that long to reach the first commit index
    that their leader tells. A shard is not served if it was not in any round."""
    goals: dict[int, int] = {}
    unserved: set[int] | None = None
    until, longer_s, pause_s = trio.current_time() + PATIENCE_S, 0.0, AGAIN_S
    while True:
        last = trio.current_time() >= until + longer_s
        health = await _Round(rpc, start, goals).run()
        longer_s = max(longer_s, health.election_s())
        if health.routing is not None:
            unserved = set(health.unserved) if unserved is None else unserved & health.unserved.keys()
            health = replace(health, unserved={shard: health.unserved[shard] for shard in sorted(unserved)})
        for gid, group in health.groups.items():
            if gid not in goals and group.leader is not None:
                goals[gid] = group.leader["commit"]
                until, last = trio.current_time() + PATIENCE_S, False
        watched = health if only is None else health.groups.get(only, health)
        if last or not watched.may_settle():
            return health
        await trio.sleep_until(min(until + longer_s, trio.current_time() + pause_s))
        pause_s = min(2 * pause_s, PROBE_S / 2)


class _Round:
    """Asks every peer once."""

    def __init__(self, rpc: RpcClient, start: _Start, goals: Mapping[int, int]) -> None:
        self._rpc = rpc
        self._start = start
        self._goals = goals
        self._listed: dict[int, dict[int, str]] = {}
        for (gid, peer), address in start.listed.items():
            self._listed.setdefault(gid, {})[peer] = address
        self._asked = {start.listed[peer] for peer in start.paused}  # they would only use up the time
        self._asked |= start.elsewhere
        self._denied: dict[str, str] = {}
        self._answers: dict[int, dict[int, tuple[str, PeerStatus]]] = {}
        """By group and number, as the peers name themselves; each with the address where it has answered."""
        self._named: dict[int, Sequence[str]] = {}
        """The addresses of each group, as the controllers know them; theirs, as another peer knows them."""
        self._cluster: str | None = None
        self._old: dict[str, PeerStatus] = {}
        """By address: the controllers in whose place newer ones answer."""
        self._empty: dict[tuple[int, int], tuple[str, EmptyPeer]] = {}
        """The peers without a disk, each with the address where it has said so."""
        self._committed: dict[tuple[int, str], GroupMembers | None] = {}
        """By group and address, for `_best`. None if that peer has not told them."""

    async def run(self) -> Health:
        """See `survey_at`."""
        start = self._start
        await self._ask([*start.listed.values(), *start.seeds])
        if not (self._answers or self._empty) and self._denied:
            raise Denied(next(iter(self._denied.values())))
        if not (self._answers or self._empty or start.listed):
            raise Unavailable(f"no peer answers at {', '.join(start.seeds)}")
        await self._find_controllers()
        routing, configured, situation = await self._routing()
        self._named |= configured
        gids = sorted({*self._named, *self._answers, *(gid for gid, _ in (*start.listed, *self._empty))})
        await self._find_members(gids)
        groups = {gid: judge_group(gid, self._rows(gid), self._goals.get(gid)) for gid in gids}
        known = routing is not None and routing.current.num > 0
        in_use = {0, *configured, *self._answers}
        silent = {gid for gid, group in groups.items() if all(state_word(row) == "silent" for row in group.rows)}
        unused = frozenset(
            gid
            for gid, group in groups.items()
            if gid not in in_use and (not group.members or (gid in silent and (known or gid in start.retired)))
        )
        health = Health(groups, routing, {} if routing is None else unserved_shards(routing, groups), unused)
        health = replace(health, empty={peer_name(*peer): one.why for peer, (_, one) in sorted(self._empty.items())})
        return replace(health, steps=unfinished(self._completed(situation, health)))

    def _completed(self, told: Situation, health: Health) -> Situation:
        """Add what the peers show. A later rebuild forgets that a group was given up, but its peers still claim shards."""
        groups = {
            gid: group
            for gid, group in health.groups.items()
            if gid == 0 or gid in told.members or gid not in self._start.retired
        }
        answering = running(row for group in health.groups.values() for row in group.rows)
        claim = {row["gid"] for row in answering if row["gid"] and any(one[1] == "serving" for one in row["shards"])}
        given_up = told.retired | (claim - told.members if told.num else set())
        down = frozenset(gid for gid, group in groups.items() if group.is_down)
        dead = {gid for gid in down if any(row["state"] == "dead" for row in groups[gid].rows)}
        returned = {address: peer_name(0, status["peer"]) for address, status in self._old.items()}
        empty = [row for row in health.rows if row["state"] == "empty"]
        returned |= {row["address"]: row["name"] for row in (*answering, *empty) if row["gid"] in given_up}
        return replace(
            told,
            has_a_past=told.has_a_past or (bool(claim) and not told.local),
            groups=frozenset(groups),
            leading=frozenset(gid for gid, group in groups.items() if group.leader is not None),
            stopped=frozenset(dead - told.down - told.retired - told.left_out),
            down=told.down & down if told.local else down,
            controllers={row["name"]: row["address"] for row in groups[0].members},
            running=frozenset(row["name"] for row in answering),
            empty=frozenset(row["name"] for row in empty),
            returned=returned,
        )

    async def _ask(self, addresses: Iterable[str]) -> bool:
        """Ask at those that are new. Returns whether there were any."""
        new = {address: address for address in addresses if address not in self._asked}
        self._asked.update(new)
        denied: dict[str, str] = {}
        empty: dict[str, EmptyPeer] = {}
        with suppress(Denied):
            for address, status in (await peer_statuses(self._rpc, new, PROBE_S, denied, empty, held=True)).items():
                self._cluster = self._cluster or status["cluster"]
                if status["cluster"] == self._cluster:  # another cluster may have got an old address
                    self._note(address, status)
        for address, one in sorted(empty.items()):
            self._cluster = self._cluster or one.cluster
            if one.cluster == self._cluster:
                self._empty[one.gid, one.peer] = address, one
                self._named.setdefault(one.gid, one.peers)
                self._named.setdefault(0, one.controllers)
        self._denied |= denied
        return bool(new)

    def _note(self, address: str, status: PeerStatus) -> None:
        """Renewed controllers have the names of the old ones, and greater incarnations."""
        answers = self._answers.setdefault(status["gid"], {})
        known = answers.setdefault(status["peer"], (address, status))
        if not status["gid"] and known[1]["incarnation"] != status["incarnation"]:
            old, answers[status["peer"]] = sorted((known, (address, status)), key=lambda one: one[1]["incarnation"])
            self._old[old[0]] = old[1]

    async def _find_controllers(self) -> None:
        """The controllers know best where they are. If none has answered, the other peers may know."""
        for _ in range(2):
            telling = [status for _, group in sorted(self._answers.items()) for _, status in group.values()]
            if telling:
                self._named[0] = telling[0]["controllers"]
            asked = [status for status in telling if not status["gid"]]
            if len({frozenset(status["controllers"]) for status in asked}) != 1:  # none, or old ones among them
                await self._ask(address for status in asked or telling for address in status["controllers"])
        await self._find_members([0])

    async def _routing(self) -> tuple[Routing | None, Groups, Situation]:
        """What the controllers say."""
        if (leader := (controllers := judge_group(0, self._rows(0))).leader) is not None:
            addresses = dict.fromkeys(row["address"] for row in (leader, *running(controllers.rows)))
            with suppress(Unavailable):
                return await _told_by(controller_client(self._rpc, [*addresses]), self._start.situation)
        return None, {}, replace(self._start.situation, members=frozenset())

    async def _find_members(self, gids: Sequence[int]) -> None:
        """Look for the members that have not answered, wherever somebody says that they are."""
        while await self._ask([address for gid in gids for address in self._hints(gid)]) or await self._ask_committed(
            gids
        ):
            pass

    async def _ask_committed(self, gids: Sequence[int]) -> bool:
        """A status has the members at the end of a log. Ask for the committed ones, too. Returns whether any were missing."""

        async def ask(at: tuple[int, str]) -> None:
            self._committed[at] = (await members_at(self._rpc, at[0], [at[1]], PROBE_S)).get(at[1])

        new = [at for at in map(self._best, gids) if at[1] and at not in self._committed]
        async with trio.open_nursery() as nursery:
            for at in new:
                nursery.start_soon(ask, at)
        return bool(new)

    def _best(self, gid: int) -> tuple[int, str]:
        """The group, and the address of its peer that has committed the most; "" if none tells members."""
        telling = [
            (one["commit"], address) for address, one in self._answers.get(gid, {}).values() if one.get("members")
        ]
        return gid, max(telling, default=(0, ""))[1]

    def _not_removed(self, gid: int) -> dict[int, str]:
        """The committed members, and the peers that answer and are not known to be removed. With their addresses."""
        answers, agreed = self._answers[gid], self._committed.get(self._best(gid))
        if agreed is None:
            return {peer: address for peer, (address, _) in answers.items()}
        members = agreed.membership
        # If all that the statuses tell is committed, a member that they lack was added since, and is not being removed.
        is_newer = all(status["last"][1] <= agreed.commit for _, status in answers.values() if status.get("members"))
        return {peer: agreed.addresses.get(peer, "") for peer in members.peers if peer in answers or not is_newer} | {
            peer: address
            for peer, (address, status) in answers.items()
            if peer >= members.next_id and members.is_near(status["incarnation"])
        }

    def _hints(self, gid: int) -> list[str]:
        answers = self._answers.get(gid, {})
        missing = {peer: address for peer, address in self._members(gid).items() if peer not in answers}
        told = [member for _, status in answers.values() for member in status.get("members", ())]
        hints = [address for peer, _, address, *_ in told if peer in missing and address]
        return [*hints, *filter(None, missing.values()), *self._named.get(gid, ())] if missing else []

    def _members(self, gid: int) -> dict[int, str]:
        """The members of a group, each with its most likely address. If no peer tells them, they are those of the file,
        or as many as the controllers have addresses."""
        listed = self._listed.get(gid, {})
        answered = [peer_row(gid, peer, *answer, None) for peer, answer in self._answers.get(gid, {}).items()]
        if (told := members_told(answered)) is not None:
            members = self._not_removed(gid) | {member.peer: member.address or "" for member in told}
            return {peer: listed.get(peer) or address for peer, address in members.items()}
        heard = {peer: address for (group, peer), (address, _) in self._empty.items() if group == gid}
        heard |= {row["peer"]: row["address"] for row in answered}
        return (listed or dict(enumerate(self._named.get(gid, ())))) | heard

    def _rows(self, gid: int) -> list[PeerRow]:
        start, members, answers = self._start, self._members(gid), self._answers.get(gid, {})
        rows = []
        for peer in sorted({*members, *answers}):
            address, status = answers.get(peer) or (members[peer], None)
            row = peer_row(gid, peer, address, status, self._denied.get(address))
            row["pid"] = start.pids.get((gid, peer))
            if status is None and (gid, peer) in self._empty:
                row["state"], row["address"] = "empty", self._empty[gid, peer][0]
            elif peer not in members:
                row["state"] = "removed"
            elif (gid, peer) in start.paused:
                row["state"] = "paused"
            elif status is None and (gid, peer) in start.pids and row["pid"] is None:
                row["state"] = "removed" if gid in start.retired and gid not in self._named else "dead"
            rows.append(row)
        return rows
