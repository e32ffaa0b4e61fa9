"""The calls about a peer itself: who it is, how it is, and what an operator can ask of it.

docs/protocol.md has the calls, and `shardkv.peer.status` the keys of the status.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

import trio

from shardkv.peer.disk_views import DiskViews
from shardkv.peer.replica import Replica
from shardkv.peer.status import BriefStatus, HostStatus, Levels, PeerInfo, PeerStatus, PortStatus
from shardkv.protocol import Code, Method, bad_request, checked_int, checked_level, error
from shardkv.raftlog.codec import MAX_INT, CodecError, array
from shardkv.raftlog.levels import Level, NotRaised
from shardkv.raftlog.member_changes import add_member, remove_member
from shardkv.raftlog.membership import admit_replacement
from shardkv.raftlog.net.base import Request
from shardkv.raftlog.node import Node
from shardkv.raftlog.types import LEVEL, Member, ReplacementRefused
from shardkv.store.failpoints import FAILPOINTS, BadFailpoint, arm
from shardkv.version import VERSION

STATUS_S = 0.05
"""How old a status may be. A caller who asks thousands of times at once must not stop the peer."""
REPLACE_S = 5.0
"""How long a leader tries to get its group's consent to a replacement."""
MAX_PEER = (1 << 31) - 1
"""The highest number of a peer."""
OF_THE_GROUP = (Method.PEER_REPLACE, Method.PEER_UPGRADE, Method.PEER_ADD, Method.PEER_REMOVE)
"""A caller of these must name the group that it means."""


def set_failpoints(specs: list[Any], *, allowed: bool) -> list[Any]:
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


def levels_of(level: Level) -> Levels:
    """The keys of PEER_INFO that an upgrade needs."""
    return {"version": VERSION, "level": level.committed(), "level_max": LEVEL}


async def answer_upgrade(level: Level, node: Node, address_of: Callable[[int], str | None], request: Request) -> None:
    """Answer PEER_UPGRADE. A peer that does not lead names the leader, because the caller may lack its address."""
    led = node.is_leader()  # then it may propose the level, and NOT_LEADER would say that nothing has happened
    try:
        await level.raise_to(checked_level(array(request.args, 1)[0]))
    except CodecError as problem:
        request.reply(bad_request(problem))
    except NotRaised as refusal:
        if refusal.later and not led:
            leader = node.leader()
            request.reply(error(Code.NOT_LEADER, leader, None if leader is None else address_of(leader)))
        else:
            request.reply(error(Code.MAYBE if refusal.later else Code.REFUSED, str(refusal)))
    else:
        request.reply([int(Code.OK)])


async def answer_replace(node: Node, request: Request) -> None:
    """Answer PEER_REPLACE."""
    if [type(item) for item in request.args] != [int, int]:
        request.reply(error(Code.BAD_REQUEST, "the arguments must be a peer's number and an incarnation"))
        return
    peer, incarnation = request.args
    outcome = await admit_replacement(node, peer, incarnation, REPLACE_S)
    if isinstance(outcome, ReplacementRefused):
        request.reply(error(Code.REFUSED, outcome.why))
    else:
        request.reply([int(Code.OK), list(outcome)])


async def answer_change(node: Node, address_of: Callable[[int], str | None], request: Request) -> None:
    """Answer PEER_ADD or PEER_REMOVE."""
    adds = request.method == Method.PEER_ADD
    try:
        peer, *rest = array(request.args, 2 if adds else 1)
        peer = checked_int(peer, 0, MAX_PEER, "a peer")
        new = [Member(peer, checked_int(number, 1, MAX_INT - 1, "an incarnation")) for number in rest]
    except CodecError as problem:
        request.reply(bad_request(problem))
        return
    if not node.is_leader():
        leader = node.leader()
        request.reply(error(Code.NOT_LEADER, leader, None if leader is None else address_of(leader)))
        return
    outcome = await (add_member(node, new[0]) if adds else remove_member(node, peer))
    if isinstance(outcome, ReplacementRefused):
        request.reply(error(Code.MAYBE if outcome.later else Code.REFUSED, outcome.why))
    else:
        request.reply([int(Code.OK), list(outcome)])


def refuse_unknown(request: Request) -> None:
    """Refuse a method that does not exist."""
    request.reply(error(Code.BAD_REQUEST, f"unknown method {request.method!r:.40}"))


class Admin:
    """Answers these calls for one peer. `port` gives the status of its TCP port, and `host` that of its other tasks."""

    def __init__(
        self,
        replica: Replica,
        port: Callable[[], dict[str, Any]],
        host: Callable[[], HostStatus],
        views: DiskViews,
        stop: trio.Event,
        tasks: trio.Nursery,
    ) -> None:
        self._replica = replica
        self._port = port
        self._host = host
        self._views = views
        self._stop = stop
        self._tasks = tasks
        self._recent: PeerStatus | None = None
        self._recent_until = 0.0

    def on_requests(self, requests: Sequence[Request]) -> None:
        """Answer callers that did not name a group."""
        for request in requests:
            if request.method in OF_THE_GROUP or not self.on_request(request):
                refuse_unknown(request)

    def on_request(self, request: Request) -> bool:
        """Answer the request. False if it is none of these calls."""
        match request.method:
            case Method.PEER_INFO:
                request.reply([int(Code.OK), self._info()])
            case Method.PEER_STATUS:
                request.reply([int(Code.OK), self._recent_status()])
            case Method.PEER_TRANSFER:
                to = request.args[0] if len(request.args) == 1 else None
                request.reply([int(Code.OK), isinstance(to, int) and self._replica.transfer(to)])
            case Method.PEER_SHUTDOWN:
                request.reply([int(Code.OK), True])
                self._stop.set()
            case Method.PEER_FAILPOINTS:
                request.reply(set_failpoints(request.args, allowed=self._replica.settings.failpoints))
            case Method.PEER_VIEW:
                self._views.on_request(request)
            case _:
                return self._replica.on_request(request, self._tasks)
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
            **levels_of(self._replica.level),
        }

    def brief_status(self) -> BriefStatus:
        """How the peer is now, without what takes time for each shard."""
        replica = self._replica
        return {
            **self._info(),
            **replica.status(),
            **self._host(),
            "commits": sum(engine.last_txnid() for engine in replica.engines),
            "map_used_bytes": replica.engines[-1].info().used_bytes,
            "commit_s": replica.writers[0][0].commit_s,
            "port": cast(PortStatus, self._port()),
            "no_space": bool(replica.shortage),
        }

    def _recent_status(self) -> PeerStatus:
        replica, now = self._replica, trio.current_time()
        if self._recent is None or now >= self._recent_until:
            with replica.reading() as txn:
                shards = [list(row) for row in replica.machine.shard_table(txn)]
                state_hash = replica.state_hash(txn).hex()
            self._recent = {**self.brief_status(), "state_hash": state_hash, "shards": shards}
            self._recent_until = now + STATUS_S
        return self._recent
