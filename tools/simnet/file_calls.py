"""Python's calls that change files, as programs on simulated hosts see them (`standins` says how they are replaced).

They do what was asked, and tell the host's `Folder` if the file is there. Calls that are not replaced here are noticed at the
next crash, because the folder is not what it should be.
"""

from __future__ import annotations

import errno
import fcntl
import io
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from shardkv.tools.simnet.current import host_or_none, playing, refuse, this_host
from shardkv.tools.simnet.files import Folder
from shardkv.tools.simnet.sockets import FIRST_FD
from shardkv.tools.simnet.standins import of_descriptor, stands_for

if TYPE_CHECKING:
    from shardkv.tools.simnet.host import Host

WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


# --- which folder a call is about ------------------------------------------------------------------------------------


def _open_path(fd: int) -> Path:
    return Path(f"/proc/self/fd/{fd}").readlink()


def _place(path: Any, folder_fd: int | None = None) -> tuple[Folder, str] | None:
    """The host's folder in which a file is, or would be, and its path there. None for files elsewhere. A program of a dead
    host ends here: it changes nothing any more."""
    if isinstance(path, int):
        where = str(_open_path(path))
    else:
        whole = (Path.cwd() if folder_fd is None else _open_path(folder_fd)) / os.fsdecode(path)
        where = str(whole.parent.resolve() / whole.name)
    world = playing.world
    if world is None or world._folder is None or where.endswith(" (deleted)"):
        return None
    name, _, inside = where.removeprefix(f"{world._folder}/").partition("/")
    host = world.net.hosts.get(name)
    if host is None or host._disk is None:
        return None
    this_host()
    return host._disk, inside


def _settled(host: Host, *places: tuple[Folder, str] | None) -> None:
    """What the test itself does to the folders of its hosts is durable at once."""
    for place in places:
        if place is not None and host is host._world.here:
            place[0].settle(place[1])


def _changed(host: Host, fd: int, place: tuple[Folder, str]) -> None:
    """The file's time is the host's."""
    os.utime(fd, (host._wall_s(), host._wall_s()))
    _settled(host, place)


def _wrote(host: Host, fd: int, data: Any, size: int, offset: int | None = None) -> None:
    """`size` bytes of `data` were written to a file. Without an `offset` its position is behind them now."""
    if (place := _place(fd)) is not None:
        synced = bool(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DSYNC)
        offset = os.lseek(fd, 0, os.SEEK_CUR) - size if offset is None else offset
        place[0].write(place[1], offset, bytes(data)[:size], synced=synced)
        _changed(host, fd, place)


def _resized(host: Host, fd: int) -> None:
    """A file was opened or cut off. Perhaps it is new."""
    if (place := _place(fd)) is not None:
        place[0].resize(place[1], os.fstat(fd).st_size)
        _changed(host, fd, place)


class _File(io.FileIO):
    """A file that is open for writing."""

    def write(self, data: Any) -> int:
        """See `io.FileIO`."""
        size = super().write(data)
        if (host := host_or_none()) is not None:
            _wrote(host, self.fileno(), data, size)
        return size

    def truncate(self, size: int | None = None) -> int:
        """See `io.FileIO`."""
        size = super().truncate(size)
        if (host := host_or_none()) is not None:
            _resized(host, self.fileno())
        return size


# --- opening and writing ---------------------------------------------------------------------------------------------

_real_open, _real_os_open, _real_pwrite, _real_chdir = io.open, os.open, os.pwrite, os.chdir


@stands_for(io.open)
def _open(
    host: Host,
    file: Any,
    mode: str = "r",
    buffering: int = -1,
    encoding: str | None = None,
    errors: str | None = None,
    newline: str | None = None,
    closefd: bool = True,
    opener: Callable[[str, int], int] | None = None,
) -> Any:
    """With Python's own classes around our raw file."""
    __tracebackhide__ = True
    if not set(mode) & set("wax+"):
        opened: Any = _real_open(file, mode, buffering, encoding, errors, newline, closefd, opener)
    else:
        if _place(file) is None and not isinstance(file, int) and opener is None:
            host._written_elsewhere.add(os.fsdecode(file))
        opened = raw = _File(file, mode.replace("b", "").replace("t", ""), closefd, opener)
        _resized(host, raw.fileno())
        if buffering != 0 or "b" not in mode:
            buffered = io.BufferedRandom if "+" in mode else io.BufferedWriter
            opened = buffered(raw, buffering if buffering > 1 else io.DEFAULT_BUFFER_SIZE)
        if "b" not in mode:
            opened = io.TextIOWrapper(opened, encoding, errors, newline, line_buffering=buffering == 1)
            opened.mode = mode
    if host is not host._world.here:
        host._open_files.add(opened)
    return opened


@stands_for(os.open)
def _os_open(host: Host, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
    __tracebackhide__ = True
    if flags & WRITING:
        _place(path, dir_fd)
    fd = _real_os_open(path, flags, mode, dir_fd=dir_fd)
    if flags & WRITING:
        _resized(host, fd)
    return fd


_send = of_descriptor(os.write, "send")


@stands_for(os.write)
def _write(host: Host, fd: int, data: Any) -> int:
    if fd < FIRST_FD:
        _place(fd)
    size: int = _send(host, fd, data)
    if fd < FIRST_FD:
        _wrote(host, fd, data, size)
    return size


@stands_for(os.pwrite)
def _write_at(host: Host, fd: int, data: Any, offset: int) -> int:
    _place(fd)
    size = _real_pwrite(fd, data, offset)
    _wrote(host, fd, data, size, offset)
    return size


def _of_open_file(real: Callable[..., Any]) -> None:
    def on_host(host: Host, fd: int, *args: Any) -> None:
        real(fd, *args)
        _resized(host, fd)

    stands_for(real)(on_host)


@stands_for(os.truncate)
def _truncate(host: Host, path: Any, length: int) -> None:
    fd = path if isinstance(path, int) else _os_open(host, path, os.O_WRONLY)
    os.ftruncate(fd, length)
    if fd is not path:
        os.close(fd)


_of_open_file(os.ftruncate)
_of_open_file(os.posix_fallocate)


def _syncing(real: Callable[..., Any]) -> None:
    def on_host(host: Host, fd: Any) -> None:
        place = _place(fd if isinstance(fd, int) else fd.fileno())
        if place is None:
            real(fd)
        else:
            place[0].sync(place[1])

    stands_for(real)(on_host)


_syncing(os.fsync)
_syncing(os.fdatasync)


def _copying(host: Host, *args: Any, **options: Any) -> NoReturn:
    """`shutil` copies in another way then."""
    raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))


stands_for(os.sendfile)(_copying)
if hasattr(os, "copy_file_range"):  # conda's Python has none
    stands_for(os.copy_file_range)(_copying)


# --- names -----------------------------------------------------------------------------------------------------------


def _naming(real: Callable[..., Any], note: Callable[[Folder, str], Any]) -> None:
    """A call about one name."""

    def on_host(host: Host, path: Any, *args: Any, dir_fd: int | None = None, **options: Any) -> None:
        __tracebackhide__ = True
        place = _place(path, dir_fd)
        real(path, *args, dir_fd=dir_fd, **options)
        if place is not None:
            note(*place)
            _settled(host, (place[0], place[1].rpartition("/")[0]))

    stands_for(real)(on_host)


_naming(os.mkdir, lambda folder, path: folder.make(path, is_directory=True))
_naming(os.unlink, Folder.remove)
_naming(os.remove, Folder.remove)
_naming(os.rmdir, Folder.remove)


def _pairing(real: Callable[..., Any], note: Callable[[Folder, str, str], None]) -> None:
    """A call about an old and a new name."""

    def on_host(
        host: Host,
        source: Any,
        target: Any,
        *,
        src_dir_fd: int | None = None,
        dst_dir_fd: int | None = None,
        **options: Any,
    ) -> None:
        __tracebackhide__ = True
        old, new = _place(source, src_dir_fd), _place(target, dst_dir_fd)
        if (old and old[0]) is not (new and new[0]):
            raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))  # another disk
        real(source, target, src_dir_fd=src_dir_fd, dst_dir_fd=dst_dir_fd, **options)
        if old is not None and new is not None:
            note(old[0], old[1], new[1])
            _settled(host, old, new)

    stands_for(real)(on_host)


_pairing(os.rename, Folder.rename)
_pairing(os.replace, Folder.rename)
_pairing(os.link, Folder.link)


@stands_for(os.symlink)
def _symlink(host: Host, source: Any, target: Any, *args: Any, dir_fd: int | None = None, **options: Any) -> None:
    if _place(target, dir_fd) is not None:
        raise refuse("a symbolic link in a host's folder", "use os.link(), or copy the file")
    _real_symlink(source, target, *args, dir_fd=dir_fd, **options)


_real_symlink = os.symlink


@stands_for(os.chdir)
def _chdir(host: Host, path: Any) -> None:
    _real_chdir(path)
    host._current_folder = str(Path.cwd())


def enter(host: Host) -> None:
    """From now on relative paths are those of this host."""
    with suppress(OSError):
        _real_chdir(host._current_folder)


@stands_for(os.sync)
def _sync(host: Host) -> None:
    if host._disk is not None:
        host._disk.sync_all()


stands_for(os.listdir)(lambda host, *args, real=os.listdir: sorted(real(*args)))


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


stands_for(os.scandir)(lambda host, *args, real=os.scandir: _Entries(real(*args)))
