"""State machines that were written for the first release, and the replies that its simulated clients got."""

from __future__ import annotations

import inspect
from typing import Any, Protocol

from shardkv.raftlog import machine as today
from shardkv.raftlog.machine import Applied, AppliedAt, NotLeader, NotTaken, OperationOutcome, SessionRefusal, Unknown
from shardkv.raftlog.types import LogId
from shardkv.store.engine import ReadTxn, WriteTxn


class StateMachine(Protocol):
    """The first release's interface for state machines. Only `apply` and `stamp` differ from the current one."""

    tables: tuple[str, ...]

    def apply(self, txn: WriteTxn, command: bytes, at: LogId) -> bytes:
        """Apply a command, and return the encoded reply."""
        ...

    def stamp(self, reply: bytes, tick: int) -> bytes:
        """Add the tick to a reply of `apply`. Called only for commands with a session."""
        ...

    def scope(self, txn: ReadTxn, command: bytes) -> bytes | None: ...

    def grows(self, command: bytes) -> bool: ...

    def refuse(self, why: SessionRefusal, tick: int) -> bytes: ...

    def background(self, txn: WriteTxn, budget: int) -> bool: ...

    def state_hash(self, txn: ReadTxn) -> bytes: ...


def adapt_if_old_machine(machine: Any) -> today.StateMachine:
    """Return `machine` with the current state machine interface, wrapping it in an adapter if it implements the old
    one."""
    found: today.StateMachine = machine
    try:
        inspect.signature(machine.apply).bind("txn", "command", "at", "tick")
    except TypeError:
        return _Adapter(machine)
    return found


class _Adapter(today.StateMachine):
    """A wrapper that gives an old state machine the current interface. It calls only methods of the old interface,
    because the machine may use a name like `weight` for something else."""

    def __init__(self, old: StateMachine) -> None:
        self._old = old
        self.tables = old.tables

    def __getattr__(self, name: str) -> Any:
        """Forward other attributes to the wrapped machine, so that tests can reach them through
        `group.peers[0].machine`."""
        return getattr(object.__getattribute__(self, "_old"), name)

    def apply(self, txn: WriteTxn, command: bytes, at: AppliedAt, tick: int | None) -> bytes:
        reply = self._old.apply(txn, command, at.position)
        return reply if tick is None else self._old.stamp(reply, tick)

    def scope(self, txn: ReadTxn, command: bytes) -> bytes | None:
        return self._old.scope(txn, command)

    def grows(self, command: bytes) -> bool:
        return self._old.grows(command)

    def refuse(self, why: SessionRefusal, tick: int) -> bytes:
        return self._old.refuse(why, tick)

    def background(self, txn: WriteTxn, budget: int) -> bool:
        return self._old.background(txn, budget)

    def state_hash(self, txn: ReadTxn) -> bytes:
        return self._old.state_hash(txn)


OLD_SUBMIT_METHOD = 1
"""The RPC method number that an old simulated client uses. That client's `once` returns the whole outcome, while
current replies carry only part of it."""


def encode_old_submit_reply(outcome: OperationOutcome) -> list[Any]:
    """Encode `outcome` as the reply to an `OLD_SUBMIT_METHOD` request."""
    match outcome:
        case Applied(reply, at):
            return [0, reply, *at]
        case NotLeader(leader):
            return [1, leader]
        case NotTaken(why):
            return [2, why]
        case Unknown(why):
            return [3, why]


def decode_old_submit_reply(reply: list[Any]) -> OperationOutcome:
    """Decode the reply to an `OLD_SUBMIT_METHOD` request. This is the inverse of `encode_old_submit_reply`."""
    kind, value, *at = reply
    return Applied(value, LogId(*at)) if at else {1: NotLeader, 2: NotTaken, 3: Unknown}[kind](value)
