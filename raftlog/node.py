"""The node, which runs one peer: the only place where clock, disk and network meet the Raft core.

Input is queued and processed in *turns*. A turn is synchronous: it gives the core the messages that have come, proposes
what clients have submitted as few entries, starts a heartbeat round for new reads, and lets time pass. Then it carries
out the core's effects until there are none.

`Node` runs the turns, and a `TimedEvent` wakes it. It holds an object for each side job: `shardkv.raftlog.reads`
answers the reads, `shardkv.raftlog.node_time` keeps the group's time, `shardkv.raftlog.node_snapshots` handles
snapshots, `shardkv.raftlog.rsm` applies entries, and `shardkv.raftlog.maintenance` compacts the log.

**The rule of this module**: a turn never waits, except for a commit that a fast disk does at once (`_carry_out_all`).
Time passes only when all waiting messages are processed. Otherwise a pause of this process would look like a silent
leader.

A leader applies and replies before it commits new entries, because clients wait for that. A follower commits first,
because the leader waits for its acknowledgement. While small entries follow each other, it applies several at once
(`FOLLOWER_APPLY_BATCH_BYTES`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import trio

from shardkv.raftlog import features
from shardkv.raftlog.backlog import ApplyBacklog
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.group_clock import STORE_TIME_ALWAYS, STORE_TIME_WITH_OTHER_COMMIT
from shardkv.raftlog.integrity import NodeStateHashChecker
from shardkv.raftlog.leadership import ProposalRefusal
from shardkv.raftlog.limits import NodeLimits
from shardkv.raftlog.machine import (
    Caller,
    NotLeader,
    NotTaken,
    Operation,
    OperationOutcome,
    Unknown,
    encode_operations,
)
from shardkv.raftlog.maintenance import Maintenance
from shardkv.raftlog.messages import (
    AppendEntries,
    Envelope,
    Message,
    SnapshotChunk,
    StateHash,
    TransferNow,
)
from shardkv.raftlog.net.base import Transport
from shardkv.raftlog.node_journal import NodeJournal
from shardkv.raftlog.node_snapshots import NodeSnapshots
from shardkv.raftlog.node_time import NodeTime
from shardkv.raftlog.observer import Observer
from shardkv.raftlog.reads import NodeReads
from shardkv.raftlog.rollback import FORKED_JOURNAL_LINE
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.state import NO_EFFECTS, Effects, EntriesWanted, JournalEvent, Leader, Save
from shardkv.raftlog.storage import (
    CorruptLog,
    JournalRecord,
    UnknownLevel,
    check_level,
    read_entry_batch,
    write_group_and_wall_time,
    write_journal,
    write_save,
)
from shardkv.raftlog.submissions import SubmittedOperation, split_into_entry_batches, submitted_size
from shardkv.raftlog.timed_event import TimedEvent
from shardkv.raftlog.types import (
    HIGHEST_LEVEL,
    ZERO_LOG_ID,
    LogId,
    Membership,
    PeerId,
    Proposal,
    RaftRole,
    ReplacementRefused,
    Shortage,
    VotingMode,
)
from shardkv.store.engine import CorruptRecord, ReadTxn, StoreError, Writer, WriteTxn
from shardkv.store.failpoints import UNNAMED_WRITE_STEP, durable_step_failpoints


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A node's role, term and log positions at one moment. A position is an index, unless its type is `LogId`."""

    role: RaftRole
    mode: VotingMode
    recover_to: LogId | None
    needs_snapshot: bool
    term: int
    vote: PeerId | None
    leader: PeerId | None
    commit: int
    applied: LogId
    flushed: LogId
    last: LogId
    stable: int
    base: LogId
    log_from: int
    """The oldest index that this peer can still send. It may be below `base`, because compacted entries stay on disk
    while another peer needs them."""
    snapshots: int
    """How many snapshots the peer has installed since its start."""
    membership: Membership
    log_bytes: int
    pending_bytes: int
    boot: int


MIN_BACKLOG_TO_DEDUPLICATE_RETRIES = 16
"""While at least this many proposed entries wait to be applied, a leader checks whether a new operation is a client's
retry of a waiting one. A group that keeps up saves that work."""

SLOW_STATE_HANDOVER_PAUSE_S = 60.0
"""A leader that has handed over because writing its state/ is slow does not do so again for this many seconds."""

FOLLOWER_APPLY_BATCH_BYTES, FOLLOWER_APPLY_DELAY_S = 8 << 10, 0.1
"""A follower that has just saved entries delays applying committed ones, until they have `FOLLOWER_APPLY_BATCH_BYTES`
bytes or `FOLLOWER_APPLY_DELAY_S` seconds have passed. No client waits for them, and an entry that is applied alone,
with the processor's caches cold, takes several times as long."""


SAVE_STEP = durable_step_failpoints("save", "term, vote and entries")
FINAL_JOURNAL_WRITE_STEP = durable_step_failpoints("last", "the last lines of a stopping peer's journal")


class StorageStalled(StoreError):
    """The error that ends a peer whose save has taken longer than `storage_stall_s`."""

    WORDS = "a save took longer than"
    """The beginning of the error's text. `shardkv chaos` looks for it in the last output of a peer that has exited."""


def _check_levels(message: Message) -> None:
    """Raise `UnknownLevel` if the message brings an entry or a snapshot of an unknown level, which must not be
    stored."""
    if type(message) is AppendEntries:
        for entry in message.entries:
            check_level(entry)
    elif type(message) is SnapshotChunk and message.membership.level > HIGHEST_LEVEL:
        raise UnknownLevel("the leader's snapshot", message.membership.level)


class Node:
    """One running peer. It gives the core its input, and carries out the effects on log, state machine and network.

    `clock` is any monotonic clock in seconds that also counts suspended time. `wall_ms` is the wall time, which may be
    wrong. `fatal(exception)` is called if the peer must exit. It may end the process. If it returns, it may be called
    again.
    """

    _gather_bytes = FOLLOWER_APPLY_BATCH_BYTES
    _gather_until: float | None = None
    """Until when a follower delays applying its committed entries (see `FOLLOWER_APPLY_BATCH_BYTES`). None if it delays
    nothing."""
    _has_saved = False
    """Whether the current turn has begun a save."""
    _last_save_s = 0.0
    """How long the last save took."""
    _last_slow_handover = (0, float("-inf"), 0)
    """The term, the time and the chosen peer of the last attempt to hand over because of a slow state/."""
    is_writing_journal_alone = False
    """Whether the running commit of log/ only records that this peer has no leader, or has one again."""
    on_fork: Callable[[str], Any] | None = None
    """Called with a description when this peer first sees that its group contradicts its own history, so that writes
    may be lost (`CoreState.forked`)."""

    def __init__(
        self,
        core: RaftCore,
        rsm: Rsm,
        log: Writer,
        transport: Transport,
        *,
        incarnation: int,
        clock: Callable[[], float],
        wall_ms: Callable[[], int],
        fatal: Callable[[Exception], Any],
        limits: NodeLimits | None = None,
        lease_reads: bool = False,
        trouble: Callable[[str], Any] = lambda text: None,
        compare: bool = True,
    ) -> None:
        self.core = core
        self.comparison = NodeStateHashChecker(self)
        rsm.on_state_hash = self.comparison.broadcast_hash if compare else None
        self.rsm = rsm
        self.log = log
        self.transport = transport
        transport.on_broken = lambda peer: self._end_idle()
        transport.on_unreachable, transport.on_moving = self._on_unreachable, self._on_partial_message
        self.incarnation = core.state.incarnation = incarnation
        self.clock = clock
        self.wall_ms = wall_ms
        self._journal = NodeJournal(core.state, wall_ms)
        self.time = NodeTime(self, self._journal, SAVE_STEP)
        self.time_ms, self.store_time = self.time.now_ms, self.time.store
        self.fatal = fatal
        self.limits = limits or NodeLimits()
        core.state.uses_lease = lease_reads
        self.trouble = trouble
        self._observer: Observer | None = None
        self._inbox: deque[Envelope] = deque()
        self._submitted: list[SubmittedOperation] = []
        self._submitted_bytes = 0
        self._backlog = ApplyBacklog(self)
        self._reads = NodeReads(self)
        self._entries_wanted: deque[EntriesWanted] = deque()
        self.snapshots = NodeSnapshots(self)
        self.maintenance = Maintenance(self)
        self._alarm = TimedEvent()
        self._ring: Callable[[], Any] = self._alarm.ring
        self._in_turn = False
        """Whether a turn is running or about to begin, so that the node need not be woken."""
        self.failure: Exception | None = None
        """The exception that a turn has raised. After one, no turn follows, and nothing is written to state/."""
        self._stopping = False
        self._nursery: trio.Nursery | None = None
        self._role: tuple[int, PeerId | None] = (0, None)
        self._role_changed = trio.Event()

    # --- what others see -----------------------------------------------------------------------------------------

    @property
    def view(self) -> ReadTxn:
        """A read-only view of this peer's state, which may lag behind the leader's. Valid until the next `await`."""
        return self.rsm.view

    @property
    def lease_reads(self) -> bool:
        """Whether this peer answers reads by its lease when it leads. It cannot change, because followers rely on
        it."""
        return self.core.state.uses_lease

    def observe(self, observer: Observer) -> None:
        """Tell `observer` of each promise and write from now on."""
        self._observer = self.maintenance.observer = self.snapshots.receiver.observer = observer

    def is_leader(self) -> bool:
        """Return whether this peer believes that it is the leader. A newer leader may exist without its knowledge."""
        return isinstance(self.core.state.role, Leader)

    def leader(self) -> PeerId | None:
        """Return the peer that this one believes to lead, or None.

        The caller evidently needs a leader, so the call also makes an idle group check that it still has one.
        """
        self._end_idle()
        return self.core.state.leader

    def _end_idle(self) -> None:
        """Make an idle group check now that it still has a leader."""
        if self.core.end_idle(self.clock()):
            self._ring()

    def _on_unreachable(self, peer: PeerId) -> None:
        """Tell the journal and the core that the connection to `peer` broke, and that a new dial has failed."""
        now = self.clock()
        self._journal.unreachable(peer, now)
        self.core.unreachable(peer, now)
        self._ring()

    def _on_partial_message(self, peer: PeerId) -> None:
        """Tell the core that a part of a long message to or from `peer` has arrived, so that no timeout runs out while
        heartbeats wait behind that message."""
        self.core.on_partial_message(peer, self.clock())

    async def role_change(self) -> None:
        """Wait until this peer's role, its term or its leader changes. To miss no change, read them first, with no
        `await` before this call."""
        await self._role_changed.wait()

    def _notify_role_change(self) -> None:
        state = self.core.state
        role = (state.term, state.leader)
        if role != self._role:
            self._role = role
            self._journal.observe_leader(state.leader, self.clock())
            self._role_changed.set()
            self._role_changed = trio.Event()

    def deliver(self, envelopes: Sequence[Envelope]) -> None:
        """Queue messages from the network for the next turn of the loop. Messages from removed peers are dropped. New
        entries are also dropped while too many wait to be applied; the leader sends them again."""
        membership = self.core.state.committed_membership
        for envelope in envelopes:
            if not membership.has_removed(envelope.sender):
                if type(envelope.message) is StateHash:
                    self.comparison.compare(envelope.sender, envelope.message.at, envelope.message.state_hash)
                elif type(envelope.message) is TransferNow and self.log.missing_bytes():
                    pass  # its new term would depose a leader that can still serve gets, and it might not save its vote
                elif type(envelope.message) is not AppendEntries or self._apply_keeps_up():
                    self._inbox.append(envelope)
        self.wake()

    def _apply_keeps_up(self) -> bool:
        """Return whether this peer applies entries fast enough to accept new ones. Entries that it delays on purpose,
        to apply several at once, do not count against it, even if a pause of this process has made them old."""
        return self._gather_until is not None or not self._backlog.is_long()

    @property
    def no_space(self) -> bool:
        """Whether this peer is short of space. The code that watches the disk sets it."""
        return self.core.state.no_space

    @no_space.setter
    def no_space(self, alarm: bool) -> None:
        """Record whether this peer is short of space, and wake the node."""
        self._end_idle()
        self.core.set_no_space(alarm)
        self._ring()

    def replace_member(self, peer: PeerId, incarnation: int) -> LogId | ReplacementRefused:
        """Propose that the voter `peer` continues with a new `incarnation`. Return the entry's position, or the
        refusal.

        Use `shardkv.raftlog.membership.admit_replacement`, which also waits for the commit.
        """
        outcome = self.core.replace_member(peer, incarnation, self.time_ms(), self.clock())
        self._ring()
        return outcome

    def change_members[T](self, change: Callable[[int, float], T]) -> T:
        """Run a function that changes the group's members, and return its result. `change` is a rule of
        `shardkv.raftlog.member_rules`, and gets the group's time in ms and the node's clock. Use
        `shardkv.raftlog.member_changes`, which also waits for the commit."""
        time_ms, now = self.time_ms(), self.clock()
        self.core.state.at(now)
        outcome = change(time_ms, now)
        self._ring()
        return outcome

    def propose_level(self, level: int) -> None:
        """Propose to raise the group's level.

        Nothing happens if that is not possible now, for example because this peer does not lead.
        `shardkv.raftlog.levels.GroupLevelControl` repeats this call and waits for the commit, so use that instead.
        """
        self.core.propose_level(level, self.time_ms(), self.clock())
        self._ring()

    def formed(self) -> None:
        """Let this new peer begin to vote, after all other members have confirmed that the group is new (see
        `shardkv.raftlog.membership`)."""
        self.core.formed(self.clock())
        self._ring()

    def save_again(self) -> None:
        """Write term and vote again, because a copy on disk is damaged."""
        self.core.save_again()
        self._ring()

    def submit(self, operation: Operation, done: Callable[[OperationOutcome], Any], idempotent: bool = False) -> None:
        """Queue an operation, to be proposed in the next turn. Never blocks.

        `done` is called exactly once with the outcome, perhaps before `submit` returns: for example if this peer does
        not lead, or its queue is full. Equal operations that belong to a client's session (`operation.client`), or that
        the caller marks as `idempotent`, may share one log entry, and then have the same outcome.
        """
        if not self.is_leader():
            done(NotLeader(self.leader()))
        elif self._stopping:
            done(NotTaken("the peer stops"))
        elif self.rsm.repeats.join(operation, done):
            return
        elif len(self._submitted) >= self.limits.queue_operations or self._submitted_bytes >= self.limits.queue_bytes:
            done(NotTaken(Shortage.BUSY))
        else:
            if len(self.rsm.waiters) >= MIN_BACKLOG_TO_DEDUPLICATE_RETRIES and (operation.client or idempotent):
                done = self.rsm.repeats.expect(operation, done)
            self._submitted.append((operation, done))
            self._submitted_bytes += submitted_size(operation)
            self.wake()

    def queue_own(self, operation: Operation, done: Callable[[OperationOutcome], Any]) -> None:
        """Queue an operation of the leader itself for the running turn, even if the queue is full. `done` gets the
        outcome."""
        self._submitted.append((operation, done))
        self._submitted_bytes += submitted_size(operation)

    def start(self, operation: Operation) -> LogId | None:
        """Propose an operation at once, without waiting for its outcome. Return its position in the log, or None if it
        was refused, for example because this peer does not lead."""
        proposal = Proposal(self._entry_data([operation]), self.time_ms())
        (outcome,) = self.core.propose_many([proposal], self.clock())
        self._ring()
        return None if isinstance(outcome, ProposalRefusal) else outcome

    def when_readable[T](
        self,
        read: Callable[[ReadTxn], T],
        done: Callable[[T | NotLeader | Unknown], Any],
        *,
        early: bool = False,
        anywhere: bool = False,
        caller: Caller | None = None,
    ) -> None:
        """Call `read(view)` on the state as soon as a linearizable read is possible, and then `done` with its result.
        If the read is not possible, call only `done`, with the reason.

        With `early`, `read` may run before a majority has confirmed this leader, and its result is kept until then.
        With `anywhere`, any peer reads its own state, which may be old. `caller` stands for the client that waits for
        the result; if that client no longer waits, both calls may be skipped.
        """
        if anywhere:
            self._reads.add_ready(read, done, caller)
            self.wake()
            return
        if not self.is_leader():
            done(NotLeader(self.leader()))
            return
        # A lease allows a read at once. `early` reads are short, and so are the peer's own, which have no `caller`. Any
        # other may be a long scan, and must wait for its turn. A node that stops has closed its view of the state.
        if self.lease_reads and (early or caller is None) and not self._stopping:
            again = partial(self.when_readable, read, done, early=early, caller=caller)
            if caller is not None and (caller.gone or caller.postpone(again)):
                return  # the client has left, or must first receive its earlier replies
            value = read(self.rsm.view)
            if self.clock() < self.core.lease_until():  # sampled after the value was read
                done(value)
                return
        # Without a valid lease, a majority must confirm this leader.
        self._reads.add(read, done, caller, early=early)
        self.wake()

    def status(self) -> NodeStatus:
        """Return the node's current role, term and log positions."""
        state = self.core.state
        return NodeStatus(
            role=state.role_name,
            mode=state.mode,
            recover_to=state.recover_to if state.mode is VotingMode.RECOVERING else None,
            needs_snapshot=state.needs_snapshot,
            term=state.term,
            vote=state.vote,
            leader=state.leader,
            commit=state.commit,
            applied=self.rsm.applied,
            flushed=self.rsm.flushed,
            last=state.log.last,
            stable=state.durability.stable,
            base=state.log.base,
            log_from=min(state.first_stored, state.log.base.index + 1),
            snapshots=state.snapshots_installed,
            membership=state.membership,
            log_bytes=state.log.bytes,
            pending_bytes=self.rsm.overlay.size_bytes,
            boot=state.boot,
        )

    # --- the loop ------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run the node's loop until `stop` is called. If this is cancelled, the caller must close the node's database
        writers and their files."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self.snapshots.receiver.clear_spare_slot()
            await self._run_turns()
            nursery.cancel_scope.cancel()

    async def _run_turns(self) -> None:
        """Run turns, and sleep while there is no work, until the node stops or a turn raises."""
        assert self._nursery is not None
        self._nursery.start_soon(self._alarm.run)
        while not self._stopping and self.failure is None:
            self._guarded_turn()
            if self.has_work:
                await trio.lowlevel.checkpoint()
                if self._reads.long:  # first handle the input that arrived during the last long read
                    await trio.lowlevel.checkpoint()
            else:
                await self._alarm.sleep(self._due_at())
        if self.failure is not None:
            raise self.failure

    def at_once[T](self, sink: Callable[[Sequence[T]], None], *, alone: bool = False) -> Callable[[Sequence[T]], None]:
        """Wrap `sink`, which gives the node a batch of input, so that each call also runs a turn in the calling task.

        That saves waking the node's own task, which would take as long as the turn. If the turn raises, the node's own
        task raises the exception. With `alone`, the turn runs at once only if no other request waits; otherwise the
        batch is processed later, and shares a save with the other requests.

        No timer fires in such a turn. After a pause of this process, the leader's messages may still wait in another
        socket, and an election timeout would then be wrong.
        """

        def and_turn(batch: Sequence[T]) -> None:
            beside = alone and (self.rsm.waiters or self._submitted or self._reads.waiting)
            if beside or self._nursery is None or self._stopping or self.failure is not None:
                sink(batch)
                return
            self._in_turn = True
            sink(batch)
            self._guarded_turn(timed=False)
            if self.has_work or self.failure is not None:
                self._ring()
            else:
                self._schedule_wakeup()

        return and_turn

    def _schedule_wakeup(self) -> None:
        """Set the timer that wakes the node when its next turn is due."""
        self._alarm.ring_by(self._due_at())

    def _guarded_turn(self, *, timed: bool = True) -> None:
        """Run one turn, and keep its exception in `self.failure`. Without `timed`, no timer fires.

        No turn follows an exception, because an entry may be half applied and must not reach the disk.
        """
        try:
            self._turn(timed=timed)
        except Exception as failure:  # noqa: BLE001  # tidy: the node's task raises it
            self.failure = failure

    def _due_at(self) -> float:
        return trio.current_time() + max(self.due() - self.clock(), 0.0002)

    def wake(self) -> None:
        """Ask for a turn soon, unless one is running already."""
        if not self._in_turn:
            self._ring()

    @property
    def has_work(self) -> bool:
        """Whether input or committed entries wait, so that the next turn should begin without a sleep."""
        if self._gather_until is None and self._backlog.entries and self._backlog.has_work:
            return True
        return bool(
            self._inbox or self._reads or self._entries_wanted or (self._submitted and self._count_proposable(1))
        )

    def due(self) -> float:
        """Return when the next turn must begin even without input, on this node's clock."""
        due = self.core.deadline()
        if self._gather_until is not None:
            due = min(due, self._gather_until)
        if self.time.alarm is not None:
            due = min(due, self.time.alarm_due())
        return due if self.maintenance.due is None else min(due, self.maintenance.due)

    def _turn(self, *, timed: bool = True) -> None:
        """Give the core its input, and carry out its effects. A turn that another task runs (`at_once`) is not
        `timed`."""
        self._in_turn = True
        self._has_saved = False
        # Renew the time allowed for applying entries. Turns that others begin may follow each other closely, so they
        # share one allowance while entries wait.
        if timed or not self._backlog.entries:
            self._backlog.begin_turn()
        core = self.core
        # A flood of messages must not hold up the saves and replies below.
        for _ in range(min(len(self._inbox), self.limits.inbox_slice)):
            envelope = self._inbox.popleft()
            _check_levels(envelope.message)
            core.step(envelope, self.clock())
            self._journal.observe_message(envelope)
        # Most turns have one thing to do, and a call that finds nothing is a large part of their time.
        if self._entries_wanted:
            self._read_entries()
        if self.time.alarm is not None:
            self.time.propose_if_due(self.time.alarm)
        if self._submitted:
            self._propose()
        self._reads.submit_to_core()
        # No timer fires while messages wait: a pause of this process would look like a silent leader.
        if timed and not self._inbox:
            now = self.clock()
            if now >= core.deadline():
                if self.log.waits_for_space:
                    core.on_save_waiting(now)  # a full disk must not count as one that hangs
                if self.is_blocked():
                    self._hand_over_to_next_voter(now)
                core.on_time(now)
        self._carry_out_all()
        # A follower saves CPU time by applying several entries at once. A timed turn ends that delay.
        if not timed and self._may_delay_apply():
            # The delay counts from the first entry that waits.
            self._gather_until = self._gather_until or self.clock() + FOLLOWER_APPLY_DELAY_S
        else:
            self._gather_until = None
            while self._backlog.entries and self._apply():
                self._carry_out_all()  # reads may have waited for these entries
        self._reads.serve_some(long=timed)
        # The core has given up on a save that hangs (its rule 6).
        if core.state.stalled:
            self.fatal(StorageStalled(f"{StorageStalled.WORDS} {core.state.config.storage_stall_s} s"))
        self._notify_role_change()
        if (now := self.clock()) >= self.time.next_check:
            self.time.check_stored_time(now)
        # This needs no timer: elections wake a peer that has no leader, and heartbeats one that has.
        if now >= self._journal.write_due:
            self._write_journal_alone()
        self.maintenance.work()
        self._in_turn = False

    def is_blocked(self) -> bool:
        """Return whether this peer can take no writes because state/ is too slow: the unflushed effects have reached
        their limit, and the running flush takes long. A wait for disk space does not count."""
        # Twice the limit for a save is a choice: less causes needless hand-overs, and more makes writes wait longer.
        slow = self._backlog.is_full() and self.maintenance.flushing_s() > 2 * self.core.state.config.storage_slow_s
        return slow and not self.rsm.writer.waits_for_space

    def _hand_over_to_next_voter(self, now: float) -> None:
        """Hand over to the voter with the next higher id, because this leader is too slow at writing state/.

        Nobody knows how fast another peer's database is, so the leadership goes round until it reaches a peer that can
        write. If there is none, it stays where it is after one round.
        """
        state = self.core.state
        role = state.role
        if not isinstance(role, Leader) or role.transfer_to is not None:
            return
        last_term, last_at, last_tried = self._last_slow_handover
        last_try_failed = last_term == state.term  # a successor would have begun a new term
        if not last_try_failed and now < last_at + SLOW_STATE_HANDOVER_PAUSE_S:
            return
        # A peer that is short of space could take no writes either.
        if able := [peer for peer in self._successors(role, now) if not role.progress[peer].no_space]:
            after = last_tried if last_try_failed else state.me
            to = min(able, key=lambda peer: (peer <= after, peer))
            state.mark("handed over for a slow state")
            self._last_slow_handover = (state.term, now, to)
            self.core.transfer(to, now)

    def _successors(self, role: Leader, now: float) -> list[PeerId]:
        """Return the other voters that could take over: those that were heard lately and have lost no data."""
        state = self.core.state
        voters = [peer for peer in state.peers() if state.membership.is_voter(peer)]
        return [peer for peer in voters if role.progress[peer].may_lead(now - state.config.election_min_s)]

    def _may_delay_apply(self) -> bool:
        """Return whether this follower may delay applying its committed entries (see `FOLLOWER_APPLY_BATCH_BYTES`).

        Only a turn that has begun a save may delay. So the next heartbeat, which brings no entries, makes the follower
        apply everything. It would not learn any sooner that the newest entry is committed.
        """
        # Clients must not be delayed, and a former leader may still have some (`rsm.waiters`).
        if not self._has_saved or not self._backlog.entries or self.rsm.waiters or self.is_leader():
            return False
        state = self.core.state
        return state.log.bytes_between(state.applied, state.delivered) < self._gather_bytes

    def _count_proposable(self, most: int) -> int:
        """Return how many of the first `most` operations in the queue of submitted ones may be proposed now, within the
        limit on uncommitted bytes in the log; at a leader, none while applying or flushing is behind. The others stay
        in the queue, because clients would only send them again if they were refused."""
        if not self.is_leader():
            return most  # they are refused
        # Applying or flushing is behind, and more entries would only pile up in memory.
        if self._backlog.entries or self._backlog.is_full():
            return 0
        room = self.core.proposal_room_bytes()
        if room >= self._submitted_bytes:  # the usual case, which needs no counting
            return most
        for count, (operation, _) in enumerate(self._submitted[:most]):
            room -= submitted_size(operation)
            if room < 0:
                return count
        return most

    def _refuse_growing(self) -> None:
        """While disk space is short, refuse the queued operations that would make the state larger, including those
        that have already waited. If no space is left at all, refuse every operation."""
        # A former leader must answer `NotLeader` instead, because its successor may have space.
        if not self.is_leader() or not ((gone := self.is_out_of_space()) or self.core.short_of_space()):
            return
        submitted, self._submitted, self._submitted_bytes = self._submitted, [], 0
        for operation, done in submitted:
            if gone or self.rsm.machine.grows(operation.command):
                done(NotTaken(Shortage.NO_SPACE))
            else:
                self._submitted.append((operation, done))
                self._submitted_bytes += submitted_size(operation)

    def is_out_of_space(self) -> bool:
        """Return whether this leader can take no operation at all for lack of disk space, not even a delete.

        That is so if it has used up the space that it set aside for working on a full disk, or if an entry has long
        waited for a majority that is short of space. The waiting time is the only sign, because followers report only
        that they are short, not whether they can still save.
        """
        if self.log.missing_bytes() or self.rsm.writer.missing_bytes():
            return True
        state = self.core.state
        role, limit_s = state.role, 2 * state.config.storage_slow_s
        if not isinstance(role, Leader) or state.commit == state.log.last.index or not self.core.short_of_space():
            return False
        if state.commit < role.term_start:  # older entries have waited for an election, not for space
            return self.clock() > role.since + limit_s
        (waiting,) = state.log.slice(state.commit + 1, state.commit + 1, 0)
        return 0 < waiting.time_ms < self.time_ms() - 1000 * limit_s  # 0: the entry has no time, so its age is unknown

    def _entry_data(self, operations: list[Operation]) -> bytes:
        """Encode operations as one entry's data, for the current level, which may have changed since they were
        submitted."""
        if self.core.state.membership.level < features.OPERATION_AUTHORS:
            operations = [Operation(*operation) for operation in operations]  # without their tokens
        return encode_operations(operations)

    def _propose(self) -> None:
        """Propose as many queued operations as fit, in as few entries as the limits allow."""
        self._refuse_growing()
        # All may just have been refused.
        fitting = self._count_proposable(len(self._submitted)) if self._submitted else 0
        if not fitting:
            return
        submitted = self._submitted[:fitting]
        self._submitted = self._submitted[fitting:]
        self._submitted_bytes = sum(submitted_size(operation) for operation, _ in self._submitted)
        # A single operation needs no dividing, so the time to weigh it is saved.
        batches = (
            [submitted]
            if fitting == 1
            else [*split_into_entry_batches(submitted, self.limits, self.rsm.machine.weight)]
        )
        time_ms = self.time_ms()
        proposals = [Proposal(self._entry_data([op for op, _ in batch]), time_ms) for batch in batches]
        outcomes = self.core.propose_many(proposals, self.clock())
        for batch, outcome in zip(batches, outcomes, strict=True):
            if isinstance(outcome, ProposalRefusal):
                refused = self._outcome_of_refusal(outcome)
                for _, done in batch:
                    done(refused)
            else:
                self.rsm.add_waiter(outcome, [op for op, _ in batch], [done for _, done in batch])

    def _outcome_of_refusal(self, refusal: ProposalRefusal) -> NotLeader | NotTaken:
        if refusal is ProposalRefusal.NOT_LEADER:
            return NotLeader(self.leader())
        # Callers act on a `Shortage`. Any other reason is only a text.
        return NotTaken(Shortage.BUSY if refusal is ProposalRefusal.BUSY else refusal.name.lower())

    def _carry_out_all(self) -> None:
        """Carry out the core's effects until there are none. Messages are sent before log/ is committed, because that
        commit may block the event loop (`Writer.commit_inline`)."""
        while True:
            while (effects := self.core.take_effects()) is not NO_EFFECTS:
                self._carry_out(effects)
            if not self.log.commit_inline():
                return

    def _carry_out(self, effects: Effects) -> None:
        # The journal's lines come before the save, which writes them.
        if effects.events:
            self._journal_events(effects.events)
        # A restarted or recovering peer notes in its journal when it has caught up with its leader.
        if self._journal.is_catching_up:
            self._journal.check_caught_up()
        if effects.send:  # first, or each write to a socket would hand the GIL to the writer thread
            if self._observer is not None:
                self._observer.sending(effects.send)
            self.transport.send(effects.send)
        if effects.save is not None:
            self._save(effects.save)
        if effects.truncated is not None:
            # The outcome is unknown: another peer may still have the entry, and commit it.
            self.rsm.fail_waiters(effects.truncated, "its entry was overwritten here")
        if effects.committed:
            self._backlog.add(effects.committed)
            if self.is_leader():  # clients wait for it; a follower saves first, and applies at the end of the turn
                self._apply()
        for read in effects.reads:
            self._reads.answer(read)
        for envelope in effects.snapshots:
            self.snapshots.on_message(envelope)
        for peer in effects.snapshot_wanted:
            assert self._nursery is not None
            self.snapshots.send_to(peer, self._nursery)
        self._entries_wanted += effects.entries_wanted

    def _apply(self) -> bool:
        if not self._backlog.apply_some():
            return False
        self.time.refresh_alarm()
        self.core.applied(self.rsm.applied.index)
        return True

    def note(self, name: str) -> None:
        """Add the line `name` to the journal. It is written with the next write to log/, and causes none of its own."""
        self._journal_events([JournalEvent(name, self.core.state.term, None)])

    def _journal_events(self, events: Sequence[JournalEvent]) -> None:
        self._journal.add(events)
        if self.on_fork is not None and any(event.name == FORKED_JOURNAL_LINE for event in events):
            self.on_fork(self.core.state.forked)

    def _write_journal_alone(self) -> None:
        """Write the journal without a save, to record that this peer has no leader, or has one again.

        Only `inspect` needs these lines, so they wait for a later turn while the disk is known to be in trouble. If the
        commit fails all the same, that ends the peer, as any failed commit does. If it hangs, see `waits_for_log`.
        """
        state = self.core.state
        is_short = state.no_space or self.log.missing_bytes()
        is_busy = self.log.busy_since is not None or self.rsm.flushing is not None or state.installing is not None
        is_slow = state.stalled or self._last_save_s > state.config.storage_slow_s
        if is_short or is_busy or is_slow or self._stopping:
            return
        # A new or recovering peer may wait long for its first leader, which says nothing about its group.
        if state.leader is None and not state.electable:
            return
        if journal := self._journal.take_for_own_write():
            self.is_writing_journal_alone = True
            self.log.submit(partial(write_journal, records=journal), self._journal_written, UNNAMED_WRITE_STEP)

    def _journal_written(self, _: None) -> None:
        self.is_writing_journal_alone = False

    def waits_for_log(self) -> bool:
        """Return whether log/ has an unfinished job, other than a write of the journal alone. The peer does not need
        that write, so it may hang for any time without ending the peer, as long as no job is behind it."""
        return self.log.unfinished > int(self.is_writing_journal_alone)

    def _save(self, save: Save) -> None:
        self._has_saved = True
        stored, boot = self.time.take_time_to_store(STORE_TIME_WITH_OTHER_COMMIT), self.core.state.boot
        journal = self._journal.take()
        # During a flush the disk is busy, and a save on this thread would stop the event loop for long.
        submit = self.log.submit_inline if self.rsm.flushing is None else self.log.submit

        def job(txn: WriteTxn) -> None:
            write_save(txn, save, journal)
            write_group_and_wall_time(txn, stored, boot)

        submit(job, lambda _: self._saved(save.ticket), SAVE_STEP)

    def _saved(self, ticket: int) -> None:
        now = self.clock()
        self.time.note_save(now)
        if (began := self.core.state.durability.in_flight_since) is not None:
            self._last_save_s = now - began
        self.core.saved(ticket, now)
        if self._observer is not None:
            self._observer.committed(SAVE_STEP)
        self.wake()

    def _read_entries(self) -> None:
        """Read old entries from the disk for one peer that is behind, and give them to the core. Only one, because
        turns must be short."""
        wanted = self._entries_wanted.popleft()
        limits = self.limits
        try:
            with self.log.engine.read() as txn:
                prev, entries = read_entry_batch(txn, wanted.first, limits.behind_entries, limits.behind_read_bytes)
        except (CorruptRecord, CorruptLog) as error:
            self.trouble(f"{error}: who needs it gets a snapshot")
            at = int.from_bytes(error.key, "big") if isinstance(error, CorruptRecord) else wanted.first
            self.maintenance.damaged(at)
            prev, entries = ZERO_LOG_ID, ()
        self.core.entries_read(wanted, prev, entries, self.clock())

    # --- snapshots --------------------------------------------------------------------------------------------------

    def compact_to(self, index: int, prepare: bool) -> tuple[bool, int]:
        """Take one step towards a snapshot that includes the entry `index`, with the log compacted up to it. Return
        whether that is done, and the index of the log's last entry. Call this again until it is done.

        If a leader's log ends before `index`, each call appends an empty entry. So a caller can choose an `index`
        beyond the log of every peer that is down. With `prepare` nothing is compacted, and the first result says
        whether the entry `index` is applied.
        """
        log = self.core.state.log
        if self._stopping or self.failure is not None:
            return False, log.last.index
        if self.is_leader() and log.last.index < index:
            self.core.propose_many([Proposal(encode_operations([]), self.time_ms())], self.clock())
            self._ring()
        done = self.rsm.applied.index >= index if prepare else self.maintenance.compact_to(index)
        return done, log.last.index

    def journal_with(self, name: str) -> list[JournalRecord]:
        """Take the journal's waiting lines, and a new one `name`. The caller must write them. A stopping node has
        none."""
        self.note(name)
        return self._journal.take()

    @property
    def snapshot_pin(self) -> int | None:
        """The index after which the log must be kept for the peers that are getting a snapshot. None if there are
        none."""
        return self.snapshots.pin

    def snapshot_ended(self, peer: PeerId, *, installed: bool) -> None:
        """Clean up after sending a snapshot to `peer`: compact the entries that were kept for the transfer. If the peer
        has not `installed` the snapshot, the core will try again."""
        if not installed:
            self.core.snapshot_ended(peer)
        if not self._stopping:
            self.maintenance.compact()  # entries that were kept for the transfer
        self._ring()

    # --- the end -------------------------------------------------------------------------------------------------

    async def hand_over(self) -> bool:
        """If this peer leads, ask the recently heard voter with the longest log to take over, and wait a short time for
        that. Return True if this peer does not lead afterwards."""
        role = self.core.state.role
        if isinstance(role, Leader):
            self._end_idle()
            now = self.clock()
            if alive := self._successors(role, now):
                to = max(alive, key=lambda p: (role.progress[p].match, -p))
                self.core.transfer(to, now)
                self._ring()
                with trio.move_on_after(2 * self.core.state.config.election_max_s):
                    while self.is_leader():
                        await trio.sleep(0.005)
        return not self.is_leader()

    async def stop(self) -> None:
        """Shut down cleanly: hand over, flush, write the journal, and answer the waiting requests as `close` does. Then
        `run` returns."""
        await self.hand_over()
        self._gather_bytes = 0
        self._ring()
        with trio.move_on_after(self.core.state.config.storage_stall_s):
            while self._backlog.entries:
                await trio.sleep(0.005)
            await self.maintenance.wait_until_flushed()
        stored, boot = self.time.take_time_to_store(STORE_TIME_ALWAYS), self.core.state.boot
        journal = self.journal_with("stop")
        self._journal.close()

        def job(txn: WriteTxn) -> None:
            write_journal(txn, journal)
            write_group_and_wall_time(txn, stored, boot)

        self.log.submit(job, lambda _: None, FINAL_JOURNAL_WRITE_STEP)
        self._stopping = True
        self._ring()
        self.close()

    def close(self) -> None:
        """Answer the requests that still wait, without writing to the disk. Reads that wait for their heartbeat round
        get no answer. If an operation may or may not take effect, its answer is `Unknown`."""
        for _, done in self._submitted:
            done(NotTaken("the peer stops"))
        self._submitted.clear()
        self._reads.close()
        self.rsm.close()
