"""A parser for CSV as people, spreadsheets and databases write it. The delimiter and the columns are determined from
the header alone, never from the data. If only --quoting can decide what a row means, that row is an error."""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

from shardkv.tools.common.json_rows import from_base64
from shardkv.tools.loading.rows import BLANK_CHARACTERS, MAX_LINE_CHARS, InputRow, InputWarnings
from shardkv.user_files import BadLine, BadText, without_secrets

DELIMITERS = ",;\t|"
MAX_HEADER_SEARCH_LINES = 20
"""The number of lines, from the first that is not blank, in which the header is searched for."""

_BACKSLASH_ESCAPES = dict(zip("0bfnrtv\\\n" + DELIMITERS, "\0\b\f\n\r\t\v\\\n" + DELIMITERS, strict=True))
"""The backslash escapes of PostgreSQL and MySQL exports: the character after the backslash, mapped to its meaning. `N`,
for NULL, is handled separately."""
_EXPORT_ADVICE = (
    "--quoting none for sqlite3 without -csv or psql -A; --quoting backslash for mysql or PostgreSQL's COPY without CSV"
)
_QUOTING_ADVICE = f"use --quoting csv for a spreadsheet, pandas, sqlite3 -csv or psql --csv; {_EXPORT_ADVICE}"


class KeyValueColumnNames(NamedTuple):
    """The names of the key column and the value column."""

    key: str = "key"
    value: str = "value"


class _Header(NamedTuple):
    line: int
    delimiter: str
    is_spaced: bool
    """Whether a space follows each delimiter in the header. If so, such spaces are not treated as data, except with
    --quoting none or backslash."""
    names: list[str]
    text: str

    def column(self, name: str) -> int | None:
        """Return the index of the column `name` or `name`_base64, or None if there is none. Raises `BadText` if there
        are several."""
        found = [at for at, own in enumerate(self.names) if own in _column_spellings(name)]
        if len(found) > 1:
            raise BadText(f"line {self.line}: the header has {len(found)} columns for {name!r}")
        return found[0] if found else None


def csv_rows(
    lines: Iterator[str], first: int, columns: KeyValueColumnNames, quoting: str | None, notes: InputWarnings
) -> Iterator[InputRow]:
    """Find the header in `lines`, and yield the rows below it. `lines` include their line endings, and the first has
    the number `first`. Raises `BadText`."""
    csv.field_size_limit(MAX_LINE_CHARS)
    header = _find_header(lines, first, columns, quoting, notes)
    used = key_at, value_at, expiry_at = [header.column(name) for name in (*columns, "expires_ms")]
    assert key_at is not None and value_at is not None
    if ignored := [name for at, name in enumerate(header.names) if name and at not in used]:
        names = without_secrets(" ".join(", ".join(ignored).split()))
        notes.add(header.line, f"these columns are not loaded: {names:.200}; see --key-column and --value-column")
    key_name, value_name = header.names[key_at], header.names[value_at]
    to_key, to_value = (_cell_to_bytes_decoder(name, header.line, notes) for name in (key_name, value_name))
    table = _TableParser(header, quoting, key_at, value_at, notes)
    try:
        for cells in table.rows(lines):
            key, value = cells[key_at], cells[value_at]
            if key[0] == "\ufeff":
                raise BadText("the key begins with a byte order mark: if files were joined, load each by itself")
            if key != key.strip():
                raise BadText("the key begins or ends with white space: remove it, or use JSON Lines to keep it")
            # A second file's byte order mark may precede the name, and then its quotes count as data.
            if key.lower() == key_name and _column_name(value.strip('\ufeff"')) == value_name:
                raise BadText("the header is repeated: remove this line")
            yield (
                table.line,
                to_key(key),
                to_value(value),
                None if expiry_at is None else _parse_expiry(cells[expiry_at]),
                None,
            )
    except BadLine:  # it is from `lines`, which reads ahead
        raise
    except BadText as error:
        raise BadText(f"line {table.line}: {error}") from None
    except UnicodeEncodeError:  # a few encodings, such as UTF-7, can spell half a surrogate pair
        raise BadText(f"line {table.line}: the row is not valid Unicode: check --encoding") from None


class _TableParser:
    """A parser that splits the lines below a CSV header into fields, warns about anything that is dropped, and refuses
    what is ambiguous."""

    def __init__(self, header: _Header, quoting: str | None, key_at: int, value_at: int, notes: InputWarnings) -> None:
        self.header, self.quoting, self.key_at, self.value_at, self.notes = header, quoting, key_at, value_at, notes
        self.line = header.line + 1
        """The number of the line on which the current row begins."""
        self.raw: list[str] = []
        self.is_plain = quoting in ("none", "backslash")
        """Whether the user has said, with --quoting, that quote characters are ordinary data."""
        self.may_be_plain = not quoting and '"' not in header.text
        """Whether quote characters might be ordinary data: the user gave no --quoting, and the header has no quotes."""
        # Databases write tabs and bars without quoting. With commas, only a bare quote casts doubt on the others.
        self.is_doubtful = self.may_be_plain and header.delimiter in "\t|"
        self.quoted_line = self.bare_quote_line = 0
        """The first line whose key or value depends on CSV's quoting, and the first with a quote that CSV would have
        doubled. Each is 0 until there is one."""
        self.ends_in_lf = not header.text.endswith(("\r", "\r\n"))
        # The header's number of fields, including empty ones at its end.
        self.fields = len(_split_cells(header.text.rstrip("\r\n") + "x", header.delimiter))

    def rows(self, lines: Iterator[str]) -> Iterator[list[str]]:
        """Yield the cells of each row in `lines`, except for empty rows and psql's row count. Raises `BadText`."""
        header, raw, width = self.header, self.raw, len(self.header.names)
        delimiter, unnamed = header.delimiter, [at for at, name in enumerate(header.names) if not name]
        style: dict[str, Any] = {"quotechar": None, "escapechar": "\\"} if self.is_plain else {}
        is_spaced = header.is_spaced and not self.is_plain
        reader = csv.reader(
            self._escaped_lines(lines), delimiter=delimiter, skipinitialspace=is_spaced, strict=True, **style
        )
        try:
            for cells in reader:
                if (len(cells) == width and cells[self.key_at].strip()) or self._fit_to_header(cells):
                    if unnamed and any(cells[at] for at in unnamed):
                        self._note("a column without a name is not loaded: name it for --key-column or --value-column")
                    self._check("".join(raw), cells)
                    yield cells
                self.line += len(raw)
                raw.clear()
        except csv.Error as error:
            if self.is_plain:
                raise BadText(f"the row is incomplete or too long ({error})") from None
            advice = f'inside a quoted field, write " as "", or use {_EXPORT_ADVICE}'
            raise BadText(f"unbalanced quotes ({error}); {advice}") from None

    def _note(self, text: str) -> None:
        self.notes.add(self.line, text)

    def _escaped_lines(self, lines: Iterator[str]) -> Iterator[str]:
        """Yield `lines` for the `csv` module, and record them in `raw`. For input without quoting, put a backslash
        before each character that `csv` must not interpret."""
        for line in lines:
            self.raw.append(line)
            if self.is_plain:
                line = line.replace("\\", "\\\\") if self.quoting == "none" else line
                line = line.replace("\r", "\\r") if self.ends_in_lf else line  # then it ends no row
                line = re.sub(r"(?s)\\(.?)", _rewrite_escape_for_csv, line) if "\\" in line else line
                line += "" if self.raw[-1].endswith(("\r", "\n")) else "\n"
            yield line

    def _fit_to_header(self, cells: list[str]) -> bool:
        """Adjust an irregular row's `cells` in place to fit the header, or raise `BadText`. Return False if the row is
        to be skipped: it is empty, or is psql's row count."""
        width, delimiter = len(self.header.names), self.header.delimiter
        is_export = self.is_doubtful or self.quoting == "none"
        if not "".join(cells).strip(BLANK_CHARACTERS):
            if is_export:
                self._note("an empty row is skipped: if it ends the value above, export as CSV and use --quoting csv")
            return False
        if len(cells) == 1 and re.fullmatch(r"\(\d+ rows?\)", cells[0]) and is_export:
            self._note("psql's count of rows is skipped")
            return False
        if len(cells) < width:
            hint = "; without quoting, a value cannot have a line break" if is_export else ""
            raise BadText(f"the row has only {len(cells)} of the header's {width} fields{hint}")
        if not cells[self.key_at].strip():
            raise BadText("the key is empty")
        is_value_last = (self.fields, self.value_at) == (2, 1)
        advice = "export it as CSV" if self.is_plain else f"quote a field that contains {delimiter!r}"
        if self.may_be_plain and "\\" in "".join(self.raw):  # it may escape a delimiter
            advice += f", or {_QUOTING_ADVICE}"
        elif self.may_be_plain and is_value_last:
            advice += ", or for an export without quoting, use --quoting none"
        if len(cells) > 2 and self.quoting == "none" and is_value_last:
            self._note(
                f"the first {delimiter!r} ends the key, and the others are in the value: check that no key has one"
            )
            cells[1:] = [delimiter.join(cells[1:])]
        elif "".join(cells[width:]).strip() or (self.is_plain and len(cells) > self.fields):
            raise BadText(f"{len(cells)} fields, but the header has {width}: {advice}")
        elif len(cells) > self.fields:
            if self.is_doubtful and is_value_last:
                raise BadText(f"the {delimiter!r} at the end may belong to the value: {_QUOTING_ADVICE}")
            self._note(f"blank fields beyond the header's are dropped: if they are data, {advice}")
        return True

    def _check(self, text: str, cells: list[str]) -> None:
        """Compare `cells` with the raw `text` that they were parsed from. Warn about anything that was dropped, and
        raise `BadText` if the row is ambiguous."""
        header = self.header
        if self.is_plain:
            self._check_plain(text, cells)
            return
        if '"' in text and not self.quoting:
            self._check_quotes(text, cells)
        # A gap inside a quoted cell is kept, so only those that the cells lack were dropped. The NUL keeps the ends
        # of two cells from forming a gap.
        if header.is_spaced and text.count(gap := f"{header.delimiter} ") > "\0".join(cells).count(gap):
            self._note("spaces after delimiters are dropped, as in the header: use --quoting none to keep them")
        if self.is_doubtful:  # it is read as CSV, but may be a database's export
            # Such an export writes escapes like \t and \N, which CSV leaves undecoded. The first test only saves time.
            if "\\" in text and re.search(r"\\[\\0bfnrtvN|]", f"{cells[self.key_at]} {cells[self.value_at]}"):
                raise BadText(f"a backslash may be data or begin an escape: {_QUOTING_ADVICE}")
            # The header ends without a carriage return, so this one may belong to the value.
            if self.ends_in_lf and text.endswith(("\r", "\r\n")):
                raise BadText(f"the carriage return at the end may belong to the value: {_QUOTING_ADVICE}")
        if "\\N" in text and not self.quoting:
            self._check_null(text)

    def _check_null(self, text: str) -> None:
        """Raise `BadText` if the key or the value in the row `text` is a database's spelling of NULL."""
        # In quotes it is text, but the reader does not tell which cells had quotes.
        masked = text.replace('"\\N"', '"text"')
        (cells,) = csv.reader([masked], delimiter=self.header.delimiter, skipinitialspace=self.header.is_spaced)
        if "\\N" in (cells[self.key_at], cells[self.value_at]):
            raise BadText(
                "\\N may be text or NULL: use --quoting csv for text, "
                "or --quoting backslash for NULL in an export that puts no field in quotes"
            )

    def _check_plain(self, text: str, cells: list[str]) -> None:
        if self.ends_in_lf and text.endswith("\r\n"):
            self._note("the carriage return at the end is kept, because the header has none: check the line ends")
        # A database's export writes NULL as \N, and the store has no such value.
        if self.quoting == "backslash" and not cells[self.value_at] and "\\N" in text:
            self._note("NULL (\\N) is loaded as an empty value")

    def _check_quotes(self, text: str, cells: list[str]) -> None:
        """Raise `BadText` if quotes in `text` were treated as CSV quoting, but may be data."""
        if len(self.raw) > 1 and _may_be_separate_rows(self.raw, self.header):
            raise BadText(f"quotes join {len(self.raw)} lines that may be separate rows: {_QUOTING_ADVICE}")
        if not self.may_be_plain:
            return
        if not self.quoted_line:
            # The quotes matter only if a reading without quoting gives another key or value.
            plain = text.rstrip("\r\n").split(self.header.delimiter)
            if plain[self.key_at] != cells[self.key_at] or plain[self.value_at] != cells[self.value_at]:
                self.quoted_line = self.line
        if self.quoted_line and self.is_doubtful:
            raise BadText(f"the quotes may be data or CSV's quoting: {_QUOTING_ADVICE}")
        # A CSV writer doubles each quote in a cell, so a bare one casts doubt on the quotes of all rows. The first test
        # only saves time.
        if '"' in "".join(cells) and any(cell.replace('"', '""') not in text for cell in cells):
            self.bare_quote_line = self.bare_quote_line or self.line
        if self.quoted_line and self.bare_quote_line:
            raise BadText(
                f"the quotes in line {self.quoted_line} may be data, as one in line {self.bare_quote_line} is: "
                f"{_QUOTING_ADVICE}"
            )


def _rewrite_escape_for_csv(found: re.Match[str]) -> str:
    if found[1] not in _BACKSLASH_ESCAPES and found[1] != "N":
        raise BadText(f"a backslash before {found[1]!r} is no escape: if backslashes are data, use --quoting none")
    return "" if found[1] == "N" else "\\" + _BACKSLASH_ESCAPES[found[1]]


def _may_be_separate_rows(lines: list[str], header: _Header) -> bool:
    """Return whether the `lines` of one CSV row may really be several rows. Two stray quotes in a column, such as ditto
    marks, turn everything between them into one field."""
    # One line with too few fields shows that they are not, as in most addresses, prose and indented JSON.
    return all(line.count(header.delimiter) >= len(header.names) - 1 for line in lines if line.strip())


def _cell_to_bytes_decoder(name: str, line: int, notes: InputWarnings) -> Callable[[str], bytes]:
    if not name.endswith("_base64"):
        return str.encode
    if name not in ("key_base64", "value_base64"):
        notes.add(
            line, f"the column {name!r:.60} is decoded from base64 because of its name: rename it to keep the text"
        )
    return lambda text: from_base64(name, text)


def _parse_expiry(cell: str) -> int | None:
    try:
        return int(cell.removesuffix(".0")) if cell.strip() else None
    except ValueError:
        raise BadText(f"expires_ms must be a whole number of milliseconds since 1970, not {cell!r:.24}") from None


def _column_name(cell: str) -> str:
    name = cell.strip().lower()
    # As an unknown column it would be dropped, and the keys would never expire.
    return "expires_ms" if name in ("expires ms", "expires-ms", "expiresms") else name


def _column_spellings(name: str) -> tuple[str, str]:
    return _column_name(name), f"{_column_name(name)}_base64"


def _split_cells(line: str, delimiter: str) -> list[str]:
    """Return the fields of `line`, without empty fields at its end."""
    cells: list[str] = []
    with suppress(csv.Error):
        cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])
    while cells and not cells[-1].strip():
        cells.pop()
    return cells


def _has_open_quote(text: str) -> bool:
    """Return whether `text` ends inside a quoted field."""
    return text.count('"') % 2 == 1 and bool(re.search(rf'(?:^|[{DELIMITERS}]) *"(?:[^"]|"")*+\Z', text))


def _find_header(
    lines: Iterator[str], first: int, columns: KeyValueColumnNames, quoting: str | None, notes: InputWarnings
) -> _Header:
    above: list[tuple[int, str]] = []
    numbered = enumerate(islice(lines, MAX_HEADER_SEARCH_LINES), first)
    for number, line in numbered:
        while quoting == "csv" and _has_open_quote(line) and (more := next(numbered, None)):
            number, line = more[0], line + more[1]
        for delimiter in DELIMITERS:
            names = [*map(_column_name, _split_cells(line, delimiter))]
            if all(set(_column_spellings(name)) & set(names) for name in columns):
                _check_lines_above_header(above, number, delimiter, notes)
                if not quoting and _has_open_quote(line):
                    raise BadText(
                        f"line {number}: a header cell has an open quote: use --quoting csv if the cell goes on in "
                        "the next line, or --quoting none if the quote is part of the name"
                    )
                spaces = sum(unquoted.count(f"{delimiter} ") for unquoted in line.split('"')[::2])
                return _Header(number, delimiter, spaces >= max(len(names) - 1, 1), names, line)
        above.append((number, line))
    raise BadText(
        f"line {first} is neither a JSON object nor a CSV header with the columns {columns.key!r} and {columns.value!r}: "
        "add a header, or name the columns with --key-column and --value-column"
    )


def _check_lines_above_header(
    above: list[tuple[int, str]], header_line: int, delimiter: str, notes: InputWarnings
) -> None:
    """Check the lines `above` the header. Warn about a line with one filled cell, which is taken for a title, unless it
    is Excel's `sep=` hint.

    Raise `BadText` for a line with more, because it may be data: sorting a sheet can move its header down.
    """
    for number, line in above:
        filled = sum(bool(cell.strip()) for cell in _split_cells(line, delimiter))
        if filled > 1:
            advice = "use --quoting csv if it is part of the header" if _has_open_quote(line) else "move or remove it"
            raise BadText(f"line {number} may be data, but the header is in line {header_line}: {advice}")
        if filled and not line.startswith("sep="):  # Excel's hint
            notes.add(number, "text above the header is not loaded")
