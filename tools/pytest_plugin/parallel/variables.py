"""Notice that a run has changed a variable of the user's code. In a fork, pytest's own process would never see that.

This is asked after each run, about all of the user's modules, so it cannot walk through them as a world's
`ModuleStateWatcher` does with the few variables of one program. It lists their objects once. One call of the garbage
collector's `get_referents` then shows whether each still holds the very same objects.
"""

from __future__ import annotations

import gc
import logging
import os
import random
import sys
from collections import deque
from collections.abc import Buffer, Iterable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from io import BufferedRandom, BufferedReader, BufferedWriter, BytesIO, FileIO, StringIO, TextIOWrapper
from itertools import chain, count
from mmap import mmap
from operator import is_
from pathlib import PurePath
from time import process_time
from types import (
    CodeType,
    FrameType,
    FunctionType,
    GeneratorType,
    GetSetDescriptorType,
    MethodDescriptorType,
    ModuleType,
)
from typing import Any

import pytest

from shardkv.tools.common.user_code import is_user_module
from shardkv.tools.testkit.world.base.module_state import SCALAR_TYPES, fingerprint_of_writes

MAX_WATCHED_REFERENCES = 1_500_000
"""The size above which the variables are not watched. Listing as many takes about a second."""
BYTES_AS_COSTLY_AS_A_REFERENCE = 32
TOO_LARGE_MESSAGE = "the variables of its modules are too large to compare after each run"
FILE_TYPES = (TextIOWrapper, BufferedReader, BufferedWriter, BufferedRandom, FileIO)
_NO_STATE_ERRORS = (BufferError, NotImplementedError, TypeError, ValueError)
"""What an object raises if it is closed, or cannot show its state."""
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
        "_value2member_map_",
    ]
)
"""What Python keeps in modules and classes, and changes when they are merely used."""
_CLOSED_TYPES = (ModuleType, CodeType, FrameType, PurePath, logging.Logger, logging.Manager)
"""The types that are not looked into: they lead to the whole process, or change only by filling a cache."""
_OWN_ENVIRONMENT = ("PYTEST_CURRENT_TEST", "TMPDIR")
"""The variables that pytest and `OutsideGuard` set."""
_CLOSED_PACKAGES = ("_pytest", "pytest", "pluggy", "hypothesis", "typing")


class CannotWatch(Exception):
    """The variables cannot be compared after each run. The text says why."""


class WatchedVariables:
    """The variables of `test_module`, of the user's other modules and of their classes, the environment, the working
    directory, and the `further` variables, which are iterated anew for each comparison. Raises `CannotWatch`."""

    def __init__(self, test_module: ModuleType | None, further: Iterable[tuple[str, object]]) -> None:
        self._further, self._size = further, 0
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
        self._add_objects(waiting)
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
        if not (label := next(differing, "")):  # only Python's own names or the order of names have changed
            self._first = self._references()
        return label

    def _references(self) -> list[object]:
        spaces = self._spaces.values()
        # The referents of a dictionary lack its keys if all of them are strings.
        keys = chain.from_iterable(map(dict.keys, self._dicts))
        values = chain.from_iterable(space.values() for space in spaces)
        further = (value for _, value in self._further)
        return [*gc.get_referents(*self._objects.values()), *further, *keys, *chain.from_iterable(spaces), *values]

    def _references_by_label(self) -> dict[str, list[object]]:
        found: dict[str, list[object]] = {
            label: [value] for owner, space in self._spaces.items() for label, value in _variables(owner, space)
        }
        for label, value in self._further:
            found.setdefault(label, []).append(value)
        for key, thing in self._objects.items():
            references = found.setdefault(self._labels[key], [])
            references += gc.get_referents(thing)
            references += dict.keys(thing) if issubclass(type(thing), dict) else ()
        return found

    def _values(self) -> list[tuple[str, object]]:
        environment = {name: value for name, value in os.environ.items() if name not in _OWN_ENVIRONMENT}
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

    def _add_objects(self, waiting: deque[tuple[str, Any]]) -> None:
        spaces = [vars(module) for module in list(sys.modules.values()) if type(module) is ModuleType]
        # A module may have imported these two by name. Python seeds each fork anew, and `_values` has the environment.
        seen: dict[int, object] = {id(one): one for one in (*spaces, random._inst, os.environ)}
        while waiting:
            label, thing = waiting.popleft()
            if type(thing) not in SCALAR_TYPES and id(thing) not in seen:
                seen[id(thing)] = thing
                waiting += self._add_object(label, thing)

    def _add_object(self, label: str, thing: Any) -> Iterable[tuple[str, object]]:
        """Watch `thing`, to which the variable `label` leads. Return the objects inside it, with their variables."""
        kind = type(thing)
        if issubclass(kind, type):
            is_users = str(vars(thing).get("__module__")) in self._names
            return self._watch_space(f"{thing.__module__}.{thing.__qualname__}", vars(thing)) if is_users else ()
        if kind is FunctionType:
            own = (thing.__closure__, thing.__defaults__, thing.__kwdefaults__, vars(thing))
            return [(label, part) for part in own if str(thing.__module__) in self._names]
        if kind in FILE_TYPES:  # a fork has other descriptors, and `OutsideGuard` watches those
            return [(label, part) for part in gc.get_referents(thing) if type(part) in (*FILE_TYPES, BytesIO)]
        if _is_closed(kind):
            return ()
        _make_dict(thing)
        parts = gc.get_referents(thing)
        self._count(label, thing, len(parts))
        self._objects[id(thing)], self._labels[id(thing)] = thing, label
        if _value_in_c(thing) is not None:
            self._valued.append(thing)
        return [(label, part) for part in parts if type(part) not in SCALAR_TYPES]

    def _count(self, label: str, thing: Any, references: int) -> None:
        self._size += 1 + references
        if issubclass(type(thing), Buffer):
            with suppress(*_NO_STATE_ERRORS), memoryview(thing) as view:
                if issubclass(type(thing), mmap) and not view.readonly:
                    raise CannotWatch(f"forks would share the mapped memory of {label}")
                self._size += view.nbytes // BYTES_AS_COSTLY_AS_A_REFERENCE
        if self._size > MAX_WATCHED_REFERENCES:
            raise CannotWatch(TOO_LARGE_MESSAGE)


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
    # Only exact and built-in types are asked, because a proxy claims to have every method, and may raise anything.
    with suppress(*_NO_STATE_ERRORS):
        if issubclass(kind, random.Random):
            return thing.getstate()
        if issubclass(kind, BytesIO | StringIO):
            return thing.getvalue(), thing.tell()
        if issubclass(kind, Buffer):
            return hash(memoryview(thing).tobytes())
        if kind is count:
            return repr(thing)
        if kind is ContextVar:
            return id(thing.get(None))
        if kind is GeneratorType:
            return thing.gi_frame and thing.gi_frame.f_lasti
        for method in ("__length_hint__", "hexdigest", "locked"):  # iterators, hashes and locks
            if type(vars(kind).get(method)) is MethodDescriptorType:
                return getattr(thing, method)()
    return fingerprint_of_writes(thing)
