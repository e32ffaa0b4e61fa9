"""The controllers' whole protocol, with their leader killed or paused at each of its steps.

Each test stages one situation, and `operate` makes the same checks after all of them. Several short tests cost much
less than one long one, because a sweep repeats the whole test for each point.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import count

import pytest
import trio

from shardkv import Refused, ShardConfig, Unavailable
from shardkv.testing import Cluster, Simulation, SimWorld, start_cluster

pytestmark = pytest.mark.sim_cluster_sweep(
    "server-0-*", points=["config.*", "move.*"], kinds=["kill", "pause"], most=16
)

SHARDS = 2
LIMIT_S = 90
AFTER_PAUSE_S = 6
"""A pause of the sweep lasts 5 s."""


@dataclass
class Request:
    """A join, leave or move. Its `answer` is the number of its configuration, or the text of its refusal."""

    id: bytes
    call: str
    arguments: tuple
    answer: int | str | None = None
    cancelled_as: int | None = None

    def applied_to(self, config: ShardConfig) -> ShardConfig:
        return getattr(config, self.call)(*self.arguments)


class Operator:
    """Asks for changes, and remembers the answers."""

    def __init__(self, cluster: Cluster, first: ShardConfig) -> None:
        self.cluster = cluster
        self.control = cluster.controller_client()
        self.first = first
        self.requests: list[Request] = []

    def prepare(self, call: str, *arguments: object) -> Request:
        self.requests.append(Request(self.control.request_id(), call, arguments))
        return self.requests[-1]

    async def send(self, request: Request) -> None:
        """Send the request, perhaps not for the first time. It must always get the same answer."""
        call = getattr(self.cluster.controller_client(), request.call)
        try:
            answer = await call(*request.arguments, request=request.id, deadline_s=LIMIT_S)
        except Refused as refusal:
            answer = str(refusal)
        assert request.answer in (None, answer), f"{request} is now answered with {answer!r}"
        request.answer = answer

    async def change(self, call: str, *arguments: object) -> None:
        await self.send(request := self.prepare(call, *arguments))
        assert isinstance(request.answer, int), request

    async def check_history(self) -> None:
        """Each configuration is the work of one request, and each acknowledged request has made its configuration."""
        current = await self.control.query()
        made = [(one.cancelled_as or one.answer, one) for one in self.requests]
        made = sorted((pair for pair in made if isinstance(pair[0], int)), key=lambda pair: pair[0])
        assert [num for num, _ in made] == list(range(self.first.num + 1, current.num + 1)), self.requests
        before = self.first
        for num, request in made:
            config, planned = await self.control.query(num), request.applied_to(before)
            if isinstance(request.answer, int):
                assert config == planned, request
            else:  # it was cancelled, and each shard has moved or stayed
                assert all(now in both for now, *both in zip(config.shards, before.shards, planned.shards, strict=True))
            before = config
        assert before == current


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    with trio.fail_after(LIMIT_S):
        while not await condition():
            await trio.sleep(0.25)


async def count_up(cluster: Cluster, counts: dict[bytes, int], key: bytes, stop: trio.Event) -> None:
    """Add to a key through one client, and read it through another, which may know an older configuration."""
    writer, reader = cluster.client(deadline_s=LIMIT_S), cluster.client(deadline_s=LIMIT_S)
    while True:
        is_last = stop.is_set()
        counts[key] += 1
        assert await writer.add(key, 1) == counts[key], f"a write of {key} was lost or applied twice"
        assert int((await reader.get(key)).value) == counts[key], f"a read of {key} was stale"
        if is_last:
            return
        with trio.move_on_after(0.3):
            await stop.wait()


async def make_leader(cluster: Cluster, peer: str) -> None:
    """Let a controller lead again without a restart, so that it keeps whatever it remembers."""
    while (leader := await cluster.leader(0)) != peer:
        (third,) = cluster.addresses(0).keys() - {leader, peer}
        cluster.isolate(third)
        await cluster.snapshot(0)  # this commits an entry that the third one lacks, so that it cannot be elected
        await cluster.kill(leader)
        cluster.heal()
        await cluster.leader(0)
        await cluster.start(leader)


@asynccontextmanager
async def operate(world: SimWorld) -> AsyncIterator[Operator]:
    """Start a cluster in which group 1 has shard 0 and group 2 has shard 1. Count in both shards during the block."""
    cluster = await start_cluster(world, replicas=1, shards=SHARDS)
    operator = Operator(cluster, await cluster.controller_client().query())
    keys = (b"key-%d" % number for number in count())
    counts = {next(key for key in keys if operator.first.shard_of(key) == shard): 0 for shard in range(SHARDS)}
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        for key in counts:
            nursery.start_soon(count_up, cluster, counts, key, stop)
        await trio.sleep(0.2)
        cluster.sweep_from_here()
        yield operator

        async def is_cleaned_up() -> bool:
            status = await operator.control.status()
            return status["cleaned"] == status["next"] and not status["left"]

        await until(is_cleaned_up)
        await trio.sleep(AFTER_PAUSE_S)
        await cluster.settle()
        config = await operator.control.query()
        for peer in cluster.addresses(0):  # an old leader may refuse, but must not answer with what it once knew
            with suppress(Unavailable):
                assert await cluster.controller_client(peer=peer).query(deadline_s=0.2) == config
        for request in operator.requests:
            await operator.send(request)
        await operator.check_history()
        stop.set()

    await cluster.settle()
    disks = await cluster.disks()
    for gid in (1, 2):
        stored = {key: int(value) for key, (value, _) in disks.peers[f"server-{gid}-0"].state().values.items()}
        owned = {key: value for key, value in counts.items() if config.shards[config.shard_of(key)] == gid}
        assert stored == owned, f"group {gid} stores {stored}, but owns {owned}"


def test_a_shard_moves_and_comes_back(shardkv_sim: Simulation) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            await operator.change("move", 0, 2)
            await operator.change("move", 0, 1)

    shardkv_sim(body)


def test_a_group_leaves_and_joins_again(shardkv_sim: Simulation) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            await operator.change("leave", [2])
            await operator.change("join", {2: operator.first.groups[2]})

    shardkv_sim(body)


def test_requests_compete(shardkv_sim: Simulation) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            leaves = [operator.prepare("leave", [2]) for _ in range(2)]
            move = operator.prepare("move", 1, 1)
            async with trio.open_nursery() as nursery:
                for request in (*leaves, move):
                    nursery.start_soon(operator.send, request)
            assert isinstance(move.answer, int)
            assert {type(one.answer) for one in leaves} == {int, str}, "a group can leave only once"

    shardkv_sim(body)


@pytest.mark.parametrize("away", ["server-1-0", "server-2-0"], ids=["source", "target"])
def test_a_move_is_cancelled_and_asked_for_again(shardkv_sim: Simulation, away: str) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            cluster, request = operator.cluster, operator.prepare("move", 0, 2)

            async def has_begun() -> bool:
                return (await operator.control.status())["next"] > operator.first.num

            await cluster.kill(away)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(operator.send, request)
                await until(has_begun)
                request.cancelled_as = await operator.control.cancel(request.id)
                await cluster.start(away)
            await operator.change("move", 0, 2)

    shardkv_sim(body)


def test_a_group_is_away_during_its_cleanup_and_gets_the_shard_back(shardkv_sim: Simulation) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            cluster = operator.cluster

            async with trio.open_nursery() as nursery:
                nursery.start_soon(operator.change, "move", 0, 2)
                with trio.fail_after(LIMIT_S):
                    while (await operator.control.query(deadline_s=LIMIT_S)).num == operator.first.num:
                        pass
                await cluster.kill("server-1-0")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(operator.change, "move", 0, 1)
                await trio.sleep(1)
                await cluster.start("server-1-0")

    shardkv_sim(body)


def test_an_old_leader_leads_again(shardkv_sim: Simulation) -> None:
    async def body(world: SimWorld) -> None:
        async with operate(world) as operator:
            old = await operator.cluster.leader(0)
            await operator.change("move", 0, 2)
            await operator.change("move", 1, 1)
            await trio.sleep(AFTER_PAUSE_S)
            await make_leader(operator.cluster, old)
            await operator.change("move", 0, 1)

    shardkv_sim(body)
