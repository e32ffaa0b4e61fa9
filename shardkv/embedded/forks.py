"""A guard that keeps `fork` from running while a database is being opened or closed.

A forked process can deal with a fully open database. From a half-open one it would inherit file locks, which shut out
other processes, and an LMDB environment, which keeps it from opening the store itself.

Each side announces itself and then looks for the other. There is no lock (see the rule of `shardkv.client.loop`). A
fork that skips Python's hooks does not wait. Its child may then get `Unavailable`.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from threading import get_ident

from shardkv.store.process_local import ProcessLocal

_PAUSE_S = 0.001
_PAUSES = 5000
"""The most times that either side sleeps while it waits for the other. The disk may hang, or a signal handler may have
paused the thread that forks."""

_busy = ProcessLocal(set[int])
_forking = ProcessLocal(set[int])


@contextmanager
def no_fork() -> Iterator[None]:
    """Make other threads wait for the end of this block before they fork. Do not nest it."""
    thread = get_ident()
    _busy().add(thread)
    try:
        for _ in range(_PAUSES):
            if not _forking():
                break
            _busy().discard(thread)
            time.sleep(_PAUSE_S)
            _busy().add(thread)
        yield
    finally:
        _busy().discard(thread)


def _before_fork() -> None:
    _forking().add(thread := get_ident())
    for _ in range(_PAUSES):
        if _busy() <= {thread}:
            break
        time.sleep(_PAUSE_S)


os.register_at_fork(before=_before_fork, after_in_parent=lambda: _forking().discard(get_ident()))
