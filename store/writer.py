"""The writer thread: it runs write transactions, so that the event loop does not wait for the disk.

A job is a function that runs inside one write transaction. LMDB binds a write transaction to its thread, so each
database has a writer thread of its own. The results come back to the event loop's thread, many at a time.

**The rule of this module**: results are reported in the order of the jobs, and nothing after the first failure. A job
whose commit has begun is never repeated.

**A full disk.** With a `Reserve`, a job that has run waits before its commit until there is space for it. The event
loop must not wait, so there the transaction is aborted, and the thread runs the job again.

**Short jobs on a fast disk.** Two switches between threads can cost more than a fast commit. So a short job, for which
the caller only waits, runs on the event loop's thread while the disk is fast (`submit_inline`). After one slow commit,
only the thread commits for a while (`SLOW_COMMIT_S`, `INLINE_COMMIT_BACKOFF_S`). The event loop then waits a moment for
it (`SHORT_JOB_WAIT_S`): if both ran, they would pass the GIL back and forth at every call of LMDB. If the disk hangs
during a commit on the event loop's thread, the loop is blocked. So the writer thread watches it and reports this.
"""

from __future__ import annotations

import queue
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from time import perf_counter, sleep
from typing import TYPE_CHECKING, Any, NamedTuple

import trio

from shardkv.store.engine import Engine, StoreError, WriteTxn
from shardkv.store.failpoints import UNNAMED_WRITE_STEP, DurableStepFailpoints

if TYPE_CHECKING:
    from shardkv.store.reserve import Reserve


class _NoSpace(Exception):
    """Aborts a transaction that cannot wait for space."""


class CommitStalled(StoreError):
    """A commit did not return in time: the disk hangs."""

    WORDS = "a commit has not returned for"
    """The beginning of the error's text, which the testing tools look for in the last output of a peer."""


class StallDetector:
    """The detector of a job that takes too long.

    Call `poll` every `poll_s` seconds. It counts the calls and not the time, so a pause of the process is not taken for
    a slow disk.
    """

    def __init__(self, limit_s: float, poll_s: float) -> None:
        self._limit_s = limit_s
        self._poll_s = poll_s
        self._job: int | None = None
        self._waited_s = 0.0

    def poll(self, job: int | None) -> None:
        """Count one poll. `job` is the number of the current job, or None if there is none. Raises `CommitStalled`."""
        self._waited_s = self._waited_s + self._poll_s if job is not None and job == self._job else 0.0
        self._job = job
        if self._waited_s >= self._limit_s:
            raise CommitStalled(f"{CommitStalled.WORDS} {self._waited_s:g} s: the disk hangs")


CLOSE_TIMEOUT_S = 5.0
"""How long `close` waits for the current job."""
FAST_COMMIT_S = 0.003
"""The disk is fast if the last commits took less than this on average."""
COMMIT_AVERAGE_WINDOW = 16
"""Roughly the number of recent commits in the moving average of the commit time."""
SLOW_COMMIT_S = 0.05
"""A slower commit on the event loop's thread would delay heartbeats."""
INLINE_COMMIT_BACKOFF_S = 60.0
"""After a slow commit, only the writer thread commits for this long. Each further slow commit doubles the time, up to
`MAX_INLINE_COMMIT_BACKOFF_S`."""
MAX_INLINE_COMMIT_BACKOFF_S = 3600.0
SHORT_JOB_WAIT_S = 0.01
"""How long the event loop waits for a short job on a fast disk, while only the writer thread may commit."""
STALL_POLL_S = 0.5
"""How often the writer thread checks whether a commit on the event loop's thread has stalled."""
SPACE_POLL_S = 0.1
"""How often a job that waits for disk space checks again."""


class _Job(NamedTuple):
    """One write transaction. It is `short` if it came from `submit_inline`."""

    work: Callable[[WriteTxn], Any]
    on_done: Callable[[Any], Any]
    step: DurableStepFailpoints
    short: bool


class ThreadWriter:
    """A `Writer` with a thread. Create it inside `trio.run`, and call its methods on the event loop's thread.

    If a job or a commit raises, writer and engine are fenced and `on_fatal(exception)` is called once on the event
    loop's thread. The same happens if an `on_done` raises while no caller is waiting for it. The peer must then exit.
    The writer does not notice if a commit on its own thread never returns: watch `busy_since` and `finished` for that.

    With `stall_s`, short jobs may run on the event loop's thread. If a commit there takes longer than `stall_s`,
    `on_fatal` is called on the writer thread, because the event loop is blocked.
    """

    def __init__(
        self,
        engine: Engine,
        on_fatal: Callable[[BaseException], Any],
        *,
        name: str = "writer",
        stall_s: float | None = None,
        reserve: Reserve | None = None,
    ) -> None:
        self._engine = engine
        self._reserve = reserve
        self._lacks_bytes = self._space_checks = 0
        self._on_fatal = on_fatal
        self._token = trio.lowlevel.current_trio_token()
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        # When the unfinished jobs were submitted, oldest first.
        self._submitted: deque[float] = deque()
        self._reported = 0
        # The thread appends and the event loop removes; a deque needs no lock for that.
        self._done: deque[tuple[Callable[[Any], Any], Any]] = deque()
        self._fenced = False
        self._closing = False
        self._stall_s = stall_s
        self._inline: _Job | None = None
        """The job that `commit_inline` will run."""
        self._inline_number: int | None = None
        """The number of the job that is running on the event loop's thread."""
        self._awaited = False
        """Whether the event loop waits for `_ended`, and then reports what is done."""
        self._ended: queue.SimpleQueue[None] = queue.SimpleQueue()
        self.commit_s = 0.0
        """How long the last short commits took on average, in seconds. Without `stall_s`, all commits count."""
        self._thread_only_s = INLINE_COMMIT_BACKOFF_S
        self._thread_only_until = 0.0
        self.before_commit: Callable[[], Any] = lambda: None
        """Called before a commit stops the event loop, so that waiting output can leave first."""
        self._drainers = trio.lowlevel.ParkingLot()
        self._thread = threading.Thread(target=self._run_thread, name=name, daemon=True)
        self._thread.start()

    @property
    def engine(self) -> Engine:
        return self._engine

    @property
    def busy_since(self) -> float | None:
        """See `Writer.busy_since`."""
        return self._submitted[0] if self._submitted else None

    @property
    def unfinished(self) -> int:
        """See `Writer.unfinished`."""
        return len(self._submitted)

    @property
    def finished(self) -> int:
        """See `Writer.finished`."""
        return self._reported + self._space_checks

    @property
    def waits_for_space(self) -> bool:
        """See `Writer.waits_for_space`."""
        return self._lacks_bytes > 0

    def missing_bytes(self) -> int:
        """See `Writer.missing_bytes`."""
        return 0 if self._reserve is None else self._lacks_bytes or self._reserve.missing_bytes()

    def submit[T](
        self, job: Callable[[WriteTxn], T], on_done: Callable[[T], Any], step: DurableStepFailpoints | None = None
    ) -> None:
        """See `Writer.submit`. After `close` the job is dropped too."""
        self._queue(_Job(job, on_done, step or UNNAMED_WRITE_STEP, short=False))

    def _queue(self, job: _Job) -> None:
        if self._fenced or self._closing:
            return
        if self._inline is not None:  # another job follows, so the thread runs both
            self._jobs.put(self._inline)
            self._inline = None
        self._submitted.append(trio.current_time())
        self._jobs.put(job)

    def submit_inline[T](
        self, job: Callable[[WriteTxn], T], on_done: Callable[[T], Any], step: DurableStepFailpoints | None = None
    ) -> None:
        """See `Writer.submit_inline`."""
        if self._stall_s is None or self.commit_s > FAST_COMMIT_S or self._submitted:
            self._queue(_Job(job, on_done, step or UNNAMED_WRITE_STEP, short=True))
        elif not (self._fenced or self._closing):
            self._submitted.append(trio.current_time())
            self._inline = _Job(job, on_done, step or UNNAMED_WRITE_STEP, short=True)

    def commit_inline(self) -> bool:
        """See `Writer.commit_inline`."""
        job, self._inline = self._inline, None
        if job is None or self._fenced or self._closing:
            return False
        self.before_commit()
        if perf_counter() < self._thread_only_until:
            return self._wait_for_thread(job)
        self._inline_number = self._reported
        try:
            result = self._run_job(job)
        except _NoSpace:
            self._jobs.put(job)
            return False
        except Exception as error:  # noqa: BLE001  # tidy: whatever stops a commit is fatal to the peer
            self._fail(error)
            return False
        finally:
            self._inline_number = None
        self._done.append((job.on_done, result))
        self._report_done()
        return True

    def _wait_for_thread(self, job: _Job) -> bool:
        """Hand `job` to the writer thread, and wait briefly. Return False if it is not done in time; then it is
        reported later, like any other job."""
        self._awaited = True
        self._jobs.put(job)
        with suppress(queue.Empty):
            self._ended.get(timeout=SHORT_JOB_WAIT_S)
        self._awaited = False  # before reading `_done`: the thread changes and reads the two in the other order
        if not self._done:
            return False
        self._report_done()
        return True

    # --- on either thread ----------------------------------------------------------------------------------------

    def _run_job(self, job: _Job) -> Any:
        begun = perf_counter()
        with self._engine.write() as txn:
            job.step.begin.reach()
            result = job.work(txn)
            if self._reserve is not None and self._reserve.commit_shortfall(txn):
                begun += self._wait_for_space(self._reserve, txn)
            job.step.commit.reach()
        job.step.done.reach()
        # A long job must not make a fast disk look slow, since that would end the commits on the event loop's thread.
        # Without `stall_s` there are no such commits, and `commit_s` is only reported, as in a kvsrv's status.
        if job.short or self._stall_s is None:
            self._record_commit_time(perf_counter() - begun)
        return result

    def _wait_for_space(self, reserve: Reserve, txn: WriteTxn) -> float:
        """Wait until the commit has space, and return how long that took. Raises `_NoSpace` if it cannot wait."""
        if threading.current_thread() is not self._thread:
            raise _NoSpace
        begun = perf_counter()
        while lacks_bytes := reserve.commit_shortfall(txn):
            self._lacks_bytes, self._space_checks = lacks_bytes, self._space_checks + 1
            self._call_soon(self._drainers.unpark_all)
            sleep(SPACE_POLL_S)
            if self._closing or self._fenced:
                raise _NoSpace
        self._lacks_bytes = 0
        return perf_counter() - begun

    def _record_commit_time(self, took_s: float) -> None:
        self.commit_s += (took_s - self.commit_s) / COMMIT_AVERAGE_WINDOW
        if took_s > SLOW_COMMIT_S:
            self._thread_only_until = perf_counter() + self._thread_only_s
            self._thread_only_s = min(2 * self._thread_only_s, MAX_INLINE_COMMIT_BACKOFF_S)

    # --- on the thread -------------------------------------------------------------------------------------------

    def _run_thread(self) -> None:
        while (job := self._next_job()) is not None and not (self._closing or self._fenced):
            try:
                result = self._run_job(job)
            except _NoSpace:
                return
            except BaseException as error:  # noqa: BLE001  # tidy: whatever stops a commit is fatal to the peer
                self._call_soon(self._fail, error)
                return
            self._done.append((job.on_done, result))
            if self._awaited:
                self._ended.put(None)
            elif not self._call_soon(self._report_done_guarded):
                return

    def _next_job(self) -> _Job | None:
        """Wait for the next job. Meanwhile, watch the commit on the event loop's thread."""
        if self._stall_s is None:
            return self._jobs.get()
        stall_detector = StallDetector(self._stall_s, STALL_POLL_S)
        while True:
            try:
                return self._jobs.get(timeout=STALL_POLL_S)
            except queue.Empty:
                try:
                    stall_detector.poll(self._inline_number)
                except CommitStalled as error:
                    self._on_fatal(error)
                    return None

    def _call_soon(self, call: Callable[..., Any], *args: Any) -> bool:
        """Call a function on the event loop's thread. False if the loop has ended."""
        try:
            self._token.run_sync_soon(call, *args, idempotent=not args)
        except trio.RunFinishedError:
            return False
        return True

    # --- on the loop ---------------------------------------------------------------------------------------------

    def _report_done(self) -> None:
        while self._done and not (self._fenced or self._closing):
            on_done, result = self._done.popleft()
            self._submitted.popleft()
            self._reported += 1
            if self._drainers:
                self._drainers.unpark_all()
            on_done(result)

    def _report_done_guarded(self) -> None:
        """Run `_report_done` outside of any task. There Trio would take an exception for a bug of its own, and hide
        it."""
        try:
            self._report_done()
        except Exception as error:  # noqa: BLE001  # tidy: the peer's state may be half changed, so this is fatal
            self.fence()
            self._on_fatal(error)

    def _fail(self, error: BaseException) -> None:
        self._report_done_guarded()
        if self._fenced:
            return  # the peer is ending already, and the job may have failed because of that
        self.fence()
        self._on_fatal(error)

    def fence(self) -> None:
        """See `Writer.fence`. Idempotent."""
        self._fenced = True
        self._engine.fence()
        self._submitted.clear()
        self._done.clear()
        self._inline = None
        self._jobs.put(None)
        self._drainers.unpark_all()

    async def drain(self) -> None:
        """See `Writer.drain`. Also returns after `close`. If it is cancelled, the jobs go on."""
        target = self._reported + len(self._submitted)
        while self._reported < target and not (self._fenced or self._closing or self._lacks_bytes):
            await self._drainers.park()
        await trio.lowlevel.checkpoint()

    def close(self, wait_s: float | None = None) -> None:
        """See `Writer.close`. Call `drain` first if no job may be lost. Waits at most `wait_s` or `CLOSE_TIMEOUT_S` for
        the current job, because the disk may hang. If this job fails, that is still reported."""
        self._closing = True
        self._jobs.put(None)
        self._drainers.unpark_all()
        self._thread.join(timeout=CLOSE_TIMEOUT_S if wait_s is None else wait_s)
