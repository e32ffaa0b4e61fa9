"""Turn the fault log of a test into the record of its scenario, which the report and the page show.

A call's line in the fault log begins with the name of the call, followed by its peer if it has one. Churns, sweeps and
workloads also add lines of other forms.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from shardkv.places import parse_peer_name
from shardkv.tools.common.cleanup_steps import first_cleanup_step
from shardkv.tools.common.failed_test import FailedTest, Step
from shardkv.tools.inspect.cluster.scenario_record import (
    EXIT_AT_CRASH_POINT,
    EXIT_BY_ERROR,
    EXIT_BY_TEST_STEP,
    EXIT_UNEXPLAINED,
    MAX_TIMESTAMP_MS,
    FailedCheck,
    KnownExit,
    ScenarioRecord,
)
from shardkv.tools.testkit.audit.results import AuditResults
from shardkv.tools.testkit.harness.fault_log import FaultLog, TimedLines
from shardkv.tools.testkit.harness.peer_exits import PeerExit

_LINK_FAULT_CALLS = ("isolate", "partition", "cut_one_way", "slow_link")
_LONG_LOGS_LINE_PREFIX = "the logs of group "
"""The start of the fault log's line for a churn's long-log fault, which affects all disks of a group. They are healed
together."""
_DISK_FAULT_CALLS = ("slow_disk", "disk_full", "disk_error", _LONG_LOGS_LINE_PREFIX)
_PROCESS_FAULT_CALLS = ("kill", "stop", "power_cut", "crash_group", "crash_at")
_DATA_LOSS_CALLS = ("wipe", "damage")
_FAULTS_ENDED_BY_CALL = {
    "heal": _LINK_FAULT_CALLS,
    "partition": ("partition",),
    "heal_disk": _DISK_FAULT_CALLS,
    "replace": (*_DISK_FAULT_CALLS, *_DATA_LOSS_CALLS),
    "remove_peer": (*_DISK_FAULT_CALLS, *_DATA_LOSS_CALLS, "isolate", "pause"),
    "start": ("pause", "damage"),
    **dict.fromkeys(("resume", "kill", "stop", "power_cut", "crash_group"), ("pause",)),
}
"""The lasting faults that each call ends, as far as they concern its peer or group."""
_CHURN_LINE_PREFIX, _EPISODE_LINE_PREFIX, _FINAL_CHECKS_LINE_PREFIX = "churn of group ", "churn: ", "the workload ends"
_SWEEP_LINE_PREFIX, _NOT_REACHED_SUFFIX = "the sweep: ", "(not reached)"
_EXIT_ERROR_PREFIX, _BUG_EXIT_PREFIX = "it ended with ", "dies of a bug: "


def add_calls_and_exits_to_record(
    record: ScenarioRecord, faults: FaultLog, exits: Sequence[PeerExit], audit: AuditResults | None
) -> ScenarioRecord:
    """Add the test's calls, the `exits` that it has not ordered, and all failed checks to a record."""
    steps = [Step(*call) for call in zip(faults.lines.times_ms, faults.lines, faults.lines.sources, strict=True)]
    checks = [FailedCheck(*operation) for operation in faults.events]
    for end in (end for end in exits if end.traceback):
        checks.append(
            FailedCheck(end.time_ms, end.peer, f"{_BUG_EXIT_PREFIX}{end.why.removeprefix(_EXIT_ERROR_PREFIX)}")
        )
    for (peer, difference), time_ms in audit.failures.items() if audit else ():
        checks.append(FailedCheck(time_ms, peer, f"fails its audit: {difference}"))
    wipes = [step for step in steps if _parse_call_and_peer(step.text)[0] == "wipe"]
    return replace(
        record,
        steps=steps,
        exits=[*faults.kills, *map(_classify_peer_exit, exits)],
        wipes=[
            KnownExit(round(step.time_ms), _parse_call_and_peer(step.text)[1], "loses its disk", EXIT_BY_TEST_STEP)
            for step in wipes
        ],
        checks=checks,
    )


def add_failure_to_record(record: ScenarioRecord, failure: FailedTest, cleanup: int) -> ScenarioRecord:
    """Add the test's error to its record, mark the checks that the error quotes, and prepare the steps for the page.
    `cleanup` is the index of the first step after the error was raised."""

    def is_quoted(check: FailedCheck) -> bool:
        # The text is a label, a colon, and what is wrong. That of an operation ends with a time, which the error lacks.
        quote = check.text.partition(": ")[2].partition("(sent at")[0].partition("\n")[0].strip()
        is_its_death = check.text.startswith(_BUG_EXIT_PREFIX) and format_bug_exit(check.who) in failure.message
        return is_its_death or quote in f"{failure.error}: {failure.message}"

    checks = [replace(check, is_cause=is_quoted(check)) for check in record.checks]
    return replace(record, failure=failure, checks=checks, steps=_annotate_steps(record.steps, cleanup))


def format_bug_exit(peer: str, traceback: str = "") -> str:
    """Return the error of a test whose peer has died of a bug."""
    return f"{peer} died of a bug:\n{traceback}"


def page_steps_from_fault_log(lines: TimedLines, errors: Sequence[BaseException] = ()) -> list[Step]:
    """Return the lines of a fault log as the steps of a page. The test has failed with the `errors`."""
    calls = [Step(*call) for call in zip(lines.times_ms, lines, lines.sources, strict=True)]
    return _annotate_steps(calls, first_cleanup_step(lines, errors))


def _classify_peer_exit(end: PeerExit) -> KnownExit:
    if end.is_planned:
        return KnownExit(end.time_ms, end.peer, end.why, EXIT_AT_CRASH_POINT)
    return KnownExit(
        end.time_ms, end.peer, end.why, EXIT_BY_ERROR if end.why.startswith(_EXIT_ERROR_PREFIX) else EXIT_UNEXPLAINED
    )


def _parse_call_and_peer(line: str) -> tuple[str, str]:
    if line.startswith(_LONG_LOGS_LINE_PREFIX):
        return _LONG_LOGS_LINE_PREFIX, ""
    call, peer, *_ = *line.split(), "", ""
    return call, peer


def _step_ends_fault(step: Step, fault: Step) -> bool:
    """Return whether a step ends an earlier fault."""
    call, target = _parse_call_and_peer(step.text)
    fault_call, peer = _parse_call_and_peer(fault.text)
    if fault_call not in _FAULTS_ENDED_BY_CALL.get(call, ()):
        return False
    if call == "crash_group":
        return (parts := parse_peer_name(peer)) is not None and str(parts[0]) == target
    return call in ("heal", "partition") or peer in (target, "")


def _annotate_steps(calls: Sequence[Step], cleanup: int) -> list[Step]:
    """Return `calls` with each step marked: whether it belongs to a churn or to the cleanup (from the index `cleanup`
    on), whether it is a fault, and until when that fault lasted. A fault that only the cleanup ends counts as never
    ending."""
    steps = list(_nest_steps_under_episodes(calls))
    steps[cleanup:] = [replace(step, is_cleanup=True) for step in steps[cleanup:]]
    lasting: list[int] = []
    for position, step in enumerate(steps[:cleanup]):
        call, _ = _parse_call_and_peer(step.text)
        for earlier in [earlier for earlier in lasting if _step_ends_fault(step, steps[earlier])]:
            steps[earlier] = replace(steps[earlier], until_ms=step.time_ms)
            lasting.remove(earlier)
        if call in (*_LINK_FAULT_CALLS, *_DISK_FAULT_CALLS, *_DATA_LOSS_CALLS, "pause"):
            steps[position] = replace(step, is_fault=True, until_ms=MAX_TIMESTAMP_MS)
            lasting.append(position)
        elif step.text.startswith(_SWEEP_LINE_PREFIX):
            steps[position] = replace(step, is_swept=True)
        elif call in _PROCESS_FAULT_CALLS and not step.text.endswith(_NOT_REACHED_SUFFIX):
            steps[position] = replace(step, is_fault=True)
    return steps


def _nest_steps_under_episodes(calls: Sequence[Step]) -> Iterator[Step]:
    """Number the episodes of each churn, and put the calls that it makes below them."""
    churn: Step | None = None
    episodes = 0
    for step in calls:
        if step.text.startswith(_CHURN_LINE_PREFIX):
            churn, episodes = step, 0
            yield step
        # The calls of a churn come from its line of the test, or from its own tasks, which have none.
        elif churn is None or step.source not in ("", churn.source):
            yield step
        elif step.text.startswith(_EPISODE_LINE_PREFIX):
            episodes += 1
            yield replace(
                step, text=f"episode {episodes}, {step.text.removeprefix(_EPISODE_LINE_PREFIX)}", source="", depth=1
            )
        elif step.text.startswith(_FINAL_CHECKS_LINE_PREFIX):
            churn = None
            yield replace(step, text="final checks", source="", depth=1)
        else:
            yield replace(step, source="", depth=2)
