"""Where the logs of a group part, and the entries of each side there."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from heapq import merge
from itertools import combinations, groupby, product
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

from shardkv.ctrler.first_change import is_renewed
from shardkv.tools.inspect.ask.reader import Unreadable, ask, log_lines
from shardkv.tools.inspect.summary import PeerSummary
from shardkv.tools.inspect.words import Row

BEFORE, AFTER = 2, 20
"""How many entries before a fork are read, and from it on."""

_LINE = re.compile(r"^ *(\d+) .*", re.MULTILINE)


class Side(NamedTuple):
    """Logs with the same entry at a fork, its term, and the lines of the first log around it, by index."""

    names: tuple[str, ...]
    term: int
    lines: Mapping[int, str]


class Fork(NamedTuple):
    """The first index at which two logs of a group have different entries."""

    at: int
    sides: tuple[Side, ...]


@dataclass
class Run:
    """Consecutive entries of one term that just these logs have."""

    first: int
    last: int
    term: int
    names: tuple[str, ...]


Parting = tuple[int, list[tuple[int, tuple[str, ...]]]]
"""The index of a fork, and the term and the logs of each side."""


def renewals_after(head: PeerSummary, heads: Iterable[PeerSummary]) -> int:
    """How often the controller with this heading was renewed later. Renewed ones begin a new log, which is no fork."""
    same = {one.incarnation for one in heads if one.gid == head.gid == 0 and one.peer == head.peer}
    return sum(one > head.incarnation and is_renewed(one) for one in same)


def compared(logs: Mapping[str, Path], problems: dict[Path, Unreadable]) -> tuple[list[Run], list[Parting]]:
    """The logs of one group, by name: who has which entries, and where they fork. Both are in order of the indexes. What
    cannot be read is left out, and `problems` gets the first reason of each place."""
    runs: list[Run] = []
    partings: list[Parting] = []
    latest: dict[tuple[int, tuple[str, ...]], Run] = {}
    apart: set[frozenset[str]] = set()
    rows = merge(*(_sketch(name, place, problems) for name, place in logs.items()))
    for index, there in groupby(rows, key=itemgetter(0)):
        sides = [(term, tuple(row[3] for row in same)) for (term, _), same in groupby(there, key=itemgetter(1, 2))]
        pairs = {frozenset(pair) for (_, some), (_, others) in combinations(sides, 2) for pair in product(some, others)}
        if not pairs <= apart:
            apart |= pairs
            partings.append((index, sorted(sides, key=itemgetter(1))))
        for side in sides:
            if side not in latest or latest[side].last != index - 1:
                latest[side] = Run(index, index, *side)
                runs.append(latest[side])
            latest[side].last = index
    return runs, partings


def forks(logs: Mapping[str, Path], style: Row) -> Iterator[Fork]:
    """Of the logs of one group, by name. What cannot be read is left out: the verdict says why. `style` has
    options of `listing.log`."""
    for index, sides in compared(logs, {})[1] if len(logs) > 1 else ():
        yield Fork(index, tuple(Side(names, term, _around(logs[names[0]], index, style)) for term, names in sides))


def _sketch(name: str, place: Path, problems: dict[Path, Unreadable]) -> Iterator[tuple[int, int, str, str]]:
    try:
        for batch in ask("sketch", place):
            for row in batch.get("rows", ()):
                if row[3] == "gap":
                    problems.setdefault(place, Unreadable(place, row[2]))
                else:
                    yield row[0], row[1], row[2], name
    except Unreadable as error:
        problems.setdefault(place, error)


def _around(place: Path, index: int, style: Row) -> dict[int, str]:
    lines: list[tuple[int, str]] = []
    with suppress(Unreadable):
        for block in log_lines(place, first=max(index - BEFORE, 0), last=index + AFTER - 1, **style):
            lines += ((int(line[1]), line[0].replace("\t", "  ")) for line in _LINE.finditer(block["text"]))
    return {
        at: "\n".join(f"term {text.split(None, 1)[-1]}" for _, text in some)
        for at, some in groupby(lines, key=itemgetter(0))
    }
