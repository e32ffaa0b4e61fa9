"""One call of `check_crashes` with a folder: it records the user's functions, checks states, and refuses wrong
tests."""

from __future__ import annotations

import asyncio
import os
import random
import stat
import tempfile
from ast import literal_eval
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from shardkv.tools.common.user_code import parameters_of
from shardkv.tools.testkit.check_crashes.folder import Tree, read_atimes_and_mtimes, read_tree, write_tree
from shardkv.tools.testkit.check_crashes.forks import CAUSE_PROCESS_DIED, CAUSE_TIMEOUT, ForkRunner
from shardkv.tools.testkit.check_crashes.functions import (
    ForkFailure,
    Misuse,
    UserFunction,
    call_user_function,
    has_busy_threads,
    has_required_positional_at,
    refusal_error,
)
from shardkv.tools.testkit.check_crashes.inherited_state import InheritedState
from shardkv.tools.testkit.check_crashes.injector import Injector
from shardkv.tools.testkit.check_crashes.log_files import report_log_files
from shardkv.tools.testkit.check_crashes.replay import AcknowledgedProgress, PowerCutReplay
from shardkv.tools.testkit.check_crashes.side_effects import CROSS_FOLDER_RENAME_HINT
from shardkv.tools.testkit.check_crashes.source_lines import start_marking_source_lines
from shardkv.tools.testkit.check_crashes.strace_parser import (
    ACKNOWLEDGED_MARK,
    FAULTS_BEGIN_MARK,
    LOG_FILE_MARK,
    RETURNED_MARK,
    SOURCE_LINE_MARK,
    FilesReadByCheckParser,
    TraceParser,
    format_inherited_fds_mark,
)
from shardkv.tools.testkit.powercut.disk import BEGIN, ProgramOutputMark
from shardkv.tools.testkit.powercut.recording import MMAPPED_FILE_SUFFIXES
from shardkv.tools.testkit.powercut.syscalls import BadTrace
from shardkv.tools.testkit.world.in_process_check import (
    CATCH_EXIT_HINT,
    USE_STRICT_FALSE_HINT,
    CleanExit,
    takes_returned_flag,
)

MAX_TRACED_CHECKS = 10
"""The maximum number of checks that run under strace. Tracing stops as soon as a check has looked at the folder."""
ACKNOWLEDGE_USAGE_HINT = (
    "Write `action(acknowledge)`, call `acknowledge(value)` in it, and write `check(returned, acknowledged)`"
)
ACTION_LABEL, RECOVERY_LABEL = "setup or the action", "the recovery"
MarkWriter = Callable[[str], None]


class StateAfterFault(NamedTuple):
    """The files that a fault has left (`tree`), and what the program had promised by then (`promised`).

    The program had acknowledged the first `promised.acknowledged` of the `values`.
    """

    tree: Tree
    promised: AcknowledgedProgress
    values: list[object]


@dataclass
class RecordedRun:
    """The record of one run of the action or of the recovery. `label` says which of the two."""

    label: str
    start: StateAfterFault
    end: PowerCutReplay
    values: list[object]
    injector: Injector | None
    changed: list[int] = field(default_factory=list)
    """The variables that the check uses and this run has changed, as indexes into `InheritedState.variables`."""
    filled: list[str] = field(default_factory=list)
    """The variables behind the check's lazy imports that are filled after this run, by name."""
    times: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The access and modification times of the files after `setup`, by path."""
    gaps: set[str] = field(default_factory=set)
    limit_remarks: list[str] = field(default_factory=list)
    """Remarks for the summary about buffered writes that were not tried as interrupt points."""
    ending: str = ""
    """How the run has ended after an injected fault. Empty if the function returned normally, or hung."""
    hang: ForkFailure | None = None
    has_server: bool = False
    """Whether `setup` has left a child process, such as a server that the action uses."""

    @property
    def parser(self) -> TraceParser:
        """The `TraceParser` that has parsed this run's trace of system calls."""
        return self.end.parser

    @property
    def has_threads(self) -> bool:
        """Whether more than one thread or process has changed files in this run."""
        return len(self.parser.threads) > 1


class _TraceHandle(NamedTuple):
    """A fork's access to its own recording: the trace's path, and a file for writing marks into it."""

    trace: Path
    marks: BinaryIO

    def mark(self, text: str) -> None:
        self.marks.write(os.fsencode(text))


@dataclass
class CrashTest:
    """The user's functions and options for one call of `check_crashes`, with methods that record runs and check disk
    states.

    The user's folder must already have been moved aside. `before` is its original contents.
    """

    forks: ForkRunner
    before: Tree
    action: UserFunction
    check: UserFunction
    setup: UserFunction | None
    recover: UserFunction | None
    runs: int
    strict: bool
    runner: asyncio.Runner | None = None

    def __post_init__(self) -> None:
        self.warnings: dict[str, None] = {}
        self.real_trees = [self.before]
        """The folder before `setup`, after it, and after the action. Files take their times from these."""
        self._inherited, self._random = InheritedState(self.check), random.getstate()
        self._arguments = (
            2 if has_required_positional_at(self.check, 1, "acknowledged") else int(takes_returned_flag(self.check))
        )
        self._written, self._opened, self._exits = set[str](), set[str](), set[str]()
        self._changed_by_checks, self._checks, self._has_looked = set[int](), 0, False
        self._empty_in_check = set[str]()

    # --- in the forks
    # ----------------------------------------------------------------------------------------------------

    def _run_program(
        self, who: str, injector: Injector | None, names_lines: bool, handle: _TraceHandle
    ) -> list[object]:
        """Run `setup` and the action, or else the recovery, depending on `who`. This is called inside the fork.

        Return seven items: which of the check's variables the run has changed, what it raised after a fault, what could
        not be tested, the times of the files after `setup`, remarks on the buffered writes that were not tried,
        whether `setup` has left a child process, and which variables behind the check's lazy imports are filled.
        """
        self._inherited.clear_caches()
        function, changed, times = partial(call_user_function, self.runner, self.recover or self.action), [], {}
        if who == ACTION_LABEL:
            random.setstate(self._random)  # a fork reseeds `random`
            if self.setup:
                call_user_function(self.runner, self.setup)
                times = {} if injector and injector.fault else read_atimes_and_mtimes(self.forks.folder)
            changed = self._inherited.changed(self._inherited.initial_fingerprints)
            arguments = (
                [partial(_acknowledge, handle.mark)]
                if has_required_positional_at(self.action, 0, "acknowledge")
                else []
            )
            function = partial(call_user_function, self.runner, self.action, *arguments)
        has_server = _has_child_process()
        handle.mark(FAULTS_BEGIN_MARK)
        if names_lines:
            start_marking_source_lines(
                handle.trace, handle.marks.fileno(), lambda text: handle.mark(SOURCE_LINE_MARK + text)
            )
        raised, gaps, filled = "", list[str](), list[str]()
        if injector:
            raised = injector.run(function, self.runner)
        else:
            function()
        if who == ACTION_LABEL:
            if not raised:
                handle.mark(RETURNED_MARK)
            changed += self._inherited.changed(self._inherited.initial_fingerprints)
            filled = [] if injector and injector.fault else self._inherited.lazily_imported(filled=True)
            gaps += ["what threads do after the action returns (join them in it)"] if has_busy_threads() else []
        return [changed, raised, gaps, times, injector.coverage_gaps() if injector else [], has_server, filled]

    def _check(self, promised: AcknowledgedProgress, values: list[object]) -> list[object]:
        """Run the user's recovery, if any, and then the check. This is called inside the fork.

        Return three lists: the indexes of the variables that the check has changed, a doubt if `sys.exit(0)` has cut
        it short, and for the first check, the variables behind its lazy imports that are empty.
        """
        self._inherited.clear_caches()
        if self.recover:
            call_user_function(self.runner, self.recover)
        was = self._inherited.fingerprints() if self.recover else self._inherited.initial_fingerprints
        arguments = promised.returned, values[: promised.acknowledged]
        if (result := call_user_function(self.runner, self.check, *arguments[: self._arguments])) is False:
            raise AssertionError("the check returned False")
        if not isinstance(result, bool | CleanExit | None):
            raise Misuse(f"check_crashes: the check returned {result!r:.60}: use `assert`, or return True or False")
        doubts = [result.doubt] if isinstance(result, CleanExit) and result.doubt else []
        changed = self._inherited.changed(was)
        return [changed, doubts, self._inherited.lazily_imported(filled=False) if self._checks == 1 else []]

    # --- in the test
    # -----------------------------------------------------------------------------------------------------

    def record_action(self, kinds: Sequence[str]) -> RecordedRun:
        """Run the user's action once without a fault, record its file calls, and run the user's check on the result.
        Also list the points at which faults of these `kinds` could be injected."""
        __tracebackhide__ = True
        if self._arguments == 2 and list(parameters_of(self.check))[1:2] == ["returned"]:
            raise TypeError(f"check_crashes: the check's arguments are in the wrong order. {ACKNOWLEDGE_USAGE_HINT}")
        run = self._record(ACTION_LABEL, StateAfterFault(self.before, AcknowledgedProgress(), []), kinds)
        if not run.end.has_changed:
            raise refusal_error(f"the action changed no file in {self.forks.folder}, so no power cut can harm it")
        if run.times:
            ready = next(
                at for at, step in enumerate(run.parser.steps) if step.action == ProgramOutputMark(FAULTS_BEGIN_MARK)
            )
            tree = PowerCutReplay(run.parser, AcknowledgedProgress(), set()).advance_to(ready).tree()
            self.real_trees.append({name: one._replace(times_ns=run.times.get(name)) for name, one in tree.items()})
        self.real_trees.append(read_tree(self.forks.folder))
        if bool(run.values) != (self._arguments == 2):
            what = "the check does not take the values" if run.values else "the action acknowledged nothing"
            self._warn_or_refuse(f"{what}. {ACKNOWLEDGE_USAGE_HINT}")
        failure = self.check_state(StateAfterFault(tree := run.end.tree(), run.end.promised, run.values))
        self._flag_changed_variables(run)
        if failure:
            text = (
                f"the check fails in a new process, although the action returned and no write was lost: {failure.title}"
            )
            raise AssertionError(text) from failure.error()
        self._written = {name for name, entry in tree.items() if entry.inode in run.end.written}
        return run

    def record_recovery(self, state: StateAfterFault, kinds: Sequence[str]) -> RecordedRun:
        """Run the user's recovery function on the files of `state` without a fault, and record its file calls. Also
        list the points at which faults of these `kinds` could be injected."""
        __tracebackhide__ = True
        return self._record(RECOVERY_LABEL, state, kinds)

    def _record(self, who: str, start: StateAfterFault, kinds: Sequence[str]) -> RecordedRun:
        __tracebackhide__ = True
        injector = None
        if "interrupt" in kinds or "disk-full" in kinds:
            injector = Injector(self.forks.folder, lists_writes="interrupt" in kinds)
        run = self._run(who, start, injector, names_lines=True)
        trees = read_tree(self.forks.folder), run.end.tree()
        real, replayed = ({(name, one[name].content) for name in one} for one in trees)
        for name in sorted(name for name, _ in real ^ replayed if not name.endswith(MMAPPED_FILE_SUFFIXES)):
            raise refusal_error(
                f"{name!r} is not as the recording says. It was changed by a process that the action did not start, by "
                "an unknown call, or by two writes at the same moment"
            )
        modes = ((one.mode, trees[0].get(name, one).mode) for name, one in trees[1].items())
        # A new directory inherits the setgid bit of its parent, which no call shows.
        if any(mode is not None and (mode ^ (found or 0)) & ~stat.S_ISGID for mode, found in modes):
            run.gaps.add(
                "the modes of files during the action, because something unrecorded, such as an ACL, has set one"
            )
            run.parser.forget_modes()
            run.end = PowerCutReplay(run.parser, start.promised, set()).advance_to(len(run.parser.steps))
        return run

    def rerun(self, run: RecordedRun, injector: Injector, *, names_lines: bool) -> RecordedRun:
        """Repeat a recorded run from the same files, with the fault of `injector`. The folder stays as the run leaves
        it. With `names_lines`, the source line of each file call is recorded too."""
        __tracebackhide__ = True
        return self._run(run.label, run.start, injector, names_lines=names_lines)

    def _run(self, who: str, start: StateAfterFault, injector: Injector | None, *, names_lines: bool) -> RecordedRun:
        __tracebackhide__ = True
        write_tree(self.forks.folder, start.tree, *self.real_trees)
        result, parser = self._run_traced(
            partial(self._run_program, who, injector, names_lines), start.tree, TraceParser, who, injector
        )
        is_struck = bool(injector and injector.faulted_call)
        if isinstance(result, ForkFailure) and not (is_struck and result.cause in (CAUSE_PROCESS_DIED, CAUSE_TIMEOUT)):
            raise _error_without_a_fault(who, result, injector)
        marks = [
            one.action.text for one in parser.steps if one.moment is BEGIN and isinstance(one.action, ProgramOutputMark)
        ]
        values = [*start.values, *(literal_eval(text[1:]) for text in marks if text[0] == ACKNOWLEDGED_MARK)]
        run = RecordedRun(
            who, start, PowerCutReplay(parser, start.promised, set()).advance_to(len(parser.steps)), values, injector
        )
        if not isinstance(result, ForkFailure):
            run.changed, raised, gaps, run.times, run.limit_remarks, run.has_server, run.filled = result
            run.ending, run.gaps = raised and f"raise {raised}", {*gaps, *(injector.gaps if injector else ())}
        elif result.cause == CAUSE_TIMEOUT:
            run.hang = result._replace(title=f"{'the action' if who == ACTION_LABEL else who} hangs: {result.title}")
        else:
            run.ending = "the process ends"
        if self.forks.has_killed_children and who == ACTION_LABEL:
            run.gaps.add("what child processes do after the action returns (wait for them in it)")
            # A server is meant to run on, and a fault may keep a correct action from waiting.
            if not run.has_server and not (injector and injector.fault):
                self._warn_or_refuse(
                    "a child process still runs when the action returns, so its later writes get no faults. "
                    "Wait for it in the action, or start it in `setup` if it is a server"
                )
        return run

    def _run_traced[ParserT: TraceParser](
        self,
        function: Callable[[_TraceHandle], object],
        tree: Tree,
        kind: type[ParserT],
        who: str,
        injector: Injector | None = None,
    ) -> tuple[Any, ParserT]:
        def marked() -> object:
            if scratch:
                os.environ["TMPDIR"] = tempfile.tempdir = scratch
            if injector:
                injector.connect(handle.marks.fileno())
            handle.mark(format_inherited_fds_mark())
            report_log_files(lambda path: handle.mark(LOG_FILE_MARK + path))
            return function(handle)

        __tracebackhide__ = True
        with ExitStack() as stack:
            trace = Path(stack.enter_context(tempfile.NamedTemporaryFile(prefix="trace-")).name)
            handle, scratch = _TraceHandle(trace, stack.enter_context(Path(os.devnull).open("wb", 0))), ""
            if injector and injector.fault:  # after a fault, even a correct program may leave a temporary file
                scratch = stack.enter_context(tempfile.TemporaryDirectory())
            parser = kind(self.forks.folder, tree, handle.marks.fileno())
            stack.callback(parser.remove_semaphores)
            result = self.forks.record(marked, trace, handle.marks.fileno(), kind.extra_calls, injector)
            try:
                if not isinstance(result, ForkFailure) or (injector and injector.faulted_call):
                    parser.read(trace)
            except BadTrace as error:
                raise refusal_error(str(error)) from None
        for escape in parser.outside_changes()[:1]:
            if injector and injector.fault and injector.faulted_call:
                fault = injector.fault.describe(injector.faulted_call) if self.strict else injector.fault.kind
                self._warn_or_refuse(
                    f"{who} {escape} after a fault ({fault}). That is outside of the folder, and is not undone"
                )
            elif not (injector and injector.fault) or self.strict:
                self._warn_or_refuse(f"{who} {escape}. That is outside of the folder, so no power cut undoes it")
        return result, parser

    def check_state(self, state: StateAfterFault) -> ForkFailure | None:
        """Write the files of `state` into the folder, and run the user's recovery and check on them in a new forked
        process. Return the failure, or None if the check passes. A failure that ends the whole test is raised instead.
        """
        __tracebackhide__ = True
        write_tree(self.forks.folder, state.tree, *self.real_trees)
        self._checks += 1
        check = partial(self._check, state.promised, state.values)
        if self._has_looked or self._checks > MAX_TRACED_CHECKS:
            result = self.forks.run(check)
        else:
            result, parser = self._run_traced(lambda _: check(), state.tree, FilesReadByCheckParser, "the check")
            self._has_looked, self._opened = parser.has_looked, parser.opened
        if isinstance(result, ForkFailure):
            if result.ends_test:
                raise result.error()
            return result
        changed, doubts, empty = result
        self._exits.update(doubts)
        self._changed_by_checks.update(changed)
        self._empty_in_check.update(empty)
        for variable in (self._inherited.variables[at] for at in changed):
            if variable.is_direct:
                text = f"the check changes `{variable.name}`, but only in its own process: the test will not see that"
                self.warnings[text] = None
        return None

    def remarks(self, *, has_failed: bool) -> list[str]:
        """Return the remarks about the user's check for the summary, such as that it opened no written file. If the
        check may pass whatever is on the disk, raise `NotSimulated`, or only record a warning unless `strict` is set.
        """
        __tracebackhide__ = True
        is_unread = not has_failed and bool(self._written) and not self._written & self._opened
        if not self._has_looked and not has_failed:
            self._warn_or_refuse(f"the check never looked at a file in {self.forks.folder}. Let it read from the disk")
        if is_unread and self._inherited.can_cache:
            name = min(self._written)
            self._warn_or_refuse(
                f"the check did not open {name!r}, so a cache may have answered. Make new objects in it"
            )
        for doubt in () if has_failed else sorted(self._exits):
            self._warn_or_refuse(f"{doubt}. {CATCH_EXIT_HINT}")
        return ["the check opened no file that the action wrote"] if is_unread else []

    def _flag_changed_variables(self, run: RecordedRun) -> None:
        __tracebackhide__ = True
        variables = self._inherited.variables
        # The others are caches that the check refills.
        names = [
            variables[at].name for at in run.changed if variables[at].is_direct or at not in self._changed_by_checks
        ]
        for name in (*names, *sorted(self._empty_in_check.intersection(run.filled))):
            self._warn_or_refuse(
                f"the check uses `{name}`, which setup or the action has changed in another process, so the "
                "check sees the old value. Make new objects in the check; pass it values with `action(acknowledge)` and "
                "`check(returned, acknowledged)`"
            )

    def _warn_or_refuse(self, text: str) -> None:
        __tracebackhide__ = True
        if self.strict:
            raise refusal_error(f"{text}. {USE_STRICT_FALSE_HINT}")
        self.warnings[text] = None


def _error_without_a_fault(who: str, failure: ForkFailure, injector: Injector | None) -> BaseException:
    """Return the exception for a run that has failed before any fault struck."""
    error: BaseException
    if failure.side_effect == CROSS_FOLDER_RENAME_HINT and not failure.ends_test:
        error = refusal_error(f"{who} cannot be judged. {CROSS_FOLDER_RENAME_HINT}")
        error.__cause__ = failure.error()
        return error
    if failure.cause == CAUSE_PROCESS_DIED:
        advice = "It must return, raise or call sys.exit: after os._exit nobody can tell whether it succeeded"
        failure = failure._replace(title=f"check_crashes: {who} did not return: {failure.title}. {advice}")
    error = failure.error()
    again = " This kind runs it many times, so it must be repeatable." if injector and injector.fault else ""
    error.add_note(f"check_crashes: {who} fails, although it was not crashed.{again}")
    if injector and failure.side_effect:
        error.add_note(f"{failure.side_effect}.")
    return error


def _has_child_process() -> bool:
    with suppress(ChildProcessError):
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # type: ignore[attr-defined, unused-ignore]
        return True
    return False


def _acknowledge(mark: MarkWriter, value: object) -> None:
    with suppress(ValueError, SyntaxError):
        if literal_eval(text := repr(value)) == value:
            return mark(ACKNOWLEDGED_MARK + text)
    raise Misuse(
        "check_crashes: acknowledge takes numbers, strings, bytes, None, and tuples, lists, sets and dicts of these, "
        f"not {value!r:.60}"
    )
