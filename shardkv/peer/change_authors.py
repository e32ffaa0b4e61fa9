"""A leader tells its journal who has asked for a change of the configuration, of the members or of the leader.

The log has only a part of that: an entry with new members has no author, and no entry has a caller's address. The line
is written with the leader's next save, which the change itself causes. It records a request, which may still be
refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from shardkv.peer.calls import Call
from shardkv.peer.tokens import Grant
from shardkv.raftlog.authors import OPERATOR_AUTHOR
from shardkv.raftlog.journal_lines import REMOVAL_REQUEST_TEXT, REPLACEMENT_REQUEST_TEXT, REQUEST_LINE_PREFIX
from shardkv.raftlog.net.access import token_id
from shardkv.raftlog.net.client_connection import TcpRequest
from shardkv.raftlog.node import Node
from shardkv.wire.protocol import Method


def _format_groups(gids: list[int]) -> str:
    noun = "groups" if len(gids) > 1 else "group"
    return f"{noun} {', '.join(map(str, gids)):.200}"


def _format_cancellation(args: list[Any]) -> str:
    change = f"change {args[0]}" if type(args[0]) is int else "a change"
    loss = " and accept a loss" if args[1] is True else ""
    return f"cancel {change}{loss}"


CHANGE_DESCRIBER_BY_METHOD: Mapping[int, Callable[[list[Any]], str]] = {
    Method.PEER_ADD: lambda args: f"add peer {args[0]}",
    Method.PEER_REMOVE: lambda args: REMOVAL_REQUEST_TEXT.format(args[0]),
    Method.PEER_REPLACE: lambda args: REPLACEMENT_REQUEST_TEXT.format(args[0]),
    Method.PEER_TRANSFER: lambda args: f"hand over to peer {args[0]}",
    # These are the numbers of `shardkv.ctrler.methods.ControllerMethod`, which this layer may not import.
    33: lambda args: f"begin with {_format_groups([gid for gid, _ in args[1]])}",
    34: lambda args: f"let {_format_groups([gid for gid, _ in args[1]])} join",
    35: lambda args: f"let {_format_groups(args[1])} leave",
    36: lambda args: f"move shard {args[1]} to group {args[2]}",
    40: _format_cancellation,
    46: lambda args: f"raise the feature level to {args[1]}",
    55: lambda args: "rebuild the configuration",
    58: lambda args: f"recover the shards of {_format_groups(args[1])}",
}
"""For each method that asks for a change, a function that puts the checked arguments of the request into words."""

RETRY_DEDUP_WINDOW_S = 60.0
"""The time within which an identical request counts as a retry, and gets no new journal line. A client retries its
request until the change is done."""
MAX_JOURNAL_LINES_PER_TOKEN = 256
"""The most journal lines that one token can cause in a burst. Otherwise a program that asks in a loop would push the
starts and elections out of the journal."""
JOURNAL_LINE_REFILL_S = 600.0
"""The time in which a token's allowance grows by one line, up to `MAX_JOURNAL_LINES_PER_TOKEN`."""


class ChangeAuthorRecorder:
    """The record, in the journal of `node`, of who has asked this leader to change the cluster.

    `authors` maps the ids of the built-in tokens to their holder, the operator or a peer. It is None if the cluster
    uses no tokens. `grants` returns the named tokens that `shardkv token add` has made.
    """

    def __init__(
        self, node: Node, authors: Mapping[bytes, bytes] | None, grants: Callable[[], Iterable[Grant]]
    ) -> None:
        self._node = node
        self._authors = authors
        self._grants = grants
        self._seen_at: dict[tuple[int, str, int], float] = {}
        """For each recent request that has a line, the time of its latest repeat."""
        self._allowances: dict[bytes, tuple[float, float]] = {}
        """By token id: how many lines were left after its latest line, and the time of that line."""

    def record(self, call: Call) -> None:
        """Note the sender in the journal, if this peer leads and the call's method is in `CHANGE_DESCRIBER_BY_METHOD`.

        Ignore a repeat of a recent request, and a token that has used up its allowance (`MAX_JOURNAL_LINES_PER_TOKEN`).
        """
        request = call.request
        if call.method not in CHANGE_DESCRIBER_BY_METHOD or not self._node.is_leader():
            return
        # These are the checked arguments of a PEER_TRANSFER that names no peer. It changes nothing, and its raw
        # arguments, from which the line is made, may be missing or anything at all.
        if call.args == [None]:
            return
        # Only a request over TCP has a sender's address.
        client = request._client if isinstance(request, TcpRequest) else None
        place = f" at {client.who.rpartition(':')[0]}" if client else ""
        line = (
            f"{REQUEST_LINE_PREFIX}{self._caller_name(request.token)}{place} to "
            f"{CHANGE_DESCRIBER_BY_METHOD[call.method](request.args)}"
        )

        # The first two arguments tell a new request from a repeat with the same words. They have the id of a request to
        # the controllers, or the incarnation of a peer's new disk. A leader that is elected again records a repeat
        # again, as any other new leader would.
        key = (self._node.core.state.term, line, hash(repr(request.args[:2])))
        now = self._node.clock()
        is_repeat = key in self._seen_at and now - self._seen_at[key] < RETRY_DEDUP_WINDOW_S
        if is_repeat:
            self._seen_at[key] = now
            return

        lines_left = self._lines_allowed(request.token, now) - 1
        if lines_left < 0:
            return
        self._allowances[request.token] = lines_left, now
        self._seen_at = {old: at for old, at in self._seen_at.items() if now - at < RETRY_DEDUP_WINDOW_S} | {key: now}
        if lines_left < 1:
            line += "; this caller asks so often that its next requests may not be listed"
        self._node.note(line)

    def _lines_allowed(self, token: bytes, now: float) -> float:
        lines_left, since = self._allowances.get(token, (MAX_JOURNAL_LINES_PER_TOKEN, now))
        return min(lines_left + (now - since) / JOURNAL_LINE_REFILL_S, MAX_JOURNAL_LINES_PER_TOKEN)

    def _caller_name(self, token: bytes) -> str:
        if self._authors is None:
            return "a caller without a token"
        if token in self._authors:
            return "the operator" if self._authors[token] == OPERATOR_AUTHOR else "a peer"
        names = (f"token {grant.name}" for grant in self._grants() if token_id(grant.verifier) == token)
        # A token that was just withdrawn has no name any more.
        return next(names, f"a token with the id {token.hex()}")
