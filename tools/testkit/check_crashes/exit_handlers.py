"""Run the `atexit` handlers that the action has registered, and none of the test or its `setup`.

Python runs the newest handler first. So a handler that ends the process is registered just before the action, and the
older ones are never reached. `atexit._clear()` would be shorter, but it finalizes the objects that only a handler
holds, and thus deletes temporary files of the test.
"""

from __future__ import annotations

import atexit
import os
import weakref
from collections.abc import Callable
from typing import Any


class ExitHandlers:
    """The `atexit` handlers that this process registers after this object is created."""

    def __init__(self) -> None:
        self._then: Callable[[], None] | None = None
        atexit.register(self._end)
        finalize: Any = weakref.finalize  # all finalizers share one handler, which the test may have registered
        for inherited in list(finalize._registry):
            inherited.atexit = False
        finalize._registered_with_atexit = False

    def run(self, then: Callable[[], None]) -> None:
        """Run the handlers, call `then`, and end the process."""
        self._then = then
        atexit._run_exitfuncs()
        self._end()  # the program has cleared the list

    def _end(self) -> None:
        if self._then:
            try:
                self._then()
            finally:
                os._exit(0)
