"""The whole page: what it reads beyond the verdict, and how its parts come together."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from shardkv.tools.common.page import Grid, Note, Page
from shardkv.tools.inspect.checks.doubts import DisksAtHand, remarks
from shardkv.tools.inspect.checks.findings import Verdict
from shardkv.tools.inspect.checks.incident import Incident, ranked
from shardkv.tools.inspect.cluster.collect_facts import Progress
from shardkv.tools.inspect.cluster.discovery import scope_of
from shardkv.tools.inspect.cluster.group_history import groups_of
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace, old_traces, readable_traces
from shardkv.tools.inspect.history.write_activity import activity_of
from shardkv.tools.inspect.incidents.unusual_writes import mass_incidents
from shardkv.tools.inspect.report.incident_cards import Cards
from shardkv.tools.inspect.report.log_browser import log_browser
from shardkv.tools.inspect.report.log_excerpt import read_excerpt
from shardkv.tools.inspect.report.timeline_page import page, time_axis
from shardkv.tools.inspect.report.verdict_text import (
    COLUMNS,
    HEADS,
    cells,
    details,
    heading,
    headline,
    title,
    unseen_outages,
    what_was_seen,
)
from shardkv.tools.inspect.text.formatting import safe
from shardkv.tools.inspect.timeline.merge_events import Event, configurations, events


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


class Report:
    """A verdict, completed by a look at all entries. `verdict` also has the mass writes among its incidents, and `limits`
    say where some may have been missed."""

    def __init__(self, verdict: Verdict, traces: Sequence[PeerTrace]) -> None:
        self._traces, self._groups = traces, groups_of(traces)
        others = [Path(peer.place) for peer in verdict.peers if all(Path(peer.place) != one.place for one in traces)]
        self._old = old_traces((one for one in readable_traces(others) if one.head.cluster == verdict.cluster), traces)
        self._disks = DisksAtHand(scope_of(trace.place for trace in (*traces, *self._old)))
        self._paths = _paths([trace.place for trace in traces])
        self._activity = activity_of(self._groups)
        # The undo command takes one directory, which must have the peers of all groups.
        directory = self._paths[0] if len(self._paths) == 1 else Path("DIR")
        mass, limits = mass_incidents(self._disks, self._groups, self._activity, directory)
        self.limits = [*self._activity.limits, *limits]
        self.verdict = replace(verdict, incidents=ranked([*verdict.incidents, *mass]))

    def page(self, *, redact: bool = False, amend: Callable[[list[Event]], list[Event]] = list) -> Page:
        """Build the page. `amend` adds what a test knows to the events. `redact` replaces each value by a salted hash."""
        verdict = self.verdict
        whole = self._timeline(redact, amend) if self._traces else Page("What happened", [])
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
            subject="Disks:",
            verdict=words,
            bad=bad,
            text=f"{headline(verdict)}\n{what_was_seen(replace(verdict, gaps=()))} {whole.text}",
            doubts=[
                *whole.doubts,
                *unseen_outages(verdict),
                *map(safe, self.limits),
                *(f"In {gap}." for gap in verdict.gaps),
            ],
            notes=notes,
            blocks=[*whole.blocks, peers],
        )

    def _timeline(self, redact: bool, amend: Callable[[list[Event]], list[Event]]) -> Page:
        verdict, traces, old, disks = self.verdict, self._traces, self._old, self._disks
        hidden = {"salt": os.urandom(16).hex(), "keep_keys": True} if redact else {}
        every = [*traces, *old]
        configs = configurations(self._groups)
        found = amend(events(traces, old))
        doubts = [safe(text) for text in remarks(disks.of_cluster() if len(every) > 1 else disks.of_given())]
        excerpt = read_excerpt(every, disks, self._activity, verdict.incidents, hidden)
        excerpt.limits += doubts
        browser = log_browser(excerpt, every, configs, found, verdict.incidents, self._paths)
        cards = Cards(time_axis(found, every), found, configs, excerpt.fork_times, self._paths)
        return replace(
            page(traces, found, configs, browser, old, excerpt.forks, self._activity),
            headline=_top_line(verdict.incidents),
            incidents=[cards.incident(one) for one in verdict.incidents],
            lists=cards.lists(verdict.incidents),
            doubts=doubts,
        )


def _top_line(incidents: Sequence[Incident]) -> str:
    """Name the worst incident, and the worst of another kind."""
    if not incidents:
        return "No incident was found on these disks."
    first = incidents[0]
    others = [one for one in incidents if one.kind != first.kind]
    # How a run ended explains an unfinished change, but no earlier incident.
    others = [one for one in others if not (one.kind == "ended-together" and one.ongoing) or first.kind == "not-served"]
    named = [first, *others[:1]]
    more = len(incidents) - len(named)
    return " ".join(f"{one.title}." for one in named) + f" And {more} more." * (more > 1)


def _paths(places: Sequence[Path]) -> list[Path]:
    """Return the shortest arguments that stand for these places in a command."""
    if len(places) > 1 and all(place.is_dir() for place in places):
        for depth in (0, 1):  # a cluster's directory has the peers, or a folder for each machine
            if len(folders := {(place.parent, place.parent.parent)[depth] for place in places}) == 1:
                return list(folders)
    return list(places)


def verdict_page(
    verdict: Verdict,
    traces: Sequence[PeerTrace],
    progress: Progress = lambda done, total: None,
    *,
    redact: bool = False,
) -> Page:
    """Read a `Report`, and build its page."""
    progress(0, 1)
    return Report(verdict, traces).page(redact=redact)
