"""Five accidents to practise `shardkv inspect` with. `shardkv story NAME DIR` creates one;
docs/inspecting/what-happened.md and accidents.md explain them.

Each accident happens in a simulated cluster. Then the disks of its peers are written to real directories, exactly as
the peers had committed them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from shardkv.client.api import Client
from shardkv.client.router import GroupFinder
from shardkv.errors import KvError
from shardkv.machine.group_machine import GroupMachine
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.state import Follower
from shardkv.raftlog.storage import LOG_TABLES, index_key, read_entries
from shardkv.raftlog.types import EntryKind
from shardkv.store.directory import DATA_FILE, sync_descriptor
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.presence import exists
from shardkv.store.records import add_checksum_header
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.group import SimGroup, server_name
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate

# --- damage in a directory -------------------------------------------------------------------------------------------


def flip_bit(environment: Path, table: str, key: bytes, payload: bytes) -> int:
    """Flip a bit in the middle of the record (`table`, `key`, `payload`) in the data file of the LMDB directory
    `environment`, and return the offset of the changed byte.

    Raises `LookupError` unless the record occurs exactly once in the file.
    """
    file = environment / DATA_FILE
    record = add_checksum_header(table, key, payload)
    data = file.read_bytes()
    if data.count(record) != 1:
        raise LookupError(f"{file} has the record {data.count(record)} times, not once")
    at = data.index(record) + len(record) // 2
    with file.open("r+b") as stream:
        stream.seek(at)
        stream.write(bytes([data[at] ^ 0x10]))
        stream.flush()
        sync_descriptor(stream.fileno())
    return at


# --- the cluster -----------------------------------------------------------------------------------------------------

AFFECTED_GID = 1
PEER_NUMBERS = range(3)


@dataclass(frozen=True, slots=True)
class Accident:
    """A scripted accident. `play` makes it happen in a simulated cluster, and `damage` modifies the written directories
    afterwards.

    With this `seed`, the first elections are won by the same peers as on the pages in docs/inspecting.
    """

    title: str
    play: Callable[[SimWorld, SimCluster], Awaitable[None]]
    damage: Callable[[Path], None] = lambda folder: None
    seed: int = 1


def simulate_story_to_disks(name: str, folder: Path) -> list[Path]:
    """Simulate the accident `name`, write the peers' directories into the new `folder`, and return them. Raises
    `KeyError` if there is no such accident, and `FileExistsError`."""
    story = STORIES[name]
    if exists(folder):
        raise FileExistsError(f"{folder} exists already")

    async def body(world: SimWorld) -> list[Path]:
        cluster = SimCluster(world, controllers=3, replicas=3, shards=4, service=True, limits=STORY_NODE_LIMITS)
        for gid in (1, 2):
            cluster.start_group(gid)
        cluster.store.start()
        await cluster.controller_client().init({1: cluster._servers(1), 2: cluster._servers(2)}, deadline_s=30.0)
        await put_keys(cluster, "morning", 20)
        await trio.sleep(1.0)
        await story.play(world, cluster)
        return write_directories(cluster._raft_groups(), folder)

    made = simulate(body, seed=story.seed)
    story.damage(folder)
    return made


STORY_NODE_LIMITS = NodeLimits(batch_operations=1, flush_idle_s=0.1)
"""The peers' limits in a story. Each operation gets its own entry, and its effect is flushed to the state soon, so that
the logs are easy to read."""


async def put_keys(cluster: SimCluster, prefix: str, count: int, deadline_s: float = 10.0) -> int:
    """Put `prefix-0`, `prefix-1` and so on, one after another. Returns how many were acknowledged."""
    return await _put_keys_with(cluster.client(deadline_s=deadline_s), prefix, count)


async def _put_keys_with(client: Client, prefix: str, count: int) -> int:
    acknowledged = 0
    for number in range(count):
        with suppress(KvError):
            await client.put(f"{prefix}-{number}", b"value %d" % number)
            acknowledged += 1
    return acknowledged


async def _warm_up_client(client: Client) -> None:
    """Make `client` send in advance the requests that precede its first write to each shard. A leader without a
    majority would not answer them later."""
    assert client._session is not None
    for shard in range(await client._shards(None)):
        finder = GroupFinder(client._router, shard)
        await client._session.of(await finder.start()).enter(finder, urgent=False)


def host_names(gid: int = AFFECTED_GID) -> list[str]:
    """Return the host names of the three peers of group `gid`."""
    return [server_name(gid, peer) for peer in PEER_NUMBERS]


def isolate_peer(world: SimWorld, name: str) -> None:
    """Cut a peer off from everybody, in both directions."""
    world.net.isolate(name, [other for other in world.net.hosts if other != name])


def delay_candidacy(group: SimGroup, peer: int) -> None:
    """Keep resetting the election timer of `peer` until its term or role changes, so that another peer wins the next
    election, as docs/inspecting describes it."""
    node = group.peers[peer].node
    state = node.core.state
    term = state.term

    async def wait() -> None:
        while state.term == term and isinstance(state.role, Follower):
            state.reset_election_timer(node.clock())
            await trio.sleep(0.05)

    group._world._nursery.start_soon(wait)


def crash_all_peers(cluster: SimCluster) -> None:
    """Crash all peers of `cluster` at the same time."""
    for group in (cluster.store, *cluster._groups.values()):
        group.crash()


async def wait_until(holds: Callable[[], bool], within_s: float = 20.0) -> None:
    """Wait until `holds` is true. Raises `trio.TooSlowError`."""
    with trio.fail_after(within_s):
        while not holds():
            await trio.sleep(0.001)


# --- a lost vote -----------------------------------------------------------------------------------------------------


async def play_lost_vote(world: SimWorld, cluster: SimCluster) -> None:
    """Play the accident "lost-vote": a peer votes, its directory is replaced by an older copy, and it votes again in
    the same term.

    So there are two leaders in one term, and both acknowledge writes at the same positions.
    """
    group = cluster.group(AFFECTED_GID)
    old = await group.wait_leader()
    others = [peer for peer in PEER_NUMBERS if peer != old]
    backup = {place: disk.copy() for place, disk in world._disks.items() if place[0] in host_names()}
    isolate_peer(world, group.names[old])
    delay_candidacy(group, others[1])
    await wait_until(lambda: any(peer in group.leaders() for peer in others))
    await put_keys(cluster, "noon", 8)
    await wait_until(lambda: old not in group.leaders())
    second = next(peer for peer in others if peer in group.leaders())
    voter = next(peer for peer in others if peer != second)
    group.crash(voter)
    world._disks |= {place: disk for place, disk in backup.items() if place[0] == group.names[voter]}
    group.start(voter)
    world.net.rejoin(group.names[old])
    isolate_peer(world, group.names[second])
    delay_candidacy(group, old)
    await wait_until(lambda: any(peer in group.leaders() for peer in (old, voter)))
    await put_keys(cluster, "evening", 8)
    crash_all_peers(cluster)


# --- a full disk -----------------------------------------------------------------------------------------------------


async def play_full_disk(world: SimWorld, cluster: SimCluster) -> None:
    """Play the accident "full-disk": two peers of a group run out of disk space.

    Puts are refused until there is space again, although the leader has space. Deletes are still accepted.
    """
    group = cluster.group(AFFECTED_GID)
    leader = await group.wait_leader()
    short = [peer for peer in PEER_NUMBERS if peer != leader]
    for peer in short:
        group.peers[peer].node.no_space = True
    await trio.sleep(0.5)
    await put_keys(cluster, "refused", 4, deadline_s=0.5)
    client = cluster.client()
    for number in range(10):
        await client.delete(f"morning-{number}")
    group.peers[short[0]].node.no_space = False
    await trio.sleep(0.5)
    await put_keys(cluster, "evening", 6)
    await trio.sleep(0.5)
    crash_all_peers(cluster)


# --- a partitioned leader --------------------------------------------------------------------------------------------


async def play_partitioned_leader(world: SimWorld, cluster: SimCluster) -> None:
    """Play the accident "partitioned-leader": the leader cannot reach its group, but its clients can reach it.

    It accepts writes that it can never commit, while the others elect a new leader. Then the power fails.
    """
    group = cluster.group(AFFECTED_GID)
    old = await group.wait_leader()
    others = [peer for peer in PEER_NUMBERS if peer != old]
    client = cluster.client(deadline_s=0.1)
    await _warm_up_client(client)
    for peer in others:
        world.net.block(group.names[old], group.names[peer])
        world.net.block(group.names[peer], group.names[old])
    delay_candidacy(group, others[1])
    await _put_keys_with(client, "lost", 4)
    await wait_until(lambda: any(peer in group.leaders() for peer in others))
    await put_keys(cluster, "evening", 10)
    await trio.sleep(0.5)
    crash_all_peers(cluster)


# --- a controller killed in a move -----------------------------------------------------------------------------------


async def play_killed_in_a_move(world: SimWorld, cluster: SimCluster) -> None:
    """Play the accident "killed-in-a-move": group 2 leaves, and once it has frozen a shard, group 1, which should get
    its shards, is cut off from the controllers. Then the power fails."""
    source = cluster.group(2)
    leader = source.peers[await source.wait_leader()]
    assert isinstance(leader.machine, GroupMachine)
    machine, node = leader.machine, leader.node
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_leave_group, cluster)
        await wait_until(lambda: any(shard.state == "frozen" for shard in machine.shard_table(node.rsm.view)))
        for controller in host_names(0):
            for server in host_names(1):
                world.net.block(controller, server)
        await trio.sleep(1.0)
        crash_all_peers(cluster)
        nursery.cancel_scope.cancel()


async def _leave_group(cluster: SimCluster) -> None:
    with suppress(KvError):
        await cluster.controller_client().leave([2], deadline_s=30.0)


# --- a flipped bit ---------------------------------------------------------------------------------------------------


async def run_without_faults(world: SimWorld, cluster: SimCluster) -> None:
    """Write some keys without any fault, and crash all peers. This is for an accident whose damage is done to the disk
    afterwards."""
    await put_keys(cluster, "evening", 10)
    await trio.sleep(1.0)
    crash_all_peers(cluster)


def corrupt_last_put(folder: Path) -> None:
    """Flip a bit in a log entry of one peer: the last put."""
    environment = folder / server_name(AFFECTED_GID, 2) / "log"
    engine = LmdbEngine.open_readonly(environment, LOG_TABLES)
    try:
        with engine.read() as txn:
            entry = [entry for entry in read_entries(txn) if entry.kind is EntryKind.COMMAND][-1]
            key = index_key(entry.id.index)
            payload = txn.get("entries", key)
    finally:
        engine.close()
    assert payload is not None
    flip_bit(environment, "entries", key, payload)


STORIES = {
    "lost-vote": Accident("a directory is put back from an old copy, and with it a vote", play_lost_vote, seed=39),
    "full-disk": Accident("two of three disks fill up, and are cleared", play_full_disk),
    "partitioned-leader": Accident(
        "a leader is cut off from its group, and goes on taking writes", play_partitioned_leader, seed=5
    ),
    "killed-in-a-move": Accident("the power fails while shards move", play_killed_in_a_move),
    "flipped-bit": Accident("a bit of a log entry flips on one disk", run_without_faults, corrupt_last_put),
}
"""The accidents by name."""
