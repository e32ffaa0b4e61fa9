"""How a shard group of an earlier release follows its controllers to `LOWEST_SERVED_LEVEL`.

**The rule**: the controllers rise first, and only while no change runs (`shardkv.ctrler.upgrade`). A group that rose
before them would refuse the rest of a stored move, whose shard would then stay frozen.
"""

from __future__ import annotations

import trio

from shardkv.errors import Refused, Unavailable
from shardkv.peer.members import PEER_REPLY_TIMEOUT_S
from shardkv.peer.replica import Replica
from shardkv.raftlog.levels import NotRaised
from shardkv.raftlog.types import LOWEST_SERVED_LEVEL
from shardkv.wire.protocol import Method
from shardkv.wire.replies import level_in

LEVEL_POLL_S = 0.5
"""How often the leader of a group below the level asks the controllers for theirs."""


async def follow_cluster_level(replica: Replica) -> bool:
    """Return when this peer's group has the level, and say whether this peer has raised it."""
    last_logged: type[Exception] | None = None
    while replica.level.committed() < LOWEST_SERVED_LEVEL:
        try:
            if replica.node.is_leader() and await _cluster_level(replica) >= LOWEST_SERVED_LEVEL:
                await replica.level.raise_to(LOWEST_SERVED_LEVEL)
                return True
        except (Refused, Unavailable, NotRaised) as error:
            if type(error) is not last_logged:  # the text names the controller that was tried last, and so varies
                last_logged = type(error)
                replica.call_trouble(f"the group's level has not risen yet: {error}")
        await trio.sleep(LEVEL_POLL_S)
    return False


async def _cluster_level(replica: Replica) -> int:
    return level_in(await replica.to_controllers.call(Method.PEER_INFO, [], deadline_s=PEER_REPLY_TIMEOUT_S))
