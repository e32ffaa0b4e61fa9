"""The server of one peer: it takes requests from the network, and replies from the replicated state.

A write is proposed, and answered when it is applied. A read waits until the leader has confirmed that it still leads,
and then reads the state. If it finds a key whose time has come, it waits for an EXPIRE and reads again. READ_SHARD and
STATUS can be answered by any peer.

**The rule**: nothing here blocks or starts a task. Each reply is sent as soon as it is known.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import trio

from shardkv.machine.kv_machine import DUE, VersionedMachine
from shardkv.machine.watches import Waiting, Watch, Watchers
from shardkv.protocol import (
    COMMAND_BYTES_MAX,
    MAX_PAGE_ROWS,
    WATCH_S,
    Code,
    Expire,
    Method,
    bad_request,
    encode_command,
    error,
)
from shardkv.raftlog.authors import ANYBODY, own
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import (
    Applied,
    NotLeader,
    NotTaken,
    OperationOutcome,
    ReplicatedStateMachine,
    Unknown,
    operation_of,
)
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.base import Request, RequestSink
from shardkv.raftlog.types import Shortage
from shardkv.replies import code_in, quiet_position_in
from shardkv.store.failpoints import failpoint

REPLY = failpoint("reply", "the reply to a write is known, but not sent yet")

WRITES = frozenset((Method.WRITE, Method.MOVE))
LEADER_READS = frozenset(
    (Method.GET, Method.GET_MANY, Method.SCAN, Method.TTL, Method.EXPIRY, Method.TICK, Method.CHANGES)
)
ANYWHERE_READS = frozenset((Method.READ_SHARD, Method.STATUS))

_READS = LEADER_READS | ANYWHERE_READS | {Method.WATCH}

ARGUMENT_BYTES = 1 << 10
"""No argument of a read is longer."""

# Python 3.11 takes long to find the member of an enum.
_GET, _WATCH, _WRITE, _MOVE = Method.GET, Method.WATCH, Method.WRITE, Method.MOVE
_ADMIN = Role.ADMIN

_EXPIRE = own(encode_command(Expire()))

Extra = Callable[[Request], None]


def _may_wait(args: list[Any]) -> bool:
    """Whether the arguments of a read are a few numbers and short bytes, or one list of keys. The machine checks them only
    when the read is made. Other arguments could wait until then, and take 70 times their size in memory."""
    if len(args) == 1 and type(keys := args[0]) is list:
        return len(keys) <= MAX_PAGE_ROWS and all(type(key) is bytes and len(key) <= ARGUMENT_BYTES for key in keys)
    for arg in args:
        if not (len(arg) <= ARGUMENT_BYTES if type(arg) is bytes else arg is None or isinstance(arg, int)):
            return False
    return len(args) <= 5


class Gate:
    """Passes on the requests that the sender's token allows, and refuses the others. `needs` has the role that each
    method needs; all other methods need ADMIN."""

    def __init__(self, sink: RequestSink, needs: Mapping[int, Role]) -> None:
        self._sink = sink
        self._needs = needs

    def __call__(self, requests: Sequence[Request]) -> None:
        """See `RequestSink`. All requests of a batch are from the same caller."""
        role = requests[0].role
        if role < Role.PEER:
            requests = [request for request in requests if self._lets_in(request, role)]
        if requests:
            self._sink(requests)

    def _lets_in(self, request: Request, role: Role) -> bool:
        needed = self._needs.get(request.method, _ADMIN)
        if role < needed:
            why = f"this call needs the role {needed.name.lower()}, and the token gives {role.name.lower()}"
            request.reply(error(Code.DENIED, why))
        return role >= needed


class GroupServer:
    """Handles the requests of one peer. `address_of` returns the address of a peer, for hints. `extra` takes the
    methods that are not for the group: the calls about the peer, and those of the controllers. `authors` has the word that
    the log gets instead of a token's id (`shardkv.raftlog.authors`); it is None if nobody proves a token."""

    def __init__(
        self,
        group: ReplicatedStateMachine,
        machine: VersionedMachine,
        address_of: Callable[[int], str | None],
        extra: Extra | None = None,
        authors: Mapping[bytes, bytes] | None = None,
    ) -> None:
        self._authors = authors
        self.group = group
        self.machine = machine
        self.address_of = address_of
        self.extra = extra
        self.watchers = machine.watchers = Watchers(group)
        """The requests that wait for a change. Run `watchers.run` beside the server."""
        self._after_expiry: list[tuple[Request, Callable[[], None]]] = []
        """The reads that wait for the EXPIRE under way, and how each is made again."""

    def on_requests(self, requests: Sequence[Request]) -> None:
        """Handle a batch in order. See `RequestSink`."""
        now_ms = 0
        for request in requests:
            method = request.method
            if method in WRITES:
                self._write(request)
            elif method in _READS:
                if not _may_wait(request.args):
                    request.reply(
                        error(Code.BAD_REQUEST, "the arguments of this read have a wrong type, or are too long")
                    )
                elif method == _WATCH:
                    self._watch(request)
                else:
                    now_ms = now_ms or self.group.time_ms()
                    self._read(request, now_ms)
            elif self.extra is not None:
                self.extra(request)
            else:
                request.reply(error(Code.BAD_REQUEST, f"unknown method {method!r:.40}"))

    def _read(self, request: Request, now_ms: int) -> None:
        """`now_ms` is when it came. It does not wait for keys that expire later, or a scan might never end."""

        def answer(found: Any) -> None:
            if found is DUE:
                self._expire_first(request, lambda: self._read(request, min(now_ms, self.group.time_ms())))
            else:
                request.reply(found if type(found) is list else self._not_read(found))

        method, args = request.method, request.args
        self.group.when_readable(
            lambda view: self.machine.read(view, method, args, now_ms),
            answer,
            early=method == _GET,
            anywhere=method in ANYWHERE_READS,
            caller=request,
        )

    def _expire_first(self, request: Request, again: Callable[[], None]) -> None:
        """Let the keys expire whose time has come, then call `again`. All reads that wait share one entry."""
        self._after_expiry.append((request, again))
        if len(self._after_expiry) == 1:
            self.group.submit(_EXPIRE, self._expired)

    def _expired(self, outcome: OperationOutcome) -> None:
        waiting, self._after_expiry = self._after_expiry, []
        for request, again in waiting:
            if isinstance(outcome, Applied):
                again()
            else:
                request.reply(self._not_read(outcome) if isinstance(outcome, Unknown) else self.encode(outcome))

    def _watch(self, request: Request, position: int | None = None, until: float = 0.0, came_ms: int = 0) -> None:
        """Answer a WATCH if a key has changed; otherwise let it wait. `position` is where it has waited already, and
        `until` how long it may. Then this peer's own state is enough, because everything in it is committed.
        `came_ms` is when it came, if it has waited for an EXPIRE."""
        now_ms = min(came_ms, self.group.time_ms()) if came_ms else self.group.time_ms()
        args: list[Any] = request.args if position is None else [*request.args[:3], position]

        def answer(found: Any) -> None:
            if found is DUE:
                self._expire_first(request, lambda: self._watch(request, position, until, now_ms))
            elif type(found) is not list:
                request.reply(self._not_read(found))
            elif code_in(found) is Code.WRONG_GROUP and args[3] != request.args[3]:
                request.reply([int(Code.OK), args[3], []])  # the next group knows no earlier position
            elif args[3] is None or (quiet := quiet_position_in(found)) is None:
                request.reply(found)
            else:
                shard, prefix, exact, _ = args
                seen = quiet
                end = until or trio.current_time() + WATCH_S

                def again(reached: int) -> None:
                    request.rest(resting=False)
                    self._watch(request, max(seen, reached), end)

                def over(reached: int) -> None:
                    request.rest(resting=False)
                    reached = max(seen, reached)
                    if self.group.is_leader() or reached != request.args[3]:
                        request.reply([int(Code.OK), reached, []])
                    else:
                        request.reply(self.not_leader(self.group.leader()))

                if self.watchers.add(Watch(shard, prefix, exact), Waiting(request.token, end, again, over), seen):
                    request.rest(resting=True)
                else:
                    request.reply(error(Code.LATER))

        self.group.when_readable(
            lambda view: self.machine.read(view, Method.WATCH, args, now_ms),
            answer,
            anywhere=position is not None,
            caller=request,
        )

    def _not_read(self, found: NotLeader | Unknown) -> list[Any]:
        """The reply if nothing was read: the client may ask any peer again."""
        return self.not_leader(found.leader if isinstance(found, NotLeader) else None)

    def _write(self, request: Request) -> None:
        try:
            operation = operation_of(request.args)
            if len(operation.command) > COMMAND_BYTES_MAX:
                raise CodecError(f"a command of {len(operation.command)} bytes; at most {COMMAND_BYTES_MAX}")
            if request.method == _WRITE and self.machine.moves_shards(operation.command):
                raise CodecError("a command that moves shards is sent as MOVE")
        except CodecError as problem:
            request.reply(bad_request(problem))
            return

        def reply(outcome: OperationOutcome) -> None:
            REPLY.reach()
            request.reply(self.encode(outcome))

        operation.token = ANYBODY if self._authors is None else self._authors.get(request.token, request.token)
        self.group.submit(operation, reply, idempotent=request.method == _MOVE)

    def encode(self, outcome: OperationOutcome) -> Any:
        """The reply for the outcome of a write."""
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

    def not_leader(self, leader: int | None) -> list[Any]:
        """The reply that sends a client to the leader, if the leader is known."""
        return error(Code.NOT_LEADER, leader, None if leader is None else self.address_of(leader))
