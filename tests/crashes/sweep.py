"""A crash at each moment of a change. The change is played once, and at each moment the process forks for each crash:
so all runs are the same up to there, and the way there is paid only once."""

from __future__ import annotations

import gc
import json
import os
import signal
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from tests.crashes.change_run import ChangeRun, run_change

HANG_S = 60
"""After this much processor time a fork is ended: it is in a loop that takes no virtual time."""


class Crash(NamedTuple):
    """Who is killed, or "paused" for a pause of the leader, and the number of the moment, from 1."""

    victims: str
    moment: int


class Sweep:
    """`failed` gets each crash after which a check fails, and what is wrong. If it returns True, no more are begun."""

    def __init__(
        self, moments: Sequence[str], crashes: Collection[Crash], jobs: int, failed: Callable[[Crash, str], bool]
    ) -> None:
        self.told: Counter[str] = Counter()
        """What the callers were told in the runs that passed."""
        self._moments, self._left, self._jobs, self._failed = (
            moments,
            sorted(crashes, key=lambda c: c.moment),
            jobs,
            failed,
        )
        self._forks: deque[tuple[Crash, int, int]] = deque()
        self._answer: int | None = None
        """In a fork: where it writes its result."""

    def run(self, change: str, shards: int, seed: int) -> None:
        try:
            played = run_change(change, shards, seed, self._choose, self._ended)
        finally:
            if self._answer is not None:
                os._exit(1)
            while self._forks:
                self._collect()
        if isinstance(played, str) or played.moments != self._moments:
            raise RuntimeError(f"the {change} plays differently with the same seed")

    def _ended(self, result: ChangeRun | str) -> None:
        """A fork must not let Trio shut down: that would spoil the epoll object which all forks share. And the first
        process must wait for its forks before: one of them could take the event that wakes Trio for its end."""
        if self._answer is not None:
            os.write(self._answer, json.dumps(["", result] if isinstance(result, str) else [result.told, ""]).encode())
            os._exit(0)
        while self._forks:
            self._collect()

    def _choose(self, moments: Sequence[str]) -> str | None:
        while self._left and self._left[0].moment == len(moments):
            crash = self._left.pop(0)
            source, target = os.pipe()
            if (pid := os.fork()) == 0:
                signal.setitimer(signal.ITIMER_PROF, HANG_S)
                gc.disable()  # it would copy the pages that it looks at
                self._answer = target
                return crash.victims
            os.close(target)
            self._forks.append((crash, pid, source))
            if len(self._forks) >= self._jobs:
                self._collect()
        return None

    def _collect(self) -> None:
        crash, pid, source = self._forks.popleft()
        with os.fdopen(source, "rb") as pipe:
            answer = pipe.read()
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        told, wrong = ("", f"its process ended with code {code}") if code else json.loads(answer)
        if not wrong:
            self.told[told] += 1
        elif self._failed(crash, wrong):
            self._left.clear()
