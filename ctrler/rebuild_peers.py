"""Where a rebuild looks for the groups, when the operator's files and the peers that call may disagree.

The files may be old, so a peer's own report takes precedence. But a group that has left may still run, and call under a
number that another group has taken since. If the rebuild asked the wrong one, healthy shards would look lost.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import chain, combinations

from shardkv.ctrler.directory import GroupClientFactory
from shardkv.ctrler.groups import fetch_shard_statuses
from shardkv.ctrler.identities import GroupView, fetch_group_views
from shardkv.ctrler.request_types import PeerAddressesByGid
from shardkv.errors import Refused
from shardkv.shell import command


class RebuildPeers:
    """The peers that one run of a rebuild asks. `Rebuild` describes the arguments, and `group_at` makes a plain
    client."""

    def __init__(
        self,
        group_at: GroupClientFactory,
        named: PeerAddressesByGid,
        used_groups: PeerAddressesByGid,
        callers: Mapping[int, Collection[str]],
    ) -> None:
        self._group_at = group_at
        self._named = named
        self._used_groups = used_groups
        self._callers = callers
        self.hinted: dict[int, dict[str, str]] = {}
        """The addresses to which other groups have sent shards."""
        self._views: dict[int, dict[str, GroupView]] = {}
        """The latest answers that `require_one_group` has collected, as {gid: {address: view}}."""

    def gids(self) -> set[int]:
        """Return the numbers of all groups that are known by now."""
        return {*self._named, *self._used_groups, *self.hinted}

    def of(self, gid: int) -> dict[str, str]:
        """Return a group's {peer name: address}. A peer's own report overrides other sources, unless it is outdated."""
        outdated = self._outdated(gid)
        addresses = dict(self._named.get(gid) or self.hinted.get(gid, {}))
        for name, reported in self._used_groups.get(gid, {}).items():
            if reported not in outdated or addresses.get(name) in outdated:  # of two such addresses, it is the newer
                addresses[name] = reported
        return addresses

    def all_addresses(self, gid: int) -> tuple[str, ...]:
        """Return the addresses of `of`, and all that were named or reported for `gid`, even those that seem outdated:
        their peers may only be slow."""
        sources = (self.of(gid), self._used_groups.get(gid, {}), self._named.get(gid, {}))
        return tuple(dict.fromkeys(chain(*(source.values() for source in sources), self._callers.get(gid, ()))))

    def _outdated(self, gid: int) -> set[str]:
        """Return the addresses of `gid` that did not answer, and that no answering peer lists. The result is empty
        unless some peer has reported an identity or members."""
        views = self._views.get(gid, {})
        if not any(view.identity or view.members for view in views.values()):
            return set()
        return views.keys() - {at for view in views.values() if view.has_answered for at in view.addresses}

    async def require_one_group(self, gid: int) -> None:
        """Raise `Refused` if two different groups answer under the number `gid`. The peers are asked only if some known
        address is not in the operator's files."""
        addresses = set(self.all_addresses(gid))
        if addresses == set(self._named.get(gid, {}).values()):
            return
        views = self._views[gid] = await fetch_group_views(sorted(addresses), lambda at: self._group_at(gid, (at,)))

        async def describe(address: str) -> str:
            peers = [other for other, view in views.items() if view.is_same_group(views[address])]
            served = sum(row.state == "serving" for row in await fetch_shard_statuses(self._group_at(gid, (address,))))
            return f"one at {', '.join(peers)} serves {served or 'none'} of the shards"

        for one, other in combinations(views, 2):
            if views[one].is_same_group(views[other]) is False:
                raise Refused(
                    f"two groups have the number {gid}: {await describe(one)}, and {await describe(other)}. "
                    "Stop the one that is not in use, and try again"
                )

    def require_named_group(self, gid: int) -> None:
        """Raise `Refused` if the group that answers as `gid` shares no address with the one in the operator's files.
        Call this for a group that holds no copy of any shard."""
        named = sorted(self._named.get(gid, {}).values())
        if named and self._outdated(gid).issuperset(named):
            answering = [at for at, view in self._views[gid].items() if view.has_answered]
            raise Refused(
                f"group {gid} is silent at {', '.join(named)}, and the one at {', '.join(answering)} serves no shard. "
                "If the group has only moved, correct its addresses in cluster.toml. Otherwise the silent one may have the "
                f"missing shards: start it and stop the other, or add {command('', lost=[gid])}"
            )
