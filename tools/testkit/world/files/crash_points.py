"""Crash points: the moments in a program, such as file calls and sends, at which a crash does the most harm.

Another task cannot interrupt Python code that does not await. So a pending crash waits until the program reaches such a
point, and is then injected from inside that call.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, NamedTuple, NoReturn

import trio

from shardkv.tools.common.user_code import SourceLine, calling_user_line
from shardkv.tools.testkit.world.base import tasks
from shardkv.tools.testkit.world.base.current import HostDown, active
from shardkv.tools.testkit.world.disk.call_log import CallLog

if TYPE_CHECKING:
    from shardkv.tools.testkit.world.files.host_files import CrashSweeper, HostFiles

CRASH_PROBABILITY_CHOICES = (0.3, 0.15, 0.05)
"""The choices for the probability of crashing at each crash point. The small ones let a crash reach the end of a long
series of calls."""
CRASH_WEIGHT_BY_CALL = {"open": 0.5, "fsync": 2.0, "fdatasync": 2.0}
"""The factor on the crash probability for each file call (1 by default). The most is at stake just before a sync
completes."""
POINT_AFTER_SEND = "after a send"
POINT_AFTER_FILE_CALL = "after its file call"
POINT_AFTER_UNSYNCED_HOST_RUN = " after `host.run` has returned with unsynced changes"


class _PendingCrash(NamedTuple):
    """A random crash or kill that is waiting for a crash point. `strike` carries it out, and `over` is set when the
    host is down."""

    strike: Callable[[], object]
    chance: Callable[[str, float], float]
    """The function that returns the probability of crashing at a point, given the point's name and weight."""
    rng: Random
    over: trio.Event


class CrashPoints:
    """The crash points of one host. Patched file and network calls report here, so that a sweep or a random fault can
    crash it."""

    def __init__(self, host: HostFiles) -> None:
        self._host = host
        self._latency, self._clock = host.system.latency, host.system.simulation.clock
        self.pending_crash: _PendingCrash | None = None
        self.uses_files = False
        self.callbacks = 0
        """The number of database calls and callbacks from SQLite that are in progress. No crash can be injected inside
        them."""
        self.has_sent = False
        self.changes = 0
        """The number of calls that could change the host's disk, including syncs and calls that then failed."""
        self.has_changed_in_a_run = False
        """Whether such a call was made during a `host.run` that has returned. A crash in there raises `HostCrashed`,
        so unlike one after a server's reply, it does not show what the test expects of a success."""
        self.last_call: tuple[str, SourceLine | None] = "", None
        """The name and the source line of the latest file call of the host's programs."""
        self.where = ""
        """While a crash is being injected at a crash point: a phrase that names the call and its source line. Otherwise
        ""."""
        self._changed = False
        """Whether the host has made a call that counts in `changes` since its last send."""
        self._call_without_point: tuple[SourceLine | None, bool] | None = None
        """The source line of a file call that no crash point has followed yet, and whether it was made in a thread.
        None if there is none."""

    async def inject_at_next_point(
        self, strike: Callable[[], object], rng: Random, aim: Callable[[str, float], float] | None = None
    ) -> None:
        """Wait until `strike` has been called at one of the host's next crash points, which `aim` may choose.

        This also returns if the host goes down for another reason.
        """
        chance = rng.choice(CRASH_PROBABILITY_CHOICES)
        pending = self.pending_crash = _PendingCrash(
            strike, aim or (lambda what, weight: weight * chance), rng, trio.Event()
        )
        try:
            await pending.over.wait()
        finally:
            if self.pending_crash is pending:
                self.pending_crash = None

    def before_file_call(self, name: str, *paths: str) -> None:
        """Offer a crash point before the file call `name`, which is about to change `paths` in the host's folder, and
        log the call."""
        self.uses_files = True
        self.last_call = name, calling_user_line(sys._getframe(1))
        self.before_change(f"in {name}", CRASH_WEIGHT_BY_CALL.get(name, 1.0))
        self.log_call(name, *paths)

    def log_call(self, call: str, *paths: str) -> None:
        """Log the file call `call` on `paths` for a sweep's report, and note that a crash point is due after it."""
        host, run, stopper = self._host, self._host.disks.sweep, self._host.disks.kill_sweeper
        is_swept = run is not None and run.crashes_host(host)
        if host.disk is None or not (is_swept or (stopper is not None and stopper.needs_call_log(host))):
            return
        line, host.disk.log = calling_user_line(sys._getframe(1)), host.disk.log or CallLog()
        host.disk.log.add(f"{call} {' -> '.join(path or '.' for path in paths)}".rstrip(), line)
        if run is not None:
            self._call_without_point = line, host.system.latency.in_thread
            run.changed_paths.note_changed(host, *paths)

    @property
    def is_swept(self) -> bool:
        """Whether a sweep is currently using this host's crash points."""
        return self._active_sweep() is not None

    @property
    def is_watched(self) -> bool:
        """Whether a sweep or a pending random crash is currently using this host's crash points."""
        return self.pending_crash is not None or self.is_swept

    def must_yield(self) -> bool:
        """Return whether the host's asyncio loop must yield before its next callback, because it is busy or a crash
        point is due."""
        return self._latency.busy_until_s > self._clock.now or (self._call_without_point is not None and self.is_swept)

    def _active_sweep(self) -> CrashSweeper | None:
        run = self._host.disks.sweep
        return run if run is not None and run.has_points_now(self._host) else None

    def before_change(self, what: str, weight: float = 1.0) -> None:
        """Offer a crash point called `what` to sweeps and random crashes, just before a change of the disk.

        Raises `HostDown` if the host goes down here.
        """
        self.sweep_point(what)
        self._changed = True
        self.changes += 1
        self.random_crash_point(what, weight)

    def before_send(self) -> None:
        """Offer a sweep a crash point before a send, if the disk has changed since the last send.

        A crash here can keep a change that no other host has been told about. Raises `HostDown` if the host goes down.
        """
        if self._changed:
            self._changed = False
            self.sweep_point("before a send")

    def sweep_point(self, what: str) -> None:
        """Let a sweep cut the power or kill the host at the point called `what`. Raises `HostDown` if it does."""
        if self.callbacks:
            self.note_uncovered_calls("calls inside callbacks of SQLite")
        elif where := self.offer_power_cut(what):
            self.cut_power(where)
        if (stopper := self._host.disks.kill_sweeper) is not None and (where := stopper.offer_kill(self._host, what)):
            self._inject(partial(self._restart, self._host.system.power.kill), where)

    def offer_power_cut(self, what: str) -> str:
        """Ask the sweep whether it wants to cut the power at the point called `what`, without cutting it yet.

        Return "" if it does not. Otherwise return a description of the point, which the caller must pass to
        `cut_power`.
        """
        if (run := self._active_sweep()) is None:
            return ""
        if not tasks.is_running_under(self._host.system.root):
            self.note_uncovered_calls("calls in tasks that outlive their host")
            return ""
        self._call_without_point = None
        return where if run.offer_crash(self._host, where := format_point_with_source_line(what), what) else ""

    def cut_power(self, where: str) -> NoReturn:
        """Crash the host for a sweep at the point described by `where`, restart it, and raise `HostDown`."""
        self._inject(partial(self._restart, self._host.system.power.crash), where)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Offer a sweep a crash point after a step of `task` that has made a file call, which may be the last before
        the test's checks.

        The point is offered only if a crash could lose something, or would restart a program.
        """
        if self._call_without_point is None or (run := self._active_sweep()) is None:
            return
        host, (line, in_thread) = self._host, self._call_without_point
        if in_thread and task._next_send_fn is not None:  # it is only on its way from one thread to the next
            return
        self._call_without_point, where = None, f" {POINT_AFTER_FILE_CALL}{f' at {line}' if line else ''}"
        assert host.disk is not None
        if (
            host.system.root is not None
            and (host.system.has_programs or not host.disk.is_synced())
            and run.offer_crash(host, where, POINT_AFTER_FILE_CALL)
        ):
            self._cut_from_outside(task, where)

    def on_unsynced_return(self) -> None:
        """Offer a sweep a power cut at the end of `host.run`, if the disk has unsynced changes.

        `host.run` still returns normally. This stands in for a final power cut that the test has left out.
        """
        host, run = self._host, self._active_sweep()
        if run is None or run.struck or run.owns_last_cut or host.disk is None or host.system.root is None:
            return
        if not host.disk.is_synced() and run.offer_crash(host, POINT_AFTER_UNSYNCED_HOST_RUN):
            self._cut_from_outside(host.system.root, POINT_AFTER_UNSYNCED_HOST_RUN)

    def _cut_from_outside(self, task: trio.lowlevel.Task, where: str) -> None:
        with suppress(HostDown):
            task.context.copy().run(self.cut_power, where)
        active.dying = False

    def before_explicit_crash(self) -> None:
        """Offer a sweep point just before the test itself cuts the power, if the disk has unsynced changes."""
        stopper, disk = self._host.disks.kill_sweeper, self._host.disk
        if stopper is not None and disk is not None and not self.where and not disk.is_synced():
            stopper.before_explicit_crash(self._host)

    def _restart(self, end: Callable[[], None]) -> None:
        """Take the host down by calling `end`, and start it again at once.

        So the test never finds the host off, and can still switch it off itself.
        """
        assert self._host.system.root is not None
        context = self._host.system.root.context.copy()  # not that of the dying task
        end()
        context.run(self._host.system.power.start)

    def random_crash_point(self, what: str, weight: float = 1.0) -> None:
        """Let a pending random crash strike at the point called `what`, with its probability scaled by `weight`. Raises
        `HostDown` if it does."""
        if (
            (pending := self.pending_crash) is not None
            and not self.callbacks
            and tasks.is_running_under(self._host.system.root)
            and pending.rng.random() < pending.chance(what, weight)
        ):
            self._inject(pending.strike, format_point_with_source_line(what))

    def note_uncovered_calls(self, calls: str) -> None:
        """Tell the active sweep, for its summary, that no crash can be injected at the calls that `calls` describes."""
        if (run := self._active_sweep()) is not None:
            run.gaps.add(calls)

    def _inject(self, strike: Callable[[], object], where: str) -> NoReturn:
        self.where = where
        try:
            strike()
        except Exception as error:  # noqa: BLE001  # tidy: it would be lost with the dead task
            self._host.system.simulation.fail(error)
        self.where = ""
        raise HostDown

    def end(self) -> None:
        """Reset the state after the host's programs have ended, and wake the task that is waiting in
        `inject_at_next_point`."""
        if self.pending_crash is not None:
            self.pending_crash.over.set()
        self.pending_crash, self._changed, self._call_without_point = None, False, None

    def after_send(self) -> None:
        """Offer a crash point just after a program has sent a packet. A host that uses files may also be stalled
        here."""
        self.has_sent = True
        self.sweep_point(POINT_AFTER_SEND)
        self.random_crash_point(POINT_AFTER_SEND)
        if self.uses_files:
            self._latency.after_send()


def format_point_with_source_line(what: str) -> str:
    """Return the name `what` of a crash point with the program's current source line, as a phrase that begins with a
    space."""
    line = calling_user_line(sys._getframe(1))
    return f" {what}" if line is None else f" {what}, at {line}"
