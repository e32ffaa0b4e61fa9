"""Where a rebuild looks for the groups, when the operator's files and the peers that call may disagree.

The files may be old, so a peer's own word counts more. But a group that has left may still run, and call under a number
that another has got since. If the rebuild asked the wrong one, healthy shards would look lost.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import combinations

from shardkv.ctrler.directory import GroupOf
from shardkv.ctrler.groups import shard_statuses
from shardkv.ctrler.identities import GroupView, group_views
from shardkv.ctrler.request_types import Addresses
from shardkv.errors import Refused
from shardkv.shell import command


class RebuildPeers:
    """The peers that one run of a rebuild asks. `Rebuild` describes the arguments, and `group_at` makes a plain client."""

    def __init__(
        self, group_at: GroupOf, named: Addresses, used_groups: Addresses, callers: Mapping[int, Collection[str]]
    ) -> None:
        self._group_at = group_at
        self._named = named
        self._used_groups = used_groups
        self._callers = callers
        self.hinted: dict[int, dict[str, str]] = {}
        """The addresses to which other groups have sent shards."""
        self._views: dict[int, dict[str, GroupView]] = {}
        """What `require_one_group` has last heard at each address of a number."""

    def gids(self) -> set[int]:
        """Return the numbers of all groups that are known by now."""
        return {*self._named, *self._used_groups, *self.hinted}

    def of(self, gid: int) -> dict[str, str]:
        """Return a group's {peer name: address}."""
        outdated = self._outdated(gid)
        reported = {name: at for name, at in self._used_groups.get(gid, {}).items() if at not in outdated}
        return {**(self._named.get(gid) or self.hinted.get(gid, {})), **reported}

    def _outdated(self, gid: int) -> set[str]:
        """Return the addresses that are silent, and unknown to the peers that answer; none if no peer knows its group."""
        views = self._views.get(gid, {})
        if not any(view.identity or view.members for view in views.values()):
            return set()
        return views.keys() - {at for view in views.values() if view.has_answered for at in view.addresses}

    async def require_one_group(self, gid: int) -> None:
        """Raise `Refused` if two groups answer under this number. Ask only if some address is not in the files."""
        named = set(self._named.get(gid, {}).values())
        addresses = {*named, *self.of(gid).values(), *self._outdated(gid), *self._callers.get(gid, ())}
        if addresses == named:
            return
        views = self._views[gid] = await group_views(sorted(addresses), lambda at: self._group_at(gid, (at,)))

        async def describe(address: str) -> str:
            peers = [other for other, view in views.items() if view.is_same_group(views[address])]
            served = sum(row.state == "serving" for row in await shard_statuses(self._group_at(gid, (address,))))
            return f"one at {', '.join(peers)} serves {served or 'none'} of the shards"

        for one, other in combinations(views, 2):
            if views[one].is_same_group(views[other]) is False:
                raise Refused(
                    f"two groups have the number {gid}: {await describe(one)}, and {await describe(other)}. "
                    "Stop the one that is not in use, and try again"
                )

    def require_named_group(self, gid: int) -> None:
        """For a group that serves no shard, raise `Refused` if it shares no address with the one in the files."""
        named = sorted(self._named.get(gid, {}).values())
        if named and self._outdated(gid).issuperset(named):
            answering = [at for at, view in self._views[gid].items() if view.has_answered]
            raise Refused(
                f"group {gid} is silent at {', '.join(named)}, and the one at {', '.join(answering)} serves no shard. "
                f"The silent one may have the missing shards: start it and stop the other, or add {command('', lost=[gid])}. "
                "If the group has only moved, correct its addresses in cluster.toml"
            )
