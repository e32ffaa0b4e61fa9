"""New groups: which peers may vote, and when (`shardkv.raftlog.membership`)."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

import pytest
import trio

from shardkv.client.api import Client, make_group_client
from shardkv.errors import Unavailable
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog.membership import DiskIds, DiskWasLost, disk_ids_after_answers
from shardkv.raftlog.types import VotingMode
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate


def client_of(world: SimWorld, group: SimGroup, name: str = "client") -> Client:
    """A client of the group."""
    return make_group_client(world.net.rpc(world._host(name)), group._addresses, rng=world.rng(name))


def modes(group: SimGroup) -> dict[int, VotingMode]:
    """Of the peers that run."""
    return {number: peer.node.core.state.mode for number, peer in sorted(group.peers.items())}


@pytest.mark.medium
def test_peers_that_are_started_one_by_one_vote_when_the_last_one_is_there() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, forming=True)
        for peer in range(2):
            group.start(peer)
            await trio.sleep(60)
            assert set(modes(group).values()) == {VotingMode.FORMING} and not group.leaders()
        group.start(2)
        await group.wait_leader()
        await trio.sleep(1)
        assert set(modes(group).values()) == {VotingMode.VOTER}
        assert await client_of(world, group).put("k", b"v") == 1

    simulate(body, limit_s=1e4)


def test_a_group_of_one_needs_nobody() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 1, KvMachine, forming=True)
        group.start()
        assert await client_of(world, group).put("k", b"v") == 1

    simulate(body)


@pytest.mark.medium
@pytest.mark.parametrize("forming", [False, True], ids=["made together", "made one by one"])
def test_an_emptied_disk_is_no_new_peer(forming: bool) -> None:
    """Peer F is away, the leader and G hold the writes; both die, and G's disk is emptied. F and a new G are a majority
    that would know nothing of them."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, forming=forming)
        group.start()
        leader = await group.wait_leader()
        away, emptied = (peer for peer in range(3) if peer != leader)
        client = client_of(world, group)
        await client.put("before", b"v")
        group.crash(away)
        await client.put("k", b"acknowledged")
        group.crash(leader, emptied)
        group.start(away)
        group._start_new(emptied)
        with pytest.raises(Unavailable):
            await client.get("k", deadline_s=10.0)
        assert [(peer, type(error)) for peer, error in group._died] == [(emptied, DiskWasLost)]
        group.start(emptied)  # it is refused at each start
        await trio.sleep(5)
        assert [peer for peer, _ in group._died] == [emptied, emptied]
        group.start(leader)
        assert await client.get("k") == (b"acknowledged", 1)

    simulate(body)


@pytest.mark.medium
def test_two_emptied_disks_wait_for_the_third_member_and_are_refused_by_it() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, forming=True)
        group.start()
        leader = await group.wait_leader()
        await client_of(world, group).put("k", b"v")
        group.crash()
        others = [peer for peer in range(3) if peer != leader]
        for peer in others:
            group._start_new(peer)
        await trio.sleep(60)
        assert set(modes(group).values()) == {VotingMode.FORMING} and not group._died
        group.start(leader)
        await trio.sleep(5)
        assert sorted(peer for peer, _ in group._died) == others

    simulate(body)


@pytest.mark.parametrize("seed", range(8))
def test_a_crash_at_any_commit_while_a_group_forms_does_no_harm(seed: int) -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, forming=True)
        rng = world.rng("crashes")
        for _ in range(12):
            group.start()
            peer = rng.randrange(3)
            group.peers[peer].log.trap = lambda step, peer=peer: group.crash(peer)  # type: ignore[misc]
            await trio.sleep(rng.expovariate(1 / 0.3))
        group.crash()
        group.start()
        await group.wait_leader()
        assert await client_of(world, group).put("k", b"v") == 1
        assert not group._died

    simulate(body, seed=seed)


# --- the rule, in any order ------------------------------------------------------------------------------------------


@dataclass
class Disk:
    """What is durable in one place of the group, and whether it was ever a voter."""

    disk_ids: DiskIds
    answers: dict[int, DiskIds] = field(default_factory=dict)
    refused: bool = False


@pytest.mark.medium
@pytest.mark.parametrize("size", [2, 3, 4])
def test_no_disk_is_formed_after_another_one_was_in_its_place(size: int) -> None:
    """Questions, answers, steps and emptied disks in any order, as long as one disk of the beginning is left. The
    answers of a round are taken one after another, so what they say may be old when they are put together."""
    formed_groups = refused = 0
    for seed in range(1500):
        rng = Random(seed)
        new = iter(range(1, 1000))
        disks = [Disk(DiskIds({peer: next(new)}, False)) for peer in range(size)]
        voted: set[int] = set()
        emptied: set[int] = set()
        for _ in range(60):
            peer = rng.randrange(size)
            disk = disks[peer]
            if rng.random() < 0.04 and len(emptied | {peer}) < size:
                emptied.add(peer)
                disks[peer] = Disk(DiskIds({peer: next(new)}, False))
            elif not disk.disk_ids.formed and not disk.refused:
                other = rng.choice([other for other in range(size) if other != peer])
                disk.answers[other] = disks[other].disk_ids
                if len(disk.answers) < size - 1 and rng.random() < 0.7:
                    continue
                try:
                    disk.disk_ids = disk_ids_after_answers(peer, disk.disk_ids, range(size), disk.answers)
                except DiskWasLost:
                    disk.refused = True
                    refused += 1
                disk.answers = {}
                if disk.disk_ids.formed:
                    assert peer not in voted, f"seed {seed}: a second disk votes in place {peer}"
                    voted.add(peer)
        formed_groups += len(voted) == size
    assert formed_groups > 100 and refused > 100
