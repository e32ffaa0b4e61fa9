"""A last phase: a shard of many pages moves while clients change its keys in every way, and peers crash.

It has two groups of its own, because the shards of most worlds have only a few keys. The ledger checks each install:
the digests must be equal at the first try, and the expiry index must match the rows.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import trio

from shardkv.client.group_caller import ATTEMPT_TIMEOUT_S, GroupCaller
from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import Change
from shardkv.ctrler.groups import ShardGroup
from shardkv.ctrler.move_types import Move
from shardkv.ctrler.moves import Mover
from shardkv.ctrler.shard_sizes import ShardSizes
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.simulate.ledger import Ledger, RecordingMachine
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.group import SimGroup
from shardkv.tools.testkit.sim_cluster.world import SimWorld
from shardkv.wire.protocol import DeleteStep, ExpireStep, Install, SetStep, Step, Transact, encode_command
from shardkv.wire.shard_copy import EMPTY_SUMMARY

LIVE_MOVE_SEED_SHARE = 0.3
"""The probability that a seed has this phase."""
SOURCE_AND_TARGET_GIDS = (9001, 9002)
KEYS_IN_SHARD = 40
PAGE_BYTES = 300
MAX_WRITER_TXNS = 60
"""The number of transactions after which the writer stops, which keeps the phase cheap."""


class _DuplicatingCaller(GroupCaller):
    """A `GroupCaller` that sometimes resends one of its recent commands before a new one, like a delayed duplicate."""

    _sent: tuple[bytes, ...] = ()

    async def command(
        self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_TIMEOUT_S
    ) -> list[Any]:
        """See `GroupCaller.command`."""
        if self._sent and self._rng.random() < 0.3:
            await super().command(self._rng.choice(self._sent), deadline_s=deadline_s, attempt_s=attempt_s)
        self._sent = (*self._sent[-3:], command)
        return await super().command(command, deadline_s=deadline_s, attempt_s=attempt_s)


class LiveMovePhase:
    """The phase that moves one shard between two new groups under writes and crashes, with one or two controllers at a
    time. It also serves as their `RunningChangeRecord`, which does nothing because nobody cancels."""

    def __init__(self, world: SimWorld, rng: Random, count: Callable[[str], None], *, strict: bool = True) -> None:
        self._world, self._rng, self._count = world, rng, count
        self._ledger = Ledger(exactly_once=False, strict=strict)
        self._groups = [self._new_group(gid) for gid in SOURCE_AND_TARGET_GIDS]

    def _new_group(self, gid: int) -> SimGroup:
        peers = self._rng.choice((1, 3, 3) if gid == SOURCE_AND_TARGET_GIDS[0] else (1, 1, 3))
        limits = NodeLimits(log_bytes=2000, keep_bytes=0, flush_bytes=500)
        return SimGroup(
            self._world, gid, peers, lambda: RecordingMachine(1, gid, self._ledger), limits=limits, level=HIGHEST_LEVEL
        )

    def _group_callers(self, name: str) -> list[GroupCaller]:
        rpc = self._world.net.rpc(self._world._host(f"live-{name}"))
        return [_DuplicatingCaller(rpc, group._gid, group._addresses, rng=self._rng) for group in self._groups]

    async def run(self) -> None:
        """Fill the shard, and move it. Re-raise any error that ended a peer."""
        disks, self._world._disk_conditions = self._world._disk_conditions, DiskConditions()
        for group in self._groups:
            group.start()
        try:
            await self._fill_and_move()
        finally:
            for group in self._groups:
                for _, error in group._died:
                    raise error
        for group in self._groups:
            group.crash()
        self._world._disk_conditions = disks

    async def _fill_and_move(self) -> None:
        source, _ = self._group_callers("writer")
        rows = tuple(SetStep(b"%02d" % key, bytes(20), self._random_ttl_ms()) for key in range(KEYS_IN_SHARD))
        await self._groups[1].wait_leader(float("inf"))
        for command in (Install(0, 1, EMPTY_SUMMARY), Transact((), rows)):
            await source.command(encode_command(command), deadline_s=None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write, source)
            nursery.start_soon(self._crash_leaders)
            if self._rng.random() < 0.5:
                nursery.start_soon(self._move, "rival")
            with trio.move_on_after(self._rng.uniform(0.05, 0.3)):  # this controller crashes
                await self._move("first")
            if self._rng.random() < 0.4:  # restart the whole source, which loses the move's in-memory notes
                await trio.sleep(0.1)
                self._groups[0].crash()
                self._groups[0].start()
            await self._move("second")
            nursery.cancel_scope.cancel()
        assert list(self._ledger.serving[0]) == [SOURCE_AND_TARGET_GIDS[1]], "the target does not serve the shard"
        for mark in self._ledger.shard_move_labels():
            self._count(mark)

    def _random_ttl_ms(self) -> int | None:
        return self._rng.choice((None, None, self._rng.randrange(50, 2000), 10**9))

    def _random_txn_step(self) -> Step:
        key = b"%02d" % self._rng.randrange(KEYS_IN_SHARD + 2)
        steps: list[Step] = [
            SetStep(key, self._rng.randbytes(20), self._random_ttl_ms()),
            ExpireStep(key, self._random_ttl_ms()),
        ]
        return self._rng.choice([*steps, DeleteStep(key), DeleteStep(b"%02d" % (KEYS_IN_SHARD - 1))])

    async def _write(self, source: GroupCaller) -> None:
        # Start only when the copy has begun, so that the limited number of writes overlaps with it.
        await self._world._until(lambda: bool(self._ledger.live_chunks), 0.01)
        count = self._rng.choice((1, 3, 3, 20))
        for _ in range(MAX_WRITER_TXNS):
            command = Transact((), tuple(self._random_txn_step() for _ in range(count)))
            await source.command(encode_command(command), deadline_s=None)

    async def _crash_leaders(self) -> None:
        for _ in range(self._rng.randrange(4)):
            # Wait for copied pages rather than for time, so that each crash hits a copy in progress.
            chunks = len(self._ledger.live_chunks) + self._rng.randrange(1, 8)
            while len(self._ledger.live_chunks) < chunks:
                await trio.sleep(0.01)
            group = self._rng.choice(self._groups)
            leader = await group.wait_leader(float("inf"))
            group.crash(leader)
            await trio.sleep(self._rng.uniform(0.0, 1.0))
            group.start()

    async def _move(self, name: str) -> None:
        mover = Mover(
            Change(ShardConfig(2, (0,))),
            self,
            lambda step, shard: None,
            self._world.now,
            PAGE_BYTES,
            status_of=ShardSizes(self).status_of,
            fell_back=lambda shard, why: self._count(f"move: falls back, because {why}"),
        )
        await mover.move(Move(0, *self._group_callers(name)))

    async def check(self, group: ShardGroup) -> None:
        """See `RunningChangeRecord`."""

    async def record_install(self, shard: int) -> None:
        """See `RunningChangeRecord`."""

    async def target_is_silent(self, shard: int, why: str) -> None:
        """See `RunningChangeRecord`."""
