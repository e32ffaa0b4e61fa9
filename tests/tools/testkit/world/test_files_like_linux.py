"""Random file programs run on the kernel and in a world: each call has the same result, and so has the folder.

Then the host syncs and crashes. That is refused if the model has missed anything, and must change nothing. A crash
without the sync must leave a folder that the model knows, too.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import stat
import tempfile
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
import trio

from shardkv.testing import World
from tests.support.campaigns import seed_ranges

pytestmark = pytest.mark.virtual

NAMES = ("a", "a", "b", "b", "c", "d", "d/a", "d/b", "e", "e/d", "e/d/a", "d/../a", "./b", "d/")
MODES = ("rb", "wb", "ab", "xb", "r+b", "w+b", "a+b", "w", "a+", "r+", "rw", "wbt")
FLAGS = (os.O_CREAT, os.O_CREAT, os.O_TRUNC, os.O_APPEND, os.O_EXCL, os.O_DSYNC, os.O_NOFOLLOW, 0, 0, 0)


class Program:
    """Each method without an underscore is a step."""

    def __init__(self, seed):
        self._rng = Random(seed)
        self._files, self._fds = [], []

    def _name(self):
        return self._rng.choice(NAMES)

    def _data(self):
        return bytes([self._rng.randrange(97, 123)]) * self._rng.choice((0, 1, 30, 512, 700, 5000, 9000))

    def _size(self):
        return self._rng.choice((0, 1, 100, 512, 4096, 6000, -1))

    def _fd(self):
        return self._rng.choice(self._fds) if self._fds else -1

    def open(self):
        mode = self._rng.choice(MODES)
        self._files.append(Path(self._name()).open(mode, self._rng.choice((0, 4096)) if "b" in mode else 4096))  # noqa: SIM115
        return self._files[-1].mode, self._files[-1].name

    def use_file(self):
        if not self._files:
            return None
        file, data, size = self._rng.choice(self._files), self._data(), self._size()
        acts = [lambda: file.write(data if "b" in file.mode else data.decode())] * 3
        acts += [file.flush, file.close, file.tell, file.read, file.truncate, lambda: os.fsync(file)]
        acts += [lambda: file.seek(size), lambda: file.truncate(size)]
        return self._rng.choice(acts)()

    def os_open(self):
        flags = self._rng.choice((os.O_RDONLY, os.O_WRONLY, os.O_RDWR, os.O_RDWR))
        self._fds.append(os.open(self._name(), flags | self._rng.choice(FLAGS) | self._rng.choice(FLAGS)))

    def use_descriptor(self):
        fd, data, size = self._fd(), self._data(), self._size()
        acts = [lambda: os.write(fd, data), lambda: os.pwrite(fd, data, size), lambda: os.writev(fd, [data, b"!"])]
        acts += [lambda: os.pwritev(fd, [b"!", data], size), lambda: os.write(fd, memoryview(data * 4).cast("I"))]
        acts += [lambda: os.read(fd, 600), lambda: os.ftruncate(fd, size), lambda: os.posix_fallocate(fd, 10, size)]
        acts += [lambda: os.fsync(fd), lambda: os.fdatasync(fd), lambda: os.lseek(fd, size, os.SEEK_SET)]
        acts += [lambda: self._fds.append(os.dup(fd)), lambda: fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)]
        return self._rng.choice(acts)()

    def close(self):
        if self._fds:
            os.close(self._fds.pop(self._rng.randrange(len(self._fds))))

    def two_names(self):
        act = self._rng.choice((os.rename, os.replace, os.link, os.link, shutil.copy, shutil.move))
        act(self._name(), self._name())

    def symlink(self):
        Path(self._name()).symlink_to(self._rng.choice(("a", "b", "d", "nothing")))

    def one_name(self):
        acts = (os.mkdir, os.mkdir, os.rmdir, os.unlink, shutil.rmtree, os.readlink, lambda name: Path(name).touch())
        return self._rng.choice((*acts, lambda name: sorted(os.listdir(name))))(self._name())  # noqa: PTH208

    def whole_file(self):
        path, data, size = Path(self._name()), self._data(), self._size()
        acts = (lambda: path.write_bytes(data), path.read_bytes, lambda: os.truncate(path, size))
        return self._rng.choice((*acts, acts[0], lambda: path.chmod(0o700)))()

    def in_a_folder(self):
        fd, name, other = self._fd(), self._rng.choice("ab"), self._name()
        acts = [lambda: os.unlink(name, dir_fd=fd), lambda: os.rename(other, name, dst_dir_fd=fd)]
        acts += [
            lambda: os.close(os.open(name, os.O_WRONLY | os.O_CREAT, dir_fd=fd)),
            lambda: os.mkdir(name, dir_fd=fd),
        ]
        self._rng.choice(acts)()

    def temporary(self):
        name, data = self._name(), self._data()
        with self._rng.choice((tempfile.NamedTemporaryFile, tempfile.TemporaryFile))(dir=".") as file:
            file.write(data)
            file.flush()
            here = os.open(".", os.O_RDONLY)
            try:
                os.link(f"/proc/self/fd/{file.fileno()}", name, dst_dir_fd=here)
            finally:
                os.close(here)

    def _run(self):
        steps = [name for name in vars(Program) if not name.startswith("_")] + ["use_file", "use_descriptor"] * 2
        results = []
        for _ in range(80):
            step = self._rng.choice(steps)
            try:
                results.append((step, getattr(self, step)()))
            except (OSError, ValueError) as error:
                results.append((step, type(error), errno.errorcode.get(getattr(error, "errno", 0))))
        for file in self._files:
            with suppress(OSError):
                file.close()
        for fd in self._fds:
            os.close(fd)
        return results


def everything(folder):
    found = {}
    for top, folders, files in os.walk(folder):
        for path in (Path(top, name) for name in folders + files):
            status = path.lstat()
            inside = path.readlink() if path.is_symlink() else path.read_bytes() if path.is_file() else None
            found[path.relative_to(folder)] = stat.filemode(status.st_mode), status.st_nlink, inside
    return found


async def on_a_host(world, seed, results, left):
    synced, not_synced = world.host("synced"), world.host("not-synced")
    assert await synced.run(trio.to_thread.run_sync, Program(seed)._run) == results
    await synced.run(trio.to_thread.run_sync, os.sync)
    synced.crash()
    assert everything(synced.folder) == left
    for more in range(2):
        await not_synced.run(trio.to_thread.run_sync, Program(seed + more)._run)
        not_synced.crash()
        not_synced.start()
        after = everything(not_synced.folder)
        not_synced.crash()
        not_synced.start()
        assert everything(not_synced.folder) == after


@pytest.mark.medium
@pytest.mark.parametrize("seeds", seed_ranges(15, 100, 600), ids=str)
def test_file_programs_do_the_same_on_the_kernel_and_in_a_world(seeds, tmp_path, monkeypatch) -> None:
    for seed in seeds:
        (folder := tmp_path / str(seed)).mkdir()
        monkeypatch.chdir(folder)
        results = Program(seed)._run()
        world = World(seed)
        world.run(on_a_host, world, seed, results, everything(folder))
        world.close()
