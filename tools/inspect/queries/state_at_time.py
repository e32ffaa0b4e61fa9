"""The per-peer queries behind `--at`, which reads a cluster as of a point in time.
`shardkv.tools.inspect.messages.time_query` describes their results."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import IO

from shardkv.ctrler.config_store import (
    CURRENT_CONFIG_KEY,
    NEXT_CHANGE_KEY,
    unpack_change,
    unpack_config,
    unpack_past_config,
)
from shardkv.ctrler.record_table import carried_records
from shardkv.machine import versioned
from shardkv.machine.shards import State, arrival_config_num, recorded_shards, shard_key_prefix
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.storage import read_entries, read_group_and_wall_time, read_last_applied_time, read_start_count
from shardkv.raftlog.types import RESTORED_GROUP_BASE_LOG_ID, EntryKind
from shardkv.store.engine import StoreError
from shardkv.store.records import prefix_stop
from shardkv.tools.backup.floor import min_config_num_for_change_counter
from shardkv.tools.inspect.disk.entry_events import PAST_CONFIG_KEY_PREFIX, events_of
from shardkv.tools.inspect.disk.peer_directory import NothingToRead, open_log, open_peer
from shardkv.tools.inspect.disk.read_facts import log_shape
from shardkv.tools.inspect.disk.shard_count import shard_count
from shardkv.tools.inspect.disk.stored_state import Replayer, controller_record, open_overlay_replayer
from shardkv.tools.inspect.disk.undo_window import UndoWindow, open_undo_window
from shardkv.tools.inspect.messages.json_lines import MoveStepEvent
from shardkv.tools.inspect.messages.row_spool import write_rows
from shardkv.tools.inspect.messages.time_query import (
    ControllerStateAtTime,
    DiskEnd,
    GroupStateAtTime,
    KeyRange,
    ShardAtTime,
)
from shardkv.tools.inspect.queries.full_replay import extent_in_view
from shardkv.tools.inspect.text.formatting import Row


def disk_end(directory: Path) -> Row:
    """Return how far the disk in `directory` reaches, in log position, time and configuration number, as the fields of
    `DiskEnd`.

    It works without state/ too, because the log alone helps to prove what is committed.
    """
    with open_log(directory) as peer:
        shape, gid = log_shape(peer), peer.stamp.gid
        nums: dict[int, int] = {}
        written_ms = stored = changes = 0
        with suppress(StoreError, CodecError), peer.view() as view:
            for shard in recorded_shards(view.state) if gid else ():
                record = view.machine.record(view.state, shard)
                nums[shard], changes = record.num, max(changes, record.changes)
            written_ms, stored = read_last_applied_time(view.meta), extent_in_view(view).stored.index
        with peer.log.read() as log:
            for entry in read_entries(log, max(stored, shape.first.index) + 1):
                written_ms = max(written_ms, entry.time_ms)
                for move in events_of(entry):
                    if isinstance(move, MoveStepEvent):
                        nums[move.shard] = max(move.num, nums.get(move.shard, 0))
            clock = read_group_and_wall_time(log, read_start_count(log))
        alive_ms = max(written_ms, clock.time_ms if clock else 0)
        highest = max([min_config_num_for_change_counter(changes), *nums.values()])
        end = DiskEnd(peer.stamp.cluster.hex(), gid, shape, written_ms, alive_ms, shard_count(peer), highest)
        return asdict(end) | {"nums": list(nums.items())}


def controllers_at(directory: Path, at_ms: int | None) -> Row:
    """Return the configuration that was in force at `at_ms` (the newest if that is None), as the fields of
    `ControllerStateAtTime`.

    The controller's state holds the history of configurations, so no undo window is needed.
    """
    with open_peer(directory) as peer, peer.view() as view, open_overlay_replayer(view, to_the_end=True) as player:
        value = partial(controller_record, view.machine, player.view)
        # The cluster has no configuration yet, so all fields keep their defaults.
        if (current := value(CURRENT_CONFIG_KEY)) is None:
            return {}
        latest = unpack_config(current)
        change = value(NEXT_CHANGE_KEY)
        scope = shard_key_prefix(0, view.machine.record(player.view, 0))
        # The search goes from the newest configuration back. If none was in force yet, `past` ends as the oldest one.
        # It stays None only if the history is empty.
        in_force = past = None
        for key, payload in player.view.scan(
            versioned.ROWS_TABLE,
            scope + PAST_CONFIG_KEY_PREFIX,
            prefix_stop(scope + PAST_CONFIG_KEY_PREFIX),
            reverse=True,
        ):
            past = unpack_past_config(versioned.decode_row(scope, key, payload).value)
            # Without a time, the newest one is wanted.
            if at_ms is None or past.in_force_ms <= at_ms:
                in_force = past.config
                break
        return asdict(
            ControllerStateAtTime(
                num=in_force.num if in_force else 0,
                owners=in_force.shards if in_force else (),
                shard_count=len(latest.shards),
                # A change that is posted and not yet in force has used its number too.
                highest=max(latest.num, unpack_change(change).config.num if change else 0),
                sizes=tuple(map(len, latest.groups.values())),
                carried={
                    spec.key: held.hex() for spec in carried_records("point_in_time") if (held := value(spec.key))
                },
                # For a time before the oldest configuration, the caller uses its groups to suggest a time that works.
                first_owners=past.config.shards if past and not in_force else (),
            )
        )


def shard_handovers(directory: Path, shards: int, last: int) -> Iterator[Row]:
    """Yield each freeze and install of a shard in the peer's undo window, up to index `last`, as the fields of a
    `MoveStepEvent`. Some may have had no effect."""
    with open_peer(directory) as peer, open_undo_window(peer, shards) as window:
        for entry in window.entries(window.first.index + 1, last):
            for move in events_of(entry):
                if isinstance(move, MoveStepEvent) and move.step in ("freeze", "install"):
                    yield asdict(move)


def group_at(
    directory: Path,
    shards: int,
    at_ms: int,
    committed: int,
    with_undecided: bool,
    keys: tuple[str, str | None, int | None],
    file: str,
    index: int | None = None,
) -> Row:
    """Read a group's shards as of the time `at_ms`, or as of `index` if that is given, and return the fields of a
    `GroupStateAtTime`.

    The rows in `keys`, a `KeyRange` in hex, are appended to `file`. Entries after the index `committed` are applied
    only if `with_undecided` is true.
    """
    wanted = KeyRange(bytes.fromhex(keys[0]), None if keys[1] is None else bytes.fromhex(keys[1]), keys[2])
    with open_peer(directory) as peer, open_undo_window(peer, shards) as window:
        found = (
            _position_at_time(window, at_ms, committed, with_undecided) if index is None else GroupStateAtTime(index)
        )
        if found.earliest_ms is not None:
            return asdict(found)
        try:
            with window.replayer_at(found.index) as player, Path(file).open("ab") as out:
                here = sorted({*recorded_shards(player.view)} & {*wanted.shards(shards)})
                copies = [_dump_shard(player, ShardAtTime(shard, peer.stamp.gid), at_ms, wanted, out) for shard in here]
        except OSError as error:
            raise NothingToRead(f"the temporary file cannot be written ({error.strerror}): set TMPDIR") from error
        return asdict(found) | {"shards": copies}


def _position_at_time(window: UndoWindow, at_ms: int, committed: int, with_undecided: bool) -> GroupStateAtTime:
    """Return a `GroupStateAtTime` with the index of the last committed entry at or before `at_ms`. With
    `with_undecided`, entries that are not known to be committed count too. If `window` begins after that time, the
    result has its `earliest_ms` instead."""
    reach = extent_in_view(window.view)
    # The caller knows from other peers what is committed, but this disk may know more.
    committed = max(committed, reach.committed)
    # While a snapshot is being installed, the stored state may be ahead of the log.
    last = max(reach.last, reach.stored.index)
    start = window.checkpoint_for_time(at_ms)
    index = start.at.index
    undecided = 0
    # If no state is old enough, `checkpoint_for_time` gives the earliest one. Time 0 means unknown, and index 0 is the
    # empty state, which is never too late.
    may_start_too_late = index and not 0 < start.time_ms <= at_ms
    if may_start_too_late:
        if window.first.index:
            # The history before `start` is gone. A state without a time is no later than the next entry that has one.
            # If no entry has one either, nothing shows that the state is too late.
            times = (entry.time_ms for entry in window.entries(index + 1, last) if entry.time_ms)
            if (earliest_ms := start.time_ms or next(times, 0)) > at_ms:
                return GroupStateAtTime(
                    earliest_ms=earliest_ms, is_before_restore=start.at == RESTORED_GROUP_BASE_LOG_ID
                )
        else:
            index = 0  # the whole history is there, so the search can begin with the empty state
    for entry in window.entries(index + 1, last):
        if entry.time_ms > at_ms:
            # Only if this later entry is committed does it prove that none up to `at_ms` is missing.
            return GroupStateAtTime(index, passed=entry.index <= committed, undecided=undecided)
        # Noops and memberships change no keys, so their fate does not matter.
        if entry.index > committed and entry.kind is EntryKind.COMMAND:
            undecided += 1
        if entry.index <= committed or with_undecided:
            index = entry.index
    return GroupStateAtTime(index, passed=False, undecided=undecided)


def _dump_shard(player: Replayer, copy: ShardAtTime, at_ms: int, wanted: KeyRange, out: IO[bytes]) -> ShardAtTime:
    record, start = player.machine.record(player.view, copy.shard), out.tell()
    if record.state in (State.SERVING, State.FROZEN) and wanted.has(wanted.start):
        scope = shard_key_prefix(copy.shard, record)
        stop = prefix_stop(scope) if wanted.stop is None else scope + wanted.stop
        count = write_rows(out, versioned.rows_from(player.view, scope, scope + wanted.start, stop))
        if not wanted.start and wanted.stop is None and count != record.rows:
            raise StoreError(f"shard {copy.shard} has {count} rows, but its record says {record.rows}")
    time_ms = max(record.time_ms, at_ms + record.ahead_ms)
    return copy._replace(
        state=record.state,
        num=record.num,
        arrived=arrival_config_num(record),
        target=record.gid,
        rows=record.rows,
        size=record.size,
        hash=record.hash,
        changes=record.changes,
        time_ms=time_ms,
        wall_ms=time_ms - record.ahead_ms,
        start=start,
        end=out.tell(),
    )
