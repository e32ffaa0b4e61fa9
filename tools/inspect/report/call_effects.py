"""Join the recorded calls of a test's clients with the Raft logs: what has become of each write?

Each group is replayed once, on the peer that has most of its committed entries. Of the other peers, only the entries
that are not known to be committed are read.

**The rules**: "took effect" needs a committed entry that changed something. "No entry" needs logs that are whole from
before the call on. That is judged by the order of the calls, because a peer's clock is not the test's.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from shardkv.tools.common.client_calls import (
    CONFIGURATION_KEY,
    NO_EFFECT,
    NO_ENTRY,
    NOT_KNOWN,
    TOOK_EFFECT,
    CallEffects,
    Change,
    ClientCall,
    SentWrite,
    WriteEffect,
)
from shardkv.tools.inspect.checks.doubts import AvailableDisks
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.cluster.reader_client import Unreadable, ask
from shardkv.tools.inspect.text.call_values import show_change, show_key
from shardkv.tools.inspect.text.formatting import Row, escape_unprintable

JOIN_CPU_LIMIT_S = 5.0
"""The CPU time that the replays and the formatting of their values may take together, so that most of a page's time
is left for the rest."""
MAX_JOINED_CHANGES = 50_000
_CODES_THAT_A_SESSION_REMEMBERS = ("OK", "NO_KEY", "VERSION", "NOT_A_NUMBER")


def join_calls_with_logs(
    calls: Sequence[ClientCall], groups: Mapping[int, GroupHistory], disks: AvailableDisks, hide: Callable[[str], str]
) -> CallEffects:
    """Return the effect of each write of `calls`, or the reason why the logs could not be read. Raises no `Exception`."""
    try:
        return CallEffects(list(_Join(calls, groups, disks, hide).effects()))
    except Exception as error:  # noqa: BLE001  # tidy: the page shows the calls without their effects
        why = error.why if isinstance(error, Unreadable) else f"{type(error).__name__}: {error}"
        return CallEffects(problem=escape_unprintable(hide(why))[:300])


class _Join:
    def __init__(
        self,
        calls: Sequence[ClientCall],
        groups: Mapping[int, GroupHistory],
        disks: AvailableDisks,
        hide: Callable[[str], str],
    ) -> None:
        self._calls, self._hide = calls, hide
        writes = [write for call in calls for write in call.writes]
        self._sessions: dict[str, int] = {}
        for write in filter(lambda write: write.session, writes):
            self._sessions[write.session] = min(write.number, self._sessions.get(write.session, write.number))
        self._rows: defaultdict[object, list[Row]] = defaultdict(list)
        """The rows of `write_effects`, with `gid` and `committed`, by their subject."""
        self._gap_ends: dict[int, int] = {}
        self._cpu_deadline_s, self._changes = time.process_time() + JOIN_CPU_LIMIT_S, 0
        wanted = [gid for gid in groups if (self._sessions if gid else any(write.request for write in writes))]
        self._doubts = [doubt.text for doubt in disks.cluster_doubts()] if wanted else []
        self._without_log = [gid for gid in wanted if not groups[gid].shapes]  # such as a kvsrv
        for gid in (gid for gid in wanted if gid not in self._without_log):
            self._read_group(groups[gid], disks)
        self._gap_reasons = {gid: f"group {gid} lacks entries up to {end}" for gid, end in self._gap_ends.items()}
        # Each rebuild raises the epoch. The log before it was lost, although no index is missing from the new one.
        rebuild = max(self._rows["repairs"], key=lambda row: row["epoch"], default=None)
        if rebuild and rebuild["epoch"] and rebuild["index"] > self._gap_ends[0]:
            self._gap_ends[0], self._gap_reasons[0] = rebuild["index"], "the controllers were rebuilt from the groups"

    def _read_group(self, group: GroupHistory, disks: AvailableDisks) -> None:
        proof = group.commitment()
        committed = {name: proof.committed_through(shape) for name, shape in group.shapes.items()}
        best = max(committed, key=lambda name: (committed[name], -group.traces[name].first))
        seen: set[tuple[int, int]] = set()
        for name in [best, *(name for name in committed if name != best)]:
            if name != best and group.shapes[name].last.index <= committed[name]:
                continue
            place = group.places[name]
            *rows, end = ask(
                "effects",
                place,
                shards=disks.peer(place).shards,
                sessions=self._sessions,
                since=0 if name == best else committed[name] + 1,
                cpu_limit_s=self._cpu_deadline_s - time.process_time(),
            )
            self._cpu_deadline_s -= end["cpu_s"]
            # Damage can also end a log early.
            last = max(group.shapes[name].last.index, committed[name])
            gap_end = last if end["last"] < last else end["gap_end"]
            self._gap_ends[group.gid] = max(gap_end, self._gap_ends.get(group.gid, 0))
            for row in (row for row in rows if (row["term"], row["index"]) not in seen):
                is_proven = row["index"] <= committed[name]
                status = "yes" if is_proven else proof.commit_status((row["term"], row["index"]))
                self._rows[row["subject"]].append(row | {"gid": group.gid, "committed": status})
                self._changes += len(row.get("changes", ()))
            seen.update((row["term"], row["index"]) for row in rows)
            if self._changes > MAX_JOINED_CHANGES:
                raise Unreadable(place, f"the calls have changed more than {MAX_JOINED_CHANGES:,} keys")

    def effects(self) -> Iterator[list[WriteEffect]]:
        """Yield the effects of each call."""
        # For each group, the first call that began after another one had returned whose entry lies at or after the end
        # of the group's gap. The entries of all later calls can only follow that entry.
        whole_from = {gid: len(self._calls) for gid, end in self._gap_ends.items() if end}
        for call in (call for call in self._calls if call.end_ms is not None and not call.error):
            # `put_many` also returns if some of its writes are still on their way.
            for write in (write for write in call.writes if write.is_answered or write.request):
                # A later repeat proves nothing: it may have been on its way while the call returned.
                rows = [row for row in self._rows_of(write) if _was_applied(row)]
                if rows and (gid := rows[0]["gid"]) in whole_from and rows[0]["index"] >= self._gap_ends[gid]:
                    whole_from[gid] = min(whole_from[gid], call.next_call)
        for position, call in enumerate(self._calls):
            gaps = [gid for gid, first in whole_from.items() if position < first]
            yield [self._effect(write, gaps) for write in call.writes]

    def _rows_of(self, write: SentWrite) -> list[Row]:
        return self._rows.get(write.request or f"{write.session} {write.shard} {write.number}", [])

    def _effect(self, write: SentWrite, gaps: Sequence[int]) -> WriteEffect:
        if write.untraceable:
            return WriteEffect(NOT_KNOWN, write.untraceable)
        rows = self._rows_of(write)
        if decided := (self._change_effect(write, rows) if write.request else self._write_effect(rows)):
            return decided
        for row in rows:
            if row["committed"] == "unknown":
                return _at(row, NOT_KNOWN, f"its entry {row['index']} in group {row['gid']} is not committed so far")
            if row["committed"] == "yes" and row["outcome"] is None:
                return _at(row, NOT_KNOWN, f"the state before its entry {row['index']} in group {row['gid']} is gone")
        for gid in (*self._without_log, *gaps):
            if bool(gid) != bool(write.request):
                return WriteEffect(NOT_KNOWN, self._gap_reasons.get(gid, f"group {gid} has no log that can be read"))
        if self._doubts:
            return WriteEffect(NOT_KNOWN, escape_unprintable(f"the logs may not be whole: {self._doubts[0]}"))
        if not rows:
            return WriteEffect(NO_ENTRY)
        last = max(rows, key=lambda row: row["committed"] == "yes")
        if last["committed"] == "no":
            return _at(last, NO_EFFECT, "it was never committed")
        if last["outcome"]["effect"] == "duplicate":  # so the first one is not on these disks
            return _at(last, NOT_KNOWN, f"only a repeat was found, entry {last['index']} in group {last['gid']}")
        return _at(last, NO_EFFECT, self._hide(last["outcome"]["text"]))

    def _write_effect(self, rows: Sequence[Row]) -> WriteEffect | None:
        """Return the effect of a write if one of its entries has decided it for good."""
        outcomes = [(row, row["outcome"]) for row in rows if row["committed"] == "yes" and row["outcome"]]
        repeats = sum(outcome["effect"] == "duplicate" for _, outcome in outcomes)
        for row, outcome in outcomes:
            if outcome["effect"] == "applied" and row["changes"]:
                return replace(_at(row, TOOK_EFFECT), changes=list(map(self._change, row["changes"])), repeats=repeats)
            if outcome["effect"] in ("applied", "none") and outcome["code"] in _CODES_THAT_A_SESSION_REMEMBERS:
                why = "no change" if outcome["effect"] == "applied" else self._hide(outcome["text"])
                return replace(_at(row, NO_EFFECT, why), repeats=repeats)
        return None

    def _change(self, row: Row) -> Change:
        if time.process_time() > self._cpu_deadline_s:  # it takes long to search a binary value for tokens
            raise TimeoutError("the calls have changed too many values")
        before, after = (value and (bytes.fromhex(value[0]), value[1]) for value in (row["old"], row["new"]))
        old, new = show_change(before, after, self._hide)
        return Change(show_key(bytes.fromhex(row["key"]), self._hide), old, new + row["ttl"])

    def _change_effect(self, write: SentWrite, rows: Sequence[Row]) -> WriteEffect | None:
        """Return the effect of a change of the configuration, if the controllers have begun or refused it."""
        records = {row["record"]: row for row in rows if _was_applied(row)}
        cancelled = escape_unprintable(self._hide(records.get("ended", {}).get("why", "")))
        if not (begun := records.get("decided") or records.get("begun")):
            return _at(records["ended"], NO_EFFECT, f"refused: {cancelled}") if cancelled else None
        # Only the record `decided` proves that the configuration of this number is the request's.
        new = self._in_force(begun["num"]) if "decided" in records else None
        if new is None:
            return _at(begun, NOT_KNOWN, f"configuration {begun['num']} was begun for it, and is not in force")
        num, old = begun["num"], self._in_force(begun["num"] - 1)
        if write.is_shared:
            return _at(new, NOT_KNOWN, f"several calls sent this request, which made one configuration, {num}")
        changes = [Change(CONFIGURATION_KEY, str(num - 1), f"{num}{' (cancelled)' * bool(cancelled)}")]
        if old is not None:
            if old["groups"] != new["groups"]:
                changes.append(Change("groups", str(old["groups"]), str(new["groups"])))
            owners = enumerate(zip(old["owners"], new["owners"], strict=True))
            changes += (Change(f"shard {at}", f"group {a}", f"group {b}") for at, (a, b) in owners if a != b)
            if cancelled and len(changes) == 1:  # a cancelled change uses up its number
                return _at(new, NO_EFFECT, f"cancelled, so configuration {num} is like {num - 1}")
        return replace(_at(new, TOOK_EFFECT), changes=changes)

    def _in_force(self, num: int) -> Row | None:
        return next(filter(_was_applied, self._rows.get(num, ())), None)


def _was_applied(row: Row) -> bool:
    return row["committed"] == "yes" and row["outcome"] is not None and row["outcome"]["effect"] == "applied"


def _at(row: Row, verdict: str, why: str = "") -> WriteEffect:
    return WriteEffect(verdict, why, row["gid"], row["index"], row["term"])
