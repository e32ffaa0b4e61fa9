"""Handlers of `logging` that write to a host's files. All hosts share the loggers, which outlive a program and its world."""

from __future__ import annotations

import logging
from typing import Any

from shardkv.tools.simnet.base.current import host_or_none

_real_add = logging.Logger.addHandler


def add_handler(self: logging.Logger, hdlr: logging.Handler) -> None:
    """`Logger.addHandler` in a world."""
    if (host := host_or_none()) is not None and host._disk is not None:
        host._handles.log_handlers.append((self, hdlr))
    _real_add(self, hdlr)


def release(added: list[tuple[logging.Logger, logging.Handler]], files: list[Any]) -> None:
    """A host's files are about to be closed. Their handlers go if its programs have added them, for the next start adds them
    again. Others open their file anew when they need it."""
    ours = {id(file) for file in files}
    for logger, handler in added:
        if id(getattr(handler, "stream", None)) in ours:
            logger.removeHandler(handler)
    added.clear()
    for reference in list(logging._handlerList):  # type: ignore[attr-defined]
        if isinstance(known := reference(), logging.FileHandler) and id(known.stream) in ours:
            known.stream = None
