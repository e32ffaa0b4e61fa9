"""Random configuration changes during the faults. Several controllers add groups, remove them and move shards, all at
once. Some of them crash or are cut off in the middle."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import NamedTuple, Protocol

import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.refusals import is_cancelled_after_post, is_cancelled_refusal
from shardkv.errors import KvError, Refused
from shardkv.tools.simulate.parameters import SimParameters
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, SimController

CANCELLED_CHANGE_SHARE, CANCEL_WITHIN_S = 0.4, 6.0
"""The share of a `RemoteController`'s changes that are cancelled at a random moment, unless they have ended, and the
latest such moment."""


class ChangeReply(NamedTuple):
    """The controllers' answer to a change request: the number of the resulting configuration, or 0 if the request will
    never take effect."""

    request: bytes
    num: int


class ConfigChangeApi(Protocol):
    """The interface for changing the configuration, either through a controller on a client's host or through the
    controller peers."""

    async def config(self) -> ShardConfig:
        """The current configuration."""
        ...

    async def join(self, gid: int) -> None:
        """Add a group."""
        ...

    async def leave(self, gid: int) -> None:
        """Remove a group."""
        ...

    async def move(self, shard: int, gid: int) -> None:
        """Move a shard to a group."""
        ...


class ClientSideController:
    """A `ConfigChangeApi` that uses a controller on a client's host, as in the labs."""

    def __init__(self, cluster: SimCluster, controller: Controller) -> None:
        self._cluster, self._controller = cluster, controller

    async def config(self) -> ShardConfig:
        """See `ConfigChangeApi`."""
        return (await self._controller.current())[0]

    async def join(self, gid: int) -> None:
        """See `ConfigChangeApi`."""
        await self._controller.join({gid: self._cluster._servers(gid)})

    async def leave(self, gid: int) -> None:
        """See `ConfigChangeApi`."""
        await self._controller.leave([gid])

    async def move(self, shard: int, gid: int) -> None:
        """See `ConfigChangeApi`."""
        await self._controller.move(shard, gid)


class RemoteController:
    """A `ConfigChangeApi` that asks the controller peers, as in production.

    Some changes are cancelled while their caller waits, and refused requests are sent again later. The results of
    changes and cancels are appended to `answers`, with 0 for a change that was refused before it was posted. Replies to
    resent requests are not.
    """

    def __init__(self, cluster: SimCluster, rng: Random, answers: list[ChangeReply]) -> None:
        self._cluster, self._rng, self._answers = cluster, rng, answers
        self._client = cluster.controller_client()
        self._resend_refused: Callable[[], Awaitable[int]] | None = None

    async def config(self) -> ShardConfig:
        """See `ConfigChangeApi`."""
        return await self._client.query(deadline_s=5.0)

    async def join(self, gid: int) -> None:
        """See `ConfigChangeApi`."""
        await self._request_change(partial(self._client.join, {gid: self._cluster._servers(gid)}))

    async def leave(self, gid: int) -> None:
        """See `ConfigChangeApi`."""
        await self._request_change(partial(self._client.leave, [gid]))

    async def move(self, shard: int, gid: int) -> None:
        """See `ConfigChangeApi`."""
        await self._request_change(partial(self._client.move, shard, gid))

    async def _request_change(self, change: Callable[..., Awaitable[int]]) -> None:
        request = self._client.request_id()
        send = partial(change, request=request, deadline_s=20.0)
        failed: KvError | None = None
        async with trio.open_nursery() as nursery:
            if self._rng.random() < CANCELLED_CHANGE_SHARE:
                nursery.start_soon(self._cancel, request)
            try:
                self._answers.append(ChangeReply(request, await send()))
            except KvError as error:
                failed = error
            nursery.cancel_scope.cancel()
        late, self._resend_refused = self._resend_refused, None
        # A change that was cancelled after it was posted has started, so it does not count as one that never happened.
        if isinstance(failed, Refused) and not is_cancelled_after_post(str(failed)):
            self._answers.append(ChangeReply(request, 0))
            self._resend_refused = send
        # Resend the previous refused request, like a delayed duplicate. It must never take effect.
        if late is not None:
            with suppress(KvError):
                await late()
        if failed is not None:
            raise failed

    async def _cancel(self, request: bytes) -> None:
        await trio.sleep(self._rng.uniform(0.0, CANCEL_WITHIN_S))
        with suppress(KvError):
            self._answers.append(ChangeReply(request, await self._client.cancel(request)))


class RandomReconfigurer:
    """A simulated operator who requests one random configuration change after another. If its controller's host
    crashes, it continues with a new controller on another host."""

    def __init__(self, cluster: SimCluster, params: SimParameters, rng: Random) -> None:
        self.cluster = cluster
        self.params = params
        self.rng = rng
        self.done: dict[str, int] = {}
        self.answers: list[ChangeReply] = []
        self.gone: set[int] = set()
        """The gids of groups that are permanently down. They are never asked to join."""
        self.controller: SimController | None = None
        self._scope = trio.CancelScope()

    async def run(self) -> None:
        """Request random changes until cancelled."""
        while True:
            self._scope = trio.CancelScope()
            with self._scope:
                changes = self._new_controller()
                while True:
                    await trio.sleep(self.rng.expovariate(1 / self.params.change_every_s))
                    await self.request_random_change(changes)

    def _new_controller(self) -> ConfigChangeApi:
        if self.params.service:
            return RemoteController(self.cluster, self.rng, self.answers)
        self.controller = self.cluster._controller()
        return ClientSideController(self.cluster, self.controller.controller)

    def crash(self) -> None:
        """Crash the host of the controller, in the middle of whatever it does. Do nothing if the controllers are the
        peers of group 0."""
        if self.controller is not None:
            self.controller.host.alive = False
            self._scope.cancel()

    async def request_random_change(self, changes: ConfigChangeApi) -> None:
        """Ask for a random change that is possible now."""
        try:
            config = await changes.config()
            inside = sorted(config.groups)
            outside = [gid for gid in sorted(self.cluster._groups.keys() - self.gone) if gid not in config.groups]
            kinds = (
                (["join"] * 3 if outside else [])
                + (["leave"] * 2 if len(inside) > 1 else [])
                + (["move"] if inside else [])
            )
            if not kinds:
                return
            kind = self.rng.choice(kinds)
            if kind == "join":
                await changes.join(self.rng.choice(outside))
            elif kind == "leave":
                await changes.leave(self.rng.choice(inside))
            else:
                await changes.move(self.rng.randrange(len(config.shards)), self.rng.choice(inside))
        except KvError as error:
            cancelled = is_cancelled_refusal(str(error))
            self.count_change("change cancelled" if cancelled else f"change refused: {type(error).__name__}")
        else:
            self.count_change(kind)

    def count_change(self, what: str) -> None:
        """Add one to the count of the outcome `what` in `done`."""
        self.done[what] = self.done.get(what, 0) + 1
