"""Detection of changes to the variables and caches that a check inherits from the test's process.

They matter because a variable that one fork changes keeps its old value in all other forks.
"""

from __future__ import annotations

import gc
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import _lru_cache_wrapper, partial
from types import BuiltinMethodType, FunctionType, LazyImportType, MethodType, ModuleType
from typing import Any, NamedTuple

from shardkv.tools.common.user_code import is_stdlib_or_tool, is_user_code
from shardkv.tools.testkit.world.base.module_state import ModuleStateWatcher, _names_in_code, resolve_lazy_imports
from shardkv.tools.testkit.world.files.cache_detection import could_cache_file_contents


class InheritedVariable(NamedTuple):
    """A variable that the user's check may read. `read` returns its current value."""

    name: str
    read: Callable[[], Any]
    is_direct: bool = True
    """False for a global that only a function called by the check uses. Such a global may belong to the tested program,
    and a real restart would reset it too."""


class _ImportBlocker:
    """An import hook with which this thread finds no module that is not loaded yet. `has_blocked` says if it tried."""

    def __init__(self) -> None:
        self._thread, self.has_blocked = threading.get_ident(), False

    def find_spec(self, name: str, path: object, target: object = None) -> None:
        if threading.get_ident() == self._thread:
            self.has_blocked = True
            raise ImportError(f"{name} is not loaded yet")

    @contextmanager
    def installed(self) -> Iterator[None]:
        sys.meta_path.insert(0, self)
        try:
            yield
        finally:
            sys.meta_path.remove(self)


class InheritedState(ModuleStateWatcher):
    """The variables that a check uses, directly or through the user's functions that it calls. It is built before any
    fork."""

    def __init__(self, check: Callable[..., object]) -> None:
        super().__init__()
        self.variables = [InheritedVariable("the check itself", lambda: check)]
        self._check_globals: dict[str, Any] | None = None
        seen = {}
        # A module may read the folder when it is imported, so each fork must carry out a lazy import by itself.
        self._check, self._blocker = check, _ImportBlocker()
        with self._blocker.installed():
            for variable in self.variables:
                if id(value := variable.read()) not in seen:
                    seen[id(value)] = value
                    self.variables += self._variables_of(value, variable)
        own = [one for one in seen.values() if type(one) is FunctionType and self._is_user_module(one.__module__)]
        self.can_cache = could_cache_file_contents(*(function.__code__ for function in own))
        caches = [one for one in (*gc.get_objects(), *seen.values()) if type(one) is _lru_cache_wrapper]
        self.caches = [one for one in caches if one.cache_info().currsize and not _is_tool_cache(one)]
        no_data = FunctionType, ModuleType, LazyImportType
        self.variables = [one for one in self.variables if type(one.read()) not in no_data]
        self.initial_fingerprints = self.fingerprints()

    def clear_caches(self) -> None:
        """Empty the inherited `functools` caches, so that they are as in a new process. Those of Python and of the test
        tools are kept."""
        for function in self.caches:
            function.cache_clear()

    def fingerprints(self) -> list[int]:
        """Return a hash of the current value of each of `variables`, in order."""
        found = []
        for variable in self.variables:
            try:
                found.append(self._fingerprint(variable.read(), {}))
            except RuntimeError:  # a thread is changing it
                found.append(0)
        return found

    def changed(self, since: list[int]) -> list[int]:
        """Return the indexes in `variables` of those whose fingerprint differs from the earlier fingerprints
        `since`."""
        return [at for at, now in enumerate(self.fingerprints()) if now != since[at]]

    def lazily_imported(self, *, filled: bool) -> list[str]:
        """Return the names of the check's collections and counters that only this fork has imported, and that are
        `filled`, or else empty.

        They have no first fingerprint, and their values may come from the folder. But one that the action fills and the
        check finds empty does not.
        """
        if not self._blocker.has_blocked:
            return []
        inherited, is_filled = {one.name for one in self.variables}, dict[str, bool]()
        for name, read, _ in InheritedState(self._check).variables:
            if name not in inherited and (type(value := read()) is int or isinstance(value, list | dict | set | deque)):
                is_filled[name] = is_filled.get(name) or bool(value)  # two modules may use one name
        return [name for name in is_filled if is_filled[name] is filled]

    def _variables_of(self, thing: Any, by: InheritedVariable) -> Iterator[InheritedVariable]:
        kind, parts = type(thing), {}
        if kind is FunctionType:
            yield from self._variables_of_function(thing, by)
        elif kind is partial:
            parts = {by.name: thing.func, "the arguments of partial": (thing.args, thing.keywords)}
        elif kind in (MethodType, BuiltinMethodType):
            parts = {"self": thing.__self__, by.name: getattr(thing, "__func__", None)}
        elif kind in (_lru_cache_wrapper, staticmethod, classmethod):
            parts = {by.name: thing.__wrapped__}
        elif callable(thing) and self._is_user_module(kind.__module__):
            parts = {by.name: kind.__call__}
        yield from (by._replace(name=name, read=partial(parts.get, name)) for name in parts)

    def _variables_of_function(self, function: FunctionType, by: InheritedVariable) -> Iterator[InheritedVariable]:
        code, space = function.__code__, function.__globals__
        if not is_user_code(space, code.co_filename) and (
            self._check_globals is not None or hasattr(function, "__wrapped__")
        ):
            yield by._replace(read=partial(vars(function).get, "__wrapped__"))
            return
        is_direct = self._check_globals is None or (space is self._check_globals and bool(code.co_freevars))
        self._check_globals = self._check_globals or space
        names, cells = _names_in_code(code), zip(code.co_freevars, function.__closure__ or (), strict=True)
        resolve_lazy_imports(space, names.variables)
        defaults = dict(
            zip(code.co_varnames[: code.co_argcount][::-1], (function.__defaults__ or ())[::-1], strict=False)
        )
        defaults |= function.__kwdefaults__ or {}
        found = [
            *(by._replace(name=name, read=partial(_cell_contents, cell)) for name, cell in cells),
            *(by._replace(name=name, read=partial(defaults.get, name)) for name in defaults),
            *(InheritedVariable(name, partial(space.get, name), is_direct) for name in sorted(names.variables)),
        ]
        if type(method := by.read()) is FunctionType and "self" in code.co_varnames[:1]:
            found.append(by._replace(name="self", read=partial(space.get, method.__qualname__.partition(".")[0])))
        yield from found
        for one in found:
            for owner in self._attribute_owners(one.read()):
                resolve_lazy_imports(vars(owner), names.others)
                for name in sorted(names.others & vars(owner).keys()):
                    attribute = one._replace(name=f"{one.name}.{name}", read=partial(vars(owner).get, name))
                    yield attribute
                    # As in `package.module.variable`. Only downwards, because modules can import each other.
                    if (
                        type(inner := attribute.read()) is type(owner) is ModuleType
                        and inner.__name__ == f"{owner.__name__}.{name}"
                    ):
                        found.append(attribute)

    def _attribute_owners(self, thing: Any) -> list[Any]:
        """Return the user's modules, functions and classes in which an attribute of `thing` would be looked up."""
        if type(thing) is ModuleType:
            return [thing] if self._is_user_module(thing.__name__) else []
        owners = [thing] if type(thing) is FunctionType else (thing if isinstance(thing, type) else type(thing)).__mro__
        return [owner for owner in owners if self._is_user_module(owner.__module__)]

    def _summary_and_children(self, thing: Any) -> tuple[Any, Iterable[Any]]:
        """Extend the base method to the objects in which tests record progress: events, futures, queues, mocks and
        arrays."""
        kind = type(thing)
        if kind is _lru_cache_wrapper:
            return kind, ()
        if kind.__module__ == "unittest.mock":
            return len(getattr(thing, "mock_calls", ())), ()
        if not self._is_user_module(kind.__module__):
            for method in ("is_set", "done", "qsize", "tobytes"):
                if hasattr(kind, method):
                    with suppress(Exception):  # tidy: any library may have a method of that name
                        return hash(getattr(thing, method)()), ()
        return super()._summary_and_children(thing)


def _cell_contents(cell: Any) -> Any:
    with suppress(ValueError):  # it has no value yet
        return cell.cell_contents


def _is_tool_cache(cache: Any) -> bool:
    function = getattr(cache, "__wrapped__", None)
    return type(function) is FunctionType and is_stdlib_or_tool(
        function.__module__ or "", function.__code__.co_filename
    )
