"""What the controller peers tell an operator is true, also after lost replies, a fail-over or a lost group."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio

from shardkv.ctrler.methods import ControllerMethod
from shardkv.errors import Refused
from shardkv.raftlog.net.access import Role, Token
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from tests.support.reconfiguration import Operator

pytestmark = pytest.mark.virtual

REQUEST = b"r" * 16


def play(body: Callable[[Operator], Awaitable[None]]) -> None:
    async def whole(world: SimWorld) -> None:
        cluster = await start_cluster(world, shards=4)
        async with trio.open_nursery() as nursery:
            await body(Operator(cluster, nursery))
            nursery.cancel_scope.cancel()

    simulate(whole, limit_s=200.0, seed=1)


@pytest.mark.medium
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


@pytest.mark.medium
def test_the_repeats_of_a_cancel_leave_the_next_change_alone() -> None:
    async def body(operator: Operator) -> None:
        await operator.join_a_stopped_group(3)
        await operator.join_a_stopped_group(4, REQUEST)
        operator.lose_replies(ControllerMethod.CANCEL)
        assert await operator.client.cancel(accept_loss=True) == 2
        operator.cluster.start_group(4)
        await trio.sleep(10)
        assert await operator.client.request_state(REQUEST) == ("done", 3, "")
        with pytest.raises(Refused, match="no change runs"):
            await operator.client.cancel()

    play(body)


@pytest.mark.medium
def test_a_late_repeat_of_a_refused_change_is_refused() -> None:
    async def body(operator: Operator) -> None:
        join = partial(operator.client.join, {2: operator.cluster._servers(2)}, request=REQUEST)
        with pytest.raises(Refused, match="member"):
            await join()
        await operator.client.leave([2])
        with pytest.raises(Refused, match="member"):
            await join()

    play(body)


@pytest.mark.medium
def test_a_token_is_withdrawn_without_an_error_if_the_reply_is_lost() -> None:
    async def body(operator: Operator) -> None:
        await operator.client.grant("web", Token(bytes(32)), Role.WRITE)
        operator.lose_replies(ControllerMethod.WITHDRAW)
        await operator.client.withdraw("web")
        assert await operator.client.tokens() == ()
        with pytest.raises(Refused, match="there is no token"):
            await operator.client.withdraw("web")

    play(body)


@pytest.mark.medium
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


@pytest.mark.medium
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


@pytest.mark.medium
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
