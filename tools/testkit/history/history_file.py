"""The reader of history files. A file's content decides its format, not its name."""

from __future__ import annotations

import gzip
import json
import re
import zlib
from collections.abc import Iterator
from io import SEEK_END, BytesIO
from typing import IO, Any, NamedTuple, cast

from shardkv.tools.testkit.history.edn import read_edn
from shardkv.tools.testkit.history.history import (
    MAX_NESTING_DEPTH,
    NOT_TOLD,
    STRICT_JSON_DECODER,
    TOO_DEEP_MESSAGE,
    BadHistory,
    Op,
    check_nesting_depth,
    format_value,
    parse_op,
)
from shardkv.tools.testkit.history.jepsen import EventConverter
from shardkv.tools.testkit.history.models import is_built_in_model
from shardkv.tools.testkit.history.search import Model
from shardkv.user_files import read_waiting, text_lines

MAX_HISTORY_BYTES = 1 << 30
"""The maximum size of a history file, both before and after decompression."""
TOO_LARGE_MESSAGE = "a history has at most 1 GiB: divide it by keys"
JEPSEN_TABLE_MESSAGE = "line 1: this is Jepsen's table for people: use the history.edn beside it"
GZIP_MAGIC = b"\x1f\x8b"
NO_HISTORY_START_PATTERN = re.compile(r"[\s,]*[^\s,\[{;#^(]")
JSON_START_PATTERN = re.compile(r'\s*(\[\s*)?\{\s*"')
EDN_START_PATTERN = re.compile(r"\s*([;#^(]|\[\s*[\]{#;^]|\{\s*[^\s\"}])")
JEPSEN_TABLE_PATTERN = re.compile(r".*\s:(invoke|ok|fail|info)\s+:")
JSON_VALUE_SEPARATOR_PATTERN = re.compile(r"[\s,]*")


class ParsedHistory(NamedTuple):
    """The operations read from a history file, and `notes` for the user about the parts of the file that are not
    checked."""

    ops: list[Op]
    notes: list[str]


def read_history_text(file: IO[bytes]) -> str:
    """Return the text of `file`, decompressing gzip if needed. Raises `BadHistory` if it is too large, `BadText` or
    `OSError`."""
    return _decode(_read_decompressed(file)).removesuffix("\n")


def _decode(data: bytes) -> str:
    return "".join(text_lines(BytesIO(data), MAX_HISTORY_BYTES, MAX_HISTORY_BYTES))


def _read_decompressed(file: IO[bytes]) -> bytes:
    if file.seekable():
        begin, size = file.tell(), file.seek(0, SEEK_END)
        file.seek(begin)
        if size - begin > MAX_HISTORY_BYTES:
            raise BadHistory(TOO_LARGE_MESSAGE)
    data = _read_limited(file)
    if not data.startswith(GZIP_MAGIC):
        return data
    try:
        return _read_limited(cast("IO[bytes]", gzip.GzipFile(fileobj=BytesIO(data))))
    except (EOFError, zlib.error) as error:
        raise OSError(f"it is packed with gzip, and cut off or damaged ({error})") from error


def _read_limited(file: IO[bytes]) -> bytes:
    parts: list[bytes] = []
    size = 0
    while part := read_waiting(file, 1 << 20):
        # A history may be one line of any length, so only its beginning can spare us the rest of an endless one.
        if len(parts) == 1 and not GZIP_MAGIC.startswith(parts[0][:2]):  # a pipe may yield a single byte
            _check_beginning(parts[0])
        parts.append(part)
        if (size := size + len(part)) > MAX_HISTORY_BYTES:
            raise BadHistory(TOO_LARGE_MESSAGE)
    return b"".join(parts)


def _check_beginning(head: bytes) -> None:
    """Raise `BadHistory` or `BadText` if no history can begin with `head`."""
    text = _decode(head.rstrip(bytes(range(128, 256))))  # it may end within a character
    if NO_HISTORY_START_PATTERN.match(text):
        is_table = JEPSEN_TABLE_PATTERN.match(text[:200])
        raise BadHistory(JEPSEN_TABLE_MESSAGE if is_table else "it begins neither like JSON nor like EDN")


def parse_history(text: str, model: Model, *, by_key: bool = False) -> ParsedHistory:
    """Parse `text` as a history for `model`, in shardkv's format or in Jepsen's (JSON or EDN). Raises `BadHistory`.

    With `by_key`, each value of a Jepsen event is a pair [KEY, VALUE].
    """
    # JSON is tested first, because `EDN_START_PATTERN` also matches an array of objects.
    if not JSON_START_PATTERN.match(text):
        if EDN_START_PATTERN.match(text):
            return _from_jepsen(EventConverter(read_edn(text), model, by_key=by_key), model)
        # A row of the table has its type near the start, and a file may be one huge line.
        if JEPSEN_TABLE_PATTERN.match(text[:200]):
            raise BadHistory(JEPSEN_TABLE_MESSAGE)
    # Text of no known format also comes here, and gets the error of the JSON decoder.
    rows = list(_parse_json_objects(text))
    first_row = rows[0][1] if rows else {}
    # Jepsen calls the operation "f". A row with "op" is ours, and a "type" in it is reported as an unknown field.
    is_jepsen_event = "type" in first_row and "op" not in first_row
    if is_jepsen_event:
        return _from_jepsen(EventConverter((row for _, row in rows), model, by_key=by_key), model)
    ops = []
    for place, row in rows:
        try:
            ops.append(_normalize_op(parse_op(row, model.ops), model))
        except ValueError as error:
            raise BadHistory(f"{place}: {error}") from error
    notes = ["--by-key is for histories of Jepsen: here the field key counts"] if by_key else []
    return ParsedHistory(ops, notes + _notes_on_unchecked_details(ops, model))


def _notes_on_unchecked_details(ops: list[Op], model: Model) -> list[str]:
    return [f"not checked: {words}" for words in dict.fromkeys(map(model._unchecked_detail, ops)) if words]


def _normalize_op(op: Op, model: Model) -> Op:
    # A user's model, even a subclass of a built-in one, may use the values and answers that are refused below.
    if not is_built_in_model(model):
        return op
    # A value hides no result if it repeats the answer, or is 0 or "" beside one: some programs write all fields of a
    # struct.
    if op.op in model._without_value and op.value not in (None, op.answer) and (op.value or op.answer is NOT_TOLD):
        raise BadHistory(f"a {op.op} takes no value, so that would not be checked: put what it returned into answer")
    return model._normalize_file_op(op)


def _from_jepsen(events: EventConverter, model: Model) -> ParsedHistory:
    notes = _notes_on_unchecked_details(events.ops, model)
    if events.left_out:
        notes.append(f"not checked: the :info events of {_format_first_names(events.left_out)}, which end no operation")
    if events.unused:
        notes.append(f"fields that were not looked at: {_format_first_names(events.unused)}")
    return ParsedHistory(events.ops, notes)


def _format_first_names(names: set[str]) -> str:
    return ", ".join(f"{format_value(name):.40}" for name in sorted(names)[:10]) + (
        " and more" if len(names) > 10 else ""
    )


def _parse_json_objects(text: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield `(location, object)` for each JSON object in `text`, where the location is a phrase such as "line 3".

    An object may take one line or several, or be an item of an array.
    """
    end = counted_until = 0
    line = 1
    # `JSON_VALUE_SEPARATOR_PATTERN` always matches, if only the empty text. Its test is for the type checker.
    while (space := JSON_VALUE_SEPARATOR_PATTERN.match(text, end)) and (begin := space.end()) < len(text):
        line += text.count("\n", counted_until, begin)
        counted_until = begin
        value, end = _decode_json_value_at(text, begin, line)
        is_array = isinstance(value, list)
        for number, row in enumerate(value if is_array else (value,), 1):
            where = f"item {number} of the array at line {line}" if is_array else f"line {line}"
            if not isinstance(row, dict):
                raise BadHistory(f"{where}: no JSON object")
            yield where, row


def _decode_json_value_at(text: str, begin: int, line: int) -> tuple[Any, int]:
    """Decode the value at offset `begin`, which is on `line`, and return it with its end. Raises `BadHistory`."""
    try:
        value, end = STRICT_JSON_DECODER.raw_decode(text, begin)
        # Counting brackets is cheaper than walking through each value.
        may_be_too_deep = text.count("[", begin, end) + text.count("{", begin, end) > MAX_NESTING_DEPTH
        if may_be_too_deep:
            check_nesting_depth(value)
    except json.JSONDecodeError as error:
        # If a line of JSON Lines is cut off, the decoder may notice only on the next one. So its line is used only
        # for an array or a pretty-printed object.
        may_span_lines = text.startswith(("[", "{\n"), begin)
        raise BadHistory(f"line {error.lineno if may_span_lines else line}: no JSON: {error.msg}") from error
    except RecursionError as error:
        raise BadHistory(f"line {line}: {TOO_DEEP_MESSAGE}") from error
    # Such as the `BadHistory` of `STRICT_JSON_DECODER` and `check_nesting_depth`, which names no line.
    except ValueError as error:
        raise BadHistory(f"line {line}: {error}") from error
    return value, end
