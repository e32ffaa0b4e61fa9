"""Find the descendants of a process, and see its end."""

from __future__ import annotations

import psutil


def children(pid: int) -> set[int]:
    """The processes that any thread of this one has started, and that it has not waited for."""
    return {process.pid for process in psutil.process_iter(["ppid"]) if process.info["ppid"] == pid}


def leaf_descendants(pid: int) -> set[int]:
    """The descendants of a process, itself included, that have no children."""
    below = children(pid)
    return set().union(*map(leaf_descendants, below)) if below else {pid}


def has_ended(process: psutil.Process) -> bool:
    """Whether a process has given up all its locks. A zombie may still have a thread that is closing its files."""
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1)
    except psutil.NoSuchProcess:
        return True
