"""The wording of what `replica_check` finds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from shardkv.raftlog.types import LogId
from shardkv.shell import command
from shardkv.tools.common.words import join_words
from shardkv.tools.inspect.checks.advice import OLD_COPY_CAUSE, replace_disk_command
from shardkv.tools.inspect.checks.findings import Finding
from shardkv.tools.inspect.checks.replica_group import PeerLog, ReplicaGroup
from shardkv.tools.inspect.cluster.discovery import is_run_by_serve
from shardkv.tools.inspect.messages.disk_facts import InspectedDisk
from shardkv.tools.inspect.messages.journal import JournalLine
from shardkv.tools.inspect.text.formatting import format_position, format_time

FORK_CAUSE = "a peer voted after it had forgotten a vote or entries, as it does on an old copy of its directory"

# --- a peer that went back in time ------------------------------------------------------------------------------------


def lost_entries(
    group: ReplicaGroup, at: LogId, witness: PeerLog, lacking: Sequence[PeerLog], suspects: Sequence[PeerLog]
) -> Finding:
    """Report that the entries up to `at`, which `witness` has committed, are missing from too many voters (`lacking`)
    to be on a majority."""
    names = [log.label for log in lacking]
    holders = [log.label for log in group.logs if log.shape.holds(at)]
    first = 1 + max(witness.shape.last_common_index(log.shape) for log in lacking)
    entries = f"entries {first} to {at.index} are" if first < at.index else f"entry {at.index} is"
    if any(log.shape.last > at for log in lacking):  # a peer has already gone on without these entries
        advice = _save_forked_writes_advice(group, witness)
    elif len(names) == 1:
        advice = f"Do not start {names[0]} alone: it lacks these entries. {_staged_start_advice(group, holders)}"
    else:
        advice = (
            f"Do not start {join_words(names)} together, as `shardkv up` would: they can elect a leader that lacks these "
            f"entries. {_staged_start_advice(group, holders)}"
        )
    evidence = (_proof_by_commit(witness, at), *(log.describe_log_end() for log in lacking))
    text = f"committed {entries} not on a majority of the {group.size} voters: missing at {join_words(names)}"
    labels = tuple(log.label for log in suspects)
    return Finding("fault", "rolled-back", group.place, text, labels, evidence, OLD_COPY_CAUSE, advice)


def forgotten_election(group: ReplicaGroup, witness: PeerLog, lacking: Sequence[PeerLog]) -> Finding:
    """Report that too many peers are behind the term of the last entry of `witness`."""
    term = witness.shape.last.term
    names = tuple(log.label for log in lacking)
    text = f"a majority has elected a leader in term {term}, but {join_words(names)} never reached that term"
    evidence = tuple(log.describe_log_end() for log in (witness, *lacking))
    how = "together: one" if names[1:] else "alone: it"
    advice = f"Do not start {join_words(names)} {how} has forgotten its vote. "
    advice += _staged_start_advice(group, [witness.label])
    return Finding("fault", "rolled-back", group.place, text, names, evidence, OLD_COPY_CAUSE, advice)


def forgotten_term(disk: InspectedDisk, stored: int, reached: int, *evidence: str) -> Finding:
    """Report that a disk is in an earlier term than its peer has reached."""
    return peer_rolled_back(
        disk, f"it went back in time: it is in term {stored}, but it has been in term {reached}", *evidence
    )


def peer_rolled_back(disk: InspectedDisk, text: str, *evidence: str) -> Finding:
    """Report a peer whose disk has provably been rolled back to an earlier state."""
    advice = (
        f"Do not start {disk.label}: it would vote, and has forgotten what it promised. Move it elsewhere, and put its "
        f"newest directory back. If that is lost, start the other peers and run {replace_disk_command(disk)}. "
        "Only if all peers were restored from one backup, start them all."
    )
    return Finding("fault", "rolled-back", str(disk.place), text, (disk.label,), evidence, OLD_COPY_CAUSE, advice)


def advice_without_majority(group: ReplicaGroup, sound: Sequence[str]) -> str:
    """Return the advice for a rolled-back peer when the healthy peers (`sound`) are too few to replace it."""
    advice = (
        "Move it elsewhere, and put its newest directory back. If that is lost, too few peers are left to replace it"
    )
    if sound:
        return f"{advice}, and acknowledged writes may be lost. {_staged_start_advice(group, sound)}"
    return f"{advice}. Copy all directories. Start the group only if you give up what was written after the old copy."


def _staged_start_advice(group: ReplicaGroup, first: Sequence[str]) -> str:
    """Advise starting `first` with so few others that no leader is elected without the vote of one of `first`."""
    few = "only one" if group.fault_tolerance < 2 else f"at most {group.fault_tolerance}"
    is_up = not any(is_run_by_serve(disk.place) for disk in group.disks)
    start = "`shardkv peer start NAME --dir DIR`" if is_up else "`shardkv serve NAME.toml`"
    names = {disk.label: disk.owner.name for disk in group.disks if disk.owner and disk.label in first}
    moves = "".join(
        f"See that {label} is the directory {name} beside that peer's settings, and move any other copy away. "
        for label, name in names.items()
        if label != name
    )
    return (
        f"Copy all directories. {moves}Start {join_words(names.get(label, label) for label in first)} and {few} of "
        f"the others with {start}, if possible one that has not "
        "gone back in time. Start the rest when `shardkv status --dir DIR` shows that those have caught up."
    )


# --- evidence ---------------------------------------------------------------------------------------------------------


def _proof_by_commit(witness: PeerLog, at: LogId) -> str:
    return f"{witness.label} has stored that {format_position(at)} is committed"


def leadership_proof_from_entry(witness: PeerLog, term: int) -> str:
    """Return a line of evidence that a peer led `term`: the log of `witness` has that leader's first entry."""
    return f"the log of {witness.label} has the first entry that it wrote as the leader of term {term}"


def term_proof_from_journal(witness: PeerLog, line: JournalLine) -> str:
    """Return a line of evidence that a peer has been in a term: `witness` followed it or voted for it, according to the
    journal `line`."""
    deed = "followed" if line.name == "follow" else "voted for"
    return f"{witness.label} {deed} it in term {line.term}, at {format_time(line.time_ms)}"


def rollback_proof_from_restart(log: PeerLog, start: JournalLine, leader: PeerLog, term: int) -> str:
    """Return a line of evidence that the peer of `log` started in an old term after `leader` was elected in `term`, and
    then voted in `term`."""
    when = f"at {format_time(start.time_ms)}, after {leader.label} was elected in term {term}"
    return f"{log.label} started in term {start.term} {when}, and then voted in term {term}"


# --- two histories ----------------------------------------------------------------------------------------------------


class ForkEvidence(NamedTuple):
    """One sign of a fork, in words."""

    text: str
    evidence: tuple[str, ...] = ()


def forked_group(
    group: ReplicaGroup, sign: ForkEvidence, suspects: tuple[str, ...], proofs: Iterable[str], witness: PeerLog | None
) -> Finding:
    """Report a fork. `proofs` are lines of evidence against the `suspects`. The advice includes a command that lists
    the writes in the log `witness`."""
    evidence = (*sign.evidence, *proofs)
    return Finding(
        "fault",
        "forked",
        group.place,
        sign.text,
        suspects,
        evidence,
        FORK_CAUSE,
        _save_forked_writes_advice(group, witness),
    )


def merge_forks(forks: Sequence[Finding]) -> Finding:
    """Return the first finding, with the others as further evidence."""
    evidence = [finding.text for finding in forks[1:]]
    for finding in reversed(forks):
        evidence += finding.evidence
    return replace(forks[0], evidence=tuple(dict.fromkeys(evidence)))


def _save_forked_writes_advice(group: ReplicaGroup, log: PeerLog | None) -> str:
    diff = command("shardkv inspect diff --group", group.gid, "DIR")
    writes = command("shardkv inspect log", "DIR" if log is None else log.disk.place)
    return (
        "Stop the group and copy its directories: acknowledged writes may be on one disk only. "
        f"`{diff}` shows where the logs part, `{writes}` the writes, and `shardkv inspect lost DIR` the lost keys. "
        "Then replace the peers whose writes you give up. The finding stays as long as a journal records the fork."
    )


def contradicting_logs_evidence(one: InspectedDisk, other: InspectedDisk) -> ForkEvidence:
    """Return the evidence of a fork where nothing more is known than that the logs of two disks contradict each
    other."""
    return ForkEvidence(f"the logs of {one.label} and {other.label} contradict each other")


def two_leaders_evidence(term: int, leaders: Mapping[int, str]) -> ForkEvidence:
    """Describe a term with several leaders. `leaders` has the source that names each."""
    evidence = tuple(f"{who} says that peer {peer} led term {term}" for peer, who in sorted(leaders.items()))
    return ForkEvidence(f"term {term} had two leaders, peers {join_words(sorted(leaders))}", evidence)


def journaled_fork_evidence(log: PeerLog, line: JournalLine) -> ForkEvidence:
    """Return the evidence of a fork that a peer noticed itself, and recorded in the journal `line`."""
    text = f"{log.label} has seen its group contradict its own history: writes may be lost"
    return ForkEvidence(text, (f"its journal says so at {format_time(line.time_ms)}, in term {line.term}",))


def conflicting_commits_evidence(witness: PeerLog, at: LogId, log: PeerLog, theirs: LogId) -> ForkEvidence:
    """Return the evidence that `witness` has committed `at`, while `log` lacks that entry and has committed
    `theirs`."""
    evidence = (
        _proof_by_commit(witness, at),
        log.describe_log_end(),
        f"{log.label} has committed {format_position(theirs)}",
    )
    return ForkEvidence(f"{witness.label} and {log.label} have committed different entries", evidence)


def leader_without_entry_evidence(witness: PeerLog, at: LogId, log: PeerLog) -> ForkEvidence:
    """Return the evidence that the leader who wrote the last entry of `log` lacked the entry `at`, which `witness` had
    committed."""
    text = f"the leader of term {log.shape.last.term} was elected without the committed entry {format_position(at)}"
    return ForkEvidence(text, (_proof_by_commit(witness, at), log.describe_log_end()))


def different_entries_evidence(
    index: int, odd: Sequence[InspectedDisk], most: Sequence[InspectedDisk], *, committed: bool
) -> ForkEvidence:
    """Describe an entry whose contents differ between disks."""
    theirs = " and ".join(str(disk.place) for disk in odd)
    ours = " and ".join(str(disk.place) for disk in most)
    text = f"entry {index} at {theirs} differs from that at {ours}"
    if committed:
        return ForkEvidence(f"committed {text}")
    return ForkEvidence(text, ("two of them have the same term, which has only one leader",))


def diverged_states(
    group: ReplicaGroup, at: LogId, by_hash: Mapping[str, Sequence[PeerLog]], suspects: Iterable[PeerLog]
) -> Finding:
    """Report peers that have applied the same entries up to `at`, but have different states. `by_hash` groups them by
    state hash."""
    names = tuple(log.label for log in suspects)
    evidence = []
    for state_hash, logs in by_hash.items():
        evidence.append(f"{join_words(log.label for log in logs)}: hash {state_hash}")
    cause = "faulty memory, a state that somebody has edited, or a bug"
    advice = "Copy the directories. Then start the group: a peer that differs from a majority gets a new state."
    text = f"the peers have applied the same entries up to {format_position(at)}, and have different states"
    return Finding("fault", "diverged", group.place, text, names, tuple(evidence), cause, advice)
