"""The table of the requests that the controllers answer, and the checks of their arguments.

The methods have the numbers 32 to 63, and the controller that leads answers them. The table shows what is sent over the
network; `shardkv.ctrler.request_types` explains each argument, and `shardkv.ctrler.api` has the client and the types of
the replies. `num` is the number of a configuration, and `gid` of a group.

    method   arguments                                 fields of the OK reply
    QUERY    [num | null]                              see `shardkv.client.router`
    INIT     [request, [[gid, [address ...]] ...]]     [num]    the first configuration: these groups own all shards
    JOIN     [request, [[gid, [address ...]] ...]]     [num]
    LEAVE    [request, [gid ...]]                      [num]
    MOVE     [request, shard, gid]                     [num]
    STATUS   []                                        [{current next cancelled cleaned left trouble steps waiting}]
    HISTORY  [first, last | null]                      [[[num, config JSON, request, begun ms, in force ms] ...]]
    REPORT   [gid, {peer name: address}]               []       the addresses of a group's peers
    MEMBERS  [gid, {peer name: address}, peers, next]  []       as REPORT; other peers below `next` were removed
    CANCEL   [request | num, accept loss]              [num]    cancel this change, unless it has ended;
                                                                `num` is 0 if it had not begun
    REQUEST  [request]                                 [state, num, why]    what became of it (`RequestState`)
    FORGET   [gid]                                     []       the group is gone forever: stop cleaning up there
    TOKENS   []                                        [[[name, verifier, role, made ms] ...]]    `shardkv.peer.tokens`
    GRANT    [name, verifier, role]                    []       accept a token; REFUSED if the name is taken
    WITHDRAW [name]                                    []       refuse a token from now on
    UPGRADE  [request, level]                          [num]    raise the level of the controllers, then of all groups
                                                                of configuration `num`. It waits its turn like a change
    STANDING see `shardkv.peer.standing`
    REBUILD  [request, peers, [lost gid ...]]          [num]    `shardkv.ctrler.rebuild`
    REPAIRS  []                                        [[[kind, after, num, [gid ...], text] ...], [retired gid ...]]
    RETIRE   [[gid ...], [[shard, num] ...], asked?]   []       `shardkv.ctrler.recovery`, like the next two
    RECOVER  [request, [gid ...], peers, highest, [[shard, gid] ...], text]    [num]    see `RecoveryOrder`
    PASS_ON  [gid, command]                            the group's reply
    OVERVIEW []                                        [due, source, peers, [gid ...]]    see `Overview`

`peers` is [[gid, {peer name: address}] ...], and `asked` is a `RecoveryRequest`.

In STATUS, `cleaned` is the last change that is cleaned up except for `left`, which is {gid: shards to clean up there},
`steps` is [[shard, step, gid, age in seconds] ...], and `waiting` are the requests of the changes that wait.
`copies` is [[shard, phase, bytes copied, bytes] ...], `moved` is [shards, bytes], `fallbacks` is a count, and
`recoveries` is a list of `RecordedRecovery`.

A `request` is a random id. It makes a change safe to repeat: the controllers answer with the recorded outcome. The
reply MAYBE means "ask again". If a change waits for another one and its client disappears, or does not ask again in
time, the change is dropped.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Any, get_args

from shardkv.client.router import GROUP_STANDING_METHOD as STANDING_METHOD
from shardkv.client.router import LIST_TOKENS_METHOD as TOKENS_METHOD
from shardkv.client.router import QUERY_METHOD as QUERY_METHOD
from shardkv.client.router import REPORT_ADDRESSES_METHOD as REPORT_METHOD
from shardkv.client.router import REPORT_MEMBERS_METHOD as MEMBERS_METHOD
from shardkv.config import MAX_CONFIG_NUM, MAX_GID, MAX_SERVER_NAME_BYTES, MAX_SERVERS_PER_GROUP
from shardkv.ctrler.request_types import (
    CancelChange,
    ChangeRequest,
    DirectRequest,
    ForgetGroup,
    ForwardCommand,
    GetHistory,
    GetOverview,
    GetRequestState,
    GetStanding,
    GetStatus,
    GrantToken,
    Init,
    Join,
    Leave,
    ListRepairs,
    ListTokens,
    MoveShard,
    Query,
    RebuildConfig,
    Recover,
    RecoveryOrder,
    RecoveryRequest,
    ReportAddresses,
    ReportMembers,
    RetireGroups,
    Upgrade,
    WithdrawToken,
)
from shardkv.errors import Refused
from shardkv.peer.tokens import checked_grant
from shardkv.raftlog.codec import CodecError, checked_array, short_repr
from shardkv.raftlog.net.access import Role
from shardkv.wire.limits import checked_int, checked_level, checked_shard
from shardkv.wire.methods import METHODS as GROUP_METHODS
from shardkv.wire.methods import (
    ArgumentsChecker,
    Dispatch,
    MethodSpec,
    MethodTable,
    ignore_args,
    list_checker,
    positional_args,
    type_checker,
)
from shardkv.wire.protocol import int_checker, optional_checker


class ControllerMethod(IntEnum):
    """The numbers of the controllers' methods on the network."""

    QUERY = QUERY_METHOD
    INIT = 33
    JOIN = 34
    LEAVE = 35
    MOVE = 36
    STATUS = 37
    HISTORY = 38
    REPORT = REPORT_METHOD
    CANCEL = 40
    REQUEST = 41
    FORGET = 42
    TOKENS = TOKENS_METHOD
    GRANT = 44
    WITHDRAW = 45
    UPGRADE = 46
    MEMBERS = MEMBERS_METHOD
    STANDING = STANDING_METHOD
    REBUILD = 55
    REPAIRS = 56
    RETIRE = 57
    RECOVER = 58
    PASS_ON = 59
    OVERVIEW = 60


def checked_request_id(value: Any) -> bytes:
    """Return `value` if it is a valid request id, which is at most 64 bytes. Raises `CodecError` otherwise."""
    if type(value) is not bytes or len(value) > 64:
        raise CodecError(f"not a request id: {short_repr(value)}")
    return value


def checked_gid(value: Any) -> int:
    """Return `value` if it is a valid number of a shard group, from 1 to `MAX_GID`. Raises `CodecError` otherwise."""
    return checked_int(value, 1, MAX_GID, "a group")


def checked_groups(value: Any) -> dict[int, tuple[str, ...]]:
    """Decode `[[gid, [address, ...]], ...]` to {gid: addresses}.

    Raises `CodecError` if the list is malformed or empty, or if a group has no address or too many.
    """
    groups: dict[int, tuple[str, ...]] = {}
    for item in checked_array(value):
        gid, addresses = checked_array(item, 2)
        servers = tuple(checked_array(addresses))
        if not 0 < len(servers) <= MAX_SERVERS_PER_GROUP or any(
            type(a) is not str or len(a) > MAX_SERVER_NAME_BYTES for a in servers
        ):
            raise CodecError(
                f"group {gid!r:.20} needs 1..{MAX_SERVERS_PER_GROUP} addresses, not {short_repr(addresses)}"
            )
        groups[checked_gid(gid)] = servers
    if not groups:
        raise CodecError("no group is named")
    return groups


def checked_gids(value: Any) -> list[int]:
    """Return `value` as a list of group numbers. Raises `CodecError` if the list is empty or has an invalid number."""
    gids = [checked_gid(gid) for gid in checked_array(value)]
    if not gids:
        raise CodecError("no group is named")
    return gids


def checked_addresses_by_peer_name(value: Any) -> dict[str, str]:
    """Return `value` if it is one group's {peer name: address}.

    Raises `CodecError` for another type, too many peers, or a text that is too long.
    """
    if type(value) is not dict or len(value) > MAX_SERVERS_PER_GROUP:
        raise CodecError(f"not the addresses of a group: {short_repr(value)}")
    for item in (*value.keys(), *value.values()):
        if type(item) is not str or len(item) > MAX_SERVER_NAME_BYTES:
            raise CodecError(f"not a name or an address: {short_repr(item)}")
    return value


MAX_DESCRIPTION_CHARS = 2000
"""The number of characters to which the history cuts the description of a recovery."""


def checked_text(value: Any) -> str:
    """Return `value` if it is one printable line of at most `2 * MAX_DESCRIPTION_CHARS` characters. Raises `CodecError`
    otherwise."""
    if type(value) is not str or len(value) > 2 * MAX_DESCRIPTION_CHARS or not value.isprintable():
        raise CodecError(f"not a line of text: {short_repr(value)}")
    return value


def checked_recovery_request(value: Any) -> RecoveryRequest:
    """Decode a recovery request from an array. Raises `CodecError` if it is malformed or its id is empty."""
    request, lost, targets, sources, empty = checked_array(value, 5)
    if not checked_request_id(request) or type(empty) is not bool:
        raise CodecError(f"not the request of a recovery: {short_repr(value)}")
    pairs = (checked_array(pair, 2) for pair in checked_array(sources))
    named = tuple((checked_request_id(digest), checked_text(name)) for digest, name in pairs)
    return RecoveryRequest(
        request, tuple(checked_gids(lost)), tuple(map(checked_gid, checked_array(targets))), named, empty
    )


def _checked_retire_args(args: list[Any]) -> list[Any]:
    """Check RETIRE's arguments, and return the fields of `RetireGroups`. The last one is optional."""
    gids, arrived, *asked = checked_array(args, 3 if args[2:] else 2)
    return [checked_gids(gids), checked_shard_move_nums(arrived), checked_recovery_request(asked[0]) if asked else None]


def checked_peer_addresses_by_gid(value: Any) -> dict[int, dict[str, str]]:
    """Decode `[[gid, {peer name: address}], ...]`, which may be empty. Raises `CodecError` if it is malformed."""
    pairs = (checked_array(pair, 2) for pair in checked_array(value))
    return {checked_gid(gid): checked_addresses_by_peer_name(names) for gid, names in pairs}


def checked_shard_move_nums(value: Any) -> frozenset[tuple[int, int]]:
    """Decode `[[shard, number of the change that moved it], ...]`. Raises `CodecError` if it is malformed."""
    pairs = (checked_array(pair, 2) for pair in checked_array(value))
    return frozenset((checked_shard(shard), checked_int(num, 1, MAX_CONFIG_NUM, "a number")) for shard, num in pairs)


def _checked_recover_args(args: list[Any]) -> list[Any]:
    """Check RECOVER's arguments, and return the fields of `Recover`."""
    request, lost, peers, highest, held, text = checked_array(args, 6)
    pairs = (checked_array(pair, 2) for pair in checked_array(held))
    owners = {checked_shard(shard): checked_gid(gid) for shard, gid in pairs}
    highest = checked_int(highest, 0, MAX_CONFIG_NUM, "a number")
    order = RecoveryOrder(
        checked_gids(lost),
        checked_peer_addresses_by_gid(peers),
        highest,
        owners,
        checked_text(text)[:MAX_DESCRIPTION_CHARS],
    )
    return [checked_request_id(request), order]


def _checked_standing_args(args: list[Any]) -> list[Any]:
    """Check STANDING's arguments, and return the fields of `GetStanding`. Drop the addresses of a controller.

    Wrong arguments raise `Refused`, not `CodecError`. The released reply to them is REFUSED, and a `CodecError` would
    change it to BAD_REQUEST.
    """
    try:
        gid, names = checked_array(args, 2)
        is_shard_group = checked_int(gid, 0, MAX_GID, "a group") != 0
        return [gid, checked_addresses_by_peer_name(names) if is_shard_group and names is not None else None]
    except CodecError as problem:
        raise Refused(str(problem)) from problem


def _checked_cancel_target(value: Any) -> int | bytes:
    return value if type(value) is int else checked_request_id(value)


def _checked_token_name(value: Any) -> str:
    if type(value) is not str:
        raise Refused(f"there is no token {short_repr(value)}")
    return value


def _method_spec(
    role: Role, kind: Callable[..., ChangeRequest | DirectRequest], fields: ArgumentsChecker
) -> MethodSpec:
    """Make a row of `METHODS` for callers with at least this `role`.

    `fields` checks the arguments from the network. Its values become a tuple of type `kind`, the handler's only
    argument.
    """
    way = Dispatch.CHANGE if kind in get_args(ChangeRequest) else Dispatch.CONTROL
    return MethodSpec(role, way, lambda args: [kind(*fields(args))])


_check_config_number = int_checker(0, 1 << 48, "a configuration")
_check_peer_number = int_checker(0, MAX_GID, "a peer")

METHODS: MethodTable = {
    # The records of the controllers contain the verifiers of tokens. So only peers may make the calls of a shard group.
    **{
        method: row if row.way in (Dispatch.PEER, Dispatch.MEMBERS) else row._replace(role=Role.PEER)
        for method, row in GROUP_METHODS.items()
    },
    ControllerMethod.QUERY: _method_spec(Role.READ, Query, positional_args(optional_checker(_check_config_number))),
    ControllerMethod.STATUS: _method_spec(Role.READ, GetStatus, positional_args()),
    ControllerMethod.HISTORY: _method_spec(
        Role.READ, GetHistory, positional_args(_check_config_number, optional_checker(_check_config_number))
    ),
    ControllerMethod.REQUEST: _method_spec(Role.READ, GetRequestState, positional_args(checked_request_id)),
    ControllerMethod.REPAIRS: _method_spec(Role.READ, ListRepairs, ignore_args),
    ControllerMethod.OVERVIEW: _method_spec(Role.READ, GetOverview, positional_args()),
    ControllerMethod.CANCEL: _method_spec(
        Role.ADMIN, CancelChange, positional_args(_checked_cancel_target, lambda accept_loss: accept_loss is True)
    ),
    ControllerMethod.FORGET: _method_spec(Role.ADMIN, ForgetGroup, positional_args(checked_gid)),
    ControllerMethod.TOKENS: _method_spec(Role.ADMIN, ListTokens, ignore_args),
    ControllerMethod.GRANT: _method_spec(
        Role.ADMIN, GrantToken, lambda args: [checked_grant([*checked_array(args, 3), 0])]
    ),
    ControllerMethod.WITHDRAW: _method_spec(Role.ADMIN, WithdrawToken, positional_args(_checked_token_name)),
    ControllerMethod.RETIRE: _method_spec(Role.ADMIN, RetireGroups, _checked_retire_args),
    ControllerMethod.PASS_ON: _method_spec(
        Role.ADMIN, ForwardCommand, positional_args(checked_gid, type_checker(bytes, "a command"))
    ),
    ControllerMethod.REPORT: _method_spec(
        Role.PEER, ReportAddresses, positional_args(checked_gid, checked_addresses_by_peer_name)
    ),
    ControllerMethod.MEMBERS: _method_spec(
        Role.PEER,
        ReportMembers,
        positional_args(
            checked_gid, checked_addresses_by_peer_name, list_checker(_check_peer_number), _check_peer_number
        ),
    ),
    ControllerMethod.STANDING: _method_spec(Role.PEER, GetStanding, _checked_standing_args),
    ControllerMethod.INIT: _method_spec(Role.ADMIN, Init, positional_args(checked_request_id, checked_groups)),
    ControllerMethod.JOIN: _method_spec(Role.ADMIN, Join, positional_args(checked_request_id, checked_groups)),
    ControllerMethod.LEAVE: _method_spec(Role.ADMIN, Leave, positional_args(checked_request_id, checked_gids)),
    ControllerMethod.MOVE: _method_spec(
        Role.ADMIN, MoveShard, positional_args(checked_request_id, checked_shard, checked_gid)
    ),
    ControllerMethod.UPGRADE: _method_spec(Role.ADMIN, Upgrade, positional_args(checked_request_id, checked_level)),
    ControllerMethod.REBUILD: _method_spec(
        Role.ADMIN,
        RebuildConfig,
        positional_args(checked_request_id, checked_peer_addresses_by_gid, list_checker(checked_gid)),
    ),
    ControllerMethod.RECOVER: _method_spec(Role.ADMIN, Recover, _checked_recover_args),
}
"""The methods of a controller peer: the role that each needs, how it is served, and its checks
(`shardkv.wire.methods`)."""
