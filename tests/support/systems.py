"""What differs between Linux and macOS, for tests that run on both."""

import fcntl
import mmap
import os
import sys
import time
from collections.abc import Callable

import pytest

LMDB_PAGE_BYTES = 16 << 10 if "macos_imitation" in sys.modules else mmap.PAGESIZE
BOOT_CLOCK = time.CLOCK_BOOTTIME if sys.platform == "linux" else time.CLOCK_MONOTONIC
"""The clock that counts while the machine is suspended."""


def before_each_sync(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    """Call `action` before each system call that makes a file durable. If it raises, that call fails."""
    real_sync, real_control = os.fsync, fcntl.fcntl

    def sync(descriptor: int) -> None:
        action()
        real_sync(descriptor)

    def control(descriptor: int, command: int, *argument: int) -> int:
        if sys.platform == "darwin" and command == fcntl.F_FULLFSYNC:
            action()
        return real_control(descriptor, command, *argument)

    if sys.platform == "darwin":
        monkeypatch.setattr(fcntl, "fcntl", control)
    else:
        monkeypatch.setattr(os, "fsync", sync)
