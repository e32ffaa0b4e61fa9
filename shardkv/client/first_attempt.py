"""The first attempt of a request, made where the caller is: in its own task or thread, without a timer of its own.

Nearly every request finds an open connection to the leader, and is answered in time. This module does only that case,
with a driver (`drivers`). In any other case the request goes to the client's loop, together with the attempt that has
begun. So there is one place that follows leaders and shards and sends a request again: `router`, `group_caller` and
`session`.

**The rule**: the caller may be in another thread than the loop. It reads what the loop knows, and changes only
estimates, and its own slots in a session and in `InFlightByteLimiter`. Nobody waits for those slots, because the caller
may be paused.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import inf
from typing import Any, Protocol

from shardkv.client.background import ClientLoopRunner, resume_sent_call
from shardkv.client.drivers import Driver
from shardkv.client.group_caller import GroupCaller, StartedAttempt
from shardkv.client.in_flight import MAX_REQUESTS_IN_FLIGHT, InFlightByteLimiter
from shardkv.client.router import Router
from shardkv.client.session import MAX_OPEN_WRITES_PER_SHARD, ClientSession, Write
from shardkv.errors import Maybe, Unavailable
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.net.frames import MIN_FRAME_LIMIT_BYTES
from shardkv.store.process_local import reset_if_forked
from shardkv.wire.codes import Code
from shardkv.wire.protocol import KeyCommand, Method
from shardkv.wire.replies import OK_FIELD_COUNT_BY_METHOD, Reply, decode_reply, ok_field_count

MAX_FIRST_ATTEMPT_BYTES = MIN_FRAME_LIMIT_BYTES - 128
"""The longest request that a first attempt sends. A longer one goes to the loop, which knows the server's frame limit
and limits the bytes in flight."""
_FINAL_REPLY_CODES = frozenset((Code.OK, Code.NO_KEY, Code.VERSION))
"""The replies that only the leader of the right group gives, and that end a request."""
_WRITE_METHOD = int(Method.WRITE)


class _HasRunner(Protocol):
    run: ClientLoopRunner


class FirstAttemptClient(Protocol):
    """The part of a `Client` that first attempts use: its routing and session state, and the methods that retry a
    request."""

    _router: Router
    _session: ClientSession | None
    _resend: bool
    _in_flight: defaultdict[int, InFlightByteLimiter]

    @property
    def _runtime(self) -> _HasRunner: ...

    async def _read(
        self,
        method: Method,
        args: list[Any],
        of: bytes | int,
        deadline_s: Any,
        *,
        began: float,
        begun: StartedAttempt | None,
    ) -> Reply: ...

    async def _send[T](
        self,
        command: KeyCommand,
        data: bytes,
        decode: Callable[[Reply], T],
        limit: float | None,
        began: float,
        write: Write | None = None,
        begun: StartedAttempt | None = None,
    ) -> T: ...


class Request[T]:
    """A read or a write whose deadline is `limit` seconds after it `began`. If it `is_over` after its first attempt, it
    has a `result`. Otherwise it must `complete` in the client's loop."""

    __slots__ = (
        "_begun",
        "_call",
        "_first",
        "_group",
        "_in_flight",
        "_limit",
        "_reply",
        "_server",
        "_until",
        "_wait_s",
        "began",
        "is_over",
    )
    _first: FirstAttempts
    _limit: float | None
    _reply: Reply
    began: float

    def _pick_connection(self, group: GroupCaller | None, method: int) -> bool:
        limit = self._limit
        # Only the loop can find the group, wait in a crowded one's line, and end a call that has no time at all.
        if group is None or group.is_crowded or not (limit is None or limit > 0):
            return False
        reset_if_forked()  # or the driver could find a connection of the parent
        server = self._server = group.likely_leader
        if (call := self._first.driver.call(server, group.gid)) is None:
            return False
        self._group, self._call, self._wait_s = group, call, group.wait_s(method, limit)
        self._until = inf if limit is None else self.began + limit
        self._begun: StartedAttempt | None = None
        self._in_flight: InFlightByteLimiter | None = None
        self.is_over = False
        return True

    def _evaluate_reply(self, method: int, fields: int, now: float) -> bool:
        call = self._call
        if call.answered:
            try:
                self._reply = decode_reply(call.body, fields)
                self.is_over = self._reply.code in _FINAL_REPLY_CODES
            except CodecError:  # the loop gets the same error, and handles it
                pass
        # A caller that was paused for longer than it meant to wait knows nothing about the server's speed.
        is_timely = now - call.began < self._wait_s
        if self.is_over:
            self._group.record_reply(self._server, method, now, now - call.began if is_timely else None)
            if now >= self._first.router.look_at:  # no timer refreshes the configuration, so calls do
                self._first.driver.soon(partial(self._first.router.refresh_if_due, self._group))
        elif call.sent:
            self._begun = StartedAttempt(
                self._group, self._server, call.began if is_timely else now - self._wait_s, call.resume
            )
        return self.is_over

    def pick_connection(self) -> bool:
        """Choose the connection, without reserving anything. Return False if the caller cannot make the first
        attempt."""
        raise NotImplementedError

    def prepare(self) -> bool:
        """Encode the request and reserve its slots. Return False if the caller cannot make the first attempt after all.

        Either way, `evaluate_reply` or `give_up` must be called afterwards.
        """
        raise NotImplementedError

    def evaluate_reply(self, now: float) -> bool:
        """Judge the first attempt after its wait has ended, and return `is_over`."""
        raise NotImplementedError

    def result(self) -> T:
        """Return or raise the outcome, as the client's loop would."""
        raise NotImplementedError

    def run_in_loop(self, *, is_prepared: bool = False) -> Awaitable[T]:
        """Do the request, or the rest of it, in the client's loop."""
        raise NotImplementedError

    async def complete(self) -> T:
        """Finish the request after its first attempt. Unless it `is_over`, call this in the client's loop."""
        if self.is_over:
            return self.result()
        in_flight, silent = self._in_flight, False
        taken = 0 if in_flight is None else in_flight.move_to_loop(self)
        try:
            return await self.run_in_loop(is_prepared=True)
        except Unavailable, Maybe:
            silent = True
            raise
        finally:
            if in_flight is not None:
                in_flight.leave(taken, silent=silent)

    def leave(self) -> None:
        """Release the bytes that the caller has reserved in `InFlightByteLimiter`."""
        if self._in_flight is not None:
            self._in_flight.leave_from_thread(self)

    def give_up(self) -> None:
        """Abandon the first attempt, and release its slots in the session and in `InFlightByteLimiter`. It may be
        called again."""
        call = self._call
        call.drop()
        self.leave()
        # Count the silence against the peer. An attempt that was `_begun` for the loop is judged there.
        if call.sent and not call.answered and self._begun is None:
            self._group.record_cancelled(
                self._server, call.began, min(self._first.driver.now() - call.began, self._wait_s)
            )


class ReadRequest(Request[Reply]):
    """A read, with the arguments of `Client._read`."""

    __slots__ = ("_args", "_method", "_of")

    def __init__(
        self, first: FirstAttempts, method: Method, args: list[Any], of: bytes | int, limit: float | None
    ) -> None:
        self._first, self._limit, self.began = first, limit, first.driver.now()
        self._method, self._args, self._of = method, args, of

    def pick_connection(self) -> bool:
        return self._pick_connection(self._first.router.known(self._of)[1], self._method)

    def prepare(self) -> bool:
        return self._call.prepare(int(self._method), self._args, self._wait_s, self._until) <= MAX_FIRST_ATTEMPT_BYTES

    def evaluate_reply(self, now: float) -> bool:
        return self._evaluate_reply(self._method, OK_FIELD_COUNT_BY_METHOD[self._method], now)

    def result(self) -> Reply:
        return self._reply

    def run_in_loop(self, *, is_prepared: bool = False) -> Awaitable[Reply]:
        begun = self._begun if is_prepared else None
        return self._first.client._read(self._method, self._args, self._of, self._limit, began=self.began, begun=begun)


class WriteRequest[T](Request[T]):
    """A write, with the arguments of `Client._send`."""

    __slots__ = ("_command", "_data", "_decode", "_write")

    def __init__(
        self, first: FirstAttempts, command: KeyCommand, data: bytes, decode: Callable[[Reply], T], limit: float | None
    ) -> None:
        self._first, self._limit, self.began = first, limit, first.driver.now()
        self._command, self._data, self._decode = command, data, decode

    def pick_connection(self) -> bool:
        first = self._first
        shard, group = first.router.known(self._command.key)
        if len(self._data) > MAX_FIRST_ATTEMPT_BYTES or not self._pick_connection(group, _WRITE_METHOD):
            return False
        session = None if first.client._session is None else first.client._session.of(shard)
        self._write = Write(self._command, self._data, session, first.client._resend)
        self._write.may_stall = first.driver.may_stall
        return session is None or session.is_free(self.began)

    def prepare(self) -> bool:
        self._write.begin()
        header = self._write.header
        self._call.prepare(_WRITE_METHOD, [*header, self._data], self._wait_s, self._until)
        return header.seq - header.acked_below < MAX_OPEN_WRITES_PER_SHARD

    def evaluate_reply(self, now: float) -> bool:
        if self._evaluate_reply(_WRITE_METHOD, ok_field_count(self._command), now):
            self._write.note(self._reply, self._call.began)  # the reply may have waited in a blocked loop
            self._leave_session()
        return self.is_over

    def result(self) -> T:
        return self._write.finish(self._reply, self._decode)

    def run_in_loop(self, *, is_prepared: bool = False) -> Awaitable[T]:
        write, begun = (self._write, self._begun) if is_prepared else (None, None)
        return self._first.client._send(self._command, self._data, self._decode, self._limit, self.began, write, begun)

    def give_up(self) -> None:
        self._leave_session()
        super().give_up()

    def _leave_session(self) -> None:
        if not self._first.driver.may_stall:
            self._write.end()
        elif self._write.session is not None:  # if the loop has taken the write over, that ends it, too
            self._write.session.leave(self._write)


class FirstAttempts:
    """The object that makes one client's first attempts, in the caller's own task or thread."""

    def __init__(self, client: FirstAttemptClient, driver: Driver) -> None:
        self.client = client
        self.router = client._router
        self.driver = driver

    def run_one[T](self, request: Request[T]) -> Awaitable[T]:
        """Do a request, from the first attempt to its outcome."""
        return self._run_one(request) if request.pick_connection() else self.client._runtime.run(request.run_in_loop)

    async def _run_one[T](self, request: Request[T]) -> T:
        try:
            if not request.prepare():
                request.give_up()
                return await self.client._runtime.run(request.run_in_loop)
            await self.driver.send_and_wait((request._call,), type(request) is WriteRequest)
            if not request.evaluate_reply(self.driver.now()):
                return await resume_sent_call(self.client._runtime.run, request.complete)
        except BaseException:  # tidy: it is raised again. Not `finally`: Ctrl-C could come at its start.
            request.give_up()
            raise
        return request.result()

    async def run_batch[T](
        self, requests: Sequence[Request[T]], sizes: Sequence[int | None], then: Callable[[], Awaitable[object]]
    ) -> bool:
        """Send the first attempts of `requests` (all reads or all writes) together, and then await `then()`.

        `then` must collect the results, and `complete` the unfinished requests. `sizes` are what the requests count in
        `InFlightByteLimiter`. Returns False, with nothing sent, if they cannot all be sent at once.
        """
        # A call on no keys has nothing to send. With more than `MAX_REQUESTS_IN_FLIGHT`, requests must take turns,
        # which needs the loop.
        if not 0 < len(requests) <= MAX_REQUESTS_IN_FLIGHT or not all(
            request.pick_connection() for request in requests
        ):
            return False
        try:
            for request, size in zip(requests, sizes, strict=True):
                in_flight = request._in_flight = self.client._in_flight[request._group.gid]
                # Not ready if too many bytes are on their way to the group, a read is too long, or a write's session is
                # full.
                is_ready = in_flight.try_enter_from_thread(request, size) and request.prepare()
                if not is_ready:
                    _give_up_all(requests)  # nothing is sent yet: free the places that the earlier ones have taken
                    return False
            # Before writes, the driver checks that the connection is still open, so that they do not become uncertain.
            await self.driver.send_and_wait([request._call for request in requests], type(requests[0]) is WriteRequest)
            now = self.driver.now()
            for request in requests:
                if request.evaluate_reply(now):
                    request.leave()  # the others keep their places for `complete`
            await then()
        except BaseException:  # tidy: it is raised again. Ctrl-C or a cancellation must leave no place taken.
            _give_up_all(requests)
            raise
        return True


def _give_up_all[T](requests: Sequence[Request[T]]) -> None:
    for request in requests:
        request.give_up()
