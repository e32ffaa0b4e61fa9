"""What `inspect` tells of a start is what the disk held before it."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from shardkv import disks
from shardkv.ctrler.start_config import config_after
from shardkv.machine.kv_machine import KvMachine
from shardkv.peer.disk import open_disk
from shardkv.raftlog.start_facts import FACTS
from shardkv.raftlog.types import LogId
from shardkv.store.stamp import Stamp
from shardkv.tools.demos.stories import LIMITS
from shardkv.tools.harness.crash_points import points
from shardkv.tools.inspect.ask.reader import peer_info
from shardkv.tools.sim.cluster import SimCluster
from shardkv.tools.sim.directories import write_directories
from shardkv.tools.sim.points import kill, watching
from shardkv.tools.sim.world import simulate
from tests.support.disks import FIRST, SECOND, in_force, posted
from tests.tools.inspect.helpers import in_this_process, run
from tests.tools.inspect.made import CLUSTER, NOON_MS, Made, command, noop, note
from tests.tools.inspect.small_peer import damage_record

STEPS = [posted(FIRST, 0), in_force(FIRST, 0), posted(SECOND, 1), in_force(SECOND, 1)]
LOG = [noop(2, 2, 0), *(command(3 + n, 2, one) for n, one in enumerate(STEPS))]


def start(directory: Path, gather=config_after) -> disks.Start:
    disk = open_disk(directory, Stamp("log", CLUSTER, 0, 0, 100), KvMachine(), NOON_MS + 999, config_after=gather)
    disk.log.close()
    disk.state.close()
    with in_this_process():
        return disks.open(directory).peers[directory.name].starts()[-1]


def test_every_command_tells_a_start_and_older_ones_are_not_recorded(tmp_path: Path) -> None:
    journal = [note(0, "start", 1), note(0, FACTS + "[]", 1), note(1, "snapshot installed", 1)]
    found = start(directory := Made(0, LOG, 5, gid=0, journal=journal).write(tmp_path))
    assert found.text == (
        "after a crash, its own disk has an empty state plus 5 entries to replay: configuration 1 with change 2 "
        "unfinished; 1 later entry waits for a leader"
    )
    with in_this_process():
        run(directory, "--html", tmp_path / "page.html")
        for text in (run("info", directory)[1], run("timeline", directory)[1], (tmp_path / "page.html").read_text()):
            assert found.text in text and FACTS not in text
        old = json.loads(run("info", directory, "--json")[1])["starts"][0]
    assert (old["clean"], old["snapshots_received"], found.snapshots_received) == (None, 1, 0)
    assert "not recorded" in old["text"]


def test_repairs_are_told(tmp_path: Path) -> None:
    directory = Made(0, LOG, 5, gid=0, compact=LogId(2, 3)).write(tmp_path)
    shutil.rmtree(directory / "state")
    damage_record(directory, "log", "entries", (6).to_bytes(8, "big"))
    found = start(directory)
    assert (found.snapshot, found.replayed, found.last, found.configuration_num) == (None, 0, 5, None)
    assert [text.split(":")[0] for text in found.repaired] == ["state/ was emptied", "log/entries, record 6"]


def test_a_failure_to_gather_the_facts_stops_no_start(tmp_path: Path) -> None:
    found = start(Made(0, LOG, 5, gid=0).write(tmp_path), lambda state, entries: 1 / 0)
    assert (found.replayed, found.configuration_num) == (5, None) and "not recorded (ZeroDivisionError" in found.text


async def crash_at_each_point(world, folder: Path) -> set[str]:
    """The first controller that reaches a point crashes there. Before each start, the disks are copied into `folder`."""
    limits = replace(LIMITS, log_bytes=900, keep_bytes=0, behind_bytes=0, flush_bytes=900)
    cluster = SimCluster(world, replicas=1, shards=2, service=True, limits=limits)
    group, reached, held = cluster.group(0), set(), set()

    def seen(peer: int, point: str) -> None:
        if point not in reached:
            reached.add(point)
            kill(group, peer, point)

    async def restart() -> None:
        for number in range(10_000):
            await trio.sleep(0.1)
            if down := sorted(group.names.keys() - group.peers.keys() - held):
                for directory in write_directories([group], folder / f"{number:05}"):
                    if directory.name != group.names[down[0]]:
                        shutil.rmtree(directory)
                group.start(down[0])

    for gid in (0, 1, 2):
        cluster.group(gid).start()
    ctrl = cluster.controller_client()
    await ctrl.init({1: cluster._servers(1)}, deadline_s=30.0)
    await cluster.client().put_many({f"key-{n}": b"value" for n in range(8)}, check=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(restart)
        with watching(group, seen):
            await ctrl.join({2: cluster._servers(2)}, deadline_s=300.0)
            await trio.sleep(10)
            held.add(0)  # so that it needs a snapshot
            group.crash(0)
            for gid in (1, 2, 1, 2):
                await ctrl.move(1, gid, deadline_s=300.0)
            await trio.sleep(35)
            held.clear()
            with trio.fail_after(400):
                while "snapshot.reset.done" not in reached and "start.redo.done" not in reached:
                    await trio.sleep(1)
            await trio.sleep(60)
        nursery.cancel_scope.cancel()
    write_directories([group], folder / "end")
    return reached


@pytest.mark.slow
def test_after_a_crash_at_each_point_a_start_tells_what_the_disk_held(tmp_path: Path) -> None:
    reached = simulate(lambda world: crash_at_each_point(world, tmp_path), seed=1, limit_s=2000.0)
    with in_this_process():
        before = {(one["name"], one["boot"] + 1): one for one in map(peer_info, sorted(tmp_path.glob("0*/*")))}
        peers = disks.open(tmp_path / "end").peers
        told = {(name, one.number): one for name, peer in peers.items() for one in peer.starts()[1:]}
    assert told.keys() == before.keys()
    for key, one in told.items():
        disk, config = before[key]["recovers"], before[key]["config_committed"]
        assert (one.clean, one.snapshot, one.replayed) == (False, disk["snapshot"], disk["entries"]), key
        assert one.last == disk["snapshot"] + disk["entries"] + disk["later"], key
        assert (one.configuration_num, one.unfinished_change) == (config["num"], config["next"]), key
        assert bool(one.repaired) == bool(before[key]["intent"]), key
    assert any(one.unfinished_change and one.replayed and one.snapshot for one in told.values())
    steps = ("save", "flush", "compact", "config", "move.freeze", "move.install", "snapshot.flip", "start.redo")
    assert reached >= {point for point in points() if point.startswith(steps)}
