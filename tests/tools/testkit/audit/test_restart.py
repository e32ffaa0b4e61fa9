"""The audit of a restart finds each kind of wrong recovery, and none in a right one, whatever happened to the disk."""

from dataclasses import replace

import pytest
import trio

from shardkv.raftlog.recovery import recover
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.storage import write_hard_state
from shardkv.raftlog.types import LogId, Member, VotingMode
from shardkv.store.engine import StoreError
from shardkv.testing import ClusterError, Simulation, World, start_cluster
from shardkv.tools.testkit.audit import restart
from shardkv.tools.testkit.harness.process_cluster import ProcessCluster
from shardkv.tools.testkit.sim_cluster import hardware


async def crashed_controller(world):
    """Return a cluster and its killed leader, whose disk has a snapshot and committed entries after it."""
    cluster = await start_cluster(world, replicas=1, shards=2)
    await cluster.snapshot(0)
    await cluster.controller_client().leave([2])
    await cluster.kill(peer := await cluster.leader(0))
    return cluster, peer


def hard_with(**fields):
    return lambda initial, log: replace(initial, hard=replace(initial.hard, **fields))


def other_members(initial, log):
    return replace(initial, base_membership=replace(initial.base_membership, learners=(Member(7, 1),)))


def empty_entries(initial, log):
    return replace(
        initial, entries=tuple(type(one)(one.id, one.kind, b"", one.time_ms, one.level) for one in initial.entries)
    )


def vote_not_stored(initial, log):
    with log.write() as txn:
        write_hard_state(txn, replace(initial.hard, vote=None))
    return initial


def promise_forgotten(initial, log):
    with log.write() as txn:
        write_hard_state(txn, hard := replace(initial.hard, mode=VotingMode.VOTER))
    return replace(initial, hard=hard)


@pytest.mark.parametrize(
    ("bug", "damages", "words"),
    [
        (hard_with(term=9), False, r"term: the disk had \d, but the peer has 9"),
        (hard_with(vote=None), False, r"vote: the disk had peer \d, but the peer has none"),
        (hard_with(vote=None), True, r"vote: the disk had peer \d, but the peer has none"),
        (hard_with(commit=0), False, "commit index: the disk had"),
        (hard_with(highest=LogId(9, 9)), False, "highest entry ever stored: .* has 9:9"),
        (other_members, False, r"members: .* but the peer has .* learners \[7 on disk 1\]"),
        (lambda initial, log: replace(initial, entries=initial.entries[:-1]), False, "last entry: the disk had"),
        (empty_entries, False, "after the replay: the disk had configuration .* but the peer has configuration 1 "),
        (vote_not_stored, False, "vote: after the start the disk has none, but the peer has peer"),
        (promise_forgotten, True, "lost entries: .* its mode is voter"),
    ],
)
def test_a_wrong_recovery_fails_the_test_with_both_sides(monkeypatch, bug, damages, words):
    async def body(world):
        cluster, peer = await crashed_controller(world)
        world._watch = None  # it would find some of these first
        if damages:
            await cluster.damage(peer)
        cluster.isolate(peer)
        monkeypatch.setattr(hardware, "recover", lambda log, *more, **named: bug(recover(log, *more, **named), log))
        await cluster.start(peer)
        await trio.sleep(0.01)

    with pytest.raises(AssertionError, match=rf"(?s)different states: start 2 of server-0-.*{words}"):
        Simulation(1, 60)(body)


async def crash_with_entries_to_replay(cluster):
    """Crash all controllers, and return one whose log has committed entries after its snapshot."""
    await cluster.snapshot(0)
    await cluster.controller_client().leave([2])
    peer = await cluster.leader(0)
    await cluster.crash_group(0)
    return peer


@pytest.mark.pure
@pytest.mark.medium
@pytest.mark.parametrize("over_tcp", [False, True])
def test_a_wrong_replay_fails_a_test_that_ends_with_the_start(monkeypatch, over_tcp):
    async def body(world):
        cluster = await start_cluster(world, replicas=1, shards=2)
        group, number = cluster._find(await crash_with_entries_to_replay(cluster))
        monkeypatch.setattr(Rsm, "_apply_command", lambda *_: [])
        group.start(number)

    with pytest.raises(AssertionError, match="state after the replay: the disk had"):
        if over_tcp:
            world = World(1)
            world.run(body, world)
            world._cluster_state._audit.check()
        else:
            Simulation(1, 60)(body)


@pytest.mark.slow
async def test_the_block_of_a_cluster_ends_after_the_replay(shardkv_both):
    async with shardkv_both(ctrl_peers=1, replicas=1, shards=2) as cluster:
        await cluster.start(await crash_with_entries_to_replay(cluster))
    audit = cluster._audit.results() if isinstance(cluster, ProcessCluster) else cluster._world._audit
    assert [result.extent for result in audit.restarts] == ["fully"]


@pytest.mark.parametrize("fault", ["pause", "kill", "replace"])
def test_the_end_does_not_wait_for_a_replay_that_cannot_finish(fault):
    async def body(world):
        cluster, peer = await crashed_controller(world)
        group, number = cluster._find(peer)
        group.start(number)  # `cluster.start` would let other tasks run
        if fault == "pause":
            cluster.pause(peer)
        else:
            group.crash(number)
        if fault == "replace":
            await cluster.replace(peer)
        return world.now()

    simulation = Simulation(1, 60)
    assert simulation(body) == simulation._ended_s
    assert [result.gap for result in simulation._audit.restarts] == [restart.GAP_REPLAY_UNFINISHED]


def test_a_replay_whose_state_is_replaced_says_so_and_is_not_waited_for():
    async def body(world):
        cluster, peer = await crashed_controller(world)
        group, number = cluster._find(peer)
        group.start(number)
        group.peers[number].node.rsm.reopen()
        assert not world._audit.peers_with_open_checks()
        return [result.gap for result in world._audit.restarts]

    assert Simulation(1, 60)(body) == [restart.GAP_REPLAY_OVERTAKEN]


def test_a_replaced_peer_that_may_vote_at_its_first_start_fails_the_test(monkeypatch):
    async def body(world):
        cluster, peer = await crashed_controller(world)
        world._watch = None
        monkeypatch.setattr(
            hardware, "recover", lambda log, *more, **named: promise_forgotten(recover(log, *more, **named), log)
        )
        await cluster.replace(peer)

    with pytest.raises(AssertionError, match="it starts on an empty disk, but may vote"):
        Simulation(1, 60)(body)


@pytest.mark.parametrize(
    ("error", "gap"),
    [
        (TypeError("a bug"), "the audit's own replay failed: TypeError('a bug')"),
        (StoreError("too many effects"), "the audit's own replay failed: StoreError('too many effects')"),
    ],
)
def test_an_error_of_the_audits_replay_is_not_blamed_on_the_disk(monkeypatch, error, gap):
    def fail(*_):
        raise error

    async def body(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=1)
        await cluster.kill("server-0-0")
        await cluster.start("server-0-0")
        await cluster.settle()
        return [(result.extent, result.gap) for result in world._audit.restarts], world._audit.take_failure()

    monkeypatch.setattr(restart, "facts_after_replay", fail)
    results, failure = Simulation(1, 60)(body)
    assert results == [("partly", gap)]
    assert failure[1:] == ([f"  state: it cannot be compared, because {gap}"] if type(error) is TypeError else [])


@pytest.mark.slow
@pytest.mark.parametrize("point", ["", "snapshot.intent.done", "snapshot.flip.done"])
def test_no_damaged_or_missing_record_raises_a_false_alarm(point):
    async def body(world):
        cluster, peer = await crashed_controller(world)
        if point:
            await cluster.snapshot(0)
            async with cluster.crash_at(peer, point):
                await cluster.start(peer)
        await cluster.crash_group(0)
        world._watch = None  # it does not allow a disk to go back
        cluster.expect_fault(peer)
        disks = {kind: world._disks[peer, kind].copy() for kind in ("log", "state")}
        records = [
            (kind, name, key) for kind in disks for name, table in disks[kind].tables.items() for key in table.keys
        ]
        missing = [(kind, table, key, True) for kind, table, key in records if kind == "log" or table == "meta"]
        for kind, table, key, is_deleted in [(*record, False) for record in records] + missing:
            world._disks.update({(peer, part): disk.copy() for part, disk in disks.items()})
            if is_deleted:
                world._disks[peer, kind].tables[table].apply({key: None})
            else:
                world._disks[peer, kind].corrupt(table, key)
            try:
                await cluster.start(peer)
            except ClusterError:  # to refuse the disk is right too
                continue
            await trio.sleep(0.01)
            cluster.group(0).crash()
            cluster.group(0)._damaged.clear()
            assert not world._audit.take_failure(), (kind, table, key, is_deleted)
        return {result.gap for result in world._audit.restarts}

    assert Simulation(1, 60)(body) >= {"", restart.GAP_LOG_DAMAGED, restart.GAP_STATE_LOST}
