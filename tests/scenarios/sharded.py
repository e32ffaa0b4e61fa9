"""Lab 5, parts B and C: controllers that die in a change, that compete, and that are cut off and come back (MIT 6.5840,
`shardkv1`). Each runs on a client host of its own and moves shards with ChangeConfigTo, as in the labs.

Lab 5, parts A and B: shards that move, in simulation, by name (MIT 6.5840, `shardkv1`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from shardkv.client.api import Client
from shardkv.config import shard_of
from shardkv.ctrler.controller import Controller
from shardkv.raftlog.limits import NodeLimits
from shardkv.tools.testkit.sim_cluster.cluster import SimController
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld
from tests.scenarios.lab import ends_within, require, stays_open
from tests.scenarios.sharded_lab import GROUP_DELAY_S, GROUPS, KEYS, Lab5, Scenario, StoreKind, lab_key, with_clients

CONTENDERS = 4
CONTEND_S = 2.0
PARTITIONED_CLIENTS = 5
PARTITIONED_CLIENTS_S = 60.0
STUCK_S = 10.0
"""How long it may take beyond the labs' second until a controller is stuck in a change; on a network that loses, the
end of the change before, with group 1 down, can take longer than that second."""
RETURN_S = 10.0
"""How long a controller that was cut off may take to return, once it is back."""


# --- a controller that gets stuck in a change, is cut off, and is superseded -----------------------------------------


class OldController:
    """A controller that has new groups join and leave, one after another, until it is told that it is superseded."""

    def __init__(self, lab: Lab5) -> None:
        self.lab = lab
        self.sim: SimController = lab.cluster._controller()
        self.gid = 0
        self.joining = False
        self.superseded = False
        self.ended = trio.Event()

    async def run(self) -> None:
        """For ever, or until the change that it is in returns to a superseded controller."""
        lab, controller = self.lab, self.sim.controller
        while not self.superseded:
            self.gid = lab.new_gid()
            group = lab.cluster.start_group(self.gid)
            self.joining = True
            await lab.post_join(controller, self.gid)
            await trio.sleep(GROUP_DELAY_S)
            if self.superseded:
                break
            self.joining = False
            await lab.post_leave(controller, self.gid)
            await trio.sleep(GROUP_DELAY_S)
            if not self.superseded:
                group.crash()
        self.ended.set()

    def cut_off(self) -> None:
        """From everybody."""
        self.superseded = True
        self.lab.world.net.isolate(self.sim.host.name, sorted(self.lab.world.net.hosts))

    def reconnect(self) -> None:
        """To everybody."""
        self.lab.world.net.rejoin(self.sim.host.name)


async def partition_controller(lab: Lab5, client: Client, nursery: trio.Nursery, *, reconnect: bool) -> bool:
    """The labs' partitionCtrler: group 1 goes down under a controller that moves shards, which is cut off then; a new
    one finishes its change once group 1 is back; with `reconnect` the old one comes back and returns. Whether it was
    cut off in a change: if not, that change ended at the very moment of the cut."""
    start = (await lab.cluster._controller().controller.query()).current
    old = OldController(lab)
    nursery.start_soon(old.run)
    await trio.sleep(1.0 + 0.4 * lab.world.rng("partition", start.num).random())
    group = lab.cluster.group(1)
    group.crash()
    await trio.sleep(1.0)
    successor = lab.cluster._controller().controller
    await ends_within(lambda: _next_posted(successor), STUCK_S, "the way of a controller into a change without group 1")
    old.cut_off()
    gid, joining = old.gid, old.joining
    seen = await successor.query()
    running = seen.next is not None
    if reconnect:
        await trio.sleep(1.0)
    require(not (running and old.ended.is_set()), "the old controller's change ended while group 1 was down")
    group.start()
    await successor.init_controller()
    config = (await successor.query()).current
    require(config.num > start.num, f"no change from configuration {start.num}")
    present = joining if running else gid in seen.current.groups
    require(
        (gid in config.groups) == present,
        f"the old controller was in a {'join' if joining else 'leave'} of group {gid}, and now there is {config}",
    )
    if present:
        require(await lab.post_leave(successor, gid), "the successor's leave was not the one that was made")
    lab.cluster.group(gid).crash()
    if reconnect:
        old.reconnect()
        await trio.sleep(0.1)
    await lab.check_gets(client)
    if reconnect:
        await ends_within(old.ended.wait, RETURN_S, "the change of the controller that was cut off, once it was back,")
    return running


async def _next_posted(controller: Controller) -> None:
    while (await controller.query()).next is None:
        await trio.sleep(0.1)


async def _partitions(lab: Lab5, client: Client, times: int, *, reconnect: bool) -> None:
    async with trio.open_nursery() as nursery:
        hits = [await partition_controller(lab, client, nursery, reconnect=reconnect) for _ in range(times)]
        nursery.cancel_scope.cancel()
    require(any(hits), "no controller was cut off in a change")


async def recover_ctrler_5b(world: SimWorld, kind: StoreKind) -> int:
    """TestRecoverCtrler5B: five times a controller is lost in a change, for good, and another one finishes it."""
    lab = Lab5(world, kind)
    _, client = await lab.set_up()
    await lab.spread_puts(client)
    await _partitions(lab, client, 5, reconnect=False)
    return lab.ops


async def _partition_recovery(
    world: SimWorld, kind: StoreKind, times: int, *, unreliable: bool, clients: int = 0
) -> int:
    lab = Lab5(world, kind, unreliable=unreliable)
    _, client = await lab.set_up()
    await lab.spread_puts(client)

    async def work() -> None:
        await _partitions(lab, client, times, reconnect=True)

    if clients:
        del lab.values[lab_key(0)]  # theirs
        await with_clients(lab, clients, PARTITIONED_CLIENTS_S, work)
    else:
        await work()
    return lab.ops


async def partition_recovery_reliable_no_clerk_5c(world: SimWorld, kind: StoreKind) -> int:
    """TestPartitionRecoveryReliableNoClerk5C: five times a controller is cut off in a change, superseded, and back."""
    return await _partition_recovery(world, kind, 5, unreliable=False)


async def partition_recovery_unreliable_no_clerk_5c(world: SimWorld, kind: StoreKind) -> int:
    """TestPartitionRecoveryUnreliableNoClerk5C: three times, on an unreliable network."""
    return await _partition_recovery(world, kind, 3, unreliable=True)


async def partition_recovery_reliable_clerks_5c(world: SimWorld, kind: StoreKind) -> int:
    """TestPartitionRecoveryReliableClerks5C: five times, with 5 clients that put to k0 for 60 s."""
    return await _partition_recovery(world, kind, 5, unreliable=False, clients=PARTITIONED_CLIENTS)


async def partition_recovery_unreliable_clerks_5c(world: SimWorld, kind: StoreKind) -> int:
    """TestPartitionRecoveryUnreliableClerks5C: three times, with 5 clients, on an unreliable network."""
    return await _partition_recovery(world, kind, 3, unreliable=True, clients=PARTITIONED_CLIENTS)


async def partition_controller_join_5c(world: SimWorld, kind: StoreKind) -> int:
    """TestPartitionControllerJoin5C: a controller that waits for a dead group is cut off; the group comes up; another
    one finishes the join; the first returns once it is back."""
    lab = Lab5(world, kind)
    _, client = await lab.set_up()
    await lab.spread_puts(client)
    old = lab.cluster._controller()
    gid = lab.new_gid()
    lab.cluster.group(gid)  # its peers are down: the change cannot end
    returned = trio.Event()

    async def join() -> None:
        await lab.post_join(old.controller, gid)
        returned.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(join)
        await trio.sleep(1.0)
        world.net.isolate(old.host.name, [*sorted(world.net.hosts), *lab.cluster._servers(gid)])
        await trio.sleep(1.0)
        lab.cluster.start_group(gid)
        successor = lab.cluster._controller().controller
        await successor.init_controller()
        config = (await successor.query()).current
        require(config.is_member(gid), f"the successor did not finish the join: {config}")
        require(not returned.is_set(), "the join of the controller that was cut off returned")
        world.net.rejoin(old.host.name)
        await ends_within(returned.wait, RETURN_S, "the join of the controller that was cut off, once it was back,")
    await trio.sleep(1.0)
    await lab.check_gets(client)
    return lab.ops


# --- controllers that compete ----------------------------------------------------------------------------------------


class Contest:
    """Controllers that all change the configuration at once. Counts the changes that they won and lost."""

    def __init__(self, lab: Lab5) -> None:
        self.lab = lab
        self.won = self.lost = 0

    def _count(self, made: bool) -> None:
        self.won += made
        self.lost += not made

    async def contend(self, gid: int, until: float) -> None:
        """Again and again a new controller, which has the group join, and leave if it is a member then. A group whose
        join or leave lost is left running."""
        lab = self.lab
        while lab.world.now() < until:
            controller: Controller = lab.cluster._controller().controller
            await controller.init_controller()
            group = lab.cluster.start_group(gid)
            if gid not in (await controller.query()).current.groups:
                self._count(await lab.post_join(controller, gid))
            if gid not in (await controller.query()).current.groups:
                continue
            made = await lab.post_leave(controller, gid)
            self._count(made)
            if made:
                require(gid not in (await controller.query()).current.groups, f"group {gid} left and is a member")
                group.crash()


async def _contest(world: SimWorld, kind: StoreKind, *, unreliable: bool) -> int:
    lab = Lab5(world, kind, unreliable=unreliable)
    controller, client = await lab.set_up()
    await lab.spread_puts(client)
    contest = Contest(lab)
    async with trio.open_nursery() as nursery:
        for _ in range(CONTENDERS):
            nursery.start_soon(contest.contend, lab.new_gid(), world.now() + CONTEND_S)
    await lab.check_gets(client)
    await controller.init_controller()
    config = (await controller.query()).current
    config.check()
    require(config.num == 1 + contest.won, f"configuration {config.num} after {contest.won} changes that were made")
    require(contest.won > 0 and contest.lost > 0, f"{contest.won} changes were made, {contest.lost} lost: no contest")
    return lab.ops


async def concurrent_reliable_5c(world: SimWorld, kind: StoreKind) -> int:
    """TestConcurrentReliable5C: four controllers at a time join and leave groups of their own for 2 s; no key is
    lost."""
    return await _contest(world, kind, unreliable=False)


async def acquire_lock_concurrent_unreliable_5c(world: SimWorld, kind: StoreKind) -> int:
    """TestAcquireLockConcurrentUnreliable5C: the same on an unreliable network."""
    return await _contest(world, kind, unreliable=True)


LAB_5C: tuple[tuple[str, Scenario], ...] = (
    ("TestConcurrentReliable5C", concurrent_reliable_5c),
    ("TestAcquireLockConcurrentUnreliable5C", acquire_lock_concurrent_unreliable_5c),
    ("TestPartitionControllerJoin5C", partition_controller_join_5c),
    ("TestPartitionRecoveryReliableNoClerk5C", partition_recovery_reliable_no_clerk_5c),
    ("TestPartitionRecoveryUnreliableNoClerk5C", partition_recovery_unreliable_no_clerk_5c),
    ("TestPartitionRecoveryReliableClerks5C", partition_recovery_reliable_clerks_5c),
    ("TestPartitionRecoveryUnreliableClerks5C", partition_recovery_unreliable_clerks_5c),
)

MAX_RAFT_STATE = 10_000
CLIENTS_S = 20.0


async def init_query_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestInitQuery5A: the first configuration, as a query gives it."""
    lab = Lab5(world, kind)
    controller, _ = await lab.set_up()
    config = (await controller.query()).current
    require(config.num == 1 and config.shards[0] == 1, f"the query gives {config}")
    config.check([1])
    return lab.ops


async def static_one_shard_group_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestStaticOneShardGroup5A: one group; its leader is shut down."""
    lab = Lab5(world, kind)
    _, client = await lab.set_up()
    await lab.spread_puts(client)
    await lab.check_gets(client)
    group = lab.cluster.group(1)
    group.crash(await group.wait_leader())
    await lab.check_gets(client)
    return lab.ops


async def join_basic_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestJoinBasic5A: group 2 joins; each group alone serves its own keys and not the other's."""
    lab = Lab5(world, kind)
    controller, client = await lab.set_up()
    await lab.spread_puts(client)
    before, _ = await controller.current()
    await lab.join(controller, 2)
    config, _ = await controller.current()
    require(config.num == before.num + 1 and config.is_member(2), f"after the join: {config}")
    config.check([1, 2])
    await lab.check_shutdown_sharding(lab.cluster.group(1))
    await lab.check_gets(client)
    await lab.check_shutdown_sharding(lab.cluster.group(2))
    await lab.check_gets(client)
    return lab.ops


async def delete_basic_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestDeleteBasic5A: what moved away is deleted at its old owner."""
    limits = NodeLimits(log_bytes=MAX_RAFT_STATE, keep_bytes=0, flush_idle_s=0.1)
    lab = Lab5(world, kind, limits=limits)
    controller, client = await lab.set_up()
    await lab.spread_puts(client, size=1000)
    before = max(lab.snapshot_bytes(1))
    require(before >= KEYS * 1000, f"group 1 holds {before} bytes")
    await lab.join(controller, 2)
    for _ in range(5):
        await lab.check_gets(client)
    logs = [peer.node.core.state.log.base.index for peer in lab.cluster.group(1).peers.values()]
    require(min(logs) > 0, f"no snapshot was taken of the logs: compacted up to {logs}")
    after = max(lab.snapshot_bytes(1)) + max(lab.snapshot_bytes(2))
    require(after <= before + MAX_RAFT_STATE, f"both groups hold {after} bytes, one held {before}: nothing was deleted")
    return lab.ops


async def join_leave_basic_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestJoinLeaveBasic5A: group 2 joins, group 1 leaves, is shut down, comes back and joins again."""
    lab = Lab5(world, kind)
    controller, client = await lab.set_up()
    await lab.spread_puts(client)
    await lab.join(controller, 2)
    await lab.check_shutdown_sharding(lab.cluster.group(1))
    await lab.leave(controller, 1)
    await lab.check_gets(client)
    await lab.join(controller, 1)
    await lab.check_gets(client)
    await lab.check_shutdown_sharding(lab.cluster.group(2))
    await lab.check_gets(client)
    return lab.ops


async def join_leave_5b(world: SimWorld, kind: StoreKind) -> int:
    """TestJoinLeave5B: a join waits for a dead source and is done within 2 s of its return; so does a leave for a dead
    destination."""
    lab = Lab5(world, kind)
    controller, client = await lab.set_up()
    await lab.spread_puts(client)
    lab.cluster.group(1).crash()
    await _waits_then_ends(lambda: lab.join(controller, 2), lab.cluster.group(1), "the join", patience_s=0.5)
    lab.cluster.group(2).crash()
    leave = partial(lab.leave, controller, 1, exit_group=False)
    await _waits_then_ends(leave, lab.cluster.group(2), "the leave", patience_s=2.0)
    await lab.check_gets(client)
    return lab.ops


async def _waits_then_ends(
    change: Callable[[], Awaitable[None]], dead: SimGroup, what: str, *, patience_s: float
) -> None:
    done = trio.Event()

    async def run() -> None:
        await change()
        done.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        await stays_open(patience_s, done, f"{what}, with group {dead._gid} dead,")
        dead.start()
        await ends_within(done.wait, 2.0, f"{what}, once group {dead._gid} was back,")


async def _many_join_leave(world: SimWorld, kind: StoreKind, *, unreliable: bool) -> int:
    lab = Lab5(world, kind, unreliable=unreliable)
    controller, client = await lab.set_up()
    await lab.spread_puts(client)
    gids = list(range(2, 2 + GROUPS))
    for gid in gids:
        await lab.join(controller, gid)
    await lab.check_shutdown_sharding(lab.cluster.group(gids[0]))
    await lab.check_gets(client)
    for gid in gids:
        await lab.leave(controller, gid)
    await lab.check_gets(client)
    return lab.ops


async def many_join_leave_reliable_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestManyJoinLeaveReliable5A: 8 groups join, and leave."""
    return await _many_join_leave(world, kind, unreliable=False)


async def many_join_leave_unreliable_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestManyJoinLeaveUnreliable5A: the same with a network that loses."""
    return await _many_join_leave(world, kind, unreliable=True)


async def shutdown_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestShutdown5A: one group is shut down, then all, and started: every key is back."""
    lab = Lab5(world, kind)
    controller, client = await lab.set_up()
    await lab.spread_puts(client)
    for gid in (2, 3):
        await lab.join(controller, gid)
    await lab.check_shutdown_sharding(lab.cluster.group(2))
    await lab.check_gets(client)
    for gid in (1, 2, 3):
        lab.cluster.group(gid).crash()
    for gid in (1, 2, 3):
        lab.cluster.group(gid).start()
    await lab.check_gets(client)
    return lab.ops


async def progress_shutdown_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestProgressShutdown5A: with two groups down, the keys of the others are served, within 2 s."""
    lab = Lab5(world, kind)
    controller, client = await lab.set_up()
    await lab.spread_puts(client)
    for gid in (2, 3, 4, 5):
        await lab.join(controller, gid)
    for gid in (2, 3):
        lab.cluster.group(gid).crash()
    config, _ = await controller.current()
    alive = [key for key in lab.values if config.shards[config.shard_of(key)] in (4, 5)]
    require(len(alive) == 22, f"{len(alive)} keys are in groups 4 and 5")

    async def gets() -> None:
        for key in alive:
            await lab.check_get(client, key)

    await ends_within(gets, 2.0, "the gets of the living groups' keys")
    return lab.ops


async def progress_join_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestProgressJoin5A: while group 7 joins and leaves again and again, the shards that do not move are served: at
    least 100 gets in 4 s."""
    lab = Lab5(world, kind)
    controller, client = await lab.set_up()
    await lab.spread_puts(client)
    for gid in (2, 3, 4, 5):
        await lab.join(controller, gid)
    before, _ = await controller.current()
    after = before.join({7: lab.cluster._servers(7)})
    giving = {before.shards[s] for s in range(12) if before.shards[s] != after.shards[s]}
    staying = [s for s in range(12) if before.shards[s] == after.shards[s] and before.shards[s] in giving]
    keys = [key for key in lab.values if shard_of(key.encode(), 12) in staying]
    require(len(staying) == 4 and len(keys) >= 20, f"shards {staying} stay, with {len(keys)} keys")
    lab.cluster.start_group(7)
    gets = changes = 0

    async def change() -> None:
        nonlocal changes
        while True:
            await controller.join({7: lab.cluster._servers(7)})
            await controller.leave([7])
            changes += 2

    async with trio.open_nursery() as nursery:
        nursery.start_soon(change)
        until = world.now() + 4.0
        while world.now() < until:
            key = keys[gets % len(keys)]
            await ends_within(lambda key=key: lab.check_get(client, key), 8.0, "a get of a shard that does not move")  # type: ignore[misc]
            gets += 1
        nursery.cancel_scope.cancel()
    require(gets >= 100, f"only {gets} gets in 4 s while group 7 joined and left")
    require(changes >= 2, f"only {changes} changes in 4 s")
    return lab.ops


async def _concurrent_clients(world: SimWorld, kind: StoreKind, *, clients: int, unreliable: bool) -> int:
    lab = Lab5(world, kind, unreliable=unreliable)
    controller, client = await lab.set_up()
    await lab.spread_puts(client)

    async def changes() -> None:
        for gid in range(2, 2 + GROUPS):
            await lab.join(controller, gid)
        for gid in range(2, 2 + GROUPS):
            await lab.leave(controller, gid)

    await with_clients(lab, clients, CLIENTS_S, changes)
    return lab.ops


async def one_concurrent_clerk_reliable_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestOneConcurrentClerkReliable5A: a client puts while 8 groups join and leave."""
    return await _concurrent_clients(world, kind, clients=1, unreliable=False)


async def many_concurrent_clerk_reliable_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestManyConcurrentClerkReliable5A: 10 clients do."""
    return await _concurrent_clients(world, kind, clients=10, unreliable=False)


async def one_concurrent_clerk_unreliable_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestOneConcurrentClerkUnreliable5A."""
    return await _concurrent_clients(world, kind, clients=1, unreliable=True)


async def many_concurrent_clerk_unreliable_5a(world: SimWorld, kind: StoreKind) -> int:
    """TestManyConcurrentClerkUnreliable5A."""
    return await _concurrent_clients(world, kind, clients=10, unreliable=True)


LAB_5A: dict[str, Scenario] = {
    "TestInitQuery5A": init_query_5a,
    "TestStaticOneShardGroup5A": static_one_shard_group_5a,
    "TestJoinBasic5A": join_basic_5a,
    "TestDeleteBasic5A": delete_basic_5a,
    "TestJoinLeaveBasic5A": join_leave_basic_5a,
    "TestManyJoinLeaveReliable5A": many_join_leave_reliable_5a,
    "TestManyJoinLeaveUnreliable5A": many_join_leave_unreliable_5a,
    "TestShutdown5A": shutdown_5a,
    "TestProgressShutdown5A": progress_shutdown_5a,
    "TestProgressJoin5A": progress_join_5a,
    "TestOneConcurrentClerkReliable5A": one_concurrent_clerk_reliable_5a,
    "TestManyConcurrentClerkReliable5A": many_concurrent_clerk_reliable_5a,
    "TestOneConcurrentClerkUnreliable5A": one_concurrent_clerk_unreliable_5a,
    "TestManyConcurrentClerkUnreliable5A": many_concurrent_clerk_unreliable_5a,
}
"""By their official names."""
LAB_5B: dict[str, Scenario] = {
    "TestJoinLeave5B": join_leave_5b,
    "TestRecoverCtrler5B": recover_ctrler_5b,
}
