"""The verdict on a cluster, a peer or a folder, as values. `run_checks.judge` makes it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from shardkv.tools.inspect.checks.incident import Incident

Severity = Literal["fault", "unchecked", "note"]
VerdictResult = Literal["fine", "partial", "faulty"]
FindingKind = Literal[
    # of one directory
    "damaged", "missing", "mixed", "died", "unreadable", "needs-snapshot",
    # of the members
    "copy", "misplaced", "foreign", "replaced", "set-aside", "learner", "not-seen", "not-read", "not-compared", "no-log",
    # of a group
    "rolled-back", "went-back", "forked", "diverged", "no-state",
    # of the cluster
    "old-group", "unfinished", "not-served", "accepted-loss", "given-up", "rebuild", "recovery", "restore", "level",
    "unfinished-change", "cancelled-change",
    # what crashes leave
    "crashed", "behind", "uncommitted", "undecided", "forming", "recovering", "repaired", "no-space",
]  # fmt: skip

WHOLE_CLUSTER_PLACE = "all together"
"""The place of a finding that is about no single peer or group."""


@dataclass(frozen=True)
class Finding:
    """Something that the verdict has found.

    `severity` is `fault` if something is lost or wrong, `unchecked` if something could not be seen, and `note` for what
    is normal after crashes. `kind` is a word for programs, such as `rolled-back`. `place` is a directory, an address,
    `group N` or `all together`. `suspects` are the names of the directories that may be at fault. The other fields are
    for people: `text` says what was found, `evidence` how, `cause` what probably led to it, and `advice` what to do.
    """

    severity: Severity
    kind: FindingKind
    place: str
    text: str
    suspects: tuple[str, ...] = ()
    evidence: tuple[str, ...] = ()
    cause: str = ""
    advice: str = ""


@dataclass(frozen=True)
class InspectedPeer:
    """One peer as the verdict has read it. `name` is the name of its directory, and `gid` and `peer` are those stored
    on its disk. `last` is the (term, index) at which its log ends, and `committed` its last index that is certainly
    committed. `crashes` counts the runs in its journal that ended without a clean stop. A field that could not be read
    is None."""

    name: str
    place: str
    gid: int | None = None
    peer: int | None = None
    running: bool | None = None
    term: int | None = None
    last: tuple[int, int] | None = None
    committed: int | None = None
    crashes: int | None = None


@dataclass(frozen=True)
class Verdict:
    """The result of checking all disks together.

    `result` is `faulty` if a finding is a fault, `partial` if there is none but not everything was seen, and `fine`
    only if every peer's log and state was checked. `cluster` is the cluster's id in hex, and `configuration` the number
    of the one in force, if they are known. The faults come first in `findings`, and the notes last. `gaps` say which
    entries could not be compared. `incidents` are ranked, and do not change the result. `trimmed` is a
    sentence about the journals that have dropped their oldest lines, or "". `logs` is one about how much of
    logs/ was read, or "" if no peer of a cluster was.
    """

    result: VerdictResult
    cluster: str | None
    configuration: int | None
    peers: tuple[InspectedPeer, ...]
    findings: tuple[Finding, ...]
    gaps: tuple[str, ...] = ()
    incidents: tuple[Incident, ...] = ()
    trimmed: str = ""
    logs: str = ""

    @property
    def suspects(self) -> tuple[str, ...]:
        """The names of the directories that a fault points to."""
        return tuple(sorted({name for found in self.findings if found.severity == "fault" for name in found.suspects}))
