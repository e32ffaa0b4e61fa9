"""Advice for the operator: what is unfinished in a cluster, and which commands to run next. `status`, `up` and
`inspect` all take their advice from here.

Each of them fills a `ClusterSituation` with what it can see: from the peers that answer, from the directory, or from
the disks.

**The rule**: the commands can be run as they are, in their order. Only a word in capitals must be replaced. None has
`--yes`, and none that gives something up comes without its condition.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from shardkv.peer.rescue_marker import put_back_advice
from shardkv.places import InitialDataSource, parse_peer_name, read_remaining_keys_advice, settings_file
from shardkv.shell import CommandArgument, command
from shardkv.tools.common.recovery_text import UnfinishedRecoveryRequest

NEW_ADDRESS_PLACEHOLDER = "HOST:PORT"


@dataclass(frozen=True)
class ClusterSituation:
    """Everything known about a cluster that the advice for its operator depends on. Groups are identified by gid, and
    the controllers are group 0."""

    folder: Path | None = None
    local: bool = False
    """Whether `shardkv up` runs the cluster."""
    source: str = ""
    """The data that a new cluster is still being filled from, or "" (see `Manifest.source`)."""
    has_a_past: bool = False
    """Whether the cluster has ever had a configuration, judging by its manifest or by a group's shards."""
    num: int | None = None
    """The number of the current configuration, or None if the controllers have not reported it."""
    due: str = ""
    """The work that must come before the first configuration, such as "restore" or "rebuild", or "" (see
    `shardkv.ctrler.first_change`)."""
    members: frozenset[int] = frozenset()
    """The gids in the current configuration and in the next one. If the controllers have not reported those, the active
    shard groups in `cluster.toml`, or none in a survey."""
    left_out: frozenset[int] = frozenset()
    retired: frozenset[int] = frozenset()
    """The groups that were given up for good (see `shardkv.ctrler.repairs`)."""
    recoveries: Sequence[UnfinishedRecoveryRequest] = ()
    nameless: Sequence[int] = ()
    """The groups that have no identity yet (see `shardkv.ctrler.api.Overview`)."""
    groups: frozenset[int] = frozenset()
    """The groups that should be running, whether or not they are in the configuration."""
    highest: int = 0
    """The highest gid in `cluster.toml`."""
    leading: frozenset[int] = frozenset()
    stopped: frozenset[int] = frozenset()
    """The groups that `shardkv up` would start."""
    foreign: str = ""
    """A hint to append to the advice if this user cannot start a peer because its files belong to somebody else, or
    ""."""
    down: frozenset[int] = frozenset()
    """The groups that have no majority, perhaps permanently. Groups that `shardkv up` can simply start again are left
    out."""
    blocking: frozenset[str] = frozenset()
    """The recovering voters of groups whose other voters are no majority. These groups are `down` for good."""
    stateless: frozenset[int] = frozenset()
    """The groups in which each peer waits for a snapshot that none can send. These are `down` for good."""
    lost: frozenset[str] = frozenset()
    """The `shardkv up` peers that cannot start because their log (for a kvsrv, its state) is gone."""
    with_state: frozenset[str] = frozenset()
    """The `lost` peers that still have their state."""
    has_kvsrv: bool = False
    """Whether the cluster's controller is a kvsrv."""
    errors: Mapping[str, str] = field(default_factory=dict)
    """The error with which each peer that is not `lost` has exited, by name. The cause may be gone by now."""
    refused: frozenset[str] = frozenset()
    """The peers in `errors` that exited before they had recovered their disks, which may be damaged."""
    dead: frozenset[str] = frozenset()
    """The `shardkv up` voters that are not running, in groups that work without them."""
    unresolved: frozenset[int] = frozenset()
    """The groups that are `down`, and have a member whose DNS lookup has failed."""
    is_unseen: bool = False
    """Whether the DNS lookups of all peers have failed."""
    controllers: Mapping[str, str] = field(default_factory=dict)
    """The controllers' addresses, by name."""
    unstarted: Sequence[int] = ()
    """The controllers' incarnations, or empty in a `shardkv up` cluster, or if the manifest or a peer shows that they
    have run."""
    running: frozenset[str] = frozenset()
    on_disk: Mapping[str, Path] = field(default_factory=dict)
    """The directory of each peer whose data is available on this machine, by name. (`running` has the peers that
    answer.)"""
    empty: frozenset[str] = frozenset()
    """The peers that wait with an empty directory (`shardkv.tools.cluster.procedures.empty_peer`). They have no
    settings files."""
    rescuing: frozenset[str] = frozenset()
    """The peers that still have to copy their deleted files (`shardkv.peer.rescue`)."""
    rescued: Mapping[str, Path] = field(default_factory=dict)
    """The copies that peers have made of their deleted files, by the names of the peers that still lack these files."""
    returned: Mapping[str, str] = field(default_factory=dict)
    """The names of peers that answer though they were given up, by their addresses."""
    levels: Mapping[int, int] = field(default_factory=dict)
    """The feature levels of the controllers and the member groups, by gid, as far as they are known."""


class OperatorStep(NamedTuple):
    """One piece of advice for the operator. `kind` identifies it for programs, and `text` leads up to the `commands`,
    if there are any. If `is_due` is False, no action is required: the problem may pass, or is reported in another way.
    """

    kind: str
    text: str
    commands: Sequence[str] = ()
    is_due: bool = True

    @property
    def advice(self) -> str:
        """The step's commands, joined into one line."""
        return ", then ".join(f"`{one}`" for one in self.commands)

    def __str__(self) -> str:
        return f"{self.text}: {self.advice}" if self.commands else self.text


def pending_operator_steps(situation: ClusterSituation) -> list[OperatorStep]:
    """List what is unfinished, in the order in which it should be done. Later steps may show only when these are
    done."""
    steps = []
    if situation.returned:
        peers = ", ".join(sorted(f"{name} at {address}" for address, name in situation.returned.items()))
        text = (
            f"peers that were given up answer: {peers}. Stop them, and keep them off: what clients write there is lost"
        )
        steps.append(OperatorStep("returned", text))
    if situation.rescuing:  # all other advice must wait, since it may stop these peers
        text = (
            f"{', '.join(sorted(situation.rescuing))}: still copying deleted files. Do not kill such a peer: "
            "it exits by itself"
        )
        return [*steps, OperatorStep("rescuing", text, is_due=False)]
    for name, copy in sorted(situation.rescued.items()):
        if gid_from_peer_name(name) not in situation.retired:  # those must stay off
            text = f"files of {name} were deleted or replaced. {put_back_advice(copy)}"
            steps.append(OperatorStep("rescued", text, is_due=False))
    if (first := _unfinished_initial_data_advice(situation)) is not None:
        return [*steps, first]
    if situation.unresolved:
        text = (
            f"{_format_groups(situation.unresolved)}: peers were not asked, because their DNS lookups failed, "
            "and they may well run. "
        )
        text += "First check this machine's name service, and the addresses"
        steps.append(OperatorStep("unresolved", text, is_due=False))
        if situation.is_unseen:  # nothing suggests that a peer is lost
            return steps
    steps += _restart_steps(situation)
    steps += _lost_log_advice(situation)
    steps += _empty_peer_steps(situation)
    if (procedure := _next_repair_step(situation) or _identity_advice(situation)) is not None:
        steps.append(procedure)
    return steps


def _restart_steps(situation: ClusterSituation) -> Iterator[OperatorStep]:
    """Advise how the peers of `shardkv up` that do not run come back, unless their groups have lost the majority."""
    startable = sorted(situation.dead - situation.lost)
    if situation.stopped or startable:
        who = (
            f"{_format_groups(situation.stopped)}: most peers do not run"
            if situation.stopped
            else f"not running: {', '.join(startable)}"
        )
        start = "Start them" if situation.stopped or len(startable) > 1 else "Start it"
        if _peer_names_in_groups(situation.stopped, set(situation.refused)):
            # Only `inspect` reads the disks. Its cure, such as swapping two directories back, may spare a recovery.
            inspect = command("shardkv inspect", situation.folder or Path())
            start = f"First run `{inspect}`, which says how to remove the cause of each error above. {start}"
        elif (
            _peer_names_in_groups(situation.stopped, set(situation.errors)) or situation.errors.keys() & startable
        ):  # the start alone may fail again
            start = f"Remove the cause of each error above, if you can. {start}"
        yield OperatorStep(
            "stopped",
            who + (situation.foreign or f". {start}"),
            [command("shardkv up --detach", dir=situation.folder)],
            is_due=False,
        )
    for name in sorted(situation.dead & {*situation.lost, *situation.refused}):
        text = f"{name} has lost its log. If you have it, put it back as it was. Otherwise"
        if name in situation.refused:
            text = f"if {name} cannot start from its disk,"
        replace = command("shardkv peer replace", name, dir=situation.folder)
        yield OperatorStep("replace", f"{text} give it a new disk, which its group fills", [replace], is_due=False)


def _lost_log_advice(situation: ClusterSituation) -> Iterator[OperatorStep]:
    """Name the `lost` peers of groups without a majority, and what to try before a repair gives something up."""
    names = _peer_names_in_groups(situation.down - situation.retired, set(situation.lost))
    if not names:
        return
    has_kvsrv = situation.has_kvsrv and gid_from_peer_name(names[0]) == 0
    what = "log" if not has_kvsrv else "state" if len(names) == 1 else "state or log"
    who = f"{names[0]} has lost its {what}" if len(names) == 1 else f"{', '.join(names)} have each lost their {what}"
    texts = [f"{who}. If you can, put it back as it was, or mount its disk"]
    # A rebuild needs nothing of a controller's state.
    texts += [
        read_remaining_keys_advice(situation.on_disk[name])
        for name in names
        if name in situation.with_state and gid_from_peer_name(name)
    ]
    yield OperatorStep("lost", ". ".join(texts), is_due=False)


def _next_repair_step(situation: ClusterSituation) -> OperatorStep | None:
    """Return the first repair that is needed. A rebuild needs controllers, and a recovery needs a configuration."""
    if 0 in situation.down:
        return _start_renewed_controllers_advice(situation) or _renew_controllers_step(situation)
    is_empty = situation.num == 0 and not situation.members
    has_lost_configuration = is_empty and (situation.due or situation.has_a_past)  # a new cluster is empty, too
    came_back = situation.leading & situation.members & (situation.left_out - situation.retired)
    if has_lost_configuration or came_back:
        return _rebuild_controllers_step(situation)
    if lost := situation.members & (situation.left_out | situation.retired | situation.down):
        return _recovery_advice(situation, lost)
    return None


def _identity_advice(situation: ClusterSituation) -> OperatorStep | None:
    """Advise `shardkv upgrade` if some groups have no identity. It gives them one, or says why it cannot."""
    if situation.nameless:
        text = (
            f"{_format_groups(situation.nameless)}: no identity yet. If that stays, "
            "see that the peers with its shards run, then"
        )
        return OperatorStep("identity", text, [command("shardkv upgrade", dir=situation.folder)], is_due=False)
    return None


def _empty_peer_steps(situation: ClusterSituation) -> Iterator[OperatorStep]:
    if lost := frozenset(map(gid_from_peer_name, situation.empty)) & situation.down - situation.retired:
        text = f"{_format_groups(lost)}: too many peers are empty to heal. If you have their disks, put them back. "
        have_run = lost <= situation.members | ({0} if situation.has_a_past else set())
        text += "Otherwise: " if have_run else "If they have never run, start them with --found. Otherwise do not: "
        if situation.empty.issuperset(situation.controllers) and not situation.running:
            text += "if all disks are lost, make a new cluster with `--found group`, and `shardkv restore` a backup"
        else:
            text += "see below"
        if waiting := sorted(lost - situation.members):
            pods = ", ".join(
                f"`{command('kubectl delete pod -l', 'app=shardkv,group=' + str(gid))}`" for gid in waiting
            )
            text += f". On Kubernetes, a setting reaches waiting pods only if you apply it and then run {pods}"
        yield OperatorStep("empty", text, is_due=False)


def _unfinished_initial_data_advice(situation: ClusterSituation) -> OperatorStep | None:
    """Advise how to finish an interrupted restore or `up --from`, or return None if there is none. Once the controllers
    have a configuration, `source` is trusted only in a `shardkv up` cluster, which has a single manifest."""
    kind = InitialDataSource.parse(situation.source).kind if situation.local or situation.num == 0 else ""
    if situation.due == "restore" or kind == "restore":
        text = "the restore was interrupted, or still runs. Finish it with the same backup"
        return OperatorStep("restore", text, [command("shardkv restore BACKUP", dir=situation.folder)])
    if kind == "folder":
        text = "the first `up --from` was interrupted, or still runs. Finish it with the same folder"
        return OperatorStep("up", text, [command("shardkv up --detach --from FOLDER", dir=situation.folder)])
    return None


def unfinished_restore_advice(source: str) -> str:
    """Say how to finish the restore or the `up --from` of a cluster of `shardkv up` with this `Manifest.source`. A
    plain `shardkv up` is refused until then. Returns "" if there is no such work."""
    return str(_unfinished_initial_data_advice(ClusterSituation(local=True, source=source)) or "")


def _start_renewed_controllers_advice(situation: ClusterSituation) -> OperatorStep | None:
    """Advise how to start the controllers that `ctrl renew` has just made, or return None if there are none. The text
    also covers controllers that have already run, because the rebuild may have used another copy of the files."""
    if not situation.unstarted:
        return None
    from shardkv.ctrler.first_change import is_renewed_incarnation  # it loads most of a peer

    if not all(map(is_renewed_incarnation, situation.unstarted)):
        return None
    found = command("", found="group", incarnations=",".join(map(str, situation.unstarted)))
    text = (
        "the controllers that `ctrl renew` has made have no majority. If they have run before, start them from their own "
        "disks; renew them again only if most of those are lost. If they have never run, start each on its machine, so that "
        f"`ctrl rebuild` can follow. A peer without a settings file needs `{found}`"
    )
    names = sorted(situation.controllers.keys() - situation.running - situation.empty)
    starts = [
        command("shardkv serve", settings_file(situation.folder or Path(), name), new=name not in situation.on_disk)
        for name in names
    ]
    return OperatorStep("start", text + ". For the others" * bool(starts), starts, is_due=False)


def _renew_controllers_step(situation: ClusterSituation) -> OperatorStep:
    """Advise `shardkv ctrl renew` for controllers without a majority. A surviving controller keeps its address, so that
    clients and returning machines can find the new controllers."""
    blocked = _why_group_cannot_serve(situation, 0)
    text = blocked or "the controllers have no majority. If their peers can start from their own disks, start them"
    text += ". "
    if not situation.local:
        how = "`--found group` and the --incarnations that it prints" if situation.empty else "`serve --new`"
        text += f"After `ctrl renew`, start the new ones with {how}. "
        text += "If peers were exchanged, this cluster.toml may be old: take the newest. " * (not situation.running)
    text += "Make new ones" if blocked else "If most are lost for good, make new ones"
    if situation.local:
        return OperatorStep("renew", text, [command("shardkv ctrl renew", dir=situation.folder)], is_due=False)
    at_hand = {*situation.running, *situation.on_disk, *situation.empty}
    kept = [at if name in at_hand else NEW_ADDRESS_PLACEHOLDER for name, at in situation.controllers.items()]
    renew = command("shardkv ctrl renew", ctrl=kept, dir=situation.folder)
    text += f" ({NEW_ADDRESS_PLACEHOLDER} is on a new machine)" * (NEW_ADDRESS_PLACEHOLDER in kept)
    return OperatorStep("renew", text, [*_stop_commands(situation, {0}), renew], is_due=False)


def lost_groups_for_rebuild(situation: ClusterSituation) -> list[int]:
    """Return the values of `ctrl rebuild --lost`: the shard groups for which it would wait in vain."""
    return sorted(situation.down - situation.retired - {0})


def _rebuild_controllers_step(situation: ClusterSituation) -> OperatorStep:
    text = "the controllers have no configuration, and wait for a rebuild"
    if situation.num:
        text = (
            f"{_format_groups(situation.leading & situation.left_out)} came back, "
            "but the last rebuild went on without that"
        )
    lost = lost_groups_for_rebuild(situation)
    text += f". Start {_format_groups(lost)} first, if the peers still have their disks, and leave out --lost" * bool(
        lost
    )
    return OperatorStep("rebuild", text, [command("shardkv ctrl rebuild", lost=lost, dir=situation.folder)])


def _recovery_advice(situation: ClusterSituation, lost: frozenset[int]) -> OperatorStep:
    """Advise how to finish or begin the recovery of the `lost` groups."""
    # A rebuild has gone on without the `left_out` groups, and a recovery has given up the `retired` ones. The others
    # are only down, and may come back.
    waiting = lost & (situation.left_out | situation.retired)
    texts = [f"the shards of {_format_groups(waiting)} wait for a recovery"] if waiting else []
    texts += [f"The {recovery.text} was interrupted, or still runs" for recovery in situation.recoveries]
    cancels = [command("shardkv ctrl cancel", recovery.id, dir=situation.folder) for recovery in situation.recoveries]
    # A begun recovery goes on only with the same request. Unless that covers all lost groups, it must be cancelled.
    if len(situation.recoveries) == 1 and lost <= set(situation.recoveries[0].lost):
        begun = situation.recoveries[0]
        texts.append(f"To use other copies or targets, first run `{cancels[0]}`. Otherwise finish it")
        copies = ["SAME_COPY"] * begun.copies
        again = command(
            "shardkv recover",
            *begun.lost,
            from_=copies,
            empty=begun.empty,
            to=list(begun.targets),
            dir=situation.folder,
        )
        return OperatorStep("recover", ". ".join(texts), [*_stop_commands(situation, lost), again])

    # For groups that are only down, say whether starting their peers can still help.
    blocked = {gid: why for gid in sorted(lost - waiting) if (why := _why_group_cannot_serve(situation, gid))}
    texts += blocked.values()
    if unsure := lost - waiting - set(blocked):
        texts.append(f"{_format_groups(unsure)}: no majority. If the peers can start from their own disks, start them")
    sources, about_sources = _recovery_sources(situation, lost)
    texts += about_sources
    texts.append("If most are lost for good, recover the shards" if unsure else "Recover the shards")

    commands = [*_stop_commands(situation, lost), *cancels]
    target = None
    if not situation.members - lost:  # no member is left to take the shards
        target, add_target = _recovery_target(situation)
        commands += add_target
        # In a local cluster `recover` itself creates and starts the target. One with a leader runs already.
        if not situation.local and target not in situation.leading:
            # Empty peers show that this cluster is started with options, not with settings files.
            how = "--found group" if situation.empty else "shardkv serve --new"
            when = "Between `group add` and `recover`" if add_target else "Before `recover`"
            texts.append(f"{when}, start the peers of group {target} with `{how}`, and do not let it join")
    commands.append(command("shardkv recover", *sorted(lost), from_=sources, to=target, dir=situation.folder))
    # While all the groups may come back, a recovery is only advice.
    return OperatorStep("recover", ". ".join(texts), commands, is_due=bool(waiting))


def _recovery_sources(situation: ClusterSituation, lost: frozenset[int]) -> tuple[list[CommandArgument], list[str]]:
    """Return the values of `recover --from`, and sentences about those that are not at hand."""
    survivors = _peer_names_in_groups(
        lost - situation.stateless, {*situation.running, *situation.on_disk} - situation.lost
    )
    sources: list[CommandArgument] = [
        situation.on_disk.get(name) or (situation.folder or Path()) / name for name in survivors
    ]
    without_survivor = lost - {gid_from_peer_name(name) for name in survivors}
    texts = []
    if without_survivor:
        sources.append("SURVIVOR_OR_BACKUP")
        texts.append(
            f"If there is no intact copy and no backup of {_format_groups(without_survivor)}, --empty gives up those keys"
        )
    if refused := [name for name in survivors if name in situation.refused]:  # the error need not come from its disk
        texts.append(f"If `recover` cannot read {' or '.join(refused)}, give it another copy or a backup instead")
    elsewhere = [name for name in survivors if name not in situation.on_disk]
    if not elsewhere:
        return sources, texts
    # Such peers have options, not settings files.
    what = "the directory (--data)" if situation.empty else "the directory"
    return sources, [
        *texts,
        f"A recovery needs a copy of {what} of {', '.join(elsewhere)} here, made when it has ended",
    ]


def _why_group_cannot_serve(situation: ClusterSituation, gid: int) -> str:
    """Explain why this group cannot serve even if its peers run; "" if it may."""
    if gid in situation.stateless:
        return (
            f"{_format_groups([gid])} cannot serve: the logs are compacted, "
            "and no peer has a state to send to the others. Unless "
            "you can put the newest state/ of one peer back, waiting does not help"
        )
    if not (names := _peer_names_in_groups({gid}, set(situation.blocking))):
        return ""
    return (
        f"{_format_groups([gid])} can elect no leader: "
        f"{' and '.join(names)} lost log entries and may not vote until a leader has "
        "sent them again, but the other voters are no majority. If you know of no further member, waiting does "
        "not help"
    )


def _recovery_target(situation: ClusterSituation) -> tuple[int, list[str]]:
    """Return the gid of the group that should take the shards when no member is left, and the commands needed to add
    that group."""
    # A group that is neither a member nor given up saves adding one.
    if spare := situation.groups - situation.members - situation.retired - {0}:
        # Prefer a group with a leader, which need not be started first.
        return min(spare & situation.leading or spare), []
    # `cluster.toml` may be old, so the number must also exceed those that are known otherwise.
    gid = max(situation.highest, *situation.groups, *situation.members, *situation.retired) + 1
    add = command("shardkv group add", gid, address=",".join([NEW_ADDRESS_PLACEHOLDER] * 3), dir=situation.folder)
    return gid, [] if situation.local else [add]


def _stop_commands(situation: ClusterSituation, gids: frozenset[int] | set[int]) -> Iterator[str]:
    return (
        command("shardkv peer stop", name, dir=situation.folder)
        for name in _peer_names_in_groups(gids, set(situation.running))
    )


def _peer_names_in_groups(gids: frozenset[int] | set[int], names: set[str]) -> list[str]:
    return sorted(name for name in names if gid_from_peer_name(name) in gids)


def gid_from_peer_name(name: str) -> int:
    """Return the gid in the peer name `name`, or -1 if it is not a peer name."""
    return (parse_peer_name(name) or (-1,))[0]


def _format_groups(gids: frozenset[int] | Sequence[int]) -> str:
    names = [f"group {gid}" if gid else "the controllers" for gid in sorted(gids)]
    return " and ".join(names)
