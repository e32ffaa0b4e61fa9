"""The table at the end of docs/testing/crash-points.md, made from the failpoints in the code."""

from itertools import groupby
from pathlib import Path

from shardkv.tools.testkit.harness.crash_points import crash_point_descriptions

PAGE = Path(__file__).resolve().parents[2] / "docs/testing/crash-points.md"
HEAD = "| points | the step |\n|---|---|\n"


def page() -> str:
    """The page as it is, with the table as it should be. The points of one step share a row."""
    rows = []
    for what, found in groupby(
        sorted(crash_point_descriptions().items(), key=_step), key=lambda point: point[1].partition(": ")[0]
    ):
        first, *others = (name for name, _ in found)
        names = [first, *(f".{name.rpartition('.')[2]}" for name in others)]
        rows.append(f"| {', '.join(f'`{name}`' for name in names)} | {what} |\n")
    return PAGE.read_text(encoding="utf-8").partition(HEAD)[0] + HEAD + "".join(rows)


def _step(point: tuple[str, str]) -> tuple[str, str]:
    return point[0].rpartition(".")[0] or point[0], point[0]
