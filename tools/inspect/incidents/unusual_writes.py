"""List the runs of deletes and loads that destroyed many keys which were older than the run.

The disks cannot know whether that was intended, so nothing here guesses it, and routine work is listed too.
"""

from __future__ import annotations

import re
import sqlite3
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import pairwise
from operator import attrgetter
from pathlib import Path

from shardkv.tools.inspect.checks.incident import Incident, MassWriteIncident
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.cluster.peer_cache import PeerCache
from shardkv.tools.inspect.history.destroyed_keys import DestroyedKeyCounter, DestroyedKeys
from shardkv.tools.inspect.history.recent_writes import trim_to_separator
from shardkv.tools.inspect.history.write_activity import TIME_BUCKET_MS, TimeBucket, WriteActivity
from shardkv.tools.inspect.history.write_run_names import undo_command
from shardkv.tools.inspect.history.write_runs import MAX_PAUSE_IN_RUN_MS, MAX_PUT_TO_LOAD_GAP_MS, list_runs
from shardkv.tools.inspect.incidents.correlated_stops import split_at_pauses
from shardkv.tools.inspect.messages.progress import ProgressCallback, sub_progress
from shardkv.tools.inspect.text.formatting import format_duration, quote_bytes

MIN_KEYS_FOR_INCIDENT = 100
"""The number of different keys, all older than the run, that a run must delete or overwrite to be listed."""
MAX_REPLAYS = 4
"""The maximum number of periods that are replayed separately. Each replay must first restore an old state."""

_TIME_OF_BUCKET = attrgetter("time_ms")


def mass_write_incidents(
    peers: PeerCache,
    groups: Mapping[int, GroupHistory],
    activity: WriteActivity,
    directory: Path,
    progress: ProgressCallback,
) -> tuple[list[Incident], list[str]]:
    """Return the incidents for mass deletes and overwrites, and warnings about what the search may have missed.
    `directory` is the cluster's directory, for the undo command."""
    written = {gid: groups[gid] for gid, ticks in activity.ticks.items() if ticks}
    found: list[DestroyedKeys] = []
    unknown: list[str] = []
    periods = _periods_to_replay(activity)
    for number, period in enumerate(periods):
        of_period = sub_progress(progress, number, len(periods))
        try:
            with closing(DestroyedKeyCounter(period[0])) as counter:
                listing = list_runs(
                    written, peers.shards, names=peers.token_names, around=period, progress=of_period, observer=counter
                )
                large = [one for one in counter.totals() if one.older >= MIN_KEYS_FOR_INCIDENT]
            found += large
            unknown += [*listing.limits, *listing.commit_limits(one.run for one in large)]
        except (sqlite3.OperationalError, OSError) as error:  # `list_runs` has temporary files too
            unknown.append(f"the writes that did not fit into a temporary file ({error}): set TMPDIR")
    incidents: list[Incident] = []
    for alike in _similar_runs(found):
        largest, *others = (_make_incident(one, directory, activity.complete_from_ms) for one in alike)
        similar = tuple(replace(one, is_folded=True) for one in others)
        incidents += [replace(largest, similar=similar), *similar]
    return incidents, [f"not known to the search for mass writes: {limit}" for limit in dict.fromkeys(unknown)]


def _periods_to_replay(activity: WriteActivity) -> list[tuple[int, int]]:
    """Return at most `MAX_REPLAYS` periods, as first and last times, that cover the whole of each large run."""
    ticks = sorted((tick for some in activity.ticks.values() for tick in some), key=_TIME_OF_BUCKET)
    if not (busy := list(_busy_periods(ticks))):
        return []
    gaps = [(earlier[1], later[0]) for earlier, later in pairwise(busy)]
    longest = sorted(gaps, key=lambda gap: gap[0] - gap[1])[: MAX_REPLAYS - 1]
    edges = sorted([busy[0][0], busy[-1][1], *(time_ms for gap in longest for time_ms in gap)])
    return list(zip(edges[::2], edges[1::2], strict=True))


def _busy_periods(ticks: Sequence[TimeBucket]) -> Iterator[tuple[int, int]]:
    """Yield the periods whose requests name enough keys for a large run. No run crosses the edge of a period."""
    bulk = (tick for tick in ticks if tick.has_deletes or tick.has_loads)
    for burst in split_at_pauses(bulk, _TIME_OF_BUCKET, MAX_PAUSE_IN_RUN_MS + TIME_BUCKET_MS):
        # The single puts around a load are part of it.
        since_ms = burst[0].time_ms - MAX_PUT_TO_LOAD_GAP_MS
        until_ms = burst[-1].time_ms + TIME_BUCKET_MS + MAX_PUT_TO_LOAD_GAP_MS
        first, end = (bisect_left(ticks, time_ms, key=_TIME_OF_BUCKET) for time_ms in (since_ms, until_ms))
        loaded = sum(tick.written for tick in ticks[first:end]) if any(tick.has_loads for tick in burst) else 0
        if max(loaded, sum(tick.deleted for tick in burst)) >= MIN_KEYS_FOR_INCIDENT:
            yield since_ms, until_ms


def _similar_runs(found: Sequence[DestroyedKeys]) -> list[list[DestroyedKeys]]:
    """Group the runs by their kind, their author and the top prefixes of their keys. Each group begins with its
    largest, and then its latest run."""
    alike: dict[tuple[object, ...], list[DestroyedKeys]] = defaultdict(list)
    for one in sorted(found, key=lambda one: (one.count, one.run.first_ms), reverse=True):
        prefixes = _top_prefix(one.lowest), _top_prefix(one.highest)
        # The author is the token's name and not the client, which is new each time that a job starts. A run of mostly
        # new keys ranks last, and must not take the others there.
        alike[one.run.kind, one.run.by, prefixes, one.is_mostly_new].append(one)
    return list(alike.values())


def _top_prefix(key: bytes) -> bytes:
    """Return a key up to its first separator (see `trim_to_separator`), such as b"jobs/", or b"" if it has none."""
    match = re.match(rb"[0-9A-Za-z\x80-\xff]*+.", key, re.DOTALL)
    return match[0] if match else b""


def _make_incident(destroyed: DestroyedKeys, directory: Path, known_ms: int) -> MassWriteIncident:
    run = destroyed.run
    writer = f"client {run.writer}" if run.client else "writers without a session"
    verb = "deleted" if run.kind == "delete" else "overwrote"
    key_range = f"from {quote_bytes(destroyed.lowest)} to {quote_bytes(destroyed.highest)}"
    prefix = trim_to_separator(destroyed.prefix)
    place = f"under {quote_bytes(prefix)}" if prefix else key_range
    lasted = format_duration(max(run.last_ms - run.first_ms, 1))
    age = "All of them existed before the first request."
    if destroyed.older < destroyed.count:
        newer = f"An undo also covers the {destroyed.count - destroyed.older:,} that came later."
        age = f"{destroyed.older:,} of them existed before the first request. {newer}"
    is_whole = known_ms <= run.first_ms - MAX_PAUSE_IN_RUN_MS
    return MassWriteIncident(
        "mass-delete" if run.kind == "delete" else "mass-overwrite",
        # Several programs may write with one token and no session, or through one client of the Redis port.
        f"{'One or more clients' if run.is_shared else 'One client'} {verb} {destroyed.count:,} keys",
        f"By {run.by or writer}, {place}, within {lasted}. {age}",
        tuple(sorted(run.groups)),
        since_ms=run.first_ms,
        until_ms=run.last_ms,
        earliest_ms=run.first_ms if is_whole else None,
        latest_ms=run.last_ms,
        doubt="" if is_whole else "It may have begun earlier: the entries before it are compacted.",
        evidence=(f"{writer} {verb} keys {key_range}",),
        advice="To get the old values back, save them with the undo command, and give its file to `shardkv load`.",
        keys=destroyed.count,
        undo=undo_command(run, directory),
        place=place,
        key_range=key_range,
        is_mostly_new=destroyed.is_mostly_new,
    )
