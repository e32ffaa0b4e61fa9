"""Client load during a recovery of real processes, and what must be left of it."""

from __future__ import annotations

from contextlib import closing
from itertools import count

import trio

from shardkv.raftlog.machine import decode_operations
from shardkv.raftlog.storage import LOG_TABLES, read_entries
from shardkv.raftlog.types import EntryKind
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.wire.protocol import Put, decode_command

DEADLINE_S = 30
KILLED_AFTER_ONE_SHARD = """
import shardkv.ctrler.move_calls
from shardkv.store.failpoints import arm
from shardkv.tools.cli.main import main
arm("move.install.done=kill")
main()
"""


def killed_before(module: str, name: str) -> str:
    """A program that is the command `shardkv`, and is killed when it calls this function of `shardkv.tools.MODULE`."""
    return f"""
import os
import shardkv.tools.{module} as module
from shardkv.tools.cli.main import main
assert module.{name}
module.{name} = lambda *arguments: os.kill(os.getpid(), 9)
main()
"""


class CheckedLoad:
    """Each writer counts in keys of its own, and must read what it has written. No call may fail."""

    def __init__(self, kv):
        self.kv = kv
        self.acknowledged = {}
        self.calls = 0

    async def write(self, writer):
        for number in count(1):
            key = b"w%d-%d" % (writer, number % 24)
            before = await self.kv.get(key, default=None, deadline_s=DEADLINE_S)
            assert (before and int(before.value)) == self.acknowledged.get(key)
            await self.kv.put(key, b"%d" % number, deadline_s=DEADLINE_S)
            self.acknowledged[key] = number
            self.calls += 2
            await trio.sleep(0.01)

    async def wait_for_calls(self, calls=200):
        until = self.calls + calls
        while self.calls < until:
            await trio.sleep(0.05)


def last_puts(directory):
    """What the log says, without the code under test."""
    found = {}
    with closing(LmdbEngine.open_readonly(directory / "log", LOG_TABLES)) as engine, engine.read() as txn:
        for entry in read_entries(txn):
            for operation in decode_operations(entry.data) if entry.kind is EntryKind.COMMAND else ():
                if isinstance(put := decode_command(operation.command), Put):
                    found[put.key] = max(int(put.value), found.get(put.key, 0))
    return found
