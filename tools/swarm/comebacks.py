"""This module has scripted fault scenarios (*drills*) with which some simulations end. In each, a peer comes back at an
awkward moment, and the group then depends on a bare majority.

Each drill has a group of its own. It raises `ProgressBroken` if a running majority does not serve.
"""

from __future__ import annotations

import trio

from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.membership import admit_replacement
from shardkv.raftlog.types import Mode
from shardkv.tools.common.cuts import between
from shardkv.tools.sim.disk import DiskConditions
from shardkv.tools.sim.world import SimWorld, sub_rng
from shardkv.tools.swarm.half_working import Drill, Stage, play_on_a_stage
from shardkv.tools.swarm.shape import Shape

FIRST_GID = 197
LATE_FLUSH = NodeLimits(flush_idle_s=60.0)
"""These limits delay the writing of state/. The last entries are then only in the log, so damage to them is a real loss."""
STEP_DOWN_S = 2.0
"""After this many seconds of silence, a leader considers a peer gone, and steps down if it has no majority left."""


async def _failed_replacement(stage: Stage) -> None:
    """Check that a group still serves after the replacement of a peer's disk has failed halfway.

    A leader that is cut off appends the replacement, so no other peer gets that entry. The peer returns with its old disk
    and becomes the leader. Other peers then crash, so that it needs the former leader for a majority.

    `stage` provides the simulated Raft group and a client of it.
    """
    group = stage.group
    old_leader, (returning, *others) = await stage.roles()
    group.crash(returning)
    await trio.sleep(STEP_DOWN_S)
    await stage.kv.put("small", b"before")
    async with stage.within(30, "the peers without the replacement have not elected the old disk"):
        with stage.world.cut(between([group.names[old_leader]], [*group.names.values(), stage.client.name])):
            await admit_replacement(group.peers[old_leader].node, returning, group._incarnations[returning] + 1, 0.5)
            group.start(returning)
            await stage.kv.put("small", b"meanwhile")
            while (leader := await group.wait_leader(float("inf"))) != returning:
                node = group.peers[leader].node
                node.core.transfer(returning, node.clock())
                await trio.sleep(0.5)
            group.crash(*others[: len(group.names) // 2])
            await trio.sleep(stage.rng.choice((0.0, STEP_DOWN_S)))
    async with stage.within(20, "a majority has not served after a failed replacement"):
        await stage.kv.put("small", b"after")


async def _crash_while_healing(stage: Stage) -> None:
    """Check that a peer that has just recovered from a damaged log counts for a majority, without the help of a further
    write.

    The intact voters elect a leader, and some crash before they store its first entry. The recovered peer must then
    complete the majority that answers a get.

    `stage` provides the simulated Raft group and a client of it.
    """
    group = stage.group
    _, (damaged, *others) = await stage.roles()
    await trio.sleep(stage.rng.uniform(0.0, 0.3))
    group.crash(damaged, *others)
    with trio.move_on_after(0.1):
        await stage.kv.put("unanswered", b"")  # the longest log decides who is elected
    log = stage.world._disks[group.names[damaged], "log"]
    log.corrupt("entries", log.tables["entries"].keys[-1])
    await trio.sleep(STEP_DOWN_S)
    group.start()
    doomed = others[: len(group.names) // 2]
    async with stage.within(30, "the intact peers have not elected a leader"):
        await stage.world._until(lambda: len(group.peers) == len(group.names), 0.01)
        for peer in doomed:
            group.peers[peer].log.conditions = DiskConditions(commit_s=(0.05, 0.08))
        await stage.world._until(lambda: bool(group.leaders()), 0.01)
    group.crash(*doomed)
    await trio.sleep(STEP_DOWN_S)
    if group.peers[damaged].node.core.state.mode is Mode.RECOVERING:  # then it is one failure too many
        group.start()
    async with stage.within(20, "a majority with a healed peer has not answered a get"):
        await stage.kv.get("small")


DRILLS: dict[str, Drill] = {
    "voters crash while a peer heals": _crash_while_healing,
    "the old disk returns after a failed replacement": _failed_replacement,
}
SHARE = 0.5
"""A simulation includes each drill that is possible in it with this probability."""


def comebacks_of(shape: Shape) -> list[str]:
    """Choose the scripted fault scenarios with which one random simulation ends, and return their names (keys of `DRILLS`).
    In each scenario a crashed peer comes back at an awkward moment.

    `shape` holds the simulation's settings, and its seed decides the choice. The scenario with a replaced disk is chosen
    only if the simulation uses TCP, because only then do peers check which disk a message comes from.
    """
    possible = [what for what, drill in DRILLS.items() if shape.tcp or drill is not _failed_replacement]
    return [what for what in possible if sub_rng(shape.seed, "trait", what).random() < SHARE]


async def play_comeback(world: SimWorld, what: str) -> None:
    """Run one scripted fault scenario, in which a crashed peer comes back at an awkward moment, on a new Raft group in the
    simulation `world`. `what` is the scenario's name, a key of `DRILLS`.

    The simulated network must be reliable. Raises `ProgressBroken` if a running majority does not serve.
    """
    await play_on_a_stage(world, FIRST_GID + list(DRILLS).index(what), what, DRILLS[what], LATE_FLUSH)
