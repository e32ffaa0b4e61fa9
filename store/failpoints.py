"""Failpoints: named places in the code where a test can make a peer exit, pause, wait or fail.

Most of them are at the *durable steps* of a peer: before a write, between write and commit, and after the commit. A
module creates its failpoints when it is imported, and calls `reach` at each place. In a peer that was not started for
failpoints, this does nothing.

A failpoint is set with a text:

    NAME=ACTION[@N][*T][%P]

    exit         the process ends at once, with exit code 86
    kill         the same with SIGKILL
    pause        the process stops itself with SIGSTOP, and continues after SIGCONT
    error        raise `StoreError`; the peer ends as after a failed commit
    sleep:S      wait S seconds. On a writer's thread this is a slow disk, on the event loop's thread a pause
    off          do nothing any more

    @N           only from the N-th time on, counted from now
    *T           at most T times
    %P           with a probability of P percent each time. The random numbers are the same in each run
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple

from shardkv.store.errors import StoreError

EXIT_CODE = 86
"""The exit code of a process that a failpoint ended."""

_FAILPOINT_SPEC_PATTERN = re.compile(
    r"(?P<name>[a-z.]+)=(?P<action>exit|kill|pause|error|off|sleep:(?P<seconds>\d+(\.\d+)?))"
    r"(@(?P<first>[1-9]\d{0,8}))?(\*(?P<times>[1-9]\d{0,8}))?(%(?P<percent>\d{1,3}(\.\d+)?))?"
)


class BadFailpoint(ValueError):
    """The text is not a valid setting. The message says why, in one line."""


class Failpoint:
    """A named place in the code where a test can inject a fault. `reached` counts how often it was reached since its
    action was set."""

    __slots__ = ("_act", "name", "reached", "spec", "what")

    def __init__(self, name: str, what: str) -> None:
        self.name = name
        self.what = what
        self.reached = 0
        self.spec = ""
        self._act: Callable[[], None] | None = None

    def reach(self, by: object = None) -> None:
        """Run this place's action, if it has one.

        The action may end the process, or raise `StoreError`. `by` is the peer's node or writer: code that runs in no
        task of its peer must give it, for `FAILPOINT_OBSERVERS`.
        """
        if self._act is not None:
            self._act()
        for observe in FAILPOINT_OBSERVERS:
            observe(self, by)

    def set(self, spec: str, act: Callable[[], None] | None) -> None:
        """Set the action, or remove it with None."""
        self.spec, self._act, self.reached = spec, act, 0


class DurableStepFailpoints(NamedTuple):
    """The three failpoints of a write: before it begins, before the commit, and after the commit but before anybody
    is told."""

    begin: Failpoint
    commit: Failpoint
    done: Failpoint

    @property
    def name(self) -> str:
        """The common part of the three names."""
        return self.begin.name.rpartition(".")[0]


class RemoteStepFailpoints(NamedTuple):
    """The two failpoints of a step that another process does: before the request, and after the reply."""

    begin: Failpoint
    done: Failpoint


FAILPOINTS: dict[str, Failpoint] = {}
"""All failpoints of the loaded modules, by name."""
FAILPOINT_OBSERVERS: list[Callable[[Failpoint, object], None]] = []
"""Called with the arguments of each `reach`. This is how a simulation, which has many peers in one process, crashes
one, and how a real peer of a test gets a slow or failing disk."""
EXIT_HOOKS: list[Callable[[str], object]] = []
"""Called with the name of a failpoint just before it ends the process."""
PAUSE_HOOKS: list[Callable[[str, str], object]] = []
"""Called with "paused" and the name of a failpoint just before it stops the process, and with "resumed" afterwards."""


def failpoint(name: str, what: str) -> Failpoint:
    """Create a failpoint. `what` describes the place in one line."""
    assert name not in FAILPOINTS, f"two failpoints have the name {name}"
    FAILPOINTS[name] = Failpoint(name, what)
    return FAILPOINTS[name]


def durable_step_failpoints(name: str, what: str) -> DurableStepFailpoints:
    """Create the three failpoints of a write."""
    return DurableStepFailpoints(
        failpoint(f"{name}.begin", f"{what}: before anything is written"),
        failpoint(f"{name}.commit", f"{what}: written, but not durable yet"),
        failpoint(f"{name}.done", f"{what}: durable, but nobody was told yet"),
    )


def remote_step_failpoints(name: str, what: str) -> RemoteStepFailpoints:
    """Create the two failpoints of a request."""
    return RemoteStepFailpoints(
        failpoint(f"{name}.begin", f"{what}: before the request"), failpoint(f"{name}.done", f"{what}: after the reply")
    )


UNNAMED_WRITE_STEP = durable_step_failpoints("job", "any other write")


@dataclass
class _ArmedAction:
    point: Failpoint
    action: str
    seconds: float
    first: int
    times: int | None
    chance: float
    rng: Random

    def __call__(self) -> None:
        self.point.reached += 1
        is_active = self.point.reached >= self.first and self.times != 0  # @N is reached, and *T is not used up
        if not is_active or self.rng.random() >= self.chance:
            return
        if self.times is not None:
            self.times -= 1
        if self.action in ("exit", "kill"):  # no code runs after these, not even that of `atexit`
            for tell in EXIT_HOOKS:
                tell(self.point.name)
        match self.action:
            case "exit":
                os._exit(EXIT_CODE)
            case "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            case "pause":
                self._pause()
            case "error":
                raise StoreError(f"failpoint {self.point.name}")
            case _:
                time.sleep(self.seconds)

    def _pause(self) -> None:
        for tell in PAUSE_HOOKS:
            tell("paused", self.point.name)
        # Not `os.kill`: another thread could take that signal, and this one would run on for a moment.
        signal.raise_signal(signal.SIGSTOP)
        for tell in PAUSE_HOOKS:
            tell("resumed", self.point.name)


def arm(text: Any, *, try_only: bool = False) -> Failpoint:
    """Set or remove the action of one failpoint. With `try_only`, only check the text. Raises `BadFailpoint`."""
    # The check of the type is defensive: anything but a text is a bad setting too, not an `AttributeError`.
    spec = _FAILPOINT_SPEC_PATTERN.fullmatch(text.strip()) if isinstance(text, str) else None
    if spec is None:
        raise BadFailpoint(
            f"{text!r:.80} is not NAME=exit|kill|pause|error|sleep:SECONDS|off, with optional @N, *T and %P"
        )
    point = FAILPOINTS.get(spec["name"])
    if point is None:
        raise BadFailpoint(f"there is no failpoint {spec['name']!r}")
    chance = float(spec["percent"] or 100) / 100
    if not 0 < chance <= 1:
        raise BadFailpoint(f"{text!r:.80}: a probability must be above 0 and at most 100 percent")
    # A request with several settings checks them all first, so that a wrong one sets none.
    if try_only:
        return point
    if spec["action"] == "off":
        point.set("", None)
        return point
    action, _, seconds = spec["action"].partition(":")
    armed = _ArmedAction(
        point,
        action,
        seconds=float(seconds or 0),
        first=int(spec["first"] or 1),
        times=None if spec["times"] is None else int(spec["times"]),
        chance=chance,
        rng=Random(point.name),  # the same numbers in each run
    )
    point.set(text.strip().partition("=")[2], armed)
    return point
