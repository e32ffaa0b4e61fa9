"""Find the descendants of a process."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path


def children(pid: int) -> set[int]:
    """The processes that any thread of this one has started, and that it has not waited for."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has just ended
            if int((process / "stat").read_bytes().rpartition(b")")[2].split()[1]) == pid:
                found.add(int(process.name))
    return found


def youngest(pid: int) -> set[int]:
    """The descendants of a process, itself included, that have no children."""
    below = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return set().union(*(youngest(int(child)) for child in below)) if below else {pid}
