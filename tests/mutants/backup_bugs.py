"""Bugs of backups and restores."""

from __future__ import annotations

from tests.mutants.planting import Edit, Mutant

BACKUPS = (
    Mutant(
        "a-backup-without-a-flush",
        "a leader shows a backup what is in state/, without the acknowledged writes that are still in memory",
        (Edit("shardkv.peer.shard_views", "        await self._node.maintenance.wait_until_flushed()\n", ""),),
    ),
    Mutant(
        "a-restore-without-a-floor",
        "a restore only raises the shard's count of changes, so a key that exists goes on from its old version",
        (
            Edit(
                "shardkv.tools.backup.source",
                "restored_summary_with_floor(summary, self._floor)",
                "restored_summary_with_floor(summary, self._floor)._replace(floor=0)",
            ),
        ),
    ),
    Mutant(
        "one-floor-for-two-restores",
        "the floor depends only on the backup, so a second restore gives out the versions of the first one",
        (Edit("shardkv.tools.backup.floor", " + (wall_ms - FLOOR_EPOCH_MS) * 1000", ""),),
    ),
)
