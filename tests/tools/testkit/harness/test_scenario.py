"""The steps that a page makes of a fault log."""

import inspect
from dataclasses import replace

import pytest
import trio
import trio.testing

from shardkv.tools.common.cleanup_steps import first_cleanup_step
from shardkv.tools.common.failed_test import FailedTest, Step
from shardkv.tools.common.failure_page import FailureMoment, page_with_failure, step_lanes
from shardkv.tools.common.page import Axis, Page
from shardkv.tools.testkit.harness.fault_log import FaultLog
from shardkv.tools.testkit.harness.scenario import annotate_steps


def step(words, source=""):
    """The step for a call and its peers, such as "kill a"."""
    call, *peers = words.split()
    return Step(0, words, source, call=call, peers=peers)


def card_after(*calls, source="test_a.py:1", callers=()):
    """The text of the failure's card after these calls, one per second. A call is a step, or the words of one."""
    steps = [replace(step(call) if isinstance(call, str) else call, time_ms=1000 * n) for n, call in enumerate(calls)]
    test = FailedTest("test_a", "AssertionError", "wrong", "pytest", source, callers=dict.fromkeys(callers, "code"))
    moment = FailureMoment(1000 * len(calls))
    return page_with_failure(Page("", []), test, "", annotate_steps(steps, len(steps)), moment).incidents[0].text


@pytest.mark.parametrize(
    ("calls", "text"),
    [
        (["heal"], "No fault was recorded before it."),
        (["isolate a", "slow_disk b", "heal"], "In force: slow_disk b."),
        (["partition a b", "isolate c", "partition b c"], "In force: isolate c; partition b c."),
        (["pause a", "pause b", "disk_full a", "resume a", "heal_disk b"], "In force: pause b; disk_full a."),
        (["long_logs a b", "heal_disk c"], "In force: long_logs a b."),
        (["pause a", "pause c", "crash_group a b"], "In force: pause c."),
        (["isolate a", "slow_disk a", "wipe b", "remove_peer a"], "In force: wipe b."),
        ([Step(0, "the sweep: a crashes", call="sweep"), "pause b"], "From the sweep: a crashes. In force: pause b."),
        ([Step(0, "a freezes", call="pause", peers=["a"]), Step(0, "resume a")], "In force: a freezes."),
        (
            ["long_logs a b", "heal_disk a", "kill a", "start a"],
            "None of the test's faults was in force. The last one, 2.000 s earlier: kill a.",
        ),
    ],
)
def test_only_faults_that_have_not_ended_are_in_force(calls, text):
    assert card_after(*calls) == text


def test_a_crash_point_that_was_not_reached_is_no_fault():
    faults = FaultLog()
    faults.mark_not_reached(faults.add("crash_at", "crash_at a save.done", "a"))
    assert faults.steps[0].text == "crash_at a save.done (not reached)"
    assert card_after(*faults.steps) == "No fault was recorded before it."


CHURN = [step("churn", "test_a.py:1"), Step(0, "churn: a lost disk", "test_a.py:1", call="episode")]


def test_a_call_of_another_task_does_not_end_an_episode():
    text = card_after(*CHURN, replace(CHURN[1], text="churn: a vote"), step("pause b", "test_a.py:7"))
    assert text == "In the churn's episode 2, a vote. In force: pause b (test_a.py:7)."


def test_a_failure_after_a_churn_is_in_none_of_its_episodes():
    churn = [*CHURN, step("final_checks", "test_a.py:1")]
    assert card_after(*churn).startswith("In the churn's final checks.")
    assert card_after(*churn, source="hooks.py:9", callers=["test_a.py:1"]).startswith("In the churn's final checks.")
    assert card_after(*churn, source="test_a.py:2") == "No fault was recorded before it."


def test_a_call_is_recorded_with_the_line_of_the_test():
    faults = FaultLog()
    faults.add("heal", "heal")
    assert faults.steps[0].source == f"test_scenario.py:{inspect.currentframe().f_lineno - 1}"


def test_a_bar_names_its_file_and_only_that_of_a_fault_outlasts_its_call():
    kill = Step(1000, "kill a", "helpers.py:42", is_fault=True, end_ms=1100)
    (lane,) = step_lanes([kill, Step(2000, "start a", "helpers.py:43", end_ms=2500)], Axis(0.0, 9.0))
    bars = [(span.begin, span.end, span.label) for span in lane.spans]
    assert bars == [(1, 2, "helpers.py:42: kill a"), (2, 2.5, "helpers.py:43: start a")]


@pytest.mark.parametrize("fails", ["the body", "a task"])
def test_the_cleanup_of_a_task_that_an_error_has_cancelled_comes_after_the_error(fails):
    faults, error = FaultLog(), ValueError()

    async def keep_down():
        faults.add("kill", "kill a", "a")
        try:
            await trio.sleep_forever()
        finally:
            faults.add("start", "start a", "a")

    async def fail():
        await trio.testing.wait_all_tasks_blocked()
        raise error

    async def main():
        body, task = (fail, keep_down) if fails == "the body" else (keep_down, fail)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(task)
            await body()

    with pytest.raises(ExceptionGroup):
        trio.run(main)
    assert first_cleanup_step(faults.steps, [error], float("inf")) == (1, faults.steps[1].time_ms)
