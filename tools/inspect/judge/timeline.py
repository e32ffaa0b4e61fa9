"""What happened in a cluster: the events of all peers in one order, and each configuration with the steps of its
moves.

Events come from the journals and logs of the peers, and are sorted by wall time. Each peer has its own clock. If the
events prove that a clock went back, or differs from another one, that is an event too, since it makes the order
wrong. The entries of a group stay in the order of its log. Some have no time, such as the one that makes a learner a voter:
they stand where the log has them, without one.

A crash writes nothing. It is found at the next start if no stop was recorded before, or because the peer does
not run now. So it has only an interval (`crashes`). If the peer ended with an error, its
own log of events has the time and the reason.

An entry makes an event only if it changed something. A step that a controller repeated is shown once, and a put of
the configuration that lost its race is not shown.

Configurations come from the entries of the controllers. Where these are gone, the controllers' state still has the
old configurations, with less exact times. The steps of a move come from the logs of the shard groups.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, pairwise, product

from shardkv.ctrler.refusals import cause_in
from shardkv.places import peer_name
from shardkv.tools.inspect.answers import ConfigRecord, Elected, Logged, Members, Move, NewEpoch, Repaired, typed
from shardkv.tools.inspect.ask.group_history import GroupHistory, groups_of, renewals_after
from shardkv.tools.inspect.ask.traces import PeerTrace
from shardkv.tools.inspect.commitment import Committed
from shardkv.tools.inspect.configs import Configuration, ShardMove, configuration_of
from shardkv.tools.inspect.judge.crashes import Evidence
from shardkv.tools.inspect.judge.event import Event as Event
from shardkv.tools.inspect.judge.journal_events import AT_ONCE_MS, journal_events
from shardkv.tools.inspect.judge.reasons import NO_MAJORITY
from shardkv.tools.inspect.words import named, ranges, safe, span

# --- events ----------------------------------------------------------------------------------------------------------


def events(traces: Sequence[PeerTrace], old: Sequence[PeerTrace] = ()) -> list[Event]:
    """Return all events, in order. The entries of `old` disks make no events: they may be of another history."""
    groups = groups_of(traces)
    found: list[Event] = []
    for group, disks in _histories(groups, old):
        journals = _merged_journals(disks)
        if group is None:
            found += journals
        else:
            peers = list(group.traces.values())
            entries = _in_log_order(peers, _log(group, disks, journals), journals)
            found += [*_with_entries(_with_configurations(group, journals), entries), *_clocks(peers)]
        found += _deposed(journals)
    if 0 in groups:
        found += _changes(groups, max((event.time_ms for event in found), default=0))
    # A crash that is dated by an entry comes after that entry.
    return sorted(found, key=lambda event: (event.place(), event.kind == "crash" and event.place() != event.until_ms))


def _histories(
    groups: Mapping[int, GroupHistory], old: Sequence[PeerTrace]
) -> Iterator[tuple[GroupHistory | None, list[PeerTrace]]]:
    """Yield each set of disks whose terms are those of one Raft group, with that group if it is a present one."""
    disks = {(gid, 0): list(group.traces.values()) for gid, group in groups.items()}
    heads = [trace.head for some in (*disks.values(), old) for trace in some]
    for trace in old:
        # Renewed controllers count their terms anew. A removed one has no later disk, but its fellow members have.
        members = [replace(trace.head, peer=peer, incarnation=disk) for peer, disk in trace.head.membership]
        renewals = max(renewals_after(head, heads) for head in (trace.head, *members))
        disks.setdefault((trace.gid, renewals), []).append(trace)
    for (gid, renewals), some in disks.items():
        yield None if renewals else groups.get(gid), some


_ELECTION_STEPS = {"candidate": 1, "vote": 2, "leader": 3, "follow": 4}


def _merged_journals(disks: Sequence[PeerTrace]) -> list[Event]:
    """Return the events of a group's journals. Each peer's keep their order, and no step of an election comes before its
    cause. That order remains among the events of one millisecond."""
    evidence = Evidence(disks)
    staged: list[tuple[tuple[int, int], Event]] = []
    for disk in disks:
        own = list(journal_events(disk, evidence))
        for death in disk.deaths:
            text = f"ends with an error: {death.why}" if death.ran else f"cannot start: {death.why}"
            if not (death.ran and place_crash(own, disk.name, death.time_ms, text)):
                own.append(Event(death.time_ms, disk.name, disk.gid, "error", 0, text))
        staged += zip(accumulate(map(_stage, own), max), own, strict=True)
    return [event for _, event in sorted(staged, key=lambda one: one[0])]


def _stage(event: Event) -> tuple[int, int]:
    return event.term, _ELECTION_STEPS.get(event.kind, 0)


def _with_entries(journals: Sequence[Event], entries: Sequence[Event]) -> list[Event]:
    """Add the events of entries. An election that only an entry shows goes before its followers, and before the crash that
    has kept it out of the leader's journal."""
    found = list(journals)
    for elected in (event for event in entries if event.kind == "leader"):
        for number, event in enumerate(found):
            if (event.kind, event.peer, event.term) == ("crash", elected.peer, elected.term):
                found[number] = replace(event, order_ms=max(event.place(), elected.place()))
        later = (number for number, event in enumerate(found) if _stage(event) > _stage(elected))
        found.insert(next(later, len(found)), elected)
    return found + [event for event in entries if event.kind != "leader"]


def _with_configurations(group: GroupHistory, journals: Sequence[Event]) -> list[Event]:
    """Say which configuration each controller had when it had caught up, if the entries at hand show that."""
    in_force = [put for put, committed in _config_writes(group) if (put.record, committed) == ("current", "yes")]
    whole_from = max((trace.first for trace in group.traces.values()), default=0) if group.gaps(damaged=True) else 0

    def told(event: Event) -> Event:
        nums = [put.num for put in in_force if whole_from <= put.index <= (event.index or 0) and put.term <= event.term]
        return replace(event, text=f"{event.text}: configuration {nums[-1]}") if nums else event

    return [told(event) if event.kind == "caught-up" else event for event in journals]


def place_crash(found: list[Event], peer: str, time_ms: int, text: str) -> bool:
    """It is known when and how a peer ended: put that in the place of its crash. False if it has none at that time."""
    for number, event in enumerate(found):
        if (event.peer, event.kind) == (peer, "crash") and (event.until_ms is None or time_ms <= event.until_ms):
            starts = (one.time_ms for one in found if (one.peer, one.kind, one.boot) == (peer, "start", event.boot))
            if next(starts, 0) <= time_ms:
                found[number] = Event(time_ms, peer, event.gid, "crash", event.term, text, boot=event.boot)
                return True
    return False


ENDS_LEADERSHIP = ("follow", "step-down", "start", "stop", "crash", "candidate", "pre-candidate")
"""After an event of one of these kinds, its peer does not lead."""


def _deposed(group: Sequence[Event]) -> Iterator[Event]:
    """Find the leaders of one group that still ran when a successor was elected, and did not notice it. Unexplained, they
    look like second leaders. `group` has each peer's events in the order of its journal."""
    own: dict[str, list[Event]] = {}
    elected: list[tuple[Event, int]] = []
    for event in (event for event in group if event.boot):
        own.setdefault(event.peer, []).append(event)
        elected += [(event, len(own[event.peer]))] * (event.kind == "leader")
    for (old, after), (new, _) in pairwise(sorted(elected, key=lambda one: one[0].term)):
        if old.term == new.term or old.peer == new.peer or new.cause == "hand-over":
            continue
        cause, why, end = None, "its journal does not say why", None
        for event in own[old.peer][after:]:
            if event.term >= new.term or event.kind in ("start", "stop", "crash"):
                end = event
                break
            if event.kind == "pause" and (event.until_ms or 0) >= new.time_ms:
                cause, why = "paused", "it is paused"
            elif event.cause == NO_MAJORITY and cause is None:
                cause, why = "cut-off", "it is cut off from the majority"
            elif event.kind in ENDS_LEADERSHIP and cause != "cut-off":
                end = event
                break
        if end is None or end.time_ms > new.time_ms + AT_ONCE_MS:
            text, until_ms = (
                f"has not learned yet that {new.peer} leads term {new.term}: {why}",
                end.time_ms if end else None,
            )
            yield Event(
                new.time_ms,
                old.peer,
                old.gid,
                "deposed",
                old.term,
                text,
                until_ms=until_ms,
                cause=cause,
                is_interval=True,
            )


def _changes(groups: Mapping[int, GroupHistory], end_ms: int) -> Iterator[Event]:
    """What no entry of a log says of the configurations: the controllers' state has it, or it did not happen."""
    written = {(one.record, one.num) for one, _ in _config_writes(groups[0])}
    for config in configurations(groups):
        num = config.num
        said: list[tuple[int, str, str]] = []
        if config.repair:
            said.append((config.posted_ms or end_ms, config.repair, f"configuration {num}: {config.note}"))
        if config.posted_ms and config.source != "log":
            said.append((config.posted_ms, "config", f"configuration {num} is posted: {_owners(config.shards)}"))
        if config.cancelled and config.cancelled_ms is None:
            said.append(
                (config.in_force_ms or end_ms, "cancel", f"change {num} was cancelled before this: {config.cancelled}")
            )
        if config.in_force_ms and ("current", num) not in written:
            said.append((config.in_force_ms, "in-force", f"configuration {num} is in force"))
        if not config.finished and config.committed:
            said.append((max(end_ms, config.posted_ms or 0), "unfinished", f"change {num} is not finished"))
        yield from (Event(time_ms, _some_leader(groups[0]), 0, kind, 0, text) for time_ms, kind, text in said)


def _some_leader(group: GroupHistory) -> str:
    """Who did something in a group, if no disk names the leader of that time."""
    return next((name for name, one in group.traces.items() if one.head.store == "kvsrv"), f"group-{group.gid}")


# --- clocks ----------------------------------------------------------------------------------------------------------

STEP_MS = 1000
"""Smaller differences between clocks are ignored."""
LATE_VOTE_MS = 10_000
"""How long after an election a peer may still vote in it."""


def _clocks(group: Sequence[PeerTrace]) -> Iterator[Event]:
    """Clocks that went back, and for each pair of peers the greatest difference of their clocks."""
    for trace in group:
        for before, after in pairwise(trace.journal):
            if after["time_ms"] < before["time_ms"] - STEP_MS:
                text = f"its clock went back by {span(before['time_ms'] - after['time_ms'])}"
                yield Event(after["time_ms"], trace.name, trace.gid, "clock", after["term"], text)
    worst: dict[tuple[str, str], tuple[int, int, int]] = {}
    for ahead, behind, by_ms, time_ms, term in _differences(group):
        worst[ahead, behind] = max(worst.get((ahead, behind), (STEP_MS, 0, 0)), (by_ms, time_ms, term))
    for (ahead, behind), (by_ms, time_ms, term) in worst.items():
        if by_ms > STEP_MS:
            text = f"its clock is ahead of {behind}'s, by {span(by_ms)} or more"
            yield Event(time_ms, ahead, group[0].gid, "clock", term, text)


def _differences(group: Sequence[PeerTrace]) -> Iterator[tuple[str, str, int, int, int]]:
    """(peer whose clock is ahead, peer whose clock is behind, by at least how many ms, when, term), from pairs of
    events whose order is certain."""
    won = {
        note["term"]: (trace.name, note["time_ms"])
        for trace in group
        for note in trace.journal
        if note["name"] == "leader"
    }
    for trace in group:
        for note in trace.journal:
            name, term, time_ms = note["name"], note["term"], note["time_ms"]
            leader, led_ms = won.get(term, (trace.name, time_ms))
            if name == "follow" and note["peer"] is not None:  # after the leader was elected
                yield leader, trace.name, led_ms - time_ms, led_ms, term
            elif name == "vote":  # before that, or a little later
                yield trace.name, leader, time_ms - led_ms - LATE_VOTE_MS, time_ms, term
        for run, later in pairwise(trace.runs):  # a leader has the entries of earlier terms before it is elected
            if run["term"] in won and later["term"] in won:
                behind, led_ms = won[later["term"]]
                yield won[run["term"]][0], behind, run["to_ms"] - led_ms, run["to_ms"], run["term"]


def _log(group: GroupHistory, disks: Sequence[PeerTrace], journals: Sequence[Event]) -> Iterator[Event]:
    """The events in the log entries of a group, each once. They belong to the leader that appended the entry."""
    gid = group.gid
    led = {e.term: e.other for e in journals if (e.gid, e.kind) == (gid, "leader")}
    followed = {e.term: e.other for e in journals if (e.gid, e.kind) == (gid, "follow")}
    leaders = followed | led | group.leaders
    promotions = dict(_promotions(group, disks))
    shown: set[tuple[str, str]] = set()
    before: ConfigRecord | None = None
    entries = [one for one in group.told if not isinstance(one[0], ConfigRecord)]
    for told, committed in sorted([*entries, *_config_writes(group)], key=lambda one: one[1] != "yes"):
        found = _change(told, before) if isinstance(told, ConfigRecord) else _entry(told)
        before = told if isinstance(told, ConfigRecord) and (told.record, committed) == ("next", "yes") else before
        if found is None or found in shown or (isinstance(told, Elected) and told.term in led):
            continue
        if not isinstance(told, Members):  # the others name their change, term or epoch, which happens only once
            shown.add(found)
        leader = leaders.get(told.term)
        name = _some_leader(group) if leader is None else peer_name(gid, leader)
        words = found[1] + ("" if isinstance(told, Elected) else _DOUBTS[committed])
        order_ms = promotions.get((told.term, told.index), 0)
        yield Event(told.time_ms, name, gid, found[0], told.term, words, index=told.index, order_ms=order_ms)


def _promotions(group: GroupHistory, disks: Sequence[PeerTrace]) -> Iterator[tuple[tuple[int, int], int]]:
    """Yield the term and index of each entry that makes a learner a voter, and when that learner was ready for it."""
    changes = (told for told, committed in group.told if isinstance(told, Members) and committed != "no")
    for (before, change), disk in product(pairwise(changes), disks):
        member = [disk.head.peer, disk.head.incarnation]
        if member in before.learners and member in change.voters:
            ready = (line for line in disk.journal if line["name"] == "recovered" and line["term"] <= change.term)
            if line := next(ready, None):
                yield (change.term, change.index), line["time_ms"]


def _in_log_order(group: Sequence[PeerTrace], found: Iterable[Event], journals: Sequence[Event]) -> list[Event]:
    """Place each event after the earlier entries, and after the election of its term. One without a time stands as early as
    that allows; if no journal has the election, at the first time in its term."""
    runs = sorted(
        (run["from_ms"], run["term"]) for trace in group for run in (*trace.kept, *trace.runs) if run["from_ms"]
    )
    begins = {term: from_ms for from_ms, term in reversed(runs)}
    for event in journals:
        if event.kind == "follow":
            begins[event.term] = min(begins.get(event.term, event.time_ms), event.time_ms)
    elected = _election_times(journals)
    ordered = sorted(found, key=lambda event: (event.term, event.index))
    times = accumulate(
        (
            max(event.time_ms or event.order_ms, elected.get(event.term, 0)) or begins.get(event.term, 0)
            for event in ordered
        ),
        max,
    )
    return [replace(event, order_ms=time_ms) for event, time_ms in zip(ordered, times, strict=True)]


def _election_times(journals: Sequence[Event]) -> dict[int, int]:
    """Return when the leader of each term was elected. Without its own line, the last step before it is followed counts."""
    times: dict[int, int] = {}
    decided: set[int] = set()
    for event in sorted(journals, key=Event.place):
        if event.kind in _ELECTION_STEPS and event.term not in decided:
            if event.kind != "follow":
                times[event.term] = event.time_ms
            if event.kind in ("leader", "follow"):
                decided.add(event.term)
    return times


_DOUBTS = {"yes": "", "unknown": " (not known to be committed)", "no": " (not committed: it had no effect)"}


def _config_writes(group: GroupHistory) -> Iterator[tuple[ConfigRecord, Committed]]:
    """The puts of the controllers' records, without those that were refused. A put names the version that its controller
    has read, and versions only grow: so it is refused if a committed one before it names that version or a later one."""
    named_so_far: dict[tuple[str, int], int] = {}
    for put, committed in group.told:
        if isinstance(put, ConfigRecord):
            key = put.record, put.num if put.record == "past" else 0
            if put.version is None or put.version > named_so_far.get(key, -1):
                yield put, committed
                named_so_far |= {key: put.version} if put.version is not None and committed == "yes" else {}


_STEPS = {
    "note": "its copy begins, and it is still served",
    "freeze": "frozen, for group {gid}",
    "chunk": "its first rows arrive",
    "install": "installed, {rows} rows",
    "delete": "deleted in this group",
    "keep": "stays at its old group",
    "revoke": "taken away from its group",
}


def _entry(told: Logged) -> tuple[str, str] | None:
    match told:
        case Elected():
            return "leader", f"leads term {told.term}, by its first entry: its journal is missing"
        case Members():
            voters, learners = (ranges(peer for peer, _ in some) for some in (told.voters, told.learners))
            members = f"the voters are the peers {voters}" + (f", learners {learners}" if learners else "")
            return "members", f"{safe(told.change)}: " * bool(told.change) + f"{members}, at level {told.level}"
        case NewEpoch(epoch):
            return "rebuild", f"obeys rebuilt controllers from now on, and no older ones (epoch {epoch})"
        case Move(step, shard, num):
            return "move", f"shard {shard}, configuration {num}: {_STEPS.get(step, step).format_map(vars(told))}"
    return None


CANCELS = {
    "yes": "by an operator",
    "accept_loss": "by an operator, who accepts that writes are lost",
    "silence": "a group did not accept its new shards, or has lost its old ones",
}
"""Why a change is cancelled, by the names of `config_store.Cancel`."""


def _change(told: ConfigRecord, before: ConfigRecord | None) -> tuple[str, str] | None:
    """A write of the controllers. `before` is the last one of the record `next`."""
    num = told.num
    asked, installs = (before.shards, before.installs) if before and before.num == num else ([], [])
    if told.record == "current":
        without = f", without moving {named('shard', stayed)}" if (stayed := _stayed(asked, told.shards)) else ""
        return "in-force", f"configuration {num} is in force{without}"
    if told.record != "next":
        return None
    if told.cancelled:
        return "cancel", f"the change to configuration {num} is cancelled: {CANCELS[told.cancelled]}"
    if told.installs:
        return "move", f"configuration {num}: {named('shard', {*told.installs} - {*installs})} may now be installed"
    return "config", f"configuration {num} is posted: {_owners(told.shards)}"


def _stayed(asked: Sequence[int], decided: Sequence[int]) -> list[int]:
    return [shard for shard, (wanted, got) in enumerate(zip(asked, decided, strict=False)) if wanted != got]


def _owners(shards: Iterable[int]) -> str:
    owners: dict[int, list[int]] = {}
    for shard, gid in enumerate(shards):
        owners.setdefault(gid, []).append(shard)
    return "; ".join(f"group {gid} has {ranges(shards)}" for gid, shards in sorted(owners.items())) or "no shards"


def configurations(groups: Mapping[int, GroupHistory]) -> list[Configuration]:
    """All configurations that the controllers know, by number."""
    if 0 not in groups:
        return []
    traces = list(groups[0].traces.values())
    found = {config.num: config for config in _stored(traces)}
    writes = [one for one in _config_writes(groups[0]) if one[1] != "no"]
    for record, committed in sorted(writes, key=lambda one: one[1] != "yes"):
        if record.record == "next":
            _posted(record, found, committed == "yes")
        elif record.record == "current" and committed == "yes":
            _in_force(record, found.setdefault(record.num, replace(configuration_of(record), source="log")))
    for change in (typed(ConfigRecord, one["next"]) for trace in traces for one in trace.current if one.get("next")):
        known = found.setdefault(change.num, configuration_of(change))
        known.stayed = known.stayed or _stayed(change.shards, known.shards)
        known.cancelled = known.cancelled or CANCELS.get(change.cancelled, "")
    # A repair that was never posted leaves the record again.
    repairs = [one for one, _ in groups[0].told if isinstance(one, Repaired)]
    for kind, num, text in max(repairs, key=lambda one: (one.term, one.index), default=Repaired([])).made:
        if num in found:
            found[num].repair, found[num].note = kind, safe(text)
    steps: dict[tuple[int, int, int], dict[str, Move]] = {}
    for gid, group in groups.items():
        for told, committed in group.told:
            if isinstance(told, Move) and committed == "yes":
                steps.setdefault((gid, told.shard, told.num), {}).setdefault(told.step, told)
    for num, config in found.items():
        config.moves_known = num == 1 or num - 1 in found
        old = found[num - 1].shards if num - 1 in found else [0] * len(config.shards) * config.moves_known
        for shard, (source, target) in enumerate(zip(old, config.shards, strict=False)):
            if source != target:
                left, came = (steps.get((gid, shard, num), {}) for gid in (source, target))
                done = left.get("freeze"), came.get("chunk"), came.get("install"), left.get("delete")
                times = (None if step is None else step.time_ms or None for step in done)
                config.moves.append(ShardMove(shard, source, target, *times))
                config.moves[-1].rows = came["install"].rows if "install" in came else None
    return [found[num] for num in sorted(found)]


def _stored(traces: Sequence[PeerTrace]) -> Iterator[Configuration]:
    """The configurations in the controllers' states. After a crash, the last one may not be in force yet. The outcome of a
    request names no reason if an operator cancelled."""
    current = max((one["num"] for trace in traces for one in trace.current), default=0)
    for record in (record for trace in traces for record in trace.stored):
        config = replace(configuration_of(record), posted_ms=record.time_ms or None, finished=record.num <= current)
        config.in_force_ms = (record.end_ms or None) if config.finished else None
        config.cancelled = cause_in(record.why) or (CANCELS["yes"] if record.why else "")
        yield config


def _posted(record: ConfigRecord, found: dict[int, Configuration], committed: bool) -> None:
    """A write of `next`: the post of a change, or a later step of it. The log may begin after the post."""
    known = found.setdefault(record.num, configuration_of(record, committed))
    is_post = not record.installs and not record.cancelled
    if known.request != record.request or (is_post and known.source == "log"):
        return
    if is_post:
        known.source, known.posted_ms = "log", record.time_ms or None
        known.client, known.seq = record.client, record.seq if record.client else None
    if record.cancelled and committed:
        known.cancelled, known.cancelled_ms = CANCELS[record.cancelled], known.cancelled_ms or record.time_ms or None
    known.stayed = _stayed(record.shards, known.shards)


def _in_force(record: ConfigRecord, known: Configuration) -> None:
    known.in_force_ms, known.finished = record.time_ms or known.in_force_ms, True
    known.stayed = known.stayed or _stayed(known.shards, record.shards)
    known.cancelled = known.cancelled or "not all shards could move" * bool(known.stayed)
    known.groups, known.shards = record.groups, record.shards
