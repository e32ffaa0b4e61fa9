"""Two operators run the real procedures at once, with equal and with different inputs. They interrupt and repeat them.

**The check**: after each success its effect holds, unless a later change has undone it, and no write is lost except
those that the command warned of. A drill has a small cluster of its own, whose leading controller crashes now and then.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count

import trio

from shardkv.config import shard_of
from shardkv.errors import KvError, Maybe, Refused, Unavailable
from shardkv.raftlog import features
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.tools.cluster.remote.changes import Dropped, Goal, join_goal, leave_goal, reach_goal
from shardkv.tools.recovery.copies import RecoverySource
from shardkv.tools.recovery.recovery import Recovery
from shardkv.tools.simulate.phases.counter_clients import CounterClient
from shardkv.tools.simulate.phases.deployment import POLL_S, Deployment, recovery_source_from_peer_disk
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.disk import DiskConditions
from shardkv.tools.testkit.sim_cluster.world import sub_rng

RECOVERY_RACE_DRILL, GROUP_CHANGE_RACE_DRILL = "two operators recover a group", "two operators add and remove a group"
SHARD_COUNT = 6
ONE_KEY_PER_SHARD = [
    next(key for n in count() if shard_of(key := b"k%d" % n, SHARD_COUNT) == shard) for shard in range(SHARD_COUNT)
]

RecoverySourceAndItsValue = tuple[RecoverySource | None, bytes | None]
"""A disk copy to recover from, and the value that its keys have. (None, None) stands for `recover --empty`."""


class FalseReport(AssertionError):
    """A command has told its operator something that is not true."""


def choose_operator_drill(seed: int) -> str:
    """Return the name of the two-operator drill that `seed` runs, or "" if it has none."""
    return sub_rng(seed, "trait", "two operators").choice((RECOVERY_RACE_DRILL, GROUP_CHANGE_RACE_DRILL, ""))


class TwoOperators:
    """A drill in which two operators run commands at once, on a new cluster in the same world as `beside`."""

    def __init__(self, beside: SimCluster) -> None:
        world = self._world = beside._world
        self._rng = world.rng("two operators")
        world._disk_conditions = DiskConditions()
        # Sometimes use the last feature level at which the cluster does not store the arguments of a recovery.
        level = self._rng.choice((features.STORED_ADMIN_REQUESTS - 1, HIGHEST_LEVEL, HIGHEST_LEVEL, HIGHEST_LEVEL))
        self._stores_requests = level >= features.STORED_ADMIN_REQUESTS
        cluster = SimCluster(world, replicas=1, shards=SHARD_COUNT, service=True, level=level)
        self._deployment = Deployment(beside, self._rng, cluster, first_machine=1000)
        self._kv = cluster.client()
        self._written = b""
        self._cancelled = False
        self._successes: list[tuple[str, Goal, int, int]] = []
        """The commands that reported success, each as ("joined" or "left", goal, the last change posted before the
        command, the change in force after it)."""
        self._dropped: list[bytes] = []

    async def run(self, what: str) -> None:
        """Start the cluster, and run the drill named `what`. Raises `FalseReport` or `WriteLost`."""
        site = self._deployment
        gids = [site.add_group() for _ in range(2)]
        await site.controller_client().init({gid: site.cluster._servers(gid) for gid in gids}, deadline_s=None)
        with ExitStack() as stack:
            await (self._race_recoveries(stack) if what == RECOVERY_RACE_DRILL else self._race_group_changes())
        for group in site.cluster._raft_groups():
            group.crash()

    async def _run_concurrently(self, *operators: Callable[[], Awaitable[None]]) -> None:
        async with trio.open_nursery() as nursery:
            for operator in operators:
                nursery.start_soon(operator)
            await trio.sleep(self._rng.uniform(0, 1.5))
            for leader in self._deployment.controllers.leaders() if self._rng.random() < 0.3 else ():
                self._deployment.controllers.crash(leader)
                self._deployment.controllers.start(leader)

    async def _until_no_change_runs(self) -> None:
        while (await self._deployment.controller_client().routing(deadline_s=None)).next is not None:
            await trio.sleep(POLL_S)

    # --- `shardkv recover 2` -----------------------------------------------------------------------------------------

    async def _race_recoveries(self, stack: ExitStack) -> None:
        rng, group = self._rng, self._deployment.cluster.group(2)
        copies: list[RecoverySourceAndItsValue] = [(None, None)]

        async def write_and_copy() -> None:
            group.start()
            self._written += b"+"
            await self._kv.put_many(dict.fromkeys(ONE_KEY_PER_SHARD, self._written), check=True)
            copies.append((recovery_source_from_peer_disk(group, 0, SHARD_COUNT, stack), self._written))

        await write_and_copy()
        group.crash()
        with suppress(Refused):  # the group comes back while this operator reads the prompt
            await self._recover(rng.choice(copies), write_and_copy)
        group.crash()
        await self._run_concurrently(*(partial(self._try_to_recover, rng.choice(copies)) for _ in range(2)))
        # A cancel must clear any half-finished recovery.
        if 2 in (await self._deployment.controller_client().query(deadline_s=None)).groups:
            await self._cancel_and_wait()
        for copy in rng.sample(copies, len(copies)):
            with suppress(Refused):
                await self._recover(copy, trio.lowlevel.checkpoint)
        if 2 in (await self._deployment.controller_client().query(deadline_s=None)).groups:
            raise FalseReport("no recovery is accepted after the cancel")

    async def _try_to_recover(self, copy: RecoverySourceAndItsValue) -> None:
        rng = self._rng
        for _ in range(rng.randint(1, 4)):
            with trio.move_on_after(rng.uniform(0.3, 1.2)), suppress(KvError):
                await self._recover(copy, partial(trio.sleep, rng.uniform(0, 0.1)))
            if rng.random() < 0.3:
                await self._cancel()

    async def _cancel(self) -> int:
        """Run `ctrl cancel`. Return the number of the cancelled change, or 0 if none had begun."""
        self._cancelled = True
        with suppress(Refused):
            return await self._deployment.controller_client().cancel(deadline_s=None)
        return 0

    async def _cancel_and_wait(self) -> None:
        """Cancel, and wait until no change runs."""
        cancelled = await self._cancel()
        while (running := (await self._deployment.controller_client().routing(deadline_s=None)).next) is not None:
            # An interrupted operator's request may have waited in the queue, and begun only after the cancel. A stored
            # request must not do that, because the cancel finds it at any stage.
            if running.num > cancelled and not self._stores_requests:
                cancelled = await self._cancel()
            await trio.sleep(POLL_S)

    async def _recover(self, copy: RecoverySourceAndItsValue, question: Callable[[], Awaitable[None]]) -> None:
        (source, value), control, announced = copy, self._deployment.controller_client(), self._written
        wall_ms = partial(self._world._wall_ms, "operator")
        recovery = Recovery(control, [2], [source] if source else [], empty=not source, silence_s=0.5, wall_ms=wall_ms)
        if plan := await recovery.plan():
            await question()
            await recovery.carry_out(plan, {})
        if self._written != announced:
            raise FalseReport("a recovery has lost writes that were acknowledged after its question")
        shards = (await control.query(1)).shards_of(2)
        rows = {shard: await self._kv.get(ONE_KEY_PER_SHARD[shard], default=None) for shard in shards}
        right = {shard for shard, row in rows.items() if (row and row.value) == value}
        copied = plan.sources if plan else ()
        promised = copied if self._cancelled else shards  # a cancel keeps what was copied
        if not right or not right.issuperset(promised):
            raise FalseReport(f"a recovery from a copy with {value!r} has succeeded, but the shards have {rows}")

    # --- `shardkv group add 2` and `shardkv group remove 2` ----------------------------------------------------------

    async def _race_group_changes(self) -> None:
        program = CounterClient("program", self._deployment.cluster.client(deadline_s=10), self._rng)
        await program.write_all()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(program.run)
            await self._run_concurrently(self._add_and_remove, self._add_and_remove, self._stall_changes)
            await self._until_no_change_runs()
            nursery.cancel_scope.cancel()
        await program.write_all()
        history = await self._deployment.controller_client().history(deadline_s=None)
        for outcome_word, goal, first, last in self._successes:
            if not any(goal.holds_in(past.config) for past in history[first - 1 : max(first, last)]):
                raise FalseReport(
                    f"group 2 has {outcome_word}, says a command, but the earlier change {first} undoes that"
                )
        if late := [past.config.num for past in history if past.request in self._dropped]:
            raise FalseReport(f"change {late[0]} was carried out, although its command has called it dropped")

    async def _stall_changes(self) -> None:
        """Crash group 1 for a moment, so that changes have to wait for it."""
        group = self._deployment.cluster.group(1)
        await trio.sleep(self._rng.uniform(0, 0.5))
        group.crash()
        await trio.sleep(self._rng.uniform(0.5, 2))
        group.start()

    async def _add_and_remove(self) -> None:
        rng, control, requests = self._rng, self._deployment.controller_client(), []
        goals = {"joined": join_goal(control, 2, self._deployment.cluster._servers(2)), "left": leave_goal(control, 2)}

        async def ask(goal: Goal, request: bytes, deadline_s: float) -> int:
            requests.append(request)
            return await goal.ask(request=request, deadline_s=deadline_s)

        for outcome_word in rng.choices(list(goals), k=10):
            await trio.sleep(rng.uniform(0, 0.2))
            goal, before = goals[outcome_word], await control.routing(deadline_s=None)
            with trio.move_on_after(rng.choice((0.05, 0.3, 2.0))), suppress(Maybe, Refused, Unavailable):
                try:
                    await reach_goal(goal._replace(ask=partial(ask, goal)), rng.choice((0.3, 10.0)))
                except Dropped:
                    self._dropped.append(requests[-1])
                    continue
                last = (await control.query(deadline_s=None)).num
                self._successes.append((outcome_word, goal, (before.next or before.current).num, last))


async def run_operator_drill(beside: SimCluster, what: str) -> None:
    """Run the drill named `what` on a new cluster in the same world as `beside`."""
    await TwoOperators(beside).run(what)
