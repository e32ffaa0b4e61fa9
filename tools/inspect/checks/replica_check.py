"""The checks that compare the peers of one group, and find faults that no single directory shows.

**The rule**: a fault is something that no crash, partition or repair can leave. Each check rests on a Raft invariant
that holds at every moment:

* What a peer has stored as committed is on a majority, and in the log of every leader of a later term.
* A term that had a leader is stored by a majority, and by that leader. It has only one leader.
* A peer has stored a term before it asks for votes in it.
* Two entries with one position are equal, and so are two states with one position.

A peer that knows what it has lost is recovering and does not vote, so it is not a suspect.

Running peers are read at different moments, and one may lack something only because it was read early. So a check takes
what has happened from `group.logs`, the first reading, and what a peer lacks from `group.reread_logs`, the second.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path

from shardkv.places import peer_name
from shardkv.raftlog.types import ZERO_LOG_ID, LogId
from shardkv.tools.inspect.checks import replica_findings
from shardkv.tools.inspect.checks.findings import Finding
from shardkv.tools.inspect.checks.replica_group import PeerLog, ReplicaGroup
from shardkv.tools.inspect.cluster.group_history import GroupHistory
from shardkv.tools.inspect.consistency_rules import log_contradiction
from shardkv.tools.inspect.messages.disk_facts import InspectedDisk
from shardkv.tools.inspect.messages.journal import JournalLine


def compare_replicas(group: ReplicaGroup) -> Iterator[Finding]:
    """Compare the peers of `group`, and yield its faults. All signs of a fork are merged into one finding."""
    forks = list(_different_entry_findings(group)) or list(_log_contradiction_findings(group))
    forks += [*_two_leader_findings(group), *_journaled_fork_findings(group)]
    if forks:  # they are signs of one event, which would also explain different states
        yield replica_findings.merge_forks(forks)
    else:
        yield from _diverged_state_findings(group)
    lost = list(_lost_entry_findings(group))
    forgotten = list(_forgotten_term_findings(group))
    if forks:  # it is too late to start the peers in turn
        lost = [replace(fault, advice=forks[0].advice) for fault in lost]
    yield from lost
    yield from forgotten
    if not lost and not forgotten:
        yield from _forgotten_election_findings(group)


def has_lost_entries_of_old_disk(group: ReplicaGroup, old: InspectedDisk) -> bool:
    """Return whether `old`, a disk that no member uses, has a committed entry that `group` has lost."""
    shape = old.facts.shape if old.facts else None
    # Without a readable log it proves nothing, and a new peer commits entry 1 by itself.
    if shape is None or shape.commit <= 1:
        return False
    # A shape has a position at its own commit index, so ZERO is only for the type.
    committed = shape.position(shape.commit) or ZERO_LOG_ID
    # `holds` is None if the entry is compacted. A recovering or forming peer does not count: it may lack anything.
    lacking = [log for log in group.reread_logs if log.shape.holds(committed) is False and log.shape.counts]
    # "no" means that the group has committed other entries in its place.
    if group.lacks_majority_without(lacking) or group.commitment.commit_status(committed) == "no":
        return True
    # The positions show no loss, but after a fork one position can have different contents.
    for disk in group.disks:
        conflicts = GroupHistory.of(group.gid, (old, disk)).conflicts
        # A later conflict is in the old disk's tail, which is not known to be committed.
        if any(index <= shape.commit for index, _, _ in conflicts):
            return True
    return False


# --- a peer that went back in time ------------------------------------------------------------------------------------


def _stored_commit_positions(group: ReplicaGroup) -> list[tuple[LogId, PeerLog]]:
    """Return (position, log) for the last entry that each peer has stored as committed, highest position first."""
    commits = [(log.shape.position(log.shape.commit) or ZERO_LOG_ID, log) for log in group.logs]
    return sorted(commits, key=lambda commit: commit[0], reverse=True)


def _may_still_recover_entry(log: PeerLog, at: LogId) -> bool:
    """Return whether the peer may have lost the entry `at`, and will not vote until it has that entry again."""
    facts = log.facts
    if facts.mode == "recovering":
        # ZERO: it went back in time, and does not know how much it has lost. `highest` is how far its log has reached.
        return facts.recover_to == ZERO_LOG_ID or max(facts.recover_to, facts.highest) >= at
    # A damaged peer is not recovering yet, but its next start finds the damage.
    return bool(log.disk.damage) and facts.highest >= at


def _lost_entry_findings(group: ReplicaGroup) -> Iterator[Finding]:
    """Report the highest entry that some peer has stored as committed, but that a majority of the voters does not
    hold."""
    for at, witness in _stored_commit_positions(group):
        # `holds` is None if the entry is compacted, which proves no loss.
        lacking = [
            log for log in group.reread_logs if log.shape.holds(at) is False and not _may_still_recover_entry(log, at)
        ]
        # A recovering peer that is still among them has never had the entry, so it was not part of its majority.
        suspects = [log for log in lacking if log.shape.counts]  # neither recovering nor forming
        # A minority may only lag. And a fault needs a suspect: a peer that would vote without the entry.
        if group.lacks_majority_without(lacking) and suspects and at.index > 1:  # a new peer makes entry 1 itself
            yield replica_findings.lost_entries(group, at, witness, lacking, suspects)
            return


def _proven_terms(group: ReplicaGroup, log: PeerLog) -> Iterator[tuple[int, str]]:
    """Yield (term, evidence) for each term in which the group's disks show the peer of `log` as a leader or, if this is
    known to be its first disk, as a candidate. The peer must have stored these terms."""
    peer = log.shape.peer
    journal = log.facts.journal
    # A disk that replaces a lost one need not reach a term in which the old one was only a candidate.
    # A first disk starts in term 1, and a replacement in term 0. Only the line of start number 1 shows which it is.
    # A full journal drops its oldest lines, and then the disk may be either.
    # A disk without a journal has never started. If it is a replacement, it is recovering, and the caller skips it.
    is_first_disk = not journal or (journal[0].boot <= 1 and journal[0].name == "start" and journal[0].term > 0)
    proving_lines = ("follow", "vote") if is_first_disk else ("follow",)
    for other in group.logs:
        for term, leader in other.facts.leaders:
            if leader == peer:
                yield term, replica_findings.leadership_proof_from_entry(other, term)
        for line in other.facts.journal:
            if line.peer == peer and line.name in proving_lines:
                yield line.term, replica_findings.term_proof_from_journal(other, line)


def _forgotten_term_findings(group: ReplicaGroup) -> Iterator[Finding]:
    """Report each voting peer whose stored term is lower than a term that it has provably been in."""
    for log in group.reread_logs:
        term, proof = max(_proven_terms(group, log), default=(0, ""))
        if log.shape.counts and term > log.shape.term:
            yield replica_findings.forgotten_term(log.disk, log.shape.term, term, proof, log.describe_log_end())


def _forgotten_election_findings(group: ReplicaGroup) -> Iterator[Finding]:
    """Report it if no majority has stored the term of the group's newest entry, although a majority must have elected
    that term's leader."""
    if (witness := group.newest) is None:
        return
    lacking = [log for log in group.reread_logs if log.shape.counts and log.shape.term < witness.shape.last.term]
    if group.lacks_majority_without(lacking):
        yield replica_findings.forgotten_election(group, witness, lacking)


def revise_rollback_advice(group: ReplicaGroup, findings: Sequence[Finding]) -> list[Finding]:
    """Return `findings`. If the group has no healthy majority that could replace a rolled-back peer, the advice to
    replace that peer is changed."""
    places = {str(disk.place) for disk in group.disks}
    rolled_back = {finding.place for finding in findings if finding.kind == "rolled-back"} & places
    unfit = rolled_back | {str(disk.place) for disk in group.disks if disk.damage}
    # A lost directory has no disk that names its group, so it is matched by its name.
    # One of `places` that has lost a database is "missing" too, but already counts as damaged.
    missing = {finding.place for finding in findings if finding.kind == "missing"} - places
    voters = {peer_name(group.gid, peer) for peer in group.voters}
    missing_voters = sum(Path(place).name in voters for place in missing)
    # `fault_tolerance` is the largest minority, so the rest are a majority and can replace these peers.
    if len(unfit) + missing_voters <= group.fault_tolerance:
        return list(findings)

    sound = [disk.label for disk in group.disks if str(disk.place) not in unfit]
    advice = replica_findings.advice_without_majority(group, sound)
    return [
        replace(finding, advice=advice) if finding.kind == "rolled-back" and finding.place in rolled_back else finding
        for finding in findings
    ]


# --- two histories ----------------------------------------------------------------------------------------------------


def have_forked(one: PeerLog, other: PeerLog) -> bool:
    """Tell whether two logs of a group have forked: a term has two leaders, or they have committed different
    entries."""
    leaders = dict(one.facts.leaders)
    if any(leaders.get(term, peer) != peer for term, peer in other.facts.leaders):
        return True
    for a, b in ((one.shape, other.shape), (other.shape, one.shape)):
        at, theirs = a.position(a.commit), b.position(b.commit)
        if at and theirs and b.holds(at) is False and (theirs.index >= at.index or theirs.term > at.term):
            return True
    return False


def fork_between(one: InspectedDisk, other: InspectedDisk) -> Finding | None:
    """Return a finding if the disks `one` and `other` of a group have forked, or else None. This is for an extra copy
    of a member's disk, which `compare_replicas` does not see."""
    assert one.owner is not None
    pair = ReplicaGroup(one.owner.gid, (one, other))
    fork = next(_different_entry_findings(pair), None)
    if fork is None and len(pair.logs) == 2 and have_forked(*pair.logs):
        return _fork_finding(pair, pair.labels, replica_findings.contradicting_logs_evidence(one, other))
    return fork


def _fork_finding(group: ReplicaGroup, involved: Sequence[str], sign: replica_findings.ForkEvidence) -> Finding:
    """Return the finding for the fork that `sign` shows, and choose its suspects. `involved` are the labels of the
    peers in that evidence, which need not be the peers that were rolled back."""
    culprits = dict(_restarts_in_old_term(group))
    if culprits:
        suspects = tuple(culprits)
    elif len(involved) < 2:  # one peer against the rest: either side may be at fault
        suspects = group.labels
    else:
        suspects = tuple(label for label in group.labels if label in involved)
    witness = next((log for log in group.logs if log.label in involved), None)
    return replica_findings.forked_group(group, sign, suspects, culprits.values(), witness)


def _restarts_in_old_term(group: ReplicaGroup) -> Iterator[tuple[str, str]]:
    """Yield (label, proof) for the peers that started in an old term after an election, and then chose a second leader.

    That compares the clocks of different peers, so it only names suspects, and never proves a fork.
    """
    for leader in group.logs:
        elections = [line for line in leader.facts.journal if line.name == "leader"]
        for election in elections:
            for log in group.logs:
                if (start := _start_in_older_term(log, election)) is None:
                    continue
                # Such a start alone is normal for a peer that was down during the election.
                had_two_leaders = len(_leaders_by_term(group).get(election.term, ())) > 1
                if had_two_leaders and _chose_other_leader(log, election.term, leader):
                    yield log.label, replica_findings.rollback_proof_from_restart(log, start, leader, election.term)


def _start_in_older_term(log: PeerLog, election: JournalLine) -> JournalLine | None:
    """Return the journal line of the peer's first start after `election` at which the peer was still in an earlier
    term, or None."""
    after = [line for line in log.facts.journal if line.time_ms >= election.time_ms]
    return next((line for line in after if line.name == "start" and line.term < election.term), None)


def _chose_other_leader(log: PeerLog, term: int, leader: PeerLog) -> bool:
    # A candidate votes for itself. Its line has no `peer`, so it always counts.
    votes = (line for line in log.facts.journal if line.term == term and line.name in ("vote", "candidate"))
    return any(line.peer != leader.shape.peer for line in votes)


def _leaders_by_term(group: ReplicaGroup) -> dict[int, dict[int, str]]:
    """Return {term: {leader: source}} for all leaders that the group's journals and logs record. `source` names the
    journal or log."""
    leaders: dict[int, dict[int, str]] = {}
    for log in group.logs:
        for line in log.facts.journal:
            # A line "follow" without a `peer` only says that its writer has stepped down.
            if line.name in ("leader", "follow") and line.peer is not None:
                leaders.setdefault(line.term, {})[line.peer] = f"the journal of {log.label}"
        for term, peer in log.facts.leaders:
            leaders.setdefault(term, {})[peer] = f"the log of {log.label}"
    return leaders


def _two_leader_findings(group: ReplicaGroup) -> Iterator[Finding]:
    """Report the first term that had two leaders."""
    for term, leaders in sorted(_leaders_by_term(group).items()):
        if len(leaders) > 1:
            yield _fork_finding(group, group.labels, replica_findings.two_leaders_evidence(term, leaders))
            return


def _journaled_fork_findings(group: ReplicaGroup) -> Iterator[Finding]:
    """Report the forks that peers have noticed while they ran."""
    for log in group.logs:
        if lines := [line for line in log.facts.journal if line.name == "forked"]:
            yield _fork_finding(group, [log.label], replica_findings.journaled_fork_evidence(log, lines[-1]))


def _log_contradiction_findings(group: ReplicaGroup) -> Iterator[Finding]:
    """Report the first `log_contradiction` that the positions in the logs show."""
    terms = {log.label: log.shape.term for log in group.reread_logs}
    for at, witness in _stored_commit_positions(group):
        for log in group.logs:
            if log.shape.holds(at) is not False:
                continue
            theirs = log.shape.position(log.shape.commit) or ZERO_LOG_ID
            both_committed = theirs.index >= at.index or theirs.term > at.term
            rule = log_contradiction(at.term, terms.get(witness.label, math.inf), log.shape.last.term, both_committed)
            if rule == "both committed":
                yield _fork_finding(
                    group, [witness.label], replica_findings.conflicting_commits_evidence(witness, at, log, theirs)
                )
                return
            if rule == "later leader":  # in the same term the log may only be shorter: see `_different_entry_findings`
                yield _fork_finding(
                    group, [witness.label], replica_findings.leader_without_entry_evidence(witness, at, log)
                )
                return


def _different_entry_findings(group: ReplicaGroup) -> Iterator[Finding]:
    """Report the first index at which peers hold different entries where Raft requires equal ones, and name the peers
    that differ from the largest agreeing set."""
    if not group.history.conflicts:
        return
    index = group.history.conflicts[0][0]
    # The digest is empty for a peer that does not have the index.
    digest_of = {label: digests.read(index, index) for label, (_, digests) in group.history.read.items()}
    # `read` has each peer's commit index, and its digests.
    committers = [disk for disk in group.disks if group.history.read[disk.label][0] >= index]
    commits_differ = len({digest_of[disk.label] for disk in committers} - {b""}) > 1
    # If the commits agree, the conflict is between entries of one term, which must be equal even if uncommitted.
    compared = committers if commits_differ else group.disks
    versions: dict[bytes, list[InspectedDisk]] = {}
    for disk in compared:
        if digest := digest_of[disk.label]:
            versions.setdefault(digest, []).append(disk)
    most, *others = sorted(versions.values(), key=len, reverse=True)
    odd = list(chain.from_iterable(others))
    # With one label, `_fork_finding` clears no peer: the larger side may be the one that went back.
    yield _fork_finding(
        group, [odd[0].label], replica_findings.different_entries_evidence(index, odd, most, committed=commits_differ)
    )


def _diverged_state_findings(group: ReplicaGroup) -> Iterator[Finding]:
    """Report undamaged peers that have applied the same entries, and have different states."""
    states: dict[LogId, dict[str, list[PeerLog]]] = {}
    for log in group.logs:
        # An unusable state has no position. Damage has its own finding, and would explain a difference.
        if log.facts.applied and log.facts.state_hash and not log.disk.damage:
            states.setdefault(log.facts.applied, {}).setdefault(log.facts.state_hash, []).append(log)
    for at, by_hash in states.items():
        most, *others = sorted(by_hash.values(), key=len, reverse=True)
        if not others:
            continue
        # Only a majority of the voters shows which state is right. Without one, all are suspects.
        has_majority = 2 * sum(log.shape.peer in group.voters for log in most) > group.size
        suspects = chain.from_iterable(others if has_majority else by_hash.values())
        yield replica_findings.diverged_states(group, at, by_hash, suspects)
