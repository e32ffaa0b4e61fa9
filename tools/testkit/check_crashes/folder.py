"""Moving the user's folder aside for a test and back, and reading and writing directory trees at its path.

The original files are moved aside by one rename. They are rewritten only if the tested program deletes them there.
"""

from __future__ import annotations

import gc
import os
import signal
import stat
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from shardkv.tools.common.termination import TERMINATION_SIGNALS, raise_on_termination
from shardkv.tools.testkit.check_crashes.functions import refusal_error
from shardkv.tools.testkit.powercut.disk import SOCKET_LINK_TARGET, make_symlink_or_socket_file
from shardkv.tools.testkit.powercut.program import MAX_FOLDER_BYTES


class TreeEntry(NamedTuple):
    """One item of a directory tree.

    `content` is bytes for a file, None for a directory, and a str for a symbolic link (its target) or a socket
    (`SOCKET_LINK_TARGET`). Hard links have the same `inode`.
    """

    content: bytes | str | None
    inode: int
    mode: int | None = None
    times_ns: tuple[int, int] | None = None
    """The times of the file's last access and last modification, in nanoseconds."""


Tree = dict[str, TreeEntry]
"""The contents of a folder, by relative path. A directory comes before the items in it."""


def is_in_folder(folder: Path | str, path: str) -> bool:
    """Return whether `path` is `folder` itself or is below it."""
    return f"{path}/".startswith(f"{str(folder).rstrip('/')}/")


def open_descriptor_paths() -> dict[int, str]:
    """Return the path of each file descriptor that this process has open, by descriptor number."""
    found = {}
    for number in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            found[int(number)] = os.readlink(f"/proc/self/fd/{number}")
    return found


@contextmanager
def moved_aside(folder: Path) -> Iterator[Tree]:
    """Rename `folder` out of the way for the duration of the block, and yield its contents.

    The block can put other files at that path. Afterwards the original is restored, in the main thread even after
    SIGTERM or SIGHUP.
    """
    __tracebackhide__ = True
    lock = Path(f"{folder}.before-crashes")
    aside = lock / folder.name
    if lock.exists():
        back = f"Your files are in {aside}: put that in the folder's place. Then remove" if aside.exists() else "Remove"
        raise refusal_error(f"another call uses {folder}, or was killed. {back} the empty {lock}")
    if not folder.is_dir():
        raise ValueError(f"check_crashes: folder must be a directory that exists, like tmp_path, not {str(folder)!r}")
    _refuse_if_in_use(folder)
    try:
        before, mode, undo = read_tree(folder), folder.stat().st_mode, ExitStack()
    except PermissionError as error:
        raise refusal_error(f"{error.filename} cannot be read, and each state needs a copy of it") from None
    for name in (name for name, entry in before.items() if entry.content == SOCKET_LINK_TARGET):
        raise refusal_error(f"{folder / name} is a socket, whose server a copy would lack. Start the server in `setup`")
    with raise_on_termination():
        try:
            with _defer_signals():
                try:
                    lock.mkdir()
                    undo.callback(lock.rmdir)
                    folder.rename(aside)
                except OSError as error:
                    raise refusal_error(
                        f"{folder} cannot be moved aside ({error.strerror}). Use a folder inside it"
                    ) from None
                undo.pop_all()
                undo.callback(_restore_folder, folder, aside, before, mode)
            yield before
        finally:
            with _defer_signals():
                undo.close()


def _restore_folder(folder: Path, aside: Path, before: Tree, mode: int) -> None:
    """Restore the user's original `folder` from the place `aside` to which it was moved for the test.

    A program that prunes the folder's neighbours may have deleted files there. These are written again from `before`,
    their copy in memory.
    """
    if not aside.is_dir():
        aside.mkdir(parents=True)
        aside.chmod(mode)
    if missing := {name: entry for name, entry in before.items() if not os.path.lexists(aside / name)}:
        _write_entries(aside, missing)
    _remove(folder)
    aside.rename(folder)
    with suppress(OSError):  # the program has put something there; the next call names it
        aside.parent.rmdir()


@contextmanager
def _defer_signals() -> Iterator[None]:
    """Delay SIGINT, SIGALRM (from pytest-timeout), SIGTERM and SIGHUP until the block ends. This works only in the main
    thread."""
    numbers = (
        (signal.SIGINT, signal.SIGALRM, *TERMINATION_SIGNALS)
        if threading.current_thread() is threading.main_thread()
        else ()
    )
    with ExitStack() as later, ExitStack() as handlers:
        for number in (number for number in numbers if signal.getsignal(number) is not None):
            old = signal.signal(number, lambda caught, _: later.callback(signal.raise_signal, caught))
            handlers.callback(signal.signal, number, old)
        yield


def _refuse_if_in_use(folder: Path) -> None:
    def held() -> list[str]:
        maps = os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines()
        paths = (*open_descriptor_paths().values(), *(line.split(maxsplit=5)[-1] for line in maps))
        return [path for path in paths if is_in_folder(folder, path)]

    __tracebackhide__ = True
    code = [str(vars(module).get("__file__")) for module in list(sys.modules.values()) if type(module) is ModuleType]
    for needed in (os.path.realpath(tempfile.gettempdir()), sys.prefix, *code):
        if is_in_folder(folder, needed):
            raise refusal_error(f"{folder} holds {needed}, which Python needs. Give the data a folder of its own")
    if held():
        gc.collect()
        for path in held():
            raise refusal_error(
                f"{path} is open in the test. Close it; open it in `setup` or the action, and in `check`"
            )


def read_tree(folder: Path) -> Tree:
    """Read everything below `folder` into memory. Raises `NotSimulated` if it is too large, or contains a device or a
    FIFO."""
    tree, size_bytes, paths = {}, 0, sorted(folder.iterdir())
    for path in paths:
        status = path.lstat()
        if (size_bytes := size_bytes + status.st_size) > MAX_FOLDER_BYTES:
            raise refusal_error(f"{folder} has over {MAX_FOLDER_BYTES >> 20} MiB, and is written once for each state")
        content: bytes | str | None = None
        if stat.S_ISDIR(status.st_mode):
            paths += sorted(path.iterdir())
        elif stat.S_ISLNK(status.st_mode):
            content = os.readlink(path)
        elif stat.S_ISSOCK(status.st_mode):
            content = SOCKET_LINK_TARGET
        elif stat.S_ISREG(status.st_mode):
            content = path.read_bytes()
        else:
            raise refusal_error(f"{path} is not a file, a directory or a symbolic link")
        times_ns = status.st_atime_ns, status.st_mtime_ns
        tree[str(path.relative_to(folder))] = TreeEntry(content, status.st_ino, stat.S_IMODE(status.st_mode), times_ns)
    return tree


def read_atimes_and_mtimes(folder: Path) -> dict[str, tuple[int, int]]:
    """Return the access and modification time of each file in `folder`, by relative path. No file is opened, because
    closing it would release the process's locks on it."""
    found = {}
    for place, _, names in os.walk(folder):
        for path in (Path(place, name) for name in names):
            with suppress(OSError):
                status = path.lstat()
                found[str(path.relative_to(folder))] = status.st_atime_ns, status.st_mtime_ns
    return found


def write_tree(folder: Path, tree: Tree, *real: Tree) -> None:
    """Replace the contents of `folder` with `tree`.

    An entry without a mode takes it from the same path in the `real` trees. A file also takes its times from there, if
    the content is equal.
    """
    _remove(folder)
    folder.mkdir(0o700, parents=True)
    _write_entries(folder, tree, *real)


def _write_entries(folder: Path, tree: Tree, *real: Tree) -> None:
    first: dict[int, Path] = {}
    for name, (content, inode, *_) in tree.items():
        path = folder / name
        if content is None:
            path.mkdir()
        elif isinstance(content, str):
            make_symlink_or_socket_file(path, content)
        elif first.setdefault(inode, path) is path:
            path.write_bytes(content)
        else:
            path.hardlink_to(first[inode])
    for name, entry in reversed(tree.items()):
        if isinstance(content := entry.content, str):
            continue
        alike = [one[name] for one in (*real, tree) if name in one and type(one[name].content) is type(content)]
        same = [one for one in alike if one.content == content]
        if modes := [one.mode for one in (*alike, *same) if one.mode is not None]:
            os.chmod(f"{folder}/{name}", modes[-1])
        if content is not None and (times := [one.times_ns for one in same if one.times_ns]):
            os.utime(f"{folder}/{name}", ns=(times[-1][0], times[-1][1]))


def _remove(path: Path) -> None:
    """Delete `path` recursively if it exists, including read-only directories. Symbolic links are not followed."""
    with suppress(FileNotFoundError):
        if not stat.S_ISDIR(path.lstat().st_mode):
            path.unlink()
            return
        path.chmod(0o700)
        for inner in path.iterdir():
            _remove(inner)
        path.rmdir()
