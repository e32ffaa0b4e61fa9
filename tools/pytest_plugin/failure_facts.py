"""Gather what the page of a failed test shows, without its secrets. It is imported only when a test has failed."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from traceback import walk_tb
from types import FrameType
from typing import TYPE_CHECKING, Any

from shardkv.tools.common.cleanup_steps import cancellations_behind, first_cleanup_step
from shardkv.tools.common.failed_test import FailedTest
from shardkv.tools.common.failure_page import FailureMoment, page_with_failure
from shardkv.tools.common.page import Page
from shardkv.tools.common.user_code import user_lines
from shardkv.tools.inspect.report.redaction import TokenRedactor
from shardkv.tools.pytest_plugin.items import PageSubject, repro_command
from shardkv.user_files import write_private

if TYPE_CHECKING:
    import pytest

    from shardkv.tools.inspect.cluster.scenario_record import ScenarioRecord
    from shardkv.tools.testkit.harness.fault_log import FaultLog

MAX_ERROR_MESSAGE_CHARS = 6000
EXCERPT_LINES_BEFORE = 2


def prepare_page(
    item: pytest.Item, call: Any, report: pytest.TestReport, subjects: Sequence[PageSubject]
) -> Callable[[], tuple[str, list[str]]]:
    """Write a record beside the disks of each cluster. Return the function that draws the page, which keeps no cluster
    or world in memory. If there are several clusters, the page shows the one that the test acted on last.

    That function returns the HTML, and lines for the test's report. Both are without secrets."""
    clusters = [cluster for subject in subjects if (cluster := subject.cluster()) is not None]
    error = call.excinfo.value if call.excinfo is not None else None
    errors = [] if error is None else _exception_path_to_first_leaf(error)
    message = report.longreprtext if error is None else _message_of(error)
    secrets = TokenRedactor([folder for folder, record, _ in clusters if not record.is_virtual], message)
    test = _make_failed_test_record(item, error, secrets.hide(message), subjects[-1])
    page = page_with_failure(Page("", []), test, "no cluster", [], FailureMoment(0))
    if (world := subjects[-1].world) is not None:
        from shardkv.tools.pytest_plugin.network_page import build_world_failure_page

        page = build_world_failure_page(test, errors, world, subjects[-1].sweep_run)
    draw: Callable[[], tuple[str, list[str]]] = lambda: (secrets.hide(page.html()), [])  # noqa: E731
    last_step_ms, all_calls = 0.0, sum(faults.calls.count for _, _, faults in clusters)
    for number, (folder, record, faults) in enumerate(clusters, 1):
        from shardkv.tools.inspect.cluster.scenario_record import RECORD_FILE
        from shardkv.tools.testkit.harness.scenario import add_failure_to_record

        record = add_failure_to_record(record, test, *first_cleanup_step(faults.steps, errors, record.end_ms))
        calls = replace(faults.calls.recorded(secrets.hide), elsewhere=all_calls - faults.calls.count)
        record = replace(record, client_calls=calls)
        if len(clusters) > 1:
            record = replace(record, run=f"{record.run}, cluster {number} of {len(clusters)}")
        write_private(folder / RECORD_FILE, secrets.hide(record.as_json()))
        if (its_last_ms := max((step.time_ms for step in record.steps), default=0)) >= last_step_ms:
            last_step_ms = its_last_ms
            draw = partial(_cluster_page, folder, record, faults, secrets)
    return draw


def _cluster_page(folder: Path, record: ScenarioRecord, log: FaultLog, secrets: TokenRedactor) -> tuple[str, list[str]]:
    from shardkv.tools.inspect.report.calls_text import maybe_lines
    from shardkv.tools.inspect.report.verdict_page import VerdictWithMassWrites, read_peer_traces
    from shardkv.tools.inspect.verdict.run_checks import judge
    from shardkv.tools.testkit.harness.disk_verdict import was_injected

    verdict = judge([folder])
    # What the test has done to a disk is a step and a fault in force, and no accident.
    faults = [finding for finding in verdict.findings if finding.severity == "fault"]
    injected = {(finding.kind, finding.suspects) for finding in faults if was_injected(finding, log)}
    accidents = tuple(one for one in verdict.incidents if (one.finding, one.peers) not in injected)
    disks = VerdictWithMassWrites(replace(verdict, incidents=accidents), read_peer_traces(verdict))
    html = disks.html(record=record, secrets=secrets)
    return html, [secrets.hide(line) for line in maybe_lines(record.client_calls, disks.effects)]


def _exception_path_to_first_leaf(error: BaseException) -> list[BaseException]:
    """Return the exception groups around the first plain error, from the outside in, and then that error."""
    chain = [error]
    while isinstance(chain[-1], BaseExceptionGroup):
        chain.append(chain[-1].exceptions[0])
    return chain


def _message_of(error: BaseException) -> str:
    """Return the text of the first error with its notes, and a line for each other error of its group."""
    from shardkv.errors import flatten_exception_group

    first, *others = flatten_exception_group(error)
    notes = [str(note) for one in _exception_path_to_first_leaf(error) for note in getattr(one, "__notes__", ())]
    return "\n".join([str(first), *notes, *(f"Also raised: {other!r}" for other in others)])


def _make_failed_test_record(
    item: pytest.Item, error: BaseException | None, message: str, subject: PageSubject
) -> FailedTest:
    if len(message) > MAX_ERROR_MESSAGE_CHARS:  # the end of a traceback says the most
        message = f"{message[: MAX_ERROR_MESSAGE_CHARS // 2]}\n...\n{message[-MAX_ERROR_MESSAGE_CHARS // 2 :]}"
    chain = [] if error is None else _exception_path_to_first_leaf(error)
    # A bug of a simulated peer does not pass through the test, but cancels it.
    lines = user_lines([*subject.interrupted_at(), *_frames_of(chain).items()])
    lines = [line for line in lines if line.excerpt(0)]  # generated code has nothing to show
    return FailedTest(
        item.nodeid,
        type(chain[-1]).__name__ if chain else "Failed",
        re.sub(r"\x1b\[[0-9;]*m", "", message),  # pytest colours the differences for a terminal
        repro_command(item, subject.seed),
        lines[-1].place if lines else "",
        lines[-1].excerpt(EXCERPT_LINES_BEFORE) if lines else "",
        {line.place: line.excerpt(0) for line in lines if line.place != lines[-1].place},
    )


def _frames_of(chain: Sequence[BaseException]) -> dict[FrameType, int]:
    """Return the frames through which an error and its groups have passed, outermost first, each with the line at which
    the error reached it first. Those of a timeout go on to the call that it has cancelled."""
    frames = {frame: line for error in chain for frame, line in walk_tb(error.__traceback__)}
    if chain and (cancellations := cancellations_behind(chain[-1])):
        frames.update(walk_tb(getattr(chain[-1].__context__, "__traceback__", None)))
        tasks = [wait for one in cancellations if user_lines(wait := list(walk_tb(one.__traceback__)))]
        # Of several tasks, only the one that has set the timeout is known to be its subject.
        tasks = [wait for wait in tasks if wait[0][0] in frames] or tasks
        if len(tasks) == 1:
            frames.update(tasks[0])
    return frames
