"""What `shardkv inspect scan --sizes` reads from a peer, and what it prints."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator

import click

from shardkv.tools.cli.common import print_json
from shardkv.tools.common.json_rows import text_fields
from shardkv.tools.inspect.point_in_time.prefix_sizes import prefix_sizes
from shardkv.tools.inspect.text.formatting import Row, quote_bytes

PAGE_ROWS = 50_000
"""A peer's rows are asked for in pages, because each answer waits in a temporary file with its values."""

_WILDCARDS = {"anything": "*", "digit": "[0-9]*", "nothing": ""}


def peer_value_lengths(
    scan: Callable[..., Iterable[Row]], start: str | None, others: list[Row]
) -> Iterator[tuple[bytes, int]]:
    """Yield each key of a peer's `scan` in hex, with its value's length. `others` gets the objects that are no rows."""
    while start is not None:
        for row in scan(start=start, limit=PAGE_ROWS):
            if "key" in row:
                yield bytes.fromhex(row["key"]), row["bytes"]
            else:
                others.append(row)
        start = others[-1]["next"]


def show_sizes(rows: Iterable[tuple[bytes, int]], prefix: bytes, limit: int, in_hex: bool, as_json: bool) -> None:
    """Print the largest parts below a prefix, and the total."""
    found = prefix_sizes(rows, prefix, min(limit, sys.maxsize))
    if as_json:
        for part in found.largest:
            amounts = {"followed_by": part.followed_by, "keys": part.keys, "bytes": part.size}
            print_json({**text_fields("prefix", part.prefix), **amounts})
        print_json({"total_keys": found.keys, "total_bytes": found.size})
        return

    def line(size: int, keys: int, name: str) -> None:
        click.echo(f"{size:>15,} {size / (found.size or 1):>6.1%} {keys:>11,}  {name}")

    click.echo(f"{'bytes':>15} {'share':>6} {'keys':>11}  prefix")
    for part in found.largest:
        name = part.prefix.hex() if in_hex else quote_bytes(part.prefix, len(part.prefix))
        line(part.size, part.keys, name + _WILDCARDS[part.followed_by])
    if other_keys := found.keys - sum(part.keys for part in found.largest):
        line(found.size - sum(part.size for part in found.largest), other_keys, "(others, beyond --limit)")
    line(found.size, found.keys, "(total of keys and values, in one replica)")
