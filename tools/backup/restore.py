"""The installation of a new cluster's shards and first configuration, by a process outside the cluster. All calls need
the cluster's secret.

The shards are installed first, under the number of that configuration. Clients find nothing until it is in force, so
they see all keys or none.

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
    CURRENT_CONFIG_KEY,
    NEXT_CHANGE_KEY,
    Change,
    config_key,
    pack_change,
    pack_config,
    pack_past_config,
)
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.directory import server_names
from shardkv.ctrler.first_change import RESTORE_IN_PROGRESS_KEY, pack_restore_in_progress, unpack_restore_in_progress
from shardkv.ctrler.groups import ShardGroup
from shardkv.ctrler.move_types import ChangeOver, Move, MoveStep, UnexpectedReply
from shardkv.ctrler.moves import Mover
from shardkv.ctrler.repairs import Repairs
from shardkv.errors import Maybe, NoKey, Refused, Unavailable, VersionMismatch, flatten_exception_group
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.backup.floor import min_config_num_for_change_counter
from shardkv.wire.codes import Code
from shardkv.wire.limits import MAX_PAGE_BYTES
from shardkv.wire.protocol import RaiseFloor, encode_command
from shardkv.wire.replies import decode_reply, reason_of

RESTORE_REPAIR_KIND = "restore"
"""The `Repair.kind` with which the controllers record a restore."""
CHANGE_POLL_INTERVAL_S = 0.05
MAX_CONCURRENT_SHARD_COPIES = 8
"""The number of shards that are copied concurrently. Each takes about 6 MB of memory."""

GroupAddresses = Mapping[int, Sequence[str]]
"""The addresses of groups, by gid."""


def first_config(shards: int, groups: GroupAddresses, num: int) -> ShardConfig:
    """Return the first configuration of a restored cluster, with the number `num`, in which `groups` divide the
    `shards` shards among them."""
    names = {gid: server_names(gid, len(addresses)) for gid, addresses in groups.items()}
    return replace(ShardConfig.initial(shards).join(names), num=num)


class ShardInstaller:
    """An installer of the shards of a first configuration into their groups. Each step of an install may take up to
    `deadline_s`.

    It acts as the `RunningChangeRecord` of its own `Mover`. No controller knows about this change, so none can end or
    cancel it.
    """

    def __init__(
        self, config: ShardConfig, level: int = HIGHEST_LEVEL, deadline_s: float = inf, page_bytes: int = MAX_PAGE_BYTES
    ) -> None:
        self._config = config
        self._deadline_s = deadline_s
        self._steps: dict[int, MoveStep] = {}
        self._tell: Callable[[str], None] = lambda line: None
        self._groups_out_of_space: set[int] = set()
        """The groups that have reported that they are out of disk space."""
        self._mover = Mover(Change(config), self, self._record_step, trio.current_time, page_bytes, level)

    async def install(self, shard: int, source: ShardGroup, target: ShardGroup) -> None:
        """Copy `shard` from `source` to the group `target`, and install it there. Raises `Unavailable`, and `Refused`
        if the target is not a new group."""
        try:
            await self._mover.move(Move(shard, source, target))
        except (ChangeOver, UnexpectedReply) as error:
            raise Refused(f"group {target.gid} is not new: {error}") from error

    async def install_all(
        self, source: ShardGroup, targets: Mapping[int, ShardGroup], tell: Callable[[str], None] = lambda line: None
    ) -> None:
        """Install every shard from `source` at its group in `targets`, several at a time. `tell` receives a progress
        line for each shard. Raises what `install` raises."""
        waiting, self._tell = enumerate(self._config.shards), tell

        async def work() -> None:
            for shard, gid in waiting:
                tell(f"copying shard {shard} to group {gid}")
                await self.install(shard, source, targets[gid])

        error = None
        try:
            async with trio.open_nursery() as nursery:
                for _ in range(MAX_CONCURRENT_SHARD_COPIES):
                    nursery.start_soon(work)
        except* (Refused, Unavailable) as errors:
            error = flatten_exception_group(errors)[0]
        if error is not None:
            raise error

    def _record_step(self, step: MoveStep | None, shard: int) -> None:
        if step is None:
            self._steps.pop(shard, None)
        else:
            self._steps[shard] = step
            if step.no_space and step.gid not in self._groups_out_of_space:
                self._groups_out_of_space.add(step.gid)
                self._tell(f"group {step.gid} is short of disk space: the copy waits until there is more")

    async def check(self, group: ShardGroup) -> None:
        """Raise `Unavailable` if any step has reported a problem, or has taken longer than the deadline. This
        implements `RunningChangeRecord.check`."""
        for step in self._steps.values():
            if step.trouble:
                raise Unavailable(step.trouble)
            if trio.current_time() - step.since > self._deadline_s:
                raise Unavailable(
                    f"group {step.gid} has not taken shard {step.shard} in {self._deadline_s:g} s (step: {step.step})"
                )

    async def record_install(self, shard: int) -> None:
        """Do nothing: an install need not be recorded, because the whole change can be repeated."""

    async def target_is_silent(self, shard: int, why: str) -> None:
        """Do nothing, so that the move keeps waiting for a target that does not answer."""


async def announce_restore(controller: Controller, source: str, groups: GroupAddresses) -> GroupAddresses:
    """Record at the controllers that a restore from `source` has begun, so that they refuse a join. Call this before
    installing anything.

    Return the groups with which the restore first began. Raises `Refused` if `groups` lacks one of those, because two
    groups would then get the same shard.
    """
    while True:
        value, version = await controller.records.get(RESTORE_IN_PROGRESS_KEY)
        begun, gids = unpack_restore_in_progress(value)
        if begun == source:
            if missing := set(gids) - groups.keys():
                raise Refused(
                    f"this restore has begun with group {min(missing)}, which cluster.toml lacks: go on in the folder where "
                    "it began, or copy its cluster.toml here"
                )
            return {gid: groups[gid] for gid in gids}
        with suppress(VersionMismatch, NoKey, Maybe):
            await controller.records.store.put(
                RESTORE_IN_PROGRESS_KEY, pack_restore_in_progress(source, groups), version
            )


async def publish_config(
    controller: Controller, config: ShardConfig, groups: GroupAddresses, wall_ms: Callable[[], int], begun: str = ""
) -> None:
    """Put `config`, a first configuration whose shards are installed, in force.

    `begun` is the time of the backup as text, or "" if the shards are not from a backup. Raises `Refused` if the
    cluster already has a configuration with a lower number, other than 0. One with the same or a higher number stays in
    force.
    """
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
    """Raise the version floor of the shards that `group` currently holds to `floor`. Raises `Refused`. There is no
    timeout, so it may wait forever."""
    reply = decode_reply(await group.command(encode_command(RaiseFloor(floor)), deadline_s=None), 0)
    if reply.code is not Code.OK:
        raise Refused(f"group {group.gid} does not take its floor of versions: {reason_of(reply)}")


async def finish_import_from_exports(
    controller: Controller, groups: Sequence[ShardGroup], exported: int, floor: int, wall_ms: Callable[[], int]
) -> None:
    """Finish an import from exports: skip to a configuration number that fits `floor`, and raise the floor of each of
    `groups`.

    `exported` is the number of the last change in the exports. Before it skips, it waits for a running change to end.
    Raises `Refused`.
    """
    state = await controller.read_state()
    if exported and not state.current.num and state.running is None:
        raise Refused("the controllers are not the imported ones: run `shardkv ctrl rebuild`, then `shardkv up` again")
    num = min_config_num_for_change_counter(floor)
    await _skip_to_config_number(
        controller, num, lambda current: replace(current, num=num), "imported from exports", wall_ms
    )
    for group in groups:  # that change may have created shards
        await raise_version_floor(group, floor)


async def _skip_to_config_number(
    controller: Controller, num: int, make: Callable[[ShardConfig], ShardConfig], text: str, wall_ms: Callable[[], int]
) -> None:
    """Put the configuration `make(current)` in force under the number `num`, as a repair that moves no shards (see
    `shardkv.ctrler.repairs`). `text` describes the repair. Do nothing if the cluster has reached `num` already.

    The cluster's controllers would finish the change too, but only at their next poll.
    """
    store = controller.records.store
    while (state := await controller.read_state()).current.num < num:
        change = state.running
        with suppress(VersionMismatch, NoKey, Maybe):
            if change is None:
                change = Change(make(state.current), time_ms=wall_ms())
                repair = Repair(RESTORE_REPAIR_KIND, state.current.num, num, (), text)
                await controller.change_repairs(partial(Repairs.with_repair, repair=repair))
                await store.put(NEXT_CHANGE_KEY, pack_change(change), state.next_version)
            elif change.config.num == num and not change.cancelled:
                past = PastConfig(change.config, b"", change.time_ms, wall_ms())
                with suppress(VersionMismatch):
                    await store.put(config_key(num), pack_past_config(past), 0)
                past = await controller.records.past(num)
                await store.put(CURRENT_CONFIG_KEY, pack_config(past.config), state.current_version)
            else:
                await trio.sleep(CHANGE_POLL_INTERVAL_S)
