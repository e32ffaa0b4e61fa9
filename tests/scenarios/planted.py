"""Bugs, and the scenarios that must fail with each.

`python -m tests.scenarios.planted [BUG...]` plays each scenario with its bug and prints a row of a table for each bug.
Exit code 1 if one passes. Slow code is not among them: it takes no virtual time.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys

from shardkv.tools.common.workers import exit_with_parent
from tests.mutants.catalogue import MUTANTS
from tests.mutants.planting import Edit, Mutant, plant

SEEDS = (5, 6, 7)
"""Played until one fails."""

_APPLY = "        _, found, shard = last if last[0] is command else self._decode(txn, command)\n"
_DEAD = "DEAD: list[LogId] = []\n\n\n"

OWN = (
    Mutant(
        "a-peer-dies",
        "a peer dies of its own error; the other two of its group go on",
        (
            Edit(
                "shardkv.raftlog.rsm",
                "            waiter = self.waiters.pop(entry.id.index, None)\n",
                "            if entry.id.index >= 4 and not DEAD:\n"
                "                from shardkv.store.engine import CorruptRecord\n"
                "                DEAD.append(entry.id)\n"
                "                raise CorruptRecord('rows', b'k', 'planted')\n"
                "            waiter = self.waiters.pop(entry.id.index, None)\n",
            ),
            Edit("shardkv.raftlog.rsm", "class Rsm:\n", _DEAD + "class Rsm:\n"),
        ),
    ),
    Mutant(
        "a-controller-peer-dies",
        "a peer of the controllers' group dies of its own error",
        (
            Edit(
                "shardkv.machine.kv_machine",
                _APPLY,
                "        if at.position.index >= 6 and not DEAD and type(self).__name__ == 'KvMachine':\n"
                "            from shardkv.store.engine import CorruptRecord\n"
                "            DEAD.append(at)\n"
                "            raise CorruptRecord('rows', b'k', 'planted')\n" + _APPLY,
            ),
            Edit("shardkv.machine.kv_machine", "def _command_too_new_reason(", _DEAD + "def _command_too_new_reason("),
        ),
    ),
    Mutant(
        "read-cache",
        "a server answers gets from a cache of 50 ms, which puts do not clear",
        (
            Edit(
                "shardkv.machine.versioned", "from struct import Struct\n", "from struct import Struct\nimport trio\n"
            ),
            Edit(
                "shardkv.machine.versioned",
                "def get(txn: ReadTxn, scope: bytes, key: bytes, time_ms: int, now_ms: int = 0) -> list[Any]:\n",
                "CACHE = {}\n\n\n"
                "def get(txn, scope, key, time_ms, now_ms=0):\n"
                "    now, held = trio.current_time(), CACHE.get(scope + key)\n"
                "    if held is None or not 0 <= now - held[0] < 0.05:\n"
                "        held = CACHE[scope + key] = (now, _get(txn, scope, key, time_ms, now_ms))\n"
                "    return list(held[1])\n\n\n"
                "def _get(txn, scope, key, time_ms, now_ms):\n",
            ),
        ),
    ),
    Mutant(
        "a-cut-off-leader-reads",
        "a leader reads from its own state without asking anybody, and never notices that it has no quorum",
        (
            *MUTANTS["reads-at-any-leader"].edits,
            Edit(
                "shardkv.raftlog.core",
                "        if not leadership.has_quorum(state, state.role, now):\n",
                "        if False:\n",
            ),
        ),
        source="Raft thesis, section 6.4",
    ),
    Mutant(
        "leave-gives-up",
        "a leave that waits for a dead group returns after 2.2 s as if it were done",
        (
            Edit(
                "shardkv.ctrler.controller",
                "        return await self._change(lambda config: config.leave(list(gids)), request)\n",
                "        with trio.move_on_after(2.2):\n"
                "            return await self._change(lambda config: config.leave(list(gids)), request)\n"
                "        return 0\n",
            ),
        ),
    ),
)
BUGS = MUTANTS | {mutant.name: mutant for mutant in OWN}

FAILS = {
    "a-peer-dies": (
        "TestBasicAgree3B",
        "TestBasic4A",
        "TestBasic4B, lab clerk",
        "TestSnapshotSize4C, lab clerk",
        "TestStaticOneShardGroup5A, kvsrv",
        "TestJoinLeave5B, kvraft 3",
        "TestPartitionControllerJoin5C, kvraft 3",
        "TestRaftPeerDown5D, kvraft 3",
    ),
    "a-controller-peer-dies": (
        "TestInitQuery5A, kvraft 3",
        "TestJoinLeave5B, kvraft 3",
        "TestRaftPeerDown5D, kvraft 5",
    ),
    "read-cache": (
        "TestBasic4B, lab clerk",
        "TestManyPartitionsOneClient4B, lab clerk",
        "TestPersistOneClient4B, lab clerk",
        "TestSnapshotRecover4C, lab clerk",
        "TestOneConcurrentClerkReliable5A, kvsrv",
    ),
    "a-cut-off-leader-reads": ("TestOnePartition4B, lab clerk", "TestOnePartition4B, sessions"),
    "leave-gives-up": ("TestJoinLeave5B, kvsrv", "TestJoinLeave5B, kvraft 3"),
    "no-consistency-check": ("TestRejoin3B", "TestBackup3B"),
    "vote-for-a-shorter-log": ("TestRejoin3B",),
    "waiter-by-index-alone": ("TestLeaderPartition4A",),
    "version-mismatch-is-no-after-a-lost-try": ("TestUnreliableNet, lab clerk", "TestUnreliable4B, lab clerk"),
    "current-before-the-shards": ("TestJoinLeave5B, kvsrv",),
    "next-not-compared": ("TestConcurrentReliable5C, kvsrv",),
}
"""By the bug: titles of the scenarios that find it. Those of `OWN` are known from the original tests."""


def failure(bug: str, title: str) -> str:
    """What the scenario fails by, in a process of its own that has the bug; "" if it passes with all seeds."""
    done = subprocess.run(
        [sys.executable, "-m", "tests.scenarios.planted", "--play", bug, title],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        env={**os.environ, "PYTHONDONTWRITEBYTECODE": "1"},
    )
    said = str(json.loads(done.stdout))
    assert not re.search("TypeError|NameError|AttributeError", said), f"{bug} no longer fits the code: {said}"
    return said


def _play(bug: str, title: str) -> str:
    """In the process that has the bug."""
    plant(BUGS[bug])
    from tests.scenarios.catalogue import play

    return next((error for seed in SEEDS if (error := play(title, seed).error)), "")


def main(bugs: list[str]) -> int:
    """Play them all; the exit code."""
    passed = 0
    for bug in bugs:
        told = []
        for title in FAILS[bug]:
            said = failure(bug, title)
            passed += not said
            told.append(title if said else f"**{title} passes**")
        print(f"| `{bug}` | {BUGS[bug].why} | {'; '.join(told)} |", flush=True)
    return 1 if passed else 0


if __name__ == "__main__":
    exit_with_parent(os.getppid())
    if sys.argv[1:2] == ["--play"]:
        print(json.dumps(_play(*sys.argv[2:])))
    else:
        sys.exit(main(sys.argv[1:] or [*FAILS]))
