"""The last phases of some worlds: outages that a client must survive while its own group is healthy.

* The only controller that it was given is gone.
* All controllers are down, and its group loses its leader.
* Its shard has forgotten sessions long ago, and its first write is sent twice.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from random import Random

import trio

from shardkv.client.api import Client, make_client
from shardkv.client.group_caller import INITIAL_RESEND_DELAY_S
from shardkv.client.in_flight import call_each_concurrently
from shardkv.client.watch import LEADER_PROBE_TIMEOUT_S, NON_POLL_REQUEST_DEADLINE_S
from shardkv.config import shard_of
from shardkv.ctrler.controller import Controller
from shardkv.errors import Maybe
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.shards import State
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.simulate.parameters import SimParameters
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import sub_rng

ONLY_KNOWN_CTRL_LOST_SCENARIO = "the only controller that a client was given is gone"
ALL_CTRLS_DOWN_SCENARIO = "a group loses its leader while all controllers are down"
EVICTED_SESSIONS_SCENARIO = "a new client writes to a shard that has forgotten sessions"
OUTAGE_SEED_SHARE = 0.5
"""The probability of each outage, in a world that allows it."""

TEST_KEY, TEST_LOCK_KEY = b"{outage}key", b"{outage}lock"
LEADER_DOWNTIMES_S = (0.1, 2.0, LEADER_PROBE_TIMEOUT_S + NON_POLL_REQUEST_DEADLINE_S + 1)
"""The choices for how long the leader stays down. The longest makes the requests of a watch time out once."""
MAX_SESSION_LIMIT_FOR_EVICTION = 50
"""The largest session limit for which the `EVICTED_SESSIONS_SCENARIO` outage runs. Overflowing a larger one would take
too long."""


class ClientBroken(AssertionError):
    """A client has failed a call that it had to finish."""


def choose_outages(params: SimParameters) -> list[str]:
    """Return the names of the outages that the world `params` runs. There are none if a disk may be nearly full."""
    possible = {
        ONLY_KNOWN_CTRL_LOST_SCENARIO: params.service,
        ALL_CTRLS_DOWN_SCENARIO: True,
        EVICTED_SESSIONS_SCENARIO: params.sessions_max <= MAX_SESSION_LIMIT_FOR_EVICTION,
    }
    if params.ends_nearly_full:
        return []
    return [
        what
        for what, can in possible.items()
        if can and sub_rng(params.seed, "trait", what).random() < OUTAGE_SEED_SHARE
    ]


class OutagePhase:
    """The phase that checks that clients survive an outage in a working cluster. No call has a deadline, so a call that
    hangs makes the phase run out of time."""

    def __init__(self, nemesis: Nemesis, controller: Controller, rng: Random) -> None:
        self._nemesis = nemesis
        self._world = nemesis.world
        self._cluster = nemesis.cluster
        self._controller = controller
        self._rng = rng

    async def run(self, what: str) -> None:
        """Run the outage named `what`. Raises `ClientBroken`, or the error of a client's call."""
        phases: dict[str, Callable[[], Awaitable[bool]]] = {
            ONLY_KNOWN_CTRL_LOST_SCENARIO: self._lose_only_known_controller,
            ALL_CTRLS_DOWN_SCENARIO: self._lose_all_controllers,
            EVICTED_SESSIONS_SCENARIO: self._overflow_sessions,
        }
        if await phases[what]():
            self._nemesis.record_event(what)

    async def _lose_only_known_controller(self) -> bool:
        """Give a client the address of only the controllers' leader, crash that leader, and check that the client finds
        another controller. Return False if no spare controller can be started.

        It must be the leader, because any other controller would tell the client the leader's address.
        """
        group = self._cluster.group(0)
        spare = [
            peer
            for peer, name in group.names.items()
            if peer not in group.peers and not self._nemesis.is_lost_or_damaged(name)
        ]
        if not spare:
            return False
        # Only a bare majority may be running, so start one more controller before the leader is crashed.
        group.start(spare[0])
        commit = group.peers[await group.wait_leader(float("inf"))].node.core.state.commit
        state = group.peers[spare[0]].node.core.state
        await self._world._until(lambda: state.electable and state.commit >= commit, 0.05)
        given = await group.wait_leader(float("inf"))
        rpc = self._world.net.rpc(self._cluster._client_host())
        kv = make_client(rpc, [group.names[given]], self._rng, deadline_s=None)
        await kv.get(TEST_KEY, default=None)
        await trio.sleep(0.1)  # the client fetches the other addresses in the background
        group.crash(given)
        await kv._router.refresh()
        return True

    async def _lose_all_controllers(self) -> bool:
        config = (await self._controller.init_controller()).current
        shard = shard_of(TEST_KEY, len(config.shards))
        group, controllers, kv = self._cluster.group(config.shards[shard]), self._cluster.store, self._cluster.client()
        up = sorted(controllers.peers) if isinstance(controllers, SimGroup) else []
        await kv.put(TEST_KEY, b"before")
        async with trio.open_nursery() as nursery:
            async with trio.open_nursery() as calls:
                calls.start_soon(self._watch, kv)
                await trio.sleep(self._rng.uniform(0, 1))
                leader = await group.wait_leader(float("inf"))
                controllers.crash()
                group.crash(leader)
                calls.start_soon(kv.get, TEST_KEY)
                calls.start_soon(self._write_under_a_lock, kv)
                await trio.sleep(self._rng.choice(LEADER_DOWNTIMES_S))
                group.start(leader)
                nursery.start_soon(self._start_controllers_if_moving, group, shard, up)
            nursery.cancel_scope.cancel()
        controllers.start(*up)
        return True

    async def _watch(self, kv: Client) -> None:
        async for change in kv.watch(TEST_KEY):
            if change.value == b"after":
                return

    async def _write_under_a_lock(self, kv: Client) -> None:
        async with kv.lock(TEST_LOCK_KEY, ttl=600) as lock:
            await kv.put(TEST_KEY, b"after", lock=lock)

    async def _start_controllers_if_moving(self, group: SimGroup, shard: int, controllers: list[int]) -> None:
        """Check every 5 s whether `shard` has stopped being served by `group`, and if so start `controllers`. A change
        that was requested long ago may have begun after all, and only the controllers can finish it."""

        def is_moving() -> bool:
            return any(
                isinstance(peer.machine, VersionedMachine)
                and peer.machine.record(peer.node.view, shard).state is not State.SERVING
                for peer in (group.peers[number] for number in group.leaders())
            )

        while True:
            await trio.sleep(5.0)
            if is_moving():
                self._cluster.store.start(*controllers)

    async def _overflow_sessions(self) -> bool:
        router, net = self._cluster.client()._router, self._world.net
        visitors = [Client(router, deadline_s=None) for _ in range(self._nemesis.params.sessions_max + 1)]
        while visitors:  # they may evict each other's sessions; each retry writes a new value
            ended = await call_each_concurrently(visitors, lambda kv: kv.put(TEST_KEY, self._rng.randbytes(8)))
            visitors = [kv for kv, outcome in ended.items() if isinstance(outcome, Maybe)]
        host = self._cluster._client_host()
        # Delay the replies for so long that the client sends its first write twice.
        for name in net.hosts:
            net.links[name, host.name] = replace(
                net.conditions, delay_s=(2 * INITIAL_RESEND_DELAY_S, 3 * INITIAL_RESEND_DELAY_S)
            )
        try:
            await self._cluster.client(host).put(TEST_KEY, b"first")
        except Maybe as maybe:
            raise ClientBroken(f"the first write of a client ended in Maybe, and nobody else wrote: {maybe}") from None
        return True
