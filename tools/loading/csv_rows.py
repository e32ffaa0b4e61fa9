"""CSV as people and spreadsheets save it. The header decides the delimiter and the columns, never the data."""

from __future__ import annotations

import csv
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from shardkv.tools.common.json_rows import from_base64
from shardkv.tools.loading.rows import BLANK, LINE_CHARACTERS, InputRow
from shardkv.user_files import BadLine, BadText, without_secrets

DELIMITERS = ",;\t|"
HEADER_LINES = 20
"""The header must be among this many lines."""


class Columns(NamedTuple):
    """The names of the key column and the value column."""

    key: str = "key"
    value: str = "value"


class _Header(NamedTuple):
    line: int
    delimiter: str
    is_spaced: bool
    """A space follows each delimiter, so it is no part of the data."""
    names: list[str]

    def column(self, name: str) -> int | None:
        """The position of the column with this name, plain or in base64."""
        found = [at for at, own in enumerate(self.names) if own in _spellings(name)]
        if len(found) > 1:
            raise BadText(f"line {self.line}: the header has {len(found)} columns for {name!r}")
        return found[0] if found else None


def csv_rows(lines: Iterator[str], first: int, columns: Columns, note: Callable[[str], None]) -> Iterator[InputRow]:
    """The rows below the header. `lines` have their ends, and begin at line `first`. Raises `BadText`."""
    csv.field_size_limit(LINE_CHARACTERS)
    header = _find_header(lines, first, columns, note)
    used = key_at, value_at, expiry_at = [header.column(name) for name in (*columns, "expires_ms")]
    assert key_at is not None and value_at is not None
    if ignored := [name for at, name in enumerate(header.names) if name and at not in used]:
        note(f"these columns are not loaded: {without_secrets(', '.join(ignored)):.200}")
    key_name, value_name, width = header.names[key_at], header.names[value_at], len(header.names)
    to_key, to_value = _decoder(key_name), _decoder(value_name)
    reader = csv.reader(lines, delimiter=header.delimiter, skipinitialspace=header.is_spaced, strict=True)
    line = below = header.line + 1
    has_warned = False
    try:
        for cells in reader:
            if (len(cells) == width and cells[key_at].strip()) or _has_data(cells, header, key_at):
                key, value = cells[key_at], cells[value_at]
                if key != key.strip() or key[0] == "\ufeff":
                    raise BadText("the key begins or ends with white space: remove it, or use JSON Lines to keep it")
                if key.lower() == key_name and _name(value) == value_name:
                    raise BadText("the header is repeated: remove this line")
                last = header.line + reader.line_num
                if last > line and not has_warned and (has_warned := _may_hide_rows(cells, header)):
                    note(f"lines {line} to {last} are read as one row: check that its quotes are intended")
                yield line, to_key(key), to_value(value), None if expiry_at is None else _expiry(cells[expiry_at])
            line = below + reader.line_num
    except csv.Error as error:
        raise BadText(f'line {line}: unbalanced quotes ({error}); inside a quoted field, write " as ""') from None
    except BadLine:  # it is from `lines`, which reads ahead
        raise
    except BadText as error:
        raise BadText(f"line {line}: {error}") from None


def _has_data(cells: list[str], header: _Header, key_at: int) -> bool:
    """False for an empty row. Raises `BadText` if the cells do not fit the header."""
    width = len(header.names)
    if not "".join(cells).strip(BLANK):
        return False
    if len(cells) < width:
        raise BadText(f"the row has only {len(cells)} of the header's {width} fields")
    if "".join(cells[width:]).strip():
        raise BadText(
            f"{len(cells)} fields, but the header has {width}: quote a field that contains {header.delimiter!r}"
        )
    if not cells[key_at].strip():
        raise BadText("the key is empty")
    return True


def _may_hide_rows(cells: list[str], header: _Header) -> bool:
    """Two stray quotes in a column, such as ditto marks, make one field of everything between them."""
    return any(
        (breaks := cell.count("\n") or cell.count("\r"))
        and cell.count(header.delimiter) >= breaks * (len(header.names) - 1)
        for cell in cells
    )


def _decoder(name: str) -> Callable[[str], bytes]:
    return (lambda text: from_base64(name, text)) if name.endswith("_base64") else str.encode


def _expiry(cell: str) -> int | None:
    try:
        return int(cell.removesuffix(".0")) if cell.strip() else None
    except ValueError:
        raise BadText(f"expires_ms must be a whole number of milliseconds since 1970, not {cell!r:.24}") from None


def _name(cell: str) -> str:
    return cell.strip().lower()


def _spellings(name: str) -> tuple[str, str]:
    return _name(name), f"{_name(name)}_base64"


def _cells(line: str, delimiter: str) -> list[str]:
    """The fields of one line, without the empty ones at its end."""
    cells: list[str] = []
    with suppress(csv.Error):
        cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])
    while cells and not cells[-1].strip():
        cells.pop()
    return cells


def _find_header(lines: Iterator[str], first: int, columns: Columns, note: Callable[[str], None]) -> _Header:
    above: list[str] = []
    for number, line in enumerate(islice(lines, HEADER_LINES), first):
        for delimiter in DELIMITERS:
            names = [*map(_name, _cells(line, delimiter))]
            if all(set(_spellings(name)) & set(names) for name in columns):
                _check_titles(above, first, delimiter, note)
                spaces = sum(unquoted.count(f"{delimiter} ") for unquoted in line.split('"')[::2])
                return _Header(number, delimiter, spaces >= max(len(names) - 1, 1), names)
        above.append(line)
    raise BadText(
        f"line {first} is neither a JSON object nor a CSV header with the columns {columns.key!r} and {columns.value!r}: "
        "add a header, or name the columns with --key-column and --value-column"
    )


def _check_titles(above: list[str], first: int, delimiter: str, note: Callable[[str], None]) -> None:
    """A title is one cell. More may be data: sorting a sheet can move its header down."""
    for number, line in enumerate(above, first):
        filled = sum(bool(cell.strip()) for cell in _cells(line, delimiter))
        if filled > 1:
            raise BadText(
                f"line {number} may be data, but the header is in line {first + len(above)}: move or remove it"
            )
        if filled and not line.startswith("sep="):  # Excel's hint
            note(f"line {number} is above the header, and is not loaded")
