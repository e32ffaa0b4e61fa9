"""The controllers' whole protocol, with their leader killed or paused at each of its steps.

    pytest test_protocol.py                     # a sample: about a minute
    pytest test_protocol.py --sim-points all    # every point: several minutes

Each test stages one situation, and `operate` makes the same checks after all of them. A sweep repeats a whole test for
each point, so several short tests cost much less than one long one.

Some bugs show only in these situations, which a churn never stages:

* A replaced leader wakes up, and goes on with its step. Its late freeze may stop a shard that has left and come back.
* A replaced leader is asked, or leads again without a restart. It may answer or plan with an old configuration.
* A change is cancelled just as a shard is installed. The shard may end up with two owners.
* Joins and leaves compete, or a request is repeated after later changes. A request may be carried out twice, or be
  refused although it took place.

A sweep causes one fault in each run. `Operator.is_interrupted` waits for that fault, so that a test can add a second
one at the same moment: a group goes away, or the change is cancelled. The sweep's first run has no fault and skips
that part of the test, which therefore adds no points.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any

import pytest
import trio

from shardkv import Refused, ShardConfig, Unavailable
from shardkv.testing import Cluster, ClusterError, Simulation, SimWorld, start_cluster

PAUSE_S = 5
"""How long a pause of the sweep lasts by default."""
LIMIT_S = 45
SOURCE, TARGET = "server-1-0", "server-2-0"
"""The only peers of groups 1 and 2. At the start, group 1 has shard 0, and group 2 has shard 1."""

sweep = pytest.mark.sim_cluster_sweep("server-0-*", points=["config.*", "move.*"], kinds=["kill", "pause"])
pytestmark = sweep(most=5)


@dataclass
class Request:
    """A join, a leave or a move. Its `answer` is the number of its configuration, or the text of its refusal."""

    id: bytes
    call: str
    arguments: tuple[Any, ...]
    may_be_refused: bool = False
    answer: int | str | None = None
    cancelled_num: int = 0
    """The number of its configuration, if it had begun when it was cancelled."""
    caller: trio.CancelScope = field(default_factory=trio.CancelScope, repr=False)


class Operator:
    """Asks for changes, remembers the answers, and causes further faults."""

    def __init__(self, cluster: Cluster, nursery: trio.Nursery, first: ShardConfig, leader: str) -> None:
        self.cluster, self.nursery, self.control = cluster, nursery, cluster.controller_client()
        self.first, self.old_leader = first, leader
        self.requests: list[Request] = []
        self.newest_num = first.num
        """The highest number of a configuration that any controller has reported."""
        self.values: dict[bytes, bytes] = {}
        self.interrupted_at: float | None = None

    def begin(self, call: str, *arguments: Any, may_be_refused: bool = False) -> Request:
        """Ask for a change, and do not wait for the answer."""
        self.requests.append(request := Request(self.control.request_id(), call, arguments, may_be_refused))

        async def send() -> None:
            with request.caller:
                await self.send(request)

        self.nursery.start_soon(send)
        return request

    async def send(self, request: Request) -> None:
        """Send a request, perhaps not for the first time. It must always get the same answer."""
        call = getattr(self.cluster.controller_client(), request.call)
        try:
            answer = await call(*request.arguments, request=request.id, deadline_s=LIMIT_S)
            self.newest_num = max(self.newest_num, answer)
        except Refused as refusal:
            answer = str(refusal)
            assert request.may_be_refused, f"{request} is refused: {answer}"
        assert request.answer in (None, answer), f"{request} is now answered with {answer!r}"
        request.answer = answer

    async def cancel(self, request: Request) -> None:
        request.may_be_refused = True
        with suppress(Refused):  # a new leader may not have heard of the request yet
            request.cancelled_num = await self.control.cancel(request.id, deadline_s=LIMIT_S)

    async def is_answered(self) -> bool:
        return all(one.answer is not None or one.caller.cancel_called for one in self.requests)

    async def is_done(self) -> bool:
        """Whether all requests are answered, and all changes have ended and are cleaned up."""
        if not await self.is_answered():
            return False
        status = await self.control.status(deadline_s=LIMIT_S)
        return status["cleaned"] == status["next"] and not status["left"]

    async def change(self, call: str, *arguments: Any) -> None:
        self.begin(call, *arguments)
        await until(self.is_answered)

    async def is_interrupted(self, *meanwhile: Callable[[], Awaitable[None]]) -> bool:
        """Start the sweep here. Return True as soon as it hits the leader, or False when all changes are done."""
        self.cluster.sweep_from_here()
        async with trio.open_nursery() as nursery:

            async def wait_for_the_end() -> None:
                await until(self.is_done)
                nursery.cancel_scope.cancel()

            nursery.start_soon(wait_for_the_end)
            for step in meanwhile:
                self.nursery.start_soon(step)
            with suppress(ClusterError):  # there is no leader
                while await self.cluster.leader(0, limit_s=0.001) == self.old_leader:
                    await trio.sleep(0.003)
            self.interrupted_at = trio.current_time()
            nursery.cancel_scope.cancel()
        return self.interrupted_at is not None

    async def wait_for_resume(self) -> None:
        """Wait until a paused leader has woken up, and has had a second to go on with its step."""
        if self.interrupted_at is not None:
            await trio.sleep_until(self.interrupted_at + PAUSE_S + 1)

    def cut_off_old_leader(self, *together_with: str) -> None:
        """Keep the old leader from hearing of its successor. Clients and groups still reach it."""
        others = self.cluster.addresses(0).keys() - {self.old_leader}
        self.cluster.partition([self.old_leader, *together_with], others)

    async def hold_up_next_change(self, *change: Any) -> None:
        """Stop a change just before its install, and leave both groups to the old leader alone."""
        await until(self.is_answered)
        async with self.cluster.pause_at(leader := await self.cluster.leader(0), "move.install.begin"):
            self.begin(*change)
        self.cut_off_old_leader(SOURCE, TARGET)
        self.cluster.resume(leader)

    async def let_old_leader_lead(self) -> None:
        """Get the old leader elected without a restart, so that it keeps whatever it remembers."""
        cluster = self.cluster
        while (leader := await cluster.leader(0)) != self.old_leader:
            (third,) = cluster.addresses(0).keys() - {leader, self.old_leader}
            await cluster.kill(third)
            await cluster.snapshot(0)  # this commits an entry that the third one lacks, so it cannot be elected
            await cluster.kill(leader)
            await cluster.start(third)
            await cluster.leader(0)
            await cluster.start(leader)


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    deadline = trio.current_time() + LIMIT_S
    while not await condition():
        assert trio.current_time() < deadline, f"{condition.__name__} is still false after {LIMIT_S} s"
        await trio.sleep(0.1)


# --- the checks -------------------------------------------------------------------------------------------------------


async def count_up(operator: Operator, key: bytes, stop: trio.Event) -> None:
    """Add to a key through one client, and read it through another, which may know an older configuration."""
    writer, reader = (operator.cluster.client(deadline_s=LIMIT_S) for _ in range(2))
    for number in count(1):
        is_last = stop.is_set()
        assert await writer.add(key, 1) == number, f"a write of {key!r} was lost or applied twice"
        operator.values[key] = b"%d" % number
        assert (await reader.get(key)).value == operator.values[key], f"a read of {key!r} was stale"
        if is_last:
            return
        with trio.move_on_after(min(0.002 * number**2, 0.8)):  # at first often enough to meet each step of a change
            await stop.wait()


async def keep_asking_old_leader(operator: Operator, stop: trio.Event) -> None:
    """A replaced leader may refuse to answer, but must not answer with what it once knew."""
    control = operator.cluster.controller_client(peer=operator.old_leader)
    while not stop.is_set():
        known = operator.newest_num
        with suppress(Unavailable):
            num = (await control.query(deadline_s=0.5)).num
            assert num >= known, f"{operator.old_leader} answers with configuration {num}, after {known} was in force"
            operator.newest_num = max(operator.newest_num, num)
            await trio.sleep(0.3)


async def check_history(operator: Operator) -> ShardConfig:
    """Check that each configuration is the work of one request, as its answer says. Return the last one."""
    current, before = await operator.control.query(), operator.first
    made = [(one.answer, one) for one in operator.requests if isinstance(one.answer, int)]
    made += [(one.cancelled_num, one) for one in operator.requests if one.cancelled_num not in (0, one.answer)]
    made.sort(key=lambda pair: pair[0])
    assert [num for num, _ in made] == list(range(before.num + 1, current.num + 1)), operator.requests
    for num, request in made:
        config, planned = await operator.control.query(num), getattr(before, request.call)(*request.arguments)
        if request.answer == num:
            assert config == planned, request
        else:  # it was cancelled: some shards may have moved, but not all
            stayed = [shard for shard, gid in enumerate(config.shards) if gid != planned.shards[shard]]
            assert stayed and config == planned.keeping(before, stayed), request
        before = config
    assert before == current
    return current


async def check_copies(operator: Operator, config: ShardConfig) -> None:
    """Check on the disks that each key is at its shard's owner, and nowhere else."""
    await operator.cluster.settle()
    for gid, peer in (1, SOURCE), (2, TARGET):
        stored = {key: value for key, (value, _) in (await operator.cluster.disk(peer)).state().values.items()}
        owned = {key: value for key, value in operator.values.items() if config.shards[config.shard_of(key)] == gid}
        assert stored == owned, f"group {gid} stores {sorted(stored)}, and owns {sorted(owned)}"


def key_in(shard: int, config: ShardConfig, prefix: bytes) -> bytes:
    keys = (b"%s-%d" % (prefix, number) for number in count())
    return next(key for key in keys if config.shard_of(key) == shard)


@asynccontextmanager
async def operate(world: SimWorld) -> AsyncIterator[Operator]:
    """Start a cluster with clients. After the block, end all faults, let the old leader lead again, and check."""
    cluster, stop = await start_cluster(world, replicas=1, shards=2), trio.Event()
    async with trio.open_nursery() as nursery:
        first = await cluster.controller_client().query()
        operator = Operator(cluster, nursery, first, await cluster.leader(0))
        for shard in 0, 1:
            nursery.start_soon(count_up, operator, key_in(shard, first, b"counter"), stop)
        nursery.start_soon(keep_asking_old_leader, operator, stop)
        await trio.sleep(0.1)  # so that no shard is empty

        yield operator

        await operator.wait_for_resume()
        cluster.heal()
        await until(operator.is_done)  # nobody has reminded the controllers of a change whose caller has gone
        if operator.interrupted_at is not None:
            for key in list(operator.values):  # now, because the next move could repair a shard that is not served
                await cluster.client(deadline_s=LIMIT_S).get(key)
            await operator.let_old_leader_lead()
            config = await operator.control.query()
            await operator.change("move", 1, min(config.groups.keys() - {config.shards[1]}, default=config.shards[1]))
        for request in operator.requests:
            await operator.send(request)
        await until(operator.is_done)
        config = await check_history(operator)
        stop.set()
    await check_copies(operator, config)


# --- the situations ---------------------------------------------------------------------------------------------------


# One situation is never sampled, so that even the default run kills and pauses the leader at each step of a change.
@pytest.mark.parametrize("call", [pytest.param("move", marks=sweep(most=None)), "leave", "join"])
def test_a_change_is_undone_before_the_old_leader_wakes(shardkv_sim: Simulation, call: str) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            leave, join = ("leave", [2]), ("join", {2: operator.first.groups[2]})
            pairs = {"move": (("move", 0, 2), ("move", 0, 1)), "leave": (leave, join), "join": (join, leave)}
            change, undo = pairs[call]
            if call == "join":
                await operator.change(*leave)
            operator.begin(*change)
            if await operator.is_interrupted():
                operator.cut_off_old_leader()
                await until(operator.is_answered)
                await operator.change(*undo)
                if call == "move":  # the old leader also misses a change of a shard that it has never touched
                    await operator.change("move", 1, 1)

    shardkv_sim(body)


def test_the_old_leader_wakes_during_the_next_change(shardkv_sim: Simulation) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            operator.begin("move", 0, 2)
            if await operator.is_interrupted():
                await operator.hold_up_next_change("move", 0, 1)

    shardkv_sim(body)


def test_requests_compete(shardkv_sim: Simulation) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            leaves = [operator.begin("leave", [2], may_be_refused=True) for _ in range(2)]
            operator.begin("move", 0, 2, may_be_refused=True)  # possible only before the leave
            await operator.is_interrupted()
        assert {type(one.answer) for one in leaves} == {int, str}, "the group must leave exactly once"

    shardkv_sim(body)


@pytest.mark.parametrize("away", [SOURCE, TARGET], ids=["source", "target"])
def test_a_group_goes_away_and_the_caller_gives_up(shardkv_sim: Simulation, away: str) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            request = operator.begin("move", 0, 2)
            if await operator.is_interrupted():
                request.caller.cancel()
                await operator.cluster.kill(away)
                await operator.wait_for_resume()
                await operator.let_old_leader_lead()
                if away == SOURCE:  # it may get the shard back before it has deleted its old copy
                    operator.begin("move", 0, 1)
                    await trio.sleep(0.5)
                await operator.cluster.start(away)

    shardkv_sim(body)


@pytest.mark.parametrize("away", [SOURCE, TARGET], ids=["source", "target"])
def test_a_leave_is_cancelled_at_any_step(shardkv_sim: Simulation, away: str) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            await operator.change("move", 1, 1)  # with two shards to move, a cancel may come between them
            request = operator.begin("leave", [1])
            if await operator.is_interrupted():
                operator.cluster.isolate(away)  # or the leave would end before the cancel. Clients still reach it.
                await operator.cancel(request)

    shardkv_sim(body)


@pytest.mark.parametrize("away", [SOURCE, TARGET], ids=["source", "target"])
def test_a_cancelled_move_is_asked_for_again(shardkv_sim: Simulation, away: str) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            cluster = operator.cluster
            async with cluster.pause_at(
                operator.old_leader, "move.freeze.done" if away == SOURCE else "move.install.begin"
            ):
                request = operator.begin("move", 0, 2)
            cluster.isolate(away)
            cluster.resume(operator.old_leader)

            async def cancel() -> None:
                await operator.cancel(request)
                await trio.sleep(1.5)
                cluster.heal()

            if await operator.is_interrupted(cancel):
                await until(operator.is_answered)
                if (await operator.control.query()).shards[0] == 1:
                    await operator.hold_up_next_change("move", 0, 2)

    shardkv_sim(body)


def test_a_large_shard_is_copied_while_it_is_served(shardkv_sim: Simulation) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            key = key_in(0, operator.first, b"large")
            operator.values[key] = bytes(1 << 20)
            await operator.cluster.client().put(key, operator.values[key])
            operator.begin("move", 0, 2)
            await operator.is_interrupted()

    shardkv_sim(body)
