"""Three optional additions to `StateMachine`, which only shardkv's own state machines have.

A user's machine needs none of them. It may have a private member with one of these names for its own purposes, so the
hooks are used only if a machine has all three.
"""

from __future__ import annotations

from typing import Protocol, cast

from shardkv.store.engine import ReadTxn


class Hooks(Protocol):
    """What shardkv's own state machines offer to the Raft layer, beyond `StateMachine`."""

    _alarm_checks_time: bool
    """Whether the command that `alarm` returns does nothing before its time, so that a leader may propose it
    earlier."""

    def _knows(self, txn: ReadTxn, command: bytes, level: int) -> bool:
        """Return whether `command` exists at this feature level. If not, it is applied without a client's session, as
        the programs of that level do."""

    def _state_replaced(self) -> None:
        """Tell the machine that a snapshot has replaced its tables, so that it drops what it has kept in memory."""


_HOOK_NAMES = ("_alarm_checks_time", "_knows", "_state_replaced")


def hooks_of(machine: object) -> Hooks | None:
    """Return the machine if it has all three hooks, and None otherwise.

    Raises `TypeError` if one of shardkv's own classes has only some of them. A hook is then misspelled, and ignoring
    the others would change how entries are applied.
    """
    hooks = cast("Hooks", machine)
    try:  # `isinstance` is slow with a protocol, and a server without a log asks for each commit
        _ = hooks._alarm_checks_time, hooks._knows, hooks._state_replaced
    except AttributeError as error:
        kind = type(machine)
        if kind.__module__.startswith("shardkv.") and any(hasattr(kind, name) for name in _HOOK_NAMES):
            raise TypeError(f"{kind.__name__} has some hooks of a state machine, but not {error.name}") from None
        return None
    return hooks
