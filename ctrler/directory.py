"""This module keeps track of where each group's peers listen, and makes the clients with which the controllers call the
groups.

The record `addresses/<gid>` has a group's addresses and its *identity*, a random number that tells the group from another
one that was started with the same group number (`shardkv.ctrler.identities`).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from hashlib import blake2b

import trio

from shardkv.client.group_caller import ATTEMPT_S
from shardkv.codes import Code
from shardkv.config import MAX_SERVERS, ShardConfig
from shardkv.ctrler.config_store import addresses_key, pack_addresses, unpack_group
from shardkv.ctrler.groups import (
    ANSWER_S,
    GroupInEpoch,
    GroupWithIdentity,
    NoIdentity,
    RetiredGroup,
    ShardGroup,
    UnreachableGroup,
)
from shardkv.ctrler.identities import any_has_identity, identities_of
from shardkv.ctrler.records import Records
from shardkv.ctrler.repairs import Repairs
from shardkv.errors import Refused, Unavailable
from shardkv.places import peer_name, split_name
from shardkv.protocol import Identify, checked_identity, encode_command
from shardkv.raftlog import features
from shardkv.replies import decode_reply, reason_of
from shardkv.store.records import u16

GroupOf = Callable[[int, tuple[str, ...]], ShardGroup]
"""A function of this type returns a client of a group, given the group's number and the addresses of its peers."""


def server_names(gid: int, count: int) -> tuple[str, ...]:
    """Return the names of the first `count` peers of the group `gid`, such as "server-1-0". A configuration lists peers by
    these names because, unlike addresses, they never change."""
    return tuple(peer_name(gid, i) for i in range(count))


def _merged(known: Mapping[str, str], reported: Mapping[str, str], removed: Callable[[int], bool]) -> dict[str, str]:
    """Return a group's addresses, by peer name, after the `reported` ones are added to the `known` ones. A known peer is
    dropped if `removed(its number)` is true.

    The command that freezes a shard carries these addresses, and takes at most `MAX_SERVERS`. If there are more, some
    belong to removed peers. So the unreported peers with the lowest numbers are dropped, until the group's leader reports
    its members.
    """
    numbers = {name: (split_name(name) or (0, -1))[1] for name in known if name not in reported}
    others = sorted((name for name, peer in numbers.items() if peer < 0 or not removed(peer)), key=numbers.__getitem__)
    return {name: known[name] for name in others[max(0, len(others) + len(reported) - MAX_SERVERS) :]} | dict(reported)


class GroupDirectory:
    """The directory stores the addresses and the identity of each group, and makes the clients with which the controller
    calls the groups. An identity is a random number that tells a group from another one with the same group number.
    `Controller` describes the arguments."""

    def __init__(
        self,
        records: Records,
        group_of: GroupOf,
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
        """These are the groups whose stored addresses a task has locked with `lock_addresses`."""

    async def addresses(self, gid: int) -> dict[str, str]:
        """Return the stored addresses of the group `gid`, as {peer name: address}. The result is empty if none are
        known."""
        return (await self._read_group(gid))[0]

    async def _read_group(self, gid: int, *, newest: bool = False) -> tuple[dict[str, str], int, int]:
        """Read the record of the group `gid`. Returns its addresses by peer name, its identity (0 if it has none), and the
        version of the record."""
        value, version = await self._records.get(addresses_key(gid), newest=newest)
        return *unpack_group(value, self._cluster), version

    async def group(self, gid: int) -> ShardGroup:
        """Return a client of the group `gid`, at its stored addresses. The client adds the controllers' epoch and the
        group's identity to the commands that need them. A group that was given up gets a stand-in, which sends nothing."""
        addresses, identity, _ = await self._read_group(gid)
        group, repairs = self.group_at(gid, tuple(addresses.values())), self._repairs()
        if gid in repairs.retired:
            return RetiredGroup(gid, repairs.arrived)
        if self._level() < features.IDENTITIES:
            return GroupInEpoch(group, repairs.epoch)
        return GroupWithIdentity(group, repairs.epoch, identity, partial(self.identify, gid))

    def group_at(self, gid: int, addresses: tuple[str, ...]) -> ShardGroup:
        """Return a plain client of the group `gid` at these addresses, which sends commands unchanged, without an epoch or
        an identity. If there are no addresses, all its calls time out."""
        return self._group_of(gid, addresses) if addresses else UnreachableGroup(gid)

    async def groups(self, config: ShardConfig) -> list[ShardGroup]:
        """Return a client for each group of the configuration, in the order of the group numbers."""
        return [await self.group(gid) for gid in sorted(config.groups)]

    async def identify(self, gid: int, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> int:
        """Return the identity of the group `gid`: the random number that tells it from another group with the same number.
        If none is stored, offer a new one to the group at the stored addresses, and store the identity that the group
        replies with. Raises `NoIdentity` if the group refuses, and `Unavailable` if it does not answer."""
        while True:
            addresses, identity, version = await self._read_group(gid)
            if identity:
                return identity
            self._proposals += 1
            random = blake2b(b"%d %d %b" % (gid, self._proposals, self._nonce), digest_size=8).digest()
            shards = (await self._records.current(newest=False))[0].shards_of(gid)
            command = encode_command(Identify(int.from_bytes(random, "big") >> 1 | 1, b"".join(map(u16, shards))))
            group = self.group_at(gid, tuple(addresses.values()))
            body = await group.command(command, deadline_s=deadline_s, attempt_s=attempt_s)
            if (reply := decode_reply(body, 1)).code is not Code.OK:
                raise NoIdentity(f"group {gid} at {', '.join(addresses.values())}: {reason_of(reply)}", body)
            if await self._put_group(gid, addresses, identity := checked_identity(reply.fields[0]), version):
                return identity

    async def groups_without_identity(self) -> list[int]:
        """Return the numbers of the groups in the current configuration for which no identity is stored yet. Lost groups
        are left out. The list is empty if the cluster's feature level is too low for identities."""
        if self._level() < features.IDENTITIES:
            return []
        members = (await self._records.current(newest=False))[0].groups.keys() - self._repairs().lost
        return [gid for gid in sorted(members) if not (await self._read_group(gid))[1]]

    async def forget_identity(self, gid: int) -> None:
        """Remove the identity that is stored for the number `gid`, before a group joins with that number. The identity
        belongs to an earlier group that has left, and would lock out the new one. Nothing changes if `gid` is a member
        already."""
        while self._level() >= features.IDENTITIES:
            addresses, identity, version = await self._read_group(gid)
            if (
                not identity or gid in (await self._records.read_state()).members
            ):  # if it is a member, another controller has made the join first
                return
            if await self._put_group(gid, addresses, 0, version):
                return

    async def _put_group(self, gid: int, addresses: dict[str, str], identity: int, version: int) -> bool:
        value = pack_addresses(addresses, self._cluster, identity)
        return await self._records.try_put(addresses_key(gid), value, version) is not None

    async def store_join_addresses(self, gid: int, addresses: Sequence[str]) -> None:
        """Store the addresses that a join gives for the group `gid`. If the group's peers have already reported all these
        addresses, their report is kept. Call this inside `lock_addresses`."""
        # The names that peers have reported are better than those made up here, because members may have come and gone.
        # But if those peers are at other addresses, they may belong to another group with this number.
        known, identity, _ = await self._read_group(gid)
        if identity and set(addresses) < set(known.values()):
            await self._forget_other_groups_peers(gid, known, addresses)
        elif not set(addresses) <= set(known.values()):
            names = server_names(gid, len(addresses))
            await self._report(gid, dict(zip(names, addresses, strict=True)), False, lambda _: True)

    async def _forget_other_groups_peers(self, gid: int, known: Mapping[str, str], named: Sequence[str]) -> None:
        """Forget the `known` peers that belong to another group than the peers at the addresses that a join has `named`.
        While a group number was unused, peers of two groups may have reported under it. Their identities tell them apart,
        and a peer that does not answer is kept."""
        shown = await identities_of({at: self.group_at(gid, (at,)) for at in known.values()})
        own = {shown[at] for at in named if shown.get(at)}  # a peer without an identity may merely lag
        kept = {name: at for name, at in known.items() if at in named or at not in shown or shown[at] in own}
        if own:
            await self._report(gid, kept, False, lambda _: True)

    async def report(
        self,
        gid: int,
        addresses: Mapping[str, str],
        *,
        newest: bool = True,
        removed: Callable[[int], bool] = lambda peer: False,
    ) -> None:
        """Store the reported addresses of some of a group's peers, {peer name: address}. Forget each other peer for whose
        number `removed` returns true. With `newest=False`, the report is compared with a record that may be slightly old.

        Raises `Refused` if the group is a member and none of the reported peers shows its stored identity, because they may
        belong to another group with the same number.
        """
        async with self.lock_addresses(gid):
            await self._report(gid, addresses, newest, removed)

    @asynccontextmanager
    async def lock_addresses(self, *gids: int) -> AsyncIterator[None]:
        """Keep this controller's other tasks from storing addresses of these groups during the `async with` block. A join
        uses this, so that no report replaces its addresses before its change is stored."""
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
        while True:
            known, identity, version = await self._read_group(gid, newest=newest)
            if (merged := _merged(known, addresses, removed)) == known:
                return
            may_lack_identity = known and not identity and self._level() >= features.IDENTITIES
            if may_lack_identity and gid in (await self._records.read_state()).members:
                with suppress(Unavailable, Refused):  # if a group runs at the known addresses, it gets the identity
                    await self.identify(gid, ANSWER_S)
                    continue
            if identity and gid in (await self._records.read_state()).members:
                peers = [self.group_at(gid, (address,)) for address in addresses.values()]
                if not await any_has_identity(peers, identity):
                    raise Refused(
                        f"group {gid} is at {', '.join(known.values())}, and no peer at "
                        f"{', '.join(addresses.values())} has shown that it belongs to it"
                    )
            if await self._put_group(gid, merged, identity, version):
                return
