"""Writes a whole file so that a crash never leaves a part of it under its name."""

from __future__ import annotations

import operator
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import BinaryIO

from shardkv.store.directory import chown_new_paths_like_parent, sync_descriptor

RunSync = Callable[[Callable[[], None]], None]
"""A function through which each sync is called, so that a caller can do something around it, or leave it out."""


def write_file_atomically(file: Path, data: bytes, mode: int, run_sync: RunSync = operator.call) -> None:
    """Replace `file` with `data` by `open_replacement`. The caller must sync the directory. Raises `OSError`."""
    with open_replacement(file, file.with_suffix(".new"), mode, run_sync) as output:
        output.write(data)


@contextmanager
def open_replacement(
    file: Path, unfinished: Path, mode: int, run_sync: RunSync = operator.call, *, owned_like_parent: bool = True
) -> Iterator[BinaryIO]:
    """Yield the new file `unfinished`, which has `mode` from the start. After the block, sync it and rename it to
    `file`. The caller must sync the directory. Raises `OSError`.

    With `owned_like_parent`, root gives the file to the owner of its directory.
    """
    unfinished.unlink(missing_ok=True)  # one that a crash has left may have another mode or owner
    try:
        with chown_new_paths_like_parent(unfinished) if owned_like_parent else nullcontext():
            handle = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
        with os.fdopen(handle, "wb") as output:
            yield output
            output.flush()
            run_sync(lambda: sync_descriptor(handle))
        unfinished.replace(file)
    except OSError:
        with suppress(OSError):
            unfinished.unlink()  # give its space back
        raise
