"""`shardkv backup --from`: write a backup from peers' directories, without a running cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

from shardkv.machine.pages import ENTRY_OVERHEAD_BYTES, ROW_POSITION_PREFIX, fill_page
from shardkv.tools.backup.file import ByteProgressCallback, CheckingWriter, ShardHead, Totals, no_progress
from shardkv.tools.backup.target import BackupTarget, open_backup_target
from shardkv.tools.common.failure import EXIT_UNREACHABLE, fail
from shardkv.tools.inspect.messages.time_query import KeyRange, ShardAtTime
from shardkv.tools.inspect.point_in_time.cluster_state import cluster_at
from shardkv.wire.limits import MAX_PAGE_BYTES, MAX_SHARD_PAGE_ROWS


def back_up_disks(
    paths: Sequence[Path],
    file: BackupTarget,
    at_ms: int | None,
    without: Collection[int] = (),
    progress: ByteProgressCallback = no_progress,
    *,
    doubts: Sequence[str] = (),
    accept_loss: bool = False,
) -> tuple[Totals, list[str]]:
    """Write a backup of the peer directories `paths` to the new `file`, as of the time `at_ms`, or of their latest
    state if that is None. Return the backup's totals and a list of warnings.

    Without `accept_loss`, raises `Failure` if the disks cannot vouch for that state, or if the caller has `doubts`
    about the time. Also raises the errors of `cluster_at` and `AtomicBackupFile`.
    """
    with (
        open_backup_target(file) as new,
        cluster_at(paths, at_ms, KeyRange(), for_backup=True, without=without) as found,
    ):
        if (why := "; ".join([*found.limits, *doubts])) and not accept_loss:
            advice = "Give more or newer disks, or another time. --accept-loss saves what these disks have"
            fail(f"nothing was saved, because writes may be missing: {why}. {advice}", EXIT_UNREACHABLE)
        writer = CheckingWriter(new.stream, found.header)
        for shard in range(found.header.shards):
            copy = found.copies.get(shard, ShardAtTime(shard))
            digest = copy.hash.to_bytes(16, "big")
            writer.begin(ShardHead(shard, copy.rows, copy.size, digest, copy.changes, copy.time_ms, copy.wall_ms))
            for rows in _split_rows_into_pages(found.stored_rows(copy)):
                writer.page(entries := fill_page(rows, MAX_PAGE_BYTES, 0, ()).entries)
                progress("writing", len(entries))
        return new.finish(writer.end(), progress), found.notes + found.limits


def _split_rows_into_pages(rows: Iterable[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    batch: list[tuple[bytes, bytes]] = []
    total = 0
    for key, payload in rows:
        size = len(key) + len(payload) + len(ROW_POSITION_PREFIX) + ENTRY_OVERHEAD_BYTES
        if batch and (total + size > MAX_PAGE_BYTES or len(batch) == MAX_SHARD_PAGE_ROWS):
            yield batch
            batch, total = [], 0
        batch.append((key, payload))
        total += size
    if batch:
        yield batch
