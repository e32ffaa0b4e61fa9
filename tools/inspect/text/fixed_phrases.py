"""Phrases that the reading process puts into its results, and that the printing process looks for.

**The rule**: they never change, because a result may come from a running peer of another release.
"""

from __future__ import annotations

from shardkv.raftlog import authors

STORED_STATE_PHRASE = "the stored state"
"""The phrase with which a replay's `start` field begins if the replay started from the stored state, and so verified
nothing before it."""
OPERATOR_AUTHOR = "the operator"
SPECIAL_AUTHOR_NAMES = {
    authors.ANONYMOUS_AUTHOR: "a caller without a token",
    authors.LEADER_AUTHOR: "the leader itself",
    authors.PEER_AUTHOR: "a peer",
    authors.OPERATOR_AUTHOR: OPERATOR_AUTHOR,
}
_TOKEN_AUTHOR_PREFIX = "token "


def format_token_author(id_hex: str, name: str | None = None) -> str:
    """Return the author text (the field `by`) for an operation that was sent with a token: "token NAME", or a phrase
    with the token's id if `name` is unknown."""
    return f"{_TOKEN_AUTHOR_PREFIX}{name}" if name else f"a {_TOKEN_AUTHOR_PREFIX}with the id {id_hex}"


def is_token_or_operator(by: str) -> bool:
    """Return whether the author text `by` names a client with a token or the operator, as opposed to a peer or an
    unknown sender."""
    return _TOKEN_AUTHOR_PREFIX in by or by == OPERATOR_AUTHOR


CUSTOM_STATE_MACHINE_NOTE = "state/ belongs to a state machine of your own, whose records `inspect` does not understand"
"""The `without_state` message of a peer that runs a user's own state machine. It does not indicate damage."""
