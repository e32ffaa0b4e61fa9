"""Shards move while they are served, in simulated clusters."""

from contextlib import ExitStack
from io import BytesIO
from random import Random

import pytest
import trio
from click.testing import CliRunner

from shardkv.client.group_caller import GroupCaller
from shardkv.ctrler.copy_progress import MAX_FROZEN_BYTES_PER_GROUP, RENEW_CHANGE_TRACKING_INTERVAL_S
from shardkv.ctrler.freeze_limit import FrozenBytesLimit
from shardkv.ctrler.move_calls import MoveCalls
from shardkv.ctrler.shard_sizes import ShardSizes
from shardkv.errors import Refused
from shardkv.raftlog.limits import NodeLimits
from shardkv.tools.backup.file import Header
from shardkv.tools.backup.take import ClusterBackup
from shardkv.tools.cli import ctrl
from shardkv.tools.cli.change_progress import moving_shard_lines, progress_bar
from shardkv.tools.simulate.ledger import VALUE_CORRUPTED_IN_MOVES, Ledger, RecordingMachine
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.world import simulate
from shardkv.wire.protocol import LiveChunk
from tests.support.fake_peers import IDLE_CONTROLLERS_STATUS

pytestmark = pytest.mark.virtual


class Scene:
    """One shard at group 1. `before_page(number)` runs before each page that is copied while it is served."""

    def __init__(self, world, **options):
        self.world, self.steps, self.known, self.rng = world, [], {}, Random(1)
        self.ledger = Ledger(exactly_once=False, strict=True)
        options = {"controllers": 1, "replicas": 1, "shards": 1, "service": True, "page_bytes": 1000} | options
        self.cluster = SimCluster(world, machine_of=lambda *args: RecordingMachine(*args, self.ledger), **options)
        self.control, self.kv = self.cluster.controller_client(), self.cluster.client()
        self.restarts = 0

    async def write(self, keys):
        rows = {b"%04d" % key: VALUE_CORRUPTED_IN_MOVES + self.rng.randbytes(60) for key in keys}
        for key, version in (await self.kv.put_many(rows, check=True)).items():
            self.known[key] = rows[key], version

    async def move(self, before_page, keys=100):
        self.cluster.group(0).start()
        await self.control.init({1: self.cluster.start_group(1)._addresses})
        await self.control.join({2: self.cluster.start_group(2)._addresses})
        await self.write(range(keys))
        command = MoveCalls.command
        asked, wanted = trio.open_memory_channel(1)

        async def watched(calls, group, step, sent):
            self.steps.append(step)
            self.restarts += isinstance(sent, LiveChunk) and not sent.reached
            if step == "copy" and "freeze" not in self.steps:
                await asked.send(done := trio.Event())
                await done.wait()
            return await command(calls, group, step, sent)

        async def serve():  # not in the controller's task, which may be killed
            async for done in wanted:
                await before_page(self.steps.count("copy"))
                done.set()

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(MoveCalls, "command", watched)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(serve)
                try:
                    await self.control.move(0, 2, deadline_s=200)
                    self.refused = ""
                except Refused as error:
                    self.refused = str(error)
                nursery.cancel_scope.cancel()
        assert {key: (value, version) async for key, value, version in self.kv.scan()} == self.known
        self.fallbacks = (await self.control.status())["fallbacks"]

    @property
    def frozen_pages(self):
        return self.steps[self.steps.index("freeze") :].count("copy")


def moved(disturb=None, keys=100, **options):
    async def body(world):
        scene = Scene(world, **options)

        async def before_page(number):
            await scene.write([scene.rng.randrange(min(keys, 8 * number))])
            if disturb is not None:
                await disturb(scene, number)

        await scene.move(before_page, keys)
        return scene

    return simulate(body, limit_s=300)


@pytest.mark.medium
@pytest.mark.parametrize("keys", [40, 400])
def test_the_frozen_part_does_not_grow_with_the_shard(keys):
    scene = moved(keys=keys)
    assert scene.steps.count("copy") > keys // 10
    assert (scene.frozen_pages, scene.fallbacks, scene.refused) == (1, 0, "")


@pytest.mark.medium
def test_a_small_shard_and_an_older_level_are_frozen_first():
    assert moved(keys=3).steps == ["probe", "freeze", "copy", "install"]
    assert moved(level=6).steps[:3] == ["probe", "freeze", "copy"]


def test_a_peer_that_has_missed_the_writes_is_not_asked_for_the_size():
    async def body(world):
        scene = Scene(world, replicas=3)
        scene.cluster.group(0).start()
        group = scene.cluster.start_group(1)
        await scene.control.init({1: group._addresses})
        await trio.sleep(1)
        world.net.isolate(group.names[0], group._addresses)
        await scene.write(range(100))
        caller = GroupCaller(world.net.rpc(world._host("asker")), 1, group._addresses, rng=Random(1))
        assert (await ShardSizes(None).status_of(caller, 0)).rows == 100

    simulate(body)


def test_the_status_has_the_phase_and_the_bytes():
    seen = []

    async def look(scene, number):
        seen.append(await scene.control.status())

    moved(look)
    copied = [status["copies"][0][2] for status in seen]
    assert copied == sorted(copied) and 0 < copied[3] < 7900
    assert seen[0]["copies"] == [[0, "copying", 0, 7900]] and seen[-1]["copies"] == [[0, "catching up", 7900, 7900]]


def test_the_status_does_not_advise_to_forget_a_member(monkeypatch):
    found = IDLE_CONTROLLERS_STATUS | {"current": 3, "next": 3, "trouble": "", "left": {"1": 2, "2": 2}}
    monkeypatch.setattr(ctrl, "ask_controllers", lambda *args: (found, {1: ()}))
    said = CliRunner().invoke(ctrl.status).output
    assert "ctrl forget 2" in said and "ctrl forget 1" not in said


def test_the_commands_show_progress_with_and_without_copied_bytes():
    early = {"steps": [[3, "copy", 2, 0.1]], "copies": [], "moved": [0, 0]}
    later = early | {"copies": [[3, "copying", 2_000_000, 12_000_000]], "moved": [1, 8_000_000]}
    assert (moving_shard_lines(early), progress_bar(early)) == (["  shard 3: copy at group 2 for 0.1 s"], "")
    assert moving_shard_lines(later) == ["  shard 3: copying, 2.0 of 12.0 MB copied; copy at group 2 for 0.1 s"]
    assert progress_bar(later) == "[##########          ] 10.0 of 20.0 MB, shards: 1 copying, 1 moved"


@pytest.mark.medium
@pytest.mark.parametrize("gid", [0, 1, 2])
def test_the_copy_goes_on_where_it_was_after_a_leader_is_killed(gid):
    async def kill(scene, number):
        if number == 8:
            group = scene.cluster.group(gid)
            group.crash(await group.wait_leader())

    scene = moved(kill, controllers=3, replicas=3)
    assert (scene.restarts, scene.frozen_pages, scene.fallbacks) == (0, 1, 0) and scene.steps.count("copy") < 19


async def restart(scene, *peers):
    await trio.sleep(2)  # it stores its state, and will not apply the NOTE again
    scene.cluster.group(1).crash(*peers)
    scene.cluster.group(1).start()


@pytest.mark.medium
def test_a_rolling_restart_of_the_source_does_not_restart_the_copy():
    async def roll(scene, number):
        if number in (3, 9, 15):
            await restart(scene, number // 6)
            await trio.sleep(RENEW_CHANGE_TRACKING_INTERVAL_S)

    assert moved(roll, keys=200, replicas=3).restarts == 0


@pytest.mark.medium
def test_a_source_that_loses_its_notes_is_copied_again_and_the_third_time_frozen():
    async def once(scene, number):
        if number == 4:
            await restart(scene)

    async def always(scene, number):
        if number % 4 == 0:
            await restart(scene)

    scene = moved(once)
    assert (scene.restarts, scene.frozen_pages, scene.fallbacks) == (1, 1, 0)
    scene = moved(always)
    assert (scene.restarts, scene.fallbacks) == (3, 1) and scene.frozen_pages > 9


@pytest.mark.medium
def test_a_peer_that_installs_a_snapshot_drops_its_notes():
    async def lag(scene, number):
        if number == 3:
            group = scene.cluster.group(1)
            away = (await group.wait_leader() + 1) % 3
            peer = group.peers[away]
            assert peer.machine.notes.shards
            scene.world.net.isolate(group.names[away], group._addresses)
            for _ in range(10):
                await scene.write(range(8))
            scene.world.net.heal()
            await trio.sleep(2)
            assert not peer.machine.notes.shards

    moved(lag, replicas=3, limits=NodeLimits(log_bytes=1000, keep_bytes=0, behind_bytes=0))


@pytest.mark.medium
@pytest.mark.parametrize(
    "writes",
    [lambda page: range(30), lambda page: range(100 + 20 * page, 120 + 20 * page)],
    ids=["overwrite", "append"],
)
def test_a_move_ends_although_the_writers_are_faster(writes):
    scene = moved(lambda scene, number: scene.write(writes(number)))
    assert (scene.fallbacks, scene.refused) == (1, "")
    if writes(1)[0] == 0:
        assert scene.frozen_pages <= 5, "the rows that nobody writes were copied before"


@pytest.mark.medium
def test_a_move_ends_soon_although_its_patches_are_only_deletes_of_large_rows():
    async def put_and_delete(scene, number):
        for key in (b"!a", b"!b", b"!c"):
            await scene.kv.put(key, bytes(900))
            await scene.kv.delete(key)

    scene = moved(put_and_delete, keys=30)
    assert scene.fallbacks == 1 and scene.steps.count("copy") < 40


@pytest.mark.medium
def test_a_copy_that_waits_for_its_freeze_keeps_catching_up(monkeypatch):
    full = [True]
    monkeypatch.setattr(FrozenBytesLimit, "has_room", lambda *args: not full)

    async def make_room(scene, number):
        if number == 25:
            full.clear()

    scene = moved(make_room, keys=30)
    assert (scene.restarts, scene.fallbacks, scene.frozen_pages) == (0, 0, 1) and scene.steps.count("note") > 10


@pytest.mark.medium
def test_a_copy_that_a_frozen_shard_slows_down_does_not_fall_back(monkeypatch):
    limit, frozen = FrozenBytesLimit(), ExitStack()
    monkeypatch.setattr("shardkv.ctrler.copier.FrozenBytesLimit", lambda: limit)

    async def hold_up(scene, number):
        if number == 1:
            frozen.enter_context(limit.reserve((1, 2), MAX_FROZEN_BYTES_PER_GROUP))
        if number < 20:
            await scene.write(range(20))
        else:
            frozen.close()

    scene = moved(hold_up, keys=30)
    assert (scene.fallbacks, scene.frozen_pages) == (0, 1)


def test_a_backup_does_not_wait_for_a_live_copy():
    stream = BytesIO()

    async def back_up(scene, number):
        if number == 3:
            await ClusterBackup(scene.kv._router, lambda: 0).write(stream, Header(b"id", 1, 1, 0))

    assert moved(back_up).fallbacks == 0 and stream.getvalue().count(VALUE_CORRUPTED_IN_MOVES) == 100


@pytest.mark.medium
def test_a_damaged_live_copy_is_not_served():
    async def damage(scene, number):
        scene.ledger.wrong_pages = number in (3, 4)

    scene = moved(damage)
    assert (scene.steps.count("install"), scene.fallbacks) == (2, 1)


@pytest.mark.medium
@pytest.mark.parametrize("by", ["an operator", "a dead target"])
def test_a_cancel_before_the_freeze_leaves_no_trace_at_the_source(by):
    async def body(world):
        scene = Scene(world)

        async def cancel(number):
            if number == 3:
                await scene.control.cancel() if by == "an operator" else scene.cluster.group(2).crash()

        await scene.move(cancel)
        assert "cancelled" in scene.refused and "freeze" not in scene.steps
        assert await scene.kv.put("new", b"") == 1
        assert not scene.cluster.group(1).peers[0].machine.notes.shards

    simulate(body, limit_s=300)
