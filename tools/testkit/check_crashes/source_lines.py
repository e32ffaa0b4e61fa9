"""Marks in the trace that say which source line made each file call, including the calls of C libraries and children.

Each mark stops the program for strace, so a line is marked only if it has made a call. To find that out without a
system call, the fork maps the trace file into memory. The file is filled with zeros at first, and strace writes each
call into it before the call returns.
"""

from __future__ import annotations

import mmap
import re
import sys
import threading
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any

from shardkv.tools.common.user_code import SourceLine, is_stdlib_or_tool, is_user_code
from shardkv.tools.testkit.check_crashes.functions import OWN_SOURCE_DIRECTORY
from shardkv.tools.testkit.check_crashes.strace_parser import ANONYMOUS_MMAP_FLAG


@cache
def _should_trace_lines(module: str, file: str) -> bool:
    # The hooks on buffered writes make named tuples. Tracing those would keep a hook's frame alive, and its file open.
    return not (is_stdlib_or_tool(module, file) or module.startswith("namedtuple_"))


def _is_harness_file(file: str) -> bool:
    # The program itself calls those hooks.
    return file.startswith(OWN_SOURCE_DIRECTORY) and file != f"{OWN_SOURCE_DIRECTORY}buffered.py"


def source_line_to_show(frame: FrameType | None, number: int) -> str:
    """Return the source line to show for a file call that was made at line `number` of `frame`: the innermost line that
    belongs neither to Python nor to a test tool. If that is in an installed package, the user's calling line is added.
    """
    lines: list[SourceLine] = []
    while frame is not None and not _is_harness_file(frame.f_code.co_filename):
        file = frame.f_code.co_filename
        if is_user_code(frame.f_globals, file):
            lines.append(SourceLine(frame.f_code, number))
            break
        if not lines and not is_stdlib_or_tool(frame.f_globals.get("__name__") or "", file):
            lines.append(SourceLine(frame.f_code, number))
        if frame := frame.f_back:
            number = frame.f_lineno
    return ", from ".join(map(str, lines))


def start_marking_source_lines(trace: Path, marks: int, mark: Callable[[str], None]) -> None:
    """Start marking source lines in the file `trace`, in this thread and in threads that start later.

    `mark` writes a mark to the descriptor `marks`. A mark consists of a position in the trace and a source line, and
    means that this line made the thread's calls from that position on. An empty line means that none did.
    """
    with trace.open("rb") as file:
        view = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    # A mark must not count as a call, or two threads would keep marking each other's marks.
    is_a_call = re.compile(rb"(?m)^\d+ +(?!write\(%d,|mmap\(.*%s)\w+\(" % (marks, ANONYMOUS_MMAP_FLAG))
    by_profile = sys.gettrace() is not None  # coverage or a debugger has the more exact hook
    install, frontier = sys.setprofile if by_profile else sys.settrace, 0

    def end_of_trace() -> int:
        nonlocal frontier
        frontier = view.find(b"\0", frontier) % len(view)
        return frontier

    def start(*first: Any) -> Any:
        position, marked, number = end_of_trace(), "", 0
        latest: FrameType | None = None
        if first:  # a new thread, whose calls would otherwise get the lines of other threads
            mark(f"{position} ")

        def on_event(frame: FrameType, event: str, _: object) -> Any:
            nonlocal position, marked, latest, number
            if view[position]:
                begin, position = position, end_of_trace()
                if is_a_call.search(view, begin, position) and (line := source_line_to_show(latest, number)) not in (
                    "",
                    marked,
                ):
                    mark(f"{begin} {line}")
                    marked = line
            latest = frame.f_back if event == "return" else frame  # the caller's line goes on
            number = latest.f_lineno if latest else 0
            # A pool may give the thread other work, which runs no traced line that could be marked afterwards.
            if first and marked and event == "return" and not source_line_to_show(latest, number):
                mark(f"{position} ")
                marked = ""
            return on_event

        def on_call(frame: FrameType, event: str, _: object) -> Any:
            return (
                on_event
                if _should_trace_lines(frame.f_globals.get("__name__") or "", frame.f_code.co_filename)
                else None
            )

        install(hook := on_event if by_profile else on_call)
        return hook(*first) if first else None

    (threading.setprofile if by_profile else threading.settrace)(start)
    start()
