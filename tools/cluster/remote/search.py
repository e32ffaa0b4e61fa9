"""The search for the peers of a running cluster. `RunningCluster` starts it.

**The rule**: files and options only say where to begin. Any peer names the controllers, the controllers name the
groups, and each group names its members. What a file says counts only where nobody answers.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import trio

from shardkv.client.router import Routing
from shardkv.ctrler import api
from shardkv.errors import Unavailable
from shardkv.peer.members import GroupMembers, ask_peers_for_members
from shardkv.peer.status import DisklessPeerStatus, PeerStatus
from shardkv.raftlog.net.base import Denied, RpcClient
from shardkv.tools.cluster.remote.health import judge_group, reported_members
from shardkv.tools.cluster.remote.known_peers import KnownPeers
from shardkv.tools.cluster.remote.peer_calls import (
    STATUS_TIMEOUT_S,
    PeerRow,
    controller_client,
    peer_row,
    peer_statuses,
    running_peer_rows,
    runs_custom_machine,
)

ROUTING_TIMEOUT_S = 2.0
"""How long the controllers may take to return the configuration. They get twice as long if that may include an
election."""


class ControllerView(NamedTuple):
    """The controllers' view of the cluster, and the client that reached them. `groups` has the addresses of all shard
    groups that they know, including those outside the configuration."""

    client: api.ControllerClient
    routing: Routing
    overview: api.Overview
    groups: Mapping[int, Sequence[str]]


async def fetch_controller_view(client: api.ControllerClient, deadline_s: float) -> ControllerView:
    """Fetch the routing and the overview from the controllers. Raises `Unavailable`."""
    routing, overview = await client.routing(deadline_s=deadline_s), await api.fetch_overview(client, deadline_s)
    known = {gid: tuple(peers.values()) for gid, peers in overview.peers.items()} | dict(routing.addresses)
    return ControllerView(client, routing, overview, {gid: there for gid, there in known.items() if gid})


class PeerSearch:
    """One search for a cluster's peers, which asks each address once and keeps the answers. A `quick` search is for
    callers that poll: it does not wait for an election, and lets peers leave out absent shards."""

    def __init__(self, rpc: RpcClient, known: KnownPeers, *, quick: bool) -> None:
        self._rpc, self._known, self._quick = rpc, known, quick
        self.view: ControllerView | None = None
        """The controllers' view of the cluster, or None if they have no leader or did not answer."""
        self.gids: list[int] = []
        """The numbers of all groups that a file, a peer or the controllers have mentioned."""
        self._asked = {*known.paused, *known.elsewhere}
        self._denied: dict[str, str] = {}
        self.unresolved: dict[str, str] = {}
        """The DNS error for each address whose lookup failed."""
        self.answers: dict[int, dict[int, tuple[str, PeerStatus]]] = {}
        """The address and the status of each peer that answered, by the gid and the peer number that it reported."""
        self._named: dict[int, Sequence[str]] = {}
        """Each group's addresses according to the controllers (for group 0, another peer), or else to an empty peer."""
        self._cluster: str | None = None
        self.old: dict[str, PeerStatus] = {}
        """The statuses of outdated controllers that still answer although they were renewed, by address."""
        self.empty: dict[tuple[int, int], tuple[str, DisklessPeerStatus]] = {}
        """The address and the reply of each peer that has no disk, by (gid, peer number)."""
        self._committed: dict[tuple[int, str], GroupMembers | None] = {}
        """The committed members that a peer reported, by (gid, address), or None if it reported none. See
        `_most_committed_peer`."""

    async def run(self, only: int | None) -> None:
        """Find the controllers, and then the members of group `only`, or of all groups if that is None."""
        known = self._known
        await self._ask([*(address for group in known.listed.values() for address in group.values()), *known.seeds])
        await self._find_controllers()
        await self._ask_controllers()
        self.gids = sorted({*self._named, *self.answers, *known.listed})
        await self._find_members(self.gids if only is None else [only])

    def require_answer(self) -> None:
        """Raise if no peer has answered: `Denied` if one refused the handshake, or else `Unavailable`, unless a file
        lists peers."""
        if not (self.answers or self.empty) and self._denied:
            raise Denied(next(iter(self._denied.values())))
        if not self.gids:
            raise Unavailable(
                f"no peer answers at {', '.join(self.unresolved.get(at, at) for at in self._known.seeds)}"
            )

    async def _ask(self, addresses: Iterable[str]) -> bool:
        """Fetch the status from each of `addresses` that has not been asked yet. Return whether there was any such
        address."""
        new = {address: address for address in addresses if address not in self._asked}
        self._asked.update(new)
        denied: dict[str, str] = {}
        empty: dict[str, DisklessPeerStatus] = {}
        with suppress(Denied):
            statuses = await peer_statuses(
                self._rpc, new, STATUS_TIMEOUT_S, denied, empty, held=self._quick, unresolved=self.unresolved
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
        """Store a peer's answer. Renewed controllers reuse the old names, so if two share a name, keep the higher
        incarnation and put the other into `old`."""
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
        if runs_custom_machine(group.rows):  # it has the controllers' number, but no configuration
            return
        addresses = [*dict.fromkeys(row["address"] for row in (group.leader, *running_peer_rows(group.rows)) if row)]
        if group.leader is not None or (addresses and not self._quick and not group.is_down):
            with suppress(Unavailable):
                self.view = await fetch_controller_view(
                    controller_client(self._rpc, addresses), ROUTING_TIMEOUT_S * (1 if self._quick else 2)
                )
                self._named |= self.view.groups

    async def _find_members(self, gids: Sequence[int]) -> None:
        """Look for the members that have not answered, wherever somebody says that they are."""
        while await self._ask(
            [address for gid in gids for address in self._addresses_to_try(gid)]
        ) or await self._ask_committed(gids):
            pass

    async def _ask_committed(self, gids: Sequence[int]) -> bool:
        """Fetch the committed members of the groups `gids`, because a status has only the members at the end of a log.
        Return whether any peer had to be asked."""

        async def ask(at: tuple[int, str]) -> None:
            self._committed[at] = (await ask_peers_for_members(self._rpc, at[0], [at[1]], STATUS_TIMEOUT_S)).get(at[1])

        new = [at for at in map(self._most_committed_peer, gids) if at[1] and at not in self._committed]
        async with trio.open_nursery() as nursery:
            for at in new:
                nursery.start_soon(ask, at)
        return bool(new)

    def _most_committed_peer(self, gid: int) -> tuple[int, str]:
        """Return `gid` and the address of its peer with the highest commit index. The address is "" if no peer reports
        members."""
        telling = [
            (one["commit"], address) for address, one in self.answers.get(gid, {}).values() if one.get("members")
        ]
        return gid, max(telling, default=(0, ""))[1]

    def _remaining_peers(self, gid: int) -> dict[int, str]:
        """Return the addresses, by peer number, of the committed members and of the answering peers that are not known
        to be removed."""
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
        reported = [member for _, status in answers.values() for member in status.get("members", ())]
        hints = [address for peer, _, address, *_ in reported if peer in missing and address]
        return [*hints, *filter(None, missing.values()), *self._named.get(gid, ())] if missing else []

    def _members(self, gid: int) -> dict[int, str]:
        """Return the most likely address of each member of group `gid`. If no peer reports the members, use those in
        the file, or else one for each address that the controllers know."""
        listed = self._known.listed.get(gid, {})
        answered = [peer_row(gid, peer, *answer, None) for peer, answer in self.answers.get(gid, {}).items()]
        if (reported := reported_members(answered, [*listed, *(row["peer"] for row in answered)])) is not None:
            members = self._remaining_peers(gid) | {member.peer: member.address or "" for member in reported}
            return {peer: listed.get(peer) or address for peer, address in members.items()}
        heard = {peer: address for (group, peer), (address, _) in self.empty.items() if group == gid}
        heard |= {row["peer"]: row["address"] for row in answered}
        return dict(listed or enumerate(self._named.get(gid, ()))) | heard

    def rows(self, gid: int) -> list[PeerRow]:
        """Return the status rows of the members of group `gid`, and of its removed peers that still answer."""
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
