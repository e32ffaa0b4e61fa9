"""The swarm's peer that comes back while clients write: it catches up, and without what makes it so it does not."""

from __future__ import annotations

import pytest
import trio

from shardkv.client.api import make_group_client
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog import leadership
from shardkv.raftlog.machine import plain
from shardkv.raftlog.messages import SnapshotSpace
from shardkv.raftlog.snapshot import SnapshotReceiver
from shardkv.raftlog.state import CoreState, Progress, SendMode
from shardkv.tools.simulate.ledger import Ledger, RecordingMachine
from shardkv.tools.simulate.phases.catch_up import CatchUpPhase
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.protocol import Put, encode_command

pytestmark = pytest.mark.virtual


def come_back(*, small_disk: bool, passing_bytes: int = 0) -> dict[str, int]:
    """The rare branches of the leader and of the peer. The peer's log ends with a value of `passing_bytes`, which is
    not in its state yet, and which the group deletes while the peer is away."""

    async def body(world: SimWorld) -> dict[str, int]:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = await group.wait_leader()
        client = make_group_client(world.net.rpc(world._host("client")), group._addresses, rng=world.rng("client"))
        for number in range(10):
            await client.put(f"{number}", bytes(500))
        await trio.sleep(2.0)
        late = (leader + 1) % 3
        if passing_bytes:
            await client.put("passing", bytes(passing_bytes))
            await client.put("after it", b"")
            await trio.sleep(0.02)
        group.crash(late)
        if passing_bytes:
            await client.delete("passing")
        with trio.fail_after(2):  # it takes about half a second
            await CatchUpPhase(world, group, late, small_disk=small_disk).run()
        return group.peers[leader].node.core.state.marks | group.peers[late].node.core.state.marks

    found: dict[str, int] = simulate(body, seed=1)
    return found


@pytest.mark.medium
@pytest.mark.parametrize("small_disk", [False, True])
def test_it_needs_one_snapshot_and_then_the_log(small_disk: bool) -> None:
    marks = come_back(small_disk=small_disk)
    assert marks["snapshot wanted"] == 1 and marks["entries read from the disk"] > 0, marks


@pytest.mark.medium
def test_the_small_disk_has_room_for_what_the_peer_has_in_its_own_log() -> None:
    assert come_back(small_disk=True, passing_bytes=8000)["snapshot wanted"] == 1


@pytest.mark.medium
def test_the_ledger_does_not_see_a_write_that_only_the_returning_peer_has() -> None:
    ledger = Ledger(exactly_once=True, strict=True)

    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, shards=1, machine_of=lambda shards, gid: RecordingMachine(shards, gid, ledger))
        await cluster._set_up(cluster._controller().controller)
        group = cluster.group(1)
        leader = await group.wait_leader()
        followers = group.names.keys() - {leader}
        group.crash(*followers)
        group.peers[leader].node.submit(plain(encode_command(Put(b"k", b"never committed", None))), lambda _: None)
        await trio.sleep(0.1)
        group.crash(leader)
        group.start(*followers)
        await group.wait_leader()
        await trio.sleep(2.0)  # a new leader lets nobody drop its state
        with trio.fail_after(5):
            await CatchUpPhase(world, group, leader, small_disk=True).run()

    simulate(body)
    assert not ledger.versions


@pytest.mark.slow
def test_without_the_log_on_the_disk_it_never_catches_up(monkeypatch: pytest.MonkeyPatch) -> None:
    def send_older(state: CoreState, peer: int, progress: Progress) -> None:
        progress.send_mode = SendMode.SNAPSHOT
        progress.inflight.clear()
        state.snapshot_wanted.append(peer)

    monkeypatch.setattr(leadership, "_request_old_entries", send_older)
    with pytest.raises(BaseExceptionGroup) as found:
        come_back(small_disk=False)
    assert found.group_contains(trio.TooSlowError)


@pytest.mark.medium
@pytest.mark.parametrize("passing_bytes", [0, 8000])
def test_a_snapshot_beside_a_state_that_leaves_no_room_ends_the_peer(
    monkeypatch: pytest.MonkeyPatch, passing_bytes: int
) -> None:
    monkeypatch.setattr(SnapshotReceiver, "_space_for", lambda self, size_bytes: SnapshotSpace.ENOUGH)
    monkeypatch.setattr(SnapshotReceiver, "_spare_bytes", lambda self, size_bytes: -(1 << 40))
    with pytest.raises(BaseExceptionGroup) as found:
        come_back(small_disk=True, passing_bytes=passing_bytes)
    assert found.group_contains(AssertionError, match="comes back and dies")
