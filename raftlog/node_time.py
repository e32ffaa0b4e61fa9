"""The group's time at one node, and the alarm of its state machine.

`shardkv.raftlog.group_clock` has the rules of that time, without I/O. This module connects them to the node's role, its
core and its disk.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from shardkv.raftlog.authors import operation_authored_by_leader
from shardkv.raftlog.core import RaftCore
from shardkv.raftlog.group_clock import (
    STORE_TIME_IN_OWN_COMMIT,
    STORE_TIME_WHILE_ALARM_SET,
    GroupClock,
    StoredTime,
    StoreTimeThreshold,
)
from shardkv.raftlog.hooks import hooks_of
from shardkv.raftlog.machine import Alarm, Applied, Operation, OperationOutcome
from shardkv.raftlog.node_journal import NodeJournal
from shardkv.raftlog.rsm import Rsm
from shardkv.raftlog.state import Leader
from shardkv.raftlog.storage import read_group_and_wall_time, write_group_and_wall_time, write_journal
from shardkv.store.engine import Writer, WriteTxn
from shardkv.store.failpoints import DurableStepFailpoints

ALARM_RETRY_MS = 100
"""If the command of an alarm was proposed but not applied, the leader proposes it again after this many
milliseconds."""

STORED_TIME_CHECK_S = 0.25
"""The node checks whether the group's time must be stored when this many seconds have passed without a check or a
save."""


class _TimeNode(Protocol):
    """What `NodeTime` uses of its node."""

    core: RaftCore
    rsm: Rsm
    log: Writer
    clock: Callable[[], float]
    wall_ms: Callable[[], int]
    is_writing_journal_alone: bool

    def is_leader(self) -> bool: ...
    def waits_for_log(self) -> bool: ...
    def submit(self, operation: Operation, done: Callable[[OperationOutcome], Any]) -> None: ...
    def queue_own(self, operation: Operation, done: Callable[[OperationOutcome], Any]) -> None: ...


class NodeTime:
    """The part of a node that reports and stores the group's time, and proposes the alarm's command."""

    def __init__(self, node: _TimeNode, journal: NodeJournal, save_step: DurableStepFailpoints) -> None:
        """Start the group's clock from the stored time, and let the node's core read and set it.

        `save_step` labels the database commits that store the time, so that crash tests can stop the peer at them.
        """
        self._node, self._journal, self._save_step = node, journal, save_step
        state = node.core.state
        with node.log.engine.read() as txn:
            clock = GroupClock(node.clock, node.wall_ms, read_group_and_wall_time(txn, state.boot))
        state.guess_ms = clock.guess_ms
        state.time_ms = lambda: self.now_ms() if isinstance(state.role, Leader) else clock.fresh_time_ms()
        state.hear_time = lambda time_ms: clock.follow(time_ms, state.term)
        self.group_clock = clock
        self.alarm: Alarm | None = None
        """The state machine's next alarm, if this peer leads."""
        self._alarm_proposed = False
        self._leadership: Leader | None = None
        """The leader role for which the group's clock was last started. Each new role starts it again."""
        self.next_check = float("-inf")
        """From when on a turn must call `check_stored_time`, on the node's clock."""

    # --- the time ----------------------------------------------------------------------------------------------------

    def now_ms(self) -> int:
        """Return the group's time. A leader decides it. Any other peer returns its estimate, or 0 if it has none."""
        state = self._node.core.state
        role = state.role
        if not isinstance(role, Leader):
            return self.group_clock.known_time_ms()
        if role is not self._leadership:
            self._leadership = role
            latest = max(self._node.rsm.time_ms, state.log.last_time_ms)
            self.group_clock.begin(latest, tuple(state.voters.values()), was_paused=state.doubt.time_is_guess)
        return self.group_clock.time_ms()

    def store(self, threshold: StoreTimeThreshold) -> None:
        """Store the group's time for a restart, in a transaction of its own. Do not wait for the write.

        `threshold` says how old the stored time may be, and how far it may have drifted against the wall clock. Within
        those limits nothing is written.
        """
        if (stored := self.group_clock.take_time_to_store(threshold)) is not None:
            # A new line takes the waiting ones with it, or the journal's times would seem to go back.
            journal = self._journal.take() if self._journal.observe_stored_time(stored) else []
            boot = self._node.core.state.boot

            def job(txn: WriteTxn) -> None:
                write_journal(txn, journal)
                write_group_and_wall_time(txn, stored, boot)

            self._node.log.submit(job, lambda _: None, self._save_step)

    def take_time_to_store(self, threshold: StoreTimeThreshold) -> StoredTime | None:
        """Return the time that the caller's commit must store, or None if the stored one is within `threshold`. This
        may add a line to the journal, so call it before taking the lines for that commit."""
        stored = self.group_clock.take_time_to_store(threshold)
        self._journal.observe_stored_time(stored)
        return stored

    def note_save(self, now: float) -> None:
        """Postpone the next check, because a save has ended at `now`, and has stored the time if that was necessary."""
        self.next_check = now + STORED_TIME_CHECK_S

    def check_stored_time(self, now: float) -> None:
        """Store the group's time if the stored one is outdated. The node calls this when `now` has reached
        `next_check`.

        Saves store the time too. A separate transaction would delay them, so there is one only when they have paused.
        """
        node = self._node
        # log/ is being written. `next_check` stays, so the next turn tries again.
        if node.waits_for_log():
            return
        self.next_check = now + STORED_TIME_CHECK_S
        state, rsm = node.core.state, node.rsm
        # The alarm is read from the state, which must be neither lost nor being replaced. A peer that is short of space
        # could read it, but goes on as if it had none. That spares it the extra entry and the regular commits below.
        state_is_usable = not (state.needs_snapshot or state.no_space) and state.installing is None
        alarm = rsm.machine.alarm(rsm.overlay) if state_is_usable else None
        # That write may hang, and a job behind it would end an idle peer. Nothing expires, so the time can wait.
        if alarm is None and node.is_writing_journal_alone:
            return
        hooks = hooks_of(rsm.machine)
        # Only our own machines promise that the alarm's command does nothing before its time. It can then serve as an
        # entry without effect.
        early_alarm_is_harmless = hooks is not None and hooks._alarm_checks_time
        if alarm is not None and early_alarm_is_harmless and node.is_leader() and self.group_clock.has_jumped():
            # Peers that are down would mistake this jump for time that has passed. A new entry makes their logs
            # shorter than the others, and then their estimate of the time does not count in an election.
            # Without an alarm there is no such command, and nothing that could expire early.
            node.submit(operation_authored_by_leader(alarm.command), lambda _: None)
        # While the state machine waits for a time, the stored one is also renewed when it is merely old.
        self.store(STORE_TIME_IN_OWN_COMMIT if alarm is None else STORE_TIME_WHILE_ALARM_SET)

    # --- the state machine's alarm -----------------------------------------------------------------------------------

    def refresh_alarm(self) -> None:
        """Ask the state machine for its next alarm, after entries were applied. Only a leader keeps one."""
        node = self._node
        self.alarm = node.rsm.machine.alarm(node.rsm.overlay) if isinstance(node.core.state.role, Leader) else None

    def alarm_due(self) -> float:
        """Return when the alarm is due, on the node's clock. Return infinity if there is none, if it has been proposed
        already, or if this peer does not lead."""
        if self.alarm is None or self._alarm_proposed or not self._node.is_leader():
            return float("inf")
        return self.group_clock.clock_at(self.alarm.time_ms)

    def propose_if_due(self, alarm: Alarm) -> None:
        """Propose the alarm's command if this peer leads and its time has come. If it is not applied, try again after
        `ALARM_RETRY_MS`."""
        if self._alarm_proposed or not self._node.is_leader() or self.now_ms() < alarm.time_ms:
            return

        def done(outcome: OperationOutcome) -> None:
            self._alarm_proposed = False
            if not isinstance(outcome, Applied):
                self.alarm = Alarm(self.now_ms() + ALARM_RETRY_MS, alarm.command)

        self._alarm_proposed = True
        self._node.queue_own(operation_authored_by_leader(alarm.command), done)
