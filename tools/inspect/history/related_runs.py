"""Finds the runs of writes that may belong to the same accident, such as a mistaken bulk delete, as a given run.

A *part* is a run that only a pause, or the Redis port, has separated from the given one: the same client did the same
kind of work. The log cannot show whether that work was a mistake too, so parts are offered, and never undone unasked.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from heapq import nlargest, nsmallest
from operator import attrgetter
from typing import NamedTuple

from shardkv.store.records import common_prefix
from shardkv.tools.inspect.history.mass_writes import mass_writes_affecting_key
from shardkv.tools.inspect.history.recent_writes import trim_to_separator
from shardkv.tools.inspect.history.write_run_names import RunName
from shardkv.tools.inspect.history.write_runs import MAX_PAUSE_IN_RUN_MS, WriteRun
from shardkv.tools.inspect.history.writers import WriteSender
from shardkv.wire.client_ids import is_shared_client

MAX_PAUSE_IN_ACCIDENT_MS = 600_000
"""The longest pause within one accident: enough for a stalled download, or for somebody to run a command again."""
LATEST_RUNS_GIVEN_UNDO_COMMAND = 2
"""Besides its mass writes, at most this many of the latest runs that wrote a key get an undo command in its history."""
MAX_SMALL_RUNS_SHOWN = 20
"""Of the related runs that consist of single writes, a key's history shows only this many."""
MAX_RUN_NAMES_IN_COMMAND = 10
"""If an undo command would name more runs than this, it uses one name for each series of them where possible."""


def other_runs_of_same_accident(given: Sequence[WriteRun], runs: Sequence[WriteRun]) -> list[WriteRun]:
    """Return the other parts of the `given` runs, in the order of `runs`.

    A part that has only created keys counts too: a later part may have overwritten them, and their values are not old.
    """
    by_sender: dict[WriteSender, list[WriteRun]] = {}
    for run in runs:
        by_sender.setdefault(_sender(run), []).append(run)
    parts: set[WriteRun] = set()
    for run in given:
        if run not in parts:
            parts |= _runs_chained_in_time(
                [run], (other for other in by_sender[_sender(run)] if _is_same_work(run, other))
            )
    parts -= {*given}
    return [run for run in runs if run in parts]


def _sender(run: WriteRun) -> WriteSender:
    # One Redis connection writes without a session to its peer's own group, and through a shared client to the others.
    return WriteSender(0, run.token) if is_shared_client(run.client) else run.writer


def _is_same_work(run: WriteRun, other: WriteRun) -> bool:
    if run.kind == other.kind and run.is_batch and other.is_batch:
        return True
    # A load sends a batch of one key as a put. But single writes are also what any application does all day.
    has_same_kind = run.kind == other.kind or {run.kind, other.kind} == {"put", "load"}
    # The Redis port splits one connection's writes by their groups, whatever their keys look like.
    is_concurrent = run.writer != other.writer and other.overlaps(
        run.first_ms - MAX_PAUSE_IN_RUN_MS, run.last_ms + MAX_PAUSE_IN_RUN_MS
    )
    return has_same_kind and (is_concurrent or _overlaps_key_prefix(other, trim_to_separator(run.prefix)))


def _overlaps_key_prefix(run: WriteRun, prefix: bytes) -> bool:
    """Return whether the run's span of keys overlaps the keys with a prefix."""
    # `lowest` is cut, since it may itself begin with the prefix.
    return bytes.fromhex(run.lowest)[: len(prefix)] <= prefix <= bytes.fromhex(run.highest)


def _runs_chained_in_time(given: Sequence[WriteRun], candidates: Iterable[WriteRun]) -> set[WriteRun]:
    """Return the `given` runs, and the `candidates` that are linked to one of them by a chain of runs with no pause
    longer than `MAX_PAUSE_IN_ACCIDENT_MS`."""
    chains: list[set[WriteRun]] = []
    end_ms = 0
    for run in sorted({*given, *candidates}, key=attrgetter("first_ms")):
        if not chains or run.first_ms - end_ms > MAX_PAUSE_IN_ACCIDENT_MS:
            chains.append(set())
        chains[-1].add(run)
        end_ms = max(end_ms, run.last_ms)
    return {run for chain in chains if not chain.isdisjoint(given) for run in chain}


def run_names_for_undo_command(parts: Sequence[WriteRun], runs: Sequence[WriteRun]) -> list[RunName]:
    """Return run names for an undo command that select `parts` and none of the other `runs`. Many parts are merged into
    one name for each kind and writer, if that selects nothing else."""
    names = list(map(RunName.of, parts))
    if len(names) <= MAX_RUN_NAMES_IN_COMMAND:
        return names
    spans: dict[tuple[str, WriteSender], RunName] = {}
    for name in names:
        span = spans.get((name.kind, name.writer), name)
        spans[name.kind, name.writer] = span._replace(last_ms=max(span.last_ms, name.last_ms))
    for run in {*runs} - {*parts}:
        overlapping = (span for span in spans.values() if run.overlaps(span.first_ms, span.last_ms))
        if any(span.covers(run, max(run.first_ms, span.first_ms)) for span in overlapping):
            return names
    return list(spans.values())


class RunsAroundKey(NamedTuple):
    """The runs of writes to show in a key's history.

    `suspects` have written the key, and get an undo command each; the latest comes first. `parts` has the other parts
    of each. `related` are further runs that may belong to the same accident, and `hidden` counts the small ones that
    were left out. `mass_writes` are the mass writes of the key. `prefix` is the range of keys in which the rest can be
    looked up.
    """

    suspects: list[WriteRun]
    parts: dict[WriteRun, list[WriteRun]]
    related: list[WriteRun]
    hidden: int
    mass_writes: list[WriteRun]
    prefix: bytes


def runs_around_key(runs: Sequence[WriteRun], key: bytes) -> RunsAroundKey:
    """Choose which of `runs` to show in the history of `key`. The runs must have been listed for that key, so that
    their `to_key` is set."""
    # `to_key` has what a run did to the key: "created", or "destroyed" if it overwrote or removed it.
    wrote = [run for run in runs if run.to_key]
    mass_writes = mass_writes_affecting_key(wrote)
    own = {*mass_writes, *wrote[-LATEST_RUNS_GIVEN_UNDO_COMMAND:]}
    # If no run has destroyed a value of the key, one that created it may still have destroyed others.
    anchors = [run for run in wrote if run in own and "destroyed" in run.to_key] or [run for run in wrote if run in own]
    ranges = {trim_to_separator(run.prefix) for run in anchors} or {trim_to_separator(key)}

    suspects: list[WriteRun] = []
    parts: dict[WriteRun, list[WriteRun]] = {}
    in_parts: set[WriteRun] = set()
    for run in reversed(anchors):
        # An application that loads the key again and again gets one command for all its earlier loads.
        if run.destroyed and (run not in in_parts or len(suspects) < LATEST_RUNS_GIVEN_UNDO_COMMAND):
            suspects.append(run)
            parts[run] = [] if run in in_parts else other_runs_of_same_accident([run], runs)
            in_parts.update(parts[run])

    related = [run for run in _related_runs(anchors, ranges, runs) if run not in parts and run not in in_parts]
    small = [run for run in related if not run.is_batch]
    shown = {*nlargest(MAX_SMALL_RUNS_SHOWN // 2, small, key=attrgetter("destroyed"))}
    rest = (run for run in small if run not in shown)
    shown |= {*nsmallest(MAX_SMALL_RUNS_SHOWN - len(shown), rest, key=lambda run: _gap_to_nearest_run_ms(run, anchors))}
    prefix = common_prefix(min(ranges), max(ranges))
    related = [run for run in related if run.is_batch or run in shown]
    return RunsAroundKey(suspects, parts, related, len(small) - len(shown), mass_writes, prefix)


def _related_runs(anchors: Sequence[WriteRun], ranges: set[bytes], runs: Sequence[WriteRun]) -> list[WriteRun]:
    """Return the runs that destroyed values at about the time of the `anchors`, and that wrote the queried key, overlap
    the `ranges`, or have the same sender as an anchor."""
    senders = set(map(_sender, anchors))
    candidates = [
        run
        for run in runs
        if run.destroyed
        and (run.to_key or _sender(run) in senders or any(_overlaps_key_prefix(run, prefix) for prefix in ranges))
    ]
    # Only batches prolong an accident. The single writes of a busy cluster would connect everything.
    batches = _runs_chained_in_time(anchors, (run for run in candidates if run.is_batch))
    return [
        run
        for run in candidates
        if run in batches or (batches and _gap_to_nearest_run_ms(run, batches) <= MAX_PAUSE_IN_ACCIDENT_MS)
    ]


def _gap_to_nearest_run_ms(run: WriteRun, others: Iterable[WriteRun]) -> int:
    return min(max(other.first_ms - run.last_ms, run.first_ms - other.last_ms) for other in others)
