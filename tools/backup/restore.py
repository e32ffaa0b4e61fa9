"""Give a new cluster its shards and its first configuration, from outside. All calls need the cluster's secret.

The shards are installed first, under the number of that configuration. Clients find nothing until it is in force, so they
see all keys or none.

**The rule**: everything here can be repeated, with the same keys and the same floor.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf

import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.api import PastConfig, Repair
from shardkv.ctrler.config_store import (
    CURRENT,
    NEXT,
    Change,
    config_key,
    pack_change,
    pack_config,
    pack_past,
)
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.directory import server_names
from shardkv.ctrler.first_change import RESTORING, pack_restoring, unpack_restoring
from shardkv.ctrler.groups import ShardGroup
from shardkv.ctrler.move_types import ChangeOver, Move, MoveStep, UnexpectedReply
from shardkv.ctrler.moves import Mover
from shardkv.ctrler.repairs import Repairs
from shardkv.errors import Maybe, NoKey, Refused, Unavailable, VersionMismatch, leaves
from shardkv.raftlog.types import LEVEL
from shardkv.tools.backup.floor import min_config_number
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_PAGE_BYTES
from shardkv.wire.protocol import RaiseFloor, encode_command
from shardkv.wire.replies import decode_reply, reason_of

RESTORED = "restore"
"""The kind of its `Repair`."""
LOOK_S = 0.05
AT_ONCE = 8
"""How many shards are copied at the same time. Each takes about 6 MB of memory."""

Groups = Mapping[int, Sequence[str]]
"""The addresses of groups, by gid."""


def first_config(shards: int, groups: Groups, num: int) -> ShardConfig:
    """The configuration in which these groups share the shards."""
    names = {gid: server_names(gid, len(addresses)) for gid, addresses in groups.items()}
    return replace(ShardConfig.initial(shards).join(names), num=num)


class Installer:
    """Installs the shards of a first configuration. It is the `StoredChange` of its own `Mover`: nobody else knows of
    this change, so nobody ends or cancels it. A step may take `deadline_s`."""

    def __init__(
        self, config: ShardConfig, level: int = LEVEL, deadline_s: float = inf, page_bytes: int = MAX_PAGE_BYTES
    ) -> None:
        self._config = config
        self._deadline_s = deadline_s
        self._steps: dict[int, MoveStep] = {}
        self._tell: Callable[[str], None] = lambda line: None
        self._short: set[int] = set()
        """The groups that have said that they have no space."""
        self._mover = Mover(Change(config), self, self._record_step, trio.current_time, page_bytes, level)

    async def install(self, shard: int, source: ShardGroup, target: ShardGroup) -> None:
        """One shard. Raises `Unavailable`, and `Refused` if the target has another past."""
        try:
            await self._mover.move(Move(shard, source, target))
        except (ChangeOver, UnexpectedReply) as error:
            raise Refused(f"group {target.gid} is not new: {error}") from error

    async def install_all(
        self, source: ShardGroup, targets: Mapping[int, ShardGroup], tell: Callable[[str], None] = lambda line: None
    ) -> None:
        """All shards, some at a time. `tell` gets a line for each. Raises as `install`."""
        waiting, self._tell = enumerate(self._config.shards), tell

        async def work() -> None:
            for shard, gid in waiting:
                tell(f"copying shard {shard} to group {gid}")
                await self.install(shard, source, targets[gid])

        error = None
        try:
            async with trio.open_nursery() as nursery:
                for _ in range(AT_ONCE):
                    nursery.start_soon(work)
        except* (Refused, Unavailable) as errors:
            error = leaves(errors)[0]
        if error is not None:
            raise error

    def _record_step(self, step: MoveStep | None, shard: int) -> None:
        if step is None:
            self._steps.pop(shard, None)
        else:
            self._steps[shard] = step
            if step.no_space and step.gid not in self._short:
                self._short.add(step.gid)
                self._tell(f"group {step.gid} is short of disk space: the copy waits until there is more")

    async def check(self, group: ShardGroup) -> None:
        """See `StoredChange`. Raises `Unavailable` at the deadline."""
        for step in self._steps.values():
            if step.trouble:
                raise Unavailable(step.trouble)
            if trio.current_time() - step.since > self._deadline_s:
                raise Unavailable(
                    f"group {step.gid} has not taken shard {step.shard} in {self._deadline_s:g} s (step: {step.step})"
                )

    async def record_install(self, shard: int) -> None:
        """Nothing to record: the change can be repeated."""

    async def target_is_silent(self, shard: int, why: str) -> None:
        """Wait for it."""


async def announce_restore(controller: Controller, source: str, groups: Groups) -> Groups:
    """Before anything is installed: let the controllers know that this restore is due, so that they refuse a join. It needs
    `features.DUE_WORK`. Returns the groups with which it has begun. Raises `Refused` if `groups` lack one: two would get
    the same shard."""
    while True:
        value, version = await controller.records.get(RESTORING)
        begun, gids = unpack_restoring(value)
        if begun == source:
            if missing := set(gids) - groups.keys():
                raise Refused(
                    f"this restore has begun with group {min(missing)}, which cluster.toml lacks: go on in the folder where "
                    "it began, or copy its cluster.toml here"
                )
            return {gid: groups[gid] for gid in gids}
        with suppress(VersionMismatch, NoKey, Maybe):
            await controller.records.store.put(RESTORING, pack_restoring(source, groups), version)


async def publish_config(
    controller: Controller, config: ShardConfig, groups: Groups, wall_ms: Callable[[], int], begun: str = ""
) -> None:
    """Put a first configuration in force whose shards are installed. `begun` is when their backup began, if they are
    from one. Raises `Refused` if there is another configuration."""
    for gid, addresses in groups.items():
        if set(addresses) != set(
            (await controller.directory.addresses(gid)).values()
        ):  # its peers know their names better
            await controller.directory.report(gid, dict(zip(config.groups[gid], addresses, strict=True)))

    def make(current: ShardConfig) -> ShardConfig:
        if current.num:
            raise Refused(f"the cluster has got configuration {current.num} meanwhile: it is not new any more")
        return config

    source = f"a backup of {begun}" if begun else "a copy of the keys"
    await _skip_to_config_number(controller, config.num, make, f"restored from {source}", wall_ms)


async def raise_version_floor(group: ShardGroup, floor: int) -> None:
    """Raise the floor of the shards that a group has now. Raises `Refused`, and may wait for ever."""
    reply = decode_reply(await group.command(encode_command(RaiseFloor(floor)), deadline_s=None), 0)
    if reply.code is not Code.OK:
        raise Refused(f"group {group.gid} does not take its floor of versions: {reason_of(reply)}")


async def end_import(
    controller: Controller, groups: Sequence[ShardGroup], exported: int, floor: int, wall_ms: Callable[[], int]
) -> None:
    """Give the configuration a number that fits the groups' floor. `exported` is the last change in the exports. Waits for a
    change that runs. Raises `Refused`."""
    state = await controller.read_state()
    if exported and not state.current.num and state.running is None:
        raise Refused("the controllers are not the imported ones: run `shardkv ctrl rebuild`, then `shardkv up` again")
    num = min_config_number(floor)
    await _skip_to_config_number(
        controller, num, lambda current: replace(current, num=num), "imported from exports", wall_ms
    )
    for group in groups:  # that change may have created shards
        await raise_version_floor(group, floor)


async def _skip_to_config_number(
    controller: Controller, num: int, make: Callable[[ShardConfig], ShardConfig], text: str, wall_ms: Callable[[], int]
) -> None:
    """Make a repair that moves nothing (`shardkv.ctrler.repairs`), and put it in force. The cluster's controllers would
    finish it, too, but only when they next look."""
    store = controller.records.store
    while (state := await controller.read_state()).current.num < num:
        change = state.running
        with suppress(VersionMismatch, NoKey, Maybe):
            if change is None:
                change = Change(make(state.current), time_ms=wall_ms())
                repair = Repair(RESTORED, state.current.num, num, (), text)
                await controller.change_repairs(partial(Repairs.with_repair, repair=repair))
                await store.put(NEXT, pack_change(change), state.next_version)
            elif change.config.num == num and not change.cancelled:
                past = PastConfig(change.config, b"", change.time_ms, wall_ms())
                with suppress(VersionMismatch):
                    await store.put(config_key(num), pack_past(past), 0)
                past = await controller.records.past(num)
                await store.put(CURRENT, pack_config(past.config), state.current_version)
            else:
                await trio.sleep(LOOK_S)
