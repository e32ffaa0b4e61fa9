"""Drills: scripted scenarios that random faults hardly ever produce. Some worlds end with one.

A drill begins when the cluster works again, with whatever the faults have left of it. It returns whether it was
possible in this world.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from random import Random

import trio

from shardkv.config import shard_of
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.directory import server_names
from shardkv.ctrler.records import ConfigState
from shardkv.errors import KvError, Maybe, NoKey, Refused, VersionMismatch
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.shards import State
from shardkv.tools.simulate.ledger import VALUE_CORRUPTED_IN_MOVES, Ledger
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup

CORRUPT_PAGES_DURATION_S = 3.0
"""How long a source keeps sending corrupt pages after the first copy was refused."""
MAX_SHARD_COPY_ATTEMPTS = 12
"""The most copies of a shard that are allowed during `CORRUPT_PAGES_DURATION_S`. A controller that backs off makes
four, and two controllers may be working."""


async def create_key(cluster: SimCluster, key: str) -> None:
    """Write `VALUE_CORRUPTED_IN_MOVES` to the new `key`, and retry until it is there. Where shards keep few sessions,
    an attempt may end with `Maybe`."""
    client = cluster.client()
    while not await has_key_with_expected_value(cluster, key):
        with suppress(Maybe, VersionMismatch):
            await client.put(key, VALUE_CORRUPTED_IN_MOVES, 0)


async def has_key_with_expected_value(cluster: SimCluster, key: str) -> bool:
    """Return whether `key` exists and has the value that `create_key` writes."""
    try:
        return (await cluster.client().get(key)).value == VALUE_CORRUPTED_IN_MOVES
    except NoKey:
        return False


def has_shard_in_state(group: SimGroup, shard: int, state: State) -> bool:
    """Whether a peer of the group has the shard in this state."""
    return any(
        isinstance(peer.machine, VersionedMachine) and peer.machine.record(peer.node.view, shard).state is state
        for peer in group.peers.values()
    )


@dataclass(frozen=True, slots=True)
class DrillContext:
    """The cluster, controller, ledger and random generator that a drill uses. `alive` lists the gids of the shard
    groups that are not lost."""

    cluster: SimCluster
    controller: Controller
    ledger: Ledger
    alive: list[int]
    rng: Random

    async def prepare_move(self) -> tuple[int, int] | None:
        """Write the key "drill", and return its shard and the gid of a group to which that shard can move. Return None
        if there is no such group."""
        config = (await self.controller.init_controller()).current  # a dead controller's change may have arrived late
        shard = shard_of(b"drill", len(config.shards))
        targets = [gid for gid in self.alive if gid in config.groups and gid != config.shards[shard]]
        if not targets:
            return None
        await create_key(self.cluster, "drill")
        return shard, self.rng.choice(targets)


async def send_corrupt_pages(context: DrillContext) -> bool:
    """Move a shard while its source sends corrupt rows for a while. The target must refuse them, and the controller
    must back off between copies. Return False if no move is possible."""
    move, ledger = await context.prepare_move(), context.ledger
    if move is None:
        return False
    ledger.wrong_pages = True
    async with trio.open_nursery() as nursery:
        nursery.start_soon(context.controller.move, *move)
        # A second copy shows that the first was refused.
        while len(ledger.copies) < 2:
            await trio.sleep(0.05)
        await trio.sleep(CORRUPT_PAGES_DURATION_S)
        assert len(ledger.copies) <= MAX_SHARD_COPY_ATTEMPTS, (
            f"a shard was copied {len(ledger.copies)} times in {CORRUPT_PAGES_DURATION_S} s"
        )
        ledger.wrong_pages = False
    assert await has_key_with_expected_value(context.cluster, "drill"), "a wrong row was installed"
    return True


def _is_move_overtaken(state: ConfigState, mover: Controller, shard: int, target: int) -> bool:
    """Return whether a change of another controller than `mover` runs, or has left no move of `shard` to `target` to
    wait for. A request that got no answer during the faults may be posted at any time after them."""
    if state.change is None or state.change.nonce.startswith(mover._nonce):
        return False
    return state.running is not None or target not in state.current.groups or state.current.shards[shard] == target


async def cancel_a_waiting_change(context: DrillContext) -> bool:
    """Start a move to a group that is down, and cancel it from another controller, which the first one must notice.
    Return False if no move is possible, or if a change that was requested during the faults comes first."""
    move = await context.prepare_move()
    if move is None:
        return False
    target, other = context.cluster.group(move[1]), context.cluster._controller().controller
    up = sorted(target.peers)
    target.crash()
    is_overtaken = False

    async def cancel() -> None:
        nonlocal is_overtaken
        while True:
            state = await other.read_state()
            is_overtaken = _is_move_overtaken(state, context.controller, *move)
            if is_overtaken:
                # A cancel would hit the other change. That may need the target even to end, so let both finish.
                target.start(*up)
                return
            if state.running is not None:
                break
            await trio.sleep(0.05)
        await trio.sleep(context.rng.uniform(0.0, 2.0))
        await other.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cancel)
        with suppress(Refused):
            await context.controller.move(*move)
    assert await has_key_with_expected_value(context.cluster, "drill")
    if is_overtaken:
        return False
    target.start(*up)
    return True


async def start_cloned_cluster(context: DrillContext) -> bool:
    """Start a second cluster from copies of the disks. It must have the last write, and never write into the first one.

    No simulated server refuses a caller from the other cluster. Real servers do, as a second defence.
    """
    old = context.cluster
    if not isinstance(old.store, SimGroup):
        return False
    await create_key(old, "drill")
    new = old._start_copy("restored")
    for group in new._raft_groups():
        await group.wait_leader(float("inf"))
    with suppress(KvError):  # its controllers still have the old cluster's addresses
        await new.client(deadline_s=1.0).put("drill restored", VALUE_CORRUPTED_IN_MOVES, 0)
    controller = new._controller().controller
    for gid, group in new._groups.items():
        await controller.directory.report(
            gid, dict(zip(server_names(gid, len(group.names)), group._addresses, strict=True))
        )
    assert await has_key_with_expected_value(new, "drill"), "the restored cluster has lost a write"
    await create_key(new, "drill restored")
    assert not await has_key_with_expected_value(old, "drill restored"), "the restored cluster wrote into the old one"
    for group in new._raft_groups():
        group.crash()
    return True


async def stop_source_before_cleanup(context: DrillContext) -> bool:
    """Move a shard, and crash its old group before that has deleted its copy. Then move the shard again: the second
    group must still delete its own copy. Return False if there are not three suitable groups."""
    config = (await context.controller.init_controller()).current
    shard = context.rng.randrange(len(config.shards))
    others = [gid for gid in context.alive if gid in config.groups and gid != config.shards[shard]]
    if len(others) < 2 or config.shards[shard] not in context.alive:
        return False
    source, second = context.cluster.group(config.shards[shard]), context.cluster.group(others[0])
    up = sorted(source.peers)
    second_has = partial(has_shard_in_state, second, shard)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(context.controller.move, shard, second._gid)
        await second._world._until(lambda: second_has(State.SERVING), 0.001)
        source.crash()
    await context.controller.move(shard, others[1])
    while second_has(State.FROZEN):
        with suppress(KvError):
            await context.controller.cleaner.clean()
        await trio.sleep(0.1)
    source.start(*up)
    return True


Drill = Callable[[DrillContext], Awaitable[bool]]

THREE_GROUP_DRILLS: dict[str, Drill] = {"a source is switched off before it has deleted": stop_source_before_cleanup}
"""The drills that need three groups. Few worlds have three, so each of them that reaches the drills gets such a drill
if it has no other."""

DRILLS: dict[str, Drill] = {
    "a shard is copied with wrong pages": send_corrupt_pages,
    "a waiting change is cancelled": cancel_a_waiting_change,
    "a restored cluster runs beside the old one": start_cloned_cluster,
}
