"""Check that each simulated candidate records the true cause of its election.

The check does not trust what the core remembers. It keeps its own record of the messages and reports that reached the
core.
"""

from __future__ import annotations

from shardkv.raftlog.invariants import InvariantBroken
from shardkv.raftlog.journal_lines import ElectionCause
from shardkv.raftlog.messages import AppendEntries, Envelope, Heartbeat, SnapshotChunk, TransferNow
from shardkv.raftlog.state import CoreState, Leader


class ElectionCauseChecker:
    """A check that one peer records the true cause of each election that it starts, such as a timeout or a handover.

    It keeps its own record of what has reached the peer, so it must see every input from the peer's start on. `state`
    is the state of the peer's Raft core.
    """

    def __init__(self, state: CoreState) -> None:
        self._state = state
        self._leader: tuple[int, int] | None = None  # the term and the number of the last leader
        self._heard_at = float("-inf")
        self._unreachable = False
        self._without_lease: tuple[int, int] | None = None  # only such a leader can be counted as dead

    def unreachable(self, peer: int) -> None:
        """Record that the watched peer has lost its connection to `peer` and has failed to connect again. If `peer` is
        its leader, the true cause of its next election may be a dead leader."""
        self._unreachable |= self._leader == (self._state.term, peer) == self._without_lease

    def check(self, old_events: int, envelope: Envelope | None = None) -> None:
        """Raise `InvariantBroken` if the watched peer has just started an election and recorded a wrong cause for it.

        Call this after each input to the peer's Raft core. `old_events` is how many events the core's list
        `state.events` held before the input; only later ones are checked. `envelope` is the input if that was a
        message.
        """
        state, handing_over = self._state, None
        if isinstance(state.role, Leader):
            self._leader, self._unreachable = (state.term, state.me), False
        elif envelope is not None and isinstance(
            message := envelope.message, AppendEntries | Heartbeat | SnapshotChunk
        ):
            if message.term == state.term and state.leader == envelope.sender:
                self._leader, self._unreachable, self._heard_at = (state.term, envelope.sender), False, state.now
                if isinstance(message, Heartbeat) and message.no_lease:
                    self._without_lease = self._leader
        elif envelope is not None and isinstance(envelope.message, TransferNow):
            handing_over = envelope.sender
        for at, event in enumerate(state.events[old_events:], old_events):
            if event.name == "candidate":
                if handing_over is not None:
                    self._leader = (event.term - 1, handing_over)
                true = self._true_cause(event.term - 1, handing_over is not None)
                recorded = [(line.name, line.peer) for line in state.events[at + 1 : at + 2]]
                if recorded != [true]:
                    raise InvariantBroken(
                        f"peer {state.me} records {recorded} for term {event.term}, but {true} is true"
                    )

    def _true_cause(self, term: int, handed_over: bool) -> tuple[str, int | None]:
        """Return the cause that the watched peer must record when it leaves `term` to start an election, and the id of
        that term's leader (None if it knew none). `handed_over` says that the leader has told it to take over.

        If nothing justifies the election, the returned text says so, and matches no valid cause.
        """
        if self._leader is None:
            return ElectionCause.START.value, None
        leader = self._leader[1] if self._leader[0] == term else None
        if handed_over:
            return ElectionCause.HAND_OVER.value, leader
        if self._unreachable and leader is not None:
            return ElectionCause.DEAD_LEADER.value, leader
        silence_s = self._state.now - self._heard_at
        timed_out = silence_s >= self._state.config.election_min_s - 1e-9
        return ElectionCause.TIMEOUT.value if timed_out else f"no timeout, only {silence_s:g} s of silence", leader
