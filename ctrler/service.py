"""The controller as a service of group 0, and the process of a controller peer.

Each peer of group 0 has a `ControllerService`. The one that leads answers requests. It first finishes the change that
its predecessor left, if there is one. Then it carries out the queued changes one after another, and cleans up
between them and while they wait.

**The rule**: a controller can stop anywhere. If it loses leadership during a change, it drops the work and replies
MAYBE, which means "ask again". The next leader continues from the store. The request id of a change makes it safe to
ask again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import SystemRandom
from typing import Any

import trio

from shardkv.client.controller_caller import digest_of
from shardkv.client.group_caller import ATTEMPT_MAX_S, GroupCaller
from shardkv.client.router import Routing, encode_routing
from shardkv.codes import Code, bad_request, error
from shardkv.config import MAX_SERVERS, ShardConfig
from shardkv.ctrler.api import METHODS, Control, RequestState
from shardkv.ctrler.config_store import (
    CURRENT,
    NEXT,
    TOKENS,
    Cancel,
    LocalStore,
    addresses_key,
    unpack_change,
    unpack_config,
    unpack_grants,
    unpack_group,
)
from shardkv.ctrler.controller import Controller, NotRunning
from shardkv.ctrler.copy_progress import Phase
from shardkv.ctrler.directory import GroupOf
from shardkv.ctrler.fan_out import with_each
from shardkv.ctrler.first_change import DUE_TEXT, RESTORING, is_renewed, unpack_restoring
from shardkv.ctrler.groups import ANSWER_S
from shardkv.ctrler.move_types import UnexpectedReply
from shardkv.ctrler.rebuild import Rebuild
from shardkv.ctrler.recovery import pass_on, recorded, recover, retire
from shardkv.ctrler.refusals import CANCELLED_EARLY
from shardkv.ctrler.repairs import REPAIRS, Repairs, unpack_repairs
from shardkv.ctrler.start_config import config_after
from shardkv.ctrler.tokens import change_tokens, read_tokens
from shardkv.ctrler.upgrade import GROUP_S, raise_cluster
from shardkv.errors import KvError, Maybe, NoKey, Refused, leaves
from shardkv.failures import Log, contain
from shardkv.limits import MAX_PAGE_BYTES, checked_int
from shardkv.machine.kv_machine import KvMachine, VersionedMachine
from shardkv.methods import Way
from shardkv.peer.calls import Call
from shardkv.peer.hardware import Hardware
from shardkv.peer.host import host
from shardkv.peer.kvsrv_replica import KvsrvReplica, create_kvsrv
from shardkv.peer.raft_replica import RaftReplica, create_peer, run_replicas
from shardkv.peer.replica import Event, Replica, wall_ms
from shardkv.peer.server import GroupServer
from shardkv.peer.settings import PeerSettings
from shardkv.peer.standing import OwnPast
from shardkv.peer.tokens import Grant
from shardkv.protocol import Method
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.levels import Level
from shardkv.raftlog.machine import NotLeader, ReplicatedStateMachine, Unknown
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.base import RpcClient
from shardkv.raftlog.node import Node
from shardkv.raftlog.types import LogId
from shardkv.replies import OK_FIELDS, decode_reply, number_of, reason_of, versioned_of
from shardkv.store.engine import ReadTxn

# --- the queue -------------------------------------------------------------------------------------------------------

CLEAN_S = 2.0
"""How often an unfinished cleanup is tried again."""
CLEAN_MAX_S = 10.0
"""If a group does not answer, the pause doubles up to this. A shard that the group keeps may be frozen until then."""
IDLE_S = 10.0
"""How often a leader without work looks for a change that another controller may have left."""
SERVING_MAX = 16
"""How many questions of one program, for example for the history, are answered at the same time."""
QUEUE_MAX = 256
"""The most changes in the queue."""
WANTED_S = 2 * ATTEMPT_MAX_S
"""A queued change is dropped if nobody asked for it for this long. A client that still wants it asks again sooner."""


REPEATS_MAX = 64
"""The most requests for one change that wait for its reply. If there are more, the oldest is answered with MAYBE."""

REPLACED = "another controller leads now; ask again"
_FINISH, _CLEAN, _IDENTIFY = "finish a change", "clean up", "give identities"


class QueuedChange:
    """A change, and all requests that asked for it. They rest while they wait: otherwise they would use up what their
    token may have unanswered, and the operator could neither ask about the change nor cancel it."""

    def __init__(self, request: Call) -> None:
        self.requests: list[Call] = []
        self.add(request)

    def add(self, request: Call) -> None:
        """The change was asked for again."""
        request.rest(resting=True)
        self.requests.append(request)
        if len(self.requests) > REPEATS_MAX:
            self.requests.pop(0).reply(error(Code.MAYBE, "it was asked for again since"))
        self._asked_at = trio.current_time()

    def same(self, request: Call) -> bool:
        """Whether the request asks for this change."""
        first = self.requests[0]
        if first.method == request.method == Control.RECOVER and request.args[0]:  # a rerun's order has a later time
            return bool(first.args[0] == request.args[0])
        return bool(request.args[0]) and first.args == request.args and first.method == request.method

    def wanted(self) -> bool:
        """Whether somebody still waits for it."""
        return trio.current_time() - self._asked_at < WANTED_S and not all(r.request.gone for r in self.requests)

    def reply(self, body: list[Any]) -> None:
        """Reply to everybody who asked."""
        for request in self.requests:
            request.reply(body)


def _record(machine: VersionedMachine, view: ReadTxn, key: str) -> bytes | None:
    reply = decode_reply(machine.read(view, Method.GET, [key.encode()]), OK_FIELDS[Method.GET])
    return versioned_of(reply).value if reply.code is Code.OK else None


def read_routing(machine: VersionedMachine, view: ReadTxn, shards: int, cluster: bytes = b"") -> Routing:
    """The configuration and the addresses, read from one view of the store."""
    record = partial(_record, machine, view)
    value = record(CURRENT)
    current = ShardConfig.initial(shards) if value is None else unpack_config(value)
    posted = record(NEXT)
    change = None if posted is None else unpack_change(posted)
    following = change.config if change is not None and change.config.num > current.num else None
    repairs = unpack_repairs(record(REPAIRS))
    addresses = {}
    for gid in sorted(set(current.groups) | (set(following.groups) if following is not None else set())):
        found = None if gid in repairs.retired else record(addresses_key(gid))
        addresses[gid] = tuple(unpack_group(found, cluster)[0].values())
    return Routing(current, following, addresses, repairs.epoch if current.num else 0)


# --- the service -----------------------------------------------------------------------------------------------------


class ControllerService:
    """The controller of one peer; see `shardkv.peer.host.Service`. For `log` see `shardkv.failures.contain`."""

    def __init__(
        self,
        group: ReplicatedStateMachine,
        machine: VersionedMachine,
        group_of: GroupOf,
        not_leader: Callable[[int | None], list[Any]],
        *,
        nonce: bytes,
        shards: int,
        wall_ms: Callable[[], int],
        level: Level,
        page_bytes: int = MAX_PAGE_BYTES,
        cluster: bytes = b"",
        on_event: Callable[[dict[str, Any]], None] = lambda event: None,
        log: Log | None = None,
        renewed: bool = False,
        replica: Replica | None = None,
    ) -> None:
        self._replica = replica
        self.group = group
        self.machine = machine
        self.shards = shards
        self._cluster = cluster
        self._heard: dict[int, dict[str, str]] = {}
        """The addresses of the peers that have called, if their groups have had shards."""
        self.controller = Controller(
            LocalStore(group, machine),
            group_of,
            nonce=nonce,
            shards=shards,
            wall_ms=wall_ms,
            page_bytes=page_bytes,
            cluster=cluster,
            cleans=False,
            level=level.committed,
            repairs=lambda: self._repairs(group.view),
            heard=self._heard,
            renewed=renewed,
            warn=lambda line: on_event({"event": "trouble", "text": f"controller: {line}"}),
        )
        self._level = level
        self._to_leader = not_leader
        self._wall_ms, self._on_event, self._log = wall_ms, on_event, log
        self._queue: list[QueuedChange] = []
        self._running: QueuedChange | None = None
        self._cancelled: list[QueuedChange] = []
        """Changes that were cancelled before they began, while this is being recorded."""
        self._wake = trio.Event()
        self._reported = trio.Event()
        """A group has reported its addresses while a change runs."""
        self._reporting: set[int] = set()
        """The groups of which a report is being stored."""
        self._pause_s = CLEAN_S
        self._tasks: trio.Nursery | None = None
        self._serving: Counter[bytes] = Counter()
        """How many requests of each token have a task."""
        self._knows_store = False
        """This peer leads, and its own state has everything that earlier leaders wrote."""
        self._bugs: dict[str, str] = {}
        """Which of the leader's own work has met a bug the last time, and the reason."""

    # --- requests ----------------------------------------------------------------------------------------------------

    def on_request(self, request: Call) -> None:
        """Take a call of the controllers."""
        method, sender = request.method, request.request
        if method == Control.QUERY and request.args == [None]:
            self._query(request)
        elif method == Control.TOKENS and self._knows_store:
            # Every peer asks for them every two seconds. If a majority had to confirm each of these reads, the
            # controllers would never be idle. A leader that was replaced may give an old list for a second or two.
            request.read(self.group, self._tokens, request.reply, anywhere=True)
        elif method == Control.STANDING and (self._knows_store or self._is_retired(request.args[0])):
            request.read(self.group, partial(self._standing, *request.args), request.reply, anywhere=True)
        elif method == Control.STANDING and isinstance(self.group, Node) and not self.group.is_leader():
            # Every peer asks the followers, too. `Node.leader` would end the group's idle time for each of them.
            request.reply(self._not_leader(self.group.core.state.leader))
        elif request.row.way is Way.CHANGE:
            self._enqueue(request)
        elif self._tasks is None or not self.group.is_leader():
            request.reply(self._not_leader(self.group.leader()))
        elif sender.role < Role.ADMIN and self._serving[sender.token] >= SERVING_MAX:
            request.reply(error(Code.LATER))
        else:
            self._serving[sender.token] += 1
            request.start(self._tasks, self._serve, request)

    def _not_leader(self, leader: int | None) -> list[Any]:
        """With the epoch, if there is one: see `shardkv.client.controller_caller`."""
        epoch = self.past(self.group.view).epoch
        return [*self._to_leader(leader), epoch] if epoch else self._to_leader(leader)

    def _is_retired(self, gid: int) -> bool:
        with suppress(CodecError):
            return gid in self._repairs(self.group.view).retired
        return False

    def _query(self, request: Call) -> None:
        def answer(found: Any) -> None:
            if isinstance(found, NotLeader):
                request.reply(self._not_leader(found.leader))
            elif isinstance(found, Unknown):
                request.reply(self._not_leader(None))
            else:
                request.reply(found)

        request.read(self.group, self._routing, answer, caller=request.request)

    def _routing(self, view: ReadTxn) -> list[Any]:
        try:
            return [int(Code.OK), *encode_routing(read_routing(self.machine, view, self.shards, self._cluster))]
        except CodecError as problem:
            return error(Code.REFUSED, f"the stored configuration is damaged: {problem}")

    def _tokens(self, view: ReadTxn) -> list[Any]:
        value = _record(self.machine, view, TOKENS)
        try:
            return [int(Code.OK), [] if value is None else [list(grant) for grant in unpack_grants(value)]]
        except CodecError as problem:
            return error(Code.REFUSED, f"the stored list of tokens is damaged: {problem}")

    def _repairs(self, view: ReadTxn) -> Repairs:
        return unpack_repairs(_record(self.machine, view, REPAIRS))

    def past(self, view: ReadTxn) -> OwnPast:
        """See `shardkv.peer.host.Service`."""
        with suppress(CodecError):
            if _record(self.machine, view, CURRENT) is not None:
                return OwnPast(self._repairs(view).epoch)
        return OwnPast()

    def broken(self) -> str:
        """See `shardkv.peer.host.Service`."""
        return "; ".join(f"it cannot {work}: {why}" for work, why in self._bugs.items())

    def _standing(self, gid: int, names: dict[str, str] | None, view: ReadTxn) -> list[Any]:
        """The reply to STANDING. It is never BAD_REQUEST, by which peers know the controllers of earlier releases."""
        if names is not None:
            known = [*self._heard.get(gid, {}).items(), *names.items()]
            self._heard[gid] = dict(known[-MAX_SERVERS:]) if len(dict(known)) > MAX_SERVERS else dict(known)
        try:
            current, tokens = (_record(self.machine, view, key) for key in (CURRENT, TOKENS))
            repairs, num = self._repairs(view), 0 if current is None else unpack_config(current).num
            grants = None if tokens is None else [list(grant) for grant in unpack_grants(tokens)]
        except CodecError as problem:
            return error(Code.REFUSED, str(problem))
        digest = [digest_of(self._replica.controllers())] if self._replica and self._replica.hears_all() else []
        return [int(Code.OK), repairs.epoch if num else 0, num, gid in repairs.retired, grants, *digest]

    def _enqueue(self, request: Call) -> None:
        if not self.group.is_leader():
            request.reply(self._not_leader(self.group.leader()))
        elif (known := next((w for w in self._known() if w.same(request)), None)) is not None:
            known.add(request)
        elif len(self._queue) >= QUEUE_MAX:
            request.reply(error(Code.MAYBE, "too many changes wait; ask again"))  # a repeat may find room
        else:
            self._queue.append(QueuedChange(request))
            self._wake.set()

    def _known(self) -> list[QueuedChange]:
        """The changes that have no reply yet."""
        return [*([] if self._running is None else [self._running]), *self._cancelled, *self._queue]

    async def _serve(self, request: Call) -> None:
        """Answer a request that is not a change, also while a change runs. It gets a reply even if this peer stops leading:
        an unanswered request counts against its token for as long as its connection lasts."""
        reply = error(Code.MAYBE, REPLACED)
        try:
            reply = await self._guarded(partial(self._answer, request), request)
        finally:
            request.reply(reply)
            self._serving[request.request.token] -= 1

    async def _answer(self, request: Call) -> list[Any]:
        args = request.args
        match request.method:
            case Control.QUERY:
                return [int(Code.OK), *encode_routing(await self.controller.query(*args))]
            case Control.STATUS:
                return [int(Code.OK), await self._status()]
            case Control.HISTORY:
                pasts = await self.controller.history(*args)
                rows = [[p.config.num, p.config.to_json(), p.request, p.begun_ms, p.in_force_ms] for p in pasts]
                return [int(Code.OK), rows]
            case Control.CANCEL:
                return [int(Code.OK), await self._cancel(*args)]
            case Control.REQUEST:
                return [int(Code.OK), *await self._asked(*args)]
            case Control.TOKENS:
                return [int(Code.OK), [list(grant) for grant in await read_tokens(self.controller)]]
            case Control.GRANT:
                await change_tokens(self.controller, partial(_grant, args[0]._replace(made_ms=self._wall_ms())))
            case Control.WITHDRAW:
                await change_tokens(self.controller, partial(_withdraw, *args))
            case Control.FORGET:
                await self.controller.cleaner.forget(*args)
            case Control.MEMBERS:
                await self._take_members(*args)
            case Control.REPORT:
                return await self._take_report(*args)
            case Control.PASS_ON:
                return await pass_on(self.controller, *args)
            case Control.RETIRE:
                await retire(self.controller, args[0], args[1], args[2], self._level.committed())
            case _:
                return await self._answer_about_repairs(request.method, args)
        return [int(Code.OK)]

    async def _take_report(self, gid: int, names: dict[str, str]) -> list[Any]:
        """One of a group at a time. Its peers start together, and repeat their reports while a commit is slow. All of these
        would write the same record, and each one that loses would cost an entry and try again."""
        if gid in self._reporting:
            return error(Code.LATER)
        self._reporting.add(gid)
        try:
            await self.controller.directory.report(gid, names)
        finally:
            self._reporting.remove(gid)
        self._pause_s = CLEAN_S  # the group is back, so clean up soon
        self._reported.set()
        self._wake.set()
        return [int(Code.OK)]

    async def _take_members(self, gid: int, names: dict[str, str], members: list[int], below: int) -> None:
        """Leaders repeat their reports. If one has no news, it must not wake idle controllers."""
        await self.controller.directory.report(
            gid, names, newest=not self._knows_store, removed=lambda peer: peer < below and peer not in members
        )

    async def _answer_about_repairs(self, method: int, args: list[Any]) -> list[Any]:
        state = await self.controller.read_state()  # after this read, the peer's own state has everything
        if method == Control.STANDING:
            return self._standing(args[0], args[1], self.group.view)
        if method == Control.OVERVIEW:
            due, nameless = await self.controller.due(), await self.controller.directory.nameless()
            source = unpack_restoring(_record(self.machine, self.group.view, RESTORING))[0] if due else ""
            peers = [[gid, await self.controller.directory.addresses(gid)] for gid in sorted(state.members)]
            if not state.current.num and not peers:
                peers = [list(item) for item in sorted(self._heard.items())]
            return [int(Code.OK), due, source, peers, nameless]
        posted = self.controller.repairs().until((state.running.config if state.running else state.current).num)
        return [int(Code.OK), [list(one) for one in posted.made], sorted(posted.retired)]

    def _waits(self, wanted: bytes) -> QueuedChange | None:
        return next((waiting for waiting in self._queue if waiting.requests[0].args[0] == wanted), None)

    async def _cancel(self, wanted: int | bytes, accept_loss: bool) -> int:
        """Cancel the change with this number, or of this request. A repeat has the same answer, and no further effect."""
        state = await self.controller.read_state()
        if isinstance(wanted, int):
            last = state.running.config if state.running else state.current  # a recovery may skip numbers
            num = checked_int(wanted, 1, last.num, "the number of a change")
        elif state.running is not None and state.running.request == wanted:
            # The store decides, not the queue: the repeats of a change that an earlier leader began wait there, too.
            num = state.running.config.num
        else:
            return await self._cancel_request(wanted)
        with suppress(NotRunning):
            await self.controller.cancel(Cancel.ACCEPT_LOSS if accept_loss else Cancel.YES, num=num)
        return num

    async def _cancel_request(self, wanted: bytes) -> int:
        """Cancel a change that does not run."""
        outcome = await self.controller.outcome_of(wanted)
        if outcome is not None:
            return outcome.num
        if (waiting := self._waits(wanted)) is not None:
            await self._refuse(waiting)
            return 0
        if any(known.requests[0].args[0] == wanted for known in self._known()):
            raise Maybe("the change is just beginning, or being cancelled; ask again")
        if all(asked.id != wanted for asked in self.controller.repairs().asked):
            raise Refused("no change of this request waits or runs")
        await self.controller.refuse(wanted, CANCELLED_EARLY)  # a recovery that is stored, but not posted
        return 0

    async def _refuse(self, waiting: QueuedChange) -> None:
        """Cancel a change that has not begun. The outcome is recorded, since the client may ask the next leader."""
        why, reply = CANCELLED_EARLY, error(Code.MAYBE, REPLACED)
        self._queue.remove(waiting)
        self._cancelled.append(waiting)
        try:
            await self.controller.refuse(waiting.requests[0].args[0], why)
            reply = error(Code.REFUSED, why)
        finally:
            self._cancelled.remove(waiting)
            waiting.reply(reply)

    async def _asked(self, wanted: bytes) -> tuple[str, int, str]:
        state = await self.controller.read_state()  # first: if the change ends now, its outcome is found
        change = state.running
        outcome = await self.controller.outcome_of(wanted)
        if outcome is not None:
            return RequestState.CANCELLED if outcome.cancelled else RequestState.DONE, outcome.num, outcome.cancelled
        if change is not None and change.request == wanted:
            return RequestState.RUNS, change.config.num, ""
        alive = (one for one in self._known() if one is self._running or one.wanted())
        waits = any(one.requests[0].args[0] == wanted for one in alive)
        return RequestState.WAITS if waits else RequestState.UNKNOWN, 0, ""

    async def _status(self) -> dict[str, Any]:
        status = await self.controller.status()
        due = "" if status.next else DUE_TEXT.get(await self.controller.due(), "")
        now = trio.current_time()
        steps = [[s.shard, s.step, s.gid, round(now - s.since, 3)] for s in status.steps]
        moved = [one.size for one in status.copies.values() if one.phase is Phase.MOVED]
        return {
            "current": status.current,
            "next": status.next,
            "cancelled": status.cancelled,
            "cleaned": status.cleaned,
            "left": {str(gid): count for gid, count in status.left.items()},
            "trouble": self.broken() or status.trouble or due,
            "steps": steps,
            "copies": [
                [shard, str(one.phase), min(one.copied, one.size), one.size]
                for shard, one in sorted(status.copies.items())
                if one.phase not in (Phase.NEW, Phase.MOVED)
            ],
            "moved": [len(moved), sum(moved)],
            "fallbacks": status.fallbacks,
            "recoveries": await recorded(self.controller),
            "waiting": [waiting.requests[0].args[0] for waiting in self._queue if waiting.wanted()],
        }

    async def _guarded(self, work: Callable[[], Any], what: Call | str) -> list[Any]:
        """The reply of `work`, or the error reply for its exception. `what` is the request, or names the leader's own work.
        Also after a bug that is only dropped: a stored change would otherwise end each controller that takes it up."""
        found: list[list[Any]] = []
        bug = ""
        try:
            found.append(await work())
        except* CodecError as problems:
            found.append(bad_request(leaves(problems)[0]))
        except* Refused as refusals:
            found.append(error(Code.REFUSED, str(leaves(refusals)[0])))
        except* NoKey:
            found.append(error(Code.NO_KEY))
        except* (KvError, UnexpectedReply) as others:
            found.append(error(Code.MAYBE, str(leaves(others)[0])))
        except* Exception as bugs:  # noqa: BLE001  # tidy: `contain` raises those that must end the peer
            bug = contain(bugs, what, self._log) if isinstance(what, str) else ""
            found.insert(0, what.failure(bugs) if isinstance(what, Call) else error(Code.MAYBE, bug))
        if isinstance(what, str):
            self._bugs = {name: why for name, why in (self._bugs | {what: bug}).items() if why}
        return found[0]

    # --- the work of the leader --------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run until the peer ends. It works only while the peer leads."""
        while True:
            if not self.group.is_leader():
                self._drop_queue()
                self._bugs.clear()
                await self.group.role_change()
                continue
            async with trio.open_nursery() as nursery:
                self._tasks = nursery
                nursery.start_soon(self._lead)
                while self.group.is_leader():
                    await self.group.role_change()
                self._knows_store, self._tasks = False, None
                nursery.cancel_scope.cancel()

    def _drop_queue(self) -> None:
        queue, self._queue = self._queue, []
        for waiting in queue:
            waiting.reply(self._not_leader(self.group.leader()))

    async def _lead(self) -> None:
        """Finish the change that the last leader left. Then carry out the queue, one change at a time, and clean up
        when the queue is empty."""
        current: int | None = await self._finish_running()
        self._knows_store = True
        while True:
            while self._queue:
                waiting = self._queue.pop(0)
                if not waiting.wanted():
                    waiting.reply(error(Code.MAYBE, "nobody had asked for it for a while; ask again"))
                elif not await self._change(waiting):
                    await self._finish_running()
                current = None
            clean = await self._guarded(partial(self._clean, current), _CLEAN) == [Code.OK, True]
            await self._guarded(partial(self._identify, ANSWER_S), _IDENTIFY)
            self._wake = trio.Event()
            if not self._queue:
                with trio.move_on_after(IDLE_S if clean else self._pause_s):
                    await self._wake.wait()
            if not self._queue:
                current = await self._finish_running()

    async def _finish_running(self) -> int:
        """If a change is unfinished, finish it. Returns the number of the current configuration."""
        told = ""
        while (reply := decode_reply(await self._with_cleanup(self._init, _FINISH), 1)).code is not Code.OK:
            if reason_of(reply) != told:
                told = reason_of(reply)
                self._on_event({"event": "trouble", "text": f"controller: {told}"})
            await trio.sleep(CLEAN_S / 4)
        return number_of(reply)

    async def _with_cleanup(self, work: Callable[[], Any], what: Call | str) -> list[Any]:
        """As `_guarded`, and clean up after earlier changes meanwhile. A change may wait for hours, and a group that comes
        back must hear soon which shards it has lost or kept."""

        async def clean() -> None:
            while True:
                with trio.move_on_after(self._pause_s):
                    await self._reported.wait()
                self._reported = trio.Event()
                await self._guarded(partial(self._clean, None), _CLEAN)

        self._reported = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(clean)
            reply = await self._guarded(work, what)
            nursery.cancel_scope.cancel()
        return reply

    async def _init(self) -> list[Any]:
        return [int(Code.OK), (await self.controller.init_controller()).current.num]

    async def _identify(self, deadline_s: float) -> list[Any]:
        """A group gets its identity with its first shard. These are left: those of an upgrade, a rebuild or a restore."""
        if nameless := await self.controller.directory.nameless():
            await with_each(nameless, lambda gid: self.controller.directory.identify(gid, deadline_s))
        return [int(Code.OK)]

    async def _clean(self, current: int | None) -> list[Any]:
        clean = await self.controller.cleaner.clean(current)
        self._pause_s = CLEAN_S if clean else min(2 * self._pause_s, CLEAN_MAX_S)
        return [int(Code.OK), clean]

    async def _change(self, waiting: QueuedChange) -> bool:
        """Carry out one change, and reply to everybody who asked. If the work ends early, they are told to ask again.
        Returns False if the change may still be unfinished."""
        reply = error(Code.MAYBE, REPLACED)
        self._running = waiting
        try:
            reply = await self._with_cleanup(partial(self._carry_out, waiting.requests[0]), waiting.requests[0])
        finally:
            self._running = None
            waiting.reply(reply)
        sent = decode_reply(reply, 1)
        if sent.code is Code.OK:  # the client does not wait for the cleanup
            await self._guarded(partial(self.controller.cleaner.clean, number_of(sent), after_change=True), _CLEAN)
        return sent.code is not Code.MAYBE

    async def _carry_out(self, request: Call) -> list[Any]:
        args = request.args
        match request.method:
            case Control.UPGRADE:
                current = (await self.controller.init_controller()).current
                await raise_cluster(self._level, await self.controller.directory.groups(current), args[1])
                return [*await self._identify(GROUP_S), current.num]
            case Control.REBUILD:
                rebuild = Rebuild(self.controller, args[1], self._heard, args[2], self._level)
                num = await rebuild.run(args[0], self._wall_ms())
                await self._guarded(partial(self._identify, ANSWER_S), _IDENTIFY)
            case Control.RECOVER:
                num = await recover(self.controller, args[1], args[0], self._level.committed())
            case Control.INIT:
                num = await self.controller.init_config(args[1], args[0])
            case Control.JOIN:
                num = await self.controller.join(args[1], args[0])
            case Control.LEAVE:
                num = await self.controller.leave(args[1], args[0])
            case _:
                num = await self.controller.move(args[1], args[2], args[0])
        self._on_event({"event": "config", "num": num})
        return [int(Code.OK), num]


def _grant(granted: Grant, grants: dict[str, Grant]) -> None:
    known = grants.get(granted.name)
    if known is not None and known.verifier != granted.verifier:  # else the same request came twice
        raise Refused(f"there is a token {granted.name!r:.80} already; revoke it first, or choose another name")
    grants[granted.name] = granted


def _withdraw(name: str, grants: dict[str, Grant]) -> None:
    if grants.pop(name, None) is None:
        raise Refused(f"there is no token {name!r:.80}")


# --- the process -----------------------------------------------------------------------------------------------------


def create_controller(settings: PeerSettings, recover_to: LogId | None = None, *, forming: bool = False) -> None:
    """Create the directory of a controller peer; see `create_peer`. Raises `CannotOpen` if it exists."""
    if settings.is_kvsrv:
        create_kvsrv(settings, KvMachine())
    else:
        create_peer(settings, KvMachine(), recover_to, forming=forming)


def configuration(view: ReadTxn, shards: int) -> dict[str, Any]:
    """The configuration in a view of the store, for people: its number, its text, and the next number while a change
    runs. If the records are damaged, `damaged` says why. The peer starts nevertheless, and refuses requests."""
    try:
        routing = read_routing(KvMachine(), view, shards)
    except CodecError as problem:
        return {"num": None, "next": None, "json": "", "damaged": str(problem)}
    following = None if routing.next is None else routing.next.num
    return {"num": routing.current.num, "next": following, "json": routing.current.to_json()}


def group_clients(rpc: RpcClient) -> Callable[[int, tuple[str, ...]], GroupCaller]:
    """A function that returns clients of groups. They are kept, so that each remembers its group's leader."""
    known: dict[tuple[int, tuple[str, ...]], GroupCaller] = {}
    rng = SystemRandom()

    def group_of(gid: int, addresses: tuple[str, ...]) -> GroupCaller:
        key = (gid, addresses)
        if key not in known:
            known[key] = GroupCaller(rpc, gid, addresses, rng=rng)
        return known[key]

    return group_of


async def run_controller(
    settings: PeerSettings, *, on_event: Callable[[Event], None], stop: trio.Event, hardware: Hardware | None = None
) -> None:
    """Run a controller peer until `stop` is set."""

    def make_service(replica: Replica, server: GroupServer) -> ControllerService:
        return ControllerService(
            replica.node,
            replica.machine,
            group_clients(replica.rpc),
            server.not_leader,
            nonce=SystemRandom().randbytes(12),
            shards=settings.shards,
            cluster=settings.cluster,
            wall_ms=wall_ms,
            level=replica.level,
            on_event=on_event,
            log=replica.failed,
            renewed=any(map(is_renewed, settings.incarnations.values())),
            replica=replica,
        )

    kind = KvsrvReplica if settings.is_kvsrv else partial(RaftReplica, hardware=hardware, config_after=config_after)
    await run_replicas(
        lambda **after: kind(settings, KvMachine(), on_event, partial(configuration, shards=settings.shards), **after),
        lambda replica: host(replica, stop, make_service, METHODS),
    )
