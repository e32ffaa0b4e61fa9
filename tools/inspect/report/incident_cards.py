"""The cards that the HTML page lists beside its chart: incidents, interruptions of peers, and changes of configuration or
membership."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import inf
from pathlib import Path

from shardkv.shell import command
from shardkv.tools.common.page import Axis, Card
from shardkv.tools.common.words import pluralize
from shardkv.tools.inspect.checks.incident import Incident, MassWriteIncident
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.history.write_run_names import UNDO_OUTPUT_FILE
from shardkv.tools.inspect.messages.configs import Configuration
from shardkv.tools.inspect.messages.time_query import format_iso_time
from shardkv.tools.inspect.report.crash_table import CrashesWithContext, time_of_day
from shardkv.tools.inspect.text.formatting import format_duration, format_noun_with_numbers, format_time
from shardkv.tools.inspect.timeline.event import Event
from shardkv.tools.inspect.timeline.event_reasons import NO_MAJORITY_CAUSE

MAX_CARDS_PER_LIST = 100
"""The maximum number of cards in a list of interruptions or of changes. The most recent ones are shown."""
MAX_PLACES_IN_HEADING = 3
FORK_TAB_TITLE = "Fork"
_TONE_BY_INCIDENT_KIND = {"mass-delete": "", "mass-overwrite": "", "lost-contact": "warn", "ended-together": ""}
_LABEL_BY_INCIDENT_KIND = {
    "fault": "fault",
    "outage": "no majority",
    "not-served": "shards not served",
    "no-space": "no space",
    "mass-delete": "mass delete",
    "mass-overwrite": "mass overwrite",
    "lost-contact": "leader out of reach",
    "ended-together": "crash",
}
_DEPOSED_TEXT_BY_CAUSE = {
    "paused": "was paused, and another leader was elected meanwhile",
    "cut-off": "was cut off, and another leader was elected meanwhile",
    None: "was replaced by another leader",
}
_NO_MAJORITY_STEP_DOWN_TEXT = "stepped down, because it was cut off or its followers were down"


@dataclass(frozen=True)
class CardBuilder:
    """A builder of the cards beside the chart whose time axis is `axis`.

    `fork_times` is as in `log_excerpt.Excerpt`. `paths` are the directories to put into suggested commands. `heading`
    names a group as the chart does.
    """

    axis: Axis
    events: Sequence[Event]
    configs: Sequence[Configuration]
    fork_times: Mapping[int, tuple[int, int]]
    paths: Sequence[Path]
    heading: Callable[[int], str]

    def _chart_span(self, since_ms: int | None, until_ms: int | None) -> tuple[float, float]:
        """Convert a time range to two positions on the chart, in seconds from its start. An unknown time maps to the
        edge of the chart."""
        zero_ms, end = self.axis.zero_ms, self.axis.end
        since, until = (min(max((ms - zero_ms) / 1000, 0.0), end) for ms in (since_ms or 0, until_ms or inf))
        return since, until

    # --- incidents ---------------------------------------------------------------------------------------------------

    def incident(self, one: Incident) -> Card:
        """Build the card for the incident `one`."""
        since_ms, until_ms = (one.since_ms, one.until_ms) if one.since_ms else self._date_from_entries(one)
        when, label = "no disk says when", _LABEL_BY_INCIDENT_KIND[one.kind]
        if since_ms:
            when = _format_hh_mm_ss(since_ms) + " or earlier" * (one.kind == "outage" and one.may_have_begun_earlier)
        elif one.earliest_ms:
            when = f"after {_format_hh_mm_ss(one.earliest_ms)}"
        else:
            label += ", time unknown"
        is_bounded = one.kind == "outage" or not since_ms
        details = [
            ("Likely cause" if one.kind != "outage" else "Cause", one.cause),
            ("What to do", "" if one.undo else one.advice),
            *_time_fields(one),
            ("Shards", self._affected_shards(one)),
            *(("Evidence", text) for text in one.evidence),
            ("Finding", one.text if one.kind == "fault" else ""),
            ("Peers", ", ".join(one.peers)),
        ]
        card = Card(
            one.title,
            f"Writes may be lost. Likely cause: {one.cause}." if one.finding == "forked" else one.text,
            when + " · no end is recorded" * one.ongoing,
            _TONE_BY_INCIDENT_KIND.get(one.kind, "bad"),
            self._chart_span(since_ms, until_ms) if since_ms else None,
            self._chart_span(one.earliest_ms, one.latest_ms) if is_bounded else None,
            label,
            [self.heading(gid) for gid in one.groups],
            one.peers,
            FORK_TAB_TITLE if self._fork_time_range(one) else "",
            [(word, text) for word, text in details if text],
            list(self._suggested_commands(one)),
            one.doubt,
        )
        return self._with_similar_runs(card, one.similar) if isinstance(one, MassWriteIncident) else card

    def _with_similar_runs(self, card: Card, runs: Sequence[MassWriteIncident]) -> Card:
        # The heading shows while the runs are folded, so it says where they are.
        places = list(dict.fromkeys(run.place for run in runs))
        named = ", ".join(places[:MAX_PLACES_IN_HEADING]) + ", and elsewhere" * (len(places) > MAX_PLACES_IN_HEADING)
        return card._replace(
            folded_heading=f"{pluralize(len(runs), 'similar run')}: {named}",
            folded=[self.incident(run)._replace(title=f"{run.keys:,} keys {run.key_range}") for run in runs],
        )

    def _fork_time_range(self, one: Incident) -> tuple[int, int] | None:
        return self.fork_times.get(one.groups[0]) if one.finding == "forked" and one.groups else None

    def _date_from_entries(self, one: Incident) -> tuple[int | None, int | None]:
        """Return the start and end time of an incident that the verdict could not date, using the events, the
        configurations or the fork's entries. An unknown time is None."""
        if one.finding == "died":
            ends = [event for event in self.events if event.peer in one.peers and event.kind in ("crash", "error")]
            if ends and not ends[-1].is_interval:
                return ends[-1].time_ms, ends[-1].time_ms
        if one.kind == "not-served" and self.configs and not self.configs[-1].finished:
            return self.configs[-1].posted_ms, None
        return self._fork_time_range(one) or (None, None)

    def _affected_shards(self, one: Incident) -> str:
        time_ms = one.since_ms or one.latest_ms or inf
        in_force = [config for config in self.configs if config.in_force_ms and config.in_force_ms <= time_ms]
        if one.kind not in ("outage", "no-space") or not in_force or not one.groups[0]:
            return ""
        shards = [shard for shard, gid in enumerate(in_force[-1].shards) if gid in one.groups]
        return f"{len(shards)} of {len(in_force[-1].shards)}: {format_noun_with_numbers('shard', shards)}"

    @cached_property
    def _home(self) -> Path | str:
        return next((folder.path for folder in discover_peers(self.paths).folders if folder.cluster), "DIR")

    def _suggested_commands(self, one: Incident) -> Iterator[tuple[str, str]]:
        if one.undo:
            yield "To undo it, save the old values", one.undo
            # Without --dir, the load would go to whichever cluster is the default.
            yield "Then load them into the running cluster", command("shardkv load", UNDO_OUTPUT_FILE, dir=self._home)
        elif one.earliest_ms:
            since, until = format_iso_time(one.earliest_ms), format_iso_time(one.latest_ms) if one.latest_ms else None
            group = one.groups[0] if len(one.groups) == 1 else None
            yield "Its events", command("shardkv inspect timeline", *self.paths, group=group, since=since, until=until)

    # --- the lesser cards --------------------------------------------------------------------------------------------

    def other_card_sections(self, incidents: Sequence[Incident]) -> dict[str, Sequence[Card]]:
        """Return the cards for interruptions and for changes, keyed by the heading of their section. Interruptions that
        belong to one of `incidents` are left out, except for deposed leaders."""
        # These need not be failures: a test or an operator may have killed or paused the peer.
        interruptions = [*self._crash_cards(incidents), *self._deposed_leader_cards(incidents)]
        found: dict[str, Sequence[Card]] = {}
        for noun, cards in (("interruption", interruptions), ("change", list(self._change_cards()))):
            last = f": the last {MAX_CARDS_PER_LIST}" if len(cards) > MAX_CARDS_PER_LIST else ""
            found[pluralize(len(cards), noun) + last] = sorted(cards, key=lambda card: card.during or ())[
                -MAX_CARDS_PER_LIST:
            ]
        return found

    def _event_card(self, event: Event, title: str) -> Card:
        return Card(
            title,
            when=_format_hh_mm_ss(event.sort_time()),
            during=self._chart_span(event.sort_time(), event.until_ms or event.likely_until_ms or event.sort_time()),
            groups=[self.heading(event.gid)],
            lanes=[event.peer],
            details=[("Time, UTC", format_time(event.time_ms)), ("Event", event.text)],
        )

    def _crash_cards(self, incidents: Sequence[Incident]) -> Iterator[Card]:
        crashes = CrashesWithContext(self.events)
        damaged = {name for one in incidents if one.finding == "damaged" for name in one.peers}
        for event in crashes.events:
            # The verdict may have no journal of a damaged disk, and then cannot name it among those that ended
            # together.
            is_unread = event.peer in damaged and not event.until_ms and not event.likely_until_ms
            if not any(
                (is_unread or event.peer in one.peers) and _event_overlaps_incident(event, one) for one in incidents
            ):
                back = "" if event.until_ms or not event.is_interval else ", and its disk was not started again"
                fate = "exited with an error" if event.run and event.run.error else "crashed or was killed"
                card = self._event_card(event, f"{event.peer} {fate}{back}")
                card = card._replace(when=_format_hh_mm_ss(event.likely_until_ms or event.until_ms or event.time_ms))
                yield card._replace(
                    details=list(zip(("When", "Role", "Recovery"), crashes.describe_crash(event), strict=True))
                )

    def _deposed_leader_cards(self, incidents: Sequence[Incident]) -> Iterator[Card]:
        """Yield a card for each leader that was deposed, paused or cut off from its majority while its process stayed
        alive. A pause or a lost majority gets no card during an outage among `incidents`, and neither does a lost
        majority that a stop follows."""
        fates: dict[tuple[str, int], tuple[Event, str]] = {}
        for event in self.events:
            key = event.peer, event.term
            if event.kind == "deposed":
                fates[key] = event, _DEPOSED_TEXT_BY_CAUSE[event.cause]
            elif event.kind == "pause" or event.cause == NO_MAJORITY_CAUSE:
                if not any(one.kind == "outage" and _event_overlaps_incident(event, one) for one in incidents):
                    fates.setdefault(
                        key, (event, "was paused" if event.kind == "pause" else _NO_MAJORITY_STEP_DOWN_TEXT)
                    )
            elif event.kind == "stop" and key in fates and fates[key][1] == _NO_MAJORITY_STEP_DOWN_TEXT:
                del fates[key]  # the whole group was being stopped
        for event, what in fates.values():
            yield self._event_card(event, f"{event.peer}, the leader of term {event.term}, {what}.")

    def _change_cards(self) -> Iterator[Card]:
        for event in self.events:
            if event.kind in ("config", "cancel"):
                yield self._event_card(event, event.text)._replace(groups=())
            elif event.kind == "members" and event.index != 1:  # every log begins with its members
                yield self._event_card(event, f"group {event.gid}: {event.text}")


def _format_hh_mm_ss(time_ms: int) -> str:
    return time_of_day(time_ms).partition(".")[0]


def _event_overlaps_incident(event: Event, one: Incident) -> bool:
    if one.kind not in ("outage", "ended-together") or event.gid not in one.groups:
        return False
    end_ms = (event.until_ms or inf) if event.is_interval else event.time_ms
    # The crashes that caused an outage come before the part of it that is proven.
    begin_ms = one.earliest_ms if event.kind == "crash" else one.since_ms or one.earliest_ms
    return event.time_ms <= (one.until_ms or one.latest_ms or inf) and (begin_ms or 0) <= end_ms


def _time_fields(one: Incident) -> Iterator[tuple[str, str]]:
    if one.kind == "outage" and one.since_ms and one.until_ms:
        most = (
            f", at most {format_duration(one.latest_ms - one.earliest_ms)}" if one.latest_ms and one.earliest_ms else ""
        )
        yield (
            "Lasted",
            f"{'probably at least' if one.doubt else 'at least'} {format_duration(one.until_ms - one.since_ms)}{most}",
        )
    if one.keys:
        yield "Keys", f"{one.keys:,}. {one.text}"
    if one.since_ms:
        end = f" to {time_of_day(one.until_ms)}" if one.until_ms and one.until_ms > one.since_ms else ""
        yield "Time, UTC", format_time(one.since_ms) + end
        if one.kind == "outage" and one.earliest_ms and one.may_have_begun_earlier:
            yield "Earliest start", format_time(one.earliest_ms)
    elif one.earliest_ms:
        yield "Time, UTC", f"after {format_time(one.earliest_ms)}"
