"""The messages from the reader process to its client: lines of JSON, and the values that they stand for.

Running peers of other releases write and read these lines too. So a key keeps its name, and a new field has a default.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, is_dataclass
from functools import cache
from types import UnionType
from typing import Any, Union, cast, get_args, get_origin, get_type_hints

from shardkv.tools.inspect.stopped_peer_guard import check_still_stopped
from shardkv.tools.inspect.text.formatting import Row

EXIT_DAMAGED, EXIT_QUERY_REFUSED, EXIT_NOTHING_TO_READ = 1, 2, 3
"""The exit codes in an error line: the disk's contents are damaged, the query is not allowed, there is nothing to
read."""
MAX_UNREADABLE_ENTRIES_IN_ROW = 10_000
"""The number of consecutive unreadable entries after which the rest of a log counts as unreadable."""


def encode_line(value: Row) -> str:
    """Encode one object of an answer as a line."""
    return json.dumps(value, separators=(",", ":")) + "\n"


def write_json_line(value: Row, *, checked: bool = False) -> None:
    """Write `value` to standard output as one line of an answer. First raise `PeerStarted` if a stopped peer has
    started while it was read, unless the caller has already `checked` that."""
    if not checked:
        check_still_stopped()
    print(encode_line(value), end="", file=sys.stdout, flush=True)


def write_error(text: str, code: int, **details: Any) -> int:
    """Write the error line that ends an answer, with the message `text` and the exit `code`. Return `code`."""
    write_json_line({"error": text, "exit": code, **details}, checked=True)
    return code


def from_json[T](kind: type[T], value: Any) -> T:
    """Build a dataclass or a named tuple from its JSON, by its annotations. Keys that it does not know are left out."""
    return cast(T, _decoder_for(cast(Any, kind))(value))


@cache
def _decoder_for(kind: Any) -> Callable[[Any], Any]:
    """Return the function that builds a value of the type `kind` from its JSON."""
    origin, parts = get_origin(kind), get_args(kind)
    # `_fields` marks a named tuple.
    if is_dataclass(kind) or hasattr(kind, "_fields"):
        makers = {name: _decoder_for(hint) for name, hint in get_type_hints(kind).items()}
        make: Any = kind

        def from_row(row: Any) -> Any:
            if type(row) is not dict:  # JSON turns a named tuple into a list
                return make(*row)
            return make(**{name: makers[name](value) for name, value in row.items() if name in makers})

        return from_row
    if origin in (Union, UnionType):
        # A union is taken for `X | None`.
        return lambda value: None if value is None else _decoder_for(parts[0])(value)
    if origin is Mapping:  # as rows, each with the key first
        # A value is the rest of its row: several fields, or one item alone.
        return lambda rows: {key: _decoder_for(parts[1])(rest if rest[1:] else rest[0]) for key, *rest in rows}
    if origin is tuple and parts[-1] is ...:
        return lambda items: tuple(map(_decoder_for(parts[0]), items))
    # JSON has only lists for these two. All other values need no conversion.
    return origin if origin in (tuple, frozenset) else lambda value: value


# --- what a log says (`disk.entry_events`) ----------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class EntryEvent:
    """The base class of the events that a log entry records, such as an election or a shard move. `time_ms` is 0 if the
    entry has no time."""

    index: int = 0
    term: int = 0
    time_ms: int = 0

    def as_row(self) -> Row:
        """Return the object from which `parse_entry_event` builds this event."""
        return {"type": _EVENT_NAMES_BY_TYPE[type(self)], **vars(self)}


@dataclass(frozen=True)
class Elected(EntryEvent):
    """The election of `leader`, as recorded by its first entry in the term. `boot` is the number of that peer's
    start."""

    leader: int
    boot: int


@dataclass(frozen=True)
class MembersChanged(EntryEvent):
    """A membership change. `voters` and `learners` are the new members, as [peer, incarnation]. `change` describes what
    is new, if that is known."""

    voters: list[list[int]]
    learners: list[list[int]]
    level: int = 1
    change: str = field(default="", repr=False)


@dataclass(frozen=True)
class MoveStepEvent(EntryEvent):
    """One step of a shard move in a group, as part of configuration change `num`. `step` is a name such as "freeze"
    (for group `gid`), "chunk", "install" (with `rows`), "delete", "keep" or "revoke"."""

    step: str
    shard: int
    num: int
    gid: int = 0
    rows: int | None = None


@dataclass(frozen=True)
class NewEpoch(EntryEvent):
    """A command by which rebuilt controllers have shown their `epoch` to a shard group."""

    epoch: int


@dataclass(frozen=True)
class RepairsRecorded(EntryEvent):
    """The controllers' list of rebuilds, recoveries and restores: [kind, number, text] for each. `after` has the
    number of the configuration before each one."""

    made: list[list[Any]]
    after: list[int]


@dataclass(frozen=True)
class TokensRecorded(EntryEvent):
    """The controllers' list of tokens: their `names`, by id in hex."""

    names: dict[str, str]


@dataclass(frozen=True)
class ConfigRecord(EntryEvent):
    """A configuration record of the controllers. `record` says which one: "next", "current" or "past".

    `client`, `seq`, `version` and `token` (the author, in hex) are those of the put that wrote it. `end_ms` is known
    only for a past configuration, and `why` only for one in a stored state.
    """

    num: int
    shards: list[int]
    groups: dict[str, list[str]]
    record: str = ""
    request: str = ""
    client: str | None = None
    seq: int | None = None
    version: int | None = None
    begun_ms: int = 0
    installs: list[int] = field(default_factory=list)
    cancelled: str = ""
    why: str = ""
    end_ms: int = 0
    token: str | None = None


_EVENT_TYPES_BY_NAME = {
    "noop": Elected,
    "members": MembersChanged,
    "move": MoveStepEvent,
    "epoch": NewEpoch,
    "repair": RepairsRecorded,
    "tokens": TokensRecorded,
    "config": ConfigRecord,
}
_EVENT_NAMES_BY_TYPE = {kind: name for name, kind in _EVENT_TYPES_BY_NAME.items()}


def parse_entry_event(row: Row) -> EntryEvent | None:
    """Build an event from its object. Return None for any other type of object, including one of a later release."""
    return from_json(_EVENT_TYPES_BY_NAME[row["type"]], row) if row["type"] in _EVENT_TYPES_BY_NAME else None
