"""Which code is that of the program under test, and which is Python's, a library's or ours."""

from __future__ import annotations

import sysconfig
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import PurePath
from types import CodeType, FrameType
from typing import NamedTuple

SIMULATOR = "shardkv.tools.testkit.world"
STANDARD = (f"{sysconfig.get_path('stdlib')}/", "<frozen ")
TOOLS = (__name__.partition(".")[0], "trio", "outcome", "anyio", "pytest", "_pytest", "hypothesis")
"""Packages that run a program, and are no part of it."""


def is_installed(file: str) -> bool:
    """Whether a file belongs to a package that pip or the system has installed."""
    return "/site-packages/" in file or "/dist-packages/" in file


@cache
def is_stdlib_or_tool(module: str, file: str) -> bool:
    """Whether a module is Python's own, or one of `TOOLS`."""
    return module.partition(".")[0] in TOOLS or (file.startswith(STANDARD) and not is_installed(file))


class SourceLine(NamedTuple):
    """A line of a program. It is shown without its folder, so that traces are the same everywhere."""

    code: CodeType
    number: int

    def __str__(self) -> str:
        return f"{PurePath(self.code.co_filename).name}:{self.number} ({self.code.co_name})"


def calling_line(frame: FrameType | None) -> SourceLine | None:
    """The program's line that has led to this frame. If it has none, that of a library."""
    return first_user_line(_callers(frame))


def _callers(frame: FrameType | None) -> Iterator[tuple[FrameType, int]]:
    while frame is not None and frame.f_code.co_name != "unrolled_run":  # Trio's loop: above it is who runs the world
        yield frame, frame.f_lineno
        frame = frame.f_back


def first_user_line(frames: Iterable[tuple[FrameType, int]]) -> SourceLine | None:
    """The first of these lines that is the program's. If there is none, the first of a library."""
    library = None
    for frame, number in frames:
        code = frame.f_code
        if not is_stdlib_or_tool(frame.f_globals.get("__name__") or "", code.co_filename):
            if not is_installed(code.co_filename):
                return SourceLine(code, number)
            library = library or SourceLine(code, number)
    return library
