"""time-machine and pyfakefs change the same functions as a world does. Where both cannot have their way, a world says so
before the second one has changed anything. Debuggers are in `current`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NoReturn

from shardkv.tools.testkit.world.base.cpython_patching import BuiltinRedirect
from shardkv.tools.testkit.world.base.current import refuse
from shardkv.tools.testkit.world.files.databases import import_optional


def _pyfakefs_patcher() -> Any:
    """The class by which pyfakefs is switched on, if somebody has imported it."""
    return getattr(sys.modules.get("pyfakefs.fake_filesystem_unittest"), "Patcher", None)


def _refuse_pyfakefs(*args: object) -> NoReturn:
    __tracebackhide__ = True
    raise refuse("pyfakefs", "each host has files of its own already, in host.folder")


def _refuse_time_travel() -> None:
    """It would write into the clocks of the world. This ends the world, but raises nothing: time-machine's fixture could not
    stop a travel that has not begun."""
    refuse("travelling with time-machine", "use host.set_clock(ahead_s=...) or trio.sleep")


_TIME_MACHINE: dict[str, Any] = getattr(import_optional("_time_machine"), "__dict__", {})
"""The functions of its C code, if it is installed. A program may import it later, inside of the world."""


@contextmanager
def block_conflicting_tools() -> Iterator[None]:
    """Enter it before all stand-ins. Raises `NotSimulated` if pyfakefs is at work. A travel from before goes on, though no
    host sees it; if it is stopped inside of the block, time-machine takes its changes back afterwards."""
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
            ("patch_if_needed", _refuse_time_travel),  # up to 2.16
            ("unpatch", lambda: afterwards.callback(_TIME_MACHINE["unpatch"])),
        ):
            if name in _TIME_MACHINE:
                undo.enter_context(BuiltinRedirect(_TIME_MACHINE[name], target))
        yield
