"""Keepalives (*signs of life*), by which a caller tells a slow connection from a dead one.

A caller asks for them in the handshake. They are replies to no call, also on the connection of a peer. `ALIVE` says that the
connection works. `WORKING` also says that the server is busy with what the caller waits for, so its time-outs begin again.
`MOVING` also says why: bytes are on a slow link. A client that has not asked gets only `WORKING`.

**The rule**: a sign only postpones time-outs. It proves nothing about a request, a term or a log.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

import trio

from shardkv.raftlog.net.frames import AT_WORK, encode_reply

ALIVE: Final = encode_reply(AT_WORK, False)
WORKING: Final = encode_reply(AT_WORK, None)
MOVING: Final = encode_reply(AT_WORK, True)
SIGN_S = 1.0
"""A caller that sends, or waits for a reply, hears something at least this often."""
SILENT_ROUNDS = 4
"""It closes its connection if it has waited for so many times `SIGN_S`, and has heard nothing."""
MOVING_EVERY_S = 0.05
"""The shortest time between two signs for arriving bytes. Frames that arrive faster cause none."""
SILENT = f"no sign of life for {SILENT_ROUNDS * SIGN_S:g} s"


class SlowArrivalTimer:
    """A timer that tells a server when the bytes of one connection are worth a `MOVING`."""

    __slots__ = ("_due",)

    def __init__(self) -> None:
        self._due = inf

    def are_slow(self, now: float, in_a_frame: bool) -> bool:
        """Note that bytes have arrived, and return whether a `MOVING` is due. `in_a_frame` says that they end inside one."""
        if not in_a_frame:
            self._due = inf
            return False
        is_due = now >= self._due
        if is_due or self._due == inf:
            self._due = now + MOVING_EVERY_S
        return is_due


class Silence:
    """A detector of a server that has stopped giving signs. Call `asked.set()` when something is sent, and set `heard`,
    from any thread, when something arrives. Neither reads a clock, and an idle connection has no timer."""

    __slots__ = ("asked", "heard")

    def __init__(self) -> None:
        self.asked = trio.Event()
        self.heard = False

    async def wait(self, is_waiting: Callable[[], object] = lambda: False) -> None:
        """Return when the connection is dead. `is_waiting` says whether replies are due. Rounds are counted, not seconds,
        so a pause of this process is no silence of the other one."""
        rounds = 0
        while rounds < SILENT_ROUNDS:
            if not self.asked.is_set():  # waiting would cost a turn of the loop
                await self.asked.wait()
            self.asked = trio.Event()
            await trio.sleep(SIGN_S)
            rounds, self.heard = 0 if self.heard else rounds + 1, False
            if is_waiting():
                self.asked.set()
