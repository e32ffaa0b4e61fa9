"""Finding out which host's folder a path is in, and recording the use of files outside of it, which no crash
affects."""

from __future__ import annotations

import os
import sys
import tempfile
from contextlib import suppress
from types import FrameType
from typing import Any, NamedTuple

from shardkv.tools.common.user_code import SIMULATOR_PACKAGE
from shardkv.tools.testkit.world.base import linux
from shardkv.tools.testkit.world.files.descriptors import DELETED_PATH_SUFFIX, path_of_fd, unpatched_builtin
from shardkv.tools.testkit.world.files.folder import HostFolder
from shardkv.tools.testkit.world.files.host_files import HostFiles

SYSTEM_PATH_PREFIXES = ("/dev/", "/proc/", "/sys/")
PYTHON_LIB_PREFIXES = tuple(f"{prefix}/lib" for prefix in (sys.prefix, sys.base_prefix))


_real_open, _real_close = unpatched_builtin(os.open), unpatched_builtin(os.close)


class FileLocation(NamedTuple):
    """The location of a file: a host's `folder` and a `path` relative to it, or else None and an absolute path.

    None and "" stand for something that cannot be resolved or is not tracked, such as a pipe's descriptor.
    """

    folder: HostFolder | None
    path: str


def _resolve_path(path: Any, folder_fd: int | None) -> str:
    """Return `path` (which may be a descriptor) as an absolute path, with all symbolic links resolved except in its
    last part.

    A relative path starts at the directory `folder_fd`, if that is given. Return "" if it cannot be resolved, in which
    case the real call will fail.
    """
    with suppress(OSError, TypeError, ValueError):
        if isinstance(path, int):
            return path_of_fd(path)
        text = os.fsdecode(path)
        above, slash, name = (text.rstrip("/") or text).rpartition("/")
        if name in (".", ".."):
            above, slash, name = text, "/", ""
        if not slash and folder_fd is None:
            return f"{os.getcwd()}/{name}"  # noqa: PTH109  # ten times as fast
        fd = _real_open(above or slash or ".", linux.O_PATH | os.O_DIRECTORY, dir_fd=folder_fd)
        try:
            return f"{path_of_fd(fd).rstrip('/')}/{name}".rstrip("/")
        finally:
            _real_close(fd)
    return ""


def locate_file(host: HostFiles, path: Any, folder_fd: int | None = None) -> FileLocation:
    """Return the location of `path`, which need not exist and may be a descriptor. `folder_fd` is the call's
    `dir_fd`."""
    whole = _resolve_path(path, folder_fd)
    name, _, inside = whole.removeprefix(f"{host.disks.folder}/").partition("/")
    owner = host.disks.hosts.get(name)
    return FileLocation(None, whole) if owner is None or owner.disk is None else FileLocation(owner.disk, inside)


def _path_if_outside_host_folder(host: HostFiles, place: FileLocation) -> str | None:
    """Return the absolute path of `place` if it is a data file outside of the folder of `host`, and otherwise None.

    System files, bytecode, deleted files and tracked temporary files do not count as data. For the test's own host,
    which has no folder, the result is always None.
    """
    if host.disk is None or place.folder is host.disk:
        return None
    path = place.path if place.folder is None else f"{place.folder.path}/{place.path}"
    bytecode = [_resolve_path(f"{sys.pycache_prefix}/.", None)] if sys.pycache_prefix else []
    if any(f"{path}/".startswith(f"{scratch}/") for scratch in (*host.handles.temp_files, *filter(None, bytecode))):
        return None
    is_data = path.startswith("/dev/shm/") or (path.startswith("/") and not path.startswith(SYSTEM_PATH_PREFIXES))
    return path if is_data and not path.endswith(DELETED_PATH_SUFFIX) and "/__pycache__" not in path else None


def note_temporary_file(host: HostFiles, place: FileLocation) -> None:
    """Track the newly created `place` as a temporary file, which a crash removes.

    This applies only in a strict world, and only if `tempfile` has created it outside of the hosts' folders.
    """
    if not host.disks.is_strict() or place.folder is not None or not _path_if_outside_host_folder(host, place):
        return
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and str(frame.f_globals.get("__package__")).startswith(SIMULATOR_PACKAGE):
        frame = frame.f_back
    if frame is not None and frame.f_globals is vars(tempfile):
        host.handles.temp_files[place.path] = os.lstat(place.path)


def note_written(host: HostFiles, place: FileLocation) -> None:
    """Record that code on `host` has created or changed the file at `place`, in order to warn if that is outside of its
    folder. The files of `logging` do not count."""
    if (path := _path_if_outside_host_folder(host, place)) is not None:
        if is_called_by_logging():
            return
        _note_if_written_by_other_host(host, path)
        host.fidelity_warnings.written[path] = host.fidelity_warnings.not_yet_reported[path] = None
    elif host.disk is None and (run := host.disks.sweep) is not None:
        run.changed_paths.of_the_test.add(place.path)


def is_called_by_logging() -> bool:
    """Return whether the package `logging` is in the call stack."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_globals.get("__package__") != "logging":
        frame = frame.f_back
    return frame is not None


def note_log_file(host: HostFiles, fd: int) -> None:
    """Record that a logging handler of `host` writes to `fd`, whose file therefore holds no data."""
    if (path := _path_if_outside_host_folder(host, locate_file(host, fd))) is not None:
        host.fidelity_warnings.forget_written(path)


def note_removed(host: HostFiles, place: FileLocation) -> None:
    """Record that code on `host` has removed the file at `place`.

    An outside file that the host had written itself counts as temporary, and needs no warning any more.
    """
    if (
        host.handles.temp_files.pop(place.path, None) is None
        and (path := _path_if_outside_host_folder(host, place)) is not None
    ):
        if path in host.fidelity_warnings.written:
            host.fidelity_warnings.forget_written(path)
        else:
            note_written(host, place)


def note_read(host: HostFiles, place: FileLocation) -> None:
    """Record that a program on `host` has opened the file at `place` for reading, in order to report reads outside of
    its folder."""
    if place.folder is host.disk:
        host.crash_points.uses_files = True
    elif (
        (path := _path_if_outside_host_folder(host, place)) is not None
        and not path.startswith(PYTHON_LIB_PREFIXES)
        and not path.endswith(".py")
    ):
        _note_if_written_by_other_host(host, path)
        host.fidelity_warnings.read[path] = None


def note_opened_by_test(host: HostFiles, path: Any) -> None:
    """Record it if `host` is the test's own, and opens a file or database that has survived another's power cut."""
    for other in host.disks.hosts.values() if host.disk is None else ():
        seen = other.fidelity_warnings
        if survivors := {*seen.surviving_files, *seen.surviving_databases}:
            place = locate_file(host, path)
            if place.folder in (None, other.disk) and place.path in survivors:
                seen.opened_survivors.add(place.path)


def _note_if_written_by_other_host(host: HostFiles, path: str) -> None:
    for other in host.disks.hosts.values():
        if other is not host and path in other.fidelity_warnings.written:
            host.fidelity_warnings.shared.setdefault(path, other.name)
