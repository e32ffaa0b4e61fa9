"""Keepalives (*signs of life*), by which a caller tells a slow connection from a dead one.

A caller asks for them in the handshake. They are sent as replies that belong to no call, even on a peer's connection.
`KEEPALIVE_ALIVE` says that the connection works. `KEEPALIVE_WORKING` adds that the server is busy with what the caller
is waiting for, so the caller restarts its timeouts. `KEEPALIVE_TRANSFERRING` adds the reason: bytes are crossing a slow
link. A client that did not ask for keepalives gets only `KEEPALIVE_WORKING`.

**The rule**: a keepalive only postpones timeouts. It proves nothing about a request, a term or a log.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

import trio

from shardkv.raftlog.net.frames import KEEPALIVE_CALL_ID, encode_reply

KEEPALIVE_ALIVE: Final = encode_reply(KEEPALIVE_CALL_ID, False)
KEEPALIVE_WORKING: Final = encode_reply(KEEPALIVE_CALL_ID, None)
KEEPALIVE_TRANSFERRING: Final = encode_reply(KEEPALIVE_CALL_ID, True)
KEEPALIVE_INTERVAL_S = 1.0
"""The keepalive interval: a caller that is sending, or waiting for a reply, hears from the server at least this
often."""
MAX_MISSED_KEEPALIVES = 4
"""The number of consecutive silent `KEEPALIVE_INTERVAL_S` intervals after which a waiting caller closes its
connection."""
TRANSFER_KEEPALIVE_GAP_S = 0.05
"""The minimum time between two `KEEPALIVE_TRANSFERRING` keepalives. A frame that arrives within this time causes
none."""
KEEPALIVE_TIMEOUT_ERROR_TEXT = f"no sign of life for {MAX_MISSED_KEEPALIVES * KEEPALIVE_INTERVAL_S:g} s"


class SlowArrivalTimer:
    """A per-connection timer that decides when a frame is arriving so slowly that the server should send a
    `KEEPALIVE_TRANSFERRING` keepalive."""

    __slots__ = ("_due",)

    def __init__(self) -> None:
        self._due = inf

    def are_slow(self, now: float, in_a_frame: bool) -> bool:
        """Record that bytes have arrived, and return whether a `KEEPALIVE_TRANSFERRING` keepalive is due. `in_a_frame`
        says whether the bytes end in the middle of a frame."""
        if not in_a_frame:
            self._due = inf
            return False
        is_due = now >= self._due
        if is_due or self._due == inf:
            self._due = now + TRANSFER_KEEPALIVE_GAP_S
        return is_due


class ServerSilenceDetector:
    """A detector for a server that has stopped sending keepalives. Call `asked.set()` when something is sent, and set
    `heard`, from any thread, when something arrives. Neither reads a clock, and an idle connection has no timer."""

    __slots__ = ("asked", "heard")

    def __init__(self) -> None:
        self.asked = trio.Event()
        self.heard = False

    async def wait(self, is_waiting: Callable[[], object] = lambda: False) -> None:
        """Wait until the connection counts as dead. `is_waiting()` says whether replies are outstanding. This counts
        intervals rather than seconds, so that a pause of this process is not mistaken for silence from the server."""
        rounds = 0
        while rounds < MAX_MISSED_KEEPALIVES:
            if not self.asked.is_set():  # waiting would cost a turn of the loop
                await self.asked.wait()
            self.asked = trio.Event()
            await trio.sleep(KEEPALIVE_INTERVAL_S)
            rounds, self.heard = 0 if self.heard else rounds + 1, False
            if is_waiting():
                self.asked.set()
