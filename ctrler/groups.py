"""A group as the controllers call it: the protocol `ShardGroup`, and its implementations.

`shardkv.ctrler.directory` chooses among them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import Any, Protocol

import trio

from shardkv.client.group_caller import ATTEMPT_S
from shardkv.codes import Code, error
from shardkv.errors import Refused, Unavailable
from shardkv.protocol import (
    DeleteShard,
    Install,
    InstallChunk,
    Keep,
    LiveChunk,
    Method,
    Revoke,
    decode_command,
    for_group,
    in_epoch,
    prefixes,
)
from shardkv.replies import OK_FIELDS, Reply, decode_reply, statuses_of
from shardkv.shell import command

ANSWER_S = 1.0
"""How long the first try waits for a group's answer. After this the controller checks the change, and tries again."""
ANSWER_MAX_S = 8.0
"""The time doubles with each try, up to this, so that a slow group can finish its work."""

_BRING_SHARDS = prefixes(lambda kind: kind.cls in (InstallChunk, LiveChunk, Install))
_DELETE = prefixes(lambda kind: kind.cls is DeleteShard)


class ShardGroup(Protocol):
    """A client of one group. `shardkv.client.group_caller.GroupCaller` is one."""

    gid: int
    wrong_servers: dict[str, str]

    @property
    def addresses(self) -> tuple[str, ...]:
        """Where its peers listen."""
        ...

    async def call(
        self, method: int, args: list[Any], *, deadline_s: float | None, attempt_s: float = ATTEMPT_S
    ) -> list[Any]:
        """See `GroupCaller.call`."""
        ...

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """See `GroupCaller.command`."""
        ...


async def held_shards(group: ShardGroup, deadline_s: float, attempt_s: float) -> Reply:
    """A group's reply to STATUS, without its absent shards if the peer can leave them out. Raises `Unavailable`."""
    ask = partial(group.call, Method.STATUS, deadline_s=deadline_s, attempt_s=attempt_s)
    reply = decode_reply(await ask([True]), OK_FIELDS[Method.STATUS])
    if reply.code is Code.BAD_REQUEST:  # it runs an earlier release
        reply = decode_reply(await ask([]), OK_FIELDS[Method.STATUS])
    return reply


async def shards_in_state(group: ShardGroup, state: str, num: int) -> set[int]:
    """The shards that change `num` has put into this state, as any peer of the group has them. Raises `Unavailable`,
    `CodecError`."""
    reply = decode_reply(await group.call(Method.STATUS, [], deadline_s=ANSWER_S), OK_FIELDS[Method.STATUS])
    rows = statuses_of(reply) if reply.code is Code.OK else []
    return {row.shard for row in rows if (row.state, row.num) == (state, num)}


class GroupInEpoch:
    """A `ShardGroup` whose commands name the epoch of their controllers."""

    def __init__(self, group: ShardGroup, epoch: int) -> None:
        self._group = group
        self._epoch = epoch
        self.gid = group.gid
        self.wrong_servers = group.wrong_servers

    @property
    def addresses(self) -> tuple[str, ...]:
        """Those of the group's client, which learns more of them."""
        return self._group.addresses

    async def call(
        self, method: int, args: list[Any], *, deadline_s: float | None, attempt_s: float = ATTEMPT_S
    ) -> list[Any]:
        """See `ShardGroup`."""
        return await self._group.call(method, args, deadline_s=deadline_s, attempt_s=attempt_s)

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """See `ShardGroup`."""
        return await self._group.command(in_epoch(self._epoch, command), deadline_s=deadline_s, attempt_s=attempt_s)


class NoIdentity(Refused):
    """A group has not taken an identity. `body` is its reply."""

    def __init__(self, why: str, body: list[Any]) -> None:
        super().__init__(why)
        self.body = body


class GroupWithIdentity(GroupInEpoch):
    """A `ShardGroup` that gets shards only under its identity. If that is 0, `identify(deadline_s, attempt_s)` gives it one
    first."""

    def __init__(
        self, group: ShardGroup, epoch: int, identity: int, identify: Callable[[float | None, float], Awaitable[int]]
    ) -> None:
        super().__init__(group, epoch)
        self._identity = identity
        self._identify = identify
        self._turn = trio.Lock()

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """See `ShardGroup`. If the group takes no identity, for example because its level is behind, that is the reply."""
        if command.startswith(_BRING_SHARDS):
            try:
                command = for_group(self._identity or await self._obtain_identity(deadline_s, attempt_s), command)
            except NoIdentity as refusal:
                return refusal.body
        elif self._identity and command.startswith(_DELETE):
            command = for_group(self._identity, command)
        return await super().command(command, deadline_s=deadline_s, attempt_s=attempt_s)

    async def _obtain_identity(self, deadline_s: float | None, attempt_s: float) -> int:
        """Many shards begin to move at once, and one of them asks for all."""
        with trio.move_on_after(inf if deadline_s is None else deadline_s) as waiting:
            async with self._turn:
                waiting.deadline = inf
                self._identity = self._identity or await self._identify(deadline_s, attempt_s)
                return self._identity
        raise Unavailable(f"group {self.gid} has no identity yet")


class UnreachableGroup:
    """A group whose addresses are not known. It behaves like a silent one. A cluster that was restored from a backup
    begins with such groups."""

    addresses: tuple[str, ...] = ()

    def __init__(self, gid: int) -> None:
        self.gid = gid
        self.wrong_servers: dict[str, str] = {}

    async def call(
        self, method: int, args: list[Any], *, deadline_s: float | None, attempt_s: float = ATTEMPT_S
    ) -> list[Any]:
        """Wait until the deadline, then raise `Unavailable`."""
        await trio.sleep(float("inf") if deadline_s is None else deadline_s)
        raise Unavailable(f"the addresses of group {self.gid} are not known")

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """As `call`."""
        return await self.call(Method.MOVE, [command], deadline_s=deadline_s)


class RetiredGroup:
    """Answers for a retired group, which is never called. So a cancelled change and the cleanup end without it."""

    addresses: tuple[str, ...] = ()

    def __init__(self, gid: int, arrived: frozenset[tuple[int, int]]) -> None:
        self.gid = gid
        self.wrong_servers: dict[str, str] = {}
        self._arrived = arrived

    async def call(
        self, method: int, args: list[Any], *, deadline_s: float | None, attempt_s: float = ATTEMPT_S
    ) -> list[Any]:
        """Refuse."""
        await trio.lowlevel.checkpoint()
        return error(Code.REFUSED, f"it is given up: `{command('shardkv recover', self.gid)}` brings its shards back")

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """Agree to the commands that end a move, and refuse the others."""
        refusal = await self.call(Method.MOVE, [], deadline_s=deadline_s)
        match decode_command(command):
            case DeleteShard(shard, num) if (shard, num) in self._arrived:
                return error(Code.INSTALLED)
            case DeleteShard() | Keep() | Revoke():
                return [int(Code.OK)]
        return refusal
