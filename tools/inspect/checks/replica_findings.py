"""The wording of what `cross_check` finds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from shardkv.raftlog.types import LogId
from shardkv.shell import command
from shardkv.tools.inspect.checks.advice import OLD_COPY, replacing
from shardkv.tools.inspect.checks.findings import Finding, listed
from shardkv.tools.inspect.checks.replica_group import Group, Log
from shardkv.tools.inspect.cluster.discovery import is_served
from shardkv.tools.inspect.messages.disk_facts import Disk, Line
from shardkv.tools.inspect.text.formatting import clock, position

FORK = "a peer voted after it had forgotten a vote or entries, as it does on an old copy of its directory"

# --- a peer that went back in time ------------------------------------------------------------------------------------


def lost_entries(group: Group, at: LogId, witness: Log, lacking: Sequence[Log], suspects: Sequence[Log]) -> Finding:
    """Report that the entries up to `at`, which `witness` has committed, are on no majority."""
    names = [log.label for log in lacking]
    holders = [log.label for log in group.logs if log.shape.holds(at)]
    first = 1 + max(witness.shape.common(log.shape) for log in lacking)
    entries = f"entries {first} to {at.index} are" if first < at.index else f"entry {at.index} is"
    if any(log.shape.last > at for log in lacking):  # a peer has already gone on without these entries
        advice = _rescue(group, witness)
    elif len(names) == 1:
        advice = f"Do not start {names[0]} alone: it lacks these entries. {_start_in_turn(group, holders)}"
    else:
        advice = (
            f"Do not start {listed(names)} together, as `shardkv up` would: they can elect a leader that lacks these "
            f"entries. {_start_in_turn(group, holders)}"
        )
    evidence = (_proof_by_commit(witness, at), *(log.standing() for log in lacking))
    text = f"committed {entries} not on a majority of the {group.size} voters: missing at {listed(names)}"
    labels = tuple(log.label for log in suspects)
    return Finding("fault", "rolled-back", group.place, text, labels, evidence, OLD_COPY, advice)


def lost_election(group: Group, witness: Log, lacking: Sequence[Log]) -> Finding:
    """Report that too many peers are behind the term of the last entry of `witness`."""
    term = witness.shape.last.term
    names = tuple(log.label for log in lacking)
    text = f"a majority has elected a leader in term {term}, but {listed(names)} never reached that term"
    evidence = tuple(log.standing() for log in (witness, *lacking))
    how = "together: one" if names[1:] else "alone: it"
    advice = f"Do not start {listed(names)} {how} has forgotten its vote. "
    advice += _start_in_turn(group, [witness.label])
    return Finding("fault", "rolled-back", group.place, text, names, evidence, OLD_COPY, advice)


def forgotten_term(disk: Disk, stored: int, reached: int, *evidence: str) -> Finding:
    """Report that a disk is in an earlier term than its peer has reached."""
    return went_back(
        disk, f"it went back in time: it is in term {stored}, but it has been in term {reached}", *evidence
    )


def went_back(disk: Disk, text: str, *evidence: str) -> Finding:
    """Report a peer that is proved to be older than it once was."""
    advice = (
        f"Do not start {disk.label}: it would vote, and has forgotten what it promised. Move it elsewhere, and put its "
        f"newest directory back. If that is lost, start the other peers and run {replacing(disk)}. Only if all peers "
        "were restored from one backup, start them all."
    )
    return Finding("fault", "rolled-back", str(disk.place), text, (disk.label,), evidence, OLD_COPY, advice)


def advice_without_majority(group: Group, sound: Sequence[str]) -> str:
    """Advise on a rolled-back peer that the `sound` peers are too few to replace."""
    advice = (
        "Move it elsewhere, and put its newest directory back. If that is lost, too few peers are left to replace it"
    )
    if sound:
        return f"{advice}, and acknowledged writes may be lost. {_start_in_turn(group, sound)}"
    return f"{advice}. Copy all directories. Start the group only if you give up what was written after the old copy."


def _start_in_turn(group: Group, first: Sequence[str]) -> str:
    """Advise starting `first` with so few others that no leader is elected without the vote of one of `first`."""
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


# --- evidence ---------------------------------------------------------------------------------------------------------


def _proof_by_commit(witness: Log, at: LogId) -> str:
    return f"{witness.label} has stored that {position(at)} is committed"


def proof_by_entry(witness: Log, term: int) -> str:
    """Cite the entry which shows that a peer has led a term."""
    return f"the log of {witness.label} has the first entry that it wrote as the leader of term {term}"


def proof_by_journal(witness: Log, line: Line) -> str:
    """Cite a line "follow" or "vote", which shows that the peer in it has been in a term."""
    deed = "followed" if line.name == "follow" else "voted for"
    return f"{witness.label} {deed} it in term {line.term}, at {clock(line.time_ms)}"


def proof_by_restart(log: Log, start: Line, leader: Log, term: int) -> str:
    """Cite the start after which a peer voted in a term that already had a leader."""
    when = f"at {clock(start.time_ms)}, after {leader.label} was elected in term {term}"
    return f"{log.label} started in term {start.term} {when}, and then voted in term {term}"


# --- two histories ----------------------------------------------------------------------------------------------------


class ForkSign(NamedTuple):
    """One sign of a fork, in words."""

    text: str
    evidence: tuple[str, ...] = ()


def fork(
    group: Group, sign: ForkSign, suspects: tuple[str, ...], proofs: Iterable[str], witness: Log | None
) -> Finding:
    """Report a fork. `proofs` point to the suspects, and the advice shows the writes of `witness`."""
    evidence = (*sign.evidence, *proofs)
    return Finding("fault", "forked", group.place, sign.text, suspects, evidence, FORK, _rescue(group, witness))


def merge_forks(forks: Sequence[Finding]) -> Finding:
    """Return the first finding, with the others as further evidence."""
    evidence = [finding.text for finding in forks[1:]]
    for finding in reversed(forks):
        evidence += finding.evidence
    return replace(forks[0], evidence=tuple(dict.fromkeys(evidence)))


def _rescue(group: Group, log: Log | None) -> str:
    diff = command("shardkv inspect diff --group", group.gid, "DIR")
    writes = command("shardkv inspect log", "DIR" if log is None else log.disk.place)
    return (
        "Stop the group and copy its directories: acknowledged writes may be on one disk only. "
        f"`{diff}` shows where the logs part, `{writes}` the writes, and `shardkv inspect lost DIR` the lost keys. "
        "Then replace the peers whose writes you give up. The finding stays as long as a journal records the fork."
    )


def contradicting_logs(one: Disk, other: Disk) -> ForkSign:
    """Describe a fork of which only the two disks are known."""
    return ForkSign(f"the logs of {one.label} and {other.label} contradict each other")


def two_leaders(term: int, leaders: Mapping[int, str]) -> ForkSign:
    """Describe a term with several leaders. `leaders` has the source that names each."""
    evidence = tuple(f"{who} says that peer {peer} led term {term}" for peer, who in sorted(leaders.items()))
    return ForkSign(f"term {term} had two leaders, peers {listed(sorted(leaders))}", evidence)


def seen_fork(log: Log, line: Line) -> ForkSign:
    """Describe a journal's line "forked"."""
    text = f"{log.label} has seen its group contradict its own history: writes may be lost"
    return ForkSign(text, (f"its journal says so at {clock(line.time_ms)}, in term {line.term}",))


def different_commits(witness: Log, at: LogId, log: Log, theirs: LogId) -> ForkSign:
    """Describe that `witness` has committed `at`, and `log` has committed `theirs` without it."""
    evidence = (_proof_by_commit(witness, at), log.standing(), f"{log.label} has committed {position(theirs)}")
    return ForkSign(f"{witness.label} and {log.label} have committed different entries", evidence)


def leader_without_entry(witness: Log, at: LogId, log: Log) -> ForkSign:
    """Describe that the last leader of `log` lacked the entry that `witness` had committed."""
    text = f"the leader of term {log.shape.last.term} was elected without the committed entry {position(at)}"
    return ForkSign(text, (_proof_by_commit(witness, at), log.standing()))


def different_entries(index: int, odd: Sequence[Disk], most: Sequence[Disk], *, committed: bool) -> ForkSign:
    """Describe an entry whose contents differ between disks."""
    theirs = " and ".join(str(disk.place) for disk in odd)
    ours = " and ".join(str(disk.place) for disk in most)
    text = f"entry {index} at {theirs} differs from that at {ours}"
    if committed:
        return ForkSign(f"committed {text}")
    return ForkSign(text, ("two of them have the same term, which has only one leader",))


def diverged(group: Group, at: LogId, by_hash: Mapping[str, Sequence[Log]], suspects: Iterable[Log]) -> Finding:
    """Report different states at one position."""
    names = tuple(log.label for log in suspects)
    evidence = []
    for state_hash, logs in by_hash.items():
        evidence.append(f"{listed(log.label for log in logs)}: hash {state_hash}")
    cause = "faulty memory, a state that somebody has edited, or a bug"
    advice = "Copy the directories. Then start the group: a peer that differs from a majority gets a new state."
    text = f"the peers have applied the same entries up to {position(at)}, and have different states"
    return Finding("fault", "diverged", group.place, text, names, tuple(evidence), cause, advice)
