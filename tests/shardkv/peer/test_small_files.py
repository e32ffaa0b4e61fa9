"""A peer stores its tokens, addresses and standing in the background. `tests.powercut.lists` cuts the power."""

import errno
import os
import stat
import threading
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio
import trio.testing

from shardkv.machine.group_machine import GroupMachine
from shardkv.peer import atomic_file, small_files, tokens
from shardkv.peer.host import host_replica
from shardkv.peer.raft_replica import RaftReplica, create_peer_directory, run_replica_with_restarts
from shardkv.peer.small_files import SmallFiles, replace_small_file
from shardkv.peer.standing import Retired
from shardkv.raftlog.codec import dumps
from shardkv.raftlog.net.access import Role, Token
from shardkv.raftlog.net.address import address_text
from shardkv.tools.cluster.remote.peer_calls import open_rpc_client, peer_status
from tests.powercut.lists import ScriptedControllers
from tests.support.peers import single_peer_settings
from tests.support.waiting import LIMIT_S, eventually

SECRET, SHOP = Token(b"s" * 32), Token(b"t" * 32)
GRANT = ["shop", SHOP.verifier, int(Role.ADMIN), 0]


class Disk:
    """Makes the writes of small files hang or fail. `begun` has the file's name for each write."""

    def __init__(self):
        self.works, self.failing, self.begun = threading.Event(), set(), []
        self.works.set()

    def write(self, file, data, mode, run_sync):
        self.begun.append(file.name)
        self.works.wait(LIMIT_S)
        if file.name in self.failing:
            raise OSError(errno.ENOSPC, "No space left on device")
        atomic_file.write_file_atomically(file, data, mode, run_sync)


@pytest.fixture
def disk(monkeypatch):
    disk = Disk()
    monkeypatch.setattr(small_files, "write_file_atomically", disk.write)
    monkeypatch.setattr(small_files, "WRITE_RETRY_PAUSE_S", 0.005)
    monkeypatch.setattr(small_files, "FINISH_TIMEOUT_S", LIMIT_S)
    yield disk
    disk.works.set()


def contents(file):
    return file.read_bytes() if file.exists() else None


# --- one file --------------------------------------------------------------------------------------------------------


def test_the_list_of_tokens_is_private_before_it_has_a_byte(tmp_path, monkeypatch):
    (tmp_path / "tokens.new").write_bytes(b"left by a crash")
    (tmp_path / "tokens.new").chmod(0o644)
    seen, real_open = [], os.open

    def noting_open(path, flags, *args, **options):
        handle = real_open(path, flags, *args, **options)
        if flags & os.O_CREAT:
            seen.append((stat.S_IMODE(os.fstat(handle).st_mode), os.fstat(handle).st_size))
        return handle

    monkeypatch.setattr(os, "open", noting_open)
    before = os.umask(0o022)
    try:
        replace_small_file(tmp_path / "tokens", b"list")
        replace_small_file(tmp_path / "addresses", b"book")
    finally:
        os.umask(before)
    assert seen == [(0o600, 0), (0o644, 0)]
    assert sorted(file.name for file in tmp_path.iterdir()) == ["addresses", "tokens"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_root_gives_the_files_to_the_owner_of_the_directory(tmp_path):
    os.chown(tmp_path, 4321, 4322)
    for name in ("tokens", "epoch"):
        replace_small_file(tmp_path / name, b"1")
    assert {(file.stat().st_uid, file.stat().st_gid) for file in tmp_path.iterdir()} == {(4321, 4322)}


def test_a_file_with_the_same_contents_is_synced_and_made_private_but_not_rewritten(tmp_path, monkeypatch):
    file, synced = tmp_path / "tokens", []
    file.write_bytes(b"list")
    file.chmod(0o644)
    inode = file.stat().st_ino
    monkeypatch.setattr("shardkv.store.directory.sync_descriptor", lambda fd: synced.append(os.fstat(fd).st_ino))
    replace_small_file(file, b"list")
    assert synced == [inode, tmp_path.stat().st_ino]
    assert (file.stat().st_ino, stat.S_IMODE(file.stat().st_mode)) == (inode, 0o600)


# --- the writer ------------------------------------------------------------------------------------------------------


async def test_a_failed_list_is_tried_again_and_holds_back_only_its_epoch(tmp_path, disk, nursery):
    files, said = SmallFiles(tmp_path), []
    disk.failing = {"tokens"}
    files.start(nursery, said.append)
    for name in ("epoch", "tokens", "addresses"):
        files.store(name, b"1")
    await eventually(lambda: disk.begun.count("tokens") >= 3)
    assert [file.name for file in tmp_path.iterdir()] == ["addresses"]
    files.store("tokens", b"2")
    disk.failing = set()
    await eventually(lambda: contents(tmp_path / "epoch") and contents(tmp_path / "tokens") == b"2")
    assert said == [f"cannot write {tmp_path}/tokens, so a restart may find it outdated: No space left on device"]


async def test_a_file_whose_sync_has_failed_is_rewritten(tmp_path, disk, monkeypatch):
    def fail(file):
        raise OSError(errno.EIO, "Input/output error")

    (tmp_path / "epoch").write_bytes(b"1")
    monkeypatch.setattr(small_files, "sync_file", fail)
    files = SmallFiles(tmp_path)
    files.store("epoch", b"1")
    for rewritten in ([], ["epoch"]):
        await files.finish()
        assert disk.begun == rewritten


async def test_an_abandoned_write_does_not_replace_a_newer_one(tmp_path, disk):
    files = SmallFiles(tmp_path)
    disk.works.clear()
    async with trio.open_nursery() as first:
        files.start(first, print)
        files.store("tokens", b"old")
        await eventually(lambda: disk.begun)
        first.cancel_scope.cancel()
    async with trio.open_nursery() as second:
        files.start(second, print)
        files.store("tokens", b"new")
        await trio.testing.wait_all_tasks_blocked(0.02)
        assert disk.begun == ["tokens"], "the newer write has not waited"
        disk.works.set()
    assert contents(tmp_path / "tokens") == b"new"


async def test_what_is_being_written_is_read_and_a_newer_list_follows_it(tmp_path, disk):
    (tmp_path / "tokens").write_bytes(b"revoked")
    files = SmallFiles(tmp_path)
    disk.works.clear()
    async with trio.open_nursery() as tasks:
        files.start(tasks, print)
        files.store("tokens", b"first")
        await eventually(lambda: disk.begun)
        seen = files.read("tokens")
        files.store("tokens", b"second")
        disk.works.set()
    assert (seen, contents(tmp_path / "tokens")) == (b"first", b"second")


@pytest.mark.parametrize("slow", ["the old list", "an older write", "the new list", "a sync that fails"])
async def test_a_stop_that_cannot_wait_for_a_sync_forgets_no_revocation_and_no_retirement(tmp_path, monkeypatch, slow):
    began, ends = threading.Event(), threading.Event()

    def sync(handle):
        began.set()
        if slow == "a sync that fails":
            raise OSError(errno.EIO, "Input/output error")
        ends.wait(LIMIT_S)

    monkeypatch.setattr(atomic_file, "sync_descriptor", sync)
    monkeypatch.setattr(small_files, "sync_file", sync)
    monkeypatch.setattr(small_files, "FINISH_TIMEOUT_S", 0.01)
    (tmp_path / "tokens").write_bytes(b"the old list")
    files = SmallFiles(tmp_path)
    async with trio.open_nursery() as tasks:
        files.start(tasks, lambda text: monkeypatch.setattr(small_files, "FINISH_TIMEOUT_S", LIMIT_S))
        files.store("tokens", slow.encode())
        await eventually(began.is_set)
        for name, data in (("tokens", b"the new list"), ("epoch", b"2"), ("retired", b"given up")):
            files.store(name, data)
        tasks.cancel_scope.cancel()
    await files.finish()
    at_the_stop = {file.name: file.read_bytes() for file in tmp_path.iterdir()}
    ends.set()
    await eventually(lambda: not files._one_thread.borrowed_tokens)
    assert at_the_stop == {"tokens": b"the new list", "retired": b"given up"}, "no epoch vouches for such a list"
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == at_the_stop


async def test_a_write_that_was_abandoned_in_a_sync_does_not_go_on_to_an_older_list(tmp_path, monkeypatch):
    began, ends = threading.Event(), threading.Event()
    monkeypatch.setattr(atomic_file, "sync_descriptor", lambda handle: (began.set(), ends.wait(LIMIT_S)))
    monkeypatch.setattr(small_files, "FINISH_TIMEOUT_S", 0.01)
    files = SmallFiles(tmp_path)
    files.store("addresses", b"book")
    files.store("tokens", b"old")
    async with trio.open_nursery() as tasks:
        files.start(tasks, lambda text: monkeypatch.setattr(small_files, "FINISH_TIMEOUT_S", LIMIT_S))
        await eventually(began.is_set)
        files.store("tokens", b"new")
        tasks.cancel_scope.cancel()
    await files.finish()
    ends.set()
    await eventually(lambda: not files._one_thread.borrowed_tokens)
    assert contents(tmp_path / "tokens") == b"new"


async def test_a_write_that_a_stop_has_abandoned_goes_on_if_no_later_one_has_begun(tmp_path, monkeypatch):
    began, ends = threading.Event(), threading.Event()
    monkeypatch.setattr(atomic_file, "sync_descriptor", lambda handle: (began.set(), ends.wait(LIMIT_S)))
    files = SmallFiles(tmp_path)
    files.store("addresses", b"book")
    async with trio.open_nursery() as tasks:
        files.start(tasks, print)
        await eventually(began.is_set)
        tasks.cancel_scope.cancel()
    ends.set()
    await eventually(lambda: not files._one_thread.borrowed_tokens)
    assert [file.name for file in tmp_path.iterdir()] == ["addresses"]


async def test_a_stop_says_if_it_could_not_keep_a_revocation(tmp_path):
    files, said = SmallFiles(tmp_path / "gone"), []
    async with trio.open_nursery() as tasks:
        files.start(tasks, said.append)
        files.store("tokens", b"list")
        tasks.cancel_scope.cancel()
    await files.finish()
    assert said[-1] == "stops without having written tokens"


# --- a whole peer ----------------------------------------------------------------------------------------------------


class Peer:
    """A lone peer of a shard group in the test's process, whose controllers are a script."""

    def __init__(self, folder):
        self.settings = replace(single_peer_settings(folder), controllers=("unused:1",), secret=SECRET)
        self.directory, self.controllers = self.settings.directory, ScriptedControllers()
        self.controllers.tokens, self.controllers.epoch = [GRANT], 1
        self.events, self.replicas = [], []
        create_peer_directory(self.settings)

    def make(self, **after):
        self.replicas.append(
            RaftReplica(self.settings, GroupMachine(self.settings.shards), self.events.append, **after)
        )
        self.replicas[-1].to_controllers = self.controllers
        return self.replicas[-1]

    def count(self, kind):
        return sum(event["event"] == kind for event in self.events)

    @asynccontextmanager
    async def running(self):
        stop, before = trio.Event(), self.count("listening")
        with trio.fail_after(LIMIT_S):
            async with trio.open_nursery() as tasks:
                tasks.start_soon(run_replica_with_restarts, self.make, lambda replica: host_replica(replica, stop))
                await eventually(lambda: self.count("listening") > before)
                yield
                stop.set()

    async def polled(self):
        polls = self.controllers.polls
        await eventually(lambda: self.controllers.polls > polls)

    async def answers(self, token):
        async with open_rpc_client(self.settings.cluster, token) as rpc:
            return await peer_status(rpc, address_text(self.settings.listen), LIMIT_S) is not None


@pytest.fixture
def peer(tmp_path, monkeypatch, disk):
    monkeypatch.setattr(tokens, "TOKEN_POLL_INTERVAL_S", 0.005)
    peer = Peer(tmp_path)
    yield peer
    peer.replicas[-1].close()


async def test_a_restart_syncs_the_files_and_rewrites_none(peer, disk, monkeypatch):
    async with peer.running():
        peer.replicas[-1].book.set_controllers(["learned:1"])
    assert sorted(disk.begun) == ["addresses", "epoch", "tokens"]
    only_synced = set()
    monkeypatch.setattr(small_files, "sync_file", lambda file: only_synced.add(file.name))
    async with peer.running():
        await peer.polled()
    assert sorted(disk.begun) == sorted(only_synced) == ["addresses", "epoch", "tokens"]


async def test_a_peer_that_has_learned_nothing_writes_nothing(peer, disk):
    peer.controllers.tokens, peer.controllers.epoch = [], 0
    async with peer.running():
        await peer.polled()
    assert not disk.begun


async def test_an_unreadable_list_is_replaced_even_by_an_empty_one(peer):
    (peer.directory / "tokens").write_bytes(dumps([GRANT])[:-1])
    peer.controllers.tokens = []
    async with peer.running():
        assert not await peer.answers(SHOP)
    assert contents(peer.directory / "tokens") == dumps([])


async def test_while_a_write_hangs_a_peer_answers_refuses_a_revoked_token_and_stops(peer, disk, monkeypatch):
    monkeypatch.setattr(small_files, "FINISH_TIMEOUT_S", 0.01)
    disk.works.clear()
    async with peer.running():
        await eventually(lambda: disk.begun)
        assert await peer.answers(SHOP)
        peer.controllers.tokens = []
        await peer.polled()
        assert not await peer.answers(SHOP) and await peer.answers(SECRET)
    assert [event["text"] for event in peer.events[-3:-1]] == [
        "no longer waits for a write that hangs: tokens, epoch",
        "stops without having written tokens",
    ]
    assert peer.count("stopped") and not (peer.directory / "tokens").exists()


async def test_a_revocation_that_could_not_be_stored_outlives_the_replica(peer, disk):
    async with peer.running():
        await eventually((peer.directory / "epoch").exists)
        disk.failing, peer.controllers.tokens = {"tokens"}, []
        await peer.polled()
        peer.controllers.epoch = 0  # the peer no longer believes them
        peer.replicas[-1].shrink.set()
        await eventually(lambda: peer.count("listening") == 2)
        assert not await peer.answers(SHOP)
        disk.failing = set()
        await eventually(lambda: contents(peer.directory / "tokens") == dumps([]))


@pytest.mark.parametrize("marker", ["is slow", "fails", "hangs"])
async def test_a_retired_peer_stops_serving_at_once_and_ends(peer, disk, monkeypatch, marker):
    async def expect_retired():
        with pytest.RaisesGroup(Retired, flatten_subgroups=True):
            await host_replica(peer.make(), trio.Event())

    async with trio.open_nursery() as tasks:
        tasks.start_soon(expect_retired)
        await eventually(lambda: peer.count("listening") and (peer.directory / "epoch").exists())
        disk.works.clear()
        disk.failing = {"retired"} if marker == "fails" else set()
        if marker == "hangs":
            monkeypatch.setattr(small_files, "FINISH_TIMEOUT_S", 0.01)
        peer.controllers.retired = True
        if marker != "hangs":
            await eventually(lambda: "retired" in disk.begun)
            assert not await peer.answers(SECRET)
            disk.works.set()
    assert (peer.directory / "retired").exists() == (marker == "is slow")
