"""What a fault for real processes is.

A fault is an asynchronous context manager. It causes the harm when it is entered, and undoes it when it is left.
Killed peers stay down until all faults of the step are over, and are then started again.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from enum import Enum
from random import Random

from shardkv.tools.chaos.arena import Arena
from shardkv.tools.chaos.arena import FaultSkipped as FaultSkipped
from shardkv.tools.chaos.places import Place


class FaultKind(Enum):
    """The kinds of faults. Two faults of different kinds may happen together if both kinds are in `PAIRED`."""

    KILL = "kill"
    PAUSE = "pause"
    PARTITION = "partition"
    LINK = "link"
    DISK = "disk"
    CLOCK = "clock"
    CHANGE = "change"
    RESTART = "restart"


PAIRED = (FaultKind.KILL, FaultKind.PARTITION, FaultKind.DISK)

InjectFault = Callable[[Arena, Random], AbstractAsyncContextManager[str]]
"""Starts a fault. The context manager gives a text that says whom it has hit, and how."""


@dataclass(frozen=True)
class ChaosFault:
    """A fault. `missing` says why it is not possible on this machine, or "". It lasts for a random time from
    `last_s`, in seconds. `sharded` faults need controllers and shard groups, `bulk` faults need large writes, and `own`
    faults something else that only peers of shardkv have. `place` is where the data of a member must be."""

    name: str
    kind: FaultKind
    what: str
    strike: InjectFault
    needs: str = "nothing"
    missing: Callable[[], str] = lambda: ""
    last_s: tuple[float, float] = (0.3, 1.0)
    sharded: bool = False
    bulk: bool = False
    own: bool = False
    place: type[Place] | None = None

    @property
    def needs_shardkv(self) -> bool:
        """Whether it cannot happen to the members of somebody's `System`."""
        return self.own or self.sharded or self.bulk
