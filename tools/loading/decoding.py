"""The decoding of the input of `shardkv load` into lines, with helpful errors for compressed input or a wrong
encoding."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import BinaryIO, cast

from shardkv.tools.loading.rows import MAX_LINE_CHARS, InputWarnings
from shardkv.user_files import BadLine, lines_with_endings

_COMPRESSION_BY_MAGIC = {
    b"\x1f\x8b": "gzip",
    b"BZh": "bzip2",
    b"\xfd7zXZ": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"PK\3\4": "zip",
}
_BYTE_ORDER_MARKS = (b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")


class _SniffingStream:
    """A stream wrapper that remembers the first 8 bytes that it has read. With `as_latin`, it converts the data from
    Latin-1 to UTF-8, so that any bytes can be decoded and recovered later."""

    def __init__(self, stream: BinaryIO, as_latin: bool) -> None:
        self._stream, self._as_latin, self.fileno, self.head = stream, as_latin, stream.fileno, b""

    def read(self, size: int) -> bytes | None:
        if data := self._stream.read(size):
            self.head = (self.head + data[:8])[:8]
        if self._as_latin and (self.head.startswith(_BYTE_ORDER_MARKS) or 0 in self.head[:2]):
            raise BadLine("it begins like Unicode text: omit --encoding")
        return data.decode("latin-1").encode() if data and self._as_latin else data


def decoded_lines(stream: BinaryIO, encoding: str | None, notes: InputWarnings) -> Iterator[str]:
    """Yield the lines of `stream` as text, with their line endings. `encoding` must extend ASCII, and None means a
    Unicode encoding. Raises `BadLine` and `OSError`."""
    source = _SniffingStream(stream, encoding is not None)
    lines = lines_with_endings(cast(BinaryIO, source), MAX_LINE_CHARS)
    try:
        yield from lines if encoding is None else _redecode_lines(lines, encoding, notes)
    except BadLine as error:
        if name := next((name for mark, name in _COMPRESSION_BY_MAGIC.items() if source.head.startswith(mark)), ""):
            raise BadLine(f"it is compressed with {name}: unpack it, or save a spreadsheet as CSV") from None
        if isinstance(error.__cause__, UnicodeDecodeError) and error.__cause__.encoding == "utf-8":
            raise BadLine(f"{error}, or name its encoding, such as --encoding windows-1252 for Excel's CSV") from None
        raise


def _redecode_lines(lines: Iterator[str], encoding: str, notes: InputWarnings) -> Iterator[str]:
    for number, line in enumerate(lines, 1):
        data = line.encode("latin-1")
        try:
            text = data.decode(encoding)
        except UnicodeError:
            raise BadLine(f"not {encoding} text in line {number}: check --encoding") from None
        if not data.isascii() and "\ufffd" not in data.decode(errors="replace"):
            notes.add(number, f"read as {encoding}, but it looks like UTF-8: if it is, omit --encoding")
        elif re.search("[\x80-\x9f]", text):
            notes.add(number, f"read as {encoding}, it has control characters: for Excel, use --encoding windows-1252")
        yield text
