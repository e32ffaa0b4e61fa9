"""The floor of versions for a cluster or a folder that is made from an old copy.

The original has gone on since the copy was made, and the copy may have been restored before. Neither can be asked. But:

* A shard's numbers stay below `first_count` of the next configuration. So the floor skips `MARGIN` configurations or more.
* No shard makes a million changes a second. So the floor adds the time in microseconds, and a later restore is above all
  that an earlier one has counted since.

The new cluster's configurations begin at `min_config_number(floor)`, so the first point holds there, too.
"""

from __future__ import annotations

from shardkv.config import MAX_NUM
from shardkv.errors import Refused
from shardkv.wire.shard_copy import first_count

MARGIN = 250
"""A rebuild and a recovery skip 100 numbers each."""
SINCE_MS = 1_735_689_600_000
"""2025 began then. Microseconds since 1970 would use up a fifth of the 53 bits that JSON's readers keep exactly."""

_BLOCK = first_count(3) - first_count(2)


def floor_for(num: int, changes: int, wall_ms: int, above: int = 0) -> int:
    """The floor for a copy that was made at configuration `num`, and whose shards had at most so many `changes`. `above` is
    a version that was given out since. It counts like them: higher ones may have followed it. Raises `Refused`."""
    if wall_ms < SINCE_MS:
        raise Refused("this machine's clock shows a year before 2025: set it, because new versions depend on it")
    # Rounded, so that copies of one cluster nearly always have the same base, and the clock orders their restores.
    base = (max(num, min_config_number(max(changes, above))) // MARGIN + 2) * MARGIN
    floor = first_count(base) + (wall_ms - SINCE_MS) * 1000
    if min_config_number(floor) > MAX_NUM - MARGIN:
        raise Refused(f"versions above {floor} leave no room for changes of the configuration")
    return floor


def floor_after(num: int, wall_ms: int) -> int:
    """The floor for shards that change `num` brings back. Controllers that were rebuilt twice may reach the same number by
    `floor_for`. Then the clock orders the two, in the first half of that number's counts."""
    return first_count(num) + 1000 * (wall_ms - SINCE_MS) % _BLOCK // 2


def min_config_number(count: int) -> int:
    """The lowest number of a configuration under which a shard with this count has room for 2^40 more changes."""
    return count // _BLOCK + 1
