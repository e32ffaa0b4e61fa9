"""The complete HTML page about a cluster's disks. This module reads what the page needs beyond the verdict, and
assembles its parts."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from shardkv.shell import command
from shardkv.store.presence import is_dir, is_file
from shardkv.tools.common.client_calls import CallEffects
from shardkv.tools.common.failure_page import page_with_failure, step_cards
from shardkv.tools.common.page import Grid, Note, Page
from shardkv.tools.inspect.checks.doubts import AvailableDisks, format_doubts
from shardkv.tools.inspect.checks.findings import Verdict
from shardkv.tools.inspect.checks.incident import Incident, distinct_incidents, is_folded, rank_incidents
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.group_history import group_histories
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace, old_disk_traces, readable_traces
from shardkv.tools.inspect.cluster.scenario_record import (
    MAX_RECORD_FILE_BYTES,
    RECORD_FILE,
    ScenarioRecord,
    read_record,
)
from shardkv.tools.inspect.history.write_activity import WriteActivity, read_activity
from shardkv.tools.inspect.history.write_runs import MAX_PAUSE_IN_RUN_MS
from shardkv.tools.inspect.incidents.unusual_writes import MIN_KEYS_FOR_INCIDENT, mass_write_incidents
from shardkv.tools.inspect.messages.progress import ProgressCallback, no_progress
from shardkv.tools.inspect.report.call_effects import join_calls_with_logs
from shardkv.tools.inspect.report.calls_page import page_with_calls
from shardkv.tools.inspect.report.failed_test_page import failure_moment
from shardkv.tools.inspect.report.finding_blocks import finding_blocks, finding_title
from shardkv.tools.inspect.report.incident_cards import CardBuilder
from shardkv.tools.inspect.report.log_browser import log_browser
from shardkv.tools.inspect.report.log_excerpt import read_excerpt
from shardkv.tools.inspect.report.redaction import TokenRedactor
from shardkv.tools.inspect.report.timeline_page import build_timeline_page, group_headings, time_axis
from shardkv.tools.inspect.report.verdict_text import (
    PEER_TABLE_COLUMNS,
    SEVERITY_LABELS,
    describe_coverage,
    finding_details,
    headline,
    peer_table_row,
    peers_in_table_order,
    short_headline,
    unrecorded_outage_caveat,
)
from shardkv.tools.inspect.text.formatting import escape_unprintable, format_time
from shardkv.tools.inspect.timeline.config_history import configurations
from shardkv.tools.inspect.timeline.merge_events import Event, timeline_events
from shardkv.tools.inspect.timeline.scenario_events import merge_scenario


def read_peer_traces(verdict: Verdict) -> list[PeerTrace]:
    """Read a trace of each readable peer of the verdict's cluster. Unreadable peers are skipped, because the verdict
    already reports them."""
    found: dict[tuple[int, int], PeerTrace] = {}
    cluster = verdict.cluster
    for trace in readable_traces(Path(peer.place) for peer in verdict.peers):
        key = trace.gid, trace.head.peer
        if cluster is None and trace.runs:  # a single peer that has lost its state still has a log
            cluster = trace.head.cluster
        if trace.head.cluster == cluster and (key not in found or trace.place.name == trace.name):
            found[key] = trace
    return [found[key] for key in sorted(found)]


class VerdictWithMassWrites:
    """A verdict, extended by a scan of all log entries for mass writes, from which the HTML page is built.

    `verdict` has those mass writes among its incidents, and `limits` say what the search could not read. `caveats` say
    what it does not cover even on intact disks.
    """

    def __init__(self, verdict: Verdict, traces: Sequence[PeerTrace], progress: ProgressCallback = no_progress) -> None:
        self._traces, self._groups = traces, group_histories(traces)
        others = [Path(peer.place) for peer in verdict.peers if all(Path(peer.place) != one.place for one in traces)]
        self._old = old_disk_traces(
            (one for one in readable_traces(others) if one.head.cluster == verdict.cluster), traces
        )
        self._disks = AvailableDisks(discover_peers(trace.place for trace in (*traces, *self._old)))
        self._paths = _paths_for_suggested_commands([trace.place for trace in traces])
        self._activity = read_activity(self._groups)
        # The undo command takes one directory, which must have the peers of all groups.
        directory = self._paths[0] if len(self._paths) == 1 else Path("DIR")
        mass, limits = mass_write_incidents(self._disks, self._groups, self._activity, directory, progress)
        self.limits = [*self._activity.limits, *limits]
        self.caveats = list(_search_caveats(self._activity, directory))
        self.verdict = replace(verdict, incidents=rank_incidents([*verdict.incidents, *mass]))
        self.effects = CallEffects()
        """What the logs made of the calls of a failed test, once its page is built."""

    def html(
        self, *, redact: bool = False, record: ScenarioRecord | None = None, secrets: TokenRedactor | None = None
    ) -> str:
        """Return the text of `page`, without the tokens that `secrets` finds. By default, those are the tokens of the
        cluster in whose directory the peers are."""
        hide = (secrets or _redactor_for_peers(Path(peer.place) for peer in self.verdict.peers)).hide
        return hide(self.page(redact=redact, record=record, hide=hide).html())

    def page(
        self, *, redact: bool = False, record: ScenarioRecord | None = None, hide: Callable[[str], str] = str
    ) -> Page:
        """Build the HTML page. `record` is what a test has recorded. It defaults to the record stored beside the disks,
        if there is one and `redact` is false.

        `redact` replaces each value by a salted hash. `hide` removes secrets from the parts that the page holds in
        compressed or shortened form, where they could not be found later.
        """
        # A test's message and code may quote values.
        if record is None and len(self._paths) == 1 and not redact:
            record = read_record(self._paths[0])
            if record is None and is_file(self._paths[0] / RECORD_FILE):
                why = f"cannot be read, is invalid or is larger than {MAX_RECORD_FILE_BYTES >> 20} MiB"
                self.limits.append(f"{RECORD_FILE} {why}, so the page lacks the test's steps, faults and calls.")
        events = timeline_events(self._traces, self._old)
        if record:
            events = merge_scenario(events, record)
        whole = self._timeline(events, record, redact, hide) if self._traces else Page("What happened", [])
        whole = self._with_verdict(whole)
        if record and record.failure:
            whole = page_with_failure(
                whole,
                record.failure,
                record.run,
                record.steps,
                failure_moment(record, events, group_headings(self._traces)),
            )
            self.effects = join_calls_with_logs(record.client_calls.calls, self._groups, self._disks, hide)
            return page_with_calls(whole, record, self.effects)
        return whole

    def _with_verdict(self, whole: Page) -> Page:
        verdict = self.verdict
        peers = Grid("Peers", PEER_TABLE_COLUMNS, 2)
        for peer in peers_in_table_order(verdict):
            peers.add(*peer_table_row(peer, verdict), bad=peer.name in verdict.suspects)
        notes = [
            Note(
                SEVERITY_LABELS[one.severity],
                finding_title(one, verdict),
                list(finding_details(one)),
                one.severity == "fault",
            )
            for block in finding_blocks(verdict)
            for one in block
        ]
        words, bad = short_headline(verdict)
        return replace(
            whole,
            subject="Disks:",
            verdict=words,
            bad=bad,
            text=f"{headline(verdict)}\n{describe_coverage(replace(verdict, gaps=()))} {whole.text}",
            doubts=[
                *whole.doubts,
                *unrecorded_outage_caveat(verdict),
                *map(escape_unprintable, self.limits),
                *(f"In {gap}." for gap in verdict.gaps),
                *map(escape_unprintable, self.caveats),
            ],
            notes=notes,
            blocks=[*whole.blocks, peers],
        )

    def _timeline(
        self, found: Sequence[Event], record: ScenarioRecord | None, redact: bool, hide: Callable[[str], str]
    ) -> Page:
        verdict, traces, old, disks = self.verdict, self._traces, self._old, self._disks
        hidden = {"salt": os.urandom(16).hex(), "keep_keys": True} if redact else {}
        every = [*traces, *old]
        configs = configurations(self._groups)
        doubts = [
            escape_unprintable(text)
            for text in format_doubts(disks.cluster_doubts() if len(every) > 1 else disks.given_peer_doubts())
        ]
        distinct = distinct_incidents(verdict.incidents)
        incidents = [one for one in distinct if not is_folded(one)]
        excerpt = read_excerpt(every, disks, self._activity, distinct, hidden)
        excerpt.limits += doubts
        browser = log_browser(excerpt, every, configs, found, incidents, self._paths, hide)
        axis = time_axis(found, every, record)
        steps = step_cards(record.steps, axis) if record and not record.failure else {}
        cards = CardBuilder(axis, found, configs, excerpt.fork_times, self._paths, group_headings(every))
        return replace(
            build_timeline_page(traces, found, configs, browser, old, excerpt.forks, self._activity, record),
            headline=_incident_headline(incidents, is_complete=not self.limits),
            incidents=[cards.incident(one) for one in incidents],
            lists=steps | cards.other_card_sections(verdict.incidents),
            doubts=doubts,
        )


def _redactor_for_peers(places: Iterable[Path]) -> TokenRedactor:
    """Return the redactor for a page about the peers at `places`. For the disks of a failed test, it has the rules of
    the page that the test has written."""
    # A link may lead out of the cluster's directory, or into it.
    paths = (path for place in places if is_dir(place) for path in (place.absolute(), place.resolve()))
    folders = list(dict.fromkeys(path.parent.resolve() for path in paths if path.name != ".."))
    records = filter(None, map(read_record, folders))
    # An application's keys are often hashes, which look like tokens. A page without them would be useless.
    return TokenRedactor(folders, "", only_known=not any(one.failure and not one.is_virtual for one in records))


def _search_caveats(activity: WriteActivity, directory: Path) -> Iterator[str]:
    """Yield sentences that say which writes the search for mass writes does not cover."""
    if activity.ticks:  # only the log of a shard group has clients' writes
        history = command("shardkv inspect history", directory)
        yield (
            f"Loops of single puts or transactions may be missed. So may runs of fewer than {MIN_KEYS_FOR_INCIDENT} "
            f"keys, and deletes more than {MAX_PAUSE_IN_RUN_MS // 1000} s apart. `{history}` lists them."
        )
    if activity.compacted:
        before = f" before {format_time(known_ms)}" if (known_ms := activity.complete_from_ms) else ""
        yield f"Mass writes{before} may be missed, because older entries are compacted."


def _incident_headline(incidents: Sequence[Incident], *, is_complete: bool) -> str:
    """Return the page's headline: the title of the worst incident, usually followed by that of the worst incident of
    another kind. `is_complete` says that the search for mass writes could read all that it needed."""
    if not incidents:
        return "No incident was found on these disks." if is_complete else "The search for incidents is incomplete."
    first = incidents[0]
    others = [one for one in incidents if one.kind != first.kind]
    # How a run ended explains an unfinished change, but no earlier incident.
    others = [one for one in others if not (one.kind == "ended-together" and one.ongoing) or first.kind == "not-served"]
    named = [first, *others[:1]]
    more = len(incidents) - len(named)
    return " ".join(f"{one.title}." for one in named) + f" And {more} more." * (more > 1)


def _paths_for_suggested_commands(places: Sequence[Path]) -> list[Path]:
    """Return the paths to put into suggested commands for `places`: their common parent or grandparent if they are
    several directories that have one, and otherwise the places themselves."""
    if len(places) > 1 and all(is_dir(place) for place in places):
        for depth in (0, 1):  # a cluster's directory has the peers, or a folder for each machine
            if len(folders := {(place.parent, place.parent.parent)[depth] for place in places}) == 1:
                return list(folders)
    return list(places)
