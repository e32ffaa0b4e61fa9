"""The controllers' memory of disasters: their epoch, the retired groups, and each repair.

All this is in the record `repairs`, which exists only from feature level 4 on:

    [2, epoch, [gid ...], [[shard, num] ...], [[kind, after, num, [gid ...], text] ...]]

From level 8 on, the requests of recoveries may follow: `[[request id, [lost gid ...], [target gid ...], [[digest, name]
...], empty] ...]`. Each excludes other requests for its groups, unless its outcome (`request/<hex id>`) says that it
was cancelled.

`shardkv.ctrler` defines the terms. The number of a repair may leave a gap in the history.

**The rule**: a repair is in this record before it is posted, and leaves it before any other change is posted in its
place. So the number of a change tells whether it is a repair.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from shardkv.config import ShardConfig
from shardkv.ctrler.api import Repair, checked_repair
from shardkv.ctrler.config_store import RECORD_FORMAT_VERSION, unpack_record
from shardkv.ctrler.groups import RetiredGroup, ShardGroup
from shardkv.ctrler.methods import checked_gid, checked_recovery_request, checked_shard_move_nums
from shardkv.ctrler.request_types import RecoveryRequest
from shardkv.errors import Refused
from shardkv.raftlog.codec import checked_array, dumps, loads_stored
from shardkv.shell import command
from shardkv.wire.codes import Code
from shardkv.wire.limits import checked_int
from shardkv.wire.protocol import MAX_EPOCH, ListShards, RaiseFloor, encode_command
from shardkv.wire.replies import Reply, decode_reply, ok_field_count, shard_listing_of
from shardkv.wire.shard_copy import counter_base_of_config

REPAIRS_KEY = "repairs"
REBUILD_KIND, RECOVERY_KIND = "rebuild", "recovery"

CONFIG_NUMBER_MARGIN = 100
"""The margin that a repair may leave above the highest configuration number found, because lost peers and unasked
groups may have seen higher ones."""


class Repairs(NamedTuple):
    """The record `repairs`."""

    epoch: int = 0
    """The controllers' epoch, 0 until a rebuild raises it."""
    retired: frozenset[int] = frozenset()
    """The gids of the retired groups."""
    arrived: frozenset[tuple[int, int]] = frozenset()
    """The finished moves into retired groups, as (shard, num), from a surviving disk. A cancel does not undo them."""
    made: tuple[Repair, ...] = ()
    """The repairs so far, the oldest first. The last one may not be posted yet."""
    asked: tuple[RecoveryRequest, ...] = ()
    """The requests for recoveries, kept in order to refuse a different one for the same groups."""

    def repair_for_config(self, num: int) -> Repair | None:
        """Return the repair that leads to configuration `num`, or None if an ordinary change does."""
        return next((repair for repair in self.made if repair.num == num), None)

    def up_to_config(self, num: int) -> Repairs:
        """Return a copy without the repairs that lead beyond configuration `num`."""
        return self._replace(made=tuple(repair for repair in self.made if repair.num <= num))

    def with_repair(self, repair: Repair) -> Repairs:
        """Return a copy that ends with `repair`. Drop those beyond `repair.after`, because they were never posted."""
        return self._replace(made=(*self.up_to_config(repair.after).made, repair))

    @property
    def left_out(self) -> frozenset[int]:
        """The groups that the last rebuild went on without. Empty if it found no shard missing, since it then retired
        them."""
        rebuilds = [repair for repair in self.made if repair.kind == REBUILD_KIND]
        return frozenset(rebuilds[-1].lost if rebuilds else ())

    @property
    def lost(self) -> frozenset[int]:
        """The retired and the left out groups, for which no change may wait."""
        return self.retired | self.left_out

    def config_numbers(self, first: int, last: int, current: int) -> Iterator[int]:
        """Yield the configuration numbers from `first` to `last`, both included, without those that repairs have
        skipped.

        Repairs beyond the configuration `current` are ignored, since they are not in force.
        """
        for repair in self.up_to_config(current).made:
            yield from range(first, min(repair.after, last) + 1)
            first = max(first, repair.num)
        yield from range(first, last + 1)


def pack_repairs(repairs: Repairs) -> bytes:
    """Encode the record `repairs`."""
    epoch, retired, arrived, made, asked = repairs
    return dumps(
        [
            RECORD_FORMAT_VERSION,
            epoch,
            sorted(retired),
            sorted(arrived),
            [list(repair) for repair in made],
            *([asked] if asked else []),
        ]
    )


def unpack_repairs(value: bytes | None) -> Repairs:
    """Decode the record `repairs`. A missing one counts as empty. Raises `CodecError` if it is malformed."""
    if value is None:
        return Repairs()
    epoch, retired, arrived, made, *asked = unpack_record(
        value, 5 if len(checked_array(loads_stored(value))) == 6 else 4
    )
    return Repairs(
        checked_int(epoch, 0, MAX_EPOCH, "an epoch"),
        frozenset(map(checked_gid, checked_array(retired))),
        checked_shard_move_nums(arrived),
        tuple(map(checked_repair, checked_array(made))),
        tuple(map(checked_recovery_request, checked_array(asked[0]))) if asked else (),
    )


async def raise_shard_version_floor(group: ShardGroup, shard: int, num: int, deadline_s: float) -> Reply:
    """Make `group` give future writes to `shard` higher versions than any key can have had before configuration `num`.

    Call this before a group serves an old copy of a shard again, if the shard had moved on to a group that is now lost
    and may have accepted writes. Otherwise a client could see one version with two different values. Returns the
    group's reply, or raises `Unavailable`.
    """
    floor = RaiseFloor(counter_base_of_config(num), shard)
    return decode_reply(await group.command(encode_command(floor), deadline_s=deadline_s), 0)


async def try_skip_lost_versions(source: ShardGroup, shard: int, num: int, deadline_s: float) -> bool:
    """Raise the floor of a shard that change `num` has given up at its target. Return whether the KEEP may follow.

    Raises `Unavailable` if `source` does not answer in time.
    """
    if isinstance(source, RetiredGroup):
        return True  # its recovery sets a floor
    reply = await raise_shard_version_floor(source, shard, num, deadline_s)
    if reply.code is not Code.OK:
        # Below level 4 a group has no floors, and replies BAD_REQUEST. Its level may not rise for long, so the shard
        # does not wait for that.
        return reply.code is Code.BAD_REQUEST
    # A stand-in on empty disks replies OK too, and the KEEP might then reach the real group.
    listing = ListShards()
    reply = decode_reply(await source.command(encode_command(listing), deadline_s=deadline_s), ok_field_count(listing))
    record = shard_listing_of(reply).shards.get(shard) if reply.code is Code.OK else None
    return record is not None and (record.num > num or record.changes >= counter_base_of_config(num))


def require_no_lost_groups(repairs: Repairs, old: ShardConfig, new: ShardConfig) -> None:
    """Raise `Refused` if the change would wait forever for a lost group, or reuse the number of a retired one."""
    if again := repairs.retired & (new.groups.keys() - old.groups.keys()):
        raise Refused(f"group {min(again)} was given up, and its number is not used again: take another one")
    moving = {gid for pair in zip(old.shards, new.shards, strict=True) if pair[0] != pair[1] for gid in pair}
    moving |= repairs.left_out & (old.groups.keys() - new.groups.keys())  # a left out group may have any missing shard
    if lost := repairs.lost & moving:
        raise Refused(
            f"this change needs group {min(lost)}, which is lost: run `{command('shardkv recover', min(lost))}` first"
        )
