"""Snapshots in simulation: what a peer has afterwards that was far behind, and what is left on its disk."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
import trio

from shardkv.client.group_caller import GroupCaller
from shardkv.config import shard_of
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.kv_machine import KvMachine
from shardkv.raftlog import storage
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import NotLeader, Operation
from shardkv.raftlog.messages import Envelope, HeartbeatReply, SnapshotChunk
from shardkv.raftlog.net.frames import decode_messages
from shardkv.raftlog.snapshot import (
    EXTRA_SPACE_AFTER_DISK_FULL_S,
    SnapshotReader,
    _ReadAheadCache,
    encode_row_cursor,
    unpack_chunk,
)
from shardkv.raftlog.storage import init_empty_state, read_live_slot, state_tables
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.store.engine import NumberedReadTxn, WriteTxn
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.tools.testkit.sim_cluster.group import SimGroup, server_name
from shardkv.tools.testkit.sim_cluster.network import NetConditions
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.protocol import Command, DeleteShard, Freeze, Install, Method, Put, encode_command
from shardkv.wire.shard_copy import EMPTY_SUMMARY
from tests.raftlog.script_runner import Script

pytestmark = pytest.mark.virtual

LIMITS = NodeLimits(log_bytes=200_000, keep_bytes=0, behind_bytes=0, flush_idle_s=0.05, snapshot_patience_s=1.0)


class Gated(GroupMachine):
    """Removes nothing until `open`."""

    open = False

    def background(self, txn: WriteTxn, budget: int) -> bool:
        return super().background(txn, budget) if type(self).open else txn.last("garbage") is not None


async def do(client: GroupCaller, command: Command) -> None:
    reply = await client.command(encode_command(command), deadline_s=10.0)
    assert reply[0] == 0, f"{command!r:.60}: {reply}"


def watch_chunks(world: SimWorld, target: str, seen: Callable[[SnapshotChunk], None]) -> None:
    """Call `seen` with every chunk that reaches `target`."""

    def watch(kind: str, now: float, source: str, to: str, data: bytes) -> None:
        if kind == "message" and to == target:
            for message in decode_messages(b"\x81" + data):
                if isinstance(message, SnapshotChunk):
                    seen(message)

    world.net.on_event = watch


def keys_of(shard: int, count: int) -> list[bytes]:
    """Keys of one of two shards."""
    return [key for key in (b"%d" % n for n in range(4 * count)) if shard_of(key, 2) == shard][:count]


@pytest.mark.medium
def test_a_snapshot_is_not_resumed_in_a_snapshot_from_which_rows_were_removed_meanwhile() -> None:
    """The transfer is cut off; before the next one begins, at the same position of the log, the leader has removed the
    rows of a shard that moved away. Pieces of the two do not fit together: the peer would miss rows for ever, and its
    state hash, which is kept and not counted, would not show it."""

    class Machine(Gated):
        pass

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 1, 3, lambda: Machine(2), limits=LIMITS, level=HIGHEST_LEVEL)
        group.start()
        leader = await group.wait_leader()
        late = (leader + 1) % 3
        behind, names = server_name(1, late), list(group.names.values())
        world.net.isolate(behind, names)
        client = GroupCaller(world.net.rpc(world._host("client")), 1, group._addresses, rng=world.rng("client"))
        for shard in (0, 1):
            await do(client, Install(shard, 1, EMPTY_SUMMARY))
            for key in keys_of(shard, (20, 60)[shard]):
                await do(client, Put(key, key * 20_000))
        await do(client, Freeze(0, 2, 2, ("elsewhere",)))
        await do(client, DeleteShard(0, 2))
        await trio.sleep(1.0)
        chunks: list[int] = []

        def cut(chunk: SnapshotChunk) -> None:
            chunks.append(chunk.number)
            if chunk.number == 3:
                world.net.isolate(behind, names)

        watch_chunks(world, behind, cut)
        world.net.rejoin(behind)
        await trio.sleep(3.0)
        assert max(chunks) == 3
        Machine.open = True
        await trio.sleep(3.0)
        watch_chunks(world, behind, lambda chunk: chunks.append(chunk.number))
        world.net.rejoin(behind)
        wanted = group.peers[leader].node.rsm.applied
        with trio.fail_after(20):
            while group.peers[late].node.rsm.applied.index < wanted.index:
                await trio.sleep(0.05)
        await trio.sleep(1.0)
        rows = [list(peer.node.view.scan("rows")) for peer in group.peers.values()]
        assert len(rows[0]) == 60 and rows[0] == rows[1] == rows[2], f"{[len(found) for found in rows]} rows"

    simulate(body, seed=4)


def spare_rows(world: SimWorld, name: str) -> int:
    """How many records the slot that is not live holds on the disk of a peer."""
    with MemoryEngine(world._disks[name, "state"]).read() as txn:
        spare = 1 - read_live_slot(txn)
        return sum(len(list(txn.scan(f"{table}@{spare}"))) for table in KvMachine().tables)


@pytest.mark.medium
def test_what_a_snapshot_replaces_and_what_is_left_of_one_does_not_stay_on_the_disk() -> None:
    """A peer that was behind holds its state once, not twice: the state before a snapshot goes after it, the chunks of
    a transfer that ended with the peer go when it starts."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine, limits=LIMITS)
        group.start()
        leader = await group.wait_leader()
        late = (leader + 1) % 3
        behind, names = server_name(0, late), list(group.names.values())
        client = GroupCaller(world.net.rpc(world._host("client")), 0, group._addresses, rng=world.rng("client"))
        chunks: list[int] = []
        watch_chunks(world, behind, lambda chunk: chunks.append(chunk.number))

        async def fall_behind() -> None:
            world.net.isolate(behind, names)
            for number in range(40):
                await do(client, Put(b"%d" % number, bytes(40_000)))
            await trio.sleep(1.0)

        async def until_caught_up() -> None:
            with trio.fail_after(20):
                while group.peers[late].node.rsm.applied != group.peers[leader].node.rsm.applied:
                    await trio.sleep(0.05)
            await trio.sleep(0.5)

        await fall_behind()
        world.net.rejoin(behind)
        await until_caught_up()
        await fall_behind()
        world.net.rejoin(behind)
        await until_caught_up()
        assert chunks and spare_rows(world, behind) == 0, "the state before the snapshot"

        await fall_behind()
        chunks.clear()
        world.net.rejoin(behind)
        with trio.fail_after(20):
            while not spare_rows(world, behind):
                await trio.sleep(0.001)
        group.crash(late)
        world.net.isolate(behind, names)
        assert spare_rows(world, behind) > 0, "it died in the middle of a snapshot"
        group.start(late)
        await trio.sleep(1.0)
        assert spare_rows(world, behind) == 0, "the chunks of a snapshot that was never finished"
        world.net.rejoin(behind)
        await until_caught_up()

    simulate(body, seed=5)


def test_a_snapshot_takes_the_place_of_a_log_that_conflicts_with_it() -> None:
    """Clients reach a leader that its peers do not. The next leader has compacted its first entry when the old one is
    back, whose log has entries of its own there and behind it: none of them may stay."""

    async def body(world: SimWorld) -> None:
        group = SimGroup(
            world, 0, 3, KvMachine, limits=NodeLimits(log_bytes=1, keep_bytes=0, behind_bytes=0, flush_idle_s=0.05)
        )
        group.start()
        old = await group.wait_leader()
        stranded = group.peers[old].node
        world.net.isolate(group.names[old], list(group.names.values()))
        for number in range(20):
            command = encode_command(Put(b"%d" % number, b"lost", None))
            stranded.submit(Operation(0, 0, 0, 0, command), lambda outcome: None)
            await trio.sleep(0.001)
        with trio.fail_after(20):
            while not (new := [group.peers[peer].node for peer in group.leaders() if peer != old]):
                await trio.sleep(0.01)
            while new[0].core.state.log.base != new[0].core.state.log.last or new[0].maintenance.compacting:
                await trio.sleep(0.01)
            assert stranded.core.state.log.last.index > new[0].core.state.log.last.index
            world.net.rejoin(group.names[old])
            while stranded.rsm.applied != new[0].rsm.applied:
                await trio.sleep(0.01)
        assert stranded.core.state.marks["snapshot over a conflicting suffix"] == 1
        assert stranded.core.state.log.last == new[0].core.state.log.last
        assert list(stranded.view.scan("rows")) == []

    simulate(body)


# --- while clients write
# -----------------------------------------------------------------------------------------------


class Behind:
    """A group with a follower that was away for so long that it needs a snapshot, while clients write all the time."""

    def __init__(self, world: SimWorld, limits: NodeLimits, lag_s: float = 0.5) -> None:
        config = RaftConfig(append_bytes_max=25_000, window_bytes=100_000, lag_s=lag_s)
        self.world = world
        self.group = SimGroup(world, 0, 3, KvMachine, config=config, limits=limits)
        self.written = 0

    async def fall(self, rows: int = 40) -> None:
        group = self.group
        group.start()
        self.leader = await group.wait_leader()
        self.late = (self.leader + 1) % 3
        group.crash(self.late)
        client = self.client("filler")
        for number in range(rows):
            await do(client, Put(b"%d" % number, bytes(40_000)))
        await trio.sleep(1.0)

    def client(self, name: str) -> GroupCaller:
        return GroupCaller(
            self.world.net.rpc(self.world._host(name)), 0, self.group._addresses, rng=self.world.rng(name)
        )

    async def write(self, number: int) -> None:
        client = self.client(f"writer {number}")
        while True:
            await do(client, Put(b"hot %d" % number, bytes(4_000)))
            self.written += 1

    async def caught_up(self, within_s: float) -> None:
        """While eight clients write."""
        async with trio.open_nursery() as nursery:
            for number in range(8):
                nursery.start_soon(self.write, number)
            with trio.fail_after(within_s):
                while self.behind() > 20:
                    await trio.sleep(0.005)
            nursery.cancel_scope.cancel()

    def behind(self) -> int:
        """How many entries the follower is behind."""
        applied = self.group.peers[self.late].node.rsm.applied.index if self.late in self.group.peers else 0
        return self.group.peers[self.leader].node.core.state.commit - applied

    def marks(self, peer: int) -> dict[str, int]:
        return self.group.peers[peer].node.core.state.marks


STEADY = NodeLimits(log_bytes=20_000, keep_bytes=10_000, flush_idle_s=0.02, snapshot_patience_s=1.0)


@pytest.mark.medium
@pytest.mark.parametrize("cut", ["to the peer", "from the peer"])
def test_a_replaced_peer_behind_a_one_way_cut_gets_its_snapshot_when_the_cut_heals(cut) -> None:
    async def body(world: SimWorld) -> None:
        behind = Behind(world, STEADY)
        await behind.fall(rows=4)
        group = behind.group
        leader, late = group.names[behind.leader], group.names[behind.late]
        world.net.block(*((leader, late) if cut == "to the peer" else (late, leader)))
        snapshots_before = behind.marks(behind.leader).get("snapshot wanted", 0)
        assert await group._replace(behind.late)
        await trio.sleep(3 * STEADY.snapshot_patience_s)
        assert behind.marks(behind.leader).get("snapshot wanted", 0) == snapshots_before
        world.net.heal()
        with trio.fail_after(1.0):
            while behind.behind():
                await trio.sleep(0.005)
        assert behind.marks(behind.leader)["snapshot wanted"] == snapshots_before + 1

    simulate(body)


@pytest.mark.medium
def test_a_follower_that_needs_a_snapshot_catches_up_while_clients_write() -> None:
    """More is written while a snapshot is on its way than the log holds in memory: what follows it comes from the disk,
    and when the follower has it, it is removed there."""

    async def body(world: SimWorld) -> None:
        behind = Behind(world, STEADY)
        await behind.fall()
        behind.group.start(behind.late)
        await behind.caught_up(5.0)
        assert behind.marks(behind.leader)["snapshot wanted"] == 1
        assert behind.marks(behind.leader)["entries read from the disk"] > 0
        await trio.sleep(1.0)
        for peer in behind.group.peers.values():
            log = peer.node.core.state.log
            stored = world._disks[peer.host.name, "log"].tables["entries"].keys
            assert int.from_bytes(stored[0], "big") == log.base.index + 1 and log.bytes <= 2 * STEADY.log_bytes

    simulate(body, seed=0)


@pytest.mark.medium
def test_who_leads_next_has_kept_the_log_for_a_peer_that_is_behind() -> None:
    async def body(world: SimWorld) -> None:
        behind = Behind(world, STEADY, lag_s=30.0)
        group = behind.group
        group.start()
        old = behind.leader = await group.wait_leader()
        behind.late, next_one = (old + 1) % 3, (old + 2) % 3
        world.net.isolate(group.names[behind.late], list(group.names.values()))
        client = behind.client("filler")
        for number in range(30):
            await do(client, Put(b"%d" % (number % 3), bytes(2_000)))
            await trio.sleep(0.01)
        assert await group.peers[old].node.hand_over()
        with trio.fail_after(5):
            while group.leaders() != [next_one]:
                await trio.sleep(0.01)
        behind.leader = next_one
        assert group.peers[next_one].node.core.state.log.base.index > 10
        world.net.rejoin(group.names[behind.late])
        # The peer needs a heartbeat first. Until then the writers would fill the rest of the space for kept entries.
        await trio.sleep(0.2)
        await behind.caught_up(5.0)
        assert "snapshot wanted" not in behind.marks(next_one)

    simulate(body, seed=3)


@pytest.mark.medium
def test_a_peer_that_is_gone_does_not_keep_the_log_for_ever() -> None:
    async def body(world: SimWorld) -> None:
        behind = Behind(world, STEADY)
        await behind.fall()
        leader = behind.group.peers[behind.leader]
        await do(behind.client("another"), Put(b"k", b"v"))
        await trio.sleep(0.5)
        stored = world._disks[leader.host.name, "log"].tables["entries"]
        assert int.from_bytes(stored.keys[0], "big") == leader.node.core.state.log.base.index + 1

    simulate(body, seed=3)


@pytest.mark.medium
def test_a_follower_that_stalls_again_and_again_gets_its_snapshot() -> None:
    async def body(world: SimWorld) -> None:
        behind = Behind(world, replace(LIMITS, snapshot_chunks=20, snapshot_patience_s=10.0))
        await behind.fall(rows=20)
        behind.group.start(behind.late)
        for _ in range(5):
            await trio.sleep(0.09)
            behind.group.pause(behind.late)
            await trio.sleep(0.9)
            behind.group.resume(behind.late)
        assert behind.group.peers[behind.late].node.core.state.snapshots_installed == 1

    simulate(body, seed=1, net=NetConditions(delay_s=(0.004, 0.006)))


@pytest.mark.medium
def test_a_snapshot_arrives_however_long_it_takes() -> None:
    """A transfer that makes progress is not given up for its age."""

    async def body(world: SimWorld) -> None:
        behind = Behind(world, replace(STEADY, snapshot_age_s=0.001))
        await behind.fall()
        behind.group.start(behind.late)
        await behind.caught_up(5.0)
        assert behind.marks(behind.leader)["snapshot wanted"] == 1

    simulate(body, seed=3)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("crash_at", [None, 3, 9])
def test_chunks_share_commits_and_those_that_a_crash_loses_come_again(crash_at: int | None) -> None:
    async def body(world: SimWorld) -> None:
        behind = Behind(world, STEADY)
        await behind.fall(rows=120)
        group, name = behind.group, server_name(0, behind.late)
        stored: dict[int, int] = {}  # the rows on the disk when each chunk came first
        watch_chunks(world, name, lambda chunk: stored.setdefault(chunk.number, spare_rows(world, name)))
        group.start(behind.late)
        with trio.fail_after(20):
            if crash_at is not None:
                while crash_at not in stored:
                    await trio.sleep(0.0001)
                group.crash(behind.late)
                assert spare_rows(world, name) < 7 * crash_at, "an acknowledged chunk was only in memory"
                group.start(behind.late)
            while behind.behind():
                await trio.sleep(0.05)
        rows = [list(peer.node.view.scan("rows")) for peer in group.peers.values()]
        assert len(rows[0]) == 120 and rows[0] == rows[1] == rows[2]
        assert len(set(stored.values())) <= len(stored) // 2

    simulate(body, seed=3)


@pytest.mark.medium
def test_the_first_commit_of_each_snapshot_has_one_chunk() -> None:
    """Until then LMDB cannot use the pages of a state that was dropped to make room."""

    async def body(world: SimWorld) -> None:
        behind = Behind(world, STEADY)
        await behind.fall()
        group, name, client = behind.group, server_name(0, behind.late), behind.client("writer")
        stored: list[int] = []
        watch_chunks(world, name, lambda chunk: stored.extend([spare_rows(world, name)] * (chunk.number == 1)))
        group.start(behind.late)
        await behind.caught_up(5.0)
        world.net.isolate(name, list(group.names.values()))
        await trio.sleep(1.0)
        for number in range(10):
            await do(client, Put(b"%d" % number, bytes(40_000)))
        await trio.sleep(1.0)
        stored.clear()
        world.net.rejoin(name)
        await trio.sleep(3.0)
        assert behind.behind() == 0 and stored and stored[0] > 0

    simulate(body, seed=3)


def test_a_chunk_is_read_without_those_before_it() -> None:
    """Otherwise the leader would stand still while a resumed transfer looks for its place."""
    tables = KvMachine().tables
    engine = MemoryEngine(MemoryDisk(state_tables(tables)))
    with engine.write() as txn:
        init_empty_state(txn)
        for number in range(100):
            txn.put("rows@0", b"%03d" % number, bytes(50_000))
    looked = 0

    class Counting:
        """A snapshot that counts the rows it gives."""

        def __init__(self, txn: NumberedReadTxn) -> None:
            self.txn, self.txnid = txn, txn.txnid
            self.get, self.last = txn.get, txn.last

        def scan(
            self, table: str, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
        ) -> Iterator[tuple[bytes, bytes]]:
            nonlocal looked
            for row in self.txn.scan(table, start, stop, reverse=reverse):
                looked += 1
                yield row

    with engine.read() as snapshot:
        reader = SnapshotReader(Counting(snapshot), tables, 1)
        data, end = reader.chunk(encode_row_cursor(tables, "rows", b"089"))
        found = [key for _, key, _ in unpack_chunk(data, tables)[2]]
        assert (found[0], end) == (b"090", encode_row_cursor(tables, "rows", found[-1])) and looked == len(found) + 1
        assert data == dumps([reader.state_hash, reader.time_ms, [["rows", key, bytes(50_000)] for key in found]])


@pytest.mark.slow
def test_a_transfer_that_begins_anew_reads_a_newer_snapshot() -> None:
    """The receiver cannot install what it has, and asks for the first chunk again. If it got the same snapshot each
    time, the leader would have to keep that one, and all that follows it in the log."""

    async def body(world: SimWorld) -> None:
        behind = Behind(world, STEADY)
        await behind.fall()
        group = behind.group
        group.start(behind.late)
        group.peers[behind.late].node.maintenance.compacting = True
        names: list[tuple[int, object]] = []
        watch_chunks(world, group.names[behind.late], lambda chunk: names.append(chunk.snapshot))
        client = behind.client("writer")
        for number in range(300):
            await do(client, Put(b"%d" % (number % 7), b"v"))
            await trio.sleep(0.01)
        assert len(set(names)) > 1 and behind.behind() > 300
        group.peers[behind.late].node.maintenance.compacting = False
        await behind.caught_up(5.0)

    simulate(body, seed=3)


@pytest.mark.slow
def test_what_a_compaction_leaves_on_the_disk_goes_though_a_peer_stays_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """One transaction removes a bounded number of entries, so further ones must remove the rest."""
    monkeypatch.setattr(storage, "MAX_ROWS_PER_COMPACTION_COMMIT", 5)

    async def body(world: SimWorld) -> None:
        limits = NodeLimits(log_bytes=4_000, keep_bytes=2_000, flush_idle_s=0.02, behind_read_bytes=1_200)
        config = RaftConfig(append_bytes_max=1_200, window_messages=1)
        group = SimGroup(world, 0, 3, KvMachine, config=config, limits=limits)
        group.start()
        leader = await group.wait_leader()
        late = (leader + 1) % 3
        log, link = group.peers[leader].node.core.state, (group.names[leader], group.names[late])
        client = GroupCaller(world.net.rpc(world._host("client")), 0, group._addresses, rng=world.rng("client"))
        for number in range(800):
            far = log.log.last.index - group.peers[late].node.core.state.log.last.index > 150
            world.net.links[link] = NetConditions(delay_s=(0.05, 0.05) if far else (0.4, 0.4))
            await do(client, Put(b"%d" % (number % 7), bytes(20)))
        stored = world._disks[group.names[leader], "log"].tables["entries"].keys
        assert "snapshot wanted" not in log.marks and log.first_stored < log.log.base.index
        assert int.from_bytes(stored[0], "big") >= log.first_stored - 50

    simulate(body, seed=3)


# --- a disk that is small
# ------------------------------------------------------------------------------------------------


def small(world: SimWorld, behind: Behind, times: float) -> None:
    """The late follower's disk holds the leader's state so many times."""
    size = behind.group.peers[behind.leader].state.engine.disk.used_bytes
    world._disks[behind.group.names[behind.late], "state"].capacity_bytes = int(size * times)


SMALL = replace(STEADY, snapshot_reserve_bytes=1000)


async def behind_with_a_state(world: SimWorld) -> Behind:
    """A follower whose state is as large as the leader's, and old, on a disk that does not hold both. It is down."""
    behind = Behind(world, replace(STEADY, snapshot_reserve_bytes=1000))
    await behind.fall()
    behind.group.start(behind.late)
    await behind.caught_up(5.0)
    behind.group.crash(behind.late)
    client = behind.client("changer")
    for number in range(40):
        await do(client, Put(b"%d" % number, b"1" * 40_000))
    await trio.sleep(1.0)
    size = behind.group.peers[behind.leader].state.engine.disk.used_bytes
    world._disks[behind.group.names[behind.late], "state"].capacity_bytes = int(size * 1.5)
    return behind


@pytest.mark.slow
def test_a_peer_that_has_no_room_for_two_states_drops_its_own_first() -> None:
    """Otherwise it would die of its full disk, at each start again."""

    async def body(world: SimWorld) -> None:
        behind = await behind_with_a_state(world)
        behind.group.start(behind.late)
        await behind.caught_up(5.0)
        assert behind.marks(behind.late)["state dropped for a snapshot"] == 1
        assert not behind.group._died

    simulate(body, seed=3)


@pytest.mark.medium
def test_who_has_the_end_of_the_log_and_no_state_leads_until_another_one_has_it() -> None:
    """A peer that waits for a snapshot has acknowledged an entry with the leader, which dies. The third peer lacks the
    entry, so it is not elected: the two would have no leader for ever."""

    async def body(world: SimWorld) -> None:
        behind = Behind(world, STEADY)
        group, client = behind.group, behind.client("client")
        group.start()
        leader = await group.wait_leader()
        empty, third = (leader + 1) % 3, (leader + 2) % 3
        for number in range(40):
            await do(client, Put(b"%d" % number, bytes(40_000)))
        await trio.sleep(1.0)
        group.crash(empty)
        group._damaged.add(empty)
        group.start(empty)
        state, log = group.peers[empty].node.core.state, group.peers[leader].node.core.state.log
        while state.leader is None or state.log.last != log.last:
            await trio.sleep(0.001)
        world.net.isolate(group.names[third], list(group.names.values()))
        await do(client, Put(b"last", b"acknowledged"))
        assert state.needs_snapshot
        group.crash(leader)
        world.net.rejoin(group.names[third])
        with trio.fail_after(15):
            while group.leaders() != [third]:
                await trio.sleep(0.01)
            assert state.marks["handed over for want of a state"] >= 1
            assert (await client.call(Method.GET, [b"last"], deadline_s=10.0))[1] == b"acknowledged"
            while state.needs_snapshot:
                await trio.sleep(0.01)

    simulate(body, seed=3)


class Slow:
    """A caller that has no room for an answer until `again`."""

    gone = False
    token = b""

    def __init__(self) -> None:
        self.again: Callable[[], None] | None = None

    def postpone(self, again: Callable[[], None]) -> bool:
        first, self.again = self.again is None, again
        return first


def test_a_read_that_waits_for_its_caller_is_not_answered_from_a_state_that_was_dropped() -> None:
    async def body(world: SimWorld) -> None:
        group = SimGroup(world, 0, 3, KvMachine)
        group.start()
        leader = await group.wait_leader()
        node, caller, told = group.peers[leader].node, Slow(), list[object]()
        node.when_readable(lambda view: "what it read", told.append, caller=caller)
        await trio.sleep(0.1)
        world.net.isolate(group.names[leader], list(group.names.values()))
        await trio.sleep(2.0)
        world.net.rejoin(group.names[leader])
        await trio.sleep(2.0)
        assert caller.again is not None and not told and node.snapshots.drop_state()
        caller.again()
        await trio.sleep(0.1)
        assert told == [NotLeader(node.leader())]
        assert node._reads.waiting == 0

    simulate(body, seed=3)


@pytest.mark.slow
def test_a_peer_keeps_its_state_while_no_majority_of_the_others_has_one() -> None:
    """Two peers of three are up, and one of them has no room for a second state. It waits for the third."""

    async def body(world: SimWorld) -> None:
        behind = await behind_with_a_state(world)
        group, third = behind.group, (behind.leader + 2) % 3
        world.net.isolate(group.names[third], list(group.names.values()))
        await trio.sleep(1.0)
        group.start(behind.late)
        await trio.sleep(3.0)
        assert not group._died and "state dropped for a snapshot" not in behind.marks(behind.late)
        assert behind.behind() >= 40 and group.leaders() == [behind.leader]
        world.net.rejoin(group.names[third])
        await behind.caught_up(15.0)
        assert not group._died

    simulate(body, seed=3)


@pytest.mark.slow
def test_a_peer_that_has_no_room_for_any_state_waits_until_it_has() -> None:
    async def body(world: SimWorld) -> None:
        behind = await behind_with_a_state(world)
        disk = world._disks[behind.group.names[behind.late], "state"]
        disk.capacity_bytes, enough = disk.used_bytes // 2, disk.capacity_bytes
        behind.group.start(behind.late)
        await trio.sleep(3.0)
        assert not behind.group._died and behind.behind() >= 40
        disk.capacity_bytes = enough
        await behind.caught_up(15.0)

    simulate(body, seed=3)


def test_a_peer_may_drop_its_state_if_a_majority_has_a_current_one() -> None:
    """A peer without a state, which may be dead or have no room, must not keep all others from deleting theirs."""
    played = Script()
    played.run("cluster 5\ntimeout 0\ndeliver all\ntick 0\ndeliver all\nauto off")
    core = played.core(0)
    reply = HeartbeatReply(core.state.term, core.state.commit)

    def may_drop(at: int, *heard: int) -> bool:
        for _ in range(20):
            played.now += 0.1
            for peer in heard:
                core.step(Envelope(peer, 0, reply), played.now)
        return core.may_drop_state(3, at, played.now)

    assert not may_drop(reply.match + 1, 1, 2, 3), "the others are behind the snapshot"
    core.step(Envelope(4, 0, HeartbeatReply(reply.term, reply.match, needs_snapshot=True)), played.now)
    assert not may_drop(reply.match, 1, 3), "no majority has a state"
    assert may_drop(reply.match, 1, 2, 3)


@pytest.mark.slow
def test_a_peer_keeps_its_state_if_its_log_has_what_the_snapshot_has() -> None:
    """A late reply starts a snapshot for a peer that needs none. The third peer is far behind: if this one deleted its
    state, the leader would have the only copy of acknowledged writes."""

    async def body(world: SimWorld) -> None:
        behind = await behind_with_a_state(world)
        group, client, third = behind.group, behind.client("client"), (behind.leader + 2) % 3
        group.start(behind.late)
        await behind.caught_up(5.0)
        group.crash(third)
        for number in range(40):
            await do(client, Put(b"%d" % number, b"2" * 40_000))
        await trio.sleep(1.0)
        disk = world._disks[group.names[third], "state"]
        disk.capacity_bytes, enough = disk.used_bytes // 2, disk.capacity_bytes  # it answers, and stays behind
        group.start(third)
        await trio.sleep(0.5)
        await do(client, Put(b"last", b"acknowledged"))
        node = group.peers[behind.late].node
        old = HeartbeatReply(node.core.state.term, 0, needs_snapshot=True)
        node.transport.send([Envelope(behind.late, behind.leader, old)])
        with trio.move_on_after(0.5):
            await world._until(lambda: node.core.state.needs_snapshot, 0.001)
        group.crash(behind.leader)
        disk.capacity_bytes = enough
        assert (await client.call(Method.GET, [b"0"], deadline_s=10.0))[1] == b"2" * 40_000

    simulate(body, seed=3)


@pytest.mark.medium
@pytest.mark.parametrize("times", [1.5, 3])
def test_a_peer_takes_no_snapshot_of_entries_that_it_is_saving(times: float) -> None:
    """With a small disk it would delete its state. With a large one it would keep a second copy."""

    async def body(world: SimWorld) -> None:
        behind = await behind_with_a_state(world)
        behind.group.start(behind.late)
        await trio.sleep(3.0)
        small(world, behind, times)
        peer = behind.group.peers[behind.late]
        peer.log.conditions = replace(peer.log.conditions, commit_s=(0.5, 0.5))
        await do(behind.client("client"), Put(b"last", b"acknowledged"))
        old = HeartbeatReply(peer.node.core.state.term, 0, needs_snapshot=True)
        peer.node.transport.send([Envelope(behind.late, behind.leader, old)])
        await trio.sleep(5.0)
        assert behind.marks(behind.late)["state dropped for a snapshot"] == 1 and behind.behind() == 0
        assert peer.state.engine.disk.used_bytes < 50 * 40_000

    simulate(body, seed=3)


@pytest.mark.slow
def test_a_peer_whose_disk_was_full_for_a_moment_tries_again() -> None:
    """It must not expect all later snapshots to be larger than they say, and stay without a state until it is
    restarted."""

    async def body(world: SimWorld) -> None:
        behind = await behind_with_a_state(world)
        name, filled = behind.group.names[behind.late], trio.Event()
        disk = world._disks[name, "state"]

        def fill(chunk: SnapshotChunk) -> None:
            if chunk.number == 2 and not filled.is_set():
                disk.capacity_bytes = disk.used_bytes + 100_000
                filled.set()

        small(world, behind, 1.2)
        behind.group.start(behind.late)
        watch_chunks(world, name, fill)
        await filled.wait()
        await trio.sleep(1.0)
        small(world, behind, 1.2)
        await trio.sleep(EXTRA_SPACE_AFTER_DISK_FULL_S / 2)
        assert behind.behind() >= 40, "it does not try again and again"
        await trio.sleep(EXTRA_SPACE_AFTER_DISK_FULL_S / 2 + 5)
        assert behind.behind() == 0

    simulate(body, seed=3)


def test_reading_ahead_is_bounded_and_gives_the_chunk_that_the_receiver_asks_for() -> None:
    read = []

    class Reader:
        def chunk(self, after):
            read.append(len(after))
            return bytes([len(after)]) * 10, after + b"x" if len(after) < 7 else None

    chunks = _ReadAheadCache(Reader())
    for number, reads in (0, [0, 1, 2, 3]), (0, []), (2, [4, 5]), (1, [1, 2, 3, 4]), (6, [6, 7]), (7, []):
        read.clear()
        assert chunks.take(b"x" * number)[0] == bytes([number]) * 10
        while chunks.has_room(30):
            chunks.read_next()
        assert read == reads
