"""Files and paths as people save and type them. Everything that reads a user's text file does so through this module,
and so does everything that writes a page or a report.

A file is UTF-8, with or without a byte order mark, unless the user names its encoding. Its lines may end in LF, CRLF or
CR. Each reader names a limit, so that a wrong file, such as a disk image, is refused at once.

Clients, peers and commands all import this module, so it must stay cheap.
"""

from __future__ import annotations

import codecs
import io
import os
import re
import stat
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any, TextIO

from shardkv.raftlog.net.access import REDACTED_TOKEN

MAX_TOML_FILE_BYTES = 4 << 20
MAX_TOML_NESTING = 16
"""The deepest nesting of lists and tables in a TOML file, and the most parts of a dotted key."""
MAX_TOKEN_FILE_BYTES = 4 << 10


class BadText(ValueError):
    """The contents of a file cannot be used. The message does not name the file."""


class BadLine(BadText):
    """A `BadText` whose message names the line."""


# --- text ------------------------------------------------------------------------------------------------------------


def read_text(path: Path, limit: int) -> str:
    """Read the text of a file of at most `limit` bytes. Its lines end in LF. Raises `OSError` and `BadText`."""
    with path.open("rb") as stream:
        return "".join(text_lines(stream, limit, limit))


def text_lines(
    stream: IO[bytes],
    limit: int,
    line_limit: int,
    *,
    encoding: str = "UTF-8",
    newline: str | None = None,
    advice: str = "save it as UTF-8",
) -> Iterator[str]:
    """Yield the lines of a file or pipe of at most `limit` bytes, as they arrive. Raises `OSError` and `BadText`.

    A line has at most `line_limit` characters, including its end. That end is LF, or with `newline=""` the file's own.
    `advice` tells the user what to do about a file in another encoding.
    """
    number = 1
    try:
        with io.TextIOWrapper(_LimitedInput(stream, limit), encoding, newline=newline) as text:
            while line := text.readline(line_limit + 1):
                if "\0" in line:  # UTF-16 without a byte order mark is often valid UTF-8
                    raise BadLine(f"not {encoding} text: line {number} has a zero byte: {advice}")
                if len(line) > line_limit:
                    raise BadLine(f"line {number} is longer than {line_limit:,} characters")
                # In another encoding, the mark of UTF-8 and all text after it may well decode, to wrong characters.
                if number == 1 and not is_utf8(encoding) and line[:3].encode(encoding).startswith(codecs.BOM_UTF8):
                    raise BadLine(f"not {encoding} text: line 1 has the byte order mark of UTF-8: omit --encoding")
                # "utf-8", "utf-16-le" and "utf-16-be" keep their own byte order mark as a character.
                yield line if number > 1 else line.lstrip("\ufeff")
                number += 1
    except UnicodeError as error:
        if isinstance(error, UnicodeDecodeError):  # the decoder reads ahead
            with suppress(LookupError, UnicodeError):  # a few, such as unicode_escape, cannot be run again like this
                before = error.object[: error.start].decode(error.encoding, "replace")
                number += len(re.findall("\r\n?|\n", before))
        raise BadLine(f"not {encoding} text in line {number}: {advice}") from error


def is_utf8(encoding: str) -> bool:
    """Return whether `encoding` is one of Python's names for UTF-8. Raises `LookupError` if it is unknown."""
    return codecs.lookup(encoding).name in ("utf-8", "utf-8-sig")


def read_waiting(stream: IO[bytes], size: int) -> bytes:
    """Read at most `size` bytes. The result is empty only at the end of the input.

    The parent process may have left a pipe non-blocking. Then `read` returns None while it is empty."""
    data: bytes | None = stream.read(size)
    while data is None:
        import select  # rarely needed

        select.select([stream], [], [])
        data = stream.read(size)
    return data


class _LimitedInput(io.BufferedIOBase):
    """A view of `stream` for `TextIOWrapper`, which knows no limit, cannot wait for a non-blocking pipe, and closes
    what it has read."""

    name = "input"

    def __init__(self, stream: IO[bytes], limit: int) -> None:
        self._stream, self._limit, self._size = stream, limit, 0
        with suppress(OSError):  # it is in memory
            self._check(os.fstat(stream.fileno()).st_size)

    def readable(self) -> bool:
        return True

    def read1(self, size: int = -1, /) -> bytes:
        data = read_waiting(self._stream, size)
        self._size += len(data)
        self._check(self._size)
        return data

    def _check(self, size: int) -> None:
        if size > self._limit:
            raise BadText(f"larger than the limit of {size_text(self._limit)} for such a file")


def size_text(size: int) -> str:
    """Format a number of bytes exactly, in the largest unit that divides it: "16 B", "64 KiB"."""
    for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB")):
        if size and size % (1 << shift) == 0:
            return f"{size >> shift} {unit}"
    return f"{size} B"


def open_private(path: Path) -> TextIO:
    """Open a page or a report for writing, and truncate it. It may show keys and values, so a file gets mode 0600
    before the first byte is written. A terminal or a pipe stays as it is. Raises `OSError`."""
    return open(path, "w", encoding="utf-8", errors="backslashreplace", opener=_private_opener)


def write_private(path: Path, text: str) -> None:
    """Write a whole file with `open_private`."""
    with open_private(path) as file:
        file.write(text)


def _private_opener(path: str, flags: int) -> int:
    with ExitStack() as undo:
        handle = os.open(path, flags & ~os.O_TRUNC, 0o600)
        undo.callback(os.close, handle)
        found = os.fstat(handle)
        if stat.S_ISREG(found.st_mode):
            try:
                os.fchmod(handle, 0o600)
            except OSError as error:
                if found.st_uid != os.geteuid():  # otherwise its file system has no modes
                    raise OSError(error.errno, "it belongs to another user, who could read it", path) from error
            os.ftruncate(handle, 0)
        undo.pop_all()
    return handle


# --- TOML ------------------------------------------------------------------------------------------------------------

# Strings and comments, which may lack their end, and the signs that nest or end a key.
_TOML_TOKEN_PATTERN = (
    r'(?s)"""(?:\\.|[^\\])*?(?:"{3,5}|\\?\Z)|"(?:\\.|[^"\\\n])*+"?'
    r"|'{3}.*?(?:'{3,5}|\Z)|'[^'\n]*'?"
    r"|#[^\n]*|[][{}.,=\n]"
)


def read_toml(path: Path) -> dict[str, Any]:
    """Read the values in a TOML file. Raises `OSError` and `BadText`."""
    return parse_toml(read_text(path, MAX_TOML_FILE_BYTES))


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML that is nested at most `MAX_TOML_NESTING` deep. Raises `BadText`."""
    import tomllib

    # The parser recurses for each bracket, and its time grows with the square of a key's parts.
    depth = dots = 0
    for found in re.finditer(_TOML_TOKEN_PATTERN, text):
        sign = found[0][0]
        depth = max(0, depth + (sign in "[{") - (sign in "]}"))
        dots = 0 if sign in ",=\n" else dots + (sign == ".")
        if depth > MAX_TOML_NESTING or dots >= MAX_TOML_NESTING:
            line = text.count("\n", 0, found.start()) + 1
            raise BadLine(f"line {line} is nested deeper than the limit of {MAX_TOML_NESTING}")
    try:
        return tomllib.loads(text)
    except ValueError as error:  # also for a number with thousands of digits
        raise BadText(f"not TOML: {without_secrets(str(error))}{_copy_paste_error_hint(text, str(error))}") from None


def without_secrets(text: str) -> str:
    """Return `text` from a user's file with possible secrets redacted, for use in a message.

    People paste secrets anywhere, and messages go to logs. So each word that may be a part of a token (hex digits) or
    of a private key (base64) is replaced. Sizes and IPv6 addresses stay.
    """

    def checked(word: re.Match[str]) -> str:
        if word[0].isdecimal() and len(word[0]) <= 14:
            return word[0]
        is_base64 = len(word[0]) >= 24 and word[0].lower() != word[0] != word[0].upper()
        return (
            REDACTED_TOKEN
            if is_base64 or REDACTED_TOKEN in word[0] or re.search("(?i)[0-9a-f]{8}", word[0])
            else word[0]
        )

    in_groups = r"(?i)\b[0-9a-f]{2,}(?:(?:[ :_-][0-9a-f]{2,}){9,}|(?:[ _-][0-9a-f]{2,}){5,})"
    # What is left beside hidden digits may be the rest of a token with a typing error.
    return re.sub(rf"(?:[\w+/]|{re.escape(REDACTED_TOKEN)})+", checked, re.sub(in_groups, REDACTED_TOKEN, text))


def _copy_paste_error_hint(text: str, message: str) -> str:
    """Return a hint if the line that the parser names was copied from a page, or has a word processor's quotes and
    spaces."""
    at = re.search(r"at line (\d+)", message)  # tidy: tomllib's words
    line = text.split("\n")[int(at[1]) - 1] if at else ""
    if line.lstrip().startswith("```"):
        return "; remove the lines with ```, which are Markdown"
    odd = re.search("[\u00a0\u200b\ufeff\u2018-\u201f]", line)
    if odd is None:
        return ""
    from unicodedata import name

    return f"; this line has a {name(odd[0]).lower()}: type plain quotes and spaces"


# --- paths -----------------------------------------------------------------------------------------------------------


def expand_user_path(given: str | os.PathLike[str], base: Path = Path()) -> Path:
    """Return the path that somebody has typed, relative to `base`. `~` is the home directory, as in a shell.

    Earlier releases made a folder with the name `~` instead, and what they have stored there is still found. Raises
    `ValueError` if both places exist."""
    text = os.fspath(given)
    if "\0" in text:
        raise ValueError(f"{text!r:.80} is no path: it has a zero byte")
    literal = base / text
    home = base / os.path.expanduser(text)  # noqa: PTH111  # `Path` drops the "./" of "./~", and raises for "~nobody"
    if home == literal or not os.path.lexists(literal) or text.rstrip("/") == "~":
        return home
    if os.path.lexists(home):
        raise ValueError(f"{text} may be {home} or {literal.absolute()}, and both exist: write the whole path")
    return literal.absolute()
