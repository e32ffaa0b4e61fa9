"""The calls of the controllers, and the client for them.

The methods have the numbers 32 to 63. The controller that leads answers them.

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
from shardkv.client.group_caller import ATTEMPT_S, LongWaits
from shardkv.client.router import MEMBERS as MEMBERS_METHOD
from shardkv.client.router import QUERY as QUERY_METHOD
from shardkv.client.router import QUERY_FIELDS, Routing, routing_of
from shardkv.client.router import REPORT as REPORT_METHOD
from shardkv.client.router import STANDING as STANDING_METHOD
from shardkv.client.router import TOKENS as TOKENS_METHOD
from shardkv.codes import Code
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
from shardkv.limits import checked_int, checked_level, checked_shard
from shardkv.methods import METHODS as GROUP_METHODS
from shardkv.methods import Arguments, Methods, Row, Way, each, ignored, list_of, typed
from shardkv.peer.tokens import Grant, checked_grant, grants_of
from shardkv.protocol import Method, number, optional
from shardkv.raftlog.codec import CodecError, array, shown
from shardkv.raftlog.net.access import Role, Token
from shardkv.raftlog.net.base import RpcClient
from shardkv.replies import Reply, decode_reply, level_in, number_of, reason_of
from shardkv.shell import command

REQUEST_BYTES = 16
"""The length of a request id."""


# --- the calls -------------------------------------------------------------------------------------------------------


class Control(IntEnum):
    """The numbers of the methods."""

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
    """What became of a request for a change."""

    WAITS = "waits"
    """It has not begun."""
    RUNS = "runs"
    """The change is running. Its number is `num`."""
    DONE = "done"
    """Configuration `num` is the result."""
    CANCELLED = "cancelled"
    """It was cancelled or refused. `why` says why."""
    UNKNOWN = "unknown"
    """There is no change for this request. It was dropped, or it may still be on its way."""


def checked_request(value: Any) -> bytes:
    """`value` as a request id. Raises `CodecError`, like all checks here."""
    if type(value) is not bytes or len(value) > 64:
        raise CodecError(f"not a request id: {shown(value)}")
    return value


def checked_gid(value: Any) -> int:
    """`value` as the number of a shard group."""
    return checked_int(value, 1, MAX_GID, "a group")


def checked_groups(value: Any) -> dict[int, tuple[str, ...]]:
    """`value` as {gid: addresses}."""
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
    """`value` as a list of at least one group."""
    gids = [checked_gid(gid) for gid in array(value)]
    if not gids:
        raise CodecError("no group is named")
    return gids


def checked_names(value: Any) -> dict[str, str]:
    """`value` as {peer name: address}."""
    if type(value) is not dict or len(value) > MAX_SERVERS:
        raise CodecError(f"not the addresses of a group: {shown(value)}")
    for item in (*value.keys(), *value.values()):
        if type(item) is not str or len(item) > MAX_NAME_BYTES:
            raise CodecError(f"not a name or an address: {shown(item)}")
    return value


TEXT_MAX = 2000
"""The most characters of what the history says about a repair."""


class Repair(NamedTuple):
    """A change of the `kind` "rebuild", "recovery" or "restore". It leads from configuration `after` to `num`, without the
    groups that are `lost`. `text` says what was done, for people."""

    kind: str
    after: int
    num: int
    lost: tuple[int, ...]
    text: str


class RecordedRecovery(NamedTuple):
    """A stored request that was not cancelled. `num` is that of its change, or 0 if none was posted."""

    asked: RecoveryRequest
    num: int
    done: bool


class Overview(NamedTuple):
    """What the controllers know beside the configuration. `due` is what must come instead of a first change
    (`shardkv.ctrler.first_change`), and `source` names the backup if that is a restore. `peers` are those of the members, as
    last reported; without a configuration, those that have had shards and have called. The listed members should have
    an identity, and have none yet (`shardkv.ctrler.identities`)."""

    pending_work: str
    source: str
    peers: Addresses
    groups_without_identity: tuple[int, ...]


def _checked_text(value: Any) -> str:
    if type(value) is not str or len(value) > 2 * TEXT_MAX or not value.isprintable():
        raise CodecError(f"not a line of text: {shown(value)}")
    return value


def checked_repair(value: Any) -> Repair:
    """`value` as a `Repair`."""
    kind, after, num, lost, text = array(value, 5)
    numbers = (checked_int(field, 0, MAX_NUM, "a number") for field in (after, num))
    return Repair(
        _checked_text(kind), next(numbers), next(numbers), tuple(map(checked_gid, array(lost))), _checked_text(text)
    )


def checked_recovery_request(value: Any) -> RecoveryRequest:
    """`value` as a `RecoveryRequest`."""
    request, lost, targets, sources, empty = array(value, 5)
    if not checked_request(request) or type(empty) is not bool:
        raise CodecError(f"not the request of a recovery: {shown(value)}")
    pairs = (array(pair, 2) for pair in array(sources))
    named = tuple((checked_request(digest), _checked_text(name)) for digest, name in pairs)
    return RecoveryRequest(request, tuple(checked_gids(lost)), tuple(map(checked_gid, array(targets))), named, empty)


def _retire_fields(args: list[Any]) -> list[Any]:
    """Check the arguments of RETIRE, and return the fields of `RetireGroups`. Earlier releases send only the first two."""
    gids, arrived, *asked = array(args, 3 if args[2:] else 2)
    return [checked_gids(gids), checked_moves(arrived), checked_recovery_request(asked[0]) if asked else None]


def checked_peers(value: Any) -> dict[int, dict[str, str]]:
    """`value` as `Addresses`. It may be empty."""
    pairs = (array(pair, 2) for pair in array(value))
    return {checked_gid(gid): checked_names(names) for gid, names in pairs}


def checked_moves(value: Any) -> frozenset[tuple[int, int]]:
    """`value` as pairs of a shard and the number of a change."""
    pairs = (array(pair, 2) for pair in array(value))
    return frozenset((checked_shard(shard), checked_int(num, 1, MAX_NUM, "a number")) for shard, num in pairs)


def _recover_fields(args: list[Any]) -> list[Any]:
    """Check the arguments of RECOVER, and return the fields of `Recover`: the request id and a `RecoveryOrder`."""
    request, lost, peers, highest, held, text = array(args, 6)
    owners = {checked_shard(shard): checked_gid(gid) for shard, gid in (array(pair, 2) for pair in array(held))}
    highest = checked_int(highest, 0, MAX_NUM, "a number")
    order = RecoveryOrder(checked_gids(lost), checked_peers(peers), highest, owners, _checked_text(text)[:TEXT_MAX])
    return [checked_request(request), order]


def _standing_fields(args: list[Any]) -> list[Any]:
    """The reply is never BAD_REQUEST, by which peers know the controllers of earlier releases. The names of a
    controller are dropped."""
    try:
        gid, names = array(args, 2)
        return [gid, checked_names(names) if checked_int(gid, 0, MAX_GID, "a group") and names is not None else None]
    except CodecError as problem:
        raise Refused(str(problem)) from problem


def _to_cancel(value: Any) -> int | bytes:
    return value if type(value) is int else checked_request(value)


def _token_name(value: Any) -> str:
    if type(value) is not str:
        raise Refused(f"there is no token {shown(value)}")
    return value


def _row(role: Role, kind: Callable[..., ChangeRequest | DirectRequest], fields: Arguments) -> Row:
    """Make the row of `METHODS` for one kind of request, which needs at least this `role`. `fields` checks the arguments that
    arrive. The row makes a named tuple of type `kind` from them, and the service gets that tuple as its only argument."""
    way = Way.CHANGE if kind in get_args(ChangeRequest) else Way.CONTROL
    return Row(role, way, lambda args: [kind(*fields(args))])


_CONFIG = number(0, 1 << 48, "a configuration")
_PEER = number(0, MAX_GID, "a peer")

METHODS: Methods = {
    # The records of the controllers contain the verifiers of tokens. So only peers may make the calls of a shard group.
    **{
        method: row if row.way in (Way.PEER, Way.MEMBERS) else row._replace(role=Role.PEER)
        for method, row in GROUP_METHODS.items()
    },
    Control.QUERY: _row(Role.READ, Query, each(optional(_CONFIG))),
    Control.STATUS: _row(Role.READ, GetStatus, each()),
    Control.HISTORY: _row(Role.READ, GetHistory, each(_CONFIG, optional(_CONFIG))),
    Control.REQUEST: _row(Role.READ, GetRequestState, each(checked_request)),
    Control.REPAIRS: _row(Role.READ, ListRepairs, ignored),
    Control.OVERVIEW: _row(Role.READ, GetOverview, each()),
    Control.CANCEL: _row(Role.ADMIN, CancelChange, each(_to_cancel, lambda accept_loss: accept_loss is True)),
    Control.FORGET: _row(Role.ADMIN, ForgetGroup, each(checked_gid)),
    Control.TOKENS: _row(Role.ADMIN, ListTokens, ignored),
    Control.GRANT: _row(Role.ADMIN, GrantToken, lambda args: [checked_grant([*array(args, 3), 0])]),
    Control.WITHDRAW: _row(Role.ADMIN, WithdrawToken, each(_token_name)),
    Control.RETIRE: _row(Role.ADMIN, RetireGroups, _retire_fields),
    Control.PASS_ON: _row(Role.ADMIN, PassOn, each(checked_gid, typed(bytes, "a command"))),
    Control.REPORT: _row(Role.PEER, ReportAddresses, each(checked_gid, checked_names)),
    Control.MEMBERS: _row(Role.PEER, ReportMembers, each(checked_gid, checked_names, list_of(_PEER), _PEER)),
    Control.STANDING: _row(Role.PEER, GetStanding, _standing_fields),
    Control.INIT: _row(Role.ADMIN, Init, each(checked_request, checked_groups)),
    Control.JOIN: _row(Role.ADMIN, Join, each(checked_request, checked_groups)),
    Control.LEAVE: _row(Role.ADMIN, Leave, each(checked_request, checked_gids)),
    Control.MOVE: _row(Role.ADMIN, MoveShard, each(checked_request, checked_shard, checked_gid)),
    Control.UPGRADE: _row(Role.ADMIN, Upgrade, each(checked_request, checked_level)),
    Control.REBUILD: _row(Role.ADMIN, RebuildConfig, each(checked_request, checked_peers, list_of(checked_gid))),
    Control.RECOVER: _row(Role.ADMIN, Recover, _recover_fields),
}
"""The calls that a peer of group 0 answers (`shardkv.methods`)."""


# --- the client ------------------------------------------------------------------------------------------------------

DEADLINE_S = 10.0
CHANGE_DEADLINE_S = 60.0
CHANGE_ATTEMPT_S = 5.0
"""How long one controller may take over a change before another one is asked."""
CHANGE_RESEND_S = 0.1
"""How often a change is sent again, in case the request or the reply was lost. The controllers recognize it by its
request id."""
HISTORY_PAGE = 50
"""How many configurations are asked for at a time. So many fit into a reply, also with the most shards."""


class PastConfig(NamedTuple):
    """An old configuration: the request that made it, when its change began, and when it came into force, in unix ms."""

    config: ShardConfig
    request: bytes
    begun_ms: int
    in_force_ms: int


def _history_of(reply: Reply) -> list[PastConfig]:
    """The OK reply to HISTORY. Raises `CodecError`, like the other decoders."""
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


def _request_state_of(reply: Reply) -> tuple[RequestState, int, str]:
    """The OK reply to REQUEST."""
    state, num, why = reply.fields
    if state not in tuple(RequestState) or type(num) is not int or type(why) is not str:
        raise CodecError(f"not the state of a request: {shown(list(reply.fields))}")
    return RequestState(state), num, why


_STATUS_TYPES = {"current": int, "next": int, "cleaned": int, "left": dict, "steps": list, "waiting": list}


def _status_of(reply: Reply) -> dict[str, Any]:
    """The OK reply to STATUS. It stays a dictionary, with the keys that a later release may add."""
    (status,) = reply.fields
    if type(status) is not dict or any(type(status.get(key)) is not kind for key, kind in _STATUS_TYPES.items()):
        raise CodecError(f"not the status of the controllers: {shown(status)}")
    return status


def recoveries_in(status: Mapping[str, Any]) -> list[RecordedRecovery]:
    """Those in a result of `ControllerClient.status`."""
    rows = (array(row, 3) for row in array(status.get("recoveries", [])))
    return [RecordedRecovery(checked_recovery_request(asked), num, done) for asked, num, done in rows]


def _change_to_cancel(status: Mapping[str, Any]) -> bytes | int:
    """What a cancel without a request means: the running change, or else the one unfinished recovery."""
    if status["next"] != status["current"]:
        return int(status["next"])
    unfinished = [recovery.asked.id for recovery in recoveries_in(status) if not recovery.done]
    if len(unfinished) != 1:
        several = ", and several recoveries are unfinished: name a request that `shardkv ctrl status` shows"
        raise Refused("no change runs" + (several if unfinished else ""))
    return unfinished[0]


class ControllerClient:
    """Calls the controllers, whichever of them leads.

    Every call has a deadline in seconds; None means forever. At the deadline it raises `Unavailable`. A change
    raises `Maybe` instead: it may still be carried out. Send it again with the same `request`, or use `request_state`
    or `cancel`, which may raise `Maybe`, too.
    """

    def __init__(self, rpc: RpcClient, addresses: Sequence[str], rng: Random | None = None) -> None:
        self._rng = rng or SystemRandom()
        self._group = ControllerCaller(rpc, addresses, rng=self._rng)
        self._group.waits = LongWaits()

    @property
    def requests_sent(self) -> int:
        """How many requests this client has sent."""
        return self._group.rpc.requests_sent

    def request_id(self) -> bytes:
        """A new request id."""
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
        """The reply of the newest controllers, whatever its code."""
        effect = METHODS[method].way is Way.CHANGE or method is Control.CANCEL
        began = trio.current_time()
        await self._group.choose(deadline_s)
        if deadline_s is not None:
            deadline_s = max(0.0, deadline_s - int(10 * (trio.current_time() - began)) / 10)  # tenths, for the error
        return await self._group.call(
            method, args, deadline_s=deadline_s, attempt_s=attempt_s, late_s=late_s, effect=effect
        )

    async def routing(self, num: int | None = None, *, deadline_s: float | None = DEADLINE_S) -> Routing:
        """The current configuration (or number `num`), the next one while a change runs, and the addresses of the
        groups."""
        return routing_of(await self._call(Control.QUERY, [num], QUERY_FIELDS, deadline_s))

    async def query(self, num: int | None = None, *, deadline_s: float | None = DEADLINE_S) -> ShardConfig:
        """The current configuration, or number `num`. Raises `NoKey` if there is none with this number."""
        return (await self.routing(num, deadline_s=deadline_s)).current

    async def init(
        self,
        groups: Mapping[int, Sequence[str]],
        *,
        request: bytes | None = None,
        deadline_s: float | None = CHANGE_DEADLINE_S,
    ) -> int:
        """Make the first configuration, in which these groups own all shards. `groups` is {gid: addresses}. Returns
        the number of the current configuration."""
        return await self._change(Control.INIT, [_listed(groups)], request, deadline_s)

    async def join(
        self,
        groups: Mapping[int, Sequence[str]],
        *,
        request: bytes | None = None,
        deadline_s: float | None = CHANGE_DEADLINE_S,
    ) -> int:
        """Add groups. `groups` is {gid: addresses}. Returns the number of the new configuration. Raises `Refused`."""
        return await self._change(Control.JOIN, [_listed(groups)], request, deadline_s)

    async def leave(
        self, gids: Sequence[int], *, request: bytes | None = None, deadline_s: float | None = CHANGE_DEADLINE_S
    ) -> int:
        """Remove groups. Returns the number of the new configuration. Raises `Refused`."""
        return await self._change(Control.LEAVE, [list(gids)], request, deadline_s)

    async def move(
        self, shard: int, gid: int, *, request: bytes | None = None, deadline_s: float | None = CHANGE_DEADLINE_S
    ) -> int:
        """Give one shard to a group. Returns the number of the new configuration. Raises `Refused`."""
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
        """Cancel the running change, or the one of `request`, whether it runs or waits. Returns its number, 0 if it
        had not begun. It has ended when `status` says that no change runs. A change that has ended already stays as it
        is. An unfinished recovery counts as a change. Raises `Refused` if there is no such change."""
        wanted: bytes | int | None = request
        if wanted is None:  # name the change, or a repeat of this call could cancel the next one
            wanted = _change_to_cancel(await self.status(deadline_s=deadline_s))
        return number_of(await self._call(Control.CANCEL, [wanted, accept_loss], 1, deadline_s))

    async def request_state(
        self, request: bytes, *, deadline_s: float | None = DEADLINE_S
    ) -> tuple[RequestState, int, str]:
        """What became of a request: its state, the number of its configuration, and why it was cancelled."""
        return _request_state_of(await self._call(Control.REQUEST, [request], 3, deadline_s))

    async def forget(self, gid: int, *, deadline_s: float | None = DEADLINE_S) -> None:
        """A group is gone forever. Stop trying to delete old shards there."""
        await self._call(Control.FORGET, [gid], 0, deadline_s)

    async def tokens(self, *, deadline_s: float | None = DEADLINE_S) -> tuple[Grant, ...]:
        """The cluster's tokens for programs."""
        return grants_of(await self._call(Control.TOKENS, [], 1, deadline_s))

    async def grant(self, name: str, token: Token, role: Role, *, deadline_s: float | None = DEADLINE_S) -> None:
        """Let the cluster accept a token. Only its verifier is sent. Raises `Refused` if the name is taken."""
        await self._call(Control.GRANT, [name, token.verifier, int(role)], 0, deadline_s)

    async def withdraw(self, name: str, *, deadline_s: float | None = DEADLINE_S) -> None:
        """Let the cluster refuse a token from now on. Raises `Refused` if there is none with this name."""

        async def exists() -> bool:
            return any(grant.name == name for grant in await self.tokens(deadline_s=deadline_s))

        existed = await exists()
        try:
            await self._call(Control.WITHDRAW, [name], 0, deadline_s)
        except Refused:
            if not existed or await exists():  # otherwise the first reply was lost, and the repeat found nothing
                raise

    async def status(self, *, deadline_s: float | None = DEADLINE_S) -> dict[str, Any]:
        """What the running change waits for. The keys are those of STATUS."""
        return _status_of(await self._call(Control.STATUS, [], 1, deadline_s))

    async def history(
        self, first: int = 1, last: int | None = None, *, deadline_s: float | None = DEADLINE_S
    ) -> list[PastConfig]:
        """The configurations from `first` to `last`, the oldest first. If `last` is None, up to the current one."""
        end = (await self.status(deadline_s=deadline_s))["current"] if last is None else last
        history: list[PastConfig] = []
        for start in range(first, end + 1, HISTORY_PAGE):
            args = [start, min(start + HISTORY_PAGE - 1, end)]
            history += _history_of(await self._call(Control.HISTORY, args, 1, deadline_s))
        return history

    async def report(self, gid: int, names: Mapping[str, str], *, deadline_s: float | None = DEADLINE_S) -> None:
        """Report the addresses of a group's peers, {name: address}."""
        await self._call(Control.REPORT, [gid, dict(names)], 0, deadline_s)


async def upgrade(client: ControllerClient, level: int, deadline_s: float | None = CHANGE_DEADLINE_S) -> None:
    """Raise the cluster's level (`shardkv.ctrler.upgrade`). The caller must have seen that all peers offer it. Raises
    `Refused`, `Maybe` and `Unavailable`; it may be repeated after each."""
    await client._call(Control.UPGRADE, [client.request_id(), level], 1, deadline_s, CHANGE_ATTEMPT_S, CHANGE_RESEND_S)


async def rebuild(
    client: ControllerClient, groups: Addresses, lost: Sequence[int], deadline_s: float | None = CHANGE_DEADLINE_S
) -> int:
    """Let empty controllers make their configuration from these groups, and from others that they learn of. Returns its
    number. Raises `Refused`, `Maybe` and `Unavailable`; it may be repeated after each."""
    args = [client.request_id(), _peers(groups), sorted(lost)]
    return number_of(await client._call(Control.REBUILD, args, 1, deadline_s, CHANGE_ATTEMPT_S, CHANGE_RESEND_S))


async def repairs(client: ControllerClient, deadline_s: float | None = DEADLINE_S) -> tuple[list[Repair], set[int]]:
    """The rebuilds and recoveries that were posted, the oldest first, and the groups that are retired."""
    reply = decode_reply(await client._ask(Control.REPAIRS, [], deadline_s), 2)
    if reply.code is Code.BAD_REQUEST:  # controllers of an earlier release have none
        return [], set()
    if reply.code is not Code.OK:
        raise Refused(reason_of(reply))
    return [checked_repair(row) for row in array(reply.fields[0])], set(map(checked_gid, array(reply.fields[1])))


async def overview(client: ControllerClient, deadline_s: float | None = DEADLINE_S) -> Overview:
    """It is empty if the controllers are of an earlier release. Raises `Unavailable` and `Refused`."""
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
    """Give up groups forever (`shardkv.ctrler.recovery`). Raises `Refused` and `Unavailable`, and may be repeated."""
    await client._call(
        Control.RETIRE, [list(gids), [list(move) for move in arrived], *([asked] if asked else [])], 0, DEADLINE_S
    )


async def recover(client: ControllerClient, order: RecoveryOrder, request: bytes) -> int:
    """Ask for a recovery, and wait until it has ended. Returns the number of its configuration. Raises `Refused`."""
    held = [list(item) for item in sorted(order.held.items())]
    args = [request, list(order.lost), _peers(order.new_groups), order.highest, held, order.text]
    return number_of(await client._call(Control.RECOVER, args, 1, None, CHANGE_ATTEMPT_S, CHANGE_RESEND_S))


async def pass_on(
    client: ControllerClient, gid: int, command: bytes, deadline_s: float | None, attempt_s: float
) -> list[Any]:
    """A group's reply to a command of a recovery. Raises `Unavailable`."""
    return await client._group.call(Control.PASS_ON, [gid, command], deadline_s=deadline_s, attempt_s=attempt_s)


async def cluster_level(client: ControllerClient) -> int:
    """The cluster's level. Raises `Unavailable`."""
    return level_in(await client._ask(Method.PEER_INFO, [], DEADLINE_S))


async def cluster_id(client: ControllerClient) -> bytes:
    """The cluster's id. Raises `Unavailable` and `CodecError`."""
    match await client._group.call(Method.PEER_INFO, [], deadline_s=DEADLINE_S):
        case [Code.OK, {"cluster": str(text)}]:
            with suppress(ValueError):
                return bytes.fromhex(text)
    raise CodecError("a controller does not name its cluster")


def _peers(groups: Addresses) -> list[list[Any]]:
    return [[gid, dict(names)] for gid, names in sorted(groups.items())]


def _listed(groups: Mapping[int, Sequence[str]]) -> list[list[Any]]:
    return [[gid, list(addresses)] for gid, addresses in sorted(groups.items())]
