"""The simulated versions of Python's calls that create, rename, remove and list directory entries. See also
`file_calls`."""

from __future__ import annotations

import errno
import fcntl
import os
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from shardkv.tools.testkit.world.base.current import raise_os_error, require_live_host
from shardkv.tools.testkit.world.files.databases import changing_name
from shardkv.tools.testkit.world.files.descriptors import unpatched_builtin
from shardkv.tools.testkit.world.files.file_calls import RealCall, after_name_change, crash_point_before_change
from shardkv.tools.testkit.world.files.host_files import HostFiles, intercept, patch_function
from shardkv.tools.testkit.world.files.locations import (
    FileLocation,
    locate_file,
    note_removed,
    note_temporary_file,
    note_written,
)
from shardkv.tools.testkit.world.files.wrong_folder import note_lookup_in_sweep

_real_utime = unpatched_builtin(os.utime)


def _create_entry(host: HostFiles, place: FileLocation, name: str, call: RealCall, *, linked: bool = False) -> None:
    __tracebackhide__ = True
    folder, path = place
    if crash_point_before_change(host, folder, name, path) and folder is not None and folder.node_at(path) is None:
        folder.reserve_space(1, 0)
    call()
    note_temporary_file(host, place)
    if name != "mkdir":  # the files put into a directory are reported instead
        note_written(host, place)
    if folder is not None and not path:  # the host's folder itself, which was removed
        folder.load()
    elif folder is not None:
        whole = f"{folder.path}/{path}"
        folder.note_created(path, os.lstat(whole), linked=linked)
        if not linked:
            _real_utime(whole, (host.system.wall_s(),) * 2, follow_symlinks=False)
        after_name_change(host, place)


def _mkdir(host: HostFiles, call: RealCall, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
    __tracebackhide__ = True
    _create_entry(host, locate_file(host, path, dir_fd), "mkdir", partial(call, path, mode, dir_fd=dir_fd))


def _symlink(
    host: HostFiles, call: RealCall, src: Any, dst: Any, *args: Any, dir_fd: int | None = None, **options: Any
) -> None:
    __tracebackhide__ = True
    _create_entry(
        host, locate_file(host, dst, dir_fd), "symlink", partial(call, src, dst, *args, dir_fd=dir_fd, **options)
    )


def _link(host: HostFiles, call: RealCall, src: Any, dst: Any, **options: Any) -> None:
    __tracebackhide__ = True
    old, new = locate_file(host, src, options.get("src_dir_fd")), locate_file(host, dst, options.get("dst_dir_fd"))
    if old.path.startswith("/proc/") and (fd := old.path.rpartition("/")[2]).isdigit():  # a file from O_TMPFILE
        old = locate_file(host, int(fd))
    _check_same_disk(old, new)
    with changing_name(host, old, new, keeps_old=True):
        _create_entry(host, new, "link", partial(call, src, dst, **options), linked=True)


def _check_same_disk(old: FileLocation, new: FileLocation) -> None:
    """Raise EXDEV if `old` and `new` are on different disks: each host's folder counts as a separate file system.

    Otherwise update the model with any database files at the two paths.
    """
    if old.folder is not new.folder and FileLocation(None, "") not in (old, new):
        raise_os_error(errno.EXDEV)
    for folder, path in (old, new):
        if folder is not None:
            folder.rescan_database_files(path)


def _remove(host: HostFiles, call: RealCall, path: Any, *, dir_fd: int | None = None) -> None:
    __tracebackhide__ = True
    folder, inside = place = locate_file(host, path, dir_fd)
    crash_point_before_change(host, folder, call.__name__, inside)
    if folder is not None:
        folder.rescan_database_files(inside)
        folder.before_removal(inside)
    with changing_name(host, place):
        call(path, dir_fd=dir_fd)
    if call.__name__ != "rmdir":
        note_removed(host, place)
    host.handles.temp_files.pop(inside, None)
    if folder is not None and inside:
        folder.remove(inside)
        after_name_change(host, place)


def _rename(host: HostFiles, call: RealCall, src: Any, dst: Any, **options: Any) -> None:
    __tracebackhide__ = True
    old, new = locate_file(host, src, options.get("src_dir_fd")), locate_file(host, dst, options.get("dst_dir_fd"))
    crash_point_before_change(host, old.folder, call.__name__, old.path, new.path)
    _check_same_disk(old, new)
    if new.folder is not None and new.folder.node_at(new.path) is not new.folder.node_at(old.path):
        new.folder.before_removal(new.path)
    with changing_name(host, old, new):
        call(src, dst, **options)
    note_removed(host, old)
    note_written(host, new)
    if new.folder is not None:
        new.folder.rename(old.path, new.path)
        after_name_change(host, old)
        after_name_change(host, new)


intercept(os.mkdir, _mkdir)
intercept(os.symlink, _symlink)
intercept(os.link, _link)
_os_function_to_patch: Any
for _os_function_to_patch in (os.unlink, os.remove, os.rmdir):
    intercept(_os_function_to_patch, _remove)
for _os_function_to_patch in (os.rename, os.replace):
    intercept(_os_function_to_patch, _rename)


# --- modes, owners and times: durable at once
# ------------------------------------------------------------------------------


def _call_with_sweep_point(host: HostFiles, call: RealCall, *args: Any, **options: Any) -> Any:
    __tracebackhide__ = True
    require_live_host()
    host.crash_points.sweep_point(f"in {call.__name__}")
    return call(*args, **options)


def _utime(host: HostFiles, call: RealCall, path: Any, times: Any = None, **options: Any) -> None:
    __tracebackhide__ = True
    is_now = times is None and "ns" not in options and locate_file(host, path, options.get("dir_fd")).folder is not None
    _call_with_sweep_point(host, call, path, (host.system.wall_s(),) * 2 if is_now else times, **options)


intercept(os.utime, _utime)
for _os_function_name_to_patch in (
    "chmod",
    "fchmod",
    "chown",
    "fchown",
    "lchown",
    "setxattr",
    "removexattr",
    "mkfifo",
    "mknod",
):
    if hasattr(os, _os_function_name_to_patch):
        intercept(getattr(os, _os_function_name_to_patch), _call_with_sweep_point)


# --- locks: a dead program takes none
# ------------------------------------------------------------------------------------

FCNTL_LOCK_COMMANDS = (
    fcntl.F_SETLK,
    fcntl.F_SETLKW,
    getattr(fcntl, "F_OFD_SETLK", 37),
    getattr(fcntl, "F_OFD_SETLKW", 38),
)


def _fcntl(host: HostFiles, call: RealCall, fd: Any, command: int, *args: Any) -> Any:
    __tracebackhide__ = True
    if sys.platform == "darwin" and command == fcntl.F_FULLFSYNC:  # what a careful program calls there
        os.fsync(fd)
        return 0
    if command in FCNTL_LOCK_COMMANDS:
        require_live_host()
    return call(fd, command, *args)


intercept(fcntl.flock, _call_with_sweep_point)
intercept(fcntl.lockf, _call_with_sweep_point)
intercept(fcntl.fcntl, _fcntl)


# --- listing
# -------------------------------------------------------------------------------------------------------------


class _SortedScandir:
    """A replacement for the iterator of `os.scandir` that yields the entries sorted by name, so that runs are
    reproducible."""

    def __init__(self, entries: Iterable[os.DirEntry[Any]]) -> None:
        self._entries = iter(sorted(entries, key=lambda entry: entry.name))

    def __iter__(self) -> Iterator[os.DirEntry[Any]]:
        return self._entries

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def __enter__(self) -> _SortedScandir:
        return self

    def __exit__(self, *args: object) -> None:
        """Do nothing, because the entries were read in advance and no directory is open."""

    close = __exit__


def _list_directory(host: HostFiles, call: RealCall, path: Any = None) -> Any:
    __tracebackhide__ = True
    note_lookup_in_sweep(host, "." if path is None else path, lists=True)
    return call(path)


patch_function(os.listdir)(lambda host, path=None, *, real=os.listdir: sorted(_list_directory(host, real, path)))
patch_function(os.scandir)(
    lambda host, path=None, *, real=os.scandir: _SortedScandir(_list_directory(host, real, path))
)
