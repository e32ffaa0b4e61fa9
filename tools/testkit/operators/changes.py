"""The operators' requests for a change of the configuration, and how they are drawn."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from random import Random

import trio

from shardkv.config import MAX_GID, ShardConfig
from shardkv.ctrler.api import REQUEST_ID_BYTES, ControllerClient
from shardkv.ctrler.methods import ControllerMethod
from shardkv.tools.testkit.operators.model import Answer

INVALID_CHANGE_SHARE = 0.15
"""The share of the changes that are drawn so that the controllers must refuse them."""


@dataclass(eq=False, slots=True)
class Change:
    """A request to let the group `gid` join or leave, or to give it a shard, and what the operators know of it."""

    method: ControllerMethod
    request: bytes
    gid: int
    shard: int = 0
    addresses: Sequence[str] = ()
    sent_at: int = 0
    """The moment before it was first sent (`Caller.moment`)."""
    sent_s: float = 0.0
    """The same moment on Trio's clock."""
    first_config: int = 0
    """The number of a configuration that was in force before it was first sent."""
    last_config: int | None = None
    """The number of a configuration that was in force after it was refused."""
    is_cancel_sent: bool = False
    cancel: Answer | None = None
    """The first answer that has accepted its cancel."""
    num: int = 0
    """Its configuration's number, once an answer has shown that it has begun."""
    outcome: Answer | None = None
    """The first answer that has said how it ended."""
    refusal: str = ""
    open_s: float = 0.0
    """How long it was until that answer."""
    has_ended: trio.Event = field(default_factory=trio.Event)
    calls: list[trio.CancelScope] = field(default_factory=list)
    """The calls that are waiting for its end."""

    def __str__(self) -> str:
        what = f"move of shard {self.shard} to" if self.method is ControllerMethod.MOVE else f"{self.kind} of"
        return f"the {what} group {self.gid} (request {self.request.hex()})"

    @property
    def kind(self) -> str:
        """The name of its method: "join", "leave" or "move"."""
        return self.method.name.lower()

    async def send(self, control: ControllerClient) -> int:
        """Ask for the change, and return the number of its configuration."""
        if self.method is ControllerMethod.JOIN:
            return await control.join({self.gid: self.addresses}, request=self.request)
        if self.method is ControllerMethod.LEAVE:
            return await control.leave([self.gid], request=self.request)
        return await control.move(self.shard, self.gid, request=self.request)


class Planner:
    """The source of new changes. `groups()` returns the addresses of the groups that may join and leave, by gid."""

    def __init__(self, rng: Random, ids: Random, groups: Callable[[], Mapping[int, Sequence[str]]]) -> None:
        self._rng = rng
        self._groups = groups
        self.ids = ids
        """The source of request ids and tokens, which must not repeat those of earlier operators."""
        self.shard_costs: Mapping[int, int] = {}
        """What it costs to move each shard. By default, moves are free."""
        self.allowance = inf
        """What the changes that `draw` returns may still cost together."""

    def move(self, shard: int, gid: int) -> Change:
        """Return a request to give the shard to this group."""
        return Change(ControllerMethod.MOVE, self.ids.randbytes(REQUEST_ID_BYTES), gid, shard)

    def leave(self, gid: int) -> Change:
        """Return a request to remove this group."""
        return Change(ControllerMethod.LEAVE, self.ids.randbytes(REQUEST_ID_BYTES), gid)

    def join(self, gid: int) -> Change:
        """Return a request to add this group."""
        return Change(ControllerMethod.JOIN, self.ids.randbytes(REQUEST_ID_BYTES), gid, addresses=self._groups()[gid])

    def spend(self, shards: Sequence[int], times: int = 1) -> bool:
        """Take the cost of moving these shards from the allowance. Return False, and take nothing, if it is too
        high."""
        cost = times * sum(self.shard_costs.get(shard, 0) for shard in shards)
        if cost > self.allowance:
            return False
        self.allowance -= cost
        return True

    def invalid(self, shard: int, config: ShardConfig) -> Change:
        """Return a move to a group that is no member. That group may be back when the request is repeated, and the
        refusal must hold even then."""
        outside = sorted(self._groups().keys() - config.groups.keys())
        return self.move(shard, self._rng.choice(outside or [MAX_GID]))

    def draw(self, config: ShardConfig) -> Change:
        """Draw a change for the configuration `config`, which may be out of date by the change's turn."""
        shard = self._rng.randrange(len(config.shards))
        inside = sorted(self._groups().keys() & config.groups.keys())
        outside = sorted(self._groups().keys() - config.groups.keys())
        if self._rng.random() < INVALID_CHANGE_SHARE:
            return self.invalid(shard, config)
        kind = self._rng.choice(("join", "join", "leave", "move"))
        if outside and (kind == "join" or not config.groups):
            return self.join(self._rng.choice(outside))
        if inside and len(config.groups) > 1 and kind != "move":
            gid = self._rng.choice(inside)
            if self.spend(config.shards_of(gid), times=2):  # the group will join again
                return self.leave(gid)
        others = sorted(config.groups.keys() - {config.shards[shard]})
        if others and self.spend([shard]):
            return self.move(shard, self._rng.choice(others))
        return self.move(shard, config.shards[shard] or MAX_GID)  # it makes a configuration, but moves nothing
