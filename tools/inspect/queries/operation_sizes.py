"""The size, the author and the written keys of a logged operation, for `inspect log --stats`."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from shardkv.tools.inspect.disk.entry_json import COMMAND_NAMES, CUSTOM_COMMAND_NAME, DecodedOperation, DisplayStyle
from shardkv.tools.inspect.text.formatting import Row
from shardkv.wire.protocol import Command, ExpiryStep, GetStep, KeyCommand, Step, Transact


def operation_sizes(one: DecodedOperation, style: DisplayStyle, wants: Callable[[bytes], bool]) -> Row:
    """Return {kind, by, bytes, writes} for the operation `one`: its kind of command, its author and its size.

    `writes` has [key in hex, size of key and value in bytes] for each write that the operation asks for, in either
    branch of a transaction, if `wants` accepts the key.
    """
    operation, command, _ = one
    has_keys = isinstance(command, KeyCommand) and not style.controller  # the controllers' records are not user keys
    writes = _written_key_sizes(command) if command is not None and has_keys else ()
    return {
        "kind": _command_kind(command, style),
        "by": style.author(operation.token) if style.author else "unknown",
        "bytes": len(operation.command),
        "writes": [[key.hex(), size] for key, size in writes if wants(key)],
    }


def _command_kind(command: Command | None, style: DisplayStyle) -> str:
    if command is None:
        return "undecodable" if style.machine is None else CUSTOM_COMMAND_NAME
    return "controller" if style.controller else COMMAND_NAMES[type(command)]


def _written_key_sizes(part: Command | Step) -> Iterator[tuple[bytes, int]]:
    if isinstance(part, Transact):
        for step in (*part.steps, *part.otherwise):
            yield from _written_key_sizes(step)
    elif not isinstance(part, (GetStep, ExpiryStep)):
        key, *values = (field for field in part if isinstance(field, bytes))
        yield key, len(key) + sum(map(len, values))
