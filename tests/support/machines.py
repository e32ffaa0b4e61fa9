"""A user's own state machine."""

from __future__ import annotations

from shardkv.store.engine import WriteTxn
from shardkv.testing import SimpleMachine


class Bank(SimpleMachine):
    """Knows one account, and raises an exception for all others."""

    tables = ("bank",)

    def execute(self, txn: WriteTxn, command: bytes) -> bytes:
        total = {b"ann": 1}[command] + int(txn.get("bank", command) or 0)
        txn.put("bank", command, b"%d" % total)
        return b"%d" % total
