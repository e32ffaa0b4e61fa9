"""This module raises the *feature level* of a cluster: the version of the rules by which peers apply their logs
(`shardkv.raftlog.levels`).

The level of a cluster is that of its controllers. They raise their own first, between two changes, and then that of
each group. So a change has one level from its beginning to its end, and no group gets ahead of the controllers.

**The rule**: an upgrade can stop anywhere. A group at a lower level goes on serving its shards by the old rules. It is raised
by the next upgrade, when it joins, or before a shard moves to it or from it (`shardkv.ctrler.move_calls`).
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from shardkv.client.group_caller import ATTEMPT_S
from shardkv.codes import Code
from shardkv.ctrler.fan_out import with_each
from shardkv.ctrler.groups import ShardGroup
from shardkv.errors import Maybe, Refused, Unavailable
from shardkv.protocol import Method
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.levels import Level, NotRaised
from shardkv.replies import Reply, decode_reply, level_in, reason_of
from shardkv.store.failpoints import remote_step

OWN = remote_step("upgrade.controllers", "the controllers take a higher level")
GROUP = remote_step("upgrade.group", "a group is told the cluster's level")

GROUP_S = 10.0
"""An upgrade waits this many seconds for a group to raise its feature level. Changes of the configuration wait
meanwhile."""


async def raise_group(group: ShardGroup, level: int, deadline_s: float, attempt_s: float = ATTEMPT_S) -> None:
    """Raise the feature level of one group to `level`, if it is lower. Raises `Refused` if the group cannot take that
    level, and `Unavailable` if it does not answer within `deadline_s`."""
    GROUP.begin.reach()
    body = await group.call(Method.PEER_UPGRADE, [level], deadline_s=deadline_s, attempt_s=attempt_s)
    try:
        why = upgrade_refusal(decode_reply(body, 0), group, level)
    except CodecError as error:
        why = f"group {group.gid} replied in another format: {error}"
    if why:
        raise Refused(why)
    GROUP.done.reach()


async def admit_group(group: ShardGroup, level: int, deadline_s: float, attempt_s: float) -> None:
    """Check that a group which is about to join can run at the cluster's feature `level`, and try to raise the group to it.
    Raises `Refused` if the group's level is higher or cannot be raised, and `Unavailable` if none of its peers answers."""
    group_level = level_in(await group.call(Method.PEER_INFO, [], deadline_s=deadline_s, attempt_s=attempt_s))
    if group_level > level:
        raise Refused(
            f"group {group.gid} is at level {group_level} and the cluster at {level}: run `shardkv upgrade` first"
        )
    if group_level < level:
        with suppress(Unavailable):  # it has no leader yet; its level is then raised before it gets its first shard
            await raise_group(group, level, deadline_s, attempt_s)


async def raise_cluster(own: Level, groups: Sequence[ShardGroup], level: int) -> None:
    """Raise the feature level of the controllers to `level`, and then that of these groups. The feature level is the
    version of the rules by which peers apply their Raft logs. `own` reads and raises the level of the controllers' Raft
    group. No change of the configuration may run meanwhile. Raises `Maybe` if the upgrade must be asked for again, and
    `Refused` if the controllers or some groups stay at a lower level; the message names them."""
    OWN.begin.reach()
    try:
        await own.raise_to(level)
    except NotRaised as refusal:
        raise (Maybe if refusal.later else Refused)(f"the controllers: {refusal}") from refusal
    OWN.done.reach()
    await with_each(groups, lambda group: raise_group(group, level, GROUP_S))


def upgrade_refusal(reply: Reply, group: ShardGroup, level: int) -> str:
    """Turn a group's `reply` to the request to raise its feature level to `level` into an error message that says why it
    cannot. The feature level is the version of the rules by which peers apply their Raft logs. Returns "" if the reply
    says that the group has taken the level."""
    if reply.code is Code.OK:
        return ""
    why = reason_of(reply) if reply.code is Code.REFUSED else "it has a peer whose program does not know levels"
    return f"group {group.gid} cannot take the cluster's level {level}: {why}"
