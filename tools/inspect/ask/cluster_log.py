"""One log for a cluster: each entry that some disk has, once.

The order within a group is that of its log, whatever the clocks say. Times only decide which group goes on. Each group's
entries wait in a temporary file, so only the readers of one group run at a time.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from heapq import merge
from operator import attrgetter, itemgetter
from pathlib import Path
from tempfile import TemporaryFile

from shardkv.tools.common.failure import USAGE, fail, warn
from shardkv.tools.inspect.ask.beside import AtHand, heading_of, token_names_of
from shardkv.tools.inspect.ask.forks import Parting, Run, compared, renewals_after
from shardkv.tools.inspect.ask.gather import commitment_of, labels_of
from shardkv.tools.inspect.ask.reader import Unreadable, log_lines, read_each
from shardkv.tools.inspect.ask.traces import one_cluster, read_trace
from shardkv.tools.inspect.commitment import Commitment
from shardkv.tools.inspect.summary import PeerSummary
from shardkv.tools.inspect.words import DAY_MS, Row, has_no_log


class ClusterLog:
    """The logs at these places, or those of group `gid`. What cannot be read is said on standard error, and `worst` becomes
    its exit code. `limits` fills with what the logs no longer have. Raises `Failure` for several clusters."""

    def __init__(self, places: Sequence[Path], gid: int | None) -> None:
        found, self.worst = read_each(lambda place: (place, heading_of(place)), places)
        self._heads, self._labels, self._gid = dict(found), labels_of(places), gid
        one_cluster(list(self._heads.values()), USAGE)
        if gid is not None and not self.worst and all(head.gid != gid for head in self._heads.values()):
            fail(f"there is no peer of group {gid} here", USAGE)
        self.limits: list[str] = []

    def entries(self, form: str, wanted: Row) -> Iterator[Row]:
        """The objects of `listing.log` in the form jsonl or brief, also with gid, peers, fate and forked. `wanted` are its
        options, without `limit` and `tail`. The controllers' records are no keys of the cluster."""
        groups: dict[tuple[int, int], dict[Path, PeerSummary]] = {}
        for place, head in self._heads.items():
            if self._gid in (None, head.gid):
                groups.setdefault((head.gid, -renewals_after(head, self._heads.values())), {})[place] = head
        if any(wanted[name] is not None for name in ("key", "prefix", "shard")):
            groups = {which: heads for which, heads in groups.items() if which[0]} or groups
        wanted = self._completed(wanted) if groups else wanted
        with ExitStack() as stack:
            files = [stack.enter_context(TemporaryFile("w+", encoding="utf-8")) for _ in groups]
            for (gid, age), file in zip(sorted(groups), files, strict=True):
                file.writelines(json.dumps(row) + "\n" for row in self._group(gid, groups[gid, age], form, wanted))
                file.seek(0)
                if age:
                    names = ", ".join(self._labels[place] for place in groups[gid, age])
                    self.limits.append(f"the controllers were renewed, so the log of {names} has indexes of its own")
            yield from map(itemgetter(1), merge(*(_due(map(json.loads, file)) for file in files), key=itemgetter(0)))

    def _completed(self, wanted: Row) -> Row:
        """With what a peer cannot know alone. A time of day is on the day on which the newest log ends."""
        controllers = [place for place, head in self._heads.items() if head.gid == 0]
        any_head = next(iter(self._heads.values()))
        counts = (head.shard_count for head in self._heads.values() if head.gid)
        shards = wanted["shards"] or next(filter(None, counts), None) or AtHand(max(self._heads)).shards
        end_ms = 0
        for place in self._heads if wanted["of_day"] else ():
            with suppress(Unreadable):
                end_ms = max([end_ms, *(run["to_ms"] for run in read_trace(place).runs)])
        times = {name: wanted[name] + end_ms // DAY_MS * DAY_MS for name in wanted["of_day"]}
        names = token_names_of(controllers, any_head.cluster)
        return wanted | times | {"of_day": [], "shards": shards, "authors": True, "names": names}

    def _group(self, gid: int, heads: Mapping[Path, PeerSummary], form: str, wanted: Row) -> Iterator[Row]:
        for place, head in heads.items():
            if head.store == "kvsrv":
                self.limits.append(has_no_log(str(place), bytes.fromhex(head.cluster)))
        logs, problems = {self._labels[place]: place for place in heads}, dict[Path, Unreadable]()
        runs, partings = compared(logs, problems)
        self.limits += _missing(gid, runs, max(head.base.index for head in heads.values()))
        cluster = next(iter(heads.values())).cluster
        fates = _Fates({name: commitment_of([place], cluster, gid) for name, place in logs.items()}, partings)
        shares: dict[Path, list[Run]] = {}
        for run in runs:  # the log that reaches back furthest knows the most outcomes
            place = min(
                map(logs.__getitem__, run.names), key=lambda one: (heads[one].base.index, -heads[one].last.index)
            )
            shares.setdefault(place, []).append(run)
        options = wanted | ({} if gid else {"shards": None})
        found = (self._read(place, share, form, options, problems) for place, share in shares.items())
        for row, run in merge(*found, key=lambda one: (one[0]["index"], one[1].names)):
            yield row | {"gid": gid, "peers": run.names, **fates.of(run, row["index"])}
        for error in problems.values():
            warn(error.message)
            self.worst = max(self.worst, error.exit_code)

    def _read(
        self, place: Path, runs: Sequence[Run], form: str, wanted: Row, problems: dict[Path, Unreadable]
    ) -> Iterator[tuple[Row, Run]]:
        first = max(wanted["first"], runs[0].first)
        last = runs[-1].last if wanted["last"] is None else min(wanted["last"], runs[-1].last)
        try:
            for block in log_lines(place, form, **wanted | {"first": first, "last": last}) if first <= last else ():
                if block["first"] > first:
                    self.limits.append(f"{place} has compacted entries {first}..{block['first'] - 1} just now")
                    first = block["first"]
                for row in map(json.loads, block["text"].splitlines()):
                    run = runs[bisect_right(runs, row["index"], key=attrgetter("first")) - 1]
                    if row["index"] <= run.last and row["term"] == run.term:  # a running peer may have replaced it
                        yield row, run
        except Unreadable as error:
            problems.setdefault(place, error)


class _Fates:
    """Whether the entries of a group are committed, and whether they are forked. `alone` is what each log proves itself."""

    def __init__(self, alone: Mapping[str, Commitment], partings: Sequence[Parting]) -> None:
        self._alone, self._partings = alone, partings
        self._known: dict[tuple[str, ...], Commitment] = {}

    def _of(self, names: tuple[str, ...]) -> Commitment:
        if names not in self._known:
            self._known[names] = Commitment(log for name in names for log in self._alone[name].logs)
        return self._known[names]

    def of(self, run: Run, index: int) -> Row:
        """{fate, forked}. A tail that was never committed is forked, but does not make the group's own log so."""
        together, holders = self._of(tuple(self._alone)), set(run.names)
        rivals = [
            together.of((term, at))
            for at, sides in self._partings
            if at <= index and any(holders.intersection(names) for _, names in sides)
            for term, names in sides
            if holders.isdisjoint(names)
        ]
        fate = together.of((run.term, index))
        forked = any(fate == "no" or rival != "no" for rival in rivals)
        if forked and fate == "yes":  # the proof may be the other side's, if both have this term
            fate = self._of(run.names).of((run.term, index))
        return {"fate": fate, "forked": forked}


def _missing(gid: int, runs: Sequence[Run], compacted: int) -> Iterator[str]:
    done = 0
    for first, last in [*((run.first, run.last) for run in runs), (compacted + 1, compacted)]:
        if first > done + 1:
            why = "are compacted" if first - 1 <= compacted else "cannot be read"
            yield f"group {gid}: entries {done + 1}..{first - 1} {why}"
        done = max(done, last)


def _due(rows: Iterable[Row]) -> Iterator[tuple[int, Row]]:
    """Each entry with the time at which it is its turn. One that has no time waits for the next that has."""
    waiting: list[Row] = []
    for row in rows:
        waiting.append(row)
        if row["time_ms"]:
            yield from ((row["time_ms"], one) for one in waiting)
            waiting = []
    yield from ((0, one) for one in waiting)
