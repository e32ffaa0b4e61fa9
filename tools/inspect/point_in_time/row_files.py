"""The temporary files to which reader processes append the rows of a point in time."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryFile
from typing import IO

from shardkv.tools.backup.runs import default_temp_folder

_HAS_PROC = sys.platform == "linux"
"""Whether another process can open a file that has no name. A kill then leaves nothing behind."""


class RowFiles:
    """One temporary file for each group, so that groups can be read side by side. `stack` removes the files."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._files: dict[int, IO[bytes]] = {}

    def of(self, gid: int) -> IO[bytes]:
        """Return the file of group `gid`. The first call creates it, and may raise `OSError`."""
        if gid not in self._files:
            create = TemporaryFile if _HAS_PROC else NamedTemporaryFile
            self._files[gid] = self._stack.enter_context(create(dir=default_temp_folder()))
        return self._files[gid]

    def path_for(self, gid: int) -> str:
        """Return the path by which a reader process opens the file of group `gid`."""
        file = self.of(gid)
        return f"{Path('/proc/self').resolve()}/fd/{file.fileno()}" if _HAS_PROC else file.name
