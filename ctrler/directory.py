"""Which group bears a number, and where its peers listen: the records `addresses/<gid>`."""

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


def server_names(gid: int, count: int) -> tuple[str, ...]:
    """The names of a group's peers. Unlike the addresses, they never change."""
    return tuple(peer_name(gid, i) for i in range(count))


def _merged(known: Mapping[str, str], reported: Mapping[str, str], removed: Callable[[int], bool]) -> dict[str, str]:
    """The addresses of a group after a report. A freeze takes no more than a group can have peers. If there are more, some
    are of removed peers, probably the oldest; the group's leader will tell."""
    numbers = {name: (split_name(name) or (0, -1))[1] for name in known if name not in reported}
    others = sorted((name for name, peer in numbers.items() if peer < 0 or not removed(peer)), key=numbers.__getitem__)
    return {name: known[name] for name in others[max(0, len(others) + len(reported) - MAX_SERVERS) :]} | dict(reported)


class GroupDirectory:
    """Stores the addresses and identities of groups, and makes their clients. `Controller` describes the arguments."""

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
        self._locked: set[int] = set()  # see `lock_addresses`

    async def addresses(self, gid: int) -> dict[str, str]:
        """The addresses of a group's peers, by name."""
        return (await self._read_group(gid))[0]

    async def _read_group(self, gid: int, *, newest: bool = False) -> tuple[dict[str, str], int, int]:
        """A group's addresses, its identity, and the version of their record."""
        value, version = await self._records.get(addresses_key(gid), newest=newest)
        return *unpack_group(value, self._cluster), version

    async def group(self, gid: int) -> ShardGroup:
        """A client of a group."""
        addresses, identity, _ = await self._read_group(gid)
        group, repairs = self.group_at(gid, tuple(addresses.values())), self._repairs()
        if gid in repairs.retired:
            return RetiredGroup(gid, repairs.arrived)
        if self._level() < features.IDENTITIES:
            return GroupInEpoch(group, repairs.epoch)
        return GroupWithIdentity(group, repairs.epoch, identity, partial(self.identify, gid))

    def group_at(self, gid: int, addresses: tuple[str, ...]) -> ShardGroup:
        """A client of the group at these addresses. Its commands name no epoch."""
        return self._group_of(gid, addresses) if addresses else UnreachableGroup(gid)

    async def groups(self, config: ShardConfig) -> list[ShardGroup]:
        """Clients of the groups of a configuration."""
        return [await self.group(gid) for gid in sorted(config.groups)]

    async def identify(self, gid: int, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> int:
        """The identity of a member. If none is known, the group at its addresses gets one (`shardkv.ctrler.identities`).
        Raises `NoIdentity`, `Unavailable`."""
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
        """The members that should have an identity, and have none yet."""
        if self._level() < features.IDENTITIES:
            return []
        members = (await self._records.current(newest=False))[0].groups.keys() - self._repairs().lost
        return [gid for gid in sorted(members) if not (await self._read_group(gid))[1]]

    async def forget_identity(self, gid: int) -> None:
        """Before a group joins: an earlier one may have had its number."""
        while self._level() >= features.IDENTITIES:
            addresses, identity, version = await self._read_group(gid)
            if (
                not identity or gid in (await self._records.read_state()).members
            ):  # if so, another controller was faster
                return
            if await self._put_group(gid, addresses, 0, version):
                return

    async def _put_group(self, gid: int, addresses: dict[str, str], identity: int, version: int) -> bool:
        value = pack_addresses(addresses, self._cluster, identity)
        return await self._records.try_put(addresses_key(gid), value, version) is not None

    async def store_join_addresses(self, gid: int, addresses: Sequence[str]) -> None:
        """Store the addresses that a join names. Call it inside `lock_addresses`."""
        # Peers that have reported themselves know their names better: members may have come and gone.
        # If they are at other addresses, they may be another group with this number.
        known, identity, _ = await self._read_group(gid)
        if identity and set(addresses) < set(known.values()):
            await self._forget_other_groups_peers(gid, known, addresses)
        elif not set(addresses) <= set(known.values()):
            names = server_names(gid, len(addresses))
            await self._report(gid, dict(zip(names, addresses, strict=True)), False, lambda _: True)

    async def _forget_other_groups_peers(self, gid: int, known: Mapping[str, str], named: Sequence[str]) -> None:
        """While a number was free, peers of two groups may have reported under it. Forget those that the join has not
        `named`, if they show another identity than the named ones. A peer that does not answer stays."""
        shown = await identities_of({at: self.group_at(gid, (at,)) for at in known.values()})
        own = {shown[at] for at in named if shown.get(at)}  # a peer without an identity may only be behind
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
        """Store the addresses of some of a group's peers, and forget those of the peers that were `removed`. Raises
        `Refused` if the group is a member, and none of these peers shows its identity."""
        async with self.lock_addresses(gid):
            await self._report(gid, addresses, newest, removed)

    @asynccontextmanager
    async def lock_addresses(self, *gids: int) -> AsyncIterator[None]:
        """Nobody else stores addresses of these groups meanwhile. So no report comes between those of a join and its post."""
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
                with suppress(Unavailable, Refused):  # the group at the known addresses comes first, if it is there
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
