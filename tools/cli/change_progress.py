"""The text that shows the progress of a running configuration change, built from the controllers' status."""

from __future__ import annotations

from typing import Any

PROGRESS_BAR_WIDTH = 20


def moving_shard_lines(status: dict[str, Any]) -> list[str]:
    """Return a line for each moving shard in `status`, with its phase, the bytes copied, and the step that it is
    waiting for."""
    parts: dict[int, list[str]] = {}
    for shard, phase, copied, size, *_ in status["copies"]:
        parts[shard] = [f"{phase}, {_format_part_of_total_mb(copied, size)} copied"]
    for shard, step, gid, age in status["steps"]:
        parts.setdefault(shard, []).append(f"{step} at group {gid} for {age:.1f} s")
    return [f"  shard {shard}: {'; '.join(texts)}" for shard, texts in sorted(parts.items())]


def progress_bar(status: dict[str, Any]) -> str:
    """Return a one-line progress bar for the bytes copied of all shards whose move has begun, or "" if there are no
    bytes to show."""
    copies, (moved, moved_bytes) = status["copies"], status["moved"]
    copied, size = (moved_bytes + sum(row[column] for row in copies) for column in (2, 3))
    if not size:
        return ""
    phases = [row[1] for row in copies] + ["moved"] * moved
    counts = ", ".join(f"{phases.count(phase)} {phase}" for phase in sorted(set(phases)))
    return (
        f"[{'#' * (PROGRESS_BAR_WIDTH * copied // size):<{PROGRESS_BAR_WIDTH}}] "
        f"{_format_part_of_total_mb(copied, size)}, shards: "
        f"{counts}"
    )


def _format_part_of_total_mb(part: int, whole: int) -> str:
    return f"{part / 1e6:,.1f} of {whole / 1e6:,.1f} MB"
