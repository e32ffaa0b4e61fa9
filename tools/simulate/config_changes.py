"""Random configuration changes during the faults: groups join and leave, and shards move, all at once.

Worlds with controller peers get the operators of `shardkv.tools.testkit.operators`. In the others, as in the labs,
several controllers run on the hosts of clients, and some of them crash or are cut off in the middle.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from random import Random

import trio

from shardkv.ctrler.controller import Controller
from shardkv.ctrler.refusals import is_cancelled_refusal
from shardkv.errors import KvError
from shardkv.tools.simulate.parameters import SimParameters
from shardkv.tools.testkit.operators.caller import Caller
from shardkv.tools.testkit.operators.changes import Change, Planner
from shardkv.tools.testkit.operators.work import CANCELLED_SHARE, OPERATORS, Operators
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster, SimController

CANCEL_WITHIN_S = 6.0
"""The latest moment at which an operator cancels a change."""
HANG_UP_AFTER_S = 20.0
OPERATOR_PAUSE_S = 1.0
"""The mean pause between an operator's calls, apart from new changes."""


class SimOperators:
    """The operators of a world with controller peers. `gone()` returns the groups that are permanently down."""

    operators: Operators

    def __init__(
        self, cluster: SimCluster, params: SimParameters, rng: Random, gone: Callable[[], Collection[int]]
    ) -> None:
        self._cluster = cluster
        self._params = params
        self._rng = rng
        self._gone = gone
        self._has_begun = False

    async def begin(self) -> None:
        """Read the first configuration."""
        cluster = self._cluster
        caller = Caller(cluster._operator_connections(), partial(cluster.addresses, 0), self._format_now)
        self.operators = await Operators.begin(caller, Planner(self._rng, self._rng, self._groups), self._rng)
        self.operators.is_disturbed = self._has_begun = True

    def _format_now(self) -> str:
        return f"{self._cluster._world.now():.3f} s"

    def _groups(self) -> dict[int, tuple[str, ...]]:
        return {gid: self._cluster._servers(gid) for gid in self._cluster._groups if gid not in self._gone()}

    async def run(self) -> None:
        """Make random calls until cancelled."""
        async with self.operators.sending_changes(), trio.open_nursery() as nursery:
            for number in range(self._params.changers):
                nursery.start_soon(self._change_regularly, OPERATORS[number % len(OPERATORS)])
            await self.operators.work(OPERATOR_PAUSE_S, repeats=True)

    async def _change_regularly(self, operator: str) -> None:
        while True:
            await trio.sleep(self._rng.expovariate(1 / self._params.change_every_s))
            change = self.operators.planner.draw(await self.operators.read_routing(operator))
            with trio.move_on_after(HANG_UP_AFTER_S):
                async with trio.open_nursery() as nursery:
                    if self._rng.random() < CANCELLED_SHARE:
                        nursery.start_soon(self._cancel_later, change)
                    await self.operators.carry_out(change, operator)
                    nursery.cancel_scope.cancel()

    async def _cancel_later(self, change: Change) -> None:
        await trio.sleep(self._rng.uniform(0.0, CANCEL_WITHIN_S))
        await self.operators.cancel(change)

    async def check(self) -> None:
        """Ask for all that was acknowledged, and raise `ControllersBroken` if an answer breaks a promise."""
        await self.operators.ask_for_everything()
        self.operators.check()

    def marks(self) -> Counter[str]:
        """Count the outcomes of the changes, and the calls that were in flight during a failover."""
        marks: Counter[str] = Counter()
        if not self._has_begun:
            return marks
        for change in self.operators.contract.changes.values():
            if change.refusal:
                marks["change: " + _name_failure(change.refusal, "Refused")] += 1
            elif change.outcome:
                marks[f"change: {change.kind}"] += 1
        for method, count in self.operators.caller.across_failovers.items():
            marks[f"operator: {method.name.lower()} during a failover"] = count
        return +marks


def _name_failure(reason: str, error: str) -> str:
    return "change cancelled" if is_cancelled_refusal(reason) else f"change refused: {error}"


class RandomReconfigurer:
    """A controller on a client's host that makes one random configuration change after another. If its host crashes, it
    continues on another one."""

    def __init__(self, cluster: SimCluster, params: SimParameters, rng: Random) -> None:
        self.cluster = cluster
        self.params = params
        self.rng = rng
        self.done: Counter[str] = Counter()
        """How often each outcome has occurred."""
        self.gone: set[int] = set()
        """The gids of groups that are permanently down. They are never asked to join."""
        self.controller: SimController | None = None
        self._scope = trio.CancelScope()

    async def run(self) -> None:
        """Make random changes until cancelled."""
        while True:
            self._scope = trio.CancelScope()
            with self._scope:
                self.controller = self.cluster._controller()
                while True:
                    await trio.sleep(self.rng.expovariate(1 / self.params.change_every_s))
                    await self._make_random_change(self.controller.controller)

    def crash(self) -> None:
        """Crash the host of the controller, in the middle of whatever it does."""
        if self.controller is not None:
            self.controller.host.alive = False
            self._scope.cancel()

    async def _make_random_change(self, controller: Controller) -> None:
        try:
            config, _ = await controller.current()
            inside = sorted(config.groups)
            outside = [gid for gid in sorted(self.cluster._groups.keys() - self.gone) if gid not in config.groups]
            kinds = (
                (["join"] * 3 if outside else [])
                + (["leave"] * 2 if len(inside) > 1 else [])
                + (["move"] if inside else [])
            )
            if not kinds:
                return
            kind = self.rng.choice(kinds)
            if kind == "join":
                gid = self.rng.choice(outside)
                await controller.join({gid: self.cluster._servers(gid)})
            elif kind == "leave":
                await controller.leave([self.rng.choice(inside)])
            else:
                await controller.move(self.rng.randrange(len(config.shards)), self.rng.choice(inside))
        except KvError as error:
            self.done[_name_failure(str(error), type(error).__name__)] += 1
        else:
            self.done[kind] += 1
