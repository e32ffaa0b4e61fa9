"""State that a forked process must not take over from its parent.

C code, such as uWSGI, forks without the hooks of `os.register_at_fork`. So this state is found by the process id, and
the hook only makes a child let go of its parent's files earlier than at its first call. There is no lock (see the rule
of `shardkv.client.loop`).

By that first call, the child may have closed the descriptors that it inherited, and opened its own files under the same
numbers. So whoever lets go of a descriptor must first check that it is still the same file (`file_identity`).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from os import getpid  # not looked up each time: a test that patches it must not end the locks of a store
from typing import Any

_values_by_pid: dict[int, dict[ProcessLocal[Any], Any]] = {getpid(): {}}


class ProcessLocal[T]:
    """A value for each process.

    Call the object to get this process's value, which `make` creates on first use. If threads race, an extra result of
    `make` is discarded. A forked child calls `leave` with its parent's value, to release it.
    """

    def __init__(self, make: Callable[[], T], leave: Callable[[T], object] = id) -> None:
        self._make, self.leave = make, leave

    def __call__(self) -> T:
        values = reset_if_forked()
        value: T = values[self] if self in values else values.setdefault(self, self._make())
        return value


def file_identity(descriptor: int) -> tuple[int, int] | None:
    """Return the device and the inode of an open file or socket, or None if the descriptor is closed."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def reset_if_forked() -> dict[ProcessLocal[Any], Any]:
    """Return this process's values of all `ProcessLocal` objects. In a newly forked child, first release the parent's
    values."""
    if (process := getpid()) not in _values_by_pid:
        # Trio would hand its next job to an idle thread of the parent. Only its own hook prevents that, by this private
        # name.
        getattr(sys.modules.get("trio._core._thread_cache"), "clear_worker_threads", int)()
        for parent in _values_by_pid.copy().keys() - {process}:
            for local, value in _values_by_pid.pop(parent, {}).items():
                local.leave(value)
        _values_by_pid.setdefault(process, {})
    return _values_by_pid[process]


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=reset_if_forked)
