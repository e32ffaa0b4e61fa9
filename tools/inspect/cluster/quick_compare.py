"""Show cheaply that replicas have intact and equal logs, so that only one of them has to be decoded."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from itertools import combinations
from pathlib import Path

from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.cluster.reader_client import Unreadable, answer_to, is_address
from shardkv.tools.inspect.cluster.side_by_side import Question, read_ahead, reader_batches
from shardkv.tools.inspect.messages.peer_summary import PeerSummary
from shardkv.tools.inspect.text.formatting import Row


def traces_if_logs_agree(places: Mapping[str, Path]) -> dict[str, PeerTrace]:
    """If the logs at `places` are intact and agree, return a minimal trace for each, by name, which says only which
    entries the peer has.

    Return {} if a log is damaged, if two logs have different entries at an index, or if a place is an address. The
    caller must then decode the logs, which also explains what is wrong.
    """
    if any(map(is_address, places.values())):
        return {}
    batches = list(reader_batches(places.values()))
    questions = [Question.of("skim", *batch) for batch in batches]
    found: list[PeerTrace] = []
    try:
        with read_ahead(questions):
            for batch, question in zip(batches, questions, strict=True):
                with closing(answer_to(question)) as answer:
                    found += (_trace_from_fingerprints(place, answer) for place in batch)
                    next(answer, None)  # a read error is raised only at the end of the answer
    except Unreadable:
        return {}
    traces = dict(zip(places, found, strict=True))
    pairs = combinations((trace.digests for trace in traces.values()), 2)
    agree = all(is_equal for ours, theirs in pairs for _, _, is_equal in ours.common_ranges(theirs))
    return traces if agree else {}


def _trace_from_fingerprints(place: Path, answer: Iterator[Row]) -> PeerTrace:
    trace = PeerTrace(PeerSummary.from_row(next(answer)), place=place)
    for row in answer:
        if "digests" in row:
            trace.digests.add(row["first"], row.pop("digests"))
            trace.runs.append(row)
        else:
            trace.first = row["first"] if row["last"] else trace.base + 1
            trace.problem = row["problem"]
            break  # the next place begins
    return trace
