"""The table of `inspect diff`: a comparison of a group's logs, range by range.

Two logs may differ where the entries are not committed: a peer may be behind, and a leader that was cut off leaves
entries that no other peer has. A difference is *fatal* if it is a `consistency_rules.log_contradiction`.
`checks.replica_check` has the rules that need more than one index.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import permutations
from typing import Any

from shardkv.tools.inspect.cluster.group_history import EntryRange, GroupHistory
from shardkv.tools.inspect.cluster.peer_traces import PeerTrace
from shardkv.tools.inspect.consistency_rules import log_contradiction
from shardkv.tools.inspect.messages.commit_proof import CommitProof, CommitStatus
from shardkv.tools.inspect.messages.json_lines import MAX_UNREADABLE_ENTRIES_IN_ROW, MembersChanged

EntryVersion = tuple[int, EntryRange | None]
"""One peer's version of some entries: (term, range). The range is None at the log's base, where the entry is compacted
and only its term is known."""


@dataclass
class DiffRange:
    """Consecutive indexes with the same result: a line of `diff`, and an object of `diff --json`.

    `state`: agree, missing (some peers do not have the entries yet), conflict (they have different ones), gap (a log
    has a hole, or entries that cannot be read), compacted (no peer has them any more). `terms`: the term at each peer
    that has the first entry. `committed`: in a conflict, the peers that have stored that their entry is committed.
    `fatal`: no crash explains it, and `why` says which rule is broken. `diverged`: in a conflict, the peers that differ
    from a majority which agrees.
    """

    first: int
    last: int
    state: str
    terms: dict[str, int]
    missing: list[str]
    compacted: list[str]
    committed: list[str]
    fatal: bool = False
    why: str = ""
    diverged: list[str] = field(default_factory=list)

    def _merge_key(self) -> tuple[Any, ...]:
        terms = self.terms if self.state == "conflict" else sorted(self.terms)
        return (self.state, terms, self.missing, self.compacted, self.committed, self.why, self.diverged)


@dataclass
class MergedRange:
    """Consecutive indexes of the merged log. `state`: committed (the peers in `by` have stored that it is), quorum (a
    majority of the voters has the same entries: `by`), compacted (too few peers still have the entries to compare
    them), short (no majority has the entries: the merged log ends before them). `committed` is what all peers
    prove together."""

    first: int
    last: int
    term: int
    state: str
    by: list[str]
    voters: int
    committed: CommitStatus = "unknown"

    def _merge_key(self) -> tuple[Any, ...]:
        return self.term, self.state, self.by, self.voters, self.committed


@dataclass
class DiffSummary:
    """The last object of `diff --json`. `copies`: pairs of directories that are copies of one peer's disk. `lasts`:
    the last index of each peer. `findings`: the faults that no single index shows. `not_compared`: the other voters."""

    entries: int = 0
    copies: list[list[str]] = field(default_factory=list)
    fatal: bool = False
    first_difference: DiffRange | None = None
    lasts: dict[str, int] = field(default_factory=dict)
    findings: list[str] = field(default_factory=list)
    not_compared: list[str] = field(default_factory=list)


def _append_or_extend_range[RangeT: (DiffRange, MergedRange)](ranges: list[RangeT], found: RangeT) -> None:
    if ranges and ranges[-1]._merge_key() == found._merge_key():
        ranges[-1].last = found.last
    else:
        ranges.append(found)


def _predict_trace_after_restart(trace: PeerTrace) -> PeerTrace:
    """Return `trace` as the peer's next start would leave it. That start finishes installing a pending snapshot, and
    drops the log if the log lacks the snapshot's last entry."""
    term, index = applied = trace.head.applied
    if not trace.head.is_installing_snapshot:
        return trace
    fits = any(run["term"] == term and run["first"] <= index <= run["last"] for run in trace.runs)
    head = replace(trace.head, base=applied)
    return replace(trace, head=head) if fits else PeerTrace(head, place=trace.place, first=index + 1)


def compare_logs(history: GroupHistory, proof: CommitProof) -> tuple[list[DiffRange], list[MergedRange], DiffSummary]:
    """Compare the logs in `history`. Return the ranges of the diff table, the merged log that a majority has (up to its
    first "short" range), and the summary. `proof` proves which entries are committed."""
    history.traces = {name: _predict_trace_after_restart(log) for name, log in history.traces.items()}
    logs = history.traces
    lasts = {name: _last_index(log) for name, log in logs.items()}
    summary = DiffSummary(lasts=lasts, copies=_duplicate_disks(logs))
    ranges: list[DiffRange] = []
    merged: list[MergedRange] = []
    # The merged log begins with the voters of the log that reaches back furthest.
    voters = min(logs.values(), key=lambda log: log.base).head.voters
    for first, last, sides in history.comparison_table(_range_boundaries(logs, lasts, proof)):
        line = _compare_range(first, last, sides, logs, lasts)
        # The cuts also make ranges at index 0 and beyond the longest log, where there are no entries.
        is_within_logs = 0 < first <= max(lasts.values())
        table_has_begun = ranges or line.terms or line.fatal  # it omits a beginning that all have compacted
        if not (is_within_logs and table_has_begun):
            continue
        _append_or_extend_range(ranges, line)
        if sides:
            summary.entries += last - first + 1
        # The merged log ends at the first entry that no majority has.
        if not merged or merged[-1].state != "short":
            merged_line, voters = _merged_range(line, sides, voters, logs, proof)
            _append_or_extend_range(merged, merged_line)
    summary.fatal = any(line.fatal for line in ranges)
    summary.first_difference = next((line for line in ranges if line.state not in ("agree", "compacted")), None)
    return ranges, merged, summary


def _duplicate_disks(logs: dict[str, PeerTrace]) -> list[list[str]]:
    """Return a pair of names [first copy, further copy] for each directory that holds the same disk as an earlier
    one."""
    firsts = {_disk_identity(log): name for name, log in reversed(logs.items())}
    return [[firsts[_disk_identity(log)], name] for name, log in logs.items() if firsts[_disk_identity(log)] != name]


def _range_boundaries(logs: Mapping[str, PeerTrace], lasts: Mapping[str, int], proof: CommitProof) -> set[int]:
    """Return the indexes at which the result may change, so that a range can be judged by its first index."""
    cuts = {index for shape in proof.logs for index in (shape.first.index, proof.committed_through(shape) + 1)}
    for name, log in logs.items():
        # Of the entry at `base`, only the term is left. `durable_commit` and `commit` are the bounds in
        # `_commit_term_upper_bound`.
        cuts |= {log.base, log.durable_commit + 1, log.head.commit + 1, lasts[name] + 1}
        cuts.update(index for gap in log.gaps for index in (gap["index"], gap["last"] + 1))
        cuts.update(entry.index for entry in log.entry_events if isinstance(entry, MembersChanged))
    return cuts


def _merged_range(
    line: DiffRange,
    sides: Sequence[EntryRange],
    voters: list[list[int]],
    logs: Mapping[str, PeerTrace],
    proof: CommitProof,
) -> tuple[MergedRange, list[list[int]]]:
    """Return the range of the merged log for the diff `line`, using the best supported of its `sides`, and the voters
    from there on."""
    options = [_rate_side_support(side, voters, logs, proof) for side in sides]
    nothing = MergedRange(line.first, line.last, 0, "short", [], len(voters)), voters
    best, voters = max(
        options, key=lambda option: (_MERGED_STATE_RANKS[option[0].state], len(option[0].by)), default=nothing
    )
    if best.state != "short":
        return best, voters
    compacted_by = [name for name, log in logs.items() if log.base >= line.first]
    # Entries that too few peers have, or that are damaged, end the merged log at the first of them. If there are
    # neither, running peers have compacted them since their bases were read.
    if not compacted_by and (sides or line.state == "gap"):
        return replace(best, last=line.first), voters
    # Only committed entries are compacted, so the merged log goes on although no majority shows them.
    best.state = "compacted"
    if not sides:
        best.by = compacted_by
        best.committed = "yes"
    return best, voters


def _disk_identity(log: PeerTrace) -> tuple[int, int]:
    return log.head.peer, log.head.incarnation


def _last_index(log: PeerTrace) -> int:
    """Return the last index of a log, which may itself be damaged."""
    # A gap may end at a corrupt index far beyond the real end. So it counts only as far as a reader would try entries.
    damaged = (min(gap["last"], gap["index"] + MAX_UNREADABLE_ENTRIES_IN_ROW) for gap in log.gaps)
    return int(max([log.base, *(run["last"] for run in log.runs), *damaged]))


def _compare_range(
    first: int, last: int, sides: Sequence[EntryRange], logs: Mapping[str, PeerTrace], lasts: Mapping[str, int]
) -> DiffRange:
    """Compare the logs in one range. `sides` are the different entries that they have there."""
    versions: dict[str, EntryVersion] = {name: (run.term, run) for name in logs for run in sides if name in run.names}
    lacking = {name: log for name, log in logs.items() if name not in versions}
    missing, compacted, gaps = _classify_logs_lacking_entry(first, lacking, lasts)
    for name in compacted:
        if first == logs[name].base:  # the entry is gone, but its term can still conflict
            versions[name] = logs[name].head.base.term, None

    terms = {name: term for name, (term, _) in versions.items()}
    line = DiffRange(first, last, "agree", terms, [*missing, *gaps], compacted, [])
    broken_rule = ""
    # Two sides may have one term, and a compacted entry has a term but is not a side. So both are checked.
    if len(sides) > 1 or len(set(terms.values())) > 1:
        line.state = "conflict"
        line.diverged = _diverged_peers(versions)
        # `durable_commit` is the last index that a peer has stored as committed.
        line.committed = [name for name, log in logs.items() if log.durable_commit >= first]
        broken_rule = _describe_broken_raft_rule(
            versions, {name: _commit_term_upper_bound(logs[name], first) for name in line.committed}
        )
    elif gaps:
        line.state = "gap"
    elif not sides:
        line.state = "compacted"
    elif missing:
        line.state = "missing"

    line.why = "; ".join(filter(None, [broken_rule, *gaps.values()]))
    # A log that ends early is only behind, unless it ends before its own commit index.
    if not line.why and any(logs[name].durable_commit >= first for name in missing):
        line.why = "a peer has committed it and does not have it"
    line.fatal = bool(line.why)
    return line


def _classify_logs_lacking_entry(
    index: int, logs: Mapping[str, PeerTrace], lasts: Mapping[str, int]
) -> tuple[list[str], list[str], dict[str, str]]:
    """Classify the `logs` that lack the entry at `index`. Return the names of those that end before it, the names of
    those that have compacted it, and {name: description} for those with a gap there."""
    missing, compacted, gaps = [], [], {}
    for name, log in logs.items():
        has_later_entries = index < lasts[name]
        if damage := next((gap["text"] for gap in log.gaps if gap["index"] <= index <= gap["last"]), ""):
            gaps[name] = f"in the log of {name}, {damage}"
        elif index <= log.base or (has_later_entries and log.head.running):
            compacted.append(name)  # a running peer may have compacted more since its base was read
        elif has_later_entries:
            gaps[name] = f"the log of {name} has a hole here"
        else:
            missing.append(name)
    return missing, compacted, gaps


def _commit_term_upper_bound(log: PeerTrace, index: int) -> float:
    """Return a term in or before which the entry at `index` was committed, or infinity if none is known. A running
    peer's state was read later than its term, so for such a peer only the stored commit index counts."""
    # `commit` is stored with the term, whereas `durable_commit` also counts what the state has applied. Infinity: no
    # term is known.
    return log.head.term if index <= (log.head.commit if log.head.running else log.durable_commit) else math.inf


def _is_same_version(a: EntryVersion, b: EntryVersion) -> bool:
    return a[0] == b[0] and (a[1] == b[1] or None in (a[1], b[1]))


def _diverged_peers(versions: dict[str, EntryVersion]) -> list[str]:
    """Return the peers whose version differs from the one that more than half of them have. Empty if there is no such
    version."""
    for version in versions.values():
        others = [label for label, other in versions.items() if not _is_same_version(version, other)]
        if 2 * len(others) < len(versions):
            return others
    return []


def _describe_broken_raft_rule(versions: dict[str, EntryVersion], committed: dict[str, float]) -> str:
    """Return a description of the Raft rule that these conflicting `versions` break, or "" if the conflict is only an
    uncommitted tail.

    `committed` has, for each peer that has committed its entry, a term in or before which that happened.
    """
    for (one, a), (other, b) in permutations(versions.items(), 2):
        if not _is_same_version(a, b) and (
            rule := log_contradiction(a[0], committed.get(one), b[0], other in committed)
        ):
            return {
                "both committed": "two entries are committed here",
                "one term": f"two entries of term {a[0]}",
                "later leader": f"{one} has committed an entry of term {a[0]} here, {other} has one of the later term {b[0]}",
            }[rule]
    return ""


_MERGED_STATE_RANKS = {"short": 0, "quorum": 1, "committed": 2}


def _rate_side_support(
    side: EntryRange, voters: list[list[int]], logs: Mapping[str, PeerTrace], proof: CommitProof
) -> tuple[MergedRange, list[list[int]]]:
    """Return a `MergedRange` that says how well one version of some entries (`side`) is supported: "committed",
    "quorum" or "short". Also return the voters from there on, given the `voters` before it."""
    # A membership counts from its own entry on, where `_range_boundaries` begins a range. Any log of the side has that
    # entry.
    memberships = (entry for entry in logs[side.names[0]].entry_events if isinstance(entry, MembersChanged))
    voters = next((entry.voters for entry in memberships if entry.index == side.first), voters)
    peers = {_disk_identity(logs[name]): name for name in side.names}  # copies of one disk are one peer
    # One peer that has stored the commit (`durable_commit`) is proof enough, so no majority is needed.
    if committed_by := [name for name in peers.values() if logs[name].durable_commit >= side.first]:
        return MergedRange(side.first, side.last, side.term, "committed", committed_by, len(voters), "yes"), voters
    # Learners and replaced disks do not count toward a majority.
    voting = [name for identity, name in peers.items() if list(identity) in voters]
    state = "quorum" if len(voting) > len(voters) // 2 else "short"
    # A majority alone does not prove a commit (figure 8 of the Raft paper).
    committed = proof.commit_status((side.term, side.first))
    return MergedRange(side.first, side.last, side.term, state, voting, len(voters), committed), voters
