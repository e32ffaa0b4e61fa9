"""The process of an asyncio host: how its loop runs, and how it ends.

The host's root task, a Trio task, runs the loop's callbacks and sleeps where the loop would. So pauses, clock speeds,
crashes and sweeps treat the whole loop as they treat one Trio task.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from math import inf, nextafter
from typing import Any

import trio
from outcome import Outcome, acapture

from shardkv.tools.testkit.world.asyncio.internals import as_current_task
from shardkv.tools.testkit.world.asyncio.loop import Loop
from shardkv.tools.testkit.world.base import hangs
from shardkv.tools.testkit.world.base.current import HostDown, active
from shardkv.tools.testkit.world.base.system import HostCoreState
from shardkv.tools.testkit.world.base.tasks import MAX_AWAITS_WHILE_DYING, UnkillableTask, as_dead_host

SPINS_PER_TIME_STEP, SPIN_TIME_STEP_S = 100, 0.001
"""The virtual time that passes for every `SPINS_PER_TIME_STEP` loop iterations without a wait.

Without it, time would never advance for programs that poll with `sleep(0)`, as anyio also does when it cancels.
"""
MAX_WAKEUP_DELAY_S = 0.001
"""The event loop may notice a ready socket this many seconds late, if a timer is due by then."""
MAX_SPINS_WITHOUT_WAIT = 1_000_000
"""The number of loop iterations without a wait after which the world fails with a busy-loop error."""


class HostLoopDriver:
    """The driver of one host's asyncio loop, from a start of the host to its next crash.

    `ends_turn` returns True when the loop must yield to Trio before it runs its next callback.
    """

    loop: Loop

    def __init__(self, host: HostCoreState, life: int, ends_turn: Callable[[], bool]) -> None:
        self._host, self._life, self._ends_turn = host, life, ends_turn
        self._lateness = host.simulation.rng("lateness", host.name, life)
        self._scope = trio.CancelScope(shield=True)
        """A shield that keeps the loop and its threads running when the world ends, until the cancelled tasks have
        finished."""

    async def run_loop(self, programs: trio.Nursery) -> None:
        """Run the loop until the host goes down, or the nursery of its programs is cancelled."""
        programs.start_soon(self._shut_down_on_cancel)
        try:
            with self._scope:
                async with trio.open_nursery() as threads:
                    self.loop = self._host.loop = Loop(self._host, self._life, threads)
                    await self._run_iterations()
        finally:
            if self._host.loop is self.loop:
                self._host.loop = None
            self._finalize_after_crash(collect=not active.dying)  # after a crash, the host does that

    async def run[T](self, program: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run `program(*args)` as a task of the asyncio loop, and return its result. Await this from a Trio task of the
        host."""
        __tracebackhide__ = True
        over, results = trio.Event(), list[Outcome[T]]()

        async def main() -> None:
            results.append(await acapture(program, *args))

        await trio.lowlevel.checkpoint_if_cancelled()
        task = self.loop.create_task(main())
        task.add_done_callback(lambda _: over.set())
        try:
            await over.wait()
        except trio.Cancelled:
            if not self._host.simulation.is_ending:
                task.cancel()
            raise
        task.result()  # another program may have cancelled it before its first step
        return results.pop().unwrap()

    async def run_or_fail(self, program: Callable[[], Awaitable[object]]) -> None:
        """Run `program` on the loop, and end the world at once if it raises an exception.

        Raising it into a nursery would wait for the loop's other tasks, which may never end.
        """
        __tracebackhide__ = True
        try:
            await self.run(program)
        except trio.Cancelled, HostDown:
            raise
        except BaseException as error:  # noqa: BLE001  # tidy: the test gets it
            self._host.simulation.fail(error)

    async def _run_iterations(self) -> None:
        loop, spins = self.loop, 0
        while True:
            if not loop.due:
                loop.begin_iteration()
                spins += 1
            if not loop.due:
                spins = 0
                await self._sleep(loop.selector.timeout_s)
                continue
            with loop.running():
                loop.run_next()
                while loop.due and not self._must_yield():
                    loop.run_next()
            if self._host.latency.busy_until_s > self._host.simulation.clock.now:
                spins = 0
            if self._must_yield():
                await trio.lowlevel.checkpoint()
            if spins and spins % SPINS_PER_TIME_STEP == 0 and not loop.due:
                if spins == MAX_SPINS_WITHOUT_WAIT:
                    self._host.simulation.fail(hangs.busy_loop_error(self._host))
                await trio.sleep(SPIN_TIME_STEP_S * (1000 if spins > MAX_SPINS_WITHOUT_WAIT else 1))

    def _must_yield(self) -> bool:
        return active.dying or self._host.power.paused or self._ends_turn()

    async def _sleep(self, timeout_s: float | None) -> None:
        now = trio.current_time()
        until = inf if timeout_s is None else max(now + timeout_s, nextafter(now, inf))
        self.loop.has_new_work = False
        await self._sleep_until(until)
        # A real loop takes time to wake up, so a packet and a timer can share an iteration. Only the packet waits for
        # that.
        left_s = until - trio.current_time()
        if (
            0 < left_s < MAX_WAKEUP_DELAY_S
            and not self.loop.has_new_work
            and left_s < MAX_WAKEUP_DELAY_S * self._lateness.random()
        ):
            await self._sleep_until(until)

    async def _sleep_until(self, until: float) -> None:
        try:
            with trio.CancelScope(deadline=until) as self.loop.sleep:
                await trio.sleep_forever()
        finally:
            self.loop.sleep = None

    # --- the end -----------------------------------------------------------------------------------------------------

    async def _shut_down_on_cancel(self) -> None:
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            self.loop.report_last_errors(is_crash=False)
            if not self.loop.is_closed():
                for task in (left := self.loop.tasks()):
                    task.cancel()
                self.loop.create_task(self._shut_down(left)).add_done_callback(lambda _: self._scope.cancel())
            raise

    async def _shut_down(self, cancelled: list[asyncio.Task[Any]]) -> None:
        """Wait for the `cancelled` tasks, close async generators and wait for the thread pools, as `asyncio.run` does
        at its end."""
        await asyncio.gather(*cancelled, return_exceptions=True)
        await self.loop.shutdown_asyncgens()
        while any(pool.working for pool in self.loop.pools.values()):
            await asyncio.sleep(0.01)

    def _finalize_after_crash(self, *, collect: bool) -> None:
        """Run the `finally` blocks of all remaining tasks now, while they can have no effects, and close the loop.

        Otherwise the garbage collector would run them later, possibly while another host is running. With `collect`,
        garbage is collected too.
        """
        loop = self.loop
        loop.report_last_errors(is_crash=True)
        with as_dead_host():
            with loop.running():
                self._unwind_tasks()
                for generator in list(loop.generators):
                    with suppress(BaseException):  # tidy: however it ended, it is dead
                        (closing := generator.athrow(HostDown())).send(None)
                        _unwind_coroutine(closing)
            loop.abandon()
            loop.selector.close()
            loop.contexts.clear()
            loop.pools.clear()
            if collect:
                gc.collect()

    def _unwind_tasks(self) -> None:
        ended: set[asyncio.Task[Any]] = set()
        while left := [task for task in self.loop.tasks() if task not in ended]:  # a `finally` block can start tasks
            ended.update(left)
            for task in left:
                with as_current_task(task):
                    if not self.loop.contexts.get(task, copy_context()).run(_unwind_coroutine, task.get_coro()):
                        text = f"a task was to end with {self._host.name}, but it catches BaseException and goes on"
                        self._host.simulation.fail(UnkillableTask(text))


def _unwind_coroutine(coroutine: Any) -> bool:
    """Throw `HostDown` into `coroutine` at each await until it ends. Return False if it still runs after
    `MAX_AWAITS_WHILE_DYING` tries."""
    with suppress(BaseException):  # tidy: however it ended, it is dead
        for _ in range(MAX_AWAITS_WHILE_DYING):
            coroutine.throw(HostDown())
        return False
    return True
