"""`shardkv peer add` and `peer remove`: change the members of a running group, and the cluster's files with them.

**The rule**: the group decides, and the files follow. Each command first has the change committed, and then brings
`cluster.toml` in line with what the group says. So it can be killed anywhere and run again, and the file never names a peer
that was not accepted.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import trio

from shardkv.errors import KvError, Refused, Unavailable
from shardkv.peer.members import FIND_S, GroupMembers, change_members
from shardkv.peer.status import EmptyPeer
from shardkv.places import MANIFEST_FILE, peer_name, settings_file, split_name
from shardkv.protocol import Method
from shardkv.raftlog.net.address import parse_address
from shardkv.raftlog.net.base import Denied
from shardkv.raftlog.types import NEEDS_UPGRADE, LogId
from shardkv.shell import command
from shardkv.store.directory import sync_directory
from shardkv.tools.cluster.errors import ClusterError, WrongCall
from shardkv.tools.cluster.files.claim import REMOVED
from shardkv.tools.cluster.files.settings import Manifest, write_manifest
from shardkv.tools.cluster.local import LocalCluster, UpReport
from shardkv.tools.cluster.procedures.new_files import (
    certificates_for,
    check_free,
    write_certificates,
    write_first_file,
)
from shardkv.tools.cluster.processes import PeerProcess, free_ports, has_data, is_vacant
from shardkv.tools.cluster.remote.health import STILL_COUNTS, GroupHealth
from shardkv.tools.cluster.remote.peer_calls import peer_status, peer_statuses, running
from shardkv.tools.cluster.remote.present import as_told, catch_up
from shardkv.tools.cluster.remote.running import RunningCluster, open_cluster
from shardkv.tools.cluster.remote.survey import survey_group
from shardkv.tools.common.failure import warn

AGREE_S = 30.0
"""How long a group may take to commit a change."""
KNOWN_S = 10.0
"""How long a removal waits until the rest of the cluster knows the peers that stay."""
ASK_AGAIN_S = 0.05


class _Change:
    """A change of one peer. Use it with the cluster's lock."""

    def __init__(self, cluster: LocalCluster, remote: RunningCluster, name: str) -> None:
        numbers, manifest = split_name(name), cluster.manifest
        if numbers is None:
            raise WrongCall(f"{name!r:.60} is not the name of a peer: that is server-GROUP-NUMBER")
        self.cluster, self.remote, self.name = cluster, remote, name
        self.gid, self.peer = numbers
        if self.gid not in manifest.groups or not manifest.groups[self.gid].active:
            where = "" if manifest.local else f" in {MANIFEST_FILE}, and the controllers name none that answers"
            add = command("shardkv group add", self.gid, dir=cluster._as_given)
            raise WrongCall(f"there is no group {self.gid}{where}: `{add}` adds one")
        if (self.gid, manifest.store) == (0, "kvsrv"):
            raise WrongCall("the controller is a kvsrv: one server, which has no group")

    async def members(self, since: int = 0) -> GroupMembers:
        """The members as of this index, or later."""
        listed = self.cluster.manifest.groups[self.gid].addresses
        with trio.move_on_after(AGREE_S):
            while True:
                found = await self.remote.members(self.gid)
                if found is not None and found.commit >= since:
                    return found
                if not since:
                    statuses = await peer_statuses(self.remote.rpc, self.cluster.addresses(self.gid))
                    if statuses and all("members" not in status for status in statuses.values()):
                        raise WrongCall(NEEDS_UPGRADE)
                    if not statuses:
                        break
                await trio.sleep(ASK_AGAIN_S)
        raise ClusterError(f"group {self.gid} does not answer at {', '.join(listed)}")

    async def commit(self, found: GroupMembers, method: Method, *args: int) -> LogId:
        """Have the group commit the change. Raises `Refused`."""
        try:
            return await change_members(
                self.remote.rpc, self.gid, list(found.addresses.values()), method, [self.peer, *args], AGREE_S
            )
        except Unavailable as error:
            raise ClusterError(f"{error}. The change may still happen: run this command again") from error

    def planned(self, found: GroupMembers, own: Mapping[int, str]) -> Manifest:
        """The manifest with these members. `own` are addresses that the group does not know yet. A member without any
        address is left out: the command that adds it was killed."""
        manifest = self.cluster.manifest
        group = manifest.groups[self.gid]
        listed = group.address_by_peer
        spec = replace(as_told(found, listed, {**listed, **own} if manifest.local else own), created=group.created)
        if manifest.local:  # a replacement may be ahead of the group's answer
            for peer, incarnation in group.incarnation_by_peer.items():
                spec = spec.with_incarnation(peer, max(incarnation, spec.incarnation_by_peer.get(peer, 0)))
        return manifest.with_group(self.gid, spec)

    async def write(self, manifest: Manifest, found: GroupMembers) -> None:
        """Store the manifest. If `shardkv up` runs the cluster, also end the removed peers and put their files away."""
        cluster, folder = self.cluster, self.cluster.folder
        gone = [peer_name(self.gid, peer) for peer in cluster.manifest.groups[self.gid].peers if _gone(found, peer)]
        if manifest.local:
            await cluster._end([name for name in gone if cluster.process(name).is_running()])
        write_manifest(folder, manifest)
        for name in gone:
            cluster.processes.pop(name, None)
        if manifest.local:
            for gid in [self.gid] if self.gid else manifest.groups:
                manifest.write_settings(folder, gid, cluster.routes)
            for name in {path.stem for path in folder.glob(f"{peer_name(self.gid, 0)[:-1]}*.toml")}:
                if (numbers := split_name(name)) is not None and _gone(found, numbers[1]):
                    _put_away(folder, name)


def _gone(found: GroupMembers, peer: int) -> bool:
    return found.membership.has_removed(peer)


def _put_away(folder: Path, name: str) -> None:
    """The settings go last: as long as they are there, the next command finishes this."""
    if (folder / name).exists() and not PeerProcess(name, folder).is_running():
        with suppress(OSError):  # a mount point stays where it is
            (folder / name).rename(folder / (name + REMOVED))
            sync_directory(folder)
    settings_file(folder, name).unlink()


# --- add -------------------------------------------------------------------------------------------------------------


async def add_peer(cluster: LocalCluster, name: str, address: str | None = None, *, wait: bool = False) -> bool:
    """Add a peer to its group. Returns whether it votes. If `shardkv up` runs the cluster, the peer is started, and this
    waits until it has caught up. Otherwise its files are written, and it is a learner until somebody has started it;
    this waits for that only with `wait`. A peer that is a voter already is left as it is, with a warning if it is silent.

    Raises `ClusterError`, `SettingsError`, and `Refused` if the group does not allow it.
    """
    with cluster.locked(there=True):
        await catch_up(cluster.folder)
        manifest = cluster.manifest
        async with open_cluster(manifest) as remote:
            change = _Change(cluster, remote, name)
            found = await change.members()
            address = _address_for(change, found, address)
            manifest.settings(cluster.folder, change.gid, manifest.groups[change.gid].peers[0])  # the secrets are here
            if found.membership.is_voter(change.peer):
                await change.write(change.planned(found, {change.peer: address}), found)
                if await peer_status(remote.rpc, address) is None:
                    warn(f"{name} is a voter already, but does not answer at {address}: see `shardkv status`")
                return True
            await (_add_here if manifest.local else _add_elsewhere)(change, found, address)
    if not (manifest.local or wait):
        return False
    async with open_cluster(cluster.manifest) as remote:  # without the lock: others may have to be started
        await _until_it_votes(_Change(cluster, remote, name))
    return True


def _address_for(change: _Change, found: GroupMembers, given: str | None) -> str:
    manifest, peer = change.planned(found, {}), change.peer
    if (known := manifest.groups[change.gid].address_by_peer.get(peer)) is not None:
        if given not in (None, known):
            raise WrongCall(f"{change.name} is a member already, at {known}")
        return known
    if manifest.local and given is not None:
        raise WrongCall("--address: `shardkv up` runs this cluster, and chooses the ports itself")
    if given is None and not manifest.local:
        raise WrongCall(f"--address is missing: where will {change.name} listen?")
    used = frozenset(parse_address(address)[1] for address in change.cluster.addresses().values())
    address = given or f"127.0.0.1:{free_ports(1, used)[0]}"
    check_free(manifest, [address], found.addresses.values())
    return address


async def _admit(change: _Change, found: GroupMembers) -> tuple[GroupMembers, LogId]:
    lowest = min(voter.incarnation for voter in found.membership.voters)  # see `Membership.is_near`
    incarnation = found.membership.incarnation_of(change.peer) or lowest + secrets.randbelow(1 << 16)
    change.cluster.tell(f"group {change.gid} takes {change.name} as a learner")
    at = await change.commit(found, Method.PEER_ADD, incarnation)
    return await change.members(at.index), at


async def _runs_without_files(change: _Change, address: str) -> bool:
    """Whether the new peer waits at its address with an empty directory, or is catching up already."""
    empty: dict[str, EmptyPeer] = {}
    with suppress(Denied):
        if status := (await peer_statuses(change.remote.rpc, {address: address}, FIND_S, empty=empty)).get(address):
            return status["name"] == change.name and not settings_file(change.cluster.folder, change.name).exists()
    if (one := empty.get(address)) is not None and (name := peer_name(one.gid, one.peer)) != change.name:
        raise WrongCall(f"the peer at {address} is {name}, not {change.name}: {one.why}")
    return one is not None


async def _add_elsewhere(change: _Change, found: GroupMembers, address: str) -> None:
    folder = change.cluster.folder
    needs_files = not await _runs_without_files(change, address)
    certificates = certificates_for(folder, change.cluster.manifest, {change.name: address}) if needs_files else {}
    if change.peer not in found.membership.peers:
        found, _ = await _admit(change, found)
    manifest = change.planned(found, {change.peer: address})
    if needs_files:
        write_certificates(folder, certificates)
        write_first_file(folder, manifest, change.gid, change.peer, found.membership.level, added=True)
    await change.write(manifest, found)


async def _add_here(change: _Change, found: GroupMembers, address: str) -> None:
    from shardkv.ctrler.service import create_controller
    from shardkv.peer.raft_replica import create_peer

    cluster, name = change.cluster, change.name
    is_made = (cluster.folder / name / "log").exists() and has_data(cluster.folder / name)
    if not is_vacant(cluster.folder / name) and change.peer >= found.membership.next_id:
        raise WrongCall(f"{cluster.folder / name} exists, but group {change.gid} has no such peer: move it elsewhere")
    if not is_made or change.peer not in found.membership.peers:
        found, at = await _admit(change, found)
        settings = change.planned(found, {change.peer: address}).settings(cluster.folder, change.gid, change.peer)
        (create_peer if change.gid else create_controller)(settings, recover_to=at)
    await change.write(change.planned(found, {change.peer: address}), found)
    cluster.start_one(name, UpReport(), fork=True)


async def _until_it_votes(change: _Change) -> None:
    """There is no time limit: a large state takes long."""
    process = change.cluster.process(change.name)
    change.cluster.tell(f"{change.name} catches up; it becomes a voter also if this command is ended")
    while not (members := (await change.members()).membership).is_voter(change.peer):
        if members.has_removed(change.peer):
            raise ClusterError(f"{change.name} was removed meanwhile")
        if change.cluster.manifest.local and not process.is_running():
            raise ClusterError(f"{change.name} has ended as a learner ({process.last_words()}): run this command again")
        await trio.sleep(ASK_AGAIN_S)


# --- remove ----------------------------------------------------------------------------------------------------------


async def remove_peer(cluster: LocalCluster, name: str) -> None:
    """Remove a peer from its group, whether it runs or not. If it does, it ends. If `shardkv up` runs the cluster, its
    directory is kept as NAME.removed. Raises as `add_peer`."""
    with cluster.locked(there=True):
        await catch_up(cluster.folder)
        async with open_cluster(cluster._known()) as remote:
            change = _Change(cluster, remote, name)
            found = await change.members()
            if not _gone(found, change.peer):
                await _until_known(change, found)
                refuse_if_needed(await survey_group(remote, change.gid), change.peer)
                cluster.tell(f"group {change.gid} removes {name}")
                found = await change.members((await change.commit(found, Method.PEER_REMOVE)).index)
            await change.write(change.planned(found, {}), found)


async def _until_known(change: _Change, found: GroupMembers) -> None:
    """Wait until the others can find the group without this peer. If all peers that somebody knows were removed one
    after another, it could ask nobody."""
    staying = {found.addresses[peer] for peer in found.reached & {*found.membership.voting} - {change.peer}}
    with trio.move_on_after(KNOWN_S):
        while not await _are_known(change, staying):
            await trio.sleep(ASK_AGAIN_S)
        return
    change.cluster.tell(f"not everybody knows yet where the other peers of group {change.gid} are")


async def _are_known(change: _Change, addresses: Collection[str]) -> bool:
    """One would do, but may fail."""
    if change.gid:
        with suppress(KvError):
            routing = await change.remote.controllers.routing(deadline_s=KNOWN_S / 5)
            return set(addresses) <= set(routing.addresses.get(change.gid, addresses))
        return False
    return all(set(addresses) <= set(row["controllers"]) for row in running(await change.remote.peers()) if row["gid"])


# --- a majority without the peer -------------------------------------------------------------------------------------


async def stop_warning(cluster: LocalCluster, name: str) -> str:
    """One line if the group of this peer has no majority without it, or if that is not known; otherwise ""."""
    numbers = split_name(name)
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
        return _not_known(gid, peer, str(refusal))  # a signal needs no token
    return _warning_without(group, peer)


def _warning_without(group: GroupHealth, peer: int) -> str:
    if group.survives(stopped=peer) >= 0:
        return ""
    if refusal := next((row["denied"] for row in group.members if row["denied"]), ""):  # they may work all the same
        return _not_known(group.gid, peer, refusal)
    if all(row["peer"] != peer for row in running(group.members)):
        return ""
    name, working, voters = peer_name(group.gid, peer), len(group.working - {peer}), len(group.voters)
    return f"without {name}, only {working} of the {voters} voters of group {group.gid} work: it cannot serve"


def _not_known(gid: int, peer: int, why: str) -> str:
    return f"it is not known whether group {gid} can serve without {peer_name(gid, peer)}: {why}"


def refuse_if_needed(group: GroupHealth, peer: int) -> None:
    """Raise `Refused` if the group works only with this peer. The leader checks that too, and at the last moment. But it
    also counts a voter that answers and is far behind, or has diverged."""
    staying = group.voters - {peer}
    if group.leader is None or peer not in group.working or not staying or group.survives(removed=peer) >= 0:
        return
    problems = ", ".join(
        f"{peer_name(group.gid, other)} ({min(group.problems[other].keys() - STILL_COUNTS).value})"
        for other in sorted(staying - group.working)
    )
    raise Refused(
        f"without {peer_name(group.gid, peer)}, only {len(staying & group.working)} of {len(staying)} voters would work, "
        f"which is no majority: first bring back or remove {problems}"
    )
