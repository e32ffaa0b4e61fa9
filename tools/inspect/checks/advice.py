"""The causes and pieces of advice that the findings of several checks share."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from shardkv.places import parse_peer_name
from shardkv.shell import command
from shardkv.store.presence import is_dir
from shardkv.tools.common.words import join_words
from shardkv.tools.inspect.cluster.discovery import (
    canonical_peer_path,
    is_run_by_serve,
    replace_disk_command_text,
    start_command,
)
from shardkv.tools.inspect.messages.disk_facts import InspectedDisk

OLD_COPY_CAUSE = (
    "a directory was put back from an old copy, a machine was restored, or a disk has lost writes that it had confirmed"
)
MOVED_BY_HAND_CAUSE = "directories were moved or copied by hand, or the wrong disk is mounted"
START_CLUSTER_COMMAND = "`shardkv up --detach --dir DIR`"
REBUILD_COMMAND = "`shardkv ctrl rebuild --dir DIR`"


def replace_disk_command(disk: InspectedDisk) -> str:
    """Return the command that gives a peer a new disk."""
    if disk.owner is not None and not is_dir(disk.place):
        return f"`{command('shardkv peer replace', disk.owner.name, dir='DIR')}`"
    place = canonical_peer_path(disk.place)
    return replace_disk_command_text(
        place, place.name if parse_peer_name(place.name) or disk.owner is None else disk.owner.name
    )


def start_peer_command(place: Path) -> str:
    """Return the command that starts the peer whose directory is `place`. In a cluster made by `shardkv up`, that
    command also starts the cluster's other peers."""
    return start_command(place) if is_run_by_serve(place) else START_CLUSTER_COMMAND


def new_controllers_advice(place: Path) -> str:
    """Return advice on renewing and rebuilding lost controllers, worded as the second half of a sentence. `place` is
    the directory of any controller."""
    # A rebuild asks the shard groups, so they must run.
    start = (
        "start the new controllers as it says, and all other peers" if is_run_by_serve(place) else START_CLUSTER_COMMAND
    )
    return (
        f"run `shardkv ctrl renew --dir DIR`, then {start}, then {REBUILD_COMMAND}. That loses the tokens "
        "of your programs, but no key."
    )


def add_lost_option_to_advice(advice: str, lost: Sequence[int]) -> str:
    """Return `advice` (from `new_controllers_advice`) with `--lost` added to its rebuild command, so that the rebuild
    does not wait for the groups in `lost`."""
    if not lost:
        return advice
    rebuild = command("shardkv ctrl rebuild", lost=list(lost), dir="DIR")
    revised = advice.replace(REBUILD_COMMAND, f"`{rebuild}` (leave out --lost for a group that runs again)")
    return revised.replace("but no key.", "but no key of a running group.")


def recover_group_advice(gid: int) -> str:
    """Return advice on recovering the shards of the lost group `gid`. A `gid` below 1 means that its number is
    unknown."""
    recover = command("shardkv recover", gid if gid > 0 else "GID", from_="SURVIVOR_OR_BACKUP", dir="DIR")
    return (
        f"`{recover}` takes this group's shards from an intact copy or a backup (if it is the only group, add --to and a "
        "new group's number). Other groups keep their writes."
    )


def lost_disk_advice(gid: int, place: Path, replacement: str, intact: Sequence[str], size: int, *, whole: bool) -> str:
    """Return advice for the case that the disk at `place`, in group `gid`, is permanently lost.

    The command `replacement` is advised only if the `intact` peers are, or may be, a majority of the group's `size`
    voters. `whole` says whether all disks of the cluster were read.
    """
    if 2 * len(intact) > size > 0:
        return f"If it is lost, start the other peers and run {replacement}. Do not use an old copy."
    if gid == 0 and not whole and size not in (1, 2):  # the others may be intact elsewhere
        return (
            f"If it is lost, and the other controllers are a majority, start them and run {replacement}. If they are not, "
            f"{new_controllers_advice(place)}"
        )
    if gid == 0:
        return f"Without it the controllers have no majority. If it is lost, {new_controllers_advice(place)}"
    keep = f" Keep a copy of {join_words(intact)}: `shardkv inspect scan` reads the keys there." if intact else ""
    lost = "Without it the group has no majority, and cannot replace a peer: acknowledged writes may be lost."
    return f"{lost}{keep}"
