"""The CPU time of this process and of all that descend from it, including those that nobody waits for.

`os.times()` counts a child only once its parent has waited for it, so it misses detached peers and the children of a
fork server. Linux's task clock, from perf_event_open(2), is inherited by every new thread and process, and a read sums
over the living and the dead.
"""

import ctypes
import os
import platform
import struct
import sys

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
"""The number of the system call, for which the C library has no function."""

TYPE_SOFTWARE = 1
COUNT_TASK_CLOCK = 1
INHERIT = 1 << 1
EXCLUDE_KERNEL = 1 << 5
"""Without this flag, only root may open a counter. The task clock counts the time in the kernel all the same."""
CLOSE_ON_EXEC = 8
ATTRIBUTES_SIZE = 64

_read = os.read  # some tests replace it


class TaskClock:
    """Counts from its creation. Raises `OSError` where there is no such clock, as on macOS and in most containers."""

    def __init__(self) -> None:
        if sys.platform != "linux" or platform.machine() not in PERF_EVENT_OPEN:
            raise OSError(f"no task clock is known for {sys.platform} on {platform.machine()}")
        attributes = struct.pack(
            "IIQQQQQ", TYPE_SOFTWARE, ATTRIBUTES_SIZE, COUNT_TASK_CLOCK, 0, 0, 0, INHERIT | EXCLUDE_KERNEL
        ).ljust(ATTRIBUTES_SIZE, b"\0")
        this_process, any_core, no_group = ctypes.c_long(0), ctypes.c_long(-1), ctypes.c_long(-1)
        self._descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(
            PERF_EVENT_OPEN[platform.machine()],
            attributes,
            this_process,
            any_core,
            no_group,
            ctypes.c_ulong(CLOSE_ON_EXEC),
        )
        if self._descriptor < 0:
            raise OSError(ctypes.get_errno(), f"perf_event_open: {os.strerror(ctypes.get_errno())}")

    def seconds(self) -> float:
        return int.from_bytes(_read(self._descriptor, 8), sys.byteorder) / 1e9
