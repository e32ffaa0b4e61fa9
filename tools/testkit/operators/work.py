"""`Operators`: the calls that they make, in an order that a seed draws.

The calls are drawn like cards from a shuffled deck, so that each kind has its turn soon. A change is sent by a task of
its own, and stays in flight while its operator goes on.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import cycle
from random import Random
from typing import Any

import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.api import ControllerClient, fetch_overview, fetch_repairs
from shardkv.ctrler.methods import ControllerMethod
from shardkv.errors import NoKey, Refused
from shardkv.peer.tokens import Grant, checked_grants
from shardkv.raftlog.net.access import TOKEN_BYTES, Role, Token
from shardkv.tools.testkit.operators.caller import Call, Caller, retry_pause_s
from shardkv.tools.testkit.operators.changes import Change, Planner
from shardkv.tools.testkit.operators.contract import Contract
from shardkv.tools.testkit.operators.coverage import METHODS_LEFT_OUT
from shardkv.tools.testkit.operators.model import Answer, Claim
from shardkv.tools.testkit.operators.outcomes import Absence, check_outcomes

OPERATORS = ("operator-1", "operator-2", "operator-3")
TOKEN_PREFIX = "operator-"
KEPT_TOKENS = 2
"""The operators withdraw a token only if they have more than this, so that each one lives through a few failovers."""
RECENT = 3
"""Half of the questions are about one of the last so many changes."""
CANCELLED_SHARE = 0.4
"""The share of the changes that are cancelled soon after they were sent."""
ROUNDS_PER_REFUSAL = 5
"""One in so many rounds with changes also sends one that the controllers must refuse."""
ANY_CONTROLLER_SHARE = 0.15
"""The share of the calls that first go to a random controller, which may wrongly believe that it leads."""
EAGER_RETRY_PAUSE_S = 0.015
"""The pause between the attempts of `read_eagerly`. It is shorter than a slow disk's commit usually is."""

Errand = Callable[[str, str], Awaitable[object]]
"""A kind of call. It takes the operator's name, and that of the controller to ask first or ""."""


class Operators:
    """Three operators, who share what they know. Create them with `begin`.

    `is_disturbed` says that the network may deliver a request long after its repeat, and that changes may fail for the
    reasons in `check_outcomes`.
    """

    def __init__(self, caller: Caller, planner: Planner, rng: Random, first: ShardConfig) -> None:
        self.caller = caller
        self.planner = planner
        self.contract = Contract(first)
        self.absences: list[Absence] = []
        self.is_disturbed = False
        self.peers_of: Callable[[int], Mapping[str, str]] | None = None
        """A function that returns a group's addresses by name, if the operators are to report them as its peers do."""
        self._rng = rng
        self._calls: trio.Nursery | None = None
        self._granted: list[str] = []
        """The tokens that nobody has begun to withdraw, the oldest first."""
        self._history_read_to = 0
        self._rounds_with_changes = 0
        self._reads: Sequence[Errand] = (
            self._read_config,
            self.read_status,
            self._read_history,
            self._read_request,
            self._read_request,
            self._read_tokens,
            self._read_standing,
            self._read_tokens_after_a_query,
            self._read_overview,
            self._read_repairs,
        )

    @classmethod
    async def begin(cls, caller: Caller, planner: Planner, rng: Random) -> Operators:
        """Wait until the controllers tell their configuration, and return operators who know it."""
        call = Call(ControllerMethod.QUERY, "the configuration", ControllerClient.routing)
        routing, answer = await caller.call(OPERATORS[0], call)
        if isinstance(routing, Refused | NoKey):
            raise routing
        operators = cls(caller, planner, rng, routing.current)
        operators.contract.read_routing(answer, routing)
        return operators

    # --- when they work ----------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def sending_changes(self) -> AsyncIterator[None]:
        """Allow changes during the block. At its end, the operators hang up on those that are unanswered."""
        async with trio.open_nursery() as self._calls:
            yield
            self._calls.cancel_scope.cancel()

    def _deck(self, *more: Errand) -> list[Errand]:
        deck = [*self._reads, self._grant, self._withdraw_one, *more]
        self._rng.shuffle(deck)
        return deck

    def _first_controller(self) -> str:
        is_stray = self._rng.random() < ANY_CONTROLLER_SHARE
        return self._rng.choice(sorted(self.caller.controllers())) if is_stray else ""

    async def play_round(self, *, changes: bool = False, spared: Change | None = None, first: str = "") -> None:
        """Make each kind of call at once, and return as soon as the last one is answered. They go to the controller
        `first`, or else to the leader.

        With `changes`, also send a new change, repeat and cancel any but `spared`, and report a group's addresses.
        Without, nothing reminds a new leader of the work that it has inherited.
        """
        more: list[Errand] = []
        if changes:
            more = [
                self._send_one,
                partial(self._repeat_one, spared),
                partial(self._cancel_one, spared),
                self._report_one,
            ]
        async with trio.open_nursery() as nursery:
            for errand, operator in zip(self._deck(*more), cycle(OPERATORS)):
                nursery.start_soon(errand, operator, first or self._first_controller())

    async def read_eagerly(self) -> None:
        """Make each kind of read, and repeat it so often that it meets a new leader which has not yet caught up.

        Run this as a task of its own.
        """
        retry_pause_s.set(EAGER_RETRY_PAUSE_S)
        async with trio.open_nursery() as nursery:
            for read, operator in zip(self._reads, cycle(OPERATORS)):
                nursery.start_soon(read, operator, "")

    async def work(self, mean_pause_s: float, *, repeats: bool = False) -> None:
        """Read, grant and withdraw until cancelled. With `repeats`, also repeat changes that have ended."""
        deck: list[Errand] = []

        async def play(operator: str) -> None:
            while True:
                await trio.sleep(self._rng.expovariate(1 / mean_pause_s))
                if not deck:
                    deck.extend(self._deck(partial(self._repeat_one, None)) if repeats else self._deck())
                await deck.pop()(operator, self._first_controller())

        async with trio.open_nursery() as nursery:
            for operator in OPERATORS:
                nursery.start_soon(play, operator)

    async def ask_again(self, changes: Sequence[Change]) -> None:
        """Read the history since the last such call, the tokens, and the outcomes of these changes."""
        await self.read_routing(OPERATORS[0])
        first = max(self.contract.first, self._history_read_to, 1)
        self._history_read_to = self.contract.newest.num
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.read_history, OPERATORS[0], first, self._history_read_to)
            nursery.start_soon(self._read_tokens, OPERATORS[1], "")
            nursery.start_soon(self._read_requests, changes)

    async def _read_requests(self, changes: Sequence[Change]) -> None:
        for change in changes:
            await self.read_request(change)

    async def ask_for_everything(self) -> None:
        """Read the whole history, the tokens, and the outcomes of all changes."""
        self._history_read_to = 0
        await self.ask_again([*self.contract.changes.values()])

    def check(self) -> None:
        """Raise `ControllersBroken` if the answers so far break a promise."""
        __tracebackhide__ = True
        self.contract.log.check()
        check_outcomes(self.contract, self.absences, is_disturbed=self.is_disturbed)
        self.contract.log.check()

    def never_across_a_failover(self) -> list[str]:
        """Name the kinds of calls of which none was in flight while the leader was replaced."""
        used = [method for method in ControllerMethod if method not in METHODS_LEFT_OUT]
        return [method.name.lower() for method in used if not self.caller.across_failovers[method]]

    # --- changes -----------------------------------------------------------------------------------------------------

    def send(self, change: Change, operator: str = OPERATORS[0]) -> None:
        """Begin to ask for a change, or to repeat it. Call this inside `sending_changes`."""
        assert self._calls is not None
        self._note_sent(change)
        self._calls.start_soon(self.carry_out, change, operator)

    def _note_sent(self, change: Change) -> None:
        if change.request not in self.contract.changes:
            self.contract.changes[change.request] = change
            change.sent_at = self.caller.moment()
            change.sent_s = trio.current_time()
            change.first_config = self.contract.newest.num

    async def carry_out(self, change: Change, operator: str = OPERATORS[0]) -> None:
        """Ask for a change until it has ended, or until `hang_up`."""
        self._note_sent(change)
        with trio.CancelScope() as scope:
            change.calls.append(scope)
            result, answer = await self.caller.call(operator, Call(change.method, str(change), change.send))
            self.contract.ended(answer, change, result)
            if change.last_config is None:
                await self.read_routing(operator)
                change.last_config = self.contract.newest.num

    def hang_up(self, change: Change) -> None:
        """Stop asking for a change."""
        while change.calls:
            change.calls.pop().cancel()

    async def cancel(self, change: Change, operator: str = OPERATORS[1], first: str = "") -> None:
        """Ask once for the cancel of a change. A leader refuses that if it has not heard of the change."""
        change.is_cancel_sent = True
        call = Call(ControllerMethod.CANCEL, f"the cancel of {change}", lambda control: control.cancel(change.request))
        result, answer = await self.caller.call(operator, call, first)
        self.contract.cancelled(answer, change, result)

    def _choose(self, changes: Sequence[Change]) -> Change:
        return self._rng.choice(changes[-RECENT:] if self._rng.random() < 0.5 else changes)

    async def _send_one(self, operator: str, first: str) -> None:
        self._rounds_with_changes += 1
        if self._rounds_with_changes % ROUNDS_PER_REFUSAL == 1:  # by chance alone, many seeds would store no refusal
            self.send(self.planner.invalid(0, self.contract.newest), operator)
        change = self.planner.draw(self.contract.newest)
        self.send(change, operator)
        if self._rng.random() < CANCELLED_SHARE:
            await self.read_routing(operator)  # by its answer, the leader has usually heard of the change
            await self.cancel(change, operator)

    async def _repeat_one(self, spared: Change | None, operator: str, first: str) -> None:
        changes = [change for change in self.contract.changes.values() if change is not spared]
        if ended := [change for change in changes if change.outcome or change.cancel]:
            self.send(self._choose(ended), operator)

    async def _cancel_one(self, spared: Change | None, operator: str, first: str) -> None:
        changes = [change for change in self.contract.changes.values() if change is not spared]
        unanswered = [change for change in changes if not (change.outcome or change.cancel)]
        if changes:
            await self.cancel(self._choose(unanswered or changes), operator, first)

    async def report(self, gid: int, operator: str = OPERATORS[2], first: str = "") -> None:
        """Report a group's addresses, which makes the leader begin a cleanup."""
        if self.peers_of is not None:
            peers = self.peers_of(gid)
            call = Call(ControllerMethod.REPORT, f"a report of group {gid}", lambda control: control.report(gid, peers))
            await self.caller.call(operator, call, first)

    async def _report_one(self, operator: str, first: str) -> None:
        await self.report(self._rng.choice(sorted(self.contract.newest.groups)), operator, first)

    # --- tokens ------------------------------------------------------------------------------------------------------

    async def _change_token(
        self, operator: str, first: str, call: Call[Any], name: str, claim: Claim
    ) -> tuple[Any, Answer]:
        lost: list[Answer] = []
        try:
            result, answer = await self.caller.call(operator, call, first, lost.append)
            if lost and not self.is_disturbed:  # one of the attempts has taken effect by now, and none arrives later
                answer = answer._replace(start=lost[0].start)
                lost.clear()
            return result, answer
        finally:
            for attempt in lost:
                self.contract.claim_token(attempt, name, claim)

    async def _grant(self, operator: str, first: str) -> None:
        name = f"{TOKEN_PREFIX}{self.planner.ids.getrandbits(48):012x}"
        token = Token(self.planner.ids.randbytes(TOKEN_BYTES))
        role = self._rng.choice((Role.READ, Role.WRITE))
        self.contract.tokens[name] = None
        call = Call(ControllerMethod.GRANT, f"the grant of {name}", lambda control: control.grant(name, token, role))
        result, answer = await self._change_token(operator, first, call, name, Claim.GRANTED)
        if result is None:  # otherwise the test's own tokens fill the list
            self.contract.granted(answer, Grant(name, token.verifier, role, 0))
            self._granted.append(name)

    async def _withdraw_one(self, operator: str, first: str) -> None:
        if len(self._granted) > KEPT_TOKENS:
            await self._withdraw(self._granted.pop(self._rng.randrange(len(self._granted))), operator, first)

    async def _withdraw(self, name: str, operator: str, first: str = "") -> None:
        # `ControllerClient.withdraw` would hide a refusal behind two more calls.
        method = ControllerMethod.WITHDRAW
        call = Call(method, f"the withdrawal of {name}", lambda control: control._call(method, [name], 0, None))
        result, answer = await self._change_token(operator, first, call, name, Claim.WITHDRAWN)
        self.contract.withdrawn(answer, name, result)

    async def withdraw_all(self) -> None:
        """Withdraw the operators' tokens, also those of grants that were never answered."""
        self._granted.clear()
        while True:
            await self.read_routing()
            listed = [grant.name for grant in await self._read_tokens(OPERATORS[0], "")]
            self.contract.log.check()  # a controller that keeps a withdrawn token would never let this loop end
            if not (names := [name for name in listed if name in self.contract.tokens]):
                return
            for name in names:
                await self._withdraw(name, OPERATORS[0])

    # --- reads -------------------------------------------------------------------------------------------------------

    async def _read[T](self, operator: str, first: str, call: Call[T]) -> tuple[T, Answer]:
        __tracebackhide__ = True
        result, answer = await self.caller.call(operator, call, first)
        if isinstance(result, Refused | NoKey):
            self.contract.reject_error(answer, result)
        return result, answer

    async def read_routing(self, operator: str = OPERATORS[0], first: str = "") -> ShardConfig:
        """Ask for the configuration, and return the newest that is known."""
        call = Call(ControllerMethod.QUERY, "the configuration", ControllerClient.routing)
        routing, answer = await self._read(operator, first, call)
        self.contract.read_routing(answer, routing)
        return self.contract.newest

    async def _read_config(self, operator: str, first: str) -> None:
        num = max(self.contract.first, self.contract.newest.num + self._rng.randint(-RECENT, 1))
        call = Call(ControllerMethod.QUERY, f"configuration {num}", lambda control: control.query(num))
        config, answer = await self.caller.call(operator, call, first)
        if isinstance(config, Refused):
            self.contract.reject_error(answer, config)
        self.contract.read_config(answer, num, config)

    async def read_status(self, operator: str = OPERATORS[0], first: str = "") -> Mapping[str, Any]:
        """Ask for the status, and return it."""
        status, answer = await self._read(
            operator, first, Call(ControllerMethod.STATUS, "the status", ControllerClient.status)
        )
        self.contract.read_status(answer, status)
        return status

    async def read_history(self, operator: str, lowest: int, highest: int, first: str = "") -> None:
        """Ask for these entries of the history."""
        question = f"the history from {lowest} to {highest}"
        call = Call(ControllerMethod.HISTORY, question, lambda control: control.history(lowest, highest))
        history, answer = await self._read(operator, first, call)
        self.contract.read_history(answer, lowest, highest, history)

    async def _read_history(self, operator: str, first: str) -> None:
        oldest = max(self.contract.first, 1)
        highest = self._rng.choice((self.contract.newest.num, self._rng.randint(oldest, self.contract.newest.num)))
        await self.read_history(operator, max(oldest, highest - RECENT), highest, first)

    async def read_request(self, change: Change, operator: str = OPERATORS[2], first: str = "") -> None:
        """Ask for the state of a change."""
        question = f"the state of {change}"
        call = Call(ControllerMethod.REQUEST, question, lambda control: control.request_state(change.request))
        state, answer = await self._read(operator, first, call)
        self.contract.read_request(answer, change, *state)

    async def _read_request(self, operator: str, first: str) -> None:
        if self.contract.changes:
            await self.read_request(self._choose([*self.contract.changes.values()]), operator, first)

    async def _read_tokens_after_a_query(self, operator: str, first: str) -> None:
        """Read the tokens when even a replaced leader may no longer give an old answer."""
        began = self.caller.moment()
        await self.read_routing(operator, first)
        if self.caller.queried_at.get(first, 0) < began:  # it is silent
            first = ""
        await self._read_tokens(operator, first)
        await self._read_standing(operator, first)

    async def _read_tokens(self, operator: str, first: str) -> Sequence[Grant]:
        call = Call(ControllerMethod.TOKENS, "the tokens", ControllerClient.tokens)
        grants, answer = await self._read(operator, first, call)
        self.contract.read_tokens(answer, grants)
        return grants

    async def _read_standing(self, operator: str, first: str) -> None:
        method = ControllerMethod.STANDING
        call = Call(method, "the tokens that peers get", lambda control: control._call(method, [0, None], 4, None))
        reply, answer = await self._read(operator, first, call)
        _, num, _, grants = reply.fields
        self.contract.read_standing(answer, num, checked_grants(grants or []))

    async def _read_overview(self, operator: str, first: str) -> None:
        overview, answer = await self._read(
            operator, first, Call(ControllerMethod.OVERVIEW, "the overview", fetch_overview)
        )
        self.contract.read_overview(answer, overview)

    async def _read_repairs(self, operator: str, first: str) -> None:
        repairs, answer = await self._read(
            operator, first, Call(ControllerMethod.REPAIRS, "the repairs", fetch_repairs)
        )
        self.contract.read_repairs(answer, repairs)
