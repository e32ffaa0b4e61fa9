"""All writes of a world into CPython's internal structures, mainly to redirect a built-in function to a Python function
in place.

Rebinding a name such as `time.monotonic` misses all code that already holds the function: a default argument, a class
attribute, a `partial`, a compiled module. And replacing a class such as `datetime` breaks code that checks types. So
the function objects themselves are modified with `ctypes`, and restored afterwards.

CPython calls a built-in function as `code(self, args, kwargs)`. With `PyObject_Call` as the code and our function as
`self`, that is an ordinary call: exceptions propagate, and no C code has to be compiled.
"""

from __future__ import annotations

import builtins
import ctypes
import gc
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ctypes import c_char_p, c_int, c_void_p, py_object
from types import BuiltinFunctionType, ModuleType
from typing import Any

from shardkv.tools.testkit.world.base.current import NotSimulated

METH_VARARGS_AND_KEYWORDS = 0x1 | 0x2
"""CPython's flags `METH_VARARGS | METH_KEYWORDS`, for a C function that takes a tuple of arguments and a dict of
keywords."""
PY_TPFLAGS_IMMUTABLETYPE = 1 << 8
WORDS_BEFORE_TP_FLAGS = 19
"""The number of fields of a `PyTypeObject` between its object header and `tp_flags`."""
PYBUF_FULL_RO = 0x11C
"""CPython's flag `PyBUF_FULL_RO`, which requests a read-only view of any kind of buffer."""


class _PyMethodDef(ctypes.Structure):
    """CPython's `PyMethodDef`."""

    _fields_ = (("name", c_char_p), ("code", c_void_p), ("flags", c_int), ("doc", c_char_p))


class _PyCFunctionObject(ctypes.Structure):
    """The fields of CPython's `PyCFunctionObject` that follow the common object header."""

    _fields_ = tuple((name, c_void_p) for name in ("definition", "owner", "module", "weak", "vectorcall"))


def _c_api_function(name: str, result: Any, *arguments: Any) -> Any:
    """Return a `ctypes` wrapper for the C API function `name`, with these result and argument types.

    It is a new wrapper, because the types of the attributes of `ctypes.pythonapi` are shared by all users of `ctypes`.
    """
    return ctypes.PYFUNCTYPE(result, *arguments)((name, ctypes.pythonapi))


_new_builtin_function = _c_api_function("PyCFunction_NewEx", py_object, c_void_p, c_void_p, c_void_p)
_incref = _c_api_function("Py_IncRef", None, py_object)
_decref = _c_api_function("Py_DecRef", None, py_object)
_type_modified = _c_api_function("PyType_Modified", None, py_object)
_get_buffer = _c_api_function("PyObject_GetBuffer", c_int, py_object, c_void_p, c_int)
_release_buffer = _c_api_function("PyBuffer_Release", None, c_void_p)
_PYOBJECT_CALL_ADDRESS = ctypes.cast(_c_api_function("PyObject_Call", None), c_void_p).value

_replacement_method_defs: dict[int, _PyMethodDef] = {}
"""The replacement `PyMethodDef` for the address of each real one.

They are never freed, because another thread may be inside a call when a world ends.
"""


def _function_struct(function: Any) -> _PyCFunctionObject:
    """Return a writable view of the C fields of the built-in `function`. Raises `NotSimulated` if it is not a
    built-in."""
    if type(function) is not BuiltinFunctionType:
        raise NotSimulated(f"a simulated world cannot replace {function!r}: it is no built-in function")
    return _PyCFunctionObject.from_address(id(function) + object.__basicsize__)


def _type_pointer(thing: object) -> c_void_p:
    """Return a writable view of the `ob_type` pointer of `thing`, which is the last field of the object header."""
    return c_void_p.from_address(id(thing) + object.__basicsize__ - ctypes.sizeof(c_void_p))


if not (  # the one check of the layout: without it, nothing is written
    BuiltinFunctionType.__basicsize__ == object.__basicsize__ + ctypes.sizeof(_PyCFunctionObject)
    and _function_struct(len).owner == id(builtins)
    and _PyMethodDef.from_address(_function_struct(len).definition).name == b"len"
    and _type_pointer(int).value == id(type)
):
    raise NotSimulated("this Python does not let a simulated world replace its built-in functions: use CPython")


def copy_builtin(function: Any) -> Any:
    """Return a copy of the built-in `function` that keeps its real behaviour while the original is redirected."""
    fields = _function_struct(function)
    return _new_builtin_function(fields.definition, fields.owner, fields.module)


class BuiltinRedirect:
    """A context manager during which every call of the built-in `function`, through any reference, goes to `target`."""

    def __init__(self, function: Any, target: Callable[..., Any]) -> None:
        self._function = function  # its memory must stay
        self._fields = fields = _function_struct(function)
        self._real = fields.definition, fields.owner, fields.vectorcall
        # A function whose `self` is a module is printed and pickled by its name, as before.
        self._owner = type("module", (ModuleType,), {"__call__": staticmethod(target)})(function.__module__ or "")
        if fields.definition not in _replacement_method_defs:
            real = _PyMethodDef.from_address(fields.definition)
            _replacement_method_defs[fields.definition] = _PyMethodDef(
                real.name, _PYOBJECT_CALL_ADDRESS, METH_VARARGS_AND_KEYWORDS, real.doc
            )
        self._ours = ctypes.addressof(_replacement_method_defs[fields.definition]), id(self._owner), None

    def __enter__(self) -> None:
        _incref(self._owner)  # the garbage collector counts the function's reference
        self._write(self._ours)

    def __exit__(self, *args: object) -> None:
        self._write(self._real)
        _decref(self._owner)

    def _write(self, values: tuple[Any, Any, Any]) -> None:
        fields = self._fields
        fields.definition, fields.owner, fields.vectorcall = values  # no call in between: no other thread gets a turn


def set_builtin_class_attribute(cls: type, name: str, value: Any) -> None:
    """Set the attribute `name` of a class that is implemented in C, for which `setattr` would fail."""
    (space,) = gc.get_referents(vars(cls))
    space[name] = value
    _type_modified(cls)


@contextmanager
def temporary_metaclass(cls: type, metaclass: type) -> Iterator[None]:
    """Give the C class `cls` the metaclass `metaclass` for the duration of the block."""
    field = _type_pointer(cls)
    before, field.value = field.value, id(metaclass)
    try:
        yield
    finally:
        field.value = before


@contextmanager
def temporary_init(cls: type, init: Callable[..., None]) -> Iterator[None]:
    """Give the C class `cls`, and the subclasses that inherit it, the `__init__` method `init` during the block."""
    real = vars(cls)["__init__"]
    _set_special_method(cls, "__init__", init)
    try:
        yield
    finally:
        _set_special_method(cls, "__init__", real)


def _set_special_method(cls: type, name: str, value: Any) -> None:
    """Set a special method of a C class. Only `setattr` updates the C slot, so the class is mutable for that moment."""
    flags = ctypes.c_ulong.from_address(
        id(cls) + object.__basicsize__ + WORDS_BEFORE_TP_FLAGS * ctypes.sizeof(c_void_p)
    )
    if flags.value != cls.__flags__:
        raise NotSimulated(f"this Python does not let a simulated world replace {cls.__name__}.{name}: use CPython")
    immutable = flags.value & PY_TPFLAGS_IMMUTABLETYPE
    flags.value &= ~immutable
    try:
        setattr(cls, name, value)
    finally:
        flags.value |= immutable


def buffer_address(buffer: Any) -> int:
    """Return the memory address of the bytes of `buffer`, such as a `memoryview`, without reading them."""
    view = (c_void_p * 16)()  # room for a `Py_buffer`, which begins with the address
    _get_buffer(buffer, view, PYBUF_FULL_RO)
    address = int(view[0] or 0)
    _release_buffer(view)
    return address


class BoundMethodFinder:
    """A finder of the bound built-in class methods, such as `datetime.now`, to which some code has kept a reference.

    It finds the methods called `names` of `base` and its subclasses. Scanning all objects takes longer than a small
    world. So only the young generations are scanned, unless the garbage collector has promoted objects to the oldest
    since the last scan.
    """

    def __init__(self, base: type, names: tuple[str, ...]) -> None:
        self._base = base
        self._names = names
        self._known: list[weakref.ref[Any]] = []
        self._collections: list[int] = []

    @contextmanager
    def find_all(self) -> Iterator[list[Any]]:
        """Yield a list of all such bound methods that currently exist. The block must not create new ones."""
        # Not `[*a, *b]`: that list is made first, so it would contain itself, and keep all young objects alive.
        objects = gc.get_objects(0) + gc.get_objects(1) + [known() for known in self._known]
        if self._collections != _gc_collections_so_far():
            objects = gc.get_objects()
        methods = {id(each): each for each in objects if type(each) is BuiltinFunctionType and self._matches(each)}
        del objects
        self._known = [weakref.ref(method) for method in methods.values()]
        try:
            yield list(methods.values())
        finally:
            self._collections = _gc_collections_so_far()

    def _matches(self, method: Any) -> bool:
        owner = method.__self__
        return issubclass(type(owner), type) and method.__name__ in self._names and issubclass(owner, self._base)


def _gc_collections_so_far() -> list[int]:
    return [generation["collections"] for generation in gc.get_stats()[1:]]
