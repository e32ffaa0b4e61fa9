"""The connections of a port that have not proved a token yet. They need limits, because anybody can open thousands of
them.

A caller names its token in its first bytes: in its `Hello`, or with TLS in the `server_name`. That proves nothing, but
a stranger does not know the ids of tokens. So each token that is named has its own limits.

**The rule**: a flood delays and closes only connections that name the same token, or none. So peers get through.
"""

from __future__ import annotations

import math
from collections import defaultdict

import trio

from shardkv.raftlog.net.tcp_link import CONNECT_TIMEOUT_S

UNKNOWN_TOKEN_ID = b""
"""The stand-in for all tokens that the server does not know."""
TLS_HANDSHAKE_GAP_S = 0.01
"""The minimum time between two TLS handshakes that name the same token. It must be well above what such a connection
costs: 4 ms on a slow machine. Otherwise a flood is never refused, and peers wait behind it to be accepted."""
UNKNOWN_TOKEN_TLS_GAP_S = 0.02
"""The minimum time between two TLS handshakes of callers with unknown tokens, which share one queue. They get a
handshake at all so that they can be told why they are refused."""
MAX_TLS_QUEUE_WAIT_S = CONNECT_TIMEOUT_S / 4
"""The longest time that a TLS handshake waits for its turn. The caller needs the rest of its connect timeout for four
round trips."""
TLS_HANDSHAKE_BURST = 16
"""How many handshakes may begin at once after a pause."""
MAX_TLS_STEPS_PER_LOOP_PASS = 16
"""The maximum number of TLS handshake steps for one token in one pass of the event loop. Without it, handshakes that
began at different times could all continue in the same pass."""


class _TokenQueue:
    """The pending connections that have named the same token."""

    def __init__(self) -> None:
        self.members: dict[PendingConnection, None] = {}
        """The connections, oldest first."""
        self.next_tls = -math.inf
        self.steps = trio.Semaphore(MAX_TLS_STEPS_PER_LOOP_PASS)


class PendingConnections:
    """All connections of one port that have not proved a token."""

    def __init__(self) -> None:
        self.queues: defaultdict[bytes | None, _TokenQueue] = defaultdict(_TokenQueue)
        """The queue for each token id. The key None holds the connections that have not named a token yet."""

    def close_one(self) -> bool:
        """Close the oldest connection of the token that has the most pending connections. Return False if there are
        none.

        The newest would be a bad choice, because it may be a peer whose first bytes are still on their way.
        """
        members = max((queue.members for queue in self.queues.values()), key=len, default={})
        if not members:
            return False
        oldest = next(iter(members))
        oldest.leave()  # now, or the next connection would close the same one
        oldest.scope.cancel()
        return True


class PendingConnection:
    """A connection that has not authenticated yet. It is counted until `leave` is called. Cancelling `scope` closes
    it."""

    def __init__(self, port: PendingConnections, scope: trio.CancelScope) -> None:
        self.scope = scope
        self._queues = port.queues
        self._queue = self._queues[None]
        self._queue.members[self] = None

    def set_token(self, token: bytes) -> None:
        """Move the connection to the queue of the token that it has named: a known one, or `UNKNOWN_TOKEN_ID`."""
        if self in self._queue.members:
            self.leave()
            self._queue = self._queues[token]
            self._queue.members[self] = None

    def leave(self) -> None:
        """Stop counting the connection, because it has proved its token or is closed."""
        self._queue.members.pop(self, None)

    async def wait_for_tls(self, token: bytes) -> trio.Semaphore | None:
        """Wait until this connection's TLS handshake may begin, and return the semaphore for `TlsStream.shake_hands`.
        Return None at once, which refuses the connection, if the wait would exceed `MAX_TLS_QUEUE_WAIT_S`."""
        self.set_token(token)
        queue, now = self._queue, trio.current_time()
        gap_s = UNKNOWN_TOKEN_TLS_GAP_S if token == UNKNOWN_TOKEN_ID else TLS_HANDSHAKE_GAP_S
        turn = max(queue.next_tls, now - (TLS_HANDSHAKE_BURST - 1) * gap_s)
        if turn > now + MAX_TLS_QUEUE_WAIT_S:
            return None
        queue.next_tls = turn + gap_s
        await trio.sleep_until(turn)
        return queue.steps
