"""Crash points: the moments at which a crash does the most harm.

Python cannot be stopped inside of a call that does not await. So a random crash waits for such a moment, and happens
inside of the call.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, NamedTuple, NoReturn

import trio

from shardkv.tools.testkit.world.base import tasks
from shardkv.tools.testkit.world.base.current import HostDown, active
from shardkv.tools.testkit.world.base.user_code import SourceLine, calling_line
from shardkv.tools.testkit.world.disk.call_log import CallLog

if TYPE_CHECKING:
    from shardkv.tools.testkit.world.files.host_files import CrashSweeper, HostFiles

CHANCES = (0.3, 0.15, 0.05)
"""How likely a crash is at each moment. Small ones reach the end of a long row of calls."""
WEIGHTS = {"open": 0.5, "fsync": 2.0, "fdatasync": 2.0}
"""There is most to lose just before a sync is done."""
AFTER_A_SEND = "after a send"
AFTER_A_CALL = "after its file call"
AROUND_A_SYNC = ("in fsync", "in fdatasync", "in sync", AFTER_A_CALL)
"""The names of the moments at which the sync of a rename may still be under way, or come next."""
AFTER_A_RUN = " after `host.run` has returned without any sync"


class _PendingCrash(NamedTuple):
    """A crash or a kill that waits for a moment."""

    strike: Callable[[], object]
    chance: Callable[[str, float], float]
    """How likely it strikes at a moment, given its name and weight."""
    rng: Random
    over: trio.Event


class CrashPoints:
    """Of one host."""

    def __init__(self, host: HostFiles) -> None:
        self._host = host
        self._pace, self._clock = host.system.pace, host.system.simulation.clock
        self.trap: _PendingCrash | None = None
        self.uses_files = False
        self.callbacks = 0
        """How many functions run that SQLite has called."""
        self.has_sent = False
        self.changes = 0
        """How many calls have changed its disk."""
        self.last_call: tuple[str, SourceLine | None] = "", None
        """The latest file call of its programs."""
        self.where = ""
        """While a crash strikes at a moment: in which call and line, for people."""
        self._changed = False
        """It has changed its disk since its last send."""
        self._uncut: tuple[SourceLine | None, bool] | None = None
        """If it has done so since its last point: in which line, and whether in a thread."""

    async def inject_at_next_point(
        self, strike: Callable[[], object], rng: Random, aim: Callable[[str, float], float] | None = None
    ) -> None:
        """Call `strike` at one of the next moments, which `aim` may choose. Also returns if the host goes down for another
        reason."""
        chance = rng.choice(CHANCES)
        trap = self.trap = _PendingCrash(strike, aim or (lambda what, weight: weight * chance), rng, trio.Event())
        try:
            await trap.over.wait()
        finally:
            if self.trap is trap:
                self.trap = None

    def before_file_call(self, name: str, *paths: str) -> None:
        """A program is about to change these paths in its folder."""
        self.uses_files = True
        self.last_call = name, calling_line(sys._getframe(1))
        self.before_change(f"in {name}", WEIGHTS.get(name, 1.0))
        self.log_call(name, *paths)

    def log_call(self, call: str, *paths: str) -> None:
        """A program makes this call now. A sweep reports it, and has a point after it."""
        host, play, stopper = self._host, self._host.disks.sweep, self._host.disks.stopper
        is_swept = play is not None and play.crashes_host(host)
        if host.disk is None or not (is_swept or (stopper is not None and stopper.needs_call_log(host))):
            return
        line, host.disk.log = calling_line(sys._getframe(1)), host.disk.log or CallLog()
        host.disk.log.add(f"{call} {' -> '.join(path or '.' for path in paths)}".rstrip(), line)
        if play is not None:
            self._uncut = line, host.system.pace.in_thread
            play.relative_paths.note_changed(host, *paths)

    @property
    def is_swept(self) -> bool:
        """Whether its moments are points of a sweep now."""
        return self._active_sweep() is not None

    @property
    def is_watched(self) -> bool:
        """Whether a crash may wait for one of its moments."""
        return self.trap is not None or self.is_swept

    def must_yield(self) -> bool:
        """Whether an asyncio loop has to give up its turn before the next callback: time passes, or a point follows."""
        return self._pace.busy_until_s > self._clock.now or (self._uncut is not None and self.is_swept)

    def _active_sweep(self) -> CrashSweeper | None:
        play = self._host.disks.sweep
        return play if play is not None and play.has_points_now(self._host) else None

    def before_change(self, what: str, weight: float = 1.0) -> None:
        """A program is about to change its disk. Raises `HostDown` if it ends here, as the next three do."""
        self.sweep_point(what)
        self._changed = True
        self.changes += 1
        self.random_crash_point(what, weight)

    def before_send(self) -> None:
        """A program is about to send. What it has just changed may outlast a crash of which nobody has been told."""
        if self._changed:
            self._changed = False
            self.sweep_point("before a send")

    def sweep_point(self, what: str) -> None:
        """A moment for a sweep."""
        if self.callbacks:
            self.note_uncovered_calls("calls inside callbacks of SQLite")
        elif where := self.offer_power_cut(what):
            self.cut_power(where)
        if (stopper := self._host.disks.stopper) is not None and (where := stopper.offer_kill(self._host, what)):
            self._inject(partial(self._restart, self._host.system.power.kill), where)

    def offer_power_cut(self, what: str) -> str:
        """The same, but the caller has to call `cut_power` with the result, unless that is empty."""
        if (play := self._active_sweep()) is None:
            return ""
        if not tasks.is_running_under(self._host.system.root):
            self.note_uncovered_calls("calls in tasks that outlive their host")
            return ""
        self._uncut = None
        return where if play.offer_crash(self._host, where := format_with_line(what), what) else ""

    def cut_power(self, where: str) -> NoReturn:
        """The sweep cuts the power."""
        self._inject(partial(self._restart, self._host.system.power.crash), where)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """A task of the host waits, or has ended. The call that it has just made may be the last before the test's checks.
        So this is a point, if a crash can lose something, or starts a program again."""
        if self._uncut is None or (play := self._active_sweep()) is None:
            return
        host, (line, in_thread) = self._host, self._uncut
        if in_thread and task._next_send_fn is not None:  # it is only on its way from one thread to the next
            return
        self._uncut, where = None, f" {AFTER_A_CALL}{f' at {line}' if line else ''}"
        assert host.disk is not None
        if (
            host.system.root is not None
            and (host.system.has_programs or not host.disk.is_synced())
            and play.offer_crash(host, where, AFTER_A_CALL)
        ):
            self._cut_from_outside(task, where)

    def on_unsynced_return(self) -> None:
        """`host.run` still returns after a cut here. That replaces a last power cut that the test has left out."""
        host, play = self._host, self._active_sweep()
        if play is None or play.struck or play.owns_last_cut or host.disk is None or host.system.root is None:
            return
        if not host.disk.is_synced() and play.offer_crash(host, AFTER_A_RUN):
            self._cut_from_outside(host.system.root, AFTER_A_RUN)

    def _cut_from_outside(self, task: trio.lowlevel.Task, where: str) -> None:
        with suppress(HostDown):
            task.context.copy().run(self.cut_power, where)
        active.dying = False

    def before_explicit_crash(self) -> None:
        """The test cuts the power. That is a point, too, if something is not synced."""
        stopper, disk = self._host.disks.stopper, self._host.disk
        if stopper is not None and disk is not None and not self.where and not disk.is_synced():
            stopper.before_explicit_crash(self._host)

    def _restart(self, end: Callable[[], None]) -> None:
        """The host starts again at once, so the test never finds it off, and can switch it off itself."""
        assert self._host.system.root is not None
        context = self._host.system.root.context.copy()  # not that of the dying task
        end()
        context.run(self._host.system.power.start)

    def random_crash_point(self, what: str, weight: float = 1.0) -> None:
        """A moment for a random crash."""
        if (
            (trap := self.trap) is not None
            and not self.callbacks
            and tasks.is_running_under(self._host.system.root)
            and trap.rng.random() < trap.chance(what, weight)
        ):
            self._inject(trap.strike, format_with_line(what))

    def note_uncovered_calls(self, calls: str) -> None:
        """No crash can strike at such calls. A sweep has to say so."""
        if (play := self._active_sweep()) is not None:
            play.gaps.add(calls)

    def _inject(self, strike: Callable[[], object], where: str) -> NoReturn:
        self.where = where
        try:
            strike()
        except Exception as error:  # noqa: BLE001  # tidy: the dead task would take it along
            self._host.system.simulation.fail(error)
        self.where = ""
        raise HostDown

    def end(self) -> None:
        """The programs have ended."""
        if self.trap is not None:
            self.trap.over.set()
        self.trap, self._changed, self._uncut = None, False, None

    def after_send(self) -> None:
        """A program has given a packet to the network."""
        self.has_sent = True
        self.sweep_point(AFTER_A_SEND)
        self.random_crash_point(AFTER_A_SEND)
        if self.uses_files:
            self._pace.after_send()


def format_with_line(what: str) -> str:
    """Describe the present moment for people, by its name and the program's line."""
    line = calling_line(sys._getframe(1))
    return f" {what}" if line is None else f" {what}, at {line}"
