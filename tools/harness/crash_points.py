"""The named points at which a test can crash a peer, real or simulated."""

from __future__ import annotations

from importlib import import_module
from typing import Protocol

from shardkv.store.failpoints import FAILPOINTS

REACH_S = 10.0
"""How long a peer has to reach its point when the block of `crash_at` is over."""
LOOK_S = 0.01
OCCURRENCE_MAX = 999_999_999
"""The most that the text of a failpoint can say."""

KILLED, STOPPED, POWER_CUT = "the test killed it", "the test stopped it", "the test cut its power"
REMOVED = "the test removed it from its group"


def points() -> dict[str, str]:
    """All named points in the order of their names, each with its description."""
    import_module("shardkv.ctrler.service")  # which loads all of a peer
    return {name: FAILPOINTS[name].what for name in sorted(FAILPOINTS)}


def crashed_at(point: str) -> str:
    """Why a peer is down that has reached its point."""
    return f"it crashed at {point}, as the test asked"


def down_lines(down: dict[str, str]) -> list[str]:
    """The first lines of the report of a failed test. `down` has the reason by the name of the peer."""
    return [f"{name} is down: {why}" for name, why in sorted(down.items())]


class Trap(Protocol):
    """Crashes one peer at one point, once."""

    def has_struck(self) -> bool:
        """Whether the peer has crashed there. It may run again by now."""
        ...
