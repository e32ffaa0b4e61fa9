"""The steps that a page makes of a fault log."""

import inspect

import pytest

from shardkv.tools.common.failed_test import FailedTest
from shardkv.tools.common.failure_page import FailureMoment, page_with_failure
from shardkv.tools.common.page import Page
from shardkv.tools.testkit.harness.fault_log import TimedLines
from shardkv.tools.testkit.harness.scenario import page_steps_from_fault_log


def card_after(*calls, source="test_a.py:1"):
    """The text of the failure's card after these calls, one per second. A call is a line, or a line and its place."""
    lines = TimedLines()
    for call in calls:
        lines.append(call if isinstance(call, str) else call[0])
    lines.times_ms = [1000 * second for second in range(len(calls))]
    lines.sources = ["" if isinstance(call, str) else call[1] for call in calls]
    test = FailedTest("test_a", "AssertionError", "wrong", "pytest", source)
    return (
        page_with_failure(Page("", []), test, "", page_steps_from_fault_log(lines), FailureMoment(1000 * len(calls)))
        .incidents[0]
        .text
    )


@pytest.mark.parametrize(
    ("calls", "text"),
    [
        (["heal", "crash_at a save.done (not reached)"], "No fault was recorded before it."),
        (["isolate a", "slow_disk b by 1 s", "heal"], "In force: slow_disk b by 1 s."),
        (["partition a | b", "isolate c", "partition b | c"], "In force: isolate c; partition b | c."),
        (["pause a", "pause b", "disk_full a", "resume a", "heal_disk b"], "In force: pause b; disk_full a."),
        (["the logs of group 0 are long"], "In force: the logs of group 0 are long."),
        (["pause server-1-0", "pause server-2-0", "crash_group 1"], "In force: pause server-2-0."),
        (["isolate a", "slow_disk a by 1 s", "wipe b", "remove_peer a"], "In force: wipe b."),
        (["the sweep: a crashes", "pause b"], "From the sweep: a crashes. In force: pause b."),
        (
            ["the logs of group 0 are long", "heal_disk a", "kill a", "start a"],
            "None of the test's faults was in force. The last one, 2.000 s earlier: kill a.",
        ),
    ],
)
def test_only_faults_that_have_not_ended_are_in_force(calls, text):
    assert card_after(*calls) == text


def test_a_call_of_another_task_does_not_end_an_episode():
    churn = [(line, "test_a.py:1") for line in ("churn of group 0 with seed 1", "churn: a lost disk", "churn: a vote")]
    text = card_after(*churn, ("pause b", "test_a.py:7"))
    assert text == "In the churn's episode 2, a vote. In force: pause b (test_a.py:7)."


def test_a_failure_after_a_churn_is_in_none_of_its_episodes():
    churn = [(line, "test_a.py:1") for line in ("churn of group 0", "churn: a lost disk", "the workload ends")]
    assert card_after(*churn).startswith("In the churn's final checks.")
    assert card_after(*churn, source="test_a.py:2") == "No fault was recorded before it."


def test_a_call_is_recorded_with_the_line_of_the_test():
    lines = TimedLines()
    lines.append("heal")
    assert lines.sources == [f"test_scenario.py:{inspect.currentframe().f_lineno - 1}"]
