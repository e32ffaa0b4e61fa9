"""Make Trio's scheduler deterministic. Trio has no public way to do that, so this module uses two private names."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

import trio


class UnknownTrio(RuntimeError):
    """The installed release of Trio lacks the private names."""


@contextmanager
def seeded_scheduler(seed: int) -> Iterator[Random]:
    """In the block, the seed decides in which order Trio runs the tasks that are ready. Afterwards Trio is as it was.
    Yields the scheduler's random generator. Raises `UnknownTrio`."""
    try:
        run: Any = trio._core._run
        was_deterministic, state = run._ALLOW_DETERMINISTIC_SCHEDULING, run._r.getstate()
    except AttributeError as error:
        raise UnknownTrio(
            f"shardkv cannot simulate with Trio {trio.__version__} ({error}): install an older Trio or a newer shardkv"
        ) from None
    run._ALLOW_DETERMINISTIC_SCHEDULING = True
    run._r.seed(seed)
    try:
        yield run._r
    finally:
        run._ALLOW_DETERMINISTIC_SCHEDULING = was_deterministic
        run._r.setstate(state)
