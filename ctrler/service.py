"""This module connects the `Controller` to the network: it answers requests, and runs the process of a controller peer.

Each peer of group 0 has a `ControllerService`, and the one that leads the group does the work. It first finishes the change
that the previous leader left unfinished, if there is one. Then it carries out the queued changes one after another. Between
changes, and while a change waits, it *cleans up*: it deletes moved shards at their old groups.

**The rule**: a controller can stop anywhere. If it loses leadership during a change, it drops the work and replies MAYBE,
which means "ask again". The next leader continues from the stored records. The request id of a change makes it safe to ask
again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import SystemRandom
from typing import Any, assert_never

import trio

from shardkv.client.controller_caller import digest_of
from shardkv.client.group_caller import GroupCaller
from shardkv.client.router import Routing, encode_routing
from shardkv.codes import Code, bad_request, error
from shardkv.config import MAX_SERVERS, ShardConfig
from shardkv.ctrler.api import METHODS, RequestState
from shardkv.ctrler.change_queue import ChangeQueue, QueuedChange, QueueFull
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
from shardkv.ctrler.first_change import PENDING_WORK_TEXT, RESTORING, is_renewed, unpack_restoring
from shardkv.ctrler.groups import ANSWER_S
from shardkv.ctrler.move_types import UnexpectedReply
from shardkv.ctrler.rebuild import Rebuild
from shardkv.ctrler.recovery import pass_on, recorded_recoveries, recover, retire
from shardkv.ctrler.refusals import CANCELLED_EARLY
from shardkv.ctrler.repairs import REPAIRS, Repairs, unpack_repairs
from shardkv.ctrler.request_types import (
    CancelChange,
    ChangeRequest,
    DirectRequest,
    ForgetGroup,
    GetHistory,
    GetOverview,
    GetRequestState,
    GetStanding,
    GetStatus,
    GrantToken,
    Init,
    Join,
    Leave,
    ListRepairs,
    ListTokens,
    MoveShard,
    PassOn,
    Query,
    RebuildConfig,
    Recover,
    ReportAddresses,
    ReportMembers,
    RetireGroups,
    Upgrade,
    WithdrawToken,
)
from shardkv.ctrler.start_config import config_after
from shardkv.ctrler.tokens import change_tokens, read_tokens
from shardkv.ctrler.upgrade import GROUP_S, raise_cluster
from shardkv.errors import KvError, Maybe, NoKey, Refused, leaves
from shardkv.failures import Log, contain
from shardkv.limits import MAX_PAGE_BYTES, checked_int
from shardkv.machine.kv_machine import KvMachine, VersionedMachine
from shardkv.peer.calls import Call, refuse_unknown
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

CLEAN_S = 2.0
"""If some moved shards could not be deleted at their old groups, the leader tries again after this many seconds."""
CLEAN_MAX_S = 10.0
"""While a group does not answer the cleanup, the pause between tries doubles, up to this many seconds. A shard that returns
to that group after a cancelled change may stay frozen until the next try."""
IDLE_S = 10.0
"""An idle leader looks this often, in seconds, for an unfinished change that another controller may have stored."""
SERVING_MAX = 16
"""The leader works on at most this many requests of one access token at a time, such as requests for the history. Further
ones are told to try later. Changes and the requests of administrators are not limited by this."""

REPLACED = "another controller leads now; ask again"
_FINISH, _CLEAN, _IDENTIFY = "finish a change", "clean up", "give identities"


def _record(machine: VersionedMachine, view: ReadTxn, key: str) -> bytes | None:
    """Return the value of the controllers' record `key` in this view of the store, or None if there is no such record."""
    reply = decode_reply(machine.read(view, Method.GET, [key.encode()]), OK_FIELDS[Method.GET])
    return versioned_of(reply).value if reply.code is Code.OK else None


def read_routing(machine: VersionedMachine, view: ReadTxn, shards: int, cluster: bytes = b"") -> Routing:
    """Read what clients need to find a shard from one view of the controllers' store: the current configuration, the next
    one while a change runs, and the groups' addresses.

    `shards` is the cluster's number of shards, and `cluster` is its id; addresses that another cluster stored are ignored.
    Raises `CodecError` if a record is damaged.
    """
    record = partial(_record, machine, view)
    value = record(CURRENT)
    current = ShardConfig.initial(shards) if value is None else unpack_config(value)
    posted = record(NEXT)
    change = None if posted is None else unpack_change(posted)
    following = change.config if change is not None and change.config.num > current.num else None
    repairs = unpack_repairs(record(REPAIRS))
    addresses = {}
    for gid in sorted(set(current.groups) | (set(following.groups) if following is not None else set())):
        stored = None if gid in repairs.retired else record(addresses_key(gid))
        addresses[gid] = tuple(unpack_group(stored, cluster)[0].values())
    return Routing(current, following, addresses, repairs.epoch if current.num else 0)


# --- the service -----------------------------------------------------------------------------------------------------


class ControllerService:
    """This service runs on each controller peer. It answers the requests to the controllers, and while its peer leads, it
    carries out the changes of the configuration. It implements `shardkv.peer.host.Service`.

    `group` and `machine` are the peer's Raft node and the state machine that holds the configuration and the controllers'
    other records. `not_leader(leader)` makes the reply that redirects a client. `on_event` gets events for the peer's
    log, and `log` gets the internal errors of requests (`shardkv.failures.contain`). `Controller` describes the arguments
    that it shares with this class.
    """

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
        self._used_groups: dict[int, dict[str, str]] = {}
        """This maps each group whose peers have told this controller that it once held shards to those peers' addresses."""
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
            used_groups=self._used_groups,
            renewed=renewed,
            warn=lambda line: on_event({"event": "trouble", "text": f"controller: {line}"}),
        )
        self._level = level
        self._to_leader = not_leader
        self._wall_ms, self._on_event, self._log = wall_ms, on_event, log
        self._queue: ChangeQueue[Call] = ChangeQueue(is_gone=lambda call: call.request.gone)
        self._wake = trio.Event()
        """This event ends the leader's idle wait, when a new change is queued or a group reports its addresses."""
        self._reported = trio.Event()
        """A group's report of its addresses sets this, so that the cleanup beside a running change tries again at once."""
        self._reporting: set[int] = set()
        """These are the numbers of the groups for which a report of addresses is being stored right now."""
        self._pause_s = CLEAN_S
        self._tasks: trio.Nursery | None = None
        self._serving: Counter[bytes] = Counter()
        """This counts, for each access token, the requests that a task is answering right now."""
        self._state_is_current = False
        """This is true while this peer leads and has applied everything that earlier leaders wrote. It can then answer
        frequent requests from its own state, without asking a majority."""
        self._bugs: dict[str, str] = {}
        """This maps each of the leader's own jobs, such as "clean up", to the internal error of its last run, if any."""

    # --- requests ----------------------------------------------------------------------------------------------------

    def on_request(self, call: Call) -> None:
        """Handle a client's call to the controllers, such as a join or a query. The call's only argument must be one of
        the named tuples in `shardkv.ctrler.request_types`, which says what is asked for. The reply is sent at once, or
        later by another task. Any other call is refused as an unknown method."""
        match call.args:
            case [request] if isinstance(request, ChangeRequest):
                self._enqueue(request, call)
            case [request] if isinstance(request, DirectRequest):
                self._take_direct(request, call)
            case _:
                refuse_unknown(call)

    def _take_direct(self, request: DirectRequest, call: Call) -> None:
        """Handle a `request` that need not wait for running changes of the configuration, such as a query or a cancel.
        The reply goes to `call`. The most frequent kinds are answered straight from this peer's state. For any other
        kind, the leader starts a task, and a follower redirects the client."""
        sender = call.request
        if isinstance(request, Query) and request.num is None:
            self._query(call)
        elif isinstance(request, ListTokens) and self._state_is_current:
            # Every peer asks for the tokens every two seconds. If a majority had to confirm each of these reads, the
            # controllers would never be idle. A leader that was replaced may give an old list for a second or two.
            call.read(self.group, self._tokens, call.reply, anywhere=True)
        elif isinstance(request, GetStanding) and (self._state_is_current or self._is_retired(request.gid)):
            # As frequent as the tokens. A retirement is never undone, so even a stale peer may report it.
            call.read(self.group, partial(self._standing, request), call.reply, anywhere=True)
        elif isinstance(request, GetStanding) and isinstance(self.group, Node) and not self.group.is_leader():
            # Every peer asks the followers, too. Calling `Node.leader` would wake the idle group each time.
            call.reply(self._not_leader(self.group.core.state.leader))
        elif self._tasks is None or not self.group.is_leader():
            call.reply(self._not_leader(self.group.leader()))
        elif sender.role < Role.ADMIN and self._serving[sender.token] >= SERVING_MAX:
            # Each request costs a task, so one token must not start them without limit.
            call.reply(error(Code.LATER))
        else:
            self._serving[sender.token] += 1
            call.start(self._tasks, self._serve, request, call)

    def _not_leader(self, leader: int | None) -> list[Any]:
        """Make the reply that redirects a client to the peer `leader`, or says that no leader is known. Controllers that
        have replaced lost ones add their epoch (generation number), so that clients prefer them if the old ones come back
        (`shardkv.client.controller_caller`)."""
        epoch = self.past(self.group.view).epoch
        return [*self._to_leader(leader), epoch] if epoch else self._to_leader(leader)

    def _is_retired(self, gid: int) -> bool:
        with suppress(CodecError):
            return gid in self._repairs(self.group.view).retired
        return False

    def _query(self, call: Call) -> None:
        """Answer a request for the current configuration, once a majority has confirmed that this peer still leads."""

        def answer(result: Any) -> None:
            if isinstance(result, NotLeader):
                call.reply(self._not_leader(result.leader))
            elif isinstance(result, Unknown):
                call.reply(self._not_leader(None))
            else:
                call.reply(result)

        call.read(self.group, self._routing, answer, caller=call.request)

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
        """Return an `OwnPast` with the controllers' epoch, read from this `view` of the peer's stored state. The epoch is
        the controllers' generation number. It rises when controllers that have lost their data are rebuilt, so that the
        old ones can be shut out. It is 0 if there is no configuration yet, or if the stored values are damaged."""
        with suppress(CodecError):
            if _record(self.machine, view, CURRENT) is not None:
                return OwnPast(self._repairs(view).epoch)
        return OwnPast()

    def broken(self) -> str:
        """Describe the background jobs of the leading controller, such as deleting moved shards, whose last run failed
        because of a bug. The text goes into the peer's health report, and is empty if there is no such job."""
        return "; ".join(f"it cannot {work}: {why}" for work, why in self._bugs.items())

    def _standing(self, request: GetStanding, view: ReadTxn) -> list[Any]:
        """Make the reply to a STANDING request, by which each peer regularly asks the controllers for news. The reply is
        read from `view`, a snapshot of this controller's state. It has the controllers' generation number (epoch), the
        number of the configuration, whether the asking peer's group was given up forever, and the access tokens.

        If the peer says that its group has held shards, this is remembered: it shows controllers without data that the
        cluster is not new. The reply is never BAD_REQUEST, from which peers would conclude that the controllers run an
        earlier release.
        """
        gid = request.gid
        if request.addresses is not None:
            self._note_used_group(gid, request.addresses)
        try:
            current = _record(self.machine, view, CURRENT)
            tokens = _record(self.machine, view, TOKENS)
            repairs = self._repairs(view)
            num = 0 if current is None else unpack_config(current).num
            grants = None if tokens is None else [list(grant) for grant in unpack_grants(tokens)]
        except CodecError as problem:
            return error(Code.REFUSED, str(problem))
        epoch = repairs.epoch if num else 0  # clients prefer the highest epoch, so show it only with a configuration
        reply = [int(Code.OK), epoch, num, gid in repairs.retired, grants]
        if self._replica and self._replica.hears_all():
            # No rebuilt controller can then be at these addresses. A peer that knows just these need ask only the leader.
            reply.append(digest_of(self._replica.controllers()))
        return reply

    def _note_used_group(self, gid: int, addresses: dict[str, str]) -> None:
        """Remember where peers of a group that has held shards listen. Keep at most `MAX_SERVERS`, the latest."""
        known = [*self._used_groups.get(gid, {}).items(), *addresses.items()]
        if len(dict(known)) > MAX_SERVERS:
            known = known[-MAX_SERVERS:]
        self._used_groups[gid] = dict(known)

    def _enqueue(self, request: ChangeRequest, call: Call) -> None:
        """Queue a `request` for a change of the configuration, such as a join. The client's `call` gets its reply when
        the change has ended. It gets an error reply at once if this peer is not the leader, or if the queue is full."""
        if not self.group.is_leader():
            call.reply(self._not_leader(self.group.leader()))
            return
        try:
            added = self._queue.add(request, call, trio.current_time())
        except QueueFull:
            call.reply(error(Code.MAYBE, "too many changes wait; ask again"))  # a repeat may find room
            return
        # A token may have only so many unanswered calls, and resting calls do not count. Otherwise the repeats would use up
        # that limit, and the operator could neither ask about the change nor cancel it.
        call.rest(resting=True)
        if added.displaced is not None:
            added.displaced.reply(error(Code.MAYBE, "it was asked for again since"))
        if added.is_new:
            self._wake.set()

    def _finish_queued(self, queued: QueuedChange[Call], reply: list[Any]) -> None:
        """Remove a change of the configuration from the leader's queue, after it has run or was cancelled. Send `reply`
        to every call that waits for it; there may be several, because clients repeat their requests."""
        self._queue.finish(queued)
        for call in queued.calls:
            call.reply(reply)

    async def _serve(self, request: DirectRequest, call: Call) -> None:
        """Answer a `request` that need not wait for running changes of the configuration, such as one for the status, and
        send the reply to `call`.

        If this peer stops leading meanwhile, the client is told to ask again. A reply must always be sent, because each
        access token may have only a limited number of unanswered requests.
        """
        reply = error(Code.MAYBE, REPLACED)
        try:
            reply = await self._guarded(partial(self._answer, request), call)
        finally:
            call.reply(reply)
            self._serving[call.request.token] -= 1

    async def _answer(self, request: DirectRequest) -> list[Any]:
        """Do what `request` asks for, and return the reply for the client. This handles the requests that need not wait
        for running changes of the configuration, such as a query or a cancel. The caller turns exceptions into error
        replies."""
        controller = self.controller
        match request:
            case Query(num):
                return [int(Code.OK), *encode_routing(await controller.query(num))]
            case GetStatus():
                return [int(Code.OK), await self._status()]
            case GetHistory(first, last):
                pasts = await controller.history(first, last)
                rows = [[p.config.num, p.config.to_json(), p.request, p.begun_ms, p.in_force_ms] for p in pasts]
                return [int(Code.OK), rows]
            case CancelChange(change, accept_loss):
                return [int(Code.OK), await self._cancel(change, accept_loss)]
            case GetRequestState(request_id):
                return [int(Code.OK), *await self._request_state(request_id)]
            case ListTokens():
                return [int(Code.OK), [list(grant) for grant in await read_tokens(controller.records)]]
            case GrantToken(grant):
                await change_tokens(controller.records, partial(_grant, grant._replace(made_ms=self._wall_ms())))
            case WithdrawToken(name):
                await change_tokens(controller.records, partial(_withdraw, name))
            case ForgetGroup(gid):
                await controller.cleaner.forget(gid)
            case ReportMembers():
                await self._take_members(request)
            case ReportAddresses(gid, addresses):
                return await self._take_report(gid, addresses)
            case PassOn(gid, command):
                return await pass_on(controller, gid, command)
            case RetireGroups(gids, arrived, recovery):
                await retire(controller, gids, arrived, recovery, self._level.committed())
            case GetStanding():
                await controller.read_state()  # after this read, the peer's own state is up to date
                return self._standing(request, self.group.view)
            case GetOverview():
                return await self._overview()
            case ListRepairs():
                return await self._posted_repairs()
            case _:
                assert_never(request)
        return [int(Code.OK)]

    async def _take_report(self, gid: int, names: dict[str, str]) -> list[Any]:
        """Store the addresses that a peer reports for its group, and return the reply. If another report of the same group
        is being stored, the peer is told to try later.

        A group's peers start together, and repeat their reports while a commit is slow. All those reports would write the
        same record, and each one that lost the race would cost a log entry and try again.
        """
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

    async def _take_members(self, report: ReportMembers) -> None:
        """Store the peers' addresses that a group's leader reports, and forget the addresses of peers that were removed
        from that group.

        Leaders repeat their reports, and most have no news. So if this controller is known to be up to date, it compares
        the report with its local copy of the stored addresses. A read that a majority confirms would wake the idle
        controllers each time.
        """

        def was_removed(peer: int) -> bool:
            return peer < report.next_peer and peer not in report.members

        directory = self.controller.directory
        await directory.report(report.gid, report.addresses, newest=not self._state_is_current, removed=was_removed)

    async def _overview(self) -> list[Any]:
        """Return the reply to an OVERVIEW request, by which tools ask what the controllers know besides the
        configuration. It has the groups' addresses, and any unfinished work such as the restore of a backup.
        `shardkv.ctrler.api.Overview` describes the fields."""
        state = await self.controller.read_state()  # after this read, the peer's own state is up to date
        pending = await self.controller.pending_rebuild_or_restore()
        without_identity = await self.controller.directory.groups_without_identity()
        source = unpack_restoring(_record(self.machine, self.group.view, RESTORING))[0] if pending else ""
        peers = [[gid, await self.controller.directory.addresses(gid)] for gid in sorted(state.members)]
        if not state.current.num and not peers:
            peers = [list(item) for item in sorted(self._used_groups.items())]
        return [int(Code.OK), pending, source, peers, without_identity]

    async def _posted_repairs(self) -> list[Any]:
        """Return the reply to a REPAIRS request, which asks what was done after disasters. It lists the rebuilds of lost
        controllers and the recoveries of lost groups' shards that have begun, and the groups that were given up forever."""
        state = await self.controller.read_state()  # after this read, the peer's own state is up to date
        posted = self.controller.repairs().until((state.running.config if state.running else state.current).num)
        return [int(Code.OK), [list(repair) for repair in posted.made], sorted(posted.retired)]

    async def _cancel(self, wanted: int | bytes, accept_loss: bool) -> int:
        """Cancel the change of the configuration that `wanted` names, by its number (an int) or by its request id
        (bytes). Returns the change's number, or 0 if it had not begun. Repeating the call gives the same answer, and has
        no further effect.

        With `accept_loss`, a shard returns to its old group even if its unreachable new group may have accepted writes.
        """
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

    async def _cancel_request(self, request_id: bytes) -> int:
        """Cancel the change of the configuration that a client asked for with this request id. The caller has checked
        that it is not the running change. Returns 0 if the change had not begun. If it has ended already, nothing is
        cancelled, and the result is the number of its configuration.

        Raises `Refused` for an unknown id. Raises `Maybe` if the change is just beginning or being cancelled, so that the
        client must ask again.
        """
        outcome = await self.controller.records.outcome_of(request_id)
        if outcome is not None:
            return outcome.num
        if (queued := self._queue.find_waiting(request_id)) is not None:
            await self._cancel_waiting(queued)
            return 0
        if self._queue.knows(request_id):
            raise Maybe("the change is just beginning, or being cancelled; ask again")
        if all(asked.id != request_id for asked in self.controller.repairs().asked):
            raise Refused("no change of this request waits or runs")
        await self.controller.records.refuse(request_id, CANCELLED_EARLY)  # a recovery that is stored, but not posted
        return 0

    async def _cancel_waiting(self, queued: QueuedChange[Call]) -> None:
        """Cancel a change of the configuration that waits in the leader's queue, and tell its clients so. The
        cancellation is stored before they get the reply. Otherwise a client could repeat its request to the next leader,
        which would carry out the change."""
        reply = error(Code.MAYBE, REPLACED)
        self._queue.start_cancel(queued)
        try:
            await self.controller.records.refuse(queued.request.request_id, CANCELLED_EARLY)
            reply = error(Code.REFUSED, CANCELLED_EARLY)
        finally:
            self._finish_queued(queued, reply)

    async def _request_state(self, request_id: bytes) -> tuple[str, int, str]:
        """Find out what became of a request for a change. Returns its `RequestState`, the number of its configuration (0 if
        it has none), and the reason if it was cancelled."""
        state = await self.controller.read_state()  # read first, so that a change which ends now shows in its outcome
        change = state.running
        outcome = await self.controller.records.outcome_of(request_id)
        if outcome is not None:
            return RequestState.CANCELLED if outcome.cancelled else RequestState.DONE, outcome.num, outcome.cancelled
        if change is not None and change.request == request_id:
            return RequestState.RUNS, change.config.num, ""
        waits = self._queue.is_pending(request_id, trio.current_time())
        return RequestState.WAITS if waits else RequestState.UNKNOWN, 0, ""

    async def _status(self) -> dict[str, Any]:
        """Collect the dictionary that `shardkv ctrl status` shows: the numbers of the current and the next configuration,
        the progress of moving shards, the old copies that are left to delete, and the changes that wait. The docstring of
        `shardkv.ctrler.api` describes each key."""
        status = await self.controller.status()
        pending = "" if status.next else PENDING_WORK_TEXT.get(await self.controller.pending_rebuild_or_restore(), "")
        now = trio.current_time()
        steps = [[s.shard, s.step, s.gid, round(now - s.since, 3)] for s in status.steps]
        moved = [copy.size for copy in status.copies.values() if copy.phase is Phase.MOVED]
        return {
            "current": status.current,
            "next": status.next,
            "cancelled": status.cancelled,
            "cleaned": status.cleaned,
            "left": {str(gid): count for gid, count in status.left.items()},
            "trouble": self.broken() or status.trouble or pending,
            "steps": steps,
            "copies": [
                [shard, str(copy.phase), min(copy.copied, copy.size), copy.size]
                for shard, copy in sorted(status.copies.items())
                if copy.phase not in (Phase.NEW, Phase.MOVED)
            ],
            "moved": [len(moved), sum(moved)],
            "fallbacks": status.fallbacks,
            "recoveries": await recorded_recoveries(self.controller),
            "waiting": self._queue.waiting_ids(trio.current_time()),
        }

    async def _guarded(self, work: Callable[[], Any], what: Call | str) -> list[Any]:
        """Run `work`, and return its reply. If it raises an exception, return the matching error reply instead.

        `what` is the client's call, or the name of one of the leader's own jobs, such as "clean up". An exception that
        comes from a bug is logged, and fails only this work. If it ended the peer, a stored change that triggers the bug
        would end each controller that takes it up.
        """
        replies: list[list[Any]] = []  # an exception group can run several handlers; the first reply counts
        bug = ""
        try:
            replies.append(await work())
        except* CodecError as problems:
            replies.append(bad_request(leaves(problems)[0]))
        except* Refused as refusals:
            replies.append(error(Code.REFUSED, str(leaves(refusals)[0])))
        except* NoKey:
            replies.append(error(Code.NO_KEY))
        except* (KvError, UnexpectedReply) as others:
            # The work may be partly done, and a repeat continues it.
            replies.append(error(Code.MAYBE, str(leaves(others)[0])))
        except* Exception as bugs:  # noqa: BLE001  # tidy: `contain` raises those that must end the peer
            # A bug goes first, so that no expected error hides it.
            if isinstance(what, str):
                bug = contain(bugs, what, self._log)
                replies.insert(0, error(Code.MAYBE, bug))
            else:
                replies.insert(0, what.failure(bugs))
        if isinstance(what, str):  # `broken` reports a job until it has run without a bug
            if bug:
                self._bugs[what] = bug
            else:
                self._bugs.pop(what, None)
        return replies[0]

    # --- the work of the leader --------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Do the leader's work whenever this peer leads, and cancel that work when it stops leading. This runs until the
        peer ends."""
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
                self._state_is_current, self._tasks = False, None
                nursery.cancel_scope.cancel()

    def _drop_queue(self) -> None:
        for queued in self._queue.drop_waiting():
            reply = self._not_leader(self.group.leader())
            for call in queued.calls:
                call.reply(reply)

    async def _lead(self) -> None:
        """Do the leader's work, until this task is cancelled. First finish the change that the previous leader left
        unfinished. Then carry out the queued changes one at a time, and delete moved shards at their old groups whenever
        the queue is empty."""
        current: int | None = await self._finish_running()
        self._state_is_current = True
        while True:
            while (queued := self._queue.start_next()) is not None:
                if not self._queue.is_wanted(queued, trio.current_time()):
                    self._finish_queued(queued, error(Code.MAYBE, "nobody had asked for it for a while; ask again"))
                elif not await self._change(queued):
                    await self._finish_running()
                current = None
            clean = await self._guarded(partial(self._clean, current), _CLEAN) == [Code.OK, True]
            await self._guarded(partial(self._identify, ANSWER_S), _IDENTIFY)
            self._wake = trio.Event()
            if not self._queue.has_waiting:
                with trio.move_on_after(IDLE_S if clean else self._pause_s):
                    await self._wake.wait()
            if not self._queue.has_waiting:
                current = await self._finish_running()

    async def _finish_running(self) -> int:
        """Finish the stored change if it is unfinished, and try again until that succeeds. Returns the number of the
        configuration that is in force afterwards."""
        last_logged = ""
        while (reply := decode_reply(await self._with_cleanup(self._init, _FINISH), 1)).code is not Code.OK:
            if reason_of(reply) != last_logged:
                last_logged = reason_of(reply)
                self._on_event({"event": "trouble", "text": f"controller: {last_logged}"})
            await trio.sleep(CLEAN_S / 4)
        return number_of(reply)

    async def _with_cleanup(self, work: Callable[[], Any], what: Call | str) -> list[Any]:
        """Run `work` and return its reply, or an error reply if it raises. `what` is the client's call or the name of the
        background job that the work is for, for the log.

        Meanwhile, keep telling groups to delete shards that earlier changes moved away, or to serve shards again whose
        move was cancelled. `work` may wait for hours, and a group that comes back must be told these things soon.
        """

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
        """Give an identity to each group of the configuration that has none yet (`shardkv.ctrler.identities`), and return
        an OK reply. A group's identity is a random number that tells it from another group that was started with the same
        group number. Each group has `deadline_s` seconds to answer. A group usually gets its identity with its first
        shard, so this is needed only after an upgrade, a rebuild of lost controllers, or the restore of a backup."""
        if gids := await self.controller.directory.groups_without_identity():
            await with_each(gids, lambda gid: self.controller.directory.identify(gid, deadline_s))
        return [int(Code.OK)]

    async def _clean(self, current: int | None) -> list[Any]:
        clean = await self.controller.cleaner.clean(current)
        self._pause_s = CLEAN_S if clean else min(2 * self._pause_s, CLEAN_MAX_S)
        return [int(Code.OK), clean]

    async def _change(self, queued: QueuedChange[Call]) -> bool:
        """Carry out one queued change of the configuration, and reply to all calls that asked for it. If the work is
        interrupted, their clients are told to ask again. Returns False if the outcome is unknown, so that the caller must
        look for an unfinished change in the store; otherwise True."""
        reply = error(Code.MAYBE, REPLACED)
        try:
            reply = await self._with_cleanup(partial(self._carry_out, queued.request), queued.calls[0])
        finally:
            self._finish_queued(queued, reply)
        sent = decode_reply(reply, 1)
        if sent.code is Code.OK:  # the client does not wait for the cleanup
            await self._guarded(partial(self.controller.cleaner.clean, number_of(sent), after_change=True), _CLEAN)
        return sent.code is not Code.MAYBE

    async def _carry_out(self, request: ChangeRequest) -> list[Any]:
        """Make the change that a queued request asks for. Returns the OK reply, with the number of the configuration that
        is current afterwards. `_guarded` turns exceptions into replies."""
        controller = self.controller
        match request:
            case Init(request_id, groups):
                num = await controller.init_config(groups, request_id)
            case Join(request_id, groups):
                num = await controller.join(groups, request_id)
            case Leave(request_id, gids):
                num = await controller.leave(gids, request_id)
            case MoveShard(request_id, shard, gid):
                num = await controller.move(shard, gid, request_id)
            case Upgrade(level=level):
                current = (await controller.init_controller()).current
                await raise_cluster(self._level, await controller.directory.groups(current), level)
                return [*await self._identify(GROUP_S), current.num]
            case RebuildConfig(request_id, named, lost):
                rebuild = Rebuild(controller, named, self._used_groups, lost, self._level)
                num = await rebuild.run(request_id, self._wall_ms())
                await self._guarded(partial(self._identify, ANSWER_S), _IDENTIFY)
            case Recover(request_id, order):
                num = await recover(controller, order, request_id, self._level.committed())
            case _:
                assert_never(request)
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
    """Create the data directory of a new controller peer, as `settings` describe it. Raises `CannotOpen` if the directory
    exists already.

    By default the peer can vote at once, which is only safe if its whole group is created together. With `forming`, it
    can vote only when the other peers have agreed. With `recover_to`, it replaces a peer whose disk is lost, and
    `recover_to` is the log position at which the group has accepted it. A single controller without Raft ignores both
    arguments.
    """
    if settings.is_kvsrv:
        create_kvsrv(settings, KvMachine())
    else:
        create_peer(settings, KvMachine(), recover_to, forming=forming)


def configuration(view: ReadTxn, shards: int) -> dict[str, Any]:
    """Describe the configuration in a view of the controllers' store, for logs and for `shardkv inspect`.

    The result has the keys `num`, `json` (the configuration as text) and `next` (the number of the running change, or
    None). If the records are damaged, this raises nothing, and the key `damaged` says why. Such a peer still starts, but
    refuses requests.
    """
    try:
        routing = read_routing(KvMachine(), view, shards)
    except CodecError as problem:
        return {"num": None, "next": None, "json": "", "damaged": str(problem)}
    following = None if routing.next is None else routing.next.num
    return {"num": routing.current.num, "next": following, "json": routing.current.to_json()}


def group_clients(rpc: RpcClient) -> Callable[[int, tuple[str, ...]], GroupCaller]:
    """Return a function that gives a client of a group, from the group's number and addresses. The function reuses its
    clients, so that each of them remembers which peer leads its group."""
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
    """Run a controller peer with these settings, until `stop` is set. `on_event` gets the events for the peer's log.
    Leave out `hardware` to run on the real machine; tests pass a simulated one."""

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
