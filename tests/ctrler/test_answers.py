"""What the controller peers tell an operator is true, also after lost replies, a fail-over or a lost group."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio

from shardkv.client.api import Client
from shardkv.ctrler.api import Control, ControllerClient
from shardkv.ctrler.moves import Mover, ShardGroup
from shardkv.errors import KvError, Refused
from shardkv.raftlog.net.access import Role, Token
from shardkv.replies import Reply
from shardkv.tools.sim.cluster import SimCluster, start_cluster
from shardkv.tools.sim.world import SimWorld, simulate

REQUEST = b"r" * 16


class Operator:
    """A cluster with groups 1 and 2, and a client of its controllers."""

    def __init__(self, cluster: SimCluster, nursery: trio.Nursery) -> None:
        self.cluster, self.nursery, self.net = cluster, nursery, cluster._world.net
        rpc = self.net.rpc(cluster._world._host("operator"))
        self.client = ControllerClient(rpc, cluster.store._addresses, cluster._world.rng("operator"))

    async def begin(self, change: Callable[[], Awaitable[int]]) -> None:
        async def ask() -> None:
            with suppress(KvError):
                await change()

        self.nursery.start_soon(ask)
        await trio.sleep(2)

    async def join_a_stopped_group(self, gid: int, request: bytes | None = None) -> None:
        other = self.cluster.controller_client()
        await self.begin(partial(other.join, {gid: self.cluster._servers(gid)}, request=request))

    def lose_replies(self, method: Control) -> None:
        """For a second, each time the client calls this method."""
        call = self.client._call

        async def heal() -> None:
            await trio.sleep(1)
            self.net.heal()

        async def lossy(*args: Any) -> Any:
            if args[0] is method:
                for peer in self.cluster.store._addresses:
                    self.net.block(peer, "operator")
                self.nursery.start_soon(heal)
            return await call(*args)

        self.client._call = lossy  # type: ignore[method-assign, assignment]

    async def move_to_a_group_that_is_then_cut_off(self, patch: pytest.MonkeyPatch) -> tuple[Client, bytes]:
        """Group 2 installs a shard, and the controllers never hear that. Returns a client, and a key of the shard."""
        config = await self.client.query()
        shard = config.shards_of(1)[0]
        command = Mover._command

        async def cut(mover: Mover, group: ShardGroup, step: str, sent: Any) -> Reply:
            if step == "install":
                patch.undo()
                await command(mover, group, step, sent)
                for peer in self.cluster._servers(2):
                    self.net.isolate(peer, self.cluster.store._addresses)
            return await command(mover, group, step, sent)

        patch.setattr(Mover, "_command", cut)
        await self.begin(partial(self.client.move, shard, 2))
        return self.cluster.client(), next(key for n in range(99) if config.shard_of(key := b"k%d" % n) == shard)


def play(body: Callable[[Operator], Awaitable[None]]) -> None:
    async def whole(world: SimWorld) -> None:
        cluster = await start_cluster(world, shards=4)
        async with trio.open_nursery() as nursery:
            await body(Operator(cluster, nursery))
            nursery.cancel_scope.cancel()

    simulate(whole, limit_s=200.0, seed=1)


def test_a_change_of_the_last_leader_is_cancelled_by_its_request() -> None:
    async def body(operator: Operator) -> None:
        cluster, client = operator.cluster, operator.client
        await operator.join_a_stopped_group(3, REQUEST)
        cluster.store.crash(await cluster.store.wait_leader())
        await trio.sleep(8)
        assert await client.cancel(REQUEST) == 2
        cluster.start_group(3)
        await trio.sleep(10)
        assert 3 not in (await client.query()).groups
        assert await client.cancel(REQUEST) == 2

    play(body)


def test_the_repeats_of_a_cancel_leave_the_next_change_alone() -> None:
    async def body(operator: Operator) -> None:
        await operator.join_a_stopped_group(3)
        await operator.join_a_stopped_group(4, REQUEST)
        operator.lose_replies(Control.CANCEL)
        assert await operator.client.cancel(accept_loss=True) == 2
        operator.cluster.start_group(4)
        await trio.sleep(10)
        assert await operator.client.request_state(REQUEST) == ("done", 3, "")
        with pytest.raises(Refused, match="no change runs"):
            await operator.client.cancel()

    play(body)


def test_a_late_repeat_of_a_refused_change_is_refused() -> None:
    async def body(operator: Operator) -> None:
        join = partial(operator.client.join, {2: operator.cluster._servers(2)}, request=REQUEST)
        with pytest.raises(Refused, match="member"):
            await join()
        await operator.client.leave([2])
        with pytest.raises(Refused, match="member"):
            await join()

    play(body)


def test_a_token_is_withdrawn_without_an_error_if_the_reply_is_lost() -> None:
    async def body(operator: Operator) -> None:
        await operator.client.grant("web", Token(bytes(32)), Role.WRITE)
        operator.lose_replies(Control.WITHDRAW)
        await operator.client.withdraw("web")
        assert await operator.client.tokens() == ()
        with pytest.raises(Refused, match="there is no token"):
            await operator.client.withdraw("web")

    play(body)


@pytest.mark.parametrize("fail_over", [False, True])
def test_a_lost_group_that_comes_back_stops_serving_while_another_change_waits(
    monkeypatch: pytest.MonkeyPatch, fail_over: bool
) -> None:
    async def body(operator: Operator) -> None:
        cluster = operator.cluster
        kv, key = await operator.move_to_a_group_that_is_then_cut_off(monkeypatch)
        await kv.put(key, b"lost")
        await operator.client.cancel(accept_loss=True)
        await trio.sleep(10)
        await operator.join_a_stopped_group(3)
        if fail_over:
            cluster.store.crash(await cluster.store.wait_leader())
        await trio.sleep(2)
        operator.net.heal()
        await trio.sleep(15)
        await kv.put(key, b"late")
        assert (await cluster.client().get(key)).value == b"late"

    play(body)


def test_a_lost_group_that_reports_its_start_is_told_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(operator: Operator) -> None:
        cluster = operator.cluster
        await operator.move_to_a_group_that_is_then_cut_off(monkeypatch)
        await operator.client.cancel(accept_loss=True)
        await trio.sleep(10)
        await operator.join_a_stopped_group(3)
        assert (await operator.client.status())["left"]
        operator.net.heal()
        await operator.client.report(2, {"server-2-0": cluster._servers(2)[0]})
        await trio.sleep(0.5)
        assert not (await operator.client.status())["left"]

    play(body)


def test_no_token_of_a_lost_group_is_given_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(operator: Operator) -> None:
        kv, key = await operator.move_to_a_group_that_is_then_cut_off(monkeypatch)
        async with kv.lock(key, ttl=5) as lock:
            before = lock.token
        operator.cluster.group(2).crash()
        await operator.client.cancel(accept_loss=True)
        await trio.sleep(10)
        async with operator.cluster.client().lock(key, ttl=5) as lock:
            assert lock.token > before

    play(body)
