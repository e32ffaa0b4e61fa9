"""Keeps `fork` apart from the opening and closing of a database.

A forked process knows what to do with an open database. Of a half-open one it would keep file locks, which shut out other
processes, and an LMDB environment, which keeps it from opening the store itself.

Each side announces itself and then looks for the other. There is no lock (see the rule of `shardkv.client.loop`).
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from threading import get_ident

_PAUSE_S = 0.001
_PAUSES = 5000
"""Neither side waits longer: the disk may hang, or a signal handler may have paused the thread that forks."""

_busy: set[int] = set()
_forking: set[int] = set()


@contextmanager
def no_fork() -> Iterator[None]:
    """Other threads wait for the end of this block before they fork. Do not nest it."""
    thread = get_ident()
    _busy.add(thread)
    try:
        for _ in range(_PAUSES):
            if not _forking:
                break
            _busy.discard(thread)
            time.sleep(_PAUSE_S)
            _busy.add(thread)
        yield
    finally:
        _busy.discard(thread)


def _before() -> None:
    _forking.add(thread := get_ident())
    for _ in range(_PAUSES):
        if _busy <= {thread}:
            break
        time.sleep(_PAUSE_S)


def _in_child() -> None:
    _busy.clear()
    _forking.clear()


os.register_at_fork(before=_before, after_in_parent=lambda: _forking.discard(get_ident()), after_in_child=_in_child)
