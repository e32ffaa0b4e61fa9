"""Helpers that tell the code of the program under test apart from that of Python, libraries and the simulator."""

from __future__ import annotations

import inspect
import linecache
import sys
import sysconfig
from annotationlib import Format
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from textwrap import dedent
from types import CodeType, FrameType, ModuleType
from typing import Any, NamedTuple

SIMULATOR_PACKAGE = "shardkv.tools.testkit.world"
STDLIB_PATH_PREFIXES = (f"{sysconfig.get_path('stdlib')}/", "<frozen ")
TEST_TOOL_PACKAGES = (__name__.partition(".")[0], "trio", "outcome", "anyio", "pytest", "_pytest", "hypothesis")
"""The packages that run a program under test, and are not part of it."""
_TEST_RUNNER_PACKAGES = ("pytest_trio", "_pytest", "pluggy", "threading", "concurrent", "asyncio")
"""The packages that run tests and tasks. The code that has started them has not ordered what they call."""
MAX_EXCERPT_LINE_CHARS = 200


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


def parameters_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of one of the user's functions. Their annotations are not evaluated, because they may name
    what only a type checker imports."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING).parameters


def is_user_code(module_globals: dict[str, Any], file: str) -> bool:
    """Return whether the code in `file`, whose globals are `module_globals`, is the user's: not Python's, a tool's or
    an installed package's."""
    return not (is_stdlib_or_tool(module_globals.get("__name__") or "", file) or is_in_installed_package(file))


def is_user_module(module: object) -> bool:
    """Return whether `module` is a module with a file of the user's code."""
    # Not `vars`, which would make a module of `importlib.util.LazyLoader` load itself.
    space = object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}
    return isinstance(file := space.get("__file__"), str) and is_user_code(space, file)


class SourceLine(NamedTuple):
    """A line of a program. It is shown without its folder, so that traces are the same everywhere."""

    code: CodeType
    number: int

    def __str__(self) -> str:
        return f"{self.place} ({self.code.co_name})"

    @property
    def place(self) -> str:
        """The file and the number, such as "test_a.py:12"."""
        return f"{self.code.co_filename.rpartition('/')[2]}:{self.number}"

    def excerpt(self, before: int, after: int = 0) -> str:
        """Return the line, with up to `before` earlier lines of its function and `after` later lines, all numbered.
        Return "" if there is no source, as for the generated methods of a dataclass."""
        source = linecache.getlines(self.code.co_filename)
        first, last = max(self.number - before, self.code.co_firstlineno), self.number + after
        lines, most = map(str.rstrip, source[first - 1 : last]), MAX_EXCERPT_LINE_CHARS
        # The dots also tell the page's redactor that it may see only a part of a token.
        code = dedent("".join(f"{line[:most]}{'...' * (len(line) > most)}\n" for line in lines))
        return "\n".join(
            f"{'>' if at == self.number else ' '} {at:>{len(str(last))}} {line}"
            for at, line in enumerate(code.split("\n")[:-1], first)
        )


def user_lines(frames: Iterable[tuple[FrameType, int]]) -> list[SourceLine]:
    """Return the lines of those `frames` that are in the user's code, in the same order."""
    return [
        SourceLine(frame.f_code, at) for frame, at in frames if is_user_code(frame.f_globals, frame.f_code.co_filename)
    ]


def calling_test_line() -> SourceLine | None:
    """Return the innermost line of the user's code that has led to this call, or None in a task of our own."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if is_user_code(frame.f_globals, frame.f_code.co_filename):
            return SourceLine(frame.f_code, frame.f_lineno)
        if str(frame.f_globals.get("__name__")).partition(".")[0] in _TEST_RUNNER_PACKAGES:
            break
        frame = frame.f_back
    return None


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
