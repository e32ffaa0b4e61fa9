"""What the controllers remember of disasters: their epoch, the groups that are given up, and each rebuild and recovery.

It is the record `repairs`, which exists only from level 4 on:

    [2, epoch, [gid ...], [[shard, num] ...], [[kind, after, num, [gid ...], text] ...]]

From level 8 on, the requests of recoveries may follow: `[[request id, [lost gid ...], [target gid ...], [[digest, name] ...],
empty] ...]`. Each excludes other requests for its groups, unless its outcome (`request/<hex id>`) says that it was cancelled.

`shardkv.ctrler` defines the terms. The number of a repair may leave a gap in the history.

**The rule**: a repair is in this record before it is posted, and leaves it before any other change is posted in its place.
So the number of a change tells whether it is a repair.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from shardkv.codes import Code
from shardkv.config import ShardConfig
from shardkv.ctrler.api import Repair, checked_gid, checked_moves, checked_recovery_request, checked_repair
from shardkv.ctrler.config_store import FORMAT, unpack_record
from shardkv.ctrler.groups import ANSWER_MAX_S, ShardGroup
from shardkv.ctrler.request_types import RecoveryRequest
from shardkv.errors import Refused
from shardkv.limits import checked_int
from shardkv.protocol import MAX_EPOCH, RaiseFloor, encode_command
from shardkv.raftlog.codec import array, dumps, loads_stored
from shardkv.replies import decode_reply
from shardkv.shard_copy import first_count
from shardkv.shell import command

REPAIRS = "repairs"
REBUILD, RECOVERY = "rebuild", "recovery"

GAP = 100
"""A repair's number is this far above the highest one that was found. Groups that were not asked, and peers that are lost,
may have seen a few more changes."""


class Repairs(NamedTuple):
    """The record. `epoch` is 0 unless these controllers come from a rebuild. `retired` groups never serve again. `arrived`
    has (shard, number of a change) for each move that a survivor of a retired group shows as finished."""

    epoch: int = 0
    retired: frozenset[int] = frozenset()
    arrived: frozenset[tuple[int, int]] = frozenset()
    made: tuple[Repair, ...] = ()
    asked: tuple[RecoveryRequest, ...] = ()

    def of(self, num: int) -> Repair | None:
        """The repair with this number, if it is one."""
        return next((repair for repair in self.made if repair.num == num), None)

    def until(self, num: int) -> Repairs:
        """Without the repairs after configuration `num`."""
        return self._replace(made=tuple(repair for repair in self.made if repair.num <= num))

    def with_repair(self, repair: Repair) -> Repairs:
        """With this one as the last."""
        return self._replace(made=(*self.until(repair.after).made, repair))

    @property
    def left_out(self) -> frozenset[int]:
        """The groups that the last rebuild went on without."""
        rebuilds = [repair for repair in self.made if repair.kind == REBUILD]
        return frozenset(rebuilds[-1].lost if rebuilds else ())

    @property
    def lost(self) -> frozenset[int]:
        """The groups that are retired or left out."""
        return self.retired | self.left_out

    def numbers(self, first: int, last: int, current: int) -> Iterator[int]:
        """The numbers from `first` to `last`, without those that the repairs up to `current` have skipped."""
        for repair in self.until(current).made:
            yield from range(first, min(repair.after, last) + 1)
            first = max(first, repair.num)
        yield from range(first, last + 1)


def pack_repairs(repairs: Repairs) -> bytes:
    """The value of `repairs`."""
    epoch, retired, arrived, made, asked = repairs
    return dumps(
        [
            FORMAT,
            epoch,
            sorted(retired),
            sorted(arrived),
            [list(repair) for repair in made],
            *([asked] if asked else []),
        ]
    )


def unpack_repairs(value: bytes | None) -> Repairs:
    """The inverse of `pack_repairs`; None stands for a missing record. Raises `CodecError`."""
    if value is None:
        return Repairs()
    epoch, retired, arrived, made, *asked = unpack_record(value, 5 if len(array(loads_stored(value))) == 6 else 4)
    return Repairs(
        checked_int(epoch, 0, MAX_EPOCH, "an epoch"),
        frozenset(map(checked_gid, array(retired))),
        checked_moves(arrived),
        tuple(map(checked_repair, array(made))),
        tuple(map(checked_recovery_request, array(asked[0]))) if asked else (),
    )


async def skip_versions(group: ShardGroup, shard: int, num: int) -> None:
    """Before a group serves its frozen copy again, although a retired group may have served a later one: lift the shard's
    versions above all from before configuration `num`. Raises `Unavailable`, `Refused`."""
    body = await group.command(encode_command(RaiseFloor(first_count(num), shard)), deadline_s=ANSWER_MAX_S)
    if (reply := decode_reply(body, 0)).code is not Code.OK:
        raise Refused(f"group {group.gid} does not raise the versions of shard {shard}: {reply.why}")


def require_no_lost_groups(repairs: Repairs, old: ShardConfig, new: ShardConfig) -> None:
    """Refuse a change that would wait for a group that is known to be lost."""
    if again := repairs.retired & (new.groups.keys() - old.groups.keys()):
        raise Refused(f"group {min(again)} was given up, and its number is not used again: take another one")
    moving = {gid for pair in zip(old.shards, new.shards, strict=True) if pair[0] != pair[1] for gid in pair}
    moving |= repairs.left_out & (old.groups.keys() - new.groups.keys())  # it may have any of the missing shards
    if lost := repairs.lost & moving:
        raise Refused(
            f"this change needs group {min(lost)}, which is lost: run `{command('shardkv recover', min(lost))}` first"
        )
