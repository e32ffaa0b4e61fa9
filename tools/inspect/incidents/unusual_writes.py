"""Find the deletes and overwriting loads that stand out from their client's usual work.

The counts of requests give *bursts*: a writer's deletes, or its batches of puts, up to a pause. A large burst is a
*suspect*, unless it is a steady load, and so is a spike within a burst. Only suspects are replayed, to see what they
have destroyed. Steady deletes may be a queue that is busy all day, so a long burst of them is first judged by a sample.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import islice, pairwise
from operator import itemgetter
from os.path import commonprefix
from pathlib import Path
from statistics import mean, median

from shardkv.shell import command
from shardkv.tools.inspect.checks.incident import Incident
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.cluster.peer_cache import PeerCache
from shardkv.tools.inspect.history.recent_writes import trim_to_separator
from shardkv.tools.inspect.history.write_activity import TIME_BUCKET_MS, BulkRequests, WriteActivity
from shardkv.tools.inspect.history.write_run_names import undo_command
from shardkv.tools.inspect.history.write_runs import (
    MAX_PAUSE_IN_LOAD_MS,
    MAX_PAUSE_IN_RUN_MS,
    MAX_PUT_TO_LOAD_GAP_MS,
    LoggedWrite,
    RunList,
    WriteRun,
    list_runs,
)
from shardkv.tools.inspect.history.writers import WriteSender
from shardkv.tools.inspect.incidents.correlated_stops import split_at_pauses
from shardkv.tools.inspect.text.formatting import (
    format_duration,
    format_noun_with_numbers,
    format_time,
    pluralize,
    quote_bytes,
)

MIN_KEYS_FOR_INCIDENT = 100
"""The smallest number of different keys, deleted or overwritten, that counts as an incident."""
ROUTINE_MIN_REPEATS = 4
"""The number of repetitions from which a pattern of writes counts as routine."""
MIN_STEADY_BURST_MS, MIN_SLOW_STEADY_BURST_MS = 5000, 30_000
"""A burst shorter than `MIN_STEADY_BURST_MS` never counts as steady work. One that lasts `MIN_SLOW_STEADY_BURST_MS`,
with fewer than `MIN_KEYS_FOR_INCIDENT` keys per second, does."""
MIN_PAUSE_OF_ROUTINE_WORK_MS = 500
"""A pause between requests of at least this length suggests paced application work: a bulk command does not wait that
long."""
SPIKE_RATE_FACTOR = 10
"""A second counts as a spike if it has at least this many times the burst's median number of keys."""
MAX_BURST_REPLAYS = 4
"""The maximum number of replays for one list of suspect bursts. Each replay must first restore an old state, so bursts
that are close in time share one."""
DELETE_SAMPLE_KEYS = 200
"""The sample of a burst of steady deletes grows until it has this many keys and spans about `MIN_STEADY_BURST_MS`."""


def _first_key_segment(key_hex: str) -> bytes:
    """Return a key up to its first separator (see `trim_to_separator`), such as b"jobs/", or b"" if it has none."""
    match = re.match(rb"[0-9A-Za-z\x80-\xff]*+.", bytes.fromhex(key_hex), re.DOTALL)
    return match[0] if match else b""


class _Burst:
    """One writer's deletes or loads up to a pause, as (time, requests) pairs, and what a replay has shown about their
    effects."""

    def __init__(
        self, requests: Sequence[tuple[int, BulkRequests]], whole: _Burst | None = None, only_prefix: bytes = b""
    ) -> None:
        self.requests = requests
        self.only_prefix = only_prefix
        """The replay counts only the writes under this prefix."""
        self.whole = whole
        """The enclosing burst if this one is a spike within it, or else None."""
        self.kind, client, self.token = requests[0][1][:3]
        self.writer = WriteSender.of(client, self.token)
        self.first_ms, self.last_ms = requests[0][0], requests[-1][0] + TIME_BUCKET_MS - 1
        self.keys = sum(one.keys for _, one in requests)
        bounds = [bytes.fromhex(key) for _, one in requests for key in (one.lowest, one.highest)]
        self.range = trim_to_separator(commonprefix(bounds) or b"")  # noqa: RUF071  # keys are not paths
        self.run: WriteRun | None = None
        self.first_keys: Counter[str] = Counter()
        self.destroyed_keys: set[int] = set()
        """The keys that this burst overwrote or removed, as hashes to save memory. `run` counts a key each time."""
        self.created: Counter[tuple[int, bytes]] = Counter()
        """The number of keys that any client created in this burst's key range, by (time, top prefix)."""
        self.removed: Counter[bytes | None] = Counter()
        """The number of keys that this burst removed, by top prefix. None stands for requests that span several
        prefixes."""

    @cached_property
    def keys_by_second(self) -> Counter[int]:
        """The number of keys in each second that has requests."""
        seconds: Counter[int] = Counter()
        for time_ms, one in self.requests:
            seconds[time_ms // 1000] += one.keys
        return seconds

    @cached_property
    def spikes(self) -> list[_Burst]:
        """The parts of this burst with far more keys per second than the rest. A spike has no spikes of its own."""
        seconds = self.keys_by_second
        if self.whole or len(seconds) < ROUTINE_MIN_REPEATS:
            return []
        usual = median(seconds.values())
        # The lower bound also catches the ends of a spike that began or ended within a second.
        high = (request for request in self.requests if seconds[request[0] // 1000] > 2 * usual)
        return [
            _Burst(some, self)
            for some in split_at_pauses(high, itemgetter(0), 1000)
            if max(seconds[time_ms // 1000] for time_ms, _ in some) >= SPIKE_RATE_FACTOR * usual
        ]

    def is_steady(self, whole_ms: int | None) -> bool:
        """Return whether the burst looks like steady application work: it is paced, or slow, or a load that fills most
        of `whole_ms`, the time span of all the cluster's writes."""
        lasted_ms = self.last_ms - self.first_ms
        times = sorted({time_ms for time_ms, _ in self.requests})
        if lasted_ms < MIN_STEADY_BURST_MS or len(times) < ROUTINE_MIN_REPEATS:
            return False
        is_paced = sum(b - a for a, b in pairwise(times) if b - a >= MIN_PAUSE_OF_ROUTINE_WORK_MS) > 0.8 * lasted_ms
        # One pause may be an election.
        is_paced &= sum(b - a >= MIN_PAUSE_OF_ROUTINE_WORK_MS for a, b in pairwise(times)) >= ROUTINE_MIN_REPEATS - 1
        is_slow = lasted_ms >= MIN_SLOW_STEADY_BURST_MS and 1000 * self.keys < MIN_KEYS_FOR_INCIDENT * lasted_ms
        # Fast deletes cannot go on forever unless keys are created too, which the replay will show.
        return is_paced or is_slow or (self.kind == "load" and whole_ms is not None and lasted_ms > 0.75 * whole_ms)

    def count_write(self, run: WriteRun, write: LoggedWrite) -> None:
        """Count a replayed write, if it is a part of this burst or creates keys beside it."""
        # A batch of one key is sent as a single put, which the counts of requests do not tell from other puts.
        margin_ms = MAX_PUT_TO_LOAD_GAP_MS if write.kind != run.kind else 0
        if not self.first_ms - margin_ms <= write.time_ms <= self.last_ms + margin_ms:
            return
        if not write.lowest.startswith(self.only_prefix.hex()):
            return
        # A running peer of 0.11.0 does not report tokens in a replay.
        is_own = run.writer == self.writer or (run.writer.lacks_token and not self.writer.client)
        if is_own and run.kind == self.kind:
            self.run = self.run or replace(WriteRun.starting_at(write), kind=run.kind, is_batch=run.is_batch)
            self.run.add(write)
            self.first_keys[write.lowest] += 1
            # The created keys come first.
            self.destroyed_keys.update(hash(key) for key, _, _ in write.changes[-1][write.created :])
            prefix = _first_key_segment(write.lowest)
            self.removed[prefix if prefix == _first_key_segment(write.highest) else None] += write.removed
        elif write.created and self.kind == "delete":
            for key, _, _ in write.changes[-1][: write.created]:  # the created keys come first
                if key.startswith(self.range.hex()):
                    self.created[write.time_ms, _first_key_segment(key)] += 1

    def is_queue(self) -> bool:
        """Return whether these deletes look like a queue being consumed: the replay has shown that, prefix by prefix,
        at least half as many keys were created as were deleted. Prefixes with a few deletes in all may be exceptions.
        """
        removed, queues = self._removed_outside_spikes(), self._queue_prefixes()
        unreplaced = sum(count for prefix, count in removed.items() if prefix not in queues)
        return unreplaced < min(MIN_KEYS_FOR_INCIDENT, removed.total())

    def _queue_prefixes(self) -> set[bytes | None]:
        """Return the top prefixes under which at least half as many keys were created as this burst has deleted."""
        if self.kind != "delete" or (run := self.run) is None:
            return set()
        created: Counter[bytes | None] = Counter()
        lowest, highest = _first_key_segment(run.lowest), _first_key_segment(run.highest)
        for (time_ms, prefix), count in self.created.items():
            if run.first_ms < time_ms < run.last_ms:
                created[prefix] += count
                created[None] += count if lowest <= prefix <= highest else 0
        return {prefix for prefix, count in self._removed_outside_spikes().items() if 2 * created[prefix] >= count}

    def _removed_outside_spikes(self) -> Counter[bytes | None]:
        # A spike is judged by itself.
        removed = self.removed.copy()
        for spike in self.spikes:
            removed -= spike.removed
        return removed

    def without_queue(self) -> _Burst | None:
        """Return a copy of this spike, still to be replayed, that leaves out the deletes of the queue around it.
        Return None unless the rest lies under one prefix of its own, because an undo can select no more than that."""
        if self.whole is None or not (queues := self.whole._queue_prefixes()):
            return None
        others = self.removed.keys() - queues
        prefix = others.pop() if len(others) == 1 else None
        # A request that spans several prefixes may have keys under this one too.
        if not prefix or self.removed[None] or prefix in self.whole._removed_outside_spikes():
            return None
        # Many more deletes than usual under the queue's own prefix may be the accident.
        usual = self.whole._usual_rate() * len(self.keys_by_second)
        if not self.removed.total() - self.removed[prefix] - usual < MIN_KEYS_FOR_INCIDENT <= self.removed[prefix]:
            return None
        return _Burst(self.requests, self.whole, prefix)

    def _usual_rate(self) -> float:
        """Return the mean number of keys per second outside of the spikes. Seconds without a request count too."""
        in_spikes = {second for spike in self.spikes for second in spike.keys_by_second}
        seconds = range(self.first_ms // 1000, self.last_ms // 1000 + 1)
        return mean(self.keys_by_second[second] for second in seconds if second not in in_spikes)

    def may_include_usual_work(self) -> bool:
        """Return whether this is a spike, which has all the writes of its seconds, or is partly a queue."""
        return bool(self.whole or self._queue_prefixes())

    def spans_prefixes(self) -> bool:
        """Tell whether its keys have no common prefix, or lie under several longer ones, such as app/a/ and app/b/."""
        rests = (
            key[2 * len(self.range) :] for _, request in self.requests for key in (request.lowest, request.highest)
        )
        return not self.range or len(set(map(_first_key_segment, rests))) > 1

    def sample(self, written: Mapping[int, int]) -> _Burst | None:
        """Return a late part of this burst to replay first, if the burst is long and may be consuming a queue.
        Otherwise return None. `written` counts the written keys by time bucket."""
        beside = {ms: keys for ms, keys in written.items() if keys and self.first_ms <= ms <= self.last_ms}
        if self.keys < ROUTINE_MIN_REPEATS * DELETE_SAMPLE_KEYS or 2 * sum(beside.values()) < self.keys:
            return None
        # A late part is the cheapest to replay. After the last put, a queue is only being drained.
        last_put_ms = max(beside)
        requests: list[tuple[int, BulkRequests]] = []
        keys = 0
        for time_ms, one in reversed(self.requests):
            if keys >= DELETE_SAMPLE_KEYS and requests[0][0] - time_ms > MIN_STEADY_BURST_MS:
                break
            if time_ms <= last_put_ms:
                requests.append((time_ms, one))
                keys += one.keys
        sample = _Burst(requests[::-1])
        # The sample says nothing about deletes under prefixes that it lacks.
        return sample if self._lies_mostly_under(sample._requests_by_top_prefix()) else None

    def is_queue_according_to(self, sample: _Burst) -> bool:
        """Return whether the replayed `sample` shows that this whole burst consumes a queue."""
        if sample.removed.total() < MIN_KEYS_FOR_INCIDENT or not sample.is_queue():
            return False
        # A few stray deletes in the sample do not make their prefix a queue.
        queues = {prefix for prefix in sample._queue_prefixes() if 2 * sample.removed[prefix] >= MIN_KEYS_FOR_INCIDENT}
        if None in queues:  # the queue's requests span several prefixes
            queues |= sample._refilled_prefixes() - sample.removed.keys()
        return self._lies_mostly_under(queues)

    def _refilled_prefixes(self) -> set[bytes | None]:
        """Return the top prefixes under which the replay saw many keys created, or enough for routine requests."""
        created: Counter[bytes | None] = Counter()
        for (_, prefix), count in self.created.items():
            created[prefix] += count
        requests = self._requests_by_top_prefix()
        busy = {prefix for prefix, count in created.items() if 2 * count >= MIN_KEYS_FOR_INCIDENT}
        # The sample of a slow queue has only a few keys under each of its prefixes.
        slow = {prefix for prefix, count in requests.items() if ROUTINE_MIN_REPEATS <= count <= 2 * created[prefix]}
        return busy | slow

    def _requests_by_top_prefix(self) -> Counter[bytes | None]:
        """Count for each top prefix the requests whose lowest or highest key lies under it."""
        requests: Counter[bytes | None] = Counter()
        for _, one in self.requests:
            requests.update({_first_key_segment(one.lowest), _first_key_segment(one.highest)})
        return requests

    def _lies_mostly_under(self, prefixes: Container[bytes | None]) -> bool:
        """Return whether the requests that begin or end outside these top prefixes are too few for an incident."""
        elsewhere = sum(
            one.keys
            for _, one in self.requests
            if any(_first_key_segment(key) not in prefixes for key in (one.lowest, one.highest))
        )
        return elsewhere < MIN_KEYS_FOR_INCIDENT

    def destructive_run(self) -> WriteRun | None:
        """Return the burst's writes as a run if they look like an accident. Return None if they damaged few keys,
        consumed a queue, rewrote the same keys repeatedly, or are a spike in a burst that is itself reported."""
        if (run := self.run) is None or len(self.destroyed_keys) < MIN_KEYS_FOR_INCIDENT:
            return None
        if self.whole and self.whole.destructive_run():  # which includes this spike
            return None
        is_refresh = self.kind == "load" and self.first_keys.total() >= ROUTINE_MIN_REPEATS * len(self.first_keys)
        return None if self.is_queue() or is_refresh else run


def _suspect_bursts(activity: WriteActivity) -> list[_Burst]:
    series: dict[tuple[str, WriteSender], list[tuple[int, BulkRequests]]] = defaultdict(list)
    times = [tick.time_ms for ticks in activity.ticks.values() for tick in ticks]
    for ticks in activity.ticks.values():
        for tick in ticks:
            for one in tick.bulk:
                series[one.kind, WriteSender.of(one.client, one.token)].append((tick.time_ms, one))
    # A large load may have pushed everything else off the disks.
    whole_ms = max(times) - min(times) if times and not activity.compacted else None
    bursts: list[_Burst] = []
    for (kind, _), requests in series.items():
        for burst in map(
            _Burst,
            split_at_pauses(requests, itemgetter(0), MAX_PAUSE_IN_LOAD_MS if kind == "load" else MAX_PAUSE_IN_RUN_MS),
        ):
            bursts += burst.spikes + ([] if kind == "load" and burst.is_steady(whole_ms) else [burst])
    # Up to half of a small load may be single puts.
    return [one for one in bursts if one.keys >= MIN_KEYS_FOR_INCIDENT // (2 if one.kind == "load" else 1)]


def _is_routine(burst: _Burst, run: WriteRun, accidents: Mapping[_Burst, WriteRun]) -> bool:
    """Return whether `run` is routine work: at least `ROUTINE_MIN_REPEATS` of the `accidents` destroyed at least half
    as many values, in the same keys or by the same writer under the same prefix."""

    def first_like_it(belongs: Callable[[_Burst, WriteRun], bool]) -> list[WriteRun]:
        found = (its for other, its in accidents.items() if other.kind == burst.kind and belongs(other, its))
        return list(islice((its for its in found if 2 * its.destroyed >= run.destroyed), ROUTINE_MIN_REPEATS))

    if (
        len(first_like_it(lambda other, _: other.writer == burst.writer and other.range == burst.range != b""))
        == ROUTINE_MIN_REPEATS
    ):
        return True
    # A job that is started again is a new client with the same token.
    repeats = first_like_it(
        lambda other, its: other.token == burst.token and its.lowest <= run.highest and run.lowest <= its.highest
    )
    # They must overlap each other too: one wide delete does not repeat several narrow ones.
    return len(repeats) == ROUTINE_MIN_REPEATS and max(its.lowest for its in repeats) <= min(
        its.highest for its in repeats
    )


class _BurstObserver:
    """A `write_runs.WriteObserver` that passes each replayed write to the suspect bursts that are near it in time."""

    def __init__(self, suspects: Sequence[_Burst]) -> None:
        self.clients: list[int] = []
        self._suspects: dict[int, list[_Burst]] = defaultdict(list)
        for one in suspects:
            for second in range(
                (one.first_ms - MAX_PUT_TO_LOAD_GAP_MS) // 1000, (one.last_ms + MAX_PUT_TO_LOAD_GAP_MS) // 1000 + 1
            ):
                self._suspects[second].append(one)

    def on_group_read(self, group: GroupHistory, after_ms: int | None) -> None:
        """Do nothing: `WriteActivity` already says which groups are compacted."""

    def on_write(self, run: WriteRun, write: LoggedWrite) -> None:
        """Count `write` in each suspect burst that is near it in time."""
        for suspect in self._suspects.get(write.time_ms // 1000, ()):
            suspect.count_write(run, write)


def mass_write_incidents(
    peers: PeerCache, groups: Mapping[int, GroupHistory], activity: WriteActivity, directory: Path
) -> tuple[list[Incident], list[str]]:
    """Return the incidents for unusual mass deletes and overwrites, and warnings about what the search may have missed.
    `directory` is the cluster's directory, for the undo command."""
    if not (suspects := _suspect_bursts(activity)):
        return [], []
    written_groups = {gid: groups[gid] for gid, ticks in activity.ticks.items() if ticks}

    def replay(bursts: Sequence[_Burst]) -> Iterator[RunList]:
        for some in _batch_bursts_for_replay(bursts):
            around = (
                some[0].first_ms - MAX_PUT_TO_LOAD_GAP_MS,
                max(one.last_ms for one in some) + MAX_PUT_TO_LOAD_GAP_MS,
            )
            observer = _BurstObserver(some)
            yield list_runs(written_groups, peers.shards, names=peers.token_names, around=around, observer=observer)

    samples = _samples_of_steady_deletes(suspects, activity)
    listings = list(replay(list(samples.values())))
    queues = [burst for burst, sample in samples.items() if burst.is_queue_according_to(sample)]
    suspects = [burst for burst in suspects if burst not in queues]
    listings += replay(suspects)

    accidents = {suspect: run for suspect in suspects if (run := suspect.destructive_run())}
    unusual = {burst: run for burst, run in accidents.items() if not _is_routine(burst, run, accidents)}
    # Only the replay above has shown which prefixes belong to a queue.
    narrowed = {burst: part for burst in unusual if (part := burst.without_queue())}
    listings += replay(list(narrowed.values()))
    unknown = [limit for listing in listings for limit in listing.limits]
    unknown += listings[-1].commit_limits(unusual.values())
    limits = [f"not known to the search for mass writes: {limit}" for limit in dict.fromkeys(unknown)]
    # Across several prefixes, the keys that were created meanwhile may have nothing to do with the deleted ones.
    large = (burst for burst in suspects if burst.run and burst.run.removed >= MIN_KEYS_FOR_INCIDENT)
    queues += (burst for burst in large if burst.is_queue() and burst.spans_prefixes())
    limits += (_describe_burst_taken_for_queue(burst, unusual) for burst in queues)
    if usual := len(accidents) - len(unusual):
        history = command("shardkv inspect history", directory)
        limits.append(f"taken for usual work: {pluralize(usual, 'repeated mass write')}, which `{history}` lists")
    known_ms = max((activity.ticks[gid][0].time_ms for gid in activity.compacted if activity.ticks[gid]), default=0)
    incidents = []
    for burst, run in unusual.items():
        caveat = ""
        if (part := narrowed.get(burst)) and part.run:
            incident = _make_incident(part, part.run, directory, known_ms)
            if left_out := run.removed - part.run.removed:
                caveat = f"leave out {pluralize(left_out, 'delete')} under other prefixes, which look like a queue"
        else:
            incident = _make_incident(burst, run, directory, known_ms)
            if burst.may_include_usual_work():
                caveat = "may include usual work, such as a queue: check the undo's file before you load it"
        if caveat:
            incident = replace(incident, text=f"{incident.text} The count and the undo {caveat}.")
            # A terminal does not show the text of an incident.
            limits.append(f"the count and the undo of the incident at {format_time(incident.since_ms or 0)} {caveat}")
        incidents.append(incident)
    return incidents, limits


def _samples_of_steady_deletes(suspects: Sequence[_Burst], activity: WriteActivity) -> dict[_Burst, _Burst]:
    """Return a sample for each long burst of steady deletes that may serve a queue."""
    written: Counter[int] = Counter()
    for ticks in activity.ticks.values():
        for tick in ticks:
            written[tick.time_ms] += tick.written
    steady = (burst for burst in suspects if burst.kind == "delete" and burst.is_steady(None))
    return {burst: sample for burst in steady if (sample := burst.sample(written))}


def _describe_burst_taken_for_queue(burst: _Burst, reported: Container[_Burst]) -> str:
    in_incidents = sum(spike.keys for spike in burst.spikes if spike in reported)
    exception = f", not counting {in_incidents:,} in the seconds of an incident" if in_incidents else ""
    where = f" under {quote_bytes(burst.range)}" if burst.range else ""
    return (
        f"taken for usual work, because it looks like a queue: {burst.keys - in_incidents:,} delete requests{where} "
        f"in {format_duration(burst.last_ms - burst.first_ms)}, from {format_time(burst.first_ms)}{exception}"
    )


def _batch_bursts_for_replay(suspects: Sequence[_Burst]) -> Iterator[list[_Burst]]:
    pauses = sorted((b - a for a, b in pairwise(sorted(one.first_ms for one in suspects))), reverse=True)
    yield from split_at_pauses(
        suspects, lambda one: one.first_ms, max([MAX_PAUSE_IN_RUN_MS, *pauses[MAX_BURST_REPLAYS - 1 :]])
    )


def _make_incident(burst: _Burst, run: WriteRun, directory: Path, known_ms: int) -> Incident:
    key_count = len(burst.destroyed_keys)
    prefix = trim_to_separator(run.prefix)
    where = f"all under {quote_bytes(prefix)}" if prefix else f"in {format_noun_with_numbers('group', run.groups)}"
    writer = f"client {run.writer}" if run.client else "writers without a session"
    verb = "deleted" if run.kind == "delete" else "overwrote"
    # Several programs may write with one token and no session, or through one client of the Redis port.
    title = f"{'One or more clients' if run.is_shared else 'One client'} {verb} {key_count:,} keys"
    is_whole = known_ms <= run.first_ms - MAX_PAUSE_IN_RUN_MS
    lowest, highest = (quote_bytes(bytes.fromhex(key)) for key in (run.lowest, run.highest))
    return Incident(
        "mass-delete" if run.kind == "delete" else "mass-overwrite",
        title,
        f"By {run.by or writer}, {where}, within {format_duration(max(run.last_ms - run.first_ms, 1))}.",
        tuple(sorted(run.groups)),
        since_ms=run.first_ms,
        until_ms=run.last_ms,
        earliest_ms=run.first_ms if is_whole else None,
        latest_ms=run.last_ms,
        doubt="" if is_whole else "It may have begun earlier: the entries before it are compacted.",
        evidence=(f"{writer} changed keys from {lowest} to {highest}",),
        advice="If that was a mistake, save the old values with the undo command, and give its file to `shardkv load`.",
        keys=key_count,
        undo=undo_command(run, directory, burst.only_prefix),
    )
