"""A parser for what Clojure prints: EDN, and the non-EDN forms that Jepsen's errors contain, such as `#"regex"` and
`#object[...]`. Libraries for EDN refuse those.

Keywords become text without the colon, vectors and lists become tuples. Tags and metadata are ignored.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from fractions import Fraction
from typing import Any

from shardkv.tools.testkit.history.history import MAX_NESTING_DEPTH, TOO_DEEP_MESSAGE, BadHistory, to_hashable

TOKEN_PATTERN = re.compile(
    r"""(?P<skip>[\s,]+|;[^\n]*)"""
    r"""|(?P<open>\#\{|\#::?[^\s{}]*\s*\{|[\[({])|(?P<close>[\])}])"""
    r"""|(?P<text>"(?:[^"\\]|\\.)*+")"""
    r"""|(?P<printed>\#"(?:[^"\\]|\\.)*+"|\#<[^\n]{0,1000}?>(?=[\s,\])}]|$))"""
    r"""|(?P<discard>\#_|\^)|(?P<tag>\#(?:[A-Za-z][\w./*+!?<>=$-]*|['=]))"""
    r"""|(?P<atom>\\(?:\w+|\S)|[^\s,;()\[\]{}"]+)""",
    re.DOTALL,
)
CLOSING_BRACKETS = {"(": ")", "[": "]", "{": "}"}
INTEGER_PATTERN, DECIMAL_PATTERN = re.compile(r"[+-]?\d+N?"), re.compile(r"[+-]?\d+(\.\d*)?([eE][+-]?\d+)?M?")
RATIO_PATTERN = re.compile(r"[+-]?\d+/[1-9]\d*")
LITERAL_VALUES = {"nil": None, "true": True, "false": False, "##Inf": float("inf"), "##-Inf": -float("inf")}
DISCARD_NEXT_VALUE = object()
"""The parser's marker for `#_` or `^`, which means that the next value is to be dropped."""


def read_edn(text: str) -> Iterator[Any]:
    """Yield each top-level value of the EDN `text`. Raises `BadHistory`, with the line number, if it is malformed."""
    place = 0
    outer: list[tuple[str, list[Any]]] = []  # of each open collection: its opening token, and the items before it
    items: list[Any] = []  # of the innermost open collection, or of the top level
    try:
        while place < len(text):
            token = TOKEN_PATTERN.match(text, place)
            if token is None:
                raise ValueError(f"no EDN: {text[place : place + 20]!r}")
            word = token[0]
            match token.lastgroup:
                case "open":
                    outer.append((word, items))
                    items = []
                    # This loop does not recurse, but `to_hashable` and the code that prints values do.
                    if len(outer) > MAX_NESTING_DEPTH:
                        raise ValueError(TOO_DEEP_MESSAGE)
                case "close":
                    # The bracket is the last character of an opening token such as `#{`.
                    if not outer or CLOSING_BRACKETS[outer[-1][0][-1]] != word:
                        raise ValueError(f"{word} closes nothing")
                    opened, before = outer.pop()
                    _append_unless_discarded(before, _build_collection(opened, items))
                    items = before
                case "discard":  # `#_` comments out the next value, and `^` makes it metadata
                    items.append(DISCARD_NEXT_VALUE)
                case "printed":  # not EDN, so it stays text
                    _append_unless_discarded(items, word)
                case "text" | "atom":
                    _append_unless_discarded(items, _parse_atom(word))
            place = token.end()
            # A `DISCARD_NEXT_VALUE` must stay until the value that it cancels has come.
            has_whole_value = not outer and items and items[-1] is not DISCARD_NEXT_VALUE
            if has_whole_value:
                yield from items
                items.clear()
        if outer:
            raise ValueError(f"{outer[-1][0][-1]} is not closed: is the file cut off?")
    except ValueError as error:
        raise BadHistory(f"line {text.count(chr(10), 0, place) + 1}: {error}") from error


def _append_unless_discarded(items: list[Any], value: Any) -> None:
    if items and items[-1] is DISCARD_NEXT_VALUE:
        items.pop()
    else:
        items.append(value)


def _build_collection(opened: str, items: list[Any]) -> Any:
    if opened == "#{":
        return frozenset(map(to_hashable, items))
    if opened[-1] != "{":
        return tuple(items)
    if len(items) % 2:
        raise ValueError("a map has a key without a value")
    keys = [to_hashable(key) for key in items[::2]]
    # Clojure prints {:db/code 1} as #:db{:code 1}. A key with a namespace of its own keeps that.
    if space := opened.strip("#:{ \t\r\n"):
        keys = [f"{space}/{key}" if isinstance(key, str) and "/" not in key else key for key in keys]
    return dict(zip(keys, items[1::2], strict=True))


def _parse_atom(word: str) -> Any:
    if word[0] == '"':
        # Unlike in JSON, a string may contain raw line breaks.
        return json.loads(word, strict=False)
    if word in LITERAL_VALUES:
        return LITERAL_VALUES[word]
    if INTEGER_PATTERN.fullmatch(word):
        return int(word.rstrip("N"))
    if DECIMAL_PATTERN.fullmatch(word):
        return float(word.rstrip("M"))
    if RATIO_PATTERN.fullmatch(word):
        return Fraction(word)
    # What is left is a character (\c), a keyword or a symbol.
    return word[1:] if word[0] == "\\" else word.lstrip(":")
