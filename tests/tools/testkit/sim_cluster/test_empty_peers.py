"""Peers whose directories are empty, with `found` left on, with `heal`, and with neither. They run in virtual time."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from random import Random

import pytest
import trio

from shardkv.errors import KvError, NoKey
from shardkv.peer.members import change_members
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.types import LogId, VotingMode
from shardkv.tools.cluster.procedures import empty_peer
from shardkv.tools.cluster.remote import survey
from shardkv.tools.cluster.remote.health import Health
from shardkv.tools.cluster.remote.known_peers import KnownPeers
from shardkv.tools.cluster.remote.running import RunningCluster
from shardkv.tools.cluster.remote.unfinished import ClusterSituation
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, start_cluster
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.tcp import TcpHost
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.tools.testkit.world import HostCrashed
from shardkv.wire.protocol import Method
from tests.support.campaigns import CAMPAIGN

pytestmark = pytest.mark.virtual

Story = Callable[[SimCluster], Awaitable[None]]


def play(story: Story, controllers: int = 1, replicas: int = 3, seed: int = 0) -> None:
    async def body(world: SimWorld) -> None:
        world._watch = InvariantMonitor()
        cluster = await start_cluster(world, ctrl_peers=controllers, groups=1, replicas=replicas, shards=2)
        await cluster.client().put("k", b"kept")
        await story(cluster)

    simulate(body, seed=seed, tcp=True, limit_s=300)


async def start_empty(group: SimGroup, peer: int, *, found: str = "", heal: bool = False) -> None:
    """In a world with TCP: lose the disks of a peer, and run it as `serve` without a file does. Returns when it has
    started from a new disk. If this is cancelled, the peer is down. If its host goes down, it begins again."""
    world, name = group._world, group.names[peer]
    group._lose_disks(peer)
    group._known.pop(name, None)
    while True:
        host = world._host(name)
        assert isinstance(host, TcpHost)
        host._crash_peer, host._start_peer = partial(world.net.crash, name), lambda: None
        settings = group._settings(peer, host, group._machine())
        settings = replace(settings, incarnations={**settings.incarnations, peer: 1}, found=found, heal=heal)
        try:
            made, at = await host.machine.run(empty_peer.wait_until_may_create_data, settings, lambda event: None)
            break
        except HostCrashed:
            await trio.sleep(1.0)
        finally:
            world.net.crash(name)
    if at is None:
        group._start_new(peer)
    else:
        group._incarnations[peer] = made.incarnation
        group._start_replacement(peer, at)
    if group._gid and found == "cluster":
        host = world.net.hosts[name]
        assert isinstance(host, TcpHost)
        host.run(
            partial(
                empty_peer.create_first_config_when_leader,
                group._settings(peer, host, group._machine()),
                lambda event: None,
            )
        )


@asynccontextmanager
async def emptied(group: SimGroup, peers: Iterable[int], **options: object) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        for peer in peers:
            group._lose_disks(peer)
            nursery.start_soon(partial(start_empty, group, peer, **options))
        yield
        nursery.cancel_scope.cancel()


async def status(cluster: SimCluster, seeds: Iterable[str] = ()) -> Health:
    host = cluster._client_host()
    host.role = Role.ADMIN
    known = KnownPeers([*seeds] or cluster.controllers)
    return await survey._poll_until_settled(RunningCluster(cluster._world.net.rpc(host), known), ClusterSituation())


async def read(cluster: SimCluster) -> bytes | str:
    try:
        return (await cluster.client(deadline_s=3).get("k")).value
    except NoKey:
        return "served as empty"
    except KvError:
        return "unavailable"


def votes(group: SimGroup, *peers: int) -> bool:
    return all(peer in group.peers and group.peers[peer].node.core.state.mode is VotingMode.VOTER for peer in peers)


async def one_is_lost(cluster: SimCluster) -> None:
    """At first the others cannot be reached, as when their names do not resolve yet."""
    group = cluster.group(1)
    group.crash(1, 2)
    async with emptied(group, [0], found="cluster"):
        await trio.sleep(3)
        group.start(1, 2)
        health = await status(cluster)
        assert 0 not in group.peers, "it has made a disk"
        assert "--heal" in health.empty["server-1-0"] and health.groups[1].problems[0] == {"empty": ""}
        assert not health.is_fine() and not health.steps and health.groups[1].survives() == 0
        assert await read(cluster) == b"kept"
    await start_empty(group, 0, found="cluster", heal=True)
    await cluster._world._until(lambda: votes(group, 0), 0.1)
    group.crash(1)
    assert await read(cluster) == b"kept"


async def most_are_lost(lost: list[int], cluster: SimCluster) -> None:
    group = cluster.group(1)
    async with emptied(group, lost, found="cluster", heal=True):
        await trio.sleep(6)
        assert not group.peers.keys() & lost, "it has made a disk"
        assert await read(cluster) == "unavailable"
        empty, recover = (await status(cluster)).steps
        assert "put them back" in empty.text and "never run" not in empty.text
        assert "`--found group`" in recover.text and "--new" not in recover.text
        source = "server-1-2" if len(lost) == 2 else "SURVIVOR_OR_BACKUP"
        assert recover.commands[-1] == f"shardkv recover 1 --from {source} --to 2"
        if len(lost) == 3:  # as a recovery begins
            await cluster._controller().controller.change_repairs(lambda now: now._replace(retired=frozenset({1})))
            assert [step.kind for step in (await status(cluster, group._addresses)).steps] == ["returned", "recover"]


async def the_controllers_are_lost(cluster: SimCluster) -> None:
    controllers = cluster.store
    assert isinstance(controllers, SimGroup)
    async with emptied(controllers, controllers.names, found="cluster", heal=True):
        await trio.sleep(empty_peer.OLD_GROUP_CONTACT_WAIT_S + 2)
        assert not controllers.peers, "it has made a disk"
        health = await status(cluster, cluster.group(1)._addresses)
        assert "group 1 has had shards" in health.empty["server-0-0"]
        assert [step.kind for step in health.steps] == ["empty", "renew"]
        assert "--incarnations" in health.steps[1].text and "--new" not in health.steps[1].text
        assert health.steps[1].commands == [f"shardkv ctrl renew --ctrl {health.rows[0]['address']}"]


STORIES = {
    "one": one_is_lost,
    "two": partial(most_are_lost, [0, 1]),
    "all": partial(most_are_lost, [0, 1, 2]),
    "controllers": the_controllers_are_lost,
}


@pytest.mark.slow
@pytest.mark.parametrize("lost", STORIES)
def test_found_that_was_left_on_makes_no_disk(lost: str) -> None:
    play(STORIES[lost])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "found"),
    [(0, "cluster"), (1, "group"), *(pytest.param(seed, "cluster", marks=CAMPAIGN) for seed in range(2, 20))],
)
def test_a_first_start_in_any_order_makes_a_configuration_only_if_asked(seed: int, found: str) -> None:
    async def body(world: SimWorld) -> None:
        world._watch, rng = InvariantMonitor(), Random(seed)
        cluster = SimCluster(world, controllers=3 if found == "cluster" else 1, shards=2, service=True)
        peers = [(group, peer) for group in (cluster.group(0), cluster.group(1)) for peer in group.names]
        async with trio.open_nursery() as nursery:
            for group, peer in rng.sample(peers, len(peers)):
                nursery.start_soon(partial(start_empty, group, peer, found=found, heal=True))
                await trio.sleep(rng.choice((0, 0.01, 1)) * rng.random())
        await cluster.group(1).wait_leader()
        await trio.sleep(empty_peer.OLD_GROUP_CONTACT_WAIT_S + 3)
        assert await read(cluster) == ("served as empty" if found == "cluster" else "unavailable")

    simulate(body, seed=seed, tcp=True, limit_s=120)


@pytest.mark.medium
def test_a_follower_is_ready_only_when_it_has_applied_what_its_leader_has_committed() -> None:
    async def story(cluster: SimCluster) -> None:
        group = cluster.group(1)
        leader = await group.wait_leader()
        slow = group.peers[(leader + 1) % 3]

        async def lag() -> str:
            return await slow.host.machine.run(slow.replica.lag)

        assert await lag() == ""
        usual, slow.log.conditions = slow.log.conditions, DiskConditions(commit_s=(1.5, 1.5))
        slow.state.conditions = slow.log.conditions
        await cluster.client().put("k", b"newer")
        assert "it is behind" in await lag()
        slow.log.conditions = slow.state.conditions = usual
        await trio.sleep(4)
        assert await lag() == ""
        group.crash(leader)
        assert await lag() == "it cannot reach its leader"

    play(story)


async def all_is_lost(cluster: SimCluster) -> None:
    controllers, group = cluster.store, cluster.group(1)
    assert isinstance(controllers, SimGroup)
    async with emptied(controllers, [0], heal=True), emptied(group, range(3), heal=True):
        await trio.sleep(3)
        assert not controllers.peers and not group.peers, "it has made a disk"
        health = await status(cluster, group._addresses[:1])
        assert len(health.empty) == 4 and "`shardkv restore`" in health.steps[0].text
        assert "`kubectl delete pod -l app=shardkv,group=1`" in health.steps[0].text


@pytest.mark.medium
def test_without_found_a_cluster_of_empty_peers_waits_and_status_finds_them_all_from_one() -> None:
    play(all_is_lost)


@pytest.mark.slow
def test_two_of_five_heal_at_once_though_they_are_killed_again_and_again() -> None:
    async def story(cluster: SimCluster) -> None:
        world, group = cluster._world, cluster.group(1)
        first = dict(group._incarnations)
        leader = await group.wait_leader()
        lost = [peer for peer in range(5) if peer != leader][:2]

        def accepted(peer: int) -> bool:
            return group.peers[leader].node.core.state.membership.incarnation_of(peer) != first[peer]

        async with emptied(group, lost, heal=True):
            await world._until(lambda: accepted(lost[0]) or accepted(lost[1]), 0.0002)
        assert not group.peers.keys() & lost  # the group has an incarnation for which there is no disk
        async with emptied(group, lost, heal=True):
            await world._until(lambda: votes(group, *lost), 0.1)
        group.crash(*[peer for peer in range(5) if peer not in lost][:2])
        await group.wait_leader()
        assert await read(cluster) == b"kept"

    play(story, replicas=5)


async def a_fourth_is_started(cluster: SimCluster) -> None:
    """It waits, joins when it was added, and does not come back after its removal."""
    group, host = cluster.group(1), cluster._client_host()
    host.role = Role.ADMIN
    change = partial(change_members, cluster._world.net.rpc(host), 1, group._addresses, deadline_s=10)
    group.names[3], group._incarnations[3] = "server-1-3", 1

    async def waits(why: str) -> None:
        async with emptied(group, [3], found="cluster", heal=True):
            await trio.sleep(2)
            assert 3 not in group.peers, "it has made a disk"
            health = await status(cluster, group._addresses)
            assert why in health.empty["server-1-3"] and health.groups[1].voters == {0, 1, 2} and health.is_fine()

    await waits("run `shardkv peer add server-1-3 --address ")
    await change(Method.PEER_ADD, [3, 77])
    await start_empty(group, 3)
    await cluster._world._until(lambda: group.peers[0].node.core.state.committed_membership.is_voter(3), 0.1)
    assert group._incarnations[3] == 78
    group.crash(3)
    await change(Method.PEER_REMOVE, [3])
    await waits("was removed, and no number is used twice")


@pytest.mark.slow
def test_an_empty_peer_joins_only_after_it_was_added() -> None:
    play(a_fourth_is_started)


@pytest.mark.slow
@pytest.mark.parametrize("taken", [False, True])
def test_a_peer_that_was_added_at_another_address_joins_unless_that_is_taken(taken: bool) -> None:
    """Behind NAT, a peer does not reach the address at which its operator does."""

    async def story(cluster: SimCluster) -> None:
        world, group, desk, told = cluster._world, cluster.group(1), cluster._client_host(), []
        desk.role, asked = Role.ADMIN, group._addresses[0] if taken else world.net._address("outside")
        await change_members(world.net.rpc(desk), 1, group._addresses, Method.PEER_ADD, [3, 77, asked, 0], 10)
        group.names[3], group._incarnations[3], host = "server-1-3", 1, world._host("server-1-3")
        with trio.move_on_after(8) as waiting:
            await host.machine.run(
                empty_peer.wait_until_may_create_data, group._settings(3, host, group._machine()), told.append
            )
        assert waiting.cancelled_caught == taken
        assert f"{'another process answers' if taken else 'not reach itself'} at {asked}" in told[-1]["text"]

    play(story)


async def only_one_has_the_write(cluster: SimCluster) -> None:
    """The write is on the leader, which is down, and was on the lost disk. The third peer must get no majority."""
    group = cluster.group(1)
    leader = await group.wait_leader()
    behind, lost = (peer for peer in range(3) if peer != leader)
    group.crash(behind)
    await cluster.client().put("k", b"newer")
    group.crash(leader, lost)
    group.start(behind)
    async with emptied(group, [lost], heal=True):
        await trio.sleep(5)
        assert lost not in group.peers, "it has made a disk"
        assert await read(cluster) == "unavailable"
        group.start(leader)
        await cluster._world._until(lambda: votes(group, lost), 0.1)
    assert await read(cluster) == b"newer"


@pytest.mark.slow
def test_healing_waits_for_a_majority_without_the_lost_peer() -> None:
    play(only_one_has_the_write)


async def the_options_are_copied(cluster: SimCluster) -> None:
    """To another host. The real peer runs, is down for a while, and at last is empty with all of its group."""
    group, host, told, made = cluster.group(1), cluster._world._host("copy"), [], []
    settings = replace(group._settings(0, host, group._machine()), found="group", heal=True)

    async def copy() -> None:
        made.append(await host.machine.run(empty_peer.wait_until_may_create_data, settings, told.append))

    async def reason() -> str:
        await trio.sleep(4)
        return told[-1]["text"]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy)
        reasons = [await reason()]
        group.crash(0)
        reasons.append(await reason())
        async with emptied(group, range(3)):
            reasons.append(await reason())
        nursery.cancel_scope.cancel()
    assert not made, "it has made a disk"
    assert "another process answers" in reasons[0] and "not reach itself" in reasons[1] and reasons[2] == reasons[0]


@pytest.mark.slow
def test_a_copy_of_the_options_of_a_peer_does_not_take_its_place() -> None:
    play(the_options_are_copied)


async def one_after_the_other(rng: Random, cluster: SimCluster) -> None:
    """Disks go at any step of the healing of others, under load. The group may stop for good, but never goes back."""
    group, kv, acknowledged = cluster.group(1), cluster.client(deadline_s=1), 0
    healing: dict[int, trio.CancelScope] = {}

    async def count() -> None:
        nonlocal acknowledged
        while True:
            with suppress(KvError):
                now = await kv.add("n", 1)
                assert now > acknowledged, "a write is lost"
                acknowledged = now
            await trio.sleep(0.2)

    async def lose(peer: int, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        with trio.CancelScope() as scope:
            task_status.started(scope)
            await start_empty(group, peer, found="cluster", heal=True)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(count)
        had_majority = True
        for _ in range(5):
            peer = rng.choice([*group.names, *group.leaders()])
            healing.pop(peer, trio.CancelScope()).cancel()
            await trio.sleep(0.001)
            group._lose_disks(peer)
            had_majority &= sum(votes(group, one) for one in group.names) > len(group.names) // 2
            healing[peer] = await nursery.start(lose, peer)
            if had_majority and rng.random() < 0.7:  # until it has a disk, which is not filled yet
                await cluster._world._until(lambda peer=peer: peer in group.peers, 0.002)
            await trio.sleep(rng.choice((0, 0.003, 0.03, 0.3, 1)) * rng.random())
        if had_majority:
            await cluster._world._until(lambda: votes(group, *group.names), 0.1)
        assert await read(cluster) in ([b"kept"] if had_majority else [b"kept", "unavailable"])
        await trio.sleep(1)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=CAMPAIGN) for seed in range(2, 40))])
def test_disks_that_go_in_quick_succession_lose_no_write(seed: int) -> None:
    play(partial(one_after_the_other, Random(seed)), replicas=3 + seed % 2 * 2, seed=seed)


# --- the rules, broken on purpose
# --------------------------------------------------------------------------------------


async def founds_unasked(rpc, settings, waiting):
    return settings, None


async def asks_nobody(*args):
    return None


async def heals_without_its_group(rpc, settings, waiting):
    return settings, LogId(1, 1)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("name", "broken", "story"),
    [
        ("_try_to_found_heal_or_join", founds_unasked, all_is_lost),
        ("_require_unused_gid", asks_nobody, STORIES["all"]),
        ("_require_no_group_had_shards", asks_nobody, the_controllers_are_lost),
        ("_require_address_reaches_self", asks_nobody, the_options_are_copied),
        ("_replace_lost_disk", heals_without_its_group, only_one_has_the_write),
    ],
)
def test_a_broken_rule_is_found(monkeypatch: pytest.MonkeyPatch, name: str, broken: object, story: Story) -> None:
    monkeypatch.setattr(empty_peer, name, broken)
    with pytest.raises(AssertionError, match=r"it has made a disk|two committed entries|becomes a voter as a new one"):
        play(story)


def test_the_file_of_a_new_peer_lists_no_more_peers_than_a_real_one_can() -> None:
    async def story(cluster: SimCluster) -> None:
        group = cluster.group(1)
        for peer in range(1, 10):  # as if they had come and gone
            group.names[peer], group._incarnations[peer] = f"removed-{peer}", 1
        group._add(10, LogId(2, 1))
        settings = group._settings(10, cluster._world.net.hosts[group.names[10]], group._machine())
        assert sorted(settings.membership.peers) == list(range(2, 11))

    play(story, replicas=1)


@pytest.mark.medium
def test_a_peer_whose_disks_are_deleted_is_rescuing_until_it_has_a_copy() -> None:
    async def story(cluster: SimCluster) -> None:
        group, disks = cluster.group(1), cluster._world._disks
        name = group.names[0]
        await trio.sleep(2)
        log, state = disks.pop((name, "log")), disks[name, "state"]
        capacity, state.capacity_bytes = state.capacity_bytes, state.used_bytes * 3 // 2
        await trio.sleep(1.5)
        stored = log.last_txnid
        await cluster.client().put("later", b"")
        health = await status(cluster)
        assert health.groups[1].problems[0] == {"rescuing": ""} and "no space" in health.empty["server-1-0"]
        assert [step.kind for step in health.steps] == ["rescuing"] and health.groups[1].survives() == 0
        assert log.last_txnid == stored and not health.is_fine()
        state.capacity_bytes = capacity
        await trio.sleep(3)
        assert 0 not in group.peers and "files of log/ were deleted" in str(group._died.pop()[1])
        group.start(0)
        group.crash(1)
        assert await read(cluster) == b"kept"

    play(story)
