"""The connections of a port that have not proved a token yet. Anybody can make thousands of them.

A caller names its token in its first bytes: in its `Hello`, or with TLS in the `server_name`. That proves nothing, but a
stranger does not know the ids of tokens. So each token that is named has its own limits.

**The rule**: a flood delays and closes only connections that name the same token, or none. So peers get through.
"""

from __future__ import annotations

import math
from collections import defaultdict

import trio

from shardkv.raftlog.net.tcp_link import CONNECT_S

STRANGER = b""
"""The stand-in for all tokens that the server does not know."""
TLS_GAP_S = 0.01
"""The time between two TLS handshakes in the name of one token. It must be well above what such a connection costs:
4 ms on a slow machine. Otherwise a flood is never refused, and peers wait behind it to be accepted."""
STRANGER_GAP_S = 0.02
"""The same for all strangers together. They are served so that they can be told why they are refused."""
WAIT_S = CONNECT_S / 4
"""The longest wait for such a turn. The caller needs the rest of its time for four round trips."""
TLS_BURST = 16
"""How many handshakes may begin at once after a pause."""
PASS_HANDSHAKES = 16
"""The most steps of one token's TLS handshakes in one pass of the event loop. Handshakes that began at different times can
go on at the same time."""


class _TokenQueue:
    """The pending connections that have named the same token."""

    def __init__(self) -> None:
        self.members: dict[PendingConnection, None] = {}
        """The oldest one is first."""
        self.next_tls = -math.inf
        self.steps = trio.Semaphore(PASS_HANDSHAKES)


class PendingConnections:
    """All connections of one port that have not proved a token."""

    def __init__(self) -> None:
        self.queues: defaultdict[bytes | None, _TokenQueue] = defaultdict(_TokenQueue)
        """By the id of the token. Under None are those that have not named one yet."""

    def close_one(self) -> bool:
        """Close the oldest connection of the token that has the most. False if there is none.

        Not the newest: that may be a peer whose first bytes are on their way."""
        members = max((queue.members for queue in self.queues.values()), key=len, default={})
        if not members:
            return False
        oldest = next(iter(members))
        oldest.leave()  # now, or the next connection would close the same one
        oldest.scope.cancel()
        return True


class PendingConnection:
    """One connection, until `leave`. Cancelling `scope` closes it."""

    def __init__(self, port: PendingConnections, scope: trio.CancelScope) -> None:
        self.scope = scope
        self._queues = port.queues
        self._queue = self._queues[None]
        self._queue.members[self] = None

    def set_token(self, token: bytes) -> None:
        """Move the connection to the queue of the token that it has named: a known one, or `STRANGER`."""
        if self in self._queue.members:
            self.leave()
            self._queue = self._queues[token]
            self._queue.members[self] = None

    def leave(self) -> None:
        """Stop counting the connection, because it has proved its token or is closed."""
        self._queue.members.pop(self, None)

    async def wait_for_tls(self, token: bytes) -> trio.Semaphore | None:
        """Wait until its TLS handshake may begin. Returns the semaphore for `TlsStream.shake_hands`. Returns None at once if
        too many wait (`WAIT_S`): the newest ones are refused."""
        self.set_token(token)
        queue, now = self._queue, trio.current_time()
        gap_s = STRANGER_GAP_S if token == STRANGER else TLS_GAP_S
        turn = max(queue.next_tls, now - (TLS_BURST - 1) * gap_s)
        if turn > now + WAIT_S:
            return None
        queue.next_tls = turn + gap_s
        await trio.sleep_until(turn)
        return queue.steps
