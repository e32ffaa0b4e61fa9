"""What `inspect` tells of a start is what the disk held before it."""

from __future__ import annotations

import json
import shutil
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio

from shardkv import disks
from shardkv.ctrler.api import upgrade_cluster_level
from shardkv.ctrler.start_config import config_nums_after_replay
from shardkv.errors import KvError, Refused
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.disk import open_disk
from shardkv.raftlog.integrity import Scrub
from shardkv.raftlog.start_facts import START_FACTS_LINE_PREFIX
from shardkv.raftlog.types import FIRST_LEVEL, HIGHEST_LEVEL, LogId
from shardkv.store.stamp import Stamp
from shardkv.tools.demos.stories import STORY_NODE_LIMITS
from shardkv.tools.inspect.cluster.reader_client import peer_info
from shardkv.tools.testkit.harness.crash_points import crash_point_descriptions
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.crash_points import kill, watch_named_points
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.support.disks import FIRST, SECOND, put_current_config, put_next_config
from tests.tools.inspect.helpers import read_in_process, run
from tests.tools.inspect.peer_builder import CLUSTER, NOON_MS, PeerBuilder, command, journal_record, noop
from tests.tools.inspect.small_peer import damage_record

STEPS = [
    put_next_config(FIRST, 0),
    put_current_config(FIRST, 0),
    put_next_config(SECOND, 1),
    put_current_config(SECOND, 1),
]
LOG = [noop(2, 2, 0), *(command(3 + n, 2, one) for n, one in enumerate(STEPS))]


def start(directory: Path, gather=config_nums_after_replay) -> disks.Start:
    disk = open_disk(directory, Stamp("log", CLUSTER, 0, 0, 100), KvMachine(), NOON_MS + 999, config_after=gather)
    disk.log.close()
    disk.state.close()
    with read_in_process():
        return disks.open(directory).peers[directory.name].starts()[-1]


@pytest.mark.medium
def test_every_command_tells_a_start_and_older_ones_are_not_recorded(tmp_path: Path) -> None:
    journal = [
        journal_record(0, "start", 1),
        journal_record(0, START_FACTS_LINE_PREFIX + "[]", 1),
        journal_record(1, "snapshot installed", 1),
    ]
    found = start(directory := PeerBuilder(0, LOG, 5, gid=0, journal=journal).write(tmp_path))
    assert found.text == (
        "after a crash, its own disk has an empty state plus 5 entries to replay: configuration 1 with change 2 "
        "unfinished; 1 later entry waits for a leader"
    )
    with read_in_process():
        run(directory, "--html", tmp_path / "page.html")
        for text in (run("info", directory)[1], run("timeline", directory)[1], (tmp_path / "page.html").read_text()):
            assert found.text in text and START_FACTS_LINE_PREFIX not in text
        old = json.loads(run("info", directory, "--json")[1])["starts"][0]
    assert (old["clean"], old["snapshots_received"], found.snapshots_received) == (None, 1, 0)
    assert "not recorded" in old["text"]


def test_repairs_are_told(tmp_path: Path) -> None:
    directory = PeerBuilder(0, LOG, 5, gid=0, compact=LogId(2, 3)).write(tmp_path)
    shutil.rmtree(directory / "state")
    damage_record(directory, "log", "entries", (6).to_bytes(8, "big"))
    found = start(directory)
    assert (found.snapshot, found.replayed, found.last, found.configuration_num) == (None, 0, 5, None)
    assert [text.split(":")[0] for text in found.repaired] == ["state/ was emptied", "log/entries, record 6"]


def test_a_failure_to_gather_the_facts_stops_no_start(tmp_path: Path) -> None:
    found = start(PeerBuilder(0, LOG, 5, gid=0).write(tmp_path), lambda state, entries: 1 / 0)
    assert (found.replayed, found.configuration_num) == (5, None) and "not recorded (ZeroDivisionError" in found.text


class Crashes:
    """The first controller that reaches a point crashes there, unless the point is `spared`. Before each start, its
    disk is copied into `folder`."""

    def __init__(self, world, folder: Path, spared: set[str], **options) -> None:
        limits = replace(STORY_NODE_LIMITS, log_bytes=900, keep_bytes=0, behind_bytes=0, flush_bytes=900)
        self.cluster = SimCluster(world, replicas=1, shards=2, service=True, limits=limits, **options)
        self.group, self.ctrl = self.cluster.group(0), self.cluster.controller_client()
        self.folder, self.reached, self.held, self.spared = folder, set(), set(), spared

    def seen(self, peer: int, point: str) -> None:
        if point not in self.reached and point not in self.spared:
            self.reached.add(point)
            kill(self.group, peer, point)

    async def restart(self) -> None:
        for number in range(100):
            while not (down := sorted(self.group.names.keys() - self.group.peers.keys() - self.held)):
                await trio.sleep(0.1)
            for directory in write_directories([self.group], self.folder / f"{number:05}"):
                if directory.name != self.group.names[down[0]]:
                    shutil.rmtree(directory)
            self.group.start(down[0])
            await trio.sleep(0.1)
        raise AssertionError("a controller crashes again and again")

    async def until(self, point: str, action=trio.lowlevel.checkpoint) -> None:
        for _ in range(100):
            if point in self.reached:
                return
            with suppress(KvError):
                await action()
            await trio.sleep(1)
        raise AssertionError(f"no controller reaches {point}")

    async def play(self, story) -> set[str]:
        for gid in (0, 1, 2):
            self.cluster.group(gid).start()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.restart)
            with watch_named_points(self.group, self.seen):
                await story(self)
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        write_directories([self.group], self.folder / "end")
        return self.reached

    async def fill(self) -> None:
        await self.ctrl.init({1: self.cluster._servers(1)}, deadline_s=300.0)
        await self.cluster.client().put_many({f"key-{n}": bytes(200) for n in range(8)}, check=True)


async def moves_and_a_snapshot(it: Crashes) -> None:
    await it.fill()
    await it.ctrl.join({2: it.cluster._servers(2)}, deadline_s=300.0)
    await trio.sleep(10)
    it.held.add(0)  # so that it needs a snapshot
    it.group.crash(0)
    for gid in (1, 2, 1, 2):
        await it.ctrl.move(1, gid, deadline_s=300.0)
    await trio.sleep(35)
    it.held.clear()
    await it.until("start.redo.done")

    async def lag() -> None:
        await trio.sleep(5)
        it.held.add(0)
        it.group.crash(0)
        await it.cluster.snapshot(0)
        it.held.clear()
        await trio.sleep(5)

    await it.until("snapshot.reset.done", lag)


async def the_rare_steps(it: Crashes) -> None:
    """Forming, an upgrade, a cancelled change, a clean stop, and repairs."""
    world, names = it.cluster._world, it.group.names
    await it.fill()
    await it.until("upgrade.group.done", partial(upgrade_cluster_level, it.ctrl, HIGHEST_LEVEL))
    await upgrade_cluster_level(it.ctrl, HIGHEST_LEVEL)

    def cut_off(peer: int, point: str) -> None:
        if point == "config.next.done" and not installing.is_set():  # now its first shard raises its level
            world.net.heal()
        if point in ("upgrade.group.begin", "move.install.begin"):
            world.net.isolate("server-2-0", names.values())
        if point == "move.install.begin":
            installing.set()

    async def join() -> None:
        with pytest.raises(Refused):
            await it.ctrl.join({2: it.cluster._servers(2)}, request=request, deadline_s=300.0)

    request, installing = it.ctrl.request_id(), trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(join)
        with watch_named_points(it.group, cut_off):
            await installing.wait()
        await it.cluster.controller_client().cancel(request, deadline_s=300.0)
        world.net.heal()
    await it.until("move.withdraw.done")
    for _ in range(3):  # at each point of the stop
        await trio.sleep(2)
        with trio.move_on_after(1):
            await it.group.peers[0].node.stop()
    await trio.sleep(5)
    it.group.crash(0)
    log = world._disks[names[0], "log"]
    log.corrupt("entries", log.tables["entries"].keys[-1])
    await it.until("start.repair.done")
    await trio.sleep(5)

    async def scrub() -> None:
        with trio.move_on_after(0.5):
            await Scrub(it.group.peers[0].node, None, hurry=True).run()

    log.corrupt("journal", next(key for key, line in log.tables["journal"].records.items() if b"follow" in line))
    await it.until("rewrite.done", scrub)


@pytest.mark.slow
def test_after_a_crash_at_each_point_a_start_tells_what_the_disk_held(tmp_path: Path) -> None:
    reached, starts = set(), []
    rare = {"forming": True, "level": FIRST_LEVEL, "page_bytes": 400}
    for story, options in ((moves_and_a_snapshot, {}), (the_rare_steps, rare)):
        folder = tmp_path / story.__name__

        async def body(world, story=story, folder=folder, options=options, reached=reached) -> set[str]:
            return await Crashes(world, folder, reached, **options).play(story)

        reached |= simulate(body, seed=1, limit_s=2000.0)
        with read_in_process():
            before = {(one["name"], one["boot"] + 1): one for one in map(peer_info, sorted(folder.glob("0*/*")))}
            peers = disks.open(folder / "end").peers
            told = {(name, one.number): one for name, peer in peers.items() for one in peer.starts()[1:]}
        assert told.keys() == before.keys()
        starts += [(one, before[key]) for key, one in told.items()]
    for one, info in starts:
        disk, config = info["recovers"], info["config_committed"]
        assert (one.clean, one.snapshot, one.replayed) == (
            bool(info["stopped_cleanly"]),
            disk["snapshot"],
            disk["entries"],
        )
        assert one.last == disk["snapshot"] + disk["entries"] + disk["later"], one
        assert (one.configuration_num, one.unfinished_change) == (config["num"], config["next"]), one
        assert bool(one.repaired) == bool(info["intent"] or "log/entries" in str(info["records_wrong"])), one
    assert any(one.unfinished_change and one.replayed and one.snapshot for one, _ in starts)
    assert {one.clean for one, _ in starts} == {True, False}
    # These need a kvsrv, a client's write, a write without a name, or a disk that fills up.
    left = {"write", "reply", "job", "shrink", "snapshot.drop"}
    assert {point.rpartition(".")[0] or point for point in crash_point_descriptions().keys() - reached} == left
