"""A peer's log, entry by entry: choose entries, show them, and follow the log as it grows.

A log is shown as text that is made here, where it is read, because passing on one object for each entry takes ten
times as long. `log` yields the text in blocks, so that several processes can share a long log (`reader.log_lines`).
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import cached_property, lru_cache
from hashlib import blake2b
from importlib import import_module
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, get_args

from shardkv.config import NSHARDS, shard_of
from shardkv.machine.group_machine import stored_shards
from shardkv.protocol import Command, KeyCommand, Put, Transact, decode_command
from shardkv.raftlog.codec import CodecError, array, loads, unpack_entry
from shardkv.raftlog.machine import Operation, decode_operations
from shardkv.raftlog.storage import CorruptLog, index_key, read_base, read_entries
from shardkv.raftlog.types import Entry, EntryKind
from shardkv.store.directory import DATA_FILE, LOCK_FILE, OWNER_FILE
from shardkv.store.engine import ReadTxn
from shardkv.store.lmdb_engine import LmdbEngine
from shardkv.tools.inspect.directory import NotThere, OpenPeer, open_log, open_peer
from shardkv.tools.inspect.words import Row, clock, shown

KIND_NAMES = {kind: kind.name.lower() for kind in EntryKind}
COMMAND_NAMES = {kind: kind.__name__.lower() for kind in get_args(Command)}
BATCH = 256
"""Entries per read transaction. A person may read the output slowly, and that must not pin pages of a running
peer."""
BATCH_BYTES = 4 << 20


@dataclass(frozen=True)
class Wanted:
    """Which entries to show, and how. An entry must meet all conditions. For those on keys, shards, sessions and
    commands it is enough that one of its operations does. `limit`: only the first so many entries, `tail`: only the
    last.

    `key` is in hex. `session` is [client] or [client, sequence number]. Times are in ms since 1970. `raw` shows the
    data in hex, not decoded. `in_hex` shows keys and values in hex, complete. `salt` (hex) shows each key and value
    as a salted hash and its length. `machine` is MODULE:CLASS of the state machine whose commands these are, None for
    our own.
    """

    first: int = 0
    last: int | None = None
    limit: int | None = None
    tail: int | None = None
    kind: str | None = None
    term: int | None = None
    since_ms: int | None = None
    until_ms: int | None = None
    key: str | None = None
    shard: int | None = None
    session: list[int] | None = None
    raw: bool = False
    in_hex: bool = False
    salt: str | None = None
    machine: str | None = None

    @cached_property
    def command(self) -> str | None:
        """The kind of command that is wanted, if `kind` is one."""
        return self.kind if self.kind in COMMAND_NAMES.values() else None

    @cached_property
    def _everything(self) -> bool:
        heads = (self.kind, self.term, self.since_ms, self.until_ms)
        return all(condition is None for condition in (*heads, self.key, self.shard, self.session))

    def matches(self, entry: Entry, shards: int | None) -> bool:
        """Whether the entry meets the conditions."""
        if self._everything:
            return True
        if not (
            (self.term is None or entry.id.term == self.term)
            and (self.kind is None or self.kind == (KIND_NAMES[entry.kind] if self.command is None else self.kind))
            and (self.since_ms is None or entry.time_ms >= self.since_ms)
            and (self.until_ms is None or 0 < entry.time_ms <= self.until_ms)
        ):
            return False
        if self.command is None and self.key is None and self.shard is None and self.session is None:
            return True
        if entry.kind is not EntryKind.COMMAND:
            return False
        with suppress(CodecError):
            return any(self._matches(one.operation, one.command, shards) for one in decoded(entry))
        return False

    def _matches(self, operation: Operation, command: Command | None, shards: int | None) -> bool:
        if self.command is not None and (command is None or COMMAND_NAMES[type(command)] != self.command):
            return False
        if self.session is not None and self.session not in ([operation.client], [operation.client, operation.seq]):
            return False
        key = getattr(command, "key", None)
        keys = command.keys if isinstance(command, Transact) else {key}
        if self.key is not None and (key is None or bytes.fromhex(self.key) not in keys):
            return False
        if self.shard is None:
            return True
        at = getattr(command, "shard", None) if key is None else shards and shard_of(key, shards)
        return at == self.shard


# --- read entries ----------------------------------------------------------------------------------------------------


def entries(engine: LmdbEngine, first: int = 0, last: int | None = None) -> Iterator[Entry]:
    """The entries first..last. They are read in batches, each as of another moment: entries that the peer appends
    meanwhile are included, and entries that it removes are missing. Raises `CorruptRecord`, `CorruptLog`."""
    while True:
        batch, complete = _batch(engine, first, last)
        yield from batch
        if complete:
            return
        first = batch[-1].id.index + 1


def _batch(engine: LmdbEngine, first: int, last: int | None) -> tuple[list[Entry], bool]:
    """Some entries, and whether these are all."""
    found: list[Entry] = []
    size = 0
    with engine.read() as txn:
        for entry in read_entries(txn, first, last):
            if found and entry.id.index <= found[-1].id.index:
                raise CorruptLog(f"record entries/{found[-1].id.index} is followed by {entry.id.index}")
            found.append(entry)
            size += entry.size_bytes
            if len(found) >= BATCH or size >= BATCH_BYTES:
                return found, False
    return found, True


def _last_entries(engine: LmdbEngine, wanted: Wanted, shards: int | None, first: int, last: int) -> list[Entry]:
    """The last `tail` entries that are wanted. Reads backwards, and no more than it must."""
    assert wanted.tail is not None
    found: deque[Entry] = deque()
    while last >= first and len(found) < wanted.tail:
        start = max(first, last - BATCH + 1)
        batch = [entry for entry in entries(engine, start, last) if wanted.matches(entry, shards)]
        found.extendleft(reversed(batch[len(found) - wanted.tail :]))
        last = start - 1
    return list(found)


def digest(entry: Entry) -> bytes:
    """Eight bytes that are equal for two copies of one entry."""
    head = b"%d %d %d %d %d " % (entry.id.term, entry.id.index, entry.kind, entry.level, entry.time_ms)
    return blake2b(head + entry.data, digest_size=8).digest()


def shards_of(peer: OpenPeer) -> int | None:
    """The number of shards that the keys of this group's commands are divided into. None for the controllers: their
    keys are in no shard, and their values are records of the configuration."""
    if peer.stamp.gid == 0:
        return None
    if peer.without_state:
        return NSHARDS
    with peer.view() as view:
        return stored_shards(view.state) or NSHARDS


# --- an entry as an object -------------------------------------------------------------------------------------------


class Decoded(NamedTuple):
    """An operation with its command. If that cannot be decoded, `why` says so."""

    operation: Operation
    command: Command | None
    why: str = ""


def decoded(entry: Entry) -> list[Decoded]:
    """The operations of a command entry. Raises `CodecError`."""
    return [decoded_operation(operation) for operation in decode_operations(entry.data)]


def decoded_operation(operation: Operation) -> Decoded:
    """An operation with its command."""
    try:
        return Decoded(operation, decode_command(operation.command))
    except CodecError as error:
        return Decoded(operation, None, str(error))


def describe(entry: Entry, wanted: Wanted, shards: int | None = None) -> Row:
    """An entry as an object, with the keys of `log --json`. `shards` as from `shards_of`."""
    row: Row = {
        "index": entry.id.index,
        "term": entry.id.term,
        "kind": KIND_NAMES[entry.kind],
        "time_ms": entry.time_ms,
        "bytes": len(entry.data),
    }
    if wanted.raw:
        return {**row, "data": entry.data.hex()}
    try:
        match entry.kind:
            case EntryKind.COMMAND:
                row["operations"] = [describe_operation(one, wanted, shards) for one in decoded(entry)]
            case EntryKind.NOOP:
                row["leader"], row["boot"] = array(loads(entry.data), 2)
            case EntryKind.MEMBERSHIP:
                row["voters"], row["learners"] = array(loads(entry.data))[:2]
                row["level"] = entry.level
    except CodecError as error:
        row["undecodable"] = "" if wanted.salt is not None else str(error)
    return row


def describe_operation(one: Decoded, wanted: Wanted, shards: int | None) -> Row:
    """An operation as an object: client and sequence number of its session, its command and the fields of that."""
    operation, command, why = one
    row: Row = {}
    if operation.client:
        row["client"] = f"{operation.client:016x}"
        row["seq"] = operation.seq
    if wanted.machine is not None:
        return {**row, "command": plain(_describer(wanted.machine)(operation.command), wanted)}
    if command is None:
        why = "" if wanted.salt is not None else why
        return {**row, "command": "undecodable", "why": why, "data": plain(operation.command, wanted)}
    row["command"] = COMMAND_NAMES[type(command)]
    if shards is not None and isinstance(command, KeyCommand):
        row["shard"] = shard_of(command.key, shards)
    if isinstance(command, Transact):
        parts = {"checks": command.checks, "steps": command.steps, "otherwise": command.otherwise}
        return {**row, **{name: [_part(part, wanted) for part in found] for name, found in parts.items()}}
    for field, value in zip(command._fields, command, strict=True):
        row[field] = value if value is None or type(value) is int else plain(value, wanted)
    if shards is None and isinstance(command, Put) and not wanted.in_hex and wanted.salt is None:
        with suppress(CodecError):
            row["value"] = plain(loads(command.value), wanted)
    return row


def _part(part: Any, wanted: Wanted) -> Row:
    """A check or a step of a transaction, without the fields that say nothing."""
    if isinstance(part, Transact):
        inside = zip(part._fields, part, strict=True)
        return {"do": "transact", **{name: [_part(one, wanted) for one in parts] for name, parts in inside if parts}}
    fields = {name: plain(value, wanted) for name, value in zip(part._fields, part, strict=True) if value is not None}
    return {"do": type(part).__name__.removesuffix("Step").lower(), **fields}


@lru_cache
def _describer(machine: str) -> Callable[[bytes], Any]:
    """The method `describe` of the state machine MODULE:CLASS. If it has none, commands are shown as bytes. The
    module may be in the current directory. Raises `NotThere`."""
    module, _, name = machine.partition(":")
    sys.path.insert(0, str(Path.cwd()))
    try:
        made = getattr(import_module(module), name)()
    except (ImportError, AttributeError, ValueError, TypeError) as error:
        raise NotThere(f"--machine {machine}: {error}") from error
    finally:
        sys.path.pop(0)
    found: Callable[[bytes], Any] = getattr(made, "describe", bytes)
    return found


def plain(value: Any, wanted: Wanted) -> Any:
    """A value for JSON: bytes become text, also inside lists and maps."""
    if type(value) is bytes:
        if wanted.salt is not None:
            return redacted(value, wanted.salt)
        return value.hex() if wanted.in_hex else shown(value)
    if isinstance(value, tuple | list):
        return [plain(item, wanted) for item in value]
    if isinstance(value, dict):
        return {str(plain(key, wanted)): plain(item, wanted) for key, item in value.items()}
    return value


def redacted(data: bytes, salt: str) -> str:
    """A short salted hash, and the length."""
    return f"#{blake2b(data, key=bytes.fromhex(salt), digest_size=5).hexdigest()} ({len(data)} bytes)"


# --- an entry as text ------------------------------------------------------------------------------------------------

_HEAD = frozenset(("peer", "index", "term", "time_ms", "kind", "bytes"))
_FIRST_WORDS = frozenset(("command", "client", "seq"))


def entry_line(row: Row) -> str:
    """An object of `describe` as a line for people."""
    head = f"{row['index']:>8} {row['term']:>5} {clock(row['time_ms']):>23} {row['kind']:<10} "
    operations = row.get("operations")
    if operations is not None:
        return head + "; ".join([_operation_text(operation) for operation in operations])
    return head + ", ".join([f"{k} {v}" for k, v in row.items() if k not in _HEAD])


def _operation_text(operation: Row) -> str:
    words = [operation["command"]]
    if "client" in operation:
        words.append(f"[{operation['client'][:6]}#{operation['seq']}]")
    words += [f"{k}={_field_text(v)}" for k, v in operation.items() if k not in _FIRST_WORDS and v != []]
    return " ".join(words)


def _field_text(value: Any) -> str:
    """A field of a command. The parts of a transaction are shown as calls: (put key value)."""
    if isinstance(value, list) and value and isinstance(value[0], dict):
        return ", ".join(f"({' '.join(str(item) for item in part.values())})" for part in value)
    return str(value)


def diagnostic(entry: Entry, *, in_hex: bool = False) -> str:
    """The stored record in the diagnostic notation of CBOR (RFC 8610, appendix G). Items that are encoded in byte
    strings are shown as <<items>>. Byte strings of printable ASCII are shown as 'text' unless `in_hex`."""
    head = ", ".join(map(str, (entry.id.term, entry.id.index, int(entry.kind), entry.level, entry.time_ms)))
    try:
        if entry.kind is not EntryKind.COMMAND:
            return f"[{head}, <<{_item(loads(entry.data), in_hex)}>>]"
        operations = ", ".join(
            f"[{', '.join(map(str, op[:4]))}, {_embedded(op.command, in_hex)}"
            + ("]" if op.token is None else f", {_item(op.token, in_hex)}]")
            for op in decode_operations(entry.data)
        )
        return f"[{head}, <<[{operations}]>>]"
    except CodecError:
        return f"[{head}, {_item(entry.data, in_hex=True)}]"


def _embedded(data: bytes, in_hex: bool) -> str:
    try:
        return f"<<{_item(loads(data), in_hex)}>>"
    except CodecError:
        return _item(data, in_hex=True)


def _item(value: Any, in_hex: bool) -> str:
    match value:
        case bytes():
            is_text = not in_hex and value.isascii() and (text := value.decode()).isprintable()
            return f"'{text}'" if is_text and "'" not in text and "\\" not in text else f"h'{value.hex()}'"
        case list():
            return f"[{', '.join([_item(item, in_hex) for item in value])}]"
        case dict():
            return f"{{{', '.join(f'{_item(k, in_hex)}: {_item(v, in_hex)}' for k, v in value.items())}}}"
    return json.dumps(value)


# --- a log as text ---------------------------------------------------------------------------------------------------

BLOCK = 2048
"""Entries in a block."""
BLOCK_CHARS = 1 << 20
"""A block with more text than this is passed on in parts."""


def log(
    directory: Path,
    form: str,
    readers: int = 1,
    reader: int = 0,
    within: tuple[int, int] | None = None,
    alone: int = 0,
    **wanted: Any,
) -> Iterator[Row]:
    """The wanted entries as text. `wanted` are the fields of `Wanted`. `form` is table, jsonl, json (the same as
    jsonl), diag, or count for no text.

    First comes {first, last, readers}: the indexes to look at, and how many processes should share them. Then, for
    each block: {text, counts (by kind), through (an index), more (whether the block goes on)}. This process reads
    every `readers`-th block, from number `reader` on. The first process gets no `within`: it finds out which indexes
    there are, and reads them alone if there are at most `alone` + 1. Raises `StoreError`, `NotThere` for a kvsrv.
    """
    chosen = Wanted(**wanted)
    with open_log(directory) as peer:
        engine = peer.log
        if within is None:
            first, last = _indexes(engine)
            first, last = max(first, chosen.first), last if chosen.last is None else min(last, chosen.last)
            readers = readers if last - first > alone else 1
        else:
            first, last = within
        yield {"first": first, "last": last, "readers": readers}
        shards = shards_of(peer)
        line = _writer(peer.name, chosen, form, shards)
        left = sys.maxsize if chosen.limit is None else chosen.limit
        if chosen.tail is not None:
            yield from _block(islice(_last_entries(engine, chosen, shards, first, last), left), line, last)
            return
        for start in range(first + reader * BLOCK, last + 1, readers * BLOCK):
            end = min(start + BLOCK - 1, last)
            found = (entry for entry in entries(engine, start, end) if chosen.matches(entry, shards))
            for block in _block(islice(found, left), line, end):
                left -= sum(block["counts"].values())
                yield block
            if not left:
                return


def _indexes(engine: LmdbEngine) -> tuple[int, int]:
    """The first and the last index that the log has; (1, 0) if it is empty."""
    with engine.read() as txn:
        first, last = next(txn.scan("entries"), None), txn.last("entries")
    return (int.from_bytes(first[0], "big"), int.from_bytes(last[0], "big")) if first and last else (1, 0)


def _block(found: Iterable[Entry], line: Callable[[Entry], str] | None, end: int) -> Iterator[Row]:
    """Some entries as a block, in parts if they are long."""
    lines: list[str] = []
    counts: Counter[str] = Counter()
    size = 0
    for entry in found:
        counts[KIND_NAMES[entry.kind]] += 1
        if line is None:
            continue
        text = line(entry)
        lines.append(text)
        size += len(text)
        if size >= BLOCK_CHARS:
            yield {"text": "\n".join(lines), "counts": counts, "through": entry.id.index, "more": True}
            lines, counts, size = [], Counter(), 0
    yield {"text": "\n".join(lines), "counts": counts, "through": end, "more": False}


def _writer(peer: str, wanted: Wanted, form: str, shards: int | None) -> Callable[[Entry], str] | None:
    """What turns an entry into a line."""
    match form:
        case "count":
            return None
        case "diag":
            return lambda entry: diagnostic(entry, in_hex=wanted.in_hex or wanted.raw)
        case "table":
            return lambda entry: entry_line(describe(entry, wanted, shards))
    encode = json.JSONEncoder().encode
    return lambda entry: encode({"peer": peer, **describe(entry, wanted, shards)})


# --- a log as it grows -----------------------------------------------------------------------------------------------

POLL_S = 0.003
"""How often the number of the latest commit is read. Only if it has changed, the log is read."""
ALIVE_S = 0.5
"""How often it is checked whether the peer runs."""
REMEMBERED = 8192
"""How many shown entries are remembered, to find out from where on the log was replaced."""


class LogTail:
    """What is new in a log since the last question. `next` is the first index that was not shown. Without `first` it
    begins after the last entry."""

    def __init__(self, engine: LmdbEngine, first: int | None) -> None:
        self._engine = engine
        self._seen: OrderedDict[int, int] = OrderedDict()
        self._txnid = -1
        self._highest = 0
        with engine.read() as txn:
            last = txn.last("entries")
            base, _ = read_base(txn)
            self.next = first if first is not None else (int.from_bytes(last[0], "big") if last else base.index) + 1
        self._wait_for = self.next

    def continue_in(self, engine: LmdbEngine) -> None:
        """The log has a new file."""
        self._engine, self._txnid = engine, -1

    def news(self) -> Iterator[Row | Entry]:
        """New entries, and {event: truncated | compacted, from, to}. Nothing if there was no commit. Raises
        `StoreError`."""
        txnid = self._engine.last_txnid()
        if txnid == self._txnid:
            return
        complete = False
        while not complete:
            with self._engine.read() as txn:
                found, complete = self._batch(txn)
            yield from found
        self._txnid = txnid

    def _batch(self, txn: ReadTxn) -> tuple[list[Row | Entry], bool]:
        found: list[Row | Entry] = []
        first = self._first_replaced(txn)
        if first is not None:
            found.append({"event": "truncated", "from": first, "to": self.next - 1})
            for index in [index for index in self._seen if index >= first]:
                del self._seen[index]
            self.next = first
        base, _ = read_base(txn)
        if base.index >= self.next:
            if self._wait_for <= base.index:
                found.append({"event": "compacted", "from": self.next, "to": base.index})
            self.next = base.index + 1
        size = 0
        for entry in read_entries(txn, self.next):
            found.append(entry)
            size += entry.size_bytes
            self._seen[entry.id.index] = entry.id.term
            self.next = entry.id.index + 1
            if len(self._seen) > REMEMBERED:
                self._seen.popitem(last=False)
            if len(found) >= BATCH or size >= BATCH_BYTES:
                return found, False
        return found, True

    def _first_replaced(self, txn: ReadTxn) -> int | None:
        """The first shown index that holds another entry now, or none now. Looks from the end backwards: if an entry
        is still the same, so are those before it. Compacted entries do not count."""
        base, _ = read_base(txn)
        first = None
        for index in reversed(self._seen):
            if index <= base.index:
                break
            payload = txn.get("entries", index_key(index))
            if payload is not None and unpack_entry(loads(payload)).id.term == self._seen[index]:
                break
            first = index
        return first

    def again(self, index: int) -> bool:
        """Whether the index was shown before, with another entry."""
        before, self._highest = self._highest, max(self._highest, index)
        return index <= before


def follow(directory: Path, first: int | None = None) -> Iterator[Row]:
    """New entries with the keys of `log --json` and `again`: the index was shown before, with another entry. In
    between {event: following | truncated | compacted | stopped | started | idle}. An idle event comes every second,
    so that this process notices when its reader is gone. Runs as long as the process that has started it. Raises
    `StoreError`."""
    with ExitStack() as opened:
        files = _log_files(directory)
        peer = opened.enter_context(open_peer(directory))
        name, shards, running = peer.name, shards_of(peer), peer.running
        tail = LogTail(peer.log, first)
        yield {"event": "following", "peer": name, "from": tail.next, "running": running}
        parent, looked, spoke = os.getppid(), time.monotonic(), time.monotonic()
        while os.getppid() == parent:
            for item in tail.news():
                if isinstance(item, Entry):
                    row = describe(item, Wanted(), shards)
                    yield {"peer": name, **row, "again": tail.again(item.id.index)}
                else:
                    yield item
            now = time.monotonic()
            if now - looked >= ALIVE_S:
                looked = now
                if (present := _log_files(directory)) and present != files:
                    files = present
                    opened.close()
                    tail.continue_in(opened.enter_context(open_peer(directory)).log)
                before, running = running, _runs(directory)
                if before != running:
                    yield {"event": "started" if running else "stopped"}
            if now - spoke >= 1.0:
                spoke = now
                yield {"event": "idle"}
            time.sleep(POLL_S)


def _log_files(directory: Path) -> list[int]:
    """The inodes of the log's files, which change when the peer shrinks it. Empty while one is missing."""
    try:
        return [(directory / "log" / name).stat().st_ino for name in (DATA_FILE, LOCK_FILE)]
    except OSError:
        return []


def _runs(directory: Path) -> bool:
    """Whether a peer holds the lock of log/, from the list of the kernel. Trying the lock could stop a peer that
    starts."""
    try:
        inode = f":{(directory / 'log' / OWNER_FILE).stat().st_ino} "
        with Path("/proc/locks").open() as stream:
            return any("FLOCK" in line and inode in line for line in stream)
    except OSError:
        return False
