"""The implementation of `shardkv inspect info` and `inspect diff` for backup files."""

from __future__ import annotations

from pathlib import Path
from typing import get_args

import click

from shardkv.store.engine import FormatMismatch
from shardkv.tools.backup.file import open_backup, utc_text
from shardkv.tools.backup.frames import BadFile
from shardkv.tools.cli.common import print_json
from shardkv.tools.cli.inspect.commands import print_rows, record_doubts
from shardkv.tools.common.failure import EXIT_NEGATIVE, EXIT_UNREACHABLE, warn
from shardkv.tools.common.json_rows import text_or_base64_field
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.messages.time_query import KeyRange, format_iso_time
from shardkv.tools.inspect.point_in_time.backup_diff import KeyChange, KeyChangeKind, compare_backups
from shardkv.tools.inspect.point_in_time.cluster_state import KeyAt, cluster_at
from shardkv.tools.inspect.text.formatting import Row, escape_unprintable, format_noun_with_numbers, quote_bytes


def backup_info(file: Path, as_json: bool) -> int:
    """Verify the whole backup `file`, print a summary of its contents, and return the exit code."""
    try:
        with open_backup(file) as reader:
            totals = reader.verify()
    except (BadFile, FormatMismatch, OSError) as error:
        warn(str(error))
        return EXIT_NEGATIVE if isinstance(error, BadFile) else EXIT_UNREACHABLE
    header = totals.header
    found = {
        "backup": str(file),
        "cluster": header.cluster.hex(),
        "began_ms": header.began_ms,
        "configuration_num": header.num,
        **dict(zip(("controllers", "groups", "replicas"), header.shape, strict=True)),
        "shard_count": header.shards,
        "missing_shards": sorted(header.missing),
        "keys": totals.keys,
        "file_bytes": totals.file_bytes,
        "tokens": [grant.name for grant in header.tokens],
    }
    print_rows([found], as_json, _info_text)
    return 0


def _info_text(found: Row) -> str:
    source = f"cluster {found['cluster']}" if found["cluster"] else "an embedded store"
    lines = [
        f"{found['backup']} is a backup of {source}, as of {utc_text(found['began_ms'])}",
        f"  {pluralize(found['keys'], 'key')} in {pluralize(found['shard_count'], 'shard')}",
        f"  the file has {found['file_bytes']:,} bytes, and is intact",
    ]
    if found["cluster"]:
        groups = f"{pluralize(found['groups'], 'group')} of up to {pluralize(found['replicas'], 'peer')}"
        lines.append(
            f"  configuration {found['configuration_num']}: {pluralize(found['controllers'], 'controller')}, {groups}"
        )
        lines.append(f"  access tokens: {', '.join(found['tokens']) or 'none'}")
    if found["missing_shards"]:
        lines.append(f"  INCOMPLETE: it was made without {format_noun_with_numbers('shard', found['missing_shards'])}")
    return "\n".join(map(escape_unprintable, lines))


def diff_backups(first: Path, second: Path, as_json: bool) -> int:
    """Print the keys in which two backups differ, and return the exit code. Raises `Failure`."""
    counts = dict.fromkeys(get_args(KeyChangeKind), 0)
    differs = False
    with cluster_at([first], None, KeyRange()) as old, cluster_at([second], None, KeyRange()) as new:
        if not as_json:
            click.echo(escape_unprintable(f"-- from {first} ({old.header.begun}) to {second} ({new.header.begun})"))
        for found in compare_backups(old, new):
            counts[found.change] += 1
            if found.change not in ("same", "not_compared"):
                differs = True
                _show_change(found, as_json)
    limits = [f"{file}: {limit}" for file, backup in ((first, old), (second, new)) for limit in backup.limits]
    if as_json:
        print_json({**counts, "limits": limits})
    else:
        words = {"expiry": "with another expiry", "not_compared": "not compared"}
        amounts = ", ".join(f"{count:,} {words.get(change, change)}" for change, count in counts.items() if count)
        click.echo(f"-- keys: {amounts or 'none'}. Versions and access tokens are not compared")
        for limit in limits:
            click.echo(escape_unprintable(f"-- not known: {limit}"))
    record_doubts(limits)
    return EXIT_NEGATIVE if differs else 0


def _show_change(found: KeyChange, as_json: bool) -> None:
    key, change, old, new = found
    if as_json:
        print_json(
            {
                **text_or_base64_field("key", key),
                "change": change,
                "before": _value_json(old),
                "after": _value_json(new),
            }
        )
    else:
        sides = " -> ".join(_value_text(row) for row in (old, new) if row)
        click.echo(f"{change:<8} {quote_bytes(key, len(key))}  {sides}")


def _value_json(row: KeyAt | None) -> Row | None:
    if row is None:
        return None
    return {**text_or_base64_field("value", row.value), "version": row.version, "expires_ms": row.expires_ms or None}


def _value_text(row: KeyAt) -> str:
    return quote_bytes(row.value) + (f" (expires at {format_iso_time(row.expires_ms)})" if row.expires_ms else "")
