"""Worker processes for seeds and scenarios. They end when the process that started them ends, in whatever way."""

from __future__ import annotations

import os
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from threading import Thread
from time import sleep

PARENT_POLL_S = 0.5


def create_process_pool(jobs: int | None, *, tasks_per_child: int | None = None) -> ProcessPoolExecutor:
    """Create a pool of `jobs` new Python processes, by default one per core, that exit when this process does."""
    return ProcessPoolExecutor(
        jobs or os.cpu_count() or 1,
        mp_context=get_context("spawn"),
        initializer=exit_with_parent,
        initargs=(os.getpid(),),
        max_tasks_per_child=tasks_per_child,
    )


def exit_with_parent(parent: int) -> None:
    """Let this process end when it is no longer a child of `parent`. Otherwise a worker would wait for work forever if
    its pool was killed: the worker itself keeps the other end of its pipe open."""
    Thread(target=_watch_parent, args=(parent,), daemon=True).start()


def _watch_parent(parent: int) -> None:
    while os.getppid() == parent:
        sleep(PARENT_POLL_S)
    os._exit(1)
