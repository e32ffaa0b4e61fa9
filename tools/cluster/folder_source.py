"""Fill a new cluster with the keys of a folder that `shardkv.open` has made: `shardkv up --from FOLDER`.

The folder plays the source of a change in which each shard moves to its first group (`shardkv.ctrler.moves`). It has
the number of the first configuration. When the controllers make that configuration, they find its shards installed.
So the keys keep their versions, their expiry and the numbers of their changes.

**The rule**: all this can be repeated until everything is copied, but only with the same keys. So `cluster.toml` has
their hash until then."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from random import SystemRandom
from typing import Any

from shardkv.client.group_caller import ATTEMPT_S, GroupCaller
from shardkv.config import shard_of
from shardkv.embedded import is_store, open_folder
from shardkv.errors import Refused
from shardkv.machine.group_machine import entries_after, page_reply
from shardkv.machine.kv_machine import KvMachine
from shardkv.machine.shards import scope_of
from shardkv.machine.versioned import Contents
from shardkv.peer.kvsrv import time_at_start
from shardkv.peer.replica import wall_ms
from shardkv.protocol import EMPTY_SUMMARY, Code, Freeze, Method, Summary, decode_command, pack_summary
from shardkv.raftlog.net.base import RpcClient
from shardkv.store.engine import Engine, ReadTxn
from shardkv.tools.backup.floor import number_for
from shardkv.tools.backup.restore import Groups, Installer, first_config, publish
from shardkv.tools.cluster.old_keys import outside_controller
from shardkv.tools.cluster.settings import Manifest


class FolderSource:
    """The keys of a folder, in the shards of a cluster. A `Mover` uses it as a source group, whose shards are
    frozen."""

    gid = 0
    addresses: tuple[str, ...] = ()

    def __init__(self, engine: Engine, shards: int) -> None:
        """`shards` is how many the cluster has."""
        self.shards = shards
        self.wrong_servers: dict[str, str] = {}
        self._engine = engine
        machine = KvMachine()
        with engine.read() as txn:
            record = machine.record(txn, 0)
            self.hash = machine.state_hash(txn).hex()
            if record.time_ms:  # it has had keys that expire, and their time went on while the folder was closed
                record = record._replace(time_ms=time_at_start(machine, txn, time.time_ns() // 1_000_000))
        self._record = record
        self._opened = time.monotonic()

    def _entries(self, txn: ReadTxn, after: bytes = b"") -> Iterator[tuple[int, bytes, bytes]]:
        """The shard, position and payload of each key after position `after`."""
        for position, payload in entries_after(txn, scope_of(0, self._record), after):
            yield shard_of(position[1:], self.shards), position, payload

    @cached_property
    def _summaries(self) -> list[Summary]:
        empty = self._record._replace(rows=0, size=0, hash=0)
        contents = [Contents(shard, empty) for shard in range(self.shards)]
        last = [b""] * self.shards
        with self._engine.read() as txn:
            for shard, position, payload in self._entries(txn):
                contents[shard].count(position[1:], None, payload)
                last[shard] = position
        return [
            EMPTY_SUMMARY._replace(
                rows=record.rows,
                size=record.size,
                hash=record.digest,
                changes=record.changes,
                removed=record.removed,
                time_ms=record.time_ms,
                floor=record.floor,
                last=position,
            )
            for record, position in zip((one.record() for one in contents), last, strict=True)
        ]

    async def fill(
        self, rpc: RpcClient, manifest: Manifest, groups: Groups, level: int, tell: Callable[[str], None]
    ) -> None:
        """See `Source`. Waits for groups that do not answer. A restored folder needs a first configuration whose number
        fits its floor."""
        config = first_config(self.shards, groups, number_for(self._record.changes) if self._record.floor else 1)
        installer = Installer(config, level)
        targets = {gid: GroupCaller(rpc, gid, addresses, rng=SystemRandom()) for gid, addresses in groups.items()}
        for shard, gid in enumerate(config.shards):
            tell(f"copying shard {shard} to group {gid}")
            await installer.install(shard, self, targets[gid])
        if self._record.floor:
            await publish(outside_controller(rpc, manifest), config, groups, wall_ms)

    # --- as `ShardGroup` ---------------------------------------------------------------------------------------------

    async def call(
        self, method: int, args: list[Any], *, deadline_s: float | None, attempt_s: float = ATTEMPT_S
    ) -> list[Any]:
        """A page of a shard. To other questions, that there is no shard."""
        if method != Method.READ_SHARD:
            return [int(Code.OK), []]
        shard, _, after, max_bytes = args
        with self._engine.read() as txn:
            entries = ((position, payload) for its, position, payload in self._entries(txn, after) if its == shard)
            return page_reply(self._summaries[shard], entries, after, max_bytes)

    async def command(self, command: bytes, *, deadline_s: float | None, attempt_s: float = ATTEMPT_S) -> list[Any]:
        """The reply to FREEZE, the only command that a source gets unless the change is cancelled."""
        frozen = decode_command(command)
        assert isinstance(frozen, Freeze)
        summary = self._summaries[frozen.shard]
        if summary.time_ms:
            summary = summary._replace(time_ms=summary.time_ms + int((time.monotonic() - self._opened) * 1000))
        return [int(Code.OK), pack_summary(summary)]


@contextmanager
def open_source(folder: Path, shards: int) -> Iterator[FolderSource]:
    """Open a folder for a cluster with so many shards. Nobody else can write to it meanwhile. Raises `Refused` if it
    is no store, and `Unavailable` if it is in use."""
    if not is_store(folder):
        raise Refused(f"{folder} is not a folder that shardkv.open has made")
    engine = open_folder(folder)
    try:
        yield FolderSource(engine, shards)
    finally:
        engine.close()
