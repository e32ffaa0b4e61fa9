"""Faults that change the configuration, including one that kills controllers in the middle of a change."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import trio

from shardkv.ctrler.api import ControllerClient
from shardkv.errors import Maybe, Refused, Unavailable
from shardkv.tools.chaos.arena import Arena, NotConverged
from shardkv.tools.chaos.arena import FaultSkipped as FaultSkipped
from shardkv.tools.chaos.cluster import as_shardkv_system, clear_failpoints
from shardkv.tools.chaos.fault import ChaosFault, FaultKind
from shardkv.tools.cluster.remote.peer_calls import controller_client
from shardkv.tools.common.cuts import links_between
from shardkv.tools.inspect.cluster import reader_client
from shardkv.tools.proxy import PERFECT, Conditions

CONFIG_CHANGE_LIMIT_S = 60.0
"""How long a change of the configuration may take, faults included."""
CONFIG_CHANGE_FAILPOINTS = (
    *("config.next", "config.record", "config.current", "config.cleaned"),
    *("move.probe", "move.freeze", "move.read", "move.copy", "move.install", "move.delete"),
)
CTRL_KILLS_METRIC = "kills of a controller peer"
CTRL_KILLS_IN_CHANGE_METRIC = "kills of a controller peer in the middle of a change"


def unproxied_controller_client(arena: Arena) -> ControllerClient:
    """A client of the controllers that does not go through the proxy."""
    return controller_client(as_shardkv_system(arena).rpc, list(as_shardkv_system(arena).cluster.addresses(0).values()))


async def move_random_shard(arena: Arena, rng: Random) -> str:
    """Move a shard to another group, and wait until that is done. Raises `FaultSkipped` if there is only one group,
    `Refused` if the controllers refuse the move, and `NotConverged` if it takes too long."""
    client = unproxied_controller_client(arena)
    try:
        config = await client.query(deadline_s=CONFIG_CHANGE_LIMIT_S)
        shard = rng.randrange(len(config.shards))
        others = sorted(set(config.groups) - {config.shards[shard]})
        if not others:
            raise FaultSkipped("there is one group only")
        target = rng.choice(others)
        await client.move(shard, target, deadline_s=CONFIG_CHANGE_LIMIT_S)
    except (Maybe, Unavailable) as error:
        raise NotConverged(f"a move was not done in {CONFIG_CHANGE_LIMIT_S:.0f} s: {error}") from error
    return f"shard {shard} to group {target}"


async def _try_to_move_random_shard(arena: Arena, rng: Random) -> str:
    """Call `move_random_shard`, and describe a refusal instead of raising it."""
    try:
        return await move_random_shard(arena, rng)
    except Refused as refused:
        return f"refused: {refused}"  # another change was first


@asynccontextmanager
async def move_some_shards(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Move a few shards, one after another."""
    yield "; ".join([await _try_to_move_random_shard(arena, rng) for _ in range(rng.randint(1, 3))])


@asynccontextmanager
async def leave_join(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Let a group leave, so that all its shards move, and join again."""
    client = unproxied_controller_client(arena)
    groups = as_shardkv_system(arena).cluster.manifest.groups
    try:
        config = await client.query(deadline_s=CONFIG_CHANGE_LIMIT_S)
        if len(config.groups) < 2:
            raise FaultSkipped("there is one group only")
        gid = rng.choice(sorted(config.groups))
        await client.leave([gid], deadline_s=CONFIG_CHANGE_LIMIT_S)
        try:
            yield f"group {gid}"
        finally:
            # Rejoin even if the run is cancelled, so that the cluster keeps all its groups.
            with trio.CancelScope(shield=True):
                await client.join({gid: groups[gid].addresses}, deadline_s=CONFIG_CHANGE_LIMIT_S)
    except Refused as refused:
        raise FaultSkipped(f"refused: {refused}") from refused  # another change was first
    except (Maybe, Unavailable) as error:
        raise NotConverged(f"a change was not done in {CONFIG_CHANGE_LIMIT_S:.0f} s: {error}") from error


@asynccontextmanager
async def kill_controllers_during_move(arena: Arena, rng: Random) -> AsyncIterator[str]:
    """Kill controllers while shards move. Each must have everything on its disk that it needs to continue.

    Slow links between controllers and groups make the change last longer. The fault kills the leader, any controller,
    a minority, or all, or it kills the leader at a failpoint. Then it looks at the directories of the dead
    controllers. After its start, a controller must report exactly the configuration that was in its directory.
    """
    names = arena.names(0)
    groups = [name for name in arena.names() if name not in names]
    slowness = rng.uniform(0.1, 0.15)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_try_to_move_random_shard, arena, rng)
        arena.proxy.set_all(links_between(names, groups), Conditions(delay_s=(slowness, 2 * slowness)))
        try:
            victims = await _kill_controllers(arena, rng, names)
        finally:
            arena.proxy.set_all(links_between(names, groups), PERFECT)
        wanted = await _inspect_disks(arena, victims)
        await arena.start(victims)
        for name, info in wanted.items():
            _compare_recovery_with_disk(arena, name, info)
    text = ", ".join(f"{name}{' in a change' if _has_pending_change(info) else ''}" for name, info in wanted.items())
    yield text


async def _kill_controllers(arena: Arena, rng: Random, names: list[str]) -> list[str]:
    leader = await arena.some_leader(0)
    way = rng.randrange(6)
    if way == 0:
        where = f"{rng.choice(CONFIG_CHANGE_FAILPOINTS)}.{rng.choice(('begin', 'done'))}"
        arena.dead.add(leader)
        if await as_shardkv_system(arena).set_failpoints(leader, f"{where}=kill") and await arena.wait_dead(
            leader, 3.0
        ):
            return [leader]
        await clear_failpoints(arena, leader, where)
    # This is also reached if the failpoint did not trigger in time. All controllers are killed then.
    if not await _wait_for_change_to_start(arena):
        raise FaultSkipped("no change came about")
    # A peer writes its state up to about a second after its log. So usually wait longer than that, to kill it with the
    # change in its stored state.
    await trio.sleep(rng.choice((rng.uniform(0.0, 1.0), *4 * [rng.uniform(1.05, 1.4)])))
    majority = len(names) // 2
    victims = {1: [leader], 2: [rng.choice(names)], 3: rng.sample(names, max(majority, 1))}.get(way, names)
    await arena.kill(victims)
    return list(victims)


async def _wait_for_change_to_start(arena: Arena) -> bool:
    """Wait up to 5 s until a configuration change is running, and return whether one is."""
    client = unproxied_controller_client(arena)
    with trio.move_on_after(5.0):
        while (await client.routing(deadline_s=None)).next is None:
            await trio.sleep(0.02)
        return True
    return False


async def _inspect_disks(arena: Arena, names: list[str]) -> dict[str, dict[str, Any]]:
    """Return the output of `inspect info` for the directory of each peer in `names`, by name. An unreadable directory
    is recorded as a finding."""
    found: dict[str, dict[str, Any]] = {}

    async def look(name: str) -> None:
        try:
            found[name] = await trio.to_thread.run_sync(reader_client.peer_info, arena.folder / name)
        except reader_client.Unreadable as problem:
            arena.findings.append(f"{name} was killed in a change, and inspect info cannot read it: {problem}")
            found[name] = {"config": None, "config_committed": None}

    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(look, name)
    return dict(sorted(found.items()))


def _has_pending_change(info: dict[str, Any]) -> bool:
    """Whether a change was running, according to the committed log in the directory."""
    config = info["config_committed"] or info["config"]
    return config is not None and config["next"] is not None and config["next"] > config["num"]


def _compare_recovery_with_disk(arena: Arena, name: str, info: dict[str, Any]) -> None:
    """Compare what a peer reported after its start with what was in its directory."""
    arena.measured(CTRL_KILLS_METRIC, 1)
    if _has_pending_change(info):
        arena.measured(CTRL_KILLS_IN_CHANGE_METRIC, 1)
    said = as_shardkv_system(arena).cluster.process(name).event("recovered")
    reported = None if said is None else said.get("config")
    if reported != info["config"]:
        arena.findings.append(f"{name} recovered configuration {reported!r}; its directory had {info['config']!r}")


CONFIG_CHANGE_FAULTS = [
    ChaosFault(
        "move", FaultKind.CHANGE, "shards move between groups", move_some_shards, last_s=(0.0, 0.2), sharded=True
    ),
    ChaosFault(
        "leave-join",
        FaultKind.CHANGE,
        "a group leaves with all its shards and joins again",
        leave_join,
        last_s=(0.0, 0.3),
        sharded=True,
    ),
    ChaosFault(
        "kill-in-change",
        FaultKind.CHANGE,
        "controllers killed in the middle of a change",
        kill_controllers_during_move,
        last_s=(0.0, 0.1),
        sharded=True,
    ),
]
