"""How a request becomes a call: `PermissionFilter` checks the sender's role, and `ArgumentChecker` the arguments, each
against the method's `MethodSpec` (its *row* in `shardkv.wire.methods`). Handlers get a `Call`, never the request.

**The rule**: all work for a call is done through it: at once by the `ArgumentChecker`, in a callback by `Call.run`, in
a task by `Call.start`. So an error fails this call and nothing else (`shardkv.failures`). Reads and writes inline
`Call.run`, to save time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import trio

from shardkv.errors import Refused
from shardkv.failures import FailureLogger, log_or_reraise
from shardkv.raftlog.codec import CodecError
from shardkv.raftlog.machine import Caller, ReplicatedStateMachine
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.base import Request, RequestSink
from shardkv.store.engine import ReadTxn
from shardkv.wire.codes import Code, bad_request_reply, error, unknown_method_reply
from shardkv.wire.methods import MethodSpec, MethodTable


class PermissionFilter:
    """A filter that passes on the requests that the sender's token allows, and refuses the others. A method that is not
    in `methods` needs the role ADMIN."""

    def __init__(self, sink: RequestSink, methods: MethodTable) -> None:
        self._sink = sink
        self._needs = {method: row.role for method, row in methods.items()}

    def __call__(self, requests: Sequence[Request]) -> None:
        """See `RequestSink`. All requests of a batch are from the same caller."""
        role = requests[0].role
        if role < Role.PEER:
            requests = [request for request in requests if self._authorize(request, role)]
        if requests:
            self._sink(requests)

    def _authorize(self, request: Request, role: Role) -> bool:
        needed = self._needs.get(request.method) or Role.ADMIN
        if role < needed:
            why = f"this call needs the role {needed.name.lower()}, and the token gives {role.name.lower()}"
            request.reply(error(Code.DENIED, why))
        return role >= needed


class Call:
    """A request that is being answered. `args` are its arguments, as checked and converted by its method's spec,
    `row`."""

    __slots__ = ("_log", "_resting", "answered", "args", "method", "request", "row")

    def __init__(self, request: Request, row: MethodSpec, args: list[Any], log: FailureLogger | None) -> None:
        self.request = request
        self.method = request.method
        self.row = row
        self.args = args
        self._log = log
        self.answered = self._resting = False

    def rest(self, *, resting: bool) -> None:
        """Mark the start or the end of a long wait, during which the call does not count toward its client's limits.
        The reply also ends the wait."""
        self._resting = resting
        self.request.rest(resting=resting)

    def reply(self, body: Any) -> None:
        """See `Request.reply`."""
        if self._resting:
            self.rest(resting=False)
        self.answered = True
        self.request.reply(body)

    def run(self, work: Callable[[Any], Any], argument: Any) -> Any:
        """Return `work(argument)`. If that raises, fail the call and return None. Does nothing if the call is answered
        already."""
        if not self.answered:
            try:
                return work(argument)
            except Exception as problem:  # noqa: BLE001  # tidy: `fail` raises those that must end the peer
                self.fail(problem)
        return None

    def start(self, tasks: trio.Nursery, work: Callable[..., Awaitable[None]], *args: Any) -> None:
        """Run `work(*args)` in a task. If it raises, the call fails."""

        async def task() -> None:
            try:
                await work(*args)
            except Exception as problem:  # noqa: BLE001  # tidy: `fail` raises those that must end the peer
                self.fail(problem)

        tasks.start_soon(task)

    def read(
        self,
        group: ReplicatedStateMachine,
        read: Callable[[ReadTxn], Any],
        done: Callable[[Any], None],
        *,
        anywhere: bool = False,
        caller: Caller | None = None,
    ) -> None:
        """Call `group.when_readable`. If `read` or `done` raises, the call fails."""
        run = self.run
        group.when_readable(partial(run, read), partial(run, done), anywhere=anywhere, caller=caller)

    def failure(self, problem: BaseException) -> list[Any]:
        """Log `problem`, and return the error reply for it: REFUSED for a read, otherwise MAYBE. Raises it again if it
        must end the peer."""
        why = log_or_reraise(problem, f"method {self.method}", self._log)
        return error(Code.REFUSED if self.row.only_reads else Code.MAYBE, why)

    def fail(self, problem: BaseException) -> None:
        """Log `problem` as `failure` does, and send the error reply unless the call is answered already."""
        body = self.failure(problem)
        if not self.answered:
            self.reply(body)


def refuse_unknown_method(request: Request | Call) -> None:
    """Refuse a method that this peer does not have."""
    request.reply(unknown_method_reply(request.method))


class ArgumentChecker:
    """A filter that gives `serve` the calls whose arguments are right, and refuses the others. For `log` see
    `shardkv.failures.log_or_reraise`."""

    def __init__(self, serve: Callable[[Call], None], methods: MethodTable, log: FailureLogger | None = None) -> None:
        self._serve = serve
        self.methods = methods
        self._log = log

    def on_requests(self, requests: Sequence[Request]) -> None:
        """Handle a batch in order. See `RequestSink`."""
        for request in requests:
            row = self.methods.get(request.method)
            if row is None:
                refuse_unknown_method(request)
                continue
            try:
                args = row.arguments(request.args)
            except Exception as problem:  # noqa: BLE001  # tidy: a check may have a bug too
                request.reply(self._refusal(request, problem))
                continue
            call = Call(request, row, args, self._log)
            try:
                self._serve(call)
            except Exception as problem:  # noqa: BLE001  # tidy: `fail` raises those that must end the peer
                call.fail(problem)

    def _refusal(self, request: Request, problem: Exception) -> list[Any]:
        if isinstance(problem, CodecError):
            return bad_request_reply(problem)
        why = (
            str(problem)
            if isinstance(problem, Refused)
            else log_or_reraise(problem, f"method {request.method}", self._log)
        )
        return error(Code.REFUSED, why)
