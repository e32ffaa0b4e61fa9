"""Make Trio's scheduler deterministic, and check that Trio has the private names that the simulators use.

Trio has no public way to seed its scheduler, to stop a task from outside, or to give tasks different clocks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from operator import attrgetter
from random import Random
from typing import Any

import trio

TRIO_PRIVATE_NAMES = (
    # the order of tasks
    "_run._ALLOW_DETERMINISTIC_SCHEDULING",
    "_run._r",
    # pausing and ending a host's tasks, and saying where they wait
    "_run.GLOBAL_RUN_CONTEXT",
    "_run.Task._abort_func",
    "_run.Task._attempt_abort",
    "_run.Task._counter",
    "_run.Task._next_send",
    "_run.Task._next_send_fn",
    # the clocks of hosts
    "_run.CancelScope._cancel_status",
    "_run.CancelScope._registered_deadline",
    "_run.CancelStatus._children",
    "_run.CancelStatus._tasks",
    "_run.Deadlines._heap",
    "_run.Deadlines.add",
    "_run.Deadlines.expire",
    "_run.Deadlines.next_deadline",
    "_run.Deadlines.remove",
    "_run.Runner.deadlines",
)
"""The private names under `trio._core` that the simulators use."""


class UnknownTrio(RuntimeError):
    """The installed release of Trio lacks one of the private names."""


def require_trio_private_names(*names: str) -> None:
    """Raise `UnknownTrio` if `trio._core` lacks one of these dotted names. Otherwise its first use would raise an
    `AttributeError` in the middle of a simulation, which would look like a failure of the test."""
    for name in names:
        try:
            attrgetter(f"_core.{name}")(trio)
        except AttributeError:
            raise UnknownTrio(
                f"shardkv cannot simulate with Trio {trio.__version__} (it has no trio._core.{name}): "
                "install an older Trio or a newer shardkv"
            ) from None


@contextmanager
def seeded_scheduler(seed: int) -> Iterator[Random]:
    """Make `seed` determine the order in which Trio runs ready tasks during the block, and restore Trio's scheduler
    afterwards. Yield the scheduler's random generator. Raises `UnknownTrio`."""
    require_trio_private_names(*TRIO_PRIVATE_NAMES)
    run: Any = trio._core._run
    was_deterministic, state = run._ALLOW_DETERMINISTIC_SCHEDULING, run._r.getstate()
    run._ALLOW_DETERMINISTIC_SCHEDULING = True
    run._r.seed(seed)
    try:
        yield run._r
    finally:
        run._ALLOW_DETERMINISTIC_SCHEDULING = was_deterministic
        run._r.setstate(state)
