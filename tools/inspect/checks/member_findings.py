"""The wording of what `member_check` finds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from shardkv.places import MANIFEST_FILE, parse_peer_name, peer_name
from shardkv.store.presence import is_dir
from shardkv.tools.cluster.remote.unfinished import gid_from_peer_name
from shardkv.tools.common.words import join_words, pluralize
from shardkv.tools.inspect.checks.advice import MOVED_BY_HAND_CAUSE, lost_disk_advice, replace_disk_command
from shardkv.tools.inspect.checks.findings import WHOLE_CLUSTER_PLACE, Finding
from shardkv.tools.inspect.checks.peer_check import usable_voters
from shardkv.tools.inspect.checks.replica_group import PeerLog, ReplicaGroup
from shardkv.tools.inspect.cluster.discovery import replace_disk_command_text
from shardkv.tools.inspect.messages.disk_facts import DiskOwner, InspectedDisk

KEEP_BOTH_COPIES_ADVICE = (
    "Keep both: their group has two histories, and "
    "`shardkv inspect lost DIR` lists the writes that the cluster's side lacks."
)


def mixed_clusters(by_cluster: Mapping[str, Sequence[InspectedDisk]], suspects: tuple[str, ...]) -> Finding:
    """Report disks of several clusters."""
    parts = []
    for cluster, disks in sorted(by_cluster.items()):
        places = ", ".join(str(disk.place) for disk in disks)
        parts.append(f"{places} of cluster {cluster[:8]}")
    text = f"peers of {len(by_cluster)} clusters are mixed: {'; '.join(parts)}"
    advice = (
        f"Move {join_words(suspects)} elsewhere, and put the cluster's own directories back: no other can start here."
    )
    return Finding("fault", "foreign", WHOLE_CLUSTER_PLACE, text, suspects, (), MOVED_BY_HAND_CAUSE, advice)


def foreign_manifest(in_manifest: str | None, on_disks: str | None, suspects: tuple[str, ...]) -> Finding:
    """Report that `cluster.toml` and the disks name different clusters."""
    text = f"{MANIFEST_FILE} is of cluster {in_manifest!s:.8}, but the peers are of cluster {on_disks!s:.8}"
    advice = "Put settings and data of one cluster together."
    return Finding("fault", "foreign", WHOLE_CLUSTER_PLACE, text, suspects, (), MOVED_BY_HAND_CAUSE, advice)


def duplicate_disks(
    original: InspectedDisk, copy: InspectedDisk, owner: DiskOwner, suspects: tuple[str, ...], advice: str
) -> Finding:
    """Report two copies of one disk. `advice` says which to keep."""
    first, second = sorted((original.place, copy.place))
    text = f"{first} and {second} are copies of one disk, of peer {owner.peer} of group {owner.gid}"
    if parse_peer_name(copy.label):
        text += ": one of them replaces another peer's"
    advice = f"Never run both: the peer would vote twice. {advice}"
    return Finding("fault", "copy", WHOLE_CLUSTER_PLACE, text, suspects, (), MOVED_BY_HAND_CAUSE, advice)


def move_either_advice(labels: Sequence[str]) -> str:
    """Advise giving up any one of these copies."""
    return f"Move {join_words(labels, 'or')} elsewhere."


def keep_newer_advice(old: InspectedDisk, new: InspectedDisk, owner: DiskOwner) -> str:
    """Advise running the newer of two copies."""
    if new.place.name == owner.name:  # it may be where it belongs
        step = f"Run only that one, and keep {old.label} out of the cluster's directory."
    else:
        step = f"Move {old.label} elsewhere, and {new.label} to {old.place.with_name(owner.name)}."
    return f"{new.label} is the newer one. {step}"


def misplaced_disk(disk: InspectedDisk, owner: DiskOwner, home: Path) -> Finding:
    """Report a disk that is in the wrong directory. `home` is the directory in which its peer expects it."""
    advice = f"If it is that peer's newest directory, move it to {home}. Inspect again before you start it."
    text = f"it has the disk of {owner.name}"
    return Finding("fault", "misplaced", str(disk.place), text, (disk.label,), (), MOVED_BY_HAND_CAUSE, advice)


def replaced_disk(
    disk: InspectedDisk, owner: DiskOwner, own: int, newest: int, source: str, *, by_renewal: bool
) -> Finding:
    """Report a disk of incarnation `own`, whose peer has the incarnation `newest` according to `source`."""
    text = f"it is a disk of {owner.name} that was replaced"
    evidence = (f"it has incarnation {own}, and {source} says {newest}",)
    if by_renewal:
        cause = "`shardkv ctrl renew` has made new controllers since"
        advice = "Move it elsewhere. Put the new controller's directory there, or make it with `shardkv serve --new`."
    else:
        cause = "the old directory was put back, or `shardkv peer replace` was interrupted"
        advice = (
            "Its group refuses it. Move it elsewhere and put the newer directory back, "
            f"or run {replace_disk_command(disk)}."
        )
    return Finding("fault", "replaced", str(disk.place), text, (disk.label,), evidence, cause, advice)


def lost_disk(path: Path, name: str, group: ReplicaGroup | None, size: int, *, whole: bool) -> Finding:
    """Report the empty or missing directory of the voter `name`. `size` is the group's number of voters, or 0 if that
    is unknown. `whole` says whether the directory belongs in a folder that holds a whole cluster."""
    text = f"the directory of {name} is {'empty' if is_dir(path) else 'missing'}"
    left = [] if group is None else group.intact_voters
    voters = f" has {pluralize(size, 'voter')}" if size else ""
    evidence = f"group {gid_from_peer_name(name)}{voters}; intact: {join_words(left) or 'no peer'}"
    if_lost = lost_disk_advice(
        gid_from_peer_name(name),
        path,
        replace_disk_command_text(path, name),
        usable_voters(group) if group else (),
        size,
        whole=whole,
    )
    advice = f"If you have it, put it back as it was. {if_lost}"
    cause = "it was deleted or moved, or its disk is not mounted"
    return Finding("fault", "missing", str(path), text, (name,), (evidence,), cause, advice)


def maybe_new_disk(path: Path, names: Sequence[str]) -> Finding:
    """Report a directory that has only `names`, if any, and whose peer may just be new."""
    has = f"has only {join_words(f'{name}/' for name in names)}" if names else "is missing or empty"
    text = f"its directory {has}: either its creation is not finished, or files were deleted or are not mounted"
    advice = "If the peer is new, repeat the command that was to create it. Otherwise put its files back."
    return Finding("unchecked", "missing", str(path), text, advice=advice)


def peers_not_seen(names: Sequence[str], *, controllers: bool) -> Finding:
    """Report that the disks of the peers `names` were not given, and may be intact elsewhere. With `controllers`, the
    same holds for the controllers."""
    unseen = [join_words(names)] if names else []
    if controllers:
        unseen.append("the controllers")
    text = f"not at hand, and so not compared: {'; '.join(unseen)}"
    advice = "Give the directory of the whole cluster, copies of all peers in one directory, or --connect."
    return Finding("unchecked", "not-seen", WHOLE_CLUSTER_PLACE, text, advice=advice)


def recreated_disk(group: ReplicaGroup, log: PeerLog, witness: str, intact: Sequence[str]) -> Finding:
    """Report that a member's disk is missing, and that the member was started on a new, empty disk, which its group
    refuses. `witness` is the peer that proves it."""
    text = f"the disk of {peer_name(group.gid, log.shape.peer)} is missing: this is a new one, which its group refuses"
    evidence = (f"{witness} has bootstrapped the group without this disk",)
    cause = "the peer was started with `serve --new` after its directory was lost, or while its disk was not mounted"
    if_lost = lost_disk_advice(
        group.gid, log.disk.place, replace_disk_command(log.disk), intact, group.size, whole=False
    )
    advice = f"If you have the old directory, put it back as it was. {if_lost}"
    return Finding("fault", "missing", str(log.disk.place), text, (log.label,), evidence, cause, advice)
