"""`shardkv inspect undo`: save the values that some runs of writes have destroyed, for `shardkv load`."""

from __future__ import annotations

import json
import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from math import inf
from pathlib import Path
from typing import get_args

import click

from shardkv.peer.atomic_file import open_replacement
from shardkv.shell import command
from shardkv.store.presence import exists, is_file, is_symlink
from shardkv.tools.cli.common import json_option, print_json
from shardkv.tools.cli.data import wall_ms
from shardkv.tools.cli.inspect.commands import (
    DIRECTORY_ARGUMENT,
    key_argument_to_hex,
    open_progress_bar,
    recorded_doubts,
)
from shardkv.tools.cli.inspect.history_commands import describe_related_runs, format_key, write_run_heading_lines
from shardkv.tools.cli.inspect.state_commands import SHARDS_OPTION
from shardkv.tools.cli.inspect.time_options import resolve_time_option
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_UNREACHABLE, EXIT_USAGE, fail
from shardkv.tools.common.json_rows import json_row, text_or_base64_field
from shardkv.tools.common.output_file import sync_name
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.cluster.reader_client import is_address
from shardkv.tools.inspect.history.write_run_names import UNDO_OUTPUT_FILE, RunName, key_argument
from shardkv.tools.inspect.text.formatting import Row, escape_unprintable, format_time
from shardkv.tools.inspect.text.time_parser import LOG_TIME_SUFFIX, TIME_FORMATS_HELP
from shardkv.tools.inspect.undo.plan import KeyUndo, KeyUndoOutcome, UndoPlan, UndoRequest, plan_undo

MAX_KEYS_NAMED_PER_REASON = 100
"""The maximum number of skipped keys that the text output names for each reason."""
MAX_SOURCE_RUNS_NAMED = 10
"""The maximum number of runs that are named as having written the saved values. They are those that wrote the most."""

_SKIP_REASON_TEXTS: dict[KeyUndoOutcome, str] = {
    "changed": "changed since by another write. If that is part of the accident, add the name of its run",
    "overwritten": "changed by another write, then DAMAGED AGAIN. --include-overwritten saves what that write left",
    "created": "created by the accident. A load deletes nothing, so delete these yourself",
    "expired": "whose old value has expired. If the accident has left a value there, delete it yourself",
    "absent": "created and deleted again by the accident, so there is nothing to do",
    "unproven": "whose old value these disks cannot prove",
}


def _parse_run_names(context: click.Context, parameter: click.Parameter, texts: tuple[str, ...]) -> list[RunName]:
    try:
        return list(map(RunName.parse, texts))
    except ValueError as error:
        raise click.BadParameter(f"{error}: `shardkv inspect history DIR` lists them") from None


@click.command()
@DIRECTORY_ARGUMENT
@click.argument("names", nargs=-1, required=True, callback=_parse_run_names, metavar="RUN...")
@click.option(
    "--output",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the old values to this file, replacing it. Without this option, only report.",
)
@click.option("--since", metavar="TIME", help=f"Undo only the writes at or after this time: {TIME_FORMATS_HELP}.")
@click.option(
    "--until", metavar="TIME", help="Undo only the writes at or before this time. Later ones count as other writes."
)
@click.option("--prefix", default="", help="Undo only the writes to keys that begin with this.")
@click.option(
    "--include-overwritten",
    is_flag=True,
    help="If the runs wrote a key again after another write, save the key as that write left it.",
)
@click.option("--hex", "in_hex", is_flag=True, help="Give the prefix in hex, and show keys in hex in the text.")
@SHARDS_OPTION
@json_option
def undo(
    directory: Path,
    names: list[RunName],
    output: Path | None,
    since: str | None,
    until: str | None,
    prefix: str,
    include_overwritten: bool,
    in_hex: bool,
    shards: int | None,
    as_json: bool,
) -> None:
    """Save the values that some runs of writes have overwritten or deleted, for `shardkv load`.

    DIR is the directory of a cluster, which is not changed. `inspect history DIR` lists the runs and their names. Give
    all runs of an accident at once: each of their keys is saved as it was before their first write to it. A key is left
    out, and named, if another write has changed it since, if the runs created it, or if its old value has expired. A
    run from the Redis port, or without a session, may be the work of several programs with one token. The undo then
    says so in its limits: narrow it with --since, --until or --prefix.

    The load restores a key only if it is still as the runs left it, so its writers need no pause. Exit code 1 if the
    undo may be incomplete, the disks may be old, or a group's clock was wrong at --since or --until. Exit code 3 if
    nothing was saved: the disks cannot prove the old values, or such an undo or an empty one would replace an older file.

    \b
    Example: shardkv inspect undo shardkv-data delete-49cb75d3b2adbea1-1769860800250+12 --output undo.jsonl
    --json: one object per key: key (or key_base64) outcome (saved changed overwritten created expired absent unproven)
    run (the other run that changed it last, or null); last: the count of each outcome, seen_until_ms complete limits [text].
    """
    if is_address(directory):
        fail(f"{directory} is an address, but an undo is read from the directories of all groups", EXIT_USAGE)
    if output is not None and (is_symlink(output) or (exists(output) and not is_file(output))):
        fail(f"--output must be a regular file, not {output}", EXIT_USAGE)
    since_ms = resolve_time_option("--since", since, [directory], bound=True) or 0
    until_ms = resolve_time_option("--until", until, [directory], bound=True)
    if until_ms is not None and since_ms > until_ms:
        fail("--since is after --until", EXIT_USAGE)
    wanted = bytes.fromhex(key_argument_to_hex(prefix, in_hex))
    request = UndoRequest(
        names,
        wanted,
        since_ms,
        inf if until_ms is None else until_ms,
        wall_ms(),
        include_overwritten,
        recorded_doubts(),
    )
    with ExitStack() as stack:
        with open_progress_bar("replaying") as progress:
            found = stack.enter_context(plan_undo(directory, request, shards, progress))
        if output is not None:
            _save_old_values(found, output)
        if as_json:
            for row in _json_rows(found):
                print_json(row)
            for line in _source_lines(found):
                click.echo(escape_unprintable(line), err=True)
        else:
            click.echo("\n".join(map(escape_unprintable, _report_lines(found, request, output, in_hex))))
        if found.other_parts:  # they may be good writes, so they are neither a gap nor a limit
            click.echo(f"-- {describe_related_runs(found.other_parts)}", err=as_json)
            click.echo(_undo_command_with_related_runs(found, request, directory, shards, output), err=as_json)
    sys.exit(EXIT_NEGATIVE if found.gaps else 0)


def _undo_command_with_related_runs(
    found: UndoPlan, request: UndoRequest, directory: Path, shards: int | None, output: Path | None
) -> str:
    prefix, in_hex = key_argument(request.prefix)
    suffix = "" if request.doubts else LOG_TIME_SUFFIX  # a doubted time must stay doubted
    return command(
        "shardkv inspect undo",
        directory,
        *map(str, (*request.names, *found.names_of_parts)),
        since=f"{request.since_ms}ms{suffix}" if request.since_ms else None,
        until=None if request.until_ms == inf else f"{request.until_ms}ms{suffix}",
        prefix=prefix or None,
        hex=in_hex,
        include_overwritten=request.include_overwritten,
        shards=shards,
        output=output or UNDO_OUTPUT_FILE,
    )


def _save_old_values(found: UndoPlan, file: Path) -> None:
    """Write the old rows that the plan `found` restores to `file`: atomically, durably, and readable only by the user.

    Raises `Failure` if the file cannot be written, or if an incomplete or empty undo would replace a file that is not
    empty.
    """
    # The existing file may be from an earlier try, when the disks still had everything.
    if (found.gaps or not found.counts["saved"]) and exists(file) and file.stat().st_size:
        why = f"may be incomplete ({'; '.join(found.gaps)})" if found.gaps else "has no key to restore"
        fail(
            f"nothing was saved: this undo {why}, so it does not replace the older {file}. Give another --output",
            EXIT_UNREACHABLE,
        )
    part = file.parent / f"undo-{os.urandom(8).hex()}.part"  # another undo may be writing into this folder
    try:
        try:
            with open_replacement(file, part, 0o600, owned_like_parent=False) as stream:
                for key, _, old, _, _, condition in found.outcomes():
                    if old is not None and condition is not None:
                        row = json_row(key, old.value, old.version, old.expires_ms) | condition.json_fields()
                        stream.write(json.dumps(row).encode() + b"\n")
            sync_name(file)
        finally:
            part.unlink(missing_ok=True)  # after an interrupt
    except OSError as error:
        fail(f"{file} cannot be written: {error.strerror}", EXIT_USAGE)


def _json_rows(found: UndoPlan) -> Iterator[Row]:
    for key, outcome, _, other, *_ in found.outcomes():
        yield {
            **text_or_base64_field("key", key),
            "outcome": outcome,
            "run": str(RunName.of(other.run)) if other else None,
        }
    counts = {outcome: found.counts[outcome] for outcome in get_args(KeyUndoOutcome)}
    yield {
        **counts,
        "seen_until_ms": found.seen_until_ms,
        "complete": not found.gaps,
        "limits": found.gaps + found.limits,
    }


def _report_lines(found: UndoPlan, request: UndoRequest, file: Path | None, in_hex: bool) -> Iterator[str]:
    for run in found.runs:
        yield from write_run_heading_lines(run, in_hex)
    if request.since_ms or request.until_ms < inf:
        requests = pluralize(sum(run.requests for run in found.runs), "request")
        yield f"-- the chosen time has {found.requests} of their {requests}"
    yield from _skipped_key_lines(found, in_hex, request.until_ms)
    yield from (f"-- not known: {limit}" for limit in found.limits)
    yield from (f"-- MAY BE INCOMPLETE: {gap}" for gap in found.gaps)
    yield from _source_lines(found)
    saved = pluralize(found.counts["saved"], "key")
    yield f"-- saved {saved} in {file}" if file else f"-- {saved} can be restored: add --output FILE to save them"
    where = ", except for the gaps above," if found.gaps else ""
    yield f"-- later writes{where} were seen until {format_time(found.seen_until_ms)} UTC; the load keeps newer ones too"
    if file and found.counts["saved"]:
        yield f"-- next: `{command('shardkv load', file)}`, with your cluster's --dir or --connect; --dry-run previews it"


def _source_lines(found: UndoPlan) -> Iterator[str]:
    """Yield lines that say which runs wrote the saved values. The disks cannot tell whether those values are good."""
    if own := found.own_values:
        yield f"-- CHECK --since: these runs themselves wrote {pluralize(own, 'old value')} earlier, which may be bad too"
    if found.sources:
        values = pluralize(found.sources.total(), "old value")
        yield f"-- other runs wrote {values}. If one of them is part of the accident, add its name"
    ranked = sorted(found.sources.items(), key=lambda item: (item[1], item[0].first_ms), reverse=True)
    for run, count in ranked[:MAX_SOURCE_RUNS_NAMED]:
        yield f"    {count} by {run.by} in {RunName.of(run)}, from {format_time(run.first_ms)}"
    if rest := ranked[MAX_SOURCE_RUNS_NAMED:]:
        count = sum(count for _, count in rest)
        yield f"    and {count} in {pluralize(len(rest), 'more run')}, which `shardkv inspect history DIR` lists"


def _skipped_key_lines(found: UndoPlan, in_hex: bool, until_ms: float) -> Iterator[str]:
    lines: dict[KeyUndoOutcome, list[str]] = {outcome: [] for outcome in _SKIP_REASON_TEXTS if found.counts[outcome]}
    unnamed = {outcome: Counter[RunName]() for outcome in lines}
    for key in found.outcomes() if lines else ():
        if key.outcome in lines and len(lines[key.outcome]) < MAX_KEYS_NAMED_PER_REASON:
            lines[key.outcome].append(_skipped_key_line(key, in_hex, found, until_ms))
        elif key.other:
            unnamed[key.outcome][RunName.of(key.other.run)] += 1
    for outcome, named in lines.items():
        yield f"-- left out: {pluralize(found.counts[outcome], 'key')} {_SKIP_REASON_TEXTS[outcome]}"
        yield from named
        if more := found.counts[outcome] - len(named):
            yield f"    and {more} more, which --json lists"
        # A forgotten run of the accident must not hide behind the limit.
        yield from (
            f"    {count} of those in {name}" for name, count in unnamed[outcome].most_common(MAX_KEYS_NAMED_PER_REASON)
        )
        if (more := len(unnamed[outcome]) - MAX_KEYS_NAMED_PER_REASON) > 0:
            yield f"    the rest of those in {pluralize(more, 'more run')}"


def _skipped_key_line(key: KeyUndo, in_hex: bool, found: UndoPlan, until_ms: float) -> str:
    line = f"    {format_key(key.key, in_hex, len(key.key))}"
    if key.other:
        line += f"  by {key.other.run.by} in {RunName.of(key.other.run)}"
        if key.other.run in found.runs and key.other.time_ms > until_ms:  # its name was given already
            line += f", at {format_time(key.other.time_ms)[11:]}, which a later --until would include"
        if key.other.run.kind == "transaction":
            line += "; check it: add, append and expire build on the bad value"
    return line
