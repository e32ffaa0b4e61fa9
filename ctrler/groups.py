"""The controllers call a shard group through the interface `ShardGroup`. This module defines it, with wrappers that add to
the commands, and with stand-ins for groups that cannot be called. `shardkv.ctrler.directory` chooses the right one for each
group."""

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
from shardkv.replies import OK_FIELDS, Reply, ShardStatus, decode_reply, statuses_of
from shardkv.shell import command

ANSWER_S = 1.0
"""The controller waits this many seconds for a group's answer at the first try. Then it checks that the change still runs,
and tries again."""
ANSWER_MAX_S = 8.0
"""The timeout of a call to a group doubles with each try, up to this many seconds, so that a slow group can finish its
work."""

_BRING_SHARDS = prefixes(lambda kind: kind.cls in (InstallChunk, LiveChunk, Install))
_DELETE = prefixes(lambda kind: kind.cls is DeleteShard)


class ShardGroup(Protocol):
    """This is the interface through which the controllers call one shard group. `shardkv.client.group_caller.GroupCaller`
    implements it over the network."""

    gid: int
    wrong_servers: dict[str, str]
    """This maps each address at which a server of another group or cluster has answered to a description of that
    mismatch."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """Return the addresses at which the group's peers listen, as far as this client knows them."""
        ...

    async def call(
        self, method: int, args: list[Any], *, deadline_s: float | None, attempt_s: float = ATTEMPT_S
    ) -> list[Any]:
        """Call `method` with `args` at the group, and return the undecoded reply. Each try waits `attempt_s` seconds for
        one peer. Raises `Unavailable` after `deadline_s` seconds; None means no deadline."""
        ...

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """Commit an encoded command, such as a freeze, through the group's Raft log, and return the undecoded reply. Each
        try waits `attempt_s` seconds for one peer. Raises `Unavailable` after `deadline_s` seconds; None means no
        deadline."""
        ...


async def held_shards(group: ShardGroup, deadline_s: float, attempt_s: float) -> Reply:
    """Ask any peer of the group for the states of its shards, and return its reply to STATUS. The peer leaves out the
    shards that it does not have, unless it runs an earlier release. Raises `Unavailable` if no peer answers."""
    ask = partial(group.call, Method.STATUS, deadline_s=deadline_s, attempt_s=attempt_s)
    reply = decode_reply(await ask([True]), OK_FIELDS[Method.STATUS])
    if reply.code is Code.BAD_REQUEST:  # it runs an earlier release
        reply = decode_reply(await ask([]), OK_FIELDS[Method.STATUS])
    return reply


async def shard_statuses(group: ShardGroup) -> list[ShardStatus]:
    """Ask any peer of the group for the states of its shards. The peer may lag behind its leader.

    Raises `Unavailable` if no peer answers, and `CodecError` if the reply is malformed.
    """
    reply = decode_reply(await group.call(Method.STATUS, [], deadline_s=ANSWER_S), OK_FIELDS[Method.STATUS])
    return statuses_of(reply) if reply.code is Code.OK else []


async def shards_in_state(group: ShardGroup, state: str, num: int) -> set[int]:
    """Return the shards that change `num` has put into this `state`, such as "frozen", by `shard_statuses`."""
    return {row.shard for row in await shard_statuses(group) if (row.state, row.num) == (state, num)}


class GroupInEpoch:
    """This wraps the client of a group, and adds the controllers' epoch (their generation number) to each command. A group
    refuses commands of a lower epoch than it has seen, which shuts out the old controllers after a rebuild."""

    def __init__(self, group: ShardGroup, epoch: int) -> None:
        self._group = group
        self._epoch = epoch
        self.gid = group.gid
        self.wrong_servers = group.wrong_servers

    @property
    def addresses(self) -> tuple[str, ...]:
        """Return the addresses of the group's peers, as far as the group client that this object wraps knows them now.
        That client may learn more addresses over time."""
        return self._group.addresses

    async def call(
        self, method: int, args: list[Any], *, deadline_s: float | None, attempt_s: float = ATTEMPT_S
    ) -> list[Any]:
        """Pass a call to the wrapped client unchanged, and return the group's reply. Unlike `command`, this does not add
        the controllers' generation number (epoch). Each try waits `attempt_s` seconds for one peer, and `deadline_s`
        limits the whole call."""
        return await self._group.call(method, args, deadline_s=deadline_s, attempt_s=attempt_s)

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """Add the controllers' epoch to an encoded command, commit it through the group's Raft log, and return the
        group's reply.

        The epoch is the controllers' generation number. It rises when controllers that have lost their data are rebuilt,
        so that the old ones can be shut out.
        """
        return await self._group.command(in_epoch(self._epoch, command), deadline_s=deadline_s, attempt_s=attempt_s)


class NoIdentity(Refused):
    """This is raised if a group refuses the command that gives it its identity, the random number that tells it from other
    groups with the same group number. `body` is the group's reply."""

    def __init__(self, why: str, body: list[Any]) -> None:
        super().__init__(why)
        self.body = body


class GroupWithIdentity(GroupInEpoch):
    """This wraps the client of a group, and adds the group's identity to the commands that copy, install or delete a
    shard. Another group that was started with the same number has another identity, so it refuses them.

    If `identity` is 0, the group has none yet. Then `identify(deadline_s, attempt_s)` is called to give it one, before it
    gets its first shard.

    A group's identity is a random number that tells it from another group that was started with the same group number.
    `epoch` is the controllers' generation number, which is added to commands as in `GroupInEpoch`.
    """

    def __init__(
        self, group: ShardGroup, epoch: int, identity: int, identify: Callable[[float | None, float], Awaitable[int]]
    ) -> None:
        super().__init__(group, epoch)
        self._identity = identity
        self._identify = identify
        self._turn = trio.Lock()

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """Commit an encoded command in the group, and return the reply. A command that copies, installs or deletes a
        shard gets the group's identity added: a random number, by which another group with the same group number sees
        that the command is not meant for it. If the group first needs an identity and refuses to take one, for example
        because it has not been upgraded to use identities, that refusal is returned as the reply."""
        if command.startswith(_BRING_SHARDS):
            try:
                command = for_group(self._identity or await self._obtain_identity(deadline_s, attempt_s), command)
            except NoIdentity as refusal:
                return refusal.body
        elif self._identity and command.startswith(_DELETE):
            command = for_group(self._identity, command)
        return await super().command(command, deadline_s=deadline_s, attempt_s=attempt_s)

    async def _obtain_identity(self, deadline_s: float | None, attempt_s: float) -> int:
        """Give the group an identity, and return it. A group's identity is a random number that tells it from another
        group that was started with the same group number. Many shards begin to move at once, so one task asks the group
        while the others wait for its result. Raises `Unavailable` if that takes too long."""
        with trio.move_on_after(inf if deadline_s is None else deadline_s) as waiting:
            async with self._turn:
                waiting.deadline = inf
                self._identity = self._identity or await self._identify(deadline_s, attempt_s)
                return self._identity
        raise Unavailable(f"group {self.gid} has no identity yet")


class UnreachableGroup:
    """This stands in for the client of a group whose addresses are not known. Every call times out, as if the group were
    down. A cluster that was restored from a backup begins with such groups."""

    addresses: tuple[str, ...] = ()

    def __init__(self, gid: int) -> None:
        self.gid = gid
        self.wrong_servers: dict[str, str] = {}

    async def call(
        self, method: int, args: list[Any], *, deadline_s: float | None, attempt_s: float = ATTEMPT_S
    ) -> list[Any]:
        """Send nothing, because no address is known: wait until the deadline, and then raise `Unavailable`."""
        await trio.sleep(float("inf") if deadline_s is None else deadline_s)
        raise Unavailable(f"the addresses of group {self.gid} are not known")

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """Send no command, because no address is known: wait until the deadline, and then raise `Unavailable`."""
        return await self.call(Method.MOVE, [command], deadline_s=deadline_s)


class RetiredGroup:
    """This stands in for the client of a retired group, one that is given up forever. It answers locally and sends nothing,
    so that a cancelled change and the cleanup can end without the group. `arrived` has the moves into retired groups that
    had finished, as pairs of a shard and the number of its change."""

    addresses: tuple[str, ...] = ()

    def __init__(self, gid: int, arrived: frozenset[tuple[int, int]]) -> None:
        self.gid = gid
        self.wrong_servers: dict[str, str] = {}
        self._arrived = arrived

    async def call(
        self, method: int, args: list[Any], *, deadline_s: float | None, attempt_s: float = ATTEMPT_S
    ) -> list[Any]:
        """Return a refusal without calling anybody. It says that the group is given up, and how to recover its shards."""
        await trio.lowlevel.checkpoint()
        return error(Code.REFUSED, f"it is given up: `{command('shardkv recover', self.gid)}` brings its shards back")

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """Make up the reply to a command for a group that is lost and given up forever, without sending anything.

        The commands that tidy up after a shard's move succeed: those that delete a copy (delete, revoke) or serve it
        again (keep). All others are refused. As an exception, a delete gets the reply INSTALLED ("this group serves the
        shard") if the move into this group had finished. A cancel then does not return the shard to its old group, whose
        copy is outdated.
        """
        refusal = await self.call(Method.MOVE, [], deadline_s=deadline_s)
        match decode_command(command):
            case DeleteShard(shard, num) if (shard, num) in self._arrived:
                return error(Code.INSTALLED)
            case DeleteShard() | Keep() | Revoke():
                return [int(Code.OK)]
        return refusal
