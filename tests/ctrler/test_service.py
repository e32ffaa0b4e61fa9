"""The controller peers as a service: requests that wait, and a config store that somebody else wrote to."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import trio

from shardkv.client.api import make_group_client
from shardkv.ctrler import api
from shardkv.ctrler.config_store import CURRENT_CONFIG_KEY
from shardkv.ctrler.leader_loop import LeaderLoop
from shardkv.ctrler.methods import ControllerMethod
from shardkv.ctrler.routing import describe_configuration
from shardkv.ctrler.service import MAX_ACTIVE_REQUESTS_PER_TOKEN, ControllerService
from shardkv.errors import KvError, Maybe, NoKey, Refused, Unavailable
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.net.access import TOKEN_BYTES, Role, Token
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.network import NetConditions, SimRequest
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.codes import Code

pytestmark = pytest.mark.virtual


@pytest.mark.medium
def test_a_waiting_request_is_dropped_or_cancelled_and_can_be_asked_about() -> None:
    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, service=True, shards=4)
        cluster.store.start()
        cluster.start_group(1)
        await cluster.store.wait_leader()
        await cluster.group(1).wait_leader()
        client = cluster.controller_client()
        assert await client.init({1: cluster._servers(1)}) == 1
        ids = [b"a" * 16, b"b" * 16, b"c" * 16]

        async def ask(number: int, deadline_s: float) -> None:
            with pytest.raises(KvError):
                await client.join(
                    {2 + number: cluster._servers(2 + number)}, request=ids[number], deadline_s=deadline_s
                )

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, 0, 4.0)  # nobody of group 2 runs
            await trio.sleep(1.0)
            nursery.start_soon(ask, 1, 4.0)
            nursery.start_soon(ask, 2, 60.0)
            await trio.sleep(1.0)
            assert [await client.request_state(i) for i in ids] == [("runs", 2, ""), ("waits", 0, ""), ("waits", 0, "")]
            assert await client.cancel(ids[2]) == 0
        await trio.sleep(20.0)
        cluster.start_group(2)
        await trio.sleep(20.0)
        assert await client.request_state(ids[0]) == ("done", 2, "")  # it was posted; its caller was told "maybe"
        assert await client.request_state(ids[1]) == ("unknown", 0, "")
        why = "it was cancelled before it began"
        assert await client.request_state(ids[2]) == ("cancelled", 0, why)
        with pytest.raises(Refused, match=why):  # who has not heard it asks again
            await client.join({4: cluster._servers(4)}, request=ids[2], deadline_s=5.0)
        assert (await client.query()).num == 2
        with pytest.raises(Refused, match="no change of this request"):
            await client.cancel(ids[1])
        with pytest.raises(NoKey):
            await client.query(3)

    simulate(body, limit_s=200.0)


@pytest.mark.slow
def test_a_change_that_waits_may_be_asked_for_again_while_too_many_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is not refused, for it will be made."""
    monkeypatch.setattr("shardkv.ctrler.change_queue.MAX_WAITING_CHANGES", 1)

    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, service=True, shards=4)
        cluster.store.start()
        cluster.start_group(1)
        await cluster.store.wait_leader()
        await cluster.group(1).wait_leader()
        client = cluster.controller_client()
        await client.init({1: cluster._servers(1)})
        made: list[int] = []

        async def join(gid: int) -> None:
            made.append(await client.join({gid: cluster._servers(gid)}))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(join, 2)
            await trio.sleep(1.0)
            nursery.start_soon(join, 3)
            await trio.sleep(3.0)
            with pytest.raises(Maybe):
                await client.move(0, 1, deadline_s=1.0)
            assert len((await client.status())["waiting"]) == 1
            cluster.start_group(2)
            cluster.start_group(3)
        assert made == [2, 3]

    simulate(body, limit_s=60.0)


def test_a_record_that_a_stranger_wrote_ends_no_controller() -> None:
    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, service=True, shards=4)
        cluster.store.start()
        cluster.start_group(1)
        await cluster.store.wait_leader()
        await cluster.group(1).wait_leader()
        client = cluster.controller_client()
        await client.init({1: cluster._servers(1)})
        stranger = make_group_client(
            world.net.rpc(world._host("stranger")), cluster.store._addresses, rng=world.rng("stranger")
        )
        value, version = await stranger.get(CURRENT_CONFIG_KEY)
        await stranger.put(CURRENT_CONFIG_KEY, b"oops", version)
        with pytest.raises(Refused, match="the stored configuration is damaged"):
            await client.query()
        with pytest.raises(KvError):
            await client.move(0, 1, deadline_s=3.0)
        await stranger.put(CURRENT_CONFIG_KEY, value, version + 1)
        assert (await client.query()).num == 1

    simulate(body, limit_s=60.0)


@pytest.mark.parametrize(
    ("record", "why"),
    [([1, "a configuration of an older program"], "has format 1; this program"), ([2, 7], "not a configuration")],
)
def test_a_controller_starts_on_records_of_another_format_and_says_so(record: list[Any], why: str) -> None:
    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, service=True, shards=4)
        assert isinstance(cluster.store, SimGroup)
        cluster.store.start()
        leader = cluster.store.peers[await cluster.store.wait_leader()]
        stranger = make_group_client(
            world.net.rpc(world._host("stranger")), cluster.store._addresses, rng=world.rng("stranger")
        )
        await stranger.put(CURRENT_CONFIG_KEY, dumps(record), 0)
        found = describe_configuration(leader.node.view, 4)
        assert found["num"] is None and why in found["damaged"]

    simulate(body)


def test_a_program_that_asks_too_much_does_not_hold_up_the_operator() -> None:
    async def body(world: SimWorld) -> None:
        group = (await start_cluster(world, groups=1, replicas=1)).group(0)
        server = group.peers[await group.wait_leader()].server
        assert server is not None
        program, replies = world._host("program"), list[Any]()
        program.role = Role.READ
        server.on_requests([SimRequest(ControllerMethod.QUERY, [None], replies.append, program) for _ in range(100)])
        server.on_requests(
            [SimRequest(ControllerMethod.QUERY, [None], lambda _: replies.append("op"), world._host("operator"))]
        )
        await trio.sleep(1)
        assert replies.index("op") < 3
        for _ in range(2):
            replies.clear()
            server.on_requests(
                [SimRequest(ControllerMethod.HISTORY, [1, None], replies.append, program) for _ in range(100)]
            )
            await trio.sleep(1)
            assert [reply[0] for reply in replies] == [Code.LATER] * (100 - MAX_ACTIVE_REQUESTS_PER_TOKEN) + [
                Code.OK
            ] * MAX_ACTIVE_REQUESTS_PER_TOKEN

    simulate(body)


@pytest.mark.medium
def test_the_repeats_of_a_waiting_change_do_not_count_against_their_token() -> None:
    """A port reads no more requests of a token that has too many unanswered ones, not even a cancel."""

    class Counted(SimRequest):
        unanswered = 0

        def rest(self, *, resting: bool) -> None:
            Counted.unanswered += -1 if resting else 1

        def reply(self, body: Any) -> None:
            Counted.unanswered -= 1

    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=2, replicas=1, shards=2)
        cluster.group(2).crash(0)
        server, operator = cluster.group(0).peers[0].server, world._host("operator")
        assert server is not None
        for _ in range(100):
            Counted.unanswered += 1
            server.on_requests([Counted(ControllerMethod.LEAVE, [b"id", [2]], lambda body: None, operator)])
        await trio.sleep(1)
        assert Counted.unanswered == 0
        await cluster.controller_client().cancel(b"id")
        await trio.sleep(20)
        assert (await cluster.controller_client().request_state(b"id"))[0] == "cancelled"
        assert Counted.unanswered == 0

    simulate(body)


def test_a_controller_that_stops_leading_answers_all_that_it_was_asked() -> None:
    async def body(world: SimWorld) -> None:
        group = (await start_cluster(world, groups=1, replicas=1, shards=1)).group(0)
        leader = await group.wait_leader()
        server, replies = group.peers[leader].server, list[Any]()
        assert server is not None
        world.net.isolate(group.names[leader])
        server.on_requests(
            [SimRequest(ControllerMethod.STATUS, [], replies.append, world._host(f"operator{n}")) for n in range(20)]
        )
        await trio.sleep(10)
        assert [reply[0] for reply in replies] == [Code.MAYBE] * 20

    simulate(body)


@pytest.mark.medium
def test_a_long_history_is_read_in_pages_with_one_round_among_the_controllers_each(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(api, "HISTORY_PAGE_SIZE", 8)

    async def body(world: SimWorld) -> None:
        operator = (await start_cluster(world, groups=2, replicas=1, shards=1)).controller_client()
        for number in range(11):
            await operator.move(0, 2 - number % 2)
        world.net.conditions = NetConditions(delay_s=(0.01, 0.011))
        began = trio.current_time()
        assert [past.config.num for past in await operator.history()] == list(range(1, 13))
        assert trio.current_time() - began < 0.2, "three requests, each with two round trips"

    simulate(body)


def test_reports_that_come_together_cost_one_entry_each_also_on_slow_disks() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)
        peer, names = cluster.group(0).peers[0], {f"server-2-{n}": f"host-{n}:1" for n in range(5)}
        peer.log.conditions = DiskConditions(commit_s=(0.3, 0.3))
        before = peer.node.core.state.log.last.index
        async with trio.open_nursery() as nursery:
            for name, address in names.items():
                nursery.start_soon(partial(cluster.controller_client().report, 2, {name: address}, deadline_s=30))
        assert peer.node.core.state.log.last.index == before + len(names)

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(4))
def test_a_slow_change_does_not_blame_a_missing_leader(seed: int) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=2, replicas=1, shards=2)
        await cluster.kill("server-2-0")
        operator = cluster.controller_client()
        request = operator.request_id()

        async def cause(deadline_s: float) -> str:
            with pytest.raises(KvError) as late:
                await operator.leave([2], request=request, deadline_s=deadline_s)
            return str(late.value.__cause__ or late.value)

        assert "no reply yet" in await cause(3)
        assert "no leader" not in (said := await cause(12)) and "did not answer" not in said
        operator = cluster.controller_client()
        await operator.query()
        await cluster.kill(operator._group.likely_leader)  # the change meets failures before the new leader
        await trio.sleep(5)
        assert "no leader" not in (said := await cause(3)) and "unreachable" in said
        assert (await operator.routing()).next is not None

    simulate(body, seed=seed)


@pytest.mark.medium
def test_a_repeated_grant_does_not_bring_back_the_token_that_was_withdrawn_after_it() -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        for number, delay_s in enumerate((0.06, 0.1, 0.2)):  # the client repeats a request whose reply is this late
            for peer in cluster.addresses(0):
                await cluster.slow_disk(peer, delay_s)
            client = cluster.controller_client()
            await client.grant("app", Token(bytes([number]) * TOKEN_BYTES), Role.READ)
            await client.withdraw("app")
            await trio.sleep(2.0)
            assert not await client.tokens()

    simulate(body, seed=1)


def test_a_grant_that_arrives_again_after_its_withdrawal_is_refused() -> None:
    async def body(world: SimWorld) -> None:
        client = (await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)).controller_client()
        first = Token(bytes(TOKEN_BYTES))
        await client.grant("app", first, Role.READ)
        await client.withdraw("app")
        with pytest.raises(Refused, match="was revoked"):
            await client.grant("app", first, Role.READ)
        await client.grant("app", second := Token(b"2" * TOKEN_BYTES), Role.READ)
        assert [grant.verifier for grant in await client.tokens()] == [second.verifier]

    simulate(body, seed=1)


def test_a_controller_that_has_just_lost_its_lead_gives_no_list_of_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        follower = min(cluster.addresses(0).keys() - {await cluster.leader(0)})
        # The flag is cleared by another task, a moment after the role has changed.
        monkeypatch.setattr(LeaderLoop, "state_is_current", property(lambda _: True, lambda *_: None), raising=False)
        with pytest.raises(Unavailable):
            await cluster.controller_client(peer=follower).tokens(deadline_s=0.3)

    simulate(body, seed=1)


def test_a_leader_whose_service_has_ended_turns_a_request_away(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run_until_cancelled(service: ControllerService, run: Any = ControllerService.run) -> None:
        with scope:
            await run(service)
        await trio.sleep_forever()

    async def body(world: SimWorld) -> None:
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)
        scope.cancel()  # as when its peer stops, which answers requests for a moment longer
        await trio.sleep(0.1)
        with pytest.raises(Unavailable):
            await cluster.controller_client().status(deadline_s=0.3)

    scope = trio.CancelScope()
    monkeypatch.setattr(ControllerService, "run", run_until_cancelled)
    simulate(body, seed=1)
