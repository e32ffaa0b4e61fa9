"""Finding the files of `logging` handlers in a fork. As in a world, a log outside of the folder is not data."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from shardkv.tools.testkit.world.files.locations import is_called_by_logging


def report_log_files(report: Callable[[str], None]) -> None:
    """Call `report` with the path of each handler's open file, and from now on with that of each file that `logging` is
    about to change. This cannot be undone, so call it only in a fork."""
    pid, real_add_handler = os.getpid(), logging.Logger.addHandler

    def report_stream(handler: Any) -> None:
        if os.getpid() == pid and isinstance(handler, logging.StreamHandler):
            with suppress(AttributeError, OSError, ValueError):  # it has no stream yet, or one without a file
                report(f"/proc/self/fd/{handler.stream.fileno()}")

    def add_handler(self: logging.Logger, hdlr: logging.Handler) -> None:
        report_stream(hdlr)  # the program may have opened its file
        real_add_handler(self, hdlr)

    def audit(event: str, args: tuple[Any, ...]) -> None:
        is_change = event in ("os.rename", "os.remove") or (event == "open" and args[2] & (os.O_WRONLY | os.O_RDWR))
        # A fork of the program may have reused the descriptor to which `report` writes.
        if is_change and os.getpid() == pid and is_called_by_logging():
            for path in args[: 2 if event == "os.rename" else 1]:
                if not isinstance(path, int):
                    report(os.fsdecode(path))

    for reference in list(logging._handlerList):  # type: ignore[attr-defined]
        report_stream(reference())
    logging.Logger.addHandler = add_handler  # type: ignore[method-assign]
    sys.addaudithook(audit)
