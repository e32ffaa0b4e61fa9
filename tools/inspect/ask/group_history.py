"""The history of one group, joined from the logs and kept pasts of its peers: who has which entries, which of them are
committed, where they fork, and which are missing."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property
from heapq import merge
from itertools import combinations, groupby, pairwise, product
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from shardkv.tools.inspect.ask.reader import Unreadable, ask, is_address, log_lines
from shardkv.tools.inspect.commitment import Commitment, LogShape
from shardkv.tools.inspect.summary import PeerSummary
from shardkv.tools.inspect.words import Row

if TYPE_CHECKING:
    from shardkv.tools.inspect.digests import Digests
    from shardkv.tools.inspect.facts import Disk, Facts

BEFORE, AFTER = 2, 20
"""How many entries before a fork are read, and from it on."""
KEPT = 0
"""In place of the term of a `Run` that only the kept past has. Its entries were applied, so they are committed."""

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


class Kept(NamedTuple):
    """The compacted entries that a peer still has, and why it may lack earlier ones."""

    first: int
    last: int
    problem: str = ""


Parting = tuple[int, list[tuple[int, tuple[str, ...]]]]
"""The index of a fork, and the term and the logs of each side."""


def renewals_after(head: PeerSummary, heads: Iterable[PeerSummary]) -> int:
    """How often the controller with this heading was renewed later. Renewed ones begin a new log, which is no fork."""
    from shardkv.ctrler.first_change import is_renewed  # which loads Trio

    same = {one.incarnation for one in heads if one.gid == head.gid == 0 and one.peer == head.peer}
    return sum(one > head.incarnation and is_renewed(one) for one in same)


class GroupHistory:
    """That of group `gid` of a cluster (its id in hex), from the `places` by name. Each question is asked once, when it is
    needed; the caller may have the `shapes` already. What cannot be read is left out, and `problems` has the first reason
    of each place."""

    def __init__(
        self, cluster: str, gid: int, places: Mapping[str, Path], shapes: dict[str, LogShape] | None = None
    ) -> None:
        self._cluster, self.gid, self.places, self._shapes = cluster, gid, places, shapes
        self._proofs: dict[tuple[str, ...], Commitment] = {}
        self._bases: dict[str, int] = {}
        self.problems: dict[Path, Unreadable] = {}
        self._facts: dict[str, Facts] = {}
        self.read: dict[str, tuple[int, Digests]] = {}
        """Of the peers that the caller has read: the last committed index, and the digests that it has got."""
        self._last_command = cache(lambda name, index: _answer("last_command", places[name], index=index).get("digest"))

    @classmethod
    def of(cls, gid: int, disks: Sequence[Disk]) -> GroupHistory:
        """From disks that were read, by their labels. A peer before 0.5.0 may tell only the digests of committed entries."""
        found = cls("", gid, {disk.label: disk.place for disk in disks}, {})
        for disk in disks:
            commit = 0 if disk.problems else disk.digests.last
            if disk.facts and (shape := disk.facts.shape):
                found._facts[disk.label], found.shapes[disk.label], commit = disk.facts, shape, shape.commit
            found.read[disk.label] = commit, disk.digests
        return found

    @property
    def shapes(self) -> dict[str, LogShape]:
        """The logs that can be read, and are of this group."""
        if self._shapes is None:
            self._shapes = {}
            for name, place in self.places.items():
                found = _answer("shape", place)
                if found.get("shape") and (found["cluster"], found["gid"]) == (self._cluster, self.gid):
                    self._shapes[name] = LogShape.from_row(found["shape"])
        return self._shapes

    def commitment(self, *names: str) -> Commitment:
        """What these logs prove together, by default all."""
        if names not in self._proofs:
            self._proofs[names] = Commitment(log for name, log in self.shapes.items() if not names or name in names)
        return self._proofs[names]

    def diverged(self) -> Iterator[tuple[str, str]]:
        """Pairs of disks with different committed entries. Terms alone do not show that: copies of a group that ran apart
        count the same terms."""
        return filter(self._end_apart, combinations(self.shapes, 2))

    def _end_apart(self, pair: tuple[str, str]) -> bool:
        index = min(self.commitment().through(self.shapes[name]) for name in pair)
        positions = {self.shapes[name].position(index) for name in pair}
        return len(positions - {None}) > 1 or len({self._last_command(name, index) for name in pair} - {None}) > 1

    @cached_property
    def conflicts(self) -> list[tuple[int, str, str]]:
        """(index, peer, peer) in order: where two that were `read` first differ in committed entries, or within a term."""
        return sorted((index, *pair) for pair in combinations(self.read, 2) if (index := self._conflict(pair)))

    def _conflict(self, pair: tuple[str, str]) -> int:
        (last, ours), (commit, theirs) = (self.read[name] for name in pair)
        last = min(last, commit)
        if not self._facts.keys() >= set(pair):
            return ours.compare(theirs, last)[1]
        (a, b), shape = (self._facts[name] for name in pair), self.shapes[pair[0]]
        if not (a.running and ours.has_past) and not (
            b.running and theirs.has_past
        ):  # else its tail may be a newer one
            last = max(last, shape.common(self.shapes[pair[1]]))
        equal, index = ours.compare(theirs, last)
        unread = [name for name in pair if not self.read[name][1].has_past]
        if not (unread and (a.base or b.base)) or any(is_address(self.places[name]) for name in pair):
            return index
        # Kept pasts are long. Equal states vouch for them, or else an equal command: its time makes it unique.
        if a.applied == b.applied and a.state_hash and b.state_hash:
            suspect = a.state_hash != b.state_hash
        else:
            suspect = not any(first < equal <= end for _, first, end in shape.runs()) and self._end_apart(pair)
        if not index and not suspect:
            return 0
        for name in unread:
            commit, digests = self.read[name]
            for at, _, digest, _ in (row for row in self._sketch(name, True) if row[0] <= commit):
                digests.add(at, digest)
            digests.has_past = True
        return ours.compare(theirs, last)[1]

    @cached_property
    def _joined(self) -> tuple[list[Run], list[Parting]]:
        """Kept pasts are long, so they are compared entry by entry only if they may hide a fork."""
        runs, partings = _compared(merge(*(self._sketch(name, False) for name in self.places)))
        overlap = any(len(run.names) == len(self._bases) and run.first < run.last for run in runs)
        if self._compacted and (partings or not overlap) and any(self.diverged()):
            return _compared(merge(*(self._sketch(name, not is_address(at)) for name, at in self.places.items())))
        return runs, partings

    def _sketch(self, name: str, kept: bool) -> Iterator[tuple[int, int, str, str]]:
        place = self.places[name]
        try:
            for batch in ask("sketch", place, kept=kept):
                self._bases |= {name: batch["base"][1]} if "base" in batch else {}
                for row in batch.get("rows", ()):
                    if row[3] == "gap":
                        self.problems.setdefault(place, Unreadable(place, row[2]))
                    else:
                        yield row[0], row[1], row[2], name
        except Unreadable as error:
            self.problems.setdefault(place, error)

    @property
    def _compacted(self) -> int:
        return max(self._bases.values(), default=0)

    @cached_property
    def kept(self) -> dict[str, Kept]:
        """What each peer has kept of its compacted entries."""
        _ = self._joined
        return {name: kept_by(place, self._bases.get(name, 0)) for name, place in self.places.items()}

    @cached_property
    def runs(self) -> list[Run]:
        """All entries that some peer has, in order of the indexes."""
        found = list(self._joined[0])
        edges = {edge for one in self.kept.values() for edge in (one.first, one.last + 1)}
        for first, last in _holes([(run.first, run.last) for run in found], self._compacted):
            for begin, end in pairwise([first, *sorted(edge for edge in edges if first < edge <= last), last + 1]):
                if names := sorted(name for name, one in self.kept.items() if one.first <= begin <= one.last):
                    found.append(Run(begin, end - 1, KEPT, tuple(names)))
        return sorted(found, key=attrgetter("first"))

    def gaps(self) -> list[str]:
        """The entries that no peer has, in words."""
        spans = [(run.first, run.last) for run in self.runs]
        return gaps_in(self.gid, spans, self._compacted, {name: one.problem for name, one in self.kept.items()})

    def forks(self, style: Row) -> Iterator[Fork]:
        """With the entries of each side. `style` has options of `listing.log`."""
        for index, sides in self._joined[1] if len(self.places) > 1 else ():
            yield Fork(
                index, tuple(Side(names, term, _around(self.places[names[0]], index, style)) for term, names in sides)
            )

    def fate(self, run: Run, index: int) -> Row:
        """{fate, forked}. A tail that was never committed is forked, but does not make the group's own log so."""
        if run.term == KEPT:
            return {"fate": "yes", "forked": False}
        together, holders = self.commitment(), set(run.names)
        rivals = [
            together.of((term, at))
            for at, sides in self._joined[1]
            if at <= index and any(holders.intersection(names) for _, names in sides)
            for term, names in sides
            if holders.isdisjoint(names)
        ]
        fate = together.of((run.term, index))
        if any(index <= self._bases[name] for name in holders):  # no log shows its term any more
            return {"fate": "yes", "forked": any(rival != "no" for rival in rivals)}
        forked = any(fate == "no" or rival != "no" for rival in rivals)
        if forked and fate == "yes":  # the proof may be the other side's, if both have this term
            fate = self.commitment(*run.names).of((run.term, index))
        return {"fate": fate, "forked": forked}


def _answer(verb: str, place: Path, **options: int) -> Row:
    """Empty if the place cannot be read, which is reported when its entries are."""
    with suppress(Unreadable):
        (found,) = ask(verb, place, **options)
        return found
    return {}


def kept_by(place: Path, base: int) -> Kept:
    """Of a peer that has compacted its log up to `base`. A running peer before 0.7.0 has kept nothing."""
    found = _answer("kept", place) if base else {}
    return Kept(found["first"] if found.get("last") else base + 1, base, found.get("problem", ""))


def gaps_in(gid: int, spans: Iterable[tuple[int, int]], compacted: int, problems: Mapping[str, str]) -> list[str]:
    """What a group lacks whose peers have these ranges of entries. `problems` are those of their kept pasts, by name."""
    why = "".join(f"; {name}: {problem}" for name, problem in problems.items() if problem)
    return [
        f"group {gid}: entries {first}..{last} " + (f"are compacted{why}" if last <= compacted else "cannot be read")
        for first, last in _holes(spans, compacted)
    ]


def _holes(spans: Iterable[tuple[int, int]], compacted: int) -> Iterator[tuple[int, int]]:
    done = 0
    for first, last in [*sorted(spans), (compacted + 1, compacted)]:
        if first > done + 1:
            yield done + 1, first - 1
        done = max(done, last)


def _compared(rows: Iterable[tuple[int, int, str, str]]) -> tuple[list[Run], list[Parting]]:
    runs: list[Run] = []
    partings: list[Parting] = []
    latest: dict[tuple[int, tuple[str, ...]], Run] = {}
    apart: set[frozenset[str]] = set()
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


def _around(place: Path, index: int, style: Row) -> dict[int, str]:
    lines: list[tuple[int, str]] = []
    with suppress(Unreadable):
        for block in log_lines(
            place, first=max(index - BEFORE, 0), last=index + AFTER - 1, kept=not is_address(place), **style
        ):
            lines += ((int(line[1]), line[0].replace("\t", "  ")) for line in _LINE.finditer(block["text"]))
    return {
        at: "\n".join(f"term {text.split(None, 1)[-1]}" for _, text in some)
        for at, some in groupby(lines, key=itemgetter(0))
    }
