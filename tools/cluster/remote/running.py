"""`RunningCluster`: the object from which commands get a cluster's controllers, members and peers.

    async with open_cluster(manifest) as cluster:
        await cluster.controllers.query(), await cluster.members(gid), await cluster.peers()

Each question searches only as far as it must (`shardkv.tools.cluster.remote.search`).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import cached_property

from shardkv.ctrler.api import ControllerClient
from shardkv.errors import Refused, Unavailable
from shardkv.peer.members import GroupMembers, find_members
from shardkv.raftlog.net.base import Denied, RpcClient
from shardkv.tools.cluster.errors import ClusterError
from shardkv.tools.cluster.files.manifest import Manifest
from shardkv.tools.cluster.remote.known_peers import KnownPeers
from shardkv.tools.cluster.remote.peer_calls import (
    PeerRow,
    open_rpc_client,
    peer_statuses,
    request_peer_shutdown,
    runs_custom_machine,
)
from shardkv.tools.cluster.remote.search import PeerSearch

CONTROLLERS_TIMEOUT_S = 5.0
"""How long `serving_peers` waits for the controllers."""


@asynccontextmanager
async def open_cluster(where: KnownPeers | Manifest) -> AsyncIterator[RunningCluster]:
    """Open a TCP client for the cluster that `where` describes, and yield it as a `RunningCluster`. Nothing is sent
    before the first query."""
    async with open_rpc_client(where.cluster, where.token) as rpc:
        yield RunningCluster(rpc, KnownPeers.of(where) if isinstance(where, Manifest) else where)


@dataclass
class RunningCluster:
    """A cluster as seen over the network `rpc`. Any one of the `known` peers is enough to find the others."""

    rpc: RpcClient
    known: KnownPeers

    @cached_property
    def controllers(self) -> ControllerClient:
        """The client of the controllers. It finds them as a program's client does, and the highest epoch wins."""
        return ControllerClient(self.rpc, self.known.contacts)

    async def search(self, only: int | None = None, *, quick: bool = False) -> PeerSearch:
        """Search for the cluster's peers, and return the finished `PeerSearch`. `only` restricts the search to one
        gid."""
        search = PeerSearch(self.rpc, self.known, quick=quick)
        await search.run(only)
        return search

    async def members(self, gid: int) -> GroupMembers | None:
        """Return the committed members of group `gid`, or None if no peer reports them. The rest of the cluster is
        asked only if the group's listed addresses lead to no majority."""
        found = await find_members(self.rpc, gid, self.known.listed.get(gid, {}).values())
        if found is not None and 2 * len(found.reached & {*found.membership.voting}) > len(found.membership.voting):
            return found
        there = [row["address"] for row in (await self.search(gid)).rows(gid) if "role" in row]
        if found is not None and set(there) <= {found.addresses[peer] for peer in found.reached}:
            return found
        return await find_members(self.rpc, gid, there)

    async def peers(self) -> list[PeerRow]:
        """Return the status rows of the members of all groups that can be found. Raises the errors of
        `PeerSearch.require_answer`."""
        found = await self.search()
        found.require_answer()
        return [row for gid in found.gids for row in found.rows(gid) if row["state"] != "removed"]

    async def serving_peers(self, *, with_seeds: bool = False) -> list[PeerRow]:
        """Like `peers`, but only for the controllers and the groups of the configuration, plus the seeds' groups if
        `with_seeds` is set. Raises `Unavailable` rather than leave out a group, for example if the controllers do not
        answer."""
        try:
            gids = {0, *(await self.controllers.routing(deadline_s=CONTROLLERS_TIMEOUT_S)).addresses}
        except Refused:
            # A group with a user's own state machine has no configuration, and is all there is.
            if with_seeds and runs_custom_machine(rows := await self.peers()):
                return rows
            raise
        rows = await self.peers()
        gids |= {row["gid"] for row in rows if with_seeds and row["address"] in self.known.seeds}
        if missing := gids - {row["gid"] for row in rows}:
            raise Unavailable(f"the controllers have not said where group {min(missing)} is: see `shardkv status`")
        return [row for row in rows if row["gid"] in gids]

    async def addresses(self) -> dict[str, str]:
        """Return the address of each peer, by name. A silent peer is left out if another one answers at its address."""
        found = await self.search()
        rows = [row for gid in found.gids for row in found.rows(gid) if row["address"]]
        taken = {row["address"] for row in rows if "role" in row}
        return {row["name"]: row["address"] for row in rows if "role" in row or row["address"] not in taken}

    async def stop(self, addresses: Mapping[str, str]) -> list[str]:
        """Ask the peers in `addresses` to shut down. Returns the names of those that have accepted; they may still take
        a moment. Raises `ClusterError` if one has refused."""
        left = {
            name: address for name, address in addresses.items() if not await request_peer_shutdown(self.rpc, address)
        }
        why: dict[str, str] = {}
        with suppress(Denied):
            answering = await peer_statuses(self.rpc, left, denied=why)
            why |= dict.fromkeys(answering, "this needs a token with the role admin")
        if why:
            raise ClusterError(f"not stopped: {', '.join(sorted(why))}: {why[min(why)]}")
        return [name for name in addresses if name not in left]
