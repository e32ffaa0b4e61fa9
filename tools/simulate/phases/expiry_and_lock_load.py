"""The last phases of some worlds: everyday load without faults of peers. Many keys expire, or many clients want one
lock.

Each has a cluster of its own, with healthy disks and a reliable network. So nothing but the load explains a wait.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count, pairwise
from math import inf
from random import Random

import trio

from shardkv.client.api import Client
from shardkv.errors import LockHeld
from shardkv.machine import versioned
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.shards import shard_key_prefix
from shardkv.store.records import u64
from shardkv.tools.simulate.parameters import SimParameters
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.network import NetConditions
from shardkv.tools.testkit.sim_cluster.world import SimWorld, sub_rng

FIRST_SCENARIO_GID = 75
KEYS_PER_BATCH, CACHE_FILL_BATCHES = 2000, 4
"""The number of keys in each `put_many` that fills the cache, and the number of such calls."""
MASS_EXPIRY_DISK_CONDITIONS = DiskConditions(commit_s=(0.03, 0.04))
"""The disk for the mass expiry. Computation takes no virtual time, so with fast disks the whole cache would be filled
before the second EXPIRE is due."""
MAX_LOCK_IDLE_FOR_LOST_WAITERS_S = 2.2
"""The longest total time for which waiters that were cut off may leave the lock unused."""
LOCK_TURNS_PER_CLIENT = 3


class LoadBroken(AssertionError):
    """The error for expired rows that pile up, or a lock that is unfair or stays unused."""


def _require(holds: bool, text: str) -> None:
    if not holds:
        raise LoadBroken(text)


def expired_row_count(group: SimGroup, peer: int) -> int:
    """How many expired rows a peer stores."""
    node, machine = group.peers[peer].node, group.peers[peer].machine
    assert isinstance(machine, VersionedMachine)
    rows = 0
    for shard, record in enumerate(machine.records(node.view, slice(None))):
        scope = shard_key_prefix(shard, record)
        rows += sum(1 for _ in node.view.scan(versioned.EXPIRY_TABLE, scope, scope + u64(record.time_ms + 1)))
    return rows


async def _run_mass_expiry(cluster: SimCluster, group: SimGroup, rng: Random) -> None:
    """Fill a cache with keys that expire at once, and check that expired rows do not pile up. The lock of a dead holder
    expires meanwhile, and its waiter must get it promptly."""
    cache, leader = cluster.client(), await group.wait_leader(inf)
    state, name = group.peers[leader].node.core.state, f"job{rng.randrange(100)}"
    term, ttl_s = state.term, rng.uniform(0.02, 0.2)

    async def stand_by() -> None:
        with trio.move_on_after(ttl_s + 1) as scope:
            async with cluster.client().lock(name, ttl=30):
                pass
        _require(not scope.cancelled_caught, "a lock expired a second ago, and its first waiter still waits")

    await cache.put(name, b"a dead holder", ttl=ttl_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stand_by)
        for batch in range(CACHE_FILL_BATCHES):
            await cache.put_many({f"{batch}/{number}": b"" for number in range(KEYS_PER_BATCH)}, ttl=0.001, check=True)
            rows = expired_row_count(group, leader)
            _require(
                rows <= 2 * KEYS_PER_BATCH,
                f"{rows} of {(batch + 1) * KEYS_PER_BATCH} rows have expired and are still stored",
            )
    await trio.sleep(2)
    _require(
        not any(expired_row_count(group, peer) for peer in group.peers), "expired rows stay although nobody writes"
    )
    _require(state.term == term, "mass expiry has caused an election")


async def _run_contended_lock(cluster: SimCluster, group: SimGroup, rng: Random) -> None:
    """Queue clients with different network delays for one lock, and check that they get it in order and without long
    gaps. Each queues again after its turn. Some are cut off or cancelled while they wait."""
    net = cluster._world.net
    fates = ["stays"] * rng.randint(3, 5) + rng.choices(("is cut off", "is cancelled"), k=rng.randint(0, 4))
    rng.shuffle(fates)
    turns: list[tuple[int, float]] = []

    async def work(number: int, kv: Client, scope: trio.CancelScope) -> None:
        with scope:
            for _ in range(LOCK_TURNS_PER_CLIENT):
                async with kv.lock("busy", ttl=30):
                    turns.append((number, trio.current_time()))
                    await trio.sleep(0.05)  # long enough for the previous holder to queue again
        if len(turns) == LOCK_TURNS_PER_CLIENT * fates.count("stays"):
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery, cluster.client().lock("busy", ttl=30):
        for number, fate in enumerate(fates):
            host, scope, far = cluster._client_host(), trio.CancelScope(), NetConditions(delay_s=(0.005, 0.01))
            if rng.random() < 0.4:
                net.links.update({(host.name, peer): far for peer in group.names.values()})
            kv = cluster.client(host)
            with suppress(LockHeld):  # with no deadline to wait, it bypasses the queue: only the key stops it
                await kv.lock("busy", ttl=30, deadline_s=0).acquire()
                raise LoadBroken("a client got a lock that another one holds")
            nursery.start_soon(work, number, kv, scope)
            await trio.sleep(0.05)
            if fate == "is cut off":
                net.isolate(host.name)
            if fate != "stays":
                scope.cancel()
        released = trio.current_time()
    order, wanted = [number for number, _ in turns], [number for number, fate in enumerate(fates) if fate == "stays"]
    _require(
        order == wanted * LOCK_TURNS_PER_CLIENT,
        f"waiters came in the order {wanted}, and got the lock in the order {order}",
    )
    unused_s = sum(max(later - at - 0.2, 0) for at, later in pairwise([released, *(at for _, at in turns)]))
    allowed_s = MAX_LOCK_IDLE_FOR_LOST_WAITERS_S if "is cut off" in fates else 0  # tidy: a name in a list
    _require(unused_s <= allowed_s, f"a lock was unused for {unused_s:.1f} s, with the waiters {fates}")


MASS_EXPIRY_SCENARIO, BUSY_LOCK_SCENARIO = "many keys expire", "many clients wait for a lock"
LOAD_SCENARIOS: dict[str, tuple[Callable[[SimCluster, SimGroup, Random], Awaitable[None]], float]] = {
    MASS_EXPIRY_SCENARIO: (_run_mass_expiry, 0.1),
    BUSY_LOCK_SCENARIO: (_run_contended_lock, 0.4),
}
"""Each load by name: its function, and the probability that a world has it."""


def choose_load_scenarios(params: SimParameters) -> list[str]:
    """Return the names of the loads that the world `params` runs. Worlds over TCP get none, because they are expensive
    enough already."""
    drawn = [
        what for what, (_, share) in LOAD_SCENARIOS.items() if sub_rng(params.seed, "trait", what).random() < share
    ]
    return [] if params.tcp else drawn


async def run_load_scenario(world: SimWorld, what: str, hosts: count[int]) -> None:
    """Run the load named `what` on a new cluster. The network of `world` must be reliable. `hosts` is the counter that
    numbers client hosts. Raises `LoadBroken`."""
    rng, gid = world.rng(what), FIRST_SCENARIO_GID + list(LOAD_SCENARIOS).index(what)
    world._disk_conditions = MASS_EXPIRY_DISK_CONDITIONS if what == MASS_EXPIRY_SCENARIO else DiskConditions()
    cluster = SimCluster(world, store="kvsrv", replicas=rng.choice((1, 3)), shards=rng.choice((1, 4, 12)))
    cluster._hosts = hosts
    # The usual name belongs to a host of the world's main cluster.
    cluster.store.names = {0: f"{cluster.store.names[0]}-of-{gid}"}
    cluster.store.start()
    group = cluster.start_group(gid)
    await cluster._controller().controller.init_config({gid: cluster._servers(gid)})
    try:
        await LOAD_SCENARIOS[what][0](cluster, group, rng)
    finally:  # if a peer died, report that rather than the timeout that it caused
        for _, error in group._died:
            raise error
