"""Choose and read the entries that the page lists: the newest ones, and those around each incident."""

from __future__ import annotations

import json
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import merge
from operator import attrgetter, itemgetter

from shardkv.tools.inspect.checks.doubts import AvailableDisks
from shardkv.tools.inspect.checks.incident import Incident
from shardkv.tools.inspect.cluster.group_history import Fork
from shardkv.tools.inspect.cluster.merged_log import ALL_ENTRIES, ClusterLog
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.history.write_activity import TICK_MS, WriteActivity
from shardkv.tools.inspect.text.formatting import PAGE_VALUE_BYTES, Row, format_ranges

NEWEST = 10_000
"""The page has at least so many of the newest operations. A transaction counts once for each of its keys."""
CHARS_MAX = 32 << 20
"""The shard groups share this much JSON for them."""
AROUND = 20
"""So many entries are listed on each side of the tick in which an incident begins or ends."""
WINDOWS_MAX = 24
"""The most ranges of older entries, the worst incidents' first. Each needs a replay of its own."""
TEXT_MAX = 1000
"""The words of an operation are cut after so many characters."""


@dataclass
class Excerpt:
    """Entries as the JSON that the page's script reads, each group's in order, out of `total`.

    `limits` say what is left out. `fork_times` has the first and the last time of the committed entries at a fork.
    """

    entries: list[str] = field(default_factory=list)
    total: int = 0
    limits: list[str] = field(default_factory=list)
    forks: dict[int, list[Fork]] = field(default_factory=dict)
    fork_times: dict[int, tuple[int, int]] = field(default_factory=dict)


def read_excerpt(
    traces: Sequence[PeerTrace],
    disks: AvailableDisks,
    activity: WriteActivity,
    incidents: Sequence[Incident],
    hidden: Row,
) -> Excerpt:
    """Read the entries. `hidden` are the options of `dump_log.dump_log` that redact values, if any."""
    found = Excerpt()
    # The last index is 0 if a peer has never had an entry, like a single configuration server.
    names = {trace.place: trace.name for trace in traces if trace.head.last.index}
    if not names:
        return found
    options = ALL_ENTRIES | hidden | {"outcomes": True}
    # Only the shard groups divide the budget. The controllers, group 0, get one more share, or all if they are alone.
    chars = CHARS_MAX // (len({trace.gid for trace in traces} - {0}) or 1)
    log = ClusterLog(list(names), None, names, found.limits.append, disks)
    rows = _newest_entries(log.entries("page", options | {"tail": _tail_lengths(activity)}, _encode_entry), chars)
    found.forks = {gid: list(history.forks(hidden)) for gid, history in log.histories.items()}
    firsts = {row["gid"]: row["index"] for row in reversed(rows)}
    older: list[Row] = []
    faults = [(gid, fork.at) for gid, forks in found.forks.items() for fork in forks]
    faults += ((trace.gid, trace.gaps[0]["index"]) for trace in traces if trace.gaps)
    for gid, first, last in _merge_ranges(_ranges_around_incidents(incidents, activity, faults), firsts):
        window = ClusterLog(list(names), gid, names, found.limits.append, disks)
        older += _newest_entries(
            window.entries("page", options | {"first": first, "last": last}, _encode_entry), chars // 8
        )
    found.limits += _omission_notes(log.totals, rows, older)
    values = "are redacted: equal hashes mean equal values" if hidden else f"are cut after {PAGE_VALUE_BYTES:,} bytes"
    found.limits += [*log.limits, f"values {values}"]
    rows = older + rows
    found.entries, found.total = [row["text"] for row in rows], log.totals.total()
    for gid in found.forks:
        sides = {tuple(row["side"]): row["time_ms"] for row in reversed(rows) if row["gid"] == gid and row["side"]}
        if sides:
            found.fork_times[gid] = min(sides.values()), max(sides.values())
    return found


def _tail_lengths(activity: WriteActivity) -> int:
    """Return how many operations of each group include the cluster's `NEWEST`."""
    groups = (
        [(tick.time_ms, gid, tick.written + tick.deleted) for tick in ticks[-NEWEST:]]
        for gid, ticks in activity.ticks.items()
    )
    counts: Counter[int] = Counter()
    for _, gid, keys in merge(*map(reversed, groups), reverse=True):
        counts[gid] += keys
        if counts.total() >= NEWEST and not activity.limits:
            return min(max(counts.values()), NEWEST)
    return NEWEST


def _ranges_around_incidents(
    incidents: Sequence[Incident], activity: WriteActivity, faults: Iterable[tuple[int, int]]
) -> Iterator[tuple[int, int, int]]:
    """Yield (group, first index, last index) around each (group, index) in `faults`, and both ends of each incident."""
    yield from ((gid, index - AROUND, index + AROUND) for gid, index in faults)
    for one in incidents:
        for gid in one.groups:
            ticks = activity.ticks.get(gid, [])
            for time_ms in filter(None, (one.since_ms or one.earliest_ms, one.until_ms) if ticks else ()):
                at = bisect_left(ticks, time_ms - time_ms % TICK_MS, key=attrgetter("time_ms"))
                yield gid, (ticks[at - 1].last if at else 0) - AROUND, ticks[min(at, len(ticks) - 1)].last + AROUND


def _merge_ranges(wanted: Iterable[tuple[int, int, int]], firsts: dict[int, int]) -> list[tuple[int, int, int]]:
    """Cut off what is listed anyway, from each group's index in `firsts` on, and join the ranges that touch."""
    cut = ((gid, max(first, 1), min(last, firsts.get(gid, 0) - 1)) for gid, first, last in wanted)
    joined: list[tuple[int, int, int]] = []
    for gid, first, last in sorted([one for one in dict.fromkeys(cut) if one[1] <= one[2]][:WINDOWS_MAX]):
        if joined and joined[-1][0] == gid and first <= joined[-1][2] + AROUND:
            joined[-1] = gid, joined[-1][1], max(joined[-1][2], last)
        else:
            joined.append((gid, first, last))
    return joined


def _omission_notes(totals: Counter[int], newest: Sequence[Row], older: Sequence[Row]) -> Iterator[str]:
    counts = Counter(row["gid"] for row in newest)
    for gid, total in sorted(totals.items()):
        indexes = [row["index"] for row in older if row["gid"] == gid]
        if total > counts[gid] + len(indexes):
            around = f", and around incidents the entries {format_ranges(set(indexes))}" if indexes else ""
            yield f"group {gid}: this page has the newest {counts[gid]:,} of {total:,} entries{around}"


def _encode_entry(row: Row) -> Row:
    """Encode an entry as the page's script reads it. `side` names its peers if it dates one side of a fork."""
    fields = (row[name] for name in ("gid", "index", "term", "time_ms", "fate", "forked", "peers"))
    text = json.dumps([*fields, list(_encode_operations(row))], separators=(",", ":"))
    side = row["peers"] if row["forked"] and row["time_ms"] and row["fate"] != "no" else ()
    return {"gid": row["gid"], "index": row["index"], "time_ms": row["time_ms"], "side": side, "text": text}


def _newest_entries(rows: Iterable[Row], chars: int) -> list[Row]:
    """Return the newest entries, with at most `chars` characters for each group."""
    kept: dict[int, deque[tuple[int, Row]]] = defaultdict(deque)
    sizes: Counter[int] = Counter()
    for number, row in enumerate(rows):
        gid = row["gid"]
        kept[gid].append((number, row))
        sizes[gid] += len(row["text"])
        while sizes[gid] > chars:
            sizes[gid] -= len(kept[gid].popleft()[1]["text"])
    return [row for _, row in merge(*kept.values(), key=itemgetter(0))]


def _encode_operations(row: Row) -> Iterator[list[object]]:
    """Yield [text, author, session, shard, outcome, keys, values] for each operation.

    The outcome is null if it is not known.
    """
    # An entry without operations, such as a change of members, still needs a row in the list.
    if not row.get("operations"):
        yield [row["text"], "", "", None, "", [], None]
    for one in row.get("operations", ()):
        text = one["text"] if len(one["text"]) <= TEXT_MAX else f"{one['text'][:TEXT_MAX]}..."
        session, outcome = f"{one['client']}#{one['seq']}" if "client" in one else "", one.get("outcome") or {}
        keys = one["keys"] if "keys" in one else _keys_from_legacy_row(one)
        yield [text, one.get("by", ""), session, one.get("shard"), outcome.get("text"), keys, outcome.get("values")]


def _keys_from_legacy_row(part: Row) -> list[str]:
    """Collect an operation's keys from the form jsonl, in which a running peer of 0.6.0 answers."""
    inner = (one for name in ("checks", "steps", "otherwise") for one in part.get(name, ()))
    return [part["key"]] if "key" in part else sorted({key for one in inner for key in _keys_from_legacy_row(one)})
