"""A peer's files are deleted or replaced at each step of a start, a reopening and a rescue, and no write is lost.

A step is a place in the source from which the peer makes a file call while LMDB has its log open. Each round strikes at
the first step that no earlier round has tried.
"""

import io
import os
import shutil
import sys
import threading
from contextlib import suppress

import lmdb
import pytest
import trio

from shardkv.errors import KvError
from shardkv.peer import disk, rescue
from shardkv.places import newest_rescued_copy
from shardkv.raftlog.net.access import Role
from shardkv.store import lmdb_engine
from shardkv.tools.cluster.files.settings import new_token
from shardkv.tools.cluster.remote.peer_calls import controller_client, open_rpc_client
from tests.shardkv.peer.lone_peer import Peer
from tests.support.waiting import LIMIT_S, eventually

pytestmark = pytest.mark.slow

ROUNDS_MAX = 400
FILE_CALLS = ("stat", "open", "fsync", "rename", "replace", "unlink", "mkdir", "truncate", "statvfs", "listdir")


class Steps:
    """Calls `accident` at the first new step after `arm`."""

    def __init__(self, monkeypatch):
        self.tried, self.last, self._accident, self._log = set(), None, None, None
        self._lock = threading.RLock()
        for module, name in (*((os, name) for name in FILE_CALLS), (io, "open")):
            monkeypatch.setattr(module, name, self._watched(getattr(module, name)))
        open_env = lmdb_engine._open_env

        def remember(path, *args, **options):
            env = open_env(path, *args, **options)
            self._log = env if path.name == "log" else self._log
            return env

        monkeypatch.setattr(lmdb_engine, "_open_env", remember)

    def arm(self, accident):
        self._accident, self.last = accident, None

    def disarm(self):
        with self._lock:
            self._accident = None

    def _watched(self, call):
        def watched(*args, **options):
            with self._lock:
                if self._accident and self._is_log_open() and (step := _step(args[:1])) and step not in self.tried:
                    accident, self._accident, self.last = self._accident, None, step
                    self.tried.add(step)
                    accident()
            return call(*args, **options)

        return watched

    def _is_log_open(self):
        with suppress(lmdb.Error):
            return bool(self._log and self._log.info())
        return False


def _step(arguments):
    """Name the two innermost places in the peer's or the store's source, and the database that the call is about."""
    places, frame = [], sys._getframe()
    while frame and len(places) < 2:
        if frame.f_globals["__name__"].startswith(("shardkv.peer", "shardkv.store")):
            places.append(f"{frame.f_globals['__name__']}:{frame.f_lineno}")
        frame = frame.f_back
    return places and (*places, "/state" in str(arguments).rpartition("server-0-0")[2])


def delete_all(directory, archive):
    for entry in directory.iterdir():
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()


def delete_data_files(directory, archive):
    for file in list(directory.rglob("*.mdb")):
        file.unlink()


def unpack(directory, archive):
    """As tar does."""
    for file in archive.glob("*/*"):
        target = directory / file.relative_to(archive)
        target.parent.mkdir(exist_ok=True)
        target.unlink(missing_ok=True)
        shutil.copy(file, target)


class Round:
    """One life of the peer from a copy of a used disk, and the writes that it has acknowledged."""

    def __init__(self, peer, rpc):
        self.peer, self.rpc, self.acknowledged = peer, rpc, set()

    async def write(self, name):
        async def grant():
            with suppress(KvError):
                await controller_client(self.rpc, [self.peer.address]).grant(name, new_token(None), Role.READ)
                self.acknowledged.add(name)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(grant)
            await eventually(lambda: self.peer.error)
            nursery.cancel_scope.cancel()

    async def start(self, steps, accident):
        steps.arm(accident)
        async with self.peer.running():
            steps.disarm()
            await self.write("after the start")
            self.peer.stop.set()

    async def reopening(self, steps, accident):
        async with self.peer.running() as peer:
            await self.write("before")
            starts = len(peer.starts())
            (peer.directory / "log/lock.mdb").unlink()
            steps.arm(accident)
            await eventually(lambda: len(peer.starts()) > starts or peer.error)
            steps.disarm()
            await self.write("after the reopening")
            peer.stop.set()

    async def rescue(self, steps, accident):
        async with self.peer.running() as peer:
            await self.write("before")
            (peer.directory / "log/data.mdb").unlink()
            steps.arm(accident)
        steps.disarm()

    async def stored(self):
        """Start the peer again, and return its writes. After a refusal, put its copy back by hand first."""
        for _ in range(2):
            async with self.peer.running() as peer:
                if not peer.error:
                    grants = await controller_client(self.rpc, [peer.address]).tokens(deadline_s=LIMIT_S)
                    peer.stop.set()
                    return {grant.name for grant in grants}
            copy = newest_rescued_copy(peer.directory)
            assert copy, peer.error
            for folder in copy.iterdir():
                shutil.rmtree(peer.directory / folder.name, ignore_errors=True)
                folder.rename(peer.directory / folder.name)
        raise AssertionError(peer.error)


@pytest.mark.parametrize(
    ("phase", "accident"),
    [
        *((phase, accident) for phase in ("start", "reopening", "rescue") for accident in (delete_all, unpack)),
        ("rescue", delete_data_files),
    ],
)
async def test_no_acknowledged_write_is_lost(tmp_path, monkeypatch, phase, accident):
    monkeypatch.setattr(disk, "DISK_CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(rescue, "DELAY_BEFORE_COPY_S", 0)
    monkeypatch.setattr(rescue, "COPY_RETRY_PAUSE_S", 0.02)
    peer = Peer(tmp_path / "cluster", "kvraft")
    async with open_rpc_client(peer.manifest.cluster, peer.manifest.token) as rpc:
        for name in ("archive", "disk"):
            async with peer.running():
                await Round(peer, rpc).write(name)
                peer.stop.set()
            shutil.copytree(peer.directory, tmp_path / name)

        to_shrink = {}  # each only once in a round
        monkeypatch.setattr(disk, "_should_shrink", lambda engine, free: to_shrink.pop(engine.path.name, False))
        steps = Steps(monkeypatch)
        for _ in range(ROUNDS_MAX):
            shutil.rmtree(peer.directory)
            shutil.copytree(tmp_path / "disk", peer.directory)
            to_shrink.update(log=phase == "start", state=phase == "start")
            life = Round(peer, rpc)
            await getattr(life, phase)(steps, lambda: accident(peer.directory, tmp_path / "archive"))
            to_shrink.clear()
            if steps.last is None:
                break
            assert await life.stored() >= {"archive", "disk", *life.acknowledged}, steps.last
    assert 20 < len(steps.tried) < ROUNDS_MAX
