"""Turn the fault log of a test into the record of its scenario, which the report and the page show.

A line of the fault log begins with the name of the call, and goes on with its peer if it has one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from shardkv.places import split_name
from shardkv.tools.common.cleanup_steps import first_cleanup_step
from shardkv.tools.common.failed_test import FailedTest, Step
from shardkv.tools.inspect.cluster.scenario_record import (
    ERROR,
    LAST_MS,
    ORDERED,
    PLANNED,
    UNEXPLAINED,
    FailedCheck,
    KnownExit,
    ScenarioRecord,
)
from shardkv.tools.testkit.audit.results import AuditResults
from shardkv.tools.testkit.harness.fault_log import FaultLog, TimedLines
from shardkv.tools.testkit.harness.peer_exits import PeerExit

_OF_LINKS = ("isolate", "partition", "cut_one_way", "slow_link")
_LONG_LOGS = "the logs of group "
"""The start of the fault log's line for a churn's long-log fault, which affects all disks of a group. They are healed
together."""
_OF_DISKS = ("slow_disk", "disk_full", "disk_error", _LONG_LOGS)
_OF_PROCESSES = ("kill", "stop", "power_cut", "crash_group", "crash_at")
_OF_DATA = ("wipe", "damage")
_ENDS = {
    "heal": _OF_LINKS,
    "partition": ("partition",),
    "heal_disk": _OF_DISKS,
    "replace": (*_OF_DISKS, *_OF_DATA),
    "remove_peer": (*_OF_DISKS, *_OF_DATA, "isolate", "pause"),
    "start": ("pause", "damage"),
    **dict.fromkeys(("resume", "kill", "stop", "power_cut", "crash_group"), ("pause",)),
}
"""The lasting faults that each call ends, as far as they concern its peer or group."""
_CHURN, _EPISODE, _FINAL_CHECKS = "churn of group ", "churn: ", "the workload ends"
_SWEEP, _NOT_REACHED = "the sweep: ", "(not reached)"
_ENDED_WITH, _DIES = "it ended with ", "dies of a bug: "


def complete_record(
    record: ScenarioRecord, faults: FaultLog, exits: Sequence[PeerExit], audit: AuditResults | None
) -> ScenarioRecord:
    """Add the test's calls, the `exits` that it has not ordered, and all failed checks to a record."""
    steps = [Step(*call) for call in zip(faults.lines.times_ms, faults.lines, faults.lines.sources, strict=True)]
    checks = [FailedCheck(*operation) for operation in faults.events]
    for end in (end for end in exits if end.traceback):
        checks.append(FailedCheck(end.time_ms, end.peer, f"{_DIES}{end.why.removeprefix(_ENDED_WITH)}"))
    for (peer, difference), time_ms in audit.failures.items() if audit else ():
        checks.append(FailedCheck(time_ms, peer, f"fails its audit: {difference}"))
    wipes = [step for step in steps if _call_and_peer(step.text)[0] == "wipe"]
    return replace(
        record,
        steps=steps,
        exits=[*faults.kills, *map(_known_exit, exits)],
        wipes=[
            KnownExit(round(step.time_ms), _call_and_peer(step.text)[1], "loses its disk", ORDERED) for step in wipes
        ],
        checks=checks,
    )


def with_failure(record: ScenarioRecord, failure: FailedTest, cleanup: int) -> ScenarioRecord:
    """Add the test's error to its record, mark the checks that the error quotes, and prepare the steps for the page.
    `cleanup` is the index of the first step after the error was raised."""

    def is_quoted(check: FailedCheck) -> bool:
        # The text is a label, a colon, and what is wrong. That of an operation ends with a time, which the error lacks.
        quote = check.text.partition(": ")[2].partition("(sent at")[0].partition("\n")[0].strip()
        is_its_death = check.text.startswith(_DIES) and format_bug_exit(check.who) in failure.message
        return is_its_death or quote in f"{failure.error}: {failure.message}"

    checks = [replace(check, is_cause=is_quoted(check)) for check in record.checks]
    return replace(record, failure=failure, checks=checks, steps=_explained(record.steps, cleanup))


def format_bug_exit(peer: str, traceback: str = "") -> str:
    """Return the error of a test whose peer has died of a bug."""
    return f"{peer} died of a bug:\n{traceback}"


def steps_of(lines: TimedLines, errors: Sequence[BaseException] = ()) -> list[Step]:
    """Return the lines of a fault log as the steps of a page. The test has failed with the `errors`."""
    calls = [Step(*call) for call in zip(lines.times_ms, lines, lines.sources, strict=True)]
    return _explained(calls, first_cleanup_step(lines, errors))


def _known_exit(end: PeerExit) -> KnownExit:
    if end.is_planned:
        return KnownExit(end.time_ms, end.peer, end.why, PLANNED)
    return KnownExit(end.time_ms, end.peer, end.why, ERROR if end.why.startswith(_ENDED_WITH) else UNEXPLAINED)


def _call_and_peer(line: str) -> tuple[str, str]:
    if line.startswith(_LONG_LOGS):
        return _LONG_LOGS, ""
    call, peer, *_ = *line.split(), "", ""
    return call, peer


def _ends(step: Step, fault: Step) -> bool:
    """Return whether a step ends an earlier fault."""
    call, target = _call_and_peer(step.text)
    fault_call, peer = _call_and_peer(fault.text)
    if fault_call not in _ENDS.get(call, ()):
        return False
    if call == "crash_group":
        return (parts := split_name(peer)) is not None and str(parts[0]) == target
    return call in ("heal", "partition") or peer in (target, "")


def _explained(calls: Sequence[Step], cleanup: int) -> list[Step]:
    """Return `calls` with each step marked: whether it belongs to a churn or to the cleanup (from the index `cleanup`
    on), whether it is a fault, and until when that fault lasted. A fault that only the cleanup ends counts as never
    ending."""
    steps = list(_with_depths(calls))
    steps[cleanup:] = [replace(step, is_cleanup=True) for step in steps[cleanup:]]
    lasting: list[int] = []
    for position, step in enumerate(steps[:cleanup]):
        call, _ = _call_and_peer(step.text)
        for earlier in [earlier for earlier in lasting if _ends(step, steps[earlier])]:
            steps[earlier] = replace(steps[earlier], until_ms=step.time_ms)
            lasting.remove(earlier)
        if call in (*_OF_LINKS, *_OF_DISKS, *_OF_DATA, "pause"):
            steps[position] = replace(step, is_fault=True, until_ms=LAST_MS)
            lasting.append(position)
        elif step.text.startswith(_SWEEP):
            steps[position] = replace(step, is_swept=True)
        elif call in _OF_PROCESSES and not step.text.endswith(_NOT_REACHED):
            steps[position] = replace(step, is_fault=True)
    return steps


def _with_depths(calls: Sequence[Step]) -> Iterator[Step]:
    """Number the episodes of each churn, and put the calls that it makes below them."""
    churn: Step | None = None
    episodes = 0
    for step in calls:
        if step.text.startswith(_CHURN):
            churn, episodes = step, 0
            yield step
        # The calls of a churn come from its line of the test, or from its own tasks, which have none.
        elif churn is None or step.source not in ("", churn.source):
            yield step
        elif step.text.startswith(_EPISODE):
            episodes += 1
            yield replace(step, text=f"episode {episodes}, {step.text.removeprefix(_EPISODE)}", source="", depth=1)
        elif step.text.startswith(_FINAL_CHECKS):
            churn = None
            yield replace(step, text="final checks", source="", depth=1)
        else:
            yield replace(step, source="", depth=2)
