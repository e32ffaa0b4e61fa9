"""Patching of libraries during a world without importing them, since most programs never use them or import
them late."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.machinery import ModuleSpec
from types import SimpleNamespace
from typing import Any

from shardkv.tools.testkit.world.base.patches import NO_PROCESSES_HINT, refusing_stub, setattr_with_undo

AttributePatch = tuple[Any, str, Any]
"""One patch: a class or module, the name of an attribute, and the value that replaces it."""
ModulePatches = dict[str, Callable[[Any], Iterable[AttributePatch]]]
"""For each module name, a function that takes the imported module and returns the patches to apply."""


def _multiprocessing_patches(module: Any) -> Iterator[AttributePatch]:
    # Only the start method "fork" calls a function that is refused anyway.
    yield module.BaseProcess, "start", refusing_stub(module.BaseProcess.start, "a real process", NO_PROCESSES_HINT)


def _interpreter_patches(module: Any) -> Iterator[AttributePatch]:
    instead = "it has the real clock, disk and network; call the function directly, or use a ThreadPoolExecutor"
    for owner, name in ((module, "create"), (module.Interpreter, "exec"), (module.Interpreter, "call")):
        yield owner, name, refusing_stub(getattr(owner, name), "another interpreter", instead)


STDLIB_PATCHES: ModulePatches = {
    "multiprocessing.process": _multiprocessing_patches,
    "concurrent.interpreters": _interpreter_patches,
}


class _PatchingFinder:
    """An import hook for `sys.meta_path` that patches the modules in `changes` right after they are imported."""

    def __init__(self, changes: ModulePatches, undo: ExitStack) -> None:
        self._changes, self._undo = changes, undo

    def patch_module(self, name: str, module: object) -> None:
        for change in self._changes[name](module):
            setattr_with_undo(self._undo, *change)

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
                self.patch_module(name, module)

        spec.loader = SimpleNamespace(create_module=loader.create_module, exec_module=exec_module)  # type: ignore[assignment]
        return spec


@contextmanager
def patch_on_import(changes: ModulePatches) -> Iterator[None]:
    """Patch the modules in `changes` until the block ends: at once if they are loaded, and otherwise when they are
    imported."""
    with ExitStack() as undo:
        sys.meta_path.insert(0, finder := _PatchingFinder(changes, undo))
        undo.callback(sys.meta_path.remove, finder)
        for name in changes:
            if getattr(sys.modules.get(name), "__file__", None):  # not a test's mock of it
                finder.patch_module(name, sys.modules[name])
        yield
