"""Files and paths as people save and type them. Everything that reads a user's text file does so through this module,
and so does everything that writes a page or a report.

A file is UTF-8 or UTF-16, with or without a byte order mark, or UTF-32 with one. Its lines may end in LF, CRLF or CR.
Each reader names a limit, so that a wrong file, such as a disk image, is refused at once.

Clients, peers and commands all import this module, so it must stay cheap.
"""

from __future__ import annotations

import codecs
import io
import os
import re
import stat
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, BinaryIO, TextIO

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

_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # before UTF-16, whose mark is its beginning
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_CHUNK_BYTES = 1 << 16


def read_text(path: Path, limit: int) -> str:
    """Read the text of a file of at most `limit` bytes. Its lines end in LF. Raises `OSError` and `BadText`."""
    with path.open("rb") as stream:
        return "".join(_decoded_chunks(stream, limit))


def text_lines(stream: BinaryIO, limit: int, line_limit: int) -> Iterator[str]:
    """Yield the lines of a file or pipe of at most `limit` bytes, one by one, without their ends.

    A line has at most `line_limit` characters. Raises `OSError` and `BadText`."""
    begun: list[str] = []
    number, length = 1, 0
    for piece in _decoded_chunks(stream, limit):
        for place, part in enumerate(piece.split("\n")):
            if place:
                yield "".join(begun)
                begun, number, length = [], number + 1, 0
            begun.append(part)
            length += len(part)
            if length > line_limit:
                raise BadLine(f"line {number} is longer than {line_limit:,} characters")
    if length:
        yield "".join(begun)


def lines_with_endings(stream: BinaryIO, line_limit: int) -> Iterator[str]:
    """Yield lines as `text_lines` does, for data of any size in which a line break may be part of a value: each line
    keeps its own end."""
    rest, number = "", 1
    for piece in _decoded_chunks(stream, 1 << 63, translate=False):
        if lines := io.StringIO(piece, newline="").readlines():  # the decoder never divides a CRLF
            lines[0] = rest + lines[0]
            if len(lines[0]) > line_limit:
                raise BadLine(f"line {number} is longer than {line_limit:,} characters")
            rest = "" if lines[-1].endswith(("\n", "\r")) else lines.pop()
            number += len(lines)
            yield from lines
    if rest:
        yield rest


def _count_line_ends(text: str) -> int:
    return text.count("\n") + (text.count("\r") - text.count("\r\n") if "\r" in text else 0)


def _decoded_chunks(stream: BinaryIO, limit: int, *, translate: bool = True) -> Iterator[str]:
    too_large = BadText(f"larger than the limit of {_size_text(limit)} for such a file")
    if _file_size_or_zero(stream) > limit:
        raise too_large
    data = _read_chunk(stream)
    while 0 < len(data) < len(codecs.BOM_UTF32) and (more := _read_chunk(stream)):  # a pipe without a buffer
        data += more
    encoding = _encoding_of(data)
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)(), translate)
    size, line = 0, 1
    while True:
        if size + len(data) > limit:
            raise too_large
        try:
            piece = decoder.decode(data, final=not data)
        except UnicodeDecodeError as error:
            line += _count_line_ends(error.object[: error.start].decode(encoding, "replace"))
            raise BadLine(f"not {encoding[:6].upper()} text in line {line}: save it as UTF-8") from error
        if "\0" in piece:
            line += _count_line_ends(piece[: piece.index("\0")])
            raise BadLine(f"not text: line {line} has a zero byte")
        yield piece if size else piece.lstrip("\ufeff")
        if not data:
            return
        size, line = size + len(data), line + _count_line_ends(piece)
        data = _read_chunk(stream)


def _read_chunk(stream: BinaryIO) -> bytes:
    """Wait for the next bytes.

    The parent process may have left a pipe non-blocking. Then `read` returns None while it is empty."""
    data: bytes | None = stream.read(_CHUNK_BYTES)
    while data is None:
        import select  # rarely needed

        select.select([stream], [], [])
        data = stream.read(_CHUNK_BYTES)
    return data


def _file_size_or_zero(stream: BinaryIO) -> int:
    try:
        return os.fstat(stream.fileno()).st_size
    except OSError:  # it is in memory
        return 0


def _encoding_of(head: bytes) -> str:
    """Detect the encoding.

    Without a byte order mark, UTF-16 is recognized by the zero byte beside its first character: all our formats begin
    with ASCII.
    """
    for mark, encoding in _BYTE_ORDER_MARKS:
        if head.startswith(mark):
            return encoding
    if len(head) >= 2 and head[:2].count(0) == 1:
        return "utf-16-le" if head[0] else "utf-16-be"
    return "utf-8"


def _size_text(size: int) -> str:
    for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB")):
        if size % (1 << shift) == 0:
            return f"{size >> shift} {unit}"
    return f"{size} bytes"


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
