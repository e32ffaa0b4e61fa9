"""A cluster's timeline: the events of all peers merged into one order.

Events come from the journals and logs of the peers, and are sorted by wall time. Each peer has its own clock. If the
events prove that a clock went back, or differs from another clock, by more than `CLOCK_SKEW_TOLERANCE_MS`, that becomes
an event too, since it makes the order wrong. The entries of a group stay in log order. Some entries have no time, such
as the one that promotes a learner to a voter: they are placed by their position in the log, and shown without a time.

A crash writes nothing. It is detected at the next start, if no stop was recorded before it, or because the peer is not
running. So a crash has only a time interval (see `peer_runs`). If the peer ended with an error, its own event log has
the time and the reason.

An entry that is not known to be committed is marked as such, unless it stands for an election. A step that a controller
repeated is shown once, and a put of the configuration that lost its race is not shown.

Configurations come from the controllers' log entries. Where those are gone, the controllers' state still has the old
configurations, with less exact times. The steps of a move come from the logs of the shard groups.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from heapq import merge
from itertools import accumulate, pairwise, product
from math import inf

from shardkv.places import peer_name
from shardkv.raftlog.storage import MAX_JOURNAL_LINES
from shardkv.tools.inspect.cluster.group_history import GroupHistory, count_later_controller_renewals, group_histories
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.messages.commit_proof import CommitStatus
from shardkv.tools.inspect.messages.configs import Configuration
from shardkv.tools.inspect.messages.json_lines import (
    ConfigRecord,
    Elected,
    EntryEvent,
    MembersChanged,
    MoveStepEvent,
    NewEpoch,
)
from shardkv.tools.inspect.text.formatting import (
    escape_unprintable,
    format_duration,
    format_noun_with_numbers,
    format_ranges,
)
from shardkv.tools.inspect.timeline.clock_offsets import steps_back, terms_led_ahead_of_wall_clock
from shardkv.tools.inspect.timeline.config_history import (
    CANCEL_REASON_TEXTS,
    config_writes,
    configurations,
    unmoved_shards,
)
from shardkv.tools.inspect.timeline.event import Event as Event
from shardkv.tools.inspect.timeline.event_reasons import NO_MAJORITY_CAUSE
from shardkv.tools.inspect.timeline.journal_events import IMMEDIATE_STEP_DOWN_MS, journal_events, stray_error_event
from shardkv.tools.inspect.timeline.peer_runs import DiskRunEvidence, find_runs

# --- events ----------------------------------------------------------------------------------------------------------


def timeline_events(traces: Sequence[PeerTrace], old: Sequence[PeerTrace] = ()) -> list[Event]:
    """Return the events of all `traces` in timeline order. Of the `old` disks only the journals are used, because their
    entries may belong to another history."""
    groups = group_histories(traces)
    found: list[Event] = []
    for group, disks in _disks_by_raft_group(groups, old):
        journals = _merged_journals(disks)
        if group is None:
            found += journals
        else:
            peers = list(group.traces.values())
            entries = _in_log_order(peers, _entry_events(group, disks, journals), journals)
            found += [
                *_merge_journal_and_entry_events(_add_config_to_caught_up_events(group, journals), entries),
                *_clock_skew_events(peers, disks),
            ]
        found += _deposed_leader_events(journals)
    if 0 in groups:
        found += _unlogged_config_events(groups, max((event.time_ms for event in found), default=0))
    # A crash that is dated by an entry comes after that entry.
    return sorted(
        found, key=lambda event: (event.sort_time(), event.kind == "crash" and not _restarted_in_same_ms(event))
    )


def _restarted_in_same_ms(crash: Event) -> bool:
    """Return whether the peer started again in the same millisecond as `crash`, which can happen in a simulation."""
    return crash.sort_time() == (crash.until_ms if crash.run is None else crash.run.restart_ms)


def _disks_by_raft_group(
    groups: Mapping[int, GroupHistory], old: Sequence[PeerTrace]
) -> Iterator[tuple[GroupHistory | None, list[PeerTrace]]]:
    """Group the disks by Raft group, and yield (history, disks) for each. Old disks from before a renewal of the group
    form a group of their own.

    The history is None if the disks do not belong to one of the current `groups`.
    """
    disks = {(gid, 0): list(group.traces.values()) for gid, group in groups.items()}
    heads = [trace.head for some in (*disks.values(), old) for trace in some]
    for trace in old:
        # Renewed controllers start their terms again. A removed controller has no later disk, but the other members do.
        members = [replace(trace.head, peer=peer, incarnation=disk) for peer, disk in trace.head.membership]
        renewals = max(count_later_controller_renewals(head, heads) for head in (trace.head, *members))
        disks.setdefault((trace.gid, renewals), []).append(trace)
    for (gid, renewals), some in disks.items():
        yield None if renewals else groups.get(gid), some


_ELECTION_STEP_ORDER = {"candidate": 1, "vote": 2, "leader": 3, "follow": 4}


def _merged_journals(disks: Sequence[PeerTrace]) -> list[Event]:
    """Merge the journal events of one group's `disks`, so that each peer's events keep their order and no step of an
    election comes before its cause.

    The later sort by time preserves this order among events of the same millisecond.
    """
    records = {DiskRunEvidence.of_trace(disk): disk.gid for disk in disks}
    runs = find_runs(list(records))
    staged: list[tuple[tuple[int, int], Event]] = []
    for disk, gid in records.items():
        own = list(journal_events(gid, runs.by_disk[disk]))
        own += (stray_error_event(gid, stray) for stray in runs.stray_errors if stray.disk is disk)
        staged += zip(accumulate(map(_election_stage, own), max), own, strict=True)
    return [event for _, event in sorted(staged, key=lambda one: one[0])]


def _election_stage(event: Event) -> tuple[int, int]:
    return event.term, _ELECTION_STEP_ORDER.get(event.kind, 0)


def _merge_journal_and_entry_events(journals: Sequence[Event], entries: Sequence[Event]) -> list[Event]:
    """Return the journal events `journals` combined with the events from log `entries`.

    An election that only an entry records is placed before its followers' events, and before the crash that kept it out
    of the leader's journal.
    """
    elections = [event for event in entries if event.kind == "leader"]  # in the order of their terms
    elected_ms = {(event.peer, event.term): event.sort_time() for event in elections}

    def after_election(event: Event) -> Event:
        if event.kind == "crash" and (event.peer, event.term) in elected_ms:
            return replace(event, order_ms=max(event.sort_time(), elected_ms[event.peer, event.term]))
        return event

    # Each election goes before the first journal event of a later stage.
    found = merge(map(after_election, journals), elections, key=_election_stage)
    return [*found] + [event for event in entries if event.kind != "leader"]


def _add_config_to_caught_up_events(group: GroupHistory, journals: Sequence[Event]) -> list[Event]:
    """Return `journals`, with each "caught-up" event of a controller extended by the configuration that it had then, if
    the available entries show that."""
    # A configuration comes into force when its put of the record `current` is committed.
    in_force = [put for put, committed in config_writes(group) if (put.record, committed) == ("current", "yes")]
    # A gap may hide a later configuration, so then only the entries that no peer has lost to compaction count.
    whole_from = max((trace.first for trace in group.traces.values()), default=0) if group.gaps(damaged=True) else 0

    def with_configuration(event: Event) -> Event:
        # The peer had the entries up to the event's index, but none that a leader of a later term wrote there.
        nums = [put.num for put in in_force if whole_from <= put.index <= (event.index or 0) and put.term <= event.term]
        return replace(event, text=f"{event.text}: configuration {nums[-1]}") if nums else event

    return [with_configuration(event) if event.kind == "caught-up" else event for event in journals]


LEADERSHIP_ENDING_EVENTS = ("follow", "step-down", "start", "stop", "crash", "candidate", "pre-candidate")
"""The kinds of events after which a peer is not the leader."""


def _deposed_leader_events(group: Sequence[Event]) -> Iterator[Event]:
    """Yield a "deposed" event for each leader that was still running when its successor was elected, and did not notice
    at once. A hand-over does not count.

    Without that event, the group would seem to have two leaders. `group` has one group's events, with each peer's in
    journal order.
    """
    by_peer: dict[str, list[Event]] = {}
    elections: list[tuple[Event, int]] = []  # each with the position of its peer's next event
    for event in group:
        if event.boot:  # the others are not from a journal
            by_peer.setdefault(event.peer, []).append(event)
            if event.kind == "leader":
                elections.append((event, len(by_peer[event.peer])))
    elections.sort(key=lambda election: election[0].term)
    for (old, after), (new, _) in pairwise(elections):
        # A peer that is elected again knows it, and two elections in one term are no succession.
        has_successor = old.term != new.term and old.peer != new.peer
        if not has_successor or new.cause == "hand-over":  # a leader that hands over knows its successor
            continue
        cause, end = _why_leader_was_unaware(by_peer[old.peer][after:], new)
        # A leader that has noticed at once needs no explanation. Without an `end`, it has never noticed.
        if end is None or end.time_ms > new.time_ms + IMMEDIATE_STEP_DOWN_MS:
            yield Event(
                new.time_ms,
                old.peer,
                old.gid,
                "deposed",
                old.term,
                f"has not learned yet that {new.peer} leads term {new.term}: {_DEPOSED_REASON_TEXTS[cause]}",
                until_ms=end.time_ms if end else None,
                cause=cause,
                is_interval=True,
            )


_DEPOSED_REASON_TEXTS = {
    None: "its journal does not say why",
    "paused": "it is paused",
    "cut-off": "it is cut off from the majority",
}


def _why_leader_was_unaware(since_elected: Iterable[Event], successor: Event) -> tuple[str | None, Event | None]:
    """Return why a leader missed the election `successor` ("paused", "cut-off", or None if unknown), and the event that
    ends its leadership (None if there is none).

    `since_elected` are the leader's events after its own election.
    """
    cause = None
    for event in since_elected:
        # It has learned of the new term, or the run in which it led is over.
        if event.term >= successor.term or event.kind in ("start", "stop", "crash"):
            return cause, event
        # Only a pause that lasted until the election explains it. A pause also loses the majority, so it comes first.
        if event.kind == "pause" and (event.until_ms or 0) >= successor.time_ms:
            cause = "paused"
        elif event.cause == NO_MAJORITY_CAUSE and cause is None:
            cause = "cut-off"
        # A peer that is cut off campaigns, and learns nothing.
        elif event.kind in LEADERSHIP_ENDING_EVENTS and cause != "cut-off":
            return cause, event
    return cause, None


def _unlogged_config_events(groups: Mapping[int, GroupHistory], end_ms: int) -> Iterator[Event]:
    """Yield the configuration events that no log entry provides: steps that only the controllers' state records, and
    changes that never finished."""
    # `_entry_events` has an event for each of these puts, also for one that is not committed.
    logged_in_force = {put.num for put, _ in config_writes(groups[0]) if put.record == "current"}
    for config in configurations(groups):
        for time_ms, kind, text in _change_steps_not_in_log(config, logged_in_force, end_ms):
            yield Event(time_ms, _unknown_leader_name(groups[0]), 0, kind, 0, text, num=config.num)


def _change_steps_not_in_log(
    config: Configuration, logged_in_force: set[int], end_ms: int
) -> Iterator[tuple[int, str, str]]:
    """Yield (time, kind, text) for the steps of a change that `_entry_events` does not show. `end_ms` is used for a
    repair, a cancellation or an unfinished change that has no better time."""
    num = config.num
    # A rebuild, a recovery or a restore has made it, and `_describe_entry` has no event for the record of that.
    if config.repair:
        yield config.posted_ms or end_ms, config.repair, f"configuration {num}: {config.note}"
    # With the source "log", the entry that posted it is available, and is an event already.
    if config.posted_ms and config.source != "log":
        yield config.posted_ms, "config", f"configuration {num} is posted: {_format_shard_owners(config.shards)}"
    if config.cancelled and config.cancelled_ms is None:  # only its entry would date a cancellation
        yield config.in_force_ms or end_ms, "cancel", f"change {num} was cancelled before this: {config.cancelled}"
    if config.in_force_ms and num not in logged_in_force:
        yield config.in_force_ms, "in-force", f"configuration {num} is in force"
    # A post that is not known to be committed may never have begun a change.
    if not config.finished and config.committed:
        yield max(end_ms, config.posted_ms or 0), "unfinished", f"change {num} is not finished"


def _unknown_leader_name(group: GroupHistory) -> str:
    """Return the name to show for an event of `group` when no disk says who led at the time: "group-N", or the server's
    name for a kvsrv."""
    # A kvsrv is a single server without elections, so it has done everything itself.
    return next((name for name, one in group.traces.items() if one.head.store == "kvsrv"), f"group-{group.gid}")


# --- clocks ----------------------------------------------------------------------------------------------------------

CLOCK_SKEW_TOLERANCE_MS = 1000
"""The clock difference, or backward jump of a clock, up to which no clock event is reported."""
MAX_VOTE_REQUEST_WAIT_MS = 10_000
"""How long after an election was won a request for a vote may still be waiting for a connection to the voter."""


def _clock_skew_events(group: Sequence[PeerTrace], disks: Sequence[PeerTrace]) -> Iterator[Event]:
    """Yield events for clocks that went back, and for the greatest difference between each two peers' clocks.
    Differences up to `CLOCK_SKEW_TOLERANCE_MS` are ignored. `disks` are those of `group`, and its old ones."""
    for trace in group:
        for before, after in steps_back(trace.journal):
            text = f"its clock went back by {format_duration(before.time_ms - after.time_ms)}"
            yield Event(after.time_ms, trace.name, trace.gid, "clock", after.term, text)
    worst: dict[tuple[str, str], tuple[int, int, int]] = {}
    for ahead, behind, by_ms, time_ms, term in _clock_differences(group, disks):
        worst[ahead, behind] = max(worst.get((ahead, behind), (CLOCK_SKEW_TOLERANCE_MS, 0, 0)), (by_ms, time_ms, term))
    for (ahead, behind), (by_ms, time_ms, term) in worst.items():
        if by_ms > CLOCK_SKEW_TOLERANCE_MS:
            text = f"its clock is ahead of {behind}'s, by {format_duration(by_ms)} or more"
            yield Event(time_ms, ahead, group[0].gid, "clock", term, text)


def _clock_differences(
    group: Sequence[PeerTrace], disks: Sequence[PeerTrace]
) -> Iterator[tuple[str, str, int, int, int]]:
    """Yield lower bounds on the clock skew between peers, from pairs of events whose true order is known.

    Each item is (peer whose clock is ahead, peer whose clock is behind, by at least how many ms, when, term). A
    message may wait for any time, in the socket of a paused peer for example, so a late reaction to it proves nothing.
    """
    won = {note.term: (trace.name, note.time_ms) for trace in group for note in trace.journal if note.name == "leader"}
    numbers = {trace.name: trace.head.peer for trace in group}
    close_terms = _terms_won_without_a_spare_vote(group, disks)
    ahead_terms = {term for trace in group for term in terms_led_ahead_of_wall_clock(trace.journal)}
    for trace in group:
        began_ms = _run_beginnings(trace)
        for note in trace.journal:
            name, term, time_ms = note.name, note.term, note.time_ms
            # If no journal has the election, the line is compared with itself, which shows no difference.
            leader, led_ms = won.get(term, (trace.name, time_ms))
            # A peer follows a leader only after its election.
            if note.names_leader:
                yield leader, trace.name, led_ms - time_ms, led_ms, term
            elif name == "vote" and note.peer == numbers[leader]:
                if term in close_terms:  # the win came after this vote
                    yield trace.name, leader, time_ms - led_ms, time_ms, term
                # The request was sent before the win, and no socket is older than its process.
                elif note.boot in began_ms:
                    yield trace.name, leader, began_ms[note.boot] - led_ms - MAX_VOTE_REQUEST_WAIT_MS, time_ms, term
        for run, later in pairwise(trace.runs):  # a leader has the entries of earlier terms before it is elected
            # An entry has the group's time. Unless that was ahead, its leader's wall clock showed at least as much.
            if run["term"] in won and later["term"] in won and run["term"] not in ahead_terms:
                behind, led_ms = won[later["term"]]
                yield won[run["term"]][0], behind, run["to_ms"] - led_ms, run["to_ms"], run["term"]


def _run_beginnings(trace: PeerTrace) -> dict[int, int]:
    """Return the time of the first journal line of each run of a peer, by boot number."""
    began_ms = {note.boot: note.time_ms for note in reversed(trace.journal)}
    if len(trace.journal) >= MAX_JOURNAL_LINES:  # a full journal has dropped the beginning of its first run
        del began_ms[trace.journal[0].boot]
    return began_ms


def _terms_won_without_a_spare_vote(group: Sequence[PeerTrace], disks: Sequence[PeerTrace]) -> set[int]:
    """Return the terms in which the journals of all voters show that no candidate had more votes than it needed."""
    shapes = [trace.head.shape for trace in group if trace.head.shape]
    voters = max(shapes, key=lambda shape: shape.last).voters if shapes else ()
    # A disk that replaces a lost one starts in term 0, and lacks the votes of that one.
    first_terms = {
        trace.head.peer: min((note.term for note in trace.journal if note.term), default=inf) for trace in group
    }
    known_after = max((first_terms.get(peer, inf) for peer, _ in voters), default=inf)
    votes = Counter((note.term, note.peer) for disk in disks for note in disk.journal if note.name == "vote")
    with_spare = {term for (term, _), count in votes.items() if count > len(voters) // 2}
    return {term for term, _ in votes if term > known_after} - with_spare


def _entry_events(group: GroupHistory, disks: Sequence[PeerTrace], journals: Sequence[Event]) -> Iterator[Event]:
    """Yield the timeline events for a group's log entries, without repeats. Each is attributed to the leader that
    appended the entry, if that is known."""
    gid = group.gid
    # In both kinds of event, `other` is the number of the leader.
    led = {event.term: event.other for event in journals if event.kind == "leader"}
    followed = {event.term: event.other for event in journals if event.kind == "follow"}
    # The later sources win: a leader's own journal, and above all the first entry of its term.
    leaders = followed | led | group.leaders
    promotions = dict(_learner_promotions(group, disks))
    shown: set[tuple[str, str]] = set()
    for entry, committed, (kind, text) in _entries_with_event_text(group):
        # `Elected` is a leader's first entry. It only stands in for a missing line "leader".
        is_in_a_journal = isinstance(entry, Elected) and entry.term in led
        if (kind, text) in shown or is_in_a_journal:
            continue
        # A group can return to earlier members. The other texts name their change, term or epoch, so a second is a
        # repeat.
        if not isinstance(entry, MembersChanged):
            shown.add((kind, text))
        leader = leaders.get(entry.term)
        name = _unknown_leader_name(group) if leader is None else peer_name(gid, leader)
        # An election is a fact without a commit.
        doubt = "" if isinstance(entry, Elected) else _COMMIT_STATUS_SUFFIXES[committed]
        num = entry.num if isinstance(entry, ConfigRecord | MoveStepEvent) else None
        event = Event(entry.time_ms, name, gid, kind, entry.term, text + doubt, index=entry.index, num=num)
        # A promotion's entry has no time, so it is placed where its learner had caught up.
        yield replace(event, order_ms=promotions.get((entry.term, entry.index), 0))


def _entries_with_event_text(group: GroupHistory) -> Iterator[tuple[EntryEvent, CommitStatus, tuple[str, str]]]:
    """Yield (entry, commit status, (kind, text)) for each entry of `group` that may become a timeline event.

    Committed entries come first, so that if a step was repeated, the repeat that took effect is the one shown.
    """
    entries = [(entry, committed) for entry, committed in group.entry_events if not isinstance(entry, ConfigRecord)]
    last_next: ConfigRecord | None = None
    for entry, committed in sorted([*entries, *config_writes(group)], key=lambda pair: pair[1] != "yes"):
        if isinstance(entry, ConfigRecord):
            description = _describe_config_write(entry, last_next)
            # `_describe_config_write` says what is new since this write, so it must be one that took effect.
            if entry.record == "next" and committed == "yes":
                last_next = entry
        else:
            description = _describe_entry(entry)
        if description is not None:
            yield entry, committed, description


def _learner_promotions(group: GroupHistory, disks: Sequence[PeerTrace]) -> Iterator[tuple[tuple[int, int], int]]:
    """Yield ((term, index), time) for each entry that promotes a learner to a voter, if that learner's journal has the
    time at which it had caught up."""
    # An entry that can never be committed does not count as the predecessor of the next membership.
    changes = (
        event for event, committed in group.entry_events if isinstance(event, MembersChanged) and committed != "no"
    )
    for (before, change), disk in product(pairwise(changes), disks):
        member = [disk.head.peer, disk.head.incarnation]
        if member in before.learners and member in change.voters:
            # A learner writes this line when it has caught up. A line from a later term cannot have led to this entry.
            ready = (line for line in disk.journal if line.name == "recovered" and line.term <= change.term)
            if line := next(ready, None):
                yield (change.term, change.index), line.time_ms


def _in_log_order(group: Sequence[PeerTrace], entries: Iterable[Event], journals: Sequence[Event]) -> list[Event]:
    """Return the events of `entries` in log order, each with an `order_ms` that places it after the earlier entries and
    after the election of its term.

    An event without a time is placed as early as that allows, or, if no journal has the election, at the first known
    time in its term.
    """
    first_times = _term_start_times(group, journals)
    elected = _election_times(journals)

    def earliest_ms(event: Event) -> int:
        return max(event.time_ms or event.order_ms, elected.get(event.term, 0)) or first_times.get(event.term, 0)

    ordered = sorted(entries, key=lambda event: (event.term, event.index))
    times = accumulate(map(earliest_ms, ordered), max)
    return [replace(event, order_ms=time_ms) for event, time_ms in zip(ordered, times, strict=True)]


def _term_start_times(group: Sequence[PeerTrace], journals: Sequence[Event]) -> dict[int, int]:
    """Return for each term the first time at which it had an entry or a follower."""
    runs = (run for trace in group for run in (*trace.kept, *trace.runs))
    times = [(run["term"], run["from_ms"]) for run in runs if run["from_ms"]]
    times += [(event.term, event.time_ms) for event in journals if event.kind == "follow"]
    first_times: dict[int, int] = {}
    for term, time_ms in times:
        first_times[term] = min(first_times.get(term, time_ms), time_ms)
    return first_times


def _election_times(journals: Sequence[Event]) -> dict[int, int]:
    """Return the time at which the leader of each term was elected.

    If the leader's own journal line is missing, use the last step of the election before a peer follows that leader.
    """
    times: dict[int, int] = {}
    decided: set[int] = set()
    for event in sorted(journals, key=Event.sort_time):
        if event.kind in _ELECTION_STEP_ORDER and event.term not in decided:
            if event.kind != "follow":
                times[event.term] = event.time_ms
            if event.kind in ("leader", "follow"):
                decided.add(event.term)
    return times


_COMMIT_STATUS_SUFFIXES = {
    "yes": "",
    "unknown": " (not known to be committed)",
    "no": " (not committed: it had no effect)",
}


_MOVE_STEP_TEXTS = {
    "note": "its copy begins, and it is still served",
    "freeze": "frozen, for group {gid}",
    "chunk": "its first rows arrive",
    "install": "installed, {rows} rows",
    "delete": "deleted in this group",
    "keep": "stays at its old group",
    "revoke": "taken away from its group",
}


def _describe_entry(event: EntryEvent) -> tuple[str, str] | None:
    match event:
        case Elected():
            return "leader", f"leads term {event.term}, by its first entry: its journal is missing"
        case MembersChanged():
            voters, learners = (format_ranges(peer for peer, _ in some) for some in (event.voters, event.learners))
            members = f"the voters are the peers {voters}" + (f", learners {learners}" if learners else "")
            change = f"{escape_unprintable(event.change)}: " if event.change else ""
            return "members", f"{change}{members}, at level {event.level}"
        case NewEpoch(epoch):
            return "rebuild", f"obeys rebuilt controllers from now on, and no older ones (epoch {epoch})"
        case MoveStepEvent(step, shard, num):
            return (
                "move",
                f"shard {shard}, configuration {num}: {_MOVE_STEP_TEXTS.get(step, step).format_map(vars(event))}",
            )
    return None


def _describe_config_write(record: ConfigRecord, before: ConfigRecord | None) -> tuple[str, str] | None:
    """Return the kind and text of the timeline event for a write of a controller record, or None if it makes no event.

    `before` is the previous committed write of the record `next`.
    """
    num = record.num
    # If this change's earlier writes are compacted, `before` is missing or of another change, and says nothing of it.
    asked, installs = (before.shards, before.installs) if before and before.num == num else ([], [])
    if record.record == "current":
        without = (
            f", without moving {format_noun_with_numbers('shard', stayed)}"
            if (stayed := unmoved_shards(asked, record.shards))
            else ""
        )
        return "in-force", f"configuration {num} is in force{without}"
    # A record `past` only keeps a configuration for later.
    if record.record != "next":
        return None
    # After the post, `next` is written again to cancel the change, or to allow more installs.
    if record.cancelled:
        return "cancel", f"the change to configuration {num} is cancelled: {CANCEL_REASON_TEXTS[record.cancelled]}"
    if record.installs:
        return (
            "move",
            f"configuration {num}: {format_noun_with_numbers('shard', {*record.installs} - {*installs})} may "
            "now be installed",
        )
    return "config", f"configuration {num} is posted: {_format_shard_owners(record.shards)}"


def _format_shard_owners(shards: Iterable[int]) -> str:
    owners: dict[int, list[int]] = {}
    for shard, gid in enumerate(shards):
        owners.setdefault(gid, []).append(shard)
    return (
        "; ".join(f"group {gid} has {format_ranges(shards)}" for gid, shards in sorted(owners.items())) or "no shards"
    )
