"""The forks of one sweep. Each serves one run after the other, and gets the next one only when it has answered.

Runs and answers travel through connections of `multiprocessing`, which only pytest and its own fork have.
"""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from shardkv.tools.common.tied_forks import kill_and_reap, run_in_fork, signal_if_alive
from shardkv.tools.pytest_plugin.parallel.outside import OutsideGuard
from shardkv.tools.testkit.world.sweeps.sweep import RunOutcome
from shardkv.tools.testkit.world.sweeps.sweep_run import PortableRun

RUNS_AHEAD_PER_FORK = 4
"""How far the forks may get ahead of a slow run. What they try beyond the end of the sweep is wasted."""


class Answer(NamedTuple):
    """What a fork says about one run."""

    outcome: RunOutcome = RunOutcome("the fork has died")
    findings: dict[str, Any] | None = None
    """See `PortableRun.findings`. It is None unless the run has passed and has met its fault."""
    restarts: Sequence[tuple[tuple[str, str], int]] = ()
    """What the run has added to `ItemState.restarts`."""
    warnings: Sequence[tuple[str, type[Warning], str, int]] = ()
    """The arguments for `warnings.showwarning`."""
    effect: str = ""
    """What the run does that a fork would hide, such as "changes test_shop.SEEN", or ""."""


@dataclass(eq=False)
class _Job:
    run: PortableRun | None
    """The run, which keeps the objects of its `plan` alive. None asks a fork to collect its garbage."""
    fork: _Fork
    answer: Answer | None = None


@dataclass(eq=False)
class _Fork:
    pid: int
    connection: Connection[Any, Any]
    job: _Job | None = None
    """The run that it is busy with."""


class SweepForks[Run: PortableRun]:
    """Up to `most` forks of this process, which call `serve` for each of their runs, and with None after the last one.
    They are made when there is work for them. For `base`, see `OutsideGuard`."""

    def __init__(self, most: int, base: Path | None, serve: Callable[[Run | None], Answer]) -> None:
        self._most, self._base, self._serve = most, base, serve
        self._forks: list[_Fork] = []
        self._jobs: dict[Hashable, _Job] = {}
        """The runs that forks have been given, and that the sweep has not taken yet, by their plans."""
        self._cleanup = ExitStack()
        self.runs_ahead = most * RUNS_AHEAD_PER_FORK

    def close(self) -> None:
        """Kill the forks, and remove their temporary files."""
        for fork in self._forks:  # all at once, in case another Ctrl-C cuts the rest short
            signal_if_alive(fork.pid, signal.SIGKILL)
        self._forks.clear()
        self._cleanup.close()

    def answer(self, run: Run, upcoming: Sequence[Run], patience_s: float) -> Answer | None:
        """Return the answer for `run`, and meanwhile give the `upcoming` runs to idle forks. Return None if no fork has
        answered anything for `patience_s`. Raises `OSError` if there are no resources for a fork."""
        wanted = {one.plan(): one for one in (run, *upcoming)}
        self._jobs = {plan: job for plan, job in self._jobs.items() if plan in wanted}
        timeout_s = 0.0
        while True:
            has_received = self._receive(timeout_s)
            self._hand_out(wanted)
            if (job := self._jobs.get(run.plan())) is not None and job.answer is not None:
                return self._jobs.pop(run.plan()).answer
            if timeout_s and not has_received:
                return None
            timeout_s = patience_s

    def interrupt(self, run: Run, number: int, patience_s: float) -> Answer | None:
        """Send the signal `number` to the fork that is busy with `run`, and return its answer if one comes in time."""
        if (job := self._jobs.get(run.plan())) is None or job.fork.job is not job:
            return None
        signal_if_alive(job.fork.pid, number)
        if job.fork.connection.poll(patience_s):
            self._take_answer(job.fork)
        return job.answer

    def collect_garbage(self, patience_s: float) -> list[Answer]:
        """Have each fork collect the garbage of its runs, and return what they say about that."""
        asked: dict[_Fork, _Job] = {}
        while True:
            asked |= {fork: self._give(fork, None) for fork in self._forks if fork.job is None and fork not in asked}
            if all(fork.job is None for fork in self._forks) or not self._receive(patience_s):
                return [job.answer for job in asked.values() if job.answer is not None]

    def _hand_out(self, wanted: Mapping[Hashable, Run]) -> None:
        for plan, run in wanted.items():
            if plan not in self._jobs:
                fork = next((fork for fork in self._forks if fork.job is None), None)
                if fork is None and len(self._forks) == self._most:
                    return
                self._jobs[plan] = self._give(fork or self._start_fork(), run)

    def _give(self, fork: _Fork, run: Run | None) -> _Job:
        fork.job = _Job(run, fork)
        with suppress(ConnectionError):  # it has ended, and `_take_answer` finds out why
            fork.connection.send(run)
        return fork.job

    def _receive(self, timeout_s: float) -> bool:
        busy = [fork for fork in self._forks if fork.job is not None]
        ready = wait([fork.connection for fork in busy], timeout_s)
        for fork in busy:
            if fork.connection in ready:
                self._take_answer(fork)
        return bool(ready)

    def _take_answer(self, fork: _Fork) -> None:
        job, fork.job = fork.job, None
        assert job is not None
        try:
            job.answer = fork.connection.recv()
        except EOFError, OSError:
            job.answer = Answer()
        assert job.answer is not None
        if job.answer.effect or job.answer == Answer():  # that fork has ended
            self._forks.remove(fork)

    def _start_fork(self) -> _Fork:
        folder = tempfile.mkdtemp(prefix="sweep-")
        self._cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
        ours, theirs = Pipe()
        self._cleanup.enter_context(ours)
        with theirs:
            pid = run_in_fork(lambda: self._serve_runs(theirs, folder))
            self._cleanup.callback(kill_and_reap, pid)
        self._forks.append(fork := _Fork(pid, ours))
        return fork

    def _serve_runs(self, connection: Connection[Any, Any], folder: str) -> None:
        def stop(effect: str) -> NoReturn:
            connection.send(Answer(effect=effect))
            os._exit(0)  # an exception could be caught, and the test's cleanup could have effects too

        try:
            guard = OutsideGuard(folder, self._base, connection.fileno(), stop)
            while True:
                answer = self._serve(run := connection.recv())
                # Nothing captures the stacks that a timeout prints, nor what finalizers print after the last run.
                guard.end_run(may_print=answer.outcome.stops or run is None)
                if answer.effect:
                    stop(answer.effect)
                connection.send(answer)
        except Exception as error:  # noqa: BLE001  # tidy: a run's own errors are in its answer, and it is repeated
            stop(f"cannot be watched in a fork ({error!r})")
