"""The table of methods: for each call, who may make it, how it is served, and what its arguments must be.

`shardkv.ctrler.methods` adds the rows of the controllers. docs/internals/protocol.md says what the calls do.

**The rule**: no code gets the arguments of a request before its row has checked them (`shardkv.peer.calls`), and none
checks them again. What depends on the state is left to whoever answers, for example whether the cluster has such a
shard. So is the command of a write: `apply` decodes it, because the reply to an invalid command must be the same on all
peers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

from shardkv.raftlog.codec import INT_LIMIT, CodecError, checked_array, short_repr
from shardkv.raftlog.machine import operation_of
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.address import parse_address
from shardkv.raftlog.types import ABANDONED_DISK_ID
from shardkv.wire.limits import (
    MAX_ENCODED_COMMAND_BYTES,
    MAX_KEY_BYTES,
    MAX_PAGE_BYTES,
    MAX_PAGE_ROWS,
    checked_config_num,
    checked_int,
    checked_key,
    checked_level,
    checked_shard,
    checked_shard_position,
)
from shardkv.wire.protocol import FieldChecker, LockTurnAction, Method, int_checker, optional_checker
from shardkv.wire.shard_copy import checked_copy_position

MAX_ARGUMENT_BYTES = 1 << 10
"""The longest key or address that is accepted as an argument at all. An overlong key gets TOO_LARGE up to this length,
and BAD_REQUEST above it."""
MAX_PEER_NUMBER = (1 << 31) - 1
"""The highest number of a peer."""
BACKUP_OR_LOCK_TICKET_BYTES = 16
"""The length of a ticket: the id that a backup gives to its view of a shard, or a lock waiter's value."""
MAX_PEER_VIEW_COMMAND_BYTES = 16 << 10
"""The longest command of a PEER_VIEW, in bytes."""


class Dispatch(Enum):
    """How a call is served."""

    WRITE = auto()
    """The call is proposed to the log, and answered when it is applied."""
    READ = auto()
    """The leader reads its state, once a majority or its lease has confirmed that it leads."""
    READ_ANYWHERE = auto()
    """Any peer reads its own state."""
    WATCH = auto()
    """The leader answers, possibly after waiting for a change."""
    BACKUP = auto()
    """The call opens or reads a backup's view of a shard (`shardkv.peer.shard_views`)."""
    PEER = auto()
    """Any peer answers, about itself. The caller need not name a group."""
    MEMBERS = auto()
    """The leader changes the members or the level. The caller must name the group that it means."""
    CONTROL = auto()
    """The leading controller answers, even while a configuration change runs."""
    CHANGE = auto()
    """The leading controller runs these calls one after another."""


_READ_ONLY_DISPATCHES = (Dispatch.READ, Dispatch.READ_ANYWHERE, Dispatch.WATCH, Dispatch.BACKUP)

ArgumentsChecker = Callable[[list[Any]], list[Any]]
"""A function that checks and converts all arguments of a call. It raises `CodecError`, or `Refused` to cause that
reply."""


class MethodSpec(NamedTuple):
    """One method's row in the table: the lowest `role` that may call it, the `way` in which it is served, and the check
    of its `arguments`."""

    role: Role
    way: Dispatch
    arguments: ArgumentsChecker

    @property
    def only_reads(self) -> bool:
        """Whether a call that fails has certainly had no effect."""
        return self.role is Role.READ or self.way in _READ_ONLY_DISPATCHES


MethodTable = Mapping[int, MethodSpec]


# --- checks ----------------------------------------------------------------------------------------------------------


def positional_args(*checks: FieldChecker) -> ArgumentsChecker:
    """Return a function that checks an argument list with exactly one argument for each of `checks`."""
    if len(checks) == 1:  # most reads, in half the time
        (only,) = checks
        return lambda args: [only(args[0] if len(args) == 1 else checked_array(args, 1))]
    return lambda args: [check(value) for check, value in zip(checks, checked_array(args, len(checks)), strict=True)]


def ignore_args(args: list[Any]) -> list[Any]:
    """Drop all arguments. Every release has answered this call whatever came with it."""
    return []


def list_checker(check: FieldChecker) -> FieldChecker:
    """Return a function that checks an array by applying `check` to each item."""
    return lambda value: [check(item) for item in checked_array(value)]


def type_checker(kind: type, what: str) -> FieldChecker:
    """Make the check for any value of this type. `what` names it in the error."""

    def check(value: Any) -> Any:
        if type(value) is not kind:
            raise CodecError(f"{what} must be {kind.__name__}, not {short_repr(value)}")
        return value

    return check


def checked_address(value: Any) -> str:
    """Return `value` if it is a `host:port`. Raises `CodecError`."""
    if type(value) is not str or len(value) > MAX_ARGUMENT_BYTES:
        raise CodecError(f"an address is a text of at most {MAX_ARGUMENT_BYTES} characters")
    try:
        parse_address(value)
    except ValueError as error:
        raise CodecError(str(error)) from error
    return value


def _add_peer_args(args: list[Any]) -> list[Any]:
    request = (checked_address, int_checker(0, ABANDONED_DISK_ID - 1, "a disk id")) if args[2:] else ()
    return positional_args(_CHECK_PEER_NUMBER, int_checker(1, INT_LIMIT - 1, "an incarnation"), *request)(args)


def _checked_not_oversized(value: Any) -> Any:
    if type(value) is bytes and len(value) > MAX_ARGUMENT_BYTES:
        raise CodecError(f"an argument of {len(value)} bytes; a key has at most {MAX_KEY_BYTES}")
    return value


def _key_arg(value: Any) -> bytes:
    return value if type(value) is bytes and len(value) <= MAX_KEY_BYTES else checked_key(_checked_not_oversized(value))


def _keys_arg(value: Any) -> list[bytes]:
    if len(checked_array(value)) > MAX_PAGE_ROWS:
        raise CodecError(f"{len(value)} keys; at most {MAX_PAGE_ROWS}")
    return [_key_arg(key) for key in value]


def _scan_bound_arg(value: Any) -> bytes:
    """Check a scan's bound, which may be one byte longer than a key: it then comes directly after the longest key."""
    if type(value) is not bytes or len(value) > MAX_KEY_BYTES + 1:
        raise CodecError(f"not a valid bound of a scan: {short_repr(value)}")
    return value


def _page_bytes_arg(value: Any) -> int:
    return min(checked_int(value, 0, INT_LIMIT - 1, "the size of a page"), MAX_PAGE_BYTES)


def _ticket_arg(value: Any) -> bytes:
    if type(value) is not bytes or len(value) != BACKUP_OR_LOCK_TICKET_BYTES:
        raise CodecError(f"a ticket is {BACKUP_OR_LOCK_TICKET_BYTES} bytes, not {short_repr(value)}")
    return value


def _operation_args(args: list[Any]) -> list[Any]:
    operation = operation_of(args)
    if len(operation.command) > MAX_ENCODED_COMMAND_BYTES:
        raise CodecError(f"a command of {len(operation.command)} bytes; at most {MAX_ENCODED_COMMAND_BYTES}")
    return [operation]


def _status_args(args: list[Any]) -> list[Any]:
    return positional_args(type_checker(bool, "`held`"))(args) if args else [False]


def _lenient_peer_status_args(args: list[Any]) -> list[Any]:
    """Read the flag `held`, and refuse nothing. Every release has answered this call whatever came with it."""
    return [len(args) == 1 and args[0] is True]


def _next_leader_args(args: list[Any]) -> list[Any]:
    """Read the peer that should become the leader; None if the arguments name no peer.

    The call is then answered as if the named peer were not a member.
    """
    return [args[0] if len(args) == 1 and isinstance(args[0], int) else None]


def _peer_view_args(args: list[Any]) -> list[Any]:
    what, argument = checked_array(args, 2)
    if what in ("more", "close"):
        return [what, type_checker(int, "the number of a view")(argument)]
    if what != "open":
        raise CodecError(f"a view takes open, more or close, not {short_repr(what)}")
    words = checked_array(argument)
    if not all(type(word) is str and "\0" not in word for word in words):
        raise CodecError("the words of a view must be strings")
    if not words or sum(len(word.encode("utf-8", "replace")) for word in words) > MAX_PEER_VIEW_COMMAND_BYTES:
        raise CodecError(f"a view needs 1 or more words, with at most {MAX_PEER_VIEW_COMMAND_BYTES} bytes together")
    return [what, words]


_CHECK_PEER_NUMBER = int_checker(0, MAX_PEER_NUMBER, "a peer")
_CHECK_WATCH_ARGS = positional_args(
    checked_shard,
    _key_arg,
    type_checker(bool, "`exact`"),
    optional_checker(int_checker(0, (1 << 64) - 1, "the position of a watch")),
)
_CHECK_LOCK_TURN_ARGS = positional_args(
    _key_arg,
    _ticket_arg,
    int_checker(0, len(LockTurnAction) - 1, "`what`"),
    int_checker(0, INT_LIMIT - 1, "the time left, in ms,"),
)
_SCAN_FIELD_CHECKS = (
    checked_shard,
    _scan_bound_arg,
    optional_checker(_scan_bound_arg),
    int_checker(1, INT_LIMIT - 1, "the limit of a scan"),
    _page_bytes_arg,
)
_CHECK_SCAN_ARGS, _CHECK_SCAN_EXPIRY_ARGS = (
    positional_args(*_SCAN_FIELD_CHECKS),
    positional_args(*_SCAN_FIELD_CHECKS, type_checker(bool, "`expiry`")),
)
_CHECK_READ_SHARD_ARGS = positional_args(
    checked_shard,
    checked_config_num,
    lambda after: checked_shard_position(_checked_not_oversized(after)),
    _page_bytes_arg,
)
_CHECK_READ_LIVE_ARGS = positional_args(
    checked_shard,
    checked_config_num,
    lambda after: checked_copy_position(_checked_not_oversized(after)),
    _page_bytes_arg,
    type_checker(bool, "`rows_first`"),
)
_CHECK_BACKUP_PAGE_ARGS = positional_args(
    _ticket_arg,
    int_checker(0, INT_LIMIT - 1, "the index of a view"),
    optional_checker(checked_shard_position),
    _page_bytes_arg,
)


# --- the table -------------------------------------------------------------------------------------------------------

METHODS: MethodTable = {
    Method.GET: MethodSpec(Role.READ, Dispatch.READ, positional_args(_key_arg)),
    Method.GET_MANY: MethodSpec(Role.READ, Dispatch.READ, positional_args(_keys_arg)),
    Method.SCAN: MethodSpec(
        Role.READ, Dispatch.READ, lambda args: (_CHECK_SCAN_EXPIRY_ARGS if len(args) == 6 else _CHECK_SCAN_ARGS)(args)
    ),
    Method.TTL: MethodSpec(Role.READ, Dispatch.READ, positional_args(_key_arg)),
    Method.EXPIRY: MethodSpec(Role.READ, Dispatch.READ, positional_args(_key_arg)),
    Method.TICK: MethodSpec(Role.READ, Dispatch.READ, positional_args(checked_shard)),
    Method.CHANGES: MethodSpec(Role.READ, Dispatch.READ, _CHECK_WATCH_ARGS),
    Method.WATCH: MethodSpec(Role.READ, Dispatch.WATCH, _CHECK_WATCH_ARGS),
    Method.LOCK_TURN: MethodSpec(Role.WRITE, Dispatch.WATCH, _CHECK_LOCK_TURN_ARGS),
    Method.STATUS: MethodSpec(Role.READ, Dispatch.READ_ANYWHERE, _status_args),
    Method.IDENTITY: MethodSpec(Role.PEER, Dispatch.READ_ANYWHERE, positional_args()),
    Method.READ_SHARD: MethodSpec(Role.PEER, Dispatch.READ_ANYWHERE, _CHECK_READ_SHARD_ARGS),
    Method.READ_LIVE: MethodSpec(Role.PEER, Dispatch.READ, _CHECK_READ_LIVE_ARGS),
    Method.WRITE: MethodSpec(Role.WRITE, Dispatch.WRITE, _operation_args),
    Method.MOVE: MethodSpec(Role.PEER, Dispatch.WRITE, _operation_args),
    Method.BACKUP_OPEN: MethodSpec(Role.ADMIN, Dispatch.BACKUP, positional_args(checked_shard, _ticket_arg)),
    Method.BACKUP_PAGE: MethodSpec(Role.ADMIN, Dispatch.BACKUP, _CHECK_BACKUP_PAGE_ARGS),
    Method.PEER_INFO: MethodSpec(Role.READ, Dispatch.PEER, ignore_args),
    Method.PEER_STATUS: MethodSpec(Role.READ, Dispatch.PEER, _lenient_peer_status_args),
    Method.PEER_MEMBERS: MethodSpec(Role.READ, Dispatch.PEER, ignore_args),
    Method.PEER_TRANSFER: MethodSpec(Role.ADMIN, Dispatch.PEER, _next_leader_args),
    Method.PEER_SHUTDOWN: MethodSpec(Role.ADMIN, Dispatch.PEER, ignore_args),
    Method.PEER_FAILPOINTS: MethodSpec(Role.ADMIN, Dispatch.PEER, list_checker(type_checker(str, "a failpoint"))),
    Method.PEER_VIEW: MethodSpec(Role.ADMIN, Dispatch.PEER, _peer_view_args),
    Method.PEER_COMPACT: MethodSpec(
        Role.ADMIN,
        Dispatch.PEER,
        positional_args(int_checker(0, INT_LIMIT - 1, "an index"), type_checker(bool, "`prepare`")),
    ),
    Method.PEER_FLUSH: MethodSpec(Role.ADMIN, Dispatch.PEER, positional_args()),
    Method.PEER_DISK_IDS: MethodSpec(Role.PEER, Dispatch.PEER, ignore_args),
    Method.PEER_REPLACE: MethodSpec(
        Role.ADMIN, Dispatch.MEMBERS, positional_args(type_checker(int, "a peer"), type_checker(int, "an incarnation"))
    ),
    Method.PEER_ADD: MethodSpec(Role.ADMIN, Dispatch.MEMBERS, _add_peer_args),
    Method.PEER_REMOVE: MethodSpec(Role.ADMIN, Dispatch.MEMBERS, positional_args(_CHECK_PEER_NUMBER)),
    Method.PEER_UPGRADE: MethodSpec(Role.PEER, Dispatch.MEMBERS, positional_args(checked_level)),
}
"""The calls that a peer of a shard group answers."""
