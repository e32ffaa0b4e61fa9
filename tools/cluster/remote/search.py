"""The search for the peers of a running cluster. `RunningCluster` starts it.

**The rule**: files and options only say where to begin. Any peer names the controllers, the controllers name the groups, and
each group names its members. What a file says counts only where nobody answers.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import trio

from shardkv.client.router import Routing
from shardkv.ctrler import api
from shardkv.errors import Unavailable
from shardkv.peer.members import GroupMembers, members_at
from shardkv.peer.status import EmptyPeer, PeerStatus
from shardkv.raftlog.net.base import Denied, RpcClient
from shardkv.tools.cluster.remote.health import judge_group, reported_members
from shardkv.tools.cluster.remote.known_peers import KnownPeers
from shardkv.tools.cluster.remote.peer_calls import (
    PROBE_S,
    PeerRow,
    controller_client,
    peer_row,
    peer_statuses,
    running,
)

ROUTING_S = 2.0
"""How long the controllers may take to tell the configuration. They get twice as long if that may include an election."""


class ControllerView(NamedTuple):
    """What the controllers say, and the client that has reached them. `groups` has the addresses of all shard groups that
    they know, also of those outside the configuration."""

    client: api.ControllerClient
    routing: Routing
    overview: api.Overview
    groups: Mapping[int, Sequence[str]]


async def fetch_controller_view(client: api.ControllerClient, deadline_s: float) -> ControllerView:
    """Ask the controllers. Raises `Unavailable`."""
    routing, overview = await client.routing(deadline_s=deadline_s), await api.overview(client, deadline_s)
    known = {gid: tuple(peers.values()) for gid, peers in overview.peers.items()} | dict(routing.addresses)
    return ControllerView(client, routing, overview, {gid: there for gid, there in known.items() if gid})


class PeerSearch:
    """Asks every peer once, and keeps the answers. A `quick` search is for a caller that repeats it: it waits for no
    election, and peers may leave out absent shards."""

    def __init__(self, rpc: RpcClient, known: KnownPeers, *, quick: bool) -> None:
        self._rpc, self._known, self._quick = rpc, known, quick
        self.told: ControllerView | None = None
        """None if the controllers have no leader."""
        self.gids: list[int] = []
        """All groups that anybody names."""
        self._asked = {*known.paused, *known.elsewhere}
        self._denied: dict[str, str] = {}
        self.unresolved: dict[str, str] = {}
        """By address: why its DNS lookup has failed."""
        self.answers: dict[int, dict[int, tuple[str, PeerStatus]]] = {}
        """By group and number, as the peers name themselves; each with the address where it has answered."""
        self._named: dict[int, Sequence[str]] = {}
        """The addresses of each group, as the controllers know them; theirs, as another peer knows them."""
        self._cluster: str | None = None
        self.old: dict[str, PeerStatus] = {}
        """By address: the controllers in whose place newer ones answer."""
        self.empty: dict[tuple[int, int], tuple[str, EmptyPeer]] = {}
        """The peers without a disk, each with the address where it has said so."""
        self._committed: dict[tuple[int, str], GroupMembers | None] = {}
        """By group and address, for `_most_committed_peer`. None if that peer has not told them."""

    async def run(self, only: int | None) -> None:
        """Find the controllers, and then the members of all groups, or `only` of one."""
        known = self._known
        await self._ask([*(address for group in known.listed.values() for address in group.values()), *known.seeds])
        await self._find_controllers()
        await self._ask_controllers()
        self.gids = sorted({*self._named, *self.answers, *known.listed})
        await self._find_members(self.gids if only is None else [only])

    def require_answer(self) -> None:
        """If no peer has answered: raise `Denied` if one has refused, else `Unavailable` unless a file lists peers."""
        if not (self.answers or self.empty) and self._denied:
            raise Denied(next(iter(self._denied.values())))
        if not self.gids:
            raise Unavailable(
                f"no peer answers at {', '.join(self.unresolved.get(at, at) for at in self._known.seeds)}"
            )

    async def _ask(self, addresses: Iterable[str]) -> bool:
        """Ask at those that are new. Returns whether there were any."""
        new = {address: address for address in addresses if address not in self._asked}
        self._asked.update(new)
        denied: dict[str, str] = {}
        empty: dict[str, EmptyPeer] = {}
        with suppress(Denied):
            statuses = await peer_statuses(
                self._rpc, new, PROBE_S, denied, empty, held=self._quick, unresolved=self.unresolved
            )
            for address, status in statuses.items():
                self._cluster = self._cluster or status["cluster"]
                if status["cluster"] == self._cluster:  # another cluster may have got an old address
                    self._record_status(address, status)
        for address, one in sorted(empty.items()):
            self._cluster = self._cluster or one.cluster
            if one.cluster == self._cluster:
                self.empty[one.gid, one.peer] = address, one
                self._named.setdefault(one.gid, one.peers)
                self._named.setdefault(0, one.controllers)
        self._denied |= denied
        return bool(new)

    def _record_status(self, address: str, status: PeerStatus) -> None:
        """Renewed controllers have the names of the old ones, and greater incarnations."""
        answers = self.answers.setdefault(status["gid"], {})
        known = answers.setdefault(status["peer"], (address, status))
        if not status["gid"] and known[1]["incarnation"] != status["incarnation"]:
            old, answers[status["peer"]] = sorted((known, (address, status)), key=lambda one: one[1]["incarnation"])
            self.old[old[0]] = old[1]

    async def _find_controllers(self) -> None:
        """Ask all controllers that any peer names. Those that have answered may be old ones."""
        for _ in range(2):
            telling = [status for _, group in sorted(self.answers.items()) for _, status in group.values()]
            if telling:
                self._named[0] = telling[0]["controllers"]
            await self._ask(address for status in telling for address in status["controllers"])
        await self._find_members([0])

    async def _ask_controllers(self) -> None:
        group = judge_group(0, self.rows(0))
        addresses = [*dict.fromkeys(row["address"] for row in (group.leader, *running(group.rows)) if row)]
        if group.leader is not None or (addresses and not self._quick and not group.is_down):
            with suppress(Unavailable):
                self.told = await fetch_controller_view(
                    controller_client(self._rpc, addresses), ROUTING_S * (1 if self._quick else 2)
                )
                self._named |= self.told.groups

    async def _find_members(self, gids: Sequence[int]) -> None:
        """Look for the members that have not answered, wherever somebody says that they are."""
        while await self._ask(
            [address for gid in gids for address in self._addresses_to_try(gid)]
        ) or await self._ask_committed(gids):
            pass

    async def _ask_committed(self, gids: Sequence[int]) -> bool:
        """A status has the members at the end of a log. Ask for the committed ones, too. Returns whether any were missing."""

        async def ask(at: tuple[int, str]) -> None:
            self._committed[at] = (await members_at(self._rpc, at[0], [at[1]], PROBE_S)).get(at[1])

        new = [at for at in map(self._most_committed_peer, gids) if at[1] and at not in self._committed]
        async with trio.open_nursery() as nursery:
            for at in new:
                nursery.start_soon(ask, at)
        return bool(new)

    def _most_committed_peer(self, gid: int) -> tuple[int, str]:
        """The group, and the address of its peer that has committed the most; "" if none tells members."""
        telling = [
            (one["commit"], address) for address, one in self.answers.get(gid, {}).values() if one.get("members")
        ]
        return gid, max(telling, default=(0, ""))[1]

    def _remaining_peers(self, gid: int) -> dict[int, str]:
        """The committed members, and the peers that answer and are not known to be removed. With their addresses."""
        answers, agreed = self.answers[gid], self._committed.get(self._most_committed_peer(gid))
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

    def _addresses_to_try(self, gid: int) -> list[str]:
        answers = self.answers.get(gid, {})
        missing = {peer: address for peer, address in self._members(gid).items() if peer not in answers}
        told = [member for _, status in answers.values() for member in status.get("members", ())]
        hints = [address for peer, _, address, *_ in told if peer in missing and address]
        return [*hints, *filter(None, missing.values()), *self._named.get(gid, ())] if missing else []

    def _members(self, gid: int) -> dict[int, str]:
        """The members of a group, each with its most likely address. If no peer tells them, they are those of the file,
        or as many as the controllers have addresses."""
        listed = self._known.listed.get(gid, {})
        answered = [peer_row(gid, peer, *answer, None) for peer, answer in self.answers.get(gid, {}).items()]
        if (told := reported_members(answered, [*listed, *(row["peer"] for row in answered)])) is not None:
            members = self._remaining_peers(gid) | {member.peer: member.address or "" for member in told}
            return {peer: listed.get(peer) or address for peer, address in members.items()}
        heard = {peer: address for (group, peer), (address, _) in self.empty.items() if group == gid}
        heard |= {row["peer"]: row["address"] for row in answered}
        return dict(listed or enumerate(self._named.get(gid, ()))) | heard

    def rows(self, gid: int) -> list[PeerRow]:
        """The members of a group, and its removed peers that still answer."""
        known, members, answers = self._known, self._members(gid), self.answers.get(gid, {})
        rows = []
        for peer in sorted({*members, *answers}):
            address, status = answers.get(peer) or (members[peer], None)
            row = peer_row(gid, peer, address, status, self._denied.get(address))
            row["pid"] = known.pids.get(row["name"])
            if status is None and (gid, peer) in self.empty:
                row["address"], waiting = self.empty[gid, peer]
                row["state"] = waiting.state.value
            elif peer not in members:
                row["state"] = "removed"
            elif address in known.paused:
                row["state"] = "paused"
            elif status is None and row["name"] in known.pids and row["pid"] is None:
                row["state"] = "removed" if gid in known.retired and gid not in self._named else "dead"
            rows.append(row)
        return rows
