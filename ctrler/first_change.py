"""Controllers without a configuration must not make a first one if the cluster has had one: they would create empty shards,
and existing keys would look missing.

They know of the groups that are to join, and of those whose peers call them (`shardkv.peer.standing`). But all of
these may be down. So they also know of themselves what is *due* instead of a first change:

* A rebuild, if `shardkv ctrl renew` has made them. Their incarnations say so, which needs no new setting and no level.
* A restore, if one has begun. From level 6 on it first writes the record `restoring`:
  `[2, text that names the backup, the groups that get its shards]`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

import trio

from shardkv.codes import Code
from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import FORMAT, unpack_record
from shardkv.ctrler.fan_out import for_all, in_batches
from shardkv.ctrler.groups import ANSWER_S, ShardGroup, held_shards
from shardkv.ctrler.move_types import MoveStep, ReportStep, UnexpectedReply
from shardkv.errors import Refused, Unavailable
from shardkv.raftlog.codec import CodecError, array, dumps, shown
from shardkv.replies import ShardStatus, statuses_of

REBUILD_ADVICE = (
    "these controllers are new, and a first configuration would hide its keys, so run `shardkv ctrl rebuild`"
)
UNLESS_COPYING = "if `shardkv up --from FOLDER` is filling this cluster, let it finish, or run it again if it has ended"
"""A group that is being filled from a folder looks like one whose controllers were lost, so the advice names both cases."""
CATCH_UP_S = 2.0

RESTORING = "restoring"
PENDING_WORK_TEXT = {
    "rebuild": "these controllers were renewed, and a first configuration would hide all keys: run `shardkv ctrl rebuild`",
    "restore": "the restore of this cluster is not finished: run `shardkv restore` again with the same backup",
}

_STEP = 1 << 32
_RENEWED = 0x72656E77
"""The remainder of a renewed controller's incarnation. Others are random: one of four billion has it by chance."""


def renewed_incarnation(least: int) -> int:
    """The first incarnation from `least` on that says that its controller was renewed."""
    return least + (_RENEWED - least) % _STEP


def is_renewed(incarnation: int) -> bool:
    """Whether it is from `renewed_incarnation`."""
    return incarnation % _STEP == _RENEWED


def pack_restoring(source: str, gids: Collection[int]) -> bytes:
    """The value of `restoring`."""
    return dumps([FORMAT, source, sorted(gids)])


def unpack_restoring(value: bytes | None) -> tuple[str, list[int]]:
    """The inverse of `pack_restoring`; "" and no groups for a missing record. Raises `CodecError`."""
    source, gids = ("", []) if value is None else unpack_record(value, 2)
    if type(source) is not str or any(type(gid) is not int for gid in array(gids)):
        raise CodecError(f"not the name of a backup and its groups: {shown([source, gids])}")
    return source, gids


def pending_work(renewed: bool, epoch: int, restoring: bytes | None) -> str:
    """What controllers without a configuration wait for: a key of `PENDING_WORK_TEXT`, or "" if the cluster is new."""
    return "restore" if restoring is not None else "rebuild" if renewed or epoch else ""


def _held(rows: Sequence[ShardStatus]) -> set[tuple[int, str, int]]:
    return {(row.shard, row.state, row.num) for row in rows if row.state not in ("absent", "staging")}


def was_in_another_config(rows: Sequence[ShardStatus], given: Collection[int], num: int) -> bool:
    """Whether a group with these shards was in another configuration than the first one, `num`, which gives it these.
    They may all be there already: `up --from` installs them first."""
    held = _held(rows)
    return bool(held) and held != {(shard, "serving", num) for shard in given}


async def _shards_of(group: ShardGroup, deadline_s: float) -> Sequence[ShardStatus]:
    """As any of its peers has them. Absent ones may be left out. Raises `Unavailable`."""
    reply = await held_shards(group, deadline_s, deadline_s / 4)
    return statuses_of(reply) if reply.code is Code.OK else []


async def _is_unused(
    group: ShardGroup,
    config: ShardConfig,
    rows: Sequence[ShardStatus],
    deadline_s: float,
    *,
    reported_used: bool = False,
) -> bool:
    """`rows` are the group's first answer. `reported_used`: a peer has said that the group has had shards.

    The peer that answers may be behind, and have only some of the shards that `up --from` has just installed, or none.
    It gets `CATCH_UP_S` to show them all."""
    given = config.shards_of(group.gid)
    if not was_in_another_config(rows, given, config.num) and (not reported_used or any(row.num for row in rows)):
        return True
    wanted = {(shard, "serving", config.num) for shard in given}
    with trio.move_on_after(CATCH_UP_S), suppress(Unavailable):
        while _held(rows) < wanted:
            await trio.sleep(CATCH_UP_S / 20)
            if _held(rows := await _shards_of(group, deadline_s)) == wanted:
                return True
    return False


async def require_unused_groups(
    config: ShardConfig, groups: Sequence[ShardGroup], used_groups: Collection[int]
) -> None:
    """Before the first change is posted. `groups` are to join, and `used_groups` have said that they have had shards. Raises
    `Refused`. Silent groups are left to `wait_for_groups`."""
    old = set(used_groups) - config.groups.keys()

    async def ask(group: ShardGroup) -> None:
        with suppress(Unavailable):
            if not await _is_unused(
                group, config, await _shards_of(group, ANSWER_S), ANSWER_S, reported_used=group.gid in used_groups
            ):
                old.add(group.gid)

    await for_all(groups, ask)
    if old:
        raise Refused(f"group {min(old)} has had shards: {UNLESS_COPYING}. Otherwise {REBUILD_ADVICE}")


async def wait_for_groups(config: ShardConfig, groups: Sequence[ShardGroup], report: ReportStep) -> None:
    """Before the first change installs anything: wait until each of its groups has shown that it has no past. Raises
    `UnexpectedReply` if one has, or is being filled, and `Unavailable` after a while."""

    async def wait_for(group: ShardGroup) -> None:
        for shard in config.shards_of(group.gid)[:1]:
            report(MoveStep(shard, "probe", group.gid, trio.current_time()), shard)
            rows = await _shards_of(group, 4 * ANSWER_S)
            fits = await _is_unused(group, config, rows, 4 * ANSWER_S)
            report(None, shard)
            if fits and any(row.state == "staging" and row.rows for row in rows):
                # The shards that this copy has not begun would be created empty, and it would take them for finished.
                again = "if `shardkv up --from FOLDER` has ended, run it again"
                raise UnexpectedReply(f"group {group.gid} has a part of a copy: {again}")
            if not fits:
                advice = f"{UNLESS_COPYING}. Otherwise {REBUILD_ADVICE} after `shardkv ctrl renew`"
                raise UnexpectedReply(f"group {group.gid} has had shards: {advice}")

    await in_batches(groups, wait_for)
