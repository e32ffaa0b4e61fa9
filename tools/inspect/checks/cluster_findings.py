"""The wording of the findings about a whole cluster: those of `shard_check`, `verdict.next_steps` and `run_checks`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple, cast

from shardkv.places import MANIFEST_FILE
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.common.words import join_words
from shardkv.tools.inspect.checks.advice import new_controllers_advice
from shardkv.tools.inspect.checks.findings import WHOLE_CLUSTER_PLACE, Finding, FindingKind
from shardkv.tools.inspect.checks.replica_group import ReplicaGroup
from shardkv.tools.inspect.cluster.discovery import ClusterFolder
from shardkv.tools.inspect.consistency_rules import RequiredMoveStep
from shardkv.tools.inspect.messages.disk_facts import ControllerRecords
from shardkv.tools.inspect.text.formatting import escape_unprintable, format_noun_with_numbers

GROUP_ROLLBACK_CAUSE = "the directories of the whole group were put back from old copies"
RESTORE_NEWEST_ADVICE = "Do not start the cluster. Keep copies. Put the newest directories of {0} back"

# --- groups that are older than the others ----------------------------------------------------------------------------


def stale_group(group: ReplicaGroup, missed: list[tuple[int, RequiredMoveStep]], with_controllers: bool) -> Finding:
    """Report a group whose disks are too old to show shard moves that it must have made. `missed` has (shard, step)
    pairs, and `with_controllers` says whether the controllers were read too."""
    reasons: dict[str, list[int]] = {}
    for shard, (num, gains, other) in missed:
        done = "gave it" if gains else "took from it"
        why = f"since change {num}, group {other} serves its" if other else f"change {num} is in force, and {done}"
        reasons.setdefault(why, []).append(shard)
    evidence = [f"{why} {format_noun_with_numbers('shard', shards)}" for why, shards in reasons.items()]
    evidence.append(f"no state and no log of {join_words(disk.label for disk in group.disks)} has that step")
    moved = format_noun_with_numbers("shard", [shard for shard, _ in missed])
    text = f"it is older than the other groups: it has missed the moves of {moved}"
    cause = GROUP_ROLLBACK_CAUSE + ("" if with_controllers else ", or a change was cancelled with --accept-loss")
    advice = f"{RESTORE_NEWEST_ADVICE.format(group.place)}, or all groups from one backup."
    return Finding("fault", "old-group", group.place, text, group.labels, tuple(evidence), cause, advice)


def _stale_controllers_advice(controllers: ReplicaGroup) -> str:
    otherwise = new_controllers_advice(controllers.disks[0].place)
    return (
        f"{RESTORE_NEWEST_ADVICE.format('the controllers')}. If those are lost, stop the controllers, and {otherwise}"
    )


def stale_controllers(controllers: ReplicaGroup, posted: int, ahead: Mapping[int, int]) -> Finding:
    """Report that the controllers know of no change after number `posted`, although some groups do. `ahead` maps each
    such group to its latest change."""
    text = f"the controllers are older than the groups: they know no change after {posted}"
    evidence = tuple(f"group {gid} has done a step of change {num}" for gid, num in ahead.items())
    cause = GROUP_ROLLBACK_CAUSE if posted else "the controllers are new"
    advice = _stale_controllers_advice(controllers) if posted else ""
    return Finding("fault", "old-group", controllers.place, text, controllers.labels, evidence, cause, advice)


def controllers_before_rebuild(controllers: ReplicaGroup, later: Sequence[int]) -> Finding:
    """Report controllers that date from before a rebuild: the groups in `later` have seen a higher epoch."""
    text = "the controllers are older than the last rebuild: the groups refuse them"
    evidence = tuple(f"group {gid} has obeyed controllers of a later epoch" for gid in later)
    suspects = controllers.labels
    advice = _stale_controllers_advice(controllers)
    return Finding("fault", "old-group", controllers.place, text, suspects, evidence, GROUP_ROLLBACK_CAUSE, advice)


# --- changes and service ----------------------------------------------------------------------------------------------


def recorded_repair(place: str, kind: str, num: int, text: str) -> Finding:
    """Report an item of `ControllerRecords.repairs`."""
    return Finding("note", cast("FindingKind", kind), place, f"configuration {num}: {escape_unprintable(text)}")


def unfinished_change(place: str, records: ControllerRecords, progress: Mapping[tuple[int, str], list[int]]) -> Finding:
    """Report a configuration change that has begun but is not finished. `progress` lists its shards by (gid, shard
    state)."""
    evidence = tuple(
        f"in the stored state of group {gid}: {format_noun_with_numbers('shard', shards)} {state}"
        for (gid, state), shards in progress.items()
    )
    moves = f": it moves {format_noun_with_numbers('shard', records.open)}" if records.open else ""
    text = f"change {records.posted} is {'cancelled, but not over' if records.cancelled else 'not finished'}{moves}"
    advice = "Nothing is lost. The controllers finish it when all groups run: see `shardkv ctrl status --dir DIR`."
    if records.retired & records.groups.keys():  # a recovery waits for the operator
        advice = ""
    return Finding("note", "unfinished-change", place, text, (), evidence, advice=advice)


def cancelled_change(place: str, records: ControllerRecords) -> Finding:
    """Report that the last configuration change was cancelled, and that the cancellation is complete."""
    stayed = (
        f": {format_noun_with_numbers('shard', records.open)} did not move"
        if records.open
        else ", after all its shards had moved"
    )
    advice = "`shardkv inspect config-history DIR` shows when. The note stays until the next change."
    return Finding("note", "cancelled-change", place, f"change {records.posted} was cancelled{stayed}", advice=advice)


UNSERVED_REASON_TEXTS = {
    "lost": "until a recovery is finished",
    "down": "while group {number} has no majority",
    "moving": "until change {number} has gone on",
    "stuck": "while frozen at group {number}, for a move that has ended",
}


class UnservedReason(NamedTuple):
    """The reason why a shard has no service. `number` is the group or the change that its text in
    `UNSERVED_REASON_TEXTS` names."""

    why: Literal["lost", "down", "moving", "stuck"]
    number: int = 0


def unserved_shards(shards: Sequence[int], outage: UnservedReason) -> Finding:
    """Report that `shards` cannot be served, for the reason `outage`."""
    why = UNSERVED_REASON_TEXTS[outage.why].format(number=outage.number)
    return Finding(
        "note", "not-served", WHOLE_CLUSTER_PLACE, f"{format_noun_with_numbers('shard', shards)} cannot be served {why}"
    )


def controllers_unavailable(lacking: Literal["majority", "configuration"]) -> Finding:
    """Report that the controllers cannot tell a client where the shards are."""
    text = f"no shard can be served to a new client while the controllers have no {lacking}"
    return Finding("note", "not-served", WHOLE_CLUSTER_PLACE, text)


def old_feature_level(level: int) -> Finding:
    """Report that the cluster's feature level is still to rise."""
    advice = "It rises by itself when it runs with this release. If it does not, `shardkv status --dir DIR` says why."
    return Finding(
        "note",
        "level",
        WHOLE_CLUSTER_PLACE,
        f"a group is still at level {level}, and this release offers {HIGHEST_LEVEL}",
        advice=advice,
    )


# --- what was not checked ---------------------------------------------------------------------------------------------


def unreadable_manifest(folder: ClusterFolder) -> Finding:
    """Report a `cluster.toml` that cannot be used."""
    text = f"it cannot be read, so it is unknown which peers belong here: {folder.unreadable}"
    return Finding("unchecked", "unreadable", str(folder.path / MANIFEST_FILE), text)


def folder_not_read(path: Path) -> Finding:
    """Report a subfolder of the cluster's directory that holds more peer directories, which were not read."""
    text = "it has more directories of peers, which were not read"
    return Finding("unchecked", "not-read", str(path), text, advice="If its peers belong to the cluster, name it, too.")


def group_not_compared(group: ReplicaGroup) -> Finding:
    """Report a group that `shard_check` had to skip."""
    text = "too few of its peers vote and have a state: it was not compared with the other groups"
    return Finding("unchecked", "not-compared", group.place, text, advice="Start the group, and ask again.")


def entries_not_compared_warning(group: ReplicaGroup, last: int) -> str:
    """Return a warning that the entries up to index `last` were not compared, because some peers have compacted
    them."""
    return f"{group.place}: entries 1..{last} are compacted on some peers, so a fork among them may go unseen"
