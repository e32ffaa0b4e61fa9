"""The formatting of times, numbers, log positions and bytes, shared by the commands of `shardkv inspect` and its HTML
pages."""

from __future__ import annotations

import re
from codecs import utf_8_decode
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

from shardkv.number_lists import format_noun_with_numbers as format_noun_with_numbers
from shardkv.number_lists import format_ranges as format_ranges

Row = dict[str, Any]
"""One JSON object in the result of a query, as `--json` prints it."""
BROWSER_VALUE_MAX_BYTES = 1000
"""The number of bytes of a value that the log browser shows."""
CLIENT_ID_HEX_DIGITS = 16
"""How many hex digits a client's number has."""


def format_time(time_ms: int | None) -> str:
    """Format a wall time in UTC, to the millisecond; "-" if it is not known."""
    return f"{_format_epoch_seconds(time_ms // 1000)}.{time_ms % 1000:03}" if time_ms else "-"


@lru_cache(maxsize=1024)
def _format_epoch_seconds(second: int) -> str:
    try:
        return datetime.fromtimestamp(second, UTC).strftime("%Y-%m-%d %H:%M:%S")
    except ValueError, OverflowError, OSError:
        return f"{second} s"


def format_duration(ms: int | None) -> str:
    """Format a duration: "41 ms", "3.2 s", "24.0 h"; "?" if it is not known."""
    if ms is None:
        return "?"
    if abs(ms) >= 7_200_000:
        return f"{ms / 3_600_000:.1f} h"
    return f"{ms} ms" if abs(ms) < 1000 else f"{ms / 1000:.1f} s"


def format_position(at: tuple[int, int]) -> str:
    """Format a position in a log, as term:index."""
    return f"{at[0]}:{at[1]}"


def format_text_or_hex(data: bytes, longest: int = 64) -> str:
    """Show bytes as text if they are printable UTF-8, else in hex with 0x. Cut them after `longest` bytes."""
    head = data[:longest]
    try:
        text, _ = utf_8_decode(head, "strict", len(data) <= longest)  # leaves out a character that was cut in two
    except UnicodeDecodeError:
        text = "\n"
    if not text.isprintable():
        text = "0x" + head.hex()
    return text if len(data) <= longest else f"{text}... ({len(data)} bytes)"


def no_log_message(directory: str, cluster: bytes) -> str:
    """Return the message that explains why `directory` has no log: it is a kvsrv, or an embedded store if `cluster` is
    all zeros."""
    what = "belongs to a kvsrv" if any(cluster) else "is a folder of `shardkv.open`"
    return f"{directory} {what}, which has no log"


def is_text(data: bytes) -> bool:
    """Return whether `format_text_or_hex` shows these bytes as text."""
    return format_text_or_hex(data, len(data)).encode() == data


def escape_unprintable(text: str) -> str:
    """Escape the unprintable characters in `text`, so that text from a disk cannot send control sequences to the
    terminal."""
    if text.isprintable():
        return text
    return "".join(one if one.isprintable() else one.encode("unicode_escape").decode() for one in text)


_UNQUOTED_WORD_PATTERN = re.compile(r"[\w@%+:./{}#-]+")
_SHELL_ESCAPES = str.maketrans({"\n": "\\n", "\r": "\\r", "\t": "\\t", "\\": "\\\\", "'": "\\'"})


def quote_bytes(data: bytes, longest: int = 64) -> str:
    """Format a key or a value for use inside a sentence: like `format_text_or_hex`, but shell-quoted unless it is a
    single word.

    Text that looks like binary data in hex is quoted too, and text with line breaks or tabs is escaped, as in $'...'.
    """
    text = format_text_or_hex(data, longest)
    if text.startswith("0x") and (lines := _as_text_if_multiline(data, longest)):
        return "$'" + lines.translate(_SHELL_ESCAPES) + "'"
    # A value that was cut has a space, and finding that is much faster than the pattern.
    bare = (
        " " not in text
        and _UNQUOTED_WORD_PATTERN.fullmatch(text)
        and not (data.startswith(b"0x") and parse_displayed_key(data) != data)
    )
    return text if bare else "'" + text.replace("'", "'\\''") + "'"


def _as_text_if_multiline(data: bytes, longest: int) -> str:
    """Return the data as text, cut as by `format_text_or_hex`, if only line breaks and tabs make it unprintable.
    Otherwise return ""."""
    with suppress(UnicodeDecodeError):
        text, _ = utf_8_decode(data[:longest], "strict", len(data) <= longest)
        if not text.isprintable() and text.translate(_SHELL_ESCAPES).isprintable():
            return text if len(data) <= longest else f"{text}... ({len(data)} bytes)"
    return ""


def format_multiline(data: bytes, longest: int) -> str:
    """Show bytes like `format_text_or_hex`, but keep line breaks and tabs. Text that looks like binary data is in
    quotes."""
    text = format_text_or_hex(data, longest)
    if data.startswith(b"0x") and parse_displayed_key(data) != data:
        return f"'{text}'"
    return (text.startswith("0x") and _as_text_if_multiline(data, longest)) or text


def unhex_multiline_text(text: str, size: int) -> str:
    """Reformat `text`, the output of `format_text_or_hex` for a whole value of `size` bytes, so that a value with line
    breaks is shown as quoted text and not in hex."""
    return quote_bytes(bytes.fromhex(text[2:]), size) if text.startswith("0x") and len(text) == 2 + 2 * size else text


def parse_displayed_key(typed: bytes) -> bytes:
    """Return the binary key that `format_text_or_hex` would display as `typed` ("0x..."). If there is no such key,
    return `typed` unchanged."""
    if re.fullmatch(rb"0x(?:[0-9a-f]{2})+", typed):
        key = bytes.fromhex(typed[2:].decode())
        return key if format_text_or_hex(key, len(key)).encode() == typed else typed
    return typed
