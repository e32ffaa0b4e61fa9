"""What `shardkv peer add` and `peer remove` ask of a group. It needs no files, so the simulator runs it too.

**The rule**: the leader decides, at the moment of the change. What a peer reported earlier is used only to choose the
request.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import trio

from shardkv.errors import Refused, Unavailable
from shardkv.peer.members import GroupMembers, change_members, request_disk_admission
from shardkv.peer.settings import PeerSettings
from shardkv.places import peer_name
from shardkv.raftlog import features
from shardkv.raftlog.member_rules import format_already_added
from shardkv.raftlog.types import LogId
from shardkv.tools.cluster.errors import ClusterError, ProgressCallback, WrongCall, explain_outcome_on_interrupt
from shardkv.tools.cluster.remote.health import PROBLEMS_THAT_STILL_VOTE, GroupHealth
from shardkv.tools.cluster.remote.peer_calls import peer_status, peer_statuses
from shardkv.tools.cluster.remote.running import RunningCluster
from shardkv.tools.cluster.remote.survey import survey_group
from shardkv.wire.protocol import Method

COMMIT_TIMEOUT_S = 30.0
"""How long a group may take to commit a change."""
CONFIRM_VOTER_TIMEOUT_S = 5.0
"""How long a group may take to confirm that a peer is already a voter."""
MEMBERS_POLL_S = 0.05
RERUN_ADVICE = "see `shardkv status`, or run this command again"


class MemberChange:
    """The addition or removal of one peer. Its methods raise `ClusterError`, and `Refused` if the group does not allow
    the change."""

    def __init__(
        self, remote: RunningCluster, gid: int, peer: int, tell: ProgressCallback, warn: ProgressCallback
    ) -> None:
        self.remote, self.gid, self.peer, self.name = remote, gid, peer, peer_name(gid, peer)
        self._tell, self._warn = tell, warn
        self.fate = "nothing was changed"
        """What becomes of the change if the command ends now."""

    @contextmanager
    def explain_interruption(self) -> Iterator[None]:
        """Add `fate`, which says what becomes of the change, to a Ctrl-C or an `Unavailable` error in this block."""
        try:
            with explain_outcome_on_interrupt(lambda: self.fate):
                yield
        except Unavailable as error:
            raise ClusterError(f"{error}; {self.fate}") from error

    async def members(self, since: int = 0) -> GroupMembers:
        """Return the group's committed members, waiting until its commit index is at least `since`."""
        listed = self.remote.known.listed[self.gid].values()
        with trio.move_on_after(COMMIT_TIMEOUT_S):
            while True:
                found = await self.remote.members(self.gid)
                if found is not None and found.commit >= since:
                    return found
                # A peer that runs may learn the members soon. If none runs, waiting is useless.
                if not since and not await peer_statuses(self.remote.rpc, {address: address for address in listed}):
                    break
                await trio.sleep(MEMBERS_POLL_S)
        raise Unavailable(f"group {self.gid} does not answer at {', '.join(listed)}")

    async def _commit(
        self, found: GroupMembers, method: Method, *args: object, limit_s: float = COMMIT_TIMEOUT_S
    ) -> GroupMembers:
        addresses = list(found.addresses.values())
        at = await change_members(self.remote.rpc, self.gid, addresses, method, [self.peer, *args], limit_s)
        return await self.members(at.index)

    async def add(self, found: GroupMembers, address: str) -> GroupMembers:
        """Make the peer a member at this address, unless it is one. Returns the members afterwards."""
        members, peer = found.membership, self.peer
        if (recorded := members.addition_of(peer)) is not None:
            if address != (current := found.addresses.get(peer, recorded.address)):
                raise WrongCall(format_already_added(peer, current))
            address = recorded.address  # it may have moved since
        elif peer in members.peers and members.level < features.STORED_ADMIN_REQUESTS:
            return found
        lowest = min(voter.incarnation for voter in members.voters)  # see `Membership.is_near`
        request = members.incarnation_of(peer) or lowest + secrets.randbelow(1 << 16), address, 0
        if members.is_voter(peer):
            try:
                return await self._commit(found, Method.PEER_ADD, *request, limit_s=CONFIRM_VOTER_TIMEOUT_S)
            except Unavailable:
                self._warn(f"no leader of group {self.gid} confirms that {self.name} is a voter: see `shardkv status`")
                return found
        if peer not in members.peers:
            self._tell(f"group {self.gid} takes {self.name} as a learner")
        self.fate = f"it is not known whether {self.name} is added: {RERUN_ADVICE}"
        found = await self._commit(found, Method.PEER_ADD, *request)
        self.fate = f"{self.name} stays a learner: run this command again, or `shardkv peer remove`"
        return self.require_member(found)

    def require_member(self, found: GroupMembers) -> GroupMembers:
        """Return `found`, or raise `ClusterError` if this peer is no longer among those members."""
        if self.peer not in found.membership.peers:
            raise ClusterError(f"{self.name} was removed meanwhile")
        return found

    async def admit(self, found: GroupMembers, settings: PeerSettings) -> tuple[PeerSettings, LogId]:
        """Ask the group to accept the new peer's disk. Return the peer's settings and the log position up to which it
        must recover (see `request_disk_admission`)."""
        return await request_disk_admission(self.remote.rpc, settings, list(found.addresses.values()), COMMIT_TIMEOUT_S)

    async def wait_until_voter(self, found: GroupMembers, check: Callable[[], None] = lambda: None) -> None:
        """Wait until the new peer has caught up and is a voter. There is no timeout, because a large state takes a long
        time. `check` is called before each poll, and should raise if waiting is pointless."""
        self._tell(f"{self.name} catches up; it becomes a voter also if this command is ended")
        self.fate = f"the change continues, and {self.name} votes when it has caught up: {RERUN_ADVICE}"
        while not (members := found.membership).is_voter(self.peer):
            check()
            status = (
                await peer_status(self.remote.rpc, found.addresses[self.peer]) if self.peer in found.reached else None
            )
            if status is not None and status["incarnation"] < dict(members.learners)[self.peer]:
                raise ClusterError(
                    f"{self.name} runs from a disk that a later first start has shut out: "
                    "stop it, move its data away, and start it as a new peer"
                )
            await trio.sleep(MEMBERS_POLL_S)
            found = self.require_member(await self.members(found.commit))

    async def remove(self, found: GroupMembers) -> GroupMembers:
        """Remove the peer, unless that is done. Returns the members afterwards."""
        if not found.membership.has_removed(self.peer):
            refuse_if_quorum_needs_peer(await survey_group(self.remote, self.gid), self.peer)
            self._tell(f"group {self.gid} removes {self.name}")
            self.fate = f"it is not known whether {self.name} is removed: {RERUN_ADVICE}"
            found = await self._commit(found, Method.PEER_REMOVE)
        self.fate = f"{self.name} is removed: run this command again to update the files"
        return found


def refuse_if_quorum_needs_peer(group: GroupHealth, peer: int) -> None:
    """Raise `Refused` if `group` would have no working majority without `peer`, unless it has no leader, or `peer` is
    not a working voter or is the only voter. The leader checks this too, at the moment of the change, but it also
    counts voters that answer while they are far behind or have diverged, and it cannot see their broken links."""
    staying = group.voters - {peer}
    if group.leader is None or peer not in group.working or not staying:
        return
    if group.survives(removed=peer) >= 0:
        if replace(group, voters=staying).could_elect_without(peer):
            return
        raise Refused(no_election_text(group, peer))
    problems = ", ".join(
        f"{peer_name(group.gid, other)} ({min(group.problems[other].keys() - PROBLEMS_THAT_STILL_VOTE).value})"
        for other in sorted(staying - group.working)
    )
    raise Refused(
        f"without {peer_name(group.gid, peer)}, only {len(staying & group.working)} of {len(staying)} voters would work, "
        f"which is no majority: first bring back or remove {problems}"
    )


def no_election_text(group: GroupHealth, peer: int) -> str:
    """Return the message that `group` cannot elect a leader without `peer`. It names the others' broken links."""
    gid, links = group.gid, []
    for source in sorted(group.voters - {peer}):
        if targets := [peer_name(gid, target) for target in group.unreached_by(source) if target != peer]:
            links.append(f"{peer_name(gid, source)} cannot connect to {' or '.join(targets)}")
    return f"without {peer_name(gid, peer)}, group {gid} cannot elect a leader: {'; '.join(links)}"
