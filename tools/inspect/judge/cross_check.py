"""What is wrong with the peers of one group together, although each directory may be fine by itself.

**The rule**: a fault is something that no crash, partition or repair can leave. Each check has a sentence of Raft behind
it that holds at every moment:

* What a peer has stored as committed is on a majority, and in the log of every leader of a later term.
* A term that had a leader is stored by a majority, and by that leader. It has only one leader.
* A peer has stored a term before it asks for votes in it.
* Two entries with one position are equal, and so are two states with one position.

A peer that knows what it has lost is recovering and does not vote, so it is no suspect.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from shardkv.places import peer_name, split_name
from shardkv.raftlog.types import ZERO, LogId
from shardkv.shell import command
from shardkv.tools.inspect.ask.group_history import GroupHistory
from shardkv.tools.inspect.ask.scope import by_its_name, is_served, replace_command
from shardkv.tools.inspect.commitment import Commitment, LogShape
from shardkv.tools.inspect.facts import Disk, Facts
from shardkv.tools.inspect.judge.findings import Finding, listed
from shardkv.tools.inspect.rules import contradiction
from shardkv.tools.inspect.words import clock, position

OLD_COPY = (
    "a directory was put back from an old copy, a machine was restored, or a disk has lost writes that it had confirmed"
)


class Log(NamedTuple):
    """A disk with its facts as of one moment."""

    disk: Disk
    facts: Facts
    shape: LogShape

    @property
    def label(self) -> str:
        """Its name for people."""
        return self.disk.label

    def standing(self) -> str:
        """Where its log ends, and when it last wrote to its journal."""
        seen = f"; its journal ends at {clock(self.facts.journal[-1].time_ms)}" if self.facts.journal else ""
        return f"{self.label} is in term {self.shape.term}, and its log ends at {position(self.shape.last)}{seen}"


@dataclass(frozen=True)
class Group:
    """The disks of a group's members that are at hand, one for each peer."""

    gid: int
    disks: Sequence[Disk]

    @property
    def place(self) -> str:
        """As a finding names it."""
        return f"group {self.gid}"

    @cached_property
    def logs(self) -> list[Log]:
        """For what has happened: see `Disk`."""
        return [Log(disk, disk.facts, disk.facts.shape) for disk in self.disks if disk.facts and disk.facts.shape]

    @property
    def later(self) -> list[Log]:
        """For what a peer lacks."""
        return [Log(disk, disk.later, disk.later.shape) for disk in self.disks if disk.later and disk.later.shape]

    @cached_property
    def electorates(self) -> list[frozenset[int]]:
        """The voters as they are known to be committed, and those at the end of the newest log. They differ while a change
        of the members is open. Empty if no disk says it."""
        agreed = max((log for log in self.logs if log.facts.members), key=lambda log: log.shape.commit, default=None)
        newest = max((log for log in self.logs if log.shape.voters), key=lambda log: log.shape.last, default=None)
        found = [*([agreed.facts.members] if agreed else []), *([newest.shape.voters] if newest else [])]
        return [frozenset(peer for peer, _ in voters) for voters in found]

    @property
    def voters(self) -> frozenset[int]:
        """The committed ones."""
        return self.electorates[0] if self.electorates else frozenset()

    @property
    def needed(self) -> frozenset[int]:
        """The voters that no open change adds or removes. The stored commit index lags, so such a change may be over."""
        return frozenset.intersection(*self.electorates) if self.electorates else frozenset()

    @property
    def intact(self) -> list[str]:
        """The labels of the voters without damage."""
        return [
            disk.label for disk in self.disks if not disk.damage and not (disk.owner and self.learns(disk.owner.peer))
        ]

    @property
    def size(self) -> int:
        """How many voters it has; 0 if no disk says it."""
        return len(self.voters)

    def learns(self, peer: int) -> bool:
        """Whether the voters are known, and this peer is none of them."""
        return bool(self.voters) and peer not in self.voters

    def leave_no_majority(self, logs: Sequence[Log]) -> bool:
        """Whether the voters without these peers are no majority, before an open change and after it."""
        peers = {log.shape.peer for log in logs}
        return bool(peers) and all(2 * len(voters - peers) <= len(voters) for voters in self.electorates)

    @property
    def spare(self) -> int:
        """How many voters may lack what a majority has."""
        return (self.size - 1) // 2

    @cached_property
    def history(self) -> GroupHistory:
        """What their logs and kept pasts say together."""
        return GroupHistory.of(self.gid, self.disks)

    @property
    def commitment(self) -> Commitment:
        """What is committed."""
        return self.history.commitment()


def replacing(disk: Disk) -> str:
    """The command that gives a peer a new disk."""
    if disk.owner is not None and not disk.place.is_dir():
        return f"`{command('shardkv peer replace', disk.owner.name, dir='DIR')}`"
    place = by_its_name(disk.place)
    return replace_command(place, place.name if split_name(place.name) or disk.owner is None else disk.owner.name)


def lacks_what_it_had(group: Group, old: Disk) -> bool:
    """Whether a disk that is no member has a committed entry that the group has lost."""
    if old.facts is None or (shape := old.facts.shape) is None or shape.commit <= 1:
        return False
    at = shape.position(shape.commit) or ZERO
    if group.leave_no_majority([log for log in group.later if log.shape.holds(at) is False and log.shape.counts]):
        return True
    conflicts = (one for disk in group.disks for one in GroupHistory.of(group.gid, (old, disk)).conflicts)
    return group.commitment.of(at) == "no" or any(index <= shape.commit for index, _, _ in conflicts)


def cross_check(group: Group) -> Iterator[Finding]:
    """The faults of a group."""
    forks = list(_different_entries(group)) or list(_different_histories(group))
    forks += [*_two_leaders(group), *_seen_forks(group)]
    if forks:  # they are signs of one event
        signs = [*(one.text for one in forks[1:]), *(text for one in reversed(forks) for text in one.evidence)]
        yield replace(forks[0], evidence=tuple(dict.fromkeys(signs)))
    else:
        yield from _different_states(group)
    lost = list(_lost_entries(group))
    forgotten = list(_forgotten_terms(group))
    yield from (
        replace(one, advice=forks[0].advice) if forks else one for one in lost
    )  # it is too late to start in turn
    yield from forgotten
    yield from _lost_election(group) if not lost and not forgotten else ()


# --- a peer that went back in time -----------------------------------------------------------------------------------


def _stored_commits(group: Group) -> list[tuple[LogId, Log]]:
    """The greatest first."""
    found = [(log.shape.position(log.shape.commit) or ZERO, log) for log in group.logs]
    return sorted(found, key=lambda one: one[0], reverse=True)


def _knows_its_loss(log: Log, at: LogId) -> bool:
    """The peer may have had this entry, and will not vote until it has it again."""
    facts = log.facts
    if facts.mode == "recovering":
        return facts.recover_to == ZERO or max(facts.recover_to, facts.highest) >= at
    return bool(log.disk.damage) and facts.highest >= at


def _lost_entries(group: Group) -> Iterator[Finding]:
    for at, witness in _stored_commits(group):
        lacking = [log for log in group.later if log.shape.holds(at) is False and not _knows_its_loss(log, at)]
        voting = [log for log in lacking if log.shape.counts]
        if not group.leave_no_majority(lacking) or not voting or at.index <= 1:  # a new peer makes entry 1 itself
            continue
        names = [log.label for log in lacking]
        holders = [log.label for log in group.logs if log.shape.holds(at)]
        first = 1 + max(witness.shape.common(log.shape) for log in lacking)
        entries = f"entries {first} to {at.index} are" if first < at.index else f"entry {at.index} is"
        if any(log.shape.last > at for log in lacking):
            advice = _rescue(group, witness)
        elif len(names) == 1:
            advice = f"Do not start {names[0]} alone: it lacks these entries. {_start_in_turn(group, holders)}"
        else:
            advice = (
                f"Do not start {listed(names)} together, as `shardkv up` would: they can elect a leader that lacks these "
                f"entries. {_start_in_turn(group, holders)}"
            )
        evidence = (
            f"{witness.label} has stored that {position(at)} is committed",
            *(log.standing() for log in lacking),
        )
        text = f"committed {entries} not on a majority of the {group.size} voters: missing at {listed(names)}"
        suspects = tuple(log.label for log in voting)
        yield Finding("fault", "rolled-back", group.place, text, suspects, evidence, OLD_COPY, advice)
        return


def _start_in_turn(group: Group, first: Sequence[str]) -> str:
    """The others are too few to elect a leader without the vote of one of `first`."""
    few = "only one" if group.spare < 2 else f"at most {group.spare}"
    is_up = not any(is_served(disk.place) for disk in group.disks)
    start = "`shardkv peer start NAME --dir DIR`" if is_up else "`shardkv serve NAME.toml`"
    names = {disk.label: disk.owner.name for disk in group.disks if disk.owner and disk.label in first}
    moves = "".join(
        f"See that {label} is the directory {name} beside that peer's settings, and move any other copy away. "
        for label, name in names.items()
        if label != name
    )
    return (
        f"Copy all directories. {moves}Start {listed(names.get(label, label) for label in first)} and {few} of the others "
        f"with {start}, if possible one that has not "
        "gone back in time. Start the rest when `shardkv status --dir DIR` shows that those have caught up."
    )


def _terms_taken(group: Group, log: Log) -> Iterator[tuple[int, str]]:
    """Terms that this peer has stored, and who says so."""
    peer, journal = log.shape.peer, log.facts.journal
    # A disk that replaces a lost one need not reach a term in which the old one was only a candidate.
    original = not journal or (journal[0].boot <= 1 and journal[0].name == "start" and journal[0].term > 0)
    for other in group.logs:
        for term, leader in other.facts.leaders:
            if leader == peer:
                yield term, f"the log of {other.label} has the first entry that it wrote as the leader of term {term}"
        for line in other.facts.journal:
            if line.peer == peer and line.name == "follow":
                yield line.term, f"{other.label} followed it in term {line.term}, at {clock(line.time_ms)}"
            elif line.peer == peer and line.name == "vote" and original:
                yield line.term, f"{other.label} voted for it in term {line.term}, at {clock(line.time_ms)}"


def _forgotten_terms(group: Group) -> Iterator[Finding]:
    for log in group.later:
        term, proof = max(_terms_taken(group, log), default=(0, ""))
        if log.shape.counts and term > log.shape.term:
            text = f"it went back in time: it is in term {log.shape.term}, but it has been in term {term}"
            yield went_back(log.disk, text, proof, log.standing())


def went_back(disk: Disk, text: str, *evidence: str) -> Finding:
    """The finding about a peer that is proved to be older than it once was."""
    advice = (
        f"Do not start {disk.label}: it would vote, and has forgotten what it promised. Move it elsewhere, and put its "
        f"newest directory back. If that is lost, start the other peers and run {replacing(disk)}. Only if all peers "
        "were restored from one backup, start them all."
    )
    return Finding("fault", "rolled-back", str(disk.place), text, (disk.label,), evidence, OLD_COPY, advice)


def without_a_majority(group: Group, found: Sequence[Finding]) -> list[Finding]:
    """`found`, with other advice for the peers that went back if too few are left to replace them."""
    places = {str(disk.place) for disk in group.disks}
    back = {one.place for one in found if one.kind == "rolled-back" and one.severity == "fault"} & places
    lost = {one.place for one in found if one.kind == "missing"} - places
    names = {peer_name(group.gid, peer) for peer in group.voters}
    unfit = back | {str(disk.place) for disk in group.disks if disk.damage}
    if len(unfit) + sum(Path(place).name in names for place in lost) <= group.spare:
        return list(found)
    advice = (
        "Move it elsewhere, and put its newest directory back. If that is lost, too few peers are left to replace it"
    )
    if sound := [disk.label for disk in group.disks if str(disk.place) not in unfit]:
        advice += f", and acknowledged writes may be lost. {_start_in_turn(group, sound)}"
    else:
        advice += ". Copy all directories. Start the group only if you give up what was written after the old copy."
    return [replace(one, advice=advice) if one.kind == "rolled-back" and one.place in back else one for one in found]


def _lost_election(group: Group) -> Iterator[Finding]:
    if not group.logs:
        return
    witness = max(group.logs, key=lambda log: log.shape.last)
    term = witness.shape.last.term
    lacking = [log for log in group.later if log.shape.counts and log.shape.term < term]
    if group.leave_no_majority(lacking):
        names = tuple(log.label for log in lacking)
        text = f"a majority has elected a leader in term {term}, but {listed(names)} never reached that term"
        evidence = tuple(log.standing() for log in (witness, *lacking))
        how = "together: one" if names[1:] else "alone: it"
        advice = f"Do not start {listed(names)} {how} has forgotten its vote. "
        advice += _start_in_turn(group, [witness.label])
        yield Finding("fault", "rolled-back", group.place, text, names, evidence, OLD_COPY, advice)


# --- two histories ---------------------------------------------------------------------------------------------------

FORK = "a peer voted after it had forgotten a vote or entries, as it does on an old copy of its directory"


def contradict(one: Log, other: Log) -> bool:
    """Whether two logs of a group have forked."""
    leaders = dict(one.facts.leaders)
    if any(leaders.get(term, peer) != peer for term, peer in other.facts.leaders):
        return True
    for a, b in ((one.shape, other.shape), (other.shape, one.shape)):
        at, theirs = a.position(a.commit), b.position(b.commit)
        if at and theirs and b.holds(at) is False and (theirs.index >= at.index or theirs.term > at.term):
            return True
    return False


def fork_between(one: Disk, other: Disk) -> Finding | None:
    """For two disks of a group that `cross_check` does not see together, because one is a second copy."""
    assert one.owner is not None
    pair = Group(one.owner.gid, (one, other))
    found = next(_different_entries(pair), None)
    if found is None and len(pair.logs) == 2 and contradict(*pair.logs):
        found = _fork(pair, f"the logs of {one.label} and {other.label} contradict each other", _everybody(pair))
    return found


def _rescue(group: Group, log: Log | None) -> str:
    diff = command("shardkv inspect diff --group", group.gid, "DIR")
    writes = command("shardkv inspect log", "DIR" if log is None else log.disk.place)
    return (
        "Stop the group and copy its directories: acknowledged writes may be on one disk only. "
        f"`{diff}` shows where the logs part, `{writes}` the writes, and `shardkv inspect lost DIR` the lost keys. "
        "Then replace the peers whose writes you give up. The finding stays as long as a journal records the fork."
    )


def _fork(group: Group, text: str, involved: Sequence[str], *evidence: str) -> Finding:
    """Those that differ need not be those that went back."""
    culprits = dict(_restarted_in_the_past(group))
    suspects = tuple(culprits) or tuple(
        disk.label for disk in group.disks if disk.label in involved or len(involved) < 2
    )
    witness = next((log for log in group.logs if log.label in involved), None)
    return Finding(
        "fault", "forked", group.place, text, suspects, (*evidence, *culprits.values()), FORK, _rescue(group, witness)
    )


def _restarted_in_the_past(group: Group) -> Iterator[tuple[str, str]]:
    """Peers that started in an old term after a later one had its leader, and then chose another leader for it. This
    needs the clocks, so it is only used to name a suspect."""
    for first in group.logs:
        for led in (line for line in first.facts.journal if line.name == "leader"):
            for log in group.logs:
                after = [line for line in log.facts.journal if line.time_ms >= led.time_ms]
                start = next((line for line in after if line.name == "start" and line.term < led.term), None)
                if start and len(_leaders_of(group).get(led.term, ())) > 1 and _chose_another(log, led.term, first):
                    when = f"at {clock(start.time_ms)}, after {first.label} was elected in term {led.term}"
                    yield (
                        log.label,
                        f"{log.label} started in term {start.term} {when}, and then voted in term {led.term}",
                    )


def _chose_another(log: Log, term: int, leader: Log) -> bool:
    votes = (line for line in log.facts.journal if line.term == term and line.name in ("vote", "candidate"))
    return any(line.peer != leader.shape.peer for line in votes)


def _leaders_of(group: Group) -> dict[int, dict[int, str]]:
    """term -> peer -> who says that it led."""
    found: dict[int, dict[int, str]] = {}
    for log in group.logs:
        for line in log.facts.journal:
            if line.name in ("leader", "follow") and line.peer is not None:
                found.setdefault(line.term, {})[line.peer] = f"the journal of {log.label}"
        for term, peer in log.facts.leaders:
            found.setdefault(term, {})[peer] = f"the log of {log.label}"
    return found


def _two_leaders(group: Group) -> Iterator[Finding]:
    for term, leaders in sorted(_leaders_of(group).items()):
        if len(leaders) > 1:
            evidence = (f"{who} says that peer {peer} led term {term}" for peer, who in sorted(leaders.items()))
            yield _fork(
                group, f"term {term} had two leaders, peers {listed(sorted(leaders))}", _everybody(group), *evidence
            )
            return


def _everybody(group: Group) -> list[str]:
    return [disk.label for disk in group.disks]


def _seen_forks(group: Group) -> Iterator[Finding]:
    for log in group.logs:
        if lines := [line for line in log.facts.journal if line.name == "forked"]:
            text = f"{log.label} has seen its group contradict its own history: writes may be lost"
            yield _fork(
                group, text, [log.label], f"its journal says so at {clock(lines[-1].time_ms)}, in term {lines[-1].term}"
            )


def _different_histories(group: Group) -> Iterator[Finding]:
    """The first `contradiction` that the positions in the logs show."""
    terms = {log.label: log.shape.term for log in group.later}
    for at, witness in _stored_commits(group):
        for log in group.logs:
            if log.shape.holds(at) is not False:
                continue
            theirs = log.shape.position(log.shape.commit) or ZERO
            proof = f"{witness.label} has stored that {position(at)} is committed", log.standing()
            both = theirs.index >= at.index or theirs.term > at.term
            rule = contradiction(at.term, terms.get(witness.label, math.inf), log.shape.last.term, both)
            if rule == "both committed":
                text = f"{witness.label} and {log.label} have committed different entries"
                yield _fork(group, text, [witness.label], *proof, f"{log.label} has committed {position(theirs)}")
                return
            if rule == "later leader":  # in the same term the log may only be shorter: see `_different_entries`
                text = (
                    f"the leader of term {log.shape.last.term} was elected without the committed entry {position(at)}"
                )
                yield _fork(group, text, [witness.label], *proof)
                return


def _different_entries(group: Group) -> Iterator[Finding]:
    """The first index at which two peers differ and must not, and the peers that differ from most."""
    if not group.history.conflicts:
        return
    index = group.history.conflicts[0][0]
    there = {name: digests.read(index, index) for name, (_, digests) in group.history.read.items()}
    sure = [disk for disk in group.disks if group.history.read[disk.label][0] >= index]
    committed = len({there[disk.label] for disk in sure} - {b""}) > 1
    versions: dict[bytes, list[Disk]] = {}
    for disk in sure if committed else group.disks:
        if digest := there[disk.label]:
            versions.setdefault(digest, []).append(disk)
    most, *others = sorted(versions.values(), key=len, reverse=True)
    odd = [disk for some in others for disk in some]
    theirs, ours = (" and ".join(str(disk.place) for disk in some) for some in (odd, most))
    text = f"{'committed entry' if committed else 'entry'} {index} at {theirs} differs from that at {ours}"
    proof = [] if committed else ["two of them have the same term, which has only one leader"]
    yield _fork(group, text, [odd[0].label], *proof)


def _different_states(group: Group) -> Iterator[Finding]:
    states: dict[LogId, dict[str, list[Log]]] = {}
    for log in group.logs:
        if log.facts.applied and log.facts.state_hash and not log.disk.damage:
            states.setdefault(log.facts.applied, {}).setdefault(log.facts.state_hash, []).append(log)
    for at, hashes in states.items():
        most, *others = sorted(hashes.values(), key=len, reverse=True)
        if not others:
            continue
        outvoted = 2 * sum(log.shape.peer in group.voters for log in most) > group.size
        names = tuple(log.label for there in (others if outvoted else hashes.values()) for log in there)
        evidence = tuple(f"{listed(log.label for log in there)}: hash {found}" for found, there in hashes.items())
        cause = "faulty memory, a state that somebody has edited, or a bug"
        advice = "Copy the directories. Then start the group: a peer that differs from a majority gets a new state."
        text = f"the peers have applied the same entries up to {position(at)}, and have different states"
        yield Finding("fault", "diverged", group.place, text, names, evidence, cause, advice)
