"""The history of one group, joined from its peers' logs and recent pasts: which peer has which entries, which entries
are committed, where the logs fork, and which entries are missing."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property
from itertools import combinations, groupby, pairwise, product, zip_longest
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from shardkv.tools.inspect.cluster.peer_traces import PeerTrace, read_trace, trace_question
from shardkv.tools.inspect.cluster.quick_compare import traces_if_logs_agree
from shardkv.tools.inspect.cluster.reader_client import (
    Unreadable,
    ask_each_or_empty,
    is_address,
    read_log_text_blocks,
)
from shardkv.tools.inspect.cluster.side_by_side import read_ahead
from shardkv.tools.inspect.messages.commit_proof import CommitProof, CommitStatus, LogShape
from shardkv.tools.inspect.messages.entry_digests import Digests
from shardkv.tools.inspect.messages.json_lines import Elected, EntryEvent, MembersChanged, from_json
from shardkv.tools.inspect.messages.peer_summary import PeerSummary
from shardkv.tools.inspect.text.formatting import Row

if TYPE_CHECKING:
    from shardkv.tools.inspect.messages.disk_facts import InspectedDisk

ENTRIES_SHOWN_BEFORE_FORK, ENTRIES_SHOWN_AFTER_FORK = 2, 20
"""How many entries are shown before a fork, and how many from the fork onward."""
TAIL_ENTRIES_TO_COMPARE = 64
"""How many entries are compared at the end of the range that two logs share. This many nearly always include a command,
whose timestamp makes it unique to one history."""
PLACEHOLDER_TERM_FOR_UNDO_LOG = 0
"""The placeholder term of an `EntryRange` that exists only in the recent past. Those entries were applied, so they are
committed."""

_LOG_LINE_WITH_INDEX = re.compile(r"^ *(\d+) .*", re.MULTILINE)


class ForkSide(NamedTuple):
    """One side of a fork: the `names` of the peers that have the same entry there, and that entry's `term`. `lines` has
    the first peer's formatted entries around the fork, by index."""

    names: tuple[str, ...]
    term: int
    lines: Mapping[int, str]


class Fork(NamedTuple):
    """The first index at which two logs of a group have different entries."""

    at: int
    sides: tuple[ForkSide, ...]


class EntryRange(NamedTuple):
    """The entries `first` to `last`, all of one `term`, which exactly the peers in `names` have."""

    first: int
    last: int
    term: int
    names: tuple[str, ...]


def count_later_controller_renewals(head: PeerSummary, heads: Iterable[PeerSummary]) -> int:
    """Return how many renewals of the controllers `heads` show after the disk `head`, or 0 if it is not a controller's.
    Renewed controllers begin a new log, which is not a fork."""
    same = {one.incarnation for one in heads if one.gid == head.gid == 0 and one.peer == head.peer}
    later = [incarnation for incarnation in same if incarnation > head.incarnation]
    if not later:
        return 0
    from shardkv.ctrler.first_change import is_renewed_incarnation  # which takes long to load

    return sum(map(is_renewed_incarnation, later))


def first_kept_index(kept: Row, log: LogShape) -> int:
    """Return the index of the oldest entry in a peer's recent past or log. `kept` is the peer's answer to the "kept"
    query."""
    # A peer that has compacted everything, and has no recent past, answers with the empty range 1..0.
    return int(kept["first"]) if kept.get("last") else log.first.index + 1


class GroupHistory:
    """The combined history of group `gid`, read from `places` (by peer name). Peers that cannot be read are left out.

    If `shapes` is None, the logs' shapes are requested when first needed, and only those from `cluster` (an id in hex)
    are kept.
    """

    def __init__(
        self, cluster: str, gid: int, places: Mapping[str, Path], shapes: dict[str, LogShape] | None = None
    ) -> None:
        self._cluster, self.gid, self.places, self._shapes = cluster, gid, places, shapes
        self._proofs: dict[tuple[str, ...], CommitProof] = {}
        self._kept: dict[str, tuple[int, int]] | None = None
        self.traces: dict[str, PeerTrace] = {}
        self.read: dict[str, tuple[int, Digests]] = {}
        """For each peer whose entries were read, by name: (last committed index, digests of its entries)."""
        self._unread: set[str] = set()
        # Peers give no checksums over the network.
        directories = [place for place in places.values() if not is_address(place)]
        self._all_sums = cache(lambda edges: ask_each_or_empty("sums", directories, edges=edges))

    @classmethod
    def of(cls, gid: int, disks: Sequence[InspectedDisk]) -> GroupHistory:
        """Build a history from inspected `disks`, named by their labels."""
        found = cls("", gid, {disk.label: disk.place for disk in disks}, {})
        for disk in disks:
            commit = 0
            if disk.facts and (shape := disk.facts.shape):
                found.shapes[disk.label], commit = shape, shape.commit
            found.read[disk.label] = commit, disk.digests
        found._kept = {disk.label: disk.facts.kept for disk in disks if disk.facts and disk.facts.kept}
        return found

    @classmethod
    def from_traces(cls, gid: int, traces: Mapping[str, PeerTrace], *, compared: bool = False) -> GroupHistory:
        """Build a history from `traces`, by peer name. Pass `compared` if they were read for a comparison: the recent
        pasts are then compared too, so that forks are found."""
        shapes = {name: one.head.shape for name, one in traces.items() if one.head.shape}
        found = cls("", gid, {name: one.place for name, one in traces.items()}, shapes)
        found.traces = dict(traces)
        if compared:
            found._compare_compacted({name: (one.first, one.base) for name, one in traces.items()})
        return found

    def _compare_compacted(self, kept: Mapping[str, tuple[int, int]]) -> None:
        """Compare the peers' compacted entries, whose ranges `kept` gives as (first, last) by peer name. There are many
        such entries, so they are decoded into `traces` and `read` only if their checksums differ."""
        # Peers give no checksums over the network.
        local = [name for name in kept if not is_address(self.places[name])]
        last_kept = max((last for _, last in kept.values()), default=0)
        # A checksum covers the entries between two edges. So each peer has all of them, or is not compared there.
        # A peer that begins after `last_kept` has nothing to compare.
        starts = {first for first, _ in kept.values() if first <= last_kept}
        # Logs may rightly differ after their commit index.
        ends = {min(log.commit, last_kept) + 1 for log in self.shapes.values()}
        edges = sorted(starts | ends)
        if len(local) < 2 or len(edges) < 2:
            return
        if not self._checksums_differ(local, edges):
            # A peer without any checksums could not be read, so it has not agreed.
            self._unread = {name for name in local if not self._checksums(name, tuple(edges))}
            return
        self._unread = set(local)
        with read_ahead(trace_question(self.places[name], compared="all") for name in local):
            for name in local:
                with suppress(Unreadable):
                    self._decode_entries(name)

    def _decode_entries(self, name: str) -> None:
        self.traces[name] = trace = read_trace(self.places[name], compared="all")
        self._unread.discard(name)
        # A peer that installs a snapshot still has its old log, which may never have been committed.
        if not trace.head.is_installing_snapshot:
            # Prefer the index from `of`: `durable_commit` trusts the state even if the log does not lead to it, as when
            # log/ is an old copy, whose uncommitted end would then look like a fork.
            committed = self.read[name][0] if name in self.read else trace.durable_commit
            self.read[name] = committed, trace.digests

    def uncompared_warnings(self) -> list[str]:
        """Return a warning for each peer whose recent past could not be read, and so was not compared."""
        return [f"the recent past of {name} could not be read, so it was not compared" for name in sorted(self._unread)]

    def _checksums(self, name: str, edges: tuple[int, ...]) -> list[int | None]:
        return list(self._all_sums(edges).get(self.places[name], {}).get("sums", ()))

    @cached_property
    def retained_ranges(self) -> dict[str, Row]:
        """The range of entries that each peer still keeps, by name: its answer to the "kept" query, or {} if it gave
        none."""
        answers = ask_each_or_empty("kept", self.places.values())
        return {name: answers[place] for name, place in self.places.items()}

    def _checksums_differ(self, names: Iterable[str], edges: Sequence[int]) -> bool:
        sums = zip_longest(*(self._checksums(name, tuple(edges)) for name in names))
        # A peer that lacks some entries of a range gives None for it, which is not a disagreement.
        return any(len({*some} - {None}) > 1 for some in sums)

    @property
    def shapes(self) -> dict[str, LogShape]:
        """The shape of each log that can be read and belongs to this group, by peer name."""
        if self._shapes is None:
            self._shapes = {}
            answers = ask_each_or_empty("shape", self.places.values())
            for name, place in self.places.items():
                found = answers[place]
                if found.get("shape") and (found["cluster"], found["gid"]) == (self._cluster, self.gid):
                    self._shapes[name] = from_json(LogShape, found["shape"])
        return self._shapes

    def shape_at(self, place: Path) -> LogShape | None:
        """Return the shape of the log at one of the places, or None if it is not among `shapes`."""
        return next((log for name, log in self.shapes.items() if self.places[name] == place), None)

    def unread_majority_warning(self) -> Iterator[str]:
        """Yield a warning if the voters that were not read form a majority, and so may have committed entries on their
        own."""
        if not self.shapes:
            return
        voters = dict(max(self.shapes.values(), key=lambda shape: shape.last).voters)
        # A recovering or forming peer may lack committed entries, so it does not count.
        # Nor does a learner, a removed peer, or a disk that was replaced.
        voting = (log for log in self.shapes.values() if log.counts and log.peer in voters)
        read = len({log.peer for log in voting if log.incarnation >= voters[log.peer]})
        if 2 * read < len(voters):
            yield f"the newest writes of group {self.gid}: only {read} of {len(voters)} voters were read"

    def commitment(self, *names: str) -> CommitProof:
        """Return the proof of which entries are committed, based on the logs of the peers `names` (by default all)."""
        if names not in self._proofs:
            self._proofs[names] = CommitProof(log for name, log in self.shapes.items() if not names or name in names)
        return self._proofs[names]

    def committed_by_now(self, log: LogShape) -> int:
        """Return the last index of `log` that is certainly committed. If later entries are in doubt and a peer is
        running, the peers are asked again."""
        committed = self.commitment().committed_through(log)
        if committed < log.last.index and any(shape.running for shape in self.shapes.values()):
            later = GroupHistory(self._cluster, self.gid, self.places)
            committed = max(committed, later.commitment().committed_through(log))
        return committed

    def diverged(self, *, by_checksums: bool = True) -> Iterator[tuple[str, str]]:
        """Yield the pairs of peer names whose disks hold different committed entries at the end of their common
        committed range.

        Equal terms do not prove equal entries: copies of a group that ran separately use the same term numbers. So pass
        `by_checksums=False` only if the entries have already been compared.
        """
        for pair in combinations(self.shapes, 2):
            index = min(self.commitment().committed_through(self.shapes[name]) for name in pair)
            positions = {self.shapes[name].position(index) for name in pair}
            if len(positions - {None}) > 1 or (
                by_checksums
                and self._checksums_differ(pair, range(max(index - TAIL_ENTRIES_TO_COMPARE, 0) + 1, index + 2))
                and not any(read_trace(self.places[name], compared="log").head.is_installing_snapshot for name in pair)
            ):
                yield pair

    @cached_property
    def conflicts(self) -> list[tuple[int, str, str]]:
        """A sorted list of (index, peer, peer): for each pair of peers, the first index at which they differ in a
        committed entry, or in entries of the same term."""
        if self._kept is None:  # nobody has read the logs either
            self._kept = {
                name: (self.retained_ranges[name].get("first", 1), log.commit) for name, log in self.shapes.items()
            }
        self._compare_compacted(self._kept)
        return sorted((index, *pair) for pair in combinations(self.read, 2) if (index := self._first_conflict(pair)))

    @cached_property
    def all_agree(self) -> bool:
        """Whether all logs are intact, and no two peers have different entries at an index."""
        skimmed = traces_if_logs_agree(self.places)
        if skimmed and self._kept is None:  # only the compacted entries are left to compare
            self._kept = {name: (trace.first, trace.base) for name, trace in skimmed.items()}
        return bool(skimmed) and not self.conflicts

    def _first_conflict(self, pair: tuple[str, str]) -> int:
        (last, ours), (commit, theirs) = (self.read[name] for name in pair)
        last = min(last, commit)
        logs = [(self.shapes[name], self.read[name][1]) for name in pair if name in self.shapes]
        if len(logs) == 2 and not any(log.running and digests.read_later for log, digests in logs):
            last = max(last, logs[0][0].last_common_index(logs[1][0]))
        return ours.compare(theirs, last)[1]

    @staticmethod
    def join[T](items: Iterable[T], key: Callable[[T], tuple[Any, ...]], rank: Callable[[T], int]) -> list[T]:
        """Merge the `items` that several peers report about their entries, and return them sorted. Of the items with
        the same `key`, keep the first one that has the highest `rank`.

        A key begins with the entry's index. The result is sorted by the key without its last part.
        """
        found: dict[tuple[Any, ...], T] = {}
        for item in items:
            if rank(found.setdefault(at := key(item), item)) < rank(item):
                found[at] = item
        return [found[at] for at in sorted(found, key=lambda at: at[:-1])]

    @cached_property
    def entry_events(self) -> list[tuple[EntryEvent, CommitStatus]]:
        """The events in all peers' entries (such as elections and membership changes), without duplicates, each with
        its commit status. Not every log can show what a membership entry changed, so a version that does is preferred.
        """
        said = [
            ((one.index, one.term, repr(one)), one, one.index <= trace.durable_commit)
            for trace in self.traces.values()
            for one in trace.entry_events
        ]
        sure = {key for key, _, is_stored in said if is_stored}
        found = self.join(said, itemgetter(0), lambda one: isinstance(one[1], MembersChanged) and bool(one[1].change))
        return [
            (one, "yes" if key in sure else self.commitment().commit_status((one.term, one.index)))
            for key, one, _ in found
        ]

    @property
    def leaders(self) -> dict[int, int]:
        """The leader of each term whose first entry is available, by term."""
        return {event.term: event.leader for event, _ in self.entry_events if isinstance(event, Elected)}

    def comparison_table(self, cuts: Iterable[int] = ()) -> Iterator[tuple[int, int, list[EntryRange]]]:
        """Split all indexes into ranges in which nothing changes, and yield (first, last, sides) for each. `sides` has
        one `EntryRange` for each different version of those entries. Each index in `cuts` also begins a range."""
        traces = self.traces
        # `kept` are the runs of the recent past, if it was decoded, and `runs` those of the log.
        runs_by_peer = {name: [*trace.kept, *trace.runs] for name, trace in traces.items()}
        for first, end in pairwise(sorted({*cuts, *self._range_boundaries()})):
            # Nothing changes between two edges, so the first entry stands for the whole range.
            sides: dict[tuple[int, bytes], list[str]] = {}
            for name, runs in runs_by_peer.items():
                begun = bisect_right(runs, first, key=itemgetter("first"))
                # Otherwise the range is before the peer's first run, among damaged entries, or after its end.
                if begun and first <= runs[begun - 1]["last"]:
                    # The term is not enough: copies of a group that ran apart count the same terms.
                    term_and_digest = runs[begun - 1]["term"], traces[name].digests.read(first, first)
                    sides.setdefault(term_and_digest, []).append(name)
            yield first, end - 1, [EntryRange(first, end - 1, term, tuple(names)) for (term, _), names in sides.items()]

    def _range_boundaries(self) -> set[int]:
        """Return the indexes at which a new range must begin: where a peer's run of one term or its recent past begins
        or has ended, and where two peers begin to differ or to agree again."""
        edges: set[int] = set()
        for trace in self.traces.values():
            edges.update((trace.first, trace.base + 1))
            for run in (*trace.kept, *trace.runs):
                edges.update((run["first"], run["last"] + 1))
        for trace, other in combinations(self.traces.values(), 2):
            edges.update(first for first, _, _ in trace.digests.common_ranges(other.digests))
        return edges

    @cached_property
    def runs(self) -> list[EntryRange]:
        """All entries that any peer has, as ranges in index order. After a fork, ranges overlap."""
        runs: list[EntryRange] = []
        for first, last, sides in self.comparison_table():
            keepers = tuple(name for name, trace in self.traces.items() if trace.first <= first <= trace.base)
            if sides:
                runs += sides
            elif keepers:
                runs.append(EntryRange(first, last, PLACEHOLDER_TERM_FOR_UNDO_LOG, keepers))
        return [run._replace(names=tuple(sorted(run.names))) for run in runs]

    @cached_property
    def _fork_sides(self) -> list[list[EntryRange]]:
        """The sides of each fork."""
        partings = []
        already_apart: set[frozenset[str]] = set()
        for _, runs in groupby(self.runs, key=attrgetter("first")):
            sides = list(runs)
            pairs = {frozenset(pair) for a, b in combinations(sides, 2) for pair in product(a.names, b.names)}
            if not pairs <= already_apart:
                partings.append(sorted(sides, key=attrgetter("names")))
            already_apart |= pairs
        return partings

    @property
    def is_linear(self) -> bool:
        """Whether no log is damaged, every recent past could be compared, and no two peers have different entries at an
        index. Meaningful only for traces that were read for comparison."""
        return not (self._fork_sides or self._unread or any(trace.gaps for trace in self.traces.values()))

    def gaps(self, *, damaged: bool = True) -> list[str]:
        """Return warnings about the entries that no peer has because they are compacted and, with `damaged`, because
        they cannot be read."""
        compacted = max((one.base for one in self.traces.values()), default=0)
        problems = {name: one.problem for name, one in self.traces.items()}
        spans = [run[:2] for run in self.runs if damaged or run.first <= compacted]
        never_written = [(0, trace.origin) for trace in self.traces.values()]
        return self.uncompared_warnings() + describe_gaps(self.gid, [*never_written, *spans], compacted, problems)

    def forks(self, style: Row) -> Iterator[Fork]:
        """Yield the forks, with the entries of each side. `style` has options of `dump_log.dump_log`."""
        for sides in self._fork_sides:
            found = (
                ForkSide(names, term, _log_lines_around_fork(self.places[names[0]], at, style))
                for at, _, term, names in sides
            )
            yield Fork(sides[0].first, tuple(found))

    def commit_status(self, run: EntryRange, index: int) -> Row:
        """Return {"fate", "forked"} for the entry at `index` in `run`. "fate" says whether it is committed ("yes", "no"
        or "unknown"), and "forked" whether it comes after a fork.

        An uncommitted tail that lost to other entries counts as forked, but the winning entries do not.
        """
        # Pasts whose checksums differ are decoded, and their runs have real terms. So no rival of a KEPT run is known.
        if run.term == PLACEHOLDER_TERM_FOR_UNDO_LOG:
            return {"fate": "yes", "forked": False}
        holders = set(run.names)
        own_side_lost = False
        rival_fates = []
        for sides in self._fork_sides:
            # A fork says nothing about earlier entries, or about peers that are on none of its sides.
            follows_fork = sides[0].first <= index and any(holders.intersection(side.names) for side in sides)
            if not follows_fork:
                continue
            for side in sides:
                side_fate = self._side_commit_status(sides, side)
                if holders.isdisjoint(side.names):
                    rival_fates.append(side_fate)
                elif side_fate == "no":
                    own_side_lost = True

        fate = self.commitment().commit_status((run.term, index))
        if fate == "unknown" and own_side_lost:  # it follows an entry that can never be committed
            fate = "no"
        rival_may_be_committed = any(rival != "no" for rival in rival_fates)
        # A compacted entry was committed, although no log shows its term any more.
        if any(index <= self.traces[name].base for name in holders):
            return {"fate": "yes", "forked": rival_may_be_committed}
        # A lost entry is forked even if its rivals have lost too. Without a rival, it is only a tail.
        forked = rival_may_be_committed or (fate == "no" and bool(rival_fates))
        if forked and fate == "yes":  # the proof may be the other side's, if both have this term
            fate = self.commitment(*run.names).commit_status((run.term, index))
        return {"fate": fate, "forked": forked}

    def _side_commit_status(self, sides: Sequence[EntryRange], side: EntryRange) -> CommitStatus:
        """Return whether `side`, one of the `sides` of a fork, is committed: "yes", "no" or "unknown". A side that some
        peer has compacted is committed, although no log can prove that any more."""
        compacted = [one for one in sides if any(one.first <= self.traces[name].base for name in one.names)]
        fate = "yes" if side in compacted else self.commitment().commit_status((side.term, side.first))
        # Only one entry can be committed at an index, so the rival of a compacted side has lost.
        return "no" if compacted and fate == "unknown" else fate


def group_histories(traces: Sequence[PeerTrace]) -> dict[int, GroupHistory]:
    """Return the history of each group, in order of the groups."""
    by_group = groupby(sorted(traces, key=attrgetter("gid")), key=attrgetter("gid"))
    return {gid: GroupHistory.from_traces(gid, {one.name: one for one in some}) for gid, some in by_group}


def describe_gaps(gid: int, spans: Iterable[tuple[int, int]], compacted: int, problems: Mapping[str, str]) -> list[str]:
    """Return a warning for each range of the group's entries that no (first, last) in `spans` covers. `compacted` is
    the highest compacted index, and `problems` has each peer's problem with its recent past, by name."""
    why = "".join(f"; {name}: {problem}" for name, problem in problems.items() if problem)
    gaps = []
    done = 0
    for first, last in [*sorted(spans), (compacted + 1, compacted)]:  # the empty span reveals a gap at the end
        if first > done + 1:
            state = f"are compacted{why}" if first - 1 <= compacted else "cannot be read"
            gaps.append(f"group {gid}: entries {done + 1}..{first - 1} {state}")
        done = max(done, last)
    return gaps


def _log_lines_around_fork(place: Path, index: int, style: Row) -> dict[int, str]:
    lines: list[tuple[int, str]] = []
    with suppress(Unreadable):
        for block in read_log_text_blocks(
            place,
            first=max(index - ENTRIES_SHOWN_BEFORE_FORK, 0),
            last=index + ENTRIES_SHOWN_AFTER_FORK - 1,
            kept=not is_address(place),
            **style,
        ):
            lines += (
                (int(line[1]), line[0].replace("\t", "  ")) for line in _LOG_LINE_WITH_INDEX.finditer(block["text"])
            )
    return {
        at: "\n".join(f"term {text.split(None, 1)[-1]}" for _, text in some)
        for at, some in groupby(lines, key=itemgetter(0))
    }
