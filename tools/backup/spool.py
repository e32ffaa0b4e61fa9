"""The keys of a backup, sorted into any number of shards: `ReadOnlyShardRows` for a `FrozenGroupStandIn`.

    with open_backup(file) as reader, closing(BackupSortedByShard(reader, shards, wall_ms, only={3, 7})) as keys:
        source = FrozenGroupStandIn(keys, floor)

The keys go through a temporary file (`shardkv.tools.backup.sorter`). Each shard of the backup has its own clock. Here
all expiry times are converted to the wall clock, so a key expires when it would have without the restore.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection

from shardkv.machine.versioned import decode_row, encode_row, row_hash
from shardkv.tools.backup.file import BackupReader, HashedPage, ShardHead
from shardkv.tools.backup.sorter import Sorter
from shardkv.wire.shard_copy import ShardSummary


class BackupSortedByShard(Sorter):
    """The keys of a backup, sorted into `shards` shards in a temporary file. The constructor reads and validates the
    whole backup, and raises what `BackupReader` raises.

    It keeps the keys of the shards in `only`, by default of all. `wall_ms` returns this machine's wall time, and
    `totals` describes the backup.
    """

    def __init__(
        self, reader: BackupReader, shards: int, wall_ms: Callable[[], int], only: Collection[int] | None = None
    ) -> None:
        super().__init__(shards, only)
        self._wall_ms = wall_ms
        self._times_ms: dict[int, int] = {}
        """For each shard that has expiring keys, the latest wall time at which such a key was backed up."""
        self.expired = 0
        """The number of kept keys that had already expired when the backup was read."""
        try:
            for head, page in reader.pages():
                for shard, part in self.split(page, head.shard, reader.header.shards):
                    self.add(shard, head.shard, self._with_wall_clock_expiry(shard, head, part))
            self.merge()
        except BaseException:  # tidy: it is raised again
            self.close()
            raise
        self.totals = reader.totals

    def _with_wall_clock_expiry(self, shard: int, head: ShardHead, page: HashedPage) -> HashedPage:
        _, rows, hashes = page
        if not (expiring := rows.expiring()):
            return page
        self._times_ms[shard] = max(self._times_ms.get(shard, 1), head.wall_ms)
        now_ms = max(head.wall_ms, self._wall_ms())
        for key, row in expiring:
            version, value, expires_ms = decode_row(b"", key, row)
            self.expired += head.to_wall_clock(expires_ms) <= now_ms
            place, row = bisect_left(rows.keys, key), encode_row(version, value, head.to_wall_clock(expires_ms))
            rows.payloads[place], hashes[place] = row, row_hash(key, row)
        return HashedPage(b"", rows, hashes)

    def summary(self, shard: int) -> ShardSummary:
        """Return the `ShardSummary` of `shard`, as `ReadOnlyShardRows.summary` describes, with the backup's highest
        count of changes."""
        time_ms = self._times_ms.get(shard, 0)
        time_ms = time_ms and max(time_ms, self._wall_ms())
        return super().summary(shard)._replace(changes=self.totals.changes, time_ms=time_ms)
