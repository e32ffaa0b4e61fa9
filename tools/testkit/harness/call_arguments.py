"""Bounded copies of the arguments and answers of client calls, and their text.

**The rule**: a copy runs no code of the user's, so it consumes no iterator. An unknown type is kept by its name alone.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from itertools import islice
from typing import Any, NamedTuple

from shardkv.client.router import Routing
from shardkv.config import ShardConfig
from shardkv.tools.inspect.text.call_values import MAX_KEPT_BYTES, show_value
from shardkv.wire.replies import Versioned

MAX_SHOWN_ITEMS, MAX_KEPT_DEPTH = 4, 3
MAX_KEPT_ITEMS = 16
"""How many items of an outermost container are kept, for their keys. Of inner ones, only those that are shown are."""
_BRACKETS: dict[type, tuple[str, str]] = {list: ("[", "]"), tuple: ("(", ")"), set: ("{", "}"), frozenset: ("{", "}")}
_KEPT_WHOLE = (type(None), bool, float, timedelta, ShardConfig)


class _Text(NamedTuple):
    head: bytes
    size: int


class Items(NamedTuple):
    """The first `items` of a container of `size`, which is written between `opening` and `closing`."""

    opening: str
    items: list[Any]
    closing: str = ""
    size: int = 0
    separator: str = ", "


def bounded_copy(value: Any, depth: int = 0) -> Any:
    """Return a small copy of `value` for `show_copy`, which later changes of `value` do not affect."""
    kind = type(value)
    if kind is bytes or kind is bytearray:
        return _Text(bytes(value[:MAX_KEPT_BYTES]), len(value))
    if issubclass(kind, str):  # such as a StrEnum
        head = str.encode(str.__getitem__(value, slice(MAX_KEPT_BYTES)), errors="backslashreplace")
        return _Text(head, len(head) + max(str.__len__(value) - MAX_KEPT_BYTES, 0))
    if kind in _KEPT_WHOLE or (kind is int and value.bit_length() <= 128):
        return value
    if kind is Routing:
        return value.current
    if kind is Versioned:
        return Items("", [bounded_copy(value.value), value.version], separator=", version ")
    most = MAX_SHOWN_ITEMS if depth else MAX_KEPT_ITEMS
    is_our_tuple = issubclass(kind, tuple) and kind.__module__.startswith("shardkv.")  # such as a transaction's step
    if depth < MAX_KEPT_DEPTH and (kind in _BRACKETS or is_our_tuple):
        opening, closing = _BRACKETS.get(kind) or (f"{kind.__name__}(", ")")
        items = [bounded_copy(item, depth + 1) for item in islice(value, most)]
        return Items(opening, items, closing, len(value))
    if depth < MAX_KEPT_DEPTH and issubclass(kind, dict):
        pairs = islice(dict.items(value), most)
        items = [Items("", [bounded_copy(part, depth + 1) for part in pair], separator=": ") for pair in pairs]
        return Items("{", items, "}", dict.__len__(value))
    return Items(f"<{kind.__name__}>", [])


def show_copy(copy: Any, hide: Callable[[str], str]) -> str:
    """Return the text of a `bounded_copy`. `hide` removes the secrets from a text."""
    if isinstance(copy, _Text):
        return show_value(copy.head, copy.size, hide)
    if isinstance(copy, Items):
        items = [show_copy(item, hide) for item in copy.items[:MAX_SHOWN_ITEMS]]
        if copy.size > len(items):
            items.append(f"and {copy.size - len(items):,} more")
        return copy.opening + copy.separator.join(items) + copy.closing
    return f"configuration {copy.num}" if isinstance(copy, ShardConfig) else str(copy)


def keys_in_copy(copy: Any) -> list[bytes]:
    """Return the keys in the copy of a key, of a list of keys, steps or rows, or of a mapping by key. Return none
    if the copy lacks some, because a part would pass for the whole."""
    if isinstance(copy, _Text):
        copy = Items("", [copy])
    items = copy.items if isinstance(copy, Items) and len(copy.items) >= copy.size else []
    # A mapping's item, a transaction's step and a row begin with their key.
    firsts = (item.items[0] if isinstance(item, Items) and item.items else item for item in items)
    keys = [first for first in firsts if isinstance(first, _Text)]
    return [key.head for key in keys] if all(len(key.head) == key.size for key in keys) else []
