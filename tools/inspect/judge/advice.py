"""The causes and pieces of advice that the findings of several checks share."""

from __future__ import annotations

from collections.abc import Sequence

from shardkv.places import split_name
from shardkv.shell import command
from shardkv.tools.inspect.ask.scope import by_its_name, replace_command
from shardkv.tools.inspect.facts import Disk
from shardkv.tools.inspect.judge.findings import listed

OLD_COPY = (
    "a directory was put back from an old copy, a machine was restored, or a disk has lost writes that it had confirmed"
)
BY_HAND = "directories were moved or copied by hand, or the wrong disk is mounted"


def replacing(disk: Disk) -> str:
    """Return the command that gives a peer a new disk."""
    if disk.owner is not None and not disk.place.is_dir():
        return f"`{command('shardkv peer replace', disk.owner.name, dir='DIR')}`"
    place = by_its_name(disk.place)
    return replace_command(place, place.name if split_name(place.name) or disk.owner is None else disk.owner.name)


def way_on(replacement: str, intact: Sequence[str], size: int) -> str:
    """Say what to do if a disk is lost for good. The command `replacement` needs a majority of the `size` voters."""
    if 2 * len(intact) > size > 0:
        return f"If it is lost, start the other peers and run {replacement}. Do not use an old copy."
    keep = f" Keep a copy of {listed(intact)}: `shardkv inspect scan` reads the keys there." if intact else ""
    lost = "Without it the group has no majority, and cannot replace a peer: acknowledged writes may be lost."
    return f"{lost}{keep}"
