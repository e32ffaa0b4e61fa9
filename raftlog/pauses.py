"""What a peer believes about the group's time after a pause or another absence (rule 8 of `shardkv.raftlog.core`).

Heartbeats and votes carry the group's time (`shardkv.raftlog.group_clock`). Those that have waited in a socket during a
pause are old, and nothing in them says so. No rule of Raft depends on this module: to Raft, a message that a woken peer
drops or holds back is lost or late.

A woken peer believes a time in two cases: when it has run long enough to have read all that was waiting, or when that
time has kept up with its own count. Without the second case, a peer that stalls again and again would never take entries.

Until then it drops votes, but it still answers heartbeats, or a short stall could cost the leader its majority. It
takes no entries: if it took them and then crashed, it would restart with a complete log and a wrong estimate of the
time, and an election would trust that estimate. A peer whose own count has run too far ahead must wait, because it
cannot tell its own error from a message that has waited.

A peer that was down or cut off may have miscounted the time too, and entries can reach it before the first heartbeat.
So until that heartbeat it takes only entries whose time agrees with its own count, and installs no snapshot. It has no
reason to distrust any message.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from shardkv.raftlog.group_clock import TIME_FRESH_FOR_S
from shardkv.raftlog.messages import SnapshotChunk
from shardkv.raftlog.types import Entry

HARMLESS_LAG_MS = 200
"""A time has kept up with a peer's own count if it is at most this far behind. The last heartbeat that has waited is up
to one interval old."""

TURNS_AFTER_PAUSE = 4
"""A woken peer distrusts messages for one heartbeat interval, and for at least this many calls of its core."""


class PauseDoubt:
    """One peer's doubt about the group's time. It begins when the peer starts, wakes from a pause, or hears a leader
    after a long silence."""

    def __init__(self, heartbeat_s: float) -> None:
        self._heartbeat_s = heartbeat_s
        self.time_is_guess = False
        """Whether this peer has not learnt the time since its last pause. It then takes no entries: an election
        distrusts the guess of a peer that is behind, and a short log, unlike this flag, survives a crash."""
        self._was_away = False
        """Whether a leader has reached this peer after its start or a long silence, but has not told it the time yet."""
        self._last_contact = float("-inf")
        self.held_chunk: SnapshotChunk | None = None
        """The last chunk of a snapshot, if it has arrived while the time was in doubt."""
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

    def note_contact(self, now: float) -> None:
        """Record that a leader's message, or a part of one, has arrived.

        Only silence begins a doubt, not a lack of heartbeats. On a slow link they wait behind a long append, which would
        then be dropped each time.
        """
        if now - self._last_contact > TIME_FRESH_FOR_S:
            self._was_away = True
        self._last_contact = now

    def may_have_miscounted(self, own_count_ms: int) -> bool:
        """Return whether this peer was down or cut off, and has not heard the time since. `own_count_ms` is 0 in a core
        without clocks."""
        return self._was_away and own_count_ms > 0

    def must_hear_time_before(self, entries: Sequence[Entry], count_ms: Callable[[], int]) -> bool:
        """Return whether this peer may have miscounted, and `entries` do not confirm its count. It must then drop them."""
        if not self._was_away or not (own_count_ms := count_ms()):
            return False
        # No key depends on an entry without a time, such as the first one of a term.
        newest_ms = max((entry.time_ms for entry in entries), default=0)
        return newest_ms > 0 and abs(newest_ms - own_count_ms) > HARMLESS_LAG_MS

    def heard_leader(self) -> None:
        """End the doubt, because this peer has believed the time in a heartbeat."""
        self.time_is_guess = self._was_away = False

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
