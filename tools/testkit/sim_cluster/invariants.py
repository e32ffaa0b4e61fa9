"""Check each step of each simulated peer.

After each call of a Raft core, its state, the change, and its agreement with the other peers of the group are
checked. Whenever a peer promises something in a message, the promise must already be on its simulated disk.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from random import Random
from typing import Any

from shardkv.raftlog.codec import loads, unpack_entry, unpack_hard_state, unpack_log_id
from shardkv.raftlog.config import RaftConfig
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.invariants import (
    NO_BYTE_LIMIT,
    GroupHistoryChecker,
    InvariantBroken,
    capture_core,
    check_core,
    check_effects,
    check_transition,
)
from shardkv.raftlog.leadership import ProposalRefusal
from shardkv.raftlog.messages import (
    AppendEntries,
    AppendReply,
    Envelope,
    HeartbeatReply,
    Message,
    RequestVote,
    SnapshotReply,
    VoteReply,
)
from shardkv.raftlog.state import NO_EFFECTS, Effects, Follower, Leader
from shardkv.raftlog.storage import CorruptLog, index_key, read_entries, read_log_base
from shardkv.raftlog.types import HardState, InitialState, LogId, Membership, PeerId, VotingMode
from shardkv.store.engine import CorruptRecord
from shardkv.store.memory_engine import MemoryDisk, MemoryEngine
from shardkv.store.records import verify_and_unwrap_record
from shardkv.tools.testkit.sim_cluster.election_causes import ElectionCauseChecker


class InvariantMonitor:
    """The checker of Raft's invariants for all cores of a world.

    `steps` counts the calls of cores, and `marks` the rare events in them. With `invariants=False` it counts, but
    checks nothing.
    """

    def __init__(self, *, invariants: bool = True) -> None:
        self.invariants = invariants
        self.groups: dict[int, GroupHistoryChecker] = {}
        self.cores: list[tuple[int, MonitoredCore]] = []
        self.latest: dict[tuple[int, PeerId], MonitoredCore] = {}
        """The current or most recent core of each peer, by (gid, peer)."""
        self.promised: dict[tuple[int, PeerId], int] = {}
        """For each (gid, peer), the latest term in which the peer voted or acknowledged entries. A restart must not
        take it back to an earlier term."""
        self.lost: set[tuple[int, int]] = set()
        """The (gid, term) pairs in which some peer has declared the leader dead."""
        self.steps = 0
        self.on_role: Callable[[int, PeerId, str, int], None] | None = None
        """Called with (group, peer, role, term) when a role or a term changes."""

    def core_factory(
        self, gid: int, disk: MemoryDisk, clock: Callable[[], float]
    ) -> Callable[[PeerId, RaftConfig, InitialState, Random, float], RaftCore]:
        """Return a function that creates monitored Raft cores for one peer of group `gid`. `disk` is the peer's log,
        and `clock` the clock of its node."""
        witness = self.groups.setdefault(gid, GroupHistoryChecker())

        def make(me: PeerId, config: RaftConfig, initial: InitialState, rng: Random, now: float) -> RaftCore:
            core = MonitoredCore(self, gid, witness, disk, clock, me, config, initial, rng, now)
            self.cores.append((gid, core))
            self.latest[gid, me] = core
            return core

        return make

    @property
    def marks(self) -> dict[str, int]:
        """How often each rare event happened."""
        found: dict[str, int] = {}
        for _, core in self.cores:
            for name, count in core.state.marks.items():
                found[name] = found.get(name, 0) + count
        return found

    def forget(self, gid: int, peer: PeerId) -> None:
        """Forget the promises of `peer`, which has lost its disk and is replaced by an empty one. What its group has
        committed must still hold."""
        self.promised.pop((gid, peer), None)
        self.note_disk_emptied(gid, peer)

    def note_disk_rollback(self, gid: int, peer: PeerId, acknowledged: LogId) -> None:
        """Record that the disk of `peer` was rolled back to an old copy, so that the peer has forgotten its promises.
        The peer may detect the rollback until `mark_caught_up` is called."""
        self.forget(gid, peer)
        self.groups[gid].put_back[peer] = acknowledged

    def mark_caught_up(self, gid: int, peer: PeerId) -> None:
        """Record that `peer`, whose disk was rolled back, has caught up again."""
        del self.groups[gid].put_back[peer]

    def note_disk_emptied(self, gid: int, peer: PeerId) -> None:
        """Record that the disk of `peer` was emptied. Unlike `forget`, this keeps holding the peer to its earlier
        promises."""
        if gid in self.groups:
            self.groups[gid].forget(peer)

    def check_log_repairs(self, host: str, log: MemoryDisk, repairs: Sequence[str]) -> None:
        """Check that the start of `host` has made `repairs` only in a `log` that was corrupted on purpose. No crash may
        damage a log, and the repair would hide the bug that did."""
        if self.invariants and repairs and not log.was_corrupted:
            raise InvariantBroken(f"{host} has repaired a log that nobody has corrupted: {repairs[0]}")

    def check_logs(self, gid: int, cores: list[RaftCore]) -> None:
        """Compare the whole logs of all running peers of a group, with each other and with their disks."""
        if self.invariants:
            self.groups[gid].check_logs(cores)
            for core in cores:
                if isinstance(core, MonitoredCore):
                    core.check_log_on_disk()


# The same few records are read again and again, so each is decoded only once.


@lru_cache(maxsize=256)
def _decode_hard_state(record: bytes) -> HardState:
    return unpack_hard_state(loads(verify_and_unwrap_record("meta", b"hard", record)))


@lru_cache(maxsize=256)
def _decode_log_base(record: bytes) -> LogId:
    return unpack_log_id(loads(verify_and_unwrap_record("meta", b"base", record))[0])


@lru_cache(maxsize=256)
def _decode_entry_term(key: bytes, record: bytes) -> int:
    """Return the term of the log entry that is stored as `record` under `key`."""
    return unpack_entry(loads(verify_and_unwrap_record("entries", key, record))).term


def _acknowledged_index(message: Message) -> int:
    """Return the index up to which `message` says that its sender has the log on disk, or 0."""
    match message:
        case AppendReply(match=int(index)) | HeartbeatReply(match=index):
            return index
        case SnapshotReply(snapshot=(_, at), installed=True):
            return at.index
        case _:
            return 0


class MonitoredCore(RaftCore):
    """A Raft core whose invariants are checked after each call."""

    def __init__(
        self,
        watch: InvariantMonitor,
        gid: int,
        witness: GroupHistoryChecker,
        disk: MemoryDisk,
        clock: Callable[[], float],
        me: PeerId,
        config: RaftConfig,
        initial: InitialState,
        rng: Random,
        now: float,
    ) -> None:
        super().__init__(me, config, initial, rng, now)
        self._watch = watch
        self._gid = gid
        self._reported_role: tuple[str, int] = ("", 0)
        self._last_led_term = 0
        self._acknowledged: dict[tuple[int, PeerId], int] = {}
        """For each (term, follower), the highest index that a message to this core has acknowledged."""
        self._witness = witness
        self._disk = disk
        self._clock = clock
        self._before = capture_core(self)
        self._causes = ElectionCauseChecker(self.state)
        promised = watch.promised.get((gid, me), 0)
        if watch.invariants and initial.hard.mode is not VotingMode.FORMING and initial.hard.term < promised:
            raise InvariantBroken(f"peer {me} starts in term {initial.hard.term}, and has promised in term {promised}")

    def _check_step(self) -> None:
        self._watch.steps += 1
        if (
            self._watch.on_role is not None
            and (now := (self.state.role_name.name.lower(), self.state.term)) != self._reported_role
        ):
            self._reported_role = now
            self._watch.on_role(self._gid, self.state.me, *now)
        if self._watch.invariants:
            check_core(self)
            if self.state.commit > self._before.commit.index and isinstance(self.state.role, Leader):
                self._check_matches(self.state.role)
            self._before = check_transition(self._before, self)
            self._witness.observe(self)
            self._check_lease()
            if isinstance(self.state.role, Leader) and self._last_led_term < self.state.term:
                self._last_led_term = self.state.term
                self._check_leases_of_others()

    def _check_matches(self, leader: Leader) -> None:
        """Check that each follower has acknowledged what the leader counts for it. `check_transition` judges a commit
        by those counts, from which the leader has computed it."""
        for peer, progress in leader.progress.items():
            if progress.match > (acknowledged := self._acknowledged.get((self.state.term, peer), 0)):
                raise InvariantBroken(
                    f"peer {self.state.me} (term {self.state.term}) counts entry {progress.match} as durable at "
                    f"peer {peer}, which has acknowledged only entry {acknowledged}"
                )

    # --- calls that change it --------------------------------------------------------------------------------------

    def on_time(self, now: float) -> None:
        """See `RaftCore.on_time`."""
        old_events = len(self.state.events)
        super().on_time(now)
        self._check_step()
        if self._watch.invariants:
            self._causes.check(old_events)

    def step(self, envelope: Envelope, now: float) -> None:
        """See `RaftCore.step`."""
        old_events = len(self.state.events)
        old_term = self.state.term
        if index := _acknowledged_index(envelope.message):
            key = envelope.message.term, envelope.sender
            self._acknowledged[key] = max(index, self._acknowledged.get(key, 0))
        super().step(envelope, now)
        self._check_step()
        if self._watch.invariants:
            self._causes.check(old_events, envelope)
            if self.state.term > old_term:
                self._check_new_term(envelope.message)

    def _check_new_term(self, cause: Message) -> None:
        """Check, after the message `cause` has raised the term, that a follower would not acknowledge entries that it
        has matched only against an earlier leader's log."""
        role = self.state.role
        compared = cause.prev.index + len(cause.entries) if isinstance(cause, AppendEntries) else 0
        if isinstance(role, Follower) and role.match > compared:
            raise InvariantBroken(
                f"peer {self.state.me} would confirm entry {role.match} to the leader of term {self.state.term}, "
                "but has not compared it with that leader's log"
            )

    def unreachable(self, peer: PeerId, now: float) -> None:
        """See `RaftCore.unreachable`."""
        super().unreachable(peer, now)
        self._causes.unreachable(peer)
        if self.state.loss.lost and self.state.loss.without_lease is not None:
            self._watch.lost.add((self._gid, self.state.loss.without_lease[0]))
        self._check_step()

    def propose_many(self, items: Any, now: float) -> list[LogId | ProposalRefusal]:
        """See `RaftCore.propose_many`."""
        outcomes = super().propose_many(items, now)
        self._check_step()
        return outcomes

    def read(self, token: Any, now: float) -> None:
        """See `RaftCore.read`."""
        super().read(token, now)
        self._check_step()

    def transfer(self, to: PeerId, now: float) -> bool:
        """See `RaftCore.transfer`."""
        taken = super().transfer(to, now)
        self._check_step()
        return taken

    def formed(self, now: float) -> None:
        """See `RaftCore.formed`."""
        if self._watch.invariants and (self._gid, self.state.me) in self._watch.promised:
            raise InvariantBroken(
                f"peer {self.state.me} becomes a voter as a new one, and another disk in its place was one"
            )
        super().formed(now)
        self._check_step()

    def saved(self, ticket: int, now: float) -> None:
        """See `RaftCore.saved`."""
        save = self.state.durability.in_flight
        if self._watch.invariants and save is not None and save.first is not None:
            self._check_saved(save.first + len(save.entries) - 1)
        super().saved(ticket, now)
        self._check_step()
        if self._watch.invariants:
            self._causes.check(len(self.state.events))  # its own vote may have made it the leader

    def applied(self, index: int) -> None:
        """See `RaftCore.applied`."""
        super().applied(index)
        self._check_step()

    def compacted(self, to: LogId, first_stored: int | None = None) -> None:
        """See `RaftCore.compacted`."""
        super().compacted(to, first_stored)
        self._check_step()

    def installed(self, at: LogId, membership: Membership) -> None:
        """See `RaftCore.installed`."""
        super().installed(at, membership)
        self._check_step()
        if self._watch.invariants:
            self.check_log_on_disk()

    def drop_state(self) -> bool:
        """See `RaftCore.drop_state_for_snapshot_space`. Raise `InvariantBroken` if the peer has all committed entries,
        because its group may depend on them."""
        state, committed = self.state, self._witness.committed
        if self._watch.invariants and committed and not state.needs_snapshot:
            last = committed[max(committed)]
            if state.log.term_at(last.index) == last.term:
                raise InvariantBroken(f"peer {state.me} deletes its state, though it has all committed entries")
        return super().drop_state()

    def take_effects(self) -> Effects:
        """See `RaftCore.take_effects`. All promises in the messages are checked. If there are no effects, nothing has
        changed, and the check after the next call is enough."""
        effects = super().take_effects()
        if effects is NO_EFFECTS:
            return effects
        if self._watch.invariants:
            check_effects(self, effects)
            for envelope in effects.send:
                self._check_promise(envelope)
        self._check_step()
        return effects

    def _lease_left_s(self) -> float:
        """Return how many seconds of this leader's lease remain; 0 or less means none.

        A leader that does not use lease reads is checked as if it did, unless a peer has declared it dead in this term:
        nothing else may shorten its followers' election timeouts.
        """
        if not self.state.uses_lease and (self._gid, self.state.term) in self._watch.lost:
            return 0.0
        config, left_s = self.state.config, self.lease_until() - self._clock()
        if self.state.uses_lease:
            return left_s
        # Its followers may have shorter timeouts than its own, or may have had them before a restart.
        group = [one.state.config.election_min_s for gid, one in self._watch.cores if gid == self._gid]
        return left_s - (config.election_min_s - min(group, default=config.election_min_s)) * (1 - config.clock_drift)

    def _check_lease(self) -> None:
        """Check the rules for a leader that holds a lease: no later term has a leader, it has not asked another peer to
        take over, and it has applied everything that earlier leaders acknowledged."""
        state, role = self.state, self.state.role
        if not isinstance(role, Leader):
            return
        latest = self._witness.latest
        wrong = f"term {latest} has a leader" if latest > state.term else ""
        if role.transfer_sent:
            wrong = "it has asked another peer to lead"
        if state.applied < role.term_start:
            wrong = f"it has applied {state.applied}, and its term starts at {role.term_start}"
        if wrong and self._lease_left_s() > 0:
            raise InvariantBroken(f"peer {state.me} (term {state.term}) has a lease, but {wrong}")

    def _check_leases_of_others(self) -> None:
        """Check, when this peer is elected, that no earlier leader still has a lease by its own clock. That includes a
        dead leader, because the voters could not know that it was dead."""
        for (gid, peer), other in self._watch.latest.items():
            left_s = other._lease_left_s()
            if gid == self._gid and other.state.term < self.state.term and left_s > 0:
                elected = f"peer {self.state.me} is elected in term {self.state.term}"
                raise InvariantBroken(
                    f"{elected} while peer {peer} (term {other.state.term}) has a lease for {left_s:g} s"
                )

    # --- promises against the disk ---------------------------------------------------------------------------------

    def _check_promise(self, envelope: Envelope) -> None:
        """Check that the vote or acknowledgement in the outgoing `envelope` is already on disk, so that it would
        survive a power cut at this moment."""
        message, term = envelope.message, self.state.term
        if message.term != term:
            return
        match message:
            case RequestVote(pre=False):
                self._record_promised_term()
                hard = self._stored_hard_state()
                self._require(hard.term == term and hard.vote == self.state.me, message)
            case VoteReply(granted=True, pre=False):
                self._record_promised_term()
                hard = self._stored_hard_state()
                self._require(hard.term == term and hard.vote == envelope.to, message)
            case _:
                if index := _acknowledged_index(message):
                    self._check_durable(index, message)

    def _check_saved(self, end: int) -> None:
        """Check that the disk has no log entry beyond index `end`, where the save that just finished ends."""
        entries = self._disk.tables["entries"]
        if not entries.keys:
            return
        last = entries.keys[-1]
        _decode_entry_term(last, entries.records[last])  # ends the peer here if the entry is damaged
        if (left := int.from_bytes(last, "big")) > end:
            raise InvariantBroken(f"peer {self.state.me}: entry {left} is on the disk behind a save up to {end}")

    def _check_durable(self, index: int, message: Message) -> None:
        """Check that the current term and the entry at `index` are on disk as the core has them, since `message`
        acknowledges them.

        Earlier entries were checked when they were acknowledged, and `check_transition` makes sure that they stay.
        """
        self._record_promised_term()
        self._require(self._stored_hard_state().term >= self.state.term, message)
        log = self.state.log
        if index <= log.base.index:
            return
        if index <= _decode_log_base(self._disk.tables["meta"].records[b"base"]).index:
            return
        key = index_key(index)
        record = self._disk.tables["entries"].records.get(key)
        self._require(record is not None and _decode_entry_term(key, record) == log.term_at(index), message)

    def check_log_on_disk(self) -> None:
        """Check that all entries that the core counts as durable are on disk."""
        log, stable = self.state.log, self.state.durability.stable
        if self.state.installing is not None:
            return  # the disk is already ahead of the core
        try:
            with MemoryEngine(self._disk).read() as txn:
                base, _ = read_log_base(txn)
                first = max(base.index, log.base.index) + 1
                found = {entry.id for entry in read_entries(txn, first, stable)}
        except CorruptRecord:
            return  # a record was damaged on purpose: the peer that reads it will notice
        except CorruptLog as wrong:
            raise InvariantBroken(f"peer {self.state.me}: {wrong}") from wrong
        wanted = [entry.id for entry in log.slice(first, stable, NO_BYTE_LIMIT)]
        for at in wanted:
            if at not in found:
                raise InvariantBroken(f"peer {self.state.me} counts {at} as durable, its disk has no such entry")

    def _record_promised_term(self) -> None:
        if self.state.mode is not VotingMode.FORMING:  # a bootstrapping peer marks its messages as not binding
            self._watch.promised[self._gid, self.state.me] = self.state.term

    def _stored_hard_state(self) -> HardState:
        return _decode_hard_state(self._disk.tables["meta"].records[b"hard"])

    def _require(self, holds: bool, message: Message) -> None:
        if not holds:
            state = self.state
            raise InvariantBroken(
                f"peer {state.me} (term {state.term}) sent {message}, which its disk does not bear out"
            )
