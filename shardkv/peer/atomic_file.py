"""Writes a whole file so that a crash never leaves a part of it under its name."""

from __future__ import annotations

import operator
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from shardkv.store.directory import chown_new_paths_like_parent, sync_descriptor

RunSync = Callable[[Callable[[], None]], None]
"""A function through which each sync is called, so that a caller can do something around it, or leave it out."""


def write_file_atomically(file: Path, data: bytes, mode: int, run_sync: RunSync = operator.call) -> None:
    """Write `data` to a new file that has `mode` from the start, sync it, and rename it to `file`. The caller must sync
    the directory. Raises `OSError`."""
    unfinished = file.with_suffix(".new")
    unfinished.unlink(missing_ok=True)  # one that a crash has left may have another mode or owner
    try:
        with chown_new_paths_like_parent(unfinished):
            handle = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
        with os.fdopen(handle, "wb") as output:
            output.write(data)
            output.flush()
            run_sync(lambda: sync_descriptor(handle))
        unfinished.rename(file)
    except OSError:
        with suppress(OSError):
            unfinished.unlink()  # give its space back
        raise
