"""Compare the logs of a group's peers, index by index.

Only a digest of each entry is read, and forgotten after its index. Two logs may differ where the entries are not
committed: a peer may be behind, and a leader that was cut off leaves entries that no other peer has. A difference is
*fatal* if it is a `rules.contradiction`. `cross_check` has the rules that need more than one index.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import permutations
from pathlib import Path
from typing import Any, Generic, TypeVar

from shardkv.tools.inspect.answers import TRIES_MAX
from shardkv.tools.inspect.commitment import Commitment, Committed
from shardkv.tools.inspect.rules import contradiction
from shardkv.tools.inspect.summary import PeerSummary

SketchRow = list[Any]
"""[index, term, digest, kind, voters | null], as in `traces`."""
Version = tuple[int, str | None]
"""(term, digest). The digest of a log's base is None: its entry is compacted, and only the term is known."""


@dataclass
class LogCopy:
    """A peer's log, read forward. `durable` is the last index that the peer has
    stored as committed. `gaps` are the entries before `row` that cannot be read: (first, last, the reason in words)."""

    label: str
    place: Path
    head: PeerSummary
    rows: Iterator[SketchRow]
    row: SketchRow | None = None
    last: int = 0
    gaps: list[tuple[int, int, str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        applied = self.head.applied
        self.durable = self.head.durable
        if self.head.intent == applied:  # its next start finishes the installation of this snapshot
            self.head = replace(self.head, base=applied)
            kept = any(row[:2] == [applied.index, applied.term] and row[3] != "gap" for row in self.rows)
            self.rows = self.rows if kept else iter(())
        self.last = self.base = self.head.base.index
        self.advance()

    def committed_by(self, index: int) -> float:
        """A term by which this entry was committed. The state of a running peer was read later than its term."""
        known = self.head.commit if self.head.running else self.durable
        return self.head.term if index <= known else math.inf

    @property
    def identity(self) -> tuple[int, int]:
        """Whose disk it is: the peer and its incarnation."""
        return self.head.peer, self.head.incarnation

    def advance(self) -> None:
        """Go to the next entry that can be read."""
        self.gaps = []
        while (row := next(self.rows, None)) is not None and row[3] == "gap":
            self.gaps.append((row[0], row[1], row[2]))
            self.last = min(row[1], row[0] + TRIES_MAX)  # the last index of the log may itself be damaged
        self.row = row
        if row is not None:
            self.last = row[0]

    def damage_at(self, index: int) -> str:
        """Why this entry cannot be read; "" if it can, or if the log does not have it."""
        return next((text for first, last, text in self.gaps if first <= index <= last), "")


@dataclass
class Range:
    """Consecutive indexes with the same result: a line of `diff`, and an object of `diff --json`.

    `state`: agree, missing (some peers do not have the entries yet), conflict (they have different ones), gap (a log
    has a hole, or entries that cannot be read), compacted (no peer has them any more). `terms`: the term at each peer that
    has the first entry. `committed`: in a conflict, the peers that have stored that their entry is committed. `fatal`: no
    crash explains it, and `why` says which rule is broken. `diverged`: in a conflict, the peers that differ from a
    majority which agrees.
    """

    first: int
    last: int
    state: str
    terms: dict[str, int]
    missing: list[str]
    compacted: list[str]
    committed: list[str]
    fatal: bool = False
    why: str = ""
    diverged: list[str] = field(default_factory=list)
    forked = False  # fatal because of a conflict; it is no key of the object

    def continues(self, other: Range) -> bool:
        """Whether `other` is the next index with the same result."""
        return self.last + 1 == other.first and self._result() == other._result()

    def _result(self) -> tuple[Any, ...]:
        terms = self.terms if self.state == "conflict" else sorted(self.terms)
        return (self.state, terms, self.missing, self.compacted, self.committed, self.why, self.diverged)


@dataclass
class MergedRange:
    """Consecutive indexes of the merged log. `state`: committed (the peers in `by` have stored that it is), quorum (a
    majority of the voters has the same entries: `by`), compacted (too few peers still have the entries to compare
    them), short (no majority has the entries: the merged log ends before them). `committed` is what all peers
    prove together."""

    first: int
    last: int
    term: int
    state: str
    by: list[str]
    voters: int
    committed: Committed = "unknown"

    def continues(self, other: MergedRange) -> bool:
        """Whether `other` is the next index with the same result."""
        mine, others = ((s.term, s.state, s.by, s.voters, s.committed) for s in (self, other))
        return self.last + 1 == other.first and mine == others


@dataclass
class DiffSummary:
    """The last object of `diff --json`. `copies`: pairs of directories that are copies of one peer's disk. `lasts`:
    the last index of each peer. `findings`: the faults that no single index shows. `not_compared`: the other voters."""

    entries: int = 0
    copies: list[list[str]] = field(default_factory=list)
    fatal: bool = False
    first_difference: Range | None = None
    lasts: dict[str, int] = field(default_factory=dict)
    findings: list[str] = field(default_factory=list)
    not_compared: list[str] = field(default_factory=list)


R = TypeVar("R", Range, MergedRange)


class _Joined(Generic[R]):
    """Joins the results of consecutive indexes, and passes each range on when it is complete."""

    def __init__(self, on_complete: Callable[[R], None]) -> None:
        self._on_complete: Callable[[R], None] = on_complete
        self._open: R | None = None

    def add(self, found: R) -> R:
        """The range that the next index belongs to."""
        if self._open is not None and self._open.continues(found):
            self._open.last = found.last
        else:
            self.end()
            self._open = found
        return self._open

    def end(self) -> None:
        """The last range is complete."""
        if self._open is not None:
            self._on_complete(self._open)


def compare(
    copies: Sequence[LogCopy],
    on_range: Callable[[Range], None],
    on_merged: Callable[[MergedRange], None] | None,
    known: Commitment,
) -> DiffSummary:
    """Compare the logs. `on_range` gets each range as soon as it is complete. `on_merged` gets the log that a
    majority has, up to its first "short" range."""
    done = DiffSummary(copies=list(_copies(copies)))
    ranges, merged = _Joined(on_range), _Joined(on_merged or (lambda found: None))
    merge = _Merge(copies)
    merge.ended = on_merged is None
    index = min((c.row[0] for c in copies if c.row is not None), default=1)
    index = min([index, *(c.base for c in copies if c.base), *(c.gaps[0][0] for c in copies if c.gaps)])
    while any(c.row is not None or max(c.base, c.last) >= index for c in copies):
        held = {c.label: c.row for c in copies if c.row is not None and c.row[0] == index}
        found = ranges.add(_at(index, copies, held))
        if found.state not in ("agree", "compacted") and done.first_difference is None:
            done.first_difference = found
        done.fatal = done.fatal or found.fatal
        done.entries += bool(held)
        if not merge.ended:
            one = merge.at(index, held)
            if held:
                one.committed = "yes" if one.state == "committed" else known.of((one.term, index))
            merged.add(one)
        for copy in copies:
            if copy.row is not None and copy.row[0] == index:
                copy.advance()
        index += 1
    ranges.end()
    merged.end()
    done.lasts = {c.label: c.last for c in copies}
    return done


def _copies(copies: Sequence[LogCopy]) -> Iterator[list[str]]:
    first: dict[tuple[int, int], str] = {}
    for copy in copies:
        twin = first.setdefault(copy.identity, copy.label)
        if twin != copy.label:
            yield [twin, copy.label]


def _at(index: int, copies: Sequence[LogCopy], held: dict[str, SketchRow]) -> Range:
    terms = {label: int(row[1]) for label, row in held.items()}
    versions: dict[str, Version] = {label: (row[1], row[2]) for label, row in held.items()}
    missing, compacted, gaps = [], [], {}
    for copy in copies:
        if copy.label in held:
            continue
        if damage := copy.damage_at(index):
            gaps[copy.label] = f"in the log of {copy.label}, {damage}"
        elif index <= copy.base or (copy.row is not None and copy.head.running):
            compacted.append(copy.label)  # a running peer may have compacted more since its base was read
            if index == copy.base:
                terms[copy.label] = copy.head.base.term
                versions[copy.label] = (terms[copy.label], None)
        elif copy.row is not None:
            gaps[copy.label] = f"the log of {copy.label} has a hole here"
        else:
            missing.append(copy.label)
    committed = [c.label for c in copies if c.durable >= index]
    found = Range(index, index, "agree", terms, missing, compacted, [])
    if _differ(versions):
        found.state = "conflict"
        found.committed = committed
        found.why = _broken_rule(versions, {c.label: c.committed_by(index) for c in copies if c.label in committed})
        found.fatal = found.forked = bool(found.why)
        found.diverged = _diverged(versions)
    elif gaps:
        found.state = "gap"
    elif not held:
        found.state = "compacted"
    elif missing:
        found.state = "missing"
    if gaps:
        found.missing, found.fatal = [*missing, *gaps], True
        found.why = "; ".join(filter(None, [found.why, *gaps.values()]))
    if missing and any(c.durable >= index for c in copies if c.label in missing):
        found.fatal = True
        found.why = found.why or "a peer has committed it and does not have it"
    return found


def _same(a: Version, b: Version) -> bool:
    return a[0] == b[0] and (a[1] == b[1] or None in (a[1], b[1]))


def _differ(versions: dict[str, Version]) -> bool:
    found = list(versions.values())
    return any(not _same(found[0], other) for other in found[1:]) or len({d for _, d in found if d is not None}) > 1


def _diverged(versions: dict[str, Version]) -> list[str]:
    """The peers that differ from more than half of them."""
    for version in versions.values():
        others = [label for label, other in versions.items() if not _same(version, other)]
        if 2 * len(others) < len(versions):
            return others
    return []


def _broken_rule(versions: dict[str, Version], committed: dict[str, float]) -> str:
    """The rule that these versions break. `committed` has a term by which each peer's entry was committed.
    "" if one of them is only an uncommitted tail."""
    for (one, a), (other, b) in permutations(versions.items(), 2):
        if not _same(a, b) and (rule := contradiction(a[0], committed.get(one), b[0], other in committed)):
            return {
                "both committed": "two entries are committed here",
                "one term": f"two entries of term {a[0]}",
                "later leader": f"{one} has committed an entry of term {a[0]} here, {other} has one of the later term {b[0]}",
            }[rule]
    return ""


class _Merge:
    """The log that a majority has, index by index."""

    def __init__(self, copies: Sequence[LogCopy]) -> None:
        self._copies = {c.label: c for c in copies}
        lowest = min(copies, key=lambda c: c.base)
        self._voters: set[tuple[int, int]] = {(p, i) for p, i in lowest.head.voters}
        self.ended = False

    def at(self, index: int, held: dict[str, SketchRow]) -> MergedRange:
        """The entry that the most peers have at `index`."""
        groups: dict[Version, list[str]] = {}
        for label, row in held.items():
            groups.setdefault((row[1], row[2]), []).append(label)
        best: MergedRange | None = None
        for (term, _), labels in groups.items():
            members = next((held[label][4] for label in labels if held[label][4] is not None), None)
            voters = self._voters if members is None else {(p, i) for p, i in members}
            peers = {self._copies[label].identity: label for label in labels}  # copies of one disk are one peer
            by = [label for identity, label in peers.items() if identity in voters]
            sure = [label for label in peers.values() if self._copies[label].durable >= index]
            state = "committed" if sure else "quorum" if len(by) > len(voters) // 2 else "short"
            merged = MergedRange(index, index, term, state, sure or by, len(voters))
            rank = ("short", "quorum", "committed").index(state)
            if best is None or (rank, len(by)) > (("short", "quorum", "committed").index(best.state), len(best.by)):
                best = merged
                chosen = voters
        if best is None:
            by = self._compacted(index)
            if not by and any(copy.damage_at(index) for copy in self._copies.values()):
                self.ended = True
                return MergedRange(index, index, 0, "short", by, len(self._voters))
            return MergedRange(index, index, 0, "compacted", by, len(self._voters), "yes")
        if best.state == "short" and self._compacted(index):
            best.state = "compacted"
        self.ended = best.state == "short"
        if not self.ended:
            self._voters = chosen
        return best

    def _compacted(self, index: int) -> list[str]:
        return [c.label for c in self._copies.values() if c.base >= index]
