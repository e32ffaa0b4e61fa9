"""Apply a peer's log again: to show its state at any index (`replay`), and what happened to a key (`history`).

The log can be applied to one of these states:

* an empty one, if the log still has its first entry;
* that of an export, which the user names or the peer has kept;
* the stored state of the peer, for the entries after it.

With the first two, the state is built in a temporary directory from nothing but the entries. If it is then equal to
the stored state, that one is right. The two are compared at the index of the stored state: their hashes, and row by
row.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from shardkv.config import shard_of
from shardkv.machine import versioned
from shardkv.machine.kv_machine import VersionedMachine
from shardkv.machine.shards import ShardRecord, scope_of
from shardkv.peer.first_format import is_old_peer
from shardkv.protocol import Command, Expire, InstallChunk, KeyCommand, Transact, decode_command, decode_entries
from shardkv.raftlog import sessions
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import Operation, SessionRefusal, decode_operations
from shardkv.raftlog.storage import (
    LOG_TABLES,
    CorruptLog,
    SlotEngine,
    fill_state,
    read_applied,
    read_base,
    read_entries,
    read_hard,
    read_slot,
    state_tables,
)
from shardkv.raftlog.types import Entry, EntryKind, LogId
from shardkv.replies import ok_fields
from shardkv.store.engine import FormatMismatch, ReadTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.store.records import prefix_stop
from shardkv.tools.inspect.directory import NotThere, OpenPeer, View, open_peer
from shardkv.tools.inspect.export import import_peer
from shardkv.tools.inspect.log import Wanted, decoded_operation, describe_operation, entries
from shardkv.tools.inspect.state import (
    HELD,
    Moment,
    Player,
    joins,
    key_row,
    key_text,
    moment,
    overlaid,
    reply_row,
    rows,
    session_of,
)
from shardkv.tools.inspect.words import Row, position, shown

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
        return _reach(view)


def _reach(view: View) -> Reach:
    assert view.log is not None
    applied, _, state_hash = read_applied(view.meta)
    base, _ = read_base(view.log)
    tail = view.log.last("entries")
    last = base.index if tail is None else int.from_bytes(tail[0], "big")
    return Reach(base, last, max(read_hard(view.log).commit, applied.index), applied, state_hash)


# --- where it starts -------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Start:
    """A state to apply entries to. `before`: the first entries to apply, if only an export has them. `text` says what
    the state is."""

    player: Player
    before: Iterator[Entry]
    text: str


@contextmanager
def start(peer: OpenPeer, here: Reach, export: Path | None, shards: int | None) -> Iterator[Start]:
    """The state in `export`, or without one an empty state, in a temporary directory. Raises `NotThere` if entries
    between it and the log are missing, `BadFile` or `FormatMismatch` for the export, `CorruptLog`."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="shardkv-inspect-"))) / "start"
        with peer.view(shards) as view:
            machine = view.machine
        before: Iterator[Entry] = iter(())
        if export is not None:
            there = _imported(peer, export, folder)
            if there.stored.index < here.base.index:
                before = _entries_of_export(stack, export, folder, there, here)
            else:
                with peer.view() as view:
                    assert view.log is not None
                    joins(view.log, there.stored)
            text = f"{export}, as of index {there.stored.index}"
        elif here.base.index == 0:
            LmdbEngine.create(folder / "state", state_tables(machine.tables), peer.stamps["state"], fill_state)
            text = "an empty state"
        else:
            raise NotThere(f"the log begins after {here.base.index}: give --export a file")
        engine = LmdbEngine.open(folder / "state", state_tables(machine.tables), None)
        stack.callback(engine.close)
        with engine.read() as txn:
            slot = SlotEngine(engine, machine.tables, read_slot(txn))
            player = Player(machine, slot, read_applied(txn)[0], slot)
        stack.callback(player.close)
        yield Start(player, before, text)


def _imported(peer: OpenPeer, export: Path, folder: Path) -> Reach:
    import_peer(export, folder)
    if is_old_peer(folder):
        raise FormatMismatch(f"{export} is of the first release: `shardkv inspect import` it, then `shardkv upgrade`")
    with open_peer(folder) as imported:
        theirs, ours = imported.stamp, peer.stamp
        if (theirs.cluster, theirs.gid) != (ours.cluster, ours.gid):
            raise FormatMismatch(f"{export} is from another cluster or group (group {theirs.gid}, not {ours.gid})")
        return reach(imported)


def _entries_of_export(stack: ExitStack, export: Path, folder: Path, there: Reach, here: Reach) -> Iterator[Entry]:
    """The entries between the state of an export and the log of the peer, from the log of the export."""
    if there.committed < here.base.index:
        raise NotThere(
            f"{export} has the entries up to {there.committed}, and the log begins after {here.base.index}: "
            "those between them are missing"
        )
    log = LmdbEngine.open_readonly(folder / "log", LOG_TABLES)
    stack.callback(log.close)
    return entries(log, there.stored.index + 1, here.base.index)


def entries_after(peer: OpenPeer, here: Reach, begun: Start, to: int) -> Iterator[Entry]:
    """The entries from a start up to index `to`. Raises `NotThere` if a running peer compacts them meanwhile,
    `CorruptLog` if those of an export do not lead to those of the peer."""
    for entry in begun.before:
        if entry.id.index <= to:
            yield entry
        if entry.id.index == here.base.index and entry.id != here.base:
            raise CorruptLog(f"the log continues {position(here.base)}, but {begun.text} leads to {position(entry.id)}")
    expected = max(begun.player.at.index, here.base.index) + 1
    for entry in entries(peer.log, expected, to):
        if entry.id.index != expected:
            break
        expected += 1
        yield entry
    if expected <= to:
        if reach(peer).base.index >= expected:
            raise NotThere(f"the peer has compacted entry {expected} just now: try again")
        raise CorruptLog(f"log/entries, record {expected} is missing")


# --- replay: the state at an index -----------------------------------------------------------------------------------


@dataclass(frozen=True)
class Target:
    """What to replay. `to` is an index, or "applied" or "commit" for the positions on disk."""

    to: str
    export: Path | None = None
    shards: int | None = None
    uncommitted: bool = False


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
) -> Iterator[Row]:
    """The state at an index: a summary, then with `key` (in hex) this key, and with `prefix` (in hex) the rows that
    begin with it. The first four options are explained in `Target`."""
    target = Target(to, None if export is None else Path(export), shards, uncommitted)
    with open_peer(directory) as peer, replayed(peer, target) as (then, summary):
        yield summary
        if key is not None:
            yield key_row(then, bytes.fromhex(key), in_hex)
        if prefix is not None:
            yield from rows(then, prefix, limit=limit, in_hex=in_hex)


@contextmanager
def replayed(peer: OpenPeer, target: Target) -> Iterator[tuple[Moment, Row]]:
    """The state at the wanted index, and its summary. Raises `NotThere` if the index cannot be reached, or is not
    committed and `uncommitted` is false."""
    from shardkv.peer.exports import kept_exports  # which loads Trio

    here = reach(peer)
    index = _index(target, here)
    from_stored = target.export is None and (here.base.index > 0 or index > here.last)
    if from_stored and index < here.stored.index and (exports := kept_exports(peer.directory)):
        with _from_kept_exports(peer, target, index, exports) as found:
            yield found
        return
    with (_from_stored if from_stored else _from_start)(peer, target) as reached:
        player, here = reached.player, reached.here
        then = Moment(peer.name, peer.is_controller, player.at, here.stored, True, player.view, player.machine)
        yield then, {**_summary(then, reached, here), **_comparison(peer, here, then, from_stored)}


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
    known = {"applied": here.stored.index, "commit": here.committed}
    to = known[target.to] if target.to in known else int(target.to)
    if to > here.last and to != here.stored.index:
        raise NotThere(f"index {to} is not in the log: it ends at {here.last}")
    if to > here.committed and not target.uncommitted:
        raise NotThere(f"index {to} is not committed, the durable commit is {here.committed}: give --uncommitted")
    return to


@contextmanager
def _from_start(peer: OpenPeer, target: Target) -> Iterator[_Reached]:
    here = reach(peer)
    to = _index(target, here)
    with start(peer, here, target.export, target.shards) as begun:
        first = begun.player.at.index
        if first > to:
            raise NotThere(f"index {to} cannot be reached from {begun.text}")
        for entry in entries_after(peer, here, begun, to):
            begun.player.play(entry)
        yield _Reached(here, begun.player, begun.text, first)


@contextmanager
def _from_stored(peer: OpenPeer, target: Target) -> Iterator[_Reached]:
    """The stored state and the log after it, both as of one moment."""
    with peer.view(target.shards) as view:
        assert view.log is not None
        here = _reach(view)
        to, stored = _index(target, here), here.stored
        if to < stored.index:
            raise NotThere(
                f"index {to} cannot be reached: the log begins after {here.base.index}, the state is as of "
                f"{stored.index}; give --export a file as of {to} or before"
            )
        with overlaid(view, stored) as player:
            if to > stored.index and joins(view.log, stored):
                for entry in read_entries(view.log, stored.index + 1, to):
                    player.play(entry)
            yield _Reached(here, player, f"the stored state, as of index {stored.index}", stored.index)


def _summary(then: Moment, reached: _Reached, here: Reach) -> Row:
    table = then.machine.shard_table(then.txn)
    at = reached.player.at
    return {
        "peer": then.peer,
        "at": list(at),
        "start": reached.text,
        "entries": at.index - reached.first,
        "committed": at.index <= here.committed,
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
    return f"version {row.version}, {shown(row.value)}"


# --- history: what happened to a key ---------------------------------------------------------------------------------

_ROW = b"\0"
"""The first byte of a row's name in a chunk of a shard."""


@dataclass(frozen=True)
class Subject:
    """The key whose history is wanted, and its shard. `shards` as for `describe_operation`."""

    key: bytes
    shard: int
    shards: int | None
    committed: int
    stored: int
    in_hex: bool

    def command(self, operation: Operation, shards: int) -> Command | None:
        """The command of an operation if it is on the key's shard."""
        try:
            command = decode_command(operation.command)
        except CodecError:
            return None  # its client got an error, and it had no effect
        if isinstance(command, Expire):
            return command  # it is for all shards
        shard = shard_of(command.key, shards) if isinstance(command, KeyCommand) else command.shard
        return command if shard == self.shard else None

    def touches(self, command: Command) -> bool:
        """Whether a command on the shard can change the key, or where it is served."""
        if isinstance(command, Transact):
            return self.key in command.keys
        if isinstance(command, KeyCommand):
            return command.key == self.key
        if isinstance(command, InstallChunk):
            try:
                return any(name == _ROW + self.key for name, _ in decode_entries(command.entries))
            except CodecError:
                return False
        return True

    def row(self, entry: Entry, operation: Operation, outcome: Row | None) -> Row:
        """An operation of the history."""
        index = entry.id.index
        return {
            "index": index,
            "term": entry.id.term,
            "time_ms": entry.time_ms,
            "committed": index <= self.committed,
            "applied": index <= self.stored,
            **describe_operation(decoded_operation(operation), Wanted(in_hex=self.in_hex), self.shards),
            "outcome": outcome,
        }


def history(directory: Path, key: str, export: str | None, shards: int | None, in_hex: bool) -> Iterator[Row]:
    """What happened to a key (in hex): a heading, an object for each operation that touches the key, and last
    {present}: the key in the stored state. Raises `StoreError`, `NotThere` for a kvsrv.

    What an operation did is found by applying the log. If its beginning is compacted and there is no `export`, the
    log is applied to the stored state. For older entries only those replies are known that a session still remembers.
    """
    with open_peer(directory) as peer:
        here = reach(peer)
        name = bytes.fromhex(key)
        with moment(peer, shards=shards) as now:
            count = now.machine.shard_count(now.txn)
            shown_shards = None if peer.stamp.gid == 0 else count
            subject = Subject(name, shard_of(name, count), shown_shards, here.committed, here.stored.index, in_hex)
            head = {**now.heading(), "key": key_text(name, in_hex), "shard": subject.shard}
            head |= {"first": here.base.index + 1, "last": here.last, "commit": here.committed}
            present = key_row(now, name, in_hex)
        if export is None and here.base.index > 0:
            yield {**head, "start": f"the stored state, as of index {here.stored.index}"}
            yield from _history_from_stored(peer, subject, shards)
        else:
            with start(peer, here, None if export is None else Path(export), shards) as begun:
                yield {**head, "start": begun.text}
                early = begun.player.at.index
                if early > here.base.index:
                    with peer.view(shards) as view:
                        yield from _remembered(subject, view, entries(peer.log, here.base.index + 1, early))
                for entry in entries_after(peer, here, begun, here.last):
                    yield from _played(subject, begun.player, entry)
        yield {"present": present}


def _history_from_stored(peer: OpenPeer, subject: Subject, shards: int | None) -> Iterator[Row]:
    with peer.view(shards) as view:
        assert view.log is not None
        stored = read_applied(view.meta)[0]
        yield from _remembered(subject, view, read_entries(view.log, 0, stored.index))
        if not joins(view.log, stored):
            return
        with overlaid(view, stored) as player:
            for entry in read_entries(view.log, stored.index + 1):
                yield from _played(subject, player, entry)


def _played(subject: Subject, player: Player, entry: Entry) -> Iterator[Row]:
    """Apply the operations of an entry that are on the key's shard. Yields those that touch the key."""
    count = player.machine.shard_count(player.view)
    for operation in player.go_to(entry):
        command = subject.command(operation, count)
        if command is None:
            continue
        if not subject.touches(command):
            player.do(operation)
            continue
        before = _key_state(subject, player)
        effect = _effect_of_session(player, operation)
        reply = player.do(operation)
        after = _key_state(subject, player)
        if isinstance(command, Expire) and after == before:
            continue
        outcome = {
            "effect": effect or ("applied" if after != before else "none"),
            **reply_row(reply, ok_fields(command)),
            "version_after": after.version,
            "told_by": "replay",
        }
        yield subject.row(entry, operation, outcome)
    player.settle()


class _KeyState(NamedTuple):
    """A key and its shard. `version` is None if the group does not hold the shard."""

    record: ShardRecord
    row: versioned.StoredRow | None
    version: int | None


def _key_state(subject: Subject, player: Player) -> _KeyState:
    record = player.machine.record(player.view, subject.shard)
    if record.state not in HELD:
        return _KeyState(record, None, None)
    scope = scope_of(subject.shard, record)
    row = versioned.live_row(player.view, scope, subject.key, record.time_ms)
    return _KeyState(record, row, 0 if row is None else row.version)


def _effect_of_session(player: Player, operation: Operation) -> str | None:
    """What its session does with an operation: "duplicate", "refused", or None if it lets it pass."""
    scope = player.machine.scope(player.view, operation.command) if operation.client else None
    if scope is None:
        return None
    match sessions.lookup(player.view, scope, operation):
        case sessions.Replay():
            return "duplicate"
        case SessionRefusal():
            return "refused"
        case _:
            return None


def _remembered(subject: Subject, view: View, log: Iterable[Entry]) -> Iterator[Row]:
    """The operations on the key in entries that are already applied, with the replies that a session still remembers."""
    count = view.machine.shard_count(view.state)
    for entry in log:
        if entry.kind is not EntryKind.COMMAND:
            continue
        try:
            operations = decode_operations(entry.data)
        except CodecError:
            continue  # its clients got an error, and it had no effect
        for operation in operations:
            command = subject.command(operation, count)
            if command is not None and subject.touches(command):
                yield subject.row(entry, operation, _remembered_reply(subject, view, operation))


def _remembered_reply(subject: Subject, view: View, operation: Operation) -> Row | None:
    record = view.machine.record(view.state, subject.shard)
    if not operation.client or record.state not in HELD:
        return None
    session = session_of(view.state, scope_of(subject.shard, record), operation.client)
    reply = None if session is None else dict(session.replies).get(operation.seq)
    if reply is None:
        return None
    return {"effect": None, **reply_row(reply), "version_after": None, "told_by": "session"}
