"""`shardkv peer add` and `peer remove`: change the members of a running group, and the cluster's files with them.

**The rule**: the group decides, and the files follow. Each command first has the change committed, and then brings
`cluster.toml` in line with what the group says. So it can be killed anywhere and run again, and the file never names a
peer that was not accepted. The directory's lock is free while a command waits for the group to commit its change.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path

import trio

from shardkv.errors import KvError, Unavailable
from shardkv.peer.members import FIND_MEMBERS_TIMEOUT_S, GroupMembers
from shardkv.peer.settings import PeerSettings
from shardkv.peer.status import DisklessPeerStatus
from shardkv.places import MANIFEST_FILE, parse_peer_name, peer_name, settings_file
from shardkv.raftlog import features
from shardkv.raftlog.member_rules import format_already_added
from shardkv.raftlog.net.address import parse_address
from shardkv.raftlog.net.base import Denied
from shardkv.shell import command
from shardkv.store.directory import sync_directory
from shardkv.store.presence import children, exists
from shardkv.tools.cluster.errors import ClusterError, WrongCall, explain_outcome_on_interrupt
from shardkv.tools.cluster.files.claim import REMOVED_PEER_SUFFIX
from shardkv.tools.cluster.files.peer_directory import (
    read_disk_incarnation,
    refuse_foreign_directory,
    rotate_old_copies,
    set_aside,
)
from shardkv.tools.cluster.files.settings import Manifest, write_manifest
from shardkv.tools.cluster.local import LocalCluster, UpReport
from shardkv.tools.cluster.procedures.added_peer_files import (
    check_addresses_free,
    generate_missing_certificates,
    write_certificates,
    write_new_peer_settings,
)
from shardkv.tools.cluster.procedures.member_change import MEMBERS_POLL_S, MemberChange, no_election_text
from shardkv.tools.cluster.procedures.replacement import disk_creation_lock
from shardkv.tools.cluster.processes import PeerProcess, free_ports, is_vacant
from shardkv.tools.cluster.remote.health import GroupHealth
from shardkv.tools.cluster.remote.peer_calls import peer_status, peer_statuses, running_peer_rows
from shardkv.tools.cluster.remote.refresh import merge_members, refresh_manifest
from shardkv.tools.cluster.remote.running import RunningCluster, open_cluster
from shardkv.tools.cluster.remote.survey import survey_group
from shardkv.tools.common.failure import warn

DISCOVERY_TIMEOUT_S = 10.0
"""How long a removal waits for the rest of the cluster to learn the addresses of the remaining peers."""


class _MemberAndFileChange(MemberChange):
    """A `MemberChange` that also updates the cluster's files."""

    def __init__(self, cluster: LocalCluster, remote: RunningCluster, name: str) -> None:
        numbers, manifest = parse_peer_name(name), cluster.manifest
        if numbers is None:
            raise WrongCall(f"{name!r:.60} is not the name of a peer: that is server-GROUP-NUMBER")
        super().__init__(remote, *numbers, cluster.tell, warn)
        self.cluster = cluster
        if self.gid not in manifest.groups or not manifest.groups[self.gid].active:
            where = "" if manifest.local else f" in {MANIFEST_FILE}, and the controllers name none that answers"
            address = None if manifest.local or self.gid in manifest.groups else "HOST:PORT"
            add = command("shardkv group add", self.gid, address=address, dir=cluster._as_given)
            raise WrongCall(f"there is no group {self.gid}{where}: `{add}` adds one")
        if (self.gid, manifest.store) == (0, "kvsrv"):
            raise WrongCall("the controller is a kvsrv: one server, which has no group")

    @asynccontextmanager
    async def lock_files(self, since: int) -> AsyncIterator[GroupMembers]:
        """Take the directory's lock, and get the members again: another command may have written newer ones."""
        async with self.cluster._wait_for_lock():
            yield await self.members(since)

    def planned_manifest(self, found: GroupMembers, own: Mapping[int, str]) -> Manifest:
        """Return the manifest updated with the members `found`. `own` has addresses that the group does not know yet. A
        member without any address is left out, because the command that was adding it must have been killed."""
        manifest = self.cluster.manifest
        group = manifest.groups[self.gid]
        listed = group.address_by_peer
        spec = replace(
            merge_members(found, listed, {**listed, **own} if manifest.local else own), created=group.created
        )
        if manifest.local:  # a replacement may be ahead of the group's answer
            for peer, incarnation in group.incarnation_by_peer.items():
                spec = spec.with_incarnation(peer, max(incarnation, spec.incarnation_by_peer.get(peer, 0)))
        return manifest.with_group(self.gid, spec)

    async def write(self, manifest: Manifest, found: GroupMembers) -> None:
        """Store the manifest. If `shardkv up` runs the cluster, also stop the removed peers and archive their files."""
        cluster, folder = self.cluster, self.cluster.folder
        gone = [
            peer_name(self.gid, peer) for peer in cluster.manifest.groups[self.gid].peers if _is_removed(found, peer)
        ]
        if manifest.local:
            await cluster._stop_peers([name for name in gone if cluster.process(name).is_running()])
        write_manifest(folder, manifest)
        for name in gone:
            cluster.processes.pop(name, None)
        if manifest.local:
            for gid in [self.gid] if self.gid else manifest.groups:
                manifest.write_settings(folder, gid, cluster.routes)
            for name in {path.stem for path in children(folder, f"{peer_name(self.gid, 0)[:-1]}*.toml")}:
                if (numbers := parse_peer_name(name)) is not None and _is_removed(found, numbers[1]):
                    _archive_peer_files(folder, name)


@asynccontextmanager
async def _open_member_change(cluster: LocalCluster, name: str) -> AsyncIterator[_MemberAndFileChange]:
    with explain_outcome_on_interrupt(lambda: "nothing was changed"):
        async with cluster._wait_for_lock():
            await refresh_manifest(cluster.folder)
    async with open_cluster(cluster._known()) as remote:
        change = _MemberAndFileChange(cluster, remote, name)
        with change.explain_interruption():
            yield change


def _is_removed(found: GroupMembers, peer: int) -> bool:
    return found.membership.has_removed(peer)


def _archive_peer_files(folder: Path, name: str) -> None:
    """Rename a removed peer's directory to NAME.removed, and delete its settings file. The directory stays if the peer
    is running or the rename fails. The file goes last, because the next command finishes this job as long as it exists.
    """
    if exists(folder / name) and not PeerProcess(name, folder).is_running():
        with suppress(OSError):  # a mount point stays where it is
            rotate_old_copies(folder / (name + REMOVED_PEER_SUFFIX))
            (folder / name).rename(folder / (name + REMOVED_PEER_SUFFIX))
            sync_directory(folder)
    settings_file(folder, name).unlink()


# --- add -------------------------------------------------------------------------------------------------------------


async def add_peer(cluster: LocalCluster, name: str, address: str | None = None, *, wait: bool = False) -> bool:
    """Add a peer to its group. Returns whether it votes. If `shardkv up` runs the cluster, the peer is started, and
    this waits until it has caught up. Otherwise its files are written, and it is a learner until somebody has started
    it; this waits for that only with `wait`. A peer that is a voter already is left as it is, with a warning if it is
    silent.

    Raises `ClusterError`, `SettingsError`, and `Refused` if the group does not allow it.
    """
    async with _open_member_change(cluster, name) as change:
        manifest = cluster.manifest
        with disk_creation_lock(cluster, name) if manifest.local else nullcontext():
            found = await change.members()
            address = _choose_new_peer_address(change, found, address)
            manifest.settings(cluster.folder, change.gid, manifest.groups[change.gid].peers[0])  # the secrets are here
            if found.membership.is_voter(change.peer):
                async with change.lock_files((await change.add(found, address)).commit) as found:
                    await change.write(
                        change.planned_manifest(change.require_member(found), {change.peer: address}), found
                    )
                if await peer_status(change.remote.rpc, address) is None:
                    see = command("shardkv status", dir=cluster._as_given)
                    warn(f"{name} is a voter already, but does not answer at {address}: see `{see}`")
                return True
            found = await (_add_local_peer if manifest.local else _add_remote_peer)(change, found, address)
        if not (manifest.local or wait):
            return found.membership.is_voter(change.peer)
        process = cluster.process(name)

        def require_running() -> None:
            if manifest.local and not process.is_running():
                raise ClusterError(f"{name} has ended as a learner ({process.last_words()}): run this command again")

        await change.wait_until_voter(found, require_running)
    return True


def _choose_new_peer_address(change: _MemberAndFileChange, found: GroupMembers, given: str | None) -> str:
    manifest, peer = change.planned_manifest(found, {}), change.peer
    if (known := manifest.groups[change.gid].address_by_peer.get(peer)) is not None:
        if given not in (None, known):
            raise WrongCall(format_already_added(peer, known))
        return known
    if manifest.local and given is not None:
        raise WrongCall("--address: `shardkv up` runs this cluster, and chooses the ports itself")
    if given is None and not manifest.local:
        raise WrongCall(f"--address is missing: where will {change.name} listen?")
    used = frozenset(parse_address(address)[1] for address in change.cluster.addresses().values())
    address = given or f"127.0.0.1:{free_ports(1, used, change.cluster._port_locks)[0]}"
    check_addresses_free(manifest, [address], found.addresses.values())
    if given and peer in found.membership.peers and found.membership.level < features.STORED_ADMIN_REQUESTS:
        warn(f"{change.name} was added before, at an unknown address: start only one machine with this name")
    return address


async def _is_running_without_settings_file(change: _MemberAndFileChange, address: str) -> bool:
    """Return whether the new peer is already running at `address`, and so needs no settings file from here: it waits
    with an empty directory, or it is catching up although there is no such file."""
    empty: dict[str, DisklessPeerStatus] = {}
    with suppress(Denied):
        if status := (
            await peer_statuses(change.remote.rpc, {address: address}, FIND_MEMBERS_TIMEOUT_S, empty=empty)
        ).get(address):
            return status["name"] == change.name and not exists(settings_file(change.cluster.folder, change.name))
    if (one := empty.get(address)) is not None and (name := peer_name(one.gid, one.peer)) != change.name:
        raise WrongCall(f"the peer at {address} is {name}, not {change.name}: {one.why}")
    return one is not None


async def _add_remote_peer(change: _MemberAndFileChange, found: GroupMembers, address: str) -> GroupMembers:
    folder = change.cluster.folder
    needs_files = not await _is_running_without_settings_file(change, address)
    if needs_files:
        # Raises before the group is asked.
        generate_missing_certificates(folder, change.cluster.manifest, {change.name: address})
    async with change.lock_files((await change.add(found, address)).commit) as found:
        manifest = change.planned_manifest(change.require_member(found), {change.peer: address})
        if needs_files:
            write_certificates(folder, generate_missing_certificates(folder, manifest, {change.name: address}))
            write_new_peer_settings(folder, manifest, change.gid, change.peer, found.membership.level, added=True)
        await change.write(manifest, found)
    return found


async def _add_local_peer(change: _MemberAndFileChange, found: GroupMembers, address: str) -> GroupMembers:
    from shardkv.ctrler.process import create_controller_directory
    from shardkv.peer.raft_replica import create_peer_directory

    cluster, name, own = change.cluster, change.name, {change.peer: address}
    if not is_vacant(cluster.folder / name) and change.peer >= found.membership.next_id:
        raise WrongCall(f"{cluster.folder / name} exists, but group {change.gid} has no such peer: move it elsewhere")
    found = await change.add(found, address)
    settings, at = change.planned_manifest(found, own).settings(cluster.folder, change.gid, change.peer), None
    if not PeerProcess(name, cluster.folder).is_running() and not _has_data_of_own_incarnation(settings):
        refuse_foreign_directory(settings)
        settings, at = await change.admit(found, settings)
    async with change.lock_files(found.commit if at is None else at.index) as found:
        manifest = change.planned_manifest(change.require_member(found), own)
        if at is not None:
            await cluster._stop_peers([name] if PeerProcess(name, cluster.folder).is_running() else [])
            set_aside(settings.directory)
            (create_peer_directory if change.gid else create_controller_directory)(settings, recover_to=at)
        await change.write(manifest, found)
        cluster.start_one(name, UpReport(), fork=True)
    return found


def _has_data_of_own_incarnation(settings: PeerSettings) -> bool:
    return exists(settings.directory / "log") and read_disk_incarnation(settings) == settings.incarnation


# --- remove ----------------------------------------------------------------------------------------------------------


async def remove_peer(cluster: LocalCluster, name: str) -> None:
    """Remove a peer from its group, whether it is running or not. A running peer exits. If `shardkv up` runs the
    cluster, its directory is kept as NAME.removed. Raises the same errors as `add_peer`."""
    async with _open_member_change(cluster, name) as change:
        found = await change.members()
        if not _is_removed(found, change.peer):
            await _wait_until_discoverable(change, found)
        async with change.lock_files((await change.remove(found)).commit) as found:
            await change.write(change.planned_manifest(found, {}), found)


async def _wait_until_discoverable(change: _MemberAndFileChange, found: GroupMembers) -> None:
    """Wait, at most `DISCOVERY_TIMEOUT_S`, until the rest of the cluster can find the group without this peer.
    Otherwise removing peers one after another could leave somebody with no valid address."""
    staying = {found.addresses[peer] for peer in found.reached & {*found.membership.voting} - {change.peer}}
    with trio.move_on_after(DISCOVERY_TIMEOUT_S):
        while not await _cluster_knows_group_addresses(change, staying):
            await trio.sleep(MEMBERS_POLL_S)
        return
    change.cluster.tell(f"not everybody knows yet where the other peers of group {change.gid} are")


async def _cluster_knows_group_addresses(change: _MemberAndFileChange, addresses: Collection[str]) -> bool:
    """Return whether the rest of the cluster knows all of the group's `addresses`. One known address would be enough,
    but that peer might fail."""
    if change.gid:
        with suppress(KvError):
            routing = await change.remote.controllers.routing(deadline_s=DISCOVERY_TIMEOUT_S / 5)
            return set(addresses) <= set(routing.addresses.get(change.gid, addresses))
        return False
    return all(
        set(addresses) <= set(row["controllers"])
        for row in running_peer_rows(await change.remote.peers())
        if row["gid"]
    )


# --- a majority without the peer -------------------------------------------------------------------------------------


async def quorum_warning_for_stop(cluster: LocalCluster, name: str, *, is_stopped: bool = False) -> str:
    """Return a one-line warning if the group of the peer `name` loses its majority by this stop, if a refused token
    hides whether it does, or if broken links keep the other voters from electing a leader. Otherwise return "".

    Call this again with `is_stopped` after stopping the peer, because another command may have stopped another peer at
    the same time.
    """
    numbers = parse_peer_name(name)
    if numbers is None or (cluster.manifest.local and numbers[0] not in cluster.manifest.groups):
        return ""
    gid, peer = numbers
    try:
        async with open_cluster(cluster._known()) as remote:
            group = await survey_group(remote, gid)
    except Unavailable:  # there is no such group, which the command says
        return ""
    except Denied as refusal:
        if not cluster.manifest.local:
            raise
        return _unknown_majority_text(gid, peer, str(refusal))  # a signal needs no token
    return _no_majority_text(group, peer) * group.is_down if is_stopped else _quorum_warning_without_peer(group, peer)


def _quorum_warning_without_peer(group: GroupHealth, peer: int) -> str:
    has_majority = group.survives(stopped=peer) >= 0
    if has_majority and group.could_elect_without(peer):
        return ""
    if refusal := next((row["denied"] for row in group.members if row["denied"]), ""):  # they may work all the same
        return _unknown_majority_text(group.gid, peer, refusal)
    if all(row["peer"] != peer for row in running_peer_rows(group.members)):
        return ""
    return no_election_text(group, peer) if has_majority else _no_majority_text(group, peer)


def _no_majority_text(group: GroupHealth, peer: int) -> str:
    name, working, voters = peer_name(group.gid, peer), len(group.working - {peer}), len(group.voters)
    return f"without {name}, only {working} of the {voters} voters of group {group.gid} work: it cannot serve"


def _unknown_majority_text(gid: int, peer: int, why: str) -> str:
    return f"it is not known whether group {gid} can serve without {peer_name(gid, peer)}: {why}"
