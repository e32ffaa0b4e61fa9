"""The temporary files to which reader processes append the rows of a point in time."""

from __future__ import annotations

import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryFile
from typing import IO

from shardkv.tools.backup.runs import default_temp_folder

MAX_OWN_FILES = 64
"""How many groups may have a file of their own. Each holds a descriptor, and macOS allows 256 by default."""
_HAS_PROC = sys.platform == "linux"
"""Whether another process can open a file that has no name. A kill then leaves nothing behind."""


class RowFiles:
    """The temporary files of all groups. They share one, except those that are read side by side. `stack` removes the
    files."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._shared = self._create()
        self._own: dict[int, IO[bytes]] = {}

    def _create(self) -> IO[bytes]:
        create = TemporaryFile if _HAS_PROC else NamedTemporaryFile
        return self._stack.enter_context(create(dir=default_temp_folder()))

    def separate(self, gid: int) -> bool:
        """Try to give group `gid` a file of its own, before it is read. Return whether it has got one."""
        if len(self._own) < MAX_OWN_FILES:
            with suppress(OSError):  # it is then read in its turn
                self._own[gid] = self._create()
        return gid in self._own

    def of(self, gid: int) -> IO[bytes]:
        """Return the file of group `gid`."""
        return self._own.get(gid, self._shared)

    def path_for(self, gid: int) -> str:
        """Return the path by which a reader process opens the file of group `gid`."""
        file = self.of(gid)
        return f"{Path('/proc/self').resolve()}/fd/{file.fileno()}" if _HAS_PROC else file.name
