"""The list of all recent writes in a cluster or a peer, with what it lacks, and the part of it that concerns one key."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from heapq import nlargest, nsmallest
from itertools import pairwise
from math import inf
from operator import attrgetter
from os.path import commonprefix
from pathlib import Path

from shardkv.tools.common.failure import UNREACHABLE, fail
from shardkv.tools.inspect.ask.beside import AtHand, heading_of, token_names_of
from shardkv.tools.inspect.ask.group_history import GroupHistory, groups_of
from shardkv.tools.inspect.ask.mass_writes import mass_runs_of_key
from shardkv.tools.inspect.ask.reader import Unreadable, maybe, read_each
from shardkv.tools.inspect.ask.runs import PAUSE_MS, Groups, RunList, Watcher, WriteRun, list_runs
from shardkv.tools.inspect.ask.scope import scope_of
from shardkv.tools.inspect.ask.traces import one_cluster, readable_traces
from shardkv.tools.inspect.configs import Configuration
from shardkv.tools.inspect.judge.timeline import configurations
from shardkv.tools.inspect.progress import Progress, unwatched
from shardkv.tools.inspect.summary import PeerSummary
from shardkv.tools.inspect.words import has_no_log

SHOWN = 2
"""Beside its mass writes, a key's history shows this many of its latest runs, of their nearest neighbours, and of their
largest neighbours."""


def write_list(
    path: Path, prefix: bytes, shards: int | None, progress: Progress = unwatched, watcher: Watcher | None = None
) -> RunList:
    """Return the recent runs of writes to keys that begin with `prefix`, and what is missing.

    `path` is the directory of a cluster or of a peer, or the address of a peer. `shards` is the cluster's number of
    shards, or None to find it on the disk. Raises `Failure` if no group that stores keys can be read there.
    """
    scope = scope_of([path])
    errors: list[Unreadable] = []
    heads = dict(read_each(lambda place: (place, heading_of(place)), scope.places, errors.append)[0])
    one_cluster(list(heads.values()), UNREACHABLE)
    # Group 0 is the controllers, or the kvsrv that stands in for them.
    if not any(head.gid for head in heads.values()):
        for place, head in heads.items():
            if head.store == "kvsrv":  # or a folder of `shardkv.open`
                fail(has_no_log(str(place), bytes.fromhex(head.cluster)), UNREACHABLE)
        # A peer that could not be read may be of a shard group, so its error comes first.
        raise errors[0] if errors else Unreadable(path, "it has no peer of a shard group, and so no keys", UNREACHABLE)

    known = configurations(groups_of(readable_traces(place for place, head in heads.items() if head.gid == 0)))
    unread = [error.message for error in errors] + [f"{lost.name} is missing or empty" for lost in scope.lost]
    # `aside` are old disks, and `beside` are folders with more peers inside the cluster's directory.
    unread += [f"what {other} has: it was not read" for other in (*scope.aside, *scope.beside)]
    listing = runs_of_peers(heads, known, shards, prefix=prefix, unread=unread, progress=progress, watcher=watcher)
    # A peer that is only out of reach may be intact. Any other error is damage.
    listing.damaged |= any(error.exit_code != UNREACHABLE for error in errors)
    # A group has None if there is no time after which all its writes are known.
    some_group_was_read = any(ms is not None for ms in listing.complete_after.values())
    if not (listing.runs or listing.damaged or some_group_was_read):  # an empty list would say that nobody wrote
        fail("; ".join(listing.limits) or f"{path}: no log can be read", UNREACHABLE)
    return listing


def runs_of_peers(
    heads: Mapping[Path, PeerSummary],
    known: Sequence[Configuration],
    shards: int | None,
    *,
    prefix: bytes = b"",
    key: bytes | None = None,
    unread: Sequence[str] = (),
    progress: Progress = unwatched,
    watcher: Watcher | None = None,
) -> RunList:
    """Return the recent runs of writes that some peers of one cluster hold.

    `known` are the cluster's configurations, oldest first; the last one shows which groups should be there. `unread`
    are limits that name the peers which are not among `heads`. The other arguments are those of `list_runs`.
    """
    # This peer is asked for the number of shards. Only a shard group has that in its state, and not each peer can tell it.
    place, head = max(heads.items(), key=lambda item: (bool(item[1].gid), bool(item[1].shard_count)))
    groups = _shard_groups(head.cluster, heads, known)
    # The controllers store the names of tokens. If none was given, `AtHand` looks beside the peer's directory.
    controllers = [path for path, peer in heads.items() if peer.gid == 0]
    names = token_names_of(controllers, head.cluster) if controllers else AtHand(place).token_names
    shards = shards or head.shard_count or AtHand(place).shards
    listing = list_runs(groups, shards, prefix=prefix, key=key, names=names, progress=progress, watcher=watcher)
    _note_forks(listing, groups)
    _note_former_groups(listing, groups, known)
    listing.limits += unread
    # A run is `whole` only if it cannot have begun earlier, as it may have in an unknown group.
    if why := _why_groups_may_be_missing(known, heads):
        listing.limits.append(f"the writes of other groups: {why}, so the cluster may have more groups")
        for run in listing.runs:
            run.whole = False
    return listing


def _shard_groups(cluster: str, heads: Mapping[Path, PeerSummary], known: Sequence[Configuration]) -> Groups:
    """Return the history of each shard group at hand, and None for the other owners in the last configuration."""
    owners = known[-1].shards if known else ()
    # As an owner, 0 means that no group has the shard. As a peer's group, it is the controllers.
    groups: dict[int, GroupHistory | None] = {gid: None for gid in owners if gid}
    for gid in {head.gid for head in heads.values()} - {0}:
        places = {str(place): place for place, head in heads.items() if head.gid == gid}
        groups[gid] = GroupHistory(cluster, gid, places)
    return groups


def _note_forks(listing: RunList, groups: Groups) -> None:
    """Mark the list as incomplete if a group is forked: each index was read on only one side."""
    for group in filter(None, groups.values()):
        for peer, other in group.diverged():
            listing.limits.append(f"which history counts: {peer} and {other} have committed different entries")
            listing.complete_after[group.gid] = None
            listing.damaged = True
            for run in listing.runs:
                run.whole = False


def _note_former_groups(listing: RunList, groups: Groups, known: Sequence[Configuration]) -> None:
    """Add a limit for each group that had shards earlier, and is not at hand."""
    # A group left when the successor of its last configuration came into force. If that time is unknown, it may be any.
    left_ms = {gid: after.in_force_ms for config, after in pairwise(known) for gid in config.shards}
    for gid in sorted(left_ms.keys() - {0, *groups}):  # as an owner, 0 is no group
        listing.limits.append(
            f"the writes of group {gid}: it had shards earlier, and none of its peers can be read here"
        )
        for run in listing.runs:  # it may have begun there, unless the group had left a whole pause before
            run.whole &= (left_ms[gid] or inf) <= run.first_ms - PAUSE_MS


def _why_groups_may_be_missing(known: Sequence[Configuration], heads: Mapping[Path, PeerSummary]) -> str:
    """Return why the configurations may not name all groups, or ""."""
    if not known:
        return "no controller was read"
    # A group that has done a step of an unknown change shows that these controllers are behind. `nums` has the last
    # change of each shard. Of each shard group, only the peer with the newest log is asked.
    newest = {head.gid: place for place, head in sorted(heads.items(), key=lambda item: item[1].last) if head.gid}
    changes = (num for place in newest.values() for _, num in maybe("disk_end", place).get("nums", ()))
    latest = max(changes, default=0)
    return f"the controllers that were read do not know change {latest}" if latest > known[-1].num else ""


def runs_around(runs: Sequence[WriteRun], key: bytes) -> tuple[list[WriteRun], int, bytes]:
    """Choose which runs to show in the history of `key`, for which they must have been listed.

    The choice is among the runs that wrote the key, and their neighbours. A neighbour has overwritten or removed
    values, and either lies in the same range of keys or is by the same client.

    Return the chosen runs in order, how many such runs are left out, and a key prefix that covers the runs which
    overwrote or removed the key.
    """
    # `to_key` has what a run did to the key: "created", or "destroyed" if it overwrote or removed it.
    wrote = [run for run in runs if run.to_key]
    latest = wrote[-SHOWN:]
    own = {*mass_runs_of_key(wrote), *latest}
    # Neighbours are sought around the runs that destroyed a value, or else around any of its own, or else the key.
    suspects = [run for run in own if "destroyed" in run.to_key] or own
    ranges = {_range(run.prefix) for run in suspects} or {_range(key)}
    clients = {run.client for run in suspects}

    def is_neighbour(run: WriteRun) -> bool:
        lowest, highest = bytes.fromhex(run.lowest), bytes.fromhex(run.highest)
        # The run's span of keys overlaps those with the prefix. `lowest` is cut, since it may itself begin with it.
        return run.client in clients or any(lowest[: len(prefix)] <= prefix <= highest for prefix in ranges)

    def distance_ms(run: WriteRun) -> int:
        gaps = (max(other.first_ms - run.last_ms, run.first_ms - other.last_ms) for other in latest)
        return min(gaps, default=-run.last_ms)  # if no run wrote the key, the newest are the nearest

    others = [run for run in runs if run not in own and (run.to_key or (run.destroyed and is_neighbour(run)))]
    chosen = {*own, *nsmallest(SHOWN, others, key=distance_ms), *nlargest(SHOWN, others, key=attrgetter("destroyed"))}
    # `commonprefix` is typed to return "" for an empty list. `ranges` is never empty, so `or` is for the type checker.
    prefix = commonprefix([*ranges]) or b""  # noqa: RUF071  # keys are no paths
    return [run for run in runs if run in chosen], len(own) + len(others) - len(chosen), prefix


def _range(prefix: bytes) -> bytes:
    """Cut a key prefix back to its last separator, which is any ASCII character but a letter or a digit.

    So two parts of one interrupted bulk command, with the prefixes `user/0` and `user/1`, have one range: `user/`.
    """
    return re.sub(rb"[0-9A-Za-z\x80-\xff]+\Z", b"", prefix)
