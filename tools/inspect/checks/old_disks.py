"""Finds the writes that exist only on the disks of replaced and removed peers. Queries about keys do not read those
disks, so their answers may lack these writes."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from shardkv.places import parse_peer_name
from shardkv.tools.inspect.cluster.discovery import is_empty_folder
from shardkv.tools.inspect.cluster.group_history import TAIL_ENTRIES_TO_COMPARE, GroupHistory, first_kept_index
from shardkv.tools.inspect.cluster.peer_cache import PeerCache
from shardkv.tools.inspect.cluster.reader_client import Unreadable, ask, ask_each_or_empty, ask_or_empty
from shardkv.tools.inspect.messages.commit_proof import LogShape
from shardkv.tools.inspect.messages.json_lines import from_json
from shardkv.tools.inspect.text.formatting import Row

MAX_KEYS_ONLY_ON_OLD_DISK = 100_000
"""The most key changes to keep in memory for one old disk. If its unshared writes have more, they count as unknown."""


class WriteOnlyOnOldDisk(NamedTuple):
    """A write that an old disk has, and its group does not."""

    time_ms: int
    client: int
    keys: Sequence[bytes]


class OldDiskWrites(NamedTuple):
    """The result of comparing the disk of a replaced or removed peer with its group `gid` (None if unknown).

    `unshared` lists the writes that only the old disk has, and is None if the comparison was not possible or they have
    more than `MAX_KEYS_ONLY_ON_OLD_DISK` key changes. `extends_past` is true if the disk has the entries just before
    the oldest one that the group still keeps. `shows_loss` is true if the disk has committed entries that the group
    lacks, and not just an uncommitted tail.
    """

    place: Path
    gid: int | None
    unshared: Sequence[WriteOnlyOnOldDisk] | None
    extends_past: bool = False
    shows_loss: bool = False


def compare_old_disk(place: Path, peers: PeerCache) -> OldDiskWrites:
    """Compare the set-aside disk at `place` with the current `peers` of its group, and return the writes that only that
    disk has."""
    # The shape needs no state/, and a disk is often replaced for damage there.
    survey = ask_or_empty("shape", place)
    named = parse_peer_name(place.name.partition(".")[0]) or parse_peer_name(place.parent.name)
    gid = survey.get("gid", named[0] if named else None)
    is_foreign = bool(survey) and all(survey["cluster"] != head.cluster for head in peers.heads.values())
    # Controllers store no keys.
    if gid == 0 or is_foreign or is_empty_folder(place):
        return OldDiskWrites(place, gid, [])
    if not survey.get("shape") or gid not in peers.gids or not peers.group(gid).shapes:
        return OldDiskWrites(place, gid, None)

    old, group = from_json(LogShape, survey["shape"]), peers.group(gid)
    kept_from = min(first_kept_index(group.retained_ranges[name], log) for name, log in group.shapes.items())
    extends_past = (
        1 < kept_from <= old.last.index + 1 and first_kept_index(ask_or_empty("kept", place), old) < kept_from
    )
    shared = _last_shared_index(place, old, group, kept_from)
    unshared = [] if shared >= old.last.index else _writes_between(place, shared, old.last.index, peers.shards)
    # If nothing could be compared and nothing replayed, the disk is only damaged.
    return OldDiskWrites(place, gid, unshared, extends_past, shared < old.commit and bool(shared or unshared))


def _last_shared_index(place: Path, old: LogShape, group: GroupHistory, kept_from: int) -> int:
    """Return an index up to which the old disk at `place` has the same entries as its group, or 0 if that cannot be
    shown. `kept_from` is the oldest index that the group still keeps."""
    newest = max(group.shapes.values(), key=lambda log: log.last)
    # Positions show how far the logs can be equal. They do not show that for entries that the group has compacted.
    end = old.last.index if newest.holds(old.last) is not False else old.last_common_index(newest)
    # Copies of a group that ran apart count the same terms, so only the contents prove that they are equal.
    edges = range(max(end - TAIL_ENTRIES_TO_COMPARE, 0) + 1, end + 2)
    sums = ask_each_or_empty("sums", [place, *group.places.values()], edges=list(edges)) if end else {}
    if end and not sums[place]:
        sums[place] = ask_or_empty("sums", place, edges=list(edges), log_only=True)
    own = dict(zip(edges, sums.get(place, {}).get("sums", ()), strict=False))
    compared = False
    for name, log in group.shapes.items():
        # The uncommitted end of an older log may have been overwritten by a later leader.
        last = log.last.index if log is newest else group.commitment().committed_through(log)
        for index, checksum in zip(edges, sums.get(group.places[name], {}).get("sums", ()), strict=False):
            if index > last or checksum is None or own.get(index) is None:
                continue
            if checksum != own[index]:
                return index - 1 if index > edges[0] and own.get(index - 1) is not None else 0
            compared |= index == end
    # No answer covers entries before the group's oldest one, and every answer says where it begins.
    is_earlier = end < kept_from
    # A disk that has compacted everything, and keeps no past, has only its position to show.
    has_only_position = end == old.first.index and newest.holds(old.first)
    return end if compared or is_earlier or has_only_position else 0


def _writes_between(place: Path, after: int, last: int, shards: int | None) -> list[WriteOnlyOnOldDisk] | None:
    """Replay the entries of the old disk at `place` from `after` + 1 to `last`, and return their writes. Return None if
    some cannot be read, or if they have more than `MAX_KEYS_ONLY_ON_OLD_DISK` key changes."""
    writes = []
    count = 0
    question: Row = {"shards": shards, "names": {}, "prefix": "", "key": None, "around": None, "values_of": []}
    try:
        for page in ask("write_counts", place, after=after, last=last, **question):
            if "rows" not in page and (page["end"] < last or (page["start"] > after and not page["restored"])):
                return None
            for time_ms, kind, _, client, *_, changes, _, _ in page.get("rows", ()):
                if kind != "election":
                    writes.append(WriteOnlyOnOldDisk(time_ms, client, [bytes.fromhex(key) for key, _, _ in changes]))
                    count += len(changes)
            if count > MAX_KEYS_ONLY_ON_OLD_DISK:
                return None
    except Unreadable:
        return None
    return writes
