"""Disks of one group with chosen writes and journals, for the tests of incidents."""

from __future__ import annotations

from math import inf
from pathlib import Path

from shardkv.config import ShardConfig
from shardkv.raftlog.journal_lines import NO_MAJORITY_HEARD_LINE
from shardkv.wire import protocol as p
from shardkv.wire.shard_copy import new_empty_shard_summary
from tests.support.disks import put_current_config
from tests.tools.inspect.peer_builder import NOON_MS, PeerBuilder, command, journal_record


def load(numbers, prefix=b"user/"):
    return p.Transact((), tuple(p.SetStep(prefix + b"%04d" % n, b"secret") for n in numbers))


def delete(numbers, prefix=b"user/"):
    return p.Transact((), tuple(p.DeleteStep(prefix + b"%04d" % n) for n in numbers))


def write_group(folder: Path, writes=(), journals=((),), term_3_ms=inf) -> Path:
    """Write a peer for each journal. `writes` are (ms after noon, command)."""
    timed = [(1, p.Install(0, 1, new_empty_shard_summary(1))), *sorted(writes, key=lambda write: write[0])]
    log = [command(index, 2 + (ms > term_3_ms), one, time_ms=NOON_MS + ms) for index, (ms, one) in enumerate(timed, 2)]
    for peer, journal in enumerate(journals):
        PeerBuilder(peer, log, len(log) + 1, journal=journal).write(folder)
    if writes:  # their replay needs the number of shards
        config = ShardConfig(1, (1,), {1: tuple(f"server-1-{peer}" for peer in range(3))})
        for peer in range(len(journals)):
            PeerBuilder(peer, [command(2, 2, put_current_config(config, 0))], 2, gid=0).write(folder)
    return folder


def outage_and_delete(folder: Path, prefix: bytes = b"user/") -> Path:
    """No leader from second 10 to 25, a delete of 300 keys in second 40, and 200 orders around them."""
    leader = [
        journal_record(1, "leader", 2, 0),
        journal_record(10_000, NO_MAJORITY_HEARD_LINE, 2),
        journal_record(10_000, "follow", 2),
    ]
    leader.append(journal_record(25_000, "leader", 3, 0))
    follower = [journal_record(2, "follow", 2, 0), journal_record(25_001, "follow", 3, 0)]
    journals = [
        [journal_record(0, "start", 1), *lines, journal_record(76_000, "stop", 3)]
        for lines in (leader, follower, follower)
    ]
    writes = [(10, load(range(300), prefix)), *((40_000 + n, delete(range(n, 300, 3), prefix)) for n in range(3))]
    writes += [(100 + 300 * n + 16_000 * (n > 30), p.Put(b"order/%03d" % n, b"paid")) for n in range(200)]
    return write_group(folder, writes, journals, 25_000)
