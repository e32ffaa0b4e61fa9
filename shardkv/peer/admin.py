"""The calls about a peer itself: its identity, its status, and the operator's commands.

docs/internals/protocol.md has the calls, and `shardkv.peer.status` the keys of the status.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import trio

from shardkv.peer.calls import Call
from shardkv.peer.disk_views import DiskViews
from shardkv.peer.replica import Replica
from shardkv.peer.status import BriefStatus, HostStatus, PeerInfo, PeerStatus, PortStatus, VersionAndLevels
from shardkv.raftlog.levels import FeatureLevelControl, NotRaised
from shardkv.raftlog.member_changes import add_member, remove_member
from shardkv.raftlog.member_rules import CHANGE_IN_PROGRESS_REFUSAL, admitted_incarnation
from shardkv.raftlog.membership import admit_replacement
from shardkv.raftlog.node import Node
from shardkv.raftlog.types import HIGHEST_LEVEL, Addition, Member, ReplacementRefused
from shardkv.store.failpoints import FAILPOINTS, BadFailpoint, arm
from shardkv.version import VERSION
from shardkv.wire.codes import Code, error
from shardkv.wire.protocol import Method

STATUS_CACHE_S = 0.05
"""How long a computed status is cached, so that thousands of requests at once cannot stall the peer."""
REPLACEMENT_TIMEOUT_S = 5.0
"""How long a leader tries to get its group's consent to a replacement."""


def set_failpoints(specs: list[str], *, allowed: bool) -> list[Any]:
    """Set the failpoints in `specs`, or none of them if one is wrong. Returns the reply. It is refused unless the
    peer was started for this."""
    if not allowed:
        return error(Code.REFUSED, "this peer was not started with --failpoints")
    try:
        for spec in specs:
            arm(spec, try_only=True)
        for spec in specs:
            arm(spec)
    except BadFailpoint as problem:
        return error(Code.BAD_REQUEST, str(problem))
    return [int(Code.OK), [[p.name, p.what, p.spec, p.reached] for p in FAILPOINTS.values()]]


def level_info_fields(level: FeatureLevelControl) -> VersionAndLevels:
    """Return the keys of PEER_INFO that an upgrade needs."""
    return {"version": VERSION, "level": level.committed(), "level_max": HIGHEST_LEVEL}


async def answer_upgrade(
    level: FeatureLevelControl, node: Node, address_of: Callable[[int], str | None], call: Call
) -> None:
    """Answer PEER_UPGRADE. A peer that does not lead names the leader, because the caller may lack its address."""
    led = node.is_leader()  # then it may propose the level, and NOT_LEADER would say that nothing has happened
    try:
        await level.raise_to(call.args[0])
    except NotRaised as refusal:
        if refusal.later and not led:
            leader = node.leader()
            call.reply(error(Code.NOT_LEADER, leader, None if leader is None else address_of(leader)))
        else:
            call.reply(error(Code.MAYBE if refusal.later else Code.REFUSED, str(refusal)))
    else:
        call.reply([int(Code.OK)])


async def answer_replace(node: Node, call: Call) -> None:
    """Answer PEER_REPLACE."""
    peer, incarnation = call.args
    outcome = await admit_replacement(node, peer, incarnation, REPLACEMENT_TIMEOUT_S)
    if isinstance(outcome, ReplacementRefused):
        call.reply(error(Code.REFUSED, outcome.why))
    else:
        call.reply([int(Code.OK), list(outcome)])


async def answer_add_or_remove_member(node: Node, address_of: Callable[[int], str | None], call: Call) -> None:
    """Answer PEER_ADD or PEER_REMOVE."""
    if not node.is_leader():
        leader = node.leader()
        call.reply(error(Code.NOT_LEADER, leader, None if leader is None else address_of(leader)))
        return
    peer = call.args[0]
    asked = Addition(peer, *call.args[2:]) if call.args[2:] else None
    adds = call.method == Method.PEER_ADD
    outcome = await (add_member(node, Member(*call.args[:2]), asked) if adds else remove_member(node, peer))
    if isinstance(outcome, ReplacementRefused):
        call.reply(error(Code.MAYBE if outcome.later else Code.REFUSED, outcome.why))
    elif asked is None or not asked.disk:
        call.reply([int(Code.OK), list(outcome)])
    elif (incarnation := admitted_incarnation(node.core.state.committed_membership, asked)) is None:
        call.reply(error(Code.MAYBE, CHANGE_IN_PROGRESS_REFUSAL.why))
    else:
        call.reply([int(Code.OK), list(outcome), incarnation])


class Admin:
    """The handler of the calls about one peer. `port` gives the status of its TCP port, and `host` that of its other
    tasks. For `broken` see `shardkv.peer.host.Service`."""

    def __init__(
        self,
        replica: Replica,
        port: Callable[[], dict[str, Any]],
        host: Callable[[], HostStatus],
        broken: Callable[[], str],
        views: DiskViews,
        stop: trio.Event,
        tasks: trio.Nursery,
    ) -> None:
        self._replica = replica
        self._port = port
        self._host = host
        self._broken = broken
        self._views = views
        self._stop = stop
        self._tasks = tasks
        self._recent: dict[bool, tuple[PeerStatus, float]] = {}
        """The cached status for each value of `held`, with the time at which it expires."""

    def on_request(self, call: Call) -> bool:
        """Answer a call about the peer. Return False for any other call."""
        match call.method:
            case Method.PEER_INFO:
                call.reply([int(Code.OK), self._info()])
            case Method.PEER_STATUS:
                call.reply([int(Code.OK), self._recent_status(held=call.args[0])])
            case Method.PEER_TRANSFER:
                (to,) = call.args
                call.reply([int(Code.OK), to is not None and self._replica.transfer(to)])
            case Method.PEER_SHUTDOWN:
                call.reply([int(Code.OK), True])
                self._stop.set()
            case Method.PEER_FAILPOINTS:
                call.reply(set_failpoints(call.args, allowed=self._replica.settings.failpoints))
            case Method.PEER_VIEW:
                self._views.on_request(call)
            case _:
                return self._replica.on_request(call, self._tasks)
        return True

    def _info(self) -> PeerInfo:
        settings = self._replica.settings
        return {
            "name": settings.name,
            "cluster": settings.cluster.hex(),
            "gid": settings.gid,
            "peer": settings.peer,
            "incarnation": settings.incarnation,
            "controllers": list(self._replica.controllers()),
            "boot": self._replica.boot,
            **level_info_fields(self._replica.level),
        }

    def brief_status(self) -> BriefStatus:
        """Return the peer's status without the shard table and the state hash, whose cost grows with the number of
        shards."""
        replica, status = self._replica, self._replica.status()
        if status["health"] == "ok":
            status["health"] = self._broken() or "ok"
        return {
            **self._info(),
            **status,
            **self._host(),
            "commits": sum(engine.last_txnid() for engine in replica.engines),
            "map_used_bytes": replica.engines[-1].info().used_bytes,
            "commit_s": replica.writers[0][0].commit_s,
            "port": cast(PortStatus, self._port()),
            "no_space": bool(replica.shortage),
        }

    def _recent_status(self, *, held: bool) -> PeerStatus:
        replica, now = self._replica, trio.current_time()
        if held not in self._recent or now >= self._recent[held][1]:
            with replica.reading() as txn:
                shards = [list(row) for row in replica.machine.shard_table(txn, held=held)]
                state_hash = replica.state_hash(txn).hex()
            self._recent[held] = (
                {**self.brief_status(), "state_hash": state_hash, "shards": shards},
                now + STATUS_CACHE_S,
            )
        return self._recent[held][0]
