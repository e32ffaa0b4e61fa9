"""The controllers' part of `shardkv recover`, which brings the shards of lost groups back in other groups.

1. **Retire** the lost groups. Clients no longer get their addresses, and their peers end when they call. A running
   change that needs them is cancelled, and ends without them. From level 8 on the same write stores the operator's
   request. Other requests for these groups are refused from then on, unless this one is cancelled.
2. **Post** a change in which they leave. It is a repair (`shardkv.ctrler.repairs`).
3. The operator's program has the keys. It sends the commands of a move, and the controllers **pass them on**: only
   peers may move shards. The change ends when the new groups serve all of them.

**The rule**: a retired group never comes back, even if the change is cancelled. Its shards then wait for the next
recovery.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Any

from shardkv.config import ShardConfig
from shardkv.ctrler.api import RecordedRecovery, Repair
from shardkv.ctrler.config_store import CleanupTask
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.groups import MAX_GROUP_CALL_TIMEOUT_S, ShardGroup
from shardkv.ctrler.rebuild import (
    REPAIR_CALL_TIMEOUT_S,
    fetch_shard_listing,
    format_numbers,
    require_feature_level_for_repair,
)
from shardkv.ctrler.records import ConfigState
from shardkv.ctrler.refusals import NO_GROUP_LEFT_TEXT
from shardkv.ctrler.repairs import CONFIG_NUMBER_MARGIN, REBUILD_KIND, RECOVERY_KIND, Repairs, raise_shard_version_floor
from shardkv.ctrler.request_types import RecoveryOrder, RecoveryRequest
from shardkv.ctrler.upgrade import raise_group_level
from shardkv.errors import Maybe, Refused, Unavailable
from shardkv.machine.shards import State
from shardkv.raftlog import features
from shardkv.shell import command
from shardkv.wire.codes import Code
from shardkv.wire.protocol import Install, InstallChunk, Keep, ListShards, decode_command, encode_command
from shardkv.wire.replies import decode_reply


def require_all_or_no_left_out_groups(gids: Collection[int], current: ShardConfig, repairs: Repairs) -> None:
    """Raise `Refused` unless `gids` has all or none of the members that the last rebuild left out.

    A rebuild cannot tell which of them has which shard. So an omitted one might come back, and serve a shard that was
    recovered elsewhere.
    """
    left_out = repairs.left_out & current.groups.keys()
    if not left_out.isdisjoint(gids) and not left_out <= set(gids):
        recover = command("shardkv recover", *sorted({*left_out, *gids}))
        raise Refused(
            f"the rebuild could not tell which of {format_numbers('group', left_out)} has which shard: run `{recover}`, "
            "or `shardkv ctrl rebuild` again if one of them is back"
        )


class OtherRecovery(Refused):
    """A refusal because the request `first` is stored for one of the same groups. `done` says whether it has ended."""

    def __init__(self, first: RecoveryRequest, *, done: bool = False) -> None:
        cancel = command("shardkv ctrl cancel", first.id.hex())
        state = f"is unfinished: run that one again, or first `{cancel}`"
        if done:
            state = "is done: `shardkv inspect lost` lists the writes that it lacks"
        super().__init__(f"another request came first. The {first} {state}")
        self.first = first


async def recorded_recoveries(controller: Controller) -> list[RecordedRecovery]:
    """Return the stored requests for recoveries, each with its progress.

    Cancelled requests are left out. So is a request whose groups were recovered instead by a command that stored no
    request, because it began below the level that stores them. The caller must have read the controllers' store just
    before, so that this peer's copy of it is up to date.
    """
    if not (requests := controller.repairs().asked):
        return []
    state = await controller.read_state()  # read first, so that a change which ends now shows in its outcome
    recoveries = []
    for asked in requests:
        outcome = await controller.records.outcome_of(asked.id)
        repairs = controller.repairs()
        # The outcome cannot tell this: a request gets none if its groups are not members, and so need no change.
        done = state.members.isdisjoint(asked.lost)
        # A request has an outcome once it has ended. Before that its change runs, or is not posted and has number 0.
        if outcome is not None:
            if not outcome.cancelled:
                recoveries.append(RecordedRecovery(asked, outcome.num, done))
        elif state.running is not None and state.running.request == asked.id:
            recoveries.append(RecordedRecovery(asked, state.running.config.num, done))
        elif not _is_overtaken_by_other_recovery(asked, state, repairs):
            recoveries.append(RecordedRecovery(asked, 0, done))
    return recoveries


def _is_overtaken_by_other_recovery(unposted: RecoveryRequest, state: ConfigState, repairs: Repairs) -> bool:
    """Return whether another recovery of this request's groups runs, or has already removed them."""
    lost = set(unposted.lost)
    other_nums = {
        repair.num for repair in repairs.made if repair.kind == RECOVERY_KIND and not lost.isdisjoint(repair.lost)
    }
    if state.running is not None and state.running.config.num in other_nums:
        return True
    # Neither is enough alone. A listed repair may be unposted or cancelled. And a group can be gone without a recovery,
    # if retiring it has cancelled its join.
    return bool(other_nums) and state.members.isdisjoint(lost)


async def retire_groups(
    controller: Controller,
    gids: Collection[int],
    arrived: frozenset[tuple[int, int]],
    asked: RecoveryRequest | None,
    level: int,
) -> None:
    """Retire the groups `gids`, and cancel the running change if it needs one of them. The call may be repeated.

    `arrived` has the moves into them that are known to have finished, as (shard, num). `asked` is stored if the `level`
    allows it. Raises `Refused`, for example if a different recovery of one of them was requested first.
    """
    require_feature_level_for_repair(level, "a recovery")
    current, _ = await controller.current()
    # Number 0 is the empty configuration of new controllers, which do not know what shards the groups had.
    if not current.num:
        raise Refused("these controllers have no configuration: run `shardkv ctrl rebuild` first")
    require_all_or_no_left_out_groups(gids, current, controller.repairs())
    if level < features.STORED_ADMIN_REQUESTS:
        asked = None  # the programs of a lower level could not decode a record with requests
    if asked is not None:
        await controller.records.replay(asked.id)  # raises if it was cancelled
    # Those that another recovery has overtaken count as cancelled, too.
    cancelled = set(controller.repairs().asked) - {recovery.asked for recovery in await recorded_recoveries(controller)}

    def add(repairs: Repairs) -> Repairs:
        if asked is not None:
            # The first request for a group wins. That is checked within the conditional write, so that two operators
            # cannot both pass. A cancelled request blocks no other, and a rerun is not stored twice.
            kept = tuple(stored for stored in repairs.asked if stored not in cancelled)
            first = next((stored for stored in kept if set(stored.lost) & set(gids)), None)
            if first is not None and not first.is_same_recovery(asked):
                raise OtherRecovery(first, done=current.groups.keys().isdisjoint(first.lost))
            repairs = repairs._replace(asked=kept if first else (*kept, asked))
        return repairs._replace(retired=repairs.retired.union(gids), arrived=repairs.arrived | arrived)

    await controller.change_repairs(add)
    await controller.cancel_if_involves(await controller.read_state(), gids)


async def recover_groups(controller: Controller, order: RecoveryOrder, request: bytes, level: int) -> int:
    """Give the shards of retired groups to others, wait until `shardkv recover` has sent them, and return the new
    number.

    If the groups are no longer members, the result is the current number. The targets are raised to `level`. Raises
    `Refused` if the recovery is not possible or is cancelled, and `Maybe` or `Unavailable` if it must be asked for
    again.
    """
    # Its cancel is being written, and `replay` would not see that yet. It must not be posted meanwhile.
    if request in controller.records.refusing:
        raise Maybe("the recovery is being cancelled; ask again")
    current = (await controller.init_controller()).current
    # A repeated request gets the outcome of the first one.
    if (done := await controller.records.replay(request)) is not None:
        return done
    lost = sorted(current.groups.keys() & order.lost)
    if not lost:
        return current.num  # the groups are no longer members, so they own no shard
    async with controller.records.recording_refusal(request):
        await _require_no_other_recovery(controller, lost, request)
        config = _config_after_recovery(current, lost, order, controller.repairs())
        # A `held` shard needs no keys from the operator: a surviving group has its latest copy.
        copied = frozenset(shard for gid in lost for shard in current.shards_of(gid) if shard not in order.held)
        text = f"recovery of {format_numbers('group', lost)}" + (f": {order.text}" if order.text else "")
        repair = Repair(RECOVERY_KIND, current.num, config.num, tuple(lost), text)
        # Members keep their addresses: the operator's files may be older.
        joining = {gid: addresses for gid, addresses in order.new_groups.items() if gid not in current.groups}
        async with controller.directory.lock_addresses(*joining):
            for gid, addresses in joining.items():
                await controller.directory.store_repair_addresses(gid, addresses)
            for group in await controller.directory.groups(config):
                gains_shards = any(
                    old != new == group.gid for old, new in zip(current.shards, config.shards, strict=True)
                )
                if gains_shards:
                    await _prepare_target(controller, group, order, config.num, level)
            posted = await controller.post_repair(repair, config, request, copied)
    num = await controller.finish_repair(posted)
    if not controller.repairs().left_out.isdisjoint(lost):  # the rebuild has kept frozen copies for this recovery
        await _queue_frozen_copy_cleanup(controller, config, copied)
    return num


async def _require_no_other_recovery(controller: Controller, lost: Collection[int], request: bytes) -> None:
    """Raise `OtherRecovery` if a request other than `request` is stored for one of the `lost` groups.

    Usually `retire_groups` has refused such a conflict already. But it gets no request at a level that stores
    none.
    """
    for other in await recorded_recoveries(controller):
        if other.asked.id != request and not set(other.asked.lost).isdisjoint(lost):
            raise OtherRecovery(other.asked)


async def _queue_frozen_copy_cleanup(controller: Controller, config: ShardConfig, shards: Collection[int]) -> None:
    """Add cleanup tasks for the frozen copies that earlier moves have left of these recovered `shards`."""
    tasks: set[CleanupTask] = set()
    for group in await controller.directory.groups(config):
        with suppress(Unavailable, Refused):  # a copy that is not deleted only takes space
            records = (await fetch_shard_listing(group)).shards
            frozen = [shard for shard in shards if shard in records and records[shard].state == State.FROZEN]
            # A copy with a later number was frozen after the recovery, by a move that may still need it.
            tasks |= {
                CleanupTask(group.gid, shard, records[shard].num) for shard in frozen if records[shard].num < config.num
            }
    await controller.cleaner.change_tasks(lambda known: known | tasks)


def _config_after_recovery(
    current: ShardConfig, lost: Collection[int], order: RecoveryOrder, repairs: Repairs
) -> ShardConfig:
    """Compute the configuration without the `lost` groups. Only their shards get new owners.

    The order's new groups are eligible, or else the members that are not lost. Raises `Refused` if a lost group is not
    retired yet, a new one is retired, or no group can take the shards.
    """
    # A lost group that is not retired could come back, and serve its shards beside their new owners. A retired target
    # is never called, so it could not take any.
    if not repairs.retired.issuperset(lost) or repairs.retired & order.new_groups.keys():
        raise Refused("a recovery takes shards from retired groups, and gives them to others")
    groups = {gid: names for gid, names in current.groups.items() if gid not in lost}
    # A target that is a member already keeps its peers: the operator's files may be older.
    groups |= {gid: tuple(addresses) for gid, addresses in order.new_groups.items() if gid not in groups}
    eligible = sorted(order.new_groups or groups.keys() - repairs.lost)
    if not eligible:
        raise Refused(NO_GROUP_LEFT_TEXT)
    owners = _owners_after_recovery(current, lost, order, eligible)
    try:
        return ShardConfig(_config_num_after_recovery(current, order, repairs), owners, groups)
    except ValueError as error:
        # `ShardConfig` checks the groups and owners, which come from the operator's order.
        raise Refused(str(error)) from error


def _owners_after_recovery(
    current: ShardConfig, lost: Collection[int], order: RecoveryOrder, eligible: list[int]
) -> tuple[int, ...]:
    """Give each lost shard to the group that holds its latest copy, or else to the eligible one with the fewest
    shards."""
    shard_counts = {gid: current.shards.count(gid) for gid in eligible}
    owners = list(current.shards)
    for shard, gid in enumerate(current.shards):
        if gid not in lost:
            continue
        if shard in order.held:
            owners[shard] = order.held[shard]
        else:
            owners[shard] = min(shard_counts, key=shard_counts.__getitem__)
            shard_counts[owners[shard]] += 1
    return tuple(owners)


def _config_num_after_recovery(current: ShardConfig, order: RecoveryOrder, repairs: Repairs) -> int:
    """Choose a number above all that the lost groups have seen, because the keys' new versions are derived from it."""
    # `order.highest` is the highest number in the copies to recover from. If it is above ours, or a rebuild could not
    # ask some groups, the lost peers may have seen still higher ones. `CONFIG_NUMBER_MARGIN` is the margin for those.
    rebuilt_without_groups = any(repair.kind == REBUILD_KIND and repair.lost for repair in repairs.made)
    may_have_missed_changes = order.highest > current.num or rebuilt_without_groups
    if may_have_missed_changes:
        return max(current.num + 1, order.highest + CONFIG_NUMBER_MARGIN)
    return current.num + 1


async def _prepare_target(
    controller: Controller, group: ShardGroup, order: RecoveryOrder, num: int, level: int
) -> None:
    """Raise a target of recovery `num` to `level`, and make it serve the latest copies that it holds by the `order`.

    Raises `Refused` if the group does not answer, or cannot do that.
    """
    held = {shard for shard, gid in order.held.items() if gid == group.gid}
    try:
        # A new group may begin at a lower level, and groups refuse a move between levels.
        await raise_group_level(group, level, REPAIR_CALL_TIMEOUT_S)
        if held:
            await _serve_held_copies_again(controller, group, held, num)
    except Unavailable as silence:
        # `Unavailable` would keep this request open, and it blocks all others for the lost groups. Nothing is posted
        # yet, so a refusal can end it, and the operator can choose another target.
        raise Refused(f"group {group.gid} is to take shards, and does not answer: {silence}") from silence


async def _serve_held_copies_again(
    controller: Controller, group: ShardGroup, shards: Collection[int], num: int
) -> None:
    """Make `group` serve the copies that it still has of these shards. Raises `Refused` or `Unavailable`."""
    # The cleanup must not delete these copies any more.
    await controller.cleaner.change_tasks(
        lambda tasks: frozenset(task for task in tasks if task.gid != group.gid or task.shard not in shards)
    )
    records = (await fetch_shard_listing(group)).shards
    for shard in sorted(shards):
        record = records.get(shard)
        # The cleanup may have deleted the copy meanwhile. A served one is fine: an earlier try may have kept it.
        if record is None or record.state not in (State.FROZEN, State.SERVING):
            raise Refused(f"group {group.gid} no longer has shard {shard}: run the command again")
        # The lost group may have used the next versions for other values.
        if (reply := await raise_shard_version_floor(group, shard, num, MAX_GROUP_CALL_TIMEOUT_S)).code is not Code.OK:
            raise Refused(f"group {group.gid} does not raise the versions of shard {shard}: {reply.why}")
        body = await group.command(encode_command(Keep(shard, record.num)), deadline_s=REPAIR_CALL_TIMEOUT_S)
        if (reply := decode_reply(body, 0)).code is not Code.OK:
            raise Refused(f"group {group.gid} does not keep shard {shard}: {reply.why}")


async def forward_command_to_group(controller: Controller, gid: int, command: bytes) -> list[Any]:
    """Forward an encoded command of `shardkv recover` to the group `gid`, and return the reply.

    The command may list the group's shards, or copy or install a shard that the running recovery gives to this group.
    Any other command raises `Refused`, or `CodecError` if it is malformed. Raises `Maybe` if the group does not answer.
    """
    decoded = decode_command(command)
    if not isinstance(decoded, ListShards):
        change = (await controller.read_state()).running
        if not (
            isinstance(decoded, InstallChunk | Install)
            and change is not None
            and controller.repairs().repair_for_config(change.config.num) is not None
            and decoded.num == change.config.num
            and decoded.shard in change.installs
            and change.config.shards[decoded.shard] == gid
            and not change.cancelled
        ):
            raise Refused("no recovery runs that needs this command")
    try:
        # It is encoded again, without an epoch that the caller may have given it.
        return await (await controller.directory.group(gid)).command(
            encode_command(decoded), deadline_s=MAX_GROUP_CALL_TIMEOUT_S
        )
    except Unavailable as silence:
        raise Maybe(str(silence)) from silence
