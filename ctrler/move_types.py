"""This module has the types that all parts of a shard's move share: the move itself, the step that the status shows, the
interface to the stored change, and the errors that stop the work."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from shardkv.ctrler.groups import ShardGroup
from shardkv.errors import KvError


class Move(NamedTuple):
    """A move names a shard, with clients of its old group (`source`) and its new group (`target`). The source is None if
    the shard is created empty, and the target is None if no group gets the shard."""

    shard: int
    source: ShardGroup | None
    target: ShardGroup | None


@dataclass(slots=True)
class MoveStep:
    """This tells an operator what a moving shard waits for: the group `gid` must do `step`, such as "freeze". The wait
    began at `since`, in seconds of the controller's clock. `trouble` describes a problem, if there is one, and `no_space`
    says that the group is out of disk space."""

    shard: int
    step: str
    gid: int
    since: float
    trouble: str = ""
    no_space: bool = False


ReportStep = Callable[[MoveStep | None, int], None]
"""A function of this type is told what a moving shard waits for, so that the status can show it. It gets the step, or None
if the shard waits for no group, and the shard's number."""


class StoredChange(Protocol):
    """Through this interface, the code that moves shards reads and updates the controllers' stored record of the running
    change of the configuration. That is how a move learns that the change was cancelled, or that another controller has
    finished it."""

    async def check(self, group: ShardGroup) -> None:
        """Check whether it is still worth waiting for a group that does not answer or refuses. Raises `ChangeOver` if the
        change has ended, and `ChangeOutdated` if it was cancelled or the group has new addresses."""
        ...

    async def record_install(self, shard: int) -> None:
        """Store that the shard's new group may serve it from now on. Call this before sending INSTALL, the command that
        makes the group serve the shard. A later cancel then knows that it must ask that group before it returns the shard
        to its old one. Raises `ChangeOver` if the change has ended, and `ChangeOutdated` if it was cancelled."""
        ...

    async def target_is_silent(self, shard: int, why: str) -> None:
        """Report that a moving shard is out of service or partly copied, and that its new group has been unreachable or
        out of space for too long. This cancels the change of the configuration, with `why` as the reason.

        Nothing is cancelled if the command to serve the shard (INSTALL) may have been sent to that group. The group may
        then have accepted writes, and only an operator can know whether it will come back.
        """
        ...


class ChangeOver(Exception):
    """This is raised during a shard's move if another controller has finished the change, or a later change runs. The work
    on this change must stop."""


class ChangeOutdated(Exception):
    """This is raised during a shard's move if the change was cancelled, or a group has new addresses. The controller must
    read the store again, and make a new attempt."""


class UnexpectedReply(Exception):
    """This is raised if a group gives a reply that the protocol of a move does not allow. The message names the shard, the
    step and the group."""


class SourceEmptied(UnexpectedReply):
    """This is raised if the group `gid` answers during a move, but runs on new disks and has lost its shards. Waiting for
    it is useless, so the controller cancels the change."""

    def __init__(self, text: str, gid: int) -> None:
        super().__init__(text)
        self.gid = gid


MOVE_ERRORS = (ChangeOver, ChangeOutdated, UnexpectedReply, KvError)
"""If the move of one shard raises one of these errors, the moves of all shards in the change are stopped."""
