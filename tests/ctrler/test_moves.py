"""Moving one shard between simulated groups, step by step."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from shardkv.client.group_caller import GroupCaller
from shardkv.config import ShardConfig
from shardkv.ctrler.config_store import Change
from shardkv.ctrler.moves import TURN_S, Move, Mover, ShardGroup, UnexpectedReply
from shardkv.machine.group_machine import GroupMachine
from shardkv.machine.pages import Page, page_of, shard_reply
from shardkv.machine.shards import ShardRecord, State
from shardkv.protocol import (
    EMPTY_SUMMARY,
    MAX_COPY_ROWS,
    Freeze,
    Install,
    InstallChunk,
    Put,
    decode_command,
    encode_command,
    pack_summary,
)
from shardkv.raftlog.types import LEVEL
from shardkv.tools.sim.cluster import SimCluster
from shardkv.tools.sim.group import SimGroup, SimPeer
from shardkv.tools.sim.world import SimWorld, simulate


class Alone:
    """No other controller, and nobody cancels."""

    async def check(self, group: ShardGroup) -> None:
        """Nothing has changed."""

    async def record_install(self, shard: int) -> None:
        """Noted."""

    async def target_is_silent(self, shard: int) -> None:
        """It goes on waiting."""


def change(num: int) -> Change:
    return Change(ShardConfig(num, (0,)))


def record_of(peer: SimPeer) -> ShardRecord:
    assert isinstance(peer.machine, GroupMachine)
    return peer.machine.record(peer.node.view, 0)


def test_a_copy_goes_on_beside_a_peer_of_the_source_that_never_heard_of_the_freeze() -> None:
    """The source's leader dies in the middle of the copy; the peer that is asked next has been cut off from the others since
    before the freeze. Any peer that has applied it gives the pages, also without a leader."""

    async def body(world: SimWorld) -> None:
        source, target = (SimGroup(world, gid, 3, lambda: GroupMachine(1), level=LEVEL) for gid in (1, 2))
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
        command = Mover._command

        async def then_dies(self: Mover, group: Any, step: str, sent: Any) -> Any:
            nonlocal copies
            copies += step == "copy"
            if copies == 4:
                cluster.group(2).crash()
            return await command(self, group, step, sent)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Mover, "_command", then_dies)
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
        gid = 1

        async def call(self, method: int, args: list[Any], **options: Any) -> list[Any]:
            return [0, None, *page]

    async def main() -> None:
        mover = Mover(change(2), Alone(), lambda step, shard: None, trio.current_time)
        with pytest.raises(UnexpectedReply, match="shard 0, read: group 1 replied in another format: not a page after"):
            await mover._read(Other(), 0, b"")  # type: ignore[arg-type]

    trio.run(main)


@pytest.mark.parametrize("field", ["z", [300], 1 << 40, None, bytes(1000)])
def test_a_position_or_summary_of_another_format_ends_the_move_with_one_line(field: Any) -> None:
    class Other:
        gid = 1

        async def command(self, data: bytes, **options: Any) -> list[Any]:
            return [0, field]

    async def main() -> None:
        mover = Mover(change(2), Alone(), lambda step, shard: None, trio.current_time)
        other: Any = Other()
        with pytest.raises(UnexpectedReply, match="shard 0, probe: group 1 replied in another format"):
            await mover._probe(other, 0)
        with pytest.raises(UnexpectedReply, match="shard 0, freeze: group 1 replied in another format"):
            await mover._freeze(other, 0, 2, ())

    trio.run(main)


class OnePage:
    """As a source, each of its shards is one page. As a target, it takes `seconds` for a page, and notes when each came."""

    addresses: tuple[str, ...] = ()

    def __init__(self, gid: int, page: Page, seconds: float) -> None:
        self.gid = gid
        self.wrong_servers: dict[str, str] = {}
        self.came: list[float] = []
        self._page, self._seconds = page, seconds
        self._summary = EMPTY_SUMMARY._replace(last=page.last)

    async def call(self, method: int, args: list[Any], **times: Any) -> list[Any]:
        return shard_reply(self._summary, self._page, b"")

    async def command(self, command: bytes, **times: Any) -> list[Any]:
        match decode_command(command):
            case Freeze():
                return [0, pack_summary(self._summary)]
            case InstallChunk(entries=b""):
                return [0, b""]
            case InstallChunk():
                self.came.append(trio.current_time())
                await trio.sleep(self._seconds)
                return [0, self._page.last]
        return [0]


@pytest.mark.parametrize(
    ("rows", "row_bytes", "seconds", "gap_s"),
    [(MAX_COPY_ROWS, 8, 0.01, 0.01), (1, 1 << 20, 0.01, 0.01), (1, 1 << 20, 4.0, TURN_S), (100, 1000, 0.01, 0.0)],
)
def test_full_pages_for_one_target_take_turns(rows: int, row_bytes: int, seconds: float, gap_s: float) -> None:
    page = page_of(((b"%05d" % n, bytes(row_bytes)) for n in range(rows)), 1 << 20)
    source, *targets = (OnePage(gid, page, seconds) for gid in (1, 2, 3))

    async def body() -> None:
        mover = Mover(change(2), Alone(), lambda step, shard: None, trio.current_time)
        async with trio.open_nursery() as nursery:
            for shard in range(6):
                nursery.start_soon(mover.move, Move(shard, source, targets[shard % 2]))

    trio.run(body, clock=MockClock(autojump_threshold=0))
    assert [target.came for target in targets] == [pytest.approx([0.0, gap_s, 2 * gap_s])] * 2
