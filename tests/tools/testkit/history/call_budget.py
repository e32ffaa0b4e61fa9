"""Work as a number that is the same on every machine, and under any load."""

import cProfile
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def at_most_calls(limit: int) -> Iterator[None]:
    """The block may call so many functions, built-in ones included."""
    with cProfile.Profile() as profile:
        yield
    calls = sum(entry.callcount for entry in profile.getstats())
    assert calls <= limit, f"{calls:,} calls"
