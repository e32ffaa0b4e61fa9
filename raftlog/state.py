"""The state of a Raft core, and the few changes that all roles make.

It has four parts. The *roles* know what only they need (section 5.1): a follower its leader, a candidate its votes, a
leader the progress of each peer. `Durability` knows what is on disk, and holds promises back until then. `Effects` is
what the core asks the node to do. `CoreState` has the rest: the log, the term, the vote, timers.

**The rule of this module**: it changes state and decides nothing. The rules of Raft are functions over this state, in
`election`, `follower` and `leadership`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from random import Random
from typing import Any, NamedTuple

from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.group_clock import VoterClockOffsets
from shardkv.raftlog.journal_lines import DROPPED_ENTRIES_LINE, PAUSED_LINE_PREFIX
from shardkv.raftlog.log import LogView
from shardkv.raftlog.messages import AppendEntries, Envelope, Message
from shardkv.raftlog.pauses import PauseDoubt
from shardkv.raftlog.types import (
    ZERO_LOG_ID,
    Entry,
    HardState,
    InitialState,
    LogId,
    Membership,
    PeerId,
    RaftRole,
    VotingMode,
)
from shardkv.raftlog.window import Window

INFINITY = float("inf")


# --- the roles -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Follower:
    """The role of a follower. `leader` leads this term, if it is known. This log was compared with the leader's up to
    `match`."""

    leader: PeerId | None = None
    match: int = 0
    idle_until: float = float("-inf")
    """The group is idle, and the leader is silent until then."""
    asked_until: float = float("-inf")
    """The time until which this follower waits for the heartbeat that it has requested from its idle leader."""
    needed: bool | None = None
    """The `Heartbeat.needed` of this leader's last heartbeat, or None before its first one."""


@dataclass(slots=True)
class Candidate:
    """The role of a candidate. With `pre` it only asks whether it could win, and the term does not change. `votes` has
    the answers so far."""

    pre: bool
    transfer: bool = False
    votes: dict[PeerId, bool] = field(default_factory=dict)
    ask_due: float = float("inf")
    """When to ask the silent voters again: a request or its reply may be lost."""


@dataclass(slots=True)
class Leader:
    """The role of a leader. `term_start` is the index of its term's first entry, before whose commit no read is
    answered."""

    term_start: int
    since: float
    progress: dict[PeerId, Progress]
    next_heartbeat: float
    busy_at: float = float("-inf")
    """When the group was last active."""
    idle_until: float = float("-inf")
    """While the group is idle, the time of the next heartbeat. A time in the past says when the idle period ended."""
    context: int = 0
    context_sent: dict[int, float] = field(default_factory=dict)
    """When each heartbeat round was sent."""
    context_for_all: int = 0
    """The last heartbeat round that went to all peers."""
    keep_from: int = 0
    """See `Heartbeat.keep_from`. Computed at each regular heartbeat."""
    wide_rounds: int = 0
    """The number of upcoming read rounds that ask all peers at once, because a recent round had to ask them all in the
    end."""
    queued: list[Any] = field(default_factory=list)
    """Reads that wait for a heartbeat round."""
    rounds: deque[ReadRound] = field(default_factory=deque)
    """Heartbeat rounds that a majority has not answered yet."""
    confirmed: deque[ReadRound] = field(default_factory=deque)
    """Answered rounds. Their reads wait until the state machine has applied enough."""
    ask_due: float = float("inf")
    """If the last appends are not committed by then, the leader asks all peers what they have received."""
    transfer_to: PeerId | None = None
    """The peer to which this leader is handing over, or None."""
    transfer_until: float = float("-inf")
    transfer_asked: bool = False
    """TransferNow was sent. It is sent again with the next heartbeats, because it may be lost."""
    transfer_sent: bool = False
    """TransferNow was sent in this term, so this leader has no lease any more."""

    def read_due(self, hedge_s: float) -> float:
        """Return when the oldest unconfirmed read round must be hedged by a heartbeat to all peers: `hedge_s` after it
        began. Return infinity if there is no such round, or all peers have been asked since."""
        if not self.rounds or self.rounds[0].context <= self.context_for_all:
            return float("inf")
        return self.rounds[0].begun + hedge_s

    def waiting_reads(self) -> int:
        waiting = len(self.queued)
        for read_round in (*self.rounds, *self.confirmed):
            waiting += len(read_round.tokens)
        return waiting


@dataclass(slots=True)
class ReadRound:
    """Reads that share one heartbeat round. They may be answered when a majority has replied to the round, and when
    `index` is applied."""

    context: int
    index: int
    begun: float
    tokens: list[Any]


RoleState = Follower | Candidate | Leader


class LeaderLostReport(NamedTuple):
    """Another peer's `LeaderLost` message, and when it arrived."""

    term: int
    last: LogId
    at: float


@dataclass(slots=True)
class FastFailoverState:
    """What a peer knows for a failover without an election timeout (`shardkv.raftlog.failover`). It outlasts changes of
    role."""

    without_lease: tuple[int, PeerId] | None = None
    """The term and the id of the last leader that has said that it uses no lease."""
    lost: bool = False
    """Whether the leader in `without_lease` is unreachable, and no leader has been heard since."""
    reports: dict[PeerId, LeaderLostReport] = field(default_factory=dict)
    turn_at: float = INFINITY
    """When this peer asks for pre-votes. A new term, or a message of the leader, cancels that."""
    gives_way_until: float = -INFINITY
    """The time before which this peer does not take its turn (`turn_at`), because it has granted a pre-vote to another
    peer. Its election timer still runs."""


# --- what a leader knows of another peer -----------------------------------------------------------------------------


class SendMode(IntEnum):
    """How a leader sends entries to one peer."""

    PROBE = 0
    """One append at a time, until the leader knows where the logs agree."""
    STREAM = 1
    """Many appends without waiting for replies, within the window."""
    SNAPSHOT = 2
    """The peer needs entries that no longer exist. It gets a snapshot."""


class SentAppend(NamedTuple):
    """An `AppendEntries` that has no reply yet: its `last` index, its size, when it was sent (`at`), the latest
    heartbeat round at that time (`context`), and the bytes that were in flight before it (`behind_bytes`)."""

    last: int
    size_bytes: int
    at: float
    context: int
    behind_bytes: int = 0

    def lost(self, received: int, context: int, before: float) -> bool:
        """Return whether this append was lost. The peer has answered heartbeat `context`, and has received the log up
        to `received`. An append that was sent only just before the heartbeat may still arrive, because networks reorder
        messages."""
        return self.last > received and self.context < context and self.at <= before


PROBE_PRESUMED_LOST = SentAppend(1 << 63, 0, float("-inf"), -1)
"""A probe that counts as lost when the peer answers its next heartbeat."""


@dataclass(slots=True)
class Progress:
    """What a leader knows of one peer. Invariant: match < next. The peer has the log durably up to `match`."""

    next: int
    match: int = 0
    send_mode: SendMode = SendMode.PROBE
    probe_sent: SentAppend | None = None
    """The probe without a reply. No further entries are sent meanwhile."""
    heard: float = float("-inf")
    """When the peer was last heard."""
    moved: float = float("-inf")
    """When a part of a long message to or from it has last arrived (`RaftCore.on_partial_message`)."""
    counts: bool = True
    no_space: bool | None = None
    """Whether the peer's disk or map is nearly full. None until the peer has reported this."""
    needs_snapshot: bool = False
    took_s: float = 0.0
    """How long the last append took until it was durable at the peer."""
    incarnation: int = 0
    context: int = 0
    lease_from: float = float("-inf")
    """When the last heartbeat was sent that the peer has answered."""
    snapshot_at: int | None = None
    """The index of the snapshot that the peer is getting. It needs the log from there on."""
    reading: bool = False
    """The entries at `next` are being read from the disk."""
    inflight: deque[SentAppend] = field(default_factory=deque)
    inflight_bytes: int = 0
    window: Window = field(default_factory=lambda: Window(1 << 40))
    """The adaptive limit on the bytes in flight to this peer, which follows the speed of its link.
    `RaftConfig.window_bytes` limits them too."""
    timed: int = 0
    """The last index of the latest append whose round-trip time has been recorded in `window`."""
    acknowledged: LogId = ZERO_LOG_ID
    """The position at `match`, or an earlier one while the term there is not known. This field and the next three are
    for `shardkv.raftlog.rollback`."""
    check: AppendEntries | None = None
    """The last rollback check that was sent to the peer."""
    release_at: int = 0
    """For a peer that went back in time, the index of the entry that it must have, and that the others must have
    committed, before it counts again. Otherwise 0."""
    released: int = 0
    """The latest heartbeat round when the last release was sent."""
    goal: tuple[int, float] = (0, float("-inf"))
    """A learner's catch-up goal: the last index of the log at some time, and that time
    (`shardkv.raftlog.member_rules`)."""

    def may_lead(self, heard_after: float) -> bool:
        """Return whether the peer was heard after this time, and nothing prevents it from leading."""
        return self.heard > heard_after and self.counts and not self.needs_snapshot

    def is_quiescent(self, context: int) -> bool:
        """Return whether the peer has answered heartbeat `context`, and needs nothing."""
        return self.context >= context and self.counts and not self.no_space and not self.needs_snapshot

    def sent(self, append: SentAppend) -> None:
        """Remember an append that was sent."""
        if self.send_mode is SendMode.PROBE:
            self.probe_sent = append
            return
        self.next = append.last + 1
        self.inflight.append(append)
        self.inflight_bytes += append.size_bytes

    def oldest(self) -> SentAppend | None:
        """Return the oldest append without a reply."""
        if self.send_mode is SendMode.PROBE:
            return self.probe_sent
        return self.inflight[0] if self.inflight else None

    def matched(self, index: int) -> None:
        """Record that the peer has the log durably up to `index`. A probe ends only with its own reply: replies to
        older appends may still come, and each would make the leader send the whole window again."""
        self.snapshot_at = None
        self.match = max(self.match, index)
        while self.inflight and self.inflight[0].last <= self.match:
            self.inflight_bytes -= self.inflight.popleft().size_bytes
        self.next = max(self.next, self.match + 1)
        probe = self.probe_sent
        answered = probe is PROBE_PRESUMED_LOST or (probe is not None and self.match >= probe.last)
        if self.send_mode is SendMode.SNAPSHOT or (self.send_mode is SendMode.PROBE and answered):
            self.send_mode, self.probe_sent = SendMode.STREAM, None

    def probe(self, next_index: int) -> None:
        """Forget unanswered appends, and switch to probing for the point where the two logs agree, from
        `next_index`."""
        self.snapshot_at = None
        self.send_mode, self.probe_sent = SendMode.PROBE, None
        self.next = max(next_index, self.match + 1)
        self.inflight.clear()
        self.inflight_bytes = 0

    def forget(self, last: int) -> None:
        """Forget what the peer has acknowledged, because it has lost entries. Unless it is receiving a snapshot, probe
        its log again from the index `last`."""
        self.match, self.acknowledged, self.check = 0, ZERO_LOG_ID, None
        if self.send_mode is not SendMode.SNAPSHOT:
            self.probe(last)


def quorum_value(membership: Membership, values: Iterable[tuple[PeerId, float]]) -> float:
    """Return the greatest value that a majority of the voters has reached. A voter without a value counts as minus
    infinity."""
    ranked = []
    for peer, value in dict(values).items():
        if peer in membership.voting:
            ranked.append(value)
    ranked.sort()
    return ranked[-membership.quorum] if len(ranked) >= membership.quorum else -INFINITY


# --- what is durable -------------------------------------------------------------------------------------------------


class Save(NamedTuple):
    """One transaction on log/. It stores `hard`. If `first` is not None, it also deletes all entries at or above
    `first` and appends `entries`, which begin there."""

    ticket: int
    hard: HardState
    first: int | None
    entries: tuple[Entry, ...]


class MessageAwaitingDurability(NamedTuple):
    """A message that waits until the hard state of `generation` and the log up to `index` are durable. It is dropped
    if the term changes. Without an `envelope` it is the peer's vote for itself."""

    term: int
    generation: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls
    envelope: Envelope | None


class Durability:
    """What is durable, what is being saved, and which promises wait for it.

    Invariants: the entries up to `stable` are durable, exactly as the log in memory has them. `dirty` is the lowest
    index that no save covers; None if there is none.
    """

    def __init__(self, hard: HardState, last: LogId) -> None:
        self.stable = last.index
        self.log_end = last
        """The log on disk reaches at least to here when the current save is done (see `HardState.log_end`)."""
        self.generation = 0  # counts the changes of term, vote and mode
        self.durable_generation = 0
        self.dirty: int | None = None
        self.in_flight: Save | None = None
        self.in_flight_since: float | None = None
        self.promises: list[MessageAwaitingDurability] = []
        self._tickets = 0
        self._in_flight_generation = 0
        self._cut: int | None = None  # the lowest truncation since the current save began

    def hard_changed(self) -> None:
        """Record that term, vote or mode has changed, and must be saved before any promise that depends on it."""
        self.generation += 1

    def appended(self, first: int) -> None:
        """Record that the entries from `first` on are new."""
        self.dirty = first if self.dirty is None else min(self.dirty, first)

    def truncated(self, first: int) -> None:
        """Record that the entries from `first` on are gone. The current save must not make them count as durable again
        (rule 3 of `core`)."""
        self.stable = min(self.stable, first - 1)
        self._cut = first if self._cut is None else min(self._cut, first)
        self.appended(first)

    @property
    def hard_durable(self) -> bool:
        """Whether term, vote and mode are durable."""
        return self.generation == self.durable_generation

    @property
    def save_due(self) -> bool:
        """Whether there is something to save, and no save is under way."""
        return self.in_flight is None and (self.dirty is not None or self.generation != self.durable_generation)

    def begin(self, hard: HardState, entries: tuple[Entry, ...], *, with_log: bool, last: int, now: float) -> Save:
        """Begin a save. Entries that do not fit go into the next one."""
        assert self.in_flight is None, f"save {self.in_flight} is still under way"
        self._tickets += 1
        first = self.dirty if with_log else None
        save = Save(self._tickets, hard, first, entries)
        if first is not None:
            end = first + len(entries)
            self.dirty = end if end <= last else None
        self.in_flight, self.in_flight_since = save, now
        self._in_flight_generation = self.generation
        self._cut = None
        return save

    def saved(self, ticket: int, now: float) -> float:
        """Record that the save is durable, and return how many seconds it took."""
        save, since = self.in_flight, self.in_flight_since
        assert save is not None and save.ticket == ticket, f"saved({ticket}), under way is {save}"
        assert since is not None
        self.in_flight = self.in_flight_since = None
        self.durable_generation = self._in_flight_generation
        if save.first is not None:
            end = save.first + len(save.entries) - 1
            if self._cut is not None:
                end = min(end, self._cut - 1)
            self.stable = max(self.stable, end)
        self._cut = None
        return now - since

    def installed(self, index: int, last: int) -> None:
        """Record that a snapshot at `index` is the log's durable base. Later entries, if they stay, are durable only up
        to `stable`."""
        assert self.in_flight is None or self.in_flight.first is None, "the log is being saved during an installation"
        self.stable = max(min(self.stable, last), index)
        self.dirty = self.stable + 1 if self.stable < last else None

    def hold(self, term: int, index: int, envelope: Envelope | None) -> None:
        """Keep a promise until it may be sent."""
        self.promises.append(MessageAwaitingDurability(term, self.generation, index, envelope))

    def release(self, term: int) -> list[MessageAwaitingDurability]:
        """Remove and return the promises of this term that may be sent now, in order. Promises of other terms are
        dropped."""
        if not self.promises:
            return []
        ready: list[MessageAwaitingDurability] = []
        waiting: list[MessageAwaitingDurability] = []
        for promise in self.promises:
            if promise.term != term:
                continue
            safe = promise.generation <= self.durable_generation and promise.index <= self.stable
            if safe:
                ready.append(promise)
            else:
                waiting.append(promise)
        self.promises = waiting
        return ready


# --- effects ---------------------------------------------------------------------------------------------------------


class JournalEvent(NamedTuple):
    """A change of role or a vote, for the peer's journal."""

    name: str
    term: int
    peer: PeerId | None


class EntriesWanted(NamedTuple):
    """A request to the node to read the entries from `first` on from the disk, and to pass them to
    `RaftCore.entries_read`. `peer` needs them, and they are no longer in memory."""

    peer: PeerId
    first: int


class ReadDone(NamedTuple):
    """The answer to a read. With `ready` the state machine may be read now. Otherwise this peer does not lead, has lost
    its state, or has too many waiting reads."""

    token: Any
    ready: bool


class Effects(NamedTuple):
    """What the core asks the node to do, in this order: send, begin the save, tell clients whose entries were
    truncated, apply, answer reads, continue snapshots. The node need not wait for the save."""

    save: Save | None = None
    send: tuple[Envelope, ...] = ()
    committed: tuple[Entry, ...] = ()
    reads: tuple[ReadDone, ...] = ()
    snapshots: tuple[Envelope, ...] = ()
    """Messages about snapshots that have arrived."""
    snapshot_wanted: tuple[PeerId, ...] = ()
    """Peers that need a snapshot."""
    entries_wanted: tuple[EntriesWanted, ...] = ()
    truncated: int | None = None
    """The entries from this index on were removed."""
    events: tuple[JournalEvent, ...] = ()

    def __bool__(self) -> bool:
        return self != NO_EFFECTS


NO_EFFECTS = Effects()


# --- the state -------------------------------------------------------------------------------------------------------


MAX_ELECTION_BACKOFF_FACTOR = 16
"""The range of election timeouts grows at most by this factor. It grows because, if a commit outlasts the timeout,
each election would start before the last one can finish."""

STATELESS_ELECTION_DELAY_FACTOR = 8
"""A peer without a state waits this many times longer before it campaigns, because others can serve clients."""


class CoreState:
    """The state of one core.

    Invariants: base <= applied <= delivered <= min(commit, stable), commit <= last, and the term never falls.
    """

    uses_lease = True
    """Whether this peer may answer reads by a lease when it leads. The node sets it once, before any input."""

    incarnation: int | None = None
    """The incarnation of this peer. The node sets it once, before any input."""

    last_leader: tuple[int, PeerId] | None = None
    """The term and id of the last leader that this peer has known since its start, perhaps itself. It is for the
    journal, and to recognize the parts of that leader's long messages."""

    def __init__(self, me: PeerId, config: RaftConfig, initial: InitialState, rng: Random, now: float) -> None:
        hard = initial.hard
        self.me = me
        self.config = config
        self.rng = rng
        self.now = now
        self.boot = initial.boot
        self.log = LogView(initial.base, initial.base_membership, initial.entries)
        self.term = max(hard.term, self.log.last.term)
        self.vote = hard.vote if self.term == hard.term else None
        self.mode = hard.mode
        self.recover_to = hard.recover_to
        self.highest = max(hard.highest, self.log.last)
        self.needs_snapshot = initial.needs_snapshot
        self.formed_before = False
        """Whether this peer is forming, but has acknowledged entries that it lacks (`shardkv.raftlog.rollback`)."""
        self.forked = ""
        """How the group has contradicted its own history, if this peer has seen that."""
        self.commit = max(min(hard.commit, self.log.last.index), initial.applied.index)
        self.delivered = self.applied = initial.applied.index
        self.first_stored = initial.base.index + 1
        """The first entry that can be read from the disk. Those from there up to the base are only on the disk."""
        self.keep_from = 0
        """What the leader said last: another peer needs the log from this entry on; 0 for none."""
        self.durability = Durability(hard, self.log.last)
        self.role: RoleState = Follower()
        self.terms_without_leader = 0  # terms that began since this peer led or heard a leader
        self.leader_heard = float("-inf")  # when a leader of any term was last heard
        self.loss = FastFailoverState()
        self.installing: LogId | None = None
        self.stalled = self.no_space = False
        self.slow = False  # a leader has handed over because its save takes too long
        self.guess_ms: Callable[[], int] = lambda: 0
        """A callback that returns this peer's guess of the group's time. No rule of Raft depends on it, or on the next
        three attributes: they serve the group's clock."""
        self.time_ms: Callable[[], int] = lambda: 0
        """The group's time, 0 unless this peer leads or has heard it lately."""
        self.hear_time: Callable[[int], None] = lambda time_ms: None
        """Called with the time in each heartbeat of the leader."""
        self.voters: dict[PeerId, VoterClockOffsets] = {}
        """What the peers that voted for this one last said about the time."""
        self.doubt = PauseDoubt(config.heartbeat_s)
        self.outbox: list[Envelope] = []
        self.reads_done: list[ReadDone] = []
        self.snapshots: list[Envelope] = []
        self.snapshot_wanted: list[PeerId] = []
        self.entries_wanted: list[EntriesWanted] = []
        self.truncated: int | None = None
        self.events: list[JournalEvent] = []
        self.marks: dict[str, int] = {}
        """How often each rare case has happened. Simulations count them; nothing else may depend on their names."""
        self.snapshots_installed = 0
        self.times_gone_back = 0
        """How often this peer has found, since it started, that its disk is an old copy."""
        self._start_timers(now, restarted=initial.boot > 1 or hard.mode is VotingMode.RECOVERING)
        if self.term != hard.term:
            self.durability.hard_changed()

    def _start_timers(self, now: float, *, restarted: bool) -> None:
        self.quiet_until = now + self.config.election_max_s if restarted else now
        # A new group has no leader that could still be alive, so nobody has to wait `election_min_s` for it.
        self.election_deadline: float = self.quiet_until + self._timeout() - self.config.election_min_s
        if self.membership.peers == (self.me,):
            self.quiet_until = self.election_deadline = now  # nobody else to wait for

    def at(self, now: float) -> None:
        """Advance the core's clock to `now`. While a save is under way, the node calls at least every `election_min_s`
        (see `RaftCore.deadline`). A gap of twice that means that this process did not run. Then its disk did not work
        either, so the gap does not count as time of the save."""
        gap = now - self.now
        self.doubt.advance(self.now, now)
        if gap > self.config.heartbeat_s:
            since = self.durability.in_flight_since
            if since is not None and gap > 2 * self.config.election_min_s:
                self.durability.in_flight_since = since + gap
            self._note_pause(now)
        self.now = now

    def _note_pause(self, now: float) -> None:
        """Begin to doubt the time if this peer's timer is so late that another peer may have timed out. A leader also
        adds a journal line."""
        if (late_s := now - self.call_due) > self.config.election_min_s - self.config.heartbeat_s:
            self.doubt.woke(now - self.now, now)
            if isinstance(self.role, Leader):
                self.note(f"{PAUSED_LINE_PREFIX}{round(1000 * late_s)}")

    @property
    def call_due(self) -> float:
        """The time by which the node calls this core again, even if no message comes (see `RaftCore.deadline`)."""
        if isinstance(self.role, Leader):
            return max(self.role.next_heartbeat, self.now)
        # A candidate asks again much sooner than its election times out.
        timeout = self.election_deadline if isinstance(self.role, Follower) else self.now
        return max(timeout, self.now + self.config.election_min_s)

    # --- facts ---------------------------------------------------------------------------------------------------

    @property
    def sendable_after(self) -> int:
        """The index after which the log can still be sent, from memory or from the disk."""
        return min(self.log.base.index, self.first_stored if self.first_stored > 1 else 0)

    @property
    def membership(self) -> Membership:
        return self.log.membership

    @property
    def committed_membership(self) -> Membership:
        """The membership at the commit index. A later one in the log may still be truncated."""
        if self.commit >= self.log.membership_since:
            return self.log.membership
        return self.log.membership_at(max(self.commit, self.log.base.index))

    @property
    def committed_level(self) -> int:
        """The level at the commit index."""
        return self.committed_membership.level

    def hard(self, commit: int) -> HardState:
        """Return the hard state to save, with this commit index."""
        ends = self.durability.log_end
        return HardState(self.term, self.vote, commit, self.mode, self.recover_to, self.highest, ends)

    @property
    def went_back(self) -> bool:
        """Whether this peer went back in time, and waits for a leader to release it (`shardkv.raftlog.rollback`)."""
        return self.mode is VotingMode.RECOVERING and self.recover_to == ZERO_LOG_ID

    @property
    def may_vote(self) -> bool:
        """Whether this peer is in the mode `VOTER`, its disk works, and it is installing no snapshot. Its own
        membership does not count: it may be a voter, and not know it yet."""
        return self.mode is VotingMode.VOTER and not self.stalled and not self.slow and self.installing is None

    @property
    def superseded(self) -> bool:
        """Whether this peer's own log names a later disk for it. It must then not campaign (rule 3 of
        `shardkv.raftlog.incarnations`)."""
        return self.incarnation is not None and (self.log.membership.incarnation_of(self.me) or 0) > self.incarnation

    @property
    def electable(self) -> bool:
        """Whether this peer may vote and campaign."""
        return self.may_vote and self.me in self.log.membership.voting and not self.superseded

    @property
    def may_lead(self) -> bool:
        """Whether this peer is electable, and has a state."""
        return self.electable and not self.needs_snapshot

    @property
    def may_campaign(self) -> bool:
        """Whether this peer is electable, and no save is under way: a new term could not be saved now. A peer without a
        state may campaign too, because it may be the only one that has the end of the log (see
        `leadership.hand_over_if_state_lost`)."""
        return self.electable and self.durability.in_flight is None

    @property
    def role_name(self) -> RaftRole:
        match self.role:
            case Leader():
                return RaftRole.LEADER
            case Candidate(pre=pre):
                return RaftRole.PRE_CANDIDATE if pre else RaftRole.CANDIDATE
            case Follower():
                return RaftRole.FOLLOWER

    @property
    def leader(self) -> PeerId | None:
        match self.role:
            case Leader():
                return self.me
            case Follower(leader=leader):
                return leader
            case Candidate():
                return None

    def peers(self) -> list[PeerId]:
        """Return all other members, sorted."""
        return sorted(p for p in self.membership.peers if p != self.me)

    def mark(self, name: str) -> None:
        """Count one occurrence of the rare case `name` in `marks`, for simulations."""
        self.marks[name] = self.marks.get(name, 0) + 1

    @property
    def has_effects(self) -> bool:
        """Whether there is something for `take_effects`, apart from a save and committed entries."""
        return bool(
            self.outbox
            or self.reads_done
            or self.events
            or self.snapshots
            or self.snapshot_wanted
            or self.entries_wanted
            or self.truncated is not None
        )

    # --- changes -------------------------------------------------------------------------------------------------

    def send(self, to: PeerId, message: Message) -> None:
        """Queue `message` for the peer `to` without waiting for a save. Use this for a request, a refusal, or a reply
        that promises nothing new."""
        self.outbox.append(Envelope(self.me, to, message))

    def promise(self, to: PeerId, message: Message, index: int = 0) -> None:
        """Queue `message` for the peer `to`, to be sent once the current hard state and the log up to `index` are
        durable (rule 2 of `core`)."""
        self.durability.hold(self.term, index, Envelope(self.me, to, message))

    def note(self, name: str, peer: PeerId | None = None) -> None:
        """Add a line to the journal."""
        self.events.append(JournalEvent(name, self.term, peer))

    def _timeout(self) -> float:
        """Draw an election timeout. After two terms without a leader, the range doubles with each further term. With
        a slow disk a vote can take longer than a timeout, and then each election would interrupt the one before."""
        shortest, longest = self.config.election_min_s, self.config.election_max_s
        backoff = min(2 ** max(self.terms_without_leader - 1, 0), MAX_ELECTION_BACKOFF_FACTOR)
        drawn = self.rng.uniform(shortest, shortest + (longest - shortest) * backoff)
        return drawn * STATELESS_ELECTION_DELAY_FACTOR if self.needs_snapshot else drawn

    def reset_election_timer(self, now: float) -> None:
        """Draw a new timeout from now on. A restarted peer does not campaign before its quiet time is over."""
        self.election_deadline = max(now, self.quiet_until - self.config.election_min_s) + self._timeout()

    def set_term(self, term: int) -> None:
        """Enter a greater term, without a vote in it."""
        assert term > self.term, f"the term falls: {self.term} -> {term}"
        self.term = term
        self.vote = None
        self.terms_without_leader += 1
        self.loss.turn_at = INFINITY
        self.durability.hard_changed()

    def follow(self, leader: PeerId | None, now: float) -> None:
        """Become or stay a follower in this term. A leader that steps down refuses its waiting reads."""
        role = self.role
        if isinstance(role, Leader):
            self.fail_reads(role)
        if not isinstance(role, Follower) or role.leader != leader:
            if leader is not None or not isinstance(role, Follower):
                self.note("follow", leader)
            if leader is not None:
                self.last_leader = (self.term, leader)
            self.role = Follower(leader)
        if not isinstance(role, Follower):
            self.reset_election_timer(now)

    def enter_term(self, term: int, now: float) -> None:
        """Enter a greater term as a follower, whatever the role was (section 5.1)."""
        self.set_term(term)
        self.follow(None, now)
        self.role = Follower()

    def fail_reads(self, leader: Leader) -> None:
        """Answer all waiting reads with "not the leader"."""
        for read_round in (*leader.confirmed, *leader.rounds):
            self.reads_done.extend(ReadDone(token, False) for token in read_round.tokens)
        self.reads_done.extend(ReadDone(token, False) for token in leader.queued)
        leader.confirmed.clear()
        leader.rounds.clear()
        leader.queued.clear()

    def truncate(self, first: int) -> None:
        """Remove entries that conflict with the leader's. They are never committed ones."""
        assert first > self.commit, f"truncation at {first}, at or below commit {self.commit}"
        self.note(DROPPED_ENTRIES_LINE.format(first, self.log.last.index))
        self.log.truncate(first)
        self.durability.truncated(first)
        self.truncated = first if self.truncated is None else min(self.truncated, first)
        self.mark("truncate")

    def raise_commit(self, index: int) -> None:
        """Raise the commit index to `index`, unless it is higher already. The log must reach that far."""
        assert index <= self.log.last.index, f"commit {index} past the last entry {self.log.last}"
        self.commit = max(self.commit, index)

    def stable_id(self) -> LogId:
        """Return the last durable position."""
        return self.log.id_at(self.durability.stable) if self.durability.stable else ZERO_LOG_ID
