"""Copies of more than one page, on fakes: what is sent, when it rests, and which shards are frozen together."""

from functools import partial

import pytest
import trio

from shardkv.client.throttle import MIN_THROTTLED_PAGE_BYTES
from shardkv.config import ShardConfig
from shardkv.ctrler.attempt import MAX_CONCURRENT_MOVES
from shardkv.ctrler.copy_progress import (
    MAX_FROZEN_BYTES_PER_GROUP,
    MAX_LIVE_COPY_RESTARTS,
    RENEW_CHANGE_TRACKING_INTERVAL_S,
)
from shardkv.ctrler.freeze_limit import MAX_YIELD_TO_FROZEN_S, FrozenBytesLimit
from shardkv.ctrler.move_calls import SILENT_TARGET_TIMEOUT_S
from shardkv.raftlog.features import LIVE_MOVES
from shardkv.raftlog.window import INITIAL_PAGE_WINDOW_BYTES
from shardkv.wire.codes import Code, error
from shardkv.wire.protocol import DeleteShard, Freeze, Install, InstallChunk, LiveChunk, Method, Note, SetStep, Transact
from shardkv.wire.shard_copy import EMPTY_SUMMARY
from tests.ctrler.fakes import at, on_fakes

pytestmark = pytest.mark.virtual

ROW = 900


async def with_pages(rig, pages, *, live=True, row=ROW, **options):
    """Shard 0 of group 1 has so many rows, and a page takes one."""
    rig.solo.level = LIVE_MOVES if live else LIVE_MOVES - 1
    controller = await rig.cluster(1, 2, page_bytes=row + 100, **options)
    rig[1].fill(0, pages, row)
    rig[2].asked.clear()
    return controller


def pages_at(group):
    return [one for one in group.asked if type(one) in (InstallChunk, LiveChunk) and one.entries]


def slowly(group, call, times, seconds):
    group.before(call, *[partial(trio.sleep, seconds)] * times)


@pytest.mark.parametrize("live", [False, True])
@on_fakes
async def test_each_page_is_sent_once_and_the_status_counts_its_bytes(rig, live):
    controller = await with_pages(rig, 4, live=live)
    rig[1].before(Method.READ_LIVE if live else Method.READ_SHARD, None, None, partial(trio.sleep, 0.95))
    move = await rig.begin(controller.move, 0, 2)
    status = await controller.status()
    assert (status.copies[0].phase, status.copies[0].copied // ROW) == ("copying" if live else "frozen", 2)
    assert [(one.step, one.gid) for one in status.steps] == [("read", 1)]
    assert (await move.end(), rig[2].rows(0), len(pages_at(rig[2])), len(rig[2].got(Install))) == (2, 4, 4, 1)


@pytest.mark.parametrize("live", [False, True])
@on_fakes
async def test_a_copy_goes_on_where_the_target_is_and_not_with_the_page_that_was_read_ahead(rig, live):
    controller = await with_pages(rig, 4, live=live)

    def drop_the_copy():
        again = LiveChunk(0, 2, rig[2].asked[-1].after, b"", b"", b"", rig.solo.level)
        rig[2].box.do(again if live else Install(0, 2, EMPTY_SUMMARY, rig.solo.level))

    rig[2].before(LiveChunk if live else InstallChunk, None, None, drop_the_copy)
    assert await controller.move(0, 2) == 2
    assert (rig[2].rows(0), len(rig[2].got(Install)), rig.warnings) == (4, 1, [])


@pytest.mark.parametrize("live", [False, True])
@on_fakes
async def test_a_copy_ends_at_the_page_that_finds_the_shard_installed(rig, live):
    controller = await with_pages(rig, 4, live=live)
    other = rig.controller(cleans=False)

    async def overtake():
        await other.init_controller()
        rig[2].asked.clear()

    rig[2].before(LiveChunk if live else InstallChunk, None, overtake)
    assert await controller.move(0, 2) == 2
    assert (rig[2].asked, rig[2].rows(0)) == ([], 4)


@pytest.mark.parametrize("losses", [MAX_LIVE_COPY_RESTARTS - 1, MAX_LIVE_COPY_RESTARTS])
@on_fakes
async def test_a_source_that_loses_its_notes_too_often_is_copied_frozen(rig, losses):
    controller = await with_pages(rig, 2)
    rig[1].before(Method.READ_LIVE, *[None, error(Code.BEHIND, 0)] * losses)
    assert await controller.move(0, 2) == 2
    assert (rig[2].rows(0), len(rig.warnings)) == (2, losses == MAX_LIVE_COPY_RESTARTS)


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("busy", [None, 1, 2])
@on_fakes
async def test_a_copy_rests_as_long_as_its_last_page_took_only_if_one_of_its_groups_is_busy(rig, busy, live):
    controller = await with_pages(rig, 3, live=live, row=MIN_THROTTLED_PAGE_BYTES)
    if busy:
        rig[busy].busy = True
    rig[2].before(InstallChunk, None)
    slowly(rig[2], LiveChunk if live else InstallChunk, 3, 0.5)
    began = trio.current_time()
    await controller.move(0, 2)
    assert trio.current_time() - began == pytest.approx(2.5 if busy else 1.5, abs=0.1)


@on_fakes
async def test_pages_grow_on_a_fast_link(rig):
    controller = await rig.cluster(1, 2)
    rig[1].fill(0, 10, INITIAL_PAGE_WINDOW_BYTES // 3)
    await controller.move(0, 2)
    sizes = [len(one.entries) for one in pages_at(rig[2])]
    assert sizes[0] <= INITIAL_PAGE_WINDOW_BYTES < max(sizes)


@on_fakes
async def test_the_time_that_a_shard_is_frozen_counts_for_its_keys(rig):
    controller = await rig.cluster(1, 2)
    (key,) = rig[1].fill(0)
    rig[1].box.do(Transact((), (SetStep(key, b"v", 10_000),)))
    slowly(rig[1], Method.READ_SHARD, 1, 4)
    await controller.move(0, 2)
    assert rig[2].box.read(Method.TTL, key)[1] == pytest.approx(6000, abs=50)


@on_fakes
async def test_a_controller_stops_when_a_source_has_deleted_what_another_one_has_moved(rig):
    controller = await with_pages(rig, 1)
    rig[1].before(Freeze, rig.controller().init_controller)
    assert await controller.move(0, 2) == 2
    assert (len(rig[1].got(DeleteShard)), (await controller.status()).trouble) == (1, "")


# --- the limit of frozen bytes ---------------------------------------------------------------------------------------


async def test_a_group_has_room_up_to_the_limit_and_for_any_one_shard(autojump_clock):
    limit = FrozenBytesLimit()
    assert limit.has_room([1, 2], 2 * MAX_FROZEN_BYTES_PER_GROUP)
    with limit.reserve([1, 2], 1):
        assert limit.has_room([2, 3], MAX_FROZEN_BYTES_PER_GROUP - 1) and not limit.has_room(
            [2, 3], MAX_FROZEN_BYTES_PER_GROUP
        )
        assert await limit.yield_to_frozen_shards([3, 4]) and trio.current_time() == 0
        assert not await limit.yield_to_frozen_shards([2, 3]) and trio.current_time() == MAX_YIELD_TO_FROZEN_S
    assert limit.has_room([1, 2], 2 * MAX_FROZEN_BYTES_PER_GROUP)


@pytest.fixture
def one_at_a_time(monkeypatch):
    monkeypatch.setattr("shardkv.ctrler.freeze_limit.MAX_FROZEN_BYTES_PER_GROUP", ROW)


@pytest.mark.usefixtures("one_at_a_time")
@on_fakes
async def test_a_shard_that_waited_for_room_is_not_frozen_if_its_target_has_died_meanwhile(rig):
    controller = await with_pages(rig, 1)
    rig[1].fill(2, 1, ROW)
    slowly(rig[2], Install, 1, 1)
    rig[2].after(Install, partial(setattr, rig[2], "down", True))
    leave = await rig.begin(controller.leave, [1])
    assert [one.step for one in (await controller.status()).steps] == ["install"]
    await trio.sleep(1.5 * SILENT_TARGET_TIMEOUT_S)
    assert len(rig[1].shards()) == len(rig[1].shards("frozen")) == 1
    rig[2].down = False
    assert await leave.end() == 2


@pytest.mark.usefixtures("one_at_a_time")
@on_fakes
async def test_a_live_copy_gives_way_to_a_frozen_shard_and_keeps_catching_up_until_there_is_room(rig):
    controller = await with_pages(rig, 2)
    rig[1].fill(2, 1, ROW)
    slowly(rig[2], Install, 1, 3 * MAX_YIELD_TO_FROZEN_S + RENEW_CHANGE_TRACKING_INTERVAL_S + 1.5)
    leave = await rig.begin(controller.leave, [1], wait_s=MAX_YIELD_TO_FROZEN_S / 2)
    assert (rig[2].got(LiveChunk), [one.shard for one in (await controller.status()).steps]) == ([], [2])
    await trio.sleep(2 * MAX_YIELD_TO_FROZEN_S + RENEW_CHANGE_TRACKING_INTERVAL_S)
    assert (rig[1].shards(), rig[2].rows(0), len(rig[1].got(Note))) == ([0], 2, 2)
    assert (await leave.end(), rig.warnings) == (2, [])


@pytest.mark.usefixtures("one_at_a_time")
@on_fakes
async def test_shards_that_another_controller_has_frozen_wait_for_no_room(rig):
    controller = await with_pages(rig, 1)
    rig[1].fill(2, 1, ROW)
    await rig.post((await rig.config()).leave([1]))
    for shard in (0, 2):
        rig[1].box.do(Freeze(shard, 2, 2, ("at-2",), rig.solo.level))
    slowly(rig[2], Install, 2, 1)
    await (await rig.begin(controller.init_controller)).end(0.5)
    assert await rig.owners() == (2, 2, 2, 2)


@on_fakes
async def test_of_more_shards_than_move_at_once_a_frozen_one_is_among_the_first(rig):
    rig.shards = MAX_CONCURRENT_MOVES + 1
    controller = await rig.cluster(1)
    await controller.directory.store_join_addresses(2, at(2)[2])
    await rig.post(ShardConfig(2, (2,) * rig.shards, {2: ("server-2-0",)}))
    rig[1].box.do(Freeze(MAX_CONCURRENT_MOVES, 2, 2, ("at-2",)))
    slowly(rig[2], InstallChunk, MAX_CONCURRENT_MOVES, 1)
    await rig.begin(controller.init_controller)
    assert {one.shard for one in rig[2].got(InstallChunk)} == {*range(MAX_CONCURRENT_MOVES - 1), MAX_CONCURRENT_MOVES}


@on_fakes
async def test_the_writes_of_the_last_moment_are_sent_after_the_freeze_without_a_rest(rig):
    controller = await with_pages(rig, 3, row=MIN_THROTTLED_PAGE_BYTES)
    rig[1].before(Freeze, lambda: rig[1].fill(0, 4, MIN_THROTTLED_PAGE_BYTES) and setattr(rig[2], "busy", True))
    rig[1].after(Freeze, lambda: slowly(rig[2], LiveChunk, 2, 0.5))
    began = trio.current_time()
    assert await controller.move(0, 2) == 2
    assert (rig[2].rows(0), rig.warnings, trio.current_time() - began) == (4, [], pytest.approx(1, abs=0.1))
