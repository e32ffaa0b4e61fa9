"""What happened in a cluster: the events of all peers in one order, and each configuration with the steps of its
moves.

Events come from the journals and logs of the peers, and are sorted by wall time. Each peer has its own clock. If the
events prove that a clock went back, or differs from another one, that is an event too, since it makes the order
wrong. The entries of a group stay in the order of its log. Some have no time, such as the one that makes a learner a voter:
they stand where the log has them, without one.

A crash writes nothing. It is found at the next start if no stop was recorded before, or because the peer does
not run now. So it has only an interval: from the last sign of life of the peer until its next start. If the peer ended
with an error, its own log of events has the time and the reason.

An entry makes an event only if it changed something. A step that a controller repeated is shown once, and a put of
the configuration that lost its race is not shown.

Configurations come from the entries of the controllers. Where these are gone, the controllers' state still has the
old configurations, with less exact times. The steps of a move come from the logs of the shard groups.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import accumulate, pairwise
from typing import Any

from shardkv.ctrler.refusals import cause_in
from shardkv.places import peer_name
from shardkv.raftlog.start_facts import FACTS
from shardkv.tools.inspect.answers import ConfigRecord, Elected, Logged, Members, Move, NewEpoch, Repaired, typed
from shardkv.tools.inspect.ask.group_history import GroupHistory, groups_of
from shardkv.tools.inspect.ask.traces import PeerTrace
from shardkv.tools.inspect.commitment import Committed
from shardkv.tools.inspect.configs import Configuration, ShardMove, configuration_of
from shardkv.tools.inspect.judge.reasons import (
    EXPLAINING,
    NO_MAJORITY,
    Reason,
    election_reasons,
    noted_event,
    step_down_reason,
)
from shardkv.tools.inspect.starts import Start, starts_in
from shardkv.tools.inspect.words import Row, clock, named, ranges, safe, span


@dataclass(frozen=True)
class Event:
    """One event. The fields are the keys of `timeline --json`.

    `time_ms` is a wall time, 0 if it is not known. `peer` is the one whose journal or entry it is, or
    group-N if that is not known. `kind` is one of start
    stop crash candidate pre-candidate vote leader follow step-down snapshot recovered members config in-force cancel
    unfinished move rebuild recovery error journal clock request compaction pause deposed.
    `other` is the peer that was voted for or followed, `index` that of the entry. A
    crash was between `time_ms` and `until_ms`, the next start of the peer, if there was one. A pause, and the time in
    which a deposed leader knew of no successor, also end at `until_ms`. `order_ms` is no key:
    it is where an entry stands among the other events. `start` has what a start recovered.
    `cause` is timeout, dead-leader, hand-over or start for a candidate or a leader, paused or no-majority for a step-down,
    and paused or cut-off for a deposed leader. It is None if the journal does not say.
    """

    time_ms: int
    peer: str
    gid: int
    kind: str
    term: int
    text: str
    other: int | None = None
    index: int | None = None
    until_ms: int | None = None
    boot: int | None = None
    order_ms: int = 0
    start: Start | None = None
    cause: str | None = None

    def place(self) -> int:
        """What events are sorted by."""
        return self.order_ms or self.time_ms

    def as_json(self) -> Row:
        """The fields that are known."""
        return {key: value for key, value in asdict(self).items() if value is not None and key != "order_ms"}


# --- events ----------------------------------------------------------------------------------------------------------


def events(traces: Sequence[PeerTrace], old: Sequence[PeerTrace] = ()) -> list[Event]:
    """All events, in order. Of `old` disks only the journals count: their logs may be of another history."""
    groups = groups_of(traces)
    found = [event for trace in traces for event in journal_events(trace, traces)]
    for trace in traces:
        for death in trace.deaths:
            text = f"ends with an error: {death.why}" if death.ran else f"cannot start: {death.why}"
            if not (death.ran and place_crash(found, trace.name, death.time_ms, text)):
                found.append(_event(trace, death.time_ms, "error", 0, text))
    for group in groups.values():
        peers = list(group.traces.values())
        found += _in_log_order(peers, _log(group, found))
        found += [*_clocks(peers), *_deposed([event for event in found if event.gid == group.gid])]
    if 0 in groups:
        found += _changes(groups, max((event.time_ms for event in found), default=0))
    found += (event for trace in old for event in journal_events(trace))
    # A crash that is dated by an entry comes after that entry.
    return sorted(found, key=lambda event: (event.place(), event.kind == "crash" and event.time_ms != event.until_ms))


def place_crash(found: list[Event], peer: str, time_ms: int, text: str) -> bool:
    """It is known when and how a peer ended: put that in the place of its crash. False if it has none at that time."""
    for number, event in enumerate(found):
        if (event.peer, event.kind) == (peer, "crash") and (event.until_ms is None or time_ms <= event.until_ms):
            starts = (one.time_ms for one in found if (one.peer, one.kind, one.boot) == (peer, "start", event.boot))
            if next(starts, 0) <= time_ms:
                found[number] = replace(event, time_ms=time_ms, until_ms=None, text=text)
                return True
    return False


_WORDS = {
    "start": "starts, number {boot}",
    "stop": "stops cleanly",
    "pre-candidate": "asks whether it could win an election after term {term}",
    "candidate": "asks for votes in term {term}",
    "vote": "votes for peer {peer} in term {term}",
    "leader": "leads term {term}",
    "follow": "follows peer {peer} in term {term}",
    "snapshot installed": "has installed a snapshot of the state, which its leader sent",
    "went back in time": "lacks entries that it had acknowledged: it went back in time",
    "fills again": "fills a peer again that went back in time",
    "forked": "sees that its group contradicts its own history: writes may be lost",
    "recovered": "has caught up with its leader, and may vote",
}


def journal_events(trace: PeerTrace, others: Sequence[PeerTrace] = ()) -> Iterator[Event]:
    """The events in a peer's journal, in its order. The logs of `others` help to date its crashes."""
    runs = [run for one in (trace, *others) if one.gid == trace.gid for run in (*one.kept, *one.runs)]
    last: Row | None = None
    role, starts = "", iter(starts_in(trace.journal))
    elections, resumed_ms = election_reasons(trace.journal, trace.head.peer), -AT_ONCE_MS
    for record in trace.journal:
        name = str(record["name"])
        if name == "start" and last is not None and last["name"] != "stop":
            led_ms = min(_led_until(trace, last["boot"], runs), record["time_ms"])
            yield _crash(trace, last, max(last["time_ms"], led_ms), record["time_ms"])
        before, last = last, record
        if name == "alive" or name.startswith(FACTS) or name in EXPLAINING:  # each belongs to another event
            continue
        if noted := noted_event(name):
            kind, text, lasted_ms = noted
            began_ms, until_ms = max(record["time_ms"] - lasted_ms, 0), record["time_ms"] if lasted_ms else None
            resumed_ms = until_ms or resumed_ms
            yield _event(trace, began_ms, kind, record["term"], text, until_ms=until_ms, boot=record["boot"])
            continue
        reason = (
            elections.get((record["boot"], record["term"]), Reason()) if name in ("candidate", "leader") else Reason()
        )
        kind = "journal" if name not in _WORDS else "snapshot" if name == "snapshot installed" else name
        words = _WORDS.get(name, "{name} in term {term}")
        if name == "follow" and record["peer"] is None:
            kind, words = "step-down", "steps down in term {term}"
            reason = step_down_reason(before, was_paused=record["time_ms"] <= resumed_ms + AT_ONCE_MS)
            if role.endswith("candidate"):
                words = "stops asking for votes in term {term}"
        role = name if name in ("pre-candidate", "candidate", "leader") else role
        start = next(starts) if name == "start" else None
        text = words.format_map(record) + (f": {start.text}" if start else reason.words)
        more = {"other": record["peer"], "boot": record["boot"], "start": start, "cause": reason.cause}
        yield _event(trace, record["time_ms"], kind, record["term"], text, **more)
    if last is not None and last["name"] != "stop" and not trace.head.running:
        # It ran at least until its latest entry was created.
        alive_ms = max(
            last["time_ms"],
            _led_until(trace, last["boot"], runs),
            *(run["to_ms"] for run in (*trace.kept, *trace.runs)),
        )
        yield _crash(trace, last, alive_ms, None)


def _led_until(trace: PeerTrace, boot: int, runs: Iterable[Row]) -> int:
    """The time of the last entry that the peer created as a leader during one start; 0 if no log has one."""
    terms = {line["term"] for line in trace.journal if (line["name"], line["boot"]) == ("leader", boot)}
    return max((run["to_ms"] for run in runs if run["term"] in terms), default=0)


ENDS_LEADERSHIP = ("follow", "step-down", "start", "stop", "crash", "candidate", "pre-candidate")
"""After an event of one of these kinds, its peer does not lead."""
AT_ONCE_MS = 100
"""A leader that steps down within this time of another event has done so because of that event."""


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
            yield Event(new.time_ms, old.peer, old.gid, "deposed", old.term, text, until_ms=until_ms, cause=cause)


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


def _crash(trace: PeerTrace, last: Row, since_ms: int, until_ms: int | None) -> Event:
    when = "after this" if until_ms is None else f"between this and its next start at {clock(until_ms)}"
    text = f"crashed or was killed {when} (start {last['boot']}, no stop is recorded)"
    return _event(trace, since_ms, "crash", last["term"], text, until_ms=until_ms, boot=last["boot"])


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
                yield _event(trace, after["time_ms"], "clock", after["term"], text)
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


def _event(trace: PeerTrace, time_ms: int, kind: str, term: int, text: str, **more: Any) -> Event:
    return Event(time_ms, trace.name, trace.gid, kind, term, text, **more)


def _log(group: GroupHistory, journals: Sequence[Event]) -> Iterator[Event]:
    """The events in the log entries of a group, each once. They belong to the leader that appended the entry."""
    gid = group.gid
    led = {e.term: e.other for e in journals if (e.gid, e.kind) == (gid, "leader")}
    followed = {e.term: e.other for e in journals if (e.gid, e.kind) == (gid, "follow")}
    leaders = followed | led | group.leaders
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
        yield Event(told.time_ms, name, gid, found[0], told.term, words, index=told.index)


def _in_log_order(group: Sequence[PeerTrace], found: Iterable[Event]) -> list[Event]:
    """No event stands before an earlier entry. One without a time stands no earlier than the first time in its term."""
    runs = sorted(
        (run["from_ms"], run["term"]) for trace in group for run in (*trace.kept, *trace.runs) if run["from_ms"]
    )
    begins = {term: from_ms for from_ms, term in reversed(runs)}
    ordered = sorted(found, key=lambda event: (event.term, event.index))
    times = accumulate((event.time_ms or begins.get(event.term, 0) for event in ordered), max)
    return [replace(event, order_ms=time_ms) for event, time_ms in zip(ordered, times, strict=True)]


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
