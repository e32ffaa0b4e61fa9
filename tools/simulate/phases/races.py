"""Drills for races, in which an ordinary event comes at the worst moment. Random faults hit these races only once in
hundreds of seeds.

Each drill has a small cluster of its own. It has no controller peers, because they would finish a change before the
drill reaches the critical moment.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import count

import trio

from shardkv.client.group_caller import GroupCaller
from shardkv.ctrler.config_store import NEXT_CHANGE_KEY, ConfigStore
from shardkv.errors import Maybe, Refused, VersionMismatch
from shardkv.machine.shards import State
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import Applied, OperationOutcome, plain
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.common.cuts import links_between
from shardkv.tools.simulate.disk_rollback import DiskRollback
from shardkv.tools.simulate.faults import corrupt_entry_of_bare_majority
from shardkv.tools.simulate.ledger import VALUE_CORRUPTED_IN_MOVES, Ledger, RecordingMachine
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.simulate.parameters import SimParameters, draw_parameters
from shardkv.tools.simulate.phases.drills import (
    THREE_GROUP_DRILLS,
    DrillContext,
    cancel_a_waiting_change,
    create_key,
    has_key_with_expected_value,
    has_shard_in_state,
    send_corrupt_pages,
)
from shardkv.tools.testkit.history.watch_and_lock_checks import (
    MirroringWatcher,
    overflow_watch_history,
    replace_watched_key,
)
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld, sub_rng
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Freeze, Method, Put, encode_command
from shardkv.wire.replies import Versioned, code_in

DRILL_GIDS = 71, 72, 73
"""The gids of a drill's groups. No other group in a world uses them, so the world's invariant monitor can check these
groups too."""
EXPIRING_KEY_TTL_S = 1.0
WRITES_AT_CUT_OFF_LEADER = 3


async def _prepare_move(context: DrillContext) -> tuple[int, int]:
    move = await context.prepare_move()
    assert move is not None, "the cluster has two groups"
    return move


async def _pick_group_leader_and_follower(context: DrillContext) -> tuple[SimGroup, int, int]:
    """Return the group that owns the drill's keys, its leader, and a random follower."""
    config, _ = await context.controller.current()
    group = context.cluster.group(config.shards[config.shard_of("drill")])
    leader = await group.wait_leader(float("inf"))
    return group, leader, context.rng.choice(sorted(group.peers.keys() - {leader}))


def _new_nemesis(context: DrillContext) -> Nemesis:
    world = context.cluster._world
    return Nemesis(world, context.cluster, draw_parameters(world.seed), [], [])


async def cancel_after_the_install(context: DrillContext) -> None:
    """Kill a controller as soon as the target of its move serves the shard, and then cancel the change. Check that the
    source does not serve the shard again."""
    move = await _prepare_move(context)
    first, target = context.cluster._controller(), context.cluster.group(move[1])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.controller.move, *move)
        await target._world._until(partial(has_shard_in_state, target, move[0], State.SERVING), 0.001)
        first.host.alive = False
        nursery.cancel_scope.cancel()
    await context.cluster.client().put("{drill}moved", VALUE_CORRUPTED_IN_MOVES)
    assert await has_key_with_expected_value(context.cluster, "{drill}moved"), (
        "the source answers a get, while the target takes puts"
    )
    await context.controller.cancel()
    await context.controller.init_controller()
    assert await has_key_with_expected_value(context.cluster, "drill")


class _FirstWriteStallingConfigStore:
    """A `ConfigStore` that stalls the first write of a pending change (its *post*) until `meanwhile` has finished.

    With `arrives`, the post takes effect first, and only its reply is late. Otherwise it is lost, and is sent again as
    by a client without a session.
    """

    def __init__(self, store: ConfigStore, meanwhile: Callable[[], Awaitable[None]], *, arrives: bool) -> None:
        self._store = store
        self._meanwhile = meanwhile
        self._arrives = arrives
        self._posted = False

    async def get(self, key: str, *, newest: bool = True) -> Versioned:
        """See `ConfigStore`."""
        return await self._store.get(key, newest=newest)

    async def put(self, key: str, value: bytes, version: int) -> int:
        """See `ConfigStore`."""
        if key != NEXT_CHANGE_KEY or self._posted:
            return await self._store.put(key, value, version)
        self._posted = True
        if self._arrives:
            version = await self._store.put(key, value, version)
            await self._meanwhile()
            return version
        await self._meanwhile()
        try:
            return await self._store.put(key, value, version)
        except VersionMismatch as error:
            raise Maybe("the first attempt may have changed the version") from error


async def race_two_controllers(context: DrillContext, *, arrives: bool) -> None:
    """Stall one controller's post of a move, while another controller moves the shard there and back.

    With `arrives`, the post has taken effect, and the groups must refuse the first controller's late steps. Otherwise
    it was lost, and the first controller must notice that and post again.
    """
    shard, target = await _prepare_move(context)
    source = (await context.controller.current())[0].shards[shard]

    async def there_and_back() -> None:
        # If the post has arrived, the other controller finishes that move itself before it moves the shard back.
        if not arrives:
            await context.controller.move(shard, target)
        await context.controller.move(shard, source)

    slow = context.cluster._controller().controller
    slow.records.store = _FirstWriteStallingConfigStore(slow.records.store, there_and_back, arrives=arrives)
    num = await slow.move(shard, target)
    config, _ = await context.controller.current()
    assert config.shards[shard] == (source if arrives else target), (
        f"a lost post counts as change {num}, and has moved nothing"
    )
    assert await has_key_with_expected_value(context.cluster, "drill")


async def move_before_an_expiry(context: DrillContext) -> None:
    """Move a shard with a key that has a TTL, and check that the key expires at its new group without any further
    write."""
    move, kv = await _prepare_move(context), context.cluster.client()
    await kv.put("{drill}expires", b"", ttl=EXPIRING_KEY_TTL_S)
    await context.controller.move(*move)
    await trio.sleep(EXPIRING_KEY_TTL_S + 0.5)
    gone = False
    with trio.move_on_after(1.0):
        gone = await kv.get("{drill}expires", default=None) is None
    assert gone, "a key that has moved does not expire"


async def resume_watch_after_overflow(context: DrillContext) -> None:
    """Change a watched key while the watcher is disconnected, and then more other keys than a peer's watch history
    holds. Check that the resumed watcher still learns of the change."""
    kv, watcher = context.cluster.client(), MirroringWatcher()
    for flooded in (False, True):
        await replace_watched_key(kv, context.rng)
        if flooded:
            await overflow_watch_history(kv)
        watcher.connect(kv)
        await watcher.catch_up(kv)


async def snapshot_before_a_flush(context: DrillContext) -> None:
    """Make a follower install a snapshot while its last applied write is only in memory. Check that nothing of that
    unflushed write leaks into the new state."""
    cluster = context.cluster
    group, number, other = await _pick_group_leader_and_follower(context)
    leader, follower = group.peers[number].node, group.peers[other]
    node = follower.node

    async def caught_up() -> None:
        commit = leader.core.state.commit
        await group._world._until(lambda: node.rsm.applied.index >= commit, 0.01)

    await caught_up()
    # Put off the follower's next flush, so that the next write stays in its memory.
    node.limits = replace(node.limits, flush_idle_s=60.0)
    node.maintenance.due = None
    await create_key(cluster, "{drill}before")
    await caught_up()
    with group._world.cut(links_between([follower.host.name], group.names.values())):
        leader.limits = replace(leader.limits, log_bytes=1, keep_bytes=0)
        await create_key(cluster, "{drill}after")
        # Keep the cut until the leader has compacted past the follower's log, which forces a snapshot.
        while leader.core.state.sendable_after <= node.core.state.log.last.index:
            await trio.sleep(0.05)
    await caught_up()
    for peer in group.peers.values():
        context.ledger.check_state_hash(group._gid, peer.node.rsm.applied, peer.node.rsm.state_hash())


async def roll_back_disk_past_a_write(context: DrillContext) -> None:
    """Restart a follower from a copy of its disks that lacks an acknowledged write. Check that it detects the rollback
    and catches up."""
    group, _, peer = await _pick_group_leader_and_follower(context)
    copy = DiskRollback(_new_nemesis(context), group, peer)
    await create_key(context.cluster, "drill")
    await trio.sleep(group._config.heartbeat_s)
    assert await copy.roll_back(), "the peer was not put back"
    await group._world._until(lambda: group.peers[peer].node.core.state.electable, 0.05)
    copy.mark_caught_up()


async def damage_the_only_copy(context: DrillContext) -> None:
    """Let only the leader and one follower store a write, then crash the leader and corrupt the follower's entry. Check
    that the write is not lost."""
    group, _, peer = await _pick_group_leader_and_follower(context)
    await create_key(context.cluster, "{drill}before")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(corrupt_entry_of_bare_majority, _new_nemesis(context), group, peer, 0.2)
        await trio.sleep(0.01)
        await create_key(context.cluster, "drill")
    assert await has_key_with_expected_value(context.cluster, "drill"), "a write is lost"


async def send_freeze_as_client(context: DrillContext) -> None:
    """Send, as an ordinary client write, exactly the freeze command that the next change would send. Check that the
    source group refuses it."""
    shard, target = await _prepare_move(context)
    config, _ = await context.controller.current()
    source, host = context.cluster.group(config.shards[shard]), context.cluster._client_host()
    host.role = Role.WRITE
    freeze = Freeze(shard, config.num + 1, target, context.cluster._servers(target), level=HIGHEST_LEVEL)
    caller = GroupCaller(source._world.net.rpc(host), source._gid, source._addresses, rng=context.rng)
    reply = await caller.call(Method.WRITE, [0, 0, 0, 0, encode_command(freeze)], deadline_s=None)
    is_refused = "is sent as MOVE" in str(reply)  # tidy: this tests the message
    assert is_refused, f"group {source._gid} took a freeze as a write: {reply}"
    assert await has_key_with_expected_value(context.cluster, "drill")


async def write_before_all_groups_leave(context: DrillContext) -> None:
    """Ask all groups to leave while they are empty, but write a key just before the change is posted. Check that a
    group stays, and keeps the key."""
    slow = context.cluster._controller().controller
    slow.records.store = _FirstWriteStallingConfigStore(
        slow.records.store, partial(create_key, context.cluster, "drill"), arrives=False
    )
    with suppress(Refused):
        await slow.leave(context.alive)
    assert (await context.controller.current())[0].groups, "the last group has left with a key"
    assert await has_key_with_expected_value(context.cluster, "drill")


async def lose_a_reply_before_a_move(context: DrillContext) -> None:
    """Drop the reply to an increment, and move the counter's shard. Check that the target recognizes the client's
    retry, and does not add again."""
    shard, target = await _prepare_move(context)
    source = context.cluster.group((await context.controller.current())[0].shards[shard])
    host = context.cluster._client_host()
    kv, sums = context.cluster.client(host), []

    async def add() -> None:
        sums.append(await kv.add("{drill}sum", 1))

    await add()
    async with trio.open_nursery() as nursery:
        with source._world.cut((name, host.name) for name in source.names.values()):
            nursery.start_soon(add)
            await trio.sleep(0.1)
            await context.controller.move(shard, target)
    assert sums == [1, 2], f"two additions of 1 gave {sums}"


async def overwrite_waiting_writes(context: DrillContext) -> None:
    """Submit writes to a leader that is cut off, and let the next leader overwrite their log entries. Check that the
    lost writes do not get the replies of the entries that replaced them."""
    group, old, _ = await _pick_group_leader_and_follower(context)
    node = group.peers[old].node
    outcomes: list[OperationOutcome] = []
    with group._world.cut(links_between([group.names[old]], group.names.values())):
        for _ in range(WRITES_AT_CUT_OFF_LEADER):
            node.submit(plain(encode_command(Put(b"{drill}lost", b"", None))), outcomes.append)
            await trio.sleep(0.01)
        for number in range(WRITES_AT_CUT_OFF_LEADER):
            await create_key(context.cluster, f"{{drill}}{number}")
    await group._world._until(lambda: len(outcomes) == WRITES_AT_CUT_OFF_LEADER, 0.05)
    assert not any(isinstance(one, Applied) for one in outcomes), (
        f"writes that were overwritten got replies: {outcomes}"
    )


async def read_at_a_new_leader(context: DrillContext) -> None:
    """Cut off a leader when only it knows that a write is committed, and read from the next leader before that knows it
    too. Check that the read sees the write."""
    group, old, _ = await _pick_group_leader_and_follower(context)
    await create_key(context.cluster, "{drill}before")
    world, written = group._world, trio.Event()
    with ExitStack() as stack:

        def cut(outcome: OperationOutcome) -> None:
            stack.enter_context(world.cut(links_between([group.names[old]], group.names.values())))
            written.set()

        group.peers[old].node.submit(plain(encode_command(Put(b"drill", VALUE_CORRUPTED_IN_MOVES, 0))), cut)
        await written.wait()
        await world._until(lambda: bool({*group.leaders()} - {old}), 0.001)
        new = max({*group.leaders()} - {old})
        for peer in group.peers.values():
            # Slow logs delay the new leader's first commit, so that the read arrives before it.
            peer.log.conditions = DiskConditions(commit_s=(0.05, 0.05))
        rpc = world.net.rpc(context.cluster._client_host())
        caller = GroupCaller(rpc, group._gid, [group._addresses[new]], rng=context.rng)
        reply = await caller.call(Method.GET, [b"drill"], deadline_s=None)
    assert code_in(reply) is Code.OK, f"a new leader does not show an acknowledged write: {reply}"


Race = Callable[[DrillContext], Awaitable[object]]

THREE_PEER_RACES: dict[str, Race] = {
    "a snapshot comes before a flush": snapshot_before_a_flush,
    "a follower is put back behind a write": roll_back_disk_past_a_write,
    "the only copy of a write is damaged": damage_the_only_copy,
    "waiting writes are overwritten": overwrite_waiting_writes,
    "a new leader is asked at once": read_at_a_new_leader,
}
"""The races that need groups of three peers, by name."""

RACES: dict[str, Race] = {
    "a change is cancelled after its install": cancel_after_the_install,
    "a controller is overtaken after its post": partial(race_two_controllers, arrives=True),
    "a controller is overtaken before its post": partial(race_two_controllers, arrives=False),
    "a key expires after its move": move_before_an_expiry,
    "a watcher returns after thousands of writes": resume_watch_after_overflow,
    "a writer sends a freeze": send_freeze_as_client,
    "wrong pages are copied without controller peers": send_corrupt_pages,
    "a waiting change is cancelled without controller peers": cancel_a_waiting_change,
    "a key is written while the last group leaves": write_before_all_groups_leave,
    "a reply is lost before a move": lose_a_reply_before_a_move,
    **THREE_PEER_RACES,
    **THREE_GROUP_DRILLS,
}


def choose_race(params: SimParameters) -> str:
    """Return the name of the race that the world `params` runs. Worlds over TCP get "", because they are expensive
    enough already."""
    return "" if params.tcp else sub_rng(params.seed, "trait", "bad moment").choice(list(RACES))


async def run_race(world: SimWorld, what: str, hosts: count[int], *, strict: bool = True) -> None:
    """Run the race named `what` on a new cluster. The network of `world` must be reliable. `hosts` is the counter that
    numbers client hosts. See `Ledger` for `strict`."""
    rng, ledger = world.rng("bad moment"), Ledger(exactly_once=True, strict=strict)
    world._disk_conditions = DiskConditions()
    cluster = SimCluster(
        world,
        store="kvsrv",
        replicas=3 if what in THREE_PEER_RACES else rng.choice((1, 1, 3)),
        shards=rng.choice((1, 4)),
        limits=NodeLimits(behind_bytes=0),
        machine_of=lambda shards, gid: RecordingMachine(shards, gid, ledger),
    )
    cluster._hosts = hosts
    gids = list(DRILL_GIDS[: 3 if what in THREE_GROUP_DRILLS else 2])
    # The usual name belongs to a host of the world's main cluster.
    cluster.store.names = {0: f"{cluster.store.names[0]}-moment"}
    cluster.store.start()
    for gid in gids:
        cluster.start_group(gid)
    controller = cluster._controller().controller
    await controller.init_config({gid: cluster._servers(gid) for gid in gids})
    try:
        played = await RACES[what](DrillContext(cluster, controller, ledger, gids, rng))
    finally:  # if a peer died, report that rather than the timeout that it caused
        for group in cluster._raft_groups():
            for _, error in group._died:
                raise error
    assert played is not False, "the drill found nothing to do"
