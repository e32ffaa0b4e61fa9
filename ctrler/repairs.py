"""This module defines what the controllers remember of disasters: their epoch, the groups that are given up, and each
rebuild and recovery. Rebuilds and recoveries are called *repairs*.

All this is in the record `repairs`, which exists only from feature level 4 on:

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
"""A rebuild or a recovery may number its configuration this far above the highest number that it has found. The gap is a
safety margin, because lost peers and groups that were not asked may have seen a few more changes."""


class Repairs(NamedTuple):
    """This is the controllers' stored record of disasters. It lists the *repairs*, which are rebuilds of lost controllers
    and recoveries of lost groups, and the groups that were given up."""

    epoch: int = 0
    """This is the controllers' generation number. It is 0 until a rebuild raises it, and groups refuse the commands of
    controllers with a lower epoch than they have seen."""
    retired: frozenset[int] = frozenset()
    """These groups are given up forever. The controllers never call them again, and their numbers are not reused."""
    arrived: frozenset[tuple[int, int]] = frozenset()
    """These moves into retired groups had finished, as the disk of a surviving peer shows. Each is a pair of a shard and
    the number of its change. A cancel does not return such a shard to its old group."""
    made: tuple[Repair, ...] = ()
    """These are the rebuilds and recoveries so far, the oldest first. The last one may not have begun yet, because a repair
    is listed here before its change is stored."""
    asked: tuple[RecoveryRequest, ...] = ()
    """These are the operators' requests for recoveries. They are kept so that a different request for the same groups can
    be refused."""

    def of(self, num: int) -> Repair | None:
        """Return the repair after a disaster, such as the loss of a group, that leads to the configuration with the
        number `num`. Returns None if an ordinary join, leave or move leads to it."""
        return next((repair for repair in self.made if repair.num == num), None)

    def until(self, num: int) -> Repairs:
        """Return a copy of this record of disasters whose list of repairs ends at the configuration with the number
        `num`. A repair is a change of the configuration after a disaster; those that lead to a higher number are left
        out."""
        return self._replace(made=tuple(repair for repair in self.made if repair.num <= num))

    def with_repair(self, repair: Repair) -> Repairs:
        """Return a copy of this record of disasters with `repair`, a change of the configuration after a disaster, added
        to the end of its list. Earlier entries that lead to a higher configuration number than `repair` starts from are
        dropped, because those changes never began."""
        return self._replace(made=(*self.until(repair.after).made, repair))

    @property
    def left_out(self) -> frozenset[int]:
        """Return the groups that the operator declared lost in the last rebuild, and that it went on without. In a
        rebuild, controllers that have lost their data reconstruct the configuration from the shards that the groups hold.
        Such a group may still come back, until `shardkv recover` gives it up forever."""
        rebuilds = [repair for repair in self.made if repair.kind == REBUILD]
        return frozenset(rebuilds[-1].lost if rebuilds else ())

    @property
    def lost(self) -> frozenset[int]:
        """Return the numbers of all groups that a change of the configuration must not wait for. These are the groups
        that were given up forever, and those that were treated as lost when the controllers last reconstructed their
        configuration (a rebuild)."""
        return self.retired | self.left_out

    def numbers(self, first: int, last: int, current: int) -> Iterator[int]:
        """Yield the numbers of the configurations from `first` to `last`, both included, without the gaps in the history.
        A repair after a disaster may skip many numbers, in case lost groups have seen them. Repairs that lead beyond the
        configuration `current` are ignored, since they are not in force."""
        for repair in self.until(current).made:
            yield from range(first, min(repair.after, last) + 1)
            first = max(first, repair.num)
        yield from range(first, last + 1)


def pack_repairs(repairs: Repairs) -> bytes:
    """Encode what the controllers remember of rebuilds and recoveries, as the value of the record `repairs`."""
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
    """Decode the value of the record `repairs`. None stands for a missing record, and gives an empty `Repairs`. Raises
    `CodecError` if the value is malformed."""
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
    """Make `group` give future writes to `shard` higher versions than any key can have had before configuration `num`.

    Call this before a group serves an old copy of a shard again, if the shard had moved on to a group that is now lost
    and may have accepted writes. Otherwise a client could see one version with two different values. Raises `Unavailable`
    or `Refused`.
    """
    body = await group.command(encode_command(RaiseFloor(first_count(num), shard)), deadline_s=ANSWER_MAX_S)
    if (reply := decode_reply(body, 0)).code is not Code.OK:
        raise Refused(f"group {group.gid} does not raise the versions of shard {shard}: {reply.why}")


def require_no_lost_groups(repairs: Repairs, old: ShardConfig, new: ShardConfig) -> None:
    """Raise `Refused` if the change from `old` to `new` needs a group that is known to be lost, since it would wait
    forever. Also refuse a joining group that reuses the number of a group that was given up forever. `repairs` is the
    controllers' record of both kinds of groups."""
    if again := repairs.retired & (new.groups.keys() - old.groups.keys()):
        raise Refused(f"group {min(again)} was given up, and its number is not used again: take another one")
    moving = {gid for pair in zip(old.shards, new.shards, strict=True) if pair[0] != pair[1] for gid in pair}
    moving |= repairs.left_out & (old.groups.keys() - new.groups.keys())  # a left out group may have any missing shard
    if lost := repairs.lost & moving:
        raise Refused(
            f"this change needs group {min(lost)}, which is lost: run `{command('shardkv recover', min(lost))}` first"
        )
