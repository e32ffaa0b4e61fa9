"""Controllers without a configuration must not make a first one if the cluster has had one: they would create empty shards,
and existing keys would look missing.

They know of the groups that are to join, and of those whose peers call them (`shardkv.peer.standing`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.moves import ANSWER_S, MoveStep, ShardGroup, UnexpectedReply
from shardkv.errors import Refused, Unavailable
from shardkv.protocol import Code, Method
from shardkv.replies import OK_FIELDS, ShardStatus, decode_reply, statuses_of

REBUILD_THEM = "these controllers are new, and a first configuration would hide its keys. Run `shardkv ctrl rebuild`"


def has_a_past(rows: Sequence[ShardStatus], given: Collection[int], num: int) -> bool:
    """Whether a group with these shards was in another configuration than the first one, `num`, which gives it these.
    They may all be there already: `up --from` installs them first."""
    held = {(row.shard, row.state, row.num) for row in rows if row.state not in ("absent", "staging")}
    return bool(held) and held != {(shard, "serving", num) for shard in given}


async def _fits(group: ShardGroup, config: ShardConfig, deadline_s: float, *, heard: bool = False) -> bool:
    """`heard`: a peer has said that the group has had shards. The one that answers may be behind. Raises `Unavailable`."""
    body = await group.call(Method.STATUS, [], deadline_s=deadline_s, attempt_s=deadline_s / 4)
    reply = decode_reply(body, OK_FIELDS[Method.STATUS])
    rows = statuses_of(reply) if reply.code is Code.OK else []
    if heard and not any(row.num for row in rows):
        return False
    return not has_a_past(rows, config.shards_of(group.gid), config.num)


async def refuse_a_past(config: ShardConfig, groups: Sequence[ShardGroup], heard: Collection[int]) -> None:
    """Before the first change is posted. `groups` are to join, and `heard` have said that they have had shards. Raises
    `Refused`. Silent groups are left to `wait_for_groups`."""
    old = set(heard) - config.groups.keys()

    async def ask(group: ShardGroup) -> None:
        with suppress(Unavailable):
            if not await _fits(group, config, ANSWER_S, heard=group.gid in heard):
                old.add(group.gid)

    async with trio.open_nursery() as nursery:
        for group in groups:
            nursery.start_soon(ask, group)
    if old:
        raise Refused(f"group {min(old)} has had shards: {REBUILD_THEM}")


async def wait_for_groups(
    config: ShardConfig, groups: Sequence[ShardGroup], report: Callable[[MoveStep | None, int], None]
) -> None:
    """Before the first change installs anything: wait until each of its groups has shown that it has no past. Raises
    `UnexpectedReply` if one has, and `Unavailable` after a while."""
    for group in groups:
        for shard in config.shards_of(group.gid)[:1]:
            report(MoveStep(shard, "probe", group.gid, trio.current_time()), shard)
            fits = await _fits(group, config, 4 * ANSWER_S)
            report(None, shard)
            if not fits:
                raise UnexpectedReply(f"group {group.gid} has had shards: {REBUILD_THEM} after `shardkv ctrl renew`")
