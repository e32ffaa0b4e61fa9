"""The kept past of a simulated peer, against the states that the peer really went through."""

from __future__ import annotations

import json
import os
import shutil
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import trio

from shardkv.peer import past_format
from shardkv.peer.past import MIN_FREE_DISK_BYTES, UndoLogWriter
from shardkv.store.segments import DiskFiles, MemoryFiles
from shardkv.tools.demos.stories import STORY_NODE_LIMITS
from shardkv.tools.inspect.disk.peer_directory import NothingToRead, open_peer
from shardkv.tools.inspect.disk.stored_state import StateView, scan_rows
from shardkv.tools.inspect.disk.undo_window import open_undo_window
from shardkv.tools.testkit.sim_cluster.cluster import SimCluster
from shardkv.tools.testkit.sim_cluster.directories import write_directories
from shardkv.tools.testkit.sim_cluster.world import simulate
from tests.tools.inspect.helpers import run

pytestmark = pytest.mark.virtual

SMALL = replace(STORY_NODE_LIMITS, log_bytes=1500, keep_bytes=300, behind_bytes=0, flush_bytes=1500)


def contents(machine, txn) -> tuple:
    return machine.state_hash(txn), list(scan_rows(StateView("", False, None, None, False, txn, machine), in_hex=True))


def play(
    folder: Path, budget: int = 1 << 20, files: MemoryFiles | None = None, many: int = 0
) -> tuple[Path, dict[int, tuple]]:
    """A peer with compactions, crashes, expiry, and a shard that leaves and returns. Also its states, by index."""
    states, rng = {}, Random(1)

    async def body(world) -> Path:
        world._past_bytes, world._pasts["server-1-0"] = budget, files or MemoryFiles()
        cluster = SimCluster(world, controllers=1, replicas=1, shards=2, service=True, limits=SMALL)
        for gid in (0, 1, 2):
            cluster.group(gid).start()
        await cluster.controller_client().init({gid: cluster._servers(gid) for gid in (1, 2)}, deadline_s=30.0)
        kv, group = cluster.client(), cluster.group(1)
        await cluster.controller_client().move(1, 1)
        for step in range(90):
            key = f"k{rng.randrange(20)}"
            if step % 5 == 4:
                await kv.delete(key, missing_ok=True)
            else:
                await kv.put(key, b"%d" % step * 20, ttl=rng.choice((None, None, 1, 999)))
            applier = group.peers[0].node.rsm
            states[applier.applied.index] = contents(applier.machine, applier.view)
            if step == 40 and many:
                await kv.put_many({f"x{n}": b"" for n in range(many)})
            if step in (40, 60):
                await cluster.controller_client().move(0, 2 if step == 40 else 1)
                await trio.sleep(5)
            if step % 13 == 12:
                group.crash()
                group.start()
        await trio.sleep(3)
        return write_directories([group], folder)[0]

    return simulate(body, seed=1, limit_s=400.0), states


def check(directory: Path, states: dict[int, tuple], every: int = 1) -> int:
    """Each state is right or refused. Returns where the window begins."""
    with open_peer(directory) as peer, open_undo_window(peer) as window:
        first, last = window.first.index, max(states)
        assert [entry.index for entry in window.entries(first + 1, last)] == list(range(first + 1, last + 1))
        for index in list(states)[::every]:
            if index < first:
                with pytest.raises(NothingToRead, match=f"as of {first}$"), window.replayer_at(index):
                    pass
            else:
                with window.replayer_at(index) as player:
                    assert contents(player.machine, player.view) == states[index]
        return first


@pytest.fixture(scope="module")
def whole(tmp_path_factory) -> tuple[Path, dict[int, tuple]]:
    return play(tmp_path_factory.mktemp("window"))


def test_each_state_comes_back_after_compactions_crashes_and_moves(whole):
    assert check(*whole) == 0


@pytest.mark.slow
def test_the_commands_reach_behind_the_compaction(whole):
    directory, states = whole
    info, index = json.loads(run("info", "--json", directory)[1]), list(states)[10]
    assert info["past"]["first"] == [0, 0] and info["first"][1] > index
    assert "read back to the beginning" in run("info", directory)[1]
    assert (
        json.loads(run("replay", "--json", "--to-index", index, directory)[1])["state_hash"] == states[index][0].hex()
    )
    for words in (("history", directory, "k4"), ("log", "--outcomes", directory)):
        code, out, _ = run(*words)
        assert code == 0 and "done" in out and "not known" not in out and "remembers" not in out


@pytest.mark.medium
def test_the_budget_is_used_and_not_exceeded(tmp_path):
    directory, states = play(tmp_path, 20_000)
    assert 16_000 < sum(DiskFiles(directory / "past").sizes().values()) <= 20_000
    assert 0 < check(directory, states) < max(states) - 20


@pytest.mark.medium
@pytest.mark.parametrize("budget", [0, 100])
def test_without_room_for_one_flush_nothing_is_kept(tmp_path, budget):
    files = MemoryFiles()
    files.append(1, b"from an earlier run")
    directory, states = play(tmp_path, budget, files)
    assert not files.files and check(directory, states) >= max(states)


@pytest.mark.slow
def test_damage_anywhere_only_shortens_the_window(whole, tmp_path):
    directory, rng, firsts = shutil.copytree(whole[0], tmp_path / "server-1-0"), Random(1), set()
    for path in sorted((directory / "past").iterdir()):
        good = path.read_bytes()
        at = rng.randrange(len(good))
        for bad in (b"", good[:at], good[:at] + bytes([good[at] ^ 4]) + good[at + 1 :], bytes(at) + good[at:]):
            path.write_bytes(bad)
            firsts.add(check(directory, whole[1], every=9))
        path.write_bytes(good)
    assert len(firsts) > 5


def test_a_last_frame_whose_length_is_too_large_counts_if_its_checksum_is_right():
    good = past_format.encode_frame(past_format.FrameKind.END, b"")
    assert list(past_format._parse_frames(good[:2] + b"\4" + good[3:])) == list(past_format._parse_frames(good)) != []


def test_corruption_is_told_from_a_write_in_progress():
    good, files = past_format.encode_frame(past_format.FrameKind.ROWS, b"some rows") * 3, MemoryFiles()
    files.files = {size: bytearray(good[:size]) for size in range(len(good) + 1)}
    assert not list(past_format.find_corrupt_file_numbers(files))
    places = [at for at in range(len(good)) if at % (len(good) // 3) not in range(2, 6)]  # not the lengths
    files.files = {at: bytearray(good[:at] + bytes([good[at] ^ 4]) + good[at + 1 :]) for at in places}
    assert list(past_format.find_corrupt_file_numbers(files)) == places


@pytest.mark.slow
def test_the_commands_mention_a_corrupt_past_and_keep_their_exit_codes(whole, tmp_path):
    directory = shutil.copytree(whole[0], tmp_path / "server-1-0")
    commands = [(directory,), ("verify", directory), ("history", directory, "k4")]
    assert not any("recent past" in run(*words)[1] for words in commands)
    listed = run("verify", directory, "--json")
    path = min((directory / "past").iterdir())
    path.write_bytes(path.read_bytes()[:-4] + b"junk")
    for words in commands:
        code, out, _ = run(*words)
        assert code == 0 and "the recent past has 1 corrupt file" in " ".join(out.split()), out
    code, out, err = run("verify", directory, "--json")
    assert (code, out) == listed[:2] and "the recent past has 1 corrupt file" in err and "recent past" not in listed[2]


@pytest.mark.slow
def test_a_missing_piece_is_noticed_although_it_only_removed_garbage(tmp_path, monkeypatch):
    """Without it, the shard that has left would come back with the right state hash, but without some rows."""
    directory, states = play(tmp_path, many=2400)
    assert check(directory, states, every=20) == 0
    pieces = past_format._parse_undo_records
    monkeypatch.setattr(
        past_format, "_parse_undo_records", lambda data: (p for p in pieces(data) if p.before.at != p.after.at)
    )
    assert check(directory, states, every=20) > 0


@pytest.mark.medium
def test_a_write_that_fails_ends_the_window_and_not_the_peer(tmp_path):
    class Failing(MemoryFiles):
        calls = 0

        def append(self, number: int, data: bytes) -> None:
            self.calls += 1
            super().append(number, data[:30] if self.calls == 9 else data)
            if self.calls == 9:
                raise OSError("Input/output error")

    directory, states = play(tmp_path, files=Failing())
    assert 0 < check(directory, states, every=5) < max(states) / 2


def test_the_past_gives_way_when_the_disk_is_short_of_space(tmp_path, monkeypatch):
    files = DiskFiles(tmp_path / "past")
    for number in (1, 2, 3):
        files.append(number, bytes(1000))
    assert not any(path.stat().st_mode & 0o077 for path in tmp_path.rglob("*"))
    keeper = UndoLogWriter(files, (), 1 << 20)
    for free, left in ((MIN_FREE_DISK_BYTES, [1, 2, 3]), (MIN_FREE_DISK_BYTES - 1, [2, 3]), (0, [])):
        monkeypatch.setattr(files, "free_bytes", lambda free=free: free)
        keeper.trim()
        assert list(files.sizes()) == left and keeper.size_bytes == 1000 * len(left)


@pytest.mark.linux("posix_fadvise")
def test_only_finished_files_are_written_back_and_a_refusal_does_no_harm(tmp_path, monkeypatch):
    files, sizes = DiskFiles(tmp_path / "past"), []

    def refuse(handle, *_):
        sizes.append(os.fstat(handle).st_size)
        raise OSError("Function not implemented")

    monkeypatch.setattr(os, "posix_fadvise", refuse)
    for number in (1, 1, 2, 2, 3, 3):
        files.append(number, bytes(number))
    assert sizes == [2, 2, 4] and files.sizes() == {1: 2, 2: 4, 3: 6}


@pytest.mark.medium
def test_writes_that_keep_failing_leave_no_files(tmp_path):
    class OverQuota(MemoryFiles):
        def append(self, number: int, data: bytes) -> None:
            super().append(number, b"")
            raise OSError("Disk quota exceeded")

    files = OverQuota()
    files.files[1] = bytearray(1000)
    play(tmp_path, files=files)
    assert not files.files


@pytest.mark.medium
@pytest.mark.parametrize("fits", [True, False])
def test_the_past_gives_way_to_a_snapshot(fits):
    class Small(MemoryFiles):
        def free_bytes(self) -> int:
            return MIN_FREE_DISK_BYTES + (10**6 if fits else 20_000)

    async def body(world) -> bool:
        files = world._pasts["server-1-2"] = Small()
        files.append(1, b"from an earlier run")
        cluster = SimCluster(world, controllers=1, replicas=3, shards=2, service=True, limits=SMALL)
        cluster.group(0).start()
        cluster.group(1).start()
        await cluster.controller_client().init({1: cluster._servers(1)}, deadline_s=30.0)
        cluster.group(1).crash(2)
        kv = cluster.client()
        for number in range(10):
            await kv.put(f"k{number}", bytes(5000))
        await trio.sleep(5)
        cluster.group(1).start(2)
        await trio.sleep(5)
        return 1 in files.files

    assert simulate(body, seed=1, limit_s=400.0) == fits
