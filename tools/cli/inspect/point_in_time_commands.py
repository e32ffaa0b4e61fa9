"""The implementation of `shardkv inspect get` and `scan` for a whole cluster at a point in time (--at), and for a
backup file."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import Path

import click

from shardkv.tools.cli.inspect.commands import record_doubts, recorded_doubts
from shardkv.tools.cli.inspect.time_options import resolve_time_option
from shardkv.tools.common.failure import EXIT_NEGATIVE, warn
from shardkv.tools.common.json_rows import json_row
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.messages.time_query import KeyRange, format_iso_time
from shardkv.tools.inspect.point_in_time.cluster_state import ClusterAt, KeyAt, cluster_at
from shardkv.tools.inspect.text.formatting import quote_bytes


@contextmanager
def _open_cluster_at(paths: Sequence[Path], at: str | None, keys: KeyRange, shards: int | None) -> Iterator[ClusterAt]:
    """Yield the keys in the range `keys` of the cluster or backup in `paths`, as of the time `at`.

    When the block ends, print the notes and limits, and record the limits as doubts.
    """
    with cluster_at(paths, resolve_time_option("--at", at, paths), keys, shards=shards) as found:
        yield found
    sys.stdout.flush()
    for line in (*found.notes, *(f"may be incomplete: {limit}" for limit in found.limits)):
        warn(line)
    record_doubts(found.limits)


def _format_key_or_value(data: bytes, in_hex: bool, longest: int | None = None) -> str:
    return data.hex() if in_hex else quote_bytes(data, longest or len(data))


def _describe_key(row: KeyAt, in_hex: bool) -> str:
    expiry = f", expires at {format_iso_time(row.expires_ms)}" if row.expires_ms else ""
    key = _format_key_or_value(row.key, in_hex)
    return f"{key}  shard {row.shard}, version {row.version}, {len(row.value)} bytes{expiry}"


def _key_json(row: KeyAt) -> str:
    return json.dumps(json_row(row.key, row.value, row.version, row.expires_ms))


def get_at(paths: Sequence[Path], at: str | None, key: bytes, shards: int | None, in_hex: bool, as_json: bool) -> None:
    """Print `key` as it was at the time `at` in the cluster or backup in `paths`. Exit with `EXIT_NEGATIVE` if the
    disks prove that the key did not exist."""
    with _open_cluster_at(paths, at, KeyRange(key, key + b"\0"), shards) as found:
        row, when = next(found.rows(), None), f"as of {format_iso_time(found.header.began_ms)}"
        if row is None:
            warn(f"{_format_key_or_value(key, in_hex)}: no such key {when}")
        else:
            click.echo(
                _key_json(row)
                if as_json
                else f"{when}\n{_describe_key(row, in_hex)}\n{_format_key_or_value(row.value, in_hex)}"
            )
    if row is None and not recorded_doubts():
        sys.exit(EXIT_NEGATIVE)


def show_value_sizes_at(
    paths: Sequence[Path],
    at: str | None,
    keys: KeyRange,
    shards: int | None,
    show: Callable[[Iterator[tuple[bytes, int]]], None],
) -> None:
    """Call `show` with an iterator of (key, length of its value) for the range `keys`, as of the time `at`."""
    with _open_cluster_at(paths, at, keys, shards) as found:
        show((row.key, len(row.value)) for row in found.rows())


def scan_at(
    paths: Sequence[Path],
    at: str | None,
    keys: KeyRange,
    shards: int | None,
    limit: int | None,
    in_hex: bool,
    as_json: bool,
) -> None:
    """Print up to `limit` keys of the range `keys`, with their values as of the time `at`. With `as_json`, standard
    output has nothing but rows."""
    with _open_cluster_at(paths, at, keys, shards) as found:
        rows, count = found.rows(), 0
        for row in islice(rows, limit and min(limit, sys.maxsize)):
            line = (
                _key_json(row)
                if as_json
                else f"{_describe_key(row, in_hex)}  {_format_key_or_value(row.value, in_hex, 64)}"
            )
            sys.stdout.write(line + "\n")
            count += 1
        if not as_json:
            click.echo(f"{pluralize(count, 'row')} as of {format_iso_time(found.header.began_ms)}")
        if next(rows, None) is not None:
            found.notes.append(f"there are more rows than --limit {limit}")
