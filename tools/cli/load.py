"""`shardkv load`: write the rows of a file or a pipe into a cluster or an embedded store."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import click
import trio

import shardkv
from shardkv.client.api import Client
from shardkv.errors import flatten_exception_group
from shardkv.store.multi_process import why_not_shareable
from shardkv.tools.cli.common import (
    client_options,
    interrupt_on_sigterm,
    one_line_errors,
    open_status_line,
    print_json,
    printable_text,
)
from shardkv.tools.cli.data import has_embedded_store, print_row, print_write_result, run_with_client, wall_ms
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_OUTCOME_UNKNOWN, EXIT_USAGE, Failure, fail, warn
from shardkv.tools.common.words import noun_for, pluralize
from shardkv.tools.loading.csv_rows import KeyValueColumnNames
from shardkv.tools.loading.duplicates import validate_and_count_rows
from shardkv.tools.loading.preview import Preview
from shardkv.tools.loading.reader import read_batches
from shardkv.tools.loading.rows import InputRow, InputWarnings
from shardkv.tools.loading.writer import LoadRowCounts, Writer
from shardkv.user_files import BadText


def _parse_encoding(context: click.Context, option: click.Parameter, name: str | None) -> str | None:
    """Return the value of `--encoding`, if Python knows that encoding of text."""
    try:
        "".encode("utf-8" if name is None else name)
    except LookupError, ValueError:
        raise click.BadParameter(f"{name!r:.40} is no known encoding, such as windows-1252 or utf-16") from None
    return name


@click.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True))
@click.option("--keep-existing", is_flag=True, help="Write only the keys that are missing.")
@click.option(
    "--unconditional",
    is_flag=True,
    help="Write the rows of an undo even if their keys have changed, as in another or a recovered cluster.",
)
@click.option(
    "--skip-locks",
    is_flag=True,
    help="Skip rows that look like a lock: an expiry, and 16 bytes, not all printable ASCII.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Write nothing. List the stored rows whose values would be overwritten, "
    "and on standard error the keys that would be created or get another expiry.",
)
@click.option("--create", is_flag=True, help="Create an embedded store in --dir, if there is none.")
@click.option("--key-column", default="key", show_default=True, metavar="NAME", help="The CSV column of the keys.")
@click.option(
    "--value-column", default="value", show_default=True, metavar="NAME", help="The CSV column of the values."
)
@click.option(
    "--quoting",
    type=click.Choice(["csv", "none", "backslash"]),
    help="Fields have CSV's quotes (a spreadsheet, pandas, sqlite3 -csv, psql --csv), none (sqlite3 without -csv, "
    "psql -A), or backslash escapes (mysql, PostgreSQL's COPY without CSV). "
    "Default: csv, but a row that can be read in two ways is an error.",
)
@click.option(
    "--encoding",
    metavar="NAME",
    callback=_parse_encoding,
    help="For text that is not UTF-8, such as windows-1252 or utf-16.",
)
@client_options
def load(
    file: str, dry_run: bool, create: bool, folder: Path, connect: str | None, as_json: bool, **options: Any
) -> None:
    """Write the rows of FILE, or with - of standard input: JSON Lines from `scan --json`, or CSV with a header.

    A file is checked completely before the first write. A pipe is loaded as it arrives. Expired rows are skipped.
    A row from `inspect undo` is written only if its key is still as the accident left it. Other keys are named.

    \b
    Example: shardkv load prices.csv
             shardkv scan --json --dir old | shardkv load - --dir new

    JSON keys: written; the skipped rows existing, expired and locks, and of an undo identical (the key has the saved
    value) and changed; unknown (rows that may have been written); line (the input is loaded up to it). With --dry-run,
    one object per key instead: key, version, value. Exit codes: 1 an undo left changed keys alone, 2 bad input, 3 it
    failed before any write, 4 it failed after some rows were or may have been written.
    """
    if create and (connect is not None or dry_run):
        raise click.UsageError("--create cannot be combined with --connect, SHARDKV_CONNECT or --dry-run")
    columns = KeyValueColumnNames(options["key_column"], options["value_column"])
    preview = Preview(wall_ms, partial(print_row, as_json=as_json), _print_key_note)
    writer = Writer(
        wall_ms, options["keep_existing"], options["skip_locks"], preview if dry_run else None, options["unconditional"]
    )
    counts, notes = writer.counts, InputWarnings()
    interrupt_on_sigterm()
    try:
        with (
            one_line_errors(),
            _open_input(file) as stream,
            _print_notes_at_end(notes),
            open_status_line(enabled=not dry_run) as show,
        ):
            writer.show_changed = partial(_print_changed_key, show)
            read = partial(read_batches, stream, columns, quoting=options["quoting"], encoding=options["encoding"])
            total = _validate_and_count_rows(stream, read, show) if stream.seekable() else None
            if create and not has_embedded_store(folder):
                with shardkv.open_sync(folder, shared=not why_not_shareable(folder / "state")) as new:
                    new.get(b"", None)  # the first call creates it
            batches = read(notes if total is None else InputWarnings())
            run_with_client(
                folder, connect, options["deadline"], lambda kv: _write_batches(kv, batches, writer, total, show)
            )
    except KeyboardInterrupt:
        raise KeyboardInterrupt(_partial_summary(LoadRowCounts() if dry_run else counts)) from None
    except Failure as failure:
        if as_json and not dry_run:
            print_json(asdict(counts))
        _fail_with_partial_summary(failure, file, LoadRowCounts() if dry_run else counts)
    if dry_run:
        warn(f"dry run: {_summary(counts, 'would be written')}; {preview.summary()}")
    else:
        print_write_result(as_json, asdict(counts), _summary(counts))
    if counts.changed:
        way = "--unconditional overwrites what was written since, and is meant for another or a recovered cluster"
        fail(f"the undo leaves {pluralize(counts.changed, 'changed key')} alone: {way}", EXIT_NEGATIVE)


def _print_changed_key(show: Callable[[str], None], key: bytes) -> None:
    show("")  # or the note would continue the line of the progress
    _print_key_note(key, "changed since the accident, and left alone")


def _print_key_note(key: bytes, what: str) -> None:
    """Print the note `what` about `key` on standard error, because programs treat each line of standard output as a
    stored row."""
    click.echo(f"{what}: {printable_text(key)}", err=True)


def _open_input(file: str) -> AbstractContextManager[BinaryIO]:
    """Open `file`, or standard input for "-", for unbuffered binary reading. A buffer's lock would block the exit while
    a thread waits on an idle pipe."""
    if file != "-":
        return Path(file).open("rb", buffering=0)
    return nullcontext(getattr(sys.stdin.buffer, "raw", sys.stdin.buffer))


@contextmanager
def _print_notes_at_end(notes: InputWarnings) -> Iterator[None]:
    """Print the warnings in `notes` when the block ends, even after a failure, because rows may have been written."""
    try:
        yield
    finally:
        for text in notes.take():
            warn(text)


def _validate_and_count_rows(
    stream: BinaryIO, read: Callable[[InputWarnings], Iterator[list[InputRow]]], show: Callable[[str], None]
) -> int:
    """Validate all rows of the seekable `stream`, print its warnings, rewind it, and return the number of rows."""
    start, notes = stream.tell(), InputWarnings()

    def from_start() -> Iterator[list[InputRow]]:
        stream.seek(start)
        notes.take()
        for batch in read(notes):
            show(f"checking line {batch[-1][0]:,}")
            yield batch

    total = validate_and_count_rows(from_start)
    with _print_notes_at_end(notes):
        show("")
    stream.seek(start)
    return total


async def _write_batches(
    kv: Client, batches: Iterator[list[InputRow]], writer: Writer, total: int | None, show: Callable[[str], None]
) -> None:
    done = 0
    while batch := await trio.to_thread.run_sync(lambda: next(batches, None), abandon_on_cancel=True):
        await writer.write(kv, batch)
        done += len(batch)
        show(f"loaded {done:,} of {total:,} rows ({done / total:.0%})" if total else f"loaded {done:,} rows")
    if total is not None and done != total:
        raise BadText(f"it changed during the load, from {total:,} to {done:,} rows")


def _summary(counts: LoadRowCounts, verb: str = "written") -> str:
    skipped = {"existing": counts.existing, "expired": counts.expired, "lock-like": counts.locks}
    skipped |= {"already restored": counts.identical, "changed": counts.changed}
    parts = ", ".join(f"{count:,} {what}" for what, count in skipped.items() if count)
    return f"{counts.written:,} {noun_for(counts.written, 'row')} {verb}" + (parts and f", skipped {parts}")


def _partial_summary(counts: LoadRowCounts) -> str:
    if not counts.written and not counts.unknown:
        return "nothing was written"
    unknown = f", and {counts.unknown:,} more may have been written" if counts.unknown else ""
    complete = f"; the input is completely loaded up to line {counts.line}" if counts.line else ""
    return f"{_summary(counts)}{unknown}{complete}"


def _fail_with_partial_summary(failure: Failure, file: str, counts: LoadRowCounts) -> None:
    if failure.__cause__ is not None and isinstance(flatten_exception_group(failure.__cause__)[0], BadText):
        fail(f"{'standard input' if file == '-' else file}: {failure.message}; {_partial_summary(counts)}", EXIT_USAGE)
    fail(
        f"{failure.message}; {_partial_summary(counts)}",
        EXIT_OUTCOME_UNKNOWN if counts.written or counts.unknown else failure.exit_code,
    )
