"""The time of a group: one clock for all its peers, which never runs backwards.

A state machine may not read a clock, because its peers would then differ. So the leader writes its time into each
entry, and the machine uses that (`shardkv.raftlog.machine.AppliedAt`). This module decides what the leader writes.

A wall clock can be wrong, or jump. If the group followed it, one wrong clock could expire every key. So:

* **Within a term** the time follows the leader's monotonic clock, which keeps running during a suspend. If its wall
  clock says something else, the time runs a little faster or slower until both agree. No span changes by more than
  `MAX_SLEW_RATE`.
* **Each peer extrapolates** from the time in the last heartbeat, with its own monotonic clock.
* **A peer that was paused** ignores the times that have waited for it, and has only a guess until it hears a new one
  (`shardkv.raftlog.pauses`). Like a peer that was down or cut off, it does not catch up on the log before that.
* **Each peer stores** the time together with its own wall time (`StoredTime`), and again when they have moved apart.
  After a restart it adds what its wall clock has advanced since. So it does not matter what this clock shows. The
  exception is a wall clock that was far behind and has been corrected (`StoredTime.at`).
* **A new leader** takes the median of the peers that voted for it. If some of them have heard a leader lately, only
  those count. The others give a *guess*: what they have counted, or their wall time if they never knew the time.
  The guess of a peer that is behind counts for no more than the leader's own (`shardkv.raftlog.election`).

Of two values in the middle, the earlier one counts: time can catch up, but it cannot go back. It never begins before
the latest time in the log.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

MAX_SLEW_RATE = 0.1
"""The largest fraction by which the group's time may run fast or slow while it is slewed towards the leader's wall
clock."""

TIME_FRESH_FOR_S = 5.0
"""How long a peer's knowledge of the group's time stays fresh. A peer that has not heard the time for longer may have
missed an adjustment. A leader that has not read it for longer does not catch up on the adjustment: it was paused or
suspended, and another peer may have led."""

MIN_LEADER_CLOCK_RATE, DELAYED_HEARTBEAT_THRESHOLD_MS = 0.5, 100
"""A leader's time never runs slower than `MIN_LEADER_CLOCK_RATE` times a follower's clock. A heartbeat whose time is
`DELAYED_HEARTBEAT_THRESHOLD_MS` behind even that rate was delayed somewhere, for example in a socket during a
pause that the peer has not noticed."""

CLOCK_JUMP_THRESHOLD_MS = 1000
"""If the group's time moves further than this against the wall clock at once, one of the two clocks was set. No gradual
adjustment moves it so far."""

SLEW_SETTLED_AFTER_S = 10.0
"""An adjustment counts as finished when the group's time has hardly moved against the wall clock for this long."""

DEAD_BATTERY_THRESHOLD_MS = 86_400_000
"""A wall clock that is further behind the group's time has lost its date, and somebody is likely to correct it. A wrong
time zone explains less."""


class StoredTime(NamedTuple):
    """The group's time and a peer's wall time at the same moment, in ms."""

    time_ms: int
    wall_ms: int

    def at(self, wall_ms: int) -> int:
        """Return the group's time at the moment when the same wall clock shows `wall_ms`."""
        behind_ms = self.time_ms - self.wall_ms
        # A correction can be rough: `date -s DAY` sets midnight, and a saved time is old.
        has_come_near = self.time_ms - wall_ms <= max(DEAD_BATTERY_THRESHOLD_MS, behind_ms // 2)
        if behind_ms > DEAD_BATTERY_THRESHOLD_MS and has_come_near:
            # The clock was probably corrected. Counting that as downtime would put the group's time years ahead, and it
            # cannot go back. If it was downtime after all, this guess is too early, which only lets keys live longer.
            return max(wall_ms, self.time_ms)
        return self.time_ms + max(wall_ms - self.wall_ms, 0)


class StoreTimeThreshold(NamedTuple):
    """The limits beyond which a peer stores the group's time again: when it has moved against the wall clock by more
    than `moved_ms`, or has advanced by more than `age_ms`. The age matters only if the wall clock is set back while the
    peer is down."""

    moved_ms: float
    age_ms: float


STORE_TIME_ALWAYS = StoreTimeThreshold(-1, -1)
STORE_TIME_WITH_OTHER_COMMIT = StoreTimeThreshold(20, 1000)
"""The threshold for storing the time as a part of a commit that happens anyway."""
STORE_TIME_IN_OWN_COMMIT = StoreTimeThreshold(200, float("inf"))
"""The threshold for storing the time in a commit of its own. An adjustment can take days, so such a commit also waits
until the adjustment has ended."""
STORE_TIME_WHILE_ALARM_SET = StoreTimeThreshold(200, 10_000)
"""The threshold for storing the time in a commit of its own while the state machine has an alarm pending."""


class VoterClockOffsets(NamedTuple):
    """A voter's view of the time, as offsets in ms from this candidate's own guess. `group_ahead_ms` is the offset of
    the group's time, or None unless the voter has heard it recently. `guess_ahead_ms` is the offset of the voter's
    guess."""

    group_ahead_ms: int | None
    guess_ahead_ms: int


def _median(values: Sequence[int]) -> int:
    return sorted(values)[(len(values) - 1) // 2]


class GroupClock:
    """One peer's copy of the group's time. `clock` is a monotonic clock in seconds that keeps running during a suspend,
    `wall_ms` returns the wall time, and `stored` is what the peer stored last."""

    def __init__(
        self, clock: Callable[[], float], wall_ms: Callable[[], int], stored: StoredTime | None = None
    ) -> None:
        self._clock = clock
        self._wall_ms = wall_ms
        self._stored = stored
        self._known = (0.0 if stored is None else float(stored.at(wall_ms())), clock())
        """The group's time (0 if unknown), and the monotonic clock at that moment. They form one tuple so that other
        threads read both together."""
        self._heard = (0, 0)
        """The term and the time of the last heartbeat."""
        self._from_a_leader = False
        self._gap = (self.guess_ms() - wall_ms(), float("-inf"))
        """How far the time is ahead of the wall clock, roughly, and since when."""

    def follow(self, time_ms: int, term: int = 0) -> None:
        """Adopt the time that a follower hears from its leader. A late message changes nothing."""
        now = self._clock()
        if term == self._heard[0] and self._from_a_leader:
            least_ms = self._heard[1] + max(
                MIN_LEADER_CLOCK_RATE * (now - self._known[1]) * 1000 - DELAYED_HEARTBEAT_THRESHOLD_MS, 0
            )
            if time_ms < least_ms:
                return
        self._heard, self._known, self._from_a_leader = (term, time_ms), (float(time_ms), now), True

    def known_time_ms(self) -> int:
        """Return the group's time as this peer extrapolates it, or 0 if it does not know the time. Any thread may call
        this."""
        time_ms, at = self._known
        return int(time_ms + (self._clock() - at) * 1000) if time_ms else 0

    def fresh_time_ms(self) -> int:
        """Return `known_time_ms` if this peer has led or heard a leader lately, and otherwise 0."""
        return self.known_time_ms() if self._from_a_leader and self._clock() - self._known[1] <= TIME_FRESH_FOR_S else 0

    def guess_ms(self) -> int:
        """Return `known_time_ms`, or the wall time if this peer knows nothing better."""
        return self.known_time_ms() or self._wall_ms()

    def begin(self, last_ms: int, voters: Sequence[VoterClockOffsets], *, was_paused: bool = False) -> None:
        """Begin a term as its leader. `last_ms` is the latest time in the log, `voters` are the other peers that
        voted. `was_paused` says that this peer has not heard the time since a pause, so that its own is a guess."""
        known = [voter.group_ahead_ms for voter in voters if voter.group_ahead_ms is not None]
        if self.fresh_time_ms() and not was_paused:
            known.append(0)
        ahead_ms = _median(known or [0, *(voter.guess_ahead_ms for voter in voters)])
        self._known = (float(max(last_ms, self._heard[1], self.guess_ms() + ahead_ms)), self._clock())
        self._from_a_leader = True

    def time_ms(self) -> int:
        """Return the group's current time, and slew it towards the wall clock. Only for the leader. Any thread may call
        this, because each call continues from a time that was valid."""
        time_ms, at = self._known
        now = self._clock()
        time_ms += (now - at) * 1000
        most = MAX_SLEW_RATE * 1000 * min(now - at, TIME_FRESH_FOR_S)
        time_ms += min(max(self._wall_ms() - time_ms, -most / (1 + MAX_SLEW_RATE)), most)
        self._known = (time_ms, now)
        return int(time_ms)

    def clock_at(self, time_ms: int) -> float:
        """Return the earliest reading of the monotonic clock at which the group's time can reach `time_ms`."""
        known_ms, at = self._known
        return at + (time_ms - known_ms) / 1000 / (1 + MAX_SLEW_RATE)

    def has_jumped(self) -> bool:
        """Return whether the time or the wall clock was set since the last `take_time_to_store`."""
        return abs(self.guess_ms() - self._wall_ms() - self._gap[0]) > CLOCK_JUMP_THRESHOLD_MS

    def take_time_to_store(self, threshold: StoreTimeThreshold) -> StoredTime | None:
        """Return the time that the caller must store now, and count it as stored. Return None if the stored time is
        still within `threshold`, or if the time is not known. With `STORE_TIME_IN_OWN_COMMIT`, also return None while
        an adjustment runs, or if no time was stored yet."""
        if (found := self.peek_time_to_store(threshold)) is not None:
            self.mark_stored(found)
        return found

    def mark_stored(self, stored: StoredTime) -> None:
        """Record that what `peek_time_to_store` has returned is stored."""
        self._stored = stored

    def peek_time_to_store(self, threshold: StoreTimeThreshold) -> StoredTime | None:
        """Return what `take_time_to_store` would, without counting it as stored. For a caller whose commit may not
        happen."""
        time_ms, wall_ms, stored = self.known_time_ms(), self._wall_ms(), self._stored
        if not time_ms:
            return None
        moved_ms = abs(time_ms - wall_ms - self._gap[0])
        if moved_ms > STORE_TIME_IN_OWN_COMMIT.moved_ms:
            self._gap = (time_ms - wall_ms, self._clock())
        if threshold == STORE_TIME_IN_OWN_COMMIT and (
            stored is None
            or (moved_ms <= CLOCK_JUMP_THRESHOLD_MS and self._clock() < self._gap[1] + SLEW_SETTLED_AFTER_S)
        ):
            return None
        if stored is not None:
            age_ms = time_ms - stored.time_ms
            if age_ms <= threshold.age_ms and abs(wall_ms - stored.wall_ms - age_ms) <= threshold.moved_ms:
                return None
        return StoredTime(time_ms, max(wall_ms, 0))
