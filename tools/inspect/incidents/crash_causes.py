"""Put into words why some runs have ended."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from shardkv.tools.inspect.checks.findings import join_words
from shardkv.tools.inspect.timeline.peer_runs import PeerRun

UNKNOWN_CAUSE = "no stop or error is recorded, as after a power cut, the loss of a machine, or kill -9"
ERRORS_MAX = 3
"""A cause quotes at most this many errors, the earliest ones."""


def crash_cause(runs: Iterable[PeerRun]) -> str:
    """Say why those of the `runs` ended that have crashed, and quote their errors. Return "" if none has crashed."""
    errors: dict[str, set[str]] = defaultdict(set)
    others: dict[str, set[str]] = defaultdict(set)
    for run in sorted(runs, key=lambda run: (run.alive_ms, run.disk.name)):
        if run.error:
            # A peer begins its message with its name. Without that, several peers can share one quotation.
            errors[run.error.removeprefix(f"{run.disk.name}: ")].add(run.disk.name)
        elif run.has_crashed:
            others[run.ending].add(run.disk.name)
    causes = [f'{join_words(sorted(names))} exited with the error "{text}"' for text, names in errors.items()]
    if len(causes) > ERRORS_MAX:
        causes[ERRORS_MAX:] = ["the timeline has more errors"]
    if killed := others["kill"]:
        causes.append(f"the test killed {join_words(sorted(killed))}")
    if unknown := others["unknown"]:
        causes.append(f"for {join_words(sorted(unknown))}, {UNKNOWN_CAUSE}" if causes else UNKNOWN_CAUSE)
    return "; ".join(causes)
