"""Old machines come back after a rebuild and a recovery. One new controller is enough to know better."""

from __future__ import annotations

from contextlib import suppress
from itertools import permutations
from random import Random

import pytest
import trio

from shardkv.client.api import make_client
from shardkv.client.controller_caller import ASK_ALL_TIMEOUT_S, ControllerCaller
from shardkv.client.group_caller import AttemptOutcome, GroupCaller
from shardkv.client.router import ROUTING_REFRESH_INTERVAL_S
from shardkv.ctrler import api
from shardkv.errors import Unavailable
from shardkv.peer.standing import ControllerCheckIn, Retired, StoredEpochAndShardUse
from shardkv.places import Contacts
from shardkv.raftlog.net.base import TurnedAway
from shardkv.tools.simulate.duplicate_group import start_duplicate_group
from shardkv.tools.simulate.phases.controller_rebuild import copy_with_new_controllers, group_addresses
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.network import NetConditions
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.codes import Code
from tests.support.recovery import IN, recover, run_with_filled_cluster, source_from_disk

pytestmark = pytest.mark.virtual


def after_the_return(body):
    """Group 2 was given up, and group 1 has its keys. `body` gets the old cluster, which runs again, and the new
    one."""

    async def whole(old, stack):
        old.store.crash()
        old.group(2).crash()
        new = copy_with_new_controllers(old)
        await api.rebuild(new.controller_client(), group_addresses(old), [2])
        await recover(new, [2], [source_from_disk(old, stack, 2)])
        old.store.start()
        old.group(2).start()
        await old.client().put(IN[1], b"lost")  # this client knows no new controller
        await body(old, new)

    run_with_filled_cluster(whole)


def rpc_of(cluster):
    return cluster._world.net.rpc(cluster._client_host())


def client_of(cluster, addresses, deadline_s=5.0):
    return make_client(rpc_of(cluster), addresses, cluster._world.rng("program"), deadline_s=deadline_s)


async def ask_as_group_2(cluster, addresses):
    caller = ControllerCaller(rpc_of(cluster), addresses, rng=cluster._world.rng("peer"))
    await ControllerCheckIn(caller, 2, {}, lambda: StoredEpochAndShardUse(0, True), None).ask(print, 0.0)


@pytest.mark.medium
def test_the_highest_epoch_wins_in_any_order_and_from_any_new_controller():
    async def body(old, new):
        num = (await new.controller_client().query()).num
        for one in new.controllers:
            for addresses in permutations((*old.controllers, one, "nobody")):
                assert (await client_of(old, addresses).get(IN[1])).value != b"lost"
                assert (await api.ControllerClient(rpc_of(old), addresses, old._world.rng("op")).query()).num == num
                with pytest.raises(Retired):
                    await ask_as_group_2(old, addresses)

    after_the_return(body)


@pytest.mark.medium
def test_a_slow_new_controller_is_waited_for():
    async def body(old, new):
        net, leader = old._world.net, new.store.names[await new.store.wait_leader()]
        kv = client_of(old, (*old.controllers, leader))
        net.links[leader, kv._router.rpc.host.name] = NetConditions(delay_s=(0.9, 0.9))
        assert (await kv.get(IN[1])).value != b"lost"

    after_the_return(body)


@pytest.mark.slow
def test_one_new_controller_without_a_leader_outweighs_the_old_ones():
    async def body(old, new):
        leader = await new.store.wait_leader()
        last, other = (peer for peer in new.store.names if peer != leader)
        new.store.crash(leader, other)
        addresses = (*old.controllers, new.store.names[last])
        with pytest.raises(Retired):
            await ask_as_group_2(old, addresses)
        kv = client_of(old, addresses)
        with pytest.raises(Unavailable, match="from before the last `shardkv ctrl rebuild`"):
            await kv.put(IN[1], b"never")
        with pytest.raises(Unavailable, match="from before the last `shardkv ctrl rebuild`"):
            await api.ControllerClient(rpc_of(old), addresses, old._world.rng("op")).query()
        new.store.start(other)
        assert (await kv.get(IN[1], deadline_s=10)).value != b"lost"

    after_the_return(body)


@pytest.mark.medium
def test_a_client_that_works_with_the_old_machines_leaves_them_when_it_reaches_a_new_controller():
    async def body(old, new):
        kv = client_of(old, (*old.controllers, new.controllers[0]))
        old._world.net.isolate(kv._router.rpc.host.name, new.controllers)
        assert (await kv.get(IN[1])).value == b"lost"
        old._world.net.rejoin(kv._router.rpc.host.name)
        until = trio.current_time() + ROUTING_REFRESH_INTERVAL_S + ASK_ALL_TIMEOUT_S
        while (await kv.get(IN[1])).value == b"lost":
            assert trio.current_time() < until
            await trio.sleep(0.2)

    after_the_return(body)


@pytest.mark.medium
@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize("idle", [False, True])
def test_a_client_leaves_old_controllers_that_answer_when_its_group_restarts_with_new_ones(tcp, idle):
    async def body(world):
        old = await start_cluster(world, groups=1, replicas=3, ctrl_peers=1, shards=1)
        kv, group = old.client(deadline_s=5.0), old.group(1)
        await kv.put("k", b"v")
        old.store.crash()
        new = copy_with_new_controllers(old)
        await api.rebuild(new.controller_client(), group_addresses(old), [])
        old.store.start()
        await old.store.wait_leader()
        group._controllers = new.controllers
        for peer in sorted(group.names):
            group.crash(peer)
            group.start(peer)
            await group.wait_leader()
            await trio.sleep(ROUTING_REFRESH_INTERVAL_S if idle else 0.2)
            assert idle or (await kv.get("k")).value == b"v"
        until = trio.current_time() + 2 * ROUTING_REFRESH_INTERVAL_S + ASK_ALL_TIMEOUT_S
        while kv._router._routing.age[0] == 0:
            assert trio.current_time() < until and (await kv.get("k")).value == b"v"
            await trio.sleep(0.2)

    simulate(body, tcp=tcp)


@pytest.mark.medium
def test_a_client_leaves_old_controllers_also_if_its_group_was_down_for_many_rounds():
    async def body(world):
        old = await start_cluster(world, groups=1, replicas=3, ctrl_peers=1, shards=1)
        kv, group = old.client(deadline_s=1.0), old.group(1)
        await kv.put("k", b"v", deadline_s=5)
        old.store.crash()
        new = copy_with_new_controllers(old)
        await api.rebuild(new.controller_client(), group_addresses(old), [])
        old.store.start()
        await old.store.wait_leader()
        group._controllers = new.controllers
        group.crash()
        for call in range(8):
            with suppress(Unavailable):
                await kv.get("k")
            await trio.sleep(7)
            if call == 3:
                group.start()
                await group.wait_leader()
        assert kv._router._routing.age[0] > 0

    simulate(body, tcp=True)


@pytest.mark.parametrize(("silent", "deadline_s", "most_s"), [(False, 5.0, 0.3), (True, 5.0, 1.1), (True, 0.5, 0.4)])
def test_a_first_call_waits_only_for_a_controller_that_is_silent_and_not_beyond_its_deadline(
    silent, deadline_s, most_s
):
    async def body(world):
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        kv, leader = client_of(cluster, cluster.controllers, deadline_s), await cluster.store.wait_leader()
        (cluster.store.pause if silent else cluster.store.crash)((leader + 1) % 3)
        began = trio.current_time()
        await kv.put("k", b"v")
        assert trio.current_time() - began < most_s

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("tcp", [False, True])
def test_a_client_learns_new_peers_and_controllers_while_it_works_and_is_silent_otherwise(tcp):
    """With TCP its calls are first attempts, which never reach its loop."""

    async def body(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)
        kv = cluster.client(deadline_s=5.0)
        await kv.put("k", b"v")
        await trio.sleep(1)
        sent = kv.requests_sent
        controller = cluster._controller().controller
        await controller.directory.report(
            1, {"server-1-0": cluster.group(1)._addresses[0], "server-1-1": "new-peer:7000"}
        )
        await trio.sleep(2 * ROUTING_REFRESH_INTERVAL_S)
        assert kv.requests_sent == sent and (1, "new-peer:7000") not in kv._router.peers()
        for _ in range(10):
            await kv.get("k")
            await trio.sleep(0.05)
        assert kv.requests_sent == sent + 10 + (
            2 if tcp else 3
        )  # QUERY and PEER_INFO; without TCP the group is asked too
        assert (1, "new-peer:7000") in kv._router.peers()

    simulate(body, tcp=tcp)


@pytest.mark.medium
@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_a_client_of_the_controllers_does_not_fall_back_to_old_ones_during_an_election(fault):
    async def body(old, new):
        leader = await new.store.wait_leader()
        addresses = (new.store.names[leader], *old.controllers, *new.controllers)
        control = api.ControllerClient(rpc_of(old), addresses, old._world.rng("op"))
        num = (await control.query()).num
        getattr(new.store, fault)(leader)
        assert (await control.query()).num == num > (await old.controller_client().query()).num

    after_the_return(body)


def test_the_wait_for_silent_controllers_counts_against_the_deadline():
    async def body(world):
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        cluster.store.pause()
        began = trio.current_time()
        with pytest.raises(Unavailable):
            await cluster.controller_client().query(deadline_s=2)
        assert trio.current_time() - began < 2.1

    simulate(body)


def test_a_client_of_the_controllers_learns_of_a_new_one_while_it_works():
    async def body(world):
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        control = cluster.controller_client()
        await control.query()
        await trio.sleep(ROUTING_REFRESH_INTERVAL_S + 0.1)
        cluster.store._controllers = (*cluster.controllers, "new-controller")
        await control.query()
        await trio.sleep(0.1)
        assert "new-controller" in control._group.addresses

    simulate(body)


def test_a_client_with_an_old_file_finds_the_controllers_through_the_other_peers():
    async def body(world):
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        await cluster.client().put("key", b"value")
        contacts = Contacts(["gone"])
        contacts.others = [(1, address) for address in cluster.group(1)._addresses]
        kv = make_client(cluster.controller_client()._group.rpc, contacts, Random(1))
        assert (await kv.get("key")).value == b"value"

    simulate(body)


@pytest.mark.medium
def test_the_repairs_are_those_of_the_new_controllers_also_in_a_first_call():
    async def body(old, new):
        control = api.ControllerClient(rpc_of(old), (*old.controllers, *new.controllers), Random(1))
        assert (await api.fetch_repairs(control))[1] == {2}

    after_the_return(body)


@pytest.mark.parametrize("others", [[], [(1, "peer:1")]])
async def test_a_refusal_stays_the_cause_while_other_peers_are_asked(autojump_clock, nursery, others):
    class Refusing:
        start_soon = nursery.start_soon

        async def call(self, *_, **__):
            await trio.sleep(0.01)
            raise TurnedAway("another authority")

    contacts = Contacts(["controller:1"])
    contacts.others = others
    with pytest.raises(Unavailable, match="were refused") as caught:
        await api.ControllerClient(Refusing(), contacts).query(deadline_s=3)
    assert isinstance(caught.value.__cause__, TurnedAway)


@pytest.mark.medium
def test_controllers_that_other_peers_name_are_compared_before_a_call():
    async def body(old, new):
        contacts = Contacts(["gone"])
        contacts.others = [(gid, old.group(gid)._addresses[0]) for gid in (2, 1)]
        old.group(1)._controllers, old.group(2)._controllers = new.controllers, old.controllers
        num = (await new.controller_client().query()).num
        for seed in range(4):
            assert (await api.ControllerClient(rpc_of(old), contacts, Random(seed)).query()).num == num

    after_the_return(body)


def test_a_client_leaves_a_second_group_that_the_controllers_have_listed_for_a_moment():
    async def body(world):
        cluster = await start_cluster(world, groups=1, replicas=1, shards=1)
        kv = cluster.client(deadline_s=5)
        await kv.put("key", b"value")
        twin = start_duplicate_group(cluster, 1, "twin")
        await twin.wait_leader()
        caller = kv._router._groups[1]
        caller.addresses, caller.likely_leader = (*twin._addresses, *caller.addresses), twin._addresses[0]
        assert (await kv.get("key")).value == b"value"

    simulate(body)


def test_a_client_leaves_a_second_group_also_if_the_peer_before_it_is_dead():
    async def body(world):
        cluster = await start_cluster(world, groups=1, replicas=3, shards=1)
        kv = cluster.client(deadline_s=30)
        await kv.put("key", b"value")
        twin = start_duplicate_group(cluster, 1, "twin")
        await twin.wait_leader()
        cluster.group(1).crash(0)
        await cluster.group(1).wait_leader()
        caller, (dead, *others) = kv._router._groups[1], cluster.group(1)._addresses
        caller.addresses, caller.likely_leader = (twin._addresses[0], *others, dead), twin._addresses[0]
        assert (await kv.get("key")).value == b"value"

    simulate(body, seed=1)


def test_a_client_leaves_a_second_group_also_if_that_names_another_owner(monkeypatch):
    async def body(world):
        cluster = await start_cluster(world, groups=2, replicas=1, shards=2)
        kv = cluster.client(deadline_s=8)
        await kv.put("first", b"")
        key = next(key for n in range(50) if kv._router.owner(key := b"k%d" % n) == 1)
        await kv.put(key, b"value")
        twin, right = start_duplicate_group(cluster, 1, "twin"), GroupCaller.answer
        await twin.wait_leader()
        refusal = [int(Code.WRONG_GROUP), kv._router._routing.current.num, 2, list(cluster.group(2)._addresses)]

        async def answer(self, request, server, *more):
            attempt = await right(self, request, server, *more)
            return AttemptOutcome(refusal, False, "") if server in twin._addresses else attempt

        monkeypatch.setattr(GroupCaller, "answer", answer)
        caller = kv._router._groups[1]
        caller.addresses, caller.likely_leader = (*twin._addresses, *caller.addresses), twin._addresses[0]
        assert (await kv.get(key)).value == b"value"

    simulate(body, seed=1)


@pytest.mark.medium
def test_old_controllers_that_were_down_at_the_first_call_get_no_later_one():
    async def body(old, new):
        old.store.crash()
        leader = await new.store.wait_leader()
        addresses = (new.store.names[leader], *old.controllers, *new.controllers)
        control = api.ControllerClient(rpc_of(old), addresses, old._world.rng("op"))
        num = (await control.query()).num
        old.store.start()
        await old.store.wait_leader()
        new.store.crash(await new.store.wait_leader())
        assert [(await control.query()).num for _ in range(2)] == [num, num]

    after_the_return(body)


@pytest.mark.medium
def test_a_client_of_old_controllers_whose_group_is_silent_asks_the_other_groups():
    async def body(old, new):
        kv = client_of(old, old.controllers, deadline_s=4 * ROUTING_REFRESH_INTERVAL_S)
        await kv.put(IN[1], b"lost")
        old.group(2).crash()
        old.group(1)._controllers = new.controllers
        for _ in range(4):
            with suppress(Unavailable):
                await kv.get(IN[1], deadline_s=ROUTING_REFRESH_INTERVAL_S)
        assert await kv.get(IN[1]) == await new.client().get(IN[1])

    after_the_return(body)


@pytest.mark.medium
def test_new_controllers_that_were_down_at_the_first_call_are_found_when_the_old_ones_end():
    async def body(oldest, old):
        oldest.store.crash()
        oldest.group(2).crash()
        old.store.crash()
        new = copy_with_new_controllers(old, "newer")
        num = await api.rebuild(new.controller_client(), {1: group_addresses(old)[1]}, [])
        new.store.crash()
        old.store.start()
        await old.store.wait_leader()
        control = api.ControllerClient(rpc_of(old), (*old.controllers, *new.controllers), old._world.rng("op"))
        assert (await control.query()).num < num
        old.store.crash()
        new.store.start()
        with pytest.raises(Unavailable):
            await control.query(deadline_s=3)
        assert (await control.query()).num == num

    after_the_return(body)
