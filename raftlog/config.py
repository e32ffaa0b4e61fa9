"""The settings of a Raft group. Each name says its unit, and relations between the values are checked."""

from __future__ import annotations

from dataclasses import dataclass, replace

DEFAULT_ELECTION_TIMEOUT_MS, MAX_ELECTION_TIMEOUT_MS = 300, 2000
"""The range of `election_min_s` in a settings file.

The minimum is the default, and only a peer that uses it may serve reads from a lease. So whatever their own settings
say, its followers refuse to vote for as long as the lease lasts. With the maximum, an election still fits into a
client's deadline, and `election_max_s` is below `storage_stall_s`.
"""
DEFAULT_HEARTBEAT_MS, MAX_HEARTBEAT_MS = 100, 250
"""The range of `heartbeat_s` in a settings file. The maximum is below every election timeout, so any two peers can work
together."""


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The timeouts and limits of a group, in seconds and bytes. All published figures use the defaults. A wrong value
    raises `ValueError`, which says what is allowed."""

    heartbeat_s: float = DEFAULT_HEARTBEAT_MS / 1000
    """The time between two heartbeats of a leader. In an idle group, a follower may also learn of a commit this
    late."""
    idle_after_s: float = 1.0
    """A group becomes idle when nothing has happened for this long, provided that all its peers are up to date and
    healthy."""
    idle_heartbeat_s: float = 1.0
    """The time between two heartbeats in an idle group. Its followers wait this much longer for a heartbeat, so all
    peers must use the same value. If it equals `heartbeat_s`, no group is ever idle."""
    election_min_s: float = DEFAULT_ELECTION_TIMEOUT_MS / 1000
    """The shortest election timeout, at least two heartbeats. For this long a peer that hears a leader votes for nobody
    else, except in a hand-over or a fast failover, and a leader's lease lasts nearly as long. So no peer may have a
    shorter one than a leader with a lease."""
    election_max_s: float = 2 * DEFAULT_ELECTION_TIMEOUT_MS / 1000
    """The longest election timeout. A leader that cannot reach a majority for this long steps down; idle time does not
    count. A restarted peer does not vote for this long, unless it is the only member."""
    lag_s: float = 30.0
    """How long after a lagging peer was last heard the log entries that it needs are still kept, as far as
    `NodeLimits.behind_bytes` allows."""
    storage_slow_s: float = 1.0
    """If a leader's save takes longer, it hands over to a peer with a faster disk, because clients are waiting. Must
    be below storage_stall_s."""
    storage_stall_s: float = 5.0
    """If a save takes longer, the disk hangs: the peer steps down and exits. Must be above election_max_s."""
    clock_drift: float = 0.1
    """The fraction by which leases are shortened, because clocks run at different speeds."""
    append_bytes_max: int = 1 << 20
    """The most bytes of entries in one AppendEntries. One entry is always sent, whatever its size."""
    window_messages: int = 64
    """The most unanswered appends to one peer."""
    window_bytes: int = 2 << 20
    """No further append is sent to a peer while this many bytes of appends to it are unanswered."""
    uncommitted_bytes_max: int = 32 << 20
    """A leader refuses a proposal that would take its uncommitted bytes above this. If all entries are committed, one
    of any permitted size is accepted."""
    effects_bytes_max: int = 4 << 20
    """The most bytes that one `take_effects()` returns to be saved, and to be applied. A single entry may exceed it."""
    read_hedge_s: float = 0.02
    """A read usually first asks only as many peers as it needs for a majority. If they do not answer in this time, it
    asks all. The same happens if an append is not committed in this time. At most one heartbeat."""
    reads_max: int = 8192
    """The most reads that may wait at a leader."""
    read_rounds_max: int = 16
    """The most heartbeat rounds for reads at the same time. Further reads wait for the next round."""

    def __post_init__(self) -> None:
        relations = (
            (self.heartbeat_s > 0, "heartbeat_s must be above 0"),
            (self.idle_heartbeat_s >= self.heartbeat_s, "idle_heartbeat_s must be at least heartbeat_s"),
            (self.election_min_s >= 2 * self.heartbeat_s, "election_min_s must be at least 2 heartbeat_s"),
            (
                self.idle_heartbeat_s == self.heartbeat_s
                or self.clock_drift * self.idle_heartbeat_s <= self.election_min_s - self.heartbeat_s,
                "idle_heartbeat_s must be so short that clocks do not drift apart by an election timeout",
            ),
            (self.election_max_s > self.election_min_s, "election_max_s must be above election_min_s"),
            (self.storage_stall_s > self.election_max_s, "storage_stall_s must be above election_max_s"),
            (0 < self.storage_slow_s < self.storage_stall_s, "storage_slow_s must be in (0, storage_stall_s)"),
            (0 <= self.clock_drift < 0.5, "clock_drift must be in [0, 0.5)"),
            (
                self.append_bytes_max >= 1 and self.effects_bytes_max >= 1,
                "append_bytes_max and effects_bytes_max must be above 0",
            ),
            (self.window_messages >= 1, "window_messages must be at least 1"),
            (self.window_bytes >= self.append_bytes_max, "window_bytes must be at least append_bytes_max"),
            (self.uncommitted_bytes_max >= 1, "uncommitted_bytes_max must be above 0"),
            (0 < self.read_hedge_s <= self.heartbeat_s, "read_hedge_s must be in (0, heartbeat_s]"),
            (self.reads_max >= 1 and self.read_rounds_max >= 1, "reads_max and read_rounds_max must be at least 1"),
        )
        for holds, text in relations:
            if not holds:
                raise ValueError(f"{text}: {self}")


def scale_timeouts(config: RaftConfig, elections: float, heartbeats: float) -> RaftConfig:
    """Return `config` with its election timeouts and its heartbeat interval multiplied by these factors.

    The times of an idle group are unchanged, because all its peers must agree on them.
    """
    return replace(
        config,
        heartbeat_s=config.heartbeat_s * heartbeats,
        election_min_s=config.election_min_s * elections,
        election_max_s=config.election_max_s * elections,
    )
