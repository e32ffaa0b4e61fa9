"""Find all peers of a cluster, and ask them how they are. `shardkv.tools.cluster.health` says what the answers mean.

The groups come from the controllers, and the members of a group from its peers. Files and options only say where to begin.
If something is wrong that a moment may put right, such as an election, a move or a lag, everybody is asked again, for
`PATIENCE_S`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import trio

from shardkv.client.router import Routing
from shardkv.errors import Unavailable
from shardkv.peer.status import PATIENCE_S, PeerStatus
from shardkv.places import split_name
from shardkv.raftlog.net.access import Token
from shardkv.raftlog.net.base import Denied, RpcClient
from shardkv.tools.cluster.copies import copy_text, running_elsewhere
from shardkv.tools.cluster.health import GroupHealth, Health, judge_group, members_told, unserved_shards
from shardkv.tools.cluster.peer_calls import PeerRow, controller_client, network, peer_row, peer_statuses, state_word
from shardkv.tools.failure import warn

if TYPE_CHECKING:
    from shardkv.tools.cluster.local import LocalCluster

ANSWER_S = 2.0
"""How long a peer may take to answer. It may be in another region, and a first call takes several round trips."""
ROUTING_S = 2.0
"""How long the controllers may take to tell the configuration."""
AGAIN_S = 0.1
"""The first pause between two rounds. Each further one is twice as long, up to half of `ANSWER_S`."""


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


async def survey_at(cluster: bytes, token: Token | None, seeds: Sequence[str]) -> Health:
    """How the cluster is of which some peers listen at `seeds`. Raises `Unavailable` if none of them answers, and
    `Denied` if none accepts the token."""
    async with network(cluster, token) as rpc:
        return await _settled(rpc, _Start(seeds))


async def survey(cluster: LocalCluster) -> Health:
    """How the cluster of a directory is. Raises `Denied` if no peer accepts the token."""
    manifest = cluster.manifest
    if elsewhere := await running_elsewhere(cluster):
        warn(copy_text(cluster, elsewhere))
    async with network(manifest.cluster, manifest.token) as rpc:
        return await _settled(rpc, replace(_start_of(cluster), elsewhere=frozenset(elsewhere.values())))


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
    )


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
        pause_s = min(2 * pause_s, ANSWER_S / 2)


class _Round:
    """Asks every peer once."""

    def __init__(self, rpc: RpcClient, start: _Start, goals: Mapping[int, int]) -> None:
        self._rpc = rpc
        self._start = start
        self._goals = goals
        self._asked = {start.listed[peer] for peer in start.paused}  # they would only use up the time
        self._asked |= start.elsewhere
        self._denied: dict[str, str] = {}
        self._answers: dict[int, dict[int, tuple[str, PeerStatus]]] = {}
        """By group and number, as the peers name themselves; each with the address where it has answered."""
        self._named: dict[int, Sequence[str]] = {}
        """The addresses of each group, as the controllers know them; theirs, as another peer knows them."""
        self._cluster: str | None = None

    async def run(self) -> Health:
        """See `survey_at`."""
        start = self._start
        await self._ask([*start.listed.values(), *start.seeds])
        if not self._answers and self._denied:
            raise Denied(next(iter(self._denied.values())))
        if not self._answers and not start.listed:
            raise Unavailable(f"no peer answers at {', '.join(start.seeds)}")
        await self._find_controllers()
        routing = await self._routing()
        configured = {} if routing is None else {gid: there for gid, there in routing.addresses.items() if gid}
        self._named |= configured
        gids = sorted({*self._named, *self._answers, *(gid for gid, _ in start.listed)})
        await self._find_members(gids)
        groups = {gid: judge_group(gid, self._rows(gid), self._goals.get(gid)) for gid in gids}
        known = routing is not None and routing.current.num > 0
        unused = frozenset(
            gid
            for gid, group in groups.items()
            if gid not in (0, *configured, *self._answers)
            and (not group.members or (known and all(state_word(row) == "silent" for row in group.rows)))
        )
        return Health(groups, routing, {} if routing is None else unserved_shards(routing, groups), unused)

    async def _ask(self, addresses: Iterable[str]) -> bool:
        """Ask at those that are new. Returns whether there were any."""
        new = {address: address for address in addresses if address not in self._asked}
        self._asked.update(new)
        denied: dict[str, str] = {}
        with suppress(Denied):
            for address, status in (await peer_statuses(self._rpc, new, ANSWER_S, denied)).items():
                self._cluster = self._cluster or status["cluster"]
                if status["cluster"] == self._cluster:  # another cluster may have got an old address
                    self._answers.setdefault(status["gid"], {}).setdefault(status["peer"], (address, status))
        self._denied |= denied
        return bool(new)

    async def _find_controllers(self) -> None:
        """The controllers know best where they are. If none has answered, the other peers may know."""
        for _ in range(2):
            telling = [status for _, group in sorted(self._answers.items()) for _, status in group.values()]
            if telling:
                self._named[0] = telling[0]["controllers"]
            if 0 not in self._answers:
                await self._ask(address for status in telling for address in status["controllers"])
        await self._find_members([0])

    async def _routing(self) -> Routing | None:
        if (leader := judge_group(0, self._rows(0)).leader) is not None:
            with suppress(Unavailable):
                return await controller_client(self._rpc, [leader["address"]]).routing(deadline_s=ROUTING_S)
        return None

    async def _find_members(self, gids: Sequence[int]) -> None:
        """Look for the members that have not answered, wherever somebody says that they are."""
        while await self._ask([address for gid in gids for address in self._hints(gid)]):
            pass

    def _hints(self, gid: int) -> list[str]:
        answers = self._answers.get(gid, {})
        missing = self._members(gid).keys() - answers.keys()
        told = [member for _, status in answers.values() for member in status.get("members", ())]
        hints = [address for peer, _, address, *_ in told if peer in missing and address]
        return [*hints, *self._named.get(gid, ())] if missing else []

    def _members(self, gid: int) -> dict[int, str]:
        """The members of a group, each with its most likely address. If no peer tells them, they are those of the file,
        or as many as the controllers have addresses."""
        listed = {peer: address for (group, peer), address in self._start.listed.items() if group == gid}
        answered = [peer_row(gid, peer, *answer, None) for peer, answer in self._answers.get(gid, {}).items()]
        if (told := members_told(answered)) is not None:
            return {member.peer: listed.get(member.peer) or member.address or "" for member in told}
        return (listed or dict(enumerate(self._named.get(gid, ())))) | {row["peer"]: row["address"] for row in answered}

    def _rows(self, gid: int) -> list[PeerRow]:
        start, members, answers = self._start, self._members(gid), self._answers.get(gid, {})
        rows = []
        for peer in sorted({*members, *answers}):
            address, status = answers.get(peer) or (members[peer], None)
            row = peer_row(gid, peer, address, status, self._denied.get(address))
            row["pid"] = start.pids.get((gid, peer))
            if peer not in members:
                row["state"] = "removed"
            elif (gid, peer) in start.paused:
                row["state"] = "paused"
            elif status is None and (gid, peer) in start.pids and row["pid"] is None:
                row["state"] = "removed" if gid in start.retired and gid not in self._named else "dead"
            rows.append(row)
        return rows
