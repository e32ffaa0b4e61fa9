"""A client's writes: each one is sent until its outcome is known, and takes effect once.

If a reply is lost, the client sends the write again. The servers must recognize it, so each write has a number in a
*session*. This module is the client's part of sessions; `shardkv.raftlog.sessions` is the part of the servers and
explains the numbers. Sessions belong to shards and move with them. So a client (`ClientSession`) has one
`ShardSession` for each shard.

A write names a recent *tick* of its shard. With an old one, a shard that has forgotten sessions since then could not
tell a repeated write from a new one. So before its first write to a shard, and after a pause, a client asks for it.

`Write` is a write in progress, from the first attempt to the outcome.

**The rule**: a write that may have taken effect is never reported as failed. If its outcome cannot be found out, the
client raises `Maybe`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import count
from math import inf
from random import Random, SystemRandom
from typing import NamedTuple

import trio

from shardkv.client.group_caller import (
    ATTEMPT_TIMEOUT_S,
    AttemptOutcome,
    GroupCaller,
    StartedAttempt,
    next_attempt_timeout_s,
    undecodable_reply_error,
)
from shardkv.client.router import GroupFinder
from shardkv.errors import KvError, Maybe, NoKey, NotANumber, Refused, SeveralShards, Unavailable, VersionMismatch
from shardkv.raftlog.codec import CodecError
from shardkv.wire.client_ids import new_client_id
from shardkv.wire.codes import VALUE_TOO_LONG_PHRASE, Code
from shardkv.wire.limits import MAX_ENCODED_COMMAND_BYTES, MAX_STEPS, MAX_VALUE_BYTES
from shardkv.wire.protocol import KeyCommand, Method, Transact, encode_command
from shardkv.wire.replies import (
    Reply,
    Versioned,
    decode_reply,
    ok_field_count,
    reason_of,
    txn_reply_has_values,
    version_number_of,
    versioned_of,
)

# --- sessions --------------------------------------------------------------------------------------------------------

MAX_OPEN_WRITES_PER_SHARD = 64
"""The most open writes of one `ShardSession`, counted from its oldest open one. The servers accept more."""

SESSION_TICK_FRESH_FOR_S = 10.0
"""How long a tick counts as recent. It is too old only after 4,096 other clients have written to the shard."""


class SessionHeader(NamedTuple):
    """The first fields of a WRITE. They stay the same when the write is sent again, except after SESSION_EXPIRED
    (`ShardSession.renew`)."""

    client: int
    seq: int
    acked_below: int
    as_of: int


@dataclass(slots=True, eq=False)
class ShardSession:
    """The session of one client on one shard. `open` has the writes in progress, each with its number.

    `is_free`, `begin`, `leave` and `record_tick` are for any thread, the rest is for the loop. They take no lock, and
    nobody waits for a write that `may_stall`: its caller may be paused. Other threads change `open`, so only copies are
    iterated.
    """

    client: int
    next_seq: int = 1
    as_of: int = 0
    open: dict[object, int] = field(default_factory=dict)
    recent_until: float = -inf
    """The time until which the known tick counts as recent. See `SESSION_TICK_FRESH_FOR_S`."""
    values: tuple[int, bytes] | None = None
    """The sequence number and a key of the last write whose cached reply contains a value; None once that reply is
    acknowledged."""
    _numbers: Iterator[int] = field(default_factory=lambda: count(1))
    _entering: int = 0
    """How many writes are in `enter`."""
    _entered: int = 0
    """How many writes have a place in the window, and no number yet."""
    _urgent: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot)
    _line: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot)
    _asking: trio.Lock = field(default_factory=trio.Lock)

    async def enter(self, finder: GroupFinder, *, urgent: bool) -> bool:
        """Wait until a write may `begin`, which it must do at once: there is a place in the window, and the tick is
        recent. Writes get their places in order, the `urgent` ones first.

        Returns False, without taking a place, if it would have to wait for a write that `may_stall`.
        """
        self._entering += 1
        has_place = False
        try:
            if self.is_full:  # so while others wait, or `admit_waiters` is about to run
                await (self._urgent if urgent else self._line).park()
            else:
                self._entered += 1
            has_place = True
            if trio.current_time() >= self.recent_until:
                await self._ask_tick(finder)
        except BaseException:  # tidy: it is raised again
            self._entered -= has_place
            self.admit_waiters()
            raise
        finally:
            self._entering -= 1
        self._entered -= 1
        if self._has_room(self.open.copy().values()) or self._has_room(self._open_sequence_numbers(may_stall=True)):
            return True
        self.admit_waiters()
        return False

    def is_free(self, now: float) -> bool:
        """Return whether a write may call `begin` without `enter`.

        The write must then check that its number is within the window. That check must rarely fail, because each wasted
        number moves the next one further from the range that the servers accept.
        """
        return not self._entering and now < self.recent_until and self._has_room(self.open.copy().values())

    async def _ask_tick(self, finder: GroupFinder) -> None:
        """Ask for the shard's tick, unless it is recent.

        All writes to the shard wait for this request, also those of a lock. So it is always urgent."""
        async with self._asking:
            if trio.current_time() >= self.recent_until:
                reply = await finder.read(Method.TICK, [finder.shard], urgent=True)
                # If the server refuses this call, the reply to the write carries the tick.
                with suppress(CodecError):
                    self.record_tick(version_number_of(reply) if reply.code is Code.OK else None)
                self.recent_until = trio.current_time() + SESSION_TICK_FRESH_FOR_S

    def admit_waiters(self) -> None:
        """Give the free places to writes that wait."""
        while (self._urgent or self._line) and not self.is_full:
            self._entered += 1
            (self._urgent or self._line).unpark()

    def begin(self, write: object) -> SessionHeader:
        """Give a new write its number, and return its header."""
        self.open[write] = self.next_seq  # not above its number, so no other thread acknowledges that meanwhile
        seq = self.open[write] = next(self._numbers)
        if seq >= self.next_seq:
            self.next_seq = seq + 1
        return SessionHeader(self.client, seq, min(self.open.copy().values(), default=seq), self.as_of)

    def leave(self, write: object) -> None:
        """Remove a write that will not be sent again. Unless it `may_stall`, `admit_waiters` must follow. It may be
        called again."""
        self.open.pop(write, None)

    def renew(self, write: object) -> SessionHeader:
        """Return a new header for a write that had no effect. It keeps its place."""
        renewed = self.begin(write)
        self.admit_waiters()
        return renewed

    def record_tick(self, tick: int | None) -> None:
        """Remember the shard's tick from a reply."""
        if tick is not None:
            self.as_of = max(self.as_of, tick)

    @property
    def is_full(self) -> bool:
        """Whether a new write must wait until another one ends in the client's loop."""
        return not (
            self._has_room(self.open.copy().values(), self._entered)  # the usual case, and faster
            or self._has_room(self._open_sequence_numbers(may_stall=False), self._entered)
        )

    def _open_sequence_numbers(self, *, may_stall: bool) -> list[int]:
        return [seq for write, seq in self.open.copy().items() if getattr(write, "may_stall", False) is may_stall]

    def _has_room(self, numbers: Collection[int], entered: int = 0) -> bool:
        return (self.next_seq - min(numbers) if numbers else 0) + entered < MAX_OPEN_WRITES_PER_SHARD


class ClientSession:
    """The identity of a client, a random number, and its sessions. It belongs to one process. If a forked process
    used the same identity, its writes would have the numbers of other writes, and the servers would answer them with
    the old replies. A `shared` identity shows in the log that several programs write under it."""

    def __init__(self, rng: Random, *, shared: bool = False) -> None:
        self._shared = shared
        self._begin(rng)

    def _begin(self, rng: Random) -> None:
        self.client = new_client_id(rng, shared=self._shared)
        self._process = os.getpid()
        self._shards: dict[int, ShardSession] = {}
        self._spare: ClientSession | None = None

    def of(self, shard: int) -> ShardSession:
        """Return the session on `shard`. Any thread may ask."""
        if self._process != os.getpid():
            self._begin(SystemRandom())
        session = self._shards.get(shard)
        if session is None:
            session = self._shards.setdefault(shard, ShardSession(self.client))
        return session

    def spare_session(self, shard: int) -> ShardSession:
        """Return a second session on `shard`, for writes that cannot `enter` the first. Only the client's loop uses
        it."""
        self._spare = self._spare or ClientSession(SystemRandom(), shared=self._shared)
        return self._spare.of(shard)

    def sessions_with_retained_replies(self) -> list[tuple[ShardSession, bytes]]:
        """List the sessions for which a shard still keeps a reply with a value, each with a key of that shard.

        Any thread may ask."""
        sessions = [*self._shards.copy().values()] if self._process == os.getpid() else []
        kept = [(session, values[1]) for session in sessions if (values := session.values) is not None]
        return kept if self._spare is None else kept + self._spare.sessions_with_retained_replies()


# --- one write -------------------------------------------------------------------------------------------------------

NO_SESSION_HEADER = SessionHeader(0, 0, 0, 0)
"""The header of a write without a session, like those of the labs' clerk."""

WRITE_OBSERVER: ContextVar[Callable[[Write | bytes], None] | None] = ContextVar("write_observer", default=None)
"""A function that gets each `Write` that this task begins, and the request id of each change of the configuration. Only
the test kit sets it, to find a call's entries in the logs."""


def check_steps(command: Transact) -> None:
    """Raise `Refused` if a transaction has more than `MAX_STEPS` checks and steps."""
    count = len(command.checks) + len(command.steps) + len(command.otherwise)
    if count > MAX_STEPS:
        raise Refused(f"a transaction of {count} checks and steps; at most {MAX_STEPS}")


def encoded(command: KeyCommand) -> bytes:
    """Encode a command. Raises `Refused` if it is too large for any server."""
    if isinstance(command, Transact):
        check_steps(command)
    data = encode_command(command)
    if len(data) > MAX_ENCODED_COMMAND_BYTES:
        raise Refused(f"a transaction of {len(data)} bytes; at most {MAX_ENCODED_COMMAND_BYTES}")
    return data


def exception_for_reply(reply: Reply, *, uncertain: bool = False) -> KvError:
    """Return the exception for a reply that is not OK.

    `uncertain` means that an earlier attempt without a session may have taken effect. Then NO_KEY and VERSION do not
    prove that nothing was written, and give `Maybe`. Raises `CodecError`.
    """
    match reply.code:
        case Code.NO_KEY:
            return Maybe("an earlier attempt may have deleted the key") if uncertain else NoKey("no such key")
        case Code.VERSION:
            if uncertain:
                return Maybe(f"the key has version {version_number_of(reply)}; an earlier attempt may have written it")
            return VersionMismatch(version_number_of(reply))
        case Code.NO_SPACE:
            return Unavailable(
                "the servers are short of disk space, or have reached `map_bytes`: only deletes are accepted, "
                "as long as their reserve lasts"
            )
        case Code.NOT_A_NUMBER:
            return NotANumber(reason_of(reply))
        case Code.SEVERAL_SHARDS:
            return SeveralShards(reason_of(reply))
        case Code.TOO_LARGE if VALUE_TOO_LONG_PHRASE in reply.why:  # that text lacks the limit
            return Refused(f"{reply.why}; at most {MAX_VALUE_BYTES}")
        case _:
            return Refused(reply.why)


def result_of[T](reply: Reply, decode: Callable[[Reply], T], *, uncertain: bool = False) -> T:
    """Decode an OK reply with `decode`. For any other reply, raise the error from `exception_for_reply`. May also raise
    `CodecError`."""
    if reply.code is Code.OK:
        return decode(reply)
    raise exception_for_reply(reply, uncertain=uncertain)


def decode_read_reply[T](reply: Reply, decode: Callable[[Reply], T]) -> T:
    """Decode a read's reply as `result_of` does, but turn a `CodecError` into `Refused`, so that only `KvError` is
    raised."""
    try:
        return result_of(reply, decode)
    except CodecError as error:
        raise undecodable_reply_error(error) from error


def decode_get_reply(reply: Reply) -> Versioned | None:
    """Decode the reply to a GET into its value and version; None if the key is missing. Raises `KvError`."""
    return None if reply.code is Code.NO_KEY else decode_read_reply(reply, versioned_of)


class Write:
    """A write in progress. Each attempt goes to the group that serves the shard at that time. With `resend`, a write
    without a session that names a version is also sent again after a lost reply. `data` is the encoded command."""

    def __init__(self, command: KeyCommand, data: bytes, session: ShardSession | None, resend: bool = False) -> None:
        self.command = command
        self.data = data
        self.session = session
        self.header = NO_SESSION_HEADER
        self.attempt_s = ATTEMPT_TIMEOUT_S
        self.may_stall = False
        """Whether the write is still run by its caller, in a thread that may be paused or an event loop that may be
        blocked."""
        self.uncertain = False
        """Whether an attempt may have taken effect, or may still do so."""
        self.is_answered = False
        self.repeatable = session is not None or (
            resend and not isinstance(command, Transact) and command.version is not None
        )

    def begin(self) -> None:
        """Take a number in the session, before the first attempt."""
        if self.session is not None:
            self.header = self.session.begin(self)
        if (observe := WRITE_OBSERVER.get()) is not None:
            observe(self)

    async def attempt(self, group: GroupCaller, begun: StartedAttempt | None = None) -> Reply | None:
        """Send the write once, unless that has `begun`. Returns the reply, or None if it must be sent again. Raises
        `Maybe` if it may have taken effect and must not be sent again. That is so if its session has expired, or if
        there is no session and the write could take effect twice."""
        # If the deadline ends this call, the write may still be on its way.
        before, self.uncertain = self.uncertain, True
        try:
            attempt: AttemptOutcome = await group.attempt(
                Method.WRITE,
                [*self.header, self.data],
                self.attempt_s,
                repeatable=self.session is not None,
                begun=begun,
            )
        except Refused:
            self.uncertain = before
            raise
        self.attempt_s = next_attempt_timeout_s(self.attempt_s, attempt)
        self.uncertain = before or attempt.uncertain
        if attempt.reply is None:
            if self.uncertain and not self.repeatable:
                raise Maybe(f"the write was sent without a session, and cannot be repeated: {attempt.why}")
            return None
        try:
            reply = decode_reply(attempt.reply, ok_field_count(self.command))
        except CodecError as error:
            raise Maybe(f"the write was sent, but group {group.gid} replied in another format: {error}") from error
        self.note(reply, trio.current_time())
        if reply.code is Code.SESSION_EXPIRED and self.session is not None:
            if self.uncertain:
                raise Maybe("the session expired before the outcome of an earlier attempt was known")
            self.header = self.session.renew(self)
            return None
        return reply

    def note(self, reply: Reply, now: float) -> None:
        """Update the session from `reply`: the shard's tick, and whether the shard has cached a reply that contains a
        value."""
        self.is_answered = True
        if self.session is not None and reply.tick is not None:
            self.session.record_tick(reply.tick)
            self.session.recent_until = now + SESSION_TICK_FRESH_FOR_S
            if reply.code is Code.OK and (self.session.values or type(self.command) is Transact):
                self._track_retained_reply(self.session, reply)

    def _track_retained_reply(self, session: ShardSession, reply: Reply) -> None:
        """See `ShardSession.values`."""
        if session.values is not None and session.values[0] < self.header.acked_below:
            session.values = None
        if isinstance(self.command, Transact) and txn_reply_has_values(reply):
            session.values = max(session.values or (0, b""), (self.header.seq, self.command.key))

    def finish[T](self, reply: Reply, decode: Callable[[Reply], T]) -> T:
        """Decode the final reply, or raise the `KvError` that it stands for. Raises nothing else."""
        if self.uncertain and reply.code in (Code.NO_SPACE, Code.REFUSED):
            raise Maybe(f"an earlier attempt may have taken effect; this one was refused: {reply.why}")
        try:
            return result_of(reply, decode, uncertain=self.uncertain and self.session is None)
        except CodecError as error:
            raise Maybe(f"the write was sent, but its group replied in another format: {error}") from error

    def end(self) -> None:
        """Leave the session after the last attempt, and let waiting writes in."""
        if self.session is not None:
            self.session.leave(self)
            self.session.admit_waiters()
