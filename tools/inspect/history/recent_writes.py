"""Lists all recent writes in a cluster or a peer, with warnings about what the list may lack."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from itertools import pairwise
from math import inf
from os.path import lexists
from pathlib import Path

from shardkv.tools.common.failure import EXIT_UNREACHABLE, fail
from shardkv.tools.inspect.checks.doubts import AvailableDisks, Doubt, doubts_of_peer, open_doubts
from shardkv.tools.inspect.checks.old_disks import WriteOnlyOnOldDisk
from shardkv.tools.inspect.cluster.discovery import discover_peers
from shardkv.tools.inspect.cluster.peer_traces import check_same_cluster
from shardkv.tools.inspect.cluster.reader_client import Unreadable, is_address
from shardkv.tools.inspect.history.write_runs import (
    MAX_PAUSE_IN_RUN_MS,
    HistoriesByGroup,
    RunList,
    WriteObserver,
    list_runs,
)
from shardkv.tools.inspect.messages.configs import Configuration
from shardkv.tools.inspect.messages.progress import ProgressCallback, no_progress
from shardkv.tools.inspect.text.formatting import no_log_message


def list_recent_writes(
    path: Path,
    prefix: bytes,
    shards: int | None,
    progress: ProgressCallback = no_progress,
    observer: WriteObserver | None = None,
    disks: AvailableDisks | None = None,
) -> RunList:
    """Return the recent runs of writes to keys that begin with `prefix`, and what is missing.

    `path` is the directory of a cluster or of a peer, or the address of a peer. `shards` is the cluster's number of
    shards, or None to find it on the disk. `disks` are those of `path`, if the caller has them. Raises `Failure` if no
    group that stores keys can be read there.

    The result's `limits` omit the warnings about individual writes, which matter only to some answers: see
    `add_caveats_to_run_list`.
    """
    disks = disks or AvailableDisks(discover_peers([path]))
    heads, errors = disks.heads, list(disks.errors.values())
    check_same_cluster(list(heads.values()), EXIT_UNREACHABLE)
    disks.refuse_custom_machine()
    # Group 0 is the controllers, or the kvsrv that stands in for them.
    if not any(head.gid for head in heads.values()):
        for place, head in heads.items():
            if head.store == "kvsrv":  # or a folder of `shardkv.open`
                fail(no_log_message(str(place), bytes.fromhex(head.cluster)), EXIT_UNREACHABLE)
        if errors and not lexists(path) and not is_address(path):  # it may be a key, given without a directory
            fail(f"{errors[0].message}: the first argument is a directory, such as shardkv-data", errors[0].exit_code)
        # A peer that could not be read may be of a shard group, so its error comes first.
        raise (
            errors[0]
            if errors
            else Unreadable(path, "it has no peer of a shard group, and so no keys", EXIT_UNREACHABLE)
        )

    listing = write_runs_on_disks(disks, shards, prefix=prefix, progress=progress, observer=observer)
    listing.limits += [f"what {folder} has: it was not read" for folder in disks.scope.beside]
    # A group has None if there is no time after which all its writes are known.
    some_group_was_read = any(ms is not None for ms in listing.complete_after.values())
    faults = (doubt for gid in disks.gids if gid for doubt in disks.faults(gid))
    some_group_was_read |= any(doubt.kind != "maybe-old" for doubt in faults)  # which has withdrawn that time
    if not (listing.runs or listing.damaged or some_group_was_read):  # an empty list would say that nobody wrote
        fail("; ".join(listing.limits) or f"{path}: no log can be read", EXIT_UNREACHABLE)
    return listing


def add_caveats_to_run_list(
    listing: RunList, disks: AvailableDisks, prefix: bytes, is_selected: Callable[[int], bool]
) -> None:
    """Add the warnings about individual writes that could change the runs in `listing`: writes that may be
    uncommitted, and writes to `prefix` that only an old disk has. `is_selected(time_ms)` says whether a write at that
    time matters."""

    def matters(write: WriteOnlyOnOldDisk) -> bool:
        return is_selected(write.time_ms) and any(key.startswith(prefix) for key in write.keys)

    listing.limits += listing.commit_limits(listing.runs)
    for doubt in disks.old_disk_doubts(matters, lacks_past=any(ms != 0 for ms in listing.complete_after.values())):
        _mark_incomplete(listing, doubt, ())


def write_runs_on_disks(
    disks: AvailableDisks,
    shards: int | None,
    *,
    prefix: bytes = b"",
    key: bytes | None = None,
    progress: ProgressCallback = no_progress,
    observer: WriteObserver | None = None,
) -> RunList:
    """Return the recent runs of writes on the disks of one cluster. The other arguments are those of `list_runs`."""
    groups = shard_group_histories(disks)
    listing = list_runs(
        groups,
        shards or disks.shards,
        prefix=prefix,
        key=key,
        names=disks.token_names,
        progress=progress,
        observer=observer,
    )
    if None in listing.complete_after.values():  # a log could not be read to its end, and the limits say why
        listing.doubts += listing.limits
    doubts = disks.write_doubts()
    if not disks.scope.folders:  # a single peer answers for itself
        doubts = [doubt._replace(is_remark=True) for doubt in doubts]
        doubts += doubts_of_peer(disks.peer(disks.scope.places[0]))
    for doubt in doubts:
        _mark_incomplete(listing, doubt, disks.configurations)
    return listing


def shard_group_histories(disks: AvailableDisks) -> HistoriesByGroup:
    """Return the history of each readable shard group, by gid. Other groups that own shards in the last configuration
    map to None."""
    owners = disks.configurations[-1].shards if disks.configurations else ()
    # As an owner, 0 means that no group has the shard. As a peer's group, it is the controllers.
    return {gid: disks.group(gid) if gid in disks.gids else None for gid in (*owners, *disks.gids) if gid}


def _mark_incomplete(listing: RunList, doubt: Doubt, known: Sequence[Configuration]) -> None:
    """Add a doubt to the limits, and withdraw the claims of completeness that it refutes."""
    if doubt.text not in listing.limits:
        listing.limits.append(doubt.text)
    listing.doubts += open_doubts([doubt])
    listing.damaged |= doubt.is_damage
    # A run is `whole` only if it cannot have begun earlier. Writes that were not read may be as late as this.
    unknown_until_ms = -inf
    if doubt.kind in ("fork", "old") and doubt.gid:  # of a fork, each index was read on only one side
        listing.complete_after[doubt.gid] = None
        unknown_until_ms = inf
    elif doubt.kind == "maybe-old" and doubt.gid:
        listing.maybe_old.add(doubt.gid)
    elif doubt.kind == "other-groups":
        unknown_until_ms = inf
    elif doubt.kind == "no-group" and doubt.gid:
        # A group left when the successor of its last configuration came into force. An unknown time may be any.
        left_ms = {gid: after.in_force_ms for config, after in pairwise(known) for gid in config.shards}
        unknown_until_ms = left_ms.get(doubt.gid) or inf
    for run in listing.runs:
        run.whole &= unknown_until_ms <= run.first_ms - MAX_PAUSE_IN_RUN_MS


def trim_to_separator(prefix: bytes) -> bytes:
    """Cut a key prefix back to its last separator, which is any ASCII character but a letter or a digit.

    So two parts of one interrupted bulk command, with the prefixes `user/0` and `user/1`, have one range: `user/`.
    """
    return re.sub(rb"[0-9A-Za-z\x80-\xff]+\Z", b"", prefix)
