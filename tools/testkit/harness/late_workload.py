"""Notice a workload that has begun only after the test's faults were over, as can happen with `nursery.start_soon`.

The faults cannot wait for such a workload instead: those of links are not async, and a workload cannot begin while a
group has no majority.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from shardkv.tools.testkit.harness.fault_log import FaultLog
from shardkv.tools.testkit.harness.scenario import FAULT_CALLS

_REPAIR_CALLS = ("start", "resume", "heal", "heal_disk", "replace")


class LateWorkloadCheck:
    """A check that a workload meets a fault, if another task has caused faults while the workload was starting. One
    fault is enough, because a task that causes faults all the time is ordinary.

    Create it in the workload's task, right after the workload's step was added to `faults`.
    """

    def __init__(self, faults: FaultLog) -> None:
        self._faults = faults
        self._task = trio.lowlevel.current_task()
        self._ancestors = _ancestors_of(self._task)
        ends = (index for index, step in enumerate(faults.steps) if step.call == "final_checks")
        self._end_of_earlier_workload = max(ends, default=0)
        self._first = len(faults.steps)
        """The index of the first step that can have overlapped the workload's start."""
        if self._first > 1 and (before := faults.steps[-2]).call in _REPAIR_CALLS and not before.end_ms:
            self._first -= 2  # a simulated kill and start can both come before a new task's first turn
        self._first_in_block: int | None = None

    def note_beginning(self, has_unlogged_fault: Callable[[], bool], *, has_fault: bool) -> None:
        """Note that the workload's start is over, and whether a fault is in force. Only the first call counts."""
        if self._first_in_block is None:
            self._first_in_block, self._has_unlogged_fault = len(self._faults.steps), has_unlogged_fault
            self._faults.has_workload_met_fault |= has_fault

    def report(self) -> None:
        """At the workload's end, make it a mistake of the test if the workload has come too late for all faults."""
        log = self._faults
        faults = [index for index, step in enumerate(log.steps) if step.call in FAULT_CALLS]
        assert self._first_in_block is not None
        log.has_workload_met_fault |= self._has_unlogged_fault() or any(one >= self._first_in_block for one in faults)
        if not faults or (last := faults[-1]) < self._end_of_earlier_workload:
            return
        culprit = log.callers.get(last)
        if last < self._first and not any(
            self._is_telling_repair(index, culprit) for index in range(self._first, self._first_in_block)
        ):
            return
        text = (
            f"the workload has met no fault: `{log.steps[last].text}` was over before the workload had begun. "
            "Cause faults inside its block. If it runs in the background, start it with "
            "`await nursery.start(...)`, and call `task_status.started()` inside its block."
        )
        # Whether one short workload falls between the faults of another task depends on the seed.
        unreported = iter([text])
        log.checks.append(lambda: [] if log.has_workload_met_fault else list(unreported))

    def _is_telling_repair(self, index: int, culprit: trio.lowlevel.Task | None) -> bool:
        # After `start_soon`, its caller causes the first fault before the workload's task gets a turn, so only the
        # repair overlaps the start. With a fixture's nursery, that caller is no ancestor. A repair by any other task
        # is ordinary: a peer may restart in the background.
        step, caller = self._faults.steps[index], self._faults.callers.get(index)
        has_succeeded = step.end_ms > 0
        may_have_spawned = caller in self._ancestors or (
            caller is not None and caller is culprit and self._task not in (caller, *_ancestors_of(caller))
        )
        return step.call in _REPAIR_CALLS and has_succeeded and may_have_spawned


def _ancestors_of(task: trio.lowlevel.Task) -> list[trio.lowlevel.Task]:
    ancestors = []
    while task.parent_nursery is not None:
        task = task.parent_nursery.parent_task
        ancestors.append(task)
    return ancestors
