"""Which group serves a shard: what a client knows about it, and how a call finds the group.

A client asks the controllers for the configuration, and keeps it:

    method        arguments                        fields of the OK reply
    QUERY         [num | null]                     [current, next | null, [[gid, [address ...]] ...]]

`current` and `next` are configurations as JSON. `next` exists while a change runs. With a number, `current` is the
configuration of that number. The format is defined here, since clients must read it; `shardkv.ctrler` answers the call.
Controllers that come from a rebuild add their epoch as one more item. A client that has seen an epoch rejects
configurations of a lower one, whatever its number. A group that was given up (`shardkv recover`) has no addresses.

A configuration may be outdated at any time. **The rule**: only the group itself knows whether it serves a shard. If
it does not, it replies where the shard went, and `Router` remembers this *hint*. A `GroupFinder` takes one call from
group to group until one of them serves the shard. It follows the hints. If they do not help, the router asks the
controllers again, in a task of its own: a call waits for the controllers only until the first configuration is known.

A client whose calls all succeed would never learn of new peers, nor that its group was given up. So the first call
after `ROUTING_REFRESH_INTERVAL_S` makes the router query all controllers in the background (a *look*). No timer does
that: an idle client is silent.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from random import Random
from typing import Any

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.client.group_caller import (
    ATTEMPT_TIMEOUT_S,
    GroupCaller,
    LongWaitWarnings,
    StartedAttempt,
    has_no_deadline,
    next_attempt_timeout_s,
    undecodable_reply_error,
)
from shardkv.config import ShardConfig, shard_of
from shardkv.errors import KvError, Maybe, Refused, Unavailable
from shardkv.raftlog.codec import CodecError, checked_array
from shardkv.raftlog.net.base import RpcClient
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from shardkv.wire.replies import OK_FIELD_COUNT_BY_METHOD, Reply, WrongGroupHint, decode_reply, wrong_group_hint_of

# --- the configuration, from the controllers -------------------------------------------------------------------------

QUERY_METHOD = 32
QUERY_REPLY_FIELDS = 3

REPORT_ADDRESSES_METHOD = 39
"""REPORT [gid, {peer name: address}] -> []. A peer sends this when it starts, so that the controllers know its
address."""

REPORT_MEMBERS_METHOD = 47
"""MEMBERS [gid, {peer name: address}, [peer ...], next peer] -> []. A leader reports that, of the peer numbers below
`next peer`, only the listed ones are members of its group, and gives some of their addresses."""

LIST_TOKENS_METHOD = 43
"""TOKENS [] -> [[[name, verifier, role, made ms] ...]]. The cluster's tokens for programs. Every peer asks for them."""

GROUP_STANDING_METHOD = 54
"""The method with which a peer asks the controllers whether its group is still part of the cluster. See
`shardkv.peer.standing`."""

PRE_REBUILD_CONTROLLERS_REASON = "they are older than the last `shardkv ctrl rebuild`"


@dataclass(frozen=True, slots=True)
class Routing:
    """The current configuration, the next one while a change runs, and the addresses of all groups."""

    current: ShardConfig
    next: ShardConfig | None
    addresses: dict[int, tuple[str, ...]]
    _epoch: int = field(default=0, repr=False)

    @property
    def age(self) -> tuple[int, int]:
        """The epoch and the configuration number. Of two configurations, the one with the higher value is newer."""
        return self._epoch, self.current.num

    def owner(self, shard: int, *, ahead: bool) -> int:
        """Return the group that owns `shard`. With `ahead`, the group that will own it after the running change."""
        config = self.next if ahead and self.next is not None else self.current
        return config.shards[shard]


def encode_routing(routing: Routing) -> list[Any]:
    """Encode the fields of the OK reply to QUERY."""
    following = None if routing.next is None else routing.next.to_json()
    fields = [routing.current.to_json(), following, [[gid, list(a)] for gid, a in sorted(routing.addresses.items())]]
    return [*fields, routing._epoch] if routing._epoch else fields


def decode_routing(fields: list[Any]) -> Routing:
    """Decode the fields of the OK reply to QUERY. Raises `CodecError`."""
    current, following, addresses = checked_array(fields, QUERY_REPLY_FIELDS)
    if type(current) is not str or type(following) not in (str, type(None)):
        raise CodecError("no configuration: not a text")
    known: dict[int, tuple[str, ...]] = {}
    for item in checked_array(addresses):
        gid, servers = checked_array(item, 2)
        if type(gid) is not int or any(type(s) is not str for s in checked_array(servers)):
            raise CodecError(f"the addresses of a group must be text, not {servers!r:.80}")
        known[gid] = tuple(servers)
    try:
        return Routing(
            ShardConfig.from_json(current), None if following is None else ShardConfig.from_json(following), known
        )
    except (ValueError, TypeError) as error:
        raise CodecError(f"not a configuration: {error}") from error


def decode_routing_reply(reply: Reply) -> Routing:
    """Decode the OK reply to QUERY. Raises `CodecError`."""
    return replace(decode_routing(list(reply.fields)), _epoch=reply.tick or 0)


# --- what a client knows ---------------------------------------------------------------------------------------------

UNSERVED_RETRY_PAUSE_S = 0.02
"""The pause before a client asks again for a shard that nobody serves."""

QUERY_LINGER_S = 10.0
"""How long a query to the controllers keeps running after the last call that needed it."""

ROUTING_REFRESH_INTERVAL_S = 3.0
"""How often a client that makes calls asks all controllers."""

REFRESHES_VIA_GROUP_AFTER_DISCONNECT = 3
"""How many refreshes after a lost connection first ask the group that the client is calling for the controllers. Its
peer may have restarted with the addresses of new controllers, which the old ones do not know. If every refresh did
this, a busy caller would keep a second connection open."""

DISTRUST_HINT_AFTER_S = 2.0
"""A hint may be wrong, and the controllers may be down. So if the group in a hint has not served the shard for this
long, a call tries the group in the configuration once."""

WARNING_CHECK_INTERVAL_S = 3.0
"""How often a call without a deadline checks whether to log a warning while it waits for the controllers."""

UNSERVED_SHARD_REASON = "no group serves its shard"


class Router:
    """The routing state that all calls of a client share: the configuration, the hints, and a `GroupCaller` for each
    group.

    `query` asks the controllers until they reply. `why` says why this takes long, and `refusal` is their
    `GroupCaller.refusal`. `look` asks all controllers once, including those that the group passed to it knows.
    """

    def __init__(
        self,
        rpc: RpcClient,
        query: Callable[[], Awaitable[Routing]],
        rng: Random,
        why: Callable[[], str] = lambda: "no answer yet",
        refusal: Callable[[], str] = str,
        look: Callable[[GroupCaller | None], Awaitable[Routing | None]] | None = None,
    ) -> None:
        self.rpc = rpc
        self.why = why
        self.refusal = refusal
        self.rng = rng
        self._query = query
        self._look = look
        self.look_at = inf
        """The time from which a call must trigger `refresh_if_due`. Any thread may read it."""
        self._peers_lost: int | None = 0
        self._group_looks = 0
        """How many of the next looks ask a group first. See `REFRESHES_VIA_GROUP_AFTER_DISCONNECT`."""
        self.spare_s = inf
        """How long a query may wait for a silent controller: half of the remaining deadline of the last call that
        waited for a query."""
        self._routing: Routing | None = None
        self._asking: trio.CancelScope | None = None
        """The scope around the query that runs."""
        self._asked = trio.Event()
        self._waiting = 0
        """How many calls wait for the query."""
        self.answers = 0
        """How many queries have ended with a configuration or an error."""
        self.failure: Exception | None = None
        """The error of the last query."""
        self.is_closed = False
        """Whether the network is closed. Calls of other tasks may still run, and would retry forever."""
        self._groups: dict[int, GroupCaller] = {}
        self._hints: dict[int, WrongGroupHint] = {}
        self.waits = LongWaitWarnings()

    async def config(self) -> ShardConfig:
        """Return the configuration. The controllers are asked only if none is known yet."""
        return (self._routing or await self.refresh()).current

    def shard_of(self, key: bytes) -> int:
        """Return the shard of a key. `config` must have returned before."""
        assert self._routing is not None
        return shard_of(key, len(self._routing.current.shards))

    def ask(self) -> None:
        """Ask the controllers for the configuration, unless a query runs already. The caller need not wait. Raises
        `Maybe` if the client is closed."""
        if self.is_closed:
            raise Maybe("the client was closed during the call")
        if self._asking is None:
            self._asking = scope = trio.CancelScope()
            self.rpc.start_soon(lambda: self._ask(scope))
        self._set_query_deadline()

    def refresh_if_due(self, group: GroupCaller | None) -> None:
        """Start a background query of all controllers if one is due. `group` is the group that the triggering call
        uses."""

        async def take(group: GroupCaller | None) -> None:
            if self._look is not None and (routing := await self._look(group)) is not None:
                self._adopt_routing(routing)

        if trio.current_time() >= self.look_at and not self.is_closed:
            self.look_at = trio.current_time() + ROUTING_REFRESH_INTERVAL_S
            lost = getattr(self.rpc, "peers_lost", None)  # without connections, no restart is noticed
            if lost is None or lost != self._peers_lost:
                self._peers_lost, self._group_looks = lost, REFRESHES_VIA_GROUP_AFTER_DISCONNECT
            self.rpc.start_soon(partial(take, group if self._group_looks else None))
            self._group_looks = max(self._group_looks - 1, 0)

    def _set_query_deadline(self) -> None:
        if self._asking is not None:
            self._asking.deadline = inf if self._waiting else trio.current_time() + QUERY_LINGER_S

    async def _ask(self, scope: trio.CancelScope) -> None:
        try:
            with scope:
                self._adopt_routing(await self._query())
                self.answers, self.failure = self.answers + 1, None
        except Exception as error:  # noqa: BLE001  # tidy: the calls that need the configuration get it
            self.answers, self.failure = self.answers + 1, error
        finally:
            self._asked.set()
            self._asking, self._asked = None, trio.Event()

    def _adopt_routing(self, routing: Routing) -> None:
        """Adopt a configuration unless a newer one is known, and drop the hints that it outdates."""
        known = self._routing
        if known is None:
            if self._look is not None:  # the regular looks begin with the first configuration
                self.look_at = trio.current_time() + ROUTING_REFRESH_INTERVAL_S
        elif routing.age < known.age:
            return
        elif routing._epoch > known._epoch:  # numbers from before a rebuild cannot be compared with the new ones
            self._hints = {}
        self._routing = routing
        # A hint's `num` is that of the change that has moved the shard. Once the configuration includes that change,
        # the hint adds nothing. For the addresses of its group, the controllers' list takes precedence.
        self._hints = {
            shard: hint._replace(addresses=routing.addresses.get(hint.gid or 0) or hint.addresses)
            for shard, hint in self._hints.items()
            if hint.num > routing.current.num and not self._is_outdated(hint)
        }

    def _is_outdated(self, hint: WrongGroupHint) -> bool:
        """Return whether the hint names a group that may have been given up since. Its old peers might still answer."""
        routing = self._routing
        # A group with addresses is in use. The None and `or 0` are for the type checker: hints come only after the
        # first configuration, and only those that name a group get here.
        if routing is None or routing.addresses.get(hint.gid or 0):
            return False
        # A group that is listed without addresses was given up. An unlisted one may have joined in a later change.
        return hint.num <= routing.current.num or hint.gid in routing.addresses

    def rejects_routing(self, routing: Routing) -> bool:
        """Return whether a configuration is from controllers that a rebuild has replaced, or that wait for one."""
        known = self._routing
        if known is None:
            return False
        return routing._epoch < known._epoch or routing.current.num == 0 < known.current.num

    def check(self, answers: int) -> None:
        """Raise the last query's error, if it failed and ended after the counter `self.answers` had the value
        `answers`."""
        if self.failure is not None and self.answers > answers:
            if isinstance(self.failure, Refused):  # any number of calls may get it, each with its own traceback
                raise Refused(str(self.failure))
            raise self.failure

    async def refresh(self) -> Routing:
        """Ask the controllers for the configuration, and wait for it. Calls at the same time share one query."""
        answers, began = self.answers, trio.current_time()
        self._waiting += 1
        self.spare_s = max(trio.current_effective_deadline() - trio.current_time(), 0.0) / 2
        try:
            while self.answers == answers:
                self.ask()
                with trio.move_on_after(WARNING_CHECK_INTERVAL_S if has_no_deadline() else inf):
                    await self._asked.wait()
                if self.answers == answers:
                    self.waits.warn(f"the controllers are silent: {self.why()}", self.refusal(), began)
        finally:
            self._waiting -= 1
            self._set_query_deadline()
        self.check(answers)
        assert self._routing is not None
        return self._routing

    def learn_from(self, other: Router) -> None:
        """Take over the configuration that another router knows, if it is newer."""
        if other._routing and (self._routing is None or other._routing.age > self._routing.age):
            self._adopt_routing(other._routing)

    def owner(self, of: bytes | int) -> int:
        """Return the group that probably serves a shard, or the shard of a key. 0 if nothing is known yet."""
        if self._routing is None:
            return 0
        shard = of if isinstance(of, int) else shard_of(of, len(self._routing.current.shards))
        hint = self._hints.get(shard)
        return (hint and hint.gid) or self._routing.owner(shard, ahead=False)

    @property
    def shard_count(self) -> int:
        """How many shards there are; 0 if that is not known yet."""
        return 0 if self._routing is None else len(self._routing.current.shards)

    def known(self, of: bytes | int) -> tuple[int, GroupCaller | None]:
        """Return the shard (`of`, or that of this key) and the group to ask first, if that is known.

        Any thread may call it."""
        if self._routing is None:
            return 0, None
        shard = of if isinstance(of, int) else shard_of(of, len(self._routing.current.shards))
        return shard, self.group(shard, ahead=False)

    def why_unserved(self, shard: int) -> str:
        """Explain, for a message, why `group` finds no group for this shard."""
        from shardkv.shell import command  # a call that succeeds need not load it

        if gid := self.owner(shard):
            return (
                f"{UNSERVED_SHARD_REASON}: group {gid} has not started, "
                f"or was given up (`{command('shardkv recover', gid)}`)"
            )
        return f"{UNSERVED_SHARD_REASON}: `shardkv status` says what comes next"

    def group(self, shard: int, *, ahead: bool, hinted: bool = True) -> GroupCaller | None:
        """Return the caller of the group to ask for `shard`, or None if no group is known to serve it.

        With `hinted`, a hint takes precedence. With `ahead`, the owner is taken from the next configuration, if there
        is one.
        """
        hint = self._hints.get(shard)
        if hint is not None and hinted and hint.gid and hint.addresses:
            return self._caller(hint.gid, hint.addresses)
        assert self._routing is not None
        gid = self._routing.owner(shard, ahead=ahead)
        addresses = self._routing.addresses.get(gid)
        return self._caller(gid, addresses) if gid and addresses else None

    def _caller(self, gid: int, addresses: tuple[str, ...]) -> GroupCaller:
        caller = old = self._groups.get(gid)
        if caller is None or (addresses != caller.addresses and not set(addresses) <= set(caller.addresses)):
            caller = self._groups[gid] = GroupCaller(self.rpc, gid, addresses, rng=self.rng)
            if old is not None and old.likely_leader in addresses:
                caller.likely_leader = old.likely_leader
        return caller

    def record_hint(self, shard: int, hint: WrongGroupHint) -> bool:
        """Store the `hint` from a group that does not serve `shard`, if it is newer and names a usable group. Return
        whether it was stored. A newer hint without a usable group only removes the old one."""
        known = self._hints.get(shard)
        if hint.gid and hint.addresses and (known is None or hint.num > known.num) and not self._is_outdated(hint):
            self._hints[shard] = hint
            return True
        if known is not None and hint.num > known.num:
            del self._hints[shard]
        return False

    def skip_unlisted_peer(self, group: GroupCaller) -> None:
        """Switch `group` away from a peer that has refused a shard, if the controllers do not list that peer for the
        group.

        The peer may lead another group with the same number, and would refuse forever. Its replacement is chosen at
        random, because the first listed peer may be dead and be followed by this one again.
        """
        listed = () if self._routing is None else self._routing.addresses.get(group.gid, ())
        if group.likely_leader not in listed and (others := [one for one in group.addresses if one in listed]):
            group.likely_leader = self.rng.choice(others)

    def record_served(self, shard: int, group: GroupCaller) -> None:
        """Record that a group has served the shard.

        If the running change gives it the shard, and the shard has no hint yet, ask this group first from now on.
        """
        routing = self._routing
        if routing is None or routing.next is None or shard in self._hints:
            return
        if group.gid != routing.owner(shard, ahead=False) and group.gid == routing.owner(shard, ahead=True):
            self._hints[shard] = WrongGroupHint(routing.next.num, group.gid, group.addresses)

    def forget_hint(self, shard: int, served_by: int) -> None:
        """Forget a hint that names another group than the one that has served the shard."""
        known = self._hints.get(shard)
        if known is not None and known.gid != served_by:
            del self._hints[shard]

    def peers(self) -> list[tuple[int, str]]:
        """List the group and the address of each known peer of a shard group, whether or not its group owns a shard."""
        groups = {} if self._routing is None else dict(self._routing.addresses)
        callers = self._groups.copy()  # `known` adds to them in other threads
        for gid, caller in callers.items():  # a caller is renewed only by a call, so the configuration may be newer
            groups[gid] = tuple(dict.fromkeys((*caller.addresses, *groups.get(gid, ()))))
        return [(gid, address) for gid, addresses in groups.items() for address in addresses]


class SingleGroupRouter(Router):
    """The router for a single group that is not sharded: it has all keys."""

    def __init__(self, group: GroupCaller, rng: Random) -> None:
        routing = Routing(ShardConfig.initial(1), None, {})

        async def query() -> Routing:
            return routing

        super().__init__(group.rpc, query, rng)
        self._routing = routing
        self._group = group

    def group(self, shard: int, *, ahead: bool, hinted: bool = True) -> GroupCaller:
        """Return the only group."""
        return self._group


# --- how a call finds the group --------------------------------------------------------------------------------------


class GroupFinder:
    """The search that takes one call from group to group until one serves the shard, or the shard of the key."""

    def __init__(self, router: Router, of: bytes | int) -> None:
        self.router = router
        self.shard = -1
        self._why = self._refusal = self._unserved = ""
        self._of = of
        self._failures = 0
        self._refusals = 0
        """How often a group refused without a new hint, or stayed silent. After each, the finder alternates between the
        current and the next configuration: the target of a running change serves a shard as soon as it is installed."""
        self._turned_at = self._detour_at = inf
        """When the finder last switched groups. `_detour_at` is when the next detour is due
        (`DISTRUST_HINT_AFTER_S`)."""
        self._failing_since = inf
        self._detour = False
        self._answers: int | None = None
        """`Router.answers` when this call first needed the controllers."""

    async def start(self) -> int:
        """Find the number of the shard. Call this first. It waits for the controllers if the number of shards is not
        known yet."""
        shards = (await self.router.config()).shards
        self.shard = self._of if isinstance(self._of, int) else shard_of(self._of, len(shards))
        group = self.router.group(self.shard, ahead=False)
        self.router.refresh_if_due(group)
        if group is not None and group.given_up >= len(group.addresses) and not self.router.is_closed:
            group.given_up = 0  # calls may be too short to find out by themselves that all peers are `silent`
            self.router.ask()
        return self.shard

    async def group(self) -> GroupCaller:
        """Return the group to ask now, waiting while no group is known to serve the shard."""
        while True:
            ahead = self._refusals % 2 == 1 and not self._detour
            found = self.router.group(self.shard, ahead=ahead, hinted=not self._detour)
            if found is None:
                found = self.router.group(self.shard, ahead=not ahead)
            if found is not None:
                self._unserved = ""
                return found
            self._unserved = self._unserved or self.router.why_unserved(self.shard)
            self._ask(check=True)
            self._warn(self._unserved)
            await trio.sleep(UNSERVED_RETRY_PAUSE_S)

    async def read(
        self,
        method: Method,
        args: list[Any],
        late_s: float | None = None,
        *,
        urgent: bool,
        begun: StartedAttempt | None = None,
    ) -> Reply:
        """Ask until the group that serves the shard replies. `late_s` and `begun` as in `GroupCaller.attempt`. An
        `urgent` read does not wait for other calls."""
        attempt_s = ATTEMPT_TIMEOUT_S
        while True:
            group = await self.group() if begun is None else begun.group
            if group.is_crowded and late_s is None and not urgent and begun is None:
                await group.wait_turn()
            attempt = await group.attempt(method, args, attempt_s, repeatable=True, late_s=late_s, begun=begun)
            attempt_s, begun = next_attempt_timeout_s(attempt_s, attempt), None
            if attempt.reply is None:
                await self.pause_after_silence(group)
                continue
            try:
                reply = decode_reply(attempt.reply, OK_FIELD_COUNT_BY_METHOD[method])
            except CodecError as error:
                raise undecodable_reply_error(error) from error
            if reply.code is not Code.WRONG_GROUP:
                self.record_served(group)
                return reply
            await self.on_wrong_group(group, reply)

    async def pause_after_silence(self, group: GroupCaller) -> None:
        """Pause after an attempt without a reply from a group.

        When all its peers were silent, the controllers are asked: the group may have left."""
        self._failures += 1
        self._refusal = group.refusal()
        self._why = self._refusal or f"group {group.gid} is silent: {group.why}"
        self._warn(self._why, self._refusal)
        await trio.sleep(group.pause(self._failures))
        if self._failures % len(group.addresses) == 0 or trio.current_time() >= self._turned_at + ATTEMPT_TIMEOUT_S:
            self._next_group()
            self._ask(check=bool(group.denied))  # otherwise the group may answer, whatever the controllers say

    async def on_wrong_group(self, group: GroupCaller, reply: Reply) -> None:
        """Handle a WRONG_GROUP reply: follow its hint, or start a query to the controllers."""
        self._why = f"shard {self.shard} is moving"
        try:
            hint = wrong_group_hint_of(reply)
        except CodecError as error:
            raise undecodable_reply_error(error) from error
        self.router.skip_unlisted_peer(group)
        if self.router.record_hint(self.shard, hint):
            self._detour, self._detour_at = False, inf
            return
        self._next_group()
        self._ask(check=True)
        self._warn(self._why)
        if self._refusals > 1:
            await trio.sleep(UNSERVED_RETRY_PAUSE_S * self.router.rng.uniform(0.5, 1.0))

    def _warn(self, why: str, refusal: str = "") -> None:
        self._failing_since = min(self._failing_since, trio.current_time())
        self.router.waits.warn(why, refusal, self._failing_since)

    def _next_group(self) -> None:
        """Turn to the next group that may serve the shard. Usually there is only one."""
        self._refusals += 1
        now = self._turned_at = trio.current_time()
        self._detour = now >= self._detour_at
        if self._detour or self._detour_at == inf:
            self._detour_at = inf if self._detour else now + DISTRUST_HINT_AFTER_S

    def _ask(self, *, check: bool) -> None:
        """Start a query to the controllers. With `check`, first raise the error of a query that has failed during this
        call."""
        if self._answers is None:
            self._answers = self.router.answers
        elif check:
            self.router.check(self._answers)
        self.router.ask()

    def record_served(self, group: GroupCaller) -> None:
        """Tell the router that the group has served the shard."""
        if self._detour:
            self.router.forget_hint(self.shard, group.gid)
        self.router.record_served(self.shard, group)

    def timeout(self, deadline_s: float | None, kind: type[KvError] = Unavailable) -> KvError:
        """Return the error of type `kind` for a call that has reached its deadline, with the best known reason."""
        why = self.router.refusal() if self.shard < 0 else self._why or self._unserved
        if why and (self.shard < 0 or why == self._refusal):
            error = kind(f"refused for {deadline_s} s: {why}")
            error._refusal = why
            return error
        if self.shard < 0:
            why = f"the controllers are silent: {self.router.why()}"
        elif not why:
            gid = self.router.owner(self.shard)
            why = f"group {gid} has not replied yet, or other calls of this client are before this one"
        return kind(format_timeout(deadline_s, why))


# --- the messages for a deadline that has passed ----------------------------------------------------------------------

AUTOJUMP_CLOCK_HINT = (
    "Trio's clock jumps ahead while the client waits for a disk or a socket, "
    "so the time may not really have passed: run the test without autojump_clock"
)


def format_timeout(deadline_s: float | None, why: str) -> str:
    """Return the message of a call that has reached its deadline, with `why` as its reason."""
    return with_clock_hint(f"no answer in {deadline_s} s: {why}")


def with_clock_hint(message: str) -> str:
    """Add a sentence about Trio's clock to the message, if that is a `MockClock` that jumps."""
    # Such a clock is not refused earlier, because calls that need not wait, such as an embedded store's gets, work with
    # it.
    is_jumping = trio.lowlevel.in_trio_run() and getattr(trio.lowlevel.current_clock(), "autojump_threshold", inf) < inf
    return f"{message}. {AUTOJUMP_CLOCK_HINT}" if is_jumping else message
