"""The exact undo of some runs of writes: for each of their keys, the row to load, or why there is none.

**The rule**: a key is saved only if the disks show the runs' first write to it, and no other write after that one.
On request, only their writes after the last other one count.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import pairwise, zip_longest
from math import inf
from pathlib import Path
from typing import Literal, NamedTuple

from shardkv.machine.versioned import StoredRow
from shardkv.tools.common.failure import UNREACHABLE, USAGE, fail
from shardkv.tools.inspect.checks.doubts import AvailableDisks
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.reader_client import ask_each_or_empty
from shardkv.tools.inspect.history.recent_writes import list_recent_writes
from shardkv.tools.inspect.history.write_run_names import RunName
from shardkv.tools.inspect.history.write_runs import PAUSE_MS, RunList
from shardkv.tools.inspect.messages.configs import Configuration
from shardkv.tools.inspect.messages.progress import Progress
from shardkv.tools.inspect.messages.time_query import format_iso_time
from shardkv.tools.inspect.point_in_time.group_state import SKEW_MS
from shardkv.tools.inspect.text.formatting import Row
from shardkv.tools.inspect.undo.writes_by_key import KeyWrite, KeyWrites

Outcome = Literal["saved", "changed", "overwritten", "created", "expired", "absent", "unproven"]


class UndoRequest(NamedTuple):
    """What to undo: the named runs' writes to keys with `prefix`, from `since_ms` on. `now_ms` is when it was asked.

    With `include_overwritten`, a key that the runs wrote again after another write is saved as that write left it.
    """

    names: Sequence[RunName]
    prefix: bytes
    since_ms: int
    now_ms: int
    include_overwritten: bool


class KeyUndo(NamedTuple):
    """What the undo does about one key. A saved key has its `old` row.

    A changed or overwritten key has the last `other` write. `is_own`: the runs wrote the old row, before `since_ms`.
    """

    key: bytes
    outcome: Outcome
    old: StoredRow | None = None
    other: KeyWrite | None = None
    is_own: bool = False


@contextmanager
def plan_undo(directory: Path, request: UndoRequest, shards: int | None, progress: Progress) -> Iterator[UndoPlan]:
    """Read the disks in a directory, and open the undo. Raises `Failure`."""
    try:
        with closing(KeyWrites(request.names, request.since_ms)) as writes:
            disks = AvailableDisks(discover_peers([directory]))
            # Before the writes, so that running peers show no later end than was read.
            ends = {gid: [*ask_each_or_empty("disk_end", disks.places_of(gid)).values()] for gid in disks.gids if gid}
            listing = list_recent_writes(directory, request.prefix, shards, progress, watcher=writes, disks=disks)
            yield UndoPlan(request, writes, listing, disks, ends)
    except sqlite3.OperationalError as error:
        fail(f"the temporary file cannot be written ({error}): set TMPDIR", UNREACHABLE)


class UndoPlan:
    """The undo of `runs`. Creating it raises `Failure` if there is nothing to undo, or no old value can be proven.

    `gaps` say why writes of the runs may be missing from it, and `limits` what else is not known. Other writes were seen
    up to `seen_until_ms`.
    """

    def __init__(
        self,
        request: UndoRequest,
        writes: KeyWrites,
        listing: RunList,
        disks: AvailableDisks,
        ends: Mapping[int, list[Row]],
    ) -> None:
        self._request, self._writes, self._listing = request, writes, listing
        self._ends = ends
        self._start_ms = max(request.since_ms, min(name.first_ms for name in request.names))
        self._configs = _in_force_since(disks.configurations, self._start_ms)
        self._doubts = disks.write_doubts()
        self._forked = {doubt.gid for doubt in self._doubts if doubt.kind in ("fork", "diverged")}
        # As an owner, 0 is no group.
        self._gids = ({gid for config in self._configs for gid in config.shards} or {*writes.groups}) - {0}
        self._gids |= {gid for runs in writes.runs_of.values() for run in runs for gid in run.groups}
        self._named = {run for runs in writes.runs_of.values() for run in runs}
        self.runs = [run for run in listing.runs if run in self._named and run.last_ms >= request.since_ms]
        self.gaps = list(self._gaps_of_groups())
        self.limits = listing.limits + listing.commit_limits(listing.runs)
        self.counts = Counter(key.outcome for key in self.outcomes())
        self._refuse_if_useless()
        self.gaps += self._gaps_of_runs()
        # A group that has left takes no writes, however early its disks end.
        owners = {gid for config in _in_force_since(self._configs, inf) for gid in config.shards}
        self.seen_until_ms = min(map(self._seen_until_ms, owners & writes.groups.keys() or writes.groups))

    def outcomes(self) -> Iterator[KeyUndo]:
        """Yield each key that the runs have changed, in order."""
        for key, writes in self._writes.by_key():
            yield self._decide_key(key, writes)

    def _decide_key(self, key: bytes, writes: Sequence[KeyWrite]) -> KeyUndo:
        """Decide about a key by all its writes."""
        start = next(number for number, write in enumerate(writes) if write.chosen)
        if others := [number for number in range(start, len(writes)) if not writes[number].chosen]:
            other, start = writes[others[-1]], others[-1] + 1
            if start == len(writes):
                return KeyUndo(key, "changed", other=other)
            if not self._request.include_overwritten:
                return KeyUndo(key, "overwritten", other=other)
        first, remains = writes[start], writes[-1].remains
        # The runs may have written the key earlier, in this group or in one that had the shard before.
        earlier_owners = {config.shards[first.shard] for config in self._configs if config.num < first.arrived}
        if not all(map(self._covers_first_write, {first.gid, *earlier_owners} - {0})):
            return KeyUndo(key, "unproven")
        if first.old is None:
            return KeyUndo(key, "created" if remains else "absent")
        old = self._writes.old_row(first.old)
        if 0 < old.expires_ms <= self._request.now_ms:
            return KeyUndo(key, "expired")
        return KeyUndo(key, "saved", old, is_own=start > 0 and writes[start - 1].run in self._named)

    def _covers_first_write(self, gid: int) -> bool:
        """Return whether a group has one history, which is known from before the first write that is to be undone."""
        after_ms = self._writes.known_after_ms.get(gid)
        # 0 is the group's beginning, which is also before the entries of old releases, whose time is 0.
        return after_ms is not None and (after_ms == 0 or after_ms < self._start_ms) and gid not in self._forked

    def _gaps_of_groups(self) -> Iterator[str]:
        for gid in sorted(self._gids):
            after_ms = self._writes.known_after_ms.get(gid)
            if gid in self._forked:
                yield f"group {gid} is forked: give the disks of one history"
            elif after_ms is None:
                yield f"the writes of group {gid} were not read: give the directories of all groups"
            elif not self._covers_first_write(gid):
                yield (
                    f"group {gid} no longer keeps its writes up to "
                    f"{format_iso_time(after_ms)}{self._advice_after(after_ms)}"
                )
            elif self._listing.complete_after[gid] is None:
                yield f"the newest writes of group {gid} were not read"
            elif not self._is_live(gid) and (end_ms := self._seen_until_ms(gid)) < self._needed_until_ms(gid):
                way = (
                    "give most of its peers" if self._is_minority(gid) else "they may be old copies, unless it was idle"
                )
                yield f"the disks of group {gid} end at {format_iso_time(end_ms)}, perhaps before the runs do: {way}"

    def _is_minority(self, gid: int) -> bool:
        return any(doubt.kind == "minority" and doubt.gid == gid for doubt in self._doubts)

    def _is_live(self, gid: int) -> bool:
        """Return whether a group is running, and enough of its logs were read to show each acknowledged write."""
        return not self._is_minority(gid) and any(shape.running for shape in self._writes.groups[gid].shapes.values())

    def _needed_until_ms(self, gid: int) -> int:
        """Return the time that a group's disks must reach, to have all its writes of the runs."""
        last_ms = max(name.last_ms for name in self._request.names)
        if self._is_minority(
            gid
        ):  # the names may be from this very disk, so only a pause shows that the runs have ended
            last_ms += PAUSE_MS
        if self._configs and gid not in self._configs[-1].shards:
            left = [after.in_force_ms for config, after in pairwise(self._configs) if gid in config.shards]
            last_ms = min(last_ms, max((time_ms or last_ms for time_ms in left), default=last_ms))
        # Groups that crash together end a little apart. A follower may lack a write however recent its last one is.
        return last_ms if self._is_minority(gid) else last_ms - SKEW_MS

    def _advice_after(self, after_ms: int) -> str:
        has_later_writes = any(name.last_ms > after_ms for name in self._request.names)
        return f": --since {format_iso_time(after_ms + 1)} undoes the later ones" if has_later_writes else ""

    def _gaps_of_runs(self) -> Iterator[str]:
        names, since_ms = self._request.names, self._request.since_ms
        if any(doubt.kind == "other-groups" for doubt in self._doubts):
            yield "the runs may have writes in other groups: add the directory of a controller that is up to date"
        for run in self.runs:
            ends = (min(max(run.first_ms, since_ms), run.last_ms), run.last_ms)
            if not all(any(name.covers(run, time_ms) for name in names) for time_ms in ends):
                yield f"a run has more writes than its given name covers: to undo all, give {RunName.of(run)}"
            # From a given time on, it does not matter when the run began.
            if not run.whole and since_ms < run.first_ms:
                yield f"{RunName.of(run)} may have begun earlier, and then may have damaged the saved values already"

    def _refuse_if_useless(self) -> None:
        why = "; ".join([*self.gaps, *self.limits])
        for name, runs in self._writes.runs_of.items():
            if not runs and why:
                fail(f"these disks do not show the run {name}: {why}", UNREACHABLE)
            if not runs:
                with_prefix = " with this prefix" if self._request.prefix else ""
                fail(f"there is no run {name}{with_prefix}: `shardkv inspect history DIR` lists the runs", USAGE)
        if not self.counts:
            fail(
                "--since is after the last write of these runs, "
                f"at {format_iso_time(max(run.last_ms for run in self._named))}",
                USAGE,
            )
        if self.counts["unproven"] and not self.counts["saved"]:
            fail(f"the disks cannot prove the old values: {why}", UNREACHABLE)

    def _seen_until_ms(self, gid: int) -> int:
        """Return a time up to which each acknowledged write of a group was seen."""
        last_write_ms = self._writes.last_write_ms.get(gid, 0)
        if self._listing.complete_after[gid] is None:
            return last_write_ms or self._start_ms
        if self._is_live(gid):
            return self._request.now_ms  # the logs were read after that
        # A peer that is behind may run for long without learning of a write.
        field = "written_ms" if self._is_minority(gid) else "alive_ms"
        return max(last_write_ms, *(int(end.get(field, 0)) for end in self._ends[gid]))


def _in_force_since(known: Sequence[Configuration], time_ms: float) -> list[Configuration]:
    """Return the configurations whose groups may have served shards at or after a time."""
    return [
        config
        for config, successor in zip_longest(known, known[1:])
        if successor is None or successor.in_force_ms is None or successor.in_force_ms >= time_ms
    ]
