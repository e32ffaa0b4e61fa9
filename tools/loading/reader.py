"""The reader of the input of `shardkv load`, which is JSON Lines or CSV. The format is detected from the first line
that is not blank, so a pipe needs no option."""

from __future__ import annotations

import codecs
import sys
from collections.abc import Iterator
from itertools import chain
from typing import BinaryIO

from shardkv.tools.common.json_rows import parse_row
from shardkv.tools.loading.csv_rows import KeyValueColumnNames, csv_rows
from shardkv.tools.loading.rows import BLANK_CHARACTERS, MAX_LINE_CHARS, InputRow, InputWarnings, validate_and_batch
from shardkv.user_files import BadText, is_utf8, text_lines

_ENCODING_ADVICE = (
    "unpack it if it is compressed, and save it as UTF-8 or name its encoding, such as --encoding windows-1252 for "
    "Excel's CSV, --encoding utf-16 --quoting csv for Excel's Unicode text, or --encoding utf-16 for other UTF-16"
)


def read_batches(
    stream: BinaryIO,
    columns: KeyValueColumnNames,
    notes: InputWarnings,
    quoting: str | None = None,
    encoding: str | None = None,
) -> Iterator[list[InputRow]]:
    """Parse `stream` as JSON Lines or CSV, and yield its rows in batches.

    Warnings about dropped data are added to `notes`. Raises `BadText`, which names the line, and
    `OSError`.
    """
    encoding = encoding or "UTF-8"
    advice = _encoding_advice(encoding)
    lines = text_lines(stream, sys.maxsize, MAX_LINE_CHARS, encoding=encoding, newline="", advice=advice)
    number, first = next(((at, line) for at, line in enumerate(lines, 1) if not _is_blank_line(line)), (0, ""))
    if not first:
        return
    lines, sign = chain([first], lines), first.lstrip(BLANK_CHARACTERS)[0]
    if first.startswith("```"):
        raise BadText(f"line {number}: remove the lines with ```, which are Markdown")
    if sign == "[":
        raise BadText(f"line {number}: a JSON array, not one object per line: convert it with `jq -c '.[]'`")
    if sign == "{" and (quoting or columns != KeyValueColumnNames()):
        raise BadText(f"line {number}: this is JSON, and --key-column, --value-column and --quoting are only for CSV")
    if sign == "{":
        yield from validate_and_batch(_json_rows(lines, number))
    else:
        lines = _warn_if_truncated(lines, number, not stream.seekable(), notes)
        yield from validate_and_batch(csv_rows(lines, number, columns, quoting, notes))


def _encoding_advice(encoding: str) -> str:
    """Return what to do about input that is not in `encoding`."""
    if is_utf8(encoding):
        return _ENCODING_ADVICE
    if codecs.lookup(encoding).name == "utf-16":
        return "check --encoding (UTF-16 without a byte order mark is utf-16-le or utf-16-be)"
    return "check --encoding"


def _warn_if_truncated(lines: Iterator[str], first: int, is_pipe: bool, notes: InputWarnings) -> Iterator[str]:
    """Yield `lines`, without a final Ctrl-Z. Warn if piped input ends without a line break, because a CSV row that is
    cut off still parses.

    That is not an error, because some spreadsheets omit the last line break.
    """
    for number, line in enumerate(lines, first):
        if line[-1] in "\r\n":
            yield line
        else:
            if is_pipe and not _is_blank_line(line):
                notes.add(number, "the input ends without a line break: check that its last row is complete")
            if line[-1] == "\x1a" and not _is_blank_line(line):
                notes.add(number, "the Ctrl-Z at the end is dropped: to keep it, add a line break")
            yield line.removesuffix("\x1a")


def _is_blank_line(line: str) -> bool:
    return not line.strip(BLANK_CHARACTERS)


def _json_rows(lines: Iterator[str], first: int) -> Iterator[InputRow]:
    for number, line in enumerate(lines, first):
        if line := line.strip(BLANK_CHARACTERS):
            try:
                key, value, expires_ms, condition = parse_row(line)
            except BadText as error:
                raise BadText(f"line {number}: {error}") from None
            yield number, key, value, expires_ms, condition
