"""What our own state machines offer beyond `StateMachine`. Those of users need none of it."""

from __future__ import annotations

from typing import Protocol, cast

from shardkv.store.engine import ReadTxn


class Hooks(Protocol):
    """A machine has all three, or none of them is used."""

    _alarm_checks_time: bool
    """The command of `alarm` does nothing before its time, so a leader may propose it earlier."""

    def _knows(self, txn: ReadTxn, command: bytes, level: int) -> bool:
        """Whether a level has a command. If not, it has no scope, as in the programs of that level."""

    def _state_replaced(self) -> None:
        """A snapshot was installed."""


def hooks_of(machine: object) -> Hooks | None:
    """The machine, if it has the hooks."""
    hooks = cast("Hooks", machine)
    try:  # `isinstance` is slow with a protocol, and a kvsrv asks for each commit
        _ = hooks._alarm_checks_time, hooks._knows, hooks._state_replaced
    except AttributeError:
        return None
    return hooks
