"""A base class for user-defined state machines, with which they can be tested on shardkv's Raft."""

from __future__ import annotations

from hashlib import blake2b

from shardkv.raftlog import sessions
from shardkv.raftlog.machine import AppliedAt, SessionRefusal, StateMachine
from shardkv.store.engine import ReadTxn, WriteTxn

_SHARED_SESSION_SCOPE = b"all"
"""The single scope in which the sessions of all clients are stored."""


class SimpleMachine(StateMachine):
    """A state machine that needs only the names of its tables and `execute`::

        class Counter(SimpleMachine):
            tables = ("counter",)

            def execute(self, txn: WriteTxn, command: bytes) -> bytes:
                number = int(txn.get("counter", b"number") or 0) + 1
                txn.put("counter", b"number", b"%d" % number)
                return b"%d" % number

    A table has keys and values, both `bytes`. All peers execute the same commands in the same order, and must come to
    the same state. So `execute` may use only the tables, the command and `self.time_ms`: no clock, no random numbers,
    not the order of a set, and no other attributes of the object, because a restart loses them, and a snapshot replaces
    the tables without them.

    Each command of a client takes effect exactly once, although the client repeats it if the reply gets lost.

    The state should be small, because `state_hash` reads all of it. For more control, write a subclass of
    `shardkv.raftlog.machine.StateMachine`.
    """

    tables: tuple[str, ...] = ()
    """The names of the tables. Those for sessions are added."""
    time_ms: int = 0
    """The time of the command that is being executed, in ms since 1970. It is the same on all peers, and never goes
    backwards."""

    def __init_subclass__(cls) -> None:
        cls.tables = tuple(dict.fromkeys((*cls.tables, *sessions.TABLES)))

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        """Carry out a command, and return the reply. Also reply to wrong commands: an exception ends the peer."""
        raise NotImplementedError

    def apply(self, txn: WriteTxn, command: bytes, at: AppliedAt, tick: int | None) -> bytes:
        """Set `time_ms` to the command's time, and return the reply of `execute`. `tick` is ignored."""
        self.time_ms = at.time_ms
        return self.execute(txn, command)

    def scope(self, txn: ReadTxn, command: bytes) -> bytes | None:
        """Return the same session scope for every command, so that all clients' sessions are stored together."""
        return _SHARED_SESSION_SCOPE

    def refuse(self, why: SessionRefusal, tick: int) -> bytes:
        """Return the reply to a command that its session has refused, for example because the session has expired."""
        return f"refused: {why.name.lower()}".encode()

    def grows(self, command: bytes) -> bool:
        """Return False, so that no command is refused when the disk is nearly full."""
        return False

    def state_hash(self, txn: ReadTxn) -> bytes:
        """Return a hash of all rows of all tables."""
        digest = blake2b(digest_size=16)
        for table in self.tables:
            digest.update(b"table %s " % table.encode())
            for key, value in txn.scan(table):
                digest.update(b"%d %d " % (len(key), len(value)) + key + value)
        return digest.digest()
