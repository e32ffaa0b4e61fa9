"""Drills in which a peer comes back at an awkward moment, and the group then depends on a bare majority.

Each drill has a group of its own. It raises `ProgressBroken` if a running majority does not serve.
"""

from __future__ import annotations

from dataclasses import replace

import trio

from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.membership import admit_replacement
from shardkv.raftlog.snapshot import INSTALL_INTENT_STEP, RESET_LOG_STEP, SWITCH_SLOT_STEP
from shardkv.raftlog.types import VotingMode
from shardkv.store.engine import StoreError
from shardkv.tools.common.cuts import links_between
from shardkv.tools.simulate.parameters import SimParameters
from shardkv.tools.simulate.phases.gray_failures import Drill, DrillGroup, run_on_new_group
from shardkv.tools.simulate.phases.operator_procedures import has_procedures_phase
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.world import SimWorld, sub_rng

FIRST_DRILL_GID = 197
LATE_FLUSH_LIMITS = NodeLimits(flush_idle_s=60.0)
"""Limits that delay the writing of state/. The last entries are then only in the log, so damage to them is a real
loss."""
LEADER_STEP_DOWN_AFTER_S = 2.0
"""After this many seconds of silence, a leader considers a peer gone, and steps down if it has no majority left."""


async def _failed_disk_replacement_drill(drill_group: DrillGroup) -> None:
    """Check that a group still serves after the replacement of a peer's disk has failed halfway.

    A leader that is cut off appends the replacement, so no other peer gets that entry. The peer returns with its old
    disk and becomes the leader. Other peers then crash, so that it needs the former leader for a majority.

    `drill_group` provides the simulated Raft group and a client of it.
    """
    group = drill_group.group
    old_leader, (returning, *others) = await drill_group.leader_and_followers()
    group.crash(returning)
    await trio.sleep(LEADER_STEP_DOWN_AFTER_S)
    await drill_group.kv.put("small", b"before")
    async with drill_group.time_limit(30, "the peers without the replacement have not elected the old disk"):
        with drill_group.world.cut(
            links_between([group.names[old_leader]], [*group.names.values(), drill_group.client.name])
        ):
            await admit_replacement(group.peers[old_leader].node, returning, group._incarnations[returning] + 1, 0.5)
            group.start(returning)
            await drill_group.kv.put("small", b"meanwhile")
            while (leader := await group.wait_leader(float("inf"))) != returning:
                node = group.peers[leader].node
                node.core.transfer(returning, node.clock())
                await trio.sleep(0.5)
            group.crash(*others[: len(group.names) // 2])
            await trio.sleep(drill_group.rng.choice((0.0, LEADER_STEP_DOWN_AFTER_S)))
    async with drill_group.time_limit(20, "a majority has not served after a failed replacement"):
        await drill_group.kv.put("small", b"after")


async def _crash_while_healing_drill(drill_group: DrillGroup) -> None:
    """Check that a peer that has just recovered from a damaged log counts for a majority, without the help of a further
    write.

    The intact voters elect a leader, and some crash before they store its first entry. The recovered peer must then
    complete the majority that answers a get.

    `drill_group` provides the simulated Raft group and a client of it.
    """
    group = drill_group.group
    _, (damaged, *others) = await drill_group.leader_and_followers()
    await trio.sleep(drill_group.rng.uniform(0.0, 0.3))
    group.crash(damaged, *others)
    with trio.move_on_after(0.1):
        await drill_group.kv.put("unanswered", b"")  # the longest log decides who is elected
    log = drill_group.world._disks[group.names[damaged], "log"]
    log.corrupt("entries", log.tables["entries"].keys[-1])
    await trio.sleep(LEADER_STEP_DOWN_AFTER_S)
    group.start()
    doomed = others[: len(group.names) // 2]
    async with drill_group.time_limit(30, "the intact peers have not elected a leader"):
        await drill_group.world._until(lambda: len(group.peers) == len(group.names), 0.01)
        for peer in doomed:
            group.peers[peer].log.conditions = DiskConditions(commit_s=(0.05, 0.08))
        await drill_group.world._until(lambda: bool(group.leaders()), 0.01)
    group.crash(*doomed)
    await trio.sleep(LEADER_STEP_DOWN_AFTER_S)
    if group.peers[damaged].node.core.state.mode is VotingMode.RECOVERING:  # not yet healed, so there is no majority
        group.start()
    async with drill_group.time_limit(20, "a majority with a healed peer has not answered a get"):
        await drill_group.kv.get("small")


async def _deleted_files_drill(drill_group: DrillGroup) -> None:
    """Check that no write is lost if files of running peers are deleted, or replaced by old ones, while a client
    writes.

    It may hit the whole group. Each peer must rescue its files and exit, and its next start must put them back.
    """
    group, rng, disks = drill_group.group, drill_group.rng, drill_group.world._disks
    await drill_group.leader_and_followers()
    archive = {place: disk.copy() for place, disk in disks.items() if place[0] in group.names.values()}
    victims = rng.sample(sorted(group.names), rng.randint(1, len(group.names)))
    keys = [f"key/{number:02}" for number in range(20)]

    async def write() -> None:
        for key in keys:
            await drill_group.kv.put(key, b"")
            await trio.sleep(0.1)

    async def hit_and_supervise(peer: int) -> None:
        await trio.sleep(rng.uniform(0.2, 1.0))
        for kind in rng.choice((["log"], ["state"], ["log", "state"])):
            place = group.names[peer], kind
            if rng.random() < 0.5:
                del disks[place]
            else:
                disks[place] = archive[place]
        await drill_group.world._until(lambda: peer not in group.peers, 0.05)
        # This exit is expected. Any error left in `_died` fails the drill.
        group._died[:] = [(who, why) for who, why in group._died if who != peer or not isinstance(why, StoreError)]
        await trio.sleep(rng.uniform(0.0, 1.0))
        group.start(peer)

    async with drill_group.time_limit(40, "a majority has not served after files were deleted"):
        async with trio.open_nursery() as nursery:
            for peer in victims:
                nursery.start_soon(hit_and_supervise, peer)
            await write()
        spared = sorted(group.names.keys() - victims)
        for peer in spared[: len(group.names) // 2]:  # so that the answer depends on the rescued disks
            group.crash(peer)
        stored = [row.key.decode() async for row in drill_group.kv.scan(prefix="key/")]
    assert stored == keys, f"acknowledged writes are lost after a rescue: {sorted({*keys} - {*stored})}"


async def _crash_while_installing_drill(drill_group: DrillGroup) -> None:
    """Check that a peer counts for a majority after it has crashed while it installed a snapshot, once after each of
    the installation's three commits. Random crashes hit one of these moments only in one of hundreds of seeds."""
    group = drill_group.group
    _, (behind, *_) = await drill_group.leader_and_followers()
    for step in (INSTALL_INTENT_STEP, SWITCH_SLOT_STEP, RESET_LOG_STEP):
        async with drill_group.time_limit(30, f"a peer has not caught up after a crash at {step.name}"):
            await _crash_and_compact_past(drill_group, behind)
            await _start_and_crash_after(drill_group, behind, step.name)
            group.start(behind)
            await drill_group.world._until(lambda: behind in group.peers, 0.01)
            await drill_group.wait_caught_up()
    group.crash(*sorted(group.names.keys() - {behind})[: len(group.names) // 2])
    async with drill_group.time_limit(20, "a majority has not served after a crash during an installation"):
        await drill_group.kv.put("small", b"after")


async def _crash_and_compact_past(drill_group: DrillGroup, behind: int) -> None:
    """Crash the peer `behind`, and write until no other peer has the entries that it lacks."""
    group = drill_group.group
    last_index = group.peers[behind].node.core.state.log.last.index
    group.crash(behind)
    for peer in group.peers.values():
        peer.node.limits = replace(peer.node.limits, log_bytes=1, keep_bytes=0, behind_bytes=0, flush_idle_s=0.05)
    while any(peer.node.core.state.sendable_after <= last_index for peer in group.peers.values()):
        await drill_group.kv.put("small", b"meanwhile")
        await trio.sleep(0.2)


async def _start_and_crash_after(drill_group: DrillGroup, peer: int, step: str) -> None:
    """Start `peer`, and return when it has been crashed right after a commit of `step`."""
    group, world = drill_group.group, drill_group.world

    def crash_after(committed: str) -> None:
        if committed == step:
            group.crash(peer)

    # A real peer starts in a task of its own, and must not get its snapshot before the trap is set.
    with world.cut(links_between([group.names[peer]], group.names.values())):
        group.start(peer)
        await world._until(lambda: peer in group.peers, 0.01)
        group.peers[peer].log.trap = group.peers[peer].state.trap = crash_after
    await world._until(lambda: peer not in group.peers, 0.05)


DRILLS: dict[str, Drill] = {
    "voters crash while a peer heals": _crash_while_healing_drill,
    "the old disk returns after a failed replacement": _failed_disk_replacement_drill,
    "files of running peers are deleted": _deleted_files_drill,
    "a peer crashes while it installs a snapshot": _crash_while_installing_drill,
}
DRILL_SEED_SHARE = 0.5
"""The probability that a simulation includes a given drill, if that drill is possible in it. `_deleted_files_drill` and
`_crash_while_installing_drill` are not drawn: they run wherever they can, unless the world has a `ProceduresPhase`."""


def choose_recovery_drills(params: SimParameters) -> list[str]:
    """Choose the scripted fault scenarios with which one random simulation ends, and return their names (keys of
    `DRILLS`). In each scenario a crashed peer comes back at an awkward moment.

    `params` holds the simulation's settings, and its seed decides the choice.
    """

    def is_chosen(what: str) -> bool:
        if DRILLS[what] in (_failed_disk_replacement_drill, _deleted_files_drill) and not params.tcp:
            return False  # only real peers check which disk a message comes from, and watch their files
        if DRILLS[what] in (_deleted_files_drill, _crash_while_installing_drill):
            # That phase comes later, and its regression seeds would take another course.
            return not has_procedures_phase(params)
        return sub_rng(params.seed, "trait", what).random() < DRILL_SEED_SHARE

    return list(filter(is_chosen, DRILLS))


async def run_recovery_drill(world: SimWorld, what: str) -> None:
    """Run one scripted fault scenario, in which a crashed peer comes back at an awkward moment, on a new Raft group in
    the simulation `world`. `what` is the scenario's name, a key of `DRILLS`.

    The simulated network must be reliable. Raises `ProgressBroken` if a running majority does not serve.
    """
    await run_on_new_group(world, FIRST_DRILL_GID + list(DRILLS).index(what), what, DRILLS[what], LATE_FLUSH_LIMITS)
