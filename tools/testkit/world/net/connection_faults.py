"""Break single TCP connections, for faults that a test orders, random faults and sweeps."""

from __future__ import annotations

import errno

from shardkv.tools.testkit.world.net.tcp import TcpEndpoint

BREAK_DESCRIPTIONS = {
    "reset": "is reset",
    "silent-links": "goes silent",
    "clogged-links": "goes silent, with full send buffers",
    "unreachable": "fails with EHOSTUNREACH",
}
"""The ways in which a connection can break, each with its description for reports."""


def can_break(end: TcpEndpoint, kind: str) -> bool:
    """Return whether a fault of this `kind` (a key of `BREAK_DESCRIPTIONS`, such as "reset" or "silent-links") can hit
    the simulated TCP connection of which `end` is one side. The connection must be open and lead to another host. An
    unfinished attempt to connect can fail, but cannot go silent."""
    return (
        not end.is_disconnected
        and end.remote_host is not end.host
        and (end.peer is not None or kind in ("reset", "unreachable"))
    )


def can_break_at_a_packet(end: TcpEndpoint, kind: str) -> bool:
    """Return whether a fault of this `kind` can hit a simulated TCP connection at the moment when its side `end` sends
    a packet.

    As in `can_break`, the connection must be open and lead to another host. In addition, the kind "clogged-links"
    (silence with full send buffers) needs a side that has sent data, because the send buffer cannot be full yet when a
    program learns that it is connected.
    """
    return can_break(end, kind) and (end.has_sent or kind != "clogged-links")


def break_connection(end: TcpEndpoint, kind: str) -> None:
    """Break both sides of the simulated TCP connection of which `end` is one side, or its attempt to connect. `kind`
    says how: "reset" resets it, "unreachable" makes it fail with EHOSTUNREACH, "silent-links" makes it go silent, and
    "clogged-links" does so with full send buffers."""
    for side in filter(None, (end, end.peer)):
        if kind == "unreachable":
            side.fail(errno.EHOSTUNREACH)
        elif kind == "reset":
            side.on_reset()
        else:
            side.silence(full_buffer=kind == "clogged-links")


def describe_break(end: TcpEndpoint, kind: str) -> str:
    """Return the sentence for a failed test's report that says how a simulated TCP connection was broken. `end` is one
    side of the connection, and `kind` is the kind of fault, a key of `BREAK_DESCRIPTIONS` such as "reset"."""
    return f"the connection between {end.label} and {end.remote_host.name}:{end.remote[1]} {BREAK_DESCRIPTIONS[kind]}"
