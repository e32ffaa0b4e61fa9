"""What a peer believes about the group's time after a pause of its process (rule 8 of `shardkv.raftlog.core`).

Heartbeats and votes carry the group's time (`shardkv.raftlog.group_clock`). Those that have waited in a socket during a
pause are old, and nothing in them says so. No rule of Raft depends on this module: to Raft, a message that a woken peer
drops or holds back is lost or late.

A woken peer believes a time in two cases: when it has run long enough to have read all that was waiting, or when that
time has kept up with its own count. Without the second case, a peer that stalls again and again would never take entries.

Until then it drops votes, but it still answers heartbeats, or a short stall could cost the leader its majority. It
takes no entries: if it took them and then crashed, it would restart with a complete log and a wrong estimate of the
time, and an election would trust that estimate. A peer whose own count has run too far ahead must wait, because it
cannot tell its own error from a message that has waited.
"""

from __future__ import annotations

from shardkv.raftlog.group_clock import TIME_FRESH_FOR_S
from shardkv.raftlog.messages import SnapshotChunk

HARMLESS_LAG_MS = 200
"""A time has kept up with a peer's own count if it is at most this far behind. The last heartbeat that has waited is up
to one interval old."""

TURNS_AFTER_PAUSE = 4
"""A woken peer distrusts messages for one heartbeat interval, and for at least this many calls of its core."""


class PauseDoubt:
    """One peer's doubt about the group's time. It begins when the peer wakes from a pause."""

    def __init__(self, heartbeat_s: float) -> None:
        self._heartbeat_s = heartbeat_s
        self.time_is_guess = False
        """Whether this peer has not learnt the time since its last pause. It then takes no entries: an election
        distrusts the guess of a peer that is behind, and a short log, unlike this flag, survives a crash."""
        self.held_chunk: SnapshotChunk | None = None
        """The last chunk of a snapshot, if it has arrived while the time was a guess."""
        self._awake_since = float("-inf")
        """When the last pause ended, plus the stalls just afterwards."""
        self._long_pause_left_s = 0.0
        """How long this peer must still run to read what has waited through its last long pause. Unlike the time since
        `_awake_since`, this count does not begin again with each short pause."""

    @property
    def turn_s(self) -> float:
        """The longest time between two calls of the core while it `reads_old_messages`."""
        return self._heartbeat_s / TURNS_AFTER_PAUSE

    def reads_old_messages(self, now: float) -> bool:
        """Return whether this peer has only just woken, so that a message may have waited for it in a socket."""
        return self.time_is_guess and now < self._awake_since + self._heartbeat_s

    def distrusts(self, time_ms: int, own_count_ms: int, now: float) -> bool:
        """Return whether this peer must ignore the time `time_ms` in a message. Either time is 0 if it is unknown."""
        if not self.reads_old_messages(now):
            return False
        # In a long pause the group's time may have run fast, so that an old time would agree with this peer's count.
        if self._long_pause_left_s > 0:
            return True
        # Waiting only makes a time earlier, so believing one never puts the group's time ahead.
        return not 0 < own_count_ms <= time_ms + HARMLESS_LAG_MS

    def advance(self, before: float, now: float) -> None:
        """Account for the time between two calls of the core."""
        # A process that stalls again just after its pause has not read its sockets meanwhile.
        if self.reads_old_messages(before):
            self._awake_since += max(now - before - self.turn_s, 0)
            self._long_pause_left_s -= min(now - before, self.turn_s)
        else:
            self._long_pause_left_s = 0.0

    def woke(self, paused_s: float, now: float) -> None:
        """Begin to doubt the time, because a pause of `paused_s` seconds has ended at `now`."""
        self.time_is_guess, self._awake_since = True, now
        if paused_s > TIME_FRESH_FOR_S:
            self._long_pause_left_s = self._heartbeat_s

    def heard_leader(self) -> None:
        """End the doubt, because this peer has believed the time in a heartbeat."""
        self.time_is_guess = False

    def release_chunk(self) -> SnapshotChunk | None:
        """Return `held_chunk` and forget it, if the doubt has ended."""
        if self.time_is_guess:
            return None
        chunk, self.held_chunk = self.held_chunk, None
        return chunk

    def lead_confirmed(self, sent_at: float) -> None:
        """Record that a majority has answered the heartbeat that this peer sent at `sent_at`. If that was after the
        pause, the doubt ends, because nobody else has led and changed the time meanwhile."""
        if sent_at >= self._awake_since:
            self.time_is_guess = False
