"""The entries of a log in words, compressed for a page."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from shardkv.shell import command
from shardkv.tools.common.page import ENTRIES_BLOCK, packed
from shardkv.tools.inspect.ask.reader import Unreadable, log_lines

ENTRIES_MAX = 200_000
"""A page has the last so many entries of a log ..."""
PACKED_BYTES_MAX = 8 << 20
"""... or fewer, if they take more than this."""

_LINE = re.compile(r"^ *(\d+) .*", re.MULTILINE)


class Texts(NamedTuple):
    """As `page.Entries` has them."""

    blocks: dict[int, str]
    missing: str


def entry_texts(place: Path, last: int) -> Texts:
    """The lines of `inspect log`, up to the index `last`."""
    blocks: dict[int, str] = {}
    problems: list[str] = []
    size = 0
    found = entry_lines(place, max(0, last - ENTRIES_MAX + 1), last, problems)
    for number, lines in groupby(found, key=lambda line: line[0] // ENTRIES_BLOCK):
        by_index = groupby(lines, key=lambda line: line[0])
        blocks[number] = packed({index: "\n".join(text for _, text in some) for index, some in by_index})
        size += len(blocks[number])
        while size > PACKED_BYTES_MAX:
            size -= len(blocks.pop(next(iter(blocks))))
    why = f"not on this page, or unreadable ({problems[0]})" if problems else "not on this page"
    return Texts(blocks, f"{why}: see `{command('shardkv inspect log', place, from_='INDEX')}`")


def entry_lines(place: Path, first: int, last: int, problems: list[str]) -> Iterator[tuple[int, str]]:
    """Each line with its index. Why some cannot be read is added to `problems`."""
    try:
        for block in log_lines(place, first=first, last=last):
            for line in _LINE.finditer(block["text"]):
                yield int(line[1]), line[0].lstrip().replace("\t", "  ")
    except Unreadable as error:
        problems.append(error.why)
