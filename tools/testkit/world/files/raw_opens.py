"""Noticing the files that a program opens by calling the class `io.FileIO` or `sqlite3.Connection`.

Their writes still bypass the disk model. But a dead program cannot make them, and they are reported if they are outside
of the host's folder.

An audit hook would see these calls too. But it cannot be removed, and runs for each `id()`, which nearly doubles the
time of `copy.deepcopy` in all later tests.
"""

from __future__ import annotations

import io
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from shardkv.tools.testkit.world.base.cpython_patching import temporary_init
from shardkv.tools.testkit.world.base.current import require_live_host
from shardkv.tools.testkit.world.files import databases
from shardkv.tools.testkit.world.files.file_calls import TrackedFileIO
from shardkv.tools.testkit.world.files.host_files import current_host_files_or_none
from shardkv.tools.testkit.world.files.locations import locate_file, note_written

_real_file_init = io.FileIO.__init__


def _init_file(self: io.FileIO, /, file: Any, mode: Any = "r", *args: Any, **options: Any) -> None:
    __tracebackhide__ = True
    writes = isinstance(mode, str) and not set(mode).isdisjoint("wax+")
    # `open` is simulated, and so is `os.open`, from which a descriptor has come.
    is_unseen = writes and not isinstance(self, TrackedFileIO) and not isinstance(file, int)
    if (host := current_host_files_or_none() if is_unseen else None) is not None:
        require_live_host()
    _real_file_init(self, file, mode, *args, **options)
    if host is not None and stat.S_ISREG(os.fstat(self.fileno()).st_mode):
        note_written(host, locate_file(host, self.fileno()))


@contextmanager
def patch_constructors() -> Iterator[None]:
    """Watch the constructors of `io.FileIO` and `sqlite3.Connection` for the duration of the block."""
    with ExitStack() as undo:
        undo.enter_context(temporary_init(io.FileIO, _init_file))
        if databases.sqlite3 is not None:
            undo.enter_context(temporary_init(databases.sqlite3.Connection, databases.init_connection))
        yield
