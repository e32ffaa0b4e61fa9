"""Python looks for cycles again and again while many objects are made. If they all stay, that is wasted."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def without_collections() -> Iterator[None]:
    gc.disable()
    try:
        yield
    finally:
        # This makes them old at once. Otherwise the next two collections would go through all of them.
        gc.freeze()
        gc.unfreeze()
        gc.enable()
