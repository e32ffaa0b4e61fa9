"""All faults of the simulation.

To add one, write a function with `@register_fault(name, weight)` above it. Its arguments are the nemesis (which knows
which peers a fault may hit), its own random generator, and roughly how many seconds the fault should last. It causes
the fault, waits, and ends it. It returns whether the fault happened. Seeds that do not get the new fault stay as they
were.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random

import trio

from shardkv.ctrler.routing import read_routing
from shardkv.errors import KvError
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.shards import State
from shardkv.raftlog.integrity import Scrub
from shardkv.raftlog.node import Node
from shardkv.raftlog.state import Leader
from shardkv.raftlog.types import VotingMode
from shardkv.store.engine import EngineFenced
from shardkv.store.memory_engine import MemoryDisk
from shardkv.tools.common.cuts import (
    ISOLATE_PEER_CUT,
    MINORITY_CUT,
    ONE_WAY_CUT,
    RANDOM_SPLIT_CUT,
    RING_CUT,
    Link,
    links_between,
)
from shardkv.tools.simulate.config_changes import RandomReconfigurer
from shardkv.tools.simulate.disk_rollback import DiskRollback
from shardkv.tools.simulate.nemesis import GroupAndPeer, Nemesis, SimFault
from shardkv.tools.simulate.parameters import draw_parameters
from shardkv.tools.testkit.sim_cluster.cluster import SimKvServer
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.tcp import TcpNetwork
from shardkv.tools.testkit.sim_cluster.world import sub_rng

FAULT_SEED_SHARE = 0.35
"""The probability that a given kind of fault is enabled in a seed that allows it. Some bugs show only when other faults
are absent."""

FAULTS: dict[str, SimFault] = {}
"""All faults, by name."""

FaultAction = Callable[[Nemesis, Random, float], Awaitable[bool]]


def register_fault(name: str, weight: float, *, tcp: bool = False) -> Callable[[FaultAction], FaultAction]:
    """Return a decorator that adds a function to `FAULTS` under `name`. See `SimFault` for `weight` and `tcp`."""

    def enter(act: FaultAction) -> FaultAction:
        assert name not in FAULTS, name
        FAULTS[name] = SimFault(name, weight, act, tcp)
        return act

    return enter


def draw_faults(seed: int) -> list[SimFault]:
    """Return the kinds of fault that are enabled in `seed`, each with its weight randomly halved, kept or doubled."""
    found, tcp = [], draw_parameters(seed).tcp
    for one in FAULTS.values():
        rng = sub_rng(seed, "has fault", one.name)
        if rng.random() < FAULT_SEED_SHARE and (tcp or not one.tcp):
            found.append(replace(one, weight=one.weight * rng.choice((0.5, 1.0, 1.0, 2.0))))
    return found


# --- crashes and pauses ----------------------------------------------------------------------------------------------


async def crash_and_restart_peers(nemesis: Nemesis, rng: Random, seconds: float, peers: list[GroupAndPeer]) -> bool:
    """Crash `peers`, and restart them after `seconds` unless the faults have ended by then. If group 0 is a single
    server, it sometimes crashes too. Return whether the fault counts as having happened."""
    store = nemesis.cluster.store
    server = isinstance(store, SimKvServer) and rng.random() < 0.3
    if server:
        store.crash()
    for group, peer in peers:
        group.crash(peer)
    await trio.sleep(seconds)
    # If the faults have ended meanwhile, leave the peers down: the last phase decides which ones start.
    if nemesis.faults_ended:
        return True
    if server:
        store.start()
    for group, peer in peers:
        nemesis.start(group, peer)
    return bool(peers) or server


@register_fault("crash one", 3.0)
async def crash_one(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Crash a random peer."""
    return await crash_and_restart_peers(nemesis, rng, seconds, nemesis.random_peers(rng))


@register_fault("crash a leader", 3.0)
async def crash_a_leader(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Crash the leader of a random group."""
    return await crash_and_restart_peers(nemesis, rng, seconds, nemesis.leader(rng))


@register_fault("cut the power of a leader", 1.5)
async def crash_a_leader_silently(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Crash a leader so that no connection is closed: its followers notice only that it is silent."""
    peers = nemesis.leader(rng)
    for group, peer in peers:
        group.peers[peer].host._powered = False
    return await crash_and_restart_peers(nemesis, rng, seconds, peers)


@register_fault("restart with the other lease setting", 1.0)
async def toggle_lease_reads(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Crash a peer, often a leader, and restart it with the opposite setting of lease reads."""
    peers = nemesis.leader(rng) if rng.random() < 0.5 else nemesis.random_peers(rng)
    for group, peer in peers:
        group._other_lease ^= {peer}
    return await crash_and_restart_peers(nemesis, rng, seconds * rng.choice((0.0, 1.0)), peers)


@register_fault("crash a majority", 1.0)
async def crash_a_majority(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Crash a majority of a group."""
    return await crash_and_restart_peers(nemesis, rng, seconds, nemesis.random_majority(rng))


@register_fault("crash all", 0.6)
async def crash_all(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Crash all peers of a group, or of all groups."""
    groups = nemesis.groups() if rng.random() < 0.5 else [nemesis.group(rng)]
    return await crash_and_restart_peers(
        nemesis, rng, seconds, [(group, peer) for group in groups for peer in sorted(group.peers)]
    )


@register_fault("crash new leaders", 2.0)
async def crash_new_leaders(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """In one group, crash each new leader soon after its election (figure 8 of the paper). Its first entries may have
    reached some of the other peers, or none."""
    group = nemesis.group(rng)
    known = _claimed_leaders(group)

    async def soon(peer: int) -> None:
        await trio.sleep(rng.expovariate(1 / 0.05))
        await crash_and_restart_peers(nemesis, rng, rng.expovariate(1 / 0.3), [(group, peer)])

    before = len(known)
    async with trio.open_nursery() as nursery:
        with trio.move_on_after(2 * seconds):
            while not nemesis.faults_ended:
                await nemesis.world._until(lambda: nemesis.faults_ended or not _claimed_leaders(group) <= known, 0.005)
                for peer, term in sorted(_claimed_leaders(group) - known):
                    known.add((peer, term))
                    nursery.start_soon(soon, peer)
    return len(known) > before


def _claimed_leaders(group: SimGroup) -> set[tuple[int, int]]:
    """Return (peer, term) for each peer of `group` that believes it is the leader."""
    return {(peer, group.peers[peer].node.core.state.term) for peer in group.leaders()}


@register_fault("crash at a commit", 3.0)
async def crash_at_a_commit(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Crash a peer right after a commit, before anything else happens. Either one peer at any commit, or peers that
    are installing a snapshot at one of its three commits."""
    group = nemesis.group(rng)
    installs = rng.random() < 0.5
    chosen = sorted(group.peers) if installs else [peer for _, peer in nemesis.random_peers(rng, 1, group)]
    writers = [(peer, writer) for peer in chosen for writer in (group.peers[peer].log, group.peers[peer].state)]
    died: list[int] = []
    one_died = trio.Event()

    def struck(peer: int, step: str) -> None:
        alive = group.peers.get(peer)
        # Skip half of an install's commits, or the crash would always come at the first of the three.
        if alive is None or (installs and (alive.node.core.state.installing is None or rng.random() < 0.5)):
            return
        died.append(peer)
        one_died.set()
        nemesis.count_event(f"crash at a commit: {step}")
        group.crash(peer)

    for peer, writer in writers:
        writer.trap = partial(struck, peer)
    try:
        # Snapshots are installed far more rarely than entries are committed, so wait longer for one.
        with trio.move_on_after(seconds + (5.0 if installs else 1.0)):
            await one_died.wait()
    finally:
        for _, writer in writers:
            writer.trap = None
    await trio.sleep(rng.expovariate(1 / 0.3))
    for peer in died:
        nemesis.start(group, peer)
    return bool(died)


async def pause_peers(nemesis: Nemesis, seconds: float, peers: list[GroupAndPeer]) -> bool:
    """Pause these peers, like SIGSTOP."""
    hosts = [group.peers[peer].host for group, peer in peers]
    for host in hosts:
        host.pause()
    with nemesis.recording_fault("pause", [(host.name, "paused") for host in hosts]):
        await trio.sleep(seconds)
    for host in hosts:
        host.resume()
    return bool(hosts)


@register_fault("pause", 2.0)
async def pause_one(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Pause a random peer."""
    return await pause_peers(nemesis, seconds, nemesis.random_peers(rng))


@register_fault("pause a leader", 2.0)
async def pause_a_leader(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Pause the leader of a random group."""
    return await pause_peers(nemesis, seconds, nemesis.leader(rng))


@register_fault("pause a leader that waits for answers", 3.0)
async def pause_in_heartbeat_round(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Pause a leader while it waits for answers to its heartbeats, just long enough that another peer may be elected.
    When it continues, it finds the old answers and could believe that it still leads."""
    for group, peer in nemesis.leader(rng):
        node = group.peers[peer].node

        def asked(node: Node = node) -> bool:
            role = node.core.state.role
            return isinstance(role, Leader) and max(role.context_sent.values(), default=0.0) > node.clock() - 0.002

        with trio.move_on_after(2 * group._config.heartbeat_s) as waiting:
            await nemesis.world._until(asked, 0.001)
        # The leader may have sent nothing in time, or another fault may have crashed it meanwhile.
        if not waiting.cancelled_caught and peer in group.peers:
            pause_s = group._config.election_max_s - rng.uniform(1.0, 1.2) * group._config.heartbeat_s
            return await pause_peers(nemesis, pause_s, [(group, peer)])
    return False


@register_fault("set a wall clock", 1.0)
async def set_a_wall_clock(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Set the wall clock of a random host wrong by up to about a year, and do not set it back. Safety must not depend
    on wall clocks."""
    name = rng.choice(sorted(nemesis.world.net.hosts))
    nemesis.world.wall_offsets_s[name] = rng.uniform(-3e7, 3e7)
    return True


# --- the network -----------------------------------------------------------------------------------------------------


@register_fault("isolate a leader", 3.0)
async def isolate_a_leader(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Cut a leader off from its group, or from everybody."""
    links = {link for group, peer in nemesis.leader(rng) for link in ISOLATE_PEER_CUT.draw(group._hosts(peer), rng)}
    return await nemesis.cut(seconds, links)


def _choose_follower_hosts(group: SimGroup, leader: int, rng: Random) -> list[str]:
    """Return the host names of the running followers of `leader`: all of them half of the time, and otherwise a random
    subset."""
    names = [group.names[peer] for peer in sorted(group.peers) if peer != leader]
    return names if rng.random() < 0.5 else rng.sample(names, rng.randint(0, len(names)))


@register_fault("break connections to a leader", 1.5)
async def break_connections(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Break some followers' connections to a leader, which stays up and accepts their new dials."""
    for group, leader in nemesis.leader(rng):
        names = _choose_follower_hosts(group, leader, rng)
        for name in names:
            nemesis.world.net._break(name, group.names[leader])
        return bool(names)
    return False


@register_fault("refuse dials to a leader", 2.0)
async def refuse_dials(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Let a firewall reject some followers' connections to a leader. To them it looks killed, but it is up, and clients
    reach it. This does nothing over TCP, because the simulated sockets have no firewall."""
    for group, leader in [] if nemesis.params.tcp else nemesis.leader(rng):
        names, target = _choose_follower_hosts(group, leader, rng), group.names[leader]
        affected = [(name, f"its dials to {target} are refused") for name in names]
        with nemesis.world.net._firewall_rejecting(names, target), nemesis.recording_fault("cut", affected):
            await trio.sleep(seconds)
        return bool(names)
    return False


@register_fault("leave a leader with a minority", 2.0)
async def partition_leader_into_minority(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Cut a leader and a minority of its group off from the rest. The rest may elect another leader."""
    for group, peer in nemesis.leader(rng):
        links = MINORITY_CUT.draw(group._hosts(peer), rng)
        # The cut must last long enough for the other side to elect a leader.
        return await nemesis.cut(seconds + 2 * group._config.election_max_s, links)
    return False


@register_fault("strand a leader", 2.0)
async def isolate_leader_past_compaction(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Cut a leader off from its group, but not from the clients. The others elect a new leader, which compacts its
    log up to its first entry. Then the network is repaired. The old leader has entries exactly where the snapshot
    of the new one ends."""
    for group, old in nemesis.leader(rng):
        name = group.names[old]
        if len(group.names) < 3:
            return False
        others = [other for other in group.names.values() if other != name]
        cuts = links_between([name, *nemesis.clients()], others)
        over = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(nemesis.cut, seconds + 3.0, cuts, over)
            while not over.is_set():
                await trio.sleep(0.02)
                new = next((group.peers[peer].node for peer in group.leaders() if peer != old), None)
                if new is not None and await _compact_to_current_term(nemesis, new):
                    over.set()
        return True
    return False


async def _compact_to_current_term(nemesis: Nemesis, node: Node) -> bool:
    """Compact the log of the leader `node` as far as possible. Return whether the compacted part includes the first
    entry of its term."""
    with nemesis.compacting(node):
        node.maintenance.compact()  # this compacts what is on disk already
        await trio.sleep(0.02)
    role, base = node.core.state.role, node.core.state.log.base
    return isinstance(role, Leader) and base.index >= role.term_start


@register_fault("overthrow a leader while it saves", 2.0)
async def depose_leader_during_save(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Cut a leader with a slow disk off from its group, but not from the clients, until there is another leader. The
    new leader overwrites entries that the old one is still saving."""
    for group, old in nemesis.leader(rng):
        if len(group.names) < 3:
            return False
        writer = group.peers[old].log
        writer.conditions = replace(writer.conditions, stall=1.0, stall_s=(0.3, 0.9))
        over = trio.Event()
        async with trio.open_nursery() as nursery:
            cuts = links_between([group.names[old]], group.names.values())
            nursery.start_soon(nemesis.cut, seconds + 3.0, cuts, over)
            await nemesis.world._until(partial(_is_deposed, group, old, over), 0.01)
            over.set()
        await trio.sleep(0.5)
        writer.conditions = nemesis.params.disk
        return True
    return False


def _is_deposed(group: SimGroup, old: int, over: trio.Event) -> bool:
    return over.is_set() or any(peer != old for peer in group.leaders())


@register_fault("split", 2.0)
async def partition_in_two(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Divide all hosts into two sides."""
    return await nemesis.cut(seconds, RANDOM_SPLIT_CUT.draw(nemesis.groups()[0]._hosts(), rng))


@register_fault("ring", 1.0)
async def ring_partition(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Let each peer of a group reach a different majority."""
    return await nemesis.cut(seconds, RING_CUT.draw(nemesis.group(rng)._hosts(), rng))


@register_fault("one-way cut", 2.0)
async def one_way_cut(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Cut a random peer's links in one direction: it does not hear its group, or its group does not hear it."""
    group = nemesis.group(rng)
    peer = rng.choice(list(group.names))
    return await nemesis.cut(seconds, ONE_WAY_CUT.draw(group._hosts(peer), rng))


@register_fault("cut a group from another", 1.5)
async def cut_off_a_group(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Cut a group off from another one, or from the clients."""
    groups = nemesis.groups()
    one = rng.choice(groups)
    other = rng.choice([*(list(group.names.values()) for group in groups if group is not one), nemesis.clients()])
    return await nemesis.cut(seconds, links_between(one.names.values(), other))


@register_fault("bad link", 2.0)
async def degrade_a_link(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Make one link between two peers lose and delay many messages, in one direction or both."""
    net, names = nemesis.world.net, list(nemesis.group(rng).names.values())
    if len(names) < 2:
        return False
    a, b = rng.sample(names, 2)
    bad = replace(net.conditions, request_loss=0.5, reply_loss=0.5, delay_s=(0.01, 0.3))
    links = [(a, b), (b, a)][: rng.randint(1, 2)]
    for link in links:
        net.links[link] = bad
    await trio.sleep(seconds)
    for link in links:
        net.links.pop(link, None)
    return True


def _choose_peer_links(nemesis: Nemesis, rng: Random) -> tuple[TcpNetwork, list[Link]]:
    """Choose a peer, often a leader, and return the network and the links to that peer, from it, or both."""
    net, peers = nemesis.world.net, nemesis.leader(rng) if rng.random() < 0.6 else nemesis.random_peers(rng)
    assert isinstance(net, TcpNetwork)
    names, ends = [group.names[peer] for group, peer in peers], rng.choice(((0,), (1,), (0, 1)))
    return net, sorted(link for link in links_between(names, net.hosts) if any(link[end] in names for end in ends))


@register_fault("narrow links", 1.5, tcp=True)
async def throttle_links(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Limit the bandwidth of one peer's links, so that bytes queue up on them."""
    net, links = _choose_peer_links(nemesis, rng)
    net._bandwidths.update(dict.fromkeys(links, rng.choice((5_000, 50_000, 250_000))))
    try:
        await trio.sleep(2 * seconds)
    finally:
        for link in links:
            net._bandwidths.pop(link, None)
    return bool(links)


@register_fault("swallowing connections", 0.7, tcp=True)
async def blackhole_connections(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Make one peer's connections silently drop all data, as behind a hung proxy. At the end, reset all of them."""
    net, links = _choose_peer_links(nemesis, rng)
    for link in links:
        net.wire.net._blackhole(*link)
    try:
        await trio.sleep(seconds + rng.choice((0.0, 6.0)))
    finally:
        for source, target in sorted({*links, *(link[::-1] for link in links)}):
            net._break(source, target)
    return bool(links)


# --- disks -----------------------------------------------------------------------------------------------------------


async def degrade_a_disk(
    nemesis: Nemesis, rng: Random, seconds: float, text: str, *, stall: float = 0.0, error: float = 0.0
) -> bool:
    """Degrade the disk of one peer, often a leader, for `seconds`. `stall` and `error` are the shares of commits that
    stall or fail; if all stall, the disk hangs. `text` labels the fault in the timeline."""
    peers = nemesis.leader(rng) if rng.random() < 0.5 else nemesis.random_peers(rng)
    writers = [writer for group, peer in peers for writer in (group.peers[peer].log, group.peers[peer].state)]
    for writer in writers:
        # A hang must outlast the 5 s of `storage_stall_s`, after which a peer ends itself.
        stall_s = (6.0, 9.0) if stall == 1.0 else (0.05, 1.0)
        writer.conditions = replace(writer.conditions, stall=stall, error=error, stall_s=stall_s)
    with nemesis.recording_fault("disk", [(group.names[peer], text) for group, peer in peers]):
        await trio.sleep(seconds)
    for writer in writers:
        writer.conditions = nemesis.params.disk
    return bool(writers)


@register_fault("disk stalls", 2.0)
async def disk_stalls(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Make some commits of one peer take up to a second longer."""
    return await degrade_a_disk(nemesis, rng, seconds, "the disk stalls", stall=0.2)


@register_fault("disk hangs", 0.4)
async def disk_hangs(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Make one peer's disk hang for so long that the peer ends itself."""
    return await degrade_a_disk(nemesis, rng, seconds, "the disk hangs", stall=1.0)


@register_fault("slow state", 0.7, tcp=True)
async def slow_state_commits(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Make the commits of a leader's `state/` take seconds, while its log keeps its usual speed."""
    slow = [group.peers[peer] for group, peer in nemesis.leader(rng)]
    for alive in slow:
        alive.state.conditions = replace(alive.state.conditions, stall=1.0, stall_s=(2.0, 4.0))
    with nemesis.recording_fault("disk", [(alive.host.name, "state/ is slow") for alive in slow]):
        await trio.sleep(seconds)
    for alive in slow:
        alive.state.conditions = nemesis.params.disk
    return bool(slow)


@register_fault("disk errors", 1.0)
async def disk_errors(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Make some commits of one peer fail, which ends the peer."""
    return await degrade_a_disk(nemesis, rng, seconds, "the disk fails", error=0.2)


@register_fault("no space", 0.7)
async def fill_disks(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Make the disk of a leader, or the disks of a majority, nearly full. Half of the time another program then takes
    the remaining space."""
    peers = nemesis.random_majority(rng) if rng.random() < 0.5 else nemesis.leader(rng)
    # Drop the replies first, so that clients retry applied writes while the disk is full.
    if peers and rng.random() < 0.5:
        answers = {(name, client) for name in peers[0][0].names.values() for client in nemesis.clients()}
        await nemesis.cut(rng.uniform(0.1, 0.5), answers)
    # Another fault may have crashed some of them during the cut.
    full = [group.peers[peer] for group, peer in peers if peer in group.peers]
    taken = rng.random() < 0.5
    for alive in full:
        alive.node.no_space = True
        if taken:
            nemesis.count_event("a disk filled by another program")
            alive._fill_disk(rng.choice((0, rng.randrange(30))))
    with nemesis.recording_fault("disk", [(alive.host.name, "the disk is full") for alive in full]):
        await trio.sleep(seconds)
    for alive in full:
        alive._fill_disk(None)
    return bool(full)


def flip_a_bit(disk: MemoryDisk, rng: Random, *, often_the_last: bool = False) -> str | None:
    """Flip a bit in a random record of `disk`. Return the name of its table, or None if there are no records.
    `often_the_last` favours a table's last record."""
    tables = [name for name, table in sorted(disk.tables.items()) if table.keys]
    if not tables:
        return None
    table = rng.choice(tables)
    keys = disk.tables[table].keys
    disk.corrupt(table, keys[-1] if often_the_last and rng.random() < 0.3 else rng.choice(keys))
    return table


@register_fault("corrupt a record", 0.5)
async def corrupt_a_record(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Flip a bit in a record of a peer. The peer counts as lost, and must notice the damage before it says anything
    wrong."""
    for group, peer in nemesis.random_peers(rng):
        name = group.names[peer]
        disks = [disk for (host, _), disk in sorted(nemesis.world._disks.items()) if host == name]
        # The group must keep a majority of sound peers, or acknowledged writes could really be lost.
        if not nemesis.has_quorum_without(group, name) or flip_a_bit(rng.choice(disks), rng) is None:
            return False
        nemesis.lost.add(name)
        await trio.sleep(seconds)
        group.crash(peer)
        found = nemesis.start(group, peer, although_lost=True)
        nemesis.count_event("corruption found at start" if found else "corruption not read at start")
        return True
    return False


@register_fault("lose a disk", 0.5)
async def lose_a_disk(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Crash a peer and delete its disk. It has forgotten its votes and entries, so its attempt to restart must be
    refused."""
    for group, peer in nemesis.random_peers(rng):
        name = group.names[peer]
        if nemesis.is_lost_or_damaged(name) or not nemesis.has_quorum_without(group, name):
            return False
        nemesis.lost.add(name)
        group.crash(peer)
        for place in [place for place in nemesis.world._disks if place[0] == name]:
            del nemesis.world._disks[place]
        await trio.sleep(seconds)
        nemesis.start(group, peer, although_lost=True)
        return True
    return False


@register_fault("make a new peer on an emptied disk", 1.0)
async def make_a_new_peer_on_an_emptied_disk(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Crash a peer, delete its disk, and start it as `serve --new` does. Its group already knows the peer, so the new
    one must exit."""
    for group, peer in nemesis.random_peers(rng):
        name = group.names[peer]
        if nemesis.is_lost_or_damaged(name) or not nemesis.has_quorum_without(group, name):
            return False
        nemesis.lost.add(name)
        group.crash(peer)
        await trio.sleep(seconds)
        # Once the faults are over, only the last phase starts peers.
        if not nemesis.faults_ended:
            group._start_new(peer)
        return True
    return False


# --- disks that the group repairs ------------------------------------------------------------------------------------
# Such a peer must always start again, and is fully checked once it is repaired. The other peers of its group must be a
# majority: if more disks are damaged at once, acknowledged data may really be lost.


def _reserve_peer_to_damage(nemesis: Nemesis, rng: Random) -> GroupAndPeer | None:
    for group, peer in nemesis.random_peers(rng):
        name = group.names[peer]
        if name not in nemesis.damaged and nemesis.has_quorum_without(group, name):
            nemesis.damaged.add(name)
            return group, peer
    return None


@register_fault("heal a record", 2.0)
async def corrupt_and_repair_record(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Flip a bit on a peer's disk, and wait until the peer is repaired. It finds the damage in a scrub, at a restart,
    or when it reads the record."""
    chosen = _reserve_peer_to_damage(nemesis, rng)
    if chosen is None:
        return False
    group, peer = chosen
    if rng.random() < 0.3 and await corrupt_entry_of_bare_majority(nemesis, group, peer, seconds):
        await _wait_until_repaired(nemesis, group, peer)
        nemesis.count_event("healed: log/entries, in need")
        return True
    kind = rng.choice(("log", "log", "state"))
    table = flip_a_bit(nemesis.world._disks[group.names[peer], kind], rng, often_the_last=True) or ""
    way = rng.choice(("scrub", "crash", "nobody looks"))
    if way == "scrub":
        _passes_scrub(group, peer)
    await trio.sleep(seconds)
    if way == "crash":
        group.crash(peer)
        await trio.sleep(rng.expovariate(1 / 0.3))
        nemesis.start(group, peer)
    await _wait_until_repaired(nemesis, group, peer)
    nemesis.count_event(f"healed: {kind}/{table.partition('@')[0]}, {way}")
    return True


async def corrupt_entry_of_bare_majority(nemesis: Nemesis, group: SimGroup, peer: int, seconds: float) -> bool:
    """Damage the last entry when it is needed most: a bare majority has it, and the leader of that majority crashes.
    The remaining peers are a majority, but must not elect a leader without this entry."""
    leaders = [leader for leader in group.leaders() if leader != peer]
    others = [other for other in sorted(group.peers) if other != peer and other not in leaders]
    behind = [group.names[other] for other in others[: len(group.names) - group._membership.quorum]]
    if not leaders or not behind:
        return False
    with nemesis.world.cut(links_between(behind, [name for name in group.names.values() if name not in behind])):
        await trio.sleep(seconds)
        group.crash(peer, *leaders)
        log = nemesis.world._disks[group.names[peer], "log"]
        if keys := log.tables["entries"].keys:
            log.corrupt("entries", keys[-1])
    nemesis.start(group, peer)
    # Keep the old leader down for several election timeouts, so that the others have the chance to elect wrongly.
    await trio.sleep(seconds + 4 * group._config.election_max_s)
    for leader in leaders:
        nemesis.start(group, leader)
    return True


def _passes_scrub(group: SimGroup, peer: int) -> bool:
    """Scrub the whole disk of `peer`, and return True if the peer is up and no damage was found. A peer whose state is
    damaged exits and restarts."""
    alive = group.peers.get(peer)
    if alive is None:
        return False
    scrub = Scrub(alive.node, None)
    try:
        scrub.scrub_all()
    except EngineFenced:
        return False
    return scrub.found == 0


async def _wait_until_repaired(nemesis: Nemesis, group: SimGroup, peer: int) -> None:
    """Wait until the peer counts as a voter, has its state, and has no damage on its disk."""
    while True:
        await trio.sleep(0.2)
        alive = group.peers.get(peer)
        if alive is None:
            continue
        state = alive.node.core.state
        if state.mode is VotingMode.RECOVERING:
            nemesis.count_event("healing: recovering")
        elif state.needs_snapshot:
            nemesis.count_event("healing: waits for a snapshot")
        elif _passes_scrub(group, peer):
            nemesis.damaged.discard(group.names[peer])
            return


@register_fault("replace a disk", 1.0)
async def replace_a_disk(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Delete a peer's disk, and have its group admit a replacement. If the group cannot do so in time, the peer counts
    as lost."""
    chosen = _reserve_peer_to_damage(nemesis, rng)
    if chosen is None:
        return False
    group, peer = chosen
    name = group.names[peer]
    # Keep other faults from restarting the peer before it is replaced.
    nemesis.away.add(name)
    group.crash(peer)
    await trio.sleep(seconds)
    taken = await group._replace(peer)
    nemesis.away.discard(name)
    if not taken:
        nemesis.lost.add(name)
        return False
    await _wait_until_repaired(nemesis, group, peer)
    return True


@register_fault("put back to an old copy", 2.0)
async def roll_back_a_disk(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Copy the disks of a peer, and later start it from the copy. See `DiskRollback`."""
    chosen = _reserve_peer_to_damage(nemesis, rng)
    if chosen is None:
        return False
    group, peer = chosen
    if peer in group.leaders():  # depose it first, so that its copy has entries that never commit
        await nemesis.cut(3 * group._config.election_max_s, links_between([group.names[peer]], group.names.values()))
    copy = DiskRollback(nemesis, group, peer)
    await trio.sleep(0.2 + seconds)
    if not await copy.roll_back():
        nemesis.damaged.discard(group.names[peer])
        return False
    await _wait_until_repaired(nemesis, group, peer)
    copy.mark_caught_up()
    return True


# --- what a group does itself ----------------------------------------------------------------------------------------


@register_fault("transfer leadership", 2.0)
async def transfer_leadership(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Ask a leader to hand over to any peer, which may be down."""
    for group, peer in nemesis.leader(rng):
        node = group.peers[peer].node
        return node.core.transfer(rng.choice(sorted(group.names)), node.clock())
    return False


@register_fault("compact", 2.0)
async def compact_a_leaders_log(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Compact the log of a leader completely for a while, so that peers that are behind need a snapshot."""
    for group, peer in nemesis.leader(rng):
        with nemesis.compacting(group.peers[peer].node):
            await trio.sleep(seconds)
        return True
    return False


# --- controllers -----------------------------------------------------------------------------------------------------


def _client_side_reconfigurers(nemesis: Nemesis) -> dict[str, RandomReconfigurer]:
    """Return the reconfigurers whose controller is running on a client's host, by host name."""
    controllers = [(changer.controller, changer) for changer in nemesis.reconfigurers]
    return {found.host.name: changer for found, changer in controllers if found is not None and found.host.alive}


@register_fault("crash a controller", 1.5)
async def crash_a_controller(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Crash a controller that runs on a client's host, in the middle of whatever it does."""
    alive = _client_side_reconfigurers(nemesis)
    if alive:
        rng.choice(list(alive.values())).crash()
    return bool(alive)


@register_fault("cut a controller", 1.5)
async def isolate_a_controller(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Cut a controller off from everybody."""
    names = list(_client_side_reconfigurers(nemesis))
    return bool(names) and await nemesis.cut(seconds, links_between([rng.choice(names)], nemesis.world.net.hosts))


@register_fault("slow a controller", 2.0)
async def slow_a_controller(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Delay or lose what a controller sends to some groups, and their answers. Meanwhile other controllers finish its
    change and begin the next one."""
    names, net = list(_client_side_reconfigurers(nemesis)), nemesis.world.net
    if not names:
        return False
    loss = rng.choice((0.0, 0.5))
    slow = replace(net.conditions, delay_s=(0.01, 0.9), request_loss=loss, reply_loss=loss)
    groups = [group for group in nemesis.groups() if rng.random() < 0.7]
    links = links_between([rng.choice(names)], [peer for group in groups for peer in group.names.values()])
    net.links |= dict.fromkeys(sorted(links), slow)
    await trio.sleep(2 * seconds)
    for link in links:
        net.links.pop(link, None)
    return bool(links)


@register_fault("cancel a change", 2.0)
async def cancel_a_change(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Cancel a change at any moment, as an operator could."""
    controller = nemesis.cluster._controller().controller
    with trio.move_on_after(10 * seconds), suppress(KvError):
        while (await controller.read_state()).running is None:
            await trio.sleep(0.01)
        await trio.sleep(rng.expovariate(1 / 0.1))
        await controller.cancel()
        return True
    return False


@register_fault("a group dies for good", 1.0)
async def lose_a_group(nemesis: Nemesis, rng: Random, seconds: float) -> bool:
    """Permanently kill a whole group, either while it receives its first shards, or after it has left but before it has
    deleted its shards. It owns no shard then, so no key is lost."""
    state = rng.choice((State.STAGING, State.FROZEN))

    def found() -> list[SimGroup]:
        return [group for group in nemesis.groups() if _is_safe_to_lose_group(nemesis, group, state)]

    with trio.move_on_after(20 * seconds):
        while not (groups := found()):  # check again: much may happen before this task runs
            await nemesis.world._until(lambda: bool(found()), 0.02)
        group = rng.choice(groups)
        group.crash()
        nemesis.gone.add(group._gid)
        nemesis.lost |= set(group.names.values())
        for changer in nemesis.reconfigurers:
            changer.gone.add(group._gid)
        return True
    return False


def _is_safe_to_lose_group(nemesis: Nemesis, group: SimGroup, state: State) -> bool:
    """Return whether `group` can be lost safely: it has a shard in `state`, serves none, and is not in the current
    configuration. Also return False if it has a down or damaged peer, or is the last shard group."""
    store, peers = nemesis.cluster.store, list(group.peers.values())
    if group._gid == 0 or not isinstance(store, SimGroup) or not store.peers or len(peers) < len(group.names):
        return False
    if any(nemesis.is_lost_or_damaged(name) for name in group.names.values()) or len(nemesis.groups()) < 3:
        return False
    states: set[State] = set()
    for peer in peers:
        states |= nemesis.shard_states(peer)
        if State.SERVING in states:  # the usual case, so skip the other peers
            return False
    if state not in states:
        return False
    known = [
        read_routing(peer.machine, peer.node.view, nemesis.params.shards)
        for peer in store.peers.values()
        if isinstance(peer.machine, VersionedMachine)
        and not nemesis.is_lost_or_damaged(peer.host.name)  # the damage may be in these very records
    ]
    return bool(known) and group._gid not in max(known, key=lambda routing: routing.current.num).current.groups
