"""The faults of single TCP connections. Directed tests, random faults and sweeps all break connections with this module."""

from __future__ import annotations

import errno

from shardkv.tools.simnet.net.tcp import End

EFFECTS = {
    "reset": "is reset",
    "silent-links": "goes silent",
    "clogged-links": "goes silent, with full send buffers",
    "unreachable": "fails with EHOSTUNREACH",
}
"""The kinds of fault, each with what a report says about the connection."""


def can_break(end: End, kind: str) -> bool:
    """Whether this side has a connection that leaves its host. An attempt to connect can fail, but not go silent."""
    return not end.over and end.far_host is not end.host and (end.peer is not None or kind in ("reset", "unreachable"))


def can_break_at_a_packet(end: End, kind: str) -> bool:
    """The same for the sender of a packet. Its buffer is not full yet when its program learns that it is connected."""
    return can_break(end, kind) and (end.has_sent or kind != "clogged-links")


def break_connection(end: End, kind: str) -> None:
    """Apply one of `EFFECTS` to both sides of a connection, or to an attempt to connect."""
    for side in filter(None, (end, end.peer)):
        if kind == "unreachable":
            side.fail(errno.EHOSTUNREACH)
        elif kind == "reset":
            side.was_reset()
        else:
            side.silence(full_buffer=kind == "clogged-links")


def describe(end: End, kind: str) -> str:
    """What the report of a failure says about this fault."""
    return f"the connection between {end.label} and {end.far_host.name}:{end.remote[1]} {EFFECTS[kind]}"
