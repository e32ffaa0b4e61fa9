"""The requests that the controllers answer, and the client that sends them.

The methods have the numbers 32 to 63, and the controller that leads answers them. The table shows what is sent over the
network; `shardkv.ctrler.request_types` explains each argument. `num` is the number of a configuration, and `gid` of a group.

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

In STATUS, `cleaned` is the last change whose old copies are deleted, `left` is {gid: shards to clean up there},
`steps` is [[shard, step, gid, age in seconds] ...], and `waiting` are the requests of the changes that wait. Since 0.7.0
there are also `copies`, [[shard, phase, bytes copied, bytes] ...], `moved`, [shards, bytes], and the count `fallbacks`.
Since 0.8.0 there are `recoveries`, a list of `RecordedRecovery`.

A `request` is a random id. It makes a change safe to repeat: the controllers answer with the recorded outcome. The
reply MAYBE means "ask again". If a change waits for another one and its client disappears, or does not ask again in
time, the change is dropped.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import IntEnum, StrEnum
from random import Random, SystemRandom
from typing import Any, NamedTuple, get_args

import trio

from shardkv.client.controller_caller import ControllerCaller
from shardkv.client.group_caller import ATTEMPT_S, LongWaitWarnings
from shardkv.client.router import MEMBERS as MEMBERS_METHOD
from shardkv.client.router import QUERY as QUERY_METHOD
from shardkv.client.router import QUERY_FIELDS, Routing, routing_of
from shardkv.client.router import REPORT as REPORT_METHOD
from shardkv.client.router import STANDING as STANDING_METHOD
from shardkv.client.router import TOKENS as TOKENS_METHOD
from shardkv.config import MAX_GID, MAX_NAME_BYTES, MAX_NUM, MAX_SERVERS, ShardConfig
from shardkv.ctrler.request_types import (
    Addresses,
    CancelChange,
    ChangeRequest,
    DirectRequest,
    ForgetGroup,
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
    PassOn,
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
from shardkv.errors import Maybe, NoKey, Refused
from shardkv.peer.tokens import Grant, checked_grant, grants_of
from shardkv.raftlog.codec import CodecError, array, shown
from shardkv.raftlog.net.access import Role, Token
from shardkv.raftlog.net.base import RpcClient
from shardkv.shell import command
from shardkv.wire.codes import Code
from shardkv.wire.limits import checked_int, checked_level, checked_shard
from shardkv.wire.methods import METHODS as GROUP_METHODS
from shardkv.wire.methods import (
    Arguments,
    Dispatch,
    Methods,
    MethodSpec,
    ignore_args,
    list_of,
    of_type,
    positional_args,
)
from shardkv.wire.protocol import Method, number, optional
from shardkv.wire.replies import Reply, decode_reply, level_in, number_of, reason_of

REQUEST_BYTES = 16
"""The length of the request ids that the client makes."""


# --- the calls -------------------------------------------------------------------------------------------------------


class Control(IntEnum):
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


class RequestState(StrEnum):
    """The state of a request for a change."""

    WAITS = "waits"
    """The change waits in the leader's queue, and has not begun."""
    RUNS = "runs"
    """The change has begun and has a configuration number, but it has not ended yet."""
    DONE = "done"
    """The change has ended as requested, and its configuration came into force."""
    CANCELLED = "cancelled"
    """The change was cancelled or refused. The reply to the client also gives the reason."""
    UNKNOWN = "unknown"
    """The controllers know no change for this request. Either they dropped it, or it has not reached them yet."""


def checked_request(value: Any) -> bytes:
    """Return `value` if it is a valid request id, which is at most 64 bytes. Raises `CodecError` otherwise."""
    if type(value) is not bytes or len(value) > 64:
        raise CodecError(f"not a request id: {shown(value)}")
    return value


def checked_gid(value: Any) -> int:
    """Return `value` if it is a valid number of a shard group, from 1 to `MAX_GID`. Raises `CodecError` otherwise."""
    return checked_int(value, 1, MAX_GID, "a group")


def checked_groups(value: Any) -> dict[int, tuple[str, ...]]:
    """Decode `[[gid, [address, ...]], ...]` to {gid: addresses}.

    Raises `CodecError` if the list is malformed or empty, or if a group has no address or too many.
    """
    groups: dict[int, tuple[str, ...]] = {}
    for item in array(value):
        gid, addresses = array(item, 2)
        servers = tuple(array(addresses))
        if not 0 < len(servers) <= MAX_SERVERS or any(type(a) is not str or len(a) > MAX_NAME_BYTES for a in servers):
            raise CodecError(f"group {gid!r:.20} needs 1..{MAX_SERVERS} addresses, not {shown(addresses)}")
        groups[checked_gid(gid)] = servers
    if not groups:
        raise CodecError("no group is named")
    return groups


def checked_gids(value: Any) -> list[int]:
    """Return `value` as a list of group numbers. Raises `CodecError` if the list is empty or has an invalid number."""
    gids = [checked_gid(gid) for gid in array(value)]
    if not gids:
        raise CodecError("no group is named")
    return gids


def checked_names(value: Any) -> dict[str, str]:
    """Return `value` if it is one group's {peer name: address}.

    Raises `CodecError` for another type, too many peers, or a text that is too long.
    """
    if type(value) is not dict or len(value) > MAX_SERVERS:
        raise CodecError(f"not the addresses of a group: {shown(value)}")
    for item in (*value.keys(), *value.values()):
        if type(item) is not str or len(item) > MAX_NAME_BYTES:
            raise CodecError(f"not a name or an address: {shown(item)}")
    return value


TEXT_MAX = 2000
"""The number of characters to which the history cuts the description of a recovery."""


class Repair(NamedTuple):
    """A repair in the controllers' history. Unlike other changes, it fetches no shards from their sources."""

    kind: str
    """One of "rebuild", "recovery" and "restore"."""
    after: int
    """The number of the configuration before the repair."""
    num: int
    """The number of the configuration that the repair made. It may be far above `after`."""
    lost: tuple[int, ...]
    """The groups without which the repair went on."""
    text: str
    """A description for readers of the history."""


class RecordedRecovery(NamedTuple):
    """A recovery that is stored and not cancelled, as `shardkv ctrl status` shows it."""

    asked: RecoveryRequest
    """The operator's arguments to `shardkv recover`."""
    num: int
    """The number of its change, or 0 if that has not begun."""
    done: bool
    """Whether all its lost groups have left the configuration."""


class Overview(NamedTuple):
    """The reply to OVERVIEW: the groups' addresses, and the controllers' unfinished work."""

    pending_work: str
    """The way to the first configuration, "rebuild" or "restore". Empty if there is one, or if a join may make it."""
    source: str
    """The name of the backup if a restore is unfinished, otherwise empty."""
    peers: Addresses
    """The last reported addresses of the members.

    Controllers without a configuration list the groups that have called them and said that they once held shards.
    """
    groups_without_identity: tuple[int, ...]
    """The members that still lack an identity (`shardkv.ctrler.identities`)."""


def _checked_text(value: Any) -> str:
    if type(value) is not str or len(value) > 2 * TEXT_MAX or not value.isprintable():
        raise CodecError(f"not a line of text: {shown(value)}")
    return value


def checked_repair(value: Any) -> Repair:
    """Decode `[kind, after, num, [lost gid, ...], text]`. Raises `CodecError` if it is malformed."""
    kind, after, num, lost, text = array(value, 5)
    numbers = (checked_int(field, 0, MAX_NUM, "a number") for field in (after, num))
    return Repair(
        _checked_text(kind), next(numbers), next(numbers), tuple(map(checked_gid, array(lost))), _checked_text(text)
    )


def checked_recovery_request(value: Any) -> RecoveryRequest:
    """Decode a recovery request from an array. Raises `CodecError` if it is malformed or its id is empty."""
    request, lost, targets, sources, empty = array(value, 5)
    if not checked_request(request) or type(empty) is not bool:
        raise CodecError(f"not the request of a recovery: {shown(value)}")
    pairs = (array(pair, 2) for pair in array(sources))
    named = tuple((checked_request(digest), _checked_text(name)) for digest, name in pairs)
    return RecoveryRequest(request, tuple(checked_gids(lost)), tuple(map(checked_gid, array(targets))), named, empty)


def _retire_fields(args: list[Any]) -> list[Any]:
    """Check RETIRE's arguments, and return the fields of `RetireGroups`. Earlier releases omit the last one."""
    gids, arrived, *asked = array(args, 3 if args[2:] else 2)
    return [checked_gids(gids), checked_moves(arrived), checked_recovery_request(asked[0]) if asked else None]


def checked_peers(value: Any) -> dict[int, dict[str, str]]:
    """Decode `[[gid, {peer name: address}], ...]`, which may be empty. Raises `CodecError` if it is malformed."""
    pairs = (array(pair, 2) for pair in array(value))
    return {checked_gid(gid): checked_names(names) for gid, names in pairs}


def checked_moves(value: Any) -> frozenset[tuple[int, int]]:
    """Decode `[[shard, number of the change that moved it], ...]`. Raises `CodecError` if it is malformed."""
    pairs = (array(pair, 2) for pair in array(value))
    return frozenset((checked_shard(shard), checked_int(num, 1, MAX_NUM, "a number")) for shard, num in pairs)


def _recover_fields(args: list[Any]) -> list[Any]:
    """Check RECOVER's arguments, and return the fields of `Recover`."""
    request, lost, peers, highest, held, text = array(args, 6)
    pairs = (array(pair, 2) for pair in array(held))
    owners = {checked_shard(shard): checked_gid(gid) for shard, gid in pairs}
    highest = checked_int(highest, 0, MAX_NUM, "a number")
    order = RecoveryOrder(checked_gids(lost), checked_peers(peers), highest, owners, _checked_text(text)[:TEXT_MAX])
    return [checked_request(request), order]


def _standing_fields(args: list[Any]) -> list[Any]:
    """Check STANDING's arguments, and return the fields of `GetStanding`. Drop the addresses of a controller.

    Wrong arguments raise `Refused`, not `CodecError`. A `CodecError` would become the reply BAD_REQUEST, from which peers
    conclude that the controllers run an earlier release.
    """
    try:
        gid, names = array(args, 2)
        is_shard_group = checked_int(gid, 0, MAX_GID, "a group") != 0
        return [gid, checked_names(names) if is_shard_group and names is not None else None]
    except CodecError as problem:
        raise Refused(str(problem)) from problem


def _checked_cancel_target(value: Any) -> int | bytes:
    return value if type(value) is int else checked_request(value)


def _token_name(value: Any) -> str:
    if type(value) is not str:
        raise Refused(f"there is no token {shown(value)}")
    return value


def _method_row(role: Role, kind: Callable[..., ChangeRequest | DirectRequest], fields: Arguments) -> MethodSpec:
    """Make a row of `METHODS` for callers with at least this `role`.

    `fields` checks the arguments from the network. Its values become a tuple of type `kind`, the handler's only argument.
    """
    way = Dispatch.CHANGE if kind in get_args(ChangeRequest) else Dispatch.CONTROL
    return MethodSpec(role, way, lambda args: [kind(*fields(args))])


_CONFIG = number(0, 1 << 48, "a configuration")
_PEER = number(0, MAX_GID, "a peer")

METHODS: Methods = {
    # The records of the controllers contain the verifiers of tokens. So only peers may make the calls of a shard group.
    **{
        method: row if row.way in (Dispatch.PEER, Dispatch.MEMBERS) else row._replace(role=Role.PEER)
        for method, row in GROUP_METHODS.items()
    },
    Control.QUERY: _method_row(Role.READ, Query, positional_args(optional(_CONFIG))),
    Control.STATUS: _method_row(Role.READ, GetStatus, positional_args()),
    Control.HISTORY: _method_row(Role.READ, GetHistory, positional_args(_CONFIG, optional(_CONFIG))),
    Control.REQUEST: _method_row(Role.READ, GetRequestState, positional_args(checked_request)),
    Control.REPAIRS: _method_row(Role.READ, ListRepairs, ignore_args),
    Control.OVERVIEW: _method_row(Role.READ, GetOverview, positional_args()),
    Control.CANCEL: _method_row(
        Role.ADMIN, CancelChange, positional_args(_checked_cancel_target, lambda accept_loss: accept_loss is True)
    ),
    Control.FORGET: _method_row(Role.ADMIN, ForgetGroup, positional_args(checked_gid)),
    Control.TOKENS: _method_row(Role.ADMIN, ListTokens, ignore_args),
    Control.GRANT: _method_row(Role.ADMIN, GrantToken, lambda args: [checked_grant([*array(args, 3), 0])]),
    Control.WITHDRAW: _method_row(Role.ADMIN, WithdrawToken, positional_args(_token_name)),
    Control.RETIRE: _method_row(Role.ADMIN, RetireGroups, _retire_fields),
    Control.PASS_ON: _method_row(Role.ADMIN, PassOn, positional_args(checked_gid, of_type(bytes, "a command"))),
    Control.REPORT: _method_row(Role.PEER, ReportAddresses, positional_args(checked_gid, checked_names)),
    Control.MEMBERS: _method_row(
        Role.PEER, ReportMembers, positional_args(checked_gid, checked_names, list_of(_PEER), _PEER)
    ),
    Control.STANDING: _method_row(Role.PEER, GetStanding, _standing_fields),
    Control.INIT: _method_row(Role.ADMIN, Init, positional_args(checked_request, checked_groups)),
    Control.JOIN: _method_row(Role.ADMIN, Join, positional_args(checked_request, checked_groups)),
    Control.LEAVE: _method_row(Role.ADMIN, Leave, positional_args(checked_request, checked_gids)),
    Control.MOVE: _method_row(Role.ADMIN, MoveShard, positional_args(checked_request, checked_shard, checked_gid)),
    Control.UPGRADE: _method_row(Role.ADMIN, Upgrade, positional_args(checked_request, checked_level)),
    Control.REBUILD: _method_row(
        Role.ADMIN, RebuildConfig, positional_args(checked_request, checked_peers, list_of(checked_gid))
    ),
    Control.RECOVER: _method_row(Role.ADMIN, Recover, _recover_fields),
}
"""The methods of a controller peer: the role that each needs, how it is served, and its checks (`shardkv.wire.methods`)."""


# --- the client ------------------------------------------------------------------------------------------------------

DEADLINE_S = 10.0
"""The default deadline of a call that is not a change."""
CHANGE_DEADLINE_S = 60.0
"""The default deadline of a change."""
CHANGE_ATTEMPT_S = 5.0
"""The wait for one controller's reply to a change, before the client asks another."""
CHANGE_RESEND_S = 0.1
"""The silence after which the client sends a change again, in case the request or the reply was lost."""
HISTORY_PAGE = 50
"""The number of past configurations per call. They fit into one reply even with the most shards."""


class PastConfig(NamedTuple):
    """An entry of the history: a configuration, and the change that made it."""

    config: ShardConfig
    """The configuration that the change ended with."""
    request: bytes
    """The change's request id, which may be empty."""
    begun_ms: int
    """The time at which the change began, in milliseconds since 1970."""
    in_force_ms: int
    """The time at which the configuration came into force, in milliseconds since 1970."""


def _decode_history(reply: Reply) -> list[PastConfig]:
    """Decode an OK reply to HISTORY. Raises `CodecError` if it is malformed."""
    history = []
    for row in array(reply.fields[0]):
        num, text, request, begun_ms, in_force_ms = array(row, 5)
        if type(text) is not str or any(type(field) is not int for field in (num, begun_ms, in_force_ms)):
            raise CodecError(f"not a past configuration: {shown(row)}")
        try:
            config = ShardConfig.from_json(text)
        except (ValueError, TypeError) as error:
            raise CodecError(f"not a configuration: {error}") from error
        history.append(PastConfig(config, checked_request(request), begun_ms, in_force_ms))
    return history


def _decode_request_state(reply: Reply) -> tuple[RequestState, int, str]:
    """Decode an OK reply to REQUEST. Raises `CodecError` if it is malformed."""
    state, num, why = reply.fields
    if state not in tuple(RequestState) or type(num) is not int or type(why) is not str:
        raise CodecError(f"not the state of a request: {shown(list(reply.fields))}")
    return RequestState(state), num, why


_STATUS_TYPES = {"current": int, "next": int, "cleaned": int, "left": dict, "steps": list, "waiting": list}


def _decode_status(reply: Reply) -> dict[str, Any]:
    """Decode an OK reply to STATUS. Keep unknown keys, because a later release may add some.

    Raises `CodecError` if a required key is missing or has the wrong type.
    """
    (status,) = reply.fields
    if type(status) is not dict or any(type(status.get(key)) is not kind for key, kind in _STATUS_TYPES.items()):
        raise CodecError(f"not the status of the controllers: {shown(status)}")
    return status


def recoveries_in(status: Mapping[str, Any]) -> list[RecordedRecovery]:
    """Return the recoveries in a result of `ControllerClient.status`; none if that release does not report them."""
    rows = (array(row, 3) for row in array(status.get("recoveries", [])))
    return [RecordedRecovery(checked_recovery_request(asked), num, done) for asked, num, done in rows]


def _change_to_cancel(status: Mapping[str, Any]) -> bytes | int:
    """Choose what to cancel if the operator names no change.

    Returns the number of the running change, or else the request id of the only unfinished recovery. Raises `Refused` if
    no change runs and there is not exactly one such recovery.
    """
    if status["next"] != status["current"]:
        return int(status["next"])
    unfinished = [recovery.asked.id for recovery in recoveries_in(status) if not recovery.done]
    if len(unfinished) != 1:
        several = ", and several recoveries are unfinished: name a request that `shardkv ctrl status` shows"
        raise Refused("no change runs" + (several if unfinished else ""))
    return unfinished[0]


class ControllerClient:
    """A client that reads and changes the configuration. It finds the leading controller, and retries its calls.

    Every call has a deadline in seconds; None means forever. At the deadline, a call raises `Unavailable`. A change, such
    as a join, raises `Maybe` instead, because it may still be carried out. In that case send it again with the same
    `request` id, ask about it with `request_state`, or `cancel` it. A cancel can raise `Maybe`, too.
    """

    def __init__(self, rpc: RpcClient, addresses: Sequence[str], rng: Random | None = None) -> None:
        self._rng = rng or SystemRandom()
        self._group = ControllerCaller(rpc, addresses, rng=self._rng)
        self._group.waits = LongWaitWarnings()

    @property
    def requests_sent(self) -> int:
        """The number of requests that this client has sent, including retries."""
        return self._group.rpc.requests_sent

    def request_id(self) -> bytes:
        """Return a new random request id. Pass it as `request` to a change such as `join`, so that you can repeat that
        change safely."""
        return self._rng.randbytes(REQUEST_BYTES)

    async def _call(
        self,
        method: Control,
        args: list[Any],
        fields: int,
        deadline_s: float | None,
        attempt_s: float = ATTEMPT_S,
        late_s: float | None = None,
    ) -> Reply:
        """Send a request as `_ask` does, and return the OK reply, which must have `fields` values.

        Raises `NoKey` if a configuration does not exist, and `Refused` for any other error reply.
        """
        reply = decode_reply(await self._ask(method, args, deadline_s, attempt_s, late_s), fields)
        if reply.code is Code.NO_KEY:
            raise NoKey("there is no such configuration")
        if reply.code is not Code.OK:
            raise Refused(reason_of(reply))
        return reply

    async def _ask(
        self,
        method: int,
        args: list[Any],
        deadline_s: float | None,
        attempt_s: float = ATTEMPT_S,
        late_s: float | None = None,
    ) -> list[Any]:
        """Send a request, and return the undecoded reply, even an error. Prefer rebuilt controllers to old ones.

        `deadline_s` limits the whole call, `attempt_s` limits the wait for one controller, and after `late_s` without a
        reply the request is sent again.
        """
        effect = METHODS[method].way is Dispatch.CHANGE or method is Control.CANCEL
        began = trio.current_time()
        await self._group.choose(deadline_s)
        if deadline_s is not None:
            spent_s = int(10 * (trio.current_time() - began)) / 10  # error messages show tenths
            deadline_s = max(0.0, deadline_s - spent_s)
        return await self._group.call(
            method, args, deadline_s=deadline_s, attempt_s=attempt_s, late_s=late_s, effect=effect
        )

    async def routing(self, num: int | None = None, *, deadline_s: float | None = DEADLINE_S) -> Routing:
        """Return the current configuration, the next one while a change runs, and the groups' addresses.

        With `num`, return the configuration of that number instead, or raise `NoKey`.
        """
        return routing_of(await self._call(Control.QUERY, [num], QUERY_FIELDS, deadline_s))

    async def query(self, num: int | None = None, *, deadline_s: float | None = DEADLINE_S) -> ShardConfig:
        """Return the current configuration, or the one with the number `num`. Raises `NoKey` if there is none with this
        number."""
        return (await self.routing(num, deadline_s=deadline_s)).current

    async def init(
        self,
        groups: Mapping[int, Sequence[str]],
        *,
        request: bytes | None = None,
        deadline_s: float | None = CHANGE_DEADLINE_S,
    ) -> int:
        """Make the first configuration, in which `groups`, {gid: addresses}, own all shards.

        If a configuration exists already, nothing changes. Returns the number of the current configuration.
        """
        return await self._change(Control.INIT, [_encode_groups(groups)], request, deadline_s)

    async def join(
        self,
        groups: Mapping[int, Sequence[str]],
        *,
        request: bytes | None = None,
        deadline_s: float | None = CHANGE_DEADLINE_S,
    ) -> int:
        """Add groups to the cluster, and wait until they have received their share of the shards. `groups` maps each group
        number to the addresses of its peers. Returns the number of the new configuration. Raises `Refused`, for example if
        a group is a member already."""
        return await self._change(Control.JOIN, [_encode_groups(groups)], request, deadline_s)

    async def leave(
        self, gids: Sequence[int], *, request: bytes | None = None, deadline_s: float | None = CHANGE_DEADLINE_S
    ) -> int:
        """Remove the groups with these numbers, and wait until the other groups have received their shards. Returns the
        number of the new configuration. Raises `Refused`, for example if a group is not a member."""
        return await self._change(Control.LEAVE, [list(gids)], request, deadline_s)

    async def move(
        self, shard: int, gid: int, *, request: bytes | None = None, deadline_s: float | None = CHANGE_DEADLINE_S
    ) -> int:
        """Give one shard to the group `gid`, and wait until it has moved. Returns the number of the new configuration.
        Raises `Refused`, for example if the group is not a member."""
        return await self._change(Control.MOVE, [shard, gid], request, deadline_s)

    async def _change(self, method: Control, args: list[Any], request: bytes | None, deadline_s: float | None) -> int:
        # A change may take long, so each controller gets more time for it than for other calls.
        known = request if request is not None else self.request_id()
        try:
            reply = await self._call(method, [known, *args], 1, deadline_s, CHANGE_ATTEMPT_S, CHANGE_RESEND_S)
        except Maybe as late:
            show, cancel = command("shardkv ctrl request", known.hex()), command("shardkv ctrl cancel", known.hex())
            text = f"`{show}` shows what becomes of it, and `{cancel}` cancels it"
            raise Maybe(f"the change did not end in {deadline_s or 0:g} s and may continue: {text}") from late
        return number_of(reply)

    async def cancel(
        self, request: bytes | None = None, *, accept_loss: bool = False, deadline_s: float | None = DEADLINE_S
    ) -> int:
        """Cancel the change with the id `request`, whether it runs or waits. A change that has ended stays as it is.

        Without `request`, cancel the running change, or else the only unfinished recovery.

        Returns the number of the configuration that the change leads to, or 0 if it had not begun. The call does not wait
        for shards to return: the change has ended when `status` says that no change runs. With `accept_loss`, a shard
        returns to its old group even if its new group is unreachable and may have accepted writes. Raises `Refused` if
        there is no such change.
        """
        wanted: bytes | int | None = request
        if wanted is None:  # name the change, or a repeat of this call could cancel the next one
            wanted = _change_to_cancel(await self.status(deadline_s=deadline_s))
        return number_of(await self._call(Control.CANCEL, [wanted, accept_loss], 1, deadline_s))

    async def request_state(
        self, request: bytes, *, deadline_s: float | None = DEADLINE_S
    ) -> tuple[RequestState, int, str]:
        """Return the state of a requested change, its number (0 if it has none), and the reason if it was cancelled."""
        return _decode_request_state(await self._call(Control.REQUEST, [request], 3, deadline_s))

    async def forget(self, gid: int, *, deadline_s: float | None = DEADLINE_S) -> None:
        """Stop the cleanup at a group that has left and is gone forever. Raises `Refused` if it is still a member."""
        await self._call(Control.FORGET, [gid], 0, deadline_s)

    async def tokens(self, *, deadline_s: float | None = DEADLINE_S) -> tuple[Grant, ...]:
        """List the access tokens that the cluster accepts, each with its name, role and hash, but not the token itself."""
        return grants_of(await self._call(Control.TOKENS, [], 1, deadline_s))

    async def grant(self, name: str, token: Token, role: Role, *, deadline_s: float | None = DEADLINE_S) -> None:
        """Make the cluster accept an access token. Only its hash is sent. Raises `Refused` if another token has the name."""
        await self._call(Control.GRANT, [name, token.verifier, int(role)], 0, deadline_s)

    async def withdraw(self, name: str, *, deadline_s: float | None = DEADLINE_S) -> None:
        """Make the cluster refuse the named access token from now on. Raises `Refused` if there is no such token."""

        async def exists() -> bool:
            return any(grant.name == name for grant in await self.tokens(deadline_s=deadline_s))

        existed = await exists()
        try:
            await self._call(Control.WITHDRAW, [name], 0, deadline_s)
        except Refused:
            if not existed or await exists():  # otherwise the first reply was lost, and the repeat found nothing
                raise

    async def status(self, *, deadline_s: float | None = DEADLINE_S) -> dict[str, Any]:
        """Return the progress of the changes and of the cleanup. The module's docstring lists the keys, under STATUS."""
        return _decode_status(await self._call(Control.STATUS, [], 1, deadline_s))

    async def history(
        self, first: int = 1, last: int | None = None, *, deadline_s: float | None = DEADLINE_S
    ) -> list[PastConfig]:
        """Return the configurations `first` to `last`, the oldest first. None stands for the current one."""
        end = (await self.status(deadline_s=deadline_s))["current"] if last is None else last
        history: list[PastConfig] = []
        for start in range(first, end + 1, HISTORY_PAGE):
            args = [start, min(start + HISTORY_PAGE - 1, end)]
            history += _decode_history(await self._call(Control.HISTORY, args, 1, deadline_s))
        return history

    async def report(self, gid: int, names: Mapping[str, str], *, deadline_s: float | None = DEADLINE_S) -> None:
        """Tell the controllers where peers of the group `gid` listen. `names` maps each peer's name to its address."""
        await self._call(Control.REPORT, [gid, dict(names)], 0, deadline_s)


async def upgrade(client: ControllerClient, level: int, deadline_s: float | None = CHANGE_DEADLINE_S) -> None:
    """Raise the controllers and all groups to `level` (`shardkv.ctrler.upgrade`).

    The caller must have checked that the programs of all peers support it. Raises `Refused`, `Maybe` or `Unavailable`, and
    may be called again after each.
    """
    await client._call(Control.UPGRADE, [client.request_id(), level], 1, deadline_s, CHANGE_ATTEMPT_S, CHANGE_RESEND_S)


async def rebuild(
    client: ControllerClient, groups: Addresses, lost: Sequence[int], deadline_s: float | None = CHANGE_DEADLINE_S
) -> int:
    """Ask for a rebuild, and return the number of the new configuration.

    The controllers ask `groups` and any others that they learn of, but do not wait for those in `lost`. Raises `Refused`,
    `Maybe` or `Unavailable`, and may be called again after each.
    """
    args = [client.request_id(), _encode_peers(groups), sorted(lost)]
    return number_of(await client._call(Control.REBUILD, args, 1, deadline_s, CHANGE_ATTEMPT_S, CHANGE_RESEND_S))


async def repairs(client: ControllerClient, deadline_s: float | None = DEADLINE_S) -> tuple[list[Repair], set[int]]:
    """Return the posted repairs, the oldest first, and the retired groups. An earlier release reports none."""
    reply = decode_reply(await client._ask(Control.REPAIRS, [], deadline_s), 2)
    if reply.code is Code.BAD_REQUEST:  # controllers of an earlier release lack this method
        return [], set()
    if reply.code is not Code.OK:
        raise Refused(reason_of(reply))
    return [checked_repair(row) for row in array(reply.fields[0])], set(map(checked_gid, array(reply.fields[1])))


async def overview(client: ControllerClient, deadline_s: float | None = DEADLINE_S) -> Overview:
    """Return the controllers' `Overview`, which is empty if their release lacks it. Raises `Unavailable` or `Refused`."""
    reply = decode_reply(await client._ask(Control.OVERVIEW, [], deadline_s), 4)
    if reply.code is Code.BAD_REQUEST:
        return Overview("", "", {}, ())
    if reply.code is not Code.OK:
        raise Refused(reason_of(reply))
    pending, source, peers, without_identity = reply.fields
    gids = tuple(map(checked_gid, array(without_identity)))
    return Overview(_checked_text(pending), _checked_text(source), checked_peers(peers), gids)


async def retire(
    client: ControllerClient,
    gids: Sequence[int],
    arrived: Sequence[tuple[int, int]],
    asked: RecoveryRequest | None = None,
) -> None:
    """Retire the groups `gids`, as the first step of a recovery (`shardkv.ctrler.recovery`).

    `arrived` has the moves into them that are known to have finished, as (shard, num). The controllers store `asked`, to
    refuse conflicting recoveries. Raises `Refused` or `Unavailable`, and may be called again.
    """
    await client._call(
        Control.RETIRE, [list(gids), [list(move) for move in arrived], *([asked] if asked else [])], 0, DEADLINE_S
    )


async def recover(client: ControllerClient, order: RecoveryOrder, request: bytes) -> int:
    """Ask for a recovery of retired groups, and return the number of the new configuration. Raises `Refused`.

    The call waits without a deadline until the recovery has ended, so another task must send the shards to their targets
    meanwhile. It may be repeated with the same `request`.
    """
    held = [list(item) for item in sorted(order.held.items())]
    args = [request, list(order.lost), _encode_peers(order.new_groups), order.highest, held, order.text]
    return number_of(await client._call(Control.RECOVER, args, 1, None, CHANGE_ATTEMPT_S, CHANGE_RESEND_S))


async def pass_on(
    client: ControllerClient, gid: int, command: bytes, deadline_s: float | None, attempt_s: float
) -> list[Any]:
    """Send an encoded command to a group through the controllers (see `PassOn`), and return the undecoded reply.

    `attempt_s` limits the wait for one controller. Raises `Unavailable` after `deadline_s` seconds.
    """
    return await client._group.call(Control.PASS_ON, [gid, command], deadline_s=deadline_s, attempt_s=attempt_s)


async def cluster_level(client: ControllerClient) -> int:
    """Return the cluster's feature level. Raises `Unavailable` if no controller answers."""
    return level_in(await client._ask(Method.PEER_INFO, [], DEADLINE_S))


async def cluster_id(client: ControllerClient) -> bytes:
    """Return the cluster's id. Raises `Unavailable` if no controller answers, and `CodecError` for an invalid id."""
    match await client._group.call(Method.PEER_INFO, [], deadline_s=DEADLINE_S):
        case [Code.OK, {"cluster": str(text)}]:
            with suppress(ValueError):
                return bytes.fromhex(text)
    raise CodecError("a controller does not name its cluster")


def _encode_peers(groups: Addresses) -> list[list[Any]]:
    return [[gid, dict(names)] for gid, names in sorted(groups.items())]


def _encode_groups(groups: Mapping[int, Sequence[str]]) -> list[list[Any]]:
    return [[gid, list(addresses)] for gid, addresses in sorted(groups.items())]
