"""Describes why peers' processes crashed, for the `cause` of an incident."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence

from shardkv.tools.common.words import join_words
from shardkv.tools.inspect.timeline.peer_runs import PeerRun

UNKNOWN_CRASH_CAUSE_TEXT = "no stop or error is recorded, as after a power cut, the loss of a machine, or kill -9"
MAX_QUOTED_ERRORS = 3
"""A cause quotes at most this many errors, the earliest ones."""


def crash_cause(runs: Iterable[PeerRun]) -> str:
    """Return a text that says why the crashed ones among `runs` ended, quoting their errors. Return "" if none has
    crashed."""
    similar_errors: dict[str, list[PeerRun]] = defaultdict(list)
    others: dict[str, set[str]] = defaultdict(set)
    for run in sorted(runs, key=lambda run: (run.alive_ms, run.disk.name)):
        if run.error:
            # Errors that differ only in numbers, such as a peer's name or a time, share one quotation.
            similar_errors[re.sub(r"\d+", "", run.error)].append(run)
        elif run.has_crashed:
            others[run.ending].add(run.disk.name)
    causes = list(map(_quote_error, similar_errors.values()))
    if len(causes) > MAX_QUOTED_ERRORS:
        causes[MAX_QUOTED_ERRORS:] = ["the timeline has more errors"]
    if killed := others["kill"]:
        causes.append(f"the test killed {join_words(sorted(killed))}")
    if unknown := others["unknown"]:
        causes.append(
            f"for {join_words(sorted(unknown))}, {UNKNOWN_CRASH_CAUSE_TEXT}" if causes else UNKNOWN_CRASH_CAUSE_TEXT
        )
    return "; ".join(causes)


def _quote_error(runs: Sequence[PeerRun]) -> str:
    texts = [run.error.removeprefix(f"{run.disk.name}: ") for run in runs]
    words = "the error" if len(set(texts)) == 1 else "errors such as"
    return f'{join_words(sorted({run.disk.name for run in runs}))} exited with {words} "{texts[0]}"'
