"""A peer's identity and the positions of its log and state: the query behind `inspect info`, and the summary with which
the results of `event_trace` begin."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path

from shardkv.config import NSHARDS
from shardkv.peer.past_format import PAST_DIR_NAME
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.storage import (
    EMPTY_MEMBERSHIP,
    CorruptLog,
    read_applied,
    read_group_and_wall_time,
    read_hard_state,
    read_hard_state_copies,
    read_journal,
    read_live_slot,
    read_log_base,
    read_snapshot_install_intent,
    read_start_count,
)
from shardkv.raftlog.types import VotingMode
from shardkv.store.data_file import read_file_sizes
from shardkv.store.engine import CorruptRecord, ReadTxn, StoreError
from shardkv.store.segments import DiskFiles
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.disk.peer_directory import OpenPeer, open_log, open_peer_with_log_or_state
from shardkv.tools.inspect.disk.readable_entries import index_range, readable_bounds
from shardkv.tools.inspect.disk.shard_count import shard_count
from shardkv.tools.inspect.disk.stored_state import StateView, controller_record, log_continues_state, open_state_view
from shardkv.tools.inspect.disk.undo_window import open_undo_window
from shardkv.tools.inspect.disk.verify import damaged_records, record_count
from shardkv.tools.inspect.messages.journal import JournalLine
from shardkv.tools.inspect.messages.peer_starts import starts_in_journal
from shardkv.tools.inspect.text.formatting import Row, format_noun_with_numbers

MAX_DAMAGED_RECORDS_LISTED = 10
"""The maximum number of damaged records that `inspect info` lists by name."""

INFO_JSON_KEYS = (
    *("name", "directory", "running", "cluster", "gid", "peer", "incarnation", "format", "engine", "store", "boot"),
    *("term", "vote", "mode", "recover_to", "highest", "hard_copies", "commit", "base", "first", "last", "applied"),
    *("membership", "learners", "additions"),
    *("intent", "slot", "state_hash", "state_hash_now", "without_state", "without_log"),
    *("config", "config_committed", "shards", "records", "records_wrong", "checksums", "recovers", "past"),
    *("starts", "stopped_cleanly", "servers"),
)
"""The keys of `info --json`, in their order. The sizes of the log and state databases follow them."""


def info(directory: Path) -> Row:
    """Return the object that `inspect info` shows for the peer in `directory`. It has all of `INFO_JSON_KEYS`.

    Fields that do not apply to this kind of peer are null. Positions are [term, index].

    `highest` is the greatest position that was ever stored in log/, and `hard_copies` is how many of the two copies of
    the hard state can be read. `state_hash` is stored with the state, and `state_hash_now` is computed from it.
    `config` is the configuration in the stored state, and `config_committed` the one after applying the log up to the
    durable commit index. `without_state` says why state/ cannot be used, in which case nothing else is reported about
    the state; `without_log` does the same for log/. Each database has three sizes: its memory map, the used part of the
    map, and the freed pages within that part. `first` and `last` are the outermost readable entries. For `recovers`,
    see `predict_recovery`, and for `past`, see `_undo_log_info`.
    """
    with open_peer_with_log_or_state(directory) as peer:
        wrong = list(damaged_records(peer))
        row: Row = {
            **dict.fromkeys(INFO_JSON_KEYS),
            **peer_summary(peer),
            "records": record_count(peer),
            "records_wrong": wrong[:MAX_DAMAGED_RECORDS_LISTED],
            "checksums": f"{len(wrong)} records are wrong" if wrong else "all records pass",
        }
        if not peer.without_state:
            row |= _state_info(peer) | {"past": _undo_log_info(peer) if "log" in peer.engines else None}
            row["servers"] = _group_addresses(peer) if peer.is_controller else None
        row["recovers"] = predict_recovery(peer, row)
        with suppress(StoreError):  # `records_wrong` or `without_log` names the damage
            row["starts"] = _start_rows(journal := _read_journal(peer))
            lines = [line["name"] for line in journal if line["name"] in ("start", "stop")]
            row["stopped_cleanly"] = lines[-1] == "stop" if lines and not peer.running else None
        for kind, engine in peer.engines.items():
            sizes, map_bytes = engine.info(), read_file_sizes(engine.path).map_bytes
            row |= {
                f"{kind}_used_bytes": sizes.used_bytes,
                f"{kind}_free_bytes": sizes.free_pages * sizes.page_size_bytes,
                f"{kind}_map_bytes": map_bytes,
                f"{kind}_map_percent": round(100 * sizes.used_bytes / max(map_bytes, 1), 3),
                f"{kind}_txnid": sizes.last_txnid,
                f"{kind}_readers": sizes.readers,
            }
        return row


def starts(directory: Path) -> list[Row]:
    """Return each `Start` of the peer that its journal records, as a dict. Raises `NothingToRead` for a kvsrv, and
    `StoreError`."""
    with open_log(directory) as peer:
        return _start_rows(_read_journal(peer))


def journal_and_stored_time(directory: Path) -> Row:
    """Return the peer's `gid`, its `journal`, and the group's time and wall time that it has `stored` last, or None.
    Raises `NothingToRead` for a kvsrv, and `StoreError`."""
    with open_log(directory) as peer:
        with peer.log.read() as log:
            stored = read_group_and_wall_time(log, read_start_count(log))
        return {"gid": peer.stamp.gid, "journal": _read_journal(peer), "stored": stored and list(stored)}


def _read_journal(peer: OpenPeer) -> list[Row]:
    with peer.log.read() as log:
        return [{"name": line.name, "boot": line.boot, "time_ms": line.time_ms} for line in read_journal(log)]


def _start_rows(journal: list[Row]) -> list[Row]:
    return [asdict(start) for start in starts_in_journal(map(JournalLine.from_row, journal))]


def summary_with_shard_count(directory: Path) -> Row:
    """Return the `peer_summary` of a peer, and `shard_count`: the number of shards, null if it is not known."""
    with open_log(directory) as peer:
        return {**peer_summary(peer), "shard_count": shard_count(peer)}


def peer_summary(peer: OpenPeer) -> Row:
    """Return the peer's identity, its membership, and the positions of its log and its state. For a kvsrv, the
    positions are 0."""
    stamp = peer.stamp
    row: Row = {
        "name": peer.name,
        "directory": str(peer.directory),
        "running": peer.running,
        "cluster": stamp.cluster.hex(),
        "gid": stamp.gid,
        "peer": stamp.peer,
        "incarnation": stamp.incarnation,
        "format": stamp.version,
        "engine": f"{stamp.engine} {stamp.generation}.x",
        "store": "kvsrv" if peer.is_kvsrv else "kvraft",
        "without_state": peer.without_state or None,
        "without_log": peer.without_log or None,
    }
    if peer.is_kvsrv:
        return {**row, "term": 0, "commit": 0, "base": [0, 0], "last": [0, 0], "applied": [0, 0]}
    members = EMPTY_MEMBERSHIP
    # If one of log/ and state/ cannot be used, the other still gives its part.
    if not peer.without_log:
        with peer.log.read() as log:
            row |= _log_summary(log)
            members = read_log_base(log)[1]
    if not peer.without_state:
        with peer.view() as view:
            applied, applied_members, state_hash = read_applied(view.meta)
            row |= {"applied": list(applied), "slot": read_live_slot(view.meta), "state_hash": state_hash.hex()}
            if applied_members.voters:  # an empty state has no membership, and then that of the log's base counts
                members = applied_members
    # These are the members that `peer add` has added, with the address in each request. Null if there are none.
    row["additions"] = [[one.id, one.address] for one in members.additions] or None
    return row | {"membership": [list(m) for m in members.voters], "learners": [list(m) for m in members.learners]}


def _log_summary(log: ReadTxn) -> Row:
    hard, base, intent = read_hard_state(log), read_log_base(log)[0], read_snapshot_install_intent(log)
    first, last = readable_bounds(log) or (None, base)
    return {
        "boot": read_start_count(log),
        "term": hard.term,
        "vote": hard.vote,
        "mode": hard.mode.name.lower(),
        # A recovering peer may vote again when its log reaches this position. In other modes it means nothing.
        "recover_to": list(hard.recover_to) if hard.mode is VotingMode.RECOVERING else None,
        "highest": list(hard.highest),
        "hard_copies": len(read_hard_state_copies(log)[0]),
        "commit": hard.commit,
        "base": list(base),
        "first": first and list(first),
        "last": list(last),
        "intent": intent and list(intent[0]),
    }


def _state_info(peer: OpenPeer) -> Row:
    shards = shard_count(peer)
    with open_state_view(peer, shards=shards) as now:
        found: Row = {"state_hash_now": now.machine.state_hash(now.txn).hex()}
        if not peer.is_controller:
            table = now.machine.shard_table(now.txn) if now.shards_known else []
            return found | {"shards": [list(row) for row in table]}
        committed = None if peer.without_log else committed_configuration(peer)
        return found | {"config": configuration_fields_of_state(now, shards), "config_committed": committed}


def _group_addresses(peer: OpenPeer) -> list[tuple[int, list[str]]] | None:
    """Return (gid, addresses) for each group, as last reported to this controller, or None if its state cannot be read.

    A group that has reported none gets the addresses in the configuration, which date from its join.
    """
    from shardkv.ctrler.config_store import (  # which takes long to load
        CURRENT_CONFIG_KEY,
        addresses_key,
        unpack_addresses_and_identity,
        unpack_config,
    )

    with suppress(StoreError, CodecError), open_state_view(peer, through_log="log" in peer.engines) as now:
        record = partial(controller_record, now.machine, now.txn)
        groups = unpack_config(current).groups if (current := record(CURRENT_CONFIG_KEY)) else {}
        return [
            (gid, list(unpack_addresses_and_identity(record(addresses_key(gid)), None)[0] or names))
            for gid, names in groups.items()
        ]
    return None


def _undo_log_info(peer: OpenPeer) -> Row:
    """Return {first, time_ms, bytes}: the position and the time of the earliest state in the peer's undo window, and
    the size of past/.

    The time is null if no command comes before that state.
    """
    size = None
    with suppress(OSError):
        size = sum(DiskFiles(peer.directory / PAST_DIR_NAME).sizes().values())
    with open_undo_window(peer, kinds=()) as window:
        return {"first": list(window.first), "time_ms": window.time_ms or None, "bytes": size}


def committed_configuration(peer: OpenPeer) -> Row:
    """Return a controller's configuration after applying its log up to the durable commit index.

    If the log is damaged or does not continue the stored state, return the configuration in the stored state.
    """
    shards = shard_count(peer)
    with suppress(CorruptLog, CorruptRecord), open_state_view(peer, through_log="log" in peer.engines) as now:
        return configuration_fields_of_state(now, shards)
    with open_state_view(peer) as now:
        return configuration_fields_of_state(now, shards)


def configuration_fields_of_state(now: StateView, shards: int | None) -> Row:
    """Return {num, next, json} for the controller state `now`: the number of the current configuration, the number of
    an unfinished change, and the configuration as JSON."""
    from shardkv.ctrler.routing import describe_configuration  # which takes long to load

    found = describe_configuration(now.txn, shards or NSHARDS)
    # Configuration 0 is made up from the number of shards alone. If that is a guess, it is not shown.
    return found | {"json": ""} if shards is None and found["num"] == 0 else found


# --- what a start would recover --------------------------------------------------------------------------------------


def predict_recovery(peer: OpenPeer, head: Row) -> Row:
    """Predict what state the peer would recover from its own disk if it were started. `head` is its `peer_summary`.

    The result is {text, snapshot, entries, later, later_text, contradiction}.

    A start takes the stored state, which is as of the index `snapshot`, and applies the `entries` entries that are
    known to be committed. The log has `later` more, and the peer learns from its group whether those are committed;
    `later_text` says what they would change. Unknown numbers are null. `contradiction` is true if log/ and state/ are
    inconsistent.
    """
    row: Row = {
        "text": "",
        "snapshot": None,
        "entries": None,
        "later": None,
        "later_text": "",
        "contradiction": False,
    }
    if peer.has_custom_machine:
        return row | {"text": "the state of your own state machine, which is not checked"}
    if peer.without_state:
        return row | {"text": "no state: state/ cannot be used"}
    if peer.without_log:
        return row | {"text": "nothing: log/ cannot be used, and it has the peer's term and vote"}
    if "log" not in peer.engines:
        with open_state_view(peer) as now:
            return row | {"text": f"{_describe_state(now)}, from its stored state"}
    with peer.view() as view:
        assert view.log is not None
        last = index_range(view.log)[1]
        try:
            with suppress(CorruptRecord):  # a start does not need the entry that its state has applied
                log_continues_state(view.log, read_applied(view.meta)[0])
        except CorruptLog as error:
            text = f"nothing as it is: log/ and state/ do not fit, one may be an old copy ({error})"
            return row | {"text": text, "contradiction": True}
    snapshot = head["applied"][1]
    commit = max(head["commit"], snapshot)
    entries, later = commit - snapshot, max(last - commit, 0)
    source = f"the snapshot at index {snapshot}" if snapshot else "an empty state"
    holds = _describe_state_at(peer, commit)
    row |= {"snapshot": snapshot, "entries": entries, "later": later}
    row["text"] = f"{holds}, from {source}" + (f" plus {pluralize(entries, 'entry', 'entries')}" if entries else "")
    if later:
        then = _describe_state_at(peer, last)
        more = pluralize(later, "more entry", "more entries")
        row["later_text"] = f"its log has {more}, which this disk does not mark as committed"
        row["later_text"] += "" if then == holds else f"; then it has {then}"
    return row


def _describe_state_at(peer: OpenPeer, index: int) -> str:
    try:
        with open_state_view(peer, through_log=True, committed=index) as now:
            return _describe_state(now)
    except (StoreError, CodecError) as error:
        return f"a state that cannot be computed ({error})"


def _describe_state(now: StateView) -> str:
    """Describe a state: a controller's configuration, or a group's keys and shards."""
    if now.is_controller:
        config = configuration_fields_of_state(now, None)
        # There is no number if the records cannot be decoded.
        if config["num"] is None:
            return f"a damaged configuration ({config['damaged']})"
        unfinished = "" if config["next"] is None else f" with change {config['next']} unfinished"
        return f"configuration {config['num']}{unfinished}"
    table = now.machine.shard_table(now.txn)
    served = [row for row in table if row.state == "serving"]
    if served:
        keys = pluralize(sum(row.rows for row in served), "key")
        text = f"{keys} in {format_noun_with_numbers('shard', (row.shard for row in served))}"
    else:
        text = "no shard that it serves"
    # These are in the middle of a move: frozen in the old group, staging in the new one.
    for state, word in (("frozen", "frozen"), ("staging", "arriving")):
        if numbers := [row.shard for row in table if row.state == state]:
            text += f", {format_noun_with_numbers('shard', numbers)} {word}"
    return text
