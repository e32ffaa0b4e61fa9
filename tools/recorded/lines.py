"""Each line of the user's code puts a mark into the trace. So the calls of C libraries and children have a line too."""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Callable
from types import FrameType
from typing import Any

from shardkv.tools.recorded.functions import OUR_FILES
from shardkv.tools.simnet.base.own_code import Line, is_installed, is_tool

HOT_LINE = 500
"""A line that has run so often is not named any more, because each mark stops the program for strace."""


def is_own(space: dict[str, Any], file: str) -> bool:
    """Whether code with these globals is the user's."""
    return not (is_tool(space.get("__name__") or "", file) or is_installed(file))


def mark_lines(mark: Callable[[str], None]) -> None:
    """From now on, in this thread and in new ones."""
    counts, latest = Counter[Line](), threading.local()
    by_profile = sys.gettrace() is not None  # coverage or a debugger has the more exact hook

    def is_users(frame: FrameType) -> bool:
        return is_own(frame.f_globals, frame.f_code.co_filename)

    def hook(frame: FrameType | None, event: str, _: object) -> Any:
        if by_profile and event == "call" and frame and not is_users(frame):
            frame = frame.f_back
        if frame is None or not is_users(frame):
            return None
        if event == "return":  # the caller's line goes on
            while frame and (frame := frame.f_back) and not is_users(frame):
                if frame.f_code.co_filename.startswith(OUR_FILES):
                    return hook
        if frame is not None:
            line = Line(frame.f_code, frame.f_lineno)
            named = line if counts[line] < HOT_LINE else None
            if named != getattr(latest, "line", None):
                counts[line] += 1
                latest.line = named
                mark(str(named or ""))
        return hook

    for install in (threading.setprofile, sys.setprofile) if by_profile else (threading.settrace, sys.settrace):
        install(hook)
