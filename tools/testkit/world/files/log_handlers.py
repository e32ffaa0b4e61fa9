"""Tracking of the `logging` handlers that a host's programs add. All hosts share the loggers, which outlive a program
and its world."""

from __future__ import annotations

import logging
from contextlib import suppress

from shardkv.tools.testkit.world.base.patches import patch_class_attribute
from shardkv.tools.testkit.world.files.host_files import current_host_files_or_none
from shardkv.tools.testkit.world.files.locations import note_log_file

_real_add_handler = logging.Logger.addHandler


def _add_handler(self: logging.Logger, hdlr: logging.Handler) -> None:
    """Add `hdlr` as `Logger.addHandler` does, and register it so that `OpenHandles` can remove it when the program
    ends."""
    if (host := current_host_files_or_none()) is not None and host.disk is not None:
        host.handles.log_handlers.append((self, hdlr))
        if isinstance(hdlr, logging.StreamHandler):  # the program may have opened its file
            with suppress(AttributeError, OSError, ValueError):
                note_log_file(host, hdlr.stream.fileno())
    _real_add_handler(self, hdlr)


patch_class_attribute(logging.Logger, "addHandler", _add_handler)
