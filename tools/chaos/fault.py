"""The type that describes a fault for real processes.

A fault is an asynchronous context manager. It causes the harm when it is entered, and undoes it when it is left. Killed
peers that a fault does not restart itself stay down until all faults of the step are over, and are then started again.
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
    """The kinds of faults. Two faults of different kinds may happen together if both kinds are in
    `PAIRABLE_FAULT_KINDS`."""

    KILL = "kill"
    PAUSE = "pause"
    PARTITION = "partition"
    LINK = "link"
    DISK = "disk"
    CLOCK = "clock"
    CHANGE = "change"
    RESTART = "restart"


PAIRABLE_FAULT_KINDS = (FaultKind.KILL, FaultKind.PARTITION, FaultKind.DISK)

InjectFault = Callable[[Arena, Random], AbstractAsyncContextManager[str]]
"""A function that returns a fault's context manager. Entering that injects the fault, and yields a short text with its
details, such as the members that it hit or its strength."""


@dataclass(frozen=True)
class ChaosFault:
    """The definition of one fault for real processes.

    `what` describes it, `strike` injects it, and `needs` names what it requires of the machine. `missing()` returns why
    it is impossible on this machine, or "". It lasts for a random number of seconds in the range `last_s`.

    `sharded` faults need controllers and shard groups, `bulk` faults need large writes, and `own` faults need something
    else that only shardkv's peers have. `place` is the kind of disk that a member's data must be on.
    """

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
    aims_at_leader: bool = False

    @property
    def needs_shardkv(self) -> bool:
        """Whether the fault works only on shardkv's own peers, and not on the members of a user's `System`."""
        return self.own or self.sharded or self.bulk
