"""The groups' addresses and identities (the records `addresses/<gid>`), and the clients that are made from them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from hashlib import blake2b

import trio

from shardkv.client.group_caller import ATTEMPT_TIMEOUT_S
from shardkv.config import MAX_SERVERS_PER_GROUP, ShardConfig
from shardkv.ctrler.config_store import addresses_key, pack_addresses, unpack_addresses_and_identity
from shardkv.ctrler.groups import (
    GROUP_CALL_TIMEOUT_S,
    GroupInEpoch,
    GroupWithIdentity,
    NoIdentity,
    RetiredGroup,
    ShardGroup,
    UnreachableGroup,
)
from shardkv.ctrler.identities import any_peer_has_identity, peers_of_another_group
from shardkv.ctrler.records import Records
from shardkv.ctrler.repairs import Repairs
from shardkv.errors import Refused, Unavailable
from shardkv.places import parse_peer_name, peer_name
from shardkv.raftlog import features
from shardkv.store.records import u16
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Identify, checked_identity, encode_command
from shardkv.wire.replies import decode_reply, reason_of

IDENTITY_BITS = 53
"""The size of a new identity. JavaScript and jq would round a longer one."""

GroupClientFactory = Callable[[int, tuple[str, ...]], ShardGroup]
"""A function that returns a client of a group, given its gid and the addresses of its peers."""


def server_names(gid: int, count: int) -> tuple[str, ...]:
    """Name a group's first `count` peers, as in "server-1-0". Configurations list names, because addresses change."""
    return tuple(peer_name(gid, i) for i in range(count))


def _merge_addresses(
    known: Mapping[str, str], reported: Mapping[str, str], removed: Callable[[int], bool]
) -> dict[str, str]:
    """Add the `reported` addresses to the `known` ones. Drop a known peer if `removed(its number)` is true.

    The result has at most `MAX_SERVERS_PER_GROUP` entries, because the command that moves a shard to this group cannot
    carry more addresses. If there are more, some belong to removed peers. So the unreported peers with the lowest
    numbers are dropped, until the group's leader reports its members.
    """
    # A report may use any name. One that is not like "server-1-0" gets -1: it has no number to ask `removed` about.
    numbers = {name: (parse_peer_name(name) or (0, -1))[1] for name in known if name not in reported}
    others = sorted((name for name, peer in numbers.items() if peer < 0 or not removed(peer)), key=numbers.__getitem__)
    return {name: known[name] for name in others[max(0, len(others) + len(reported) - MAX_SERVERS_PER_GROUP) :]} | dict(
        reported
    )


class GroupDirectory:
    """The store of each group's addresses and identity, and the factory for its clients.

    `group_of` makes a plain client, and new identities are derived from the random `nonce`. `Controller` describes the
    other arguments.
    """

    def __init__(
        self,
        records: Records,
        group_of: GroupClientFactory,
        nonce: bytes,
        cluster: bytes,
        level: Callable[[], int],
        repairs: Callable[[], Repairs],
    ) -> None:
        self._records = records
        self._group_of = group_of
        self._nonce = nonce
        self._cluster = cluster
        self._level = level
        self._repairs = repairs
        self._proposals = 0
        self._locked: set[int] = set()
        """The groups that a task has locked with `lock_addresses`."""

    async def addresses(self, gid: int) -> dict[str, str]:
        """Return a group's stored {peer name: address}, which is empty if none are known."""
        return (await self._read_group(gid))[0]

    async def _read_group(self, gid: int, *, newest: bool = False) -> tuple[dict[str, str], int, int]:
        """Return a group's addresses, its identity or 0, and the record's version. Without `newest`, they may be
        stale."""
        value, version = await self._records.get(addresses_key(gid), newest=newest)
        return *unpack_addresses_and_identity(value, self._cluster), version

    async def group(self, gid: int) -> ShardGroup:
        """Return a client that calls the stored addresses, and adds the epoch and the identity where they are needed.

        A retired group gets a stand-in, which sends nothing.
        """
        addresses, identity, _ = await self._read_group(gid)
        group, repairs = self.group_at(gid, tuple(addresses.values())), self._repairs()
        if gid in repairs.retired:
            return RetiredGroup(gid, repairs.arrived)
        if self._level() < features.GROUP_IDENTITIES:
            return GroupInEpoch(group, repairs.epoch)
        return GroupWithIdentity(group, repairs.epoch, identity, partial(self.identify, gid))

    def group_at(self, gid: int, addresses: tuple[str, ...]) -> ShardGroup:
        """Return a plain client, which adds neither epoch nor identity. Without addresses, all its calls time out."""
        return self._group_of(gid, addresses) if addresses else UnreachableGroup(gid)

    async def groups(self, config: ShardConfig) -> list[ShardGroup]:
        """Return a client for each group of the configuration, in the order of the group numbers."""
        return [await self.group(gid) for gid in sorted(config.groups)]

    async def identify(self, gid: int, deadline_s: float | None, attempt_s: float = ATTEMPT_TIMEOUT_S) -> int:
        """Return a group's identity. If none is stored, offer the group a new one, and store the one that it replies
        with.

        Raises `NoIdentity` if the group refuses, and `Unavailable` if it does not answer.
        """
        while True:
            addresses, identity, version = await self._read_group(gid)
            if identity:
                return identity
            self._proposals += 1
            random = blake2b(b"%d %d %b" % (gid, self._proposals, self._nonce), digest_size=8).digest()
            shards = (await self._records.current(newest=False))[0].shards_of(gid)
            proposal = int.from_bytes(random, "big") >> (64 - IDENTITY_BITS) | 1
            command = encode_command(Identify(proposal, b"".join(map(u16, shards))))
            group = self.group_at(gid, tuple(addresses.values()))
            body = await group.command(command, deadline_s=deadline_s, attempt_s=attempt_s)
            if (reply := decode_reply(body, 1)).code is not Code.OK:
                raise NoIdentity(f"group {gid} at {', '.join(addresses.values())}: {reason_of(reply)}", body)
            if await self._put_group(gid, addresses, identity := checked_identity(reply.fields[0]), version):
                return identity

    async def groups_without_identity(self) -> list[int]:
        """Return the members that are not lost and have no stored identity; none if the level has no identities."""
        if self._level() < features.GROUP_IDENTITIES:
            return []
        members = (await self._records.current(newest=False))[0].groups.keys() - self._repairs().lost
        return [gid for gid in sorted(members) if not (await self._read_group(gid))[1]]

    async def forget_identity(self, gid: int) -> None:
        """Remove the stored identity before a group joins as `gid`, unless `gid` is a member already.

        It belongs to an earlier group that has left, and would lock out the new one.
        """
        while self._level() >= features.GROUP_IDENTITIES:
            addresses, identity, version = await self._read_group(gid)
            # If it is a member, another controller has made the join first.
            if not identity or gid in (await self._records.read_state()).members:
                return
            if await self._put_group(gid, addresses, 0, version):
                return

    async def _put_group(self, gid: int, addresses: dict[str, str], identity: int, version: int) -> bool:
        value = pack_addresses(addresses, self._cluster, identity)
        return await self._records.try_put(addresses_key(gid), value, version) is not None

    async def store_join_addresses(self, gid: int, addresses: Sequence[str]) -> None:
        """Store the addresses in a request to join. If peers have reported them all, keep the reported names.

        Call this inside `lock_addresses`, so that no report is stored in between.
        """
        # The names that peers have reported are better than those made up here, because members may have come and gone.
        # But if those peers are at other addresses, they may belong to another group with this number.
        known = await self.addresses(gid)
        if set(addresses) <= set(known.values()):
            await self._forget_other_groups_peers(gid, known, addresses)
        else:
            names = server_names(gid, len(addresses))
            await self._report(gid, dict(zip(names, addresses, strict=True)), False, lambda _: True)

    async def store_repair_addresses(self, gid: int, addresses: Mapping[str, str]) -> None:
        """Store the {peer name: address} of a group that a rebuild or a recovery may make a member.

        Call this inside `lock_addresses`, and post the change there. Raises `Refused` as `report` does.
        """
        await self._report(gid, addresses, True, lambda _: False)
        await self._forget_other_groups_peers(gid, await self.addresses(gid), addresses.values())

    async def _forget_other_groups_peers(self, gid: int, known: Mapping[str, str], named: Collection[str]) -> None:
        """Remove the `known` peers that belong to another group than those at the `named` addresses.

        While the number was unused, or the controllers were empty, two groups may have reported under it.
        """
        if foreign := await peers_of_another_group(known, named, lambda address: self.group_at(gid, (address,))):
            await self._report(
                gid, {name: at for name, at in known.items() if name not in foreign}, False, lambda _: True
            )

    async def report(
        self,
        gid: int,
        addresses: Mapping[str, str],
        *,
        newest: bool = True,
        removed: Callable[[int], bool] = lambda peer: False,
    ) -> None:
        """Store the {peer name: address} that a group reports. Forget an unreported peer if `removed(its number)` is
        true.

        Nothing is written if nothing changes. With `newest=False`, the read that decides this is cheaper, but may be
        stale. Before a write for a member with an identity, raises `Refused` unless a reported peer shows that
        identity.
        """
        async with self.lock_addresses(gid):
            await self._report(gid, addresses, newest, removed)

    @asynccontextmanager
    async def lock_addresses(self, *gids: int) -> AsyncIterator[None]:
        """Keep this controller's other tasks from storing addresses of these groups during the block.

        A change that adds groups uses this, so that no report replaces its addresses before it is posted.
        """
        while not self._locked.isdisjoint(gids):
            await trio.sleep(0.01)
        self._locked.update(gids)
        try:
            yield
        finally:
            self._locked.difference_update(gids)

    async def _report(
        self, gid: int, addresses: Mapping[str, str], newest: bool, removed: Callable[[int], bool]
    ) -> None:
        """Do the work of `report`, for a caller that holds the lock. Start again if the conditional write fails."""
        while True:
            known, identity, version = await self._read_group(gid, newest=newest)
            if (merged := _merge_addresses(known, addresses, removed)) == known:
                return
            # The report may come from a second group with this number. So a member without an identity, as just after
            # its join, first gets one at the known addresses. If that fails, nothing tells the two apart, and the
            # report counts. A first report has no known addresses to ask, and below that level groups have no
            # identities.
            may_lack_identity = known and not identity and self._level() >= features.GROUP_IDENTITIES
            if may_lack_identity and gid in (await self._records.read_state()).members:
                with suppress(Unavailable, Refused):
                    await self.identify(gid, GROUP_CALL_TIMEOUT_S)
                    continue
            # An identity reserves the number only for a member: after a leave, a new group may take it.
            if identity and gid in (await self._records.read_state()).members:
                peers = [self.group_at(gid, (address,)) for address in addresses.values()]
                if not await any_peer_has_identity(peers, identity):
                    raise Refused(
                        f"group {gid} is at {', '.join(known.values())}, and no peer at "
                        f"{', '.join(addresses.values())} has shown that it belongs to it"
                    )
            if await self._put_group(gid, merged, identity, version):
                return
