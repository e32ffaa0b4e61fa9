"""Apply a peer's log again: to show its state at any index.

The log can be applied to one of these states:

* an empty one, if the log still has its first entry;
* that of an export, which the user names or the peer has kept;
* the stored state of the peer, for the entries after it, and for those in its `window` before it.

With the first two, the state is built in a temporary directory from nothing but the entries. If it is then equal to
the stored state, that one is right. The two are compared at the index of the stored state: their hashes, and row by
row.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

from shardkv.machine import versioned
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.shards import ShardRecord, scope_of
from shardkv.peer.first_format import is_old_peer
from shardkv.raftlog import sessions
from shardkv.raftlog.storage import (
    LOG_TABLES,
    CorruptLog,
    SlotEngine,
    fill_state,
    read_applied,
    read_base,
    read_hard,
    read_slot,
    state_tables,
)
from shardkv.raftlog.types import Entry, LogId
from shardkv.store.engine import FormatMismatch, ReadTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.records import prefix_stop
from shardkv.tools.inspect.phrases import STORED_STATE
from shardkv.tools.inspect.read.directory import NotThere, OpenPeer, View, open_peer
from shardkv.tools.inspect.read.readable import indexes, readable_entries
from shardkv.tools.inspect.read.shard_count import shard_count
from shardkv.tools.inspect.read.state import (
    HELD,
    Moment,
    Player,
    joins,
    key_text,
    meant_row,
    need_shards,
    overlaid,
    rows,
)
from shardkv.tools.inspect.read.token_names import without_verifiers
from shardkv.tools.inspect.read.window import Window, open_window
from shardkv.tools.inspect.words import Row, position, shown
from shardkv.tools.inspect.write.export import import_peer

DIFFERENCES_MAX = 10
"""How many differences between two states are shown."""


@dataclass(frozen=True)
class Reach:
    """Which entries a peer has, and which state. Entries up to `base` are compacted. What is applied is committed
    too."""

    base: LogId
    last: int
    committed: int
    stored: LogId
    stored_hash: bytes


def reach(peer: OpenPeer) -> Reach:
    """The reach of a peer at this moment. Raises `StoreError`, `NotThere` for a kvsrv."""
    _ = peer.log  # raises for a kvsrv
    with peer.view() as view:
        return reach_in(view)


def reach_in(view: View) -> Reach:
    """The reach of a peer in a view."""
    assert view.log is not None
    applied, _, state_hash = read_applied(view.meta)
    base, _ = read_base(view.log)
    last = indexes(view.log)[1] or base.index
    return Reach(base, last, max(read_hard(view.log).commit, applied.index), applied, state_hash)


# --- where it starts -------------------------------------------------------------------------------------------------


@contextmanager
def own_state(peer: OpenPeer, shards: int | None, folder: Path | None = None) -> Iterator[Player]:
    """A player whose effects go to the disk: to the state in a folder of `imported`, or else to an empty one."""
    with peer.view(shards) as view:
        machine = view.machine
    tables = state_tables(machine.tables)
    with ExitStack() as stack:
        if folder is None:
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="shardkv-inspect-")))
            LmdbEngine.create(folder / "state", tables, peer.stamps["state"], fill_state)
        engine = stack.enter_context(closing(LmdbEngine.open(folder / "state", tables, None)))
        with engine.read() as txn:
            slot = SlotEngine(engine, machine.tables, read_slot(txn))
            player = Player(machine, slot, read_applied(txn)[0], slot)
        yield stack.enter_context(closing(player))


def imported(peer: OpenPeer, export: Path, folder: Path) -> Reach:
    """Import an export of the peer's group into a new folder. Raises `BadFile`, `FormatMismatch`."""
    import_peer(export, folder)
    if is_old_peer(folder):
        raise FormatMismatch(f"{export} is of the first release: `shardkv inspect import` it, then `shardkv upgrade`")
    with open_peer(folder) as there:
        theirs, ours = there.stamp, peer.stamp
        if (theirs.cluster, theirs.gid) != (ours.cluster, ours.gid):
            raise FormatMismatch(f"{export} is from another cluster or group (group {theirs.gid}, not {ours.gid})")
        return reach(there)


def check_reaches(export: Path, there: Reach, here: Reach) -> None:
    """Raise `NotThere` if entries between an export and the log of the peer are missing."""
    if there.committed < here.base.index:
        raise NotThere(
            f"{export} has the entries up to {there.committed}, and the log begins after {here.base.index}: "
            "those between them are missing"
        )


# --- replay: the state at an index -----------------------------------------------------------------------------------


@dataclass(frozen=True)
class Target:
    """What to replay. `to` is an index, or "applied" or "commit" for the positions on disk. Other peers have shown
    that the entries up to `committed` are committed."""

    to: str
    export: Path | None = None
    shards: int | None = None
    uncommitted: bool = False
    committed: int = 0


@dataclass(frozen=True)
class _Reached:
    """The player is at the wanted index. `first` is the index that it started from, `text` says what from."""

    here: Reach
    player: Player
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
    """The state at an index: a summary, then with `key` (in hex) this key, and with `prefix` (in hex) the rows that
    begin with it. The first four options and `committed` are explained in `Target`."""
    target = Target(to, None if export is None else Path(export), shards, uncommitted, committed)
    with open_peer(directory) as peer, replayed(peer, target) as (then, summary):
        yield summary
        if key is not None:
            yield meant_row(then, bytes.fromhex(key), in_hex)
        if prefix is not None:
            yield from rows(then, prefix, limit=limit, in_hex=in_hex)


@contextmanager
def replayed(peer: OpenPeer, target: Target) -> Iterator[tuple[Moment, Row]]:
    """The state at the wanted index, and its summary. Raises `NotThere` if the index cannot be reached, or is not
    committed and `uncommitted` is false."""
    from shardkv.peer.exports import kept_exports  # which loads Trio

    here = reach(peer)
    target = replace(target, shards=shard_count(peer, target.shards))
    index = _index(target, here)
    from_stored = target.export is None and (here.base.index > 0 or index > here.last)
    exports = kept_exports(peer.directory) if from_stored else {}
    if exports and index < here.stored.index and not _in_window(peer, target, index):
        with _from_kept_exports(peer, target, index, exports) as (then, summary):
            yield then, summary | {"stored": list(here.stored), "stored_hash": here.stored_hash.hex()}
        return
    earlier = [path for number, path in exports.items() if here.base.index <= number < index]
    if earlier and index == here.stored.index <= here.last:  # so the stored state is not just compared with itself
        target, from_stored = replace(target, export=earlier[-1]), False
    with (_from_stored if from_stored else _from_start)(peer, target) as reached:
        player, here = reached.player, reached.here
        known = target.shards is not None or peer.stamp.gid == 0
        then = Moment(
            peer.name, peer.is_controller, player.at, here.stored, True, player.view, player.machine, here.last, known
        )
        summary = _summary(then, reached, max(here.committed, target.committed))
        yield then, {**summary, **_comparison(peer, here, then, from_stored)}


def _in_window(peer: OpenPeer, target: Target, index: int) -> bool:
    with open_window(peer, target.shards) as window:
        return window.start_for(index).index <= index


@contextmanager
def _from_kept_exports(
    peer: OpenPeer, target: Target, index: int, exports: dict[int, Path]
) -> Iterator[tuple[Moment, Row]]:
    """The state at an index before the stored one. Each export has the log from the export before it on. So the last
    export up to the index has the state to start from, and the next one has the entries."""
    below = [path for number, path in exports.items() if number <= index]
    above = [path for number, path in exports.items() if number > index]
    target = replace(target, to=str(index), export=below[-1] if below else None)
    if not above:
        with replayed(peer, target) as found:
            yield found
        return
    with TemporaryDirectory(prefix="shardkv-inspect-") as folder:
        import_peer(above[0], Path(folder) / "next")
        with open_peer(Path(folder) / "next") as following:
            if not below and reach(following).base.index:
                raise NotThere(
                    f"index {index} cannot be reached: the first export that was kept is as of {min(exports)}"
                )
            with replayed(following, target) as found:
                yield found


def _index(target: Target, here: Reach) -> int:
    """The wanted index. Raises `NotThere` if the log does not have it, or it is not committed and must be."""
    committed = max(here.committed, target.committed)
    known = {"applied": here.stored.index, "commit": committed}
    to = known[target.to] if target.to in known else int(target.to)
    if to > here.last and to != here.stored.index:
        raise NotThere(f"index {to} is not in the log: it ends at {here.last}")
    if to > committed and not target.uncommitted:
        raise NotThere(f"index {to} is not known to be committed, only those up to {committed} are: give --uncommitted")
    return to


@contextmanager
def _from_start(peer: OpenPeer, target: Target) -> Iterator[_Reached]:
    here = reach(peer)
    to = _index(target, here)
    logs, folder, text = [(peer.log, to)], None, "an empty state"
    with ExitStack() as stack:
        if target.export is not None:
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="shardkv-inspect-"))) / "start"
            there = imported(peer, target.export, folder)
            text = f"{target.export}, as of index {there.stored.index}"
            if there.stored.index < here.base.index:  # the entries between them are in the export's log
                check_reaches(target.export, there, here)
                log = stack.enter_context(closing(LmdbEngine.open_readonly(folder / "log", LOG_TABLES)))
                logs.insert(0, (log, min(to, here.base.index)))
                joint = next(readable_entries(log, here.base.index, here.base.index), None)
                if isinstance(joint, Entry) and joint.id != here.base:
                    raise CorruptLog(
                        f"the log continues {position(here.base)}, but {text} leads to {position(joint.id)}"
                    )
            else:
                with peer.log.read() as txn:
                    joins(txn, there.stored)
        player = stack.enter_context(own_state(peer, target.shards, folder))
        first = player.at.index
        if first > to:
            raise NotThere(f"index {to} cannot be reached from {text}")
        for log, last in logs:
            for entry in readable_entries(log, player.at.index + 1, last):
                if not isinstance(entry, Entry):
                    break
                need_shards(peer, target.shards, entry)
                player.play(entry)
            if (lacking := player.at.index + 1) <= last:
                if log is peer.log and reach(peer).base.index >= lacking:
                    raise NotThere(f"the peer has compacted entry {lacking} just now: try again")
                raise CorruptLog(f"log/entries, record {lacking} is missing or damaged")
        yield _Reached(here, player, text, first)


@contextmanager
def _from_stored(peer: OpenPeer, target: Target) -> Iterator[_Reached]:
    """The stored state, with the log after it or the kept past before it, all as of one moment."""
    with peer.view(target.shards) as view:
        assert view.log is not None
        here = reach_in(view)
        to, stored = _index(target, here), here.stored
        if to < stored.index:
            window = Window(peer, view, target.shards)
            first = window.start_for(to).index
            if to < first:
                raise NotThere(
                    f"index {to} cannot be reached: the log begins after {here.base.index}, the earliest state is as of "
                    f"{first}; give --export a file as of {to} or before"
                )
            with window.player_at(to) as player:
                yield _Reached(here, player, f"the kept past, as of index {first}", first)
            return
        with overlaid(view) as player:
            for entry in player.catch_up(view.log, to):
                need_shards(peer, target.shards, entry)
            yield _Reached(here, player, f"{STORED_STATE}, as of index {stored.index}", stored.index)


def _summary(then: Moment, reached: _Reached, committed: int) -> Row:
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


def _comparison(peer: OpenPeer, here: Reach, then: Moment, from_stored: bool) -> Row:
    """Compares only at the index of the stored state. If the replay has started from that state, only its hash is
    compared."""
    row: Row = {"stored": list(here.stored), "stored_hash": here.stored_hash.hex(), "compared": "nothing"}
    findings: list[str] = []
    if then.at is None or then.at.index != here.stored.index:
        return {**row, "findings": findings}
    if then.at != here.stored:
        findings.append(f"applied is {position(here.stored)}, but the log has {position(then.at)} there")
    found = then.machine.state_hash(then.txn)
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
                findings += islice(differences(then.machine, then.txn, view.state), DIFFERENCES_MAX)
    return {**row, "findings": findings}


def differences(machine: VersionedMachine, replayed: ReadTxn, stored: ReadTxn) -> Iterator[str]:
    """Where the shards of two states of one group differ. In which scope their rows are does not matter."""
    for shard in range(machine.shard_count(replayed)):
        a, b = machine.record(replayed, shard), machine.record(stored, shard)
        if a._replace(incarnation=0) != b._replace(incarnation=0):
            yield f"shard {shard}: stored is {_shard_text(b)}, the log gives {_shard_text(a)}"
        if a.state not in HELD or b.state not in HELD:
            continue
        scopes = scope_of(shard, a), scope_of(shard, b)
        for key, ours, theirs in _unequal(versioned.ROWS, (replayed, stored), scopes):
            texts = [_row_text(scope, key, row) for scope, row in zip(scopes, (ours, theirs), strict=True)]
            yield f"shard {shard}, key {key_text(key, False)}: stored is {texts[1]}, the log gives {texts[0]}"
        for key, _, _ in _unequal(sessions.SESSIONS, (replayed, stored), scopes):
            what = f"session of client {key.hex()}" if key else "count of the sessions"
            yield f"shard {shard}: the log gives another {what}"


def _unequal(
    table: str, views: tuple[ReadTxn, ReadTxn], scopes: tuple[bytes, bytes]
) -> Iterator[tuple[bytes, bytes | None, bytes | None]]:
    """(key without its scope, its payload in each view) where they differ, in order of the keys."""
    streams = [view.scan(table, scope, prefix_stop(scope)) for view, scope in zip(views, scopes, strict=True)]
    heads = [next(stream, None) for stream in streams]
    while True:
        keys = [head[0][versioned.SCOPE_BYTES :] for head in heads if head is not None]
        if not keys:
            return
        key = min(keys)
        found: list[bytes | None] = [None, None]
        for side, head in enumerate(heads):
            if head is not None and head[0][versioned.SCOPE_BYTES :] == key:
                found[side] = head[1]
                heads[side] = next(streams[side], None)
        if found[0] != found[1]:
            yield key, found[0], found[1]


def _shard_text(record: ShardRecord) -> str:
    text = f"{record.state.name.lower()} at num {record.num}, {record.rows} rows of {record.size} bytes"
    return f"{text}, hash {record.digest.hex()}"


def _row_text(scope: bytes, key: bytes, payload: bytes | None) -> str:
    if payload is None:
        return "nothing"
    row = versioned.decode_row(scope, key, payload)
    return f"version {row.version}, {shown(without_verifiers(row.value))}"
