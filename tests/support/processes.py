"""Find the descendants of a process."""

from __future__ import annotations

from pathlib import Path


def youngest(pid: int) -> set[int]:
    """The descendants of a process, itself included, that have no children."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return set().union(*(youngest(int(child)) for child in children)) if children else {pid}
