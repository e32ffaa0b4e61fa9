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
        make_all_objects_old()  # or the next two collections would go through all of them
        gc.enable()


def make_all_objects_old() -> None:
    gc.freeze()
    gc.unfreeze()
