"""Collect the lines of a node's journal until its log is next written.

Most lines come from the Raft core. This module adds those that no rule of Raft needs: when another peer was last known
to run, which dates that peer's crash, when this peer has caught up after its start, and when the group's time differs
from the wall clock.

**The rule of this module**: a line never causes a write, and the lines that still wait at a crash are lost. The
exception is a peer without a leader. It has nothing else to save, so its disk would look like that of an idle peer. It
writes its journal once after `RECORD_LEADERLESS_AFTER_S`, and once more when it has a leader again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf

from shardkv.raftlog.group_clock import StoredTime
from shardkv.raftlog.journal_lines import (
    CAUGHT_UP_LINE,
    CLOCK_OFFSET_LINE,
    LAST_HEARTBEAT_ANSWER_LINE,
    LAST_HEARTBEAT_SENT_LINE,
    LEADERLESS_LINE,
    PEER_UNREACHABLE_LINE,
)
from shardkv.raftlog.messages import AppendEntries, Envelope, Heartbeat, SnapshotChunk
from shardkv.raftlog.state import CoreState, JournalEvent, Leader
from shardkv.raftlog.storage import JournalRecord
from shardkv.raftlog.types import PeerId, VotingMode

SAME_DISCONNECT_WINDOW_S = 1.0
"""Failed attempts to connect that are less than this far apart count as one lost connection. The transport reports
several for each loss."""
MAX_DISCONNECT_LINES_PER_TERM = 16
"""The maximum number of lost connections to one peer that are recorded in a term. A peer in a crash loop must not push
elections out of the journal."""
RECORD_LEADERLESS_AFTER_S = 2.0
"""How long a peer must be without a leader before it writes that to its journal. A shorter time is an ordinary
election."""
CLOCK_OFFSET_STEP_MS, CLOCK_OFFSET_STEP_SHARE = 500, 0.1
"""The offset of the group's time from the wall clock gets a new line when it has changed by more than both: this many
ms, and this share of itself. So NTP's corrections add no line, and making up for an hour adds about 70."""


class NodeJournal:
    """The journal lines that are not on disk yet."""

    def __init__(self, state: CoreState, wall_ms: Callable[[], int]) -> None:
        self._state, self._wall_ms = state, wall_ms
        self._lines: list[JournalRecord] = []
        self._heartbeat: tuple[PeerId, Heartbeat] | None = None
        self._unreachable_at: dict[PeerId, float] = {}
        self._losses: Counter[PeerId] = Counter()
        self._losses_term = 0
        self.is_catching_up = state.boot > 1 or state.mode is VotingMode.RECOVERING
        self._goal = 0
        """The index that this peer must reach to count as caught up; the leader has committed at least this much. The
        goal is final once the leader's first entries have arrived."""
        self._goal_is_final = False
        self._caught_up: tuple[int, JournalRecord] | None = None
        self.write_due = inf
        """From when on the node should call `take_for_own_write`, on its clock."""
        self._has_leader = True  # so that a start without one counts as a loss
        self._disk_says_leaderless = False
        self._clock_offset_ms = 0
        self._is_closed = False

    def add(self, events: Sequence[JournalEvent]) -> None:
        """Add a line for each event, with the current wall time."""
        if any(event.name in ("pre-candidate", "vote", "stop") for event in events):
            self._add_last_heartbeat()
        time_ms, boot = self._wall_ms(), self._state.boot
        self._lines.extend(JournalRecord(time_ms, boot, e.name, e.term, e.peer) for e in events)
        del self._lines[128:-128]  # a peer that is cut off saves only once, and its first lines say how that began

    def take(self) -> list[JournalRecord]:
        """Return the waiting lines, and forget them. The caller must write them. After `close` there are none."""
        if self._is_closed:
            return []
        lines, self._lines = self._lines, []
        if self._disk_says_leaderless and self._state.leader is not None:
            self._disk_says_leaderless = False  # these lines name the leader
        return lines

    def close(self) -> None:
        """Give out no more lines, because the next start knows a clean stop by the last line, "stop"."""
        self._is_closed = True

    def observe_stored_time(self, stored: StoredTime | None) -> bool:
        """Learn the time that the next commit stores, if any. Return whether that has added a `CLOCK_OFFSET_LINE`."""
        if stored is None:
            return False
        offset_ms = stored.time_ms - stored.wall_ms
        step_ms = max(CLOCK_OFFSET_STEP_MS, CLOCK_OFFSET_STEP_SHARE * abs(self._clock_offset_ms))
        if abs(offset_ms - self._clock_offset_ms) <= step_ms:
            return False
        self._clock_offset_ms = offset_ms
        self.add([JournalEvent(CLOCK_OFFSET_LINE.format(*stored), self._state.term, None)])
        return True

    def observe_message(self, envelope: Envelope) -> None:
        """Learn from a message that the core has just processed."""
        message = envelope.message
        if type(message) is Heartbeat and message.time_ms and message.term == self._state.term:
            self._heartbeat = envelope.sender, message
        if self.is_catching_up and not self._goal_is_final and message.term == self._state.term:
            if isinstance(message, AppendEntries) and message.commit:  # a check for a rollback has none
                self._set_catch_up_goal(message.commit)
                self._goal_is_final = True
            elif isinstance(message, SnapshotChunk):
                self._set_catch_up_goal(message.snapshot[1].index)

    # --- a time without a leader -------------------------------------------------------------------------------------

    def observe_leader(self, leader: PeerId | None, now: float) -> None:
        """Learn who leads, after a turn that has changed the leader or the term."""
        if leader is not None:
            self.write_due = now if self._disk_says_leaderless else inf
        elif self._has_leader:  # a failed election does not begin the wait again
            self.write_due = now + RECORD_LEADERLESS_AFTER_S
        self._has_leader = leader is not None

    def take_for_own_write(self) -> list[JournalRecord]:
        """Take the lines for a write of the journal alone, which `write_due` has asked for. Return [] if a save has
        written them meanwhile."""
        self.write_due = inf
        if self._has_leader:
            return self.take() if self._disk_says_leaderless else []
        self.add([JournalEvent(LEADERLESS_LINE, self._state.term, None)])
        self._disk_says_leaderless = True
        return self.take()

    # --- other peers' signs of life ----------------------------------------------------------------------------------

    # A sign of life has the time at which a heartbeat was sent. The time at which a message arrives proves nothing: it
    # may have waited in a socket while this peer was paused.

    def unreachable(self, peer: PeerId, now: float) -> None:
        """Record that `peer` cannot be dialled, and when it was last known to run. Repeats add no line
        (`SAME_DISCONNECT_WINDOW_S`, `MAX_DISCONNECT_LINES_PER_TERM`)."""
        state = self._state
        if not self._count_failed_dial(peer, now):
            return
        self._add_last_heartbeat()
        progress = state.role.progress.get(peer) if isinstance(state.role, Leader) else None
        if progress is not None and progress.lease_from > -inf:
            sent_ms = max(int(self._wall_ms() - 1000 * (now - progress.lease_from)), 0)
            self.add([JournalEvent(LAST_HEARTBEAT_ANSWER_LINE.format(progress.incarnation, sent_ms), state.term, peer)])
        self.add([JournalEvent(PEER_UNREACHABLE_LINE, state.term, peer)])

    def _count_failed_dial(self, peer: PeerId, now: float) -> bool:
        """Count a failed dial, and return whether it deserves a line."""
        if self._losses_term != self._state.term:
            self._losses_term, self._losses = self._state.term, Counter()
        is_new = now - self._unreachable_at.get(peer, -inf) > SAME_DISCONNECT_WINDOW_S
        self._unreachable_at[peer] = now
        self._losses[peer] += is_new
        return is_new and self._losses[peer] <= MAX_DISCONNECT_LINES_PER_TERM

    def _add_last_heartbeat(self) -> None:
        if self._heartbeat is not None:
            leader, heartbeat = self._heartbeat
            self._heartbeat = None
            self.add([JournalEvent(LAST_HEARTBEAT_SENT_LINE.format(heartbeat.time_ms), heartbeat.term, leader)])

    # --- the end of a recovery ---------------------------------------------------------------------------------------

    def check_caught_up(self) -> None:
        """Add the line `CAUGHT_UP_LINE` if it is due. Call this before each save, so that it is written with the last
        entries."""
        state, last = self._state, self._state.log.last
        if isinstance(state.role, Leader):
            self.is_catching_up = False
        elif self._caught_up is not None:
            self.is_catching_up = not self._goal_is_final and self._caught_up[1].term == state.term
        elif state.leader is not None and not state.needs_snapshot:
            # A log that ends in the leader's term is a prefix of the leader's, with all that earlier leaders committed.
            has_everything = last.term == state.term and last.index >= self._goal
            if has_everything:
                self.add([JournalEvent(CAUGHT_UP_LINE.format(last.index), state.term, state.leader)])
                self._caught_up = last.index, self._lines[-1]

    def _set_catch_up_goal(self, commit: int) -> None:
        """Set the index that this peer must reach to `commit`, and withdraw a `CAUGHT_UP_LINE` line that turns out to
        be premature. A heartbeat does not tell a peer that it is behind; entries do."""
        self._goal = commit
        if self._caught_up is not None and self._caught_up[0] < commit:
            with suppress(ValueError):  # if the line is on disk already, the next one supersedes it
                self._lines.remove(self._caught_up[1])
            self._caught_up = None
