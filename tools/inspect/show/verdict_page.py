"""The whole page: the verdict first, then the chart of the peers, the log browser and the events."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from shardkv.tools.common.page import Grid, Note, Page
from shardkv.tools.inspect.ask.gather import Progress
from shardkv.tools.inspect.ask.group_history import groups_of
from shardkv.tools.inspect.ask.traces import PeerTrace, old_traces, readable_traces
from shardkv.tools.inspect.judge.findings import Verdict
from shardkv.tools.inspect.judge.timeline import Event, configurations, events
from shardkv.tools.inspect.show.log_browser import log_browser
from shardkv.tools.inspect.show.timeline_page import page
from shardkv.tools.inspect.show.verdict_text import (
    COLUMNS,
    HEADS,
    cells,
    details,
    heading,
    headline,
    title,
    what_was_seen,
)


def traces_of(verdict: Verdict) -> list[PeerTrace]:
    """Read a trace of each peer of the verdict's cluster that can be read. The verdict says why another one cannot."""
    found: dict[tuple[int, int], PeerTrace] = {}
    cluster = verdict.cluster
    for trace in readable_traces(Path(peer.place) for peer in verdict.peers):
        key = trace.gid, trace.head.peer
        if cluster is None and trace.runs:  # a single peer that has lost its state still has a log
            cluster = trace.head.cluster
        if trace.head.cluster == cluster and (key not in found or trace.place.name == trace.name):
            found[key] = trace
    return [found[key] for key in sorted(found)]


def verdict_page(
    verdict: Verdict,
    traces: Sequence[PeerTrace],
    progress: Progress = lambda done, total: None,
    *,
    redact: bool = False,
    amend: Callable[[list[Event]], list[Event]] = list,
) -> Page:
    """Build the page. `amend` adds what a test knows to the events. `redact` replaces each value by a salted hash."""
    whole = Page("What happened", [])
    if traces:
        hidden = {"salt": os.urandom(16).hex(), "keep_keys": True} if redact else {}
        others = [Path(peer.place) for peer in verdict.peers if all(Path(peer.place) != one.place for one in traces)]
        old = old_traces((one for one in readable_traces(others) if one.head.cluster == verdict.cluster), traces)
        configs = configurations(groups_of(traces))
        progress(0, 1)
        found = amend(events(traces, old))
        browser, parted = log_browser([*traces, *old], configs, found, hidden)
        whole = page(traces, found, configs, browser, old, parted)
    peers = Grid("Peers", COLUMNS, 2)
    for peer in verdict.peers:
        peers.add(*cells(peer, verdict), bad=peer.name in verdict.suspects)
    notes = [
        Note(HEADS[one.severity], title(one, verdict), list(details(one)), one.severity == "fault")
        for one in verdict.findings
    ]
    words, bad = heading(verdict)
    return replace(
        whole,
        verdict=words,
        bad=bad,
        text=f"{headline(verdict)} {what_was_seen(verdict)} {whole.text}",
        notes=notes,
        blocks=[*whole.blocks[:-1], peers, *whole.blocks[-1:]],
    )
