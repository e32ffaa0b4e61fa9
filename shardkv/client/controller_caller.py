"""Calls to the controllers, of which the caller may know only one, or only a peer of a shard group.

Every peer of a cluster knows the addresses of all controllers, and lists them in its reply to PEER_INFO. A
`ControllerCaller` asks for them with its first call, again when they are old, and whenever the controllers do not
answer. If no controller supplies them, it asks the other peers that it knows. Only a first call may wait for this. If a
given address turns out to be a peer of a shard group, the controllers that it names take its place.

**Old controllers** may come back after `shardkv ctrl rebuild`, elect a leader, and answer as if nothing had happened.
Only the new ones know better. So peers and clients ask all (`ask_all`), and the highest epoch wins. A controller that
does not lead adds its epoch to NOT_LEADER, so one new controller is enough to outweigh the old ones.

A leader that is in contact with all its members ends its reply to STANDING with the `hash_addresses` of their
addresses. If these are exactly the addresses that a peer knows, no new controller is at any of them, so `poll` asks
only the leader until its reply changes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from math import inf
from random import Random
from typing import Any

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.client.group_caller import ATTEMPT_TIMEOUT_S, AttemptOutcome, GroupCaller, StartedAttempt, _AttemptRequest
from shardkv.client.router import (
    QUERY_METHOD,
    QUERY_REPLY_FIELDS,
    ROUTING_REFRESH_INTERVAL_S,
    Router,
    Routing,
    decode_routing_reply,
)
from shardkv.errors import Refused, Unavailable
from shardkv.places import Contacts
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.net.base import CallFailed, RpcClient, WrongServer
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Method
from shardkv.wire.replies import code_in, controllers_in, decode_reply, decode_reply_array, leader_in

ADDRESSES_STALE_AFTER_S = 60.0
"""The age at which the controllers' addresses are stale, so that the next call asks for them again. After `choose`,
`ROUTING_REFRESH_INTERVAL_S` applies instead."""
ADDRESS_RETRY_INTERVAL_S = 1.0
"""The least time between two requests for the addresses while the controllers do not answer."""
PEERS_ASKED_PER_CONTROLLER_SEARCH = 3
"""How many other peers each search for the controllers asks. Successive searches rotate through the peers."""
PEERS_IN_FIRST_SEARCH = 64
"""How many peers the first search asks if no controller from the cluster's file has answered. Most addresses in that
file may be out of date."""
ASK_ALL_TIMEOUT_S = 1.0
"""How long `ask_all` waits for a controller that neither answers nor refuses the connection. It may be the only new
one."""
ASK_ALL_RETRY_S = 0.2
"""The pause before `ask_all` asks a silent controller again, in case the request was lost. It doubles each time."""
ASK_LEADER_ALONE_TIMEOUT_S = 0.05
"""How much of `ASK_ALL_TIMEOUT_S` a `poll` waits for the leader alone. Over slower links it always asks all
controllers."""
ONLY_OLD_CONTROLLERS_REASON = "only those from before the last `shardkv ctrl rebuild` have a leader"

ReplyEpochAndConfigNumReader = Callable[[list[Any]], tuple[int, int]]
"""A function that extracts the epoch and the configuration number from an OK reply. It raises `CodecError`."""
ReferralFollower = Callable[[str], Awaitable[Sequence[str]]]
"""A function that returns the addresses to try in place of an address at which no controller listens."""


def hash_addresses(addresses: Sequence[str]) -> int:
    """Hash a set of addresses to a number. Every release accepts one number at the end of a reply, but no list."""
    return int.from_bytes(blake2b("\n".join(sorted(set(addresses))).encode(), digest_size=7).digest(), "big")


class ControllerCaller(GroupCaller):
    """A `GroupCaller` of group 0 that discovers the controllers' addresses.

    It keeps the addresses that it was given (but see `choose`), because the caller may be unable to reach the
    controllers at the addresses that the peers use.
    """

    def __init__(self, rpc: RpcClient, addresses: Sequence[str], *, rng: Random) -> None:
        super().__init__(rpc, 0, addresses, rng=rng)
        listed = addresses.others if isinstance(addresses, Contacts) else ()
        self.peers: Callable[[], Sequence[tuple[int, str]]] = lambda: listed
        """A function that returns the group and the address of other peers of the cluster."""
        self._is_unsure = isinstance(addresses, Contacts)
        """Whether the addresses come from a file or a command line, and may not be those of controllers."""
        self._guides: set[str] = set()
        """The given addresses at which a peer of a shard group has named the controllers."""
        self._failures: dict[str, str] = {}
        """Why each address has given no reply, since the last reply."""
        self.epoch = 0
        """The highest epoch that a controller has reported to `ask_all`."""
        self._epochs: dict[str, int] = {}
        """The last epoch that each controller has reported, by address."""
        self._has_chosen = False
        self._unheard: tuple[str, ...] = ()
        """The controllers that `choose` has left out because they were silent. Only `ask_all` asks them."""
        self.in_doubt = False
        """Whether the configuration has failed to help a call since the last `refresh_routing`. The controllers may
        then be old ones."""
        self._old_s = ADDRESSES_STALE_AFTER_S
        self._given = self.addresses
        self._asked_at = -inf
        self._searched_at = -inf
        """When the other peers were last asked for the controllers. This is separate from `_asked_at`, so that requests
        to a dead controller cannot keep postponing the search."""
        self._told_at = -inf
        self._turns = 0
        self._answered: set[str] = set()
        """The controllers that have answered the last `ask_all`."""
        self._confirmed: list[Any] | None = None
        """The last reply to `poll`, if it has confirmed the addresses."""
        self._unconfirmed = trio.lowlevel.ParkingLot()

    async def attempt(
        self,
        method: int,
        args: list[Any],
        timeout_s: float = ATTEMPT_TIMEOUT_S,
        *,
        repeatable: bool = False,
        late_s: float | None = None,
        begun: StartedAttempt | None = None,
    ) -> AttemptOutcome:
        """See `GroupCaller.attempt`."""
        now = trio.current_time()
        addresses_are_old = now >= self._told_at + self._old_s
        # They stay old until an answer comes, so without the pause each attempt would ask.
        if addresses_are_old and now >= self._asked_at + ADDRESS_RETRY_INTERVAL_S:
            self._ask([(0, self.likely_leader)], replace=True)
        attempt = await super().attempt(method, args, timeout_s, repeatable=repeatable, late_s=late_s, begun=begun)
        if attempt.reply is None:
            # The new leader may be one of those that `choose` has left out.
            if self._unheard:
                self._has_chosen = False  # so that the next `choose` asks them again
            self._search_controllers()
            self._explain_failures(may_take_any_time=late_s is not None)
            # At these addresses a peer of another group has answered. If it is of a shard group, it can name the
            # controllers.
            while self.wrong_servers:
                address, _ = self.wrong_servers.popitem()
                await self._follow_referral(address)
        return attempt

    def _explain_failures(self, *, may_take_any_time: bool) -> None:
        """List the failure of each address in `why`, if several peers are involved."""
        reasons = [self._failures[address] for address in self.addresses if address in self._failures]
        involves_several_peers = len(reasons) + len(self._guides) > 1
        # If a handshake was refused (`_turned_away`), `refusal` builds its message on the unchanged `why`.
        if reasons and involves_several_peers and not self._turned_away:
            named_by = f" that {min(self._guides)} names" if self._guides else ""
            # A leader answers a change only when it has ended, so the lack of a reply does not show that nobody leads.
            summary = "" if may_take_any_time else f"found no leader among the controllers{named_by}: "
            self.why = summary + "; ".join(reasons)

    async def answer(
        self, request: _AttemptRequest, server: str, began: float, reply: Awaitable[Any]
    ) -> AttemptOutcome:
        """See `GroupCaller.answer`."""
        attempt = await super().answer(request, server, began, reply)
        self._failures = {**self._failures, server: attempt.why} if attempt.reply is None else {}
        return attempt

    async def _follow_referral(self, address: str) -> Sequence[str]:
        """If the peer at `address` is not a controller, replace it by the controllers that it names. Return all known
        addresses.

        This applies only to an address that was given and was never a controller's. Any other may belong to another
        cluster by now.
        """
        if address in self._given and address not in self._epochs:
            reported = await self._learn_addresses(None, address, replace=False)
            # A peer that lists its own address is a controller after all.
            if reported and address not in reported:
                self._guides.add(address)
                self._skip_peer(address)
                self._drop_addresses({address})
        return self.addresses

    def _drop_addresses(self, addresses: set[str]) -> None:
        self._given = tuple(address for address in self._given if address not in addresses)
        self.addresses = tuple(address for address in self.addresses if address not in addresses)

    async def ask_all(
        self, method: int, args: list[Any], age_of: ReplyEpochAndConfigNumReader, wait_s: float = ASK_ALL_TIMEOUT_S
    ) -> list[Any] | None:
        """Ask all controllers at once, and the leaders that they name, until each has answered or failed, or for
        `wait_s`. Returns the newest OK reply, whose sender gets the next calls. None if there is none of the highest
        epoch."""
        asking = _BroadcastQuery(self.rpc, method, args, age_of, self._follow_referral)
        with trio.move_on_after(wait_s):
            await asking.run((*self.addresses, *self._unheard))
        self._epochs |= asking.epochs
        self._answered = set(asking.epochs)
        self.epoch = max([self.epoch, *asking.epochs.values()])
        if not asking.replies or max(asking.replies)[0] < self.epoch:
            return None
        self.likely_leader, reply = asking.replies[max(asking.replies)]
        self.addresses = tuple(dict.fromkeys((*self.addresses, self.likely_leader)))
        self.denied, self._turned_away = {}, {}  # as after any reply of the group
        return reply

    async def poll(self, method: int, args: list[Any], age_of: ReplyEpochAndConfigNumReader) -> list[Any] | None:
        """Like `ask_all`, for a single task that repeats the same request. While the leader's reply stays the same and
        confirms the addresses, only the leader is asked."""
        until = trio.current_time() + ASK_ALL_TIMEOUT_S
        if self._confirms_addresses(self._confirmed, self.addresses):
            with trio.move_on_after(ASK_LEADER_ALONE_TIMEOUT_S), suppress(CallFailed, CodecError):
                body = await self.rpc.call(self.likely_leader, method, args, gid=0, timeout_s=ASK_ALL_TIMEOUT_S)
                if decode_reply_array(body) == self._confirmed:
                    self._told_at = trio.current_time()
                    return self._confirmed
        self._confirmed = None
        self._unconfirmed.unpark_all()
        began = trio.current_time()
        reply = await self.ask_all(
            method, args, age_of, max(until - began, ASK_ALL_TIMEOUT_S - ASK_LEADER_ALONE_TIMEOUT_S)
        )
        is_fast = trio.current_time() - began < ASK_LEADER_ALONE_TIMEOUT_S
        self._confirmed = reply if is_fast and self._confirms_addresses(reply, self.addresses) else None
        return reply

    def _confirms_addresses(self, reply: list[Any] | None, addresses: Sequence[str]) -> bool:
        return reply is not None and reply[-1] == hash_addresses(addresses) and self._answered == set(addresses)

    async def wait_while_confirmed(self, addresses: Sequence[str]) -> None:
        """Wait while `poll` keeps confirming that the controllers are at `addresses`. Return at once if it does not."""
        if self._confirms_addresses(self._confirmed, addresses):
            await self._unconfirmed.park()

    async def refresh_routing(self, wait_s: float = ASK_ALL_TIMEOUT_S) -> Routing | None:
        """Fetch the configuration with `ask_all`, and then find out where the controllers are now."""
        reply = await self.ask_all(QUERY_METHOD, [None], lambda reply: _decode_query_routing(reply).age, wait_s)
        # No controller of the file has ever answered, and no search was made yet: the file may be out of date.
        if self._is_unsure and not (self._turns or self._epochs):
            with trio.move_on_after(wait_s):  # wait for all: the fastest peer may name old controllers
                await self._learn_from_each(self.peers()[:PEERS_IN_FIRST_SEARCH], replace=False)
        # These controllers may be gone or old. Then only other peers can name the right ones.
        if reply is None or self.in_doubt:
            self._search_controllers()
        else:
            self._ask([(0, self.likely_leader)], replace=True)
        self.in_doubt = False
        return None if reply is None else _decode_query_routing(reply)

    async def refresh_via_group(self, group: GroupCaller | None) -> Routing | None:
        """Like `refresh_routing`, but first ask this group for the controllers: old ones do not know the addresses of
        new ones.

        The request goes to the peer that gets the client's calls anyway."""
        if group is not None:
            with trio.move_on_after(ASK_ALL_TIMEOUT_S):
                await self._learn_addresses(group.gid, group.likely_leader, replace=False)
        return await self.refresh_routing()

    async def routing(self) -> Routing:
        """Fetch the configuration from the first leader that answers. There is no deadline. Raises `Refused`."""
        body = await self.call(QUERY_METHOD, [None], deadline_s=None)
        if code_in(body) is not Code.OK:
            raise Refused(f"the controllers refused a query: {body!r:.100}")
        try:
            return _decode_query_routing(body)
        except CodecError as error:
            raise Refused(f"the controllers replied in another format: {error}") from error

    async def first_routing(self, wait_s: float) -> Routing:
        """Fetch the configuration of the highest epoch, for a caller that knows none to compare it with."""
        found = await self.refresh_routing(wait_s)
        while found is None:
            first = await self.routing()
            found = await self.refresh_routing(wait_s)  # the others may be up by now, too
            # The leader missed the broadcast, for example on a slow link. Its reply counts unless a higher epoch is
            # known.
            if found is None and first._epoch >= self.epoch:
                found = first
            elif found is None:
                self.why = ONLY_OLD_CONTROLLERS_REASON
                await trio.sleep(ASK_ALL_RETRY_S)
        return found

    async def choose(self, deadline_s: float | None) -> None:
        """Find the newest controllers, unless that was done. Call it before a request that old ones would answer, too.

        Raises `Unavailable` if no leader is found by the deadline, but only if a rebuild is known or other peers may
        name other controllers.
        """
        # Such a caller has no router that keeps the addresses fresh, so `attempt` must ask for them as often as one
        # would.
        self._old_s = ROUTING_REFRESH_INTERVAL_S
        # One address may lead to both old and new controllers: it may be a shard group's peer (`_is_unsure`), or other
        # `peers` can be asked.
        may_find_others = self._is_unsure or bool(self.peers())
        has_no_choice = len(self.addresses) + len(self._unheard) == 1 and not may_find_others
        if self._has_chosen or has_no_choice:
            return
        limit_s = inf if deadline_s is None else deadline_s
        with trio.move_on_after(limit_s) as scope:
            # Half, so that one silent controller does not use up a short deadline.
            routing = await self.refresh_routing(min(ASK_ALL_TIMEOUT_S, limit_s / 2))
            # An epoch above 0 shows a rebuild. With no sign of old controllers, the request itself can wait for a
            # leader.
            if routing is None and (self.epoch or may_find_others):
                await self.first_routing(ASK_ALL_TIMEOUT_S)
        # In the same case, going on without a choice could send the request to old controllers.
        if scope.cancelled_caught and (self.epoch or may_find_others):
            raise self._timed_out(Unavailable, deadline_s)
        # Drop all that have not reported the newest epoch, or they would get a call's retries. The leader names the
        # right ones.
        maybe_old = {address for address in self.addresses if self._epochs.get(address, 0) < self.epoch}
        # The leader may have answered only `routing`, which records no epoch. And one address must remain.
        maybe_old.discard(self.likely_leader)
        # A controller that has reported no epoch at all may be new, so `ask_all` goes on asking it.
        self._unheard = tuple(sorted({*self._unheard, *maybe_old} - self._epochs.keys()))
        self._drop_addresses(maybe_old)
        self._has_chosen = True

    def _search_controllers(self) -> None:
        if trio.current_time() >= self._searched_at + ADDRESS_RETRY_INTERVAL_S:
            self._searched_at = trio.current_time()
            # The group of a guide is not known, so the call names none.
            peers = [*self.peers(), *((None, address) for address in sorted(self._guides))]
            first = self._turns * PEERS_ASKED_PER_CONTROLLER_SEARCH
            self._turns += 1
            others = [
                peers[(first + n) % len(peers)] for n in range(min(PEERS_ASKED_PER_CONTROLLER_SEARCH, len(peers)))
            ]
            self._ask([(0, self.addresses[self._turns % len(self.addresses)]), *others], replace=False)

    def _ask(self, peers: Sequence[tuple[int | None, str]], *, replace: bool) -> None:
        self._asked_at = trio.current_time()
        ask_each = partial(self._learn_from_each, peers, replace=replace)
        self.rpc.start_soon(ask_each)

    async def _learn_from_each(self, peers: Sequence[tuple[int | None, str]], *, replace: bool) -> None:
        async with trio.open_nursery() as nursery:
            for gid, address in peers:
                nursery.start_soon(self._learn_addresses, gid, address, replace)

    async def _learn_addresses(self, gid: int | None, address: str, replace: bool) -> tuple[str, ...]:
        """Ask the peer at `address` for the controllers' addresses, store them, and return them; () if the call fails.

        Without `replace` they are only added to the known ones: while the controllers are silent, there is no way to
        tell which peer has the newest settings.
        """
        # A call without a group needs a new connection.
        timeout_s = 2 * ASK_ALL_TIMEOUT_S if gid is None else ATTEMPT_TIMEOUT_S
        try:
            body = decode_reply_array(await self.rpc.call(address, Method.PEER_INFO, [], gid=gid, timeout_s=timeout_s))
            # A peer with an empty directory answers NOT_LEADER for its group, but names the controllers in a call
            # without a group. It has no stored addresses, so its own replace none.
            if gid is not None and code_in(body) is Code.NOT_LEADER:
                return await self._learn_addresses(None, address, replace=False)
            reported = controllers_in(body)
        except CallFailed, CodecError:
            return ()
        self.add_addresses(reported, replace=replace)
        return reported

    def add_addresses(self, reported: Sequence[str], *, replace: bool = True) -> None:
        """Add the controller addresses that a peer has reported.

        With `replace`, drop all others but the given ones and the likely leader's.
        """
        kept = (*self._given, self.likely_leader) if replace else self.addresses
        self.addresses = tuple(dict.fromkeys((*kept, *reported)))
        self.denied = {known: why for known, why in self.denied.items() if known in self.addresses}
        self._told_at = trio.current_time()


def _decode_query_routing(reply: list[Any]) -> Routing:
    return decode_routing_reply(decode_reply(reply, QUERY_REPLY_FIELDS))


class _BroadcastQuery:
    """One request that is sent to all controllers. The replies collected so far are kept if `run` is cancelled."""

    def __init__(
        self,
        rpc: RpcClient,
        method: int,
        args: list[Any],
        age_of: ReplyEpochAndConfigNumReader,
        follow: ReferralFollower,
    ) -> None:
        self._rpc, self._method, self._args, self._age_of, self._follow_referral = rpc, method, args, age_of, follow
        self.epochs: dict[str, int] = {}
        self.replies: dict[tuple[int, int], tuple[str, list[Any]]] = {}
        """The OK replies with their senders' addresses, keyed by (epoch, configuration number)."""
        self._is_silent: dict[str, bool] = {}

    async def run(self, addresses: Sequence[str]) -> None:
        self._is_silent, pause_s = dict.fromkeys(addresses, True), ASK_ALL_RETRY_S
        async with trio.open_nursery() as nursery:
            while True:
                for address in filter(self._is_silent.get, self._is_silent):
                    nursery.start_soon(self._ask, nursery, address)
                await trio.sleep(pause_s)
                pause_s *= 2

    async def _ask(self, nursery: trio.Nursery, address: str) -> None:
        named: Sequence[str | None] = ()
        try:
            body = decode_reply_array(
                await self._rpc.call(address, self._method, self._args, gid=0, timeout_s=2 * ASK_ALL_TIMEOUT_S)
            )
            if code_in(body) is Code.OK:
                age = self._age_of(body)
                self.replies[age], self.epochs[address] = (address, body), age[0]
            elif code_in(body) is Code.NOT_LEADER:
                self.epochs[address] = decode_reply(body, 0).tick or 0
                named = [leader_in(body)]
        except (CallFailed, CodecError) as failed:
            named = await self._follow_referral(address) if isinstance(failed, WrongServer) else ()
        for other in named:
            if other is not None and other not in self._is_silent:
                self._is_silent[other] = True
                nursery.start_soon(self._ask, nursery, other)
        self._is_silent[address] = False
        if not any(self._is_silent.values()):
            nursery.cancel_scope.cancel()


def make_router(rpc: RpcClient, addresses: Sequence[str], rng: Random) -> Router:
    """Create a router that asks these controllers."""
    control = ControllerCaller(rpc, addresses, rng=rng)

    async def query() -> Routing:
        if not router.shard_count:
            return await control.first_routing(min(ASK_ALL_TIMEOUT_S, router.spare_s))
        routing = await control.routing()
        control.in_doubt |= router._routing is not None and routing.age <= router._routing.age
        if router.rejects_routing(routing):  # the next query goes to another address
            control.likely_leader = control.peer_after(control.likely_leader)
        return routing

    router: Router = Router(rpc, query, rng, lambda: control.why, control.refusal, control.refresh_via_group)
    listed = control.peers()
    control.peers = lambda: list(dict.fromkeys((*router.peers(), *listed)))
    return router
