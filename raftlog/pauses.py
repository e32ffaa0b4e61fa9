"""What a peer believes about the group's time after a pause of its process (rule 8 of `shardkv.raftlog.core`).

Heartbeats and votes carry the group's time (`shardkv.raftlog.group_clock`). Those that have waited in a socket during a
pause are old, and nothing in them says so. No rule of Raft depends on this module: to Raft, a message that a woken peer
drops is a lost message.
"""

from __future__ import annotations

TURNS_AFTER_PAUSE = 4
"""A woken peer distrusts messages for one heartbeat interval, and for at least this many calls of its core."""


class PauseDoubt:
    """One peer's doubt about the group's time. It begins when the peer wakes from a pause."""

    def __init__(self, heartbeat_s: float) -> None:
        self._heartbeat_s = heartbeat_s
        self.time_is_guess = False
        """Whether this peer has not learnt the time since its last pause. It then takes no entries: an election
        distrusts the guess of a peer that is behind, and a short log, unlike this flag, survives a crash."""
        self._awake_since = float("-inf")
        """When the last pause ended, plus the stalls just afterwards."""

    @property
    def turn_s(self) -> float:
        """The longest time between two calls of the core while it `reads_old_messages`."""
        return self._heartbeat_s / TURNS_AFTER_PAUSE

    def reads_old_messages(self, now: float) -> bool:
        """Return whether this peer has only just woken, so that a message may have waited for it in a socket."""
        return self.time_is_guess and now < self._awake_since + self._heartbeat_s

    def advance(self, before: float, now: float) -> None:
        """Account for the time between two calls of the core."""
        # A process that stalls again just after its pause has not read its sockets meanwhile.
        if self.reads_old_messages(before):
            self._awake_since += max(now - before - self.turn_s, 0)

    def woke(self, now: float) -> None:
        """Begin to doubt the time, because a pause has ended at `now`."""
        self.time_is_guess, self._awake_since = True, now

    def heard_leader(self) -> None:
        """End the doubt, because this peer has believed the time in a heartbeat."""
        self.time_is_guess = False

    def lead_confirmed(self, sent_at: float) -> None:
        """Record that a majority has answered the heartbeat that this peer sent at `sent_at`. If that was after the
        pause, the doubt ends, because nobody else has led and changed the time meanwhile."""
        if sent_at >= self._awake_since:
            self.time_is_guess = False
