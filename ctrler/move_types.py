"""What the parts of a change share: a move, its reported step, the change in the store, and the errors that end the work."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from shardkv.ctrler.groups import ShardGroup
from shardkv.errors import KvError


class Move(NamedTuple):
    """A shard that moves, with its source and its target. None means nobody."""

    shard: int
    source: ShardGroup | None
    target: ShardGroup | None


@dataclass(slots=True)
class MoveStep:
    """The step that a shard is at: the group that must answer, since when (in seconds of the controller's clock), and
    what is wrong, if anything."""

    shard: int
    step: str
    gid: int
    since: float
    trouble: str = ""
    no_space: bool = False


ReportStep = Callable[[MoveStep | None, int], None]
"""Gets the step that a shard is at, or None, and the shard."""


class StoredChange(Protocol):
    """The running change in the store."""

    async def check(self, group: ShardGroup) -> None:
        """Call this if a group is silent or refuses. Raises `ChangeOver`, and `ChangeOutdated` if the change was
        cancelled or the group has new addresses."""
        ...

    async def record_install(self, shard: int) -> None:
        """Record that an INSTALL will be sent for the shard. Raises `ChangeOver`, and `ChangeOutdated` if the change
        was cancelled."""
        ...

    async def target_is_silent(self, shard: int, why: str) -> None:
        """A shard is frozen or partly copied, and its target has not answered for long. Cancels the change, unless an INSTALL
        may have been sent. In that case only an operator can know whether the target will come back."""
        ...


class ChangeOver(Exception):
    """The change has ended, or a later one runs. Stop, and do nothing more."""


class ChangeOutdated(Exception):
    """The change was cancelled, or a group has new addresses. Read the store, and start again from there."""


class UnexpectedReply(Exception):
    """A group gave a reply that the protocol does not allow. The text names shard, step and group."""


class SourceEmptied(UnexpectedReply):
    """A group of a move runs on new disks, and has lost its shards. To wait for it is of no use."""

    def __init__(self, text: str, gid: int) -> None:
        super().__init__(text)
        self.gid = gid


MOVE_ERRORS = (ChangeOver, ChangeOutdated, UnexpectedReply, KvError)
"""If one shard meets one of these, the work on all shards stops."""
