"""Old copies of shards: in the directory of a peer that has survived its group, or in a backup.

**The rule**: a survivor's whole log is applied, not only what it knows to be committed. A follower learns of a commit
after the client does, and stores that later still. So the end of its log has acknowledged writes. It may also have
writes that were never acknowledged: their clients were told that the outcome is unknown.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from shardkv.ctrler.rebuild import format_numbers
from shardkv.errors import Refused
from shardkv.machine.shards import State, arrival_config_num
from shardkv.machine.versioned import HASH_MODULUS
from shardkv.peer.cut_entries import format_omitted_note, list_cut_entry_files
from shardkv.places import parse_peer_name, peer_name
from shardkv.raftlog.codec import CodecError, dumps
from shardkv.raftlog.storage import read_group_and_wall_time, read_hard_state, read_last_applied_time, read_start_count
from shardkv.raftlog.types import ZERO_LOG_ID, LogId, VotingMode
from shardkv.shell import command
from shardkv.store.engine import CorruptRecord, StoreError
from shardkv.store.presence import is_dir
from shardkv.tools.backup.file import open_backup, utc_text
from shardkv.tools.backup.source import PeerStateShardRows, ReadOnlyShardRows, checked_rows
from shardkv.tools.backup.spool import BackupSortedByShard
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_USAGE, fail
from shardkv.tools.common.recovery_text import backup_source_name, surviving_peer_source_name
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.reader_client import ReaderKilled, Unreadable, ask
from shardkv.tools.inspect.cluster.sibling_peers import read_peer_summary
from shardkv.tools.inspect.disk.peer_directory import PeerView, open_peer
from shardkv.tools.inspect.disk.stored_state import open_overlay_replayer
from shardkv.wire.shard_copy import counter_base_of_config

REPAIR_ADVICE = "`shardkv inspect repair` may make a copy that can be used"


class ShardCopy(NamedTuple):
    """One shard in a recovery source. `changes` is the shard's change counter, which never decreases, so the copy with
    the highest is the newest; it is -1 if it cannot be compared. If the source serves the shard, `arrived` is the
    number of the configuration that brought it there."""

    changes: int
    arrived: int = 0


@dataclass(frozen=True)
class RecoverySource:
    """A place from which shards can be recovered: a surviving peer's directory, or a backup.

    `name` and `loss` are texts for the operator: what the source is, and what it may lack. `highest` is the highest
    configuration number seen in it. `keys` reads and verifies the given shards. `digest` identifies the contents,
    wherever they are stored. Only a survivor has `gid` and `last`, the position of its last log entry.
    """

    name: str
    loss: str
    shards: Mapping[int, ShardCopy]
    highest: int
    keys: Callable[[Collection[int]], ReadOnlyShardRows]
    digest: bytes = b""
    gid: int = 0
    last: LogId = ZERO_LOG_ID


def config_number_of_change_counter(changes: int) -> int:
    """Return the number of the configuration that last raised a shard's change counter, given that counter
    (`shardkv.wire.shard_copy.counter_base_of_config`)."""
    return changes // (counter_base_of_config(3) - counter_base_of_config(2))


def source_from_surviving_peer(
    stack: ExitStack, gid: int, peer: int, view: PeerView, wall_ms: Callable[[], int]
) -> RecoverySource:
    """Build a recovery source from a surviving peer's `view`, with its whole log applied. It is valid until `stack` is
    closed. Raises `StoreError`."""
    assert view.log is not None, "a peer of a shard group has a log"
    time_ms = read_last_applied_time(view.meta)
    replayer = stack.enter_context(open_overlay_replayer(view))
    for entry in replayer.catch_up(view.log):
        time_ms = max(time_ms, entry.time_ms)
    clock = read_group_and_wall_time(view.log, read_start_count(view.log))
    keys = PeerStateShardRows(
        view.machine, replayer.view, lambda: max(time_ms, 0 if clock is None else clock.at(wall_ms()))
    )
    records = dict(enumerate(view.machine.records(replayer.view, slice(None))))
    shards = {
        shard: ShardCopy(record.changes, arrival_config_num(record) if record.state is State.SERVING else 0)
        for shard, record in records.items()
        if record.state in (State.SERVING, State.FROZEN)
    }
    name = peer_name(gid, peer)
    contents = [[shard, *copy, records[shard].hash.to_bytes(16, "big")] for shard, copy in shards.items()]
    when = f", whose last entry is from {utc_text(time_ms)}" if time_ms else ""
    with suppress(StoreError):  # the shards can be read without the hard state
        if (
            acknowledged := (hard := read_hard_state(view.log)).recover_to
        ) > replayer.at and hard.mode is VotingMode.RECOVERING:
            when += (
                f". ALSO the writes up to entry {acknowledged.term}:{acknowledged.index}, which this disk lacks: "
                "it is still recovering"
            )
    return RecoverySource(
        surviving_peer_source_name(gid, peer, replayer.at),
        f"writes that never reached {name}{when}",
        shards,
        max(max(record.num, config_number_of_change_counter(record.changes)) for record in records.values()),
        lambda wanted: _verify_shard_hashes(keys, wanted, len(records), name),
        blake2b(dumps([gid, contents]), digest_size=16).digest(),
        gid,
        replayer.at,
    )


def _verify_shard_hashes(keys: PeerStateShardRows, wanted: Iterable[int], shards: int, name: str) -> PeerStateShardRows:
    for shard in wanted:
        try:
            total = sum(sum(rows.hashes()) for rows in checked_rows(keys, shard, shards)) % HASH_MODULUS
        except CodecError as error:
            raise StoreError(f"{name}: the keys of shard {shard} are damaged: {error}") from error
        if total.to_bytes(16, "big") != keys.summary(shard).hash:
            raise StoreError(f"{name}: the keys of shard {shard} do not have the hash that its record says")
    return keys


class ClusterBeingRecovered(NamedTuple):
    """The cluster being recovered, against which sources are checked: its id, its number of shards, and its lost
    groups."""

    id: bytes
    shards: int
    lost: Collection[int]


def open_sources(
    stack: ExitStack, paths: Sequence[Path], cluster: ClusterBeingRecovered, wall_ms: Callable[[], int]
) -> list[RecoverySource]:
    """Open the peer directories and backups in `paths` as recovery sources. Of several survivors of one group, return
    only the one with the newest log, which Raft would have elected. Raises `Failure`, `StoreError` and `OSError`."""
    found = [
        (_open_directory_source if is_dir(path) else _open_backup_source)(stack, path, cluster, wall_ms)
        for path in dict.fromkeys(paths)
    ]
    latest = {source.gid: source for source in sorted(found, key=lambda source: source.last)}
    return [source for source in found if not source.gid or latest[source.gid] is source]


def newer_copy_warnings(
    given: Sequence[Path],
    folder: Path | None,
    cluster: ClusterBeingRecovered,
    taken: Mapping[int, int],
    *,
    accept_loss: bool = False,
) -> Iterator[str]:
    """Yield a warning for each place that may have later writes of a lost group than the recovery takes.

    These are the entries that a repair has cut from a log, and the directories that were not given, if they have a
    later copy of a shard or cannot be read. They are looked for in the cluster's `folder`, and beside the given ones.
    `taken` is `Plan.changes`. Unless the operator has chosen to `accept_loss`, a later copy raises `Refused` instead.
    """
    newer_copies: dict[Path, str] = {}
    for path in dict.fromkeys(given):
        yield from map(format_omitted_note, list_cut_entry_files(path))
    searched = [*([folder] if folder else []), *(path.absolute().parent for path in given)]
    scope = discover_peers(searched)
    for place, why in scope.unlisted.items():
        yield f"{place} may have a newer copy, but it cannot be listed: {why}"
    seen = {path.resolve() for path in given}
    for place in (*scope.places, *scope.aside):
        if place.resolve() in seen:
            continue
        seen.add(place.resolve())
        named = parse_peer_name(place.name.partition(".")[0])
        is_ours = named is not None and named[0] in cluster.lost
        try:  # in another process: a damaged file that nobody has named must not end the recovery
            head = read_peer_summary(place)
            is_ours = head.cluster == cluster.id.hex() and head.gid in cluster.lost
            found = (
                [row for answer in ask("counts", place, shards=cluster.shards) for row in answer["changes"]]
                if is_ours
                else []
            )
        except Unreadable as error:
            if is_ours:
                yield f"{place} may have a newer copy, but it cannot be read: {error.why}"
            found = []
        if is_ours:
            yield from map(format_omitted_note, list_cut_entry_files(place))
        if newer := [shard for shard, changes in found if changes > max(taken.get(shard, changes), 0)]:
            newer_copies[place] = f"{place} has a NEWER copy of {format_numbers('shard', newer)}"
    if newer_copies and not accept_loss:
        keep = command("", from_=list(newer_copies))
        raise Refused(
            f"{'; '.join(newer_copies.values())}. To keep the newer writes, add `{keep}`. "
            "To give them up, add `--accept-loss`"
        )
    yield from newer_copies.values()


def _open_directory_source(
    stack: ExitStack, path: Path, cluster: ClusterBeingRecovered, wall_ms: Callable[[], int]
) -> RecoverySource:
    _trial_read_in_subprocess(path, cluster.shards)
    peer = stack.enter_context(open_peer(path))
    if peer.stamp.cluster != cluster.id:
        fail(f"{path} is a directory of another cluster", EXIT_USAGE)
    if peer.stamp.gid not in cluster.lost:
        fail(f"{path} is the directory of {peer.name}, and group {peer.stamp.gid} is not named as lost", EXIT_USAGE)
    if peer.running:
        fail(f"{peer.name} still runs on {path}: stop it first", EXIT_USAGE)
    try:
        source = source_from_surviving_peer(
            stack, peer.stamp.gid, peer.stamp.peer, stack.enter_context(peer.view(cluster.shards)), wall_ms
        )
    except StoreError as error:
        raise StoreError(f"{path}: {error}; {REPAIR_ADVICE}") from error

    def keys(wanted: Collection[int]) -> ReadOnlyShardRows:
        _trial_read_in_subprocess(path, cluster.shards, wanted)
        try:
            return source.keys(wanted)
        except CorruptRecord as error:  # it names only the table
            raise StoreError(f"{path}: {error}; {REPAIR_ADVICE}") from error

    return replace(source, keys=keys)


def _trial_read_in_subprocess(path: Path, shards: int, wanted: Collection[int] = ()) -> None:
    """Have a reader apply a survivor's log and read the keys of the `wanted` shards. Raises `StoreError` if damage
    kills that reader, as it would kill this process.

    A check of all pages would also refuse the many survivors whose damage lies where the recovery does not read.
    """
    try:
        list(ask("counts", path, shards=shards, read_keys_of=list(wanted)))
    except Unreadable as error:
        # Any other error is either the reader's own, or this process meets it too and says more about it.
        if isinstance(error, ReaderKilled) and error.exit_code == EXIT_NEGATIVE:
            # A repair reads the same pages, and would be killed too.
            raise StoreError(f"{error.message}; use another surviving peer, or a backup") from error


def _open_backup_source(
    stack: ExitStack, path: Path, cluster: ClusterBeingRecovered, wall_ms: Callable[[], int]
) -> RecoverySource:
    with open_backup(path) as reader:
        changes = {head.shard: head.changes for head, _ in reader.pages()}
    totals, header = reader.totals, reader.header

    def keys(wanted: Collection[int]) -> ReadOnlyShardRows:
        with open_backup(path) as again:
            spool = stack.enter_context(closing(BackupSortedByShard(again, cluster.shards, wall_ms, wanted)))
        if spool.totals.digest != totals.digest:
            fail(f"{path} has changed while it was read", EXIT_USAGE)
        return spool

    own = (header.cluster, header.shards) == (cluster.id, cluster.shards)
    alike = header.shards == cluster.shards
    shards = [shard for shard in range(cluster.shards) if not (alike and shard in header.missing)]
    return RecoverySource(
        backup_source_name(header.began_ms) + (", of ANOTHER cluster or a folder" if not own else ""),
        "all writes since that backup" + (", and the KEYS THAT IT LEAVES OUT" if header.missing and not alike else ""),
        {shard: ShardCopy(changes[shard] if own else -1) for shard in shards},
        max(header.num, config_number_of_change_counter(totals.changes)),
        keys,
        totals.digest,
    )
