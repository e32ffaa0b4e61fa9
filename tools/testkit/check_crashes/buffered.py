"""Hooks that let a test send SIGINT at the buffered writes of a forked process, although those make no system call.

`print`, `csv`, `pickle` and `writelines` call a file's `write` from C, where no trace or profile hook sees it. So the
fork replaces that method in Python's file classes. At a *point* (a write that is chosen for an interrupt), the
replacement makes a system call, during which the injector can send SIGINT.

The hooks must never run the signal's handler, or it would raise in a place where Python normally does not, such as
between the items of `writelines(["a", "b"])`. So they remove themselves before the signal arrives, and return while it
is still pending.

In `file.write(compute())`, the point before a line's first write interrupts `compute`. Only the action's own process
has these hooks.
"""

from __future__ import annotations

import ctypes
import gc
import io
import json
import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial, update_wrapper
from types import MethodType
from typing import Any, NamedTuple

from shardkv.tools.testkit.check_crashes.folder import is_in_folder
from shardkv.tools.testkit.check_crashes.source_lines import source_line_to_show
from shardkv.tools.testkit.check_crashes.strace_parser import BUFFERED_WRITE_MARK

BEFORE_WRITE, AFTER_WRITE = "before", "after"
INTERRUPTED_WRITE_NUMBERS = {BEFORE_WRITE: (1,), AFTER_WRITE: (1, 2, 3, 10, 100)}
"""Which writes of each source line (the first, the second, ...) get an interrupt before or after them. Not all do,
because `json.dump` writes once for each token."""
MAX_HOOKED_WRITES = 20_000
"""The number of writes after which the hooks remove themselves, so that they cannot slow a program down until it times
out."""
WRITE_POINT_MARK_PREFIX = f"{BUFFERED_WRITE_MARK} buffered write ".encode()
_CACHED_PATH_ATTRIBUTE = "_shardkv_path"
_INNER_FILE_ATTRIBUTES = ("raw", "gzip_file", "fileobj", "_fp", "_fileobj", "raw")
"""The attributes that lead from a buffer to its real file, also through `gzip`, `bz2`, `lzma` and `zipfile`."""


class WritePoint(NamedTuple):
    """The moment before or after the `turn`th buffered write of a source line."""

    turn: int
    moment: str
    line: str


class BufferedWriteHooks:
    """The `write` hooks of one forked process.

    They announce interrupt points by writing to the descriptor `marks`: only the point `chosen`, or all points if that
    is None.
    """

    def __init__(self, folder: str, marks: int, chosen: WritePoint | None) -> None:
        self.is_armed = False
        self._folder, self._marks, self._chosen = folder, marks, chosen
        self._turns, self._writes = Counter[tuple[str, str]](), 0
        self._hooks = [_WriteHook(kind, self) for kind in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)]
        os.register_at_fork(after_in_child=self.remove)

    def remove(self) -> None:
        """Restore the original `write` methods of the file classes."""
        self.is_armed = False
        for hook in self._hooks:
            hook.remove()

    def remarks(self) -> list[str]:
        """Return remarks for the summary that say which writes were not tried as interrupt points."""
        remarks = []
        if any(moment == AFTER_WRITE and turn > 3 for (moment, _), turn in self._turns.items()):
            remarks.append(f"at most {len(INTERRUPTED_WRITE_NUMBERS[AFTER_WRITE])} buffered writes of each source line")
        if self._writes > MAX_HOOKED_WRITES:
            remarks.append(f"no buffered write after the first {MAX_HOOKED_WRITES:,}")
        return remarks

    def path_of(self, file: Any) -> str:
        """Return the path of `file` relative to the tested folder, or "" if its writes are not interrupt points."""
        attributes = file.__dict__
        if _CACHED_PATH_ATTRIBUTE not in attributes:
            attributes[_CACHED_PATH_ATTRIBUTE] = ""
            with suppress(AttributeError, OSError, ValueError):  # it is closed, or has no real file
                attributes[_CACHED_PATH_ATTRIBUTE] = self._find_path(file)
        return str(attributes[_CACHED_PATH_ATTRIBUTE])

    def _find_path(self, file: Any) -> str:
        buffer = file.buffer if isinstance(file, io.TextIOWrapper) else file
        raw = buffer
        for layer in _INNER_FILE_ATTRIBUTES:
            raw = getattr(raw, layer, raw)
        if not isinstance(raw, io.FileIO):  # the `fileno` of another class may have effects, as in a spooled file
            return ""
        buffer.__dict__[_CACHED_PATH_ATTRIBUTE] = ""  # or text would count again when it is passed on
        path = os.readlink(f"/proc/self/fd/{raw.fileno()}")
        return os.path.relpath(path, self._folder) if is_in_folder(self._folder, path) else ""

    def announce_point(self, moment: str, file: object) -> Iterator[int]:
        """Count a buffered write to `file`, and return an iterator that announces the write if it is an interrupt
        point.

        The announcement is made when the caller consumes the iterator, which runs no Python code.
        """
        point, messages = self._count_write(moment) if self.is_armed else None, []
        if point and self._chosen in (None, point):
            messages.append(WRITE_POINT_MARK_PREFIX + json.dumps([self.path_of(file), point]).encode())
            if self._chosen:
                self.remove()
        return map(partial(os.write, self._marks), messages)

    def _count_write(self, moment: str) -> WritePoint | None:
        self._writes += moment == AFTER_WRITE
        if self._writes > MAX_HOOKED_WRITES:
            self.remove()
            return None
        line = source_line_to_show(sys._getframe(1), 0)
        turn = self._turns[moment, line] = self._turns[moment, line] + 1
        return WritePoint(turn, moment, line) if turn in INTERRUPTED_WRITE_NUMBERS[moment] else None


class _WriteHook:
    """A descriptor that takes the place of `write` in one file class.

    Python runs signal handlers after a call and at the end of a loop, but not after unpacking or at a return. That is
    why both hooks end by unpacking an iterator.
    """

    def __init__(self, kind: type, writes: BufferedWriteHooks) -> None:
        self._kind, self._writes, self._original = kind, writes, vars(kind)["write"]
        self._function: Any = update_wrapper(partial(self._write), self._original)
        _set_builtin_write_method(kind, self)

    def remove(self) -> None:
        _set_builtin_write_method(self._kind, self._original)
        self._function.__setstate__((self._original, (), None, vars(self._function)))  # `csv` keeps the bound method

    def __get__(self, file: object, owner: type | None = None) -> Any:
        if file is None or not self._writes.path_of(file):
            return self._original.__get__(file, owner)
        method = MethodType(self._function, file)
        [*_] = self._writes.announce_point(BEFORE_WRITE, file)  # in `file.write(compute())`, this interrupts `compute`
        return method

    def _write(self, file: object, /, *args: object, **keywords: object) -> object:
        written = self._original(file, *args, **keywords)
        [*_] = self._writes.announce_point(AFTER_WRITE, file)
        return written


def _set_builtin_write_method(kind: type, method: object) -> None:
    """Set `write` in a built-in class, which `setattr` refuses. A subclass would miss the files that C code opens."""
    (attributes,) = gc.get_referents(vars(kind))
    attributes["write"] = method
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))
