"""Detection of checks that get their data from an in-memory cache instead of the disk.

Memory survives a simulated crash, so such a check could pass whatever the crash has left in the files.
"""

from __future__ import annotations

import dis
import gc
import json
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any

from shardkv.tools.common.user_code import (
    TEST_TOOL_PACKAGES,
    SourceLine,
    is_in_installed_package,
    is_stdlib_or_tool,
)
from shardkv.tools.testkit.world.base.current import unpatched
from shardkv.tools.testkit.world.base.module_state import MAX_FINGERPRINT_OBJECTS, SCALAR_TYPES, ModuleStateWatcher

FILE_READING_FUNCTION_NAMES = frozenset(
    {"read", "read_text", "read_bytes", "readline", "readlines", "load", "safe_load"}
)
STORE_OPCODES = frozenset({"STORE_ATTR", "STORE_SUBSCR", "STORE_GLOBAL"})


def could_cache_file_contents(*codes: CodeType) -> bool:
    """Return whether these code objects both call a file-reading function and store a value, and so could cache a
    file's contents."""
    reads = any(FILE_READING_FUNCTION_NAMES.intersection(code.co_names) for code in codes)
    return reads and any(step.opname in STORE_OPCODES for code in codes for step in dis.get_instructions(code))


class ReachableObjectsSnapshot(ModuleStateWatcher):
    """The objects that the user's check can reach at one moment, so that later changes to them can be found.

    It keeps only their hashes, so that their files still close when they are dropped.
    """

    def __init__(self, check: Callable[..., object]) -> None:
        super().__init__()
        self._unchanged: set[int] = set()
        """The ids of the objects that are known to be unchanged, so that `has_changed` need not walk them again."""
        with unpatched():
            found = ModuleStateWatcher().watch(partial(check))
            self._functions = [thing for thing in found if type(thing) is FunctionType]
            self._hashes = dict(self._walk(found))

    def _is_user_module(self, module: Any) -> bool:
        """Return whether the objects of this module are recorded. All are, except those of the standard library and of
        test tools: a cache is often a library's object."""
        package = str(module).partition(".")[0]
        return package not in sys.stdlib_module_names and package not in TEST_TOOL_PACKAGES

    def _summary_and_children(self, thing: Any) -> tuple[Any, Iterable[Any]]:
        """Return a summary of an object, and the objects that it holds. A proxy, such as Flask's `request`, is not
        asked for attributes, because that would run its code."""
        return (
            (type(thing), gc.get_referents(thing))
            if hasattr(type(thing), "__getattr__")
            else super()._summary_and_children(thing)
        )

    def _walk(self, roots: Iterable[Any]) -> Iterator[tuple[int, int]]:
        """Yield the id of each object that can be reached from `roots`, with a hash of what it holds directly."""
        waiting = list(roots)
        seen: dict[int, Any] = {}
        while waiting and len(seen) < MAX_FINGERPRINT_OBJECTS:
            if id(thing := waiting.pop()) not in seen and id(thing) not in self._unchanged:
                seen[id(thing)] = thing
                mark, inside = self._summary_and_children(thing)
                parts = list(islice(inside, MAX_FINGERPRINT_OBJECTS))
                waiting += [part for part in parts if type(part) not in SCALAR_TYPES]
                yield id(thing), hash((mark, *(part if type(part) in SCALAR_TYPES else id(part) for part in parts)))
                yield from ((id(part), 0) for part in parts if type(part) in (str, bytes) and part is not thing)

    def has_changed(self, before: ReachableObjectsSnapshot, frame: FrameType, result: object) -> bool:
        """Return whether the function of `frame`, which is returning `result`, uses an object that was created or
        changed between the snapshot `before` and this one."""
        code = frame.f_code
        named = [frame.f_globals.get(name) for name in code.co_names]
        if is_in_installed_package(code.co_filename) and any(issubclass(type(thing), dict) for thing in named):
            return True  # the variables of a library's modules are in no snapshot
        closures = [function for function in self._functions if function.__code__ is code]
        with unpatched():
            roots = [
                thing for thing in (*frame.f_locals.values(), *named, *closures) if type(thing) not in SCALAR_TYPES
            ]
            used = [key for key, _ in self._walk([*roots, result]) if key in self._hashes]
        if any(self._hashes[key] != before._hashes.get(key) for key in used):
            return True
        self._unchanged.update(used)
        return False


@dataclass
class ReadLog:
    """A record of which files the user's check has opened or only looked up during one run."""

    counts: Counter[str] = field(default_factory=Counter)
    opened: set[str] = field(default_factory=set)
    asked: set[str] = field(default_factory=set)
    """The non-empty files on which the check has called `stat`."""
    opens_elsewhere: bool = False
    loaders: dict[SourceLine, object] = field(default_factory=dict)
    """The result of each function that could read a file but returned before any file was opened, by the line of its
    return."""
    suspects: set[SourceLine] = field(default_factory=set)
    """The source lines of the check's loading functions that use an object which `setup` or the action has changed.
    Only they can answer from the action's memory instead of the disk."""

    def add(self, path: str, *, opens: bool, has_contents: bool) -> None:
        """Record that the check has opened `path` (if `opens`), or has otherwise looked it up."""
        self.counts[path] += 1
        if opens or has_contents:
            (self.opened if opens else self.asked).add(path)

    def unread_files(self) -> set[str]:
        """Return the non-empty files on which the check has called `stat`, but which it never opened."""
        return self.asked - self.opened

    @contextmanager
    def trace_loaders(self, before: ReachableObjectsSnapshot, now: ReachableObjectsSnapshot) -> Iterator[None]:
        """Profile the block to fill `loaders` and `suspects`, unless another profiler is active.

        `before` is a snapshot from before `setup`, and `now` is one from before the check.
        """

        def note(frame: FrameType, event: str, result: object) -> None:
            if self.opened or self.opens_elsewhere:
                sys.setprofile(None)
            elif (
                event == "return"
                and FILE_READING_FUNCTION_NAMES.intersection(frame.f_code.co_names)
                and not is_stdlib_or_tool(frame.f_globals.get("__name__") or "", frame.f_code.co_filename)
            ):
                line = SourceLine(frame.f_code, frame.f_lineno)
                if line not in self.suspects and now.has_changed(before, frame, result):
                    self.suspects.add(line)
                self.loaders[line] = result

        if sys.getprofile() is None:
            sys.setprofile(note)
        try:
            yield
        finally:
            if sys.getprofile() is note:
                sys.setprofile(None)

    def suspect_results(self) -> dict[SourceLine, object]:
        """Return what each loading function has returned that may have answered from memory instead of the disk
        (`suspects`), by source line."""
        return {line: result for line, result in self.loaders.items() if line in self.suspects}

    def find_cache(self, folder: Path) -> str:
        """Return a message if a suspect function has returned the contents of a file in `folder` that was never opened,
        or else ""."""
        for line, result in self.suspect_results().items():
            for path in sorted(self.unread_files()) if isinstance(result, bytes | str | dict | list) and result else ():
                with unpatched(), suppress(OSError, ValueError):
                    data = (folder / path).read_bytes()
                    if result == (data if isinstance(result, bytes) else data.decode()) or result == json.loads(data):
                        return f"the check never opened {path!r}, and {line} answers from a cache"
        return ""
