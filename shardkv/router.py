"""Which group serves a shard: what a client knows about it, and how a call finds the group.

A client asks the controllers for the configuration, and keeps it:

    method        arguments                        fields of the OK reply
    QUERY         [num | null]                     [current, next | null, [[gid, [address ...]] ...]]

`current` and `next` are configurations as JSON. `next` exists while a change runs. With a number, `current` is the
configuration of that number. The format is defined here, since clients must read it; `shardkv.ctrler` answers the
call.

A configuration may be outdated at any time. **The rule**: only the group itself knows whether it serves a shard. If
it does not, it replies where the shard went, and `Router` remembers this *hint*. A `GroupFinder` takes one call from
group to group until one of them serves the shard. It follows the hints, and asks the controllers again if they do not
help.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random
from typing import Any

import trio

from shardkv.config import ShardConfig, shard_of
from shardkv.group_caller import GroupCaller
from shardkv.protocol import Hint
from shardkv.raftlog.codec import CodecError, array
from shardkv.raftlog.net.base import RpcClient

# --- the configuration, from the controllers -------------------------------------------------------------------------

QUERY = 32

REPORT = 39
"""REPORT [gid, {peer name: address}] -> []. A peer sends this when it starts, so that the controllers know its
address."""

TOKENS = 43
"""TOKENS [] -> [[[name, verifier, role, made ms] ...]]. The cluster's tokens for programs. Every peer asks for them."""


@dataclass(frozen=True, slots=True)
class Routing:
    """The current configuration, the next one while a change runs, and the addresses of all groups."""

    current: ShardConfig
    next: ShardConfig | None
    addresses: dict[int, tuple[str, ...]]

    def owner(self, shard: int, *, ahead: bool) -> int:
        """The group that owns `shard`. With `ahead`, the group that will own it after the running change."""
        config = self.next if ahead and self.next is not None else self.current
        return config.shards[shard]


def encode_routing(routing: Routing) -> list[Any]:
    """The fields of the OK reply to QUERY."""
    following = None if routing.next is None else routing.next.to_json()
    return [routing.current.to_json(), following, [[gid, list(a)] for gid, a in sorted(routing.addresses.items())]]


def decode_routing(fields: list[Any]) -> Routing:
    """Decode the fields of the OK reply to QUERY. Raises `CodecError`."""
    current, following, addresses = array(fields, 3)
    if type(current) is not str or type(following) not in (str, type(None)):
        raise CodecError("no configuration: not a text")
    known: dict[int, tuple[str, ...]] = {}
    for item in array(addresses):
        gid, servers = array(item, 2)
        if type(gid) is not int or any(type(s) is not str for s in array(servers)):
            raise CodecError(f"the addresses of a group must be text, not {servers!r:.80}")
        known[gid] = tuple(servers)
    try:
        return Routing(
            ShardConfig.from_json(current), None if following is None else ShardConfig.from_json(following), known
        )
    except (ValueError, TypeError) as error:
        raise CodecError(f"not a configuration: {error}") from error


# --- what a client knows ---------------------------------------------------------------------------------------------

RETRY_S = 0.02
"""The pause before a client asks again for a shard that nobody serves."""

UNSERVED = "no group serves its shard (`shardkv ctrl join` adds a group)"


class Router:
    """The knowledge that all calls of a client share. `query` asks the controllers until they reply. `why` says why
    this takes long."""

    def __init__(
        self,
        rpc: RpcClient,
        query: Callable[[], Awaitable[Routing]],
        rng: Random,
        why: Callable[[], str] = lambda: "no answer yet",
    ) -> None:
        self.rpc = rpc
        self.why = why
        self.rng = rng
        self._query = query
        self._routing: Routing | None = None
        self._refreshing: trio.Event | None = None
        self._answers = 0
        self._groups: dict[int, GroupCaller] = {}
        self._hints: dict[int, Hint] = {}

    async def config(self) -> ShardConfig:
        """The configuration. The controllers are asked only if none is known yet."""
        return (self._routing or await self.refresh()).current

    def shard_of(self, key: bytes) -> int:
        """The shard of a key. `config` must have returned before."""
        assert self._routing is not None
        return shard_of(key, len(self._routing.current.shards))

    async def refresh(self) -> Routing:
        """Ask the controllers for the configuration. Calls at the same time share one query. If the call that sent it
        ends early, for example at its deadline, the next one sends its own."""
        answers = self._answers
        while self._refreshing is not None:
            await self._refreshing.wait()
            if self._answers > answers and self._routing is not None:
                return self._routing
        self._refreshing = trio.Event()
        try:
            routing = await self._query()
            self._answers += 1
            if self._routing is None or routing.current.num >= self._routing.current.num:
                self._routing = routing
            for shard in [s for s, hint in self._hints.items() if hint.num <= routing.current.num]:
                del self._hints[shard]
            return self._routing
        finally:
            self._refreshing.set()
            self._refreshing = None

    def learn_from(self, other: Router) -> None:
        """Take over the configuration that another router knows, if it is newer."""
        if other._routing and (self._routing is None or other._routing.current.num > self._routing.current.num):
            self._routing = other._routing

    def owner(self, of: bytes | int) -> int:
        """The group that probably serves a shard, or the shard of a key. 0 if nothing is known yet."""
        if self._routing is None:
            return 0
        shard = of if isinstance(of, int) else shard_of(of, len(self._routing.current.shards))
        hint = self._hints.get(shard)
        return (hint and hint.gid) or self._routing.owner(shard, ahead=False)

    def group(self, shard: int, *, ahead: bool) -> GroupCaller | None:
        """The group to ask for a shard. None if no group is known to serve it."""
        hint = self._hints.get(shard)
        if hint is not None and hint.gid and hint.addresses:
            return self._caller(hint.gid, hint.addresses)
        assert self._routing is not None
        gid = self._routing.owner(shard, ahead=ahead)
        addresses = self._routing.addresses.get(gid)
        return self._caller(gid, addresses) if gid and addresses else None

    def _caller(self, gid: int, addresses: tuple[str, ...]) -> GroupCaller:
        caller = self._groups.get(gid)
        if caller is None or not set(addresses) <= set(caller.addresses):
            caller = self._groups[gid] = GroupCaller(self.rpc, gid, addresses, rng=self.rng)
        return caller

    def moved(self, shard: int, hint: Hint) -> bool:
        """A group replied that it does not serve the shard. True if the hint says who does."""
        known = self._hints.get(shard)
        if hint.gid and hint.addresses and (known is None or hint.num > known.num):
            self._hints[shard] = hint
            return True
        if known is not None and hint.num > known.num:
            del self._hints[shard]
        return False

    def served(self, shard: int, group: GroupCaller) -> None:
        """A group has served the shard. If the running change gives it the shard, ask this group first from now on."""
        routing = self._routing
        if routing is None or routing.next is None or shard in self._hints:
            return
        if group.gid != routing.owner(shard, ahead=False) and group.gid == routing.owner(shard, ahead=True):
            self._hints[shard] = Hint(routing.next.num, group.gid, group.addresses)

    def forget(self, shard: int, gid: int) -> None:
        """The group in a hint is silent. It may have left or died, so forget the hint."""
        known = self._hints.get(shard)
        if known is not None and known.gid == gid:
            del self._hints[shard]


class SingleGroupRouter(Router):
    """The router for a single group that is not sharded: it has all keys."""

    def __init__(self, group: GroupCaller, rng: Random) -> None:
        async def query() -> Routing:
            return Routing(ShardConfig.initial(1), None, {})

        super().__init__(group.rpc, query, rng)
        self._group = group

    def group(self, shard: int, *, ahead: bool) -> GroupCaller:
        """The only group."""
        return self._group


# --- how a call finds the group --------------------------------------------------------------------------------------


class GroupFinder:
    """Takes one call from group to group until one serves the shard, or the shard of the key."""

    def __init__(self, router: Router, of: bytes | int) -> None:
        self.router = router
        self.shard = -1
        self._why = ""
        self._of = of
        self._failures = 0
        self._refusals = 0
        """How often a group refused, or all of its peers were silent. After each, the finder changes between the
        current and the next configuration: the target of a running change serves a shard as soon as it is installed."""

    async def start(self) -> int:
        """Find the number of the shard. Call this first. It waits for the controllers if the number of shards is not
        known yet."""
        shards = (await self.router.config()).shards
        self.shard = self._of if isinstance(self._of, int) else shard_of(self._of, len(shards))
        self._why = UNSERVED
        return self.shard

    async def group(self) -> GroupCaller:
        """The group to ask now. Waits while nobody is known to serve the shard."""
        while True:
            found = self.router.group(self.shard, ahead=self._refusals % 2 == 1)
            if found is None and self._refusals:
                found = self.router.group(self.shard, ahead=False)
            if found is not None:
                if self._why == UNSERVED:
                    self._why = (
                        f"group {found.gid} has not replied yet, or other calls of this client are before this one"
                    )
                return found
            await trio.sleep(RETRY_S)
            await self.router.refresh()

    async def silent(self, group: GroupCaller) -> None:
        """A group did not reply. When all its peers were silent, ask the controllers: the group may have left."""
        self._failures += 1
        self._why = f"group {group.gid} is silent: {group.why}"
        await trio.sleep(group.pause(self._failures))
        if self._failures % len(group.addresses) == 0:
            self._refusals += 1
            self.router.forget(self.shard, group.gid)
            await self.router.refresh()

    async def refused(self, hint: Hint) -> None:
        """The group does not serve the shard. Follow its hint, or ask the controllers."""
        self._why = f"shard {self.shard} is moving"
        if self.router.moved(self.shard, hint):
            return
        self._refusals += 1
        await self.router.refresh()
        if self._refusals > 1:
            await trio.sleep(RETRY_S * self.router.rng.uniform(0.5, 1.0))

    def served(self, group: GroupCaller) -> None:
        """The group has served the shard."""
        self.router.served(self.shard, group)

    def timeout_text(self, deadline_s: float | None) -> str:
        """The error's text at the deadline."""
        return f"no answer in {deadline_s} s: {self._why or f'the controllers are silent: {self.router.why()}'}"
