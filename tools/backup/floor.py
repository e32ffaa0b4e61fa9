"""The version floor of a cluster or an embedded store that is restored from an old copy: the number above which its new
versions begin.

The floor must be above all versions that were ever given out. But the original has continued since the copy was made,
and the copy may have been restored before, and neither can be asked. Two facts make up for that:

* A shard's numbers stay below `counter_base_of_config` of the next configuration. So the floor skips
  `SKIPPED_CONFIG_NUMBERS` configurations or more.
* No shard makes a million changes a second. So the floor adds the time in microseconds, which puts a later restore
  above all versions that an earlier restore has given out since.

The new cluster's configurations begin at `min_config_num_for_change_counter(floor)`, so the first point holds there,
too.

The floor can still be too low, and the operator must then give `above`:

* The old cluster made `SKIPPED_CONFIG_NUMBERS` changes or more after the copy, or its last configuration is for another
  reason above the new cluster's first one.
* This machine's clock is behind that of an earlier restore. `restore` warns only if it is behind the backup's time.
* An earlier restore had a higher base, because it was given `above` or a newer copy. Each restore of an already
  restored cluster adds about 500 to the configuration's number, and versions pass 2^53 at the number 8,192.
* A cluster that came from an earlier restore had a cancelled move or a recovery, either of which raises its versions.
"""

from __future__ import annotations

from shardkv.config import MAX_CONFIG_NUM
from shardkv.errors import Refused
from shardkv.wire.shard_copy import counter_base_of_config

SKIPPED_CONFIG_NUMBERS = 250
"""The minimum number of configuration numbers that the floor skips. For comparison, a rebuild and a recovery skip 100
numbers each."""
FLOOR_EPOCH_MS = 1_735_689_600_000
"""The start of 2025, from which the floor counts microseconds. Counting from 1970 would use up a fifth of the 53-bit
range that JSON readers keep exact."""

_VERSIONS_PER_CONFIG = counter_base_of_config(3) - counter_base_of_config(2)


def version_floor_for_restore(num: int, changes: int, wall_ms: int, above: int = 0) -> int:
    """Return the version floor for restoring, at the time `wall_ms`, a copy that was made at configuration `num`.

    `changes` is the highest count of changes of any shard in the copy. `above` is a version that is known to have been
    given out since. It is treated like `changes`, because higher versions may have followed it. Raises `Refused` if the
    clock is before 2025, or if the floor would be too high.
    """
    if wall_ms < FLOOR_EPOCH_MS:
        raise Refused("this machine's clock shows a year before 2025: set it, because new versions depend on it")
    # Rounded, so that copies of one cluster nearly always have the same base, and the clock orders their restores.
    base = (
        max(num, min_config_num_for_change_counter(max(changes, above))) // SKIPPED_CONFIG_NUMBERS + 2
    ) * SKIPPED_CONFIG_NUMBERS
    floor = counter_base_of_config(base) + (wall_ms - FLOOR_EPOCH_MS) * 1000
    if min_config_num_for_change_counter(floor) > MAX_CONFIG_NUM - SKIPPED_CONFIG_NUMBERS:
        raise Refused(f"versions above {floor} leave no room for changes of the configuration")
    return floor


def version_floor_for_recovery(num: int, wall_ms: int) -> int:
    """Return the version floor for shards that are recovered by configuration `num` at the time `wall_ms`.

    Controllers that were rebuilt twice may reach the same `num` through `version_floor_for_restore`. So the floor
    includes a part from the clock that orders the two, within the first half of that configuration's range of versions.

    Versions can still repeat if all surviving data is from before an earlier jump of the configuration's number, and a
    recovery or a cancelled move came after that jump.
    """
    return counter_base_of_config(num) + 1000 * (wall_ms - FLOOR_EPOCH_MS) % _VERSIONS_PER_CONFIG // 2


def min_config_num_for_change_counter(count: int) -> int:
    """Return the lowest configuration number under which a shard whose count of changes is `count` has room for 2^40
    more changes."""
    return count // _VERSIONS_PER_CONFIG + 1
