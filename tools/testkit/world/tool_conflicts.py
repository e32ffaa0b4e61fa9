"""Guards against time-machine and pyfakefs, which patch the same functions as a world does.

If they would conflict, the world fails with `NotSimulated` before the second tool has changed anything. pyfakefs is
noticed only if it was imported before the world starts, as its pytest plugin does. Debuggers are handled in `current`.

A second world that runs at the same time would conflict too, and is refused.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NoReturn

from shardkv.tools.testkit.world.base.cpython_patching import BuiltinRedirect
from shardkv.tools.testkit.world.base.current import refuse
from shardkv.tools.testkit.world.files.databases import import_optional


def _pyfakefs_patcher() -> Any:
    """Return pyfakefs's class `Patcher`, which switches it on, or None if pyfakefs has not been imported."""
    return getattr(sys.modules.get("pyfakefs.fake_filesystem_unittest"), "Patcher", None)


def _refuse_pyfakefs(*args: object) -> NoReturn:
    __tracebackhide__ = True
    raise refuse("pyfakefs", "each host has files of its own already, in host.folder")


def _refuse_time_travel() -> None:
    """Fail the world because time-machine is about to patch the clocks that the world has already patched.

    This raises nothing, because time-machine's fixture could not stop a travel that has not begun.
    """
    refuse("travelling with time-machine", "use host.set_clock(ahead_s=...) or trio.sleep")


_TIME_MACHINE_FUNCTIONS: dict[str, Any] = getattr(import_optional("_time_machine"), "__dict__", {})
"""The functions of time-machine's C extension by name, or {} if it is not installed. A program may import it later,
inside the world."""


@contextmanager
def block_conflicting_tools() -> Iterator[None]:
    """Keep pyfakefs and time-machine from patching anything during the block. Enter it before all other patches.

    Raises `NotSimulated` if pyfakefs is already active. A time travel that began earlier continues, though no host sees
    it. If it is stopped inside the block, time-machine undoes its patches after the block.
    """
    __tracebackhide__ = True
    with ExitStack() as undo:
        if (patcher := _pyfakefs_patcher()) is not None:
            if any(getattr(each, "_patching", False) for each in (patcher.PATCHER, patcher.DOC_PATCHER)):
                _refuse_pyfakefs()
            for name in ("setUp", "start_patching"):
                undo.callback(setattr, patcher, name, getattr(patcher, name))
                setattr(patcher, name, _refuse_pyfakefs)
        afterwards = undo.enter_context(ExitStack())
        for name, target in (
            ("patch", _refuse_time_travel),
            ("unpatch", lambda: afterwards.callback(_TIME_MACHINE_FUNCTIONS["unpatch"])),
        ):
            if name in _TIME_MACHINE_FUNCTIONS:
                undo.enter_context(BuiltinRedirect(_TIME_MACHINE_FUNCTIONS[name], target))
        yield


_running = threading.Lock()


@contextmanager
def only_world_of_process() -> Iterator[None]:
    """Refuse a second world during the block. Two that overlap would restore each other's patches, for good."""
    if not _running.acquire(blocking=False):
        raise RuntimeError("another world is running in this process: run worlds in turn, or in separate processes")
    try:
        yield
    finally:
        _running.release()
