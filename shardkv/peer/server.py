"""The server of one peer: it takes requests from the network, and replies from the replicated state.

A write is proposed, and answered when it is applied. A read waits until the leader has confirmed that it still leads,
and then reads the state. If it finds a key whose time has come, it waits for an EXPIRE and reads again. READ_SHARD and
STATUS can be answered by any peer. `shardkv.wire.methods` says which call is served how.

While expired rows wait to be removed, writes with a ttl are followed by enough EXPIREs to remove more rows than they
added. A writer's next request comes after these in the log, so it cannot outrun them.

**The rule**: nothing here blocks or starts a task. Each reply is sent as soon as it is known.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any

import trio

from shardkv.client.throttle import MIN_THROTTLED_PAGE_BYTES
from shardkv.failures import FailureLogger
from shardkv.machine.expiry import TTL_WRITES_PER_EXTRA_EXPIRE
from shardkv.machine.kv_machine import EXPIRY_DUE_REPLY, VersionedMachine
from shardkv.machine.watches import WaitingRequest, Watch, Watchers
from shardkv.peer.calls import ArgumentChecker, Call, refuse_unknown_method
from shardkv.peer.lock_queues import LockQueues
from shardkv.raftlog.authors import ANONYMOUS_AUTHOR, operation_authored_by_leader
from shardkv.raftlog.machine import (
    Applied,
    NotLeader,
    NotTaken,
    Operation,
    OperationOutcome,
    ReplicatedStateMachine,
    Unknown,
)
from shardkv.raftlog.net.base import Request
from shardkv.raftlog.types import Shortage
from shardkv.store.engine import ReadTxn
from shardkv.store.failpoints import failpoint
from shardkv.wire.codes import Code, error
from shardkv.wire.limits import WATCH_LONG_POLL_S
from shardkv.wire.methods import METHODS, Dispatch, MethodTable
from shardkv.wire.protocol import Expire, Method, encode_command
from shardkv.wire.replies import code_in, decode_reply_array, idle_watch_position_in

REPLY_FAILPOINT = failpoint("reply", "the reply to a write is known, but not sent yet")

_OK, _WRONG_GROUP = int(Code.OK), int(Code.WRONG_GROUP)
_ENCODED_WRONG_GROUP = bytes([_WRONG_GROUP])
"""The second byte of an encoded reply is its code."""

BUSY_THRESHOLD_CALLS, BUSY_WINDOW_MS = 32, 500
"""The threshold for being busy with clients: between `BUSY_THRESHOLD_CALLS` and twice as many calls within
`BUSY_WINDOW_MS`, which is about 100 per second."""

_EXPIRE_OPERATION = operation_authored_by_leader(encode_command(Expire()))


class GroupServer:
    """The handler of the requests of one peer. `address_of` returns the address of a peer, for hints. `extra` takes the
    methods that are not for the group: the calls about the peer, and those of the controllers. `authors` has the word
    that the log gets instead of a token's id (`shardkv.raftlog.authors`); it is None if the cluster uses no tokens. For
    `log` see `shardkv.failures.log_or_reraise`."""

    def __init__(
        self,
        group: ReplicatedStateMachine,
        machine: VersionedMachine,
        address_of: Callable[[int], str | None],
        extra: Callable[[Call], None] = refuse_unknown_method,
        authors: Mapping[bytes, bytes] | None = None,
        *,
        methods: MethodTable = METHODS,
        log: FailureLogger | None = None,
    ) -> None:
        self._checker = ArgumentChecker(self._serve, methods, log)
        self._now_ms = 0
        """The group's time when the current batch of requests arrived; 0 until a read has needed it."""
        self._authors = authors
        self.group = group
        self.machine = machine
        self.address_of = address_of
        self.extra = extra
        self.watchers = machine.watchers = Watchers(group)
        """The requests that wait for a change. Run `watchers.run` beside the server."""
        self._locks = LockQueues(group, machine, self.watchers, self.not_leader, log)
        self._debt = machine._debt
        self._after_expiry: list[tuple[Call, Callable[[Call], None]]] = []
        """The reads that wait for the EXPIRE in progress, each with the function that retries it."""
        self._served = 0
        """How many client calls were served. Calls for a frozen shard do not count, because those clients want the move
        to be fast."""
        self._served_ms = (-inf, -inf)
        """The last two times at which `_served` was a multiple of `BUSY_THRESHOLD_CALLS`."""

    def page_reply(self, reply: Any) -> Any:
        """Return the reply for a page of a move or backup. If it is OK and this peer is busy with clients, append a
        flag that asks the caller to pause."""
        is_busy = self.group.time_ms() - self._served_ms[0] < BUSY_WINDOW_MS
        return [*items, 1] if is_busy and (items := decode_reply_array(reply))[0] == _OK else reply

    def _shard_page(self, call: Call, reply: list[Any]) -> Any:
        _, _, after, _ = call.args
        if not after:  # all clients may have used the shard that was frozen just now
            self._served_ms = (-inf, -inf)
        return self.page_reply(reply)

    def _is_move_operation(self, operation: Operation) -> bool:
        """Return whether the operation belongs to a move, so that `page_reply` may extend its reply.

        The reply of a session ends with its tick, and that of a user's state machine may be any bytes."""
        return not operation.client and self.machine.moves_shards(operation.command)

    def _count_served(self) -> None:
        self._served += 1
        if not self._served % BUSY_THRESHOLD_CALLS:
            self._served_ms = self._served_ms[1], self.group.time_ms()

    def on_requests(self, requests: Sequence[Request]) -> None:
        """Handle a batch in order. See `RequestSink`."""
        self._now_ms = 0
        self._checker.on_requests(requests)

    def _serve(self, call: Call) -> None:
        way = call.row.way
        if way is Dispatch.WRITE:
            self._write(call)
        elif way is Dispatch.READ or way is Dispatch.READ_ANYWHERE:
            self._now_ms = self._now_ms or self.group.time_ms()
            self._read(call, self._now_ms)
        elif way is Dispatch.WATCH:
            if call.method == Method.LOCK_TURN:
                self._locks.serve(call)
            else:
                self._watch(call)
        else:
            self.extra(call)

    def _read(self, call: Call, now_ms: int) -> None:
        """Answer a read that came at `now_ms`. It does not wait for keys that expire later, or a scan might never
        end."""

        def read(view: ReadTxn) -> list[Any]:
            try:
                return self.machine.read(view, call.method, call.args, now_ms)
            except Exception as problem:  # noqa: BLE001  # tidy: `failure` raises those that must end the peer
                return call.failure(problem)

        def answer(found: Any) -> None:
            try:
                if found is EXPIRY_DUE_REPLY:
                    self._expire_first(call, lambda _: self._read(call, min(now_ms, self.group.time_ms())))
                elif type(found) is not list:
                    call.reply(self._failed_read_reply(found))
                elif call.method == Method.READ_LIVE:
                    call.reply(self.page_reply(found))
                elif not anywhere:
                    if found[0] != _WRONG_GROUP:
                        self._count_served()
                    call.reply(found)
                else:
                    call.reply(self._shard_page(call, found) if call.method == Method.READ_SHARD else found)
            except Exception as problem:  # noqa: BLE001  # tidy: `fail` raises those that must end the peer
                call.fail(problem)

        anywhere = call.row.way is Dispatch.READ_ANYWHERE
        self.group.when_readable(read, answer, early=call.method == Method.GET, anywhere=anywhere, caller=call.request)

    def _expire_first(self, call: Call, again: Callable[[Call], None]) -> None:
        """Submit an EXPIRE for the keys that are due, and then call `again(call)`. All reads that wait share one log
        entry."""
        self._after_expiry.append((call, again))
        if len(self._after_expiry) == 1:
            self.group.submit(_EXPIRE_OPERATION, self._on_expire_done)

    def _on_expire_done(self, outcome: OperationOutcome) -> None:
        def refuse(call: Call) -> None:
            call.reply(self._failed_read_reply(outcome) if isinstance(outcome, Unknown) else self.encode(outcome))

        waiting, self._after_expiry = self._after_expiry, []
        for call, again in waiting:
            call.run(again if isinstance(outcome, Applied) else refuse, call)

    def _propose_owed_expires(self, term: int) -> None:
        """Propose the EXPIREs that the writes so far call for."""

        def done(outcome: OperationOutcome) -> None:
            if isinstance(outcome, NotTaken):
                self._debt.add(TTL_WRITES_PER_EXTRA_EXPIRE, term)

        for _ in range(self._debt.take(term)):
            self.group.submit(_EXPIRE_OPERATION, done)

    def _watch(self, call: Call, position: int | None = None, until: float = 0.0, came_ms: int = 0) -> None:
        """Answer a WATCH if a key has changed; otherwise let it wait.

        For a request that has waited already, `position` is how far it has seen no change, and `until` is its timeout.
        Then this peer's own state is enough, because everything in it is committed. `came_ms` is the request's arrival
        time, if it has waited for an EXPIRE.
        """
        now_ms = min(came_ms, self.group.time_ms()) if came_ms else self.group.time_ms()
        args: list[Any] = call.args if position is None else [*call.args[:3], position]

        def answer(found: Any) -> None:
            if found is EXPIRY_DUE_REPLY:
                self._expire_first(call, lambda _: self._watch(call, position, until, now_ms))
            elif type(found) is not list:
                call.reply(self._failed_read_reply(found))
            elif code_in(found) is Code.WRONG_GROUP and args[3] != call.args[3]:
                call.reply([int(Code.OK), args[3], []])  # the next group knows no earlier position
            elif args[3] is None or (quiet := idle_watch_position_in(found)) is None:
                call.reply(found)
            else:
                self._wait_for_change(call, quiet, until or trio.current_time() + WATCH_LONG_POLL_S)

        call.read(
            self.group,
            lambda view: self.machine.read(view, Method.WATCH, args, now_ms),
            answer,
            anywhere=position is not None,
            caller=call.request,
        )

    def _wait_for_change(self, call: Call, seen: int, end: float) -> None:
        """Let a WATCH wait until `end`. None of its keys has changed up to the position `seen`."""
        shard, prefix, exact, after = call.args

        def again(reached: int) -> None:
            call.rest(resting=False)
            self._watch(call, max(seen, reached), end)

        def over(reached: int) -> None:
            reached = max(seen, reached)
            if self.group.is_leader() or reached != after:
                call.reply([int(Code.OK), reached, []])
            else:
                call.reply(self.not_leader(self.group.leader()))

        waiting = WaitingRequest(call.request.token, end, partial(call.run, again), partial(call.run, over))
        if self.watchers.add(Watch(shard, prefix, exact), waiting, seen):
            call.rest(resting=True)
        else:
            call.reply(error(Code.LATER))

    def _failed_read_reply(self, found: NotLeader | Unknown) -> list[Any]:
        """Return the reply if nothing was read: the client may ask any peer again."""
        return self.not_leader(found.leader if isinstance(found, NotLeader) else None)

    def _write(self, call: Call) -> None:
        operation = call.args[0]
        # The `PermissionFilter` checks only the method. Without this, a token that may write could move shards.
        if call.method == Method.WRITE and self.machine.moves_shards(operation.command):
            call.reply(error(Code.BAD_REQUEST, "a command that moves shards is sent as MOVE"))
            return

        def reply(outcome: OperationOutcome) -> None:
            REPLY_FAILPOINT.reach(self.group)
            try:
                # The debt counts the rows with a ttl for which no EXPIRE was proposed yet. Pay it before the reply, so
                # that the writer's next request follows the EXPIREs in the log.
                if self._debt.rows >= TTL_WRITES_PER_EXTRA_EXPIRE and isinstance(outcome, Applied):
                    self._propose_owed_expires(outcome.at.term)
                body = self.encode(outcome)
                if call.method == Method.WRITE:
                    # Only an applied write has an encoded reply. One that met a frozen shard must not slow the move.
                    if type(body) is bytes and body[1:2] != _ENCODED_WRONG_GROUP:
                        self._count_served()
                elif len(operation.command) >= MIN_THROTTLED_PAGE_BYTES and self._is_move_operation(operation):
                    # A large page of a move competes with this peer's clients. After a smaller one the sender never
                    # rests.
                    body = self.page_reply(body)
                call.reply(body)
            except Exception as problem:  # noqa: BLE001  # tidy: `fail` raises those that must end the peer
                call.fail(problem)

        operation.token = self.author_of(call.request)
        # A step of a move has no session, but may be repeated. So its repeats may share one log entry.
        self.group.submit(operation, reply, idempotent=call.method == Method.MOVE)

    def encode(self, outcome: OperationOutcome) -> Any:
        """Return the reply for the outcome of a write."""
        if isinstance(outcome, Applied):  # `match` takes five times as long
            return self.machine.for_client(outcome.reply)
        match outcome:
            case NotLeader(leader):
                return self.not_leader(leader)
            case NotTaken(why=Shortage.NO_SPACE):
                return error(Code.NO_SPACE)
            case NotTaken(why=Shortage.BUSY):
                return error(Code.LATER)
            case NotTaken():
                return self.not_leader(None)  # it certainly had no effect, so the client may try again
            case Unknown(why):
                return error(Code.MAYBE, why)

    def author_of(self, request: Request) -> bytes:
        """Return the name that the log gets for the sender of `request` (`shardkv.raftlog.authors`)."""
        return ANONYMOUS_AUTHOR if self._authors is None else self._authors.get(request.token, request.token)

    def not_leader(self, leader: int | None) -> list[Any]:
        """Return the reply that sends a client to the leader, if the leader is known."""
        return error(Code.NOT_LEADER, leader, None if leader is None else self.address_of(leader))
