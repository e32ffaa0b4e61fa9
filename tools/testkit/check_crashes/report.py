"""The top-level loop of `check_crashes` with a folder: it runs each sweep, and writes the summary or the failure
report."""

from __future__ import annotations

import tempfile
from pathlib import Path

from shardkv.tools.common.progress_line import InterruptedWorkNote, ProgressLine
from shardkv.tools.testkit.check_crashes.crash_test import CrashTest, RecordedRun
from shardkv.tools.testkit.check_crashes.folder import write_tree
from shardkv.tools.testkit.check_crashes.sweeps import (
    BaseSweep,
    InterruptOrDiskFullSweep,
    InterruptSweep,
    KillSweep,
    PowerCutSweep,
)
from shardkv.tools.testkit.world.base.current import active
from shardkv.tools.testkit.world.in_process_check import MAX_CAUSES_SHOWN, keep_latest_failure_folder
from shardkv.tools.testkit.world.sweeps.sweep import format_further_failure, is_interruption

SWEEPS_BY_FAULT_KIND: dict[str, tuple[type[BaseSweep], str]] = {
    "crash": (PowerCutSweep, "a power cut"),
    "kill": (KillSweep, "a kill"),
    "interrupt": (InterruptSweep, "an interrupt (Ctrl-C)"),
    "disk-full": (InterruptOrDiskFullSweep, "a full disk"),
}
"""For each kind of fault: the class of its sweep, and its name in reports."""
KINDS_NOT_COMBINED_REMARK = "left out: a kill and a restart, and then a power cut"


def run_sweeps(test: CrashTest, kinds: tuple[str, ...]) -> str:
    """Run one crash test on real files: try each of the `kinds` of fault ("crash" for a power cut, "kill", "interrupt"
    or "disk-full") at many points of the user's program.

    `test` holds the user's functions: the action to test, and the check that verifies the files after a fault. Return a
    summary of what was tried if the check always passes. Otherwise raise `AssertionError` with a report of the
    failures.
    """
    __tracebackhide__ = True
    progress = ProgressLine("check_crashes")
    sweeps = {kind: SWEEPS_BY_FAULT_KIND[kind][0](test, kind, progress) for kind in kinds}
    unfinished = list(sweeps.values())
    try:
        with progress:
            action = test.record_action(kinds)
            while unfinished:
                unfinished[0].run(action)
                del unfinished[0]
            return _summarize_or_fail(test, sweeps, action, progress)
    except BaseException as error:  # tidy: it is raised again
        if is_interruption(error):
            error.add_note(_format_interrupted_sweeps(test, sweeps, unfinished))
        raise


def _format_interrupted_sweeps(
    test: CrashTest, sweeps: dict[str, BaseSweep], unfinished: list[BaseSweep]
) -> InterruptedWorkNote:
    """Return a report of what the sweeps had found when Ctrl-C or a timeout stopped them. `unfinished[0]` was
    running."""
    if unfinished:
        unfinished[0].note_interruption()
    lines = ["check_crashes was stopped:"]
    for kind, sweep in sweeps.items():
        lines.append(f"{kind}: {'not tried' if sweep in unfinished[1:] else sweep.summary([])}")
    for sweep in sweeps.values():
        if sweep.failures:
            lines += ["", *_save_and_format_failures(test, sweep)]
    return InterruptedWorkNote("\n".join(lines).rstrip())


def _summarize_or_fail(
    test: CrashTest, sweeps: dict[str, BaseSweep], action: RecordedRun, progress: ProgressLine
) -> str:
    """Return the summary of the finished sweeps, or raise `AssertionError` with their failures."""
    __tracebackhide__ = True
    kinds = tuple(sweeps)
    failed = [sweep for sweep in sweeps.values() if sweep.failures]
    remarks = test.remarks(has_failed=bool(failed))
    lines = [("" if kinds == ("crash",) else f"{kind}: ") + sweep.summary(remarks) for kind, sweep in sweeps.items()]
    if "crash" in kinds and "kill" in kinds:  # two lines with "all" could be taken for all their combinations
        lines[kinds.index("crash")] += f"; {KINDS_NOT_COMBINED_REMARK}"
    summary = "\n".join(lines)
    active.summaries.append((summary, not failed and all(sweep.is_exhaustive for sweep in sweeps.values())))
    if not failed:
        return summary
    lines = []
    for sweep in failed:
        lines += _save_and_format_failures(test, sweep)
        if sweep.kind == "crash":
            kill = sweeps.get("kill") or KillSweep(test, "kill", progress)
            try:
                if "kill" not in sweeps:
                    kill.run(action)
                lines += [_format_kill_survived_hint(kill), ""]
            except Exception as error:  # noqa: BLE001  # tidy: the advice must not replace the verdict
                lines += [f'A kill could not be tried ({type(error).__name__}). To see why, pass kinds="kill".', ""]
    raise AssertionError("\n".join([*lines, summary])) from failed[0].causes()[0].failure.error()


def _save_and_format_failures(test: CrashTest, sweep: BaseSweep) -> list[str]:
    causes, lines = sweep.causes(), []
    for failed in causes[:MAX_CAUSES_SHOWN]:
        keep_latest_failure_folder(copy := tempfile.mkdtemp(prefix="crash-"), f"{sweep.kind} {failed.failure.cause}")
        write_tree(Path(copy, "folder"), failed.tree, *test.real_trees)
        lines += [failed.failure.title, *(f"  {line}" for line in (failed.failure.raised_at, *failed.calls) if line)]
        lines += [f"  a copy of that folder: {copy}/folder", ""]
    lines[0] = f"the check fails after {SWEEPS_BY_FAULT_KIND[sweep.kind][1]}: {lines[0]}"
    for failed in causes[MAX_CAUSES_SHOWN:]:
        lines.append(format_further_failure(failed.failure.title, failed.failure.raised_at))
    return lines


def _format_kill_survived_hint(kill: BaseSweep) -> str:
    if kill.failures:
        title = kill.causes()[0].failure.title
        return f'The program does not survive a kill either ({title}). Fix that first; kinds="kill" tests only that.'
    return (
        f'The program survives a kill ({kill.summary([])}). If it promises no more, test only that with kinds="kill".'
    )
