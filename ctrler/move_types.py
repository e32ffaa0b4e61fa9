"""The types and errors that all parts of a shard's move share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from shardkv.ctrler.groups import ShardGroup
from shardkv.errors import KvError


class Move(NamedTuple):
    """A shard with clients of its groups. `source` is None if it is created empty, and `target` if nobody gets it."""

    shard: int
    source: ShardGroup | None
    target: ShardGroup | None


@dataclass(slots=True)
class MoveStep:
    """The step, such as "freeze", that a moving shard waits for at the group `gid`, for the status.

    `since` is in seconds of the controller's clock. `trouble` describes any problem, and `no_space` says that the group
    is out of disk space.
    """

    shard: int
    step: str
    gid: int
    since: float
    trouble: str = ""
    no_space: bool = False


MoveStepReporter = Callable[[MoveStep | None, int], None]
"""A function that gets the step that a shard waits for (None if it waits for no group), and the shard's number."""


class RunningChangeRecord(Protocol):
    """The moves' access to the record `next`, from which they learn that their change was cancelled or has ended."""

    async def check(self, group: ShardGroup) -> None:
        """Check whether it is still worth waiting for a group that does not answer or refuses.

        Raises `ChangeOver` if the change has ended, and `ChangeOutdated` if it was cancelled or the group has new
        addresses.
        """
        ...

    async def record_install(self, shard: int) -> None:
        """Store that the target may serve the shard, so that a cancel asks it first. Call this before sending INSTALL.

        Raises `ChangeOver` if the change has ended, and `ChangeOutdated` if it was cancelled.
        """
        ...

    async def target_is_silent(self, shard: int, why: str) -> None:
        """Cancel the change, because the target of a frozen or partly copied shard is silent or full for too long.

        Nothing is cancelled if INSTALL may have been sent. The target may then have accepted writes, and only an
        operator can know whether it will come back.
        """
        ...


class ChangeOver(Exception):
    """Another controller has finished the change, or a later one runs. The work on it must stop."""


class ChangeOutdated(Exception):
    """The change may have been cancelled, or a group may have new addresses. The controller must read the store and try
    again."""


class UnexpectedReply(Exception):
    """A group's reply with which the change cannot go on, such as one that the protocol of a move does not allow."""


class SourceEmptied(UnexpectedReply):
    """The group `gid` answers, but runs on new disks and has lost its shards. The controller cancels the change."""

    def __init__(self, text: str, gid: int) -> None:
        super().__init__(text)
        self.gid = gid


MOVE_ERRORS = (ChangeOver, ChangeOutdated, UnexpectedReply, KvError)
"""The errors of one move that stop all moves of the change."""
