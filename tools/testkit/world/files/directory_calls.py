"""Python's calls that make, move, remove and list names, as programs on simulated hosts see them. See `file_calls`."""

from __future__ import annotations

import errno
import fcntl
import os
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from shardkv.tools.testkit.world.base.current import fail, this_host
from shardkv.tools.testkit.world.files.descriptors import real
from shardkv.tools.testkit.world.files.file_calls import Call, about_to, named
from shardkv.tools.testkit.world.files.host_files import HostFiles, answers_for, stands_for
from shardkv.tools.testkit.world.files.locations import Place, note_removed, note_scratch, note_written, place_of
from shardkv.tools.testkit.world.files.wrong_folder import looks_at

_real_utime = real(os.utime)


def _make(host: HostFiles, place: Place, name: str, call: Call, *, linked: bool = False) -> None:
    __tracebackhide__ = True
    folder, path = place
    if about_to(host, folder, name, path) and folder is not None and folder.at(path) is None:
        folder.take_room(1, 0)
    call()
    note_scratch(host, place)
    if name != "mkdir":  # what is put into a directory will be told
        note_written(host, place)
    if folder is not None and not path:  # the host's folder itself, which was removed
        folder.load()
    elif folder is not None:
        whole = f"{folder.path}/{path}"
        folder.made(path, os.lstat(whole), linked=linked)
        if not linked:
            _real_utime(whole, (host.system.wall_s(),) * 2, follow_symlinks=False)
        named(host, place)


def _mkdir(host: HostFiles, call: Call, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
    __tracebackhide__ = True
    _make(host, place_of(host, path, dir_fd), "mkdir", partial(call, path, mode, dir_fd=dir_fd))


def _symlink(
    host: HostFiles, call: Call, src: Any, dst: Any, *args: Any, dir_fd: int | None = None, **options: Any
) -> None:
    __tracebackhide__ = True
    _make(host, place_of(host, dst, dir_fd), "symlink", partial(call, src, dst, *args, dir_fd=dir_fd, **options))


def _link(host: HostFiles, call: Call, src: Any, dst: Any, **options: Any) -> None:
    __tracebackhide__ = True
    old, new = place_of(host, src, options.get("src_dir_fd")), place_of(host, dst, options.get("dst_dir_fd"))
    if old.path.startswith("/proc/") and (fd := old.path.rpartition("/")[2]).isdigit():  # a file from O_TMPFILE
        old = place_of(host, int(fd))
    _on_one_disk(old, new)
    _make(host, new, "link", partial(call, src, dst, **options), linked=True)


def _on_one_disk(old: Place, new: Place) -> None:
    """A host's folder is a file system of its own."""
    if old.folder is not new.folder and Place(None, "") not in (old, new):
        fail(errno.EXDEV)
    for folder, path in (old, new):
        if folder is not None:
            folder.look_at(path)


def _remove(host: HostFiles, call: Call, path: Any, *, dir_fd: int | None = None) -> None:
    __tracebackhide__ = True
    folder, inside = place = place_of(host, path, dir_fd)
    about_to(host, folder, call.__name__, inside)
    if folder is not None:
        folder.look_at(inside)
        folder.before_removal(inside)
    call(path, dir_fd=dir_fd)
    if call.__name__ != "rmdir":
        note_removed(host, place)
    host.handles.scratch.pop(inside, None)
    if folder is not None and inside:
        folder.remove(inside)
        named(host, place)


def _rename(host: HostFiles, call: Call, src: Any, dst: Any, **options: Any) -> None:
    __tracebackhide__ = True
    old, new = place_of(host, src, options.get("src_dir_fd")), place_of(host, dst, options.get("dst_dir_fd"))
    about_to(host, old.folder, call.__name__, old.path, new.path)
    _on_one_disk(old, new)
    if new.folder is not None and new.folder.at(new.path) is not new.folder.at(old.path):
        new.folder.before_removal(new.path)
    call(src, dst, **options)
    note_removed(host, old)
    note_written(host, new)
    if new.folder is not None:
        new.folder.rename(old.path, new.path)
        named(host, old)
        named(host, new)


answers_for(os.mkdir, _mkdir)
answers_for(os.symlink, _symlink)
answers_for(os.link, _link)
_function: Any
for _function in (os.unlink, os.remove, os.rmdir):
    answers_for(_function, _remove)
for _function in (os.rename, os.replace):
    answers_for(_function, _rename)


# --- modes, owners and times: durable at once ------------------------------------------------------------------------------


def _if_alive(host: HostFiles, call: Call, *args: Any, **options: Any) -> Any:
    __tracebackhide__ = True
    this_host()
    host.moments.point(f"in {call.__name__}")
    return call(*args, **options)


def _utime(host: HostFiles, call: Call, path: Any, times: Any = None, **options: Any) -> None:
    __tracebackhide__ = True
    is_now = times is None and "ns" not in options and place_of(host, path, options.get("dir_fd")).folder is not None
    _if_alive(host, call, path, (host.system.wall_s(),) * 2 if is_now else times, **options)


answers_for(os.utime, _utime)
for _name in ("chmod", "fchmod", "chown", "fchown", "lchown", "setxattr", "removexattr", "mkfifo", "mknod"):
    if hasattr(os, _name):
        answers_for(getattr(os, _name), _if_alive)


# --- locks: a dead program takes none ------------------------------------------------------------------------------------

LOCKING = (fcntl.F_SETLK, fcntl.F_SETLKW, getattr(fcntl, "F_OFD_SETLK", 37), getattr(fcntl, "F_OFD_SETLKW", 38))


def _fcntl(host: HostFiles, call: Call, fd: Any, command: int, *args: Any) -> Any:
    __tracebackhide__ = True
    if sys.platform == "darwin" and command == fcntl.F_FULLFSYNC:  # what a careful program calls there
        os.fsync(fd)
        return 0
    if command in LOCKING:
        this_host()
    return call(fd, command, *args)


answers_for(fcntl.flock, _if_alive)
answers_for(fcntl.lockf, _if_alive)
answers_for(fcntl.fcntl, _fcntl)


# --- listing -------------------------------------------------------------------------------------------------------------


class _Entries:
    """`os.scandir` in an order that is the same everywhere."""

    def __init__(self, entries: Iterable[os.DirEntry[Any]]) -> None:
        self._entries = iter(sorted(entries, key=lambda entry: entry.name))

    def __iter__(self) -> Iterator[os.DirEntry[Any]]:
        return self._entries

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def __enter__(self) -> _Entries:
        return self

    def __exit__(self, *args: object) -> None:
        """Nothing is open."""

    close = __exit__


def _listed(host: HostFiles, call: Call, path: Any = None) -> Any:
    __tracebackhide__ = True
    looks_at(host, "." if path is None else path, lists=True)
    return call(path)


stands_for(os.listdir)(lambda host, path=None, *, real=os.listdir: sorted(_listed(host, real, path)))
stands_for(os.scandir)(lambda host, path=None, *, real=os.scandir: _Entries(_listed(host, real, path)))
