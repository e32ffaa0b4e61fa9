"""The messages for the findings of `old_disk_check`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from shardkv.tools.common.words import join_words, pluralize
from shardkv.tools.inspect.checks.advice import OLD_COPY_CAUSE
from shardkv.tools.inspect.checks.findings import WHOLE_CLUSTER_PLACE, Finding
from shardkv.tools.inspect.checks.member_check import OldDisk
from shardkv.tools.inspect.checks.replica_group import ReplicaGroup
from shardkv.tools.inspect.messages.disk_facts import ControllerRecords, InspectedDisk
from shardkv.tools.inspect.text.formatting import format_noun_with_numbers

LIST_LOST_KEYS_ADVICE = "`shardkv inspect lost DIR` lists the keys."
OLD_DISK_DESCRIPTIONS = {
    "replaced": "the old disk of a replaced peer",
    "removed": "{name} was removed from its group, as the log of {who} says",
    "renewal": "the disk of a controller from before the current ones",
    "aside": "an old disk that was set aside",
}


class LostKeyCount(NamedTuple):
    """The result of counting lost keys: their `total`, the groups whose disks still hold the lost writes (`holders`),
    and what the search could not cover (`limits`)."""

    total: int
    holders: set[int]
    limits: tuple[str, ...]


def old_disk_note(old: OldDisk, *, is_ahead: bool, is_compared: bool) -> Finding:
    """Return a note about the old disk `old`. `is_ahead` means that it has committed entries that its group lacks, and
    `is_compared` that it was compared with its group."""
    disk = old.disk
    what = OLD_DISK_DESCRIPTIONS[old.why].format(name=disk.owner and disk.owner.name, who=old.who)
    if is_ahead:
        standing = "it has committed entries that its group lacks"
    elif disk.facts is None:
        standing = f"it cannot be read, and is not compared ({'; '.join(disk.problems[:1])})"
    else:
        standing = "it shows no loss" if is_compared else "it is not compared"
    return Finding("note", "set-aside", str(disk.place), f"{what}: {standing}")


def group_rollback_fault(group: ReplicaGroup, disk: InspectedDisk) -> Finding:
    """Return the fault that `group` has lost committed entries that the old `disk` still has."""
    text = f"{disk.label} has committed entries that the group has lost"
    evidence = (
        f"{disk.label} is no member, but none of the members knows that",
        *(log.describe_log_end() for log in group.logs),
    )
    advice = f"Do not start the group. Keep copies, and put its newest directories back. {LIST_LOST_KEYS_ADVICE}"
    return Finding("fault", "rolled-back", group.place, text, group.labels, evidence, OLD_COPY_CAUSE, advice)


def retired_group_note(gid: int, disks: Sequence[InspectedDisk], *, awaits_recovery: bool) -> Finding:
    """Return a note that group `gid` was given up, which says which of its `disks` are intact."""
    intact = [disk.label for disk in disks if not disk.damage]
    text = f"it was given up; intact: {join_words(intact) or 'no peer at hand'}"
    evidence = tuple(f"{disk.label}: {disk.damage[0]}" for disk in disks if disk.damage)
    advice = "Keep these directories: the recovery needs them." if awaits_recovery and intact else ""
    return Finding("note", "given-up", f"group {gid}", text, (), evidence, advice=advice)


def loss_accepting_actions(records: ControllerRecords | None, abandoned: Sequence[InspectedDisk]) -> list[str]:
    """Return a phrase for each recorded action by which the operator accepted a loss: a recovery, `--accept-loss`, or
    giving up one of the `abandoned` disks."""
    changes = []
    if records is not None:
        changes = [f"the recovery in change {num}" for kind, num, _ in records.repairs if kind == "recovery"]
        if records.accepts_loss:
            changes.append(f"change {records.posted} with --accept-loss")
    return changes + [f"giving up {disk.label}" for disk in abandoned]


def accepted_loss_note(actions: Sequence[str], keys: LostKeyCount, *, over_network: bool) -> Finding:
    """Return the note that the operator accepted a loss by `actions`, with the number of lost keys if that
    is known."""
    text = f"a loss was accepted by {join_words(actions) or 'giving up a copy of a shard'}: "
    if keys.total:
        holders = format_noun_with_numbers("group", keys.holders)
        text += f"the cluster lacks writes of {pluralize(keys.total, 'key')}, which disks of {holders} have"
    elif over_network:  # running peers cannot replay their logs for a caller
        text += "the lost keys cannot be counted over the network, only from the peers' directories"
    elif keys.limits:  # for example, a log without its state has writes that cannot be replayed
        text += "the number of lost keys is not known: the search found 0 keys, but was incomplete"
    else:
        text += (
            "the directories at hand have 0 keys with writes that the cluster lacks, but lost ones may have had more"
        )
    advice = f"{LIST_LOST_KEYS_ADVICE} The note stays while a disk has these writes." if keys.total else ""
    return Finding("note", "accepted-loss", WHOLE_CLUSTER_PLACE, text, (), keys.limits, advice=advice)
