"""This module defines the values that all of Raft's code uses: log positions, entries, memberships, and what a peer stores
(Raft paper, figure 2).

A position in the log is one value, `LogId(term, index)`. Positions are ordered by term first, as elections compare
them (section 5.4.1). Indexes count from 1; `LogId(0, 0)` is before the first entry.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from typing import NamedTuple

PeerId = int
"""A peer is identified by its number within its group, counted from 0. The number is not a network address."""

MAX_COMMAND_BYTES = 1 << 20
"""This is the size in bytes of the largest value that a client may store."""

MAX_ENTRY_BYTES = MAX_COMMAND_BYTES + 4096
"""One log entry holds at most this many bytes of data. Clients, leaders, followers and the decoder all check this limit."""

MAX_VOTERS = 9
"""A group has at most this many voting members."""


class LogId(NamedTuple):
    """A `LogId` is a position in the log: an entry's term and index. Of two logs, the one with the greater last position is
    more up to date."""

    term: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls


ZERO = LogId(0, 0)
"""This is the position before the first entry of the log."""


class EntryKind(IntEnum):
    """This says what kind of data a log entry contains."""

    NOOP = 0
    """The entry has no command. A leader appends one at the beginning of its term, and one for a peer that was restored
    from an old copy of its disk and must wait for a fresh entry. The data is CBOR: [the leader's id, how often it has
    started]."""
    COMMAND = 1
    """The entry contains operations for the state machine (see `shardkv.raftlog.machine`)."""
    MEMBERSHIP = 2
    """The entry contains a `Membership`. A peer uses it as soon as the entry is in its log, even before it is committed."""


FIRST_LEVEL = 1
"""This is the lowest feature level, that of version 0.1.0. A level is a version of the rules by which peers apply the log."""

NEAR = 1 << 31
"""From the level `features.MEMBER_CHANGES` on, the incarnation (disk number) of a new or replaced peer differs by less than
this from that of an existing member. See `Membership.is_near`."""

LEVEL = 8
"""This is the highest feature level that this program supports. A level is a version of the rules by which peers apply the
log, and new clusters begin with this one (see `shardkv.raftlog.levels`)."""


class Entry(NamedTuple):
    """This is one entry of the replicated log.

    `time_ms` is the group's time when the entry was proposed, in ms since 1970 (see `shardkv.raftlog.group_clock`), or 0.
    `level` is the feature level whose rules say how the entry is applied.
    """

    id: LogId
    kind: EntryKind
    data: bytes
    time_ms: int = 0
    level: int = LEVEL

    @property
    def index(self) -> int:  # type: ignore[override]  # hides tuple.index, which nobody calls
        return self.id.index

    @property
    def term(self) -> int:
        return self.id.term

    @property
    def size_bytes(self) -> int:
        """Return the size with which this entry counts against the byte limits of the log and of messages: the length of
        its data plus a fixed overhead."""
        return len(self.data) + 32


class Proposal(NamedTuple):
    """A proposal is the content of an entry that a leader is asked to append. The leader gives it its position."""

    data: bytes
    time_ms: int = 0
    kind: EntryKind = EntryKind.COMMAND


class Member(NamedTuple):
    """This describes one peer in a group's membership. `incarnation` identifies the disk that the peer was created on. A
    peer that replaces a lost one has the same id and another incarnation."""

    id: PeerId
    incarnation: int


DISK_ID_BITS = 62
GIVEN_UP = (1 << 63) - 1
"""This value of `Addition.disk` says that the learner's last disk is lost, and must not become a voter. No real disk has
this id."""


class Addition(NamedTuple):
    """This records the request that has added the member `id` to a Raft group, at first as a learner (a member that does
    not vote).

    `address` is the network address in that request. Peers do not connect to it, because the member may have moved since.
    `disk` is the random id of the last disk (data directory) that the group has accepted for this member while it was a
    learner, or 0 if there was none.
    """

    id: PeerId
    address: str
    disk: int = 0


@dataclass(frozen=True, slots=True)
class Membership:
    """A membership lists the members of a group, and gives the feature level of the entries that follow it in the log. A
    feature level is a version of the rules by which peers apply the log. Voters elect leaders and commit entries; learners
    only receive the log.

    The membership is stored in the log and nowhere else. It applies as soon as its entry is appended, and no longer if the
    entry is truncated.

    Invariant: the tuples `voters` and `learners` are sorted by id, no id is there twice, and there are at most `MAX_VOTERS`
    voters.
    """

    voters: tuple[Member, ...]
    learners: tuple[Member, ...] = ()
    level: int = LEVEL
    next_id: PeerId = 0
    """The next new member gets this id. It is higher than every id that the group has ever used."""
    additions: tuple[Addition, ...] = ()
    """These are the requests that have added the present members. They are recorded from the level
    `features.RECORDED_REQUESTS` on, and each is dropped when its member is removed."""
    # Computed once, because the core needs them at every step.
    peers: tuple[PeerId, ...] = field(init=False, repr=False, compare=False)
    """These are the ids of all members, with the voters first."""
    voting: tuple[PeerId, ...] = field(init=False, repr=False, compare=False)
    """These are the ids of the members that vote."""
    quorum: int = field(init=False, repr=False, compare=False)
    """This is the number of voters that make a majority."""

    def __post_init__(self) -> None:
        ids = [m.id for m in self.voters + self.learners]
        if len(set(ids)) != len(ids):
            raise ValueError(f"a peer is in the membership twice: {ids}")
        if len(self.voters) > MAX_VOTERS:
            raise ValueError(f"{len(self.voters)} voters; at most {MAX_VOTERS} are allowed")
        if list(self.voters) != sorted(self.voters) or list(self.learners) != sorted(self.learners):
            raise ValueError("the members are not sorted by id")
        object.__setattr__(self, "next_id", max(self.next_id, max(ids, default=-1) + 1))
        object.__setattr__(self, "additions", tuple(addition for addition in self.additions if addition.id in ids))
        object.__setattr__(self, "peers", tuple(ids))
        object.__setattr__(self, "voting", tuple(ids[: len(self.voters)]))
        object.__setattr__(self, "quorum", len(self.voters) // 2 + 1)

    def is_voter(self, peer: PeerId) -> bool:
        return peer in self.voting

    def has_removed(self, peer: PeerId) -> bool:
        """Return whether `peer` has been removed from the group: its id was given out, but it is not a member now."""
        return peer < self.next_id and peer not in self.peers

    def is_near(self, incarnation: int) -> bool:
        """Return whether a peer with this `incarnation` can be a present or future member of this group.

        An incarnation is a number that identifies a peer's disk. The group chooses each new one close to an existing one.
        So the result is true if `incarnation` differs by less than `NEAR` from the incarnation of some member.
        """
        return any(abs(incarnation - m.incarnation) < NEAR for m in self.voters + self.learners)

    def addition_of(self, peer: PeerId) -> Addition | None:
        """Return the recorded request that has added this member, or None if there is no such record."""
        return next((addition for addition in self.additions if addition.id == peer), None)

    @property
    def awaited(self) -> dict[PeerId, str]:
        """Return the members that are still being added to the group: the id of each learner (a member that does not vote
        yet), with the network address in the request that has added it. A learner whose request was not recorded is left
        out."""
        return {addition.id: addition.address for addition in self.additions if not self.is_voter(addition.id)}

    def incarnation_of(self, peer: PeerId) -> int | None:
        """Return the incarnation (disk number) that this member must have, or None if `peer` is not a member."""
        for m in self.voters + self.learners:
            if m.id == peer:
                return m.incarnation
        return None


class Mode(IntEnum):
    """A peer's mode says whether it may vote. It is stored on disk with the term and the vote."""

    VOTER = 0
    """This is the ordinary mode: nothing keeps the peer from voting and from counting for a majority."""
    RECOVERING = 1
    """The peer has lost entries or its whole disk. Until its log reaches `HardState.recover_to`, it does not vote,
    campaign or count for a majority."""
    FORMING = 2
    """The peer is new. It behaves as a recovering one until all other members have confirmed that they are new, too
    (see `shardkv.raftlog.membership`)."""


@dataclass(frozen=True, slots=True)
class HardState:
    """This is the part of a peer's Raft state that must be on disk before other peers are told about it, above all its term
    and its vote (Raft paper, figure 2, "persistent state").

    `commit` is stored with the rest because it costs nothing. It may be older than the real commit index.
    """

    term: int = 0
    vote: PeerId | None = None
    commit: int = 0
    mode: Mode = Mode.VOTER
    recover_to: LogId = ZERO
    """A recovering peer may vote and count for a majority again when its log reaches this position. It is `ZERO` if the
    peer was restored from an old copy of its disk, and its leader has not named the position yet
    (`shardkv.raftlog.rollback`)."""
    highest: LogId = ZERO
    """This is the greatest log position that was ever durable on this disk. Everything that the peer has acknowledged is at
    or below it."""
    log_end: LogId = ZERO
    """The log on disk must reach at least this position. If a start finds a shorter log, entries were lost."""


@dataclass(frozen=True, slots=True)
class InitialState:
    """This is what a peer finds on its disk when it starts, and what its Raft core begins with.

    `base` is the position of the last entry that compaction has removed, and `entries` follow it without a gap. `applied`
    is the position of the last entry that the stored state includes; it is never before `base`.
    """

    hard: HardState
    base: LogId
    """This is the position of the last entry that compaction has removed from the log, or `ZERO` if none was removed."""
    base_membership: Membership
    """This is the group's membership as of the last compacted entry, `base`."""
    entries: tuple[Entry, ...]
    applied: LogId
    """This is the position of the last entry whose effects are in the state machine's state on disk."""
    boot: int = 1
    """This counts how often the peer has started, including this start."""
    needs_snapshot: bool = False
    """This is true if the peer has lost the state machine's state; `applied` is then the log's base. The peer keeps its log
    and still votes, but applies nothing until it has received a snapshot. It leads only if no other peer can."""
    clean: bool = True
    """This is true if the peer's last run ended with a clean shutdown, and not with a crash."""
    repaired: tuple[str, ...] = ()
    """These lines say what this start found damaged on the disk and how it was repaired, one line for each repair."""


class Shortage(StrEnum):
    """These are the two reasons for refusing an operation that say what is lacking: room in the queue, or disk space. They
    appear as the field `why` of the outcome `NotTaken`, and decide which error the client gets. Programs compare that field
    with these strings, so the strings must not change."""

    BUSY = "busy"
    """The operation was refused because too many others are waiting."""
    NO_SPACE = "no space"
    """The disks are nearly full, and the operation needs more space."""

    def __repr__(self) -> str:
        return repr(self.value)


@dataclass(frozen=True, slots=True)
class ReplacementRefused:
    """This result says that the group does not accept the replacement of a peer, or another change of its members. `why`
    gives the reason in one line. If `later` is true, another try may succeed."""

    why: str
    later: bool = True


REPAIRED = "repaired: "
"""How the name of a repair begins in a journal. It is on disk."""


class RaftRole(IntEnum):
    """This is the role that a peer has in its current term (section 5.1). A pre-candidate asks whether it could win an
    election, before it starts a new term."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3
