"""`shardkv inspect lost`, which lists the committed writes that the cluster has lost but some disk still holds."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import asdict
from itertools import groupby
from pathlib import Path

import click

from shardkv.tools.cli.common import json_option, print_json
from shardkv.tools.cli.inspect.commands import open_progress_bar, record_doubts
from shardkv.tools.common.failure import EXIT_NEGATIVE
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.lost_writes.search import LostWrite, LostWrites, lost_writes
from shardkv.tools.inspect.text.formatting import Row, escape_unprintable, format_text_or_hex, format_time, quote_bytes


@click.command()
@click.argument("directories", nargs=-1, required=True, type=click.Path(path_type=Path), metavar="DIR...")
@click.option("--hex", "in_hex", is_flag=True, help="Show keys and complete values in hex.")
@json_option
def lost(directories: tuple[Path, ...], in_hex: bool, as_json: bool) -> None:
    """List each key whose committed state some disk holds, and the cluster has lost: after a fork, a rollback, a
    recovery or `ctrl cancel --accept-loss`.

    Give the cluster's directory first, then any other directories of its peers, however old. Shards that may have lost
    a write are replayed, which needs up to as much space in TMPDIR as the disks have. The last lines say what is not
    known. Exit code 1 if a write is lost. Otherwise 3 if something is not known.

    \b
    Example: shardkv inspect lost shardkv-data /mnt/old/server-2-1
    --json: one object per line: for each write: lost (false for the cluster's side of a fork) key value (null if it was
    deleted) expires_ms author time_ms written_since (yes no unknown) current_value current_version shard gid peers; last:
    count limits [text]. Programs give --hex: without it, binary data looks like text that begins with 0x.
    """
    with open_progress_bar("replaying") as progress:
        losses = lost_writes(directories, progress)
    if as_json:
        for is_lost, writes in ((True, losses.writes), (False, losses.kept)):
            for write in writes:
                print_json({"lost": is_lost, **_lost_write_json(write, in_hex)})
        print_json({"count": len(losses.writes), "limits": losses.limits})
    else:
        for line in _report_lines(losses, in_hex):
            click.echo(escape_unprintable(line))
    record_doubts(losses.limits)
    sys.exit(EXIT_NEGATIVE if losses.writes else 0)


def _lost_write_json(write: LostWrite, in_hex: bool) -> Row:
    row = asdict(write)
    for name, value in row.items():
        if isinstance(value, bytes):
            row[name] = value.hex() if in_hex else format_text_or_hex(value, len(value))
    return row


def _report_lines(found: LostWrites, in_hex: bool) -> Iterator[str]:
    if found.writes:
        keys = sum(1 for _ in groupby(write.key for write in found.writes))
        of_keys = f" of {pluralize(keys, 'key')}" if keys < len(found.writes) else ""
        at_least = "At least " if found.limits else ""
        yield f"{at_least}{pluralize(len(found.writes), 'committed write')}{of_keys} lost:"
    elif found.limits:
        yield "No lost write was found, but not everything is known."
    else:
        yield "These disks hold no committed write that the cluster has lost."
    for write in found.writes:
        yield from _lost_write_lines(write, in_hex, "the cluster")
    if found.kept:
        yield f"The other side of the fork, which the cluster keeps, has {pluralize(len(found.kept), 'write')} of its own:"
    for write in found.kept:
        yield from _lost_write_lines(write, in_hex, "the lost side")
    yield from (f"-- not known: {limit}" for limit in found.limits)


def _lost_write_lines(write: LostWrite, in_hex: bool, other: str) -> Iterator[str]:
    def text(data: bytes, longest: int = 64) -> str:
        return (data.hex() or "''") if in_hex else quote_bytes(data, longest)

    key = text(write.key, len(write.key))
    what = f"delete {key}" if write.value is None else f"put {key} = {text(write.value)}"
    yield f"  {what}" + (f", to expire at {format_time(write.expires_ms)}" if write.expires_ms else "")
    when = f"{format_time(write.time_ms)} UTC by {write.author}" if write.time_ms else "time and author unknown"
    yield f"      {when}, on {', '.join(write.peers)}"
    now = (
        "no such key"
        if write.current_value is None
        else f"{text(write.current_value)}, version {write.current_version}"
    )
    yield f"      written since: {write.written_since}; {other} has {now}"
