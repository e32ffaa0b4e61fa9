"""Words in the answers of the process that reads, on which the process that prints acts.

**The rule**: they never change, because the answer may come from a running peer of another release.
"""

from __future__ import annotations

STORED_STATE = "the stored state"
"""How `start` begins if a replay has checked nothing before that state."""
OPERATOR = "the operator"
_TOKEN = "token "


def format_token_author(id_hex: str, name: str | None = None) -> str:
    """Return the `by` of an operation that was sent with a token."""
    return f"{_TOKEN}{name}" if name else f"a {_TOKEN}with the id {id_hex}"


def is_token_or_operator(by: str) -> bool:
    """Return whether `by` names a caller, and not a peer or nobody."""
    return _TOKEN in by or by == OPERATOR


OWN_MACHINE = "state/ belongs to a state machine of your own, whose records `inspect` does not understand"
"""The `without_state` of such a peer. It is no damage."""
