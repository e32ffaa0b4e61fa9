"""Turn the fault log of a test into the record of its scenario, which the report and the page show."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from shardkv.tools.cluster.peer_failures import has_given_up_a_slow_disk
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
from shardkv.tools.testkit.harness.fault_log import EPISODE_LINE_PREFIX, FaultLog
from shardkv.tools.testkit.harness.peer_exits import PeerExit

_LINK_FAULT_CALLS = ("isolate", "partition", "cut_one_way", "slow_link")
_DISK_FAULT_CALLS = ("slow_disk", "disk_full", "disk_error", "long_logs")
_PROCESS_FAULT_CALLS = ("kill", "stop", "power_cut", "crash_group", "crash_at")
_DATA_LOSS_CALLS = ("wipe", "damage")
FAULT_CALLS = (*_LINK_FAULT_CALLS, *_DISK_FAULT_CALLS, *_PROCESS_FAULT_CALLS, *_DATA_LOSS_CALLS, "pause")
"""The calls of a cluster that cause a fault."""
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
_EXIT_ERROR_PREFIX, _BUG_EXIT_PREFIX = "it ended with ", "dies of a bug: "


def add_calls_and_exits_to_record(
    record: ScenarioRecord, faults: FaultLog, exits: Sequence[PeerExit], audit: AuditResults | None
) -> ScenarioRecord:
    """Add the test's calls, the `exits` that it has not ordered, and all failed checks to a record."""
    checks = [FailedCheck(*operation) for operation in faults.events]
    for end in (end for end in exits if end.traceback):
        checks.append(
            FailedCheck(end.time_ms, end.peer, f"{_BUG_EXIT_PREFIX}{end.why.removeprefix(_EXIT_ERROR_PREFIX)}")
        )
    for (peer, difference), time_ms in audit.failures.items() if audit else ():
        checks.append(FailedCheck(time_ms, peer, f"fails its audit: {difference}"))
    wipes = [(round(step.time_ms), peer) for step in faults.steps if step.call == "wipe" for peer in step.peers]
    return replace(
        record,
        steps=list(faults.steps),
        exits=[*faults.kills, *map(_classify_peer_exit, exits)],
        wipes=[KnownExit(time_ms, peer, "loses its disk", EXIT_BY_TEST_STEP) for time_ms, peer in wipes],
        checks=checks,
    )


def add_failure_to_record(record: ScenarioRecord, failure: FailedTest, cleanup: int, error_ms: float) -> ScenarioRecord:
    """Add the test's error to its record, mark the checks that the error quotes, and prepare the steps for the page.
    `cleanup` is the index of the first step after the error, which was first seen at `error_ms`."""

    def is_quoted(check: FailedCheck) -> bool:
        # The text is a label, a colon, and what is wrong. That of an operation ends with a time, which the error lacks.
        quote = check.text.partition(": ")[2].partition("(sent at")[0].partition("\n")[0].strip()
        is_its_death = check.text.startswith(_BUG_EXIT_PREFIX) and format_bug_exit(check.who) in failure.message
        return is_its_death or quote in f"{failure.error}: {failure.message}"

    checks = [replace(check, is_cause=is_quoted(check)) for check in record.checks]
    steps = annotate_steps(record.steps, cleanup)
    return replace(record, failure=failure, checks=checks, steps=steps, error_ms=round(error_ms))


def format_bug_exit(peer: str, traceback: str = "") -> str:
    """Return the error of a test whose peer has died of a bug."""
    return f"{peer} died of a bug:\n{traceback}"


def judge_peer_exits(faults: FaultLog, exits: Sequence[PeerExit]) -> None:
    """Record the `exits` that no call of the test explains. A bug or an error fails the test. Any other exit is a
    remark, because a test can also send signals and run commands on purpose."""
    for end in exits:
        if end.is_planned or faults.has_call(end.peer, "expect_fault"):
            continue
        text = f"{end.peer} went down without a call of the cluster: {end.why}"
        is_stalled = has_given_up_a_slow_disk(end.why)
        if end.traceback:
            faults.missed.append(format_bug_exit(end.peer, end.traceback))
        # A call explains only the error that it causes, and no other that the same peer meets later.
        elif (
            end.has_met_disk_error
            or faults.has_damaged(end.peer, end.why)
            or (is_stalled and faults.has_call(end.peer, "slow_disk"))
        ):
            continue
        elif end.is_error and not is_stalled:
            faults.missed.append(f"{text}\n{format_expect_fault_hint(end.peer)}")
        else:
            faults.remarks.append(text)


def format_expect_fault_hint(peer: str) -> str:
    """Say how a test declares a fault of `peer` that it causes by hand."""
    return f"If the test causes that on purpose, call `cluster.expect_fault({peer!r})` first."


def _classify_peer_exit(end: PeerExit) -> KnownExit:
    if end.is_planned:
        return KnownExit(end.time_ms, end.peer, end.why, EXIT_AT_CRASH_POINT)
    return KnownExit(
        end.time_ms, end.peer, end.why, EXIT_BY_ERROR if end.why.startswith(_EXIT_ERROR_PREFIX) else EXIT_UNEXPLAINED
    )


def _step_ends_fault(step: Step, fault: Step) -> bool:
    """Return whether a step ends an earlier fault."""
    is_its_target = step.call in ("heal", "partition") or any(peer in fault.peers for peer in step.peers)
    return is_its_target and fault.call in _FAULTS_ENDED_BY_CALL.get(step.call, ())


def annotate_steps(calls: Sequence[Step], cleanup: int) -> list[Step]:
    """Return `calls` with each step marked: whether it belongs to a churn or to the cleanup (from the index `cleanup`
    on), whether it is a fault, and until when that fault lasted. A fault that only the cleanup ends counts as never
    ending."""
    steps = list(_nest_steps_under_episodes(calls))
    steps[cleanup:] = [replace(step, is_cleanup=True) for step in steps[cleanup:]]
    lasting: list[int] = []
    for position, step in enumerate(steps[:cleanup]):
        for earlier in [earlier for earlier in lasting if _step_ends_fault(step, steps[earlier])]:
            steps[earlier] = replace(steps[earlier], until_ms=step.time_ms)
            lasting.remove(earlier)
        if step.call in (*_LINK_FAULT_CALLS, *_DISK_FAULT_CALLS, *_DATA_LOSS_CALLS, "pause"):
            steps[position] = replace(step, is_fault=True, until_ms=MAX_TIMESTAMP_MS)
            lasting.append(position)
        elif step.call == "sweep":
            steps[position] = replace(step, is_swept=True)
        elif step.call in _PROCESS_FAULT_CALLS:
            steps[position] = replace(step, is_fault=True)
    return steps


def _nest_steps_under_episodes(calls: Sequence[Step]) -> Iterator[Step]:
    """Number the episodes of each churn, and put the calls that it makes below them."""
    churn: Step | None = None
    episodes = 0
    for step in calls:
        if step.call == "churn":
            churn, episodes = step, 0
            yield step
        # The calls of a churn come from its line of the test, or from its own tasks, which have none.
        elif churn is None or step.source not in ("", churn.source):
            yield step
        elif step.call == "episode":
            episodes += 1
            yield replace(
                step, text=f"episode {episodes}, {step.text.removeprefix(EPISODE_LINE_PREFIX)}", source="", depth=1
            )
        elif step.call == "final_checks":
            churn = None
            yield replace(step, text="final checks", source="", depth=1)
        else:
            yield replace(step, source="", depth=2)
