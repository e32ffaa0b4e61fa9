"""The values that all of Raft's code uses: positions, entries, memberships, and what a peer stores (Raft paper,
figure 2).

A position in the log is one value, `LogId(term, index)`. Positions are ordered by term first, as elections compare
them (section 5.4.1). Indexes count from 1; `LogId(0, 0)` is before the first entry.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from typing import NamedTuple

from shardkv.raftlog.refusals import NO_MAJORITY as NO_MAJORITY  # earlier releases had it here

PeerId = int
"""The number of a peer in its group, counted from 0. It is not an address."""

MAX_COMMAND_BYTES = 1 << 20
"""The largest value that a client may store, in bytes."""

MAX_ENTRY_BYTES = MAX_COMMAND_BYTES + 4096
"""The most bytes of data in one entry. Clients, leaders, followers and the decoder all check this limit."""

MAX_VOTERS = 9
"""The most voters in a group."""


class LogId(NamedTuple):
    """A position in the log. Of two logs, the one with the greater last position is more up to date."""

    term: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls


ZERO = LogId(0, 0)
"""The position before the first entry."""


class EntryKind(IntEnum):
    """What an entry contains."""

    NOOP = 0
    """The first entry of a leader's term, or the one that a peer waits for which went back in time. The data is CBOR:
    [leader, how often it has started]."""
    COMMAND = 1
    """Operations for the state machine (see `shardkv.raftlog.machine`)."""
    MEMBERSHIP = 2
    """A `Membership`. A peer uses it as soon as the entry is in its log."""


FIRST_LEVEL = 1
"""The level of version 0.1.0."""

NEAR = 1 << 31
"""From `features.MEMBER_CHANGES` on, the incarnations that descend from one peer's are closer to it than this."""

LEVEL = 8
"""The highest level that this program offers. New clusters begin with it (see `shardkv.raftlog.levels`)."""


class Entry(NamedTuple):
    """One entry of the log. `time_ms` is the group's time in ms since 1970 (see `shardkv.raftlog.group_clock`), or 0.
    `level` says by which rules it is applied."""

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
        """The size that counts against limits: the data and a fixed overhead."""
        return len(self.data) + 32


class Proposal(NamedTuple):
    """What a leader is asked to append."""

    data: bytes
    time_ms: int = 0
    kind: EntryKind = EntryKind.COMMAND


class Member(NamedTuple):
    """A peer in a membership. `incarnation` identifies the disk that it was created on. A peer that replaces a lost
    one has the same id and another incarnation."""

    id: PeerId
    incarnation: int


DISK_ID_BITS = 62
GIVEN_UP = (1 << 63) - 1
"""As `Addition.disk`: the learner's last disk is lost, and must not become a voter. No disk has this id."""


class Addition(NamedTuple):
    """The request that has added a member. Peers do not dial `address`: the member may have moved since. `disk` is the
    random id of the last disk that was admitted while it was a learner, or 0."""

    id: PeerId
    address: str
    disk: int = 0


@dataclass(frozen=True, slots=True)
class Membership:
    """The members of a group, and the level of its entries from here on. Voters elect leaders and commit entries;
    learners only receive the log.

    The membership is stored in the log and nowhere else. It applies as soon as its entry is appended, and no longer
    if the entry is truncated.

    Invariant: both tuples are sorted by id, no id is there twice, and there are at most `MAX_VOTERS` voters.
    """

    voters: tuple[Member, ...]
    learners: tuple[Member, ...] = ()
    level: int = LEVEL
    next_id: PeerId = 0
    """The number of the next new member. It is above all that the group has ever had."""
    additions: tuple[Addition, ...] = ()
    """Of the members that were added from `features.RECORDED_REQUESTS` on. Each goes with its member."""
    # Computed once, because the core needs them at every step.
    peers: tuple[PeerId, ...] = field(init=False, repr=False, compare=False)
    """All members, voters first."""
    voting: tuple[PeerId, ...] = field(init=False, repr=False, compare=False)
    """The ids of the voters."""
    quorum: int = field(init=False, repr=False, compare=False)
    """How many voters are a majority."""

    def __post_init__(self) -> None:
        ids = [m.id for m in self.voters + self.learners]
        if len(set(ids)) != len(ids):
            raise ValueError(f"a peer is in the membership twice: {ids}")
        if len(self.voters) > MAX_VOTERS:
            raise ValueError(f"{len(self.voters)} voters; at most {MAX_VOTERS} are allowed")
        if list(self.voters) != sorted(self.voters) or list(self.learners) != sorted(self.learners):
            raise ValueError("the members are not sorted by id")
        object.__setattr__(self, "next_id", max(self.next_id, max(ids, default=-1) + 1))
        object.__setattr__(self, "additions", tuple(one for one in self.additions if one.id in ids))
        object.__setattr__(self, "peers", tuple(ids))
        object.__setattr__(self, "voting", tuple(ids[: len(self.voters)]))
        object.__setattr__(self, "quorum", len(self.voters) // 2 + 1)

    def is_voter(self, peer: PeerId) -> bool:
        return peer in self.voting

    def has_removed(self, peer: PeerId) -> bool:
        """The peer is no member, and its number is used up."""
        return peer < self.next_id and peer not in self.peers

    def is_near(self, incarnation: int) -> bool:
        """A present or later member may have this incarnation: each new one is close to that of a member."""
        return any(abs(incarnation - m.incarnation) < NEAR for m in self.voters + self.learners)

    def addition_of(self, peer: PeerId) -> Addition | None:
        """None unless the request that has added this member is recorded."""
        return next((one for one in self.additions if one.id == peer), None)

    @property
    def awaited(self) -> dict[PeerId, str]:
        """The addresses for which the learners were added."""
        return {one.id: one.address for one in self.additions if not self.is_voter(one.id)}

    def incarnation_of(self, peer: PeerId) -> int | None:
        """The incarnation that this peer must have; None if it is not a member."""
        for m in self.voters + self.learners:
            if m.id == peer:
                return m.incarnation
        return None


class Mode(IntEnum):
    """Whether a peer may vote. It is stored with the hard state."""

    VOTER = 0
    """An ordinary peer."""
    RECOVERING = 1
    """The peer has lost entries or its whole disk. Until its log reaches `HardState.recover_to`, it does not vote,
    campaign or count for a majority."""
    FORMING = 2
    """The peer is new. It behaves as a recovering one until all other members have confirmed that they are new, too
    (see `shardkv.raftlog.membership`)."""


@dataclass(frozen=True, slots=True)
class HardState:
    """What must be on disk before other peers are told about it (figure 2, "persistent state").

    `commit` is stored with the rest because it costs nothing. It may be older than the real commit index.
    """

    term: int = 0
    vote: PeerId | None = None
    commit: int = 0
    mode: Mode = Mode.VOTER
    recover_to: LogId = ZERO
    """A recovering peer counts again when its log reaches this position. `ZERO` if it went back in time, and its leader
    has not named the position yet (`shardkv.raftlog.rollback`)."""
    highest: LogId = ZERO
    """The greatest position that was ever durable on this disk. Everything that the peer has acknowledged is at or
    below it."""
    log_end: LogId = ZERO
    """The log on disk reaches at least to here. If it does not, entries were lost."""


@dataclass(frozen=True, slots=True)
class InitialState:
    """What a peer finds on its disk when it starts. Its Raft core begins with this.

    `entries` follow `base` without a gap, and `base` <= `applied`.
    """

    hard: HardState
    base: LogId
    """The last compacted entry; `ZERO` if none was compacted."""
    base_membership: Membership
    """The membership at `base`."""
    entries: tuple[Entry, ...]
    applied: LogId
    """The position of the state machine's durable state."""
    boot: int = 1
    """How often the peer has started, this time included."""
    needs_snapshot: bool = False
    """The peer has no state at `applied`, which is the base. It keeps its log and votes, but it applies nothing until
    it has got a snapshot. It leads only if no other peer can."""
    clean: bool = True
    """The peer had stopped in good order."""
    repaired: tuple[str, ...] = ()
    """What was damaged and how it was repaired, one line each."""


class Shortage(StrEnum):
    """The reasons in `NotTaken.why` that decide a client's reply. Programs compare them with these strings."""

    BUSY = "busy"
    """Too many operations wait."""
    NO_SPACE = "no space"
    """The disks are nearly full, and the operation needs more space."""

    def __repr__(self) -> str:
        return repr(self.value)


@dataclass(frozen=True, slots=True)
class ReplacementRefused:
    """The group does not accept a replacement, or another change of its members. `why` is one line. If `later`,
    another try may succeed."""

    why: str
    later: bool = True


REPAIRED = "repaired: "
"""How the name of a repair begins in a journal. It is on disk."""


class RaftRole(IntEnum):
    """The role of a peer in its term (section 5.1). A pre-candidate asks whether it could win, before it starts a
    term."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3
