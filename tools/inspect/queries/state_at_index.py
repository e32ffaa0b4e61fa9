"""The query behind `inspect replay`: it replays a peer's log to compute the state at any index.

The log can be applied to one of these states:

* an empty one, if the log still has its first entry;
* that of an export, which the user names or the peer has kept;
* the stored state of the peer, for the entries after it. For compacted ones, `FullReplay` finds a state.

With the first two, the state is built in a temporary directory from nothing but the entries. If it equals the stored
state, the stored state is verified. The two are compared at the index of the stored state: their hashes, and row by
row.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from heapq import merge
from itertools import groupby, islice
from operator import itemgetter
from pathlib import Path
from tempfile import TemporaryDirectory

from shardkv.machine import versioned
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.shards import ShardRecord, shard_key_prefix
from shardkv.raftlog import sessions
from shardkv.raftlog.storage import LOG_TABLES, CorruptLog, read_applied
from shardkv.raftlog.types import Entry
from shardkv.store.engine import ReadTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.records import prefix_stop
from shardkv.tools.inspect.disk.peer_directory import NothingToRead, OpenPeer, open_peer
from shardkv.tools.inspect.disk.readable_entries import readable_entries
from shardkv.tools.inspect.disk.shard_count import shard_count
from shardkv.tools.inspect.disk.stored_state import (
    SHARD_STATES_WITH_DATA,
    Replayer,
    StateView,
    key_row_for_typed_key,
    key_text,
    log_continues_state,
    open_overlay_replayer,
    require_shard_count,
    scan_rows,
)
from shardkv.tools.inspect.disk.token_names import mask_token_verifiers
from shardkv.tools.inspect.queries.full_replay import (
    FullReplay,
    PeerExtent,
    ReplayStep,
    check_no_gap_after_export,
    extent_in_view,
    import_export_file,
    open_scratch_replayer,
    read_extent,
)
from shardkv.tools.inspect.queries.peer_info import configuration_fields_of_state
from shardkv.tools.inspect.text.fixed_phrases import STORED_STATE_PHRASE
from shardkv.tools.inspect.text.formatting import Row, format_position, format_text_or_hex

MAX_DIFFERENCES_SHOWN = 10
"""The maximum number of differences between the replayed and the stored state that are shown."""


@dataclass(frozen=True)
class ReplayTarget:
    """The index to replay to, and the options of the replay.

    `to` is an index, or "applied" or "commit" for those positions on disk. `export` is an export file to start from,
    and `shards` the number of shards. `uncommitted` allows an index that is not known to be committed. Other peers have
    shown that the entries up to `committed` are committed.
    """

    to: str
    export: Path | None = None
    shards: int | None = None
    uncommitted: bool = False
    committed: int = 0


@dataclass(frozen=True)
class _ReplayedState:
    """The result of a replay: `player` is at the target index. `first` is the index at which the replay began, and
    `text` describes that starting state."""

    here: PeerExtent
    player: Replayer
    text: str
    first: int


def replay(
    directory: Path,
    to: str,
    export: str | None,
    shards: int | None,
    uncommitted: bool,
    key: str | None,
    prefix: str | None,
    limit: int,
    in_hex: bool,
    committed: int = 0,
) -> Iterator[Row]:
    """Replay the log of the peer in `directory` up to the index `to`, and yield the resulting state.

    Yield a summary first, then the row of `key` if one is given, then the rows whose keys begin with `prefix`. `key`
    and `prefix` are in hex. `ReplayTarget` explains `to`, `export`, `shards`, `uncommitted` and `committed`.
    """
    target = ReplayTarget(to, None if export is None else Path(export), shards, uncommitted, committed)
    with open_peer(directory) as peer, open_replayed_state(peer, target) as (then, summary):
        yield summary
        if key is not None:
            yield key_row_for_typed_key(then, bytes.fromhex(key), in_hex)
        if prefix is not None:
            yield from scan_rows(then, prefix, limit=limit, in_hex=in_hex)


@contextmanager
def open_replayed_state(peer: OpenPeer, target: ReplayTarget) -> Iterator[tuple[StateView, Row]]:
    """Replay the log of `peer` up to `target`, and yield a view of the resulting state together with its summary.

    Raises `NothingToRead` if the index cannot be reached, or if it is not committed and `target.uncommitted` is false.
    """
    here = read_extent(peer)
    target = replace(target, shards=shard_count(peer, target.shards))
    index = _resolve_index(target, here)
    # While a snapshot is replacing the log, the old entries up to its index may differ from those that led to it.
    is_replaced = here.replaced and index <= here.stored.index
    # The log must have all entries from 1 to `index`. `_resolve_index` accepts the stored state's index even if it is
    # beyond the end of the log.
    log_suffices = here.base.index == 0 and index <= here.last and not is_replaced
    if target.export is None and not log_suffices:
        target = replace(target, export=_export_for_verifying_state(peer, here, index))
    from_stored = target.export is None and not log_suffices
    # A replay from an empty state or an export comes first, because only that can check the stored state.
    if not from_stored:
        source = _replay_from_start
    elif index < here.stored.index:
        source = _replay_from_past_or_export
    else:
        source = _replay_from_stored
    with source(peer, target) as reached:
        player = reached.player
        here = reached.here  # a running peer may have gone on meanwhile
        # The controllers (group 0) always have one shard.
        shards_known = target.shards is not None or peer.stamp.gid == 0
        then = StateView(
            peer.name,
            peer.is_controller,
            player.at,
            here.stored,
            True,
            player.view,
            player.machine,
            here.last,
            shards_known,
        )
        summary = _replayed_state_summary(then, reached, max(here.committed, target.committed))
        if peer.is_controller:
            summary["config"] = configuration_fields_of_state(then, target.shards)
        yield then, {**summary, **_compare_with_stored(peer, here, player, from_stored)}


def _export_for_verifying_state(peer: OpenPeer, here: PeerExtent, index: int) -> Path | None:
    """Return the newest kept export from which the log can be replayed up to `index`, in order to verify the stored
    state.

    Return None if there is no such export, or if `index` is not the stored state's index. Without an export, the stored
    state would just be compared with itself.
    """
    from shardkv.peer.exports import kept_exports  # which takes long to load

    # The log cannot continue an export from before its base. One as of `index` would leave nothing to replay.
    earlier = [path for number, path in kept_exports(peer.directory).items() if here.base.index <= number < index]
    # While a snapshot is being installed, the log may end before the stored state, or not lead to it.
    if earlier and index == here.stored.index <= here.last and not here.replaced:
        return earlier[-1]
    return None


@contextmanager
def _replay_from_past_or_export(peer: OpenPeer, target: ReplayTarget) -> Iterator[_ReplayedState]:
    """Compute a state that is older than the stored state, from the peer's recent past or its kept exports."""
    here = read_extent(peer)
    to = _resolve_index(target, here)
    earliest = None
    # The wanted state is the one before entry `to` + 1, so the walk may begin at the last state that leads there.
    past = FullReplay(peer, target.shards, since=to + 1)
    with closing(past.walk()) as steps:
        for step in steps:
            # The walk yields entries (`ReplayStep`) with the state before them, gaps, and a bare `Replayer` for each
            # state from which it goes on.
            player = step.player if isinstance(step, ReplayStep) else step
            if not isinstance(player, Replayer):  # a gap, or an entry without a known state
                continue
            if earliest is None:
                earliest = player.at.index
            # The walk has jumped to a later state, so the wanted one is not known.
            if player.at.index > to:
                break
            if isinstance(step, ReplayStep) and player.at.index < to:
                player.apply_entry(step.entry)
            if player.at.index == to:
                # `start` may read "an empty state, then EXPORT". Only the first state is named.
                yield _ReplayedState(here, player, past.start.partition(", then ")[0], earliest)
                return
    # Damage is a fault of the disk. History that was merely compacted is not.
    if past.damaged:
        raise CorruptLog(f"index {to} cannot be reached: {'; '.join(past.limits)}")
    why = f"the log begins after {here.base.index}, the earliest state is as of {earliest}"
    raise NothingToRead(f"index {to} cannot be reached: {why}; give --export a file as of {to} or before")


def _resolve_index(target: ReplayTarget, here: PeerExtent) -> int:
    """Return `target.to` as a number. Raises `NothingToRead` if that index is beyond the log and is not the stored
    state's, or if it is not known to be committed although `target` requires that."""
    committed = max(here.committed, target.committed)
    known = {"applied": here.stored.index, "commit": committed}
    to = known[target.to] if target.to in known else int(target.to)
    # The stored state needs no entries, and may be ahead of the log while a snapshot is being installed.
    if to > here.last and to != here.stored.index:
        raise NothingToRead(f"index {to} is not in the log: it ends at {here.last}")
    if to > committed and not target.uncommitted:
        raise NothingToRead(
            f"index {to} is not known to be committed, only those up to {committed} are: give --uncommitted"
        )
    return to


@contextmanager
def _replay_from_start(peer: OpenPeer, target: ReplayTarget) -> Iterator[_ReplayedState]:
    """Replay up to the target index, starting from `target.export`, or from an empty state if there is no export."""
    here = read_extent(peer)
    to = _resolve_index(target, here)
    logs = [(peer.log, to)]  # each with the last index to take from it
    folder = None
    text = "an empty state"
    with ExitStack() as stack:
        if target.export is not None:
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="shardkv-inspect-"))) / "start"
            there = import_export_file(peer, target.export, folder)
            text = f"{target.export}, as of index {there.stored.index}"
            if there.stored.index < here.base.index:  # the entries between them are in the export's log
                check_no_gap_after_export(target.export, there, here)
                log = stack.enter_context(closing(LmdbEngine.open_readonly(folder / "log", LOG_TABLES)))
                logs.insert(0, (log, min(to, here.base.index)))
                joint = next(readable_entries(log, here.base.index, here.base.index), None)
                # Another term at the base means another history. If the entry is unreadable, `_apply_log_through`
                # reports it when it gets there.
                if isinstance(joint, Entry) and joint.id != here.base:
                    raise CorruptLog(
                        f"the log continues {format_position(here.base)}, but {text} leads to {format_position(joint.id)}"
                    )
            else:
                with peer.log.read() as txn:
                    log_continues_state(txn, there.stored)  # raises if the log contradicts the export
        player = stack.enter_context(open_scratch_replayer(peer, target.shards, folder))
        first = player.at.index
        # The export is later than the wanted index, and a replay only goes forwards.
        if first > to:
            raise NothingToRead(f"index {to} cannot be reached from {text}")
        for log, last in logs:
            _apply_log_through(peer, target.shards, player, log, last)
        yield _ReplayedState(here, player, text, first)


def _apply_log_through(peer: OpenPeer, shards: int | None, player: Replayer, log: LmdbEngine, last: int) -> None:
    """Apply the entries of `log` up to index `last` to `player`.

    At a missing entry, raise `NothingToRead` if the running peer has just compacted it, and otherwise `CorruptLog`.
    """
    for entry in readable_entries(log, player.at.index + 1, last):
        if not isinstance(entry, Entry):
            break
        require_shard_count(peer, shards, entry)
        player.apply_entry(entry)
    if (lacking := player.at.index + 1) <= last:
        if log is peer.log and read_extent(peer).base.index >= lacking:
            raise NothingToRead(f"the peer has compacted entry {lacking} just now: try again")
        raise CorruptLog(f"log/entries, record {lacking} is missing or damaged")


@contextmanager
def _replay_from_stored(peer: OpenPeer, target: ReplayTarget) -> Iterator[_ReplayedState]:
    """Replay up to the target index, starting from the stored state. The state and the log are read in one consistent
    view."""
    with peer.view(target.shards) as view:
        assert view.log is not None
        here = extent_in_view(view)
        to, stored = _resolve_index(target, here), here.stored
        if to < stored.index:
            raise NothingToRead(f"the peer has stored a state after entry {to} just now: try again")
        with open_overlay_replayer(view) as player:
            for entry in player.catch_up(view.log, to):
                require_shard_count(peer, target.shards, entry)
            yield _ReplayedState(here, player, f"{STORED_STATE_PHRASE}, as of index {stored.index}", stored.index)


def _replayed_state_summary(then: StateView, reached: _ReplayedState, committed: int) -> Row:
    table = then.machine.shard_table(then.txn) if then.shards_known else []
    at = reached.player.at
    return {
        "peer": then.peer,
        "at": list(at),
        "start": reached.text,
        "entries": at.index - reached.first,
        "committed": at.index <= committed,
        "state_hash": then.machine.state_hash(then.txn).hex(),
        "rows": sum(status.rows for status in table),
        "size": sum(status.size for status in table),
        "sessions": sum(status.sessions for status in table),
        "shards": [list(status) for status in table],
    }


# --- compare with the stored state -----------------------------------------------------------------------------------


def _compare_with_stored(peer: OpenPeer, here: PeerExtent, player: Replayer, from_stored: bool) -> Row:
    """Compare the replayed state with the stored one, if both have the same index.

    If the replay has started from that state, only its hash is compared.
    """
    row: Row = {"stored": list(here.stored), "stored_hash": here.stored_hash.hex(), "compared": "nothing"}
    findings: list[str] = []
    if player.at.index != here.stored.index:
        return {**row, "findings": findings}
    if player.at != here.stored:
        findings.append(
            f"applied is {format_position(here.stored)}, but the log has {format_position(player.at)} there"
        )
    found = player.machine.state_hash(player.view)
    if here.stored_hash:  # there is none before the first state is written
        row["compared"] = "hash"
        if found != here.stored_hash:
            findings.append(
                f"the log gives the state {found.hex()}, the hash stored with the state is {here.stored_hash.hex()}"
            )
    if not from_stored:
        with peer.view() as view:
            if read_applied(view.meta)[0] == here.stored:  # else a running peer has written its state again
                row["compared"] = "rows"
                differences = describe_state_differences(player.machine, player.view, view.state)
                findings += islice(differences, MAX_DIFFERENCES_SHOWN)
                if next(differences, None):
                    findings.append(f"there are more differences than these {MAX_DIFFERENCES_SHOWN}")
    return {**row, "findings": findings}


def describe_state_differences(machine: VersionedMachine, replayed: ReadTxn, stored: ReadTxn) -> Iterator[str]:
    """Yield a sentence for each difference between the shards of the states `replayed` and `stored`. The key prefix
    (scope) under which a shard's rows are stored is ignored."""
    for shard in range(machine.shard_count(replayed)):
        a, b = machine.record(replayed, shard), machine.record(stored, shard)
        # A shard's incarnation selects the scope, which is the prefix under which its rows are stored.
        if a._replace(incarnation=0) != b._replace(incarnation=0):
            yield f"shard {shard}: stored is {_shard_text(b)}, the log gives {_shard_text(a)}"
        if a.state not in SHARD_STATES_WITH_DATA or b.state not in SHARD_STATES_WITH_DATA:
            continue
        scopes = shard_key_prefix(shard, a), shard_key_prefix(shard, b)
        for key, ours, theirs in _differing_rows(versioned.ROWS_TABLE, (replayed, stored), scopes):
            texts = [_row_text(scope, key, row) for scope, row in zip(scopes, (ours, theirs), strict=True)]
            yield f"shard {shard}, key {key_text(key, False)}: stored is {texts[1]}, the log gives {texts[0]}"
        for key, _, _ in _differing_rows(sessions.SESSIONS_TABLE, (replayed, stored), scopes):
            # The scope alone is the key of the counters.
            what = f"session of client {key.hex()}" if key else "count of the sessions"
            yield f"shard {shard}: the log gives another {what}"


def _differing_rows(
    table: str, views: tuple[ReadTxn, ReadTxn], scopes: tuple[bytes, bytes]
) -> Iterator[tuple[bytes, bytes | None, bytes | None]]:
    """Yield (key, payload in the first view, payload in the second) for each row of `table` that differs between
    `views`, in key order.

    The key is given without its prefix from `scopes`. A missing row has the payload None.
    """

    def rows(side: int) -> Iterator[tuple[bytes, int, bytes]]:
        scope = scopes[side]
        return ((key[len(scope) :], side, row) for key, row in views[side].scan(table, scope, prefix_stop(scope)))

    for key, found in groupby(merge(rows(0), rows(1)), key=itemgetter(0)):
        payloads = {side: payload for _, side, payload in found}
        if payloads.get(0) != payloads.get(1):
            yield key, payloads.get(0), payloads.get(1)


def _shard_text(record: ShardRecord) -> str:
    text = f"{record.state.name.lower()} at num {record.num}, {record.rows} rows of {record.size} bytes"
    return f"{text}, hash {record.digest.hex()}"


def _row_text(scope: bytes, key: bytes, payload: bytes | None) -> str:
    if payload is None:
        return "nothing"
    row = versioned.decode_row(scope, key, payload)
    return f"version {row.version}, {format_text_or_hex(mask_token_verifiers(row.value))}"
