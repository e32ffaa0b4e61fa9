"""The table in which log entries are shown: one operation per line, with a date line wherever the day changes.

The process that reads the disk formats the lines (`LogTable`). In each line, a tab separates the description of the
operation from its annotations. The process that prints replaces the tab, and fits the lines to its terminal
(`TerminalLineFormatter`).
"""

from __future__ import annotations

import json
import re
import shutil
import sys
from textwrap import wrap

from shardkv.tools.inspect.text.fixed_phrases import is_token_or_operator
from shardkv.tools.inspect.text.formatting import Row, escape_unprintable, format_time

LOG_TABLE_HEADER = "  index term time (UTC)   operation"
CLIENT_ID_DIGITS_SHOWN = 6
"""How many hex digits of a client's number are shown."""

_LEADING_COLUMNS_PATTERN = re.compile(r"[ \d!~:.-]+ ")
_DROPPABLE_ANNOTATIONS = [re.compile(one) for one in (r"shard \d+", r"\[\w+#\d+\]", "by the operator")]
_COMMIT_STATUS_MARKS = {"no": "[never committed]", "unknown": "[not known to be committed]"}
_DATE_LINE_PATTERN = re.compile(
    r"-- (?<=^-- )(\d{4}-\d\d-\d\d)\n", re.MULTILINE
)  # with ^ first, the search is many times slower


class LogTable:
    """A formatter of log entries as table lines. It remembers the day of the last entry, so that it can insert a date
    line when the day changes."""

    def __init__(self) -> None:
        self._day = ""

    def lines(self, row: Row, mark: str = " ") -> str:
        """Format an object of `inspect log --json` as one or more lines. Each begins with `mark`, except a date
        line."""
        day, _, time = format_time(row["time_ms"]).partition(" ")
        head = f"{mark}{row['index']:>6} {row['term']:>4} {time or '-':<12} "
        if operations := row.get("operations"):
            text = "\n".join([head + operation_text(operation) for operation in operations])
        else:
            text = head + (row.get("text") or f"{row['kind']} {row.get('data', '')}")
        if note := _fork_and_commit_marks(row):
            lines = (line.partition("\t") for line in text.split("\n"))
            text = "\n".join([f"{words}\t{note}  {after}".rstrip() for words, _, after in lines])
        if time and day != self._day:
            self._day = day
            return f"-- {day}\n{text}"
        return text


def cluster_log_line(form: str, row: Row) -> Row:
    """Reduce `row`, an entry of a cluster's log, to {index, term, kind, time_ms, line}.

    `line` is the entry's table text if `form` is "table", empty if it is "count", and otherwise the entry's JSON.
    """
    line = ""
    if form == "table":
        for operation in row.get("operations", ()):
            if not is_token_or_operator(operation["by"]):
                del operation["by"]  # it would be the same on most lines
        # The line before it is not known yet. So each gets its date, and the screen drops the repeated ones.
        line = LogTable().lines(row, f"{row['gid']:>5}{'!' if row['forked'] else ' '}")
    elif form != "count":
        line = json.dumps(row)
    return {"index": row["index"], "term": row["term"], "kind": row["kind"], "time_ms": row["time_ms"], "line": line}


def _fork_and_commit_marks(row: Row) -> str:
    """Return the marks of an entry in a cluster's log: its side of a fork, and whether it may be uncommitted."""
    side = [escape_unprintable(f"[fork: on {', '.join(row['peers'])}]")] if row.get("forked") else []
    return "  ".join([*side, *filter(None, [_COMMIT_STATUS_MARKS.get(row.get("fate", ""))])])


def operation_text(operation: Row) -> str:
    """Return the table text for `operation`: its description, then a tab and its annotations.

    The annotations are its outcome and its author if they were asked for, its commit status, its shard and its session.
    """
    after = []
    if "outcome" in operation:
        outcome = operation["outcome"]
        after.append(f"-> {'outcome not known' if outcome is None else outcome.get('text', outcome['code'])}")
    if "by" in operation:
        after.append(escape_unprintable(f"by {operation['by']}"))
    if operation.get("fate") in _COMMIT_STATUS_MARKS:
        after.append(_COMMIT_STATUS_MARKS[operation["fate"]])
    if "shard" in operation:
        after.append(f"shard {operation['shard']}")
    if "client" in operation:
        after.append(f"[{operation['client'][:CLIENT_ID_DIGITS_SHOWN]}#{operation['seq']}]")
    words = str(operation["text"])
    return f"{words}\t{'  '.join(after)}" if after else words


class TerminalLineFormatter:
    """A filter that prepares the lines of a `LogTable` for standard output.

    Lines are fitted to the width only if the output is a terminal and `whole` is false. For `fold`, see `fit_to_width`.
    """

    def __init__(self, *, whole: bool = False, fold: bool = False) -> None:
        self._fold = fold
        self._width = shutil.get_terminal_size().columns if sys.stdout.isatty() and not whole else None
        self._day = ""

    def text(self, lines: str) -> str:
        """Return `lines` ready to print: without repeated date lines, with the tabs replaced, and fitted to the
        terminal's width if that applies."""
        lines = _DATE_LINE_PATTERN.sub(self._date_if_new, lines)
        if self._width is None:
            return lines.replace("\t", "  ")
        return "\n".join([fit_to_width(line, self._width, fold=self._fold) for line in lines.split("\n")])

    def _date_if_new(self, date: re.Match[str]) -> str:
        before, self._day = self._day, date[1]
        return "" if before == self._day else date[0]


def fit_to_width(line: str, width: int, *, fold: bool = False) -> str:
    """Fit a table line into one or more lines of at most `width` columns.

    To make room, the shard, the session and "by the operator" are dropped, unless `fold` is true. If it is still too
    long, the annotations move to the next line. Only the operation's description is ever truncated.
    """
    from rich.cells import cell_len, set_cell_size

    words, _, after = line.partition("\t")
    if line.startswith("--"):  # a remark, not an operation
        # On a tiny screen, the minimum leaves room for some words after each "-- ".
        return "\n".join(wrap(line, max(width, 20), subsequent_indent="-- ", break_on_hyphens=False))
    parts = [part for part in after.split("  ") if part]
    if not fold:
        for dispensable in _DROPPABLE_ANNOTATIONS:
            if cell_len("  ".join([words, *parts])) > width:
                parts = [part for part in parts if not dispensable.fullmatch(part)]
    if cell_len(whole := "  ".join([words, *parts])) <= width:
        return whole
    if cell_len(words) > width:
        words = set_cell_size(words, max(width - 3, 0)) + "..."
    # The rest lines up with the operation, after the columns of index, term and time.
    columns = _LEADING_COLUMNS_PATTERN.match(words)
    # A line without such columns gets a small indent. On a narrow screen, half of the width stays for the text.
    indent = " " * min(columns.end() if columns else 2, width // 2)
    rest = wrap("  ".join(parts), width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
    return "\n".join([words, *rest])
