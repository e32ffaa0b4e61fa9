"""A peer whose wall clock can be changed. `python -m shardkv.tools.chaos.clocked_peer CLOCK MODULE WORD...` runs
`main(WORDS)` of MODULE.

The file CLOCK contains the offset of the clock in seconds, with a sign. A change takes effect within
`OFFSET_REREAD_INTERVAL_S`. It applies to Python's functions for the wall clock. Monotonic clocks are not affected.

libfaketime does the same for any program, but it makes our peers slow.
"""

from __future__ import annotations

if __name__ == "__main__":  # before the imports, which take most of the start
    from shardkv.systems import end_on_sigint

    end_on_sigint()

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path

OFFSET_REREAD_INTERVAL_S = 0.1


class OffsetClock:
    """A wall clock that adds the offset in `file` to the machine's. It rereads the file at most every
    `OFFSET_REREAD_INTERVAL_S`."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self._real = time.time_ns
        self._offset_ns = 0
        self._read_at = -OFFSET_REREAD_INTERVAL_S

    def time_ns(self) -> int:
        """See `time.time_ns`."""
        now = time.monotonic()
        if now - self._read_at >= OFFSET_REREAD_INTERVAL_S:
            self._read_at = now
            with suppress(OSError, ValueError):
                self._offset_ns = int(self.file.read_text(encoding="ascii")) * 1_000_000_000
        return self._real() + self._offset_ns

    def time(self) -> float:
        """See `time.time`."""
        return self.time_ns() / 1e9


def main(words: list[str]) -> int:
    """Patch the wall clock, run a module's `main`, and return its exit code. `words` are the clock file, the module's
    name, and its arguments."""
    file, module, *rest = words
    clock = OffsetClock(Path(file))
    time.time_ns, time.time = clock.time_ns, clock.time
    # Import only after patching, so that `from time import time` gets the patched function too.
    run: Callable[[list[str]], int] = import_module(module).main
    return run(rest)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
