"""The situations in which a churn replaces the controllers' leader, and how a seed draws them.

Chance alone would leave a whole part of a change untested in many seeds. So each churn has one situation for each
stage of a change, and the seed draws everything else about it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import NamedTuple

from shardkv.ctrler.methods import ControllerMethod

RACING_CANCEL_SHARE = 0.3
"""The share of the changes without a missing group that are cancelled during their failover."""


class Point(NamedTuple):
    """A crash point, and how often the leader passes it until it is stopped there."""

    name: str
    occurrence: int = 1

    def __str__(self) -> str:
        return f"write {self.occurrence}" if self.name == "save.done" else self.name


class Fault(StrEnum):
    """The way in which the first leader loses its lead."""

    KILLED = "killed"
    PAUSED = "paused"
    """It wakes up after it has been replaced, and goes on with its step."""
    CUT_OFF = "cut off"
    """It runs on, and the operators reach it, but no other peer does."""


class Away(StrEnum):
    """The group of a moving shard that does not run for a while."""

    NEITHER = "neither"
    SOURCE = "source"
    TARGET = "target"


class Asking(StrEnum):
    """What the operators ask for after the first failover. Any request for a change makes a leader finish the running
    one, and a repeat also makes it clean up, which would hide a leader that does not do so by itself."""

    AGAIN = "again"
    """They repeat the change until it ends, and send others."""
    FOR_OTHERS = "for others"
    """They hang up on the change, and send others that wait behind it. They repeat it only before its cancel."""
    NOTHING = "nothing"
    """They hang up, and only read."""


class Cancel(StrEnum):
    """The time at which an operator cancels the change."""

    NEVER = "never"
    IN_THE_FAILOVER = "in the failover"
    """While the first leader is replaced, so that it races with the successor's work."""
    EARLY = "early"
    """Just before a failover, so that only the stored cancel tells the later leaders."""
    LATE = "late"
    """At the last leader, just before the missing group returns."""


@dataclass(frozen=True, slots=True)
class Situation:
    """One change, and what happens to the leaders that work on it."""

    method: ControllerMethod
    point: Point | None
    """The point at which the first leader is stopped. With None, the group is away from before the request."""
    away: Away
    fault: Fault
    asking: Asking
    cancel: Cancel
    last_point: Point | None
    """The point at which the last leader is killed, when it can finish the change at last."""

    def __str__(self) -> str:
        change = f"a {'' if self.cancel is Cancel.NEVER else 'cancelled '}{self.method.name.lower()}"
        words = f"{change} whose leader is {self.fault}"
        if self.point is not None:
            words += f" at {self.point}"
        if self.away is not Away.NEITHER:
            words += f", without its {self.away}"
        return words

    @property
    def leaves_only_a_cleanup(self) -> bool:
        """Whether the change is in force when the first leader is stopped."""
        return self.point in _IN_FORCE

    @property
    def has_other_changes(self) -> bool:
        """Whether the operators send further changes while this one runs."""
        return self.asking is not Asking.NOTHING

    @property
    def ends_without_its_group(self) -> bool:
        """Whether a shard is frozen or installed, and the change can end while its group is still away."""
        if self.point in _INSTALLED:
            return self.away is Away.SOURCE
        return self.point in _FROZEN and self.cancel is Cancel.EARLY


_BEGINNING = (Point("config.next.begin"), Point("save.done"), Point("config.next.done"))
_FROZEN = (Point("move.freeze.done"), Point("move.read.done"), Point("move.copy.done"))
_INSTALLING = (Point("save.done", 2), Point("move.install.begin"))
_INSTALLED = (Point("move.install.done"),)
_IN_THE_HISTORY = (Point("save.done", 3),)
"""The history of a move is stored, but its outcome is not. A join and a leave make more writes before that."""
_RECORDED = (Point("config.record.done"),)
_IN_FORCE = (Point("config.current.done"), Point("move.delete.begin"))
_LAST_POINTS = (Point("save.done"), Point("save.done", 2), Point("config.record.done"), Point("config.current.done"))

_PLAIN_STAGES = (_BEGINNING, _FROZEN + _INSTALLING, _IN_THE_HISTORY, _RECORDED, _IN_FORCE)
"""The stages at which the leader is replaced while all groups run."""
SHORT_PLAIN_STAGES = 1
SHORT_HELD_STAGES = 4
_HELD_STAGES: Sequence[tuple[Sequence[Point | None], Away]] = (
    ([None], Away.SOURCE),
    ([None], Away.TARGET),
    (_FROZEN, Away.SOURCE),
    (_FROZEN, Away.TARGET),
    (_INSTALLED, Away.SOURCE),
    (_INSTALLED, Away.TARGET),
)


def _deal[T](rng: Random, choices: Sequence[T], count: int) -> list[T]:
    """Return `count` of the choices in a random order, each as often as any other or once more."""
    dealt = [*choices] * (count // len(choices)) + rng.sample(choices, count % len(choices))
    rng.shuffle(dealt)
    return dealt


def draw_situations(rng: Random, *, is_short: bool) -> list[Situation]:
    """Draw the situations of one churn, in a random order. A short one has only a sample of the stages."""
    plain_stages = rng.sample(_PLAIN_STAGES, SHORT_PLAIN_STAGES) if is_short else _PLAIN_STAGES
    held_stages = rng.sample(_HELD_STAGES, SHORT_HELD_STAGES) if is_short else _HELD_STAGES
    stages = [*((points, Away.NEITHER) for points in plain_stages), *held_stages]
    count = len(stages)
    held = len(held_stages)
    methods = _deal(rng, (ControllerMethod.MOVE, ControllerMethod.JOIN, ControllerMethod.LEAVE), count)
    faults = [*_deal(rng, (*Fault, Fault.KILLED), held), *_deal(rng, (*Fault, Fault.PAUSED), count - held)]
    askings = [*_deal(rng, [*Asking], held), *_deal(rng, (*Asking, Asking.NOTHING), count - held)]
    cancels = _deal(rng, (Cancel.EARLY, Cancel.LATE, Cancel.EARLY, Cancel.NEVER), held)
    last_points = _deal(rng, (*_LAST_POINTS, *[None] * len(_LAST_POINTS)), held)
    situations = []
    for points, away in stages:
        point = rng.choice(points)
        method = ControllerMethod.MOVE if points is _IN_THE_HISTORY else methods.pop()
        cancel = Cancel.NEVER if away is Away.NEITHER else cancels.pop()
        last_point = None if away is Away.NEITHER else last_points.pop()
        if away is Away.NEITHER and rng.random() < RACING_CANCEL_SHARE:
            cancel = Cancel.IN_THE_FAILOVER
        if point is None:  # the model can judge this cancel best, because no shard can have moved
            cancel = Cancel.EARLY
        asking = askings.pop()
        fault = faults.pop()
        if points is _IN_FORCE:  # the old leader's deletes, or a later change, would hide a cleanup that was skipped
            fault = Fault.KILLED
            asking = Asking.NOTHING
        situations.append(Situation(method, point, away, fault, asking, cancel, last_point))
    rng.shuffle(situations)
    return situations
