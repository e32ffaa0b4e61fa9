"""Move shards during a workload, and check these changes against the controllers' history.

**The rule**: after abandoning a request, only read until its change has ended. Any request for a change, even a retry,
makes the controllers finish the running one, and would hide a new leader that does not resume it by itself.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random

import trio

from shardkv.client.router import Routing
from shardkv.config import ShardConfig
from shardkv.ctrler.api import ControllerClient, PastConfig, RequestState
from shardkv.errors import Maybe, NoKey, Refused, Unavailable
from shardkv.tools.inspect.text.formatting import format_noun_with_numbers

ABANDON_REQUEST_PROBABILITY = 0.8
RESEND_REQUEST_PROBABILITY = 0.3
POLL_S, POLL_MAX_S = 0.01, 0.2
CALL_RETRY_AFTER_S = 5.0
"""The deadline after which an unanswered call is retried with the controllers' current addresses."""
MAX_VIOLATIONS_SHOWN = 5


@dataclass
class MoveRequest:
    """One request to give a shard to a group, and what the controllers have said about it."""

    request: bytes
    shard: int
    gid: int
    epoch: int
    """The controllers' generation when the move was planned. A rebuild raises it, and begins a new history."""
    begun_as: int = 0
    """The number under which the change was seen running, or 0."""
    acknowledged_as: set[int] = field(default_factory=set)
    """The configuration numbers in all replies that called the change done. Correct controllers name only one."""
    refusal: str = ""

    def __str__(self) -> str:
        return f"the move of shard {self.shard} to group {self.gid} (request {self.request.hex()})"

    def contradiction(self, recorded: Sequence[ShardConfig]) -> str:
        """Say how the replies contradict the configurations that the history has for this request, or return ""."""
        numbers = {config.num for config in recorded}
        promised = {*self.acknowledged_as, self.begun_as} - {0}
        if len(numbers) > 1:
            return f"is in the history more than once, as {format_noun_with_numbers('configuration', sorted(numbers))}"
        if missing := sorted(promised - numbers):
            verb = "was acknowledged" if self.acknowledged_as else "had begun"
            return f"{verb} as {format_noun_with_numbers('configuration', missing)}, but the history does not have it there"
        if self.acknowledged_as and self.refusal:
            return f"was both acknowledged and refused: {self.refusal}"
        if self.acknowledged_as and (owner := recorded[0].shards[self.shard]) != self.gid:
            return f"was acknowledged, but configuration {recorded[0].num} gives the shard to group {owner}"
        return ""


class ShardMover:
    """A client of the controllers that moves one random shard after another, except while `is_paused()`."""

    def __init__(self, control: ControllerClient, rng: Random, is_paused: Callable[[], bool]) -> None:
        self._control, self._rng, self._is_paused = control, rng, is_paused
        self._moves: list[MoveRequest] = []
        self._epoch = 0
        self.under_way = trio.Event()
        """Set once the first change has begun, or it is clear that none can begin yet."""
        self.finished = trio.Event()
        self.obstacle = "the controllers did not answer"
        """What `run` is waiting for, in words for the error after a timeout."""
        self.violations: list[str] = []
        self.remarks: list[str] = []

    @property
    def acknowledged(self) -> int:
        """The number of moves that the controllers have reported as done."""
        return sum(bool(move.acknowledged_as) for move in self._moves)

    async def run(self, stopping: trio.Event) -> None:
        """Move shards until `stopping` is set. Then let the last change end, and fill `violations` and `remarks`."""
        routing = await self.wait_until_idle()
        while not stopping.is_set():
            if self._is_paused() or len(routing.current.groups) < 2:
                self.under_way.set()
                await trio.sleep(POLL_MAX_S)
            else:
                await self._move_one_shard(routing.current)
            routing = await self.wait_until_idle()
        if not self._checkable_moves() and len(routing.current.groups) > 1:  # as after a join on the block's last line
            await self._send(self.plan(routing.current))
        await self.check()
        self.finished.set()

    async def _move_one_shard(self, config: ShardConfig) -> None:
        # The first request is always abandoned, so that the test's first fault meets a change that nobody asks for.
        abandons = not self._moves or self._rng.random() < ABANDON_REQUEST_PROBABILITY
        move = self.plan(config)
        if abandons:
            await self.send_and_abandon(move)
            self.under_way.set()
            await self.wait_until_idle()
            await self.refresh_status(move)
        else:
            await self._send(move)
        if self._rng.random() < RESEND_REQUEST_PROBABILITY and (earlier := self._checkable_moves()):
            await self._send(self._rng.choice(earlier))

    def plan(self, config: ShardConfig) -> MoveRequest:
        """Choose a move, and remember it for `check`."""
        shard = self._rng.randrange(len(config.shards))
        gid = self._rng.choice(sorted(config.groups.keys() - {config.shards[shard]}))
        self._moves.append(move := MoveRequest(self._control.request_id(), shard, gid, self._epoch))
        return move

    def _checkable_moves(self) -> list[MoveRequest]:
        return [move for move in self._moves if move.acknowledged_as and move.epoch == self._epoch]

    async def _send(self, move: MoveRequest) -> None:
        """Request the move until the controllers acknowledge or refuse it."""
        self.obstacle = f"{move} did not end"
        while True:
            try:
                num = await self._control.move(
                    move.shard, move.gid, request=move.request, deadline_s=CALL_RETRY_AFTER_S
                )
                move.acknowledged_as.add(num)
            except Maybe, Unavailable:
                await trio.sleep(POLL_S)
                continue
            except (Refused, NoKey) as refusal:  # the test may have removed the group, or cancelled the change
                move.refusal = str(refusal)
            return

    async def send_and_abandon(self, move: MoveRequest) -> None:
        """Request the move, and hang up as soon as its change has begun."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send, move)
            pauses_s = _backoff_delays_s()
            while not (move.begun_as or move.acknowledged_as or move.refusal):
                await trio.sleep(next(pauses_s))
                await self.refresh_status(move)
            nursery.cancel_scope.cancel()

    async def refresh_status(self, move: MoveRequest) -> None:
        """Note in the move what the controllers say about it now."""
        state, num, why = await self._retry_read(partial(self._control.request_state, move.request))
        if state is RequestState.RUNS:
            move.begun_as = num
        elif state is RequestState.DONE:
            move.acknowledged_as.add(num)
        elif state is RequestState.CANCELLED:
            move.refusal = why

    async def wait_until_idle(self) -> Routing:
        """Wait until no change runs."""
        pauses_s = _backoff_delays_s()
        while (routing := await self._retry_read(self._control.routing)).next is not None:
            self.obstacle = f"change {routing.next.num} has begun, but did not end without another request"
            await trio.sleep(next(pauses_s))
        self._epoch = routing._epoch
        return routing

    async def _retry_read[T](self, call: Callable[..., Awaitable[T]]) -> T:
        """Repeat a call that changes nothing until it is answered."""
        while True:
            try:
                return await call(deadline_s=CALL_RETRY_AFTER_S)
            except (Unavailable, Refused) as error:
                self.obstacle = f"the controllers did not answer ({error})"
            await trio.sleep(POLL_MAX_S)

    async def check(self) -> None:
        """Compare the moves with the controllers' history, and fill `violations` and `remarks`."""
        if checkable := self._checkable_moves():
            await self._send(checkable[0])  # its outcome had to survive the most faults
        self.obstacle = "the controllers did not return their history"
        moves = [move for move in self._moves if move.epoch == self._epoch]
        try:
            self.violations += replies_contradicting_history(moves, await self._retry_read(self._control.history))
        except NoKey:
            self.violations.append("a configuration is missing from the controllers' history")
        if not checkable:
            refusals = [f"{move} was refused: {move.refusal}" for move in moves if move.refusal]
            why = refusals[-1] if refusals else "it needs two groups in the configuration to move a shard"
            self.violations.append(f"the workload could check no change of the configuration: {why}")
        if unchecked := self.acknowledged - len(checkable):
            self.remarks.append(
                f"a rebuild began a new history, so {unchecked} of the workload's changes went unchecked"
            )


def replies_contradicting_history(moves: Sequence[MoveRequest], history: Sequence[PastConfig]) -> list[str]:
    """Describe the first few moves whose replies do not agree with the controllers' history."""
    recorded = defaultdict(list)
    for past in history:
        recorded[past.request].append(past.config)
    return [f"{move} {wrong}" for move in moves if (wrong := move.contradiction(recorded[move.request]))][
        :MAX_VIOLATIONS_SHOWN
    ]


def _backoff_delays_s() -> Iterator[float]:
    pause_s = POLL_S
    while True:
        yield pause_s
        pause_s = min(1.3 * pause_s, POLL_MAX_S)
