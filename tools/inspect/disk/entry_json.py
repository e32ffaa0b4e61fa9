"""Converts a log entry to the JSON object of `inspect log --json`, or to CBOR diagnostic notation."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from hashlib import blake2b
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple, get_args

from shardkv.config import shard_of
from shardkv.raftlog.codec import CodecError, loads, pack_membership
from shardkv.raftlog.machine import Operation, decode_operations
from shardkv.raftlog.types import Entry, EntryKind
from shardkv.tools.inspect.disk.entry_text import EntryFormatter
from shardkv.tools.inspect.disk.peer_directory import NothingToRead
from shardkv.tools.inspect.disk.readable_entries import decode_membership_entry, decode_noop_leader
from shardkv.tools.inspect.disk.token_names import mask_token_verifiers
from shardkv.tools.inspect.text.formatting import Row, escape_unprintable, format_text_or_hex, quote_bytes
from shardkv.wire.protocol import Command, KeyCommand, Put, Transact, decode_command, keys_of

ENTRY_KIND_NAMES = {kind: kind.name.lower() for kind in EntryKind}
TOKEN_ID_BYTES = 8
"""The length of a token's id. The words for other authors, such as "admin", are all shorter."""
COMMAND_NAMES = {kind: kind.__name__.lower() for kind in get_args(Command)}
CUSTOM_COMMAND_NAME = "custom"
"""The name of every command of a user's own state machine."""


@dataclass(frozen=True)
class DisplayStyle:
    """Options for displaying log entries.

    * `raw` shows an entry's data in hex, undecoded.
    * `in_hex` shows keys and values in full, in hex. With `exact`, that applies only to the JSON fields, not to the
      text.
    * `salt` (hex) replaces each key and value with a salted hash and its length. With `keep_keys`, the text keeps its
      keys.
    * `machine` is None for the built-in state machine. For a user's, it is the MODULE:CLASS that describes the commands,
      or "" to show their bytes.
    * `brief` leaves out tokens and the commands' fields, which a table does not show.
    * `shards` is the number of shards. Without it, the shard of a key is not shown.
    * `controller` says that the values are the controllers' configuration records.
    * `author` turns an operation's token into its author's name. For `members`, see `EntryFormatter`.
    """

    raw: bool = False
    in_hex: bool = False
    salt: str | None = None
    machine: str | None = None
    brief: bool = False
    exact: bool = False
    keep_keys: bool = False
    shards: int | None = None
    controller: bool = False
    author: Callable[[bytes | None], str] | None = None
    members: Callable[[Entry], str] | None = None

    @property
    def has_shards(self) -> bool:
        """Whether the commands are for shards. Those of the controllers and of a user's state machine are not."""
        return not self.controller and self.machine is None

    def make_formatter(self) -> EntryFormatter:
        """Create a new formatter for this style."""
        if self.salt is not None and self.keep_keys:
            return EntryFormatter(
                controller=self.controller, hide=partial(salted_hash_and_length, salt=self.salt), members=self.members
            )
        if self.salt is not None:
            return EntryFormatter(show=partial(salted_hash_and_length, salt=self.salt), members=self.members)
        show = bytes.hex if self.in_hex and not self.exact else None
        return EntryFormatter(controller=self.controller, show=show, members=self.members)


DEFAULT_STYLE = DisplayStyle()


class DecodedOperation(NamedTuple):
    """An operation with its decoded command. If decoding fails, `command` is None and `why` gives the reason."""

    operation: Operation
    command: Command | None
    why: str = ""


@lru_cache(maxsize=1)  # an entry is filtered, replayed and described in turn
def decode_entry_operations(entry: Entry, machine: str | None = None) -> Sequence[DecodedOperation]:
    """Decode the operations of a command entry. The commands of a user's `machine` (see `DisplayStyle`) stay undecoded,
    even if they look like ours. Raises `CodecError`."""
    operations = decode_operations(entry.data)
    return [decoded_operation(one) if machine is None else DecodedOperation(one, None) for one in operations]


def operations_of(entry: Entry, machine: str | None = None) -> Sequence[DecodedOperation]:
    """Return the operations of `entry`. An entry that is not a command has none, and neither has an undecodable one,
    whose clients got an error."""
    with suppress(CodecError):
        return decode_entry_operations(entry, machine) if entry.kind is EntryKind.COMMAND else []
    return []


def decoded_operation(operation: Operation) -> DecodedOperation:
    """Decode an operation's command, or note why that fails."""
    try:
        return DecodedOperation(operation, decode_command(operation.command))
    except CodecError as error:
        return DecodedOperation(operation, None, str(error))


def keys_in(command: Command | None) -> list[bytes]:
    """Return the keys that a command names, in order and each once."""
    if isinstance(command, Transact):
        parts = (*command.checks, *command.steps, *command.otherwise)
        # Without inner transactions, a large batch is much faster this way.
        return list(dict.fromkeys(keys_of(parts) if Transact in map(type, parts) else [part.key for part in parts]))
    return [command.key] if isinstance(command, KeyCommand) else []


def hide_token_verifiers(entry: Entry, style: DisplayStyle) -> Entry:
    """Return `entry` with the verifiers of access tokens masked. Only the controllers' command entries are changed."""
    if not style.controller:
        return entry
    data = entry.data
    for _, command, _ in operations_of(entry, style.machine):
        if isinstance(command, Put):
            data = data.replace(command.value, mask_token_verifiers(command.value))
    return entry._replace(data=data)


def common_entry_fields(entry: Entry) -> Row:
    """Return the fields that the JSON object of every entry has: index, term, kind, time_ms and bytes."""
    return {
        "index": entry.id.index,
        "term": entry.id.term,
        "kind": ENTRY_KIND_NAMES[entry.kind],
        "time_ms": entry.time_ms,
        "bytes": len(entry.data),
    }


def describe_entry(entry: Entry, style: DisplayStyle, formatter: EntryFormatter) -> Row:
    """Return the JSON object for `entry`. It has either a `text` or `operations` that each have one. In the raw style
    it has only `data` in hex instead."""
    entry = hide_token_verifiers(entry, style)
    row = common_entry_fields(entry)
    if style.raw:
        return {**row, "data": entry.data.hex()}
    try:
        match entry.kind:
            case EntryKind.COMMAND:
                row["operations"] = [
                    describe_operation(one, style, formatter) for one in decode_entry_operations(entry, style.machine)
                ]
                if row["operations"]:
                    return row
            case EntryKind.NOOP:
                row["leader"], row["boot"] = decode_noop_leader(entry)
            case EntryKind.MEMBERSHIP:
                row["voters"], row["learners"] = pack_membership(decode_membership_entry(entry))[:2]
                row["level"] = entry.level
    except CodecError as error:
        row["undecodable"] = "" if style.salt is not None else str(error)
    row["text"] = formatter.lines(entry)[0]
    return row


def describe_operation(one: DecodedOperation, style: DisplayStyle, formatter: EntryFormatter) -> Row:
    """Return an operation as an object.

    It has the client and sequence number of its session, if any, its command with its fields, and its `text`. From
    level 3 on it also has its `token`: an id in hex, or a word of `shardkv.raftlog.authors`. A brief style leaves out
    the fields and the token.
    """
    operation, command, why = one
    row: Row = {}
    # Client 0 stands for no session.
    if operation.client:
        row["client"] = f"{operation.client:016x}"
        row["seq"] = operation.seq
    if operation.token is not None and not style.brief:
        row["token"] = (
            operation.token.hex() if len(operation.token) == TOKEN_ID_BYTES else format_text_or_hex(operation.token)
        )
    if style.author is not None:
        row["by"] = style.author(operation.token)
    if style.machine is not None:
        return row | _describe_custom_command(operation.command, style)
    if command is None:
        # The reason may quote the command, so a redacted listing omits it.
        row |= {"command": "undecodable", "why": "" if style.salt is not None else why}
        return row | {
            "data": to_json_value(operation.command, style),
            "text": formatter.format_encoded(operation.command),
        }
    row["command"] = COMMAND_NAMES[type(command)]
    # All keys of a put, a delete or a transaction are in one shard.
    # Any other command has its shard as a field, or is for the whole group.
    if style.shards is not None and isinstance(command, KeyCommand):
        row["shard"] = shard_of(command.key, style.shards)
    if not style.brief:
        _add_command_fields(row, command, style)
        # The kind of a record gives away its key, which a redacted listing hides.
        if style.controller and isinstance(command, Put) and style.salt is None:
            row |= _record_fields(command)
    row["text"] = formatter.command(command)
    return row


def _describe_custom_command(data: bytes, style: DisplayStyle) -> Row:
    """Return {command, data, text} for a command of a user's state machine, which only that machine can decode."""
    row = {"command": CUSTOM_COMMAND_NAME, "data": to_json_value(data, style)}
    if style.machine:
        description = to_json_value(_load_custom_describer(style.machine)(data), style)
        return row | {"command": description, "text": escape_unprintable(str(description))}
    is_plain = style.salt is None and (style.exact or not style.in_hex)
    return row | {"text": f"{CUSTOM_COMMAND_NAME} command: {quote_bytes(data) if is_plain else row['data']}"}


def _record_fields(put: Put) -> Row:
    """Return {record, num}: the kind of the controllers' record that `put` writes, and the number of its change."""
    from shardkv.ctrler.record_table import decode_record  # which takes long to load

    with suppress(CodecError):
        if record := decode_record(put.key, put.value):
            return {"record": record.kind, "num": record.num}
    return {"record": None, "num": None}


def _add_command_fields(row: Row, command: Command, style: DisplayStyle) -> None:
    if isinstance(command, Transact):
        # `to_json_value` would turn these named tuples into lists, without their kinds and the names of their fields.
        row["checks"] = [_describe_txn_part(check, style) for check in command.checks]
        row["steps"] = [_describe_txn_part(step, style) for step in command.steps]
        row["otherwise"] = [_describe_txn_part(step, style) for step in command.otherwise]
        return
    for field, value in zip(command._fields, command, strict=True):
        # `to_json_value` would return None and numbers unchanged, so the call is saved.
        row[field] = value if value is None or type(value) is int else to_json_value(value, style)
    # A controller's value is a record in CBOR. Its fields say more than its bytes, unless those are wanted in hex or
    # must be hidden. A value that is not CBOR stays as it is.
    if style.controller and isinstance(command, Put) and not style.in_hex and style.salt is None:
        with suppress(CodecError):
            row["value"] = to_json_value(loads(command.value), style)


def _describe_txn_part(part: Any, style: DisplayStyle) -> Row:
    """Return the JSON object for a check or a step of a transaction, without its unset fields."""
    if isinstance(part, Transact):
        inside = zip(part._fields, part, strict=True)
        return {
            "do": "transact",
            **{name: [_describe_txn_part(one, style) for one in parts] for name, parts in inside if parts},
        }
    fields = {
        name: to_json_value(value, style) for name, value in zip(part._fields, part, strict=True) if value is not None
    }
    return {"do": type(part).__name__.removesuffix("Step").lower(), **fields}


@lru_cache
def _load_custom_describer(machine: str) -> Callable[[bytes], Any]:
    """Load the method "describe" of the state machine MODULE:CLASS.

    If it has none, commands are shown as bytes. The module may be in the current directory. Raises `NothingToRead`.
    """
    module, _, name = machine.partition(":")
    sys.path.insert(0, str(Path.cwd()))
    try:
        made = getattr(import_module(module), name)()
    # An empty MODULE gives a `ValueError`, and a CLASS that needs arguments a `TypeError`.
    except (ImportError, AttributeError, ValueError, TypeError) as error:
        raise NothingToRead(f"--machine {machine}: {error}") from error
    finally:
        sys.path.pop(0)
    found: Callable[[bytes], Any] = getattr(made, "describe", bytes)
    return found


def to_json_value(value: Any, style: DisplayStyle = DEFAULT_STYLE) -> Any:
    """Convert a value for JSON: bytes become text and stay whole, also inside lists and maps."""
    if type(value) is bytes:
        if style.salt is not None:
            return salted_hash_and_length(value, style.salt)
        return value.hex() if style.in_hex else format_text_or_hex(value, len(value))
    if isinstance(value, tuple | list):
        return [to_json_value(item, style) for item in value]
    if isinstance(value, dict):
        return {str(to_json_value(key, style)): to_json_value(item, style) for key, item in value.items()}
    return value


def salted_hash_and_length(data: bytes, salt: str) -> str:
    """Return a short salted hash of the data, and its length."""
    return f"#{blake2b(data, key=bytes.fromhex(salt), digest_size=5).hexdigest()} ({len(data)} bytes)"


def cbor_diagnostic(entry: Entry, *, in_hex: bool = False) -> str:
    """Format the stored record in the diagnostic notation of CBOR (RFC 8610, appendix G).

    Items that are encoded in byte strings are shown as <<items>>. Byte strings of printable ASCII are shown as 'text'
    unless `in_hex`.
    """
    head = ", ".join(map(str, (entry.id.term, entry.id.index, int(entry.kind), entry.level, entry.time_ms)))
    try:
        if entry.kind is not EntryKind.COMMAND:
            return f"[{head}, <<{_format_cbor_item(loads(entry.data), in_hex)}>>]"
        operations = ", ".join(
            f"[{', '.join(map(str, op[:4]))}, {_format_embedded_cbor(op.command, in_hex)}"
            + ("]" if op.token is None else f", {_format_cbor_item(op.token, in_hex)}]")
            for op in decode_operations(entry.data)
        )
        return f"[{head}, <<[{operations}]>>]"
    except CodecError:
        return f"[{head}, {_format_cbor_item(entry.data, in_hex=True)}]"


def _format_embedded_cbor(data: bytes, in_hex: bool) -> str:
    try:
        return f"<<{_format_cbor_item(loads(data), in_hex)}>>"
    except CodecError:
        return _format_cbor_item(data, in_hex=True)


def _format_cbor_item(value: Any, in_hex: bool) -> str:
    """Format a decoded value in the diagnostic notation."""
    match value:
        case bytes():
            is_text = not in_hex and value.isascii() and (text := value.decode()).isprintable()
            needs_no_escapes = is_text and "'" not in text and "\\" not in text
            return f"'{text}'" if needs_no_escapes else f"h'{value.hex()}'"
        case list():
            return f"[{', '.join([_format_cbor_item(item, in_hex) for item in value])}]"
        case dict():
            pairs = (f"{_format_cbor_item(k, in_hex)}: {_format_cbor_item(v, in_hex)}" for k, v in value.items())
            return f"{{{', '.join(pairs)}}}"
    # The notation writes numbers, text, booleans and null as JSON does.
    return json.dumps(value)
