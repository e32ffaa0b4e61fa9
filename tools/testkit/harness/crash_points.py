"""The names of the crash points, and the wording of the reasons why a peer is down."""

from __future__ import annotations

from importlib import import_module
from typing import Protocol

from shardkv.store.failpoints import FAILPOINTS

REACH_CRASH_POINT_TIMEOUT_S = 10.0
"""By default, a peer has this many seconds left to reach its crash point when a block of `crash_at` ends. It also
limits the waits for a peer to notice a change of its disk."""
POLL_S = 0.01
MAX_CRASH_OCCURRENCE = 999_999_999
"""The largest `occurrence` that `crash_at` accepts: a failpoint's setting cannot express a larger count."""

DOWN_REASON_KILLED, DOWN_REASON_STOPPED, DOWN_REASON_POWER_CUT = (
    "the test killed it",
    "the test stopped it",
    "the test cut its power",
)
DOWN_REASON_REMOVED = "the test removed it from its group"


def crash_point_descriptions() -> dict[str, str]:
    """Return the description of every named crash point, by the point's name and in alphabetical order."""
    import_module("shardkv.ctrler.process")  # which loads all of a peer
    return {name: FAILPOINTS[name].what for name in sorted(FAILPOINTS)}


def format_crash_reason(point: str) -> str:
    """Return the sentence by which a report explains that a peer is down because it has reached this crash point."""
    return f"it crashed at {point}, as the test asked"


def format_crashed_by_sweep_reason(point: str) -> str:
    """Return the sentence by which a report explains that a peer is down because a sweep crashed it at `point`."""
    return f"the sweep crashed it at {point}"


def format_down_peers(down: dict[str, str]) -> list[str]:
    """Return the first lines of a failed test's report: one for each peer that is down. `down` maps a peer's name to
    the reason."""
    return [f"{name} is down: {why}" for name, why in sorted(down.items())]


class CrashTrap(Protocol):
    """A trap crashes or pauses one peer once, when the peer reaches one named point in its code."""

    paused_ms: int
    """The wall time at which the trap paused the peer, once `has_struck` is true. It stays 0 for a crash."""
    is_left_set: bool
    """Whether the trap could not be removed at the end of its block, because a real peer was paused."""

    def has_struck(self) -> bool:
        """Return whether the peer that this trap was set for has reached the chosen point in its code, and has crashed
        or paused there. The peer may have been started or resumed since."""
        ...
