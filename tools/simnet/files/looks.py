"""What a check has looked at in its folder. Memory outlives a simulated crash, so a cache may have answered it instead."""

from __future__ import annotations

import dis
import sys
from collections import Counter
from dataclasses import dataclass, field
from types import CodeType

from shardkv.tools.simnet.base.own_code import Line, calling_line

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
    asked: dict[tuple[str, Line | None], None] = field(default_factory=dict)
    """Each `stat` of a file that has contents."""

    def add(self, path: str, *, opens: bool, has_contents: bool) -> None:
        """The check looks at this path."""
        self.counts[path] += 1
        if opens:
            self.opened.add(path)
        elif has_contents:
            self.asked[path, calling_line(sys._getframe(1))] = None

    def unread(self) -> set[str]:
        """The files with a `stat` that were not opened."""
        return {path for path, _ in self.asked} - self.opened

    def cache(self) -> str:
        """Names a function with a `stat` that may be a cache."""
        for path, line in self.asked:
            if line and can_cache(line.code):
                return f"the check never opened {path!r}, and {line} seems to answer from a cache"
        return ""
