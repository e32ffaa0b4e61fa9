"""What the watch of a world finds on the disks of its peers."""

from __future__ import annotations

import pytest
import trio

from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog import leadership
from shardkv.raftlog.invariants import InvariantBroken
from shardkv.raftlog.machine import Operation
from shardkv.raftlog.state import CoreState, Leader, Progress
from shardkv.raftlog.storage import index_key
from shardkv.store.memory_engine import MemoryEngine
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.protocol import Put, encode_command

pytestmark = pytest.mark.virtual


@pytest.mark.parametrize("lost", [None, 0, 2])
def test_an_entry_that_counts_as_durable_is_on_the_disk(lost: int | None) -> None:
    """The last one or any other; a promise names only one of them."""

    async def body(world: SimWorld) -> None:
        watch = world._watch = InvariantMonitor()
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        node = group.peers[await group.wait_leader()].node
        for number in range(5):
            node.submit(Operation(0, 0, 0, 0, encode_command(Put(b"%d" % number, b"v"))), lambda outcome: None)
            await trio.sleep(0.05)
        if lost is not None:
            with node.log.engine.write() as txn:  # type: ignore[attr-defined]
                assert txn.delete("entries", index_key(node.core.state.log.last.index - lost))
        watch.check_logs(0, [peer.node.core for peer in group.peers.values()])

    if lost is None:
        simulate(body)
        return
    with pytest.RaisesGroup(pytest.RaisesExc(InvariantBroken, match="no such entry"), flatten_subgroups=True):
        simulate(body)


@pytest.mark.parametrize("harm", ["nothing", "a flipped bit", "a bug"])
def test_only_a_log_that_was_corrupted_may_need_a_repair(harm: str) -> None:
    """The repair works, and the leader sends the cut entries again, so no other check would notice the bug."""

    async def body(world: SimWorld) -> None:
        world._watch = InvariantMonitor()
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = await group.wait_leader()
        await trio.sleep(0.5)
        follower = next(peer for peer in group.peers if peer != leader)
        group.crash(follower)
        place = group.names[follower], "log"
        last = world._disks[place].tables["entries"].keys[-1]
        if harm == "a flipped bit":
            world._disks[place].corrupt("entries", last)
            world._disks[place] = world._disks[place].copy()  # as after a rollback
        elif harm == "a bug":
            with MemoryEngine(world._disks[place]).write() as txn:
                txn.delete("entries", last)
        group.start(follower)

    if harm != "a bug":
        simulate(body)
        return
    with pytest.RaisesGroup(pytest.RaisesExc(InvariantBroken, match="nobody has corrupted"), flatten_subgroups=True):
        simulate(body)


@pytest.mark.pure
def test_a_leader_must_not_count_what_a_follower_has_not_acknowledged(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(world: SimWorld) -> None:
        world._watch = InvariantMonitor()
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        await trio.sleep(2)

    def count_for_all(state: CoreState, leader: Leader, _: Progress, match: int) -> None:
        for progress in leader.progress.values():
            advance_match(state, leader, progress, match)

    advance_match = leadership._advance_match
    monkeypatch.setattr(leadership, "_advance_match", count_for_all)
    with pytest.RaisesGroup(pytest.RaisesExc(InvariantBroken, match="has acknowledged only"), flatten_subgroups=True):
        simulate(body)
