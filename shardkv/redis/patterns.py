"""The patterns of KEYS and SCAN."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any

import trio

from shardkv.redis.actions import (
    RedisError,
)

MAX_PATTERN_BYTES = 1024
"""The longest pattern. Parsing a much longer one would stall the peer."""
MATCH_WORK_PER_YIELD = 200_000
"""The amount of matching after which other tasks may run, measured as bytes of keys times bytes of the pattern. It
takes at most about 1 ms."""
_GLOB_METACHARACTER = re.compile(rb"[*?\[\\]")
_GLOB_TOKEN = re.compile(rb"\*+|\?|\[(\^?(?:\\.|[^\]]-.|[^\]])*)\]?|\\?(.)", re.DOTALL)


def compile_glob(pattern: bytes) -> tuple[bytes, Callable[[bytes], Any]]:
    """Compile a Redis glob pattern. Returns the literal prefix of all matching keys, and a function that tests a key
    with that prefix.

    Patterns have `*`, `?`, `[abc]`, `[^abc]`, `[a-z]`, and a backslash before a character that stands for itself.
    """
    if len(pattern) > MAX_PATTERN_BYTES:
        raise RedisError(f"ERR a pattern has at most {MAX_PATTERN_BYTES} bytes")
    special = _GLOB_METACHARACTER.search(pattern)
    prefix = pattern if special is None else pattern[: special.start()]
    if pattern == prefix + b"*":
        return prefix, lambda key: True
    first, *after_stars = _regexes_between_stars(pattern)
    expression = first
    if after_stars:
        *middle, last = after_stars
        # After a star, the first place where a piece fits is as good as any later one. Without `?>` some patterns would
        # take forever.
        expression += b"".join(b"(?>.*?%b)" % piece for piece in middle) + b".*" + last
        expression = b"(?=.)" + expression  # in Redis, only a single star matches the empty key
    return prefix, re.compile(expression, re.DOTALL).fullmatch


def _regexes_between_stars(pattern: bytes) -> list[bytes]:
    """Split a pattern at its stars, and translate each piece into a regular expression."""
    pieces = [b""]
    for token in _GLOB_TOKEN.finditer(pattern):
        in_brackets, literal = token.groups()
        if token[0].startswith(b"*"):
            pieces.append(b"")
        elif token[0] == b"?":
            pieces[-1] += b"."
        elif literal is None:
            pieces[-1] += _character_class_regex(in_brackets)
        else:
            pieces[-1] += re.escape(literal)
    return pieces


async def matching_keys(keys: Iterable[bytes], matches: Callable[[bytes], Any], pattern_bytes: int) -> list[bytes]:
    """Return the keys that match. Other tasks run after each `MATCH_WORK_PER_YIELD`."""
    found = []
    work = 0
    for key in keys:
        if matches(key):
            found.append(key)
        work += len(key) * pattern_bytes
        if work >= MATCH_WORK_PER_YIELD:
            work = 0
            await trio.lowlevel.checkpoint()
    return found


def _character_class_regex(inside: bytes) -> bytes:
    """Translate the text `inside` a pattern's square brackets into a regular expression."""
    other = inside[:1] == b"^"
    ranges = b""
    for escaped, low, high in re.findall(rb"\\(.)|(.)(?:-(.))?", inside[other:], re.DOTALL):
        first, last = sorted(((escaped or low)[0], (escaped or high or low)[0]))
        ranges += b"\\x%02x-\\x%02x" % (first, last)
    if not ranges:
        return b"." if other else b"(?!)"
    return b"[^%b]" % ranges if other else b"[%b]" % ranges
