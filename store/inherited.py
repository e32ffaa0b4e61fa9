"""LMDB environments that a forked process has inherited, and must leave alone.

Closing one would free the parent's slots in the table of readers, so a writer could reuse pages that the parent is
reading. It would wait forever for calls of the parent's threads. And it would close descriptors by their numbers, which
may belong to the program's own files by now: a daemon closes all that it has inherited. So the child never closes the
environment, and opens the files a second time. LMDB allows that, because POSIX locks are not inherited. Only py-lmdb's
list of open files does not know about forks.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from shardkv.store.engine import CannotOpen

fork_inherited_env_paths: set[Path] = set()
"""The real paths of the LMDB environments that this process has inherited through a fork."""
_monkeypatch_mutex_by_pid: dict[int, threading.Lock] = {}


def keep_env_from_being_freed(env: object, until: ExitStack) -> None:
    """Keep Python from freeing, and thereby closing, an environment. This also holds at the exit of a forked
    process."""
    import ctypes  # slow to load

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(env))
    until.callback(ctypes.pythonapi.Py_DecRef, ctypes.py_object(env))


@contextmanager
def allow_reopen_after_fork(path: Path) -> Iterator[None]:
    """Let py-lmdb, in this block, open the path even if it is in `fork_inherited_env_paths`.

    Raises `CannotOpen` if the installed py-lmdb tracks its open files in a way that cannot be patched, and refuses to
    open the path.
    """
    listing: Any = sys.modules.get("lmdb._envid")
    if not (fork_inherited_env_paths and path.resolve() in fork_inherited_env_paths):
        yield
        return
    if not hasattr(listing, "_file_key"):
        lmdb = sys.modules["lmdb"]
        try:
            yield
        except lmdb.Error as error:
            raise CannotOpen(
                f"{path} cannot be opened after a fork, because py-lmdb {lmdb.__version__} lacks the private "
                f"`lmdb._envid._file_key`: install lmdb 3.1.0, or fork before the first call ({error})"
            ) from error
        return
    with _monkeypatch_mutex_by_pid.setdefault(os.getpid(), threading.Lock()):
        file_key = listing._file_key

        def key_in_this_process(file: str) -> object:
            key = file_key(file)
            return (key, os.getpid()) if key and Path(file).parent == path else key

        listing._file_key = key_in_this_process
        try:
            yield
        finally:
            listing._file_key = file_key
