"""The check whether a peer whose files are missing may just be new.

**The rule**: missing files are a fault, unless an interrupted creation can leave the directory like that, and nothing
shows that the peer has had a complete disk.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from shardkv.places import parse_peer_name
from shardkv.store.directory import OWNER_FILE, list_non_ignored_names
from shardkv.store.presence import exists
from shardkv.tools.inspect.checks import member_findings
from shardkv.tools.inspect.checks.findings import Finding
from shardkv.tools.inspect.checks.replica_group import PeerLog, ReplicaGroup
from shardkv.tools.inspect.checks.shard_check import CommittedConfig
from shardkv.tools.inspect.cluster.discovery import canonical_peer_path, was_created
from shardkv.tools.inspect.cluster.event_log import read_event_log
from shardkv.tools.inspect.cluster.reader_client import ask_or_empty


def excuse_if_maybe_new(fault: Finding, groups: Mapping[int, ReplicaGroup], known: CommittedConfig | None) -> Finding:
    """Return an unchecked finding if the peer whose files `fault` misses may never have had any, or else `fault`."""
    path = Path(fault.place)
    try:
        names = list_non_ignored_names(path) if exists(path) else []
    except OSError:
        return fault
    maybe_new = member_findings.maybe_new_disk(path, names)
    # The two databases are made one after the other, in either order. Each is called NAME.new until it is complete.
    if complete := [name for name in names if name not in ("log.new", "state.new")]:
        # A used state may be as empty as a new one, but a peer has opened it.
        if complete not in (["log"], ["state"]) or os.access(path / "state" / OWNER_FILE, os.F_OK):
            return fault
        info = ask_or_empty("info", path)
        # Without its log, a peer with a user's own state machine shows no position.
        position = info.get("last") or info.get("applied")
        if not position or info["boot"] or position > [1, 1]:  # a new log has at most entry 1:1
            return fault
        if info["mode"] == "recovering":  # its group has accepted this disk, and given up any earlier one
            return maybe_new
    has_had_disk = _has_had_disk(canonical_peer_path(path), groups, known, is_empty=not names)
    return fault if has_had_disk else maybe_new


def _has_had_disk(
    path: Path, groups: Mapping[int, ReplicaGroup], known: CommittedConfig | None, *, is_empty: bool
) -> bool:
    """Return whether anything outside the directory `path` suggests that its peer has had a complete disk."""
    gid, peer = parse_peer_name(path.name) or (-1, -1)
    group = groups.get(gid, ReplicaGroup(gid, ()))
    if (events := read_event_log(path)) and events.has_run:
        return True
    # A learner is added before it has a disk. It has one before its promotion is appended to any log.
    if group.voter_sets and not any(peer in voters for voters in group.voter_sets):
        return False
    # A half-created directory's own log has its disk's id too, which proves nothing.
    other_logs = [log for log in group.logs if canonical_peer_path(Path(log.disk.place)) != path]
    if was_created(path) or any(_shows_disk_of(peer, log) for log in other_logs):
        return True
    # Without the directory, only the new disks of its group can hint at a creation.
    if not exists(path) and not group.logs:
        return True
    # Its group may have served without it, if it is joining. But only the files of a creation suggest so.
    size = _size_if_in_service(gid, groups, known)
    return size > 0 and (peer < size or is_empty)


def _shows_disk_of(peer: int, log: PeerLog) -> bool:
    """Return whether `log` shows that the voter `peer` of its group has had a disk."""
    # No peer of a new group votes before all have a disk. `up` creates voters, but all before it starts the first.
    has_voted = log.facts.mode == "voter" and log.facts.boot > 0
    has_group_begun = has_voted or log.facts.mode == "recovering" or log.shape.last.index > 1
    return has_group_begun or peer in log.facts.disk_ids


def _size_if_in_service(gid: int, groups: Mapping[int, ReplicaGroup], known: CommittedConfig | None) -> int:
    """Return how many peers of group `gid` have served, according to the other groups. It may have had more."""
    if gid != 0:
        return known.records.groups.get(gid, 0) if known else 0
    # Shards come only from controllers. Their number is not recorded.
    has_shards = any(log.facts.shards or log.facts.moves for group in groups.values() for log in group.logs)
    return 1 if has_shards else 0
