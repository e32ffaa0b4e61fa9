"""The implementation of `shardkv inspect scan --sizes`: reading the sizes of a peer's values, and printing the largest
key prefixes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import click

from shardkv.tools.cli.common import print_json
from shardkv.tools.common.json_rows import text_or_base64_field
from shardkv.tools.inspect.point_in_time.prefix_sizes import prefix_sizes
from shardkv.tools.inspect.text.formatting import Row, quote_bytes

ROWS_PER_SCAN_PAGE = 50_000
"""The number of rows requested from a peer at a time. They are paged because each result, values included, is buffered
in a temporary file."""

_PREFIX_WILDCARDS = {"anything": "*", "digit": "[0-9]*", "nothing": ""}


def peer_value_lengths(
    scan: Callable[..., Iterable[Row]], start: str | None, others: list[Row]
) -> Iterator[tuple[bytes, int]]:
    """Yield (key, length of its value) for each row that `scan` returns from `start` on, page by page. `scan` must
    return its keys in hex.

    The objects that are not rows, such as each page's heading and end, are appended to `others`.
    """
    while start is not None:
        for row in scan(start=start, limit=ROWS_PER_SCAN_PAGE):
            if "key" in row:
                yield bytes.fromhex(row["key"]), row["bytes"]
            else:
                others.append(row)
        start = others[-1]["next"]


def show_sizes(rows: Iterable[tuple[bytes, int]], prefix: bytes, limit: int, in_hex: bool, as_json: bool) -> None:
    """Group the (key, value length) pairs `rows` by the next part of the key after `prefix`, and print the `limit`
    largest groups and the total."""
    found = prefix_sizes(rows, prefix, limit)
    if as_json:
        for part in found.largest:
            amounts = {"followed_by": part.followed_by, "keys": part.keys, "bytes": part.size}
            print_json({**text_or_base64_field("prefix", part.prefix), **amounts})
        print_json({"total_keys": found.keys, "total_bytes": found.size})
        return

    def line(size: int, keys: int, name: str) -> None:
        click.echo(f"{size:>15,} {size / (found.size or 1):>6.1%} {keys:>11,}  {name}")

    click.echo(f"{'bytes':>15} {'share':>6} {'keys':>11}  prefix")
    for part in found.largest:
        name = part.prefix.hex() if in_hex else quote_bytes(part.prefix, len(part.prefix))
        line(part.size, part.keys, name + _PREFIX_WILDCARDS[part.followed_by])
    if other_keys := found.keys - sum(part.keys for part in found.largest):
        line(found.size - sum(part.size for part in found.largest), other_keys, "(others, beyond --limit)")
    line(found.size, found.keys, "(total of keys and values, in one replica)")
