"""The operators' way of calling the controllers.

`ControllerClient` hides its retries. The model must know which controller has answered, when it was asked, and which
requests may still arrive. So each attempt here is one request to one controller.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from itertools import count
from typing import Any, NamedTuple

import trio

from shardkv.client.group_caller import MAX_ATTEMPT_TIMEOUT_S
from shardkv.ctrler.api import ControllerClient
from shardkv.ctrler.methods import METHODS, ControllerMethod
from shardkv.errors import NoKey, Refused
from shardkv.raftlog.net.access import Role
from shardkv.raftlog.net.base import CallFailed, RpcClient
from shardkv.tools.testkit.history.history import FOREVER
from shardkv.tools.testkit.operators.model import Answer
from shardkv.wire.codes import Code
from shardkv.wire.methods import Dispatch
from shardkv.wire.replies import code_in, decode_reply_array, leader_in

FIRST_TIMEOUT_S = 1.0
"""How long a call first waits for a silent controller. Each timeout doubles it."""
retry_pause_s = ContextVar("retry_pause_s", default=0.3)
"""The pause of a task's calls that find no leader. It ends early if another call finds one."""
_WITHOUT_A_MAJORITY = (ControllerMethod.TOKENS, ControllerMethod.STANDING)
"""A leader answers these reads without asking whether it still leads, so a replaced one may give an old answer. That
must not be older than its reply to an earlier QUERY, so the call counts as begun with that QUERY."""


class Connections(NamedTuple):
    """The operators' two clients of the network. Some methods are open only to peers."""

    as_operator: RpcClient
    as_peer: RpcClient


class Call[T](NamedTuple):
    """A call of one method, and the words for it in a report."""

    method: ControllerMethod
    question: str
    send: Callable[[ControllerClient], Awaitable[T]]


class _NoAnswer(Exception):
    """An attempt has ended without the leader's answer."""

    def __init__(self, *, may_take_effect: bool, has_replied: bool = False, leader: str | None = None) -> None:
        self.may_take_effect = may_take_effect
        self.has_replied = has_replied
        self.leader = leader


class _Attempt(ControllerClient):
    """A client that sends each request once, to one controller."""

    def __init__(self, rpc: RpcClient, address: str, timeout_s: float) -> None:
        self._rpc = rpc
        self._address = address
        self._timeout_s = timeout_s

    async def _ask(self, method: int, args: list[Any], *limits: Any, **more_limits: Any) -> list[Any]:
        try:
            body = await self._rpc.call(self._address, method, args, gid=0, timeout_s=self._timeout_s)
        except CallFailed as failed:
            raise _NoAnswer(may_take_effect=failed.sent) from None
        reply = decode_reply_array(body)
        match code_in(reply):
            case Code.NOT_LEADER:
                raise _NoAnswer(may_take_effect=False, has_replied=True, leader=leader_in(reply))
            case Code.LATER:
                raise _NoAnswer(may_take_effect=False)
            case Code.MAYBE:
                raise _NoAnswer(may_take_effect=True)
        return reply


class Caller:
    """The sender of all operators' calls. `controllers()` returns the current addresses by name, and `now()` the time
    for a report."""

    def __init__(
        self, connections: Connections, controllers: Callable[[], Mapping[str, str]], now: Callable[[], str]
    ) -> None:
        self._connections = connections
        self.controllers = controllers
        self._events = count(1)
        self._now = now
        self.leader = ""
        """The controller that has answered last."""
        self._leader_found = trio.Event()
        self.queried_at: dict[str, float] = {}
        """For each controller, the start of the last QUERY that it has answered or passed on to the leader."""
        self._attempts: dict[trio.CancelScope, str] = {}
        """The attempts in progress, each with its controller."""
        self.across_failovers: Counter[ControllerMethod] = Counter()
        """The number of calls that found their leader gone, and that another leader has answered."""

    def moment(self) -> int:
        """Return a number that is higher than that of every earlier event."""
        return next(self._events)

    def follow(self, leader: str) -> None:
        """Send the calls that wait for other controllers to this one, so that they need not time out first.

        Changes go on waiting, because the answer of a replaced leader must be right too.
        """
        self._note_leader(leader)
        for scope, controller in self._attempts.items():
            if controller != leader:
                scope.cancel()

    async def call[T](
        self, operator: str, call: Call[T], first: str = "", on_loss: Callable[[Answer], None] = lambda lost: None
    ) -> tuple[T | Refused | NoKey, Answer]:
        """Repeat a call until it is answered, beginning with the controller `first`. Return the result or the error,
        and the answer, whose `reply` the caller must fill in.

        `on_loss` is told of each attempt that has no answer, but may take effect.
        """
        earlier_leader = self.leader
        controller = first or self.leader
        timeout_s = FIRST_TIMEOUT_S
        was_leaderless = was_redirected = False
        while True:
            news = self._leader_found
            sent_at = trio.current_time()
            if controller not in self.controllers():
                controller = self._after(controller)
            named = []
            with trio.CancelScope() as scope:
                if METHODS[call.method].way is not Dispatch.CHANGE:
                    self._attempts[scope] = controller
                try:
                    result, answer = await self._attempt(operator, call, controller, timeout_s, on_loss)
                    break
                except _NoAnswer as failure:
                    named = [name for name, address in self.controllers().items() if address == failure.leader]
                finally:
                    self._attempts.pop(scope, None)
            if trio.current_time() - sent_at >= timeout_s:
                timeout_s = min(2 * timeout_s, MAX_ATTEMPT_TIMEOUT_S)
            was_leaderless |= controller == earlier_leader
            if named and not was_redirected and not news.is_set():
                controller = named[0]
                was_redirected = True  # only once, because two controllers can name each other for a moment
                continue
            with trio.move_on_after(retry_pause_s.get()):
                await news.wait()
            controller = self.leader if news.is_set() else self._after(controller)
            was_redirected = False
        self.across_failovers[call.method] += was_leaderless and answer.controller != earlier_leader
        if answer.controller != self.leader:
            self._note_leader(answer.controller)
        return result, answer

    def _note_leader(self, leader: str) -> None:
        self.leader = leader
        self._leader_found.set()
        self._leader_found = trio.Event()

    def _after(self, controller: str) -> str:
        names = sorted(self.controllers())
        return next((name for name in names if name > controller), names[0])

    async def _attempt[T](
        self, operator: str, call: Call[T], controller: str, timeout_s: float, on_loss: Callable[[Answer], None]
    ) -> tuple[T | Refused | NoKey, Answer]:
        is_for_peers = METHODS[call.method].role is Role.PEER
        rpc = self._connections.as_peer if is_for_peers else self._connections.as_operator
        asked = Answer(operator, call.question, controller, self.moment(), FOREVER, "some time", "nothing")
        queried_at = self.queried_at.get(controller, 0)
        result: T | Refused | NoKey
        try:
            result = await call.send(_Attempt(rpc, self.controllers()[controller], timeout_s))
        except (Refused, NoKey) as error:
            result = error
        except _NoAnswer as failure:
            if failure.may_take_effect:
                on_loss(asked)
            elif failure.has_replied:
                self._note_query(call.method, asked)
            raise
        except trio.Cancelled:
            on_loss(asked)
            raise
        self._note_query(call.method, asked)
        start = queried_at if call.method in _WITHOUT_A_MAJORITY else asked.start
        return result, asked._replace(start=start, end=self.moment(), time=self._now())

    def _note_query(self, method: ControllerMethod, asked: Answer) -> None:
        if method is ControllerMethod.QUERY:
            self.queried_at[asked.controller] = max(asked.start, self.queried_at.get(asked.controller, 0))
