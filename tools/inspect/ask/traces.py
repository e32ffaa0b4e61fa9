"""Read what the journals and logs of peers say about the past. `judge.timeline` puts it in order."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path

from shardkv.tools.common.failure import NEGATIVE, USAGE, fail, warn
from shardkv.tools.inspect.answers import (
    ConfigRecord,
    Logged,
    logged,
    typed,
)
from shardkv.tools.inspect.ask.group_history import gaps_in
from shardkv.tools.inspect.ask.last_words import Death, last_words
from shardkv.tools.inspect.ask.reader import ask, is_address, read_each
from shardkv.tools.inspect.summary import PeerSummary
from shardkv.tools.inspect.words import Row, safe


@dataclass
class PeerTrace:
    """What one peer knows about the past: its summary, and the objects of its trace by type. `told` are those
    of log entries."""

    head: PeerSummary
    journal: list[Row] = field(default_factory=list)
    runs: list[Row] = field(default_factory=list)
    told: list[Logged] = field(default_factory=list)
    stored: list[ConfigRecord] = field(default_factory=list)
    current: list[Row] = field(default_factory=list)
    gaps: list[Row] = field(default_factory=list)
    deaths: Sequence[Death] = ()
    place: Path | None = None
    kept: list[Row] = field(default_factory=list)
    past: list[Row] = field(default_factory=list)

    @property
    def name(self) -> str:
        """`server-<gid>-<peer>`."""
        return self.head.name

    @property
    def gid(self) -> int:
        """Its group."""
        return self.head.gid

    @property
    def spans(self) -> list[tuple[int, int]]:
        """The ranges of the entries that were read."""
        return [(run["first"], run["last"]) for run in (*self.kept, *self.runs)]

    @property
    def durable(self) -> int:
        """The last index that the peer has stored as committed."""
        return self.head.durable


def read_trace(place: Path, others: Iterable[PeerTrace] = ()) -> PeerTrace:
    """To save time, it leaves out compacted entries that one of the `others` has. Raises `Unreadable`."""
    whole = (one for one in others if one.spans and all(a[1] + 1 == b[0] for a, b in pairwise(one.spans)))
    known = [(one.gid, one.spans[0][0], min(one.spans[-1][1], one.durable)) for one in whole]
    answers = ask("trace", place, known=[] if is_address(place) else known)
    trace = PeerTrace(PeerSummary.from_row(next(answers)), place=place)
    kinds = {"journal": trace.journal, "run": trace.runs, "current": trace.current, "gap": trace.gaps}
    kinds |= {"kept": trace.kept, "past": trace.past}
    words = last_words(place)
    trace.deaths = words.deaths if words and place.name == trace.name else ()
    for answer in answers:
        if answer["type"] == "stored":
            trace.stored.append(typed(ConfigRecord, answer))
        elif found := logged(answer):
            trace.told.append(found)
        else:
            kinds.get(answer["type"], []).append(answer)
    return trace


def read_traces(places: Sequence[Path]) -> tuple[list[PeerTrace], int]:
    """What the peers know, by group and peer, and an exit code: see `reader.read_each`. Raises `Failure` if the places
    are of several clusters, or two of them are one peer."""
    traces: list[PeerTrace] = []
    _, worst = read_each(lambda place: traces.append(read_trace(place, traces)), places)
    one_cluster([trace.head for trace in traces], USAGE)
    for trace in (trace for trace in traces if trace.gaps):
        more = f", and {len(trace.gaps) - 1} more gaps" * (len(trace.gaps) > 1)
        warn(f"{trace.head.directory}: {trace.gaps[0]['text']}{more}")
        worst = max(worst, NEGATIVE)
    seen: dict[tuple[int, int], PeerTrace] = {}
    for trace in traces:
        twin = seen.setdefault((trace.gid, trace.head.peer), trace)
        if twin is not trace:
            fail(f"{twin.head.directory} and {trace.head.directory} are both {trace.name}", USAGE)
    return [seen[key] for key in sorted(seen)], worst


def gaps_of(group: Sequence[PeerTrace]) -> list[str]:
    """The compacted entries that no peer of a group has, in words. Damaged ones are in `PeerTrace.gaps`."""
    compacted = max(one.head.base.index for one in group)
    spans = (span for one in group for span in one.spans if span[0] <= compacted)
    return gaps_in(group[0].gid, spans, compacted, {one.name: row["text"] for one in group for row in one.past})


def groups_of(traces: Sequence[PeerTrace]) -> list[list[PeerTrace]]:
    """The peers of each group, in order of the groups."""
    return [[trace for trace in traces if trace.gid == gid] for gid in sorted({trace.gid for trace in traces})]


def one_cluster(heads: Sequence[PeerSummary], code: int) -> None:
    """Raises `Failure` with this exit code if the peers are not of one cluster."""
    other = next((head for head in heads if head.cluster != heads[0].cluster), None)
    if other is not None:
        a, b = (f"{head.directory} is of cluster {head.cluster[:8]}" for head in (heads[0], other))
        fail(f"{a}, {b}: give the peers of one cluster", code)


def old_traces(places: Iterable[Path], traces: Sequence[PeerTrace]) -> list[PeerTrace]:
    """The traces of old disks of the same cluster, each named after its directory. One that cannot be used is reported on
    standard error, but is no error."""
    found, names = [], {trace.name for trace in traces}
    for trace in read_each(read_trace, places)[0]:
        assert trace.place is not None
        if any(trace.head.cluster != other.head.cluster for other in traces):
            warn(f"{trace.place} is of another cluster: this answer is without it")
            continue
        names.add(name := safe(str(trace.place) if trace.place.name in names else trace.place.name))
        found.append(replace(trace, head=replace(trace.head, name=name)))
    return found
