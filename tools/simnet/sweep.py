"""Crash at every point: a test is played once to find the points of its hosts, and then again for each point and loss.

A point is a moment of `moments`. The same seed leads there again, so it needs no name but its number. `Play` checks that it
is the same way. The recovery from a crash has points of its own, which are numbered anew.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from shardkv.tools.simnet.disk import LOSSES
from shardkv.tools.simnet.moments import AFTER_A_SEND
from shardkv.tools.simnet.seeds import sub_rng

if TYPE_CHECKING:
    from shardkv.tools.simnet.host import Host
    from shardkv.tools.simnet.world import World

MOST_POINTS = 500
MOST_FAILURES = 20


class Point(NamedTuple):
    """Where a program is, and all that tells how the world has come there."""

    host: str
    where: str
    time_s: float
    trace: str

    def __str__(self) -> str:
        return f"{self.host}{self.where}, after {self.time_s:.6f} s, trace {self.trace[:8]}"


class Cut(NamedTuple):
    """A power cut at the point with this number, from 1. `loss` is one of `LOSSES`."""

    number: int
    loss: str

    def __str__(self) -> str:
        return f"{self.number}:{self.loss}"


class Play:
    """One play of a test. A second one of its `cuts` is in the recovery from the first.

    `hosts` are those whose points count; if empty, all that the test makes. For each cut, `expected` has the points that an
    earlier play has found there.
    """

    def __init__(
        self, hosts: Sequence[str], cuts: Sequence[Cut] = (), expected: Sequence[Sequence[Point]] = ()
    ) -> None:
        self.hosts, self.cuts, self.expected = hosts, cuts, expected
        self._begin(0, [])

    def __str__(self) -> str:
        return ",".join(map(str, self.cuts))

    def _begin(self, seed: int, made: list[str]) -> None:
        self.seed, self.made = seed, made
        self.found: list[Point] = []
        """The points since the last cut. After a cut, only those of that host up to its first send."""
        self.struck: list[Point] = []
        self.gaps: set[str] = set()
        """What kinds of calls have happened that cannot be points."""
        self._difference = ""
        self._recovered = False

    def attach(self, world: World) -> None:
        """Play in this world. It is strict: a crash that loses less than a real one would count as tried."""
        self._begin(world.seed, world._made)
        world._sweep, world.strict = self, True

    def watches(self, host: Host) -> bool:
        """Whether what this host does now has points."""
        if self._difference or self._recovered:
            return False
        if self.struck:
            return host.name == self.struck[0].host
        return host.name in self.made and (not self.hosts or host.name in self.hosts)

    def reach(self, host: Host, where: str) -> bool:
        """A host that it watches is at a point. Returns whether it is to crash there; its disk then knows what to lose."""
        world, stage = host._world, len(self.struck)
        self.found.append(point := Point(host.name, where, world.now(), world._trace.hexdigest()))
        number = len(self.found)
        if stage < len(self.expected) and point != (first := self.expected[stage][number - 1]):
            self._difference = f"At point {number} it was\n  first:  {first}\n  now:    {point}"
        elif stage < len(self.cuts) and number == self.cuts[stage].number:
            self.struck.append(point)
            self.found = []
            assert host._disk is not None
            host._disk.loss = self.cuts[stage].loss
            world.note(f"the sweep is at {self.cuts[stage]}")
            return True
        elif stage and where.startswith(f" {AFTER_A_SEND}"):
            self._recovered = True
        return False

    def missed(self) -> str:
        """Why it has not crashed where it was to. Empty if it has."""
        if (stage := len(self.struck)) == len(self.cuts):
            return ""
        what = f"point {self.cuts[stage].number}{' of the recovery' if stage else ''}"
        if not self.expected:
            return f"There is no {what}: this play has {len(self.found)}."
        how = self._difference or f"It has ended after {len(self.found)} points."
        return (
            f"The play for {what} differs from the first one before that point. {how}\n"
            "Something outlives a play, or does not come from the seed: a variable of a module, a fixture with a wider "
            "scope, a real file, an `id()`."
        )


class Ending(NamedTuple):
    """How a play has ended. Without an `error` and not `skipped`, it has passed."""

    error: str = ""
    skipped: bool = False
    stops: bool = False
    """No further play must begin."""


@dataclass
class _Count:
    """Of the points of a test, or of those of its recoveries."""

    found: int = 0
    chosen: int = 0
    tried: int = 0

    def text(self, of: str) -> str:
        sample = f" (a sample of {self.chosen}, by the seed)" if self.chosen < self.found else ""
        return f"{self.tried} of {self.found} points of {of}{sample}"


@dataclass
class Sweep:
    """All plays of one test. `most` counts for its points, and once more for those of all recoveries; None is no limit."""

    hosts: Sequence[str] = ()
    recovery: bool = False
    most: int | None = MOST_POINTS
    most_failures: int | None = MOST_FAILURES
    failures: list[tuple[Play, Ending]] = field(default_factory=list)
    """For each point that fails, its first play that does."""
    problem: str = ""
    """Why the sweep is worth nothing, whatever the test says."""
    first: Ending = field(default_factory=Ending)
    """How the play without a cut has ended."""
    _counts: list[_Count] = field(default_factory=list)
    _names: Sequence[str] = ()
    _gaps: set[str] = field(default_factory=set)
    _plays: int = 0
    _skipped: int = 0
    _stopped: bool = False

    def run(self, play: Callable[[Play], Ending]) -> None:
        """`play` plays the test in a new world, to which it attaches its argument."""
        self.first = play(first := Play(self.hosts))
        if self.first != Ending():
            return
        self._gaps |= first.gaps
        self._names = list(dict.fromkeys(self.hosts or [point.host for point in first.found]))
        self.problem = _without_points(first)
        if not self.problem:
            passed = self._try_points_of([first], play)
            if self.recovery and not self._stopped:
                self._try_points_of(passed, play)

    def _try_points_of(self, earlier: Sequence[Play], play: Callable[[Play], Ending]) -> list[Play]:
        """Returns the plays that have passed."""
        points = [(each, number) for each in earlier for number in range(1, len(each.found) + 1)]
        chosen = points if self.most is None or len(points) <= self.most else _sample(points, self.most)
        self._counts.append(count := _Count(len(points), len(chosen)))
        passed: list[Play] = []
        for before, number in chosen:
            if self._stopped or len(self.failures) == self.most_failures:
                self._stopped = True
                break
            skipped = False
            for loss in LOSSES:
                this = Play(self.hosts, (*before.cuts, Cut(number, loss)), (*before.expected, before.found))
                ending = play(this)
                if ending.stops:
                    self.problem = f"The sweep was stopped at {this}: {ending.error}"
                elif missed := this.missed():
                    self.problem = f"{missed}\nThat play has failed: {ending.error}" if ending.error else missed
                if self.problem:
                    self._stopped = True
                    return []
                self._plays += 1
                self._gaps |= this.gaps
                if ending.error:
                    self.failures.append((this, ending))
                    break
                skipped |= ending.skipped
                passed += [this] if self.recovery and not ending.skipped else []
            self._skipped += skipped
            count.tried += not skipped
        return passed

    @property
    def is_sample(self) -> bool:
        """Whether `most` has left points out."""
        return any(count.chosen < count.found for count in self._counts)

    def summary(self) -> str:
        """What was tried and what was not, in one line."""
        if not self._counts:
            why = "fails" if self.first.error else "is skipped" if self.first.skipped else ""
            return f"no point was tried{why and f': the test {why} before any crash of the sweep'}"
        names = (", ".join(self._names), "the recoveries, each up to its first send")
        parts = [", and ".join(count.text(of) for count, of in zip(self._counts, names, strict=False))]
        parts[0] += f", in {self._plays} play{'s' * (self._plays != 1)}"
        parts += [f"the test fails at {len(self.failures)} of them"] if self.failures else []
        parts += [f"it skips itself at {self._skipped}"] if self._skipped else []
        parts += ["stopped early"] if self._stopped else []
        return "; ".join([*parts, f"{', '.join([*sorted(self._gaps), 'points inside SQLite and LMDB'])} are not tried"])


def _without_points(first: Play) -> str:
    """What is wrong if a host that was named has no point, or none has."""
    for name in first.hosts:
        if name not in first.made:
            return f"The test makes no host {name!r} with `world.host`. It makes: {', '.join(first.made) or 'none'}."
    busy = {point.host for point in first.found}
    idle = [name for name in first.hosts if name not in busy]
    if busy and not idle:
        return ""
    who = f"The host {idle[0]!r} has no" if idle else "No host has a"
    return f"{who} point: while the test runs, no program on it sends anything, or changes a file in its folder."


def _sample(points: list[tuple[Play, int]], most: int) -> list[tuple[Play, int]]:
    """Some of them, in their order. The program's lines take turns, so one that is rarely reached is not left out."""
    order = list(range(len(points)))
    sub_rng(points[0][0].seed, "sweep").shuffle(order)
    seen: Counter[tuple[str, str]] = Counter()
    turn = {}
    for at in order:
        play, number = points[at]
        seen[place := play.found[number - 1][:2]] += 1
        turn[at] = seen[place]
    return [points[at] for at in sorted(sorted(order, key=turn.__getitem__)[:most])]
