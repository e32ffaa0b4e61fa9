"""One sweep class for each kind of fault. A sweep tries its fault at many points of the program, and checks the files.

Each sweep may try `runs` states of the files, and as many again for faults during the program's recovery.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import blake2b
from itertools import islice
from typing import Any, NamedTuple

from shardkv.tools.common.progress_line import ProgressLine
from shardkv.tools.common.words import pluralize
from shardkv.tools.testkit.check_crashes.crash_test import CrashTest, RecordedRun, StateAfterFault
from shardkv.tools.testkit.check_crashes.folder import Tree, read_tree
from shardkv.tools.testkit.check_crashes.forks import CAUSE_TIMEOUT
from shardkv.tools.testkit.check_crashes.functions import ForkFailure, refusal_error
from shardkv.tools.testkit.check_crashes.injector import FileCall, FileCallFault, Injector, calls_affected_by
from shardkv.tools.testkit.check_crashes.replay import AcknowledgedProgress, KillReplay, PowerCutReplay, crash_points
from shardkv.tools.testkit.check_crashes.side_effects import CHILD_KILLED_HINT
from shardkv.tools.testkit.world.sweeps.sweep import STATES_TO_TRY_AFTER_FAILURE

RUN_BUDGET_PER_SWEPT_RECOVERY = 10
SWALLOWED_ERROR_HINT = (
    "The action raised nothing, so `returned` is true. If the program returns its errors, raise them in the action, "
    "or use `acknowledge`."
)
GAP_CALLS_DIFFER = "some calls, because the file calls differ from run to run"
ATEXIT_WROTE_OUTSIDE_FOLDER_REMARK = "an atexit handler changed something outside of the folder, which is not undone"


class FailedState(NamedTuple):
    """A state in which the check fails: the failure, the file calls that led to it, and the files (`tree`).

    Among failures with the same cause, the report shows the one with the smallest `size`. That sort key puts first
    those that lose less, and then the earlier ones.
    """

    size: tuple[int, int]
    failure: ForkFailure
    calls: list[str]
    tree: Tree


class BaseSweep(ABC):
    """The base of all sweeps, which collects the failures of the check. Subclasses produce the faults.

    `test` runs the user's functions, and `kind` names the kind of fault, such as "kill".
    """

    unit = "disk state"

    def __init__(self, test: CrashTest, kind: str, progress: ProgressLine) -> None:
        self.test, self.kind, self._progress = test, kind, progress
        self.failures = Counter[str]()
        self._smallest: dict[str, FailedState] = {}
        self._count, self._gaps, self._is_sample, self._has_threads = 0, set[str](), False, False
        self._seen, self._remarks = set[bytes](), set[str]()
        self._recoveries = 0
        """How many recoveries got a second fault."""
        self._passed: list[Callable[[], tuple[StateAfterFault, list[str]]]] = []
        """The states that have passed the check, from which a recovery can be run with a second fault. Each function
        builds one state, and returns it with the file calls that led to it."""

    @abstractmethod
    def _sweep(self, run: RecordedRun, runs: int, earlier: list[str]) -> None:
        """Try at most `runs` faults at different points of `run`, one recorded execution of the program under test, and
        note each fault after which the user's check of the files fails.

        `run` may be an execution of the user's recovery function after a first fault. `earlier` then has the report's
        lines for what happened before the recovery; otherwise it is empty.
        """

    def run(self, action: RecordedRun) -> None:
        """Try this sweep's kind of fault at many points of `action`, the recorded execution of the user's function
        under test, and note the failures of the user's check of the files.

        If nothing fails and the user has given a recovery function, run that function on a sample of the resulting
        states of the files, and try a second fault during each recovery.
        """
        __tracebackhide__ = True
        test = self.test
        self._gaps |= action.gaps
        self._has_threads = action.has_threads
        self._sweep(action, test.runs, [])
        if not test.recover or self.failures:
            return
        first, *others = range(len(self._passed))
        chosen = [
            first,
            *sorted(random.Random(0).sample(others, min(len(others), test.runs // RUN_BUDGET_PER_SWEPT_RECOVERY))),
        ]
        self._sweep_recoveries(chosen, test.runs)

    def _sweep_recoveries(self, chosen: Sequence[int], runs: int) -> None:
        """Share `runs` faults among the recoveries from the `chosen` states of `_passed`."""
        __tracebackhide__ = True
        until = self._count + runs
        for done, at in enumerate(chosen):
            if self.failures:
                break
            state, calls = self._passed[at]()
            recovery = self.test.record_recovery(state, [self.kind])
            self._has_threads |= recovery.has_threads
            self._sweep(recovery, (until - self._count) // (len(chosen) - done), [*calls, "then, in the recovery:"])
            self._recoveries += 1
        self._is_sample |= self._recoveries < len(self._passed)

    def note_interruption(self) -> None:
        """Record for the summary that Ctrl-C or a timeout has ended this sweep early."""
        self._gaps.add(f"the remaining {self.unit}s")

    def _record_failure(self, failed: FailedState) -> None:
        self.failures[cause := failed.failure.cause] += 1
        self._smallest[cause] = min(self._smallest.get(cause, failed), failed, key=lambda candidate: candidate.size)

    def causes(self) -> list[FailedState]:
        """Return the failures of the user's check that this sweep has found, one for each distinct cause. Each is the
        simplest failure with its cause, and the simplest of all comes first."""
        return sorted(self._smallest.values(), key=lambda failed: failed.size)

    @property
    def is_exhaustive(self) -> bool:
        """Whether the sweep has tried every possible fault, and not only a sample or a part."""
        return not self._is_sample and not self._gaps

    def summary(self, remarks: list[str]) -> str:
        """Return one line that says how many states or runs were tried, in how many the check failed, and what was left
        out. It includes the `remarks`."""
        tried = pluralize(self._count, self.unit)
        if self.is_exhaustive:
            tried = f"all {tried}"
        elif self._is_sample:
            tried = f"a sample of {tried}"
        if self._has_threads:
            tried += " of one order of the threads and processes"
        if self._recoveries:
            faults = "crashes" if self.unit == BaseSweep.unit else "faults"
            tried += f", with {faults} in {self._recoveries} of {len(self._passed)} recoveries"
        parts = [tried]
        if self.failures:
            parts.append(f"the check fails in {self.failures.total()}")
        elif self._is_sample:
            parts.append(f"for more, set `runs=` above {self.test.runs}")
        return "; ".join(
            [*parts, *sorted(self._remarks), *remarks, *(f"not tried: {gap}" for gap in sorted(self._gaps))]
        )


class PowerCutSweep(BaseSweep):
    """A sweep of the states that a power cut can leave, built from one recording."""

    replay: type[PowerCutReplay] = PowerCutReplay

    def _rebuild_state(self, run: RecordedRun, cut: int, loss: Any) -> tuple[StateAfterFault, list[str]]:
        replay = self.replay(run.parser, run.start.promised, set()).advance_to(cut)
        return StateAfterFault(replay.tree(loss), replay.promised, run.values), replay.explain(loss)[1]

    def _sweep(self, run: RecordedRun, runs: int, earlier: list[str]) -> None:
        """Run the user's check on at most `runs` of the states in which a power cut can leave the files during `run`,
        one recorded execution of the program under test. If that is a recovery after a first fault, `earlier` has the
        report's lines for what happened before it.

        The search goes in rounds. In each round, every point at which the power can be cut gets a share of the
        remaining checks for its next states. The point after the program's last system call on files gets a larger
        share.
        """
        __tracebackhide__ = True
        waiting, most, end = dict.fromkeys(crash_points(run.parser), 0), 2, len(run.parser.steps)
        if not earlier:  # `test` has checked the state in which the action returned and nothing is lost
            self._seen.add(_state_key(run.end.tree(), run.end.promised))
            self._passed.append(partial(self._rebuild_state, run, end, None))
            self._count, runs = 1, runs - 1
        while waiting:
            replay = self.replay(run.parser, run.start.promised, self._gaps)
            for_the_end = runs // 4 if end in waiting else 0
            share = min(most, max((runs - for_the_end) // len(waiting), 1))
            for cut in sorted(islice(waiting, max(runs - for_the_end, 1))):
                left, done = max(share, for_the_end) if cut == end else share, waiting.pop(cut)
                for at, loss in islice(enumerate(replay.advance_to(cut).states()), done, None):
                    if (key := _state_key(tree := replay.tree(loss), replay.promised)) in self._seen:
                        continue
                    if not runs or CAUSE_TIMEOUT in self.failures:
                        self._is_sample = True
                        return
                    if not left:
                        waiting[cut] = at
                        break
                    self._seen.add(key)
                    failure = self.test.check_state(StateAfterFault(tree, replay.promised, run.values))
                    self._count, runs, left = self._count + 1, runs - 1, left - 1
                    self._progress.count_run(has_failed=failure is not None)
                    if failure:
                        if not self.failures:  # a smaller state may fail, too
                            runs, left = min(runs, 2 * STATES_TO_TRY_AFTER_FAILURE), STATES_TO_TRY_AFTER_FAILURE
                        lost, calls = replay.explain(loss)
                        self._record_failure(
                            FailedState(
                                (lost, cut), failure, [*earlier, *calls, *_harness_side_effect_hints(run)], tree
                            )
                        )
                    elif self.test.recover and not earlier:
                        self._passed.append(partial(self._rebuild_state, run, cut, loss))
            most *= 4


class KillSweep(PowerCutSweep):
    """A sweep of the states that a kill can leave, built from one recording.

    Every finished system call keeps its effect, even without an fsync.
    """

    replay = KillReplay


class InterruptOrDiskFullSweep(BaseSweep):
    """A sweep of interrupts or full disks. It runs the program again for each fault, so that its error handlers run."""

    unit = "run"

    def _sweep(self, run: RecordedRun, runs: int, earlier: list[str]) -> None:
        __tracebackhide__ = True
        assert run.injector is not None
        faults = self._faults(run, calls_affected_by(self.kind, run.injector.calls))
        self._try_each(run, faults, runs, earlier)
        if not self._count:
            what = "write, create, mkdir or fsync" if self.kind == "disk-full" else "file call"
            why = "the file calls differ from run to run" if faults else f"the action makes no {what} in the folder"
            raise refusal_error(f'the kind "{self.kind}" never struck: {why}. Leave it out of `kinds`')

    def _try_each(self, run: RecordedRun, faults: list[FileCallFault], runs: int, earlier: list[str]) -> None:
        """Repeat `run` with each of at most `runs` faults, and note the outcomes. Stop after a hang, and soon after the
        sweep's first failure."""
        __tracebackhide__ = True
        for fault in faults:
            if not runs or CAUSE_TIMEOUT in self.failures:
                self._is_sample = True
                break
            runs -= 1
            faulted_run, state, failure = self._try(run, fault, names_lines=False)
            self._progress.count_run(has_failed=failure is not None)
            assert faulted_run.injector is not None
            self._gaps |= faulted_run.gaps
            self._has_threads |= faulted_run.has_threads
            if faulted_run.parser.changes_outside_at_exit():
                self._remarks.add(ATEXIT_WROTE_OUTSIDE_FOLDER_REMARK)
            if not faulted_run.injector.faulted_call:
                if not faulted_run.injector.gaps:
                    self._gaps.add(GAP_CALLS_DIFFER)
                continue
            self._count += 1
            line = self._planned_line(run, faulted_run, fault)
            if failure:
                if not self.failures:
                    runs = min(runs, STATES_TO_TRY_AFTER_FAILURE)
                failed = FailedState(
                    (0, self._count), failure, [*earlier, *_format_calls(faulted_run, line)], state.tree
                )
                self._record_failure(self._add_source_lines(run, fault, failed, earlier, line))
            elif (
                self.test.recover and not earlier and (key := _state_key(state.tree, state.promised)) not in self._seen
            ):
                self._seen.add(key)
                self._passed.append(partial(_return_prebuilt_state, state, _format_calls(faulted_run, line)))

    def _planned_line(self, run: RecordedRun, faulted_run: RecordedRun, fault: FileCallFault) -> str:
        """Return the source line of the call that `fault` targets in the fault-free recording `run`.

        If the faulted run `faulted_run` made different calls up to that point, record that for the summary and return
        "".
        """
        if fault.point:
            return fault.point.line
        assert run.injector and faulted_run.injector
        planned = calls_affected_by(self.kind, run.injector.calls)[: fault.number + 1]
        made = calls_affected_by(self.kind, faulted_run.injector.calls)[: fault.number + 1]
        if [call.verb for call in planned] != [call.verb for call in made]:
            self._gaps.add(GAP_CALLS_DIFFER)
            return ""
        return _source_line_of(run, planned[-1])

    def _faults(self, run: RecordedRun, calls: list[FileCall]) -> list[FileCallFault]:
        """Return every fault that can be injected into `calls`, the system calls on files that the program under test
        made in the recorded execution `run`, in the order in which to try them. The order alternates between the source
        lines that made the calls and between ways to fail, so that a short sample has some of each."""
        ways = [(False, "")] if self.kind == "interrupt" else [(False, "once"), (False, "from then on")]
        short = [(True, "from then on"), (True, ""), (True, "once")] if self.kind == "disk-full" else []
        order = random.Random(0).sample(range(len(calls)), len(calls))
        seen, turns = Counter[tuple[str, str]](), {}
        for index in order:
            seen[place := (_source_line_of(run, calls[index]), calls[index].verb)] += 1
            for at, way in enumerate(ways + short if calls[index].size_bytes > 1 else ways):
                turns[FileCallFault(self.kind, index, *way)] = seen[place], at, index
        return sorted(turns, key=turns.__getitem__)

    def _try(
        self, run: RecordedRun, fault: FileCallFault, *, names_lines: bool
    ) -> tuple[RecordedRun, StateAfterFault, ForkFailure | None]:
        __tracebackhide__ = True
        folder = self.test.forks.folder
        faulted_run = self.test.rerun(run, Injector(folder, fault), names_lines=names_lines)
        state = StateAfterFault(read_tree(folder), faulted_run.end.promised, faulted_run.values)
        if faulted_run.injector is None or not faulted_run.injector.faulted_call:
            return faulted_run, state, None
        return faulted_run, state, faulted_run.hang or self.test.check_state(state)

    def _add_source_lines(
        self, run: RecordedRun, fault: FileCallFault, failed: FailedState, earlier: list[str], line: str
    ) -> FailedState:
        """Return the failure `failed` with the program's source lines added to its report, where they are missing and
        worth another run.

        The hook that finds source lines is off during a search, because it is slow, and would raise KeyboardInterrupt
        at places where Python itself never does. So for the first fault that fails with a new cause other than a hang,
        this repeats the recorded execution `run` with the same `fault` and the hook on. Any other failure is returned
        unchanged, as is one that does not recur.

        `earlier` has the report's lines for what happened before `run`. `line` is the source line to name for the fault
        if the repetition finds none.
        """
        __tracebackhide__ = True
        if failed.failure.cause in (CAUSE_TIMEOUT, *self.failures):
            return failed
        faulted_run, state, failure = self._try(run, fault, names_lines=True)
        if not failure or failure.cause != failed.failure.cause:
            return failed
        return FailedState(failed.size, failure, [*earlier, *_format_calls(faulted_run, line)], state.tree)


class InterruptSweep(InterruptOrDiskFullSweep):
    """A sweep of SIGINT, first at system calls and then, with the runs that are left over, at buffered writes."""

    def __init__(self, test: CrashTest, kind: str, progress: ProgressLine) -> None:
        super().__init__(test, kind, progress)
        self._runs_of_action = 0
        self._writing_recoveries: list[tuple[RecordedRun, list[str]]] = []

    def _sweep(self, run: RecordedRun, runs: int, earlier: list[str]) -> None:
        __tracebackhide__ = True
        super()._sweep(run, runs, earlier)
        if not earlier:
            self._runs_of_action = self._count
        elif run.injector and run.injector.write_points:
            self._writing_recoveries.append((run, earlier))

    def run(self, action: RecordedRun) -> None:
        """Run the sweep over the system calls of `action`, and then spend the remaining runs on its buffered writes."""
        __tracebackhide__ = True
        super().run(action)
        runs, known_states = self.test.runs, len(self._passed)
        left_for_recoveries = runs - (self._count - self._runs_of_action)
        self._sweep_writes(action, runs - self._runs_of_action, [])
        until = self._count + left_for_recoveries
        if self.test.recover and not self.failures:
            new_states = range(known_states, len(self._passed))
            self._sweep_recoveries(
                new_states[: left_for_recoveries // RUN_BUDGET_PER_SWEPT_RECOVERY], left_for_recoveries
            )
        for recovery, earlier in self._writing_recoveries:
            self._sweep_writes(recovery, 0 if self.failures else until - self._count, earlier)

    def _sweep_writes(self, run: RecordedRun, runs: int, earlier: list[str]) -> None:
        __tracebackhide__ = True
        assert run.injector is not None
        self._remarks.update(run.limit_remarks)
        in_turns = sorted(run.injector.write_points, key=lambda point: point.turn)
        faults = [FileCallFault(self.kind, 0, point=point) for point in in_turns]
        self._try_each(run, faults, min(runs, STATES_TO_TRY_AFTER_FAILURE) if self.failures else runs, earlier)


def _harness_side_effect_hints(run: RecordedRun) -> list[str]:
    """Return the report's lines on what `check_crashes` itself may have caused in `run`."""
    is_interrupted = run.injector and run.injector.fault and run.injector.fault.kind == "interrupt"
    return [f"{note}." for note in run.parser.notes if note != CHILD_KILLED_HINT or is_interrupted]


def _return_prebuilt_state(state: StateAfterFault, calls: list[str]) -> tuple[StateAfterFault, list[str]]:
    return state, calls


def _source_line_of(run: RecordedRun, call: FileCall) -> str:
    return call.point.line if call.point else run.parser.line_at(call.thread, call.position - 1)


def _format_calls(run: RecordedRun, line: str) -> list[str]:
    """Return the lines of a failure report that list the system calls on files in `run`, an execution of the program
    under test with an injected fault. The fault is marked among the calls, with the source line at which it happened.

    `run` may have been recorded without source lines. `line` is then shown instead: the source line of the same call in
    the earlier execution without a fault, or "" if that is not known either.
    """
    assert run.injector and run.injector.fault and run.injector.faulted_call
    call, steps, positions = run.injector.faulted_call, run.parser.steps, run.parser.positions
    cut = next((at for at, step in enumerate(steps) if positions.get(step.call, 0) >= call.position), len(steps))
    replay = PowerCutReplay(run.parser, run.start.promised, set()).advance_to(cut)
    replay.add_remark(
        f"-- {run.injector.fault.describe(call)}, at {_source_line_of(run, call) or line or 'an unknown line'} --"
    )
    lines = replay.advance_to(len(steps)).calls()
    if run.ending:
        lines.append(f"      {run.ending}")
    elif run.end.promised.returned > run.start.promised.returned:
        lines.append(SWALLOWED_ERROR_HINT)
    return [*lines, *_harness_side_effect_hints(run)]


def _state_key(tree: Tree, promised: AcknowledgedProgress) -> bytes:
    """Return a hash that identifies one state after a fault. It covers the files (`tree`) and how far the program under
    test had reported success (`promised`: whether it had returned, and how many values it had acknowledged). States
    that the user's check cannot tell apart have the same hash, so that only one of them is checked."""
    digest, first = blake2b(repr(promised).encode(), digest_size=16), dict[int, str]()
    for name, (content, inode, mode, _) in tree.items():
        data = content if isinstance(content, bytes) else b""
        digest.update(repr((name, first.setdefault(inode, name), len(data) or content, mode)).encode())
        digest.update(data)
    return digest.digest()
