"""What happens if a pytest lacks one of the private names that the plugin uses.

**The rule**: the tests that need the name fail, and all others run. No test is skipped, and no error leaves a hook that
pytest calls outside of a test, because that would end the whole run.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest


class UnknownPytest(Exception):
    """This release of pytest lacks a private name."""


@contextmanager
def using_private_names() -> Iterator[None]:
    """Raise `UnknownPytest` if a name is missing in this block, which must not run any of the user's code."""
    __tracebackhide__ = True
    try:
        yield
    except (AttributeError, ImportError, TypeError) as error:
        problem = f"shardkv cannot do this with pytest {pytest.__version__} ({error})"
        raise UnknownPytest(f"{problem}: install an older pytest or a newer shardkv") from None
