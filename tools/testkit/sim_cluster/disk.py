"""A simulated disk: what survives a crash, and how long a commit takes.

A commit happens at one instant. The writer waits for a random time before it, and for another one until it reports
the commit. A crash before the instant leaves nothing. A crash after it leaves a durable commit that nobody has heard
of.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Any

import trio

from shardkv.store.engine import EngineFenced, StoreError, WriteTxn
from shardkv.store.failpoints import UNNAMED_WRITE_STEP, DurableStepFailpoints
from shardkv.store.memory_engine import MemoryEngine
from shardkv.store.writer import SPACE_POLL_S


@dataclass(frozen=True, slots=True)
class DiskConditions:
    """How fast and reliable a disk is. Times are in seconds, and evenly distributed between the two numbers. All
    published results of simulations use the default values."""

    commit_s: tuple[float, float] = (0.0003, 0.0012)
    """From when the writer gets a job, or has finished the one before, until the commit."""
    announce_s: tuple[float, float] = (0.0001, 0.0005)
    """From the commit until the writer reports it."""
    stall: float = 0.0
    """The share of commits that stall, which means that they take `stall_s` longer."""
    stall_s: tuple[float, float] = (0.05, 1.5)
    """The range of the extra time that a stalled commit takes."""
    error: float = 0.0
    """The share of commits that fail."""
    at_once: bool = False
    """Whether `submit_inline` commits without a delay, unless the commit stalls, other jobs are queued or the disk has
    no room."""


_WriteJob = tuple[Callable[[WriteTxn], Any], Callable[[Any], Any], float, DurableStepFailpoints]
INJECTED_ERROR_TEXT = "the simulated disk failed"
"""The error of a commit that fails because of `DiskConditions.error`, which every injected error of a disk sets."""
COMMITS_RESERVED_ON_FULL_DISK = 8
"""How many commits of a simulated reserve are held back for votes and for work already in progress."""


class SimWriter:
    """A `Writer` on a simulated disk.

    `later(delay_s, act)` is the world's scheduler. `hold(act)` returns True while the peer is paused, and then calls
    `act` when the peer resumes: commits go on during a pause, but the peer is told of them later. Only while
    `is_at_point()`, which means that the peer is paused at a named point, does the writer stop too.
    """

    def __init__(
        self,
        engine: MemoryEngine,
        later: Callable[[float, Callable[[], None]], None],
        rng: Random,
        on_fatal: Callable[[BaseException], Any],
        conditions: DiskConditions | None = None,
        *,
        hold: Callable[[Callable[[], None]], bool] = lambda act: False,
        on_commit: Callable[[], None] = lambda: None,
        is_at_point: Callable[[], bool] = lambda: False,
    ) -> None:
        self._engine = engine
        self._later = later
        self._rng = rng
        self._on_fatal = on_fatal
        self._hold = hold
        self._on_commit = on_commit
        self._is_at_point = is_at_point
        self._stopped_job: Iterator[bool | None] | None = None
        self.conditions = conditions or DiskConditions()
        self.trap: Callable[[str], None] | None = None
        """Called when a commit is durable but not yet reported, with the name of its step."""
        self.commits = 0
        self.commit_s = 0.0
        self.room: int | None = None
        """How many more commits fit into the reserve after another program has filled the disk. None if the disk is not
        full."""
        self.waits_for_space = False
        self._space_polls = 0
        self.before_commit: Callable[[], Any] = lambda: None
        """A hook that `commit_inline` calls just before it commits, as in `ThreadWriter`."""
        self._jobs: deque[_WriteJob] = deque()
        self._inline_job: _WriteJob | None = None
        self._result: Any = None
        self._running = False
        self._ends = 0.0
        self._fenced = False
        self._idle = trio.Event()
        self._idle.set()

    @property
    def engine(self) -> MemoryEngine:
        """The storage engine that this writer commits to."""
        return self._engine

    @property
    def busy_since(self) -> float | None:
        """See `Writer.busy_since`."""
        return self._jobs[0][2] if self._jobs else None

    @property
    def unfinished(self) -> int:
        """See `Writer.unfinished`."""
        return len(self._jobs)

    @property
    def finished(self) -> int:
        """See `Writer.finished`."""
        return self.commits + self._space_polls

    def missing_bytes(self) -> int:
        """See `Writer.missing_bytes`."""
        return int(self.room is not None and self.room <= COMMITS_RESERVED_ON_FULL_DISK)

    def stuck(self) -> bool:
        """Return whether the disk counts as hanging: the running commit needs more than another 0.5 s."""
        return self._running and self._ends - trio.current_time() > 0.5

    def submit[T](
        self, job: Callable[[WriteTxn], T], on_done: Callable[[T], Any], step: DurableStepFailpoints | None = None
    ) -> None:
        """See `Writer.submit`."""
        if self._fenced:
            return
        if self._inline_job is not None:
            kept, self._inline_job = self._inline_job, None
            self._queue(kept)
        self._queue((job, on_done, trio.current_time(), step or UNNAMED_WRITE_STEP))

    def _queue(self, item: _WriteJob) -> None:
        if self._idle.is_set():
            self._idle = trio.Event()
        self._jobs.append(item)
        if not self._running:
            self._start_next_job()

    def submit_inline[T](
        self, job: Callable[[WriteTxn], T], on_done: Callable[[T], Any], step: DurableStepFailpoints | None = None
    ) -> None:
        """See `Writer.submit_inline`."""
        conditions = self.conditions
        free = conditions.at_once and self.room != 0 and not self._jobs and not self._fenced
        if not free or (conditions.stall and self._rng.random() < conditions.stall):
            self.submit(job, on_done, step)
            return
        self._inline_job = (job, on_done, trio.current_time(), step or UNNAMED_WRITE_STEP)

    def commit_inline(self) -> bool:
        """See `Writer.commit_inline`. `trap` may end the peer after the commit."""
        kept, self._inline_job = self._inline_job, None
        if kept is not None:
            self.before_commit()
        if kept is None or self._fenced or not self._run_job(kept):
            if kept is not None and self._stopped_job is not None:  # it goes on as a queued job
                self._queue(kept)
            return False
        on_done, result = kept[1], self._result
        if self._fenced:
            return False
        try:
            on_done(result)
        except StoreError as error:
            self._on_fatal(error)
        return True

    def _start_next_job(self) -> None:
        self._running = True
        drawn = self._rng.uniform(*self.conditions.commit_s)
        if self.conditions.stall and self._rng.random() < self.conditions.stall:
            drawn += self._rng.uniform(*self.conditions.stall_s)
        self._ends = trio.current_time() + drawn
        self._later(drawn, self._commit)

    def _commit(self) -> None:
        self.waits_for_space = self.room == 0 and not self._fenced
        if self.waits_for_space:
            self._space_polls += 1
            self._idle.set()  # for `drain`
            self._idle = trio.Event()
            self._later(SPACE_POLL_S, self._commit)
        elif not self._fenced and self._run_job(self._jobs[0]):
            result = self._result
            self._later(self._rng.uniform(*self.conditions.announce_s), lambda: self._notify_done(result))
        elif not self._fenced and self._stopped_job is not None:
            self._hold(self._commit)

    def _run_job(self, item: _WriteJob) -> bool:
        """Do or continue one job, and put its result into `_result`. Returns False if it failed, or if the peer is dead
        or paused at a named point."""
        stages, self._stopped_job = self._stopped_job or self._job_stages(item), None
        while not self._is_at_point():
            if (has_succeeded := next(stages, False)) is not None:
                return has_succeeded
        self._stopped_job = stages
        return False

    def _job_stages(self, item: _WriteJob) -> Iterator[bool | None]:
        """Do one job. Yield None wherever it can be stopped, and True when it has succeeded."""
        job, _, _, step = item
        try:
            if self.conditions.error and self._rng.random() < self.conditions.error:
                raise StoreError(INJECTED_ERROR_TEXT)
            step.begin.reach(self)
            yield None
            txn = self._engine.prepare()
            self._result = job(txn)
            step.commit.reach(self)
            yield None
            self._engine.commit(txn)
        except EngineFenced:
            return
        except (StoreError, AssertionError) as error:
            self.fence()
            self._on_fatal(error)
            return
        self.commits += 1
        self.room = self.room and self.room - 1
        self._on_commit()
        step.done.reach(self)
        if self.trap is not None:
            self.trap(step.name)
        yield True

    def _notify_done(self, result: Any) -> None:
        if self._fenced or self._hold(lambda: self._notify_done(result)):
            return
        _, on_done, _, _ = self._jobs.popleft()
        self._running = False
        if self._jobs:
            self._start_next_job()
        else:
            self._idle.set()
        try:
            on_done(result)
        except StoreError as error:
            self._on_fatal(error)

    def fence(self) -> None:
        """See `Writer.fence`."""
        self._fenced = True
        self._engine.fence()
        self._inline_job = None
        self._jobs.clear()
        self._idle.set()

    async def drain(self) -> None:
        """See `Writer.drain`."""
        while self._jobs and not (self._fenced or self.waits_for_space):
            await self._idle.wait()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """See `Writer.close`."""
        self._fenced = True
