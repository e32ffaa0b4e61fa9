"""The parser of strace's output.

A line of the trace is `PID name(arguments) = result`. If another thread's call came in between, it has two halves:
`PID name(arguments <unfinished ...>` and `PID <... name resumed>rest) = result`. All strings are in hex (`-xx`), so
that no argument contains a comma, a quote or a parenthesis.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

_TRACE_LINE_PATTERN = re.compile(r"(\d+) +(?:<\.\.\. (\w+) resumed>(.*)|(\w+)\((.*))", re.DOTALL)
_CALL_RESULT_PATTERN = re.compile(r"^(.*)\)\s+= (-?\d+|0x[0-9a-f]+|\?)(?: [^\"]*)?$", re.DOTALL)
_UNFINISHED_CALL_SUFFIX = " <unfinished ...>"
_QUOTED_STRING_PATTERN = re.compile(r'"([^"]*)"')


class BadTrace(Exception):
    """Raised, with a one-line reason, if a trace cannot be parsed or the program did something that is not modelled."""


@dataclass(slots=True)
class Syscall:
    """One system call from a trace. `number` is the index of the line on which it begins, and `result` is negative if
    it failed."""

    number: int
    thread: int
    name: str
    arguments: str
    result: int

    def descriptor(self) -> int:
        """Return the first argument as a file descriptor."""
        return int(self.arguments.partition(",")[0], 0)

    def strings(self) -> list[bytes]:
        """Return all string arguments, decoded from hex, in order."""
        return [_unhex(text) for text in _QUOTED_STRING_PATTERN.findall(self.arguments)]

    def numbers_after_strings(self) -> list[int]:
        """Return the numeric arguments that follow the last string or list."""
        rest = re.split(r'["\]]', self.arguments)[-1]
        return [int(text, 0) for text in re.findall(r"(?<![\w])-?\d\w*", rest)]


def _unhex(text: str) -> bytes:
    try:
        return bytes.fromhex(text.replace("\\x", ""))
    except ValueError:
        raise BadTrace(f"a string that is not all hex: {text[:40]!r}") from None


def parse_syscalls(lines: Iterable[str], *, failed: bool = False) -> Iterator[tuple[bool, Syscall]]:
    """Parse strace's output, and yield `(True, call)` where a call begins and `(False, call)` where it ends.

    Failed calls are skipped unless `failed` is true. Calls that never ended are skipped too, except that for an
    unfinished write the beginning is yielded.
    """
    waiting: dict[str, tuple[int, str, str]] = {}
    moments: list[tuple[bool, int]] = []
    found: dict[int, Syscall] = {}
    for number, line in enumerate(lines):
        line = line.rstrip("\n")
        match = _TRACE_LINE_PATTERN.match(line)
        if match is None:
            if line and not re.match(r"\d+ +(\+\+\+|---)", line):
                raise BadTrace(f"line {number + 1} of the trace: {line[:80]!r}")
            continue
        pid, resumed, rest, name, arguments = match.groups()
        if resumed:
            began, name, before = waiting.pop(pid, (number, resumed, ""))
            arguments = before + rest
        else:
            began = number
            moments.append((True, began))
            if arguments.endswith(_UNFINISHED_CALL_SUFFIX):
                waiting[pid] = (began, name, arguments.removesuffix(_UNFINISHED_CALL_SUFFIX))
                continue
        end = _CALL_RESULT_PATTERN.match(arguments)
        if end is None:
            raise BadTrace(f"line {number + 1} of the trace has no result: {line[:80]!r}")
        result = -1 if end[2] == "?" else int(end[2], 8 if name == "umask" else 0)
        found[began] = Syscall(began, int(pid), name, end[1], result)
        moments.append((False, began))
    for pid, (began, name, arguments) in waiting.items():
        if name in ("write", "writev", "pwrite64", "pwritev", "pwritev2"):  # cut off by the end: it may have written
            size = sum(len(text) // 4 for text in _QUOTED_STRING_PATTERN.findall(arguments))
            found[began] = Syscall(began, int(pid), name, arguments, size)
    for begins, began in moments:
        if began in found and (failed or found[began].result >= 0):
            yield begins, found[began]
