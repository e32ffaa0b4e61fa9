"""Admission control: which clients may connect when a port is full.

A multithreaded client has several connections with the same `Hello.client`. All but one are *spare*: they only add
speed.

**The rule**: an idle spare connection is closed before another client's first connection is refused. A client's last
connection is never closed to make room, and neither is a connection with an open request.
"""

from __future__ import annotations

from collections import Counter

from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.client_connection import ClientConnection, PortStats
from shardkv.raftlog.net.frames import Hello
from shardkv.raftlog.net.server_limits import ServerLimits


def _client_identity(hello: Hello) -> tuple[bytes, int | None, bytes]:
    return hello.token, hello.gid, hello.client


class Admission:
    """The limits for the number of clients at one port."""

    def __init__(self, limits: ServerLimits, counts: PortStats) -> None:
        self._limits = limits
        self._counts = counts
        self._refused: dict[bytes, tuple[Hello, Role]] = {}
        """For each token id, the last client whose first connection was refused."""

    def make_room(self, hello: Hello, role: Role) -> str:
        """Close idle spare connections until the caller of `hello` fits. None is closed for a client that has a
        connection already. Return "" if the caller is admitted, or else the reason for refusing it."""
        while True:
            reason, rivals = self._limit_reached(hello, role)
            if not reason or (
                hello.client and any(_client_identity(one.hello) == _client_identity(hello) for one in rivals)
            ):
                return reason
            if (spare := _idlest_spare_connection(rivals)) is None:
                self._refused[hello.token] = hello, role
                return reason
            spare.close_spare()

    def current_refusal(self) -> str:
        """Return the reason why a previously refused client would still be refused, or "" if none would be."""
        for token, caller in list(self._refused.items()):
            reason, rivals = self._limit_reached(*caller)
            if reason and _idlest_spare_connection(rivals) is None:
                return reason
            del self._refused[token]
        return ""

    def _limit_reached(self, hello: Hello, role: Role) -> tuple[str, list[ClientConnection]]:
        """Return a description of the limit that keeps this caller out ("" if none), and the connections that count
        toward that limit."""
        limits = self._limits
        places = limits.clients_max
        # A connection that `make_room` has just closed stays in `open` until its task ends.
        clients = [client for client in self._counts.open if not client.closed]
        is_operator = hello.gid is None and role >= Role.ADMIN  # calls about the peer itself name no group
        if is_operator:
            # The operator gets in even if programs use the same token, by a share of the room that is kept for peers.
            # The quarter is a choice: more would leave less for peers and for handshakes.
            places += (limits.connections_max - places) // 4
        elif hello.token:
            # One token must not take all places. Callers without a token cannot be told apart, and have no such limit.
            same_token = [client for client in clients if client.token == hello.token]
            most = limits.clients_of_token_max
            if len(same_token) >= most:
                return f"there are {len(same_token)} clients with this token, at most {most}", same_token
        if role < Role.ADMIN:
            # Kept for admins and peers, so that a token can always be removed. The share is small, since clients lose
            # it.
            places -= places // 16
        if len(clients) >= places:
            return f"there are {len(clients)} clients, at most {places}", clients
        return "", clients


def _idlest_spare_connection(connections: list[ClientConnection]) -> ClientConnection | None:
    """Return the spare connection that has been idle for the longest time."""
    counts = Counter(_client_identity(one.hello) for one in connections if one.hello.client)
    idle = (one for one in connections if counts[_client_identity(one.hello)] > 1 and one.is_idle)
    return min(idle, key=lambda one: one.heard_at, default=None)
