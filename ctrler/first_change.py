"""The checks that keep controllers which have lost their data from treating the cluster as new.

If they made a first configuration, they would create empty shards, and all existing keys would look missing.

So before the first change, the controllers check that no group has held shards. They know the groups that are to join,
and the groups whose peers call them (`shardkv.peer.standing`). But all of those may be down. So the controllers also
know from their own state when something else must come instead of a first change:

* A rebuild must come if `shardkv ctrl renew` has created them. That command marks them by special incarnations (the
  generation numbers of their disks), which needs no new setting and no feature level.
* A restore must be finished if one has begun. From level 6 on, a restore first writes the record `restoring`:
  `[2, text that names the backup, the groups that get its shards]`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

lazy import trio  # the readers of `inspect` use this module without it

from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import RECORD_FORMAT_VERSION, unpack_record
from shardkv.ctrler.fan_out import for_all_concurrently, for_all_in_batches
from shardkv.ctrler.groups import GROUP_CALL_TIMEOUT_S, ShardGroup, fetch_held_shards_reply
from shardkv.ctrler.move_types import MoveStep, MoveStepReporter, UnexpectedReply
from shardkv.errors import Refused, Unavailable
from shardkv.raftlog.codec import CodecError, checked_array, dumps, short_repr
from shardkv.wire.codes import Code
from shardkv.wire.replies import ShardStatus, statuses_of

REBUILD_ADVICE = (
    "these controllers are new, and a first configuration would hide its keys, so run `shardkv ctrl rebuild`"
)
"""The end of the refusal of a first configuration, if a group has held shards."""
UNFINISHED_COPY_ADVICE = (
    "if `shardkv up --from FOLDER` is filling this cluster, let it finish, or run it again if it has ended"
)
"""The first advice in the refusal of a first configuration. A group that `shardkv up --from` is filling looks like one
that lost its controllers."""
LAGGING_PEER_WAIT_S = 2.0
"""The time that a lagging peer gets to show all its shards of the first configuration, before its group counts as
used."""

RESTORE_IN_PROGRESS_KEY = "restoring"
REBUILD_OR_RESTORE_ADVICE = {
    "rebuild": "these controllers were renewed, and a first configuration would hide all keys: run `shardkv ctrl rebuild`",
    "restore": "the restore of this cluster is not finished: run `shardkv restore` again with the same backup",
}
"""The advice to the operator for each result of `awaited_rebuild_or_restore`."""

_RENEWED_MARK_MODULUS = 1 << 32
_RENEWED_INCARNATION_MARK = 0x72656E77
"""The low 32 bits of a renewed controller's incarnation. Others are random, so one in four billion has them by
chance."""


def renewed_incarnation(least: int) -> int:
    """Return the smallest incarnation, not below `least`, that marks a controller as made by `shardkv ctrl renew`."""
    return least + (_RENEWED_INCARNATION_MARK - least) % _RENEWED_MARK_MODULUS


def is_renewed_incarnation(incarnation: int) -> bool:
    """Return whether this incarnation marks a controller as made by `shardkv ctrl renew`."""
    return incarnation % _RENEWED_MARK_MODULUS == _RENEWED_INCARNATION_MARK


def pack_restore_in_progress(source: str, gids: Collection[int]) -> bytes:
    """Encode the record `restoring`. `source` names the backup, and `gids` get its shards."""
    return dumps([RECORD_FORMAT_VERSION, source, sorted(gids)])


def unpack_restore_in_progress(value: bytes | None) -> tuple[str, list[int]]:
    """Decode the record `restoring`. A missing one gives "" and no groups. Raises `CodecError` if it is malformed."""
    source, gids = ("", []) if value is None else unpack_record(value, 2)
    if type(source) is not str or any(type(gid) is not int for gid in checked_array(gids)):
        raise CodecError(f"not the name of a backup and its groups: {short_repr([source, gids])}")
    return source, gids


def awaited_rebuild_or_restore(renewed: bool, epoch: int, restoring: bytes | None) -> str:
    """Return what controllers without a configuration must wait for, or "" if the cluster is new.

    That is "restore" if the record `restoring` exists. It is "rebuild" if they were `renewed`, or if a rebuild has
    begun and raised the `epoch`.
    """
    if restoring is not None:
        return "restore"
    return "rebuild" if renewed or epoch else ""


def _held_shard_states(rows: Sequence[ShardStatus]) -> set[tuple[int, str, int]]:
    return {(row.shard, row.state, row.num) for row in rows if row.state not in ("absent", "staging")}


def was_in_another_config(rows: Sequence[ShardStatus], given: Collection[int], num: int) -> bool:
    """Return whether a group's `rows` rule out the first configuration, `num`, in which it gets the shards `given`.

    The result is False if the group has never held a whole shard. It is also False if it serves exactly the given
    shards under that number, because `shardkv up --from`, which fills a new cluster with existing data, installs them
    beforehand.
    """
    held = _held_shard_states(rows)
    return bool(held) and held != {(shard, "serving", num) for shard in given}


async def _fetch_shard_states(group: ShardGroup, deadline_s: float) -> Sequence[ShardStatus]:
    """Return the states from `fetch_held_shards_reply`, or none after an error reply. Raises `Unavailable` if no peer
    answers."""
    reply = await fetch_held_shards_reply(group, deadline_s, deadline_s / 4)
    return statuses_of(reply) if reply.code is Code.OK else []


async def _is_unused(
    group: ShardGroup,
    config: ShardConfig,
    rows: Sequence[ShardStatus],
    deadline_s: float,
    *,
    reported_used: bool = False,
) -> bool:
    """Return whether `group` holds no shards of any configuration but the first, `config`.

    `rows` are one peer's answer, and `reported_used` says that a peer has reported that the group has held shards. The
    answering peer may lag behind what `shardkv up --from` has just installed for `config`. So the group is asked again
    for up to `LAGGING_PEER_WAIT_S`, each time with the timeout `deadline_s`.
    """
    given = config.shards_of(group.gid)
    if not was_in_another_config(rows, given, config.num) and (not reported_used or any(row.num for row in rows)):
        return True
    wanted = {(shard, "serving", config.num) for shard in given}
    with trio.move_on_after(LAGGING_PEER_WAIT_S), suppress(Unavailable):
        while _held_shard_states(rows) < wanted:
            await trio.sleep(LAGGING_PEER_WAIT_S / 20)
            if _held_shard_states(rows := await _fetch_shard_states(group, deadline_s)) == wanted:
                return True
    return False


async def require_unused_groups(
    config: ShardConfig, groups: Sequence[ShardGroup], used_groups: Collection[int]
) -> None:
    """Raise `Refused` if the first configuration would hide shards of an earlier one. Call this before the post.

    `groups` are clients of the groups that are to join. `used_groups` are the groups whose peers have reported that
    they held shards. A joining group that does not answer passes here, and `wait_until_groups_shown_unused` checks it
    later.
    """
    old = set(used_groups) - config.groups.keys()

    async def ask(group: ShardGroup) -> None:
        with suppress(Unavailable):
            if not await _is_unused(
                group,
                config,
                await _fetch_shard_states(group, GROUP_CALL_TIMEOUT_S),
                GROUP_CALL_TIMEOUT_S,
                reported_used=group.gid in used_groups,
            ):
                old.add(group.gid)

    await for_all_concurrently(groups, ask)
    if old:
        raise Refused(f"group {min(old)} has had shards: {UNFINISHED_COPY_ADVICE}. Otherwise {REBUILD_ADVICE}")


async def wait_until_groups_shown_unused(
    config: ShardConfig, groups: Sequence[ShardGroup], report: MoveStepReporter
) -> None:
    """Wait until each group that gets shards in the first configuration has shown that it holds no earlier ones.

    Call this before any shard is created. `report` is told which groups are being waited for.

    Raises `UnexpectedReply` if a group holds such shards, or an unfinished copy. Raises `Unavailable` if a group does
    not answer within a few seconds.
    """

    async def wait_for(group: ShardGroup) -> None:
        for shard in config.shards_of(group.gid)[:1]:
            report(MoveStep(shard, "probe", group.gid, trio.current_time()), shard)
            rows = await _fetch_shard_states(group, 4 * GROUP_CALL_TIMEOUT_S)
            fits = await _is_unused(group, config, rows, 4 * GROUP_CALL_TIMEOUT_S)
            report(None, shard)
            if fits and any(row.state == "staging" and row.rows for row in rows):
                # The shards that this copy has not begun would be created empty, and it would take them for finished.
                again = "if `shardkv up --from FOLDER` has ended, run it again"
                raise UnexpectedReply(f"group {group.gid} has a part of a copy: {again}")
            if not fits:
                advice = f"{UNFINISHED_COPY_ADVICE}. Otherwise {REBUILD_ADVICE} after `shardkv ctrl renew`"
                raise UnexpectedReply(f"group {group.gid} has had shards: {advice}")

    await for_all_in_batches(groups, wait_for)
