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

_POLL_INTERVAL_S = 0.001
_MAX_POLLS = 5000
"""The most times that either side sleeps while it waits for the other. The disk may hang, or a signal handler may have
paused the thread that forks."""

_threads_blocking_fork = ProcessLocal(set[int])
_forking_threads = ProcessLocal(set[int])


@contextmanager
def delay_forks() -> Iterator[None]:
    """Make other threads wait for the end of this block before they fork, for at most `_MAX_POLLS` polls. Do not nest
    it."""
    thread = get_ident()
    _threads_blocking_fork().add(thread)
    try:
        for _ in range(_MAX_POLLS):
            if not _forking_threads():
                break
            _threads_blocking_fork().discard(thread)
            time.sleep(_POLL_INTERVAL_S)
            _threads_blocking_fork().add(thread)
        yield
    finally:
        _threads_blocking_fork().discard(thread)


def _before_fork() -> None:
    _forking_threads().add(thread := get_ident())
    for _ in range(_MAX_POLLS):
        if _threads_blocking_fork() <= {thread}:
            break
        time.sleep(_POLL_INTERVAL_S)


os.register_at_fork(before=_before_fork, after_in_parent=lambda: _forking_threads().discard(get_ident()))
