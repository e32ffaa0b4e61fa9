"""The UUIDs that contain the time, as programs on simulated hosts see them.

`uuid` remembers its last time, and never goes back behind it. If all hosts shared that memory, their ids would be in
order whatever their clocks say. So each process has its own.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import FunctionType
from typing import Any

from shardkv.tools.testkit.world.base.current import host_or_none
from shardkv.tools.testkit.world.base.system import HostCoreState

_REAL_CODE = {function: function.__code__ for function in (uuid.uuid1, uuid.uuid6, uuid.uuid7)}
_FRESH_STATE = dict.fromkeys(["_generate_time_safe", *(name for name in vars(uuid) if name.startswith("_last_"))])
"""The variables of `uuid` in a new process, without the C library's generator, which reads the real clock."""


class HostUuids:
    """One host's own copy of the variables of the module `uuid`."""

    def __init__(self, host: HostCoreState) -> None:
        self._host = host
        self._variables: dict[str, Any] = {}
        self._latest_s = 0.0
        self._is_new_process = True

    def end(self) -> None:
        """Note that the host's process has ended."""
        self._is_new_process = True

    def variables(self) -> dict[str, Any]:
        """Return the globals with which the host makes its next id."""
        now_s = self._host.wall_s()
        # A real restart takes time, so its ids are in order unless the clock is behind. A simulated one may take none.
        if not self._variables or (self._is_new_process and now_s < self._latest_s):
            self._variables, self._latest_s = vars(uuid) | _FRESH_STATE, now_s
        self._is_new_process, self._latest_s = False, max(self._latest_s, now_s)
        return self._variables


def _stand_in(*args: Any, _function: Callable[..., Any], _call: Callable[..., Any], **kwargs: Any) -> Any:
    # This code runs with the globals of `uuid`, so it gets all that it needs as defaults.
    return _call(_function, *args, **kwargs)


def _call(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    host = host_or_none()
    variables = vars(uuid) if host is None else host.part(HostUuids).variables()
    return FunctionType(_REAL_CODE[function], variables, argdefs=function.__defaults__)(*args, **kwargs)


@contextmanager
def patch_uuids() -> Iterator[None]:
    """Make the functions use the calling host's variables during the block. They are changed in place, which also
    covers references that were taken earlier, such as a dataclass's `default_factory`."""
    with ExitStack() as undo:
        for function, code in _REAL_CODE.items():
            undo.callback(setattr, function, "__kwdefaults__", function.__kwdefaults__)
            undo.callback(setattr, function, "__code__", code)
            function.__kwdefaults__ = {"_function": function, "_call": _call}
            function.__code__ = _stand_in.__code__
        yield
