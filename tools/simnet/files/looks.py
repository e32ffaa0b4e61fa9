"""What a check has looked at in its folder. Memory outlives a simulated crash, so a cache may have answered it instead."""

from __future__ import annotations

import dis
import json
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType, FrameType

from shardkv.tools.simnet.base.current import for_real
from shardkv.tools.simnet.base.own_code import Line, is_tool

READS = frozenset({"read", "read_text", "read_bytes", "readline", "readlines", "load", "safe_load"})
STORES = frozenset({"STORE_ATTR", "STORE_SUBSCR", "STORE_GLOBAL"})


def can_cache(*codes: CodeType) -> bool:
    """Whether this code can read a file and store something. A check of existence cannot."""
    reads = any(READS.intersection(code.co_names) for code in codes)
    return reads and any(step.opname in STORES for code in codes for step in dis.get_instructions(code))


@dataclass
class Looks:
    """Of one run."""

    counts: Counter[str] = field(default_factory=Counter)
    opened: set[str] = field(default_factory=set)
    asked: set[str] = field(default_factory=set)
    """The files with contents that had a `stat`."""
    opens_elsewhere: bool = False
    loaders: dict[Line, object] = field(default_factory=dict)
    """The functions that can read a file, but returned before any was opened, with their results."""

    def add(self, path: str, *, opens: bool, has_contents: bool) -> None:
        """The check looks at this path."""
        self.counts[path] += 1
        if opens or has_contents:
            (self.opened if opens else self.asked).add(path)

    def unread(self) -> set[str]:
        """The files with a `stat` that were not opened."""
        return self.asked - self.opened

    @contextmanager
    def noting_loaders(self) -> Iterator[None]:
        """Fill `loaders`, unless a profiler is at work."""

        def note(frame: FrameType, event: str, result: object) -> None:
            if self.opened or self.opens_elsewhere:
                sys.setprofile(None)
            elif (
                event == "return"
                and READS.intersection(frame.f_code.co_names)
                and not is_tool(frame.f_globals.get("__name__") or "", frame.f_code.co_filename)
            ):
                self.loaders[Line(frame.f_code, frame.f_lineno)] = result

        if sys.getprofile() is None:
            sys.setprofile(note)
        try:
            yield
        finally:
            if sys.getprofile() is note:
                sys.setprofile(None)

    def cache(self, folder: Path) -> str:
        """Names a loader that has returned the contents of a file which nobody opened."""
        for line, result in self.loaders.items():
            for path in sorted(self.unread()) if isinstance(result, bytes | str | dict | list) and result else ():
                with for_real(), suppress(OSError, ValueError):
                    data = (folder / path).read_bytes()
                    if result == (data if isinstance(result, bytes) else data.decode()) or result == json.loads(data):
                        return f"the check never opened {path!r}, and {line} answers from a cache"
        return ""
