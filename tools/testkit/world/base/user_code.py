"""Helpers that tell the code of the program under test apart from that of Python, libraries and the simulator."""

from __future__ import annotations

import sysconfig
from collections.abc import Iterable, Iterator
from functools import cache
from types import CodeType, FrameType
from typing import NamedTuple

SIMULATOR_PACKAGE = "shardkv.tools.testkit.world"
STDLIB_PATH_PREFIXES = (f"{sysconfig.get_path('stdlib')}/", "<frozen ")
TEST_TOOL_PACKAGES = (__name__.partition(".")[0], "trio", "outcome", "anyio", "pytest", "_pytest", "hypothesis")
"""The packages that run a program under test, and are not part of it."""


def is_in_installed_package(file: str) -> bool:
    """Return whether `file` belongs to a package that pip or the system has installed."""
    return "/site-packages/" in file or "/dist-packages/" in file


@cache
def is_stdlib_or_tool(module: str, file: str) -> bool:
    """Return whether the module named `module`, with the source `file`, is in the standard library or in one of
    `TEST_TOOL_PACKAGES`."""
    return module.partition(".")[0] in TEST_TOOL_PACKAGES or (
        file.startswith(STDLIB_PATH_PREFIXES) and not is_in_installed_package(file)
    )


class SourceLine(NamedTuple):
    """A line of a program. It is shown without its folder, so that traces are the same everywhere."""

    code: CodeType
    number: int

    def __str__(self) -> str:
        return f"{self.code.co_filename.rpartition('/')[2]}:{self.number} ({self.code.co_name})"


def calling_user_line(frame: FrameType | None) -> SourceLine | None:
    """Return the innermost line of the user's program in the call stack of `frame`, or else that of a library, or
    None."""
    return first_user_line(_user_and_library_frames(frame))


def _user_and_library_frames(frame: FrameType | None) -> Iterator[tuple[FrameType, int]]:
    # Stop at `unrolled_run`, which is Trio's loop, because its callers are outside of the world.
    while frame is not None and (code := frame.f_code).co_name != "unrolled_run":
        # Most frames are our own, and Python has to search for a frame's line. Each file call comes here.
        if not is_stdlib_or_tool(frame.f_globals.get("__name__") or "", code.co_filename):
            yield frame, frame.f_lineno
        frame = frame.f_back


def first_user_line(frames: Iterable[tuple[FrameType, int]]) -> SourceLine | None:
    """Return the first of `frames` that is in the user's program, or else the first in a third-party library, or
    None."""
    library = None
    for frame, number in frames:
        code = frame.f_code
        if not is_stdlib_or_tool(frame.f_globals.get("__name__") or "", code.co_filename):
            if not is_in_installed_package(code.co_filename):
                return SourceLine(code, number)
            library = library or SourceLine(code, number)
    return library
