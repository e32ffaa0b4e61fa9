"""Run tests with a mistake, in a child process. The mistake is only in that process's memory: no file changes.

The tests are collected once. Each trial forks, and replaces the code of the functions. That is too late for a line that
has run during an import, so a *fresh* trial starts a new interpreter, and plants the mistake first.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout, suppress
from ctypes import c_int
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType

import hypothesis
import pytest

from tests.mistakes.kinds import Mistake
from tests.mistakes.reach import RECORD
from tests.mutants.planting import Edit, Mutant, plant

LOG = RECORD.with_name("mistakes.log")
"""What pytest prints."""

SPARE_CPU_S = 3.0
"""A test hangs if it takes this much more than three times its recorded CPU time."""
IDLE_S = 30.0
"""It also hangs if it uses no CPU time for so long."""

Tests = list[tuple[str, float]]
"""Names with CPU seconds, in the order of running."""
Items = dict[str, pytest.Item]


def with_collected(arguments: list[str], work: Callable[[Items], object]) -> bool:
    """Collect tests, and call `work` with them instead of running them. False if that fails."""

    class Loop:
        def pytest_runtestloop(self, session: pytest.Session) -> bool:
            if not session.testsfailed:
                work({item.nodeid: item for item in session.items})
            return True

    # Nobody reads an example that fails because of a mistake: it is neither shrunk nor kept.
    phases = (hypothesis.Phase.explicit, hypothesis.Phase.generate)
    hypothesis.settings.register_profile("mistakes", database=None, phases=phases)
    hypothesis.settings.load_profile("mistakes")
    with tempfile.TemporaryDirectory(prefix="m") as folder, LOG.open("a") as log, redirect_stdout(log):
        options = ["-p", "no:cacheprovider", "--capture=sys", "--tb=line", "--timeout=0", f"--basetemp={folder}/t"]
        quiet = ["-W", "ignore::pytest.PytestAssertRewriteWarning"]
        return pytest.main([*options, *quiet, *arguments], plugins=[Loop()]) == pytest.ExitCode.OK


def first_failure(items: Items, tests: Tests, mistake: Mistake | None, *, fresh: bool) -> int | None:
    """The number of the first test that fails or hangs, or None. A failed import counts for the first test."""
    at = multiprocessing.RawValue(c_int, 0)
    child: multiprocessing.process.BaseProcess
    if fresh:
        edits = [_edit(mistake)] if mistake else []
        child = multiprocessing.get_context("spawn").Process(target=_fresh, args=(tests, edits, at))
    else:
        functions = _functions()[mistake.file] if mistake else []
        child = multiprocessing.get_context("fork").Process(target=_forked, args=(items, tests, mistake, functions, at))
    child.start()
    assert child.pid is not None
    try:
        used = None
        while child.join(IDLE_S) or child.is_alive():
            before, used = used, Path(f"/proc/{child.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
            if used == before:
                os.kill(child.pid, signal.SIGVTALRM)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
    return None if at.value == len(tests) else at.value


def _edit(mistake: Mistake) -> Edit:
    path = Path(mistake.file).resolve()
    files = ((name, vars(module).get("__file__")) for name, module in list(sys.modules.items()) if module)
    module = next(name for name, file in files if file and Path(file).resolve() == path)
    return Edit(module, path.read_text(encoding="utf-8"), mistake.source())


@cache
def _functions() -> dict[str, list[FunctionType]]:
    """All that exist, by file."""
    gc.unfreeze()
    relative = cache(lambda name: os.path.relpath(Path(name).resolve()))
    found = defaultdict(list)
    for one in gc.get_objects():
        if type(one) is FunctionType:
            found[relative(one.__code__.co_filename)].append(one)
    gc.freeze()
    return found


def _codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _codes(inner)


def _forked(items: Items, tests: Tests, mistake: Mistake | None, functions: list[FunctionType], at: c_int) -> None:
    _detach()
    if mistake and functions:
        new = defaultdict(list)
        for code in _codes(compile(mistake.source(), functions[0].__code__.co_filename, "exec", dont_inherit=True)):
            new[code.co_qualname, code.co_firstlineno].append(code)
        for function in functions:  # two lambdas of one line cannot be told apart: a fresh trial changes those
            if len(same := new[function.__code__.co_qualname, function.__code__.co_firstlineno]) == 1:
                function.__code__ = same[0]
    _run(items, tests, at)
    os._exit(0)


def _fresh(tests: Tests, edits: list[Edit], at: c_int) -> None:
    _detach()
    signal.setitimer(signal.ITIMER_VIRTUAL, 100 * SPARE_CPU_S)
    plant(Mutant("a random mistake", "", tuple(edits)))
    with_collected(sorted({name.partition("::")[0] for name, _ in tests}), lambda items: _run(items, tests, at))
    os._exit(0)


def _detach() -> None:
    os.setpgrp()
    for descriptor in (1, 2):
        os.dup2(os.open(LOG, os.O_WRONLY | os.O_APPEND), descriptor)


def _hangs(*_: object) -> None:
    """The first signal fails the test, so that its fixtures clean up. The second one ends the process."""
    signal.signal(signal.SIGVTALRM, signal.SIG_DFL)
    pytest.fail("it hangs")


def _run(items: Items, tests: Tests, at: c_int) -> None:
    signal.signal(signal.SIGVTALRM, _hangs)
    chosen = [items[name] for name, _ in tests]
    for item, following, (_, cpu_s) in zip(chosen, [*chosen[1:], None], tests, strict=True):
        signal.setitimer(signal.ITIMER_VIRTUAL, 3 * cpu_s + SPARE_CPU_S, SPARE_CPU_S)
        item.config.option.maxfail = 1  # pytest then ends all fixtures after a failure
        item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
        if item.session.testsfailed:
            return
        at.value += 1
