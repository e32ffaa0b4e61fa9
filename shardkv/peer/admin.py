"""The calls about a peer itself: who it is, how it is, and what an operator can ask of it.

docs/protocol.md has the calls, and docs/monitoring.md the keys of the status. `shardkv status --json` prints these keys as
they are, so each one stays for ever (docs/compatibility.md).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import trio

from shardkv.peer.disk_views import DiskViews
from shardkv.protocol import Code, Method, bad_request, checked_level, error
from shardkv.raftlog.codec import CodecError, array
from shardkv.raftlog.levels import Level, NotRaised
from shardkv.raftlog.membership import admit_replacement
from shardkv.raftlog.net.base import Request, RpcClient
from shardkv.raftlog.types import LEVEL, Mode, ReplacementRefused
from shardkv.store.failpoints import FAILPOINTS, BadFailpoint, arm
from shardkv.version import VERSION

if TYPE_CHECKING:
    from shardkv.peer.host import PeerHost
    from shardkv.raftlog.node import Node


STATUS_S = 0.05
REPLACE_S = 5.0
"""How long a leader tries to get its group's consent to a replacement."""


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


def levels_of(level: Level) -> dict[str, Any]:
    """The keys of PEER_INFO that an upgrade needs."""
    return {"version": VERSION, "level": level.committed(), "level_max": LEVEL}


async def answer_upgrade(level: Level, request: Request) -> None:
    """Answer PEER_UPGRADE."""
    try:
        await level.raise_to(checked_level(array(request.args, 1)[0]))
    except CodecError as problem:
        request.reply(bad_request(problem))
    except NotRaised as refusal:
        request.reply(error(Code.MAYBE if refusal.later else Code.REFUSED, str(refusal)))
    else:
        request.reply([int(Code.OK)])


WRITES_LOST = "writes may be lost"
"""How the health of a peer begins that has seen its group contradict its own history."""

WAS_OLD = "went back in time: it lacked entries that it had acknowledged"
"""The line in `repaired` of a peer that has found this out since its start (`shardkv.raftlog.rollback`)."""


def health(node: Node, shortage: str = "") -> str:
    """ "ok", or in a few words why the peer is limited. `shortage` is what the peer says about its own disk."""
    state, comparison = node.core.state, node.comparison
    if state.forked:
        return f"{WRITES_LOST}: {state.forked}. Did a peer vote from an old copy?"
    if state.went_back:
        return "went back in time: it may vote again when a majority of the others has filled it"
    if state.needs_snapshot:
        return "no state: waits for a snapshot"
    if state.mode is Mode.FORMING:
        return "new: it may vote when all other peers of its group have answered"
    if state.mode is Mode.RECOVERING:
        return f"recovering to {state.recover_to.term}:{state.recover_to.index}"
    if (at := comparison.diverged.get(state.me)) is not None:
        return f"its state differs from the majority's at {at.term}:{at.index}"
    if (at := comparison.undecided) is not None:
        return f"the states of the peers differ at {at.term}:{at.index}, and no majority has equal ones"
    if not shortage and node.core.short_of_space():
        return "other peers of its group are short of space: only deletes are accepted"
    return shortage or "ok"


class RecentStatus:
    """Gives the status of a peer as it was at most `STATUS_S` ago. A caller who asks thousands of times at once must not
    stop the peer."""

    def __init__(self, status: Callable[[], dict[str, Any]]) -> None:
        self._make = status
        self._status: dict[str, Any] = {}
        self._until = 0.0

    def __call__(self) -> dict[str, Any]:
        now = trio.current_time()
        if now >= self._until:
            self._status, self._until = self._make(), now + STATUS_S
        return self._status


class Admin:
    """Answers these calls for one peer."""

    def __init__(self, host: PeerHost, rpc: RpcClient, stop: trio.Event, tasks: trio.Nursery, views: DiskViews) -> None:
        self._host = host
        self._views = views
        self._tasks = tasks
        self._rpc = rpc
        self._stop = stop
        self.recent_status = RecentStatus(self.status)

    def on_requests(self, requests: Sequence[Request]) -> None:
        """Answer callers that did not name a group."""
        for request in requests:
            if request.method in (Method.PEER_REPLACE, Method.PEER_UPGRADE) or not self.on_request(request):
                self.unknown(request)

    def on_request(self, request: Request) -> bool:
        """Answer the request. False if it is none of these calls."""
        match request.method:
            case Method.PEER_INFO:
                request.reply([int(Code.OK), self.info()])
            case Method.PEER_STATUS:
                request.reply([int(Code.OK), self.recent_status()])
            case Method.PEER_TRANSFER:
                to = request.args[0] if len(request.args) == 1 else None
                node = self._host.node
                began = isinstance(to, int) and node.core.transfer(to, node.clock())
                request.reply([int(Code.OK), began])
            case Method.PEER_REPLACE:
                self._tasks.start_soon(self._replace, request)
            case Method.PEER_UPGRADE:
                self._tasks.start_soon(answer_upgrade, self._host.level, request)
            case Method.PEER_SHUTDOWN:
                request.reply([int(Code.OK), True])
                self._stop.set()
            case Method.PEER_FAILPOINTS:
                request.reply(set_failpoints(request.args, allowed=self._host.spec.failpoints))
            case Method.PEER_DISK_IDS:
                request.reply([int(Code.OK), *self._host.forming.disk_ids.encode()])
            case Method.PEER_VIEW:
                self._views.on_request(request)
            case _:
                return False
        return True

    async def _replace(self, request: Request) -> None:
        if [type(item) for item in request.args] != [int, int]:
            request.reply(error(Code.BAD_REQUEST, "the arguments must be a peer's number and an incarnation"))
            return
        peer, incarnation = request.args
        outcome = await admit_replacement(self._host.node, peer, incarnation, REPLACE_S)
        if isinstance(outcome, ReplacementRefused):
            request.reply(error(Code.REFUSED, outcome.why))
        else:
            request.reply([int(Code.OK), list(outcome)])

    def unknown(self, request: Request) -> None:
        """Refuse a method that does not exist."""
        request.reply(error(Code.BAD_REQUEST, f"unknown method {request.method!r:.40}"))

    def info(self) -> dict[str, Any]:
        """Who the peer is."""
        spec = self._host.spec
        return {
            "name": spec.name,
            "cluster": spec.cluster.hex(),
            "gid": spec.gid,
            "peer": spec.peer,
            "incarnation": spec.incarnation,
            "controllers": list(spec.controllers),
            "boot": self._host.node.core.state.boot,
            **levels_of(self._host.level),
        }

    def status(self) -> dict[str, Any]:
        """How the peer is now."""
        rsm = self._host.rsm
        shards = [list(row) for row in self._host.machine.shard_table(rsm.view)]
        return {**self.brief_status(), "state_hash": rsm.state_hash().hex(), "shards": shards}

    def brief_status(self) -> dict[str, Any]:
        """The same without `state_hash` and `shards`, which take time for each shard."""
        host = self._host
        status = host.node.status()
        return {
            **self.info(),
            "role": status.role.name.lower(),
            "mode": status.mode.name.lower(),
            "term": status.term,
            "vote": status.vote,
            "leader": status.leader,
            "commit": status.commit,
            "applied": list(status.applied),
            "flushed": list(status.flushed),
            "last": list(status.last),
            "base": list(status.base),
            "log_from": status.log_from,
            "snapshots": status.snapshots,
            "log_bytes": status.log_bytes,
            "pending_bytes": status.pending_bytes,
            "requests_sent": host.transport.requests_sent + self._rpc.requests_sent,
            "messages_sent": host.transport.messages_sent + self._rpc.requests_sent,
            "commits": host.log_engine.last_txnid() + host.state_engine.last_txnid(),
            "map_used_bytes": host.state_engine.info().used_bytes,
            "commit_s": host.log.commit_s,
            "port": host.tcp.status(),
            "no_space": host.node.no_space,
            "health": health(host.node, host.shortage),
            "diverged": {str(peer): list(at) for peer, at in host.node.comparison.diverged.items()},
            "agreed": list(host.node.comparison.agreed),
            "recover_to": None if status.recover_to is None else list(status.recover_to),
            "needs_snapshot": status.needs_snapshot,
            "repaired": [*host.repaired, *([WAS_OLD] if host.node.core.state.times_gone_back else [])],
            "scrub": {
                "records": host.scrub.records,
                "rounds": host.scrub.rounds,
                "found": host.scrub.found,
                "repaired": host.scrub.repaired,
            },
        }
