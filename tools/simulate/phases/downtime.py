"""The last phase of some worlds: the wall clocks of a group are corrected, and then it is down or suspended for a
while.

That must not make a key expire early. And no key may be read after it has expired, not even by a read that was waiting
for the group to return.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random

import trio

from shardkv.config import shard_of
from shardkv.ctrler.controller import Controller
from shardkv.errors import Maybe, NoKey
from shardkv.raftlog.group_clock import MAX_SLEW_RATE
from shardkv.tools.simulate.nemesis import Nemesis
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import sub_rng

RESTART_SCENARIO, SUSPEND_SCENARIO = "clocks are corrected before a full restart", "a group is suspended"
DOWNTIME_SEED_SHARE = 0.5
"""The probability that a seed draws a downtime, either a restart or a suspension."""

LONG_TTL_KEY, SHORT_TTL_KEY = b"{time}long", b"{time}brief"
LONG_TTL_S = 1000.0
CONCURRENT_READERS = 5


class ExpiryBroken(AssertionError):
    """A key has expired too early, or was read too late."""


def choose_downtime(seed: int) -> str:
    """Return the kind of downtime that `seed` draws: `RESTART_SCENARIO`, `SUSPEND_SCENARIO`, or "" for none. A world
    that is very busy, or whose disks may be nearly full, skips it."""
    rng = sub_rng(seed, "trait", "downtime")
    return (
        rng.choice((RESTART_SCENARIO, RESTART_SCENARIO, SUSPEND_SCENARIO)) if rng.random() < DOWNTIME_SEED_SHARE else ""
    )


class DowntimePhase:
    """The phase that steps a group's wall clocks, takes the group down, and checks that keys still expire on time. The
    cluster must be working."""

    def __init__(self, nemesis: Nemesis, controller: Controller, rng: Random) -> None:
        self._nemesis = nemesis
        self._world = nemesis.world
        self._controller = controller
        self._rng = rng
        self._kv = nemesis.cluster.client()
        params = nemesis.params
        self._speed = (1 + MAX_SLEW_RATE) / (1 - params.drift)
        """The largest factor by which a group's time may run faster or slower than the world's."""
        self._slack_s = 1 + 4 * params.disk.commit_s[1]
        """The tolerance in seconds for time that a peer loses when it stores the group's time, and when it passes it to
        a candidate."""

    async def run(self, what: str) -> None:
        """Write a long-lived and a short-lived key, cause the downtime `what`, and check that only the short-lived key
        has expired, and that the other has the right TTL left. Raises `ExpiryBroken`."""
        config = (await self._controller.init_controller()).current
        group = self._nemesis.cluster.group(config.shards[shard_of(LONG_TTL_KEY, len(config.shards))])
        long_began, long_ended = await self._put_expiring(LONG_TTL_KEY, LONG_TTL_S)
        await self._step_wall_clocks(group)
        brief_s = 1 + self._slack_s
        _, brief_ended = await self._put_expiring(SHORT_TTL_KEY, brief_s)
        away_s = brief_s * self._speed + self._slack_s + self._rng.uniform(0, 3)
        async with trio.open_nursery() as nursery:
            # The group stays away 0.2 s longer, so that the reads are already waiting when it returns.
            nursery.start_soon(self._restart if what == RESTART_SCENARIO else self._suspend, group, away_s + 0.2)
            await trio.sleep(away_s)
            for _ in range(CONCURRENT_READERS):
                nursery.start_soon(self._check_key_expired, self._rng.random() < 0.5, brief_s, brief_ended)
        asked = self._world.now()
        left_s = 0.0
        with suppress(NoKey):
            left_s = await self._kv.ttl(LONG_TTL_KEY) or 0.0
        least_s = LONG_TTL_S - (self._world.now() - long_began) * self._speed - self._slack_s
        most_s = LONG_TTL_S - (asked - long_ended) / self._speed + self._slack_s
        if not least_s <= left_s <= most_s:
            raise ExpiryBroken(f"{what}: a key has {left_s:.1f} s left, not {least_s:.1f} to {most_s:.1f} s")
        self._nemesis.record_event(what)

    async def _put_expiring(self, key: bytes, ttl_s: float) -> tuple[float, float]:
        """Write `key` with the TTL `ttl_s`, and return the virtual times just before and just after the successful
        put."""
        while True:
            began = self._world.now()
            with suppress(Maybe):  # possible where shards keep only a few sessions
                await self._kv.put(key, b"", ttl=ttl_s)
                return began, self._world.now()

    async def _step_wall_clocks(self, group: SimGroup) -> None:
        """Step the wall clocks of all peers of `group`, most of them to the same offset, and wait until even an idle
        peer has noticed."""
        right_s = self._rng.choice((0.0, 3600.0, -3600.0, 3e7))
        for name in group.names.values():
            self._world.wall_offsets_s[name] = right_s if self._rng.random() < 0.8 else self._rng.uniform(-3e7, 3e7)
        await trio.sleep(group._config.idle_heartbeat_s + self._slack_s)

    async def _restart(self, group: SimGroup, seconds: float) -> None:
        up = sorted(group.peers)
        group.crash()
        await trio.sleep(seconds)
        group.start(*up)

    async def _suspend(self, group: SimGroup, seconds: float) -> None:
        """Pause all peers of `group` for `seconds`. Messages in flight wait for them, as they would in socket
        buffers."""
        hosts = [peer.host for peer in group.peers.values()]
        for host in hosts:
            host.pause()
        await trio.sleep(seconds)
        for host in hosts:
            host.resume()

    async def _check_key_expired(self, scan: bool, ttl_s: float, written: float) -> None:
        asked = self._world.now()
        if scan:
            there = bool([row async for row in self._kv.scan(prefix=SHORT_TTL_KEY)])
        else:
            there = await self._kv.get(SHORT_TTL_KEY, default=None) is not None
        if there:
            raise ExpiryBroken(f"a key for {ttl_s:.1f} s was read after {asked - written:.1f} s")
