"""This module is the controllers' part of `shardkv recover`, which brings the shards of lost groups back in other
groups.

1. **Retire** the lost groups. Clients no longer get their addresses, and their peers end when they call. A running change
   that needs them is cancelled, and ends without them. From level 8 on the same write stores the operator's request. Other
   requests for these groups are refused from then on, unless this one is cancelled.
2. **Post** a change in which they leave. It is a repair (`shardkv.ctrler.repairs`).
3. The operator's program has the keys. It sends the commands of a move, and the controllers **pass them on**: only peers may
   move shards. The change ends when the new groups serve all of them.

**The rule**: a retired group never comes back, also if the change is cancelled. Its shards then wait for the next recovery.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Any

from shardkv.codes import Code
from shardkv.config import ShardConfig
from shardkv.ctrler.api import RecordedRecovery, Repair
from shardkv.ctrler.config_store import CleanupTask
from shardkv.ctrler.controller import Controller
from shardkv.ctrler.groups import ANSWER_MAX_S, ShardGroup
from shardkv.ctrler.rebuild import GROUP_S, holdings, listed, require_repair_level
from shardkv.ctrler.repairs import GAP, REBUILD, RECOVERY, Repairs, skip_versions
from shardkv.ctrler.request_types import RecoveryOrder, RecoveryRequest
from shardkv.ctrler.upgrade import raise_group
from shardkv.errors import Maybe, Refused, Unavailable
from shardkv.machine.shards import State
from shardkv.protocol import Install, InstallChunk, Keep, ListShards, decode_command, encode_command
from shardkv.raftlog import features
from shardkv.replies import decode_reply
from shardkv.shell import command


def require_all_left_out(gids: Collection[int], current: ShardConfig, repairs: Repairs) -> None:
    """Raise `Refused` if an operator wants to recover the shards of the lost groups `gids`, but has omitted a group that
    must be recovered together with them.

    When controllers reconstruct a lost configuration (a rebuild), they cannot tell which of several lost groups has which
    shard. So `gids` must have all or none of those groups. Otherwise one might come back, and serve a shard that was
    recovered elsewhere. `repairs` says which groups the last rebuild treated as lost, and only those in the `current`
    configuration count.
    """
    left_out = repairs.left_out & current.groups.keys()
    if not left_out.isdisjoint(gids) and not left_out <= set(gids):
        recover = command("shardkv recover", *sorted({*left_out, *gids}))
        raise Refused(
            f"the rebuild could not tell which of {listed('group', left_out)} has which shard: run `{recover}`, "
            "or `shardkv ctrl rebuild` again if one of them is back"
        )


class OtherRecovery(Refused):
    """This error refuses a recovery because a different request, `first`, was stored earlier for one of the same groups.
    `done` says whether that earlier recovery has ended, which decides the advice in the message."""

    def __init__(self, first: RecoveryRequest, *, done: bool = False) -> None:
        cancel = command("shardkv ctrl cancel", first.id.hex())
        state = f"is unfinished: run that one again, or first `{cancel}`"
        if done:
            state = "is done: `shardkv inspect lost` lists the writes that it lacks"
        super().__init__(f"another request came first. The {first} {state}")
        self.first = first


async def recorded_recoveries(controller: Controller) -> list[RecordedRecovery]:
    """Return the operators' stored requests for recoveries, each with its progress. A recovery gives the shards of lost
    groups to other groups.

    Cancelled requests are left out. So is a request whose groups were recovered instead by `shardkv recover` of an
    earlier release, which stores no request. The caller must have read the controllers' store just before, so that this
    peer's copy of it is up to date.
    """
    if not (requests := controller.repairs().asked):
        return []
    state, recoveries = (
        await controller.read_state(),
        [],
    )  # read first, so that a change which ends now shows in its outcome
    for asked in requests:
        num = state.running.config.num if state.running and state.running.request == asked.id else 0
        outcome = await controller.records.outcome_of(asked.id)
        done = state.members.isdisjoint(asked.lost)
        made = {
            repair.num
            for repair in controller.repairs().made
            if repair.kind == RECOVERY and {*repair.lost} & {*asked.lost}
        }
        overtaken = not num and made and (done or (state.running and state.running.config.num in made))
        if not (outcome.cancelled if outcome else overtaken):
            recoveries.append(RecordedRecovery(asked, outcome.num if outcome else num, done))
    return recoveries


async def retire(
    controller: Controller,
    gids: Collection[int],
    arrived: frozenset[tuple[int, int]],
    asked: RecoveryRequest | None,
    level: int,
) -> None:
    """Give up the groups `gids` forever, and cancel the running change if it needs one of them. This is the first step of
    a recovery, which gives the shards of lost groups to other groups. It may be repeated.

    `arrived` has the shard moves into these groups that are known to have finished, as pairs of a shard and the number of
    the configuration that moved it. `asked` is the operator's request, which is stored if the cluster's feature `level`
    (the version of its rules) is high enough. Raises `Refused`, for example if a different recovery of one of these
    groups was requested first.
    """
    require_repair_level(level, "a recovery")
    current, _ = await controller.current()
    if not current.num:
        raise Refused("these controllers have no configuration: run `shardkv ctrl rebuild` first")
    require_all_left_out(gids, current, controller.repairs())
    if level < features.RECORDED_REQUESTS:
        asked = None
    if asked is not None:
        await controller.records.replay(asked.id)  # raises if it was cancelled
    cancelled = set(controller.repairs().asked) - {recovery.asked for recovery in await recorded_recoveries(controller)}

    def add(repairs: Repairs) -> Repairs:
        if asked is not None:
            kept = tuple(stored for stored in repairs.asked if stored not in cancelled)
            first = next((stored for stored in kept if set(stored.lost) & set(gids)), None)
            if first is not None and not first.same(asked):
                raise OtherRecovery(first, done=current.groups.keys().isdisjoint(first.lost))
            repairs = repairs._replace(asked=kept if first else (*kept, asked))
        return repairs._replace(retired=repairs.retired.union(gids), arrived=repairs.arrived | arrived)

    await controller.change_repairs(add)
    await controller.cancel_if_it_needs(await controller.read_state(), gids)


async def recover(controller: Controller, order: RecoveryOrder, request: bytes, level: int) -> int:
    """Change the configuration so that other groups own the shards of retired groups (lost groups that were given up
    forever), as `order` says. Then wait until the operator's command `shardkv recover` has sent those shards to their new
    groups. Returns the number of the new configuration.

    `request` is the request id, and `level` is the cluster's feature level, to which the new groups are raised. Raises
    `Refused` if the recovery is not possible or is cancelled, and `Maybe` or `Unavailable` if it must be asked for again.
    """
    if request in controller.records.refusing:
        raise Maybe("the recovery is being cancelled; ask again")
    current = (await controller.init_controller()).current
    if (done := await controller.records.replay(request)) is not None:
        return done
    lost = sorted(current.groups.keys() & order.lost)
    if not lost:
        return current.num
    async with controller.records.recording_refusal(request):
        for other in await recorded_recoveries(controller):
            if other.asked.id != request and set(other.asked.lost) & set(
                lost
            ):  # this request was not stored: it is from an earlier release
                raise OtherRecovery(other.asked)
        config = _config_after_recovery(current, lost, order, controller.repairs())
        copied = frozenset(shard for gid in lost for shard in current.shards_of(gid) if shard not in order.held)
        text = f"recovery of {listed('group', lost)}" + (f": {order.text}" if order.text else "")
        repair = Repair(RECOVERY, current.num, config.num, tuple(lost), text)
        # The operator's files may be older than what a member has reported.
        joining = {gid: addresses for gid, addresses in order.new_groups.items() if gid not in current.groups}
        for gid, addresses in joining.items():
            await controller.directory.report(gid, addresses)
        async with controller.directory.lock_addresses(*joining):  # as for a join: another group may use a free number
            for gid, addresses in joining.items():
                await controller.directory.store_join_addresses(gid, tuple(addresses.values()))
            for group in await controller.directory.groups(config):
                if any(old != new == group.gid for old, new in zip(current.shards, config.shards, strict=True)):
                    await _prepare(controller, group, order, config.num, level)
            posted = await controller.post_repair(repair, config, request, copied)
    num = await controller.finish_repair(posted)
    if not controller.repairs().left_out.isdisjoint(lost):
        await _delete_frozen(controller, config, copied)
    return num


async def _delete_frozen(controller: Controller, config: ShardConfig, shards: Collection[int]) -> None:
    """Arrange for the groups of `config` to delete their outdated copies of these `shards`, which were just recovered
    from lost groups. The deletions are stored as tasks for the controllers' next cleanup.

    Such a copy is left over from an earlier move, for which it was frozen (taken out of service). Controllers that
    reconstruct a lost configuration keep it, because the recovery may need it.
    """
    tasks: set[CleanupTask] = set()
    for group in await controller.directory.groups(config):
        with suppress(Unavailable, Refused):  # a copy that is not deleted only takes space
            records = (await holdings(group)).shards
            frozen = [shard for shard in shards if shard in records and records[shard].state == State.FROZEN]
            tasks |= {
                CleanupTask(group.gid, shard, records[shard].num) for shard in frozen if records[shard].num < config.num
            }
    await controller.cleaner.change_tasks(lambda known: known | tasks)


def _config_after_recovery(
    current: ShardConfig, lost: Collection[int], order: RecoveryOrder, repairs: Repairs
) -> ShardConfig:
    """Compute the configuration without the `lost` groups. Only their shards get new owners: each goes to the group that
    already holds its latest copy, or else to the eligible group with the fewest shards. Raises `Refused` if a lost group
    has not been given up forever yet, according to `repairs`, or if no group can take the shards.

    The operator's `order` says which groups hold such copies, and which new groups are eligible. If it names no new
    groups, the remaining groups of `current` that are not lost are eligible.
    """
    if not repairs.retired.issuperset(lost) or repairs.retired & order.new_groups.keys():
        raise Refused("a recovery takes shards from retired groups, and gives them to others")
    groups = {gid: names for gid, names in current.groups.items() if gid not in lost}
    groups |= {gid: tuple(addresses) for gid, addresses in order.new_groups.items() if gid not in groups}
    counts = {gid: current.shards.count(gid) for gid in sorted(order.new_groups or groups.keys() - repairs.lost)}
    if not counts:
        raise Refused("no group is left to take the shards: name a new one with --to GID")
    owners = list(current.shards)
    for shard in (shard for shard, gid in enumerate(current.shards) if gid in lost):
        owners[shard] = order.held.get(shard) or min(counts, key=counts.__getitem__)
        if shard not in order.held:
            counts[owners[shard]] += 1
    # The keys' new versions are derived from this number, so it must be above every number that the lost groups have seen.
    unseen = order.highest > current.num or any(repair.kind == REBUILD and repair.lost for repair in repairs.made)
    try:
        return ShardConfig(max(current.num + 1, order.highest + GAP if unseen else 0), tuple(owners), groups)
    except ValueError as error:
        raise Refused(str(error)) from error


async def _prepare(controller: Controller, group: ShardGroup, order: RecoveryOrder, num: int, level: int) -> None:
    """Prepare a `group` to take over shards of lost groups, in the configuration with the number `num`. This raises the
    group to the cluster's feature `level`. The feature level is the version of the rules by which peers apply their Raft
    logs.

    If the operator's `order` says that the group still holds the latest copy of a shard, the group is told to serve that
    copy again. Raises `Refused` if the group does not answer, or cannot do these things.
    """
    held = {shard for shard, gid in order.held.items() if gid == group.gid}
    try:
        await raise_group(group, level, GROUP_S)
        if not held:
            return
        await controller.cleaner.change_tasks(
            lambda tasks: frozenset(t for t in tasks if t.gid != group.gid or t.shard not in held)
        )
        records = (await holdings(group)).shards
        for shard in sorted(held):
            record = records.get(shard)
            if record is None or record.state not in (State.FROZEN, State.SERVING):
                raise Refused(f"group {group.gid} no longer has shard {shard}: run the command again")
            await skip_versions(group, shard, num)
            body = await group.command(encode_command(Keep(shard, record.num)), deadline_s=GROUP_S)
            if (reply := decode_reply(body, 0)).code is not Code.OK:
                raise Refused(f"group {group.gid} does not keep shard {shard}: {reply.why}")
    except Unavailable as silence:
        raise Refused(f"group {group.gid} is to take shards, and does not answer: {silence}") from silence


async def pass_on(controller: Controller, gid: int, command: bytes) -> list[Any]:
    """Forward an encoded command from the operator's program `shardkv recover` to the group `gid`, and return the group's
    reply. That program puts the shards of lost groups into other groups, but only peers may send the commands for that.

    The command may list the group's shards, or copy or install a shard that the running recovery gives to this group. Any
    other command raises `Refused`, or `CodecError` if it is malformed. Raises `Maybe` if the group does not answer.
    """
    decoded = decode_command(command)
    if not isinstance(decoded, ListShards):
        change = (await controller.read_state()).running
        if not (
            isinstance(decoded, InstallChunk | Install)
            and change is not None
            and controller.repairs().of(change.config.num) is not None
            and (decoded.num, decoded.shard in change.installs) == (change.config.num, True)
            and change.config.shards[decoded.shard] == gid
            and not change.cancelled
        ):
            raise Refused("no recovery runs that needs this command")
    try:
        # It is encoded again, without an epoch that the caller may have given it.
        return await (await controller.directory.group(gid)).command(encode_command(decoded), deadline_s=ANSWER_MAX_S)
    except Unavailable as silence:
        raise Maybe(str(silence)) from silence
