"""`check_crashes` without a folder: a sweep of one function, without a marker, a fixture or a host."""

from __future__ import annotations

import inspect
import os
import shutil
import warnings
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import trio

from shardkv.tools.simnet.base.current import HostCrashed, NotSimulated, playing
from shardkv.tools.simnet.base.module_state import ModuleState
from shardkv.tools.simnet.host import Host
from shardkv.tools.simnet.sweeps.play import Play
from shardkv.tools.simnet.sweeps.sweep import Ending, Sweep, is_timeout
from shardkv.tools.simnet.world import World

SHOWN = 3
"""How many causes of failures are explained."""
NO_CHANGE = (
    "check_crashes: the function changed no file in its current folder, so no power cut can harm it. "
    "Give it relative paths, or build them from Path.cwd() when it runs."
)
NOT_STRICT = "If that does no harm, `check_crashes(..., strict=False)` makes it a warning."
FROM_MEMORY = (
    "Let it read from the disk each time, with relative paths, and not from a cache or an object made earlier."
)

_kept: dict[tuple[str, str], str] = {}
"""The folder that was kept for each test and cause. Hypothesis makes a test fail many times, and shows the last."""


def check_in_process(
    action: Callable[..., object],
    check: Callable[..., object],
    setup: Callable[[], object] | None,
    runs: int,
    strict: bool,
) -> str:
    """See `check_crashes`."""
    __tracebackhide__ = True
    test, sweep = _Test(action, check, setup, strict), Sweep(most=None, runs=runs)
    functions = ModuleState()
    functions.watch(partial(_call, action, check, setup))
    test.caches = functions.caches
    sweep.run(test.run)
    if test.doubt and not sweep.failures and not sweep.problem:
        if strict:
            raise NotSimulated(f"check_crashes: {test.doubt}. {FROM_MEMORY} {NOT_STRICT}")
        warnings.warn(f"check_crashes: {test.doubt}", stacklevel=3)
    playing.summaries.append((sweep.summary(), sweep.is_whole and not sweep.failures))
    if sweep.problem:
        raise AssertionError(sweep.problem)
    if not sweep.failures:
        return sweep.summary()
    causes, lines, errors = sweep.causes(), [], []
    for cause in causes[:SHOWN]:
        cause.play.copies = True
        test.run(cause.play)
        errors.append(test.error)
        lines += [*cause.lines(), ""]
    lines += [f"also: {cause.error}" for cause in causes[SHOWN:]]
    raise AssertionError("the check fails after a power cut: " + "\n".join([*lines, sweep.summary()])) from errors[0]


@dataclass
class _Test:
    action: Callable[[], object]
    check: Callable[..., object]
    setup: Callable[[], object] | None
    strict: bool
    returned: bool = False
    error: BaseException | None = None
    """What the check of the latest run has raised."""
    caches: list[Any] = field(default_factory=list)
    first_looks: Counter[str] = field(default_factory=Counter)
    """What the check has looked at in the run without a cut."""
    has_looked: bool = False
    cached: str = ""

    @property
    def doubt(self) -> str:
        """Why the check may pass whatever is on the disk."""
        if not self.has_looked:
            return "the check never looked at a file in its current folder"
        return self.cached and f"the check read {self.cached!r} in its first run, and less often in an equal later one"

    def _clear_caches(self) -> None:
        """As in a new process."""
        for function in self.caches:
            function.cache_clear()

    def run(self, play: Play) -> Ending:
        __tracebackhide__ = True
        world = World()
        world._attach(play)
        world.strict, self.returned, self.error = self.strict, False, None
        self._clear_caches()
        try:
            world.run(self._main, world.host("program"), play)
            ending = Ending() if self.error is None else Ending.of(self.error)
            if play.copies:
                keep_only(world._keep_folder(), ending.cause)
        except NotSimulated as error:
            if error._is_doubt:
                if error._is_about_memory:
                    error.add_note("To tell the check what was acknowledged, use a list that is local to the test.")
                error.add_note(NOT_STRICT)
            elif not error._recommends_powercut:
                error.add_note("`shardkv powercut` tests a real process, which may have threads and child processes.")
            raise
        finally:
            world.close()
        return ending

    async def _main(self, host: Host, play: Play) -> None:
        __tracebackhide__ = True

        async def act(action: Callable[[], object]) -> None:
            __tracebackhide__ = True
            await _call(action)
            if not playing.dying:  # it may have caught what ends it
                self.returned = True
                host._moments.point("after it has returned")

        assert host._files.disk is not None
        play.paused = play.owns_last_cut = True
        if self.setup is not None:
            await host.run(_call, self.setup)
            host._files.disk.sync_all()
            host._files.disk.log = None
        play.paused = False
        with suppress(HostCrashed):
            await host.run(act, self.action)
        play.paused = True
        if not play.struck:
            if not play.cuts and host._files.disk.log is None:
                host._files.disk.before_a_crash(host.name, swept=True)  # C code may have written
                raise AssertionError(NO_CHANGE)
            host.crash()
            host.start()
            await host._world._clock.rest()
        await self._check(host, play)

    async def _check(self, host: Host, play: Play) -> None:
        __tracebackhide__ = True
        arguments = [self.returned] * takes_returned(self.check)
        result, looks = None, Counter[str]()
        play.relative_paths.looks = looks
        self._clear_caches()
        try:
            if (result := await host.run(_call, self.check, *arguments)) is False:
                raise AssertionError("the check returned False")
        except BaseException as error:  # tidy: `pytest.fail` raises no `Exception`
            if not is_failure(error):
                raise
            if not play.cuts:
                error.add_note("check_crashes: the check fails although the function returned and no write was lost.")
                raise
            self.error = error
        finally:
            host._files.handles.close_databases()
        if not isinstance(result, bool | None):
            raise TypeError(f"check_crashes: the check returned {result!r:.60}: use `assert`, or return True or False")
        self.has_looked |= bool(looks)
        del looks[""]  # an import may look at the folder itself
        if not play.cuts:
            self.first_looks = looks
        elif self.returned and not any(crash.result for crash in play.crashes):
            self.cached = next(iter(self.first_looks - looks), self.cached)


async def _call(function: Callable[..., Any], *args: Any) -> Any:
    """As if in a thread, so that it may sleep."""
    __tracebackhide__ = True
    (result,) = await trio.to_thread.run_sync(lambda: [function(*args)])
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError(f"check_crashes: {function!r} returns a generator, whose code would never run")
    return await result if inspect.isawaitable(result) else result


def takes_returned(check: Callable[..., object]) -> bool:
    """Whether its first argument is for that, and does not only hold a default."""
    first = list(inspect.signature(check).parameters.values())[:1]
    return any(one.default is one.empty or isinstance(one.default, bool | None) for one in first)


def is_failure(error: BaseException) -> bool:
    """Not what ends the whole test: a skip, a timeout, an interrupt, or Hypothesis' `assume`."""
    if type(error).__name__ == "Failed":  # of `pytest.fail` and `pytest.raises`
        return not is_timeout(error)
    return isinstance(error, Exception | SystemExit) and not type(error).__module__.startswith("hypothesis.")


def keep_only(folder: str, cause: str) -> None:
    """Remove the folder that this test has kept earlier for the same cause."""
    if test := os.environ.get("PYTEST_CURRENT_TEST"):
        if earlier := _kept.get((test, cause)):
            shutil.rmtree(earlier, ignore_errors=True)
        _kept[test, cause] = folder
