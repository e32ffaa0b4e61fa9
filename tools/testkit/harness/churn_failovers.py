"""The part of `churn(0)` that tests the controllers on top of Raft: failovers in the middle of changes, while operators
work.

**The rule**: each situation ends with the groups that it began with, and with no change or cleanup left to do. As in
`churn_group`, no step relies on a point being reached.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext
from functools import partial
from random import Random
from typing import Any, NamedTuple

import trio

from shardkv.config import ShardConfig
from shardkv.ctrler.methods import ControllerMethod
from shardkv.tools.inspect.text.formatting import format_time
from shardkv.tools.testkit.harness.change_check import ConfigChangeCheck
from shardkv.tools.testkit.harness.churn_group import ChurnClusterProtocol, ChurnedGroup
from shardkv.tools.testkit.harness.churn_situations import Asking, Away, Cancel, Fault, Point, Situation
from shardkv.tools.testkit.harness.fault_log import now_ms
from shardkv.tools.testkit.operators.caller import Caller, Connections
from shardkv.tools.testkit.operators.changes import Change, Planner
from shardkv.tools.testkit.operators.outcomes import Absence
from shardkv.tools.testkit.operators.work import Operators

ALLOWANCE_BYTES = 16 << 20
"""How much data the joins, leaves and waiting moves of one churn may move. Beyond that, a situation moves the smallest
shard."""
MIN_SHARD_COST_BYTES = 128 << 10
"""What the move of an empty shard counts for."""
OPERATOR_PAUSE_S = 0.3
"""The mean pause between an operator's calls during an episode of Raft."""
STATUS_PAUSES_S = (0.02, 0.4)
"""The first and the longest pause between two questions for the status."""
SEND_S = 0.005
"""The time in which the operators' calls are sent."""
MAX_WAITS_SHOWN = 5
GIVE_UP_WAIT_S = 7.0
"""The time in which a leader ends a change without a missing group, and leaves that group's cleanup for later."""

Interlude = Callable[[str], Awaitable[None]]
"""An episode of Raft, which takes the name of the leader."""


class _Plan(NamedTuple):
    """A change, and the two groups of one shard that it moves. They are the same if it moves none."""

    change: Change
    source: int
    target: int


class Failovers:
    """The player of the situations. Call `begin` first, and `end` last."""

    operators: Operators

    def __init__(
        self, cluster: ChurnClusterProtocol, group: ChurnedGroup, check: ConfigChangeCheck, rng: Random
    ) -> None:
        self._cluster = cluster
        self._group = group
        self._check = check
        self._rng = rng
        self._leaving_groups: Sequence[int] = ()
        """The groups that the operators may remove and add in the current situation."""
        self._members: Collection[int] = ()
        """The groups with which the current situation has begun."""
        self._checked_changes = 0
        """The number of the operators' changes that were finished and checked."""
        self.obstacle = ""
        """What the churn is waiting for, in words for the error after a timeout."""
        self.has_inherited = False
        """Whether a leader was replaced in the middle of a shard's move."""

    async def begin(self, connections: Connections) -> None:
        """Let the operators read the configuration, and measure the shards."""
        caller = Caller(connections, partial(self._cluster.addresses, 0), lambda: format_time(now_ms()))
        planner = Planner(self._rng, self._cluster._workload_rng(), self._addresses_of_leaving_groups)
        self.operators = await Operators.begin(caller, planner, self._rng)
        self.operators.peers_of = self._cluster.addresses
        config = self.operators.contract.newest
        statuses = [one for gid in config.groups for one in await self._check._shard_states(gid) or ()]
        sizes = {one.shard: one.size for one in statuses if one.state == "serving"}
        shards = range(len(config.shards))
        planner.shard_costs = {shard: max(sizes.get(shard, 0), MIN_SHARD_COST_BYTES) for shard in shards}
        planner.allowance = ALLOWANCE_BYTES

    async def end(self) -> None:
        """Ask for all that was acknowledged, and withdraw the operators' tokens."""
        __tracebackhide__ = True
        await self.operators.ask_for_everything()
        await self.operators.withdraw_all()
        self.operators.check()

    def _addresses_of_leaving_groups(self) -> dict[int, list[str]]:
        return {gid: [*self._cluster.addresses(gid).values()] for gid in self._leaving_groups}

    # --- a situation -------------------------------------------------------------------------------------------------

    async def play(self, situation: Situation, interlude: Interlude | None) -> bool:
        """Play a situation, with an episode of Raft in its middle. Return False if the leader has missed its point."""
        __tracebackhide__ = True
        may_leave = situation.method is not ControllerMethod.MOVE
        async with self._restoring_groups(may_leave=may_leave, may_pause=situation.away is not Away.NEITHER):
            plan = await self._plan(situation.method)
            away = {Away.SOURCE: plan.source, Away.TARGET: plan.target}.get(situation.away)
            leader = self.operators.caller.leader
            async with AsyncExitStack() as absence:
                with self._resuming(leader):
                    if situation.point is None:
                        await absence.enter_async_context(self._without_group(away))
                        await self._begin_held_change(situation, plan.change)
                        has_struck = True
                    else:
                        has_struck = await self._begin_until_paused(plan.change, leader, situation.point)
                        await absence.enter_async_context(self._without_group(away))
                    await self._replace_leader(situation, plan.change, leader)
                if away is None:
                    await self._wait_until_clean()
                else:
                    await self._hold(situation, plan)
                await self._lead_next(situation, plan.change, interlude, former=leader)
                await self._release(situation, plan.change, absence.aclose)
            await self._finish_and_check()
            if situation.fault is not Fault.KILLED or interlude is not None:
                await self._make_another(plan.change)
        self.has_inherited |= has_struck and away is not None and plan.source != plan.target
        return has_struck or plan.source == plan.target

    async def play_alone(self, interlude: Interlude) -> None:
        """Play an episode of Raft while no change runs. Then let the controller that it has harmed make one."""
        __tracebackhide__ = True
        async with self._restoring_groups(may_leave=False, may_pause=False):
            await self._play_interlude(interlude)
            await self._hand_over(self._group.started_last)
            await self.operators.play_round(changes=True)
            await self._finish_and_check()

    async def _plan(self, method: ControllerMethod) -> _Plan:
        """Choose a change of this kind that moves a shard. If none does, or if it costs too much, choose a move."""
        config = await self.operators.read_routing()
        if len(self._leaving_groups) > 1:
            gid = max(self._leaving_groups, key=lambda gid: (len(config.shards_of(gid)), self._rng.random()))
            if self.operators.planner.spend(config.shards_of(gid), times=2):
                return await (self._plan_join if method is ControllerMethod.JOIN else self._plan_leave)(gid, config)
        return self._plan_move(config)

    async def _plan_leave(self, gid: int, config: ShardConfig) -> _Plan:
        planner = self.operators.planner
        others = [shard for shard, owner in enumerate(config.shards) if owner != gid]
        if len(config.shards_of(gid)) < 2 and others and planner.spend(others[:1], times=3):
            await self._make(planner.move(others[0], gid))  # so that several shards move in one change
            config = self.operators.contract.newest
        return _plan_of(planner.leave(gid), config, config.leave([gid]))

    async def _plan_join(self, gid: int, config: ShardConfig) -> _Plan:
        planner = self.operators.planner
        left = config.leave([gid])
        joined = left.join({gid: config.groups[gid]})
        if not joined.shards_of(gid):
            return await self._plan_leave(gid, config)
        await self._make(planner.leave(gid))
        return _plan_of(planner.join(gid), left, joined)

    def _plan_move(self, config: ShardConfig) -> _Plan:
        planner = self.operators.planner
        shard = self._rng.randrange(len(config.shards))
        if not planner.spend([shard]):
            shard = min(planner.shard_costs, key=planner.shard_costs.__getitem__)
        source = config.shards[shard]
        target = self._rng.choice(sorted(config.groups.keys() - {source}) or [source])
        return _Plan(planner.move(shard, target), source, target)

    async def _make_another(self, earlier: Change) -> None:
        """Let the last leader make a change like an earlier one from its beginning, with what it remembers of that."""
        planner = self.operators.planner
        config = self.operators.contract.newest
        if earlier.method is ControllerMethod.MOVE:
            others = sorted(config.groups.keys() - {config.shards[earlier.shard]})
            if others and planner.spend([earlier.shard]):
                await self._make(planner.move(earlier.shard, self._rng.choice(others)))
        elif config.groups.keys() >= {*self._leaving_groups} and planner.spend(config.shards_of(earlier.gid), times=2):
            await self._make(planner.leave(earlier.gid))  # the end of the situation lets it join again

    async def _make(self, change: Change) -> None:
        self.obstacle = f"{change} did not end"
        await self.operators.carry_out(change)
        await self._wait_until_clean()

    async def _begin_until_paused(self, change: Change, leader: str, point: Point) -> bool:
        """Send a change, and return whether its leader has reached the point. Its call stays in flight."""

        async def work() -> None:
            self.operators.send(change)
            await change.has_ended.wait()
            await self._wait_until_clean()

        self.obstacle = f"{change} did not end"
        return await self._group.pause_during(work, leader, *point)

    async def _begin_held_change(self, situation: Situation, change: Change) -> None:
        """Begin a change that waits for a missing group, and make calls whose answers the next fault follows at once."""
        self.operators.send(change)
        self.obstacle = f"{change} did not begin"
        while not change.outcome:
            await trio.sleep(STATUS_PAUSES_S[0])
            status = await self.operators.read_status()
            if status["next"] != status["current"]:  # if another client was faster, this change waits behind that one
                break
        await self.operators.play_round(changes=situation.has_other_changes, spared=change)
        if self._rng.random() < 0.5:
            await self.operators.cancel(change)

    async def _replace_leader(self, situation: Situation, change: Change, leader: str) -> None:
        """Replace the leader while calls are in flight, let its successor answer them, and bring it back."""
        group = self._group
        operators = self.operators
        fault = situation.fault if group.can_spare_a_peer else Fault.KILLED
        self.obstacle = "the controllers did not answer"
        if situation.asking is not Asking.AGAIN:
            operators.hang_up(change)
        group.pause(leader)
        with self._cutting_off(leader) if fault is Fault.CUT_OFF else nullcontext():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(operators.play_round, changes=situation.has_other_changes, spared=change))
                if situation.cancel is Cancel.IN_THE_FAILOVER:
                    nursery.start_soon(operators.cancel, change)
                await trio.sleep(SEND_S)
                if fault is Fault.KILLED:
                    await group.kill(leader)
                    # Without a point, the kill directly follows an answer, which the successor may not have applied.
                    async with self.meeting_the_next_leader() if situation.point is None else nullcontext():
                        await group.start(leader)
                operators.caller.follow(await group.leader())
                if situation.asking is Asking.AGAIN:
                    operators.send(change)
        if fault is not Fault.PAUSED:
            return
        if situation.away is Away.NEITHER:  # the more its successor has done, the more harm it can do
            await self._finish_and_check()
            await self._make_another(change)
        await self._wake_up(leader)

    async def _wake_up(self, former: str) -> None:
        """Resume a leader that has been replaced, and let it meet the operators' calls before it hears of that."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(self.operators.play_round, first=former))
            await trio.sleep(SEND_S)
            if self._rng.random() < 0.5:
                self._group.resume(former)  # its last step can still reach a group
                return
            with self._cutting_off(former):
                await trio.sleep(SEND_S)

    async def _hold(self, situation: Situation, plan: _Plan) -> None:
        """Let a successor work on the change while one of its groups is away."""
        change = plan.change
        if plan.source != plan.target:
            # A group's report begins a cleanup, which would otherwise come only after two seconds.
            await self.operators.report(plan.target if situation.away is Away.SOURCE else plan.source)
        if situation.cancel is Cancel.EARLY and not change.cancel:
            await self._cancel_inherited(situation, change)
            await self._hand_over(self._group.other_voter(self.operators.caller.leader))
        if self._cluster._has_virtual_time and situation.ends_without_its_group:  # real peers would take too long
            with trio.move_on_after(GIVE_UP_WAIT_S):
                await self._wait_for_status(lambda status, num: status["cleaned"] >= num)

    async def _cancel_inherited(self, situation: Situation, change: Change) -> None:
        if situation.has_other_changes:  # the change then runs, and its repeat waits behind the others
            self.operators.send(change)
            await self.operators.read_request(change)
        await self.operators.cancel(change)

    async def _lead_next(self, situation: Situation, change: Change, interlude: Interlude | None, former: str) -> None:
        """Hand the lead to the first leader again, or to the controller that the interlude has harmed."""
        if interlude is not None:
            await self._play_interlude(interlude)
            former = self._group.started_last
        elif situation.fault is Fault.KILLED:  # it cannot take over so soon, and the interludes test restarted leaders
            return
        await self._hand_over(former)
        await self.operators.play_round(changes=situation.has_other_changes, spared=change)

    async def _release(self, situation: Situation, change: Change, end_absence: Callable[[], Awaitable[None]]) -> None:
        """Bring the missing group back. If the situation says so, kill the leader that can then finish its work."""

        async def release() -> None:
            if situation.cancel is Cancel.LATE:
                await self._cancel_inherited(situation, change)
            await end_absence()
            await self._wait_until_clean()

        if situation.last_point is None:
            await release()
            return
        await self.operators.read_request(change)
        point = situation.last_point if change.outcome is None else Point("move.delete.done")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_the_leader)
            await self._group.crash_during(release, self.operators.caller.leader, *point)
            nursery.cancel_scope.cancel()

    async def _follow_the_leader(self) -> None:
        while True:
            self.operators.caller.follow(await self._group.leader())

    async def _play_interlude(self, interlude: Interlude) -> None:
        self.obstacle = ""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.operators.work, OPERATOR_PAUSE_S)
            await interlude(await self._group.wait_until_healthy())
            # A controller that is still recovering cannot lead.
            self.operators.caller.follow(await self._group.wait_until_healthy())
            nursery.cancel_scope.cancel()

    async def _hand_over(self, to: str) -> None:
        self.obstacle = f"{to} did not take the lead over"
        self.operators.caller.follow(await self._group.hand_over(to))
        self.obstacle = "the controllers did not answer"

    # --- faults ------------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def meeting_the_next_leader(self) -> AsyncIterator[None]:
        """Let reads reach the leader that the block elects before it has applied its log. Slow disks give them time."""
        async with self._group.slow_disks(), trio.open_nursery() as nursery:
            nursery.start_soon(self.operators.read_eagerly)
            yield

    @contextmanager
    def _resuming(self, peer: str) -> Iterator[None]:
        try:
            yield
        finally:
            self._group.resume(peer)

    @contextmanager
    def _cutting_off(self, leader: str) -> Iterator[None]:
        self._cluster.isolate(leader)
        try:
            self._group.resume(leader)
            yield
        finally:
            self._cluster.heal()

    @asynccontextmanager
    async def _without_group(self, gid: int | None) -> AsyncIterator[None]:
        """Pause the peers of a group during the block."""
        if not gid:
            yield
            return
        with self._group.pausing_group(gid):
            begin = self.operators.caller.moment()
            was_away = self._is_paused(gid)
            yield
            if was_away and self._is_paused(gid):  # a sweep's crash can end a pause
                self.operators.absences.append(Absence(gid, begin, self.operators.caller.moment()))
        await self.operators.report(gid)  # the cleanup then tries again at once

    def _is_paused(self, gid: int) -> bool:
        return all(self._cluster._state(peer) == "paused" for peer in self._cluster.addresses(gid))

    # --- the end of a situation --------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _restoring_groups(self, *, may_leave: bool, may_pause: bool) -> AsyncIterator[None]:
        """Let the operators send changes during the block, with `may_leave` also joins and leaves. Afterwards let
        the groups join again that have left."""
        __tracebackhide__ = True
        operators = self.operators
        # A change of the test's own could be refused for a group that has left, or cancelled for one that is paused.
        async with self._cluster._gate.closed() if may_leave or may_pause else nullcontext(False) as is_alone:
            await self._wait_for_status(lambda status, num: status["current"] >= num)
            self._members = (await operators.read_routing()).groups.keys()
            self._leaving_groups = sorted(self._members & {*self._cluster._gids()}) if is_alone and may_leave else ()
            async with operators.sending_changes():
                yield
            for gid in self._leaving_groups:
                if gid not in operators.contract.newest.groups:
                    await self._make(operators.planner.join(gid))

    async def _finish_and_check(self) -> None:
        """Wait for the work that has begun, then ask again for each change that has no answer, and check everything."""
        __tracebackhide__ = True
        changes = [*self.operators.contract.changes.values()][self._checked_changes :]
        self._checked_changes += len(changes)
        await self._wait_until_clean()
        for change in changes:
            if change.last_config is None:
                await self._make(change)
        await self._wait_until_clean()  # a change that waited may have ended only just now
        await self.operators.ask_again(changes)
        self.operators.check()
        self.obstacle = ""
        # Now, because the next move of a shard would erase the traces.
        found = await self._check.run(cleaned_groups=self._members)
        if found.violations:
            raise AssertionError("\n".join(found.violations))
        remarks = self._cluster._faults.remarks
        remarks += [remark for remark in found.remarks if remark not in remarks]

    async def _wait_until_clean(self) -> None:
        def is_clean(status: Mapping[str, Any], num: int) -> bool:
            # The test may have stopped a group for good that had left before.
            return status["cleaned"] >= num and not any(int(gid) in self._members for gid in status["left"])

        await self._wait_for_status(is_clean)

    async def _wait_for_status(self, is_over: Callable[[Mapping[str, Any], int], bool]) -> None:
        """Only read, until `is_over(status, num)`. `num` is the newest change that has begun by now."""
        self.obstacle = "the controllers did not answer"
        pause_s = STATUS_PAUSES_S[0]
        status = await self.operators.read_status()
        num = status["next"]
        while not is_over(status, num):
            self.obstacle = describe_unfinished_work(status)
            await trio.sleep(pause_s)
            pause_s = min(1.3 * pause_s, STATUS_PAUSES_S[1])
            status = await self.operators.read_status()


def _plan_of(change: Change, before: ShardConfig, after: ShardConfig) -> _Plan:
    moves = ((source, target) for source, target in zip(before.shards, after.shards, strict=True) if source != target)
    return _Plan(change, *next(moves, (change.gid, change.gid)))


def describe_unfinished_work(status: Mapping[str, Any]) -> str:
    """Say what a running change or a cleanup waits for, according to the controllers' status."""
    if status["next"] == status["current"]:
        waits = [f"group {gid} has not confirmed {count} of its shards" for gid, count in status["left"].items()]
        headline = f"the cleanup after change {status['current']} did not end"
    else:
        waits = [f'shard {shard} waits at the step "{step}" for group {gid}' for shard, step, gid, _ in status["steps"]]
        headline = f"change {status['next']} has begun, but did not end without another request"
    details = [*waits[:MAX_WAITS_SHOWN], *filter(None, [status["trouble"]])]
    return f"{headline}: {'; '.join(details) or 'the leader is not working on it'}"
