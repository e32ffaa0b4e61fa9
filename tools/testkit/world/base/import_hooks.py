"""Change libraries during a world without importing them: most programs do not use them, and some import them late."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.machinery import ModuleSpec
from types import SimpleNamespace
from typing import Any

from shardkv.tools.testkit.world.base.patches import set_until

Change = tuple[Any, str, Any]
"""A class or module, the name of an attribute, and its stand-in."""
Changes = dict[str, Callable[[Any], Iterable[Change]]]
"""By the name of a module: a function that gets the module."""


class _Finder:
    """See `sys.meta_path`."""

    def __init__(self, changes: Changes, undo: ExitStack) -> None:
        self._changes, self._undo = changes, undo

    def change(self, name: str, module: object) -> None:
        for change in self._changes[name](module):
            set_until(self._undo, *change)

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name not in self._changes:
            return None
        others = (each for each in sys.meta_path if each is not self and hasattr(each, "find_spec"))
        spec = next(filter(None, (each.find_spec(name, path, target) for each in others)), None)
        if spec is None or (loader := spec.loader) is None:
            return None

        def exec_module(module: Any) -> None:
            spec.loader = module.__loader__ = loader
            loader.exec_module(module)
            if self in sys.meta_path:
                self.change(name, module)

        spec.loader = SimpleNamespace(create_module=loader.create_module, exec_module=exec_module)  # type: ignore[assignment]
        return spec


@contextmanager
def in_place(changes: Changes) -> Iterator[None]:
    """Until the block ends, these modules are changed: at once, or as soon as they are imported."""
    with ExitStack() as undo:
        sys.meta_path.insert(0, finder := _Finder(changes, undo))
        undo.callback(sys.meta_path.remove, finder)
        for name in changes:
            if getattr(sys.modules.get(name), "__file__", None):  # not a test's mock of it
                finder.change(name, sys.modules[name])
        yield
