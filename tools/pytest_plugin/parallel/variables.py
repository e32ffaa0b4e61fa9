"""Notice that a run has changed a variable of the user's code. In a fork, pytest's own process would never see that.

This is asked after each run, about all of the user's modules, so it cannot walk through them as a world's
`ModuleStateWatcher` does with the few variables of one program. It lists their objects once. One call of the garbage
collector's `get_referents` then shows whether each still holds the very same objects.
"""

from __future__ import annotations

import gc
import logging
import os
import sys
from collections import deque
from collections.abc import Buffer, Iterable, Iterator, Mapping
from contextlib import suppress
from io import BytesIO, StringIO
from itertools import chain, count
from operator import is_, length_hint
from pathlib import PurePath
from random import Random
from time import process_time
from types import CodeType, FrameType, FunctionType, GetSetDescriptorType, ModuleType
from typing import Any

import pytest

from shardkv.tools.common.user_code import is_user_module
from shardkv.tools.testkit.world.base.module_state import SCALAR_TYPES, fingerprint_of_writes

MAX_WATCHED_OBJECTS = 300_000
"""The number of objects above which the variables are not watched. Listing as many takes about a second."""
_PYTHONS_OWN_NAMES = frozenset(
    [
        "__annotations__",
        "__annotations_cache__",
        "__builtins__",
        "__loader__",
        "__slotnames__",
        "__spec__",
        "__warningregistry__",
        "_abc_impl",
    ]
)
"""What Python keeps in modules and classes, and changes when they are merely used."""
_CLOSED_TYPES = (ModuleType, CodeType, FrameType, PurePath, logging.Logger, logging.Manager)
"""The types that are not looked into: they lead to the whole process, or change only by filling a cache."""
_CLOSED_PACKAGES = ("_pytest", "pytest", "pluggy", "hypothesis", "typing")


class TooManyObjects(Exception):
    """The variables hold more than `MAX_WATCHED_OBJECTS` objects."""


class WatchedVariables:
    """The variables of `test_module`, of the user's other modules and of their classes, the environment, the working
    directory, and the `further` values by their names. The objects `ignored` are not looked into. Raises `TooManyObjects`."""

    def __init__(
        self, test_module: ModuleType | None, further: Iterable[tuple[str, object]], ignored: Iterable[object]
    ) -> None:
        self._modules = {id(module): module for module in (*_user_modules(), test_module) if module is not None}
        self._names = {str(vars(module).get("__name__")) for module in self._modules.values()}
        self._spaces: dict[str, Mapping[str, Any]] = {}
        """The namespaces of the modules and classes, by their names."""
        self._objects: dict[int, Any] = {}
        self._labels: dict[int, str] = {}
        """For each of `_objects`, the variable that leads to it."""
        self._valued: list[Any] = []
        """Those of `_objects` that keep their state in C, where it is not made of objects."""
        waiting = deque(further)
        for module in self._modules.values():
            waiting += self._watch_space(str(vars(module).get("__name__")), vars(module))
        self._add_objects(waiting, ignored)
        self._dicts = [one for one in self._objects.values() if issubclass(type(one), dict)]
        self._module_count = len(sys.modules)
        began_s = process_time()
        self._first, self._first_values = self._references(), self._values()
        self.check_s = 2 * (process_time() - began_s)
        """About how long a call of `changed` takes."""
        self._first_by_label = self._references_by_label()

    def changed(self) -> str:
        """Return the name of something that has changed since the watch began, or ""."""
        if self._module_count != len(sys.modules):
            self._module_count = len(sys.modules)
            for module in _user_modules():
                if id(module) not in self._modules:
                    return f"the loaded modules, by importing {vars(module).get('__name__')}"
        for (label, first), (_, now) in zip(self._first_values, self._values(), strict=True):
            if first != now:
                return label
        if _are_identical(self._first, self._references()):
            return ""
        before, after = self._first_by_label, self._references_by_label()
        differing = (label for label in after | before if not _are_identical(before.get(label), after.get(label)))
        self._first = self._references()  # if nothing differs, only Python's own names or the order of names have
        return next(differing, "")

    def _references(self) -> list[object]:
        spaces = self._spaces.values()
        # The referents of a dictionary lack its keys if all of them are strings.
        keys = chain.from_iterable(map(dict.keys, self._dicts))
        values = chain.from_iterable(space.values() for space in spaces)
        return [*gc.get_referents(*self._objects.values()), *keys, *chain.from_iterable(spaces), *values]

    def _references_by_label(self) -> dict[str, list[object]]:
        found: dict[str, list[object]] = {
            label: [value] for owner, space in self._spaces.items() for label, value in _variables(owner, space)
        }
        for key, thing in self._objects.items():
            references = found.setdefault(self._labels[key], [])
            references += gc.get_referents(thing)
            references += dict.keys(thing) if issubclass(type(thing), dict) else ()
        return found

    def _values(self) -> list[tuple[str, object]]:
        environment = {name: value for name, value in os.environ.items() if name != "PYTEST_CURRENT_TEST"}
        return [
            ("os.environ", environment),
            ("the working directory", os.path.realpath(".")),
            *((self._labels[id(thing)], _value_in_c(thing)) for thing in self._valued),
        ]

    def _watch_space(self, owner: str, space: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
        while owner in self._spaces:  # two classes can have one name
            owner += "'"
        self._spaces[owner] = space
        return _variables(owner, space)

    def _add_objects(self, waiting: deque[tuple[str, Any]], ignored: Iterable[object]) -> None:
        spaces = [vars(module) for module in list(sys.modules.values()) if type(module) is ModuleType]
        seen = {id(thing): thing for thing in (*spaces, *ignored)}
        while waiting:
            label, thing = waiting.popleft()
            if (kind := type(thing)) in SCALAR_TYPES or id(thing) in seen:
                continue
            seen[id(thing)] = thing
            if len(seen) > MAX_WATCHED_OBJECTS:
                raise TooManyObjects
            if issubclass(kind, type):
                if str(vars(thing).get("__module__")) in self._names:
                    waiting += self._watch_space(f"{thing.__module__}.{thing.__qualname__}", vars(thing))
            elif kind is FunctionType:
                if str(thing.__module__) in self._names:
                    parts = (thing.__closure__, thing.__defaults__, thing.__kwdefaults__, vars(thing))
                    waiting += ((label, part) for part in parts)
            elif not _is_closed(kind):
                _make_dict(thing)
                self._objects[id(thing)], self._labels[id(thing)] = thing, label
                if _value_in_c(thing) is not None:
                    self._valued.append(thing)
                waiting += ((label, part) for part in gc.get_referents(thing) if type(part) not in SCALAR_TYPES)


def _user_modules() -> list[ModuleType]:
    return list(filter(is_user_module, list(sys.modules.values())))


def _variables(owner: str, space: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    return ((f"{owner}.{name}", value) for name, value in list(space.items()) if name not in _PYTHONS_OWN_NAMES)


def _are_identical(first: list[object] | None, second: list[object] | None) -> bool:
    return (
        first is not None
        and second is not None
        and len(first) == len(second)
        and all(map(is_, first, second, strict=True))
    )


def _is_closed(kind: type) -> bool:
    is_tool = str(kind.__module__).partition(".")[0] in _CLOSED_PACKAGES and kind is not pytest.Stash
    return is_tool or issubclass(kind, _CLOSED_TYPES)


def _make_dict(thing: object) -> None:
    """Have CPython make the `__dict__` of `thing`. It does so on the first request, which changes the referents."""
    if any(type(vars(base).get("__dict__")) is GetSetDescriptorType for base in type(thing).__mro__):
        object.__getattribute__(thing, "__dict__")


def _value_in_c(thing: Any) -> object:
    """Return a value that changes with the state which `thing` keeps in C, or None if no such state is known."""
    kind = type(thing)
    if kind in (list, tuple, dict, set):
        return None
    with suppress(BufferError, NotImplementedError, TypeError, ValueError):  # it is closed, or has no such state
        if issubclass(kind, Random):
            return thing.getstate()
        if issubclass(kind, BytesIO | StringIO):
            return thing.getvalue(), thing.tell()
        if issubclass(kind, Buffer):
            return hash(memoryview(thing).tobytes())
        if kind is count:
            return repr(thing)
        if hasattr(kind, "__length_hint__"):
            return length_hint(thing)
        if hasattr(kind, "gi_frame"):
            return thing.gi_frame and thing.gi_frame.f_lasti
        if hasattr(kind, "locked") and kind.__module__ == "_thread":
            return thing.locked()
    return fingerprint_of_writes(thing)
