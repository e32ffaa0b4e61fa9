"""Moves and backups rest while a peer is busy with clients, and only then. All times are virtual."""

from io import BytesIO

import pytest
import trio

from shardkv.client.throttle import MIN_THROTTLED_PAGE_BYTES, PAUSE_MAX_S, Throttle
from shardkv.config import shard_of
from shardkv.tools.backup.file import Header
from shardkv.tools.backup.take import ClusterBackup
from shardkv.tools.testkit.sim_cluster.cluster import start_cluster
from shardkv.tools.testkit.sim_cluster.world import simulate

pytestmark = pytest.mark.virtual

KEYS = {shard: [key for n in range(200) if shard_of(key := b"k%d" % n, 3) == shard][:40] for shard in range(3)}


async def test_pages_that_travel_together_rest_together(autojump_clock):
    rest, begins = Throttle(), []

    async def send(seconds):
        for _ in range(2):
            await rest.wait()
            begins.append(began := trio.current_time())
            await trio.sleep(seconds)
            rest.after(MIN_THROTTLED_PAGE_BYTES, began)

    async with trio.open_nursery() as nursery:
        for seconds in (0.5, 0.75):
            nursery.start_soon(send, seconds)
    assert begins == [0, 0, 1.5, 1.5]


@pytest.mark.parametrize(
    ("size", "took_s", "rest_s"), [(MIN_THROTTLED_PAGE_BYTES - 1, 1, 0), (MIN_THROTTLED_PAGE_BYTES, 60, PAUSE_MAX_S)]
)
async def test_a_short_page_needs_no_rest_and_a_stalled_one_no_long_rest(autojump_clock, size, took_s, rest_s):
    rest = Throttle()
    rest.after(size, -took_s)
    assert rest.end() == rest_s
    await rest.wait()
    assert trio.current_time() == rest_s


async def move(cluster):
    cluster._page_bytes = 2 * MIN_THROTTLED_PAGE_BYTES
    await cluster._controller().controller.move(0, 2)


async def move_frozen(cluster):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("shardkv.ctrler.copy_progress.fits_a_page", lambda *args: True)
        await move(cluster)


async def back_up(cluster):
    backup = ClusterBackup(cluster.client()._router, lambda: 0, page_bytes=2 * MIN_THROTTLED_PAGE_BYTES)
    await backup.write(BytesIO(), Header(b"id", 3, 1, 0))


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["put", "get"])
@pytest.mark.parametrize(
    ("step", "shard", "think_s", "rests"),
    [
        (move, 1, 0.01, True),
        (move, 2, 0.01, True),
        (move_frozen, 0, 0.01, False),
        (move_frozen, 1, 0.01, True),
        (move, 0, 0.01, True),
        (move, 1, 1, False),
        (back_up, 1, 0.01, True),
    ],
    ids=[
        "at the source",
        "at the target",
        "at the frozen shard",
        "beside it",
        "at the live shard",
        "few calls",
        "a backup",
    ],
)
def test_only_clients_that_are_served_make_a_transfer_rest(monkeypatch, operation, step, shard, think_s, rests):
    rested, after = [], Throttle.after
    monkeypatch.setattr(Throttle, "after", lambda *args: (rested.append(args[1]), after(*args)))

    async def body(world):
        cluster = await start_cluster(world, ctrl_peers=1, groups=2, replicas=1, shards=3)
        kv = cluster.client()
        for number, gid in enumerate((1, 1, 2)):
            await cluster.controller_client().move(number, gid)
        await kv.put_many(dict.fromkeys(KEYS[1] + KEYS[2], b"") | dict.fromkeys(KEYS[0], bytes(20_000)))

        async def client(key):
            while True:
                await (kv.put(key, b"") if operation == "put" else kv.get(key))
                await trio.sleep(think_s)

        async with trio.open_nursery() as nursery:
            for key in KEYS[shard][:16]:
                nursery.start_soon(client, key)
            await trio.sleep(0.3)
            await step(cluster)
            nursery.cancel_scope.cancel()

    simulate(body, seed=1)
    assert bool(rested) == rests


def test_the_rest_after_a_shard_is_no_part_of_the_next_shards_deadline():
    class SlowAndBusy(ClusterBackup):
        async def _fetch_page(self, *args):
            await trio.sleep(1.2)
            return (await super()._fetch_page(*args))._replace(busy=True)

    async def body(world):
        kv = (await start_cluster(world, ctrl_peers=1, groups=1, replicas=1, shards=2)).client()
        for key in {shard_of(key, 2): key for key in (b"k%d" % n for n in range(50))}.values():
            await kv.put(key, bytes(20_000))
        stream = BytesIO()
        await SlowAndBusy(kv._router, lambda: 0, deadline_s=2).write(stream, Header(b"id", 2, 1, 0))
        assert stream.tell() > 40_000

    simulate(body)
