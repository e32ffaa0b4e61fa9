"""What a put costs one peer by how much it stores: `python -m tests.measure.applying KEYS SESSIONS PAUSE_S`.

In this process alone, on a real `state/`: 8,000 puts for each second of a quarter of a minute, to keys that exist, in
random order. Prints CPU microseconds for each put: to apply it, and to write `state/` after each pause.
"""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, cast

from shardkv.config import NSHARDS, shard_of
from shardkv.machine.group_machine import GroupMachine
from shardkv.protocol import Install, Put, encode_command, summary_without_source
from shardkv.raftlog.limits import FLUSH_BYTES
from shardkv.raftlog.machine import Operation, encode_operations, plain
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.storage import fill_state, state_tables
from shardkv.raftlog.types import Entry, EntryKind, LogId
from shardkv.store.engine import Engine, Writer, WriteTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.stamp import Stamp
from shardkv.tools.serve import GC_THRESHOLDS

PUTS_PER_S = 8000
SECONDS = 16
BATCH = 64
"""So many puts are in one entry."""
VALUE = bytes(128)


class _AtOnce:
    """A writer that runs each job at once."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine

    def submit(self, job: Callable[[WriteTxn], Any], on_done: Callable[[Any], Any], step: object = None) -> None:
        with self.engine.write() as txn:
            result = job(txn)
        on_done(result)


class Peer:
    """The state machine of a peer of a shard group, with `state/` in a folder."""

    def __init__(self, folder: Path, sessions: int) -> None:
        machine = GroupMachine(NSHARDS)
        stamp = Stamp("state", bytes(16), 1, 0, 1)
        LmdbEngine.create(folder / "state", state_tables(machine.tables), stamp, fill_state)
        self.engine = LmdbEngine.open(folder / "state", state_tables(machine.tables), stamp)
        self.rsm = Rsm(machine, cast(Writer, _AtOnce(self.engine)))
        self._sessions = sessions
        self._puts = self._index = 0
        self._seqs: dict[tuple[int, int], int] = {}
        self.apply([plain(encode_command(Install(shard, 1, summary_without_source(1)))) for shard in range(NSHARDS)])

    def put(self, number: int) -> Operation:
        """The next put, to the key with this number. The sessions take turns."""
        self._puts += 1
        key, client = b"key-%08d" % number, self._puts % self._sessions + 1
        place = client, shard_of(key, NSHARDS)
        seq = self._seqs[place] = self._seqs.get(place, 0) + 1
        return Operation(client, seq, seq, 0, encode_command(Put(key, VALUE)))

    def apply(self, operations: list[Operation]) -> float:
        """Apply them as one entry. Returns the CPU seconds."""
        self._index += 1
        entry = Entry(LogId(1, self._index), EntryKind.COMMAND, encode_operations(operations), 0)
        began = time.process_time()
        self.rsm.apply([entry], lambda index: self.rsm.membership)
        return time.process_time() - began

    def flush(self) -> float:
        """Write `state/`. Returns the CPU seconds."""
        began = time.process_time()
        self.rsm.flush(lambda: None)
        return time.process_time() - began

    def is_full(self) -> bool:
        return self.rsm.overlay.size_bytes > FLUSH_BYTES


def measure(folder: Path, keys: int, sessions: int, pause_s: float, puts: int) -> tuple[float, float]:
    """CPU seconds for each of so many puts: to apply it, and to write `state/`."""
    peer, rng = Peer(folder, sessions), Random(1)
    for first in range(0, keys, BATCH):
        peer.apply([peer.put(number) for number in range(first, min(keys, first + BATCH))])
        if peer.is_full():
            peer.flush()
    peer.flush()
    applying_s = flushing_s = 0.0
    waiting = 0
    for _ in range(0, puts, BATCH):
        applying_s += peer.apply([peer.put(rng.randrange(keys)) for _ in range(BATCH)])
        waiting += BATCH
        if waiting >= PUTS_PER_S * pause_s or peer.is_full():
            flushing_s += peer.flush()
            waiting = 0
    peer.rsm.overlay.close()
    peer.engine.close()
    return applying_s / puts, flushing_s / puts


def main(keys: int, sessions: int, pause_s: float) -> None:
    """Measure, and print a line."""
    gc.set_threshold(*GC_THRESHOLDS)
    with TemporaryDirectory() as folder:
        applying_s, flushing_s = measure(Path(folder), keys, sessions, pause_s, PUTS_PER_S * SECONDS)
    print(f"a put: {applying_s * 1e6:.1f} us to apply it, {flushing_s * 1e6:.1f} us to write state/")


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
