"""Whole simulated peers that are put back to old copies of their disks. The rules alone are in the scripts for the
core."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

import pytest
import trio

from shardkv.client.api import Client
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.raft_replica import health_text
from shardkv.peer.status import WRITES_LOST_HEALTH_PREFIX
from shardkv.raftlog.integrity import Scrub
from shardkv.raftlog.invariants import InvariantBroken
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.rollback import FORKED_JOURNAL_LINE, ROLLBACK_JOURNAL_LINE
from shardkv.raftlog.state import CoreState
from shardkv.raftlog.storage import CorruptLog, read_journal
from shardkv.raftlog.types import FIRST_LEVEL, HIGHEST_LEVEL, VotingMode
from shardkv.store.engine import StoreError
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.invariants import InvariantMonitor
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from tests.raftlog.script_runner import Script
from tests.support.raft_groups import SMALL, client, disk, put_some, wait_until_recovered


@dataclass
class Scene:
    """A group of three. `peer` and `other` follow `leader`."""

    world: SimWorld
    group: SimGroup
    kv: Client
    leader: int
    peer: int
    other: int

    @property
    def state(self) -> CoreState:
        return self.group.peers[self.peer].node.core.state

    def copy(self) -> dict[str, MemoryDisk]:
        return {kind: disk(self.world, self.peer, kind).copy() for kind in ("log", "state")}

    async def write(self, count: int = 30) -> None:
        await put_some(self.kv, count)
        await wait_until_recovered(self.group, self.peer)

    def put_back(self, **disks: MemoryDisk) -> None:
        self.world._watch.note_disk_rollback(0, self.peer, self.state.highest)
        self.group.crash(self.peer)
        for kind, old in disks.items():
            self.world._disks[self.group.names[self.peer], kind] = old
        self.group.start(self.peer)

    async def until(self, holds: Callable[[], bool]) -> None:
        with trio.fail_after(5.0):
            await self.world._until(holds, 0.001)

    async def counts_again(self) -> None:
        """The peer has noticed it, and is filled. The group works with it in the place of the other follower."""
        await self.until(lambda: ROLLBACK_JOURNAL_LINE in self.state.marks)
        await wait_until_recovered(self.group, self.peer)
        assert health_text(self.group.peers[self.peer].node) == "ok"
        self.group.crash(self.other)
        await self.write(3)


def run(body: Callable[[Scene], Awaitable[None]], **options) -> None:
    async def main(world: SimWorld) -> None:
        world._watch = InvariantMonitor()
        group = SimGroup(world, 0, 3, KvMachine, **options)
        group.start()
        leader = await group.wait_leader()
        scene = Scene(world, group, client(world, group), leader, *(p for p in group.peers if p != leader))
        await scene.write(3)
        await body(scene)

    simulate(main)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("level", [FIRST_LEVEL, HIGHEST_LEVEL])
@pytest.mark.parametrize(
    ("limits", "way"),
    [(None, "append refused"), (SMALL, "append refused"), (replace(SMALL, behind_bytes=0), "snapshot installed")],
    ids=["log", "compacted log", "snapshot"],
)
def test_an_old_copy_is_filled_again_without_an_election(limits: NodeLimits | None, way: str, level: int) -> None:
    async def body(scene: Scene) -> None:
        copy, term = scene.copy(), scene.state.term
        await scene.write()
        await trio.sleep(3.0)  # the group is idle
        scene.put_back(**copy)
        await scene.until(lambda: scene.state.went_back)
        assert health_text(scene.group.peers[scene.peer].node).startswith("went back in time")
        await scene.counts_again()
        assert scene.state.term == term and way in scene.state.marks

    run(body, limits=limits, level=level)


def test_a_copy_from_before_the_level_was_raised_is_filled_again() -> None:
    async def body(scene: Scene) -> None:
        copy = scene.copy()
        await scene.group.peers[scene.leader].level.raise_to(HIGHEST_LEVEL)
        await scene.write(3)
        scene.put_back(**copy)
        assert scene.state.committed_level == FIRST_LEVEL
        await scene.counts_again()
        assert scene.state.committed_level == HIGHEST_LEVEL

    run(body, level=FIRST_LEVEL)


def test_an_old_copy_waits_for_a_majority_of_the_others_through_crashes_and_damage() -> None:
    async def body(scene: Scene) -> None:
        copy = scene.copy()
        await scene.write(3)
        scene.group.crash(scene.other)
        scene.put_back(**copy)
        await trio.sleep(3.0)
        assert scene.state.went_back and not scene.group.leaders()
        scene.group.crash(scene.peer)
        log = disk(scene.world, scene.peer, "log")
        log.corrupt("entries", log.tables["entries"].keys[-1])
        scene.group.start(scene.peer)
        assert scene.state.went_back
        scene.group.start(scene.other)
        await wait_until_recovered(scene.group, scene.peer)

    run(body)


def test_a_copy_of_a_recovering_peer_does_not_stop_at_its_old_aim() -> None:
    async def body(scene: Scene) -> None:
        scene.group.crash(scene.peer)
        log = disk(scene.world, scene.peer, "log")
        log.corrupt("entries", log.tables["entries"].keys[-1])
        scene.group.start(scene.peer)
        copy = scene.copy()
        await scene.write(3)
        assert ROLLBACK_JOURNAL_LINE not in scene.state.marks, "damage is no old copy"
        scene.put_back(**copy)
        assert scene.state.mode is VotingMode.RECOVERING
        await scene.counts_again()

    run(body, limits=NodeLimits(flush_idle_s=60.0))


def test_a_copy_of_a_new_peer_does_not_vote_when_it_is_formed() -> None:
    played = Script()
    played.run("cluster 3\ntimeout 0\ndeliver all\ncopy 1\npropose 0 x\ndeliver all")
    played.copies[1].hard = replace(played.copies[1].hard, mode=VotingMode.FORMING)
    played.run("put_back 1\ntick 0\ndeliver all")
    assert played.core(1).state.mode is VotingMode.FORMING
    played.core(1).formed(played.now)
    assert played.core(1).state.went_back


def test_an_old_state_beside_the_present_log_has_forgotten_nothing() -> None:
    async def body(scene: Scene) -> None:
        copy = scene.copy()
        await scene.write()
        scene.put_back(state=copy["state"])
        await scene.write(3)
        assert ROLLBACK_JOURNAL_LINE not in scene.state.marks

    run(body, limits=SMALL)


def test_an_old_log_beside_the_present_state_is_refused() -> None:
    async def body(scene: Scene) -> None:
        copy = scene.copy()
        await scene.write(3)
        await trio.sleep(0.5)
        with pytest.raises(CorruptLog, match="log/ is older than state/"):
            scene.put_back(log=copy["log"])

    run(body, limits=SMALL)


@pytest.mark.medium
@pytest.mark.parametrize("wrong", ["the hash", "the hash of a state that was made anew", "a record"])
def test_the_last_peer_with_a_lost_write_says_so_on_its_disk_and_takes_no_snapshot(wrong: str) -> None:
    async def body(scene: Scene) -> None:
        assert scene.world._watch is not None
        scene.world._watch.invariants = False
        group, copy = scene.group, scene.copy()
        group.crash(scene.other)
        await scene.kv.put("lost", b"1")
        await trio.sleep(0.5)
        group.crash(scene.leader)
        scene.put_back(**copy)
        group.start(scene.other)
        await group.wait_leader()
        group.start(scene.leader)
        node = group.peers[scene.leader].node
        await scene.until(lambda: health_text(node).startswith(WRITES_LOST_HEALTH_PREFIX))
        kept = node.core.state.log.last
        await trio.sleep(0.1)
        with MemoryEngine(disk(scene.world, scene.leader, "log").copy()).read() as txn:
            assert FORKED_JOURNAL_LINE in [record.name for record in read_journal(txn)]
        await put_some(scene.kv, 30)
        await trio.sleep(1.0)
        assert any("snapshot wanted" in peer.node.core.state.marks for peer in group.peers.values())
        assert node.core.state.log.last == kept
        errors = []
        node.fatal = errors.append
        if wrong == "a record":
            disk(scene.world, scene.leader, "state").corrupt("meta", b"applied")
            Scrub(node, None).scrub_all()
        else:
            node.comparison.heal = wrong == "the hash"
            for peer in group.peers:
                node.comparison.compare(peer, kept, b"ours" if peer == scene.leader else b"theirs")
        assert [type(error) for error in errors] == [StoreError]  # a `CorruptRecord` would erase state/
        assert str(errors[0]).startswith(WRITES_LOST_HEALTH_PREFIX)

    run(body, limits=replace(SMALL, behind_bytes=0))


def test_a_peer_that_went_back_unannounced_fails_the_checks() -> None:
    played = Script()
    played.run("cluster 3\ntimeout 0\ndeliver all\ncopy 1\npropose 0 x\ndeliver all\nput_back 1")
    played.witness.put_back.clear()
    with pytest.raises(InvariantBroken, match="nobody has put it back"):
        played.run("tick 0\ndeliver all")
