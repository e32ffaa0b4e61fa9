"""A peer with a recent past, written without any process, and seeded histories for it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random

from shardkv.config import shard_of
from shardkv.machine.group_machine import GroupMachine
from shardkv.peer.past import UndoLogWriter
from shardkv.peer.past_format import PAST_DIR_NAME
from shardkv.raftlog.machine import Operation, encode_operations, plain
from shardkv.raftlog.storage import (
    LOG_TABLES,
    SlotEngine,
    bootstrap_entry,
    write_applied,
    write_compaction,
    write_last_applied_time,
)
from shardkv.raftlog.types import Entry, EntryKind, LogId
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.overlay import Overlay
from shardkv.store.segments import DiskFiles
from shardkv.wire.protocol import (
    AddStep,
    Check,
    Command,
    Delete,
    DeleteStep,
    Expire,
    ExpireStep,
    Freeze,
    GetStep,
    Identify,
    Install,
    Keep,
    Put,
    RaiseFloor,
    SetStep,
    Transact,
    encode_command,
)
from shardkv.wire.shard_copy import EMPTY_SUMMARY
from tests.shardkv.boxes import Box, move
from tests.tools.inspect.modelled_peer import TABLES, apply_entry
from tests.tools.inspect.peer_builder import MEMBERS, NOON_MS, PeerBuilder

SHARDS = 3


def keys_of_shard(shard: int) -> list[bytes]:
    return [key for key in (b"key-%02d" % number for number in range(99)) if shard_of(key, SHARDS) == shard][:4]


KEYS = [keys_of_shard(shard) for shard in range(SHARDS)]


class LoggingGroup(Box):
    """A group that holds all shards at first, and logs each operation. `clock_ms` may go back, unlike `time_ms`."""

    def __init__(self) -> None:
        super().__init__(GroupMachine(SHARDS))
        self.clock_ms = NOON_MS
        self.batches: list[tuple[int, list[Operation]]] = []
        for shard in range(SHARDS):
            self.do(Install(shard, 1, EMPTY_SUMMARY))

    def run(self, op: Operation) -> list:
        """Apply an operation. Those with the same time share an entry."""
        if not self.batches or self.batches[-1][0] != self.clock_ms:
            self.batches.append((self.clock_ms, []))
        self.batches[-1][1].append(op)
        self.time_ms = max(self.time_ms, self.clock_ms)
        return super().run(op)

    def after(self, ms: int, *commands: Command) -> None:
        self.clock_ms += ms
        for command in commands:
            self.do(command)

    def write(self, folder: Path, flushes: list[int], base: int = 0, snapshot: int = 0) -> Path:
        """Write a peer that has flushed at these indexes. The flush at `snapshot` leaves no piece in past/."""
        entries = [bootstrap_entry(MEMBERS)]
        for index, (time_ms, operations) in enumerate(self.batches, 2):
            entries.append(Entry(LogId(2, index), EntryKind.COMMAND, encode_operations(operations), time_ms))
        directory = PeerBuilder(0, entries[1:], len(entries)).write(folder)
        machine = GroupMachine(SHARDS)
        keeper = UndoLogWriter(DiskFiles(directory / PAST_DIR_NAME), machine.tables, 1 << 24)
        with closing(LmdbEngine.open(directory / "state", TABLES, None)) as state:
            live, time_ms = SlotEngine(state, machine.tables, 0), 0
            for done, last in zip([0, *flushes], flushes, strict=False):
                with closing(Overlay(live)) as changes:
                    for entry in entries[done:last]:
                        time_ms = max(time_ms, entry.time_ms)
                        apply_entry(machine, changes, entry._replace(time_ms=time_ms))
                    machine.background(changes, 3)
                    _flush(live, changes, entries[done:last], time_ms, None if last == snapshot else keeper)
        if base:
            with closing(LmdbEngine.open(directory / "log", LOG_TABLES, None)) as log, log.write() as txn:
                write_compaction(txn, entries[base - 1].id, MEMBERS)
        return directory


def _flush(
    live: SlotEngine, changes: Overlay, entries: list[Entry], time_ms: int, keeper: UndoLogWriter | None
) -> None:
    job = changes.freeze()
    with live.write() as txn:

        def write() -> None:
            job(txn)
            write_applied(txn, entries[-1].id, MEMBERS, GroupMachine(SHARDS).state_hash(txn))
            write_last_applied_time(txn, time_ms)

        if keeper is None:
            write()
        else:
            keeper._record_flush(txn, entries, changes.frozen, write)
            assert not keeper.problem


def seeded_peer(seed: int, folder: Path) -> Path:
    """Write a random history. By turns its log is complete, compacted, behind a snapshot, or longer than its past."""
    rng = Random(seed)
    group = _RandomWorkload(rng).play()
    flushes = sorted(rng.sample(range(2, len(group.batches) + 2), 14))
    base, snapshot = [(0, 0), (flushes[-2], 0), (flushes[2], flushes[2]), (0, flushes[4])][seed % 4]
    return group.write(folder, flushes, base, snapshot)


class _RandomWorkload:
    """Writes with ttls, retries and transactions, while shards move to another group, whose clock differs, and back."""

    def __init__(self, rng: Random) -> None:
        self.rng, self.group, self.other = rng, LoggingGroup(), Box(GroupMachine(SHARDS))
        self.away: set[int] = set()
        self.sent: list[Operation] = []

    def play(self) -> LoggingGroup:
        rng, group = self.rng, self.group
        for num in range(2, 160):
            group.clock_ms += rng.choice((0, 10, 10, 20, 30, -20))
            self.other.time_ms += rng.choice((0, 30))
            shard, luck = rng.randrange(SHARDS), rng.random()
            if luck < 0.06 or (shard in self.away and luck < 0.4):
                self.control(shard, num)
            elif luck < 0.16:
                group.do(Expire())
            elif luck < 0.26 and self.sent:
                group.run(rng.choice(self.sent[-15:]))
            else:
                command = encode_command(self.write(shard))
                self.sent.append(Operation(rng.randint(1, 3), num, max(num - 12, 0), 0, command))
                group.run(self.sent[-1] if luck < 0.9 else plain(command))
        return group

    def control(self, shard: int, num: int) -> None:
        group = self.group
        if shard in self.away:
            move(self.other, group, shard, num, page=100)
            self.away.remove(shard)
        elif self.rng.random() < 0.6:
            move(group, self.other, shard, num)
            self.away.add(shard)
        else:
            group.do(Freeze(shard, num, 2, ("b-0",)))
            group.after(10, self.rng.choice((RaiseFloor(num << 50), Identify(7, bytes(2)))))
            group.after(10, Keep(shard, num))

    def write(self, shard: int) -> Command:
        rng = self.rng
        key, other = rng.choices(KEYS[shard], (8, 4, 2, 1), k=2)
        value = b"%d" % rng.randrange(9)
        ttl_ms = rng.choice((10, 50, 150, 400)) if shard else None  # so one shard never needs the others
        steps = [SetStep(key, value, ttl_ms), ExpireStep(other, ttl_ms), AddStep(other, 1), DeleteStep(key)]
        return rng.choice(
            [
                Put(key, value, rng.choice((None, None, 0))),
                Delete(key),
                Transact((), (SetStep(key, value, ttl_ms), SetStep(other, value, ttl_ms))),
                Transact((Check(other),), tuple(rng.sample(steps, 2)), (GetStep(key),)),
            ]
        )
