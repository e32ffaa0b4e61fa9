"""A client's writes: each one is sent until its outcome is known, and takes effect once.

If a reply is lost, the client sends the write again. The servers must recognize it, so each write has a number in a
*session*. This module is the client's part of sessions; `shardkv.raftlog.sessions` is the part of the servers and
explains the numbers. Sessions belong to shards and move with them. So a client (`ClientSession`) has one
`ShardSession` for each shard.

`Write` is a write in progress, from the first attempt to the outcome.

**The rule**: a write that may have taken effect is never reported as failed. If its outcome cannot be found out, the
client raises `Maybe`.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from random import Random, SystemRandom
from typing import Any, NamedTuple

from shardkv.errors import Maybe, NoKey, NotANumber, Refused, SeveralShards, Unavailable, VersionMismatch
from shardkv.group_caller import ATTEMPT_S, Attempt, GroupCaller, next_attempt_s
from shardkv.protocol import (
    Code,
    Command,
    KeyCommand,
    Method,
    Reply,
    Transact,
    decode_reply,
    encode_command,
    ok_fields,
)
from shardkv.raftlog.codec import CodecError

# --- sessions --------------------------------------------------------------------------------------------------------

WINDOW = 64
"""The most operations of one client on one shard at the same time. The servers accept more."""


class SessionHeader(NamedTuple):
    """The first fields of a WRITE. They stay the same when the write is sent again."""

    client: int
    seq: int
    acked_below: int
    as_of: int


@dataclass(slots=True)
class ShardSession:
    """The session of one client on one shard. `open` has the numbers of the writes in progress."""

    client: int
    next_seq: int = 1
    as_of: int = 0
    open: set[int] = field(default_factory=set)

    def begin(self) -> SessionHeader:
        """The header of a new write."""
        seq = self.next_seq
        self.next_seq += 1
        self.open.add(seq)
        return SessionHeader(self.client, seq, min(self.open), self.as_of)

    def end(self, header: SessionHeader) -> None:
        """The write will not be sent again."""
        self.open.discard(header.seq)

    def seen(self, tick: int | None) -> None:
        """Remember the shard's tick from a reply."""
        if tick is not None:
            self.as_of = max(self.as_of, tick)

    @property
    def is_full(self) -> bool:
        """Whether a new write must wait until another one ends."""
        return len(self.open) >= WINDOW or (bool(self.open) and self.next_seq - min(self.open) >= WINDOW)


class ClientSession:
    """The identity of a client, a random number, and its sessions. It belongs to one process. If a forked process
    used the same identity, its writes would have the numbers of other writes, and the servers would answer them with
    the old replies."""

    def __init__(self, rng: Random) -> None:
        self._begin(rng)

    def _begin(self, rng: Random) -> None:
        self.client = rng.getrandbits(63) | 1
        self._process = os.getpid()
        self._shards: dict[int, ShardSession] = {}

    def of(self, shard: int) -> ShardSession:
        """The session on `shard`."""
        if self._process != os.getpid():
            self._begin(SystemRandom())
        return self._shards.setdefault(shard, ShardSession(self.client))


# --- one write -------------------------------------------------------------------------------------------------------

RETRY_S = 0.005
"""How long a write waits before it looks again whether its session has space."""

NO_SESSION = SessionHeader(0, 0, 0, 0)
"""The header of a write without a session, like those of the labs' clerk."""


def result_of(reply: Reply, *, uncertain: bool) -> Any:
    """The first field of an OK reply. Raises the error that any other reply stands for. `uncertain`: an earlier
    attempt without a session may have taken effect. Then NO_KEY and VERSION do not prove that nothing was written."""
    match reply.code:
        case Code.OK:
            return reply.fields[0] if reply.fields else None
        case Code.NO_KEY:
            raise Maybe("an earlier attempt may have deleted the key") if uncertain else NoKey("no such key")
        case Code.VERSION:
            if uncertain:
                raise Maybe(f"the key has version {reply.fields[0]}; an earlier attempt may have written it")
            raise VersionMismatch(reply.fields[0])
        case Code.NO_SPACE:
            raise Unavailable("the servers are short of disk space: only deletes are accepted")
        case Code.NOT_A_NUMBER:
            raise NotANumber(reply.fields[0])
        case Code.SEVERAL_SHARDS:
            raise SeveralShards(reply.fields[0])
        case _:
            raise Refused(reply.why)


class Write:
    """A write in progress. Each attempt goes to the group that serves the shard at that time. With `resend`, a write
    without a session that names a version is also sent again after a lost reply."""

    def __init__(self, command: Command, session: ShardSession | None, resend: bool = False) -> None:
        self.command = command
        self._data = encode_command(command)
        self.session = session
        self.header = session.begin() if session is not None else NO_SESSION
        self.attempt_s = ATTEMPT_S
        self.uncertain = False
        """An attempt may have taken effect, or may still do so."""
        by_version = not isinstance(command, KeyCommand) or (
            not isinstance(command, Transact) and command.version is not None
        )
        self.repeatable = session is not None or (resend and by_version)

    async def attempt(self, group: GroupCaller) -> Reply | None:
        """Send the write once. Returns the reply, or None if it must be sent again. Raises `Maybe` if it may have
        taken effect and must not be sent again. That is so if its session has expired, or if there is no session and
        the write could take effect twice."""
        # If the deadline ends this call, the write may still be on its way.
        before, self.uncertain = self.uncertain, True
        try:
            attempt: Attempt = await group.attempt(
                Method.WRITE, [*self.header, self._data], self.attempt_s, repeatable=self.session is not None
            )
        except Refused:
            self.uncertain = before
            raise
        self.attempt_s = next_attempt_s(self.attempt_s, attempt)
        self.uncertain = before or attempt.uncertain
        if attempt.reply is None:
            if self.uncertain and not self.repeatable:
                raise Maybe(f"the write was sent without a session, and cannot be repeated: {attempt.why}")
            return None
        try:
            reply = decode_reply(attempt.reply, ok_fields(self.command))
        except CodecError as error:
            raise Maybe(f"the write was sent, but group {group.gid} replied in another format: {error}") from error
        if self.session is not None:
            self.session.seen(reply.tick)
        if reply.code is Code.SESSION_EXPIRED and self.session is not None:
            if self.uncertain:
                raise Maybe("the session expired before the outcome of an earlier attempt was known")
            self.session.end(self.header)
            self.header = self.session.begin()
            return None
        return reply

    def finish(self, reply: Reply) -> Any:
        """The new version, or the deleted one, or the results of a transaction. Raises the errors of `result_of`."""
        if self.uncertain and reply.code in (Code.NO_SPACE, Code.REFUSED):
            raise Maybe(f"an earlier attempt may have taken effect; this one was refused: {reply.why}")
        return result_of(reply, uncertain=self.uncertain and self.session is None)

    def end(self) -> None:
        """No attempt follows."""
        if self.session is not None:
            self.session.end(self.header)
