"""Show cheaply that replicas have intact and equal logs, so that only one of them has to be decoded."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import combinations
from pathlib import Path

from shardkv.tools.inspect.ask.reader import Unreadable, ask, is_address
from shardkv.tools.inspect.ask.traces import PeerTrace
from shardkv.tools.inspect.summary import PeerSummary


def agreeing_logs(places: Mapping[str, Path]) -> dict[str, PeerTrace]:
    """Return traces that say only which entries each place has, by name.

    Return none if a log is damaged, if two have different entries at an index, or if a place is an address. The caller must
    then decode the logs, which also explains what is wrong.
    """
    if any(map(is_address, places.values())):
        return {}
    try:
        traces = {name: _skimmed(place) for name, place in places.items()}
    except Unreadable:
        return {}
    pairs = combinations((trace.digests for trace in traces.values()), 2)
    agree = all(is_equal for ours, theirs in pairs for _, _, is_equal in ours.stretches(theirs))
    return traces if agree else {}


def _skimmed(place: Path) -> PeerTrace:
    answer = ask("skim", place)
    trace = PeerTrace(PeerSummary.from_row(next(answer)), place=place)
    for row in answer:
        if "digests" in row:
            trace.digests.add(row["first"], row.pop("digests"))
            trace.runs.append(row)
        else:
            trace.first = row["first"] if row["last"] else trace.base + 1
            trace.problem = row["problem"]
    return trace
