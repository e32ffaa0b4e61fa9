"""The terminal layout of the summary that `inspect log --stats` prints."""

from __future__ import annotations

from collections.abc import Iterator

from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.text.formatting import Row, format_duration, format_time

_STATS_TABLE_SPECS = (  # the key in the summary, the title, what is counted, and what ranks the rows
    ("kinds", "kind", "operations", "bytes"),
    ("authors", "author", "operations", "bytes"),
    ("prefixes", "prefix", "writes", "bytes"),
    ("keys", "most written keys", "writes", "writes"),
)


def stats_lines(summary: Row) -> Iterator[str]:
    """Yield the lines of text for `summary`, which is the result of `LogStats.summary` with a `limits` field added."""
    entries = pluralize(summary["entries"], "entry", "entries")
    yield f"-- {pluralize(summary['operations'], 'operation')} in {entries} of {summary['bytes']:,} bytes"
    if not summary["entries"]:
        return
    yield "-- refused and repeated operations count too"
    if summary["uncommitted"]:
        yield f"-- not known to be committed: {summary['uncommitted']:,} of the entries"
    if summary["forked"]:
        yield f"-- the logs fork, and all sides count: {summary['forked']:,} of the entries"
    yield from _rate_lines(summary)
    for name, *words in _STATS_TABLE_SPECS:
        if summary[name]["rows"]:
            yield from _table_lines(summary[name], *words)
    yield ""
    yield f"{'operations':>11} {'bytes':>14}  largest entries"
    for entry in summary["largest"]:
        when = f", {format_time(entry['time_ms'])} UTC" if entry["time_ms"] else ""
        yield _format_row(entry, f"group {entry['gid']}, index {entry['index']}{when}")


def _rate_lines(summary: Row) -> Iterator[str]:
    if peak := summary["peak"]:
        yield f"-- peak rate: {pluralize(peak['writes'], 'write')} in the second from {format_time(peak['from_ms'])} UTC"
    if gap := summary["longest_gap"]:
        yield (
            f"-- longest gap between writes: {format_duration(gap['to_ms'] - gap['from_ms'])}, "
            f"from {format_time(gap['from_ms'])} UTC"
        )
        if summary["limits"]:
            yield "-- entries that were not read may raise that peak, or lie in that gap"


def _table_lines(table: Row, title: str, unit: str, weight: str) -> Iterator[str]:
    yield ""
    yield f"{unit:>11} {'bytes':>14}  {title}" + (f" (the top {len(table['rows'])})" if table["more"] else "")
    yield from (_format_row(row, row["name"]) for row in table["rows"])
    if table["error"]:
        yield f"-- an estimate: each one, listed or not, may have up to {table['error']:,} more {weight}"


def _format_row(row: Row, name: str) -> str:
    return f"{row['operations']:>11,} {row['bytes']:>14,}  {name}"
