"""The contract between the replicated log and a state machine.

Write a subclass of `StateMachine`. All peers call its `apply` for the same commands in the same order, so all have
the same state. A command is any bytes.

A client sends a command as an `Operation`. An entry of the log has one or more of them, as a CBOR array.
`shardkv.raftlog.sessions` makes sure that an operation takes effect only once, even if the client sends it again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from shardkv.raftlog.codec import CodecError, checked_array, dumps, loads, short_repr
from shardkv.raftlog.types import LogId, PeerId
from shardkv.store.engine import ReadTxn, WriteTxn

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr as mypyc_attr
else:

    def mypyc_attr(**options: bool) -> Callable[[type], type]:
        """Tells the compiler what it must know about a class (see `shardkv.compiled`). Python does nothing with it."""
        return lambda kind: kind


_UINT64_LIMIT = 1 << 64
_MAX_TOKEN_ID_BYTES = 8


class _OperationFields(NamedTuple):
    client: int
    seq: int
    acked_below: int
    as_of: int
    command: bytes


class Operation(_OperationFields):
    """A command with the numbers that make it take effect only once. If the client sends it again, these numbers are
    the same. `client` 0 means that there is no session.

    `acked_below`: the client has the replies to all its operations below this number. `as_of`: the greatest tick that
    the client had seen when it first sent the operation (see `shardkv.raftlog.sessions`). It unpacks into `client`,
    `seq`, `acked_below`, `as_of` and `command`, and only these are compared.
    """

    token: bytes | None = None
    """Who has sent it, as the leader saw it: the id of a token (8 bytes),
    ``b"admin"`` for the operator's token, ``b"peer"`` for the cluster's secret, ``b"self"`` for the leader itself, or ``b""``
    in a cluster without tokens. None if that is not known, as in all entries below level 3."""


def plain(command: bytes) -> Operation:
    """Return an operation without a session. It takes effect each time it is in the log."""
    return Operation(0, 0, 0, 0, command)


def encode_operations(operations: Sequence[Operation]) -> bytes:
    """Return the data of an entry with these operations."""
    return dumps([[*op] if op.token is None else [*op, op.token] for op in operations])


def decode_operations(data: bytes) -> list[Operation]:
    """Decode the operations of an entry. Raises `CodecError`."""
    operations = []
    for item in checked_array(loads(data)):
        if type(item) is list and len(item) == 6:
            token = item.pop()
            if type(token) is not bytes or len(token) > _MAX_TOKEN_ID_BYTES:
                raise CodecError(f"not the id of a token: {short_repr(token)}")
            operation = operation_of(item)
            operation.token = token
        else:
            operation = operation_of(item)
        operations.append(operation)
    return operations


def operation_of(item: Any) -> Operation:
    """Decode one operation, as it is in a request: without a token. Raises `CodecError`."""
    client, seq, acked_below, as_of, command = item if type(item) is list and len(item) == 5 else checked_array(item, 5)
    if (
        type(client) is type(seq) is type(acked_below) is type(as_of) is int
        and 0 <= client | seq | acked_below | as_of < _UINT64_LIMIT
        and type(command) is bytes
    ):
        return tuple.__new__(Operation, item)  # in half the time of the constructor
    raise CodecError(f"no operation: {short_repr(item)}")


class _PositionAndTime(NamedTuple):
    position: LogId
    time_ms: int = 0


class AppliedAt(_PositionAndTime):
    """When an entry is applied. `time_ms` is the group's time, in ms since 1970. It is the same on all peers, and never
    runs backwards (see `shardkv.raftlog.group_clock`). A state machine must use it instead of a clock. It unpacks into
    `position` and `time_ms`. `level` is the entry's (see `shardkv.raftlog.levels`)."""

    level: int = 2

    def __new__(cls, position: LogId, time_ms: int = 0, level: int = 2) -> AppliedAt:
        at = super().__new__(cls, position, time_ms)
        at.level = level
        return at


class Alarm(NamedTuple):
    """A command that a state machine needs at a certain time of the group."""

    time_ms: int
    command: bytes


class SessionRefusal(IntEnum):
    """Why an operation was refused. It had no effect now."""

    EXPIRED = 1
    """The client's session, or the reply in it, was removed. The operation may have been applied before."""
    ACKNOWLEDGED = 2
    """The client already has the reply to this operation."""
    WINDOW_FULL = 3
    """The client has too many operations without a reply. It must wait for the oldest one."""


class StateMachine(Protocol):
    """A replicated state machine. It must be deterministic: equal logs give equal tables, replies and hashes.
    Everything that it remembers is in its tables.

    A subclass needs `tables`, `apply` and `state_hash`. One with sessions also needs `scope` and `refuse`.
    """

    tables: tuple[str, ...]
    """The names of its tables. "meta" is not allowed."""

    settles_late: bool = False
    """Whether `scope` and `apply` read nothing that `settle` writes, and no sessions."""

    def scope(self, txn: ReadTxn, command: bytes) -> bytes | None:
        """Return where the session of this command is, for example the bytes of a shard's number. None if the command
        needs no session."""
        return None

    def apply(self, txn: WriteTxn, command: bytes, at: AppliedAt, tick: int | None) -> bytes:
        """Apply a command, and return the encoded reply. It must not raise for bad commands; reply with an error.

        `tick` is the number that the operation got in its session's scope; None without a session. The reply must
        contain it, because clients send the greatest one back (`Operation.as_of`).
        """
        ...

    def settle(self, txn: WriteTxn) -> None:
        """Write what `apply` has kept in memory. Called before anybody else reads the tables, and before each command
        without a session."""
        return

    def refuse(self, why: SessionRefusal, tick: int) -> bytes:
        """Return the encoded reply to an operation that was refused. `tick` is the scope's current tick."""
        raise AssertionError(f"{type(self).__name__} has sessions, and no reply to {why.name}")

    def grows(self, command: bytes) -> bool:
        """Return whether the command may need more space. Such commands are refused while the disk is nearly full."""
        return True

    def weight(self, command: bytes) -> int:
        """Return for how many operations the command counts when they are put into entries. A peer does nothing else
        while it applies an entry, so give more weight to commands that can take long."""
        return 1

    def background(self, txn: WriteTxn, budget: int) -> bool:
        """Delete or tidy up at most `budget` rows that do not count for `state_hash`. True if there is more to do."""
        return False

    def alarm(self, txn: ReadTxn) -> Alarm | None:
        """Return the earliest command that the machine needs at a certain time; None if it waits for nothing. The
        leader proposes the command when this time has come, without a session. A leader calls this whenever it has
        applied entries, so it must be fast. It may not read what `settle` writes."""
        return None

    def state_hash(self, txn: ReadTxn) -> bytes:
        """Return 16 bytes that are equal on all peers with the same state, sessions included. It must be fast, so
        update it in `apply`."""
        ...


# --- the outcome of an operation -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Applied:
    """The operation was committed and applied."""

    reply: bytes
    at: LogId


@dataclass(frozen=True, slots=True)
class NotLeader:
    """The operation has no effect: this peer does not lead. `leader` may be the right one."""

    leader: PeerId | None


@dataclass(frozen=True, slots=True)
class NotTaken:
    """The operation has no effect. `why` says the reason."""

    why: str


@dataclass(frozen=True, slots=True)
class Unknown:
    """The operation may take effect or not. Never report this as a failure."""

    why: str


OperationOutcome = Applied | NotLeader | NotTaken | Unknown


class Caller(Protocol):
    """Whoever waits for the reply to a read."""

    @property
    def token(self) -> bytes:
        """The caller's token. Callers with different tokens are served in turn."""
        ...

    @property
    def gone(self) -> bool:
        """Whether the caller no longer waits."""
        ...

    def postpone(self, again: Callable[[], None]) -> bool:
        """Return whether the read must wait until the caller has received earlier replies. If so, `again` is called
        once the caller has received them, or is gone."""
        ...


class ReplicatedStateMachine(Protocol):
    """What a server uses of its group. All calls come from the event loop's thread."""

    def submit(self, operation: Operation, done: Callable[[OperationOutcome], Any], idempotent: bool = False) -> None:
        """Propose an operation. `done` is called exactly once, perhaps before `submit` returns. Never blocks. Equal
        operations that have a `client` or are `idempotent` may share one log entry, and then have the same outcome."""
        ...

    def when_readable[T](
        self,
        read: Callable[[ReadTxn], T],
        done: Callable[[T | NotLeader | Unknown], Any],
        *,
        early: bool = False,
        anywhere: bool = False,
        caller: Caller | None = None,
    ) -> None:
        """Call `read(view)` when a linearizable read is possible, and `done` with its result. If it is not possible,
        call only `done`, with the reason. `view` is valid only during the call.

        With `early`, `read` may be called before the leader is confirmed, and the result is kept until then; use it for
        small results. With `anywhere`, any peer reads its own state, which may be old. If `caller` is gone, both calls
        may be skipped.
        """
        ...

    def time_ms(self) -> int:
        """Return the group's time now, as far as this peer knows it. No state may depend on it."""
        ...

    @property
    def view(self) -> ReadTxn:
        """The current state of this peer, which may be old. Valid until the next await."""
        ...

    def is_leader(self) -> bool: ...

    def leader(self) -> PeerId | None: ...

    async def role_change(self) -> None:
        """Wait until this peer's role, its term or its leader changes. Look at them first, without an await in
        between; then no change is missed."""
        ...
