"""Moving one shard between simulated groups, step by step."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from shardkv.client.group_caller import GroupCaller
from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import Change
from shardkv.ctrler.groups import ShardGroup
from shardkv.ctrler.move_calls import MoveCalls
from shardkv.ctrler.move_types import Move, UnexpectedReply
from shardkv.ctrler.moves import Mover
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.shards import ShardRecord, State
from shardkv.raftlog.types import HIGHEST_LEVEL
from shardkv.raftlog.window import Window
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.group import SimGroup, SimPeer
from shardkv.tools.testkit.sim_cluster.world import SimWorld, simulate
from shardkv.wire.protocol import Install, Put, encode_command
from shardkv.wire.shard_copy import EMPTY_SUMMARY

pytestmark = pytest.mark.virtual


class Alone:
    """No other controller, and nobody cancels."""

    async def check(self, group: ShardGroup) -> None:
        """Nothing has changed."""

    async def record_install(self, shard: int) -> None:
        """Noted."""

    async def target_is_silent(self, shard: int, why: str) -> None:
        """It goes on waiting."""


def change(num: int) -> Change:
    return Change(ShardConfig(num, (0,)))


def calls_to(group: Any) -> MoveCalls:
    return MoveCalls(
        Move(0, group, group),
        bool,
        num=2,
        level=HIGHEST_LEVEL,
        stored=Alone(),
        report_step=lambda *step: None,
        now=trio.current_time,
    )


def record_of(peer: SimPeer) -> ShardRecord:
    assert isinstance(peer.machine, GroupMachine)
    return peer.machine.record(peer.node.view, 0)


@pytest.mark.medium
def test_a_copy_goes_on_beside_a_peer_of_the_source_that_never_heard_of_the_freeze() -> None:
    """The source's leader dies in the middle of the copy; the peer that is asked next has been cut off from the others
    since before the freeze. Any peer that has applied it gives the pages, also without a leader."""

    async def body(world: SimWorld) -> None:
        source, target = (SimGroup(world, gid, 3, lambda: GroupMachine(1), level=HIGHEST_LEVEL) for gid in (1, 2))
        source.start()
        target.start()
        leader = await source.wait_leader()
        await target.wait_leader()
        rpc = world.net.rpc(world._host("controller"))
        give, take = (GroupCaller(rpc, g._gid, g._addresses, rng=world.rng("clerk", g._gid)) for g in (source, target))
        commands = [Install(0, 1, EMPTY_SUMMARY), *(Put(b"%d" % n, bytes(100)) for n in range(200))]
        for command in commands:
            assert (await give.command(encode_command(command), deadline_s=10.0))[0] == 0
        cut_off = source.names[(leader + 1) % 3]
        world.net.isolate(cut_off, source._addresses)

        async def kill_when_it_copies() -> None:
            while record_of(source.peers[(leader + 2) % 3]).state is not State.FROZEN:
                await trio.sleep(0.001)
            assert record_of(target.peers[0]).state is State.STAGING
            source.crash(leader)

        mover = Mover(change(2), Alone(), lambda step, shard: None, world.now, page_bytes=1000)
        with trio.fail_after(20.0):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(kill_when_it_copies)
                nursery.start_soon(mover.move, Move(0, give, take))
        record = record_of(target.peers[await target.wait_leader()])
        assert record.state is State.SERVING and record.rows == 200

    simulate(body, limit_s=60.0)


@pytest.mark.medium
@pytest.mark.mostly_slow
@pytest.mark.parametrize("seed", range(1, 5))
def test_while_the_target_is_dead_it_is_the_target_that_is_waited_for(seed: int) -> None:
    """Though the next page is read meanwhile, at a source that is well."""

    async def body(world: SimWorld) -> None:
        cluster = SimCluster(world, shards=1, page_bytes=2000)
        controller = cluster._controller().controller
        await cluster._set_up(controller)
        client = cluster.client()
        for number in range(40):
            await client.put(b"k%d" % number, bytes(500))
        cluster.start_group(2)
        await cluster.group(2).wait_leader()
        await controller.join({2: cluster._servers(2)})
        copies = 0
        command = MoveCalls.command

        async def then_dies(self: MoveCalls, group: Any, step: str, sent: Any) -> Any:
            nonlocal copies
            copies += step == "copy"
            if copies == 4:
                cluster.group(2).crash()
            return await command(self, group, step, sent)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(MoveCalls, "command", then_dies)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(controller.move, 0, 2)
                await trio.sleep(15.0)
                (step,) = (await controller.status()).steps
                assert (step.step, step.gid) == ("copy", 2)
                nursery.cancel_scope.cancel()

    simulate(body, limit_s=60.0, seed=seed)


@pytest.mark.parametrize("page", [[b"", "z", False], [7, b"z", False], [b"", b"z", 1], [b"", b"", True]])
def test_a_page_of_another_format_ends_the_move_with_one_line(page: list[Any]) -> None:
    class Other:
        gid, addresses = 1, ()

        async def call(self, method: int, args: list[Any], **options: Any) -> list[Any]:
            return [0, None, *page]

    async def main() -> None:
        with pytest.raises(UnexpectedReply, match="shard 0, read: group 1 replied in another format: not a page after"):
            await calls_to(Other()).read_frozen(b"", Window(1000, 1000))

    trio.run(main)


@pytest.mark.parametrize("field", ["z", [300], 1 << 40, None, bytes(1000)])
def test_a_position_or_summary_of_another_format_ends_the_move_with_one_line(field: Any) -> None:
    class Other:
        gid, addresses = 1, ()

        async def command(self, data: bytes, **options: Any) -> list[Any]:
            return [0, field]

    async def main() -> None:
        other: Any = Other()
        with pytest.raises(UnexpectedReply, match="shard 0, probe: group 1 replied in another format"):
            await calls_to(other).probe()
        with pytest.raises(UnexpectedReply, match="shard 0, freeze: group 1 replied in another format"):
            await calls_to(other).freeze()

    trio.run(main)


@pytest.mark.parametrize("probed_before", [False, True])
def test_a_first_shard_with_staged_rows_has_not_moved_until_their_copy_is_installed(probed_before: bool) -> None:
    async def body(world: SimWorld) -> None:
        groups = [SimGroup(world, gid, 1, lambda: GroupMachine(1), level=HIGHEST_LEVEL) for gid in (1, 2)]
        for group in groups:
            group.start()
        rpc = world.net.rpc(world._host("controller"))
        give, take = (GroupCaller(rpc, g._gid, g._addresses, rng=world.rng("clerk", g._gid)) for g in groups)
        for command in (Install(0, 1, EMPTY_SUMMARY), *(Put(b"%d" % n, bytes(100)) for n in range(50))):
            await give.command(encode_command(command), deadline_s=10.0)
        creator, copier = (Mover(change(2), Alone(), lambda *step: None, world.now, page_bytes=1000) for _ in range(2))
        if probed_before:
            await creator.probe(Move(0, None, take))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(copier.move, Move(0, give, take))
            await world._until(lambda: record_of(groups[1].peers[0]).rows > 0, 0.0005)
            nursery.cancel_scope.cancel()

        async def copy_again() -> None:
            await trio.sleep(5)
            await copier.move(Move(0, give, take))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(copy_again)
            assert await creator.move(Move(0, None, take))
            record = record_of(groups[1].peers[0])
            assert (record.state, record.rows) == (State.SERVING, 50)

    simulate(body, limit_s=60.0)
