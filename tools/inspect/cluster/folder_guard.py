"""The process that removes a reader's temporary folder when the reader has ended. The folder can hold copies of the
user's data, and a command that gets SIGKILL cannot remove it.

The files cannot simply have no name, because LMDB opens a database by its path. And the reader cannot be left to remove
them, because it may be killed together with its command.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from io import FileIO
from pathlib import Path

from shardkv.store.semaphores import remove_unused_semaphores_below
from shardkv.tools.cluster.fork_server import KEPT_FD_PLACEHOLDER, ForkServer, StartRequest


@contextmanager
def guard_folder(server: ForkServer, folder: Path) -> Iterator[int]:
    """Start the guard of `folder`, and yield a descriptor for the reader to inherit. The folder is removed once the
    block has ended, and no other process has that descriptor any more. Raises `OSError`."""
    watched, held = os.pipe()
    with FileIO(held, "w"):
        with FileIO(watched), FileIO(os.devnull, "w") as null:
            start = StartRequest([__name__], [str(folder), KEPT_FD_PLACEHOLDER])
            server.start(start, null.fileno(), null.fileno(), keep=watched).close()
        yield held


def remove_folder(folder: Path) -> None:
    """Remove a reader's `folder` as far as possible. Its command and its guard may do so at the same time."""
    remove_unused_semaphores_below(folder)
    shutil.rmtree(folder, ignore_errors=True)


def main(words: list[str]) -> int:
    """Remove a folder when a pipe has ended. `words` are the folder and the pipe's descriptor."""
    os.setsid()  # a shell's `kill -9 %1` reaches the command's whole process group
    folder, watched = words
    os.read(int(watched), 1)
    remove_folder(Path(folder))
    return 0
